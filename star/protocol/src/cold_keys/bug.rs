//! Deliberate bugs in the waits for a key index, which tests enable to show that their checks detect them.

/// A bug in the use of a key index that can be planted, to prove that the checks find it.
///
/// It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexBug {
    /// A read does not wait for its key.
    ReadWithoutKey,
    /// The leader stamps a write without its key.
    StampWithoutKey,
    /// The leader looks for an object's chunks without their keys.
    HeadWithoutChunks,
    /// A list does not wait for its keys.
    ListWithoutKeys,
    /// The source of a catch-up does not wait for the keys of a part.
    PartWithoutKeys,
    /// A learner keeps a copy whose index is damaged.
    DamagedCopyKept,
    /// A learner that starts its copy again numbers its requests from one, and so accepts replies for the old copy.
    RequestNumbersReused,
}

impl IndexBug {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::ReadWithoutKey,
        Self::StampWithoutKey,
        Self::HeadWithoutChunks,
        Self::ListWithoutKeys,
        Self::PartWithoutKeys,
        Self::DamagedCopyKept,
        Self::RequestNumbersReused,
    ];
}
