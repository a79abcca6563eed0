//! The transaction that claims a batch of tasks.
//!
//! A scan from the start of the index would pass the tombstones of all tasks that have finished within the GC TTL. The
//! queue's head row therefore stores two times at which a scan can start:
//!
//! - The *low watermark* is exact: no index entry is below it. An entry that commits after a scan is due at most
//!   `COMMIT_WINDOW` before that scan, or its transaction moves the watermark back (see `scheduled`).
//! - The *hint* trails the last scan by only `HINT_LAG`, and misses the entries of slower commits.
//!
//! On a busy queue, most scans start at the hint. A *full scan* starts at the watermark. It runs if the head records
//! none within the last second, and before a queue is reported as empty. The cost of either kind depends on the recent
//! rate of tasks and not on their total.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_types::{KeySpan, RequestId, Timestamp, Wait, nanoseconds};

use super::receipt::Grant;
use super::{COMMIT_WINDOW, IndexRecord, Queue, TaskId, TaskRecord, head_key, index_time, parse_index_key};
use crate::Result;
use crate::rows::{Rows, decode};

const HINT_LAG: Duration = Duration::from_millis(50);
pub(super) const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of tasks in one transaction, which then still commits in one phase.
pub(super) const CLAIMS_MAX: usize = 256;
/// A batch ends with the task that brings its payloads to this size.
const BATCH_BYTES: u64 = 512 << 10;

/// The value of the head row. All times are in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, prost::Message)]
pub(super) struct Head {
    #[prost(fixed64, tag = "1")]
    pub(super) low_watermark: u64,
    #[prost(fixed64, tag = "2")]
    hint: u64,
    #[prost(fixed64, tag = "3")]
    last_full_scan: u64,
    /// The receipts of requests that were issued up to this time, in milliseconds, may have been deleted.
    #[prost(fixed64, tag = "4")]
    receipt_floor_ms: u64,
}

/// One request for up to `count` tasks.
#[derive(Clone, Copy)]
pub(super) struct ClaimRequest {
    pub(super) id: RequestId,
    pub(super) count: usize,
    pub(super) lease: Duration,
}

/// An entry of the index.
struct DueEntry {
    time: u64,
    id: TaskId,
    /// Whether the entry is the end of a lease.
    is_claimed: bool,
}

/// The result of one claim transaction.
pub(super) struct Batch {
    /// The claimed tasks. Each has the lease at the same position in the list of leases.
    pub(super) tasks: Vec<(TaskId, TaskRecord)>,
    /// The result of each request that has one. The others found no task.
    pub(super) grants: BTreeMap<RequestId, Result<Grant>>,
    /// The number of leases that had run out.
    pub(super) expired_leases: u64,
    /// Whether the scan stopped before it reached the present.
    pub(super) has_more: bool,
    /// The timestamp at which the index was read.
    pub(super) scanned_at: Timestamp,
}

/// Returns the lease of each task that one transaction may claim for `requests`.
fn leases_of(requests: &[&ClaimRequest]) -> Vec<Duration> {
    requests.iter().flat_map(|request| std::iter::repeat_n(request.lease, request.count)).take(CLAIMS_MAX).collect()
}

