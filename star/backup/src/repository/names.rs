//! The names of a repository's files. A parser accepts only what its formatter writes.

use std::fmt;

use serde::{Deserialize, Serialize};
use star_core::session::random_number;

pub(super) const KEYS: &str = "keys/";
pub(super) const RUNS: &str = "runs/";
pub(super) const FINISHED: &str = "finished/";
pub(super) const PACKS: &str = "packs/";
pub(super) const DAMAGE: &str = "damage/";
/// An empty file. It shows that every removed run with packs has a tombstone.
pub(super) const HAS_TOMBSTONES: &str = "uses-tombstones";

/// The name of a run, such as `42-9f3a61c0`. Runs are ordered by it, and not by any clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunId {
    sequence: u32,
    random: u32,
}

impl RunId {
    /// Fails with `last` if no name follows it.
    pub(super) fn after(last: Option<Self>) -> Result<Self, Self> {
        let sequence = last.map_or(Ok(1), |last| last.sequence.checked_add(1).ok_or(last))?;
        Ok(Self { sequence, random: random_number() as u32 })
    }

    /// Parses a whole name.
    pub fn parse(text: &str) -> Option<Self> {
        let (sequence, random) = text.split_once('-')?;
        Some(Self { sequence: sequence.parse().ok()?, random: u32::from_str_radix(random, 16).ok()? })
    }

    /// Returns the name of the empty file that shows that the run had a record. It outlasts a loss of all files in `runs/`.
    pub(super) fn marker(self) -> String {
        format!("{FINISHED}{self}")
    }

    pub(super) fn of_marker(name: &str) -> Option<Self> {
        Self::parse(name.strip_prefix(FINISHED)?).filter(|run| run.marker() == name)
    }

    /// Returns the name of the empty file that shows that a prune has removed the run.
    pub(super) fn tombstone(self) -> String {
        format!("{FINISHED}{self}.pruned")
    }

    pub(super) fn of_tombstone(name: &str) -> Option<Self> {
        Self::of_marker(name.strip_suffix(".pruned")?)
    }

    /// Returns whether `text` is the whole name, or the number at its start.
    pub fn is_named(self, text: &str) -> bool {
        text == self.to_string() || text == self.sequence.to_string()
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.sequence, self.random)
    }
}

/// The files of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RunFile {
    /// Its header, which it writes before it reads any other run.
    Begin,
    Checkpoint(u32),
    /// One of the two copies of its record.
    End(u32),
    /// An empty file, if its client key may read only a part of the cluster. The number is a digest of the key's id.
    Key(u32),
    /// An empty file. The run must not report success.
    Cancel,
}

impl RunFile {
    pub(super) fn name(self, run: RunId) -> String {
        match self {
            Self::Begin => format!("{RUNS}{run}.begin"),
            Self::Checkpoint(number) => format!("{RUNS}{run}.checkpoint.{number}"),
            Self::End(copy) => format!("{RUNS}{run}.end.{copy}"),
            Self::Key(digest) => format!("{RUNS}{run}.key.{digest}"),
            Self::Cancel => format!("{RUNS}{run}.cancel"),
        }
    }

    pub(super) fn parse(name: &str) -> Option<(RunId, Self)> {
        let (run, kind) = name.strip_prefix(RUNS)?.split_once('.')?;
        let file = match kind.split_once('.').unwrap_or((kind, "")) {
            ("begin", _) => Self::Begin,
            ("checkpoint", number) => Self::Checkpoint(number.parse().ok()?),
            ("end", copy) => Self::End(copy.parse().ok()?),
            ("key", digest) => Self::Key(digest.parse().ok()?),
            _ => Self::Cancel,
        };
        Some((RunId::parse(run)?, file)).filter(|(run, file)| file.name(*run) == name)
    }
}

/// A pack. It keeps this name, and the numbers of its blobs, when a prune rewrites it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PackId {
    /// The run that has written it.
    pub(super) run: RunId,
    pub(super) number: u32,
}

impl PackId {
    /// Returns what the names of its files start with.
    pub(super) fn prefix(self) -> String {
        format!("{PACKS}{:02x}/{self}.", self.number % 256)
    }

    pub(super) fn new_damage_report(self) -> String {
        format!("{DAMAGE}{self}.{:08x}", random_number() as u32)
    }

    fn parse(text: &str) -> Option<Self> {
        let (run, number) = text.rsplit_once('-')?;
        Some(Self { run: RunId::parse(run)?, number: number.parse().ok()? })
    }
}

impl fmt::Display for PackId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.run, self.number)
    }
}

/// Returns the pack that a damage report names.
pub(super) fn damaged_pack(name: &str) -> Option<PackId> {
    let (pack, tag) = name.strip_prefix(DAMAGE)?.split_once('.')?;
    u32::from_str_radix(tag, 16).ok().and(PackId::parse(pack))
}

/// One file of a pack. Of several, the least is the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PackName {
    pub(super) id: PackId,
    pub(super) size: u64,
    /// The number of blobs that it still has.
    pub(super) blobs: u32,
    pub(super) tag: u32,
}

impl PackName {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.rsplit_once('/')?.1.split('.');
        let parsed = Self {
            id: PackId::parse(parts.next()?)?,
            size: parts.next()?.parse().ok()?,
            blobs: parts.next()?.parse().ok()?,
            tag: u32::from_str_radix(parts.next()?, 16).ok()?,
        };
        Some(parsed).filter(|parsed| parsed.size < 1 << 32 && parsed.to_string() == name)
    }
}

impl fmt::Display for PackName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}.{}.{:08x}", self.id.prefix(), self.size, self.blobs, self.tag)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_run_follows_the_highest_number() {
        let last = RunId { sequence: u32::MAX, random: 0 };
        assert_eq!(RunId::after(Some(last)), Err(last));
    }

    #[test]
    fn names_are_stable_and_temporary_files_are_not_taken_for_them() {
        let run = RunId { sequence: 42, random: 0x0f3a_61c0 };
        let pack = PackName { id: PackId { run, number: 300 }, size: 1000, blobs: 7, tag: 1 };
        assert_eq!(pack.to_string(), "packs/2c/42-0f3a61c0-300.1000.7.00000001");
        assert_eq!((PackName::parse(&pack.to_string()), PackName::parse(&format!("{pack}.tmp-1"))), (Some(pack), None));
        assert_eq!(damaged_pack(&pack.id.new_damage_report()), Some(pack.id));
        assert_eq!(run.marker(), "finished/42-0f3a61c0");
        assert_eq!(RunId::of_marker(&run.marker()), Some(run));
        let files = [RunFile::Begin, RunFile::Checkpoint(3), RunFile::End(1), RunFile::Cancel];
        for (file, ending) in files.into_iter().zip(["begin", "checkpoint.3", "end.1", "cancel"]) {
            let name = format!("runs/42-0f3a61c0.{ending}");
            assert_eq!((RunFile::parse(&name), RunFile::parse(&format!("{name}.tmp-1"))), (Some((run, file)), None));
        }
    }
}
