//! Planted bugs for the rules that save messages of a lone write: ack summaries and the relay.

/// A bug that can be planted, to prove that the checks find it. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LoneWriteBug {
    /// An origin summarizes what it has itself, whatever the others have acknowledged.
    SummaryOfReady,
    /// A summary does not wait for its sender's own sync.
    SummaryWithoutOwnAck,
    /// A member takes the leader for the origin of a relayed write.
    RelayTakenForOrigin,
}

impl LoneWriteBug {
    /// All of them.
    pub const ALL: &[Self] = &[Self::SummaryOfReady, Self::SummaryWithoutOwnAck, Self::RelayTakenForOrigin];
}
