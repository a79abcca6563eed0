//! Guards and the commit deadline: conditions on the timestamps that a transaction may use.
//!
//! A *guard* stands for a read that the caller made elsewhere, such as from a cache of table descriptors. The caller
//! knows that the span is unchanged up to some timestamp. As long as the transaction stays at or below it, the guard
//! costs nothing. To go above it, the coordinator refreshes the span, at every isolation level.
//!
//! A *row guard* lets a transaction below SERIALIZABLE rely on a part of a row that it has read, without a lock. Only
//! the commit checks it, in the way that SERIALIZABLE validates a read through a [`Projection`].
//!
//! The *commit deadline* is a timestamp above which the transaction must not commit at all.
//!
//! All three restrict the timestamp at which writes take effect, so a commit checks them only if the transaction has a
//! record. Without one, it has neither written nor locked a key, and has already returned all its results. The caller
//! validates those with [`Txn::check_guards`] before it uses them. Another check at the commit could only cost a round
//! trip, or fail a READ COMMITTED transaction whose results were all valid.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use flotilla_types::{Fence, Key, KeySpan, RefreshSpan, Seq, Timestamp, Wait};
use futures::future::{BoxFuture, Either, pending, select};

use super::Txn;
use super::parts::Projection;
use super::read::compare::Comparison;
use super::read::refresh::refresh;
use crate::{KvError, RetryReason};

/// Maximum total size of a transaction's row guards, in bytes.
const ROW_GUARD_BYTES_MAX: usize = 256 << 10;
/// The memory of a row guard apart from its key, in bytes.
const ROW_GUARD_BYTES: usize = 128;

/// The cache that a transaction's guards stand for. It may learn that they are still valid while the transaction waits.
pub trait GuardCache: Send + Sync {
    /// Waits until the cache is valid at the timestamp `at`, which may be never. Returns the guarded spans that it then
    /// knows to be unchanged, each with the `valid_until` that [`Txn::guard`] would take.
    fn unchanged_at(&self, at: Timestamp) -> BoxFuture<'_, Vec<(KeySpan, Timestamp)>>;
}

impl fmt::Debug for dyn GuardCache {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("GuardCache")
    }
}

#[derive(Debug, Default)]
pub(super) struct Guards {
    /// The timestamp up to which each span is known to be unchanged.
    spans: BTreeMap<KeySpan, Timestamp>,
    cache: Option<Box<dyn GuardCache>>,
    /// The guarded rows, with the timestamp up to which each is known to be the same in the projection.
    rows: BTreeMap<Projection, BTreeMap<Key, Timestamp>>,
    row_bytes: usize,
    commit_deadline: Option<Timestamp>,
    pub(super) fences: BTreeSet<Fence>,
}

impl Guards {
    pub(super) fn has_fences(&self) -> bool {
        !self.fences.is_empty()
    }

    /// Returns the highest timestamp at which the transaction can commit without another check, if there is a limit.
    pub(super) fn commit_max(&self) -> Option<Timestamp> {
        let rows = self.rows.values().flat_map(BTreeMap::values);
        self.spans.values().chain(rows).copied().chain(self.commit_deadline).min()
    }
}

impl Txn {
    /// Makes the transaction depend on the contents of `span`, which the caller knows to be unchanged up to
    /// `valid_until`. A commit above that timestamp fails with `RetryTxn` if another transaction has written to the
    /// span since. Guarding the same span again can only raise its timestamp.
    ///
    /// A transaction that neither writes nor locks commits without this check. Use [`Self::check_guards`] for reads.
    pub fn guard(&mut self, span: KeySpan, valid_until: Timestamp) {
        let known = self.guards.spans.entry(span).or_default();
        *known = valid_until.max(*known);
    }

    /// Lets `cache` renew the guards that expire from now on. A commit that has waited for a failover then needs no
    /// round trip to check them.
    pub fn set_guard_cache(&mut self, cache: Box<dyn GuardCache>) {
        self.guards.cache = Some(cache);
    }

    /// Makes the commit fail with `RetryTxn` unless, apart from this transaction's writes, each of `keys` is then the
    /// same in `projection` as at the current read timestamp. Returns `false`, and guards nothing, if the transaction
    /// has too many such guards. A rollback to a savepoint keeps them.
    #[must_use]
    pub fn guard_rows(&mut self, keys: &[Key], projection: Projection) -> bool {
        let Some(read) = self.read_timestamp() else { return false };
        let rows = self.guards.rows.entry(projection).or_default();
        let new = keys.iter().filter(|key| !rows.contains_key(*key));
        let bytes = self.guards.row_bytes + new.map(|key| key.as_bytes().len() + ROW_GUARD_BYTES).sum::<usize>();
        if bytes > ROW_GUARD_BYTES_MAX {
            return false;
        }
        self.guards.row_bytes = bytes;
        for key in keys {
            rows.entry(key.detached()).or_insert(read);
        }
        true
    }

    /// Removes the guard on exactly `span`, if there is one. A rollback to a savepoint keeps the guards, as it keeps
    /// the reads: only the caller knows whether anything still depends on them.
    pub fn remove_guard(&mut self, span: &KeySpan) {
        self.guards.spans.remove(span);
    }

