//! Adds and validates the conditions of a transaction (docs/design/transactions.md, "Conditions").
//!
//! Every commit path calls [`Txn::validate`] with its commit timestamp, and no range commits above the timestamp that
//! was validated. Each check leaves that timestamp in the timestamp cache, so whatever ends the condition later, be it
//! a write or the next grant of a lock, lands above the commit. Safety thus depends on no clock and no local state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Fence, Key, KeySpan, LockOp, RefreshSpan, Seq, Timestamp, TxnHeader, Wait};
use futures::future::{BoxFuture, Either, pending, select, try_join_all};

use super::parts::{Condition, ConditionCache, LockGrant, OnRollback, Owner, Projection, Validation};
use super::read::compare::Comparison;
use super::read::refresh::refresh;
use super::{Txn, check_token};
use crate::{KvError, RetryReason, Router};

/// The owner of the fences and of the commit deadline, which apply to the whole transaction.
const TRANSACTION: Owner = Owner { name: "transaction", on_rollback: OnRollback::Keep };
/// Maximum number of holders whose locks are validated concurrently.
const CONCURRENT_HOLDERS: usize = 64;

impl Txn {
    /// Makes the commit fail with `RetryTxn` unless `condition` holds at the commit timestamp. The caller knows that it
    /// holds up to `valid_until`, so a commit at or below that sends nothing for it. A repeated call never makes the
    /// check weaker.
    pub fn rely_on(&mut self, owner: Owner, condition: Condition, valid_until: Timestamp) {
        self.conditions.add(owner, condition, valid_until);
    }

    /// Like [`Self::rely_on`], and raises the timestamp of the owner's earlier call. The caller must know that the
    /// condition has held without interruption since then.
    pub fn renew(&mut self, owner: Owner, condition: Condition, valid_until: Timestamp) {
        self.conditions.renew(owner, condition, valid_until);
    }

    /// Relies on [`Condition::RowExists`] for `keys`, which the transaction has just found present. Returns `false`,
    /// and adds nothing, if it has too many such conditions.
    ///
    /// # Panics
    /// Panics if `owner` keeps its conditions at a rollback. A key may be present only by the transaction's own write,
    /// and its condition then says nothing once that write is undone.
    #[must_use]
    pub fn rely_on_rows(&mut self, owner: Owner, keys: &[Key]) -> bool {
        assert_eq!(owner.on_rollback, OnRollback::Remove, "{} would rely on rows that were rolled back", owner.name);
        self.read_timestamp().is_some_and(|read| self.conditions.add_rows(owner, keys, read))
    }

    /// Removes all conditions of `owner`.
    pub fn remove_conditions(&mut self, owner: Owner) {
        self.conditions.remove_owner(owner);
    }

    /// Lets `cache` renew the conditions that expire from now on. A commit that has waited for a failover then needs no
    /// round trip to check them.
    pub fn set_condition_cache(&mut self, cache: Arc<dyn ConditionCache>) {
        self.conditions.set_cache(cache);
    }

