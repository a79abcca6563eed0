//! Accounting for CPU time, so that a statement yields, and can be cancelled, however expensive its rows are.
//!
//! Work is estimated in steps. A step is about the cost of processing one byte, a few nanoseconds at most. Unlike a
//! clock, this is cheap to read and gives the same schedule in every run of the simulator.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_kv::yield_now;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;
use futures::channel::oneshot;
use parking_lot::Mutex;

/// The work after which other tasks may run.
const STEPS_PER_YIELD: usize = 4 << 20;

/// The steps that [`WorkMeter::yield_after_batch`] assumes for one batch of work.
const BATCH_STEPS: usize = STEPS_PER_YIELD / 16;
/// The time for which work that cannot yield may keep its thread before it calls [`Turns::release_thread`].
pub const TIME_SLICE: Duration = Duration::from_millis(20);

/// A hook that hands the calling thread's other tasks to another thread, so that the caller can keep computing without
/// blocking them. The calling thread is then called released. The hook sleeps for the given time before it returns, but
/// wakes early if the given function reports that the statement was interrupted.
pub type ReleaseThread = fn(Duration, &dyn Fn() -> bool);

/// Divides a node's CPU time for statements and jobs among their users.
pub struct Scheduler {
    release_thread: ReleaseThread,
    /// The number of users that have a statement in [`Turns::release_thread`].
    paused_users: Arc<AtomicU32>,
    by_user: Mutex<BTreeMap<String, Weak<Turns>>>,
}

impl Scheduler {
    pub fn new(release_thread: ReleaseThread) -> Self {
        Self { release_thread, paused_users: Arc::default(), by_user: Mutex::default() }
    }

    /// Returns the queue that the sessions and jobs of `user` share.
    pub fn turns(&self, user: &str) -> Arc<Turns> {
        let mut by_user = self.by_user.lock();
        by_user.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            let (release_thread, paused_users) = (Some(self.release_thread), Arc::clone(&self.paused_users));
            let turns = Arc::new(Turns { release_thread, paused_users, ..Turns::default() });
            by_user.retain(|_, turns| turns.strong_count() > 0);
            by_user.insert(user.to_owned(), Arc::downgrade(&turns));
            turns
        })
    }
}

/// The FIFO queue in which the statements of one user wait when they yield. Only its head is runnable, so a user with
/// many busy statements delays other users about as much as a user with one.
#[derive(Debug, Default)]
pub struct Turns {
    /// Completes when the last statement in the queue has left it.
    last: Mutex<Option<oneshot::Receiver<()>>>,
    /// `None` in a default queue, which belongs to no [`Scheduler`] and never pauses a statement.
    release_thread: Option<ReleaseThread>,
    /// The number of this user's statements in [`Self::release_thread`].
    paused: AtomicU32,
    /// The node-wide count of users with a paused statement, which is shared with the [`Scheduler`].
    paused_users: Arc<AtomicU32>,
}

impl Turns {
    /// Hands this thread's other tasks to another thread, and throttles the calling statement, which cannot yield.
    ///
    /// Without throttling, the operating system would give each released thread as much CPU time as the thread that
    /// sends heartbeats. A statement therefore sleeps for `statements * users - 1` time slices after each one that it
    /// runs. That limits all released threads together to about one core, divided equally among their users.
    pub fn release_thread(&self, is_interrupted: &dyn Fn() -> bool) {
        let Some(release_thread) = self.release_thread else { return };
        let statements = self.paused.fetch_add(1, Ordering::SeqCst) + 1;
        if statements == 1 {
            self.paused_users.fetch_add(1, Ordering::SeqCst);
        }
        let users = self.paused_users.load(Ordering::SeqCst).max(1);
        release_thread(TIME_SLICE * (statements.saturating_mul(users) - 1), is_interrupted);
        if self.paused.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.paused_users.fetch_sub(1, Ordering::SeqCst);
        }
    }

    /// Joins the queue, waits until the previous statement has left it, and then yields to the runtime once.
    async fn wait(&self) {
        // Dropping the sender lets the next statement go on, also if this one is cancelled while it waits.
        let (_sender, receiver) = oneshot::channel();
        let previous = self.last.lock().replace(receiver);
        if let Some(previous) = previous {
            let _ = previous.await;
        }
        yield_now().await;
    }
}

/// The work that a statement has done since it last yielded. Clones share the count, and belong to one task.
#[derive(Debug, Clone, Default)]
pub struct WorkMeter(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    steps: AtomicUsize,
    /// The value of `steps` when the statement was last known not to be interrupted.
    checked: AtomicUsize,
    /// The bytes that [`WorkMeter::reserve_if_due`] has not passed on yet.
    unreserved: AtomicUsize,
    turns: Arc<Turns>,
}

impl WorkMeter {
    /// Maximum number of steps for evaluating one expression, which cannot yield. Beyond it, the statement fails.
    pub const STEPS_MAX: usize = 256 << 20;
    /// The work after which something that cannot yield checks whether it has been interrupted.
    pub(crate) const STEPS_PER_CHECK: usize = 1 << 20;

    /// Creates the meter of a session whose user has the queue `turns`.
    pub fn new(turns: Arc<Turns>) -> Self {
        Self(Arc::new(Counts { turns, ..Counts::default() }))
    }

