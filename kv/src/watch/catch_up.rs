//! Reads changes from storage, for a watcher whose cursor is older than its subscription's buffer.
//!
//! Versions are stored in key order, but must be returned in timestamp order. One *pass* over the span therefore keeps
//! only the oldest changes that fit into its memory. A large backlog takes several passes.

use std::sync::Arc;

use flotilla_types::budget::Consumer;
use flotilla_types::{
    Change, ChangesRequest, Command, FeedReply, FeedRequest, Key, KeySpan, RangeDescriptor, Reply, Timestamp, WorkClass,
};
use futures::future::BoxFuture;

use super::REQUEST_TIMEOUT;
use crate::router::send::{Action, Target};
use crate::state::watch::backlog::Backlog;
use crate::state::watch::buffer::ChangeBuffer;
use crate::{KvError, Router, WatchCursor};

/// The size of one range's response, in bytes.
const PAGE_BYTES: usize = 256 << 10;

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
    pub(super) fn read_backlog<'a>(
        &'a self,
        span: &'a KeySpan,
        after: &'a WatchCursor,
        up_to: Timestamp,
        consumer: &'a Consumer,
    ) -> BoxFuture<'a, Result<Backlog, KvError>> {
        Box::pin(async move {
            let memory = self.with_watches(|registry| registry.reserve_backlog(consumer))?;
            metrics::counter!("flotilla_watch_catch_up_scans_total", "reason" => "watcher").increment(1);
            let (mut changes, mut end) = (ChangeBuffer::default(), WatchCursor::after(up_to));
            let mut scan = ChangeScan::new(span.clone());
            while !scan.is_finished() {
                for change in scan.next_page(self, after.resolved(), end.timestamp).await?.0 {
                    let position = WatchCursor::after_change(&change);
                    if *after < position && position <= end {
                        changes.insert(&change);
                    }
                }
                end = changes.truncate(memory.amount()).unwrap_or(end);
            }
            Ok(Backlog::new(changes, end, memory))
        })
    }
}
