//! What the advice after damage needs to know: what a server has found in its journal, and the command that starts it.
//!
//! Only Star's own crates use this module.

use std::{collections::BTreeMap, sync::OnceLock};

use serde::{Deserialize, Serialize};

use crate::{
    ids::{Epoch, ServerId, StarId},
    view::{ClusterState, LogEnd, ServerRecord, View},
};

static START_COMMAND: OnceLock<String> = OnceLock::new();

/// Records the shell command that starts this process again, without flags that consent to a repair. The first call counts.
pub fn set_start_command(command: String) {
    START_COMMAND.get_or_init(|| command);
}

/// Returns the command of [`set_start_command`]. A program that embeds a server has none.
pub fn start_command() -> Option<&'static str> {
    START_COMMAND.get().map(String::as_str)
}

/// Returns the step that continues with what is readable, for this process's log.
pub fn last_resort() -> String {
    match start_command() {
        Some(command) => format!("stop this process, and run `{command} --lose-objects`"),
        None => "start this server once with --lose-objects".to_owned(),
    }
}

/// Quotes a word for a shell, if that is necessary.
pub fn shell_quoted(text: &str) -> String {
    let is_plain =
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// The part of a server's status that decides the next step after damage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JournalFindings {
    /// The journal's absolute path.
    pub directory: String,
    /// See [`start_command`].
    pub start_command: Option<String>,
    /// Whether the start has found that another copy of the journal has used the data disks since.
    pub is_older_copy: bool,
    /// Whether this copy also has writes that the other one lacks.
    pub has_diverged: bool,
    /// Whether the start could not use a key index.
    pub has_unusable_index: bool,
    /// Whether a table of a key index was removed. The running server may still have it open.
    pub has_removed_table: bool,
    /// Whether a read has failed with an I/O error since the start. The data may then be intact.
    pub has_io_error: bool,
    /// The paths at which the start has found other copies of the data disks in use. Damaged values are repaired from those.
    pub unused_copies: Vec<String>,
    /// While the disk is nearly full: the directories `*.damaged-N`, each with the bytes of its files.
    pub archives: BTreeMap<String, u64>,
}

/// What a running server tells its agent about its copies of the shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyReport {
    /// The shards of which it is a member with a damaged key index or an outvoted copy, in their epochs. It leaves them, and keeps its other shards.
    pub damaged_copies: Vec<(StarId, Epoch)>,
    /// The shards that it leads, and whose replicas differed in the last comparison.
    pub differing: Vec<StarId>,
    /// See [`ServerRecord::has_damage`].
    pub has_damage: bool,
    /// Where its log of each shard ends. Empty without a journal.
    pub log_ends: Vec<LogEnd>,
}

impl ClusterState {
    /// Returns the shards of which server `id` may have the last intact copy, with its write threads.
    ///
    /// It may have been a member of those, and no other holder both runs and is free of damage.
    pub fn shards_relying_on(&self, id: ServerId, is_running: impl Fn(&ServerRecord) -> bool) -> Vec<StarId> {
        let own = self.meant_by(id);
        let may_have_copy = |view: &View| {
            let is_forgotten = view.past.first().map_or(view.epoch, |past| past.epoch) > view.founded;
            let mut members = view.past.iter().flat_map(|past| &past.members).chain(&view.members);
            view.founded > Epoch(0) && !self.is_witness(id) && (is_forgotten || members.any(|one| own.contains(one)))
        };
        let has_intact_copy = |view: &View| {
            let mut others = view.holders().filter(|one| !own.contains(one)).filter_map(|one| self.server(one));
            others.any(|other| !other.has_damage && is_running(other))
        };
        self.stars.iter().filter(|view| may_have_copy(view) && !has_intact_copy(view)).map(|view| view.star).collect()
    }

    /// Returns whether no other server has or had a copy of a star, as far as its view shows. No replica can then repair it.
    pub fn is_only_holder(&self, star: StarId, name: &str) -> bool {
        let (Some(view), Some(own)) = (self.stars.get(usize::from(star.0)), self.server_named(name)) else {
            return false;
        };
        let is_elsewhere =
            |id: &ServerId| self.present().any(|other| other.id == *id && other.machine_name() != own.machine_name());
        let mut former = view.past.iter().flat_map(|past| &past.members).chain(&view.last_holders);
        view.members.iter().chain(&view.learners).all(|id| *id == own.id) && !former.any(is_elsewhere)
    }

    /// Returns whether a damaged journal blocks a star of the only server. Only an operator can end that.
    pub fn awaits_operator(&self, view: &View) -> bool {
        let machines = || self.present().map(ServerRecord::machine_name);
        machines().min() == machines().max() && self.why_blocked(view).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::Past;

    #[test]
    fn a_former_member_is_needed_unless_a_running_holder_is_free_of_damage() {
        let is_needed = |former: u16, damaged: &[u16], down: &[u16]| {
            let server =
                |id| ServerRecord { id: ServerId(id), has_damage: damaged.contains(&id), ..Default::default() };
            let past = vec![Past { epoch: Epoch(1), members: vec![ServerId(0), ServerId(former)] }];
            let members = vec![ServerId(0), ServerId(1)];
            let view = View { epoch: Epoch(2), founded: Epoch(1), members, past, ..View::default() };
            let servers = (0..3).map(server).collect();
            let state = ClusterState { stars: vec![view], servers, ..ClusterState::new("c", 0) };
            !state.shards_relying_on(ServerId(2), |other| !down.contains(&other.id.0)).is_empty()
        };
        assert!(!is_needed(2, &[0], &[]));
        assert!(is_needed(2, &[0, 1], &[]));
        assert!(is_needed(2, &[0], &[1]));
        assert!(!is_needed(1, &[0, 1], &[]), "it has never been a member");
    }

    #[test]
    fn a_star_has_one_holder_unless_another_server_has_or_had_a_copy() {
        let server = |(name, id): (&str, u16)| ServerRecord {
            id: ServerId(id),
            name: name.to_owned(),
            machine: if name == "a.1" { "a".to_owned() } else { String::new() },
            ..ServerRecord::default()
        };
        let is_only_holder = |members: &[u16], learners: &[u16], former: &[u16]| {
            let ids = |ids: &[u16]| ids.iter().copied().map(ServerId).collect();
            let past = vec![Past { epoch: Epoch(1), members: ids(former) }];
            let view = View { members: ids(members), learners: ids(learners), past, ..View::default() };
            let servers = ["a", "a.1", "b"].into_iter().zip(0..).map(server).collect();
            ClusterState { stars: vec![view], servers, ..ClusterState::new("c", 0) }.is_only_holder(StarId(0), "a")
        };
        assert!(is_only_holder(&[0], &[], &[0, 1]));
        assert!(!is_only_holder(&[0, 1], &[], &[0]));
        assert!(!is_only_holder(&[0], &[2], &[0]));
        assert!(!is_only_holder(&[0], &[], &[0, 2]));
    }
}
