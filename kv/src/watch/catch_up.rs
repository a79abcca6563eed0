//! Reads changes from storage, for a watcher whose cursor is older than its subscription's buffer.
//!
//! Versions are stored in key order, but must be returned in timestamp order. The span is scanned once. If its changes
//! exceed the watcher's memory, they and the rest of the scan go to the [`ChangeSorter`], which sorts them on disk.
//!
//! If that fails, the watcher makes *passes*: scans that keep only the oldest changes that fit into memory. Each visits
//! all keys, so their total work is quadratic.
//!
//! The changes of one timestamp are already in the right order. A pass that continues a timestamp therefore starts at
//! the cursor's key and stops when its memory is full, so that a transaction of any size is read about once.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::budget::Consumer;
use flotilla_types::{
    Change, ChangesRequest, Command, FeedReply, FeedRequest, Key, KeySpan, RangeDescriptor, Reply, StoreId, Timestamp,
    WorkClass,
};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _};

use super::REQUEST_TIMEOUT;
use crate::router::send::{Action, Target};
use crate::state::watch::backlog::{Backlog, Remainder, SortedChanges};
use crate::state::watch::buffer::ChangeBuffer;
use crate::{ChangeSorter, FallibleStream, KvError, Router, WatchCursor};

/// The size of one range's response, in bytes.
const PAGE_BYTES: usize = 256 << 10;
/// The number of passes before a sort that has failed is first repeated.
const PASSES_BEFORE_RETRY: u32 = 4;

/// Changes, and the range from which they were read.
type Page = (Vec<Change>, Arc<RangeDescriptor>);

/// The position of a scan for the stored changes of a span.
pub struct ChangeScan {
    rest: KeySpan,
    /// See `ChangesRequest::start_up_to`.
    start_up_to: Timestamp,
    /// Becomes `Background` once a range has needed more than one page.
    class: WorkClass,
}

impl ChangeScan {
    /// Starts a scan of `span`.
    #[must_use]
    pub const fn new(span: KeySpan) -> Self {
        Self { rest: span, start_up_to: Timestamp::MAX, class: WorkClass::Foreground }
    }

    /// Returns the first key whose changes have not all been read. The scan ends when that lies beyond its span.
    #[must_use]
    pub const fn position(&self) -> &Key {
        &self.rest.start
    }

    pub(super) fn is_finished(&self) -> bool {
        self.rest.start >= self.rest.end
    }

    /// Reads the next page of the changes in (`after`, `up_to`]. `up_to` must be resolved. The interval may shrink from
    /// one call to the next. Also returns the range that was read.
    ///
    /// # Errors
    /// Returns `BelowGcThreshold` if `after` is too old. After any error, the position is unchanged.
    pub fn next_page<'a>(
        &'a mut self,
        router: &'a Router,
        after: Timestamp,
        up_to: Timestamp,
    ) -> BoxFuture<'a, Result<Page, KvError>> {
        Box::pin(async move {
            let (rest, start_up_to) = (&self.rest, self.start_up_to);
            let bytes_max = PAGE_BYTES.min(router.shared.config.watch.batch_bytes) as u64;
            let build = |owner: &RangeDescriptor| {
                let span = KeySpan { start: rest.start.clone(), end: (&rest.end).min(&owner.span.end).clone() };
                let request = ChangesRequest { span, after, up_to, start_up_to, bytes_max };
                Action::Send(Command::Feed(Box::new(FeedRequest::Changes(request))))
            };
            let deadline = router.clock().mono() + REQUEST_TIMEOUT;
            let router = router.in_class(router.origin.class.max(self.class));
            let (reply, owner) = router.send(&Target::Key(rest.start.clone()), deadline, build).await?;
            if let Reply::Feed(reply) = reply.reply
                && let FeedReply::Changes(page) = *reply
            {
                if page.resume.is_some() {
                    self.class = WorkClass::Background;
                }
                (self.rest.start, self.start_up_to) =
                    page.resume.unwrap_or_else(|| (owner.span.end.clone(), Timestamp::MAX));
                return Ok((page.changes, owner));
            }
            Err(KvError::Unavailable {
                range: Some(owner.range),
                message: "unexpected reply type for changes".to_owned(),
            })
        })
    }
}

