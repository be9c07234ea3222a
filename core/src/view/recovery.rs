//! Types in the cluster's metadata that record where each server's write-ahead log ends, and the rules that compare them. They ensure that
//! a star (shard) that lost all its members resumes only from a copy with every committed write.
//!
//! `DESIGN/recovery.md` has the rules and the safety argument.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ClusterState, ServerRecord, Standing, View};
use crate::ids::{Epoch, Incarnation, Seq, StarId};

/// Where one server's log of a star ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(Epoch, Seq, Seq)", into = "(Epoch, Seq, Seq)")]
pub struct LogEnd {
    /// The epoch whose order the log follows; 0 after a copy, until the server installs a view.
    pub epoch: Epoch,
    /// The last write in the log.
    pub ready: Seq,
    /// The last write that is known to be committed.
    pub committed: Seq,
}

impl LogEnd {
    /// Creates a log end.
    pub fn new(epoch: Epoch, ready: Seq, committed: Seq) -> Self {
        Self { epoch, ready, committed }
    }

    /// Orders logs: a later epoch wins, then the longer log.
    pub fn rank(self) -> (Epoch, Seq) {
        (self.epoch, self.ready)
    }

    /// Whether this log has every committed write of the other one. Both must be of one history.
    pub fn covers(self, other: Self) -> bool {
        let is_same_order = self.epoch == other.epoch && self.epoch > Epoch(0);
        self.committed >= other.ready || (is_same_order && self.ready >= other.ready)
    }
}

impl From<(Epoch, Seq, Seq)> for LogEnd {
    fn from((epoch, ready, committed): (Epoch, Seq, Seq)) -> Self {
        Self { epoch, ready, committed }
    }
}

impl From<LogEnd> for (Epoch, Seq, Seq) {
    fn from(end: LogEnd) -> Self {
        (end.epoch, end.ready, end.committed)
    }
}

/// What a server found of one star when it replayed its journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replayed {
    /// No record of the star is missing.
    #[serde(rename = "i")]
    Intact(LogEnd),
    /// Records are missing.
    #[serde(rename = "d")]
    Damaged {
        /// How far the replay came.
        #[serde(rename = "p")]
        prefix: LogEnd,
        /// Where the log ended; `None` if its end is damaged too.
        #[serde(rename = "e")]
        end: Option<LogEnd>,
    },
}

impl Replayed {
    /// Where the log ended, if that is known.
    pub fn end(self) -> Option<LogEnd> {
        match self {
            Self::Intact(end) => Some(end),
            Self::Damaged { end, .. } => end,
        }
    }

    /// The latest position that the log is known to have reached.
    pub fn reached(self) -> LogEnd {
        match self {
            Self::Intact(end) | Self::Damaged { end: Some(end), .. } => end,
            Self::Damaged { prefix, end: None } => prefix,
        }
    }

    /// Whether records are missing.
    pub fn is_damaged(self) -> bool {
        matches!(self, Self::Damaged { .. })
    }
}

/// What a restarted server publishes before it registers, so that logs are compared before any of them is served.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Returning {
    /// Its log of each star.
    pub logs: BTreeMap<StarId, Replayed>,
    /// Whether another server has compared them, so that this one need not wait.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_compared: bool,
}

/// The record of a star's last holder that kept its journal on a disk, and restarted without an intact copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Held {
    /// The latest incarnation whose journal continues the one that held the star.
    #[serde(rename = "i")]
    pub incarnation: Incarnation,
    /// Where that journal's log of the star ends, once a start has found that out. After a comparison, the longest log's end.
    #[serde(rename = "e")]
    pub end: Option<LogEnd>,
    /// False if `sync = "soon"` may have lost writes after `end`.
    #[serde(rename = "x")]
    pub is_exact: bool,
    /// Another server has committed this write, so a log that ends before it was cut short.
    #[serde(rename = "f")]
    pub floor: Seq,
}

/// What a copy must hold for a star without members to resume from it automatically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryGoal {
    /// The star lived in memory. The best copy will do, and without one it starts empty.
    Unguarded,
    /// The best copy will do: one of them is as recent as the cluster's settings promise.
    BestCopy,
    /// The copy must cover this log. `is_exact`: nothing was committed after it.
    Reach {
        /// The longest log of a last holder.
        end: LogEnd,
        /// See [`Held::is_exact`].
        is_exact: bool,
    },
    /// No last holder knows where the log ended, so no copy can be proven to be complete.
    Unknown,
}

