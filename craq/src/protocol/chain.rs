//! The order of a chain, as it follows from a view: every server finds the same one by itself.

use star_control::View;
use star_core::ids::{ServerId, StarId};

/// The members of a view from the head to the tail.
///
/// The leader is the head. The other members that hold all objects follow on the ring of numbers, so that the heads,
/// middles and tails of many chains are spread evenly when the leaders are. Joining members come last: a server enters a chain at
/// its tail (§5.3), where it can hold up writes but can put nothing wrong between two others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    order: Vec<ServerId>,
}

impl Chain {
    /// The chain of a view; empty if the view has no members.
    pub fn of(view: &View) -> Self {
        Self::on_ring(view, |_| 0)
    }

    /// Returns the chain of `star` in a layout that uses all links between `nodes` nodes.
    ///
    /// Each group of `nodes` consecutive stars has a ring of its own, which orders the servers by a multiple of their number,
    /// modulo `nodes`. For a prime number of nodes, no two rings share a link. A star's ring does not depend on its view, so
    /// members keep their order when one leaves.
    pub fn in_mesh(view: &View, star: StarId, nodes: u16) -> Self {
        if nodes < 3 {
            return Self::of(view);
        }
        let multiplier = u32::from(1 + star.0 / nodes % (nodes - 1));
        Self::on_ring(view, |server| u32::from(server.0) * multiplier % u32::from(nodes))
    }

    fn on_ring(view: &View, position: impl Fn(ServerId) -> u32) -> Self {
        let mut order: Vec<ServerId> = view.holders().collect();
        order.sort_unstable_by_key(|server| (position(*server), *server));
        if let Some(head) = order.iter().position(|member| *member == view.leader) {
            order.rotate_left(head);
        }
        let mut joining: Vec<ServerId> =
            view.members.iter().copied().filter(|member| view.joining.contains(member)).collect();
        joining.sort_unstable();
        order.extend(joining);
        Self { order }
    }

    /// From the head to the tail.
    pub fn order(&self) -> &[ServerId] {
        &self.order
    }

    /// The first: it orders the writes.
    pub fn head(&self) -> Option<ServerId> {
        self.order.first().copied()
    }

    /// The last: what it has is committed.
    pub fn tail(&self) -> Option<ServerId> {
        self.order.last().copied()
    }

    /// The one before `server`.
    pub fn predecessor(&self, server: ServerId) -> Option<ServerId> {
        self.place(server)?.checked_sub(1).map(|place| self.order[place])
    }

    /// The one after `server`.
    pub fn successor(&self, server: ServerId) -> Option<ServerId> {
        self.order.get(self.place(server)? + 1).copied()
    }

    fn place(&self, server: ServerId) -> Option<usize> {
        self.order.iter().position(|member| *member == server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mesh_loads_every_link_equally() {
        for nodes in [3, 5, 7] {
            let mut uses = std::collections::BTreeMap::new();
            for star in 0..nodes * (nodes - 1) {
                let members = (0..nodes).map(ServerId).collect();
                let view = View { members, leader: ServerId(star % nodes), ..View::default() };
                let chain = Chain::in_mesh(&view, StarId(star), nodes);
                assert_eq!(chain.head(), Some(view.leader));
                chain.order().windows(2).for_each(|link| *uses.entry((link[0], link[1])).or_insert(0) += 1);
            }
            assert_eq!(uses.into_values().collect::<Vec<u16>>(), vec![nodes - 1; usize::from(nodes * (nodes - 1))]);
        }
    }

    #[test]
    fn the_leader_is_first_the_ring_follows_and_joining_members_are_last() {
        let ids = |ids: &[u16]| ids.iter().copied().map(ServerId).collect::<Vec<_>>();
        let view = View { members: ids(&[0, 1, 2, 3, 4]), leader: ServerId(2), joining: ids(&[3]), ..View::default() };
        let chain = Chain::of(&view);
        assert_eq!(chain.order(), ids(&[2, 4, 0, 1, 3]));
        assert_eq!((chain.head(), chain.tail()), (Some(ServerId(2)), Some(ServerId(3))));
        assert_eq!((chain.predecessor(ServerId(2)), chain.successor(ServerId(3))), (None, None));
        assert_eq!(chain.predecessor(ServerId(0)), Some(ServerId(4)));
        assert_eq!(chain.successor(ServerId(0)), Some(ServerId(1)));
        assert_eq!(chain.successor(ServerId(9)), None);
        assert_eq!(Chain::of(&View::default()), Chain::default());
    }
}
