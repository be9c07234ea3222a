//! The notes of stars ([`Note`]): how far each star's objects in this file go in its order. Only the writer writes
//! them; what is there when it is killed at any instruction is the note before or after what it was doing.
//!
//! Each star has two slots and a word that says which counts. A new note is written into the other slot and counts when
//! that word is stored; within an epoch single words of the present slot only grow. A killed process leaves all that it
//! stored, in that order, so the checksum, over what never changes in a slot, is only against damage from outside.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use star_core::{
    Incarnation, StarId, Version,
    ids::{Epoch, Seq},
    note::Note,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    layout::{Geometry, NOTE_WORDS, WORD},
    memory::Memory,
};

/// Where the two slots of a star begin, in words from the star's first; that one says which counts: 0 none, 1, 2.
const SLOTS: [usize; 2] = [8, 20];

/// The write that is applied next, or was applied last: its seq, its key's hash, and its version, or 0. In the line of the word
/// that says which slot counts.
mod applying {
    pub(super) const SEQ: usize = 1;
    pub(super) const KEY: usize = 2;
    pub(super) const VERSION: usize = 3;
}

/// A write that is about to be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Applying {
    pub(crate) seq: Seq,
    pub(crate) key_hash: u64,
    /// The version that the key's object gets; `None` if it gets none.
    pub(crate) version: Option<Version>,
}

/// Words of a slot.
mod word {
    /// What never changes in a slot.
    pub(super) const FIXED: usize = 0;
    pub(super) const EPOCH: usize = 3;
    pub(super) const WHOLE: usize = 5;
    pub(super) const CHECKSUM: usize = 6;
    pub(super) const READY: usize = 7;
    pub(super) const COMMITTED: usize = 8;
    pub(super) const FLOOR: usize = 9;
}

/// Values of the word that says whether the star's store is whole. Programs that do not know the last take it for the first.
const NOT_WHOLE: u64 = 0;
const WHOLE: u64 = 1;
const WHOLE_BUT_FOR_DAMAGE: u64 = 2;
/// How far above the number of writes a version can be: an earlier damage may have raised the floor by one too many.
const NEAR: u64 = 1 << 10;

/// The notes of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Notes<'a> {
    memory: &'a Memory,
    first: usize,
    stars: u16,
}

impl<'a> Notes<'a> {
    #[inline]
    pub(crate) fn new(memory: &'a Memory, geometry: &Geometry) -> Self {
        Self { memory, first: geometry.notes_at / WORD, stars: geometry.stars }
    }

    /// Replaces a star's note.
    pub(crate) fn write(self, star: StarId, note: &Note) {
        self.put(star, note, u64::from(note.whole));
    }

    fn put(self, star: StarId, note: &Note, whole: u64) {
        let at = self.at(star);
        let next = if self.memory.load(at, Relaxed) == 1 { 2 } else { 1 };
        let slot = at + SLOTS[next - 1];
        let fixed = fixed(note, whole);
        for (offset, value) in fixed.iter().enumerate() {
            self.memory.store(slot + word::FIXED + offset, *value, Relaxed);
        }
        self.memory.store(slot + word::CHECKSUM, checksum(&fixed), Relaxed);
        self.memory.store(slot + word::READY, note.ready.0, Relaxed);
        self.memory.store(slot + word::COMMITTED, note.committed.0, Relaxed);
        self.memory.store(slot + word::FLOOR, note.version_floor.0, Relaxed);
        self.memory.store(at, next as u64, Release);
        if note.epoch == Epoch(0) {
            // Nothing is noted any more; the next seqs are of another order.
            self.memory.store(at + applying::SEQ, 0, Relaxed);
        }
    }

    /// The writes before this one are applied. That is noted before anything of this one is, so that each moment between says
    /// something true.
    #[inline]
    pub(crate) fn set_applying(self, star: StarId, next: Applying) {
        let Some(slot) = self.current(star) else { return };
        let at = self.at(star);
        self.memory.store(slot + word::COMMITTED, next.seq.0 - 1, Release);
        self.memory.store(at + applying::KEY, next.key_hash, Release);
        self.memory.store(at + applying::VERSION, next.version.map_or(0, |version| version.0), Release);
        self.memory.store(at + applying::SEQ, next.seq.0, Release);
    }

