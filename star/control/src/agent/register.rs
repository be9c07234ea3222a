//! How an agent enters its server in the cluster.
//!
//! The agent waits while the control plane cannot be reached, and while an earlier life of the server may still hold its lease. It
//! refuses to register where a mistake could lose objects.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use star_core::{
    ids::{Epoch, Incarnation, ServerId, StarId},
    note::cluster_mark,
    time::Time,
    view::Replayed,
};

use super::{
    Agent, AgentError, Answer, Bug, Call, ControlEvent, Found, NEVER, Purpose, Stage, StoreFacts, Word, bug,
    knowledge::Part, leases, outcome,
};
use crate::{
    plan::{
        SeenRenewed, diverged, has_unconfirmed_holder, may_end_soon, needs_comparison, not_posted, posted, registered,
        returned_with_logs, with_held,
    },
    plane::{CasOutcome, Lease, Revision},
    view::{Claim, ClusterState, ServerRecord, Standing},
};

/// For how many leases another server of this name must be seen to live before this one gives up.
const TAKEN_LEASES: u32 = 3;

/// For how many leases a server that restarts from its journal waits for the others after a full stop. Until then it neither
/// serves without their logs nor takes them out.
const PATIENT_LEASES: u32 = 4;

/// How far it is.
#[derive(Debug, Default)]
pub(super) struct Registering {
    /// When it tries again.
    pub(super) at: Time,
    seen: SeenRenewed,
    /// Since when it waits for an earlier life of the server.
    waits_since: Option<Time>,
    /// When it published its logs.
    posted_at: Option<Time>,
}

/// What was asked.
#[derive(Debug)]
pub(super) enum Asked {
    Document,
    /// Who lives; the document was this.
    Leases(Before),
    /// To publish its logs; the document was this.
    Post(Arc<ClusterState>),
    /// To enter the server, under this number.
    Set {
        before: Before,
        after: Arc<ClusterState>,
        id: ServerId,
    },
}

/// The document without the server.
#[derive(Debug)]
pub(super) struct Before {
    /// [`Revision::ABSENT`] if there is none yet.
    revision: Revision,
    state: Arc<ClusterState>,
}

impl Agent {
    pub(super) fn register(&mut self, now: Time, word: &Word) -> Result<(), AgentError> {
        if word.leaves {
            // Nothing was begun that could be handed over.
            self.stage = Stage::Rests;
            self.calls.clear();
            self.knowledge.tell(ControlEvent::Left { others_hold_all: false });
        } else if now >= self.registering.at {
            self.config.lease.check().map_err(AgentError::Mismatch)?;
            self.registering.at = NEVER;
            let says = word.offers.is_some() && !self.planted.has_bug(Bug::LivingNotAsked);
            self.me.lacks = says.then(BTreeSet::new);
            self.ask(Purpose::Register(Asked::Document), Call::Get, None);
        }
        Ok(())
    }

    pub(super) fn take_for_registration(
        &mut self,
        now: Time,
        asked: Asked,
        answer: Result<Answer, AgentError>,
    ) -> Result<(), AgentError> {
        let outcome = match asked {
            Asked::Document => self.look_at_document(answer),
            Asked::Leases(before) => leases(answer).and_then(|leases| self.enter(now, before, &leases)),
            Asked::Post(before) => outcome(answer).and_then(|outcome| self.retry_after(now, outcome, &before)),
            Asked::Set { before, after, id } => {
                outcome(answer).and_then(|outcome| self.was_entered(now, outcome, &before.state, after, id))
            }
        };
        match outcome {
            // A control plane that knows less than the journal may get its memory back.
            Err(error) if error.passes() || matches!(error, AgentError::Forgot(_)) => {
                self.knowledge.trouble(Part::Registration, &error);
                self.register_later(now);
                Ok(())
            }
            outcome => outcome,
        }
    }

