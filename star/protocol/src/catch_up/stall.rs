//! Detects a join that makes no progress, names its cause, and says when it is to start again.
//!
//! The agent restarts a join with a new view (`star_control::plan::restarted_joins`). Nothing here changes the replica's data.

use std::time::Duration;

use star_core::{
    ClusterState,
    ids::{Epoch, Seq, ServerId},
    protocol::{Effects, StalledJoin},
    store::Store,
    time::Time,
};

use crate::{config::NodeConfig, context::Context, message::Message, replica::Replica};

/// A join is reported after this fraction of its timeout.
const REPORTS_PER_TIMEOUT: u32 = 3;

/// How often the timeout doubles. A restart discards the part in flight, which may need minutes on a slow link.
const DOUBLINGS_MAX: u32 = 5;

/// How far a join has come. Any change is progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Stage {
    parts: u64,
    is_exact: bool,
    /// For a joining member that has installed its view: how much of the view's base it holds.
    ready: Option<Seq>,
}

/// What became of the latest response to a catch-up request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Response {
    /// None has come since the last progress.
    #[default]
    Missing,
    /// It brought nothing new.
    Useless,
    /// It did not fit into the store.
    TooLarge,
}

/// The progress of one join, from the first view with this server until it serves the star.
#[derive(Debug, Default)]
pub(crate) struct JoinProgress {
    /// The number of parts that have advanced the catch-up.
    parts: u64,
    pub(super) response: Response,
    stage: Stage,
    /// When `stage` last changed; `None` without a join.
    progress_at: Option<Time>,
    /// When this server was last a learner or a joining member. A restart takes it out of the view for a moment.
    in_view_at: Time,
    /// The epoch in which a restart is requested.
    restart_in: Option<Epoch>,
    restarted_at: Time,
    restarts: u32,
    /// Whether it has ever been reported. The leader is then a source too.
    pub(crate) has_stalled: bool,
}

impl JoinProgress {
    /// Records a part that has advanced the catch-up.
    pub(super) fn count_part(&mut self) {
        self.parts += 1;
        self.response = Response::Missing;
    }

    /// Returns the time without progress, if that is long enough to report.
    fn stalled_for(&self, now: Time, timeout: Duration) -> Option<Duration> {
        self.progress_at.map(|at| now.since(at)).filter(|stalled| *stalled >= timeout / REPORTS_PER_TIMEOUT)
    }

    fn update(&mut self, now: Time, stage: Stage, epoch: Epoch, timeout: Duration) {
        self.in_view_at = now;
        if self.restart_in.take_if(|requested| *requested != epoch).is_some() {
            self.restarted_at = now;
            self.restarts += 1;
        }
        if std::mem::replace(&mut self.stage, stage) != stage {
            self.progress_at = None;
            self.restart_in = None;
        }
        let progress_at = *self.progress_at.get_or_insert(now);
        self.has_stalled |= self.stalled_for(now, timeout).is_some();
        let timeout = timeout.saturating_mul(1 << self.restarts.min(DOUBLINGS_MAX));
        let is_due = now.since(progress_at.max(self.restarted_at)) >= timeout;
        self.restart_in = is_due.then_some(epoch);
    }
}

impl Replica {
    pub(crate) fn is_joining(&self, me: ServerId) -> bool {
        self.view.learners.contains(&me) || (self.view.joining.contains(&me) && !self.view.leaving.contains(&me))
    }

    /// Updates the progress of this server's join. Runs on every tick.
    pub(crate) fn watch_join<S: Store, E: Effects<Message>>(&mut self, cx: &Context<'_, S, E>) {
        let me = cx.me();
        let timeout = cx.config.join_timeout;
        if !self.is_joining(me) {
            if self.serves(me) || cx.now.since(self.copy.join.in_view_at) >= timeout {
                self.copy.join = JoinProgress::default();
            }
            return;
        }
        // The rate limit, the queue and a drop wait on purpose, and a full disk has its own report.
        let is_waiting = self.is_ahead_of_pace(cx) || self.copy.transfer.is_queued() || self.awaits_drop(cx.config);
        if is_waiting || self.learns_without_space(me, cx.store) {
            self.copy.join.progress_at = None;
        }
        let ready = (self.view.is_member(me) && self.installed).then(|| self.ready.min(self.base));
        let stage = Stage { parts: self.copy.join.parts, is_exact: self.copy.catch_up.is_exact(), ready };
        self.copy.join.update(cx.now, stage, self.view.epoch, timeout);
    }

