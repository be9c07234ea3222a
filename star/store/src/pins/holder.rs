//! A reader's side of the pin table.
#![allow(unsafe_code, reason = "the slots of the fast way are kept as an address: see `Holder::quick`")]

use std::{
    cell::Cell,
    fs::File,
    path::Path,
    ptr::{self, NonNull},
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{
            AtomicPtr, AtomicU64, AtomicUsize,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
};

use super::{PinTable, QUICK, SLOTS, inherited, records::Records};
use crate::{forks::OwnerProcess, layout::Geometry, memory::Memory};

/// What one reader holds in place.
#[derive(Debug)]
pub(crate) struct Holder {
    records: Arc<Records>,
    /// The first slots of the first record; null before there is one.
    quick: AtomicPtr<[AtomicU64; QUICK]>,
    claiming: Mutex<()>,
    /// The process whose pins these are.
    owner: OwnerProcess,
}

impl Holder {
    /// None where the file may only be read: then nothing can be pinned, and objects are copied. `mapped` is the whole file.
    pub(crate) fn open(path: &Path, same: File, geometry: &Geometry, mapped: &Memory) -> Option<Self> {
        let records = Arc::new(Records::open(path, same, geometry, mapped.addresses())?);
        inherited::register(&records);
        Some(Self { records, quick: AtomicPtr::default(), claiming: Mutex::new(()), owner: OwnerProcess::current() })
    }

    /// Pins a block; None if there is no room for another pin. See [`PinTable::pin`] for what it takes to hold. Returns the
    /// pin's word: the pin ends when a zero is stored there, with Release.
    pub(crate) fn pin(&self, block_at: usize) -> Option<NonNull<AtomicU64>> {
        let records = &*self.records;
        if !self.owner.is_current() {
            return None;
        }
        let from = own_number();
        let mut tried = 0;
        loop {
            let claimed = records.count();
            if let Some(pin) = records.pin(tried..claimed, from, block_at) {
                return Some(pin);
            }
            tried = claimed;
            if !self.claim(claimed) {
                return None;
            }
        }
    }

    /// Pins a block in this thread's own slot of the first record, if that is free.
    #[inline(always)]
    pub(crate) fn pin_at_once(&self, block_at: usize) -> Option<NonNull<AtomicU64>> {
        // SAFETY: part of the mapping of `records`, which was found to have these words; all access to them is atomic.
        let quick = unsafe { self.quick.load(Acquire).as_ref() }?;
        if !self.owner.is_current() {
            return None;
        }
        let own = own_number() % QUICK;
        let is_pinned = PinTable::pin_at(quick.as_slice(), own, block_at) && inherited::confirm_pin(&quick[own]);
        is_pinned.then(|| NonNull::from(&quick[own]))
    }

    pub(crate) fn records(&self) -> &Records {
        &self.records
    }

    pub(crate) fn weak_records(&self) -> Weak<Records> {
        Arc::downgrade(&self.records)
    }

    /// Calls [`Records::close`] while no record is being claimed.
    pub(crate) fn close(&self) -> bool {
        // A forked child claims none, and may have inherited the lock from another thread.
        let _claiming = self.owner.is_current().then(|| self.claiming.lock().unwrap_or_else(PoisonError::into_inner));
        self.records.close()
    }

    /// Whether a pin of this reader stands. Nobody may be about to pin more.
    pub(crate) fn has_pins(&self) -> bool {
        self.records.has_pins()
    }

    /// Claims one more record than `known`, if nobody else did; false if there is none.
    #[cold]
    fn claim(&self, known: usize) -> bool {
        let _claiming = self.claiming.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let records = &*self.records;
        if records.count() > known {
            return true;
        }
        let Some(record) = records.claim() else { return false };
        if known == 0 {
            let first: &[AtomicU64; QUICK] =
                records.memory.pins()[records.table.first_slot(record)..].first_chunk().expect("slots");
            self.quick.store(ptr::from_ref(first).cast_mut(), Release);
        }
        true
    }

    /// What the system does when the process ends.
    #[cfg(test)]
    pub(crate) fn die(&self) {
        self.records.die();
    }
}

/// A small number of this thread, so that threads begin at different slots.
#[inline]
fn own_number() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static OWN: Cell<usize> = const { Cell::new(usize::MAX) };
    }
    // A thread that ends has no such place any more.
    OWN.try_with(|own| {
        if own.get() == usize::MAX {
            own.set(NEXT.fetch_add(1, Relaxed) % SLOTS);
        }
        own.get()
    })
    .unwrap_or(0)
}
