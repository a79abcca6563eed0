//! A process's access to the log of one keyspace.
//!
//! The [`Log`] keeps a view of the newest entries, which three sources advance: linearizable reads, a watch on the
//! stored log, and the sequencer if it runs in this process. All of them deliver committed heads with the entries that
//! lead there, so their order does not matter. A view that is too far behind starts again from the newest checkpoint.
//!
//! This log consists of ordinary rows, and is not a Raft log. An [`Entry`] holds the revisions of one append, and the
//! [`Head`] is the row that marks the end. An import, a reset, or dropping and recreating the keyspace starts a
//! different log ([`Head::has_same_log`]).

mod history;
mod scans;
mod stored;
mod view;
mod watchers;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use flotilla_kv::{
    Backoff, ChildKind, Router, ScanRequest, SharedSpan, WatchCursor, WatchRequest, current_span, in_span,
    span_of_batch,
};
use flotilla_types::budget::{Consumer, Share};
use flotilla_types::{KeySpan, Row, SafetyRule, Timestamp};
use futures::FutureExt;
use futures::channel::oneshot;
use parking_lot::Mutex;

pub(crate) use self::scans::ScanSlot;
use self::scans::Scans;
pub(crate) use self::stored::{LogPosition, StoredHead, StoredLog, fenced};
pub(crate) use self::view::Current;
use self::view::{View, end_of};
pub(crate) use self::watchers::WatcherRegistry;
use crate::batcher::Batcher;
use crate::records::{Entry, Head, State, decode};
use crate::snapshot::{CheckpointData, Snapshot};
use crate::{EtcdConfig, EtcdError, KeyspaceName, Result};

/// Time limit for one update of the view.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limits for reading the entries that the view lacks, and then for reading those after the newest checkpoint.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
const FOLLOW_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The size limit of the scan that reads new entries together with the head, in units of `EtcdConfig::page_bytes`.
const SYNC_PAGES: usize = 8;
/// Maximum number of concurrent [scans](Log::begin_scan).
const SCANS_MAX: usize = 32;

/// A handle to this process's view of one keyspace's log. Cloning is cheap, and clones share the view.
#[derive(Clone)]
pub(crate) struct Log(Arc<Shared>);

/// A call of [`Log::sync`] that waits for the next read of the head.
struct Reader {
    sender: oneshot::Sender<Result<()>>,
    /// Set if the caller's request is sampled.
    span: Option<SharedSpan>,
}

struct Shared {
    stored: StoredLog,
    config: EtcdConfig,
    /// Covers the entries and the cached rows of the view.
    share: Share,
    memory: Mutex<Memory>,
    /// The linearizable reads that wait for the next read of the head.
    readers: Batcher<Reader>,
    scans: Arc<Scans>,
}

#[derive(Default)]
struct Memory {
    /// `None` until the first successful read of a keyspace that is serving.
    view: Option<View>,
    /// The monotonic time at which the view was last known to be current.
    current_at: Option<Duration>,
    /// The watchers of this process by key range, and which of them may have unsent events.
    watchers: WatcherRegistry,
    /// Cached snapshots for the later pages of paginated range requests, each with the monotonic time it was cached.
    retained: VecDeque<(Snapshot, Duration)>,
}

impl Log {
    pub(crate) fn new(router: Router, name: KeyspaceName, config: EtcdConfig, share: Share) -> Self {
        let (stored, scans) = (StoredLog { router, name }, Scans::new(SCANS_MAX));
        Self(Arc::new(Shared { stored, config, share, memory: Mutex::default(), readers: Batcher::new(1), scans }))
    }

    pub(crate) fn stored(&self) -> &StoredLog {
        &self.0.stored
    }

    pub(crate) fn router(&self) -> &Router {
        &self.0.stored.router
    }

    pub(crate) fn name(&self) -> &KeyspaceName {
        &self.0.stored.name
    }

    pub(crate) fn config(&self) -> &EtcdConfig {
        &self.0.config
    }

    /// Returns the time on the router's monotonic clock, which all deadlines use.
    pub(crate) fn mono(&self) -> Duration {
        self.router().clock().mono()
    }

