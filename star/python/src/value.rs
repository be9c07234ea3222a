//! Converts Python values that support the buffer protocol to bytes.
#![allow(unsafe_code, reason = "Python's buffer protocol uses raw pointers")]

use std::slice;

use bytes::Bytes;
use pyo3::{
    buffer::PyUntypedBuffer,
    exceptions::{PyTypeError, PyValueError},
    prelude::*,
    pybacked::PyBackedBytes,
    types::{PyBytes, PyString},
};

/// Returns the bytes of a contiguous buffer. A `bytes` object is immutable, so it is shared instead of copied.
pub(crate) fn bytes_of(value: &Bound<'_, PyAny>) -> PyResult<Bytes> {
    if let Ok(bytes) = value.cast::<PyBytes>() {
        return Ok(Bytes::from_owner(PyBackedBytes::from(bytes.clone())));
    }
    let name = || value.get_type().name().map_or_else(|_| "object".to_owned(), |name| name.to_string());
    let Ok(buffer) = PyUntypedBuffer::get(value) else {
        let hint = if value.is_instance_of::<PyString>() { "text.encode()" } else { "set_object(key, value)" };
        return Err(PyTypeError::new_err(format!(
            "a value must be bytes or another buffer such as an array, not {}: use {hint}",
            name()
        )));
    };
    if !buffer.is_c_contiguous() {
        let text = format!("this {} is not C-contiguous: use numpy.ascontiguousarray(value)", name());
        return Err(PyValueError::new_err(text));
    }
    if buffer.len_bytes() == 0 {
        return Ok(Bytes::new());
    }
    // SAFETY: the buffer is held, and has `len_bytes` contiguous bytes. This thread holds the GIL, so no other Python code
    // writes them during the copy.
    Ok(Bytes::copy_from_slice(unsafe { slice::from_raw_parts(buffer.buf_ptr().cast(), buffer.len_bytes()) }))
}
