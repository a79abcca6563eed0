//! Receipts, with which the retry of a claim gets the tasks of its earlier attempt.
//!
//! One transaction claims for many requests, so its dedup record cannot stand for any of them. It writes a receipt row
//! for each request instead, and treats those rows as a range treats dedup records: later claims delete the old ones,
//! and raise a floor in the queue's head, below which request ids are rejected. The lock on the head orders this.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::KvError;
use flotilla_types::{Key, KeySpan, RequestId, Row, Timestamp};
use futures::future::join_all;

use super::{Claim, ClaimedTask, Queue, TaskId, TaskRecord};
use crate::name::key_suffix;
use crate::rows::{Rows, decode, result_unknown};
use crate::{CoordinationError, Result};

/// A request may be retried for a minute, and its last attempt may wait for another.
const RECEIPT_AGE_MAX: Duration = Duration::from_secs(180);
/// The floor is raised in steps of at least this many milliseconds.
const FLOOR_STEP_MS: u64 = 1000;
/// Maximum number of receipts that one transaction deletes. It exceeds what one writes, so deletion keeps up.
const DELETED_MAX: usize = 512;
/// How far the issue time of a request id may be ahead of the gateway's clock, in addition to the clock offset.
const ISSUE_TIME_SLACK: Duration = Duration::from_secs(2);

#[derive(prost::Message)]
struct ReceiptRecord {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    tasks: Vec<Bytes>,
    /// The number of the claim of each task.
    #[prost(uint64, repeated, tag = "2")]
    numbers: Vec<u64>,
}

/// The tasks that belong to one request.
#[derive(Clone)]
pub(super) enum Grant {
    /// The transaction has claimed these tasks.
    New(Vec<(TaskId, TaskRecord)>),
    /// An earlier attempt of the request has written this receipt.
    Earlier(Row),
}

