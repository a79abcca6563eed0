//! Immediate process exit after a fatal error.

/// Exits the process with `status`, without running exit handlers or C++ static destructors.
///
/// `std::process::exit` would wait for RocksDB to finish its current compaction, possibly on a failing or full disk,
/// while other threads keep running. Skipping that is safe, because the store recovers from this exit as it does from a
/// crash.
#[expect(unsafe_code, reason = "the standard library does not expose `_exit`")]
pub fn immediately(status: i32) -> ! {
    // SAFETY: `_exit` has no preconditions and does not access this process's memory.
    unsafe { libc::_exit(status) }
}
