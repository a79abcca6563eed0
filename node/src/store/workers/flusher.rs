//! The flusher: makes engine changes durable, tells the fleet up to which one, and lets the log give up what that allows. It also says when
//! few writes come, so that the engine has time for compactions that can wait.
//!
//! While there are changes, a mark is written at least once a second; when the flushed tier shows it, RocksDB has flushed by itself. A flush of our own
//! comes when something waits for one, when the log grows, and once no more changes come, so that a restart has little to replay and idle
//! ranges keep no log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use flotilla_range::event::{Event, FlushMark};
use flotilla_storage::engine::{Engine, EngineError};
use flotilla_storage::flush_mark;
use flotilla_storage::log::LogStore;

use super::flush_marks::Marks;
use crate::store::fatal::{Failure, OnFailure};
use crate::store::log::Writing;
use crate::store::metrics::FlushMeters;
use crate::store::raftstore::mailbox::Inbox;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often it looks whether there are changes at all.
const CALM: Duration = Duration::from_secs(5);
/// How often it looks while many writes come: a pause of theirs is used for compactions.
const BUSY: Duration = Duration::from_millis(150);
/// Writes that ceased because the store stood still are expected back for so long, with all that waited meanwhile. A compaction would take
/// from a disk that is behind already, and from the processor when leaders are elected.
const RECOVERY: Duration = Duration::from_secs(10);
/// Writes that are away for so long are not waited for any more.
const STALL_MAX: Duration = Duration::from_secs(60);
/// So many written bytes a second are many, for each processor: the compactions that they cause would take much of what it can do.
const MANY_BYTES: f64 = (512 << 10) as f64;
/// Changes are flushed when none has come after them for so long. While more come, RocksDB flushes them together: each flush makes a file,
/// and after a few of them, however small, it writes a whole level anew.
const REST: Duration = Duration::from_secs(30);
/// Few changes that never end are flushed after so long: old versions go and logs are given up only behind a flush.
const DIRTY_MAX: Duration = Duration::from_secs(120);
const PURGE_EVERY: Duration = Duration::from_secs(10);
/// By so much the log may grow between two flushes, a quarter of what it holds before raft-engine makes room in it: entries cannot go
/// before the state is flushed.
const LOG_GROWTH_MAX: u64 = 512 << 20;
/// Requested flushes that come closer together than this become one: each makes a file.
const FLUSH_GAP: Duration = Duration::from_millis(50);

/// Asks for a flush. Requests coalesce.
#[derive(Clone)]
pub(crate) struct FlushRequests(Sender<()>);

impl FlushRequests {
    pub(crate) fn soon(&self) {
        // Full: one is asked for already. Disconnected: the flusher flushes as it stops.
        let _ = self.0.try_send(());
    }
}

/// The requests' two ends. The flusher stops when the last sender is gone.
pub(crate) fn requests() -> (FlushRequests, Receiver<()>) {
    let (sender, receiver) = bounded(1);
    (FlushRequests(sender), receiver)
}

/// What the flusher's thread works with.
pub(crate) struct Flusher {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) log: Arc<dyn LogStore>,
    /// Tells whether the log's disk stands still.
    pub(crate) writing: Arc<Writing>,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) marks: Arc<Marks>,
    pub(crate) boot: u32,
    pub(crate) on_failure: OnFailure,
    pub(crate) meters: FlushMeters,
    pub(crate) requests: Receiver<()>,
}

/// What tells a stall from a pause of the writes.
#[derive(Debug, Clone, Copy, Default)]
struct Delays {
    /// For how long the log has been writing one batch.
    log: Duration,
    /// How much later than it wanted the flusher woke: the whole process was held up.
    wake: Duration,
}

/// What it knows.
struct Progress {
    /// Count of the newest mark written.
    marked: u64,
    /// Count told to the fleet as durable.
    told: u64,
    /// Count of the newest change, and since when it is.
    newest: (u64, Instant),
    /// Since when there are changes that are not known to be durable.
    dirty_since: Option<Instant>,
    purged_at: Instant,
    flushed_at: Instant,
    /// Bytes that had been written when it last looked.
    written: (u64, Instant),
    /// So many a second are many.
    many_bytes: f64,
    /// When it last saw so many come.
    many_at: Option<Instant>,
    /// Until when they are taken to come, whatever is seen. None once that has passed: the store is at leisure.
    busy_until: Option<Instant>,
    /// What the log held at the last flush, or less if it gave something up since.
    log_bytes: u64,
}

