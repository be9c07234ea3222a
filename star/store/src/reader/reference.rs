//! An object in place.
#![allow(unsafe_code, reason = "a pin is what makes bytes in place sound")]

use std::{
    fmt,
    fs::{File, OpenOptions},
    io, mem,
    ops::Deref,
    ptr::NonNull,
    slice,
    sync::{Arc, Mutex, MutexGuard, atomic::AtomicU64},
};

use star_core::{Version, store::Encoding};

use super::{
    Reader,
    shared::{Body, SharedObject},
};
use crate::{
    block::Block,
    memory::Memory,
    pins::{self, Holder, PinWord, Records},
};

/// An object in the mapped file, pinned: its bytes stay where and as they are until this is dropped, also after the
/// object was replaced or removed, and after its reader was dropped. They are aligned to 8 bytes, from 4 KiB on to 64.
///
/// What is pinned takes room of the store that it cannot use again. A process that is forked has pins of its own for what its parent
/// held: see [`let_go`] for when they end. Its parent's readers pin nothing there.
///
/// It is two addresses, which is what a caller is handed in registers. Had it to lie in memory on its way, the end of the pin
/// would be a store of which the processor does not know where it goes until the object is there; and until then it would
/// not begin the next read.
pub struct Ref {
    /// Where the block begins. Without `pin`, it is instead the pointer of an `Arc<SharedObject>`.
    block: NonNull<Head>,
    /// The word of the pin table, which is also what keeps both mappings where they are: see [`leave`]. A count that
    /// threads share would cost as much as the rest of a read.
    pin: Option<NonNull<AtomicU64>>,
}

/// A block's first two words: lengths and encoding, and the version.
pub(super) type Head = [u64; 2];

// SAFETY: both addresses belong to the whole process and are good until this is dropped, on whatever thread.
unsafe impl Send for Ref {}
// SAFETY: as above; shared, it is only read.
unsafe impl Sync for Ref {}

impl Ref {
    /// Of a block, which is pinned with this word of the pin table. It counts only if the look in which it
    /// was found does; dropped, it ends the pin.
    #[inline(always)]
    pub(super) fn new(pin: NonNull<AtomicU64>, block: NonNull<Head>) -> Self {
        Self { block, pin: Some(pin) }
    }

    /// Creates a reference that shares the pin of `object`.
    pub(super) fn of_shared(object: Arc<SharedObject>) -> Self {
        let object = NonNull::new(Arc::into_raw(object).cast_mut()).expect("an `Arc` is not null");
        Self { block: object.cast(), pin: None }
    }

    /// Returns the shared object, unless this reference has a pin of its own.
    #[inline]
    pub(super) fn shared(&self) -> Option<&SharedObject> {
        // SAFETY: without a pin, `block` is from `Arc::into_raw`, and `self` owns that count.
        self.pin.is_none().then(|| unsafe { self.block.cast::<SharedObject>().as_ref() })
    }

    /// Returns the reference that owns the pin.
    #[inline]
    fn stored(&self) -> &Self {
        self.shared().map_or(self, |shared| &shared.stored)
    }

    /// Returns the pin records of the reader that found the object.
    pub(super) fn records(&self) -> Option<Arc<Records>> {
        pins::holder_of(self.stored().pin?.addr().get())
    }

    /// The object's version.
    pub fn version(&self) -> Version {
        Version(self.stored().head()[1])
    }

    /// How the bytes came in.
    pub fn encoding(&self) -> Encoding {
        match self.shared() {
            Some(shared) => shared.encoding,
            None => self.block().encoding().expect("a number that was known when the object was found"),
        }
    }

