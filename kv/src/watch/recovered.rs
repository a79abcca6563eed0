//! Tells whether a version may have lost its successors in a recovery from a lost quorum (docs/design/recovery.md).
//!
//! Such a version proves nothing about the present. The lock, session or claim that it grants may have passed to
//! another client in the lost writes, and the counter that it holds may have been raised.

use std::time::Duration;

use flotilla_types::{
    ChangesPage, ChangesRequest, Command, FeedReply, FeedRequest, Generation, Key, KeySpan, RangeDescriptor, Reply,
    Timestamp,
};
use futures::future::BoxFuture;

use crate::router::send::{Action, Target};
use crate::{KvError, Router};

/// Maximum number of ranges whose recovery time a router caches.
const CACHED_MAX: usize = 4096;

impl Router {
    /// Returns when a recovery last replaced the range that contains `key`, or zero if none has.
    ///
    /// Call this after reading the key, which brings the cached descriptor up to date. A recovery gives a range a new
    /// generation, so the result is cached by generation, and a range that was never recovered costs no request.
    ///
    /// # Errors
    /// Fails if a request is needed and the range has no leaseholder.
    pub async fn recovered_at(&self, key: &Key, deadline: Duration) -> Result<Timestamp, KvError> {
        let cached = self.shared.cache.owner(key).and_then(|owner| {
            if owner.generation < Generation::RECOVERED_MIN {
                return Some(Timestamp::ZERO);
            }
            self.shared.recoveries.lock().get(&(owner.range, owner.generation)).copied()
        });
        match cached {
            Some(at) => Ok(at),
            None => Ok(self.read_empty_page(key, deadline).await?.recovered_at),
        }
    }

    /// Returns when a restore or a recovery last replaced the data of the range that contains `key`, or zero if none
    /// has. Always sends a request.
    ///
    /// # Errors
    /// Fails if the range has no leaseholder.
    pub async fn history_start(&self, key: &Key, deadline: Duration) -> Result<Timestamp, KvError> {
        Ok(self.read_empty_page(key, deadline).await?.history_start)
    }

    fn read_empty_page<'a>(&'a self, key: &'a Key, deadline: Duration) -> BoxFuture<'a, Result<ChangesPage, KvError>> {
        Box::pin(async move {
            // The interval is empty, so the leaseholder reads nothing.
            let build = |_: &RangeDescriptor| {
                let (span, never) = (KeySpan::point(key.clone()), Timestamp::MAX);
                let request = ChangesRequest { span, after: never, up_to: never, start_up_to: never, bytes_max: 1 };
                Action::Send(Command::Feed(Box::new(FeedRequest::Changes(request))))
            };
            let (response, owner) = self.send(&Target::Key(key.clone()), deadline, build).await?;
            if let Reply::Feed(reply) = response.reply
                && let FeedReply::Changes(page) = *reply
            {
                let mut cached = self.shared.recoveries.lock();
                if cached.len() >= CACHED_MAX {
                    cached.clear();
                }
                cached.insert((owner.range, owner.generation), page.recovered_at);
                return Ok(page);
            }
            let message = "unexpected reply type for changes".to_owned();
            Err(KvError::Unavailable { range: Some(owner.range), message })
        })
    }
}
