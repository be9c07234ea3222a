//! Planted bugs for the rules of the ring route.

/// A bug that can be planted, to prove that the checks find it. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RingBug {
    /// A member forwards another's ack with its own seq, if that is higher.
    ForwardedAckRaised,
    /// Stamps count as the ack of the member that forwards them, as in a chain.
    ForwardedStampsAreAck,
    /// Items that arrive in the turn of a view change are forwarded in the new epoch.
    OldEpochForwarded,
    /// After a change of route, the leader does not repeat the stamps that may be on the other one.
    StampsNotRepeated,
}

impl RingBug {
    /// All of them.
    pub const ALL: &[Self] =
        &[Self::ForwardedAckRaised, Self::ForwardedStampsAreAck, Self::OldEpochForwarded, Self::StampsNotRepeated];
}
