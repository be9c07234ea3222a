//! Registers a starting server with the control plane, after checking its configuration, store and journal against the cluster's metadata.
//!
//! The agent waits while the control plane is unreachable, and while an earlier incarnation of the server may still hold its lease. It
//! refuses to register where a mistake could lose objects.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use star_core::{
    ids::{Epoch, Incarnation, ServerId, StarId},
    note::cluster_mark,
    planted::is_planted,
    time::Time,
    view::Replayed,
};

use super::{
    Agent, AgentError, Answer, Bug, Call, ControlEvent, ExpectedCluster, Found, NEVER, Purpose, RollbackError,
    ServerReport, Stage, StoreFacts, knowledge::Part, leases, outcome,
};
use crate::{
    plan::{
        SeenRenewed, diverged_stars, has_unconfirmed_holder, may_end_soon, needs_comparison, publish_logs,
        record_log_ends, register_restarted_with_logs, register_witness, registered, servers_yet_to_publish,
        with_survivor,
    },
    plane::{CasOutcome, Lease, Revision},
    view::{Claim, ClusterState, ServerRecord, Standing},
};

/// The number of lease periods that this server waits for a running server of the same name before it gives up.
const NAME_TAKEN_LEASES: u32 = 3;

/// How many renewals show that a lease's holder is running. An election in the control plane can look like one.
const NAME_TAKEN_RENEWALS: u32 = 2 * NAME_TAKEN_LEASES;

/// The number of lease periods that a server which restarts from its journal waits for the others after a full stop. Until then it
/// neither serves without their logs nor removes them from views.
const GRACE_LEASES: u32 = 4;

/// The progress of the registration.
#[derive(Debug, Default)]
pub(super) struct Registration {
    /// The time of the next attempt.
    pub(super) at: Time,
    seen: SeenRenewed,
    /// The start of the wait for the lease of an earlier incarnation.
    waits_since: Option<Time>,
    /// The time at which the server published its logs.
    published_at: Option<Time>,
    /// The servers that were running when this incarnation last tried to publish its logs.
    running_at_publication: Option<BTreeSet<ServerId>>,
    /// Set if the server's disk may be missing.
    expected: Option<ExpectedCluster>,
}

/// The registration's call to the control plane that is in flight.
#[derive(Debug)]
pub(super) enum Pending {
    Document,
    /// Lists the leases, after this document was read.
    Leases(BaseState),
    /// Publishes the server's logs. Carries the state before that write.
    PublishLogs(Arc<ClusterState>),
    /// Registers the server under this id.
    Set {
        before: BaseState,
        after: Arc<ClusterState>,
        id: ServerId,
    },
}

/// The cluster document before this registration.
#[derive(Debug)]
pub(super) struct BaseState {
    /// [`Revision::ABSENT`] if there is none yet.
    revision: Revision,
    state: Arc<ClusterState>,
}

impl Agent {
    pub(super) fn register(&mut self, now: Time, report: &ServerReport) -> Result<(), AgentError> {
        if report.leaves {
            // An unregistered server has nothing to hand over.
            self.stage = Stage::Rests;
            self.calls.clear();
            self.knowledge.tell(ControlEvent::Left { others_hold_all: false });
        } else if now >= self.registration.at {
            self.config.lease.check().map_err(AgentError::Mismatch)?;
            self.registration.at = NEVER;
            let reports_copies = report.offers.is_some() && !self.planted.has_bug(Bug::LivingNotAsked);
            self.me.lacks = reports_copies.then(BTreeSet::new);
            self.ask(Purpose::Register(Pending::Document), Call::Get, None);
        }
        Ok(())
    }

    pub(super) fn on_registration_answer(
        &mut self,
        now: Time,
        pending: Pending,
        answer: Result<Answer, AgentError>,
    ) -> Result<(), AgentError> {
        let outcome = match pending {
            Pending::Document => self.on_document(answer),
            Pending::Leases(before) => leases(answer).and_then(|leases| self.try_register(now, before, &leases)),
            Pending::PublishLogs(before) => outcome(answer).and_then(|outcome| self.retry_after(now, outcome, &before)),
            Pending::Set { before, after, id } => outcome(answer).and_then(|outcome| match outcome {
                CasOutcome::Done(revision) => self.finish_registration(now, id, revision, after),
                outcome => self.retry_after(now, outcome, &before.state),
            }),
        };
        match outcome {
            // A control plane that is behind the journal may still be restored.
            Err(error)
                if error.is_transient() || matches!(error, AgentError::Forgot(_) | AgentError::RolledBack(_)) =>
            {
                self.knowledge.trouble(Part::Registration, &error);
                self.register_later(now);
                Ok(())
            }
            outcome => outcome,
        }
    }

