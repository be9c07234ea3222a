//! The Python class `starstore.Draft`: a private, writable, copy-on-write view of a stored object.
#![allow(unsafe_code, reason = "Python's buffer protocol uses raw pointers")]

use std::ffi::c_int;

use pyo3::{exceptions::PyMemoryError, ffi, prelude::*};
use star_client::{CachedFile, ObjectRef};

use crate::object::fill_buffer_view;

/// A writable, copy-on-write view of an object. Writes are private to this process, and do not change the object.
#[pyclass(frozen, module = "starstore")]
pub(crate) struct Draft {
    start: *mut u8,
    bytes: usize,
    /// Keeps the memory at `start` alive.
    _owner: Owner,
    /// Dropped after the owner.
    _release: ReleaseInherited,
}

/// Releases the pins that a forked child has inherited, if a draft was their last user.
struct ReleaseInherited;

impl Drop for ReleaseInherited {
    fn drop(&mut self) {
        star_objstore::let_go();
    }
}

enum Owner {
    Mapped(#[expect(dead_code, reason = "it holds the mapping")] star_objstore::Draft),
    Cached(#[expect(dead_code, reason = "it holds the mapping")] star_objstore::PrivateFileMapping),
    Copied(#[expect(dead_code, reason = "it holds the memory")] Vec<u8>),
}

// SAFETY: the pointer is valid on every thread, and only Python accesses the memory, through buffer views.
unsafe impl Send for Draft {}
// SAFETY: Rust never dereferences the pointer. The Python program must synchronize its writes, as with a `bytearray`.
unsafe impl Sync for Draft {}

impl Draft {
    pub(crate) fn new(object: &ObjectRef, file: Option<&CachedFile>) -> PyResult<Self> {
        let bytes = object.len();
        let (start, owner) = if let ObjectRef::InPlace(object) = object
            && let Some(pin) = object.again()
            // This fails if the program has closed the store's descriptor.
            && let Ok(mut draft) = star_objstore::Draft::new(pin)
        {
            (draft.as_mut_ptr(), Owner::Mapped(draft))
        } else if let Some(Ok(mut mapping)) = file.map(CachedFile::map_privately) {
            (mapping.as_mut_ptr(), Owner::Cached(mapping))
        } else {
            let mut copy = Vec::new();
            copy.try_reserve_exact(bytes).map_err(|_| PyMemoryError::new_err(format!("cannot copy {bytes} bytes")))?;
            copy.extend_from_slice(object);
            (copy.as_mut_ptr(), Owner::Copied(copy))
        };
        Ok(Self { start, bytes, _owner: owner, _release: ReleaseInherited })
    }
}

#[pymethods]
impl Draft {
    fn __len__(&self) -> usize {
        self.bytes
    }

    unsafe fn __getbuffer__(slf: &Bound<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let Self { start, bytes, .. } = *slf.get();
        // SAFETY: the bytes live as long as the owner, and only views of this object access them.
        unsafe { fill_buffer_view(slf.as_any(), view, flags, start, bytes, false) }
    }
}
