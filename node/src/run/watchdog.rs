//! The last resort against running out of memory (docs/design/adr/0044-shares-and-message-memory.md).
//!
//! The budgets count most of what clients make a process hold, but not all of it. A thread therefore measures the
//! process. Near the limit, it makes the allocator release its free pages. If that is not enough, it cancels the
//! largest consumers: SQL statements, sessions and jobs, and gRPC connections. It does so in rounds, and a consumer
//! that is still releasing its memory remains the largest, so that no others are cancelled in its place.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use flotilla_types::RateLimit;
use procfs::process::Process;

use super::context::NodeState;
use crate::rpc::{Buffers, NodeContext as _};

/// Consumers below this size are never cancelled, unless it exceeds the limit divided by `SMALL_CONSUMER_DIVISOR`.
const SMALL_CONSUMER_BYTES: usize = 1 << 20;
const SMALL_CONSUMER_DIVISOR: usize = 1024;
/// The rate of growth for which the measurements are frequent enough, in bytes per second.
const GROWTH_MAX: f64 = 4e9;
/// Bounds of the time between two measurements.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(500));
/// The time that cancelled consumers get to release their memory before the next round.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The memory of the process that a [`Watchdog`] limits.
pub struct ProcessMemory {
    /// The value of `--memory`, in bytes. Consumers are cancelled above 7/8 of it.
    pub limit: usize,
    /// Returns the memory in use, in bytes.
    pub used: Box<dyn Fn() -> usize + Send>,
    /// Makes the allocator return its free pages to the kernel.
    pub purge: fn(),
}

impl ProcessMemory {
    /// Measures the resident memory of this process, which is taken to be zero without /proc. The pages of the program
    /// count only up to an eighth of `limit`: the kernel can reclaim them, and they could fill a small budget alone.
    #[must_use]
    pub fn resident(limit: usize, purge: fn()) -> Self {
        let process =
            Process::myself().inspect_err(|error| tracing::warn!(%error, "cannot watch the memory in use")).ok();
        let used = move || {
            let pages = process.as_ref().and_then(|process| process.statm().ok());
            let (resident, files) = pages.map_or((0, 0), |pages| (pages.resident, pages.shared));
            let bytes = |pages: u64| (pages * procfs::page_size()) as usize;
            bytes(resident.saturating_sub(files)) + bytes(files).min(limit / 8)
        };
        Self { limit, used: Box::new(used), purge }
    }
}

/// The thread that keeps a process within its memory budget. Dropping it stops the thread.
pub struct Watchdog {
    _stop: mpsc::SyncSender<()>,
}

/// Something that holds memory and can be cancelled.
struct Candidate {
    /// The value of the label `kind`.
    kind: &'static str,
    user: String,
    bytes: usize,
    cancel: Box<dyn FnOnce()>,
}

