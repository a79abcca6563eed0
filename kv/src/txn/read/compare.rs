//! Validates reads through a [`Projection`] by value, after a refresh has found a newer version in them
//! (docs/design/transactions.md, "Reads of some columns").
//!
//! The rows are read again at the new timestamp and at the old one, one chunk at a time, so the transaction keeps no
//! values. The read at the new timestamp does what a refresh would: it pushes the owners of intents above that
//! timestamp, and its entry in the timestamp cache forces later writes above it. The read at the old timestamp comes
//! second, and so can confirm that both were served under the lease that granted the transaction's unreplicated locks.

use std::iter::zip;
use std::time::Duration;

use flotilla_types::{
    Command, Key, KeySpan, RangeDescriptor, RefreshSpan, Reply, Row, ScanResult, Timestamp, TxnHeader, TxnOp,
    TxnOpResult,
};
use futures::future::BoxFuture;

use super::refresh::{refresh, refresh_failed};
use crate::router::send::{Action, Failed, Target};
use crate::txn::parts::{HeldLocks, Projection};
use crate::txn::write::parallel::GROUP_MAX;
use crate::{KvError, RetryReason, Router};

/// Maximum size of the rows in one response, in bytes, unless a single row is larger. Two are held at a time.
const CHUNK_BYTES: u64 = 256 << 10;

/// A check that reads at the read timestamp of `header` are still valid at `to`.
pub(crate) struct Comparison<'a> {
    pub(crate) router: &'a Router,
    /// Must have the sequence number zero, which hides the transaction's own writes.
    pub(crate) header: &'a TxnHeader,
    pub(crate) held: &'a HeldLocks,
    pub(crate) to: Timestamp,
    pub(crate) deadline: Duration,
}

impl Comparison<'_> {
    /// Refreshes `spans`. If that fails, returns the conflicting key and the error for it.
    pub(crate) async fn find_version(&self, spans: Vec<KeySpan>) -> Result<Option<(Key, KvError)>, Failed> {
        let mut reads = Vec::with_capacity(spans.len());
        for span in spans {
            let has_unreplicated_locks = self.held.has_unreplicated(&span);
            reads.push(RefreshSpan { has_unreplicated_locks, ..RefreshSpan::new(span, self.header.read) });
        }
        match refresh(self.router, self.header, reads, self.to, self.deadline).await {
            Err(Failed::Kv(KvError::RetryTxn {
                reason: RetryReason::RefreshFailed, key: Some(key), other, ..
            })) => Ok(Some((key.clone(), refresh_failed(key, other)))),
            refreshed => refreshed.map(|()| None),
        }
    }

    /// Checks that `spans`, which are sorted and disjoint, have the same keys and projected values at both timestamps.
    pub(crate) fn compare<'a>(
        &'a self,
        spans: &'a [KeySpan],
        projection: &'a Projection,
    ) -> BoxFuture<'a, Result<(), Failed>> {
        Box::pin(async move {
            let keys: Vec<Key> = spans.iter().filter(|span| span.is_point()).map(|span| span.start.clone()).collect();
            let mut rest = &keys[..];
            while let Some(last) = rest.last() {
                let span = KeySpan { start: rest[0].clone(), end: last.next() };
                let end = self.compare_chunk(span, Some(rest), projection).await?;
                rest = &rest[rest.partition_point(|key| *key < end)..];
            }
            let scans: Vec<KeySpan> = spans.iter().filter(|span| !span.is_point()).cloned().collect();
            // One refresh for all of them saves a request for each, if only the single keys have changed.
            if scans.len() > 1 && self.find_version(scans.clone()).await?.is_none() {
                return Ok(());
            }
            for span in scans {
                self.compare_span(span, projection).await?;
            }
            Ok(())
        })
    }

    /// Compares the chunks of `rest` that start at a changed key, and refreshes the parts in between.
    async fn compare_span(&self, mut rest: KeySpan, projection: &Projection) -> Result<(), Failed> {
        while rest.start < rest.end {
            // A failed refresh has verified nothing, not even the keys before the one that it reports.
            let mut unchanged = rest.clone();
            while let Some((key, _)) = self.find_version(vec![unchanged.clone()]).await? {
                unchanged.end = key;
            }
            rest.start = unchanged.end;
            if rest.start < rest.end {
                rest.start = self.compare_chunk(rest.clone(), None, projection).await?;
            }
        }
        Ok(())
    }

    /// Compares the first rows of `span`, or only those of `keys`, whose first one must be its start. Returns the key
    /// at which to continue.
    async fn compare_chunk(
        &self,
        mut span: KeySpan,
        keys: Option<&[Key]>,
        projection: &Projection,
    ) -> Result<Key, Failed> {
        let at = |read, has_unreplicated_locks| TxnHeader {
            read,
            write: read,
            limit: read,
            can_forward: false,
            has_unreplicated_locks,
            ..self.header.clone()
        };
        let mut new = self.read(&at(self.to, false), &mut span, keys).await?;
        let old = self.read(&at(self.header.read, self.held.has_unreplicated(&span)), &mut span, keys).await?;
        new.retain(|row| row.key < span.end);
        match first_difference(&old, &new, projection) {
            Some(key) => Err(refresh_failed(key.detached(), None).into()),
            None => Ok(span.end),
        }
    }

    /// Reads the first rows of `span` with one request, and shortens `span` to the part that the result covers.
    async fn read(&self, header: &TxnHeader, span: &mut KeySpan, keys: Option<&[Key]>) -> Result<Vec<Row>, Failed> {
        let (target, mut end) = (Target::Key(span.start.clone()), span.end.clone());
        let build = |owner: &RangeDescriptor| {
            let Some(part) = owner.span.intersection(span).filter(|part| part.start == span.start) else {
                let message = "the range was split".to_owned();
                return Action::Reject(KvError::Unavailable { range: Some(owner.range), message });
            };
            end = part.end.clone();
            let op = match keys {
                Some(keys) => {
                    let count = keys.partition_point(|key| *key < end).min(GROUP_MAX);
                    end = keys[count - 1].next();
                    TxnOp::GetMany { keys: keys[..count].to_vec(), lock: None, bytes_max: CHUNK_BYTES }
                }
                None => TxnOp::Scan { span: part, reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES },
            };
            Action::Send(Command::Txn { header: Box::new(header.clone()), op })
        };
        let (reply, _) = self.router.send(&target, self.deadline, build).await?;
        let Reply::Txn { result: TxnOpResult::Rows(ScanResult { rows, resume, .. }), .. } = reply.reply else {
            let message = "unexpected reply type for a read".to_owned();
            return Err(KvError::Unavailable { range: None, message }.into());
        };
        span.end = resume.filter(|resume| *resume < end).map_or(end, |resume| resume.detached());
        Ok(rows)
    }
}

/// Returns the first key that only one of two sorted lists has, or whose projected values differ.
fn first_difference<'a>(old: &'a [Row], new: &'a [Row], projection: &Projection) -> Option<&'a Key> {
    let is_same = |old: &Row, new: &Row| {
        old.key == new.key
            && (old.timestamp == new.timestamp || (projection.is_same)(&projection.description, &old.value, &new.value))
    };
    match zip(old, new).find(|(old, new)| !is_same(old, new)) {
        Some((old, new)) => Some(std::cmp::min(&old.key, &new.key)),
        None => old.get(new.len()).or(new.get(old.len())).map(|row| &row.key),
    }
}