    fn on_document(&mut self, answer: Result<Answer, AgentError>) -> Result<(), AgentError> {
        let Answer::Document(found) = answer? else { return Err(AgentError::unexpected_answer()) };
        self.check_follows_journal(found.as_ref())?;
        let before = match found {
            None => {
                self.check_expected_cluster(None)?;
                self.check_store_belongs_to(None)?;
                let cluster = ClusterState::new_id(&self.config.cluster, self.me.incarnation);
                let state = Arc::new(ClusterState::new(cluster, self.config.plan.stars));
                BaseState { revision: Revision::ABSENT, state }
            }
            Some(Found { revision, state }) => BaseState { revision, state: state.map_err(AgentError::Mismatch)? },
        };
        self.check_expected_cluster(Some(&before.state))?;
        self.check_not_rolled_back(before.revision, &before.state)?;
        self.check_config_matches(&before.state)?;
        self.check_not_removed(&before.state)?;
        self.prepare_witness(&before.state)?;
        if before.revision != Revision::ABSENT {
            self.check_store_belongs_to(Some(&before.state))?;
        }
        // The incarnations of a name only increase: an earlier one's messages must never be mistaken for this one's.
        let known = before.state.server_named(&self.me.name);
        if let Some(record) = known.filter(|one| one.incarnation > self.me.incarnation) {
            self.me.incarnation = record.incarnation.after();
        }
        self.ask(Purpose::Register(Pending::Leases(before)), Call::Leases, None);
        Ok(())
    }

    /// Refuses a server that an operator has removed. With a new journal, it is a new server of that name.
    fn check_not_removed(&self, state: &ClusterState) -> Result<(), AgentError> {
        let is_barred = |record: &&ServerRecord| record.standing == Standing::Removed && record.is_barred;
        let Some(record) = state.server_named(self.me.machine_name()).filter(is_barred) else { return Ok(()) };
        // A witness and a server without a journal look the same at every start.
        let has_no_files = !self.me.journals || (self.me.is_witness() && record.is_witness());
        let has_old_data = self.recorded_state().is_some() || self.store.objects > 0;
        if (has_no_files || has_old_data) && !is_planted("removal-forgotten") {
            return Err(AgentError::Removed { name: record.name.clone() });
        }
        Ok(())
    }

    /// Lets the server register only with a control plane that knows this registration.
    pub fn expect_cluster(&mut self, expected: ExpectedCluster) {
        self.registration.expected = Some(expected);
    }

    /// Fails unless `state` is the expected cluster. So a replaced disk needs no consent while its cluster lives.
    fn check_expected_cluster(&self, state: Option<&ClusterState>) -> Result<(), AgentError> {
        let Some(expected) = self.registration.expected.as_ref().filter(|_| !self.store.lose_objects) else {
            return Ok(());
        };
        let is_known = state.filter(|state| state.cluster == expected.cluster).is_some_and(|state| {
            // A recovery may start from a document that predates the registration. Both numbers are times in milliseconds.
            state.recovery.as_ref().is_some_and(|recovery| recovery.id > expected.incarnation.0)
                || state.server_named(&self.me.name).is_some_and(|me| me.incarnation >= expected.incarnation)
        });
        if is_known { Ok(()) } else { Err(AgentError::DiskMissing(expected.refusal.clone())) }
    }

    /// Refuses a control plane whose state is older than the state in the journal.
    fn check_follows_journal(&mut self, found: Option<&Found>) -> Result<(), AgentError> {
        if let Some(Found { state: Ok(state), .. }) = found
            && self.check_survivor(state)?
        {
            return Ok(());
        }
        let recorded = self.recorded_state().filter(|_| !self.planted.has_bug(Bug::DocumentForgotten));
        let Some(recorded) = &recorded.cloned() else { return Ok(()) };
        if let Some(found) = found.filter(|_| !self.store.lose_objects) {
            self.report_older_state(found, recorded)?;
        }
        match found.map(|found| found.state.as_ref()) {
            None => check_rollback(None, recorded),
            Some(Ok(state)) => check_rollback(Some(state), recorded),
            Some(Err(_)) => Ok(()), // The caller reports this error.
        }
        .map_err(|why| {
            let why = format!("{why}, according to this server's journal");
            if self.store.lose_objects { AgentError::GivenUp(why) } else { AgentError::Forgot(why) }
        })
    }

