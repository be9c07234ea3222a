//! Counts the further owners of a pin: clones of its reference, and a loan to forked children.
//!
//! A second pin could not replace the first, because the writer's scan might pass the new slot too early and the old one too late.
//! The counts are private memory directly behind a reader's mapping of the pin table, so a pin's address is enough to find its count.
#![allow(unsafe_code, reason = "a count is found by its distance from the pin")]

use std::{
    ptr::NonNull,
    sync::atomic::{
        AtomicU64,
        Ordering::{AcqRel, Acquire, Relaxed, Release},
    },
};

use super::lent;
use crate::layout::PINS_BYTES;

/// A word of a reader's pin table. Its mapping stays while the word is not zero, or while its `Records` exist.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PinWord<'a> {
    word: &'a AtomicU64,
    further_owners: &'a AtomicU64,
}

impl PinWord<'_> {
    /// # Safety
    /// `word` is in the pin table of a `Records`, which stays mapped while the result is used.
    #[inline(always)]
    pub(crate) unsafe fn new(word: NonNull<AtomicU64>) -> Self {
        // SAFETY: `Records` maps as many private bytes behind the table, and all access to both is atomic.
        unsafe { Self { word: word.as_ref(), further_owners: word.byte_add(PINS_BYTES).as_ref() } }
    }

    pub(crate) fn add_owner(self) {
        self.further_owners.fetch_add(1, Relaxed);
    }

    pub(super) fn has_one_owner(self) -> bool {
        self.further_owners.load(Acquire) == 0
    }

    /// Gives up a reference's ownership. The last owner ends the pin.
    #[inline(always)]
    pub(crate) fn release(self) {
        if self.further_owners.load(Acquire) == 0 {
            // Release: what was read of the block was read before.
            self.word.store(0, Release);
        } else {
            self.release_shared();
        }
    }

    #[cold]
    #[inline(never)]
    fn release_shared(self) {
        self.remove_owner();
        lent::start_polling();
    }

    /// Gives up any ownership, and takes no lock.
    pub(super) fn remove_owner(self) {
        if self.further_owners.try_update(AcqRel, Acquire, |count| count.checked_sub(1)).is_err() {
            self.word.store(0, Release);
        }
    }
}