impl Queue<'_> {
    pub(super) fn receipt_key(self, request: RequestId) -> Key {
        self.name.key("queue", &[b"claim/", &request.0])
    }

    /// Rejects a request id from the future, whose receipt would not expire.
    pub(super) fn check_issue_time(self, request: RequestId) -> Result<()> {
        let timestamp = Timestamp::from_wall(request.issued_ms().saturating_mul(1_000_000));
        let limit = self.coordinator.now()?.plus(self.coordinator.router.clock().max_offset() + ISSUE_TIME_SLACK);
        if timestamp <= limit { Ok(()) } else { Err(KvError::FutureTimestamp { timestamp }.into()) }
    }

    pub(super) async fn write_receipt(
        self,
        rows: &mut Rows<'_>,
        request: RequestId,
        claimed: &[(TaskId, TaskRecord)],
    ) -> Result<()> {
        let (tasks, numbers) = claimed.iter().map(|(id, task)| (Bytes::copy_from_slice(&id.0), task.claim)).unzip();
        rows.put(self.receipt_key(request), &ReceiptRecord { tasks, numbers }).await
    }

    /// Leaves a dedup record for a request that has found no task, so that a delayed duplicate claims none either. A
    /// receipt would stay forever if the queue is never used again.
    ///
    /// It also writes an MVCC tombstone in place of the receipt. A concurrent claim for the same request has read that
    /// key, so it either commits first or restarts and finds the record (see [`Self::found_no_task`]).
    pub(super) async fn record_empty_result(self, request: RequestId, deadline: Duration) -> Result<()> {
        let key = &self.receipt_key(request);
        let recorded = self.coordinator.apply_once(request, key, deadline, |mut txn| async move {
            let rows = &mut Rows::new(&mut txn, deadline);
            if rows.lock_row(key).await?.is_none() {
                rows.delete(key.clone()).await?;
            }
            Ok((txn, ()))
        });
        match recorded.await {
            // After a long wait, the id may be too old for a record. A duplicate is then rejected for the same reason.
            Ok(_) | Err(CoordinationError::Kv(KvError::Ambiguous { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns those of `requests` for which another attempt has recorded an empty result. The caller's transaction
    /// must have read their receipts first, so that it conflicts with an attempt that records one later.
    pub(super) async fn found_no_task(self, requests: &[RequestId], deadline: Duration) -> Result<Vec<RequestId>> {
        let (router, mut lookups) = (&self.coordinator.router, Vec::new());
        for &id in requests {
            lookups.push(async move { router.committed_at(id, &self.receipt_key(id), deadline).await });
        }
        let mut found = Vec::new();
        for (&id, recorded) in requests.iter().zip(join_all(lookups).await) {
            match recorded {
                Ok(Some(_)) => found.push(id),
                // The id has become too old during its wait. A record from that time would still exist.
                Ok(None) | Err(KvError::Ambiguous { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(found)
    }

    /// Deletes some of the receipts that are too old at `now`, and raises `floor_ms` to the newest issue time among
    /// them. Returns whether there were any.
    pub(super) async fn expire_receipts(self, rows: &mut Rows<'_>, floor_ms: &mut u64, now: Timestamp) -> Result<bool> {
        let cutoff_ms = now.minus(RECEIPT_AGE_MAX).wall / 1_000_000;
        if cutoff_ms < *floor_ms + FLOOR_STEP_MS {
            return Ok(false);
        }
        let first_issued_at = |ms| self.receipt_key(RequestId::new(ms, 0, 0));
        let span = KeySpan { start: first_issued_at(*floor_ms), end: first_issued_at(cutoff_ms) };
        let page = self.coordinator.scan(&span, Some(now), (DELETED_MAX, u64::MAX), rows.deadline).await?;
        *floor_ms = match page.rows.last().filter(|_| page.resume.is_some()) {
            Some(last) => RequestId(key_suffix(&last.key)?).issued_ms(),
            None => cutoff_ms,
        };
        for row in &page.rows {
            rows.delete(row.key.clone()).await?;
        }
        Ok(!page.rows.is_empty())
    }

    /// Returns the tasks of a grant as of `at`, without those whose claims had ended by then.
    pub(super) async fn granted_tasks(
        self,
        grant: Grant,
        at: Timestamp,
        deadline: Duration,
    ) -> Result<Vec<ClaimedTask>> {
        let unreadable = |error: CoordinationError| result_unknown(at, error);
        let mut tasks = match grant {
            Grant::New(tasks) => tasks,
            Grant::Earlier(receipt) => self.still_claimed(decode(&receipt)?, at, deadline).await.map_err(unreadable)?,
        };
        self.load_payloads(&mut tasks, at, deadline).await.map_err(unreadable)?;
        // Such a task is never delivered, and so becomes a dead letter.
        tasks.retain(|(_, task)| !task.has_lost_payload());
        let claimed = |(id, task): (TaskId, TaskRecord)| ClaimedTask {
            claim: Claim { task: id, number: task.claim },
            payload: task.payload,
            attempt: task.attempts,
        };
        Ok(tasks.into_iter().map(claimed).collect())
    }

    async fn still_claimed(
        self,
        receipt: ReceiptRecord,
        at: Timestamp,
        deadline: Duration,
    ) -> Result<Vec<(TaskId, TaskRecord)>> {
        let ids = receipt.tasks.iter().map(|id| TaskId::from_bytes(id)).collect::<Result<Vec<_>>>()?;
        let keys = ids.iter().map(|id| self.task_key(*id)).collect();
        let (found, mut tasks) = (self.coordinator.rows_at(keys, at, deadline).await?, Vec::new());
        for ((id, number), row) in ids.into_iter().zip(receipt.numbers).zip(found) {
            let task: Option<TaskRecord> = row.as_ref().map(decode).transpose()?;
            tasks.extend(task.filter(|task| task.is_claimed && task.claim == number).map(|task| (id, task)));
        }
        Ok(tasks)
    }
}
