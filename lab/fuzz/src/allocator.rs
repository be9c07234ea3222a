//! Aborts on a huge allocation. libFuzzer detects one only with a sanitizer, and untouched pages do not count towards its memory limit.
#![allow(unsafe_code, reason = "an allocator implements an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout, System};

const ALLOCATION_BYTES_MAX: usize = 256 << 20;

#[global_allocator]
static ALLOCATOR: Limited = Limited;

struct Limited;

fn within_limit(bytes: usize, allocate: impl FnOnce() -> *mut u8) -> *mut u8 {
    if bytes <= ALLOCATION_BYTES_MAX { allocate() } else { std::ptr::null_mut() }
}

// SAFETY: each method fails with a null pointer, or passes its arguments to the system's allocator, which has the same contract.
unsafe impl GlobalAlloc for Limited {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller meets the contract.
        within_limit(layout.size(), || unsafe { System.alloc(layout) })
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller meets the contract.
        within_limit(layout.size(), || unsafe { System.alloc_zeroed(layout) })
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller meets the contract, and the system's allocator returned the pointer.
        within_limit(bytes, || unsafe { System.realloc(pointer, layout, bytes) })
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller meets the contract, and the system's allocator returned the pointer.
        unsafe { System.dealloc(pointer, layout) }
    }
}
