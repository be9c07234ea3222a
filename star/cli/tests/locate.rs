//! Asks a stopped server's journal where it has values, so that a test can damage them.

use std::{
    fs::File,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use star_core::Key;
use star_journal::{Body, Journal, KeyRange, Stored};
use star_protocol::Recovered;

/// One copy of a value in a file.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    pub(crate) key: String,
    pub(crate) path: PathBuf,
    pub(crate) offset: u64,
    pub(crate) bytes: usize,
}

impl Location {
    /// Returns whether the file's name starts with this text, such as `log-`.
    pub(crate) fn is_in(&self, prefix: &str) -> bool {
        self.path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix))
    }

    /// Reads at most so many bytes of the value.
    pub(crate) fn read_start(&self, bytes_max: usize) -> Vec<u8> {
        let mut bytes = vec![0; self.bytes.min(bytes_max)];
        File::open(&self.path).expect("a file").read_exact_at(&mut bytes, self.offset).expect("the value");
        bytes
    }

    /// Inverts the first bytes of the value.
    pub(crate) fn damage(&self) {
        let bytes: Vec<u8> = self.read_start(8).iter().map(|byte| !byte).collect();
        let file = File::options().write(true).open(&self.path).expect("a file");
        file.write_all_at(&bytes, self.offset).expect("written");
    }
}

/// Returns every copy of a value that the log, the snapshots and the key indexes contain or reference, also of replaced values.
///
/// Small values inside the tables of a key index have no location.
pub(crate) fn all_values(directory: &Path) -> Vec<Location> {
    let (journal, _) = Journal::open_to_read(directory, &[]).expect("the journal of a stopped server");
    let mut found = Vec::new();
    let mut add = |key: &Key, value: Result<&[u8], Stored>| {
        let (position, bytes) = match value {
            Ok(value) => (journal.locate_bytes(value), value.len()),
            Err(stored) => (journal.locate_stored(key, stored), stored.value_bytes as usize),
        };
        let position = position.filter(|_| bytes > 0);
        found.extend(position.map(|(path, offset)| Location { key: key.as_str().to_owned(), path, offset, bytes }));
    };
    for (key, value) in Recovered::recorded_values(journal.states().chain(journal.batches())) {
        add(&key, value.map_err(|reference| Stored::of_reference(&reference)));
    }
    for entry in journal.objects_outside_indexes().flat_map(|(_, entries)| entries).flatten() {
        match entry.body {
            Body::Here(value) => add(&entry.key, Ok(value)),
            Body::Stored(stored) => add(&entry.key, Err(stored)),
        }
    }
    for (index, _) in journal.indexes() {
        let visit = |key, record: star_journal::Record| record.stored().into_iter().for_each(|at| add(&key, Err(at)));
        index.salvage(&KeyRange::new("", None), visit).expect("an index");
    }
    found.sort();
    found.dedup();
    found
}

/// Damages the values of a key in the files whose names start with `prefix`. Returns how many those are, at least one.
#[track_caller]
pub(crate) fn damage_value(journal: impl AsRef<Path>, prefix: &str, key: &str) -> usize {
    let mut copies = all_values(journal.as_ref());
    copies.retain(|copy| copy.key == key && copy.is_in(prefix));
    assert!(!copies.is_empty(), "{} has no value of {key} in {prefix}*", journal.as_ref().display());
    copies.iter().for_each(Location::damage);
    copies.len()
}
