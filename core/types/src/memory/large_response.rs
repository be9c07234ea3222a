//! Lets one response at a time exceed the budget for responses, if the machine has the memory.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use super::machine_memory;

/// The least free memory that such a response leaves.
const MARGIN_BYTES_MIN: u64 = 8 << 20;

static IS_TAKEN: AtomicBool = AtomicBool::new(false);

/// The permit of the only such response in this process. It ends with its last clone.
#[derive(Clone, Debug)]
pub struct LargeResponse(Arc<Permit>);

#[derive(Debug)]
struct Permit {
    bytes_max: usize,
}

impl LargeResponse {
    /// Takes the permit, unless another response has it.
    pub fn try_acquire() -> Option<Self> {
        if IS_TAKEN.swap(true, Ordering::Acquire) {
            return None;
        }
        let memory = machine_memory();
        let margin_bytes = (memory.bytes / 32).max(MARGIN_BYTES_MIN);
        Some(Self(Arc::new(Permit { bytes_max: memory.free_bytes.saturating_sub(margin_bytes) as usize })))
    }

    /// Returns how much of `bytes_max` responses may take without the permit: a quarter while one has it, so that the two fit the heap.
    #[inline]
    pub fn bytes_left_of(bytes_max: usize) -> usize {
        if IS_TAKEN.load(Ordering::Relaxed) { bytes_max / 4 } else { bytes_max }
    }

    /// Returns the bytes of values for which memory was free when the permit was taken.
    pub fn bytes_max(&self) -> usize {
        self.0.bytes_max
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        IS_TAKEN.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_one_permit_until_its_last_clone_is_dropped() {
        let permit = LargeResponse::try_acquire().unwrap();
        let clone = permit.clone();
        drop(permit);
        assert!(LargeResponse::try_acquire().is_none());
        drop(clone);
        assert!(LargeResponse::try_acquire().is_some());
    }
}