impl Progress {
    fn new(now: Instant) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            marked: 0,
            told: 0,
            newest: (0, now),
            dirty_since: None,
            purged_at: now,
            flushed_at: now.checked_sub(FLUSH_GAP).unwrap_or(now),
            written: (0, now),
            many_bytes: MANY_BYTES * processors as f64,
            many_at: None,
            busy_until: None,
            log_bytes: 0,
        }
    }

    /// Whether changes are to be flushed that RocksDB has not flushed by itself: they are old, or keep much of the log. A log that is
    /// large stays large for long, so only its growth counts: each flush makes a file, and many of them hold up all writes.
    fn is_due(&mut self, log_bytes: u64, now: Instant) -> bool {
        self.log_bytes = self.log_bytes.min(log_bytes);
        let grown = log_bytes - self.log_bytes;
        let for_long = |since: Instant, most: Duration| now.saturating_duration_since(since) >= most;
        self.dirty_since
            .is_some_and(|since| grown >= LOG_GROWTH_MAX || for_long(self.newest.1, REST) || for_long(since, DIRTY_MAX))
    }

    /// Whether many writes come, by the bytes of all that were done, or are about to come back. One look that finds few may have met a
    /// hiccup.
    fn is_busy(&mut self, written: u64, delays: Delays, now: Instant) -> bool {
        let (before, since) = std::mem::replace(&mut self.written, (written, now));
        let many = (written - before) as f64 > self.many_bytes * now.saturating_duration_since(since).as_secs_f64();
        // A slow sync among many writes is no stall. A process that was held up may have written much just before.
        let stood_still = delays.wake >= LOOK_EVERY || (delays.log >= BUSY && !many);
        // A disk that is slow for good must not put compactions off for good.
        let expected = self.many_at.is_some_and(|at| since.saturating_duration_since(at) < STALL_MAX);
        if stood_still && expected && self.busy_until.is_some() {
            self.busy_until = Some(now + RECOVERY);
        }
        if many {
            self.many_at = Some(now);
            self.busy_until = self.busy_until.max(Some(now + 2 * BUSY));
        }
        self.busy_until = self.busy_until.filter(|until| now < *until);
        self.busy_until.is_some()
    }
}

impl Flusher {
    /// Runs until nobody can ask any more, and flushes once more then.
    pub(crate) fn run(self) {
        let mut progress = Progress::new(Instant::now());
        loop {
            let pause = match self.marks.done() > progress.told {
                _ if progress.busy_until.is_some() => BUSY,
                true => LOOK_EVERY,
                false => CALM,
            };
            let due = Instant::now() + pause;
            let asked = match self.requests.recv_timeout(pause) {
                Ok(()) => true,
                Err(RecvTimeoutError::Timeout) => false,
                Err(RecvTimeoutError::Disconnected) => break,
            };
            if let Err(failure) = self.look(&mut progress, asked, due.elapsed()) {
                return self.on_failure.meet(failure);
            }
        }
        // Only spares the next start a part of the log's replay, and the process ends anyway: with a directory that was removed from
        // under it, for example.
        if let Err(error) = self.engine.flush() {
            tracing::warn!(%error, "the last flush failed; the next start replays the log");
        }
    }

    fn look(&self, progress: &mut Progress, asked: bool, late: Duration) -> Result<(), Failure> {
        let done = self.marks.done();
        if done != progress.newest.0 {
            progress.newest = (done, Instant::now());
        }
        if done == progress.told {
            progress.dirty_since = None;
        } else {
            progress.dirty_since.get_or_insert_with(Instant::now);
        }
        if progress.is_due(self.log.used_bytes(), Instant::now()) || asked {
            self.flush(progress)?;
        } else if done > progress.marked {
            flush_mark::put(self.engine.as_ref(), self.boot, done)?;
            progress.marked = done;
        }
        if progress.marked > progress.told {
            self.tell(progress, flush_mark::flushed(self.engine.as_ref(), self.boot)?);
        }
        if progress.purged_at.elapsed() >= PURGE_EVERY {
            self.purge(progress)?;
        }
        let busy =
            progress.is_busy(self.marks.bytes(), Delays { log: self.writing.lasts(), wake: late }, Instant::now());
        if let Err(error) = self.engine.set_low_write_load(!busy) {
            tracing::warn!(%error, "the engine merges files later than it could");
        }
        let memory = self.engine.memory();
        self.meters.cache_bytes.set(memory.cache as f64);
        self.meters.memtable_bytes.set(memory.memtables as f64);
        Ok(())
    }

    fn flush(&self, progress: &mut Progress) -> Result<(), EngineError> {
        std::thread::sleep(FLUSH_GAP.saturating_sub(progress.flushed_at.elapsed()));
        // Counted before the flush begins: what comes later may miss it.
        let done = self.marks.done();
        let started = Instant::now();
        self.engine.flush()?;
        self.meters.flush.record(started.elapsed());
        progress.flushed_at = Instant::now();
        progress.log_bytes = self.log.used_bytes();
        self.tell(progress, done);
        Ok(())
    }

