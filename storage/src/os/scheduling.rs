//! Switches threads between the Linux scheduling policies `SCHED_OTHER` (the default) and `SCHED_BATCH`; see sched(7).

use std::io;

/// Switches the calling thread, and the threads that it spawns later, to `SCHED_BATCH`.
///
/// A batch thread that wakes up on a busy CPU does not preempt the running thread. It waits up to a time slice of a few
/// milliseconds, during which work accumulates and can be processed in one batch. This trades latency for throughput
/// and makes no difference on an idle CPU. The nice value is unchanged. A thread whose policy is not the default keeps
/// it.
///
/// # Errors
/// Fails if the system does not permit the change. A failure affects only performance.
pub fn use_batch_policy() -> io::Result<()> {
    change(libc::SCHED_OTHER, libc::SCHED_BATCH)
}

/// Switches the calling thread from `SCHED_BATCH` back to the default policy. Meant for latency-critical threads.
pub(crate) fn use_normal_policy() -> io::Result<()> {
    change(libc::SCHED_BATCH, libc::SCHED_OTHER)
}

/// Sets the calling thread's policy to `to` if it is currently `from`.
#[expect(unsafe_code, reason = "rustix does not wrap sched_setscheduler")]
fn change(from: libc::c_int, to: libc::c_int) -> io::Result<()> {
    let param = libc::sched_param { sched_priority: 0 };
    // SAFETY: pid 0 means the calling thread. `sched_setscheduler` only reads `param` and does not retain the pointer.
    let failed =
        unsafe { libc::sched_getscheduler(0) == from && libc::sched_setscheduler(0, to, &raw const param) != 0 };
    if failed { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the calling thread's scheduling policy.
    fn policy() -> libc::c_int {
        let thread_id = rustix::thread::gettid().as_raw_nonzero().get();
        let thread = procfs::process::Process::myself().unwrap().task_from_tid(thread_id).unwrap();
        thread.stat().unwrap().policy.unwrap().try_into().unwrap()
    }

    #[test]
    fn child_thread_inherits_batch_policy_and_can_opt_out() {
        let started = std::thread::spawn(|| {
            use_batch_policy().unwrap();
            let child = std::thread::spawn(|| {
                let inherited = policy();
                use_normal_policy().unwrap();
                (inherited, policy())
            });
            (policy(), child.join().unwrap())
        });
        assert_eq!(started.join().unwrap(), (libc::SCHED_BATCH, (libc::SCHED_BATCH, libc::SCHED_OTHER)));
    }
}