    /// Waits for one of the [`SCANS_MAX`] slots that limit scans of rows and of the stored log. The caller holds the
    /// slot while it scans. An exclusive scan runs without the other scans of its user. Fails as `Unavailable` at the
    /// deadline.
    pub(crate) async fn begin_scan(
        &self,
        consumer: &Consumer,
        is_exclusive: bool,
        deadline: Duration,
    ) -> Result<ScanSlot> {
        let slot =
            self.router().before(deadline, self.0.scans.request(consumer, is_exclusive)).await.and_then(Result::ok);
        slot.ok_or_else(|| EtcdError::unavailable("too many requests are reading ranges of keys"))
    }

    /// Returns the head and the snapshot of the view, which may be stale. Use [`Self::sync`] for a linearizable read.
    pub(crate) fn current(&self) -> Result<Current> {
        let memory = self.0.memory.lock();
        memory.view.as_ref().map(|view| view.current().clone()).ok_or_else(not_read)
    }

    /// Returns the time since the view was last known to be current.
    pub(crate) fn staleness(&self) -> Duration {
        let current_at = self.0.memory.lock().current_at;
        current_at.map_or(Duration::MAX, |at| self.mono().saturating_sub(at))
    }

    /// Calls `function` with the watchers and the head of the view, which does not advance meanwhile.
    pub(crate) fn with_watchers<T>(&self, function: impl FnOnce(&mut WatcherRegistry, Option<&Head>) -> T) -> T {
        let memory = &mut *self.0.memory.lock();
        function(&mut memory.watchers, memory.view.as_ref().map(|view| &view.current().head))
    }

    /// Returns a view that includes every write that was acknowledged before this call. Concurrent calls share one
    /// read, which starts after all of them.
    pub(crate) async fn sync(&self, deadline: Duration) -> Result<Current> {
        // Only the simulator takes this branch: it switches the rule off to test that stale reads are detected.
        if !self.router().follows(SafetyRule::EtcdReadHead) && self.staleness() < Duration::from_secs(1) {
            return self.current();
        }
        let (sender, receiver) = oneshot::channel();
        let span = current_span().and_then(|span| span.child("etcd.read_head", ChildKind::Internal));
        if self.0.readers.push(Reader { sender, span })? {
            self.router().tasks().spawn(self.clone().serve_readers().boxed());
        }
        match self.router().before(deadline, receiver).await {
            Some(Ok(result)) => result.and_then(|()| self.current()),
            _ => Err(EtcdError::unavailable("the head of its log could not be read in time")),
        }
    }

    /// Repeats [`Self::sync`] until the deadline while the keyspace is unavailable.
    pub(crate) async fn sync_with_retries(&self, deadline: Duration) -> Result<Current> {
        let mut retries = Retries::new(self, deadline);
        loop {
            match self.sync(deadline).await {
                Err(error) => retries.wait(error).await?,
                current => return current,
            }
        }
    }

    async fn serve_readers(self) {
        while let Some(readers) = self.0.readers.take(|_| true) {
            let span = span_of_batch(readers.iter().filter_map(|reader| reader.span.as_ref()));
            let result = in_span(span, pin!(self.read_to_head(self.mono() + SYNC_TIMEOUT))).await;
            for Reader { sender, span } in readers {
                if let Some(span) = span {
                    span.finish(result.is_err().then_some("unavailable"));
                }
                // The reader may have given up.
                let _ = sender.send(result.clone());
            }
        }
    }