    fn tell(&self, progress: &mut Progress, durable: u64) {
        if durable > progress.told {
            progress.told = durable;
            progress.dirty_since = None;
            self.inbox.flushed(FlushMark(durable));
        }
    }

    fn purge(&self, progress: &mut Progress) -> Result<(), Failure> {
        progress.purged_at = Instant::now();
        let pinned = self.log.purge()?;
        self.meters.log_bytes.set(self.log.used_bytes() as f64);
        self.meters.engine_bytes.set(self.engine.used_bytes() as f64);
        if !pinned.is_empty() {
            self.flush(progress)?;
            self.inbox.rare(Event::Pinned(pinned));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_flushed_when_no_more_come_and_not_every_while() {
        let began = Instant::now();
        let mut progress = Progress::new(began);
        assert!(!progress.is_due(0, began + DIRTY_MAX), "there are none");
        progress.dirty_since = Some(began);
        assert!(!progress.is_due(0, began + REST / 2));
        assert!(progress.is_due(0, began + REST), "no more came");
        progress.newest.1 = began + DIRTY_MAX - REST / 2;
        assert!(!progress.is_due(0, began + DIRTY_MAX - REST / 4), "they go on");
        assert!(progress.is_due(0, began + DIRTY_MAX), "they never end");
    }

    #[test]
    fn a_log_that_stays_large_asks_for_one_flush_and_not_for_one_after_the_other() {
        let now = Instant::now();
        let mut progress = Progress::new(now);
        assert!(!progress.is_due(LOG_GROWTH_MAX, now), "all is flushed");
        progress.dirty_since = Some(now);
        assert!(!progress.is_due(LOG_GROWTH_MAX - 1, now));
        assert!(progress.is_due(LOG_GROWTH_MAX, now));
        progress.log_bytes = 3 * LOG_GROWTH_MAX;
        assert!(!progress.is_due(3 * LOG_GROWTH_MAX + 1, now), "it was flushed at that size");
        assert!(!progress.is_due(LOG_GROWTH_MAX, now), "files went");
        assert!(progress.is_due(2 * LOG_GROWTH_MAX, now), "it grows anew");
    }

    #[test]
    fn many_writes_are_many_for_their_time() {
        let began = Instant::now();
        let mut progress = Progress::new(began);
        let many = 2 * progress.many_bytes as u64;
        assert!(!progress.is_busy(many, Delays::default(), began + Duration::from_secs(5)));
        assert!(progress.is_busy(2 * many, Delays::default(), began + Duration::from_secs(6)));
        assert!(progress.is_busy(2 * many, Delays::default(), began + Duration::from_secs(6) + BUSY), "a hiccup");
        assert!(!progress.is_busy(2 * many, Delays::default(), began + Duration::from_secs(6) + 2 * BUSY));
    }

    /// How long it takes until a store is at leisure whose looks find many writes, then so many more with a delay, and then no more.
    fn leisure_after(more: u64, delays: Delays, later: Delays) -> Duration {
        let began = Instant::now();
        let mut progress = Progress::new(began);
        let many = progress.many_bytes as u64;
        assert!(progress.is_busy(many, Delays::default(), began + BUSY));
        let stood = began + 2 * BUSY + delays.wake;
        assert!(progress.is_busy(many + more * many, delays, stood));
        // What was under way is done first.
        let is_leisure = |on: &Duration| !progress.is_busy(2 * many + more * many, later, stood + *on);
        (1..1_000).map(|looks| BUSY * looks).find(is_leisure).unwrap()
    }

    #[test]
    fn a_store_that_stood_still_is_not_at_leisure_until_its_writes_could_be_back() {
        let none = Delays::default();
        let (disk, process) = (Delays { log: BUSY, ..none }, Delays { wake: 4 * LOOK_EVERY, ..none });
        let recovered = RECOVERY..RECOVERY + BUSY;
        assert!(leisure_after(0, none, none) < LOOK_EVERY);
        assert!(leisure_after(1, disk, none) < LOOK_EVERY, "one slow sync among many writes");
        assert!(recovered.contains(&leisure_after(0, disk, none)));
        assert!(recovered.contains(&leisure_after(0, process, none)));
        assert!(recovered.contains(&leisure_after(10, process, none)), "much was written just before");
        assert!((STALL_MAX..STALL_MAX + 2 * RECOVERY).contains(&leisure_after(0, disk, disk)), "it stays slow");
    }
}