impl ClusterState {
    /// The servers that are not removed.
    pub fn present(&self) -> impl Iterator<Item = &ServerRecord> + Clone {
        self.servers.iter().filter(|server| server.standing != Standing::Removed)
    }

    /// The highest seq of a star that a restarted server is known to have committed.
    pub fn committed_floor(&self, view: &View) -> Seq {
        let logs = self.present().flat_map(|server| {
            let posted = server.returning.as_ref().and_then(|returning| returning.logs.get(&view.star));
            let held = server.held.get(&view.star).and_then(|held| held.end);
            let claimed = server.doubtful.iter().filter(|claim| claim.star == view.star).filter_map(|claim| claim.log);
            claimed.chain(held).chain(posted.map(|log| log.reached()))
        });
        let committed = logs.filter(|log| log.epoch >= view.history()).map(|log| log.committed);
        let floors = self.present().filter_map(|server| Some(server.held.get(&view.star)?.floor));
        committed.chain(floors).max().unwrap_or_default()
    }

    /// What a copy must hold for a star without members to resume from it.
    pub fn recovery_goal(&self, view: &View) -> RecoveryGoal {
        let last = self.present().filter(|server| view.last_holders.contains(&server.id));
        let held = last.clone().filter_map(|server| Some((server, server.held.get(&view.star)?)));
        if held.clone().next().is_none() {
            return RecoveryGoal::Unguarded;
        }
        let ends = |is_exact| {
            let served = held.clone().filter_map(|(server, held)| Some((server, view.served_by(held)?)));
            served.filter(move |(_, served)| served.1 == is_exact).map(|(server, (end, _))| (server, end))
        };
        let floor = self.committed_floor(view);
        let exact = ends(true).map(|(_, end)| end).filter(|end| end.ready >= floor);
        if let Some(end) = exact.max_by_key(|end| end.rank()) {
            return RecoveryGoal::Reach { end, is_exact: true };
        }
        let has_own_log = |(server, end): (&ServerRecord, LogEnd)| {
            end.ready > Seq(0) && server.doubtful.iter().any(|claim| claim.covers(view, end))
        };
        // A mapped store that outlived its server has every write that the server applied.
        let has_store = |server: &ServerRecord| server.claims.iter().any(|claim| claim.may_be_of(view) && claim.whole);
        if ends(false).any(has_own_log) || last.clone().any(has_store) {
            return RecoveryGoal::BestCopy;
        }
        match ends(false).map(|(_, end)| end).max_by_key(|end| end.rank()) {
            // An empty log says little here: a server that had just copied the star may have lost all of the copy.
            Some(end) if end.ready > Seq(0) || ends(false).count() == held.count() => {
                RecoveryGoal::Reach { end, is_exact: false }
            }
            _ => RecoveryGoal::Unknown,
        }
    }

    /// Why a star without members cannot resume from its journals, and what an operator can do. `None` if nothing is in its way.
    pub fn why_blocked(&self, view: &View) -> Option<String> {
        if !view.is_lost() {
            return None;
        }
        if self.recovering(view.star).is_some() {
            return self.why_not_recovered(view);
        }
        let holders = self.names(view.last_holders.iter().copied());
        let cause = match self.recovery_goal(view) {
            RecoveryGoal::Unguarded | RecoveryGoal::BestCopy => return None,
            RecoveryGoal::Reach { end, .. } if end.ready == Seq(0) || self.has_copy(view, end) => return None,
            RecoveryGoal::Reach { .. } => "are damaged, and no running server has supplied the missing records",
            RecoveryGoal::Unknown => "are missing, older than the last run, or damaged at the end",
        };
        Some(format!(
            "the journals of {holders} {cause}. Start all servers with their disks mounted and their files in place. If the data is \
             gone, start a server with --lose-objects to continue with what is readable. `star status` names the command"
        ))
    }

    /// Whether any server has reported a copy that covers this log.
    pub fn has_copy(&self, view: &View, end: LogEnd) -> bool {
        self.present().flat_map(|server| &server.doubtful).any(|claim| claim.covers(view, end))
    }
}