    /// Reads the head and the entries that the view lacks, normally with one request.
    async fn read_to_head(&self, deadline: Duration) -> Result<()> {
        let (stored, began) = (self.stored(), self.mono());
        let known = self.0.memory.lock().view.as_ref().map(|view| view.current().head);
        let head_key = self.name().head_key();
        // Entries sort directly before the head, so one scan reads both if they are in the same range. A scan of
        // several ranges may have to wait for the clock, so in that case only the head is read here.
        let next_entry = known.map(|head| self.name().entry_row(head.id, head.revision)).filter(|entry| {
            let is_adjacent =
                self.router().cached_leader(&head_key).is_some_and(|(range, _)| range.span.contains(entry));
            // After a failed read, the entries may be too many to arrive in time.
            is_adjacent && self.staleness() < SYNC_TIMEOUT
        });
        let span = KeySpan { start: next_entry.unwrap_or_else(|| head_key.clone()), end: head_key.next() };
        let bytes_max = (SYNC_PAGES * self.config().page_bytes) as u64;
        let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max, at: None };
        let mut chunk = self.router().scan(request, deadline).await?;
        // The scan lacks the head if it has stopped early, or if the keyspace does not exist.
        let (row, read_at) = match chunk.rows.pop_if(|row| row.key == head_key) {
            Some(row) => (Some(row), chunk.timestamp),
            None => self.router().get(head_key, deadline).await.map(|found| (found.row, found.timestamp))?,
        };
        let head = StoredHead::from_row(&row.ok_or_else(|| EtcdError::unavailable("it is being created"))?)?;
        check_serving(stored.state(&head.head, deadline).await?)?;
        let same_log = known.filter(|known| known.has_same_log(&head.head));
        let entries = chunk.rows.iter().filter(|_| same_log.is_some()).map(|row| decode(row).map(Arc::new));
        let mut entries = entries.collect::<Result<Vec<_>>>()?;
        if !self.apply(head, &entries) {
            let position = LogPosition { id: head.head.id, at: read_at };
            // Starting from the checkpoint discards the cached rows, so the view first tries to read all that it lacks.
            let is_complete = match same_log {
                Some(known) => {
                    let (bounds, bytes_max) = ((known.revision, head.head.revision), self.config().log_bytes);
                    let deadline = self.mono() + CATCH_UP_TIMEOUT;
                    self.read_missing(&mut entries, &position, bounds, bytes_max, deadline).await.unwrap_or(false)
                }
                None => false,
            };
            if !is_complete {
                let bounds = (head.head.checkpoint.revision, head.head.revision);
                entries.retain(|entry| entry.after >= bounds.0);
                self.read_missing(&mut entries, &position, bounds, usize::MAX, self.mono() + RESTART_TIMEOUT).await?;
            }
            if !self.apply(head, &entries) {
                return Err(EtcdError::unavailable("its log lacks entries after the last checkpoint"));
            }
        }
        let memory = &mut *self.0.memory.lock();
        memory.current_at = memory.current_at.max(Some(began));
        memory.view.iter_mut().for_each(|view| view.record_read(read_at));
        Ok(())
    }

    /// Reads from the stored log until `entries` covers the revisions in `(after, until]`. Returns `false` if an entry
    /// is missing, or if it has read more than `bytes_max` before reaching `until`.
    async fn read_missing(
        &self,
        entries: &mut Vec<Arc<Entry>>,
        position: &LogPosition,
        (after, until): (i64, i64),
        bytes_max: usize,
        deadline: Duration,
    ) -> Result<bool> {
        if end_of(after, entries).is_none() {
            entries.clear();
        }
        let (mut end, mut bytes) = (entries.last().map_or(after, |entry| entry.last_revision()), 0);
        while end < until && bytes <= bytes_max {
            let page = self.stored().entries(position, (end, until), self.config().page_bytes, deadline).await?;
            let Some(page_end) = end_of(end, &page).filter(|page_end| *page_end > end) else { break };
            bytes += page.iter().map(|entry| entry.memory_bytes()).sum::<usize>();
            end = page_end;
            entries.extend(page);
        }
        Ok(end == until)
    }

    /// Advances the view to a committed head of a keyspace that is serving. If `entries` does not continue the view,
    /// rebuilds the view from the head's checkpoint. Returns `false`, and changes nothing, if entries after that
    /// checkpoint are missing too. This changes only memory; checkpoints apply entries to the data rows.
    pub(crate) fn apply(&self, head: StoredHead, entries: &[Arc<Entry>]) -> bool {
        let (config, Memory { view, watchers, retained, .. }) = (self.config(), &mut *self.0.memory.lock());
        if view.as_mut().is_some_and(|view| view.has_seen(&head) || view.extend(head, entries, config, watchers)) {
            return true;
        }
        let data =
            CheckpointData::new(self.router().clone(), self.name().clone(), head.head.checkpoint, config.page_bytes);
        let data = data.established_at(head.head.established_at);
        let Some(restarted) = View::new(data, head, entries, config, &self.0.share) else { return false };
        if let Some(old) = view.replace(restarted)
            && self.router().follows(SafetyRule::EtcdWatchGap)
        {
            // The new view may have skipped entries, so every watcher must check the log for events that it missed.
            watchers.notify_all(old.current().head.revision + 1);
        }
        retained.clear();
        true
    }

    /// Records that the view was current at the monotonic time `at`.
    pub(crate) fn confirm(&self, at: Duration) {
        let mut memory = self.0.memory.lock();
        memory.current_at = memory.current_at.max(Some(at));
    }

    /// Advances the view as soon as the log grows, for as long as this process has watchers and `is_needed` holds.
    /// It is not needed while the sequencer runs in this process, because each append then advances the view.
    pub(crate) async fn follow(&self, is_needed: impl Fn() -> bool) -> Infallible {
        let has_watchers = || self.with_watchers(|watchers, _| watchers.count() > 0);
        loop {
            poll_fn(|context| {
                self.with_watchers(|watchers, _| {
                    watchers.wake_on_first_watcher(context.waker());
                    if watchers.count() > 0 { Poll::Ready(()) } else { Poll::Pending }
                })
            })
            .await;
            if is_needed()
                && let Err(error) = self.follow_while(&|| has_watchers() && is_needed()).await
            {
                tracing::debug!(keyspace = %self.name(), %error, "cannot follow the log of an etcd keyspace; retrying");
            }
            if has_watchers() {
                self.router().clock().sleep(FOLLOW_RETRY_DELAY).await;
            }
        }
    }

    /// Reads up to the head, and then applies changes from a KV watch on the log's rows while `is_needed` holds.
    async fn follow_while(&self, is_needed: &impl Fn() -> bool) -> Result<()> {
        let Current { head, read_at, .. } = self.sync(self.mono() + SYNC_TIMEOUT).await?;
        let head_key = self.name().head_key();
        let span = KeySpan { start: self.name().entry_row(head.id, 0), end: head_key.next() };
        let request = WatchRequest { span, after: Some(WatchCursor::after(read_at)), previous_values: false };
        let mut watch = self.router().watch(request, Duration::ZERO).await?;
        // An entry and its head have the same timestamp, and the entry has the lower key. The watch therefore delivers
        // the entry first, and it is kept here until its head arrives.
        let mut entry = None;
        while is_needed() {
            for event in watch.next().await?.events {
                let flotilla_types::Change { key, value: Some(value), timestamp, .. } = event.change else { continue };
                let row = Row { key, value, timestamp };
                if row.key != head_key {
                    entry = Some(Arc::new(decode::<Entry>(&row)?));
                    continue;
                }
                let next = StoredHead::from_row(&row)?;
                check_serving(next.head.state())?;
                if !next.head.has_same_log(&head) || !self.apply(next, entry.take().as_slice()) {
                    return Err(EtcdError::unavailable("its log has started again"));
                }
            }
        }
        Ok(())
    }
}