impl Router {
    /// Lets watches sort large backlogs with `sorter`. Without one, catching up on many transactions takes quadratic
    /// time. Only the first call has an effect.
    pub fn set_change_sorter(&self, sorter: Box<dyn ChangeSorter>) {
        self.shared.change_sorter.get_or_init(|| sorter);
    }

    /// Finds the store that holds the lease of the range that contains `key`. Does not wake the range, and also works
    /// while it is offline.
    ///
    /// # Errors
    /// Fails if no leaseholder responds within ten seconds.
    pub async fn leaseholder(&self, key: &Key) -> Result<StoreId, KvError> {
        // Only the leaseholder serves this empty read, and the router remembers which replica did.
        let mut scan = ChangeScan::new(KeySpan::point(key.clone()));
        let range = scan.next_page(self, Timestamp::MAX, Timestamp::MAX).await?.1.range;
        let moved = || KvError::Unavailable { range: Some(range), message: "its lease is moving".to_owned() };
        self.shared.replicas.leader(range).ok_or_else(moved)
    }

    /// Like [`Self::leaseholder`], but with a deadline.
    ///
    /// # Errors
    /// Fails if no leaseholder responds by `deadline`.
    pub async fn leaseholder_by(&self, key: &Key, deadline: Duration) -> Result<StoreId, KvError> {
        let found = self.before(deadline, self.leaseholder(key)).await;
        found.ok_or_else(|| KvError::DeadlineExceeded { message: "no leaseholder has responded".to_owned() })?
    }