    /// The write of which only a look at the objects can tell whether it was applied, if there is one.
    pub(crate) fn applying(self, star: StarId) -> Option<Applying> {
        let (at, note) = (self.at(star), self.read(star)?);
        let get = |offset| self.memory.load(at + offset, Relaxed);
        let version = Some(Version(get(applying::VERSION))).filter(|version| version.0 > 0);
        let found = Applying { seq: Seq(get(applying::SEQ)), key_hash: get(applying::KEY), version };
        (found.seq == note.committed.next()).then_some(found)
    }

    /// Notes what has come of it: how far the objects go, if it was applied.
    pub(crate) fn finish_applying(self, star: StarId, committed: Option<Seq>) {
        if let (Some(slot), Some(seq)) = (self.current(star), committed) {
            self.memory.store(slot + word::COMMITTED, seq.0, Release);
        }
        self.memory.store(self.at(star) + applying::SEQ, 0, Release);
    }

    pub(crate) fn set_progress(self, star: StarId, ready: Seq, committed: Seq) {
        if let Some(slot) = self.current(star) {
            self.memory.store(slot + word::READY, ready.0, Release);
            self.memory.store(slot + word::COMMITTED, committed.0, Release);
        }
    }

    pub(crate) fn set_version_floor(self, star: StarId, version_floor: Version) {
        if let Some(slot) = self.current(star) {
            self.memory.store(slot + word::FLOOR, version_floor.0, Release);
        }
    }

    /// A star's note, if there is one and it makes sense.
    pub(crate) fn read(self, star: StarId) -> Option<Note> {
        let slot = self.current(star)?;
        let get = |offset| self.memory.load(slot + offset, Relaxed);
        let fixed = self.fixed(slot);
        let [cluster, life, founded, epoch, base, whole] = fixed;
        let note = Note {
            cluster,
            life: Incarnation(life),
            founded: Epoch(founded),
            epoch: Epoch(epoch),
            base: Seq(base),
            // What is applied here was ready here, also where the turn in which it became so had no end.
            ready: Seq(get(word::READY).max(get(word::COMMITTED))),
            committed: Seq(get(word::COMMITTED)),
            version_floor: Version(get(word::FLOOR)),
            whole: whole == WHOLE,
        };
        let is_sound = get(word::CHECKSUM) == checksum(&fixed) && note.founded <= note.epoch && note.epoch > Epoch(0);
        is_sound.then_some(note)
    }

    /// The file is of another boot. The system may have written some of its pages later than others, so no note is certain,
    /// not even one that says that a store is not whole.
    pub(crate) fn doubt_all(self, highest: &[Version]) {
        let has_any = |star: &StarId| self.read(*star).is_some() || highest[usize::from(star.0)] > Version(0);
        let stars: Vec<StarId> = (0..self.stars).map(StarId).filter(has_any).collect();
        self.doubt(&stars, highest);
    }

    /// Says of these stars that their objects may be older or newer than the note. `highest`: the highest version among each
    /// star's objects, from which a note is made where none can be read.
    pub(crate) fn doubt(self, stars: &[StarId], highest: &[Version]) {
        for star in stars {
            let highest = highest[usize::from(star.0)];
            // Each write raises the highest version by one at most, so there were at least so many.
            let committed = Seq((highest.0 - highest.round().0).max(1));
            let unknown = Note { epoch: Epoch(1), ready: committed, committed, ..Note::default() };
            let note = self.read(*star).unwrap_or(unknown);
            let version_floor = note.version_floor.max(highest);
            let note = Note { life: Incarnation(0), version_floor, ..note };
            self.put(*star, &note, WHOLE_BUT_FOR_DAMAGE);
        }
    }

    /// Mends what damage in one place makes unreadable, since the checksum tells when it is right again. Returns the stars whose
    /// note stays unreadable.
    pub(crate) fn mend(self) -> Vec<StarId> {
        let stars = || (0..self.stars).map(StarId);
        for at in stars().map(|star| self.at(star)) {
            if self.memory.load(at, Relaxed) > SLOTS.len() as u64 {
                // The later note counts. Within an epoch, the one that went on.
                let age = |slot: &usize| {
                    let get = |word| self.memory.load(at + slot + word, Relaxed);
                    (self.is_sound(at + slot), get(word::EPOCH), get(word::COMMITTED))
                };
                self.memory.store(at, if age(&SLOTS[0]) > age(&SLOTS[1]) { 1 } else { 2 }, Release);
            }
        }
        let (sound, damaged): (Vec<_>, Vec<_>) =
            stars().filter_map(|star| Some((star, self.current(star)?))).partition(|(_, slot)| self.is_sound(*slot));
        let others: Vec<[u64; 6]> = sound.into_iter().map(|(_, slot)| self.fixed(slot)).collect();
        damaged.into_iter().filter(|(_, slot)| !self.mend_slot(*slot, &others)).map(|(star, _)| star).collect()
    }

