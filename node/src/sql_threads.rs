//! The tokio runtimes on which SQL sessions and jobs run, and the hooks through which the SQL layer controls its
//! threads.
//!
//! Some SQL work, such as parsing or evaluating one expression, cannot yield. When it takes long, the statement calls
//! [`release_thread`], which hands the worker's other tasks to another thread. The statement keeps the original thread,
//! which is called a released thread and counts towards tokio's blocking pool.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use flotilla_sql_lite::{STACK_BYTES, clear_pattern_cache};
use flotilla_types::nanoseconds;
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

use crate::clock::NodeClock;

/// The number of polls after which a busy thread looks for I/O events. A poll can take milliseconds here, so tokio's
/// default of 61 would delay new messages for too long.
const EVENT_INTERVAL: u32 = 8;
/// The minimum sleep of a released thread, which gives another thread time to take over its tasks.
const HANDOVER: Duration = Duration::from_millis(1);
/// The interval at which a paused statement checks whether it has been interrupted.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of released threads. This is effectively unlimited, because each belongs to a session or a job, and
/// their numbers are limited. With tokio's default of 512, no thread would be left to take over a worker's tasks, and
/// further paused statements would block all other sessions.
const RELEASED_THREADS_MAX: usize = 1 << 20;
/// The duration at or above which a poll counts as slow. Ordinary short statements stay far below it.
const SLOW_POLL: Duration = Duration::from_millis(2);
/// The time after which an unused thread exits, and thereby frees its stack and its caches.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_millis(100);

thread_local! {
    /// An address near the top of the stack, if this thread belongs to [`SqlThreads`].
    static STACK_TOP: Cell<Option<usize>> = const { Cell::new(None) };
}

static THREAD_BYTES: OnceLock<fn() -> usize> = OnceLock::new();

/// Installs the counter with which the SQL layer measures temporary memory. `read` returns the bytes that the calling
/// thread has allocated minus those that it has freed. The binary must supply it, because the binary chooses the
/// allocator. Call this before a node starts.
pub fn count_thread_bytes_with(read: fn() -> usize) {
    THREAD_BYTES.get_or_init(|| read);
}

/// Returns the calling thread's net allocated bytes, or zero if [`count_thread_bytes_with`] has not been called.
pub(crate) fn thread_bytes() -> usize {
    THREAD_BYTES.get().map_or(0, |read| read())
}

/// Hands this thread's other tasks to another thread, so that a statement that computes without yielding does not block
/// them. Then sleeps for `pause`, or until `is_interrupted` returns true. The statement keeps this thread until it
/// yields. Does nothing outside a multi-threaded runtime.
pub(crate) fn release_thread(pause: Duration, is_interrupted: &dyn Fn() -> bool) {
    if !Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        return;
    }
    // Free the regular expressions and stack pages that earlier statements have left on this thread. No budget covers
    // them, and any number of threads can be released.
    clear_pattern_cache();
    discard_unused_stack();
    tokio::task::block_in_place(|| {
        std::thread::sleep(HANDOVER);
        let mut left = pause;
        while !left.is_zero() && !is_interrupted() {
            std::thread::sleep(left.min(PAUSE_CHECK_INTERVAL));
            left = left.saturating_sub(PAUSE_CHECK_INTERVAL);
        }
    });
}

/// Returns an address in the newest frame of the stack, which grows downwards.
#[inline(never)]
fn stack_address() -> usize {
    let local = 0_u8;
    std::ptr::from_ref(std::hint::black_box(&local)).addr()
}

/// Returns the pages below the current frame to the kernel. A deeply nested statement touches tens of megabytes.
#[expect(unsafe_code, reason = "the standard library does not expose `madvise`")]
fn discard_unused_stack() {
    /// The bytes to keep below the current frame, for the call to `madvise`, and above the computed bottom of the
    /// stack. That bottom is too low, because thread-local storage above `STACK_TOP` takes a part of `STACK_BYTES`.
    const MARGINS: (usize, usize) = (64 << 10, STACK_BYTES / 16);
    let (Some(top), page) = (STACK_TOP.get(), rustix::param::page_size()) else { return };
    let (start, end) = ((top - STACK_BYTES + MARGINS.1).next_multiple_of(page), stack_address() - MARGINS.0);
    let length = end.saturating_sub(start) / page * page;
    // SAFETY: the range is within this thread's stack, and below all of its frames. A failure changes nothing.
    unsafe { libc::madvise(std::ptr::without_provenance_mut(start), length, libc::MADV_DONTNEED) };
}

/// Detects slow polls of a connection's future, after which the session lets other users go first. It measures elapsed
/// time, so it also covers work that the SQL layer's estimates of CPU cost omit.
#[derive(Default)]
pub(crate) struct PollTimer {
    /// The start of the latest poll on the monotonic clock, in nanoseconds.
    started: AtomicU64,
    was_slow: AtomicBool,
}