    fn look_at_document(&mut self, answer: Result<Answer, AgentError>) -> Result<(), AgentError> {
        let Answer::Document(found) = answer? else { return Err(AgentError::off_topic()) };
        self.check_follows_journal(found.as_ref())?;
        let before = match found {
            None => {
                self.check_store_is_of(None)?;
                // Never given twice, because no incarnation is: two clusters of one name do not mix.
                let cluster = format!("{}-{:x}", self.config.cluster, self.me.incarnation.0);
                let state = Arc::new(ClusterState::new(cluster, self.config.plan.stars));
                Before { revision: Revision::ABSENT, state }
            }
            Some(Found { revision, state }) => Before { revision, state: state.map_err(AgentError::Mismatch)? },
        };
        self.check_fits(&before.state)?;
        if before.revision != Revision::ABSENT {
            self.check_store_is_of(Some(&before.state))?;
        }
        // Lives of a name only grow: what an earlier one said must never be taken for this one's.
        let known = before.state.server_named(&self.me.name);
        if let Some(record) = known.filter(|one| one.incarnation > self.me.incarnation) {
            self.me.incarnation = record.incarnation.after();
        }
        self.ask(Purpose::Register(Asked::Leases(before)), Call::Leases, None);
        Ok(())
    }

    /// Refuses a control plane that knows less than the journal.
    fn check_follows_journal(&self, found: Option<&Found>) -> Result<(), AgentError> {
        let recalled = self.journal.as_ref().and_then(|journal| journal.cluster.as_ref());
        let Some(recalled) = recalled.filter(|_| !self.planted.has_bug(Bug::DocumentForgotten)) else { return Ok(()) };
        match found.map(|found| found.state.as_ref()) {
            None => check_knows(None, recalled),
            Some(Ok(state)) => check_knows(Some(state), recalled),
            Some(Err(_)) => Ok(()), // That is said later.
        }
        .map_err(|why| {
            let why = format!("{why}, as this server's journal has it");
            if self.store.lose_objects { AgentError::GivenUp(why) } else { AgentError::Forgot(why) }
        })
    }

    fn enter(&mut self, now: Time, before: Before, leases: &[Lease]) -> Result<(), AgentError> {
        self.registering.seen.look(leases);
        self.doubt_store_of_missing_journal(&before.state);
        let goes_on = self.goes_on(&before.state);
        let seen = &self.registering.seen;
        let was_member = self.me.journals && before.state.server_named(&self.me.name).is_some();
        let has_own_lease = leases.iter().any(|lease| lease.name == self.me.name);
        let is_unsure = was_member && !has_own_lease && has_unconfirmed_holder(&before.state, &self.me, leases, seen);
        if is_unsure || may_end_soon(&before.state, &self.me, goes_on, leases, seen) {
            self.register_later(now); // Another server has just ended, or so it seems: in a moment more is known.
            return Ok(());
        }
        let alive = self.alive(&before.state, leases);
        self.check_place(&before.state, &alive)?;
        // A lease alone may be of a server that has just ended, and comes back with nothing.
        let seen = &self.registering.seen;
        let lives = |id: &ServerId| before.state.server(*id).is_some_and(|one| seen.has_renewed(&one.name));
        let certain: BTreeSet<ServerId> = alive.iter().copied().filter(lives).collect();
        let logs = self.journal.as_ref().map(|journal| journal.logs.clone()).unwrap_or_default();
        self.check_not_diverged(&before.state, &logs)?;
        let logs = match self.planted.bug() {
            Some(bug) => bug.logs(logs),
            None => logs,
        };
        let mut state = Arc::clone(&before.state);
        if let Some(id) = state.server_named(&self.me.name).map(|record| record.id)
            && goes_on
            && needs_comparison(&state, &certain)
        {
            state = Arc::new(posted(&state, id, &logs, &certain));
            if self.waits_for_logs(now, &before, &state, id, &certain) {
                return Ok(());
            }
        }
        let returned = goes_on.then(|| returned_with_logs(&state, &self.me, &logs, &certain, &alive)).flatten();
        let (after, id) = match returned {
            Some((after, id)) => {
                self.tending.patient_until =
                    self.registering.posted_at.unwrap_or(now) + self.config.lease.ttl * PATIENT_LEASES;
                let after = match self.planted.bug() {
                    Some(bug) => bug.returned(&before.state, after, id),
                    None => after,
                };
                (after, id)
            }
            None => registered(&before.state, &self.me, &alive),
        };
        let after =
            bug::meant(self.planted.bug(), &before.state, with_held(&before.state, after, id, self.journal.as_ref()));
        if before.revision != Revision::ABSENT && after == before.state {
            return self.is_registered(now, id, before.revision, after);
        }
        let (revision, state) = (before.revision, Arc::clone(&before.state));
        let asked = Asked::Set { before, after: Arc::clone(&after), id };
        self.install(Purpose::Register(asked), revision, &state, &after);
        Ok(())
    }