    fn mend_slot(self, slot: usize, others: &[[u64; 6]]) -> bool {
        let (fixed, said) = (self.fixed(slot), self.memory.load(slot + word::CHECKSUM, Relaxed));
        let wrong = checksum(&fixed) ^ said;
        if wrong >> (wrong.trailing_zeros() & !7) <= 0xff {
            self.memory.store(slot + word::CHECKSUM, checksum(&fixed), Relaxed);
            return true;
        }
        for at in 0..fixed.len() {
            // One byte is another, or the word is what the notes of other stars have there.
            let bytes = (0..8).flat_map(|byte| (1..=255_u64).map(move |change| fixed[at] ^ change << (8 * byte)));
            for value in bytes.chain(others.iter().map(|other| other[at])) {
                let mut mended = fixed;
                mended[at] = value;
                if checksum(&mended) == said {
                    self.memory.store(slot + word::FIXED + at, value, Relaxed);
                    return true;
                }
            }
        }
        false
    }

    fn fixed(self, slot: usize) -> [u64; 6] {
        std::array::from_fn(|at| self.memory.load(slot + word::FIXED + at, Relaxed))
    }

    fn is_sound(self, slot: usize) -> bool {
        self.memory.load(slot + word::CHECKSUM, Relaxed) == checksum(&self.fixed(slot))
    }

    /// Damaged objects were dropped. Their stars' stores are whole but for these, and no version of theirs is given again.
    #[cfg(feature = "writer")]
    pub(crate) fn drop_damaged(self, torn: &[crate::recover::Torn]) {
        for star in (0..self.stars).map(StarId) {
            let mut of_star = torn.iter().filter(|torn| torn.star.is_none_or(|of| of == star)).peekable();
            let (true, Some(note)) = (of_star.peek().is_some(), self.read(star)) else { continue };
            // Each write raises the highest version of its star by one at most. So no version is further from the beginning of its
            // round than the number of writes.
            let next = self.applying(star).and_then(|applying| applying.version);
            let so_many = note.version_floor.round().0.saturating_add(note.committed.0);
            let highest = next.unwrap_or_default().0.max(so_many);
            // A version that is read from a damaged object is believed as far as there can have been such a one.
            let found = of_star.filter_map(|torn| torn.version).filter(|found| found.0 <= highest.saturating_add(NEAR));
            let lost = found.map(|version| version.0).max().unwrap_or(0).max(highest);
            let version_floor = note.version_floor.max(Version(lost));
            let whole = if self.whole(star) == NOT_WHOLE { NOT_WHOLE } else { WHOLE_BUT_FOR_DAMAGE };
            self.put(star, &Note { version_floor, ..note }, whole);
        }
    }

    /// Whether a star's store is whole but for damaged objects that were dropped, or was before its note became uncertain.
    pub(crate) fn is_whole_but_for_damage(self, star: StarId) -> bool {
        self.read(star).is_some() && self.whole(star) == WHOLE_BUT_FOR_DAMAGE
    }

    fn whole(self, star: StarId) -> u64 {
        self.current(star).map_or(NOT_WHOLE, |slot| self.memory.load(slot + word::WHOLE, Relaxed))
    }

    /// Copies all notes word by word into another file, which says the same then.
    pub(crate) fn copy_to(self, other: Notes<'_>) {
        for at in 0..usize::from(self.stars.min(other.stars)) * NOTE_WORDS {
            other.memory.store(other.first + at, self.memory.load(self.first + at, Relaxed), Relaxed);
        }
    }

    #[inline]
    fn at(self, star: StarId) -> usize {
        self.first + usize::from(star.0 % self.stars) * NOTE_WORDS
    }

    #[inline]
    fn current(self, star: StarId) -> Option<usize> {
        let at = self.at(star);
        match self.memory.load(at, Acquire) {
            1 => Some(at + SLOTS[0]),
            2 => Some(at + SLOTS[1]),
            _ => None,
        }
    }
}

fn fixed(note: &Note, whole: u64) -> [u64; 6] {
    let Note { cluster, life, founded, epoch, base, .. } = note;
    [*cluster, life.0, founded.0, epoch.0, base.0, whole]
}

fn checksum(fixed: &[u64; 6]) -> u64 {
    let bytes: Vec<u8> = fixed.iter().flat_map(|word| word.to_ne_bytes()).collect();
    xxh3_64(&bytes)
}
