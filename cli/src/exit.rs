//! How the process ends: without exit handlers.
//!
//! Those of RocksDB and OpenSSL free global state while other threads may still use it. Even a thread that is only ending
//! does, because it frees its own part of OpenSSL's. The process would then crash after its work is done.

use std::io::Write as _;
use std::process::ExitCode;

/// Ends the process while its other threads run.
#[allow(unsafe_code, reason = "the standard library has no exit without handlers")]
pub(crate) fn at_once(code: ExitCode) -> ! {
    // SAFETY: this is the function's signature in POSIX, and it has no precondition.
    unsafe extern "C" {
        safe fn _exit(status: std::ffi::c_int) -> !;
    }
    crate::logging::flush();
    let _ = std::io::stdout().flush();
    // An `ExitCode` can be compared, but not read.
    _exit((0..=u8::MAX).find(|status| ExitCode::from(*status) == code).map_or(1, i32::from))
}
