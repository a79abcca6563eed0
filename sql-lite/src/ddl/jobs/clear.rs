//! The job that clears discarded storage, with one Raft entry for each range (docs/design/sql.md, "Bulk operations").
//!
//! Storage is *discarded* by a record in the catalog's span. Its rows stay as they are, for reads of the past, until
//! the GC threshold of each range has passed the record's timestamp. A load cannot write to the storage after that
//! either, because each of its batches names an earlier timestamp. One job serves all records, and ends with the last.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_kv::{KvError, Router, ScanRequest};
use flotilla_sql_exec::catalog::placement::record_id;
use flotilla_sql_exec::catalog::{Catalog, keys};
use flotilla_sql_types::codec::{relation_span, storage_span};
use flotilla_sql_types::schema::{Oid, StorageId};
use flotilla_system::jobs::{JobContext, JobKind, JobState, JobUpdate, NewJob, counted};
use flotilla_system::policies::derived;
use flotilla_system::{SystemError, policies, records};
use flotilla_types::{Key, KeySpan, Purpose, Row, Timestamp, Write};
use futures::future::{BoxFuture, try_join_all};
use serde::{Deserialize, Serialize};

use super::{deadline, is_used, unavailable};

pub(super) const KIND: &str = "sql_clear_storage";
/// Maximum number of ranges that are cleared at a time.
const CONCURRENT_RANGES: usize = 16;
/// Bounds of the time between two attempts to clear a storage. The upper one lets a shortened `gc.ttl` take effect.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Maximum time until the job notices a new record.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Record {
    relation: Oid,
    storage: StorageId,
    /// A timestamp at or above that of the schema change that left the storage unused.
    unused_since: Timestamp,
}

/// Marks unused storage for clearing, and makes sure that the job exists.
pub(crate) async fn discard(
    catalog: &Catalog,
    context: &JobContext,
    (relation, storage): (Oid, StorageId),
) -> Result<(), SystemError> {
    let router = context.router().for_purpose(Purpose::FreeSpace);
    let unused_since = catalog.present(deadline(&router)).await.map_err(unavailable)?;
    let (key, record) = (&keys::discarded(relation, storage), &Record { relation, storage, unused_since });
    records::transact(&router, deadline(&router), |txn| async move { txn.put(key, record).await }).await?;
    // A job ends only in a transaction that finds no record, so one that is still unfinished will see this one.
    let (jobs, job) = (context.jobs(), &NewJob::new(KIND, "clear the data of dropped and replaced indexes", &())?);
    let ensure_job = |txn: records::Transaction| async move {
        let unfinished = jobs.unfinished_in(&txn).await?;
        if !unfinished.iter().any(|other| other.kind == KIND && other.state != JobState::Cancelling) {
            jobs.create_in(&txn, job.clone()).await?;
        }
        Ok(())
    };
    records::transact(context.router(), deadline(&router), ensure_job).await
}

/// Removes the policies of those of the dropped `tables` that have no discarded storage. Until then, the policy
/// determines where the data is, and for how long it is kept.
pub(super) async fn remove_policies(context: &JobContext, tables: &[Oid]) -> Result<(), SystemError> {
    if tables.is_empty() {
        return Ok(());
    }
    let router = context.router();
    let (policies, mut unused) = (policies::read(router, deadline(router)).await?, Vec::new());
    for table in tables {
        let (span, record) = (relation_span(*table), record_id(*table, None));
        let is_set = policies.spans().iter().any(|policy| policy.span == span);
        let is_derived = !derived::of_owner(router, record, deadline(router)).await?.is_empty();
        if (is_set || is_derived) && list(router, Some(*table)).await?.is_empty() {
            unused.extend(is_derived.then_some(record));
            if is_set {
                policies::remove(router, context.events(), &span, deadline(router)).await?;
            }
        }
    }
    remove_derived(router, &unused).await
}

/// Removes records of derived policies.
pub(super) async fn remove_derived(router: &Router, records: &[u64]) -> Result<(), SystemError> {
    let removals: Vec<_> = records.iter().map(|record| (*record, Vec::new())).collect();
    if removals.is_empty() { Ok(()) } else { derived::set(router, &removals, deadline(router)).await }
}

/// Returns the records of one relation, or all.
pub(crate) async fn list(router: &Router, relation: Option<Oid>) -> Result<Vec<Row>, KvError> {
    let (mut span, mut rows) = (keys::all_discarded(relation), Vec::new());
    while span.start < span.end {
        let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
        let chunk = router.scan(request, deadline(router)).await?;
        rows.extend(chunk.rows);
        span.start = chunk.resume.unwrap_or_else(|| span.end.clone());
    }
    Ok(rows)
}

pub(super) struct ClearStorage(pub(super) Catalog);

impl JobKind for ClearStorage {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(run(&self.0, context))
    }

    /// Cancelling the job leaves the records to the next one.
    fn clean_up<'a>(&'a self, _: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// The state of the clearing of one storage.
