//! Planted bugs of the catch-up. Scripted tests find them.

/// A bug that can be planted, to prove that the checks find it. It has an effect only with the cargo feature `planted-bugs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUpBug {
    /// If only the first objects of a part fit into the store, the journal does not get them.
    StoredPrefixNotLogged,
}