impl Queue<'_> {
    /// Claims due tasks for `requests` in their order, oldest first. The requests must have distinct ids.
    pub(super) async fn claim(
        self,
        rows: &mut Rows<'_>,
        requests: &[ClaimRequest],
        needs_full_scan: bool,
    ) -> Result<Batch> {
        let stored: Option<Head> = rows.lock(&head_key(self.name)).await?;
        if needs_full_scan {
            // Locking the head has advanced this gateway's clock past the enqueues that its range has acknowledged. If
            // the index is on another store, a task can stay invisible for as long as that store's clock is ahead.
            rows.txn.forward_to(self.coordinator.now()?, rows.deadline).await?;
        }
        let grants = self.earlier_results(rows, requests, stored).await?;
        let fresh: Vec<_> = requests.iter().filter(|request| !grants.contains_key(&request.id)).collect();
        let leases = &leases_of(&fresh);
        let scanned_at = rows.txn.read_timestamp().expect("the transaction has read the head");
        let (mut head, now) = (stored.unwrap_or_default(), index_time(scanned_at));
        let was_full_scan = needs_full_scan || now >= head.last_full_scan + nanoseconds(FULL_SCAN_INTERVAL);
        let start = if was_full_scan { head.low_watermark } else { head.hint };

        let mut batch = Batch { tasks: Vec::new(), grants, expired_leases: 0, has_more: true, scanned_at };
        if leases.is_empty() {
            return Ok(batch);
        }
        let before_claims = rows.txn.savepoint()?;
        let (mut rest, mut oldest_skipped) = (self.index_span(start.min(now), now), u64::MAX);
        let due = loop {
            let (due, has_more) = self.scan_due(&rest, scanned_at, leases.len(), rows.deadline).await?;
            let skipped = self.claim_entries(rows, &due, leases, &mut batch).await?;
            (batch.has_more, oldest_skipped) = (has_more, skipped.iter().copied().fold(oldest_skipped, u64::min));
            // If all entries were skipped, the next transaction would find the same ones.
            match due.last() {
                Some(last) if has_more && skipped.len() == due.len() => {
                    rest.start = self.index_key(last.time, last.id).next()
                }
                _ => break due,
            }
        };

        let (mut unassigned, mut served) = (&batch.tasks[..], Vec::new());
        for request in fresh {
            let (own, rest) = unassigned.split_at(request.count.min(unassigned.len()));
            if own.is_empty() {
                break;
            }
            self.write_receipt(rows, request.id, own).await?;
            batch.grants.insert(request.id, Ok(Grant::New(own.to_vec())));
            served.push(request.id);
            unassigned = rest;
        }
        // While a request waited here, another attempt of it may have reported that there is no task. Nobody would
        // receive its tasks, so leave all of them to the next transaction.
        let finished = self.found_no_task(&served, rows.deadline).await?;
        if !finished.is_empty() {
            rows.txn.rollback_to(before_claims)?;
            batch.grants.retain(|id, _| !served.contains(id));
            batch.grants.extend(finished.into_iter().map(|id| (id, Ok(Grant::New(Vec::new())))));
            return Ok(Batch { tasks: Vec::new(), expired_leases: 0, has_more: true, ..batch });
        }
        let has_expired =
            stored.is_some() && self.expire_receipts(rows, &mut head.receipt_floor_ms, scanned_at).await?;

        let reached = due.last().filter(|_| batch.has_more).map_or(now, |entry| entry.time);
        head.hint = reached.min(scanned_at.minus(HINT_LAG).wall);
        if was_full_scan {
            head.low_watermark =
                head.low_watermark.max(reached.min(oldest_skipped).min(scanned_at.minus(COMMIT_WINDOW).wall));
            head.last_full_scan = now;
        }
        // An idle queue's watermark is still stored now and then, to get past the tombstones of the last leases.
        if !due.is_empty()
            || has_expired
            || stored.is_some_and(|stored| head.low_watermark > stored.low_watermark + nanoseconds(COMMIT_WINDOW))
        {
            rows.put(head_key(self.name), &head).await?;
        }
        Ok(batch)
    }

    /// Returns the results of the requests that have a receipt, or that are too old to tell.
    async fn earlier_results(
        self,
        rows: &mut Rows<'_>,
        requests: &[ClaimRequest],
        head: Option<Head>,
    ) -> Result<BTreeMap<RequestId, Result<Grant>>> {
        let mut results = BTreeMap::new();
        let keys = requests.iter().map(|request| self.receipt_key(request.id)).collect();
        let receipts = rows.get_rows(keys).await?;
        for (&ClaimRequest { id, .. }, receipt) in requests.iter().zip(receipts) {
            if let Some(receipt) = receipt {
                results.insert(id, Ok(Grant::Earlier(receipt)));
            } else if head.is_some_and(|head| id.issued_ms() <= head.receipt_floor_ms) {
                let message = "the request id is too old to tell whether it has claimed tasks".to_owned();
                results.insert(id, Err(KvError::Ambiguous { message }.into()));
            }
        }
        Ok(results)
    }

    /// Returns up to `count` index entries of `span` as of `at`, and whether there may be more. The scan is not
    /// part of the transaction, which would otherwise conflict with every enqueue.
    async fn scan_due(
        self,
        span: &KeySpan,
        at: Timestamp,
        count: usize,
        deadline: Duration,
    ) -> Result<(Vec<DueEntry>, bool)> {
        let page = self.coordinator.scan(span, Some(at), (count, u64::MAX), deadline).await?;
        let (mut due, mut bytes) = (Vec::new(), 0);
        for row in &page.rows {
            if bytes >= BATCH_BYTES {
                return Ok((due, true));
            }
            let (IndexRecord { payload_bytes, is_claimed }, (time, id)) = (decode(row)?, parse_index_key(&row.key)?);
            bytes += payload_bytes;
            due.push(DueEntry { time, id, is_claimed });
        }
        Ok((due, page.resume.is_some()))
    }

    /// Claims the task of each entry or makes it a dead letter, and removes the entry. Skips the tasks that are locked,
    /// deleted or rescheduled, and returns the times of their entries.
    async fn claim_entries(
        self,
        rows: &mut Rows<'_>,
        due: &[DueEntry],
        leases: &[Duration],
        batch: &mut Batch,
    ) -> Result<Vec<u64>> {
        // A worker that is paused in the transaction that completes its task must not block the queue. Skipping takes
        // one request per task, so it is used only if a lease has run out.
        let wait = if due.iter().any(|entry| entry.is_claimed) { Wait::Skip } else { Wait::Block };
        let found = rows.lock_rows_with(due.iter().map(|entry| self.task_key(entry.id)).collect(), wait).await?;
        let (now, mut skipped) = (self.coordinator.now()?, Vec::new());
        for (&DueEntry { time, id, .. }, row) in due.iter().zip(found) {
            let task: Option<TaskRecord> = row.as_ref().map(decode).transpose()?;
            // A worker may have completed the task or extended its lease since the scan, which removed the entry.
            let Some(task) = task.filter(|task| task.due == time) else {
                skipped.push(time);
                continue;
            };
            rows.delete(self.index_key(time, id)).await?;
            batch.expired_leases += u64::from(task.is_claimed);
            if task.attempts >= task.attempts_max {
                self.dead_letter(rows, id, task, "the lease of the last attempt ran out").await?;
                continue;
            }
            let number = (task.claim + 1).max(now.wall / 1000);
            let task = TaskRecord { attempts: task.attempts + 1, claim: number, is_claimed: true, ..task };
            let lease = leases[batch.tasks.len()];
            batch.tasks.push((id, task.clone()));
            self.schedule(rows, id, task, now, lease).await?;
        }
        Ok(skipped)
    }
}