    /// Keeps stars from resuming from a mapped store whose journal is missing. Their writes would go to a directory that a late mount
    /// hides, and the real journal would be out of date. The operator can still choose the store with `--lose-objects`.
    fn doubt_store_of_missing_journal(&mut self, state: &ClusterState) {
        let was_durable = state.relies_on_journals() && state.server_named(&self.me.name).is_some_and(|me| me.durable);
        if was_durable && self.me.journals && self.journal.is_none() {
            self.me.claims.iter_mut().for_each(|claim| claim.life = Incarnation(0));
        }
    }

    /// Whether the server must wait for the logs of others. It publishes its own first; `posted` is the state with them.
    fn waits_for_logs(
        &mut self,
        now: Time,
        before: &Before,
        posted: &Arc<ClusterState>,
        id: ServerId,
        running: &BTreeSet<ServerId>,
    ) -> bool {
        let missing = not_posted(posted, id, running);
        if missing.is_empty() {
            return false;
        }
        if *posted != before.state {
            let (expected, after, unleased) = (before.revision, Arc::clone(posted), vec![self.me.name.clone()]);
            self.ask(
                Purpose::Register(Asked::Post(Arc::clone(&before.state))),
                Call::Set { expected, after, unleased },
                None,
            );
            return true;
        }
        let timeout = self.config.lease.ttl * PATIENT_LEASES;
        let since = *self.registering.posted_at.get_or_insert_with(|| {
            let names = posted.names(missing.into_iter());
            let why = format!(
                "all servers had stopped: this one waits up to {timeout:?} to compare its journal with {names}"
            );
            self.knowledge.report_wait(why);
            now
        });
        let waits = now.since(since) < timeout;
        if waits {
            self.registering.at = now + self.config.lease.look_every() / 4;
        }
        waits
    }

    /// Refuses to join stars that have resumed without writes which this server has committed: it would drop them.
    fn check_not_diverged(&self, state: &ClusterState, logs: &BTreeMap<StarId, Replayed>) -> Result<(), AgentError> {
        let stars = state.server_named(&self.me.name).map(|record| diverged(state, record, logs)).unwrap_or_default();
        if stars.is_empty() {
            return Ok(());
        }
        let stars = stars.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        Err(AgentError::Diverged { stars, is_given_up: self.store.lose_objects })
    }

    /// Whether the journal has everything that the server's latest run had. An older one, such as a restored backup, is worth no
    /// more than none.
    fn goes_on(&self, state: &ClusterState) -> bool {
        let Some(journal) = self.journal.as_ref().filter(|journal| !journal.lacks_end) else { return false };
        let last = state.server_named(&self.me.name).map(|record| record.incarnation);
        last.is_some_and(|last| journal.runs.contains(&last) || self.planted.has_bug(Bug::AnyJournalTrusted))
    }

    fn was_entered(
        &mut self,
        now: Time,
        outcome: CasOutcome,
        before: &ClusterState,
        after: Arc<ClusterState>,
        id: ServerId,
    ) -> Result<(), AgentError> {
        match outcome {
            CasOutcome::Done(revision) => self.is_registered(now, id, revision, after),
            outcome => self.retry_after(now, outcome, before),
        }
    }

    /// Plans the next attempt after a write that has not registered the server.
    fn retry_after(&mut self, now: Time, outcome: CasOutcome, before: &ClusterState) -> Result<(), AgentError> {
        match outcome {
            // The document has changed.
            CasOutcome::Done(_) | CasOutcome::Conflict => self.registering.at = now,
            CasOutcome::Leased(name) => {
                if name == self.me.name {
                    self.wait_for(now, before.server_named(&name).unwrap_or(&self.me).clone())?;
                }
                self.register_later(now);
            }
        }
        Ok(())
    }

    /// The lease of an earlier life, which `holder` shows, may still be held.
    fn wait_for(&mut self, now: Time, holder: ServerRecord) -> Result<(), AgentError> {
        let ttl = self.config.lease.ttl;
        let since = *self.registering.waits_since.get_or_insert_with(|| {
            self.knowledge.waiting(&holder, ttl);
            now
        });
        // A server that stops renews its lease until it has handed over.
        let lives = self.registering.seen.has_renewed(&holder.name) && holder.standing != Standing::Stopping;
        if lives && now.since(since) >= ttl * TAKEN_LEASES {
            let ServerRecord { name, addr, pid, .. } = holder;
            return Err(AgentError::NameTaken { name, addr, pid });
        }
        Ok(())
    }