    #[inline]
    pub fn steps(&self) -> usize {
        self.0.steps.load(Ordering::Relaxed)
    }

    #[inline]
    pub fn add(&self, steps: usize) {
        // There is only one writer, so this needs no atomic addition, which would be slow for each node of each row.
        self.0.steps.store(self.steps().saturating_add(steps), Ordering::Relaxed);
    }

    /// Returns whether [`Self::yield_if_due`] would let other tasks run.
    #[inline]
    pub fn is_due(&self) -> bool {
        self.steps() >= STEPS_PER_YIELD
    }

    /// Calls `check` if there has been enough work since it last succeeded.
    #[inline]
    pub(super) fn check_if_due(&self, check: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.steps().saturating_sub(self.0.checked.load(Ordering::Relaxed)) >= Self::STEPS_PER_CHECK {
            check()?;
            self.0.checked.store(self.steps(), Ordering::Relaxed);
        }
        Ok(())
    }

    /// Adds up temporary memory, and calls `reserve` with the sum once that is worthwhile. If that fails, the following
    /// calls try again.
    #[inline]
    pub fn reserve_if_due(&self, bytes: usize, reserve: impl FnOnce(usize) -> Result<()>) -> Result<()> {
        const DUE_BYTES: usize = 64 << 10;
        let sum = self.0.unreserved.load(Ordering::Relaxed).saturating_add(bytes);
        self.0.unreserved.store(sum.min(DUE_BYTES), Ordering::Relaxed);
        if sum >= DUE_BYTES {
            reserve(sum)?;
            self.0.unreserved.store(0, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Accounts for reading or building `values`.
    pub fn add_values(&self, values: &[Datum]) {
        self.add(values.iter().map(Datum::work_steps).sum());
    }

    /// Lets other tasks run after a batch of work whose steps are not counted.
    pub async fn yield_after_batch(&self) {
        self.add(BATCH_STEPS);
        if self.is_due() { self.yield_if_due().await } else { yield_now().await }
    }

    /// Waits in the user's queue before the session handles a PostgreSQL protocol message, if the session has recently
    /// had a slow poll (`was_slow`) or one of the user's statements is paused. Otherwise, each of a user's many
    /// sessions could run for a time slice before another user's message is handled.
    pub async fn yield_before_message(&self, was_slow: bool) {
        if was_slow || self.0.turns.paused.load(Ordering::Relaxed) > 0 {
            self.0.turns.wait().await;
        }
    }

    /// Lets other tasks run if there has been enough work. Every loop over rows calls this.
    pub async fn yield_if_due(&self) {
        if self.is_due() {
            self.0.steps.store(0, Ordering::Relaxed);
            self.0.checked.store(0, Ordering::Relaxed);
            // Boxing keeps this future small. It is embedded in the futures that are created for each row.
            Box::pin(self.0.turns.wait()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn the_statements_of_one_user_do_not_lengthen_the_pauses_of_another() {
        static PAUSES: Mutex<Vec<Duration>> = Mutex::new(Vec::new());
        /// Pauses each statement during the pause of the one before it.
        fn pause_all(statements: &[&Arc<Turns>]) -> bool {
            if let Some((first, others)) = statements.split_first() {
                first.release_thread(&|| pause_all(others));
            }
            true
        }
        let scheduler = Scheduler::new(|pause, is_interrupted| {
            PAUSES.lock().push(pause);
            is_interrupted();
        });
        let (eve, ann) = (scheduler.turns("eve"), scheduler.turns("ann"));
        pause_all(&[&eve, &eve, &eve, &ann, &eve]);
        pause_all(&[&ann]);
        assert_eq!(*PAUSES.lock(), [0, 1, 2, 1, 7, 0].map(|slices: u32| TIME_SLICE * slices));
    }

    #[test]
    fn slow_messages_and_batches_wait_in_the_queue_of_their_user() {
        let turns = Arc::new(Turns::default());
        let (meter, mut ahead) = (WorkMeter::new(Arc::clone(&turns)), Box::pin(turns.wait()));
        assert!((&mut ahead).now_or_never().is_none());
        assert!(meter.yield_before_message(false).now_or_never().is_some());
        let mut message = Box::pin(meter.yield_before_message(true));
        let mut batches = Box::pin(async {
            for _ in 0..STEPS_PER_YIELD / BATCH_STEPS {
                meter.yield_after_batch().await;
            }
        });
        assert!((0..100).all(|_| (&mut message).now_or_never().is_none() && (&mut batches).now_or_never().is_none()));
    }

    #[test]
    fn the_statements_of_a_user_resume_one_at_a_time_and_in_order() {
        let turns = Turns::default();
        let mut waiting: Vec<_> = (0..4).map(|_| Box::pin(turns.wait())).collect();
        assert!(waiting.iter_mut().all(|wait| wait.now_or_never().is_none()));
        while !waiting.is_empty() {
            assert!(waiting[1..].iter_mut().all(|wait| wait.now_or_never().is_none()));
            let mut first = waiting.remove(0);
            assert!((0..2).any(|_| (&mut first).now_or_never().is_some()));
        }
    }
}