    fn try_register(&mut self, now: Time, before: BaseState, leases: &[Lease]) -> Result<(), AgentError> {
        self.registration.seen.look(leases);
        self.distrust_store_without_journal(&before.state);
        let journal_is_current = self.journal_is_current(&before.state);
        let seen = &self.registration.seen;
        let was_member = self.me.journals && before.state.server_named(&self.me.name).is_some();
        let has_own_lease = leases.iter().any(|lease| lease.name == self.me.name);
        let is_unsure = was_member
            && !has_own_lease
            && self.running_before_comparison(&before.state).is_none()
            && has_unconfirmed_holder(&before.state, &self.me, leases, seen);
        if is_unsure || may_end_soon(&before.state, &self.me, journal_is_current, leases, seen) {
            self.register_later(now); // Another server may have just stopped. Its lease will soon show that.
            return Ok(());
        }
        let alive = self.alive(&before.state, leases);
        self.check_location(&before.state, &alive)?;
        // A lease alone proves little: its server may have just stopped, and may restart without data.
        let seen = &self.registration.seen;
        let has_renewed = |id: &ServerId| before.state.server(*id).is_some_and(|one| seen.has_renewed(&one.name));
        let mut running: BTreeSet<ServerId> = alive.iter().copied().filter(has_renewed).collect();
        if let Some(earlier) = self.running_before_comparison(&before.state) {
            running.retain(|id| earlier.contains(id));
        }
        let logs = self.journal.as_ref().map_or_default(|journal| journal.logs.clone());
        self.check_not_diverged(&before, &logs)?;
        let logs = self.planted.corrupt_logs(logs);
        let base = with_survivor(&before.state, &self.me, self.recorded_state());
        let base = base.map_or_else(|| Arc::clone(&before.state), Arc::new);
        let mut state = Arc::clone(&base);
        if let Some(id) = state.server_named(&self.me.name).map(|record| record.id)
            && journal_is_current
            && needs_comparison(&state, &running)
        {
            // A survivor counts as back only when its reports are in the document, so the published state lacks its knowledge.
            let published = Arc::new(publish_logs(&before.state, id, &logs, &running));
            if self.waits_for_logs(now, &before, &published, id, &running) {
                return Ok(());
            }
            state = Arc::new(publish_logs(&base, id, &logs, &running));
        }
        let restarted = journal_is_current
            .then(|| register_restarted_with_logs(&state, &self.me, &logs, &running, &alive))
            .flatten();
        let (mut after, id) = match restarted {
            Some((after, id)) => {
                self.tending.grace_until =
                    self.registration.published_at.unwrap_or(now) + self.config.lease.ttl * GRACE_LEASES;
                (self.planted.corrupt_restart(&before.state, after, id), id)
            }
            None => registered(&base, &self.me, &alive),
        };
        if self.me.is_witness() {
            register_witness(&before.state, &mut after, id);
        }
        let after = record_log_ends(&before.state, after, id, self.journal.as_ref());
        let after = self.planted.state_to_install(&before.state, after);
        if before.revision != Revision::ABSENT && after == before.state {
            return self.finish_registration(now, id, before.revision, after);
        }
        let revision = before.revision;
        let state = Arc::clone(&before.state);
        let pending = Pending::Set { before, after: Arc::clone(&after), id };
        self.install(Purpose::Register(pending), revision, &state, &after);
        Ok(())
    }

    /// Returns the servers that ran before the comparison of the logs, if another server has made it and has kept this one as a member.
    ///
    /// The stars that were compared commit nothing until this server registers. So it neither waits for the servers that have registered
    /// since, nor joins them: it keeps the roles that the comparison has given it.
    fn running_before_comparison(&self, state: &ClusterState) -> Option<&BTreeSet<ServerId>> {
        let record = state.server_named(&self.me.name)?;
        let is_compared = record.returning.as_ref().is_some_and(|published| published.is_compared);
        let is_member = state.stars.iter().any(|view| view.is_member(record.id));
        self.registration.running_at_publication.as_ref().filter(|_| is_compared && is_member)
    }

    /// Keeps stars from resuming from a mapped store whose journal is missing. Their writes would go to a directory that a late mount
    /// hides, and the real journal would be out of date. The operator can still choose the store with `--lose-objects`.
    fn distrust_store_without_journal(&mut self, state: &ClusterState) {
        let was_durable = state.relies_on_journals() && state.server_named(&self.me.name).is_some_and(|me| me.durable);
        if was_durable && self.me.journals && self.journal.is_none() {
            self.me.claims.iter_mut().for_each(|claim| claim.life = Incarnation(0));
        }
    }

