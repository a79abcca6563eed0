//! A copy of a small span in memory, which a watch keeps current. Every request that waits for a change uses one.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::{KvError, Router, Watch, WatchBatch, WatchCursor, WatchRequest};
use flotilla_types::{Change, Key, KeySpan, Row, Timestamp};
use prost::Message;

use crate::rows::decode;
use crate::{CoordinationError, Coordinator, Result};

/// The default limit on the keys and values of a mirror.
pub(crate) const MIRROR_BYTES_MAX: u64 = 2 << 20;
/// Time limit for reading the rows again after a restore or a recovery.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The rows of a span as of one timestamp.
pub(crate) struct Mirror {
    router: Router,
    span: KeySpan,
    rows: BTreeMap<Key, Row>,
    bytes: u64,
    bytes_max: u64,
    timestamp: Timestamp,
    /// Opened by the first `advance`, because most requests do not have to wait.
    watch: Option<Watch>,
    /// Changes above `timestamp` that have arrived without the rest of their transaction.
    partial: Vec<Change>,
}

impl Coordinator {
    /// Reads the current value of one key.
    pub(crate) async fn mirror_row(&self, key: &Key, deadline: Duration) -> Result<Mirror> {
        self.mirror(KeySpan::point(key.clone()), MIRROR_BYTES_MAX, deadline).await
    }

    /// Reads the current rows of `span`. The mirror fails with `TooLarge` whenever they exceed `bytes_max`.
    pub(crate) async fn mirror(&self, span: KeySpan, bytes_max: u64, deadline: Duration) -> Result<Mirror> {
        let page = Box::pin(self.scan(&span, None, (usize::MAX, bytes_max + 1), deadline)).await?;
        let mirror = Mirror {
            router: self.router.clone(),
            span,
            bytes: page.rows.iter().map(Row::size_bytes).sum(),
            rows: page.rows.into_iter().map(|row| (row.key.clone(), row)).collect(),
            bytes_max,
            timestamp: page.timestamp,
            watch: None,
            partial: Vec::new(),
        };
        mirror.check_size().map(|()| mirror)
    }
}

impl Mirror {
    pub(crate) const fn timestamp(&self) -> Timestamp {
        self.timestamp
    }

    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = &Row> {
        self.rows.values()
    }

    pub(crate) fn row(&self, key: &Key) -> Option<&Row> {
        self.rows.get(key)
    }

    /// Decodes a row. An absent row gives the record's default.
    pub(crate) fn record<T: Message + Default>(&self, key: &Key) -> Result<T> {
        self.row(key).map_or_else(|| Ok(T::default()), decode)
    }

    /// Waits until the rows have changed. Several transactions may be applied at once. Dropping the future is safe.
    pub(crate) async fn changed(&mut self) -> Result<()> {
        while !self.advance().await? {}
        Ok(())
    }

    /// Waits until the mirror is at least as recent as `timestamp`.
    pub(crate) async fn advance_to(&mut self, timestamp: Timestamp) -> Result<()> {
        self.watch().await?.request_resolved(timestamp);
        while self.timestamp < timestamp {
            self.advance().await?;
        }
        Ok(())
    }

    /// Waits until `condition` holds, and returns `false` if it still does not at `wait_until`.
    pub(crate) async fn wait_for(
        &mut self,
        wait_until: Duration,
        mut condition: impl FnMut(&Self) -> Result<bool>,
    ) -> Result<bool> {
        let router = self.router.clone();
        while !condition(self)? {
            let has_time = router.clock().mono() < wait_until;
            if !has_time || router.before(wait_until, self.changed()).await.transpose()?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn watch(&mut self) -> Result<&mut Watch> {
        if self.watch.is_none() {
            let after = Some(WatchCursor::after(self.timestamp));
            let request = WatchRequest { span: self.span.clone(), after, previous_values: false };
            // A watch with a cursor opens without waiting, so it needs no time.
            self.watch = Some(self.router.watch(request, Duration::ZERO).await?);
        }
        Ok(self.watch.as_mut().expect("the watch was just opened"))
    }

    /// Takes one batch from the watch, and returns whether rows have changed. Reads all rows again if a restore or a
    /// recovery has replaced them.
    async fn advance(&mut self) -> Result<bool> {
        let WatchBatch { events, cursor } = match self.watch().await?.next().await {
            Err(KvError::HistoryReset { .. }) => {
                let coordinator = Coordinator::new(self.router.clone());
                let deadline = coordinator.mono() + RELOAD_TIMEOUT;
                *self = Box::pin(coordinator.mirror(self.span.clone(), self.bytes_max, deadline)).await?;
                return Ok(true);
            }
            batch => batch?,
        };
        self.partial.extend(events.into_iter().map(|event| event.change));
        if cursor.is_partial() {
            return Ok(false);
        }
        self.timestamp = cursor.timestamp;
        let has_changed = !self.partial.is_empty();
        for Change { key, value, timestamp, .. } in std::mem::take(&mut self.partial) {
            self.bytes -= self.rows.remove(&key).map_or(0, |row| row.size_bytes());
            if let Some(value) = value {
                let row = Row { key: key.clone(), value, timestamp };
                self.bytes += row.size_bytes();
                self.rows.insert(key, row);
            }
        }
        self.check_size().map(|()| has_changed)
    }

    fn check_size(&self) -> Result<()> {
        if self.bytes <= self.bytes_max {
            return Ok(());
        }
        let (start, max) = (&self.span.start, self.bytes_max);
        Err(CoordinationError::TooLarge(format!(
            "the entries of {start} exceed {max} bytes: use fewer or smaller ones"
        )))
    }
}