    /// Returns the oldest changes of `span` between `after` and the resolved timestamp `up_to`, as many as fit into
    /// memory. `remainder` comes from the backlog that ended at `after`, if there was one.
    pub(super) fn read_backlog<'a>(
        &'a self,
        span: &'a KeySpan,
        after: &'a WatchCursor,
        up_to: Timestamp,
        remainder: Remainder,
        consumer: &'a Consumer,
    ) -> BoxFuture<'a, Result<Backlog, KvError>> {
        Box::pin(async move {
            let memory = self.with_watches(|registry| registry.reserve_backlog(consumer))?;
            let Remainder { passes, mut sorted } = remainder;
            // A sort that has failed is repeated at growing intervals, so that the attempts add little to the passes.
            let is_due = passes == 0 || (passes >= PASSES_BEFORE_RETRY && passes.is_power_of_two());
            if let Some(sorter) = self.shared.change_sorter.get()
                && is_due
                && sorted.is_none()
                && !after.is_partial()
            {
                count_scan();
                let (mut changes, mut scan) = (ChangeBuffer::default(), ChangeScan::new(span.clone()));
                while !scan.is_finished() && changes.bytes() <= memory.amount() {
                    let (page, _) = scan.next_page(self, after.timestamp, up_to).await?;
                    page.iter().for_each(|change| changes.insert(change));
                }
                if changes.bytes() <= memory.amount() {
                    return Ok(Backlog::new(changes, WatchCursor::after(up_to), Remainder::default(), memory));
                }
                let rest = self.remaining_pages(scan, after.timestamp, up_to);
                let pages = stream::iter([Ok(changes.into_changes())]).chain(rest).boxed();
                match sorter.sort(pages, consumer, memory.amount()).await {
                    Ok(rest) => {
                        let (next, rest_after) = (ChangeBuffer::default(), after.clone());
                        sorted = Some(SortedChanges { next, rest, rest_after, up_to });
                    }
                    Err(error) => tracing::info!(%error, "a watch cannot sort its backlog, and catches up more slowly"),
                }
            }
            if let Some(mut sorted) = sorted {
                let (changes, end) = read_sorted(&mut sorted, memory.amount()).await?;
                let sorted = (end < WatchCursor::after(sorted.up_to)).then_some(sorted);
                return Ok(Backlog::new(changes, end, Remainder { passes: 0, sorted }, memory));
            }
            let (changes, end) = self.make_pass(span, after, up_to, memory.amount()).await?;
            let has_left_changes = end < WatchCursor::after(up_to);
            let passes = if has_left_changes { passes.saturating_add(u32::from(!after.is_partial())) } else { 0 };
            Ok(Backlog::new(changes, end, Remainder { passes, sorted: None }, memory))
        })
    }

    /// Makes one pass over `span`. Returns the first `bytes_max` of the changes between `after` and `up_to`, and the
    /// position up to which they are complete.
    async fn make_pass(
        &self,
        span: &KeySpan,
        after: &WatchCursor,
        up_to: Timestamp,
        bytes_max: usize,
    ) -> Result<(ChangeBuffer, WatchCursor), KvError> {
        count_scan();
        let (mut changes, mut scan) = (ChangeBuffer::default(), ChangeScan::new(span.clone()));
        let mut end = WatchCursor::after(if after.is_partial() { after.timestamp } else { up_to });
        if after.is_partial() {
            scan.rest.start = span.start.clone().max(after.key.next());
        }
        while !scan.is_finished() {
            // Once the pass has enough of its last timestamp, only older changes can replace some of them.
            let needed = if *scan.position() > end.key { end.resolved() } else { end.timestamp };
            if needed <= after.resolved() {
                break;
            }
            let (page, _) = scan.next_page(self, after.resolved(), needed).await?;
            for change in &page {
                let position = WatchCursor::after_change(change);
                if *after < position && position <= end {
                    changes.insert(change);
                }
            }
            end = changes.truncate(bytes_max, &mut ChangeBuffer::default()).unwrap_or(end);
        }
        Ok((changes, end))
    }

    /// Returns the changes in (`after`, `up_to`] that `scan` has yet to read, in key order.
    fn remaining_pages(&self, scan: ChangeScan, after: Timestamp, up_to: Timestamp) -> FallibleStream<'_, Vec<Change>> {
        let scan = ChangeScan { class: WorkClass::Background, ..scan };
        Box::pin(stream::unfold(scan, move |mut scan| async move {
            if scan.is_finished() {
                return None;
            }
            let page = scan.next_page(self, after, up_to).await;
            Some((page.map(|(changes, _)| changes).map_err(|error| error.to_string()), scan))
        }))
    }
}

fn count_scan() {
    metrics::counter!("flotilla_watch_catch_up_scans_total", "reason" => "watcher").increment(1);
}

/// Removes the first `bytes_max` of the `sorted` changes. Returns them, and the position up to which they are complete.
async fn read_sorted(sorted: &mut SortedChanges, bytes_max: usize) -> Result<(ChangeBuffer, WatchCursor), KvError> {
    let mut changes = std::mem::take(&mut sorted.next);
    loop {
        if let Some(end) = changes.truncate(bytes_max, &mut sorted.next) {
            return Ok((changes, end));
        }
        // Only a single change can exceed the limit now. A second one like it must not be held as well.
        if changes.bytes() > bytes_max {
            return Ok((changes, sorted.rest_after.clone()));
        }
        let item = sorted.rest.next().await;
        match item {
            Some(Ok((change, ends_timestamp))) => {
                changes.insert(&change);
                let key = if ends_timestamp { Key::MAX } else { change.key };
                sorted.rest_after = WatchCursor { timestamp: change.timestamp, key };
            }
            Some(Err(message)) => return Err(KvError::Unavailable { range: None, message }),
            None => return Ok((changes, WatchCursor::after(sorted.up_to))),
        }
    }
}
