//! Passes pins, which keep an object in shared memory from being freed, on to a forked child. The parent duplicates its pins before the
//! fork, so that each process releases only its own.

use std::{
    fs::File,
    mem,
    sync::{Arc, Mutex, MutexGuard, Weak},
};

use super::records::Records;

/// The pin records of all readers of this process.
static REGISTRY: Mutex<Registry> = Mutex::new(Registry { records: Vec::new(), inherited: Vec::new() });

#[derive(Debug)]
struct Registry {
    records: Vec<Weak<Records>>,
    /// The parent's records. Each file holds the locks of the duplicate records that pin the same objects for this process.
    inherited: Vec<(Arc<Records>, File)>,
}

fn registry() -> MutexGuard<'static, Registry> {
    REGISTRY.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Registers a reader's records, so that a fork duplicates their pins.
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

/// Releases the inherited pins of each of the parent's readers whose objects this process has all dropped.
pub(crate) fn release_inherited() {
    let mut registry = registry();
    let (kept, released): (Vec<_>, Vec<_>) =
        mem::take(&mut registry.inherited).into_iter().partition(|(one, _)| one.has_pins());
    registry.inherited = kept;
    drop(registry);
    drop(released);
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
    /// Holds the locks of the child's records. `None` if duplicating failed: the child's objects then last only while the parent pins them.
    file: Option<File>,
}

impl InheritedPins {
    /// Duplicates all active pins. Runs in the parent, before the fork.
    pub(crate) fn prepare() -> Self {
        let mut registry = registry();
        let holds = |records: Arc<Records>| {
            let pins = records.active_pins();
            (!pins.is_empty()).then(|| ReaderPins { file: records.duplicate_pins(&pins).ok(), records, pins })
        };
        let readers: Vec<_> = registry.records.iter().filter_map(Weak::upgrade).filter_map(holds).collect();
        // Reserved here, so that the child does not have to allocate.
        registry.inherited.reserve(readers.len());
        Self { registry, readers }
    }

    /// Takes over the pins. Runs in the child, which from then on releases its pins in a private copy of the pin table.
    pub(crate) fn accept(mut self) {
        // These came from the grandparent, and `prepare` has duplicated the pins that were still active.
        self.registry.inherited.clear();
        for ReaderPins { records, pins, file } in self.readers {
            records.memory.detach();
            pins.iter()
                .for_each(|(word, pinned)| records.memory.store(*word, *pinned, std::sync::atomic::Ordering::Relaxed));
            self.registry.inherited.extend(file.map(|file| (records, file)));
        }
    }
}
