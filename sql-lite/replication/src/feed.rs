//! Reads versions and rows without affecting writers, and repeats the requests that fail for a transient reason.
//!
//! Versions come from passive subscriptions (docs/design/watch.md). If one has missed some, they are read from storage.
//! Each subscription covers about one range, so that a split or a lease transfer causes a scan of only that range.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Backoff, ChangeScan, KvError, RecentChanges, Router, ScanRequest};
use flotilla_sql_types::error::{Result, error};
use flotilla_system::{SystemError, slots};
use flotilla_types::{Change, Key, KeySpan, Row, Timestamp, stable_hash};
use futures::future::join_all;

use crate::deadline;

/// Time for which a subscription outlives its last use.
const LINGER: Duration = Duration::from_secs(20);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// The size of the rows that are read at a time, in bytes.
const CHUNK_BYTES: u64 = 1 << 20;
/// Maximum number of previous values that are read at a time.
const PREVIOUS_KEYS_MAX: usize = 1024;

/// Pauses before the next attempt at a request that has failed, or returns its error if it would fail again.
async fn pause_or_fail(error: KvError, backoff: &mut Backoff, router: &Router) -> Result<()> {
    if !SystemError::from(error.clone()).is_transient() {
        return Err(error.into());
    }
    router.back_off(backoff).await;
    Ok(())
}

async fn retry<T, F>(router: &Router, request: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T, KvError>>,
{
    let mut backoff = RETRY_BACKOFF;
    loop {
        match request().await {
            Ok(result) => return Ok(result),
            Err(error) => pause_or_fail(error, &mut backoff, router).await?,
        }
    }
}

/// The subscriptions of one stream.
pub(crate) struct Feed {
    router: Router,
    /// The streams of one slot share their subscriptions, so that a client that keeps reconnecting adds none.
    reader: u64,
    /// The parts of each span that has been divided by its ranges.
    parts: BTreeMap<KeySpan, Vec<KeySpan>>,
}

impl Feed {
    pub(crate) fn new(router: Router, slot: &str) -> Self {
        let reader = slot.bytes().fold(u64::MAX, |hash, byte| stable_hash(hash, byte.into()));
        Self { router, reader, parts: BTreeMap::new() }
    }

    const fn request(&self, span: KeySpan, after: Timestamp, up_to: Timestamp) -> RecentChanges {
        RecentChanges { reader: self.reader, span, after, up_to, linger: LINGER }
    }

    /// Makes `spans` the ones that are followed. Waits until they are resolved up to `up_to`, and returns the timestamp
    /// up to which they all are. Their versions up to `after` are not needed.
    pub(crate) async fn resolve(&mut self, spans: Vec<KeySpan>, after: Timestamp, up_to: Timestamp) -> Timestamp {
        let (mut known, router) = (std::mem::take(&mut self.parts), &self.router);
        let parts = spans.into_iter().map(|span| (known.remove(&span), span)).map(|(parts, span)| async move {
            let parts = match parts {
                Some(parts) => parts,
                // If this were left to the first scan, the parts would begin too late, and each would need another.
                None => router.divide_by_range(&span, deadline(router)).await.unwrap_or_else(|_| vec![span.clone()]),
            };
            (span, parts)
        });
        self.parts = join_all(parts).await.into_iter().collect();
        let requests = self.parts.values().flatten().map(|part| self.request(part.clone(), after, up_to));
        let frontiers = join_all(requests.map(|request| self.router.await_recent_changes(request))).await;
        frontiers.into_iter().min().unwrap_or(up_to)
    }

    /// Starts to read the versions of `span` in (`after`, `up_to`].
    pub(crate) fn read(&mut self, span: KeySpan, after: Timestamp, up_to: Timestamp) -> Versions<'_> {
        let mut unread = self.parts.get(&span).cloned().unwrap_or_else(|| vec![span.clone()]);
        unread.reverse();
        Versions { feed: self, span, after, up_to, unread, read: Vec::new(), scan: None }
    }
}

/// The versions of a span in an interval.
pub(crate) struct Versions<'a> {
    feed: &'a mut Feed,
    span: KeySpan,
    after: Timestamp,
    up_to: Timestamp,
    /// The remaining parts, in descending order.
    unread: Vec<KeySpan>,
    read: Vec<KeySpan>,
    /// The scan of the current part, and the end of that part.
    scan: Option<(ChangeScan, Key)>,
}

impl Versions<'_> {
    /// Returns the next versions, in key order and newest first within a key, or `None` at the end. Fails with SQLSTATE
    /// 72000 if some are gone for good.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Change>>> {
        let (router, after, up_to) = (&self.feed.router, self.after, self.up_to);
        let mut backoff = RETRY_BACKOFF;
        while let Some((scan, _)) = self.scan.as_mut().filter(|(scan, end)| scan.position() < end) {
            match scan.next_page(router, after, up_to).await {
                Ok((page, _)) => return Ok(Some(page)),
                Err(error) => pause_or_fail(error, &mut backoff, router).await?,
            }
        }
        let Some(part) = self.unread.pop() else {
            self.feed.parts.insert(self.span.clone(), self.read.clone());
            return Ok(None);
        };
        if let Some(mut changes) = router.take_recent_changes(self.feed.request(part.clone(), after, up_to)).await {
            changes.sort_unstable_by(|a, b| a.key.cmp(&b.key).then(b.timestamp.cmp(&a.timestamp)));
            self.read.push(part);
            return Ok(Some(changes));
        }
        let ranges = retry(router, || router.divide_by_range(&part, deadline(router))).await?;
        if retry(router, || slots::was_recovered(router, &ranges, after, deadline(router))).await? {
            return Err(error!(SNAPSHOT_TOO_OLD, "{}", slots::RECOVERED));
        }
        metrics::counter!("flotilla_replication_scans_total").increment(1);
        self.read.extend(ranges);
        self.scan = Some((ChangeScan::new(part.clone()), part.end));
        Ok(Some(Vec::new()))
    }
}

/// Returns the values that the first few of `keys` had at the resolved timestamp `at`. Returns at least one.
pub(crate) async fn values_at(router: &Router, keys: &[Key], at: Timestamp) -> Result<Vec<Option<Bytes>>> {
    let (mut count, mut backoff) = (keys.len().min(PREVIOUS_KEYS_MAX), RETRY_BACKOFF);
    loop {
        match router.get_many_at(keys[..count].to_vec(), at).await {
            Ok(rows) => return Ok(rows.into_iter().map(|row| Some(row?.value)).collect()),
            Err(KvError::ResultTooLarge { .. } | KvError::Overloaded { .. }) if count > 1 => count = count.div_ceil(4),
            Err(error) => pause_or_fail(error, &mut backoff, router).await?,
        }
    }
}

/// Removes the first rows from `span`, and returns them as of `at`. Returns `None` if the span is empty.
pub(crate) async fn next_rows(router: &Router, span: &mut KeySpan, at: Timestamp) -> Result<Option<Vec<Row>>> {
    if span.start >= span.end {
        return Ok(None);
    }
    let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES, at: Some(at) };
    let chunk = retry(router, || router.scan(request.clone(), deadline(router))).await?;
    span.start = chunk.resume.unwrap_or_else(|| span.end.clone());
    Ok(Some(chunk.rows))
}
