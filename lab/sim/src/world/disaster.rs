//! Simulates the permanent loss of some servers and of the control plane's majority, and the operator's recovery from an old copy of the
//! cluster document. Also simulates a change of the control plane's voters.
//!
//! If every star has a surviving holder with a journal, nothing may be lost, and all checks continue across the disaster. Otherwise the
//! history is no longer judged, and the other checks begin again with what the stars resume from.

use std::collections::{BTreeMap, BTreeSet};

use star_control::{
    ClusterState, Revision, View,
    plan::{RecoveryRequest, plan_recovery},
};
use star_core::{
    cluster::ServerInfo,
    ids::{Epoch, Seq, ServerId, StarId, Version},
    key::Key,
    message::ResponseBody,
};

use super::{
    World,
    disk::Disk,
    faults::Undo,
    plane::{server_name, server_record},
    settings::MS,
    workload::Asked,
};
use crate::subject::Subject;

/// What the checks remember of the disasters of a run.
#[derive(Debug, Default)]
pub(crate) struct Disasters {
    /// The number of disasters.
    pub(crate) count: u64,
    /// The number of those that may have lost acknowledged writes.
    pub(crate) lossy: u64,
    /// How often a lost server came back with its data, and was refused.
    pub(crate) refused: u64,
    /// Whether the operator has accepted in the latest recovery that stars start empty.
    accepts_loss: bool,
    /// For each star with a surviving holder, the seq that it must resume from at least.
    floors: BTreeMap<StarId, Seq>,
    /// The highest version of each key that a client saw before the latest lossy disaster.
    issued: BTreeMap<Key, Version>,
    /// The lost servers that still have their data.
    with_old_data: BTreeSet<ServerId>,
    /// The lost servers that are replaced only after all stars have resumed.
    replaced_late: BTreeSet<ServerId>,
}

impl Disasters {
    /// Checks that a write's reply has no version that a client saw before a disaster.
    pub(super) fn check_versions(&self, asked: &Asked, body: &ResponseBody) -> Result<(), String> {
        for (part, body) in asked.answers(body) {
            if let (ResponseBody::Written { version }, Some(issued)) = (body, self.issued.get(&part.key))
                && version <= issued
            {
                return Err(format!("versions skip a disaster: key {} had {issued}, and gets {version}", part.key));
            }
        }
        Ok(())
    }
}

impl<S: Subject> World<S> {
    /// Replaces a voter of the control plane, or its disk. Servers see an election: calls are lost, and leases last longer.
    pub(super) fn change_voters(&mut self) {
        self.trace.event(self.now, &[30], &[], || "FAULT the control plane's voters change");
        self.plane.elect_leader(self.now);
        self.plane.absences += 1;
        let lasts = self.fault_random.between(MS, self.settings.lease.ttl.as_nanos() as u64 / 2);
        self.plan_undo(Undo::ControlBack, lasts);
    }

    /// Kills all servers, loses some of them permanently, and recovers the cluster.
    pub(super) fn cause_disaster(&mut self) {
        let all: Vec<ServerId> = (0..self.settings.servers).map(ServerId).collect();
        let mut survivors = BTreeSet::from([*self.fault_random.pick(&all)]);
        survivors.extend(all.iter().filter(|_| self.fault_random.chance(400_000)));
        let mut floors = self.committed_in_stores(&survivors);
        let lease = self.settings.lease.ttl.as_nanos() as u64;
        for id in &all {
            if self.server(*id).node.is_some() {
                self.end(*id, false, true);
                let down_for = self.fault_random.between(MS, 6 * lease);
                self.plan_undo(Undo::Restart(*id), down_for);
            }
        }
        let on_disks = self.committed_on_disks(&survivors);
        let is_lossy = on_disks.len() < usize::from(self.settings.stars);
        floors.extend(on_disks);
        self.disasters.with_old_data.clear();
        self.disasters.replaced_late.clear();
        all.iter().filter(|id| !survivors.contains(id)).for_each(|id| self.lose_server(*id));

        let mut request = RecoveryRequest::default();
        let info = |id: &ServerId| ServerInfo::new(server_name(*id), "");
        request.survivors = survivors.iter().map(info).collect();
        request.now_ms = self.now / MS;
        request.accepts_loss = self.fault_random.chance(300_000);
        let (revision, stored) = self.surviving_document(&survivors);
        let plan = plan_recovery(&stored, revision, &request);
        self.trace.event(self.now, &[31, revision.0], &[], || {
            format!("DISASTER survivors {survivors:?}, revision {revision}, floors {floors:?}, lossy: {is_lossy}")
        });
        self.disasters.count += 1;
        self.disasters.floors = floors;
        self.disasters.accepts_loss = request.accepts_loss;
        if is_lossy {
            self.restart_checks(plan.state.stars[0].epoch);
        }
        for star in (0..self.settings.stars).map(StarId) {
            self.copies.forget(star, is_lossy.then_some(self.now));
        }
        self.plane.recover(self.now, plan.revision, plan.state);
        self.views_changed(all[0]);
    }

