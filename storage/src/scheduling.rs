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
pub fn take_turns() -> io::Result<()> {
    change(libc::SCHED_OTHER, libc::SCHED_BATCH)
}

/// Switches the calling thread from `SCHED_BATCH` back to the default policy. Meant for latency-critical threads.
pub(crate) fn interrupt_others() -> io::Result<()> {
    change(libc::SCHED_BATCH, libc::SCHED_OTHER)
}

/// Sets the calling thread's policy to `to` if it is currently `from`.
#[expect(unsafe_code, reason = "rustix has no such calls yet")]
fn change(from: libc::c_int, to: libc::c_int) -> io::Result<()> {
    let normal = libc::sched_param { sched_priority: 0 };
    // SAFETY: pid 0 means the calling thread. `sched_setscheduler` only reads `normal` and does not retain the pointer.
    let failed =
        unsafe { libc::sched_getscheduler(0) == from && libc::sched_setscheduler(0, to, &raw const normal) != 0 };
    if failed { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the calling thread's scheduling policy.
    fn policy() -> libc::c_int {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        let (_, behind) = stat.rsplit_once(')').unwrap();
        behind.split_whitespace().nth(38).unwrap().parse().unwrap()
    }

    #[test]
    fn threads_inherit_it_and_one_can_leave_it() {
        let started = std::thread::spawn(|| {
            take_turns().unwrap();
            let child = std::thread::spawn(|| {
                let inherited = policy();
                interrupt_others().unwrap();
                (inherited, policy())
            });
            (policy(), child.join().unwrap())
        });
        assert_eq!(started.join().unwrap(), (libc::SCHED_BATCH, (libc::SCHED_BATCH, libc::SCHED_OTHER)));
    }
}