impl PollTimer {
    /// Runs `work`, and measures each poll. Only `work` may call the other methods.
    pub(crate) fn run<F: Future>(&self, clock: &NodeClock, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
        std::future::poll_fn(move |context| {
            let started = clock.mono();
            self.started.store(nanoseconds(started), Ordering::Relaxed);
            let polled = work.as_mut().poll(context);
            if clock.mono() >= started + SLOW_POLL {
                self.was_slow.store(true, Ordering::Relaxed);
            }
            polled
        })
    }

    /// Returns the start of the current poll, on the monotonic clock.
    pub(crate) fn started(&self) -> Duration {
        Duration::from_nanos(self.started.load(Ordering::Relaxed))
    }

    /// Returns whether a poll since the last call was slow, including the current one up to `now`.
    pub(crate) fn take_was_slow(&self, now: Duration) -> bool {
        self.was_slow.swap(false, Ordering::Relaxed) || now >= self.started() + SLOW_POLL
    }
}

/// A tokio runtime whose threads have the deep stack that nested expressions need. It is separate from the runtimes for
/// heartbeats and gRPC clients, so SQL work cannot occupy their threads. Dropping it stops the threads, and drops their
/// tasks.
///
/// The KV router spawns its background work, such as the rollback of a dropped transaction, on the runtime of its
/// caller. The threads must therefore be dropped only after the router has shut down.
pub(crate) struct SqlThreads {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl SqlThreads {
    /// Starts `count` threads called `name`.
    pub(crate) fn start(name: &str, count: usize) -> io::Result<Self> {
        Self::start_with(name, count, || {})
    }

    /// Like [`Self::start`], and calls `setup` on each new thread.
    pub(crate) fn start_with(name: &str, count: usize, setup: impl Fn() + Send + Sync + 'static) -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.event_interval(EVENT_INTERVAL).max_blocking_threads(RELEASED_THREADS_MAX);
        builder.thread_keep_alive(IDLE_THREAD_TIMEOUT).on_thread_start(move || {
            STACK_TOP.set(Some(stack_address()));
            setup();
        });
        let runtime =
            builder.worker_threads(count).thread_name(name).thread_stack_size(STACK_BYTES).enable_all().build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub(crate) const fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for SqlThreads {
    fn drop(&mut self) {
        // An ordinary drop would block, which tokio forbids on the threads of another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc::{self, TryRecvError};

    use super::*;

    #[test]
    fn many_paused_tasks_leave_a_thread_for_others_and_can_be_interrupted() {
        const TASKS: usize = 520;
        let threads = SqlThreads::start("test", 1).unwrap();
        let (paused, (end, ended)) = (Arc::new(AtomicUsize::new(0)), mpsc::channel());
        for _ in 0..TASKS {
            let (paused, end) = (Arc::clone(&paused), end.clone());
            threads.handle().spawn(async move {
                paused.fetch_add(1, Ordering::SeqCst);
                release_thread(Duration::MAX, &|| paused.load(Ordering::SeqCst) == TASKS);
                end.send(()).unwrap();
            });
        }
        (0..TASKS).for_each(|_| ended.recv_timeout(Duration::from_secs(120)).unwrap());
    }

    #[tokio::test]
    async fn a_slow_poll_is_reported_during_it_and_after_it() {
        let (timer, clock) = (PollTimer::default(), NodeClock::new(Duration::from_secs(1)));
        let work = async {
            std::thread::sleep(SLOW_POLL);
            assert!(timer.take_was_slow(clock.mono()));
            tokio::task::yield_now().await;
            assert!(timer.take_was_slow(clock.mono()));
        };
        timer.run(&clock, std::pin::pin!(work)).await;
    }

    #[test]
    fn a_released_thread_returns_the_unused_part_of_its_stack() {
        /// Touches a megabyte of the stack, and returns its lowest address.
        #[inline(never)]
        fn touch() -> usize {
            let mut frame = [1_u8; 1 << 20];
            std::hint::black_box(&mut frame).as_ptr().addr()
        }
        let (threads, (end, ended)) = (SqlThreads::start("test", 1).unwrap(), mpsc::channel());
        threads.handle().spawn(async move {
            let (memory, address) = (std::fs::File::open("/proc/self/mem").unwrap(), touch() as u64);
            let read = || {
                let mut byte = [9];
                std::os::unix::fs::FileExt::read_exact_at(&memory, &mut byte, address).unwrap();
                byte[0]
            };
            let before = read();
            release_thread(Duration::ZERO, &|| false);
            end.send((before, read())).unwrap();
        });
        assert_eq!(ended.recv_timeout(Duration::from_secs(120)), Ok((1, 0)));
    }

    #[test]
    fn a_task_that_never_yields_does_not_block_the_only_thread() {
        let threads = SqlThreads::start("test", 1).unwrap();
        let ((stop, stopped), (end, ended)) = (mpsc::channel::<()>(), mpsc::channel());
        threads.handle().spawn(async move {
            tokio::spawn(async move { drop(stop) });
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                release_thread(Duration::ZERO, &|| false);
            }
            end.send(()).unwrap();
        });
        ended.recv_timeout(Duration::from_secs(120)).unwrap();
    }
}