struct Clearing {
    /// The spans that are left. There is one until the first range is due, so that only that one is asked.
    spans: Vec<KeySpan>,
    is_divided: bool,
    /// The time of the next attempt, on the monotonic clock.
    retry_at: Duration,
    /// The delay for a range that is due but not cleared. It doubles, because a protection may last for long.
    delay: Duration,
}

async fn run(catalog: &Catalog, context: &JobContext) -> Result<(), SystemError> {
    let (router, clock) = (&context.router().for_purpose(Purpose::FreeSpace), context.router().clock());
    let (mut waiting, mut cleared, mut reported) = (BTreeMap::<Key, Clearing>::new(), 0_u64, None);
    loop {
        let mut earlier = std::mem::take(&mut waiting);
        for row in list(router, None).await? {
            let record: Record = keys::decode(&row.value).map_err(unavailable)?;
            let mut clearing = earlier.remove(&row.key).unwrap_or_else(|| Clearing {
                spans: vec![storage_span(record.relation, record.storage)],
                is_divided: false,
                retry_at: Duration::ZERO,
                delay: RETRY_MIN,
            });
            if clock.mono() >= clearing.retry_at {
                // A recovery from a lost quorum can have undone the schema change.
                if is_used(catalog, (record.relation, record.storage)).await? {
                    clearing.spans.clear();
                }
                clearing.attempt(router, record.unused_since.max(row.timestamp)).await?;
            }
            if clearing.spans.is_empty() {
                remove_record(catalog, context, row.key, &record).await?;
                cleared += 1;
            } else {
                waiting.insert(row.key.detached(), clearing);
            }
        }
        let left = waiting.len() as u64;
        if left == 0 && try_finish(context, cleared).await? {
            return Ok(());
        }
        if reported.replace((cleared, left)) != Some((cleared, left)) {
            let status = format!("{}; {left} more wait for gc.ttl and the protections to pass", describe(cleared));
            context.update(JobUpdate::default().progress(cleared as f64 / (cleared + left) as f64, status)).await?;
        }
        let next = waiting.values().map(|clearing| clearing.retry_at).min().unwrap_or_default();
        clock.sleep(next.saturating_sub(clock.mono()).clamp(RETRY_MIN, POLL_INTERVAL)).await;
    }
}

fn describe(cleared: u64) -> String {
    format!("cleared {}", counted(cleared, "span"))
}

impl Clearing {
    /// Clears the ranges whose GC threshold has reached `unused_since`, and sets the time of the next attempt.
    async fn attempt(&mut self, router: &Router, unused_since: Timestamp) -> Result<(), KvError> {
        let mut uncleared = Vec::new();
        for spans in self.spans.chunks(CONCURRENT_RANGES) {
            let requests: Vec<_> =
                spans.iter().map(|span| router.clear_span(span.clone(), unused_since, deadline(router))).collect();
            uncleared.extend(try_join_all(requests).await?.into_iter().flatten());
        }
        let due = uncleared.iter().map(|it| it.due).min();
        self.spans = uncleared.into_iter().map(|it| it.span).collect();
        let (Some(due), now) = (due, router.clock().now()?) else { return Ok(()) };
        let delay = if due > now {
            due.since(now)
        } else if self.is_divided {
            let delay = self.delay;
            self.delay = RETRY_MAX.min(delay * 2);
            delay
        } else {
            // A range raises its threshold only when it has been asked, so ask all of them at once.
            (self.spans, self.is_divided) = (router.divide_by_range(&self.spans[0], deadline(router)).await?, true);
            RETRY_MIN
        };
        self.retry_at = router.clock().mono() + delay.clamp(RETRY_MIN, RETRY_MAX);
        Ok(())
    }
}

async fn remove_record(catalog: &Catalog, context: &JobContext, key: Key, record: &Record) -> Result<(), SystemError> {
    let (router, relation, storage) = (context.router(), record.relation, record.storage);
    let policies = record_id(relation, Some(storage));
    let has_policies = !derived::of_owner(router, policies, deadline(router)).await?.is_empty();
    if has_policies && !is_used(catalog, (relation, storage)).await? {
        remove_derived(router, &[policies]).await?;
    }
    router.write(router.request_id()?, Write::Delete { key }, deadline(router)).await?;
    ::metrics::counter!("flotilla_sql_storage_cleared_total").increment(1);
    let is_dropped = catalog.current(deadline(router)).await.map_err(unavailable)?.get(relation).is_none();
    if is_dropped { remove_policies(context, &[relation]).await } else { Ok(()) }
}

/// Finishes the job unless there is a record, and returns whether it did.
async fn try_finish(context: &JobContext, cleared: u64) -> Result<bool, SystemError> {
    let is_finished = &AtomicBool::new(false);
    let finish = |txn: records::Transaction| async move {
        let is_empty = txn.scan::<Record>(keys::all_discarded(None)).await?.is_empty();
        is_finished.store(is_empty, Ordering::Relaxed);
        let update = JobUpdate::default();
        Ok(if is_empty { update.progress(1.0, describe(cleared)).finish() } else { update })
    };
    context.transact(finish).await.map(|()| is_finished.load(Ordering::Relaxed))
}
