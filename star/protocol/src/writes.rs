//! The writes that are not committed here, by their ids.
//!
//! A write is some 250 bytes long, so it stays where it is first put, and places are used again soon: few lines of memory are touched,
//! however many writes pass. A ring by number says where a write is. Only one whose cell is taken needs a hash map.

use std::ops::Index;

use star_core::{collections::Map, ids::WriteId};

use crate::replica::Buffered;

/// See the module.
#[derive(Debug)]
pub(crate) struct Writes {
    /// Places in `buffered`, or [`NONE`].
    ring: [u32; CELLS],
    /// The places of writes that found their cell taken.
    displaced: Map<WriteId, u32>,
    buffered: Vec<Option<Buffered>>,
    free: Vec<u32>,
}

/// Cells of the ring; a power of two.
const CELLS: usize = 512;

/// No write is at this place.
const NONE: u32 = u32::MAX;

/// Origins that count alike are far apart on the ring.
#[inline]
fn cell_of(id: &WriteId) -> usize {
    (id.number as usize).wrapping_add(usize::from(id.origin.0) * 197) % CELLS
}

impl Default for Writes {
    fn default() -> Self {
        Self { ring: [NONE; CELLS], displaced: Map::default(), buffered: Vec::new(), free: Vec::new() }
    }
}

impl Writes {
    #[inline]
    fn place(&self, id: &WriteId) -> Option<u32> {
        let place = self.ring[cell_of(id)];
        match self.buffered.get(place as usize) {
            Some(Some(write)) if write.head.id == *id => Some(place),
            _ => self.displaced.get(id).copied(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.buffered.len() - self.free.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn contains_key(&self, id: &WriteId) -> bool {
        self.place(id).is_some()
    }

    #[inline]
    pub(crate) fn get(&self, id: &WriteId) -> Option<&Buffered> {
        self.buffered[self.place(id)? as usize].as_ref()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: &WriteId) -> Option<&mut Buffered> {
        let place = self.place(id)?;
        self.buffered[place as usize].as_mut()
    }

    /// Adds a write, or replaces the one with its id.
    #[inline]
    pub(crate) fn insert(&mut self, write: Buffered) {
        let place = self.place(&write.head.id).unwrap_or_else(|| self.take_place(write.head.id));
        self.buffered[place as usize] = Some(write);
    }

    fn take_place(&mut self, id: WriteId) -> u32 {
        let place = self.free.pop().unwrap_or_else(|| {
            self.buffered.push(None);
            (self.buffered.len() - 1) as u32
        });
        let cell = &mut self.ring[cell_of(&id)];
        if *cell == NONE {
            *cell = place;
        } else {
            self.displaced.insert(id, place);
        }
        place
    }

    pub(crate) fn remove(&mut self, id: &WriteId) -> Option<Buffered> {
        self.free_place(id).and_then(|place| self.buffered[place].take())
    }

    /// The same for who needs nothing of it any more.
    pub(crate) fn forget(&mut self, id: &WriteId) {
        if let Some(place) = self.free_place(id) {
            self.buffered[place] = None;
        }
    }

    fn free_place(&mut self, id: &WriteId) -> Option<usize> {
        let place = self.place(id)?;
        self.free.push(place);
        let cell = &mut self.ring[cell_of(id)];
        if *cell == place {
            *cell = NONE;
        } else {
            self.displaced.remove(id);
        }
        Some(place as usize)
    }

    /// All of them, in no order that means anything.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (WriteId, &Buffered)> {
        self.values().map(|write| (write.head.id, write))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Buffered> {
        self.buffered.iter().flatten()
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut Buffered> {
        self.buffered.iter_mut().flatten()
    }
}

impl Index<&WriteId> for Writes {
    type Output = Buffered;

    fn index(&self, id: &WriteId) -> &Buffered {
        self.get(id).expect("a write that is here")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use star_core::{
        Key, RequestId, Time,
        ids::{Epoch, ServerId},
        message::Condition,
        store::Hint,
    };

    use super::*;
    use crate::message::{Operation, PassOn, WriteHead};

    fn write(id: WriteId, repeats: u32) -> Buffered {
        let head = WriteHead {
            id,
            request_id: RequestId::Unnamed,
            key: Key::new("k"),
            operation: Operation::Delete,
            condition: Condition::Always,
            value_bytes: 0,
            behind: 0,
            pass_on: PassOn::No,
        };
        let (hint, epoch, said_at) = (Hint::default(), Epoch(1), Time::ZERO);
        Buffered {
            head,
            place: None,
            received_bytes: 0,
            seq: None,
            hint,
            epoch,
            is_own: false,
            asker: None,
            said_at,
            repeats,
        }
    }

    #[test]
    fn writes_that_share_a_cell_are_kept_apart_in_every_order_of_steps() {
        let id = |origin, number| WriteId { origin: ServerId(origin), number };
        let ids = [id(0, 7), id(0, 7 + CELLS as u64), id(CELLS as u16, 7), id(0, 8)];
        assert_eq!(ids.map(|id| cell_of(&id)), [7, 7, 7, 8]);
        for steps in 0..8_usize.pow(5) {
            let (mut writes, mut model) = (Writes::default(), BTreeMap::new());
            for turn in 0..5 {
                let step = steps / 8_usize.pow(turn) % 8;
                let id = ids[step % 4];
                if step < 4 {
                    writes.insert(write(id, turn));
                    model.insert(id, turn);
                } else {
                    assert_eq!(writes.remove(&id).map(|write| write.repeats), model.remove(&id), "{steps:o}");
                }
                for id in &ids {
                    assert_eq!(writes.get(id).map(|write| &write.repeats), model.get(id), "{steps:o}");
                }
                assert_eq!((writes.len(), writes.values().count()), (model.len(), model.len()), "{steps:o}");
            }
            ids.iter().for_each(|id| writes.forget(id));
            assert!(writes.is_empty() && writes.displaced.is_empty() && writes.ring == [NONE; CELLS], "{steps:o}");
        }
    }
}
