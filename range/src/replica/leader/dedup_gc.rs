//! Expires dedup records (docs/design/durability.md, "Requests take effect once").
//!
//! Most writes are recognised as retries by the request id in their MVCC versions. `DeleteRange` requests and
//! transactions instead leave a dedup record, which is needed for as long as the client may retry. While the range is
//! awake, the leader scans these records page by page, in the read pool. It lists the expired ones in a command, so
//! that followers delete the same records without scanning.
//!
//! If records accumulate faster than they expire, younger ones are deleted too. A retry of such a request is rejected
//! as too old and is never executed twice. If the limit is still reached, writes that need a record are rejected.
//!
//! Every pass steps over the RocksDB tombstones of the records that were deleted earlier. Once they are many, the
//! leader has them compacted.

use std::time::Duration;

use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::keys;
use flotilla_types::{Key, KeySpan, RangeError, RequestId, Timestamp, TxnDedupRecord, TxnMeta, TxnRecord};

use super::abandoned_locks::{ABANDONED_AFTER, push_abandoned};
use crate::codec::command::Command;
use crate::eval::RETRY_WINDOW;
use crate::event::{Effect, ReadHandle, ReadTask};
use crate::gc::COMPACT_DELETED_MIN;
use crate::raft::Ctx;
use crate::replica::apply::{RangeState, TxnChanges};
use crate::replica::core::ReplicaCore;
use crate::replica::request::overloaded;

/// Records younger than this are never deleted.
const MIN_AGE: Duration = Duration::from_secs(5);
/// Limits on the number and size of a range's records. They hold at least a minute of records at a thousand
/// transactions per second. A pass over `MAX_RECORDS` takes ten seconds.
const MAX_RECORDS: u64 = 256 << 10;
const MAX_BYTES: u64 = 32 << 20;
/// From this percentage of the limits, records expire after `MIN_AGE` and passes run ten times as often.
const PRESSURE_PERCENT: u64 = 75;
const PAGE_RECORDS: usize = 512;
/// A page also ends after this many bytes of the earlier values of intents, which lie between the records.
const PAGE_SKIPPED_BYTES: usize = 4 << 20;
const PAGE_INTERVAL: Duration = Duration::from_millis(20);
const PASS_INTERVAL: Duration = Duration::from_secs(10);
/// Approximate size of the record of a transaction.
const TXN_RECORD_BYTES: usize = 128;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Usage {
    records: u64,
    bytes: u64,
}

impl Usage {
    const fn add(&mut self, bytes: usize) {
        self.records += 1;
        self.bytes += bytes as u64;
    }
}

/// The findings of one page of the scan.
#[derive(Default)]
struct Page {
    /// The time, in Unix milliseconds, before which the expired records were issued and had ended.
    floor_ms: u64,
    kept: Usage,
    /// The deleted entries that the page stepped over.
    deleted: u64,
    expired: Vec<(Key, RequestId)>,
    /// Open transactions whose coordinator has stopped heartbeating. Their records are stored among the dedup records.
    abandoned: Vec<TxnMeta>,
    resume_key: Option<Vec<u8>>,
}

/// The leader's count of its range's dedup records, and the scan that expires them.
#[derive(Debug)]
pub(super) struct DedupGc {
    /// `false` only if the last pass left no records and none has been added since.
    may_have_records: bool,
    /// The engine key at which the current pass continues, or `None` between passes.
    resume_key: Option<Vec<u8>>,
    /// The page that the read pool is scanning.
    page: Option<ReadHandle<Result<Page, EngineError>>>,
    run_at: Duration,
    /// The records that the last complete pass kept.
    kept: Usage,
    /// The records added since the last complete pass began.
    added: Usage,
    /// The records that the current pass has kept so far.
    kept_in_pass: Usage,
    /// The deleted entries that the current pass has stepped over so far.
    deleted_in_pass: u64,
    /// The value of `added` when the current pass began. The pass counts those records itself.
    added_before_pass: Usage,
}

impl DedupGc {
    pub(super) fn new(mono: Duration) -> Self {
        let none = Usage::default();
        Self {
            may_have_records: true,
            resume_key: None,
            page: None,
            run_at: mono + PASS_INTERVAL,
            kept: none,
            added: none,
            kept_in_pass: none,
            deleted_in_pass: 0,
            added_before_pass: none,
        }
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        (self.may_have_records && self.page.is_none()).then_some(self.run_at)
    }

    /// Accounts for a record of `bytes` that a write is about to propose.
    ///
    /// # Errors
    /// `Overloaded` if the range has reached its limit.
    pub(super) fn reserve(&mut self, bytes: usize) -> Result<(), RangeError> {
        if self.percent_used() >= 100 {
            return Err(overloaded("the range's dedup records"));
        }
        self.add(bytes);
        Ok(())
    }

    /// Accounts for the transaction records that an applied entry wrote.
    pub(super) fn on_txns_applied(&mut self, changes: &TxnChanges) {
        for _ in 0..changes.finished.len() + usize::from(changes.wrote_record) {
            self.add(TXN_RECORD_BYTES);
        }
    }

    const fn add(&mut self, bytes: usize) {
        self.may_have_records = true;
        self.added.add(bytes);
    }

    const fn usage(&self) -> Usage {
        Usage { records: self.kept.records + self.added.records, bytes: self.kept.bytes + self.added.bytes }
    }

    fn percent_used(&self) -> u64 {
        let usage = self.usage();
        (usage.records * 100 / MAX_RECORDS).max(usage.bytes * 100 / MAX_BYTES)
    }