    fn register_later(&mut self, now: Time) {
        self.registering.at = now + self.config.lease.look_every();
    }

    fn is_registered(
        &mut self,
        now: Time,
        id: ServerId,
        revision: Revision,
        state: Arc<ClusterState>,
    ) -> Result<(), AgentError> {
        self.me.id = id;
        self.was_installed(revision, state)?;
        self.knowledge.fine(Part::Registration);
        self.stage = Stage::Works;
        self.tending.knows_others_at = now + self.config.lease.ttl * 2;
        self.tend_later(now);
        Ok(())
    }

    fn check_fits(&self, state: &ClusterState) -> Result<(), AgentError> {
        let name = state.name();
        if name != self.config.cluster {
            let ours = &self.config.cluster;
            return Err(AgentError::Mismatch(format!(
                "it is called {name:?} there and {ours:?} here: choose one name"
            )));
        }
        let (theirs, ours) = (state.stars.len(), self.config.plan.stars);
        if theirs != usize::from(ours) {
            return Err(AgentError::Mismatch(format!(
                "it was made with {theirs} stars, and {ours} are configured here: the number cannot be changed later"
            )));
        }
        if state.servers.len() > usize::from(u16::MAX) - 1 {
            return Err(AgentError::Mismatch("it has had as many servers as it may: make a new cluster".into()));
        }
        Ok(())
    }

    /// Refuses to enter a cluster that the objects in this server's store do not belong to: it would drop them.
    fn check_store_is_of(&self, cluster: Option<&ClusterState>) -> Result<(), AgentError> {
        let StoreFacts { objects, lose_objects, .. } = self.store;
        let claims = &self.me.claims;
        let is_of_cluster = cluster.is_some_and(|state| {
            let mark = cluster_mark(&state.cluster);
            // Before a star is founded there are no objects.
            let had_objects = state.stars.iter().any(|view| view.founded > Epoch(0));
            had_objects && claims.iter().all(Claim::is_of_unknown) || claims.iter().any(|claim| claim.cluster == mark)
        });
        if objects == 0 || lose_objects || is_of_cluster {
            return Ok(());
        }
        let known = cluster.map_or_else(|| " (it knows none yet)".to_owned(), |state| format!(" ({})", state.cluster));
        Err(AgentError::UnknownStore { store: self.me.store.clone().unwrap_or_default(), objects, known })
    }

    /// A name is no identity: refuses to take the place of a server elsewhere that may have the last copy of some objects.
    fn check_place(&self, state: &ClusterState, alive: &BTreeSet<ServerId>) -> Result<(), AgentError> {
        let StoreFacts { is_temporary, lose_objects, .. } = self.store;
        let Some(record) = state.server_named(&self.me.name) else { return Ok(()) };
        // The system picks the ports of those that share a machine with the first one.
        let place = |one: &ServerRecord| match one.addr.rsplit_once(':') {
            Some((host, _)) if !one.machine.is_empty() => host.to_owned(),
            _ => one.addr.clone(),
        };
        let is_there = place(record) == place(&self.me) && record.store == self.me.store;
        let mark = cluster_mark(&state.cluster);
        let has_its_store = self.me.claims.iter().any(|claim| claim.cluster == mark);
        let may_be_last = state.stars.iter().any(|view| {
            let held = view.holders().chain(view.last_holders.iter().copied()).any(|id| id == record.id);
            held && !view.holders().any(|id| id != record.id && alive.contains(&id))
        });
        // While that server lives, this one waits for its lease, and then gives up.
        let lives = alive.contains(&record.id);
        if is_there || has_its_store || self.goes_on(state) || lives || is_temporary || lose_objects || !may_be_last {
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

/// Whether a control plane that shows `state` may know all that a server knew before it started again; the error is a sentence for
/// people. Where only the words of servers about themselves differ nobody can tell.
pub fn check_knows(state: Option<&ClusterState>, recalled: &ClusterState) -> Result<(), String> {
    let state = state.ok_or_else(|| format!("it knows no cluster, and this server is in {:?}", recalled.cluster))?;
    state.check_follows(recalled)?;
    let mut servers = state.servers.iter().zip(&recalled.servers);
    match servers.find(|(now, then)| now.incarnation < then.incarnation) {
        Some((server, _)) => Err(format!("it knows server {:?} as it was before its last start", server.name)),
        None => Ok(()),
    }
}
