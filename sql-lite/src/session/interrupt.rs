//! The ways in which a statement ends early: cancellation, termination, timeouts and panics.
//!
//! The functions that wrap a future require it to be pinned. An `async fn` that takes a future by value stores it
//! twice, and the futures of statements are many kilobytes large.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use flotilla_kv::Clock;
use flotilla_sql_exec::transaction::statement_timeout;
use flotilla_sql_functions::context::{TIME_SLICE, Turns, evicted};
use flotilla_sql_types::error::{Result, SqlError, error};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// Interrupts a session from another task.
#[derive(Clone)]
pub struct CancelHandle(Arc<Signals>);

struct Signals {
    is_canceled: AtomicBool,
    /// Whether the running statement was canceled to free memory.
    is_evicted: AtomicBool,
    /// Whether that has ever happened in this session.
    was_evicted: AtomicBool,
    /// Wakes the running statement.
    statement: AtomicWaker,
    latest_poll: Mutex<PollTimes>,
    turns: Arc<Turns>,
    reason: Mutex<Option<SqlError>>,
    /// Dropped on termination, which completes `terminated`.
    alive: Mutex<Option<oneshot::Sender<()>>>,
    terminated: Shared<oneshot::Receiver<()>>,
}

/// The state of `race` when it last polled its work. The times are on the monotonic clock.
#[derive(Clone, Copy, Default)]
struct PollTimes {
    deadline: Option<Duration>,
    /// When the poll first called `check_running`, or last released its thread. Most polls end without such a call.
    slice_start: Option<Duration>,
}

impl CancelHandle {
    pub(super) fn new(turns: Arc<Turns>) -> Self {
        let (alive, terminated) = oneshot::channel();
        Self(Arc::new(Signals {
            is_canceled: AtomicBool::new(false),
            is_evicted: AtomicBool::new(false),
            was_evicted: AtomicBool::new(false),
            statement: AtomicWaker::new(),
            latest_poll: Mutex::default(),
            turns,
            reason: Mutex::new(None),
            alive: Mutex::new(Some(alive)),
            terminated: terminated.shared(),
        }))
    }

    /// Fails the running statement, if any, with SQLSTATE 57014. A commit is never interrupted.
    pub fn cancel(&self) {
        self.0.is_canceled.store(true, Ordering::SeqCst);
        self.0.statement.wake();
    }

    /// Cancels the running statement, and ends the session with `reason`.
    pub fn terminate(&self, reason: SqlError) {
        self.0.reason.lock().get_or_insert(reason);
        self.0.alive.lock().take();
        self.0.statement.wake();
    }

    /// Frees memory with SQLSTATE 53200. The first time, that only fails the running statement, if there is one.
    /// Otherwise it ends the session, whose cursors and prepared statements may be what holds the memory.
    pub(super) fn evict(&self, is_running: bool) {
        if is_running && !self.0.was_evicted.swap(true, Ordering::SeqCst) {
            self.evict_statement();
        } else {
            self.terminate(evicted("terminating connection"));
        }
    }

    /// Fails the running statement with SQLSTATE 53200.
    pub(super) fn evict_statement(&self) {
        self.0.is_evicted.store(true, Ordering::SeqCst);
        self.0.statement.wake();
    }

    /// Lets the other sessions of this thread go on elsewhere, before work that can neither yield nor check.
    pub(super) fn release_thread(&self) {
        self.0.turns.release_thread(&|| self.check().is_err());
    }

    /// Waits until the session must end, because of `terminate`, `pg_terminate_backend` or a lost advisory lock.
    pub async fn terminated(&self) -> SqlError {
        let _ = self.0.terminated.clone().await;
        self.termination().unwrap_or_else(|| SqlError::internal("a session ended without a reason"))
    }

    /// Returns why the session must end, if it must. A statement can fail with this before `terminated` completes.
    #[must_use]
    pub fn termination(&self) -> Option<SqlError> {
        self.0.reason.lock().clone()
    }

