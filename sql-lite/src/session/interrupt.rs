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
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use futures::task::AtomicWaker;
use parking_lot::Mutex;

use crate::context::statement_timeout;
use crate::error::{Result, SqlError, error};

/// Interrupts a session from another task.
#[derive(Clone)]
pub struct CancelHandle(Arc<Signals>);

struct Signals {
    is_canceled: AtomicBool,
    /// Wakes the running statement.
    statement: AtomicWaker,
    /// The deadline of the latest call of `race`.
    deadline: Mutex<Option<Duration>>,
    reason: Mutex<Option<SqlError>>,
    /// Dropped on termination, which completes `terminated`.
    alive: Mutex<Option<oneshot::Sender<()>>>,
    terminated: Shared<oneshot::Receiver<()>>,
}

impl CancelHandle {
    pub(super) fn new() -> Self {
        let (alive, terminated) = oneshot::channel();
        Self(Arc::new(Signals {
            is_canceled: AtomicBool::new(false),
            statement: AtomicWaker::new(),
            deadline: Mutex::new(None),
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
    }

    /// Fails if the session was terminated or the statement was canceled.
    pub(super) fn check(&self) -> Result<()> {
        if let Some(reason) = self.termination() {
            return Err(reason);
        }
        if self.0.is_canceled.swap(false, Ordering::SeqCst) {
            return Err(error!(QUERY_CANCELED, "canceling statement due to user request"));
        }
        Ok(())
    }

    /// Fails if [`Self::race`] would drop its work now. This is for the parts of that work that cannot yield.
    pub(super) fn check_running(&self, clock: &dyn Clock) -> Result<()> {
        self.check()?;
        let deadline = *self.0.deadline.lock();
        if deadline.is_some_and(|deadline| clock.mono() >= deadline) { Err(statement_timeout()) } else { Ok(()) }
    }

    /// Runs `work`, but drops it if it is waiting or yielding when it is interrupted or `deadline` passes.
    pub(super) async fn race<T>(
        &self,
        clock: &dyn Clock,
        deadline: Option<Duration>,
        mut work: impl Future<Output = Result<T>> + Unpin,
    ) -> Result<T> {
        *self.0.deadline.lock() = deadline;
        let mut timer = None;
        poll_fn(|context| {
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
        .await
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
    use super::*;
    use crate::context::Environment;

    #[test]
    fn work_that_never_yields_sees_a_cancel_request_and_its_deadline() {
        let (handle, clock) = (CancelHandle::new(), Environment::for_test().clock);
        let run = |deadline: Option<Duration>| {
            handle.race(&*clock, deadline, Box::pin(async { handle.check_running(&*clock) })).now_or_never().unwrap()
        };
        assert_eq!(run(Some(Duration::ZERO)), Err(statement_timeout()));
        assert_eq!(run(Some(Duration::from_secs(1))), Ok(()));
        handle.cancel();
        assert!(run(None).unwrap_err().message.contains("user request"));
        assert_eq!(run(None), Ok(()));
    }
}
