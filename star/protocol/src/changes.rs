//! The changes of a shard, for watches, feeds and catch-up. `DESIGN/changes.md` explains the design.
//!
//! Every replica appends each committed change to its [`ChangeLog`]. [`Watches`] answers clients from that log. A [`Feed`] keeps older
//! changes in the store, where the leader's [`Archiver`] copies them before they leave the log.

mod archiver;
mod entry;
mod feed;
mod log;
mod prefix_map;
mod reader;
#[cfg(test)]
mod tests;
mod watched;
mod watches;

use star_types::{
    ids::{Seq, StarId, Version},
    key::Key,
};

pub use self::log::Excerpt;
pub(crate) use self::{
    archiver::Archiver,
    entry::Entry,
    feed::{Feed, Shard, Unreadable},
    log::{ChangeLog, Retention},
    watches::{Watches, foreign_cursor},
};

/// A bug that can be planted, to prove that the checks find it. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeBug {
    /// A catch-up brings no changes, and the log claims to have them.
    CopiedChangesOmitted,
    /// A shard that has lost writes still accepts the cursors from before.
    HistoryKeptAfterLoss,
    /// A snapshot omits the change log.
    LogNotInSnapshot,
    /// The leader advances a feed without copying its changes.
    ChangesNotArchived,
    /// A feed drops changes at its limit without a gap.
    LimitLeavesNoGap,
}

impl ChangeBug {
    /// All of them.
    pub const ALL: [Self; 5] = [
        Self::CopiedChangesOmitted,
        Self::HistoryKeptAfterLoss,
        Self::LogNotInSnapshot,
        Self::ChangesNotArchived,
        Self::LimitLeavesNoGap,
    ];
}

/// A committed write, as the simulator learns of it. It does not come from the change log, so it can judge that log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Its shard.
    pub star: StarId,
    /// Its place in the shard's order.
    pub seq: Seq,
    /// The key and its new version, unless the write has changed nothing.
    pub effect: Option<(Key, Version)>,
    /// Whether it has deleted the key.
    pub is_delete: bool,
}
