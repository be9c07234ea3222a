//! Deliberate bugs in dropping a moved star (shard), which tests enable to show that their checks detect them.

/// A bug in dropping a moved star that can be planted, to prove that the checks find it.
///
/// It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropBug {
    /// A copy is dropped although some member has not confirmed its own.
    UnconfirmedMemberIgnored,
    /// A member confirms a copy with damaged values.
    DamageIgnored,
    /// A copy is dropped although the star has fewer members than it should.
    MissingReplicaIgnored,
    /// The objects are removed, but the server and its journal keep their place in the order.
    OrderKept,
    /// A server that joins again copies objects while it still removes those of the star.
    CatchUpDuringDrop,
}

impl DropBug {
    /// All of them.
    pub const ALL: [Self; 5] = [
        Self::UnconfirmedMemberIgnored,
        Self::DamageIgnored,
        Self::MissingReplicaIgnored,
        Self::OrderKept,
        Self::CatchUpDuringDrop,
    ];
}
