//! Reads changes from storage, for a watcher whose cursor is older than its subscription's buffer.
//!
//! Versions are stored in key order, but must be returned in timestamp order. One *pass* over the span therefore keeps
//! only the oldest changes that fit into its memory. A large backlog takes several passes.
//!
//! The changes of one timestamp are already in the right order. A pass that continues a timestamp therefore starts at
//! the cursor's key and stops when its memory is full, so that a transaction of any size is read about once.
//!
//! If a backlog takes more than a few passes, one of them reads all of it and notes in a [`Directory`] which parts of
//! the span have changes of which age. The later passes read only the parts that they need.

use std::sync::Arc;

use flotilla_types::budget::Consumer;
use flotilla_types::{
    Change, ChangesRequest, Command, FeedReply, FeedRequest, Key, KeySpan, RangeDescriptor, Reply, Timestamp, WorkClass,
};
use futures::future::BoxFuture;

use super::REQUEST_TIMEOUT;
use crate::router::send::{Action, Target};
use crate::state::watch::backlog::{Backlog, Directory, Part, Remainder};
use crate::state::watch::buffer::ChangeBuffer;
use crate::{KvError, Router, WatchCursor};

/// The size of one range's response, in bytes.
const PAGE_BYTES: usize = 256 << 10;
/// The number of passes before a directory is built. Two are needed to reach a large transaction behind small ones.
const PASSES_BEFORE_DIRECTORY: u32 = 2;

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
    /// Makes one pass over `span`, for the changes between `after` and the resolved timestamp `up_to`.
    /// `remainder` comes from the pass that ended at `after`, if there was one.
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
            metrics::counter!("flotilla_watch_catch_up_scans_total", "reason" => "watcher").increment(1);
            let Remainder { passes, directory } = remainder;
            let up_to = directory.as_ref().map_or(up_to, |directory| directory.up_to.min(up_to));
            let mut new_directory = (directory.is_none() && passes >= PASSES_BEFORE_DIRECTORY && !after.is_partial())
                .then(|| Directory::new(up_to, memory.amount()));
            let mut changes = ChangeBuffer::default();
            let mut end = WatchCursor::after(if after.is_partial() { after.timestamp } else { up_to });
            let (whole, mut scan) = ([Part::unknown(span.clone())], ChangeScan::new(span.clone()));
            if directory.is_some() {
                scan.class = WorkClass::Background;
            }
            for part in directory.as_ref().map_or(&whole[..], |directory| &directory.parts[..]) {
                if part.newest <= after.resolved() || part.oldest > end.timestamp {
                    continue;
                }
                (scan.rest, scan.start_up_to) = (part.span.clone(), Timestamp::MAX);
                if after.is_partial() {
                    scan.rest.start = part.span.start.clone().max(after.key.next());
                }
                while !scan.is_finished() {
                    // Once the pass has enough of its last timestamp, only older changes can replace some of them.
                    let needed = if *scan.position() > end.key { end.resolved() } else { end.timestamp };
                    let page_up_to = if new_directory.is_some() { up_to } else { needed };
                    if page_up_to <= after.resolved() {
                        break;
                    }
                    let (page, _) = scan.next_page(self, after.resolved(), page_up_to).await?;
                    for change in &page {
                        let position = WatchCursor::after_change(change);
                        if *after < position && position <= end {
                            changes.insert(change);
                        }
                    }
                    if let Some(directory) = &mut new_directory {
                        directory.add_page(&page);
                    }
                    let directory_bytes = directory.as_ref().or(new_directory.as_ref()).map_or(0, Directory::bytes);
                    end = changes.truncate(memory.amount().saturating_sub(directory_bytes)).unwrap_or(end);
                }
            }
            let remainder = if end < WatchCursor::after(up_to) {
                let passes = passes.saturating_add(u32::from(!after.is_partial()));
                Remainder { passes, directory: directory.or(new_directory) }
            } else {
                Remainder::default()
            };
            Ok(Backlog::new(changes, end, remainder, memory))
        })
    }
}
