//! Ownership and errors of librdkafka's C API, for the calls that the rdkafka crate does not wrap.

#![allow(unsafe_code, reason = "this is the C API")]

use std::ffi::{CStr, c_char, c_int, c_void};

use rdkafka::bindings as rd;
use rdkafka::error::RDKafkaErrorCode;

pub(super) const TIMEOUT_MS: c_int = super::REQUEST_TIMEOUT.as_millis() as c_int;

/// An object of librdkafka, and the function that frees it.
pub(super) struct Owned<T>(*mut T, unsafe extern "C" fn(*mut T));

impl<T> Owned<T> {
    /// `None` for null.
    ///
    /// # Safety
    ///
    /// The caller owns the object, and `free` is the function for it.
    pub(super) unsafe fn new(object: *mut T, free: unsafe extern "C" fn(*mut T)) -> Option<Self> {
        (!object.is_null()).then(|| Self(object, free))
    }

    pub(super) fn ptr(&self) -> *mut T {
        self.0
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        // SAFETY: see `new`.
        unsafe { (self.1)(self.0) }
    }
}

pub(super) fn check(code: rd::rd_kafka_resp_err_t) -> Result<(), RDKafkaErrorCode> {
    match RDKafkaErrorCode::from(code) {
        RDKafkaErrorCode::NoError => Ok(()),
        error => Err(error),
    }
}

/// # Safety
///
/// The pointer is null or a C string.
pub(super) unsafe fn text(pointer: *const c_char) -> String {
    if pointer.is_null() {
        return String::new();
    }
    // SAFETY: the caller's promise.
    unsafe { CStr::from_ptr(pointer) }.to_string_lossy().into_owned()
}

/// `None` for null.
///
/// # Safety
///
/// The pointer is null, or has `length` bytes for `'a`.
pub(super) unsafe fn bytes<'a>(pointer: *const c_void, length: usize) -> Option<&'a [u8]> {
    // SAFETY: the caller's promise.
    (!pointer.is_null()).then(|| unsafe { std::slice::from_raw_parts(pointer.cast(), length) })
}