    /// Returns a key in `span` on which another transaction has an intent at or below the read timestamp. A read may
    /// pass such an intent by pushing its owner, but a guard on the span fails for as long as the intent exists.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn find_intent(&mut self, span: KeySpan, deadline: Duration) -> Result<Option<Key>, KvError> {
        self.check_usable(false)?;
        let header = self.header(&span.start, Seq::default(), Wait::Error)?;
        // No version lies in an empty interval, so only an intent can fail this refresh.
        let spans = vec![RefreshSpan::new(span, header.read)];
        match refresh(&self.router, &header, spans, header.read, deadline).await.map_err(KvError::from) {
            Err(KvError::RetryTxn { reason: RetryReason::RefreshFailed, key, .. }) => Ok(key),
            refreshed => refreshed.map(|()| None),
        }
    }

    /// Makes the commit fail with `RetryTxn` instead of using a timestamp above `at`. Replaces an earlier deadline.
    /// Has no effect on a transaction that neither writes nor locks.
    pub fn set_commit_deadline(&mut self, at: Timestamp) {
        self.guards.commit_deadline = Some(at);
    }

    /// Keeps the commit timestamp at or above `at`, which must not be ahead of this node's clock. Unlike
    /// [`Self::forward_to`], this does not move the read timestamp. Whatever does so later moves it at least to `at`,
    /// and so never into the middle of a load that has committed by then.
    ///
    /// # Errors
    /// Fails if the clock is unavailable.
    pub fn commit_at_or_above(&mut self, at: Timestamp) -> Result<(), KvError> {
        self.timestamps()?;
        self.timestamps.commit_at_or_above(at);
        Ok(())
    }

    /// Sets the commit deadline to `at`, unless it is already lower.
    pub fn lower_commit_deadline(&mut self, at: Timestamp) {
        self.guards.commit_deadline = Some(self.guards.commit_deadline.map_or(at, |current| current.min(at)));
    }

    /// Checks that the guarded spans are unchanged at the read timestamp. Any step may move that timestamp, so call
    /// this before using a result that depends on them. Sends nothing if all guards are valid at that timestamp.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a span has changed. See [`KvError`] for the rest.
    pub async fn check_guards(&mut self, deadline: Duration) -> Result<(), KvError> {
        let Some(read) = self.read_timestamp() else { return Ok(()) };
        let checked = self.refresh_guards(read, deadline).await;
        self.end_step(checked).await
    }

    /// Checks that the guards and the commit deadline allow a commit at `at`.
    pub(super) async fn allow_commit_at(&mut self, at: Timestamp, deadline: Duration) -> Result<(), KvError> {
        if let Some(latest) = self.guards.commit_deadline.filter(|latest| at > *latest) {
            let message = format!("its commit timestamp {at} is above its commit deadline {latest}");
            return Err(KvError::RetryTxn { reason: RetryReason::Pushed, message, key: None, other: None });
        }
        self.refresh_guards(at, deadline).await?;
        if self.guards.rows.is_empty() { Ok(()) } else { self.refresh_row_guards(at, deadline).await }
    }

    fn refresh_row_guards(&mut self, to: Timestamp, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            for (projection, rows) in self.guards.rows.clone() {
                let expired = rows.into_iter().filter(|(_, until)| *until < to);
                let mut rest: Vec<_> =
                    expired.map(|(key, until)| RefreshSpan::new(KeySpan::point(key), until)).collect();
                while let Some(first) = rest.first() {
                    // With this wait policy, the refresh pushes the owner of an intent instead of failing.
                    let mut header = self.header(&first.span.start, Seq::default(), Wait::Block)?;
                    let refreshed = refresh(&self.router, &header, rest.clone(), to, deadline).await;
                    let key = match refreshed.map_err(KvError::from) {
                        Ok(()) => break,
                        Err(KvError::RetryTxn { reason: RetryReason::RefreshFailed, key: Some(key), .. }) => key,
                        Err(error) => return Err(error),
                    };
                    // One comparison covers all rows that were read at the same timestamp as the changed one.
                    header.read = rest.iter().find(|read| read.span.start == key).unwrap_or(first).from;
                    let spans: Vec<_> = rest.extract_if(.., |it| it.from == header.read).map(|it| it.span).collect();
                    let check = Comparison { router: &self.router, header: &header, held: &self.held, to, deadline };
                    check.compare(&spans, &projection).await?;
                }
            }
            self.guards.rows.values_mut().flat_map(BTreeMap::values_mut).for_each(|until| *until = to.max(*until));
            Ok(())
        })
    }

    fn refresh_guards(&mut self, to: Timestamp, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            let expired = self.guards.spans.iter().filter(|(_, until)| **until < to);
            let expired: Vec<_> = expired.map(|(span, until)| RefreshSpan::new(span.clone(), *until)).collect();
            let Some(first) = expired.first() else { return Ok(()) };
            let header = self.header(&first.span.start, Seq::default(), Wait::Error)?;
            let Guards { spans, cache, .. } = &mut self.guards;
            let cached = match cache {
                Some(cache) => cache.unchanged_at(to),
                None => Box::pin(pending()),
            };
            // `select` polls the cache first, so no request is sent if that is valid already.
            match select(cached, refresh(&self.router, &header, expired, to, deadline)).await {
                Either::Left((unchanged, refreshed)) => {
                    for (span, valid_until) in unchanged {
                        spans.entry(span).and_modify(|until| *until = valid_until.max(*until));
                    }
                    if spans.values().any(|until| *until < to) {
                        refreshed.await?;
                    }
                }
                Either::Right((refreshed, _)) => refreshed?,
            }
            spans.values_mut().for_each(|until| *until = to.max(*until));
            Ok(())
        })
    }
}