    /// Where the bytes lie in the file of their store; they stay there as long as this does. Asks the system for a handle of the file.
    ///
    /// Fails with [`io::ErrorKind::Unsupported`] for an object in chunks, which is not contiguous in the file.
    pub fn place(&self) -> io::Result<Place> {
        if self.shared().is_some_and(|shared| matches!(shared.body, Body::Chunks(_))) {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "an object in chunks has no single place in the file",
            ));
        }
        let records = self.records().ok_or(io::ErrorKind::NotFound)?;
        let offset = self.as_ptr().addr() - records.mapped().start;
        // A clone shares its file offset, but it also works after `setuid`.
        let file =
            records.source.reopen(OpenOptions::new().read(true)).or_else(|_| records.source.get()?.try_clone())?;
        Ok(Place { file, offset: offset as u64 })
    }

    /// Removes the object's pages from this process's resident set, after a read that will not be repeated. They stay in the store, and
    /// a later access maps them again.
    pub fn release_pages(&self) {
        /// The kernel maps this much around a fault. It is a multiple of every page size.
        const AROUND: usize = 64 << 10;
        let (start, Some(records)) = (self.as_ptr().addr(), self.records()) else { return };
        let mapped = records.mapped();
        if !mapped.contains(&start) {
            return;
        }
        let end = (start + self.len()).next_multiple_of(AROUND).min(mapped.end);
        let first = (start - start % AROUND).saturating_sub(AROUND).max(mapped.start);
        // SAFETY: the range is in a shared mapping of the file, which the pin keeps. Dropping its page-table entries changes no byte.
        unsafe { libc::madvise(self.as_ptr().with_addr(first).cast_mut().cast(), end - first, libc::MADV_DONTNEED) };
    }

    /// Holds the same object once more. Both references share one pin, so the result is never `None`.
    pub fn again(&self) -> Option<Self> {
        match self.pin {
            // SAFETY: the mapping stays while `self` owns the pin.
            Some(pin) => unsafe { PinWord::new(pin) }.add_owner(),
            // SAFETY: `block` is from `Arc::into_raw`, and `self` keeps the count above zero.
            None => unsafe { Arc::increment_strong_count(self.block.cast::<SharedObject>().as_ptr()) },
        }
        Some(Self { ..*self })
    }

    /// The block as it lies in itself.
    #[inline]
    fn block(&self) -> Block {
        Block::of_first_word(0, self.head()[0])
    }

    /// Only for a reference that has a pin of its own.
    #[inline]
    fn head(&self) -> &Head {
        // SAFETY: the writer of the file stores to a block only before its publishing and after no pin names it. This
        // pin was found standing while the block was published, and stands until `self`, which the head borrows, is
        // dropped. Until then the mapping is there as well: whoever drops the reader leaves it while a pin stands.
        unsafe { self.block.as_ref() }
    }
}

impl Deref for Ref {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        if let Some(shared) = self.shared() {
            return shared.bytes();
        }
        let block = self.block();
        // SAFETY: as for the head; all of the block was found to lie in the area, or it would not have been pinned.
        unsafe {
            slice::from_raw_parts(self.block.cast::<u8>().add(block.value_at()).as_ptr(), block.shape.value_bytes())
        }
    }
}

impl AsRef<[u8]> for Ref {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Ref {
    #[inline]
    fn drop(&mut self) {
        match self.pin {
            // SAFETY: the mapping is there until its pins are found gone, and this one is gone with the very access.
            Some(pin) => unsafe { PinWord::new(pin) }.release(),
            // SAFETY: this reference owns one count.
            None => unsafe { release_shared(self.block.cast()) },
        }
    }
}

/// Drops one count of a shared object. It is not inlined, so that the drop of a plain pin stays short.
///
/// # Safety
/// `object` is from [`Arc::into_raw`], and the caller owns that count.
#[cold]
#[inline(never)]
unsafe fn release_shared(object: NonNull<SharedObject>) {
    // SAFETY: by the caller's promise.
    drop(unsafe { Arc::from_raw(object.as_ptr()) });
}

impl fmt::Debug for Ref {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ref").field("version", &self.version()).field("bytes", &self.len()).finish_non_exhaustive()
    }
}

/// Where an object lies.
#[derive(Debug)]
pub struct Place {
    /// The file of its store. Only its server may write there.
    pub file: File,
    /// Where its bytes begin.
    pub offset: u64,
}

/// What readers that were dropped have left: mappings in which objects are still held in place.
static LEFT: Mutex<Vec<(Memory, Holder)>> = Mutex::new(Vec::new());

/// Keeps a reader's mappings until its pins have ended; they are looked at whenever a reader is opened or dropped.
fn leave(memory: Memory, holder: Holder) {
    all_left().push((memory, holder));
}

/// The list of those, locked.
pub(crate) struct Left(#[expect(dead_code, reason = "it holds the lock")] MutexGuard<'static, Vec<(Memory, Holder)>>);

impl Left {
    pub(crate) fn lock() -> Self {
        Self(all_left())
    }
}

fn all_left() -> MutexGuard<'static, Vec<(Memory, Holder)>> {
    LEFT.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Gives back what nobody looks at any more: mappings of readers that were dropped, and pins that a forked process had from its
/// parent. The latter end together, for all that one reader of the parent held. Called whenever a reader is opened or dropped.
pub fn let_go() {
    pins::release_inherited();
    all_left().retain(|(_, holder)| holder.has_pins());
}

impl Drop for Reader {
    fn drop(&mut self) {
        let_go();
        if let Some(holder) = self.holder.take_if(|holder| holder.has_pins()) {
            leave(mem::replace(&mut self.memory, Memory::none()), holder);
        }
    }
}

/// How many readers have left something.
#[cfg(test)]
pub(super) fn left() -> usize {
    let_go();
    all_left().len()
}