    /// Makes the commit fail with `RetryTxn` instead of using a timestamp above `at`. The lowest deadline counts. Has
    /// no effect on a transaction that neither writes nor locks.
    pub fn set_commit_deadline(&mut self, at: Timestamp) {
        self.conditions.add(TRANSACTION, Condition::Deadline, at);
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

    /// Makes the commit fail with `Fenced` unless the fence holds at the commit timestamp, at any isolation level. A
    /// rollback to a savepoint keeps the fence. It takes no lock, so a paused client cannot delay the next holder.
    ///
    /// Call this before the first step. The transaction then reads above the token, and so sees everything that was
    /// committed under earlier tokens. If it neither writes nor locks, the fence is checked once, after all its reads.
    ///
    /// # Errors
    /// Returns `Fenced` for a token in the future.
    pub fn fence(&mut self, fence: Fence) -> Result<(), KvError> {
        check_token(fence.token, self.router.max_cluster_time()?).map_err(|_| KvError::Fenced(fence.clone()))?;
        self.options.causality_token = self.options.causality_token.max(Some(fence.token));
        self.timestamps.forward_write(fence.token.next());
        self.conditions.add(TRANSACTION, Condition::Fence(fence), Timestamp::ZERO);
        Ok(())
    }

    /// Returns the grant of the lock that this transaction has just taken on `key`, for another transaction's
    /// [`Condition::Lock`]. Waits until this node's clock has passed the grant, so that every later snapshot includes
    /// the commits that have relied on a conflicting lock.
    ///
    /// # Errors
    /// Fails if the clock is unavailable or the deadline passes.
    ///
    /// # Panics
    /// Panics unless the transaction has [`durable_locks`](super::TxnOptions::durable_locks) and holds a lock.
    pub async fn await_grant(&mut self, key: Key, deadline: Duration) -> Result<LockGrant, KvError> {
        assert!(self.options.durable_locks && self.record.meta().is_some(), "{key} has no replicated lock");
        let at = self.timestamps()?.write;
        self.router.wait_for(at, deadline).await?;
        Ok(LockGrant { holder: Arc::clone(self.record.heartbeat()), key, at })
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

    /// Checks that the guarded spans are unchanged at the read timestamp. Any step may move that timestamp, so call
    /// this before using a result that depends on them. Sends nothing if all guards are valid at that timestamp.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a span has changed. See [`KvError`] for the rest.
    pub async fn check_guards(&mut self, deadline: Duration) -> Result<(), KvError> {
        let Some(read) = self.read_timestamp() else { return Ok(()) };
        let checked = self.validate(Validation::Read, read, deadline).await;
        self.end_step(checked).await
    }

    /// Compares the token of each fence with the current version of its key. From that read on, a fence holds for as
    /// long as its key is unchanged.
    pub(super) async fn read_fences(&mut self, deadline: Duration) -> Result<(), KvError> {
        let fences: Vec<_> = self.conditions.fences().map(|(fence, owner, _)| (fence.clone(), owner)).collect();
        if fences.is_empty() {
            return Ok(());
        }
        let reads: Vec<_> = fences.iter().map(|(fence, _)| self.router.get(fence.key.clone(), deadline)).collect();
        let reads = try_join_all(reads).await?;
        for ((fence, owner), read) in fences.into_iter().zip(reads) {
            // After a recovery, the key may be back at a version whose successor was lost.
            if read.row.is_none_or(|row| row.timestamp != fence.token)
                || fence.token < self.router.recovered_at(&fence.key, deadline).await?
            {
                return Err(KvError::Fenced(fence));
            }
            self.conditions.renew(owner, Condition::Fence(fence), read.timestamp);
        }
        Ok(())
    }

    /// Turns a failed refresh of a fence's key into `Fenced`, unless only an uncommitted write caused it.
    pub(super) async fn explain_fence_conflict(&mut self, error: KvError, deadline: Duration) -> KvError {
        if let KvError::RetryTxn { reason: RetryReason::RefreshFailed, key: Some(key), .. } = &error
            && self.conditions.fences().any(|(fence, ..)| fence.key == *key)
            && let Err(fenced @ KvError::Fenced(_)) = self.read_fences(deadline).await
        {
            return fenced;
        }
        error
    }

    /// Checks that the conditions hold at `at`. Sends nothing for those that are known to.
    pub(super) async fn validate(
        &mut self,
        validation: Validation,
        at: Timestamp,
        deadline: Duration,
    ) -> Result<(), KvError> {
        if self.conditions.expired(validation, at).next().is_none() {
            return Ok(());
        }
        self.validate_expired(validation, at, deadline).await
    }

    fn validate_expired(
        &mut self,
        validation: Validation,
        at: Timestamp,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            let (mut spans, mut rows, mut locks) = (Vec::new(), Vec::new(), Vec::new());
            for (condition, until) in self.conditions.expired(validation, at) {
                let point = |key: &Key| RefreshSpan::new(KeySpan::point(key.clone()), until);
                match condition {
                    Condition::Guard(span) | Condition::NotRevoked(span) => {
                        spans.push(RefreshSpan::new(span.clone(), until));
                    }
                    Condition::Fence(fence) => spans.push(point(&fence.key)),
                    Condition::RowExists(key) => rows.push(point(key)),
                    Condition::Lock(grant) => locks.push(grant.clone()),
                    Condition::Deadline => {
                        let message = format!("its commit timestamp {at} is above its commit deadline {until}");
                        return Err(KvError::RetryTxn { reason: RetryReason::Pushed, message, key: None, other: None });
                    }
                }
            }
            self.check_spans(spans, validation, at, deadline).await?;
            self.check_rows(rows, at, deadline).await?;
            self.check_grants(&locks, at, deadline).await?;
            self.conditions.confirm(validation, at);
            Ok(())
        })
    }

