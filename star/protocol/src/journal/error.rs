//! The error of reading or replaying a journal (write-ahead log and snapshots).

use std::fmt;

use star_core::ids::StarId;

/// The reason why a server cannot be recovered from its journal. The message refers to the journal as "it".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoverError {
    /// A record is truncated, or cannot be decoded. The text says what is wrong with it.
    Damaged(String),
    /// The log continues a snapshot of this star that no longer exists.
    SnapshotMissing(StarId),
    /// The journal is intact, but its objects do not fit. Retry with a larger store.
    StoreTooSmall,
    /// The journal has more stars than this number, which is the configured one.
    TooFewStars(usize),
    /// A value file cannot be opened. The text names the file and the cause. Retry once that is fixed.
    ValueFileInaccessible(String),
}

impl fmt::Display for RecoverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Damaged(text) | Self::ValueFileInaccessible(text) => f.write_str(text),
            Self::SnapshotMissing(star) => write!(
                f,
                "its log lacks records of star {star} that only a lost snapshot had. Move the journal's directory aside"
            ),
            Self::StoreTooSmall => {
                f.write_str("its objects do not fit into the store: increase [store] capacity_bytes")
            }
            Self::TooFewStars(stars) => write!(f, "it belongs to a cluster with more than {stars} stars"),
        }
    }
}

impl std::error::Error for RecoverError {}