impl Watchdog {
    pub(super) fn start(memory: ProcessMemory, context: Arc<NodeState>, buffers: Buffers) -> io::Result<Self> {
        let (stop, stopped) = mpsc::sync_channel(0);
        for kind in ["sql", "grpc"] {
            metrics::counter!("flotilla_memory_cancellations_total", "kind" => kind).increment(0);
        }
        let run = move || {
            let mut log = RateLimit::new(10, LOG_INTERVAL);
            loop {
                let pause = check(&memory, || candidates(&context, &buffers), &mut log);
                if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("memory-watchdog".to_owned()).spawn(run)?;
        Ok(Self { _stop: stop })
    }
}

fn candidates(context: &NodeState, buffers: &Buffers) -> Vec<Candidate> {
    let sql = context.sql_engine().into_iter().flat_map(|engine| engine.memory_consumers()).map(|consumer| {
        let (user, bytes) = (consumer.user.to_string(), consumer.bytes);
        Candidate { kind: "sql", user, bytes, cancel: Box::new(move || consumer.evict()) }
    });
    let grpc = buffers.connections().into_iter().map(|connection| {
        let (user, bytes) = (connection.user().unwrap_or_default(), connection.bytes());
        Candidate { kind: "grpc", user, bytes, cancel: Box::new(move || connection.evict()) }
    });
    sql.chain(grpc).collect()
}

/// Measures the memory, cancels consumers if necessary, and returns the time until the next check.
fn check(memory: &ProcessMemory, candidates: impl FnOnce() -> Vec<Candidate>, log: &mut RateLimit) -> Duration {
    let (limit, threshold, mut used) = (memory.limit, memory.limit / 8 * 7, (memory.used)());
    if used > threshold {
        metrics::counter!("flotilla_memory_purges_total").increment(1);
        (memory.purge)();
        used = (memory.used)();
    }
    if used <= threshold {
        return Duration::from_secs_f64((threshold - used) as f64 / GROWTH_MAX).clamp(INTERVAL.0, INTERVAL.1);
    }
    let bytes_min = SMALL_CONSUMER_BYTES.min(limit / SMALL_CONSUMER_DIVISOR);
    let victims = select(candidates(), used - threshold, bytes_min);
    if victims.is_empty()
        && used > limit
        && let Some(suppressed) = log.admit(Instant::now())
    {
        tracing::warn!(used, limit, suppressed, "the process exceeds --memory, and no client holds much of it");
    }
    for Candidate { kind, user, bytes, cancel } in victims {
        cancel();
        metrics::counter!("flotilla_memory_cancellations_total", "kind" => kind).increment(1);
        if let Some(suppressed) = log.admit(Instant::now()) {
            tracing::warn!(kind, user, bytes, used, limit, suppressed, "almost out of memory; cancelled a consumer");
        }
    }
    ROUND_INTERVAL
}

/// Returns the largest candidates that together hold `excess` bytes. Their sizes are only lower bounds, so those below
/// half of the largest are left for a later round. All belong to the user who holds the most, so that spreading memory
/// over many sessions does not get another user's larger one cancelled.
fn select(mut candidates: Vec<Candidate>, mut excess: usize, bytes_min: usize) -> Vec<Candidate> {
    candidates.retain(|candidate| candidate.bytes >= bytes_min);
    let mut totals = BTreeMap::<&str, usize>::new();
    for candidate in &candidates {
        *totals.entry(&candidate.user).or_default() += candidate.bytes;
    }
    let user = totals.into_iter().max_by_key(|(_, bytes)| *bytes).map(|(user, _)| user.to_owned());
    candidates.retain(|candidate| Some(&candidate.user) == user.as_ref());
    candidates.sort_by_key(|candidate| Reverse(candidate.bytes));
    let bytes_min = candidates.first().map_or(0, |largest| largest.bytes / 2);
    let is_needed = |candidate: &Candidate| {
        let rest = excess.saturating_sub(candidate.bytes);
        std::mem::replace(&mut excess, rest) > 0 && candidate.bytes >= bytes_min
    };
    candidates.into_iter().take_while(is_needed).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns the sizes of the consumers that one check of a process with 1 GiB cancels. All sizes are in MiB.
    fn cancelled(before_purge: usize, after_purge: usize, consumers: &[usize]) -> Vec<usize> {
        let (measurements, cancelled) = (AtomicUsize::new(0), Rc::new(RefCell::new(Vec::new())));
        let used = move || [before_purge, after_purge][measurements.fetch_add(1, Ordering::Relaxed)] * MIB;
        let candidate = |&size: &usize| {
            let cancelled = Rc::clone(&cancelled);
            let cancel = Box::new(move || cancelled.borrow_mut().push(size));
            Candidate { kind: "sql", user: String::new(), bytes: size * MIB, cancel }
        };
        let memory = ProcessMemory { limit: 1024 * MIB, used: Box::new(used), purge: || {} };
        check(&memory, || consumers.iter().map(candidate).collect(), &mut RateLimit::new(1, LOG_INTERVAL));
        cancelled.take()
    }

    #[test]
    fn only_the_largest_consumers_are_cancelled_and_only_if_a_purge_does_not_help() {
        assert_eq!(cancelled(896, 896, &[100]), [0; 0]);
        assert_eq!(cancelled(1000, 800, &[100]), [0; 0]);
        assert_eq!(cancelled(1000, 900, &[30, 40, 2]), [40]);
        assert_eq!(cancelled(1000, 1000, &[30, 40, 2]), [40, 30]);
        assert_eq!(cancelled(2000, 2000, &[0]), [0; 0]);
    }

    #[test]
    fn the_user_who_holds_the_most_is_cancelled_first() {
        let candidate =
            |(user, bytes): (&str, usize)| Candidate { kind: "sql", user: user.into(), bytes, cancel: Box::new(|| {}) };
        let victims = select([("bob", 10), ("eve", 6), ("eve", 6)].map(candidate).into(), 100, 1);
        assert_eq!(victims.iter().map(|victim| &*victim.user).collect::<Vec<_>>(), ["eve", "eve"]);
    }

    #[test]
    fn resident_memory_is_measured() {
        let touched = std::hint::black_box(vec![1u8; 8 * MIB]);
        assert!((ProcessMemory::resident(0, || {}).used)() >= touched.len());
    }
}
