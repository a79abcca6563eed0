//! Deletes the records of notifications.
//!
//! A watch returns every version, also of a key that has been deleted since. A record can therefore be deleted as soon
//! as it has committed, whether or not the listeners have received it. A node deletes records in batches, some seconds
//! after it has written any. It also deletes the records of other nodes, so those of a failed node do not remain.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_kv::{KvError, Router, ScanRequest};
use flotilla_sql_types::schema::Oid;
use flotilla_types::{BatchOp, KeySpan, Timestamp, Write};
use parking_lot::Mutex;

use super::record;

/// The duration of a round. A record is deleted at the end of the round after the one in which it was written.
const INTERVAL: Duration = Duration::from_secs(10);
/// The number of rounds without records after which the task ends. It is high because a new task scans all tombstones.
const IDLE_ROUNDS_MAX: u32 = 60;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SCAN_BYTES: u64 = 256 << 10;
const BATCH_KEYS: usize = 256;

/// Starts the node's deletion task when there are records to delete.
pub(super) struct Cleanup {
    router: Router,
    schedule: Arc<Mutex<Schedule>>,
}

#[derive(Default)]
struct Schedule {
    /// For each database, the earliest time in a key that the node has written since the current round began.
    written: BTreeMap<Oid, Timestamp>,
    is_running: bool,
}

impl Schedule {
    fn add(&mut self, database: Oid, time: Timestamp) {
        self.written.entry(database).and_modify(|earliest| *earliest = time.min(*earliest)).or_insert(time);
    }
}

impl Cleanup {
    pub(super) fn new(router: Router) -> Self {
        Self { router, schedule: Arc::default() }
    }

    /// Schedules the deletion of the records with `time` in their keys. Their transaction must have ended.
    pub(super) fn schedule(&self, database: Oid, time: Timestamp) {
        let mut schedule = self.schedule.lock();
        schedule.add(database, time);
        if !std::mem::replace(&mut schedule.is_running, true) {
            drop(schedule);
            self.router.tasks().spawn_detached(Box::pin(run(self.router.clone(), Arc::downgrade(&self.schedule))));
        }
    }
}

/// Deletes records until none has been written for a long time, or the engine is dropped.
async fn run(router: Router, schedule: Weak<Mutex<Schedule>>) {
    // Tombstones slow a scan down until they are garbage-collected, so each scan starts at the time where the last one
    // of its database ended. Only the first scan covers all records, including those of dropped databases.
    let (mut all_deleted_until, mut deleted_until, mut idle_rounds) = (None, BTreeMap::<Oid, Timestamp>::new(), 0);
    while let Some(written) = begin_round(&schedule, idle_rounds < IDLE_ROUNDS_MAX) {
        let end = router.clock().physical();
        idle_rounds = if written.is_empty() { idle_rounds + 1 } else { 0 };
        router.clock().sleep(INTERVAL).await;
        for (database, earliest) in written {
            // A key has the time of the hybrid logical clock, which may have been ahead of the physical one.
            let limit = record::key_at(database, end.plus(router.clock().max_offset()));
            let span = match deleted_until.get(&database).copied().or(all_deleted_until) {
                Some(previous) => KeySpan { start: record::key_at(database, earliest.min(previous)), end: limit },
                None => record::all_records(),
            };
            if let Err(error) = delete_all(&router, span).await {
                tracing::debug!(%error, "cannot delete stored notifications; retrying");
                schedule.upgrade().into_iter().for_each(|schedule| schedule.lock().add(database, earliest));
            } else {
                all_deleted_until.get_or_insert(end);
                deleted_until.insert(database, end);
            }
        }
    }
}

/// Takes [`Schedule::written`]. Returns `None` if the task must end, which it does when idle unless `may_idle` is set.
fn begin_round(schedule: &Weak<Mutex<Schedule>>, may_idle: bool) -> Option<BTreeMap<Oid, Timestamp>> {
    let schedule = schedule.upgrade()?;
    let mut schedule = schedule.lock();
    schedule.is_running = may_idle || !schedule.written.is_empty();
    let written = std::mem::take(&mut schedule.written);
    schedule.is_running.then_some(written)
}

/// Scans `span` and deletes the keys found. A `DeleteRange` would iterate over the tombstones on the raftstore thread.
async fn delete_all(router: &Router, mut span: KeySpan) -> Result<(), KvError> {
    let (deadline, mut at) = (|| router.clock().mono() + REQUEST_TIMEOUT, None);
    while span.start < span.end {
        let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: SCAN_BYTES, at };
        let chunk = router.scan(request, deadline()).await?;
        for rows in chunk.rows.chunks(BATCH_KEYS) {
            let ops = rows.iter().map(|row| BatchOp::Delete { key: row.key.clone() }).collect();
            router.write(router.request_id()?, Write::Batch { ops }, deadline()).await?;
        }
        let Some(resume) = chunk.resume else { break };
        (span.start, at) = (resume, Some(chunk.timestamp));
    }
    Ok(())
}