    /// Returns whether the server must wait for the logs of others. It publishes its own first; `published` is the state that has them.
    fn waits_for_logs(
        &mut self,
        now: Time,
        before: &BaseState,
        published: &Arc<ClusterState>,
        id: ServerId,
        running: &BTreeSet<ServerId>,
    ) -> bool {
        let missing = servers_yet_to_publish(published, id, running);
        if missing.is_empty() {
            return false;
        }
        if *published != before.state {
            self.registration.running_at_publication = Some(running.clone());
            let expected = before.revision;
            let after = Arc::clone(published);
            let unleased = vec![self.me.name.clone()];
            self.ask(
                Purpose::Register(Pending::PublishLogs(Arc::clone(&before.state))),
                Call::Set { expected, after, unleased },
                None,
            );
            return true;
        }
        let timeout = self.config.lease.ttl * GRACE_LEASES;
        let since = *self.registration.published_at.get_or_insert_with(|| {
            let names = published.names(missing.into_iter());
            let why = format!(
                "recovering from a full stop: this server waits up to {timeout:?} to compare its journal with {names}"
            );
            self.knowledge.report_wait(why);
            now
        });
        let waits = now.since(since) < timeout;
        if waits {
            self.registration.at = now + self.config.lease.look_every() / 4;
        }
        waits
    }

    /// Refuses to join stars that have resumed without writes which this server has committed: it would drop them.
    fn check_not_diverged(&mut self, before: &BaseState, logs: &BTreeMap<StarId, Replayed>) -> Result<(), AgentError> {
        let state = &before.state;
        let stars = state.server_named(&self.me.name).map_or_default(|record| diverged_stars(state, record, logs));
        if stars.is_empty() {
            return Ok(());
        }
        if !self.store.lose_objects {
            self.report_lost_writes(before.revision, state, &stars)?;
        }
        let stars = stars.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        Err(AgentError::Diverged { stars, is_given_up: self.store.lose_objects })
    }

    /// Returns whether the journal has everything that the server's latest incarnation had. An older journal, such as a restored backup,
    /// counts as none.
    fn journal_is_current(&self, state: &ClusterState) -> bool {
        let Some(journal) = self.journal.as_ref().filter(|journal| !journal.lacks_end) else { return false };
        let last = state.server_named(&self.me.name).map(|record| record.incarnation);
        last.is_some_and(|last| journal.runs.contains(&last) || self.planted.has_bug(Bug::AnyJournalTrusted))
    }

    /// Schedules the next attempt after a write that has not registered the server.
    fn retry_after(&mut self, now: Time, outcome: CasOutcome, before: &ClusterState) -> Result<(), AgentError> {
        match outcome {
            // The document has changed.
            CasOutcome::Done(_) | CasOutcome::Conflict => self.registration.at = now,
            CasOutcome::Leased(name) => {
                if name == self.me.name {
                    self.wait_for_previous_lease(now, before.server_named(&name).unwrap_or(&self.me).clone())?;
                }
                self.register_later(now);
            }
        }
        Ok(())
    }

    /// Waits for the lease that the earlier incarnation `holder` may still hold. Fails if that process keeps running.
    fn wait_for_previous_lease(&mut self, now: Time, holder: ServerRecord) -> Result<(), AgentError> {
        let ttl = self.config.lease.ttl;
        let since = *self.registration.waits_since.get_or_insert_with(|| {
            self.knowledge.waiting(&holder, ttl);
            now
        });
        // A server that stops renews its lease until it has handed over.
        let renewals = self.registration.seen.renewals(&holder.name);
        let is_alive = renewals >= NAME_TAKEN_RENEWALS && holder.standing != Standing::Stopping;
        if is_alive && now.since(since) >= ttl * NAME_TAKEN_LEASES {
            let ServerRecord { name, addr, pid, .. } = holder;
            return Err(AgentError::NameTaken { name, addr, pid });
        }
        Ok(())
    }

    fn register_later(&mut self, now: Time) {
        self.registration.at = now + self.config.lease.look_every();
    }

    fn finish_registration(
        &mut self,
        now: Time,
        id: ServerId,
        revision: Revision,
        state: Arc<ClusterState>,
    ) -> Result<(), AgentError> {
        self.me.id = id;
        self.me.missed = state.server(id).map_or_default(|record| record.missed.clone());
        self.was_installed(revision, state)?;
        self.knowledge.fine(Part::Registration);
        self.stage = Stage::Works;
        self.tending.knows_others_at = now + self.config.lease.ttl * 2;
        self.tend_later(now);
        Ok(())
    }