    /// Returns how far the surviving members without journals have committed each star.
    fn committed_in_stores(&self, survivors: &BTreeSet<ServerId>) -> BTreeMap<StarId, Seq> {
        let committed = |view: &View| {
            let nodes = survivors.iter().filter_map(|id| self.servers[usize::from(id.0)].node.as_ref());
            let current = nodes.map(|node| node.glance(view.star)).filter(|glance| {
                glance.epoch == view.epoch && glance.serving && glance.installed && glance.committed >= glance.base
            });
            Some((view.star, current.map(|glance| glance.committed).max()?))
        };
        self.plane.state().stars.iter().filter(|_| self.settings.sync.is_none()).filter_map(committed).collect()
    }

    /// Returns the last committed write of each star that a survivor's journal holds.
    fn committed_on_disks(&self, survivors: &BTreeSet<ServerId>) -> BTreeMap<StarId, Seq> {
        let state = self.plane.state();
        let is_held =
            |view: &&View| survivors.iter().any(|id| self.servers[usize::from(id.0)].is_copy(id.0.into(), state, view));
        let committed = |view: &View| (view.star, self.checks.committed(view.star, view.founded));
        // The journal of a star without writes may have no record of it.
        state.stars.iter().filter(is_held).map(committed).filter(|(_, seq)| *seq > Seq(0)).collect()
    }

    /// Erases a lost server's data, unless that server is to come back with it.
    fn lose_server(&mut self, id: ServerId) {
        let server = &self.servers[usize::from(id.0)];
        let mut objects = 0;
        server
            .left
            .iter()
            .filter(|left| !left.claims().is_empty())
            .for_each(|left| left.objects(&mut |_, _, _| objects += 1));
        let has_data = objects > 0 || (server.document.is_some() && !self.settings.syncs_soon);
        if has_data && self.fault_random.chance(400_000) {
            self.disasters.with_old_data.insert(id);
        } else {
            self.erase(id);
        }
        if self.fault_random.chance(600_000) {
            self.disasters.replaced_late.insert(id);
        }
    }

    fn erase(&mut self, id: ServerId) {
        let server = self.server(id);
        server.disk = Disk::default();
        server.document = None;
        server.left = None;
        server.backup = None;
        self.disasters.with_old_data.remove(&id);
        self.record_damage(id);
    }

    /// Returns a survivor's copy of the cluster document: the latest, an earlier one, or one from before the last server was added.
    fn surviving_document(&mut self, survivors: &BTreeSet<ServerId>) -> (Revision, ClusterState) {
        let last = ServerId(self.settings.servers - 1);
        let (revision, state) = match self.fault_random.below(4) {
            0 if self.disasters.count == 0 && survivors.contains(&last) => {
                let mut state = ClusterState::new(self.plane.state().cluster.clone(), self.settings.stars);
                let record = |id| server_record(ServerId(id), star_core::Incarnation(1), self.settings.sync.is_some());
                state.servers = (0..last.0).map(record).collect();
                return (Revision(1), state);
            }
            1 => self.plane.document(),
            _ => self.plane.earlier_document(self.fault_random.next_u64()),
        };
        (revision, ClusterState::clone(&state))
    }

    /// Makes the checks forget what the cluster may have lost. Stars resume in `epoch` or later.
    fn restart_checks(&mut self, epoch: Epoch) {
        self.disasters.lossy += 1;
        for (key, page) in self.book.pages() {
            let issued = self.disasters.issued.entry(key.clone()).or_default();
            *issued = page.promised.0.max(*issued);
        }
        (0..self.settings.stars).for_each(|star| self.book.begin_anew(StarId(star), self.settings.stars));
        self.checks.forget_history_before(epoch);
        self.abandon_requests();
    }

    /// Returns whether a lost server must not start yet. The stars have to resume without it.
    pub(super) fn is_not_replaced_yet(&self, id: ServerId) -> bool {
        let state = self.plane.state();
        self.disasters.replaced_late.contains(&id) && state.recovery.iter().any(|recovery| !recovery.stars.is_empty())
    }

    /// Acts as the operator after a lost server was refused: starts it again without its data.
    pub(super) fn replace_refused_server(&mut self, id: ServerId) -> Result<(), String> {
        if !self.disasters.with_old_data.contains(&id) {
            return Err(format!("server {id} is refused after a recovery, but has no data of a lost server"));
        }
        self.disasters.refused += 1;
        self.end(id, true, false);
        self.erase(id);
        self.plan_undo(Undo::Restart(id), MS);
        Ok(())
    }

    /// Checks a completed write of the cluster document by server `by` against the rules of a recovery.
    pub(super) fn check_recovery(
        &mut self,
        by: ServerId,
        before: &ClusterState,
        has_consent: bool,
    ) -> Result<(), String> {
        let gives_up_store = has_consent && self.settings.sync.is_none();
        if self.disasters.with_old_data.remove(&by) && !gives_up_store {
            return Err(format!("a lost server keeps its data: server {by} has registered with it"));
        }
        for (view, old) in self.plane.state().stars.iter().zip(&before.stars) {
            if before.recovering(view.star).is_none() || view.is_lost() {
                continue;
            }
            let star = view.star;
            let is_reset = view.founded > old.founded;
            if is_reset && !has_consent && !self.disasters.accepts_loss {
                return Err(format!("no loss without consent: shard {star} was reset after a disaster"));
            }
            let seq = view.resumed.map_or(Seq(0), |resumed| resumed.seq);
            if let Some(floor) = self.disasters.floors.get(&star).filter(|floor| seq < **floor) {
                return Err(format!(
                    "best surviving copy: shard {star} resumes at seq {seq}, but a survivor has {floor}"
                ));
            }
        }
        Ok(())
    }
}
