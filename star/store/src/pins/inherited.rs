//! Passes pins, which keep an object in shared memory from being freed, on to a forked child. The parent duplicates its pins before the
//! fork, so that each process releases only its own. If that fails, it lends them, which cannot fail.

use std::{
    mem,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, Release, SeqCst},
            fence,
        },
    },
};

use super::{lent::LentPins, records::Records, witness::Witness};
use crate::memory::Memory;

static REGISTRY: Mutex<Registry> =
    Mutex::new(Registry { records: Vec::new(), inherited: Vec::new(), lent: LentPins::new() });

/// Set from before a parent lists its pins until after the fork, while the registry is locked.
static IS_FORKING: AtomicBool = AtomicBool::new(false);

#[derive(Debug)]
pub(super) struct Registry {
    /// The pin records of all readers of this process.
    records: Vec<Weak<Records>>,
    /// The readers of ancestors, of which this process holds objects. A further fork shares their protection.
    inherited: Vec<(Arc<Records>, Protection)>,
    pub(super) lent: LentPins,
}

/// What keeps the inherited objects of one reader pinned. It has no descriptor, which the program could close.
#[derive(Debug, Default)]
struct Protection {
    /// A mapping that holds the locks of the records with the pins: the duplicates, or else the parent's own.
    anchor: Option<Memory>,
    /// Keeps the parent from ending the pins that it has lent.
    _witness: Option<Witness>,
}

pub(super) fn registry() -> MutexGuard<'static, Registry> {
    REGISTRY.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Registers a reader's records, so that a fork passes on their pins.
pub(super) fn register(records: &Arc<Records>) {
    let mut registry = registry();
    registry.records.retain(|one| one.strong_count() > 0);
    registry.records.push(Arc::downgrade(records));
}

/// Returns the records whose mapping contains the pin word at `address`.
pub(crate) fn holder_of(address: usize) -> Option<Arc<Records>> {
    let is_there = |one: &Arc<Records>| one.memory.addresses().contains(&address);
    registry().records.iter().filter_map(Weak::upgrade).find(is_there)
}

/// Checks a new pin, after its fence. Ends it and returns false if another thread is forking, because the child might lack it.
#[inline(always)]
pub(super) fn confirm_pin(pin: &AtomicU64) -> bool {
    let is_forking = IS_FORKING.load(Relaxed);
    if is_forking {
        pin.store(0, Release);
    }
    !is_forking
}

/// Waits until another thread's fork is over.
pub(super) fn wait_for_fork() {
    drop(registry());
}

/// Releases the inherited pins of each reader whose objects this process has all dropped, and the lent pins that no process needs.
pub(crate) fn release_inherited() {
    let mut registry = registry();
    registry.lent.reclaim();
    registry.inherited.retain(|(records, _)| records.has_pins());
}

/// The pins that a child will inherit, prepared by the parent before a fork.
pub(crate) struct InheritedPins {
    /// Keeps other threads from changing the registry during the fork, so that the child finds it consistent.
    registry: MutexGuard<'static, Registry>,
    readers: Vec<ReaderPins>,
}

/// The inherited pins of one reader.
struct ReaderPins {
    records: Arc<Records>,
    pins: Vec<(usize, u64)>,
    protection: Protection,
}

impl ReaderPins {
    fn prepare(records: Arc<Records>, lent: &mut LentPins) -> Self {
        let mut pins = records.active_pins();
        pins.retain(|(word, _)| !lent.is_only_lent(&records, *word));
        let protection = if pins.is_empty() {
            Protection::default()
        } else if let Ok(anchor) = records.duplicate_pins(&pins) {
            Protection { anchor: Some(anchor), _witness: None }
        } else {
            let witness = Witness::new();
            if !star_core::planted::is_planted("fork-lends-no-pins") {
                pins.iter().for_each(|(word, _)| lent.lend(&records, *word, witness.as_ref().map(|one| one.id)));
            }
            Protection { anchor: None, _witness: witness }
        };
        Self { records, pins, protection }
    }
}

impl InheritedPins {
    /// Duplicates or lends all active pins. Runs in the parent, before the fork.
    pub(crate) fn prepare() -> Self {
        let mut guard = registry();
        let registry = &mut *guard;
        IS_FORKING.store(!star_core::planted::is_planted("fork-misses-new-pins"), Relaxed);
        // Pairs with the fence of each new pin: either its thread sees the flag, or the list below has the pin.
        fence(SeqCst);
        registry.lent.reclaim();
        let own = registry.records.iter().filter_map(Weak::upgrade).filter(|records| records.owner.is_current());
        let readers: Vec<_> = own.map(|records| ReaderPins::prepare(records, &mut registry.lent)).collect();
        // Reserved here, so that the child does not have to allocate.
        registry.inherited.reserve(readers.len());
        Self { registry: guard, readers }
    }

    /// Takes over the pins. Runs in the child, which from then on releases its pins in a private copy of the pin table.
    pub(crate) fn accept(mut self) {
        for ReaderPins { records, pins, mut protection } in mem::take(&mut self.readers) {
            let parents_anchor = records.detach(&pins);
            if !pins.is_empty() {
                protection.anchor = protection.anchor.or(parents_anchor);
                self.registry.inherited.push((records, protection));
            }
        }
        self.registry.lent.reset();
    }
}

impl Drop for InheritedPins {
    fn drop(&mut self) {
        self.readers.clear();
        IS_FORKING.store(false, SeqCst);
    }
}