    /// Proposes the deletion of the expired records in a page that has been scanned, and starts the next page if it is
    /// due.
    pub(super) fn run(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        if let Some(scanned) = ReadHandle::take_from(&mut self.page) {
            // Set first, so that a failure schedules a new pass, which finds the same records again.
            self.run_at = ctx.mono + PASS_INTERVAL;
            match scanned {
                Ok(Ok(page)) => self.finish_page(core, ctx, page, effects),
                Ok(Err(error)) => return core.health.fail_maintenance(error.to_string()),
                Err(_) => {}
            }
        }
        if self.next_wake().is_none_or(|at| ctx.mono < at) {
            return;
        }
        let floor_ms = ctx.now.minus(if self.is_under_pressure() { MIN_AGE } else { RETRY_WINDOW }).wall / 1_000_000;
        if self.resume_key.is_none() {
            (self.kept_in_pass, self.added_before_pass) = (Usage::default(), self.added);
            self.deleted_in_pass = 0;
        }
        let (span, from, heartbeat_floor) =
            (core.span().clone(), self.resume_key.take(), ctx.now.minus(ABANDONED_AFTER));
        let (task, page) = ReadTask::background(core.range(), move |snapshot| {
            scan_page(snapshot, &span, from, floor_ms, heartbeat_floor)
        });
        self.page = Some(page);
        effects.push(Effect::Read(task));
    }

    fn is_under_pressure(&self) -> bool {
        self.percent_used() >= PRESSURE_PERCENT
    }

    fn finish_page(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, mut page: Page, effects: &mut Vec<Effect>) {
        let under_pressure = self.is_under_pressure();
        self.kept_in_pass.records += page.kept.records;
        self.kept_in_pass.bytes += page.kept.bytes;
        self.deleted_in_pass += page.deleted;
        for txn in page.abandoned {
            push_abandoned(core.range(), txn, Vec::new(), effects);
        }
        // The range may have split during the scan.
        page.expired.retain(|(anchor, _)| core.span().contains(anchor));
        if !page.expired.is_empty() {
            effects.push(Effect::Count("flotilla_dedup_records_expired_total", page.expired.len() as u64));
            let command = Command::DedupGc { floor_ms: page.floor_ms, records: page.expired };
            if core.group.propose(ctx, core.encode_command(&command)).is_err() {
                return;
            }
        }
        self.resume_key = page.resume_key;
        if self.resume_key.is_some() {
            self.run_at = ctx.mono + PAGE_INTERVAL;
            return;
        }
        self.finish_pass();
        if self.deleted_in_pass >= COMPACT_DELETED_MIN {
            effects.push(Effect::Compact(keys::dedup_record_span(core.span())));
        }
        if under_pressure {
            self.run_at = ctx.mono + PASS_INTERVAL / 10;
        }
    }

    fn finish_pass(&mut self) {
        self.kept = self.kept_in_pass;
        self.added.records -= self.added_before_pass.records;
        self.added.bytes -= self.added_before_pass.bytes;
        self.may_have_records = self.usage() != Usage::default();
    }
}

/// Reads the page that starts at the engine key `from`, or at the start of `span`. A dedup record expires if its
/// request was issued and ended before `floor_ms` (Unix milliseconds). Any other record in the span is kept; if it is
/// a transaction record last heartbeated before `heartbeat_floor`, that transaction is reported as abandoned.
fn scan_page(
    reader: &dyn Reader,
    span: &KeySpan,
    from: Option<Vec<u8>>,
    floor_ms: u64,
    heartbeat_floor: Timestamp,
) -> Result<Page, EngineError> {
    let (start, end) = keys::dedup_record_span(span);
    let mut cursor = reader.cursor(&start, &end);
    let mut valid = cursor.seek(&from.unwrap_or(start))?;
    let mut page = Page { floor_ms, ..Page::default() };
    let mut skipped_bytes = 0;
    for _ in 0..PAGE_RECORDS {
        if !valid || skipped_bytes >= PAGE_SKIPPED_BYTES {
            break;
        }
        if let Some(end) = keys::external_values_prefix(cursor.key()).map(keys::prefix_end) {
            skipped_bytes += cursor.value().len();
            valid = cursor.seek(&end)?;
            continue;
        }
        match keys::decode_dedup_record(cursor.key()) {
            Ok((anchor, id)) if id.issued_ms() < floor_ms && ended_before(cursor.value(), floor_ms) => {
                page.expired.push((anchor, id));
            }
            Ok(_) => page.kept.add(cursor.key().len() + cursor.value().len()),
            Err(_) => {
                page.kept.add(cursor.key().len() + cursor.value().len());
                let record = TxnRecord::decode(cursor.value()).ok();
                page.abandoned.extend(record.filter(|txn| txn.heartbeat < heartbeat_floor).map(|txn| txn.meta));
            }
        }
        valid = cursor.next()?;
    }
    page.deleted = cursor.deleted_skipped();
    page.resume_key = valid.then(|| cursor.key().to_vec());
    Ok(page)
}

/// Returns whether the record belongs to a single write, which ends when it is issued, or to a transaction that ended
/// before `floor_ms`.
fn ended_before(record: &[u8], floor_ms: u64) -> bool {
    !TxnDedupRecord::is_txn_dedup_record(record)
        || TxnDedupRecord::decode(record).is_ok_and(|txn| txn.end.wall / 1_000_000 < floor_ms)
}

/// Rejects a write so old that the dedup record of an earlier attempt could have been deleted.
pub(super) fn check_request_age(state: &RangeState, id: RequestId) -> Result<(), RangeError> {
    let floor_ms = state.thresholds.dedup_floor_ms;
    if id.issued_ms() < floor_ms {
        let floor = Timestamp::from_wall(floor_ms.saturating_mul(1_000_000));
        return Err(RangeError::TooOld { range: state.descriptor.range, floor });
    }
    Ok(())
}