/// Paces the attempts of a read.
pub(crate) struct Retries<'a> {
    log: &'a Log,
    backoff: Backoff,
    deadline: Duration,
}

impl<'a> Retries<'a> {
    pub(crate) const fn new(log: &'a Log, deadline: Duration) -> Self {
        Self { log, backoff: Backoff::new(Duration::from_millis(10), Duration::from_millis(500)), deadline }
    }

    /// Waits before the next attempt, or returns `error` if there should be none.
    pub(crate) async fn wait(&mut self, error: EtcdError) -> Result<()> {
        if matches!(error, EtcdError::Unavailable(_)) {
            self.log.router().back_off(&mut self.backoff).await;
            if self.log.mono() < self.deadline {
                return Ok(());
            }
        }
        Err(error)
    }
}

fn not_read() -> EtcdError {
    EtcdError::unavailable("its log has not been read yet")
}

/// Fails as `Unavailable`, with the reason, unless `state` is `Serving`.
pub(crate) fn check_serving(state: State) -> Result<()> {
    Err(EtcdError::unavailable(match state {
        State::Serving => return Ok(()),
        State::Importing => "an import has not finished; see `flotilla etcd ls`",
        State::Dropping => "it is being dropped; see `flotilla etcd ls`",
        State::Restored => "it is being prepared after a restore",
        State::Recovered => "it is being repaired after a recovery",
    }))
}

/// Returns the age of `timestamp` by this process's clock.
pub(crate) fn age(router: &Router, timestamp: Timestamp) -> Duration {
    router.clock().physical().since(timestamp)
}
