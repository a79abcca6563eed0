//! Runs functions in copies of this process (docs/design/adr/0102-schedule-explorer.md).
//!
//! A simulated cluster contains futures, so it cannot be cloned. `fork` gives each schedule its own copy of a prepared
//! cluster, and keeps a panic from ending the run.

#![allow(unsafe_code, reason = "the standard library has no fork")]

use std::io::{self, PipeReader, Write};
use std::os::fd::AsRawFd;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::Serialize;
use serde::de::DeserializeOwned;

struct Child {
    item: usize,
    pid: libc::pid_t,
    output: PipeReader,
}

/// Calls `work` for each item in a process of its own, `jobs` at a time. Returns the results in the order of the items,
/// with an error for each call that has panicked or was killed.
///
/// HAZARD: A child has only the calling thread, so no other thread may hold a lock. That is why this module belongs to
/// the program, whose only other thread waits for this one, and not to the library.
pub(crate) fn map<I, T: Serialize + DeserializeOwned>(
    items: &[I],
    jobs: usize,
    mut work: impl FnMut(&I) -> T,
) -> Vec<Result<T, String>> {
    let (mut running, mut results) = (Vec::new(), Vec::new());
    while results.len() < items.len() {
        let next = results.len() + running.len();
        if next < items.len() && running.len() < jobs {
            running.push(spawn(next, || work(&items[next])));
        } else {
            let child = running.swap_remove(first_with_output(&running));
            results.push((child.item, join(child)));
        }
    }
    results.sort_by_key(|(item, _)| *item);
    results.into_iter().map(|(_, result)| result).collect()
}

fn spawn<T: Serialize>(item: usize, work: impl FnOnce() -> T) -> Child {
    let (output, mut writer) = io::pipe().expect("cannot create a pipe");
    // SAFETY: No other thread holds a lock or is changing memory; see `map`.
    let pid = unsafe { libc::fork() };
    assert!(pid >= 0, "cannot fork: {}", io::Error::last_os_error());
    if pid > 0 {
        return Child { item, pid, output };
    }
    drop(output);
    let result = catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
        format!("panic: {}", message.unwrap_or_default())
    });
    let is_sent = serde_json::to_vec(&result).is_ok_and(|json| writer.write_all(&json).is_ok());
    // SAFETY: `_exit` has no preconditions. Unlike `exit`, it does not flush the buffers that the parent also has.
    unsafe { libc::_exit(i32::from(!is_sent)) }
}

/// Waits until a child has finished its work, and returns its position.
fn first_with_output(children: &[Child]) -> usize {
    let request = |child: &Child| libc::pollfd { fd: child.output.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let mut requests: Vec<_> = children.iter().map(request).collect();
    // SAFETY: The pointer and the length are those of `requests`.
    unsafe { libc::poll(requests.as_mut_ptr(), requests.len() as libc::nfds_t, -1) };
    // If a signal has interrupted the call, waiting for any child is only slower.
    requests.iter().position(|request| request.revents != 0).unwrap_or(0)
}

fn join<T: DeserializeOwned>(child: Child) -> Result<T, String> {
    let (json, mut status) = (io::read_to_string(child.output).expect("cannot read from a pipe"), 0);
    // SAFETY: `status` is valid for a write.
    unsafe { libc::waitpid(child.pid, &raw mut status, 0) };
    serde_json::from_str(&json).unwrap_or_else(|_| Err(format!("the process ended with wait status {status}")))
}