    /// Returns this server's join and its time without progress, if that is long enough to report.
    pub(crate) fn stalled_join(
        &self,
        now: Time,
        config: &NodeConfig,
        cluster: Option<&ClusterState>,
    ) -> Option<(StalledJoin, Duration)> {
        let stalled_for =
            self.copy.join.stalled_for(now, config.join_timeout).filter(|_| self.is_joining(config.me))?;
        let restart = self.copy.join.restart_in.filter(|epoch| *epoch == self.view.epoch);
        Some((StalledJoin::new(self.star, self.stall_cause(config, cluster), restart), stalled_for))
    }

    fn stall_cause(&self, config: &NodeConfig, cluster: Option<&ClusterState>) -> String {
        let me = config.me;
        let name =
            |id: ServerId| cluster.and_then(|it| it.server(id)).map_or_else(|| id.to_string(), |it| it.name.clone());
        let leader = name(self.view.leader);
        if self.lacks_objects(me) && !self.copy.catch_up.is_exact() {
            let sources: Vec<String> = self.view.serving().map(name).collect();
            let sources = sources.join(", ");
            return match self.copy.join.response {
                Response::TooLarge => "its store is full: give the server more memory or a larger [store] \
                                       capacity_bytes, or delete objects"
                    .to_owned(),
                Response::Missing => {
                    format!("no member sends it data: check the logs and disks of {sources}, and the network to them")
                }
                Response::Useless => {
                    format!("the members have applied fewer writes than it has: check the logs of {sources}")
                }
            };
        }
        if self.view.is_member(me) && !self.installed {
            format!("the leader {leader} has not completed the view change: check its log, and the network to it")
        } else if self.view.is_member(me) && (self.ready < self.base || self.committed < self.copy.catch_up.goal) {
            format!("it waits for writes from the leader {leader}: check that server's log, and the network to it")
        } else if !self.may_advance(config) {
            "its journal is not synced: check its disk".to_owned()
        } else if self.awaits_holders(config, cluster) {
            "another member has not synced its journal: check the disks of the other servers".to_owned()
        } else {
            "the control plane has not recorded its next step: check the voters, or Redis".to_owned()
        }
    }
}

/// Describes stalled joins in one sentence, with the cause of the oldest.
pub(crate) fn describe(joins: &[(StalledJoin, Duration)]) -> Option<String> {
    let (oldest, stalled_for) = joins.iter().rev().max_by_key(|(_, stalled_for)| *stalled_for)?;
    let others = if joins.len() > 1 { format!(" and {} more", joins.len() - 1) } else { String::new() };
    let seconds = stalled_for.as_secs();
    Some(format!("no progress in star {}{others} for {seconds} s, because {}", oldest.star, oldest.cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_between_restarts_doubles_up_to_a_limit_and_the_report_continues() {
        let timeout = Duration::from_secs(30);
        let mut join = JoinProgress::default();
        let mut epoch = Epoch(1);
        let mut restarts = Vec::new();
        for second in 0..3000 {
            let now = Time::ZERO + Duration::from_secs(second);
            join.update(now, Stage::default(), epoch, timeout);
            assert_eq!(join.stalled_for(now, timeout), (second >= 10).then_some(Duration::from_secs(second)));
            if join.restart_in.is_some() {
                restarts.push(second);
                epoch = epoch.next();
            }
        }
        assert_eq!(restarts, [30, 91, 212, 453, 934, 1895, 2856]);
    }
}