    /// Checks that `spans` are unchanged up to `at`, with the cache if that responds first.
    async fn check_spans(
        &mut self,
        spans: Vec<RefreshSpan>,
        validation: Validation,
        at: Timestamp,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let Some(first) = spans.first() else { return Ok(()) };
        let (header, cache) = (self.header(&first.span.start, Seq::default(), Wait::Error)?, self.conditions.cache());
        let cached = match &cache {
            Some(cache) => cache.valid_at(at),
            None => Box::pin(pending()),
        };
        // `select` polls the cache first, so no request is sent if that is valid already.
        let refreshed = match select(cached, refresh(&self.router, &header, spans, at, deadline)).await {
            Either::Left((known, refreshed)) => {
                known.into_iter().for_each(|(owner, condition, until)| self.conditions.renew(owner, condition, until));
                let is_span = |it: &Condition| !matches!(it, Condition::RowExists(_) | Condition::Lock(_));
                let is_needed = self.conditions.expired(validation, at).any(|(condition, _)| is_span(condition));
                if is_needed { refreshed.await } else { Ok(()) }
            }
            Either::Right((refreshed, _)) => refreshed,
        };
        let is_revocation = |key: &Key| {
            let mut expired = self.conditions.expired(validation, at);
            expired.any(|(condition, _)| matches!(condition, Condition::NotRevoked(span) if span.contains(key)))
        };
        match refreshed.map_err(KvError::from) {
            Err(KvError::RetryTxn { key: Some(key), .. }) if is_revocation(&key) => Err(lock_lost(key)),
            refreshed => refreshed,
        }
    }

    /// Checks that the single keys in `rest` are present at `to` if they were at their own timestamps.
    async fn check_rows(
        &mut self,
        mut rest: Vec<RefreshSpan>,
        to: Timestamp,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let existence = Projection { description: Bytes::new(), is_same: |_, _, _| true };
        while let Some(first) = rest.first() {
            // With this wait policy, the refresh pushes the owner of an intent instead of failing.
            let mut header = self.header(&first.span.start, Seq::default(), Wait::Block)?;
            let key = match refresh(&self.router, &header, rest.clone(), to, deadline).await.map_err(KvError::from) {
                Ok(()) => break,
                Err(KvError::RetryTxn { reason: RetryReason::RefreshFailed, key: Some(key), .. }) => key,
                Err(error) => return Err(error),
            };
            // One comparison covers all rows that were read at the same timestamp as the changed one.
            header.read = rest.iter().find(|read| read.span.start == key).unwrap_or(first).from;
            let mut spans: Vec<_> = rest.extract_if(.., |it| it.from == header.read).map(|it| it.span).collect();
            spans.dedup();
            let check = Comparison { router: &self.router, header: &header, held: &self.held, to, deadline };
            check.compare(&spans, &existence).await?;
        }
        Ok(())
    }

    /// Checks that the holders of the sorted `grants` still have those locks, and keeps later grants above `at`.
    async fn check_grants(&mut self, grants: &[LockGrant], at: Timestamp, deadline: Duration) -> Result<(), KvError> {
        let Some(first) = grants.first() else { return Ok(()) };
        // A SERIALIZABLE commit can lie below its own grant. An earlier holder that takes its lost lock again must
        // still get it above its first grant, or it would not notice the loss.
        let at = at.max(self.router.shared.clock.now()?);
        let own = self.header(&first.key, Seq::default(), Wait::Error)?;
        let header = TxnHeader { read: at, write: at, limit: at, ignored: Vec::new(), historical: false, ..own };
        let by_holder: Vec<_> = grants.chunk_by(|a, b| Arc::ptr_eq(&a.holder, &b.holder)).collect();
        for holders in by_holder.chunks(CONCURRENT_HOLDERS) {
            let mut checks = Vec::new();
            for grants in holders {
                checks.push(check_holder(&self.router, &header, grants, deadline));
            }
            try_join_all(checks).await?;
        }
        Ok(())
    }
}

/// Validates the sorted `grants` of one holder at the timestamp of `header`.
async fn check_holder(
    router: &Router,
    header: &TxnHeader,
    grants: &[LockGrant],
    deadline: Duration,
) -> Result<(), KvError> {
    let header = TxnHeader { meta: grants[0].meta().clone(), ..header.clone() };
    // Of two grants of one key, the earlier one stays.
    let held: BTreeMap<Key, Timestamp> = grants.iter().rev().map(|grant| (grant.key.clone(), grant.at)).collect();
    let keys: Vec<Key> = held.keys().cloned().collect();
    match router.send_lock_ops(&header, &keys, &held, LockOp::Validate { at: header.write }, deadline).await {
        Err(KvError::RetryTxn { reason: RetryReason::LocksLost, .. } | KvError::TxnAborted { .. }) => {
            grants[0].holder.mark_aborted();
            Err(lock_lost(grants[0].key.clone()))
        }
        validated => validated,
    }
}

fn lock_lost(key: Key) -> KvError {
    let message = format!("it has lost the lock {key}, on which its commit relies");
    KvError::RetryTxn { reason: RetryReason::LocksLost, message, key: Some(key), other: None }
}
