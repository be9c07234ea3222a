//! A replica's view, and this server's role in it.

use std::ops::Deref;

use star_core::{
    View,
    ids::{Epoch, ServerId, StarId},
    view::Resumed,
};

/// The view that a replica acts on. The role and the peers change only together with it.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    view: View,
    peers: Vec<ServerId>,
    is_leader: bool,
    is_serving: bool,
}

impl Membership {
    /// Returns the state before a shard's first view.
    pub(crate) fn none(star: StarId) -> Self {
        Self { view: View { star, ..View::default() }, ..Self::default() }
    }

    /// Returns the role of the server `me` in a view.
    pub(crate) fn new(view: View, me: ServerId) -> Self {
        let is_member = view.is_member(me);
        let peers = view.members.iter().copied().filter(|other| is_member && *other != me).collect();
        Self { peers, is_leader: is_member && view.leader == me, is_serving: view.serves(me), view }
    }

    /// Forgets the members, and keeps which history the shard is in.
    pub(crate) fn forget_members(&mut self) {
        let View { star, epoch, founded, resumed, .. } = self.view;
        *self = Self::none(star);
        self.set_epochs(epoch, founded, resumed);
    }

    /// Sets all that a journal records of a view.
    pub(crate) fn set_epochs(&mut self, epoch: Epoch, founded: Epoch, resumed: Option<Resumed>) {
        self.view.epoch = epoch;
        self.view.founded = founded;
        self.view.resumed = resumed;
    }

    /// Returns the other members, if this server is one.
    #[inline]
    pub(crate) fn peers(&self) -> &[ServerId] {
        &self.peers
    }

    #[inline]
    pub(crate) fn is_leader(&self) -> bool {
        self.is_leader
    }

    /// Returns whether this server accepts requests while it has a lease.
    #[inline]
    pub(crate) fn is_serving(&self) -> bool {
        self.is_serving
    }
}

impl Deref for Membership {
    type Target = View;

    #[inline]
    fn deref(&self) -> &View {
        &self.view
    }
}
