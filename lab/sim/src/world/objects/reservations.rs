//! Makes a server's store nearly full, by reserving space that no object uses.

use star_core::{
    key::Key,
    store::{Encoding, Place, prelude::*},
};

use crate::{campaign::Star, world::settings::ObjectSettings};

/// The reservations in one server's store.
#[derive(Clone, Copy, Default)]
pub(super) struct Reservations {
    /// The incarnation that has them.
    life: Option<u64>,
    /// Lasts until the faults end.
    lasting: Option<Place>,
    /// Lasts from a restart until the store has refused a value, so that a part of a catch-up fits only at a later attempt.
    temporary: Option<Place>,
}

impl Reservations {
    /// Makes the reservations that the settings ask for, unless this incarnation has them.
    pub(super) fn reserve(&mut self, node: &mut Star, life: u64, settings: &ObjectSettings) {
        let earlier = self.life.replace(life);
        let is_restart = earlier.is_some_and(|earlier| earlier != life);
        if is_restart {
            (self.lasting, self.temporary) = (None, None);
        }
        if let Some(usable_bytes) = settings.usable_bytes.filter(|_| self.lasting.is_none()) {
            self.lasting = place(node, node.store().usage().capacity_bytes - usable_bytes);
        }
        if let Some(free_bytes) = settings.free_bytes_at_restart.filter(|_| is_restart) {
            self.temporary = place(node, node.store().free_bytes().saturating_sub(free_bytes));
        }
    }

    pub(super) fn release_after_refusal(&mut self, node: &mut Star, life: u64) {
        if self.life == Some(life)
            && let Some(place) = self.temporary.take_if(|_| node.counters().no_space > 0)
        {
            node.store_mut().discard(place);
        }
    }

    pub(super) fn release_all(&mut self, node: &mut Star, life: u64) {
        let released = std::mem::take(self);
        if released.life == Some(life) {
            released.lasting.into_iter().chain(released.temporary).for_each(|place| node.store_mut().discard(place));
        }
    }
}

fn place(node: &mut Star, bytes: u64) -> Option<Place> {
    node.store_mut().place(&Key::new("reserved"), Encoding::Raw, bytes as usize).ok()
}