    /// Forgets a cancel request that arrived while no statement was running.
    pub(super) fn reset(&self) {
        self.0.is_canceled.store(false, Ordering::SeqCst);
        self.0.is_evicted.store(false, Ordering::SeqCst);
    }

    /// Fails if the session was terminated or the statement was canceled. It keeps failing until [`Self::reset`], so
    /// a caller that discards the error does not lose the request.
    pub(super) fn check(&self) -> Result<()> {
        if let Some(reason) = self.termination() {
            return Err(reason);
        }
        if self.0.is_evicted.load(Ordering::SeqCst) {
            return Err(evicted("canceling statement"));
        }
        if self.0.is_canceled.load(Ordering::SeqCst) {
            return Err(error!(QUERY_CANCELED, "canceling statement due to user request"));
        }
        Ok(())
    }

    /// Fails if [`Self::race`] would drop its work now. This is for the parts of that work that cannot yield.
    pub(super) fn check_running(&self, clock: &dyn Clock) -> Result<()> {
        let now = clock.mono();
        let (deadline, slice_start) = {
            let mut poll = self.0.latest_poll.lock();
            (poll.deadline, *poll.slice_start.get_or_insert(now))
        };
        let check = || {
            self.check()?;
            if deadline.is_some_and(|deadline| clock.mono() >= deadline) { Err(statement_timeout()) } else { Ok(()) }
        };
        check()?;
        if now >= slice_start + TIME_SLICE {
            self.0.turns.release_thread(&|| check().is_err());
            self.0.latest_poll.lock().slice_start = Some(clock.mono());
            check()?;
        }
        Ok(())
    }

    /// Runs `work`, but drops it if it is waiting or yielding when it is interrupted or `deadline` passes.
    pub(super) fn race<T>(
        &self,
        clock: &dyn Clock,
        deadline: Option<Duration>,
        mut work: impl Future<Output = Result<T>> + Unpin,
    ) -> impl Future<Output = Result<T>> {
        let mut timer = None;
        poll_fn(move |context| {
            *self.0.latest_poll.lock() = PollTimes { deadline, slice_start: None };
            if let Poll::Ready(result) = work.poll_unpin(context) {
                return Poll::Ready(result);
            }
            self.0.statement.register(context.waker());
            self.check()?;
            let Some(deadline) = deadline else { return Poll::Pending };
            let left = deadline.saturating_sub(clock.mono());
            if left.is_zero() || timer.get_or_insert_with(|| clock.sleep(left)).poll_unpin(context).is_ready() {
                return Poll::Ready(Err(statement_timeout()));
            }
            Poll::Pending
        })
    }
}

/// Turns a panic in `work` into an internal error, so that a bug fails one transaction and not the node.
pub(super) async fn catch_panic<T>(work: impl Future<Output = Result<T>> + Unpin) -> Result<T> {
    AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
        let message = message.unwrap_or("unknown panic");
        tracing::error!(panic = message, "a SQL statement panicked");
        Err(SqlError::internal(message))
    })
}

#[cfg(test)]
mod tests {
    use flotilla_sql_functions::context::Environment;

    use super::*;

    #[test]
    fn work_that_never_yields_sees_a_cancel_request_and_its_deadline() {
        let (handle, clock) = (CancelHandle::new(Arc::default()), Arc::clone(&Environment::for_test().clock));
        let run = |deadline: Option<Duration>| {
            handle.race(&*clock, deadline, Box::pin(async { handle.check_running(&*clock) })).now_or_never().unwrap()
        };
        assert_eq!(run(Some(Duration::ZERO)), Err(statement_timeout()));
        assert_eq!(run(Some(Duration::from_secs(1))), Ok(()));
        handle.cancel();
        assert!(run(None).unwrap_err().message.contains("user request"));
        assert!(run(None).is_err(), "a caller may have discarded the first error");
        handle.reset();
        assert_eq!(run(None), Ok(()));
    }
}