    fn check_config_matches(&self, state: &ClusterState) -> Result<(), AgentError> {
        let name = state.name();
        if name != self.config.cluster {
            let ours = &self.config.cluster;
            return Err(AgentError::Mismatch(format!(
                "the cluster is named {name:?}, but cluster.name is {ours:?}: set it to {name:?}"
            )));
        }
        let theirs = state.stars.len();
        let ours = self.config.plan.stars;
        if theirs != usize::from(ours) {
            return Err(AgentError::Mismatch(format!(
                "the cluster was created with {theirs} stars, which cannot be changed, but cluster.stars is {ours}: set it \
                 to {theirs}"
            )));
        }
        if state.servers.len() > usize::from(u16::MAX) - 1 {
            return Err(AgentError::Mismatch("the cluster has used up all server ids: create a new cluster".into()));
        }
        Ok(())
    }

    /// Refuses to register in a cluster that the objects in this server's store do not belong to: the server would drop them.
    fn check_store_belongs_to(&self, cluster: Option<&ClusterState>) -> Result<(), AgentError> {
        let StoreFacts { objects, lose_objects, .. } = self.store;
        let claims = &self.me.claims;
        let is_of_cluster = cluster.is_some_and(|state| {
            let mark = cluster_mark(&state.cluster);
            // There are no objects before the first star is created.
            let had_objects = state.stars.iter().any(|view| view.founded > Epoch(0));
            had_objects && claims.iter().all(Claim::is_of_unknown) || claims.iter().any(|claim| claim.cluster == mark)
        });
        if objects == 0 || lose_objects || is_of_cluster {
            return Ok(());
        }
        let known = cluster.map_or_else(|| " (it has none yet)".to_owned(), |state| format!(" ({})", state.cluster));
        Err(AgentError::UnknownStore { store: self.me.store.clone().unwrap_or_default(), objects, known })
    }

    /// Refuses to replace a server of the same name at another location if it may have the last copy of some objects.
    fn check_location(&self, state: &ClusterState, alive: &BTreeSet<ServerId>) -> Result<(), AgentError> {
        let StoreFacts { is_temporary, lose_objects, .. } = self.store;
        let Some(record) = state.server_named(&self.me.name) else { return Ok(()) };
        // The kernel picks the ports of a machine's additional servers, so only their host is compared.
        let location = |one: &ServerRecord| match one.addr.rsplit_once(':') {
            Some((host, _)) if !one.machine.is_empty() => host.to_owned(),
            _ => one.addr.clone(),
        };
        let is_same_location = location(record) == location(&self.me) && record.store == self.me.store;
        let mark = cluster_mark(&state.cluster);
        let has_its_store = self.me.claims.iter().any(|claim| claim.cluster == mark);
        let may_be_last = state.stars.iter().any(|view| {
            let held = view.holders().chain(view.last_holders.iter().copied()).any(|id| id == record.id);
            held && !view.holders().any(|id| id != record.id && alive.contains(&id))
        });
        // While that server is alive, this one waits for its lease, and then gives up.
        let is_alive = alive.contains(&record.id);
        if is_same_location
            || has_its_store
            || self.journal_is_current(state)
            || is_alive
            || is_temporary
            || lose_objects
            || !may_be_last
        {
            return Ok(());
        }
        Err(AgentError::Elsewhere {
            name: record.name.clone(),
            addr: record.addr.clone(),
            store: record.store.clone().unwrap_or_default(),
            ours: self.me.addr.clone(),
        })
    }
}

/// Checks that the control plane's `state` is not older than `recorded`, the state that a server saw before it restarted.
///
/// A rollback cannot be detected if the states differ only in what servers report about themselves.
pub fn check_rollback(state: Option<&ClusterState>, recorded: &ClusterState) -> Result<(), RollbackError> {
    let state = state.ok_or_else(|| RollbackError::NoCluster(recorded.cluster.clone()))?;
    state.check_follows(recorded).map_err(RollbackError::Diverged)?;
    let mut servers = state.servers.iter().zip(&recorded.servers);
    // A shard that resumed after `recorded` did so in a later epoch. This holds however far its epoch has advanced since.
    for (new, old) in servers.clone().filter(|_| state.recovery == recorded.recovery) {
        for (star, resumed) in new.missed.iter().filter(|(star, resumed)| old.missed.get(star) != Some(resumed)) {
            if let Some(known) = recorded.stars.get(usize::from(star.0)).filter(|known| known.epoch >= resumed.0) {
                let why = format!("shard {star} resumed in epoch {}, but had reached epoch {}", resumed.0, known.epoch);
                return Err(RollbackError::Diverged(why));
            }
        }
    }
    match servers.find(|(new, old)| new.incarnation < old.incarnation) {
        Some((server, _)) => Err(RollbackError::StaleServer(server.name.clone())),
        None => Ok(()),
    }
}
