//! Creates the first ranges of a cluster, and loads a store's replicas at startup.
//!
//! Loading checks each replica's state in the engine against its Raft log. Differences that a crash explains are
//! repaired. Other differences quarantine the replica, or stop the store if the engine itself is inconsistent.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_storage::engine::{EngineError, Reader, WriteBatch};
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::log::{HardState, LogHead, LogOp, LogPos};
use flotilla_storage::mvcc;
use flotilla_storage::state::{
    Applied, LeaseState, MergeState, Replacements, Thresholds, decode_replica_id, decode_store_list, encode_replica_id,
};
use flotilla_types::{
    Generation, KeySpan, RangeDescriptor, RangeId, RecordError, ReplicaDescriptor, ReplicaId, ReplicaKind, SplitExpiry,
    StoreId, Timestamp, keys as logical,
};
use thiserror::Error;

use super::destroy::{is_tombstoned, read_tombstone};
use crate::gc::GcState;
use crate::raft::LogRead;
use crate::replica::apply::{INITIAL, RangeState};

/// The ids of the ranges between the [`logical::INITIAL_BOUNDARIES`], in key order.
const INITIAL_RANGES: [u64; 6] = [1, 2, 3, 4, 6, 5];

/// An error that prevents the store from starting.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BootError {
    /// The engine could not be read.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A range's record could not be decoded.
    #[error("{range}: {source}")]
    Record {
        /// The range.
        range: RangeId,
        /// The decoding error.
        source: RecordError,
    },
    /// The stored data is inconsistent in a way that no crash can explain.
    #[error("{range}: {message}")]
    Contradiction {
        /// The range.
        range: RangeId,
        /// A description of the inconsistency.
        message: &'static str,
    },
}

/// The timestamp of the records with which a cluster starts. It is below that of any request.
const INITIAL_RECORDS_AT: Timestamp = Timestamp::from_wall(1);

/// Builds the initial state of `local_store` in a new cluster. The cluster starts with six ranges (meta1, meta2,
/// system, SQL catalog, SQL tables and user data), each replicated on `stores`.
///
/// The caller must write and flush the engine batch first, and then write the log operations.
#[must_use]
pub fn bootstrap(stores: &[StoreId], local_store: StoreId) -> (WriteBatch, Vec<LogOp>) {
    let bounds = logical::INITIAL_BOUNDARIES;
    let replicas = stores.iter().zip(1..).map(|(store, replica)| ReplicaDescriptor {
        replica: ReplicaId(replica),
        store: *store,
        kind: ReplicaKind::Voter,
    });
    let descriptors: Vec<_> = bounds
        .windows(2)
        .zip(INITIAL_RANGES)
        .map(|(ends, range)| RangeDescriptor {
            range: RangeId(range),
            span: KeySpan { start: ends[0].clone(), end: ends[1].clone() },
            generation: Generation(1),
            replicas: replicas.clone().collect(),
            next_replica: ReplicaId(stores.len() as u64 + 1),
            split_expiry: SplitExpiry::NONE,
        })
        .collect();
    let (mut batch, mut ops) = (WriteBatch::default(), Vec::new());
    for descriptor in &descriptors {
        if let Some(key) = logical::meta_record(&descriptor.span.start, &descriptor.span.end) {
            mvcc::write(&mut batch, &key, INITIAL_RECORDS_AT, Some(&descriptor.encode()), None);
        }
        let Some(me) = descriptor.on_store(local_store) else { continue };
        let record = |record| keys::range_record(descriptor.range, record);
        let applied = Applied { pos: INITIAL, newest_version: INITIAL_RECORDS_AT, ..Applied::default() };
        batch.put(record(RangeRecord::Descriptor), descriptor.encode());
        batch.put(record(RangeRecord::Applied), applied.encode());
        batch.put(record(RangeRecord::Lease), LeaseState::default().encode());
        batch.put(record(RangeRecord::ReplicaId), encode_replica_id(me.replica));
        let hard = HardState { term: INITIAL.term, vote: ReplicaId(0), commit: INITIAL.index };
        ops.push(LogOp::Create {
            range: descriptor.range,
            replica: me.replica,
            split_origin: None,
            trunc: INITIAL,
            hard,
        });
    }
    (batch, ops)
}

/// A replica that was found in the engine at startup.
pub(crate) struct Found {
    pub(crate) me: ReplicaId,
    pub(crate) state: RangeState,
    /// The head of the replica's log, or the reason why the replica must be quarantined.
    pub(crate) head: Result<LogHead, &'static str>,
    /// The log operation that completes a snapshot or split that a crash interrupted.
    pub(crate) repair: Option<LogOp>,
}

/// Loads all replicas from the engine and checks them against their logs (docs/design/durability.md, laws 2 and 3).
pub(crate) fn find(
    engine: &dyn Reader,
    log: &dyn LogRead,
    heads: &[(RangeId, LogHead)],
) -> Result<BTreeMap<RangeId, Found>, BootError> {
    let heads: BTreeMap<_, _> = heads.iter().copied().collect();
    let mut found = BTreeMap::new();
    for range in ranges(engine)? {
        found.insert(range, load(engine, log, range, heads.get(&range))?);
    }
    // A log without state in the engine is legitimate in three cases: it is empty (an uninitialized replica), it has a
    // split origin (the parent will replay the split), or its replica was destroyed.
    let is_explained = |head: &LogHead| head.split_origin.is_some() || head.last == LogPos::default();
    let unexplained = |(range, head): &(&RangeId, &LogHead)| {
        !found.contains_key(range) && !is_explained(head) && !is_tombstoned(engine, **range, head.replica)
    };
    if let Some((range, _)) = heads.iter().find(unexplained) {
        return Err(BootError::Contradiction {
            range: *range,
            message: "the range has a Raft log but no state: the engine lost flushed data",
        });
    }
    let mut spans: Vec<_> = found.values().map(|found| &found.state.descriptor).collect();
    spans.sort_by(|a, b| a.span.start.cmp(&b.span.start));
    if let Some(pair) = spans.windows(2).find(|pair| pair[0].span.overlaps(&pair[1].span)) {
        return Err(BootError::Contradiction {
            range: pair[1].range,
            message: "the range's span overlaps another local range",
        });
    }
    Ok(found)
}

/// Returns the ranges that have records in the engine, in order of id.
pub(crate) fn ranges(engine: &dyn Reader) -> Result<Vec<RangeId>, BootError> {
    let (start, end) = keys::all_range_records();
    let mut cursor = engine.cursor(&start, &end);
    let mut ranges = Vec::new();
    let mut valid = cursor.seek(&start)?;
    while valid {
        let Ok((range, _)) = keys::decode_range_record(cursor.key()) else {
            return Err(BootError::Contradiction {
                range: RangeId(0),
                message: "a range record has a key in an unknown format",
            });
        };
        ranges.push(range);
        valid = cursor.seek(&keys::spans(range, &KeySpan::ALL)[0].1)?;
    }
    Ok(ranges)
}

/// Returns the descriptor and the id of each replica in the engine. Those whose records cannot be read are left out.
#[must_use]
pub fn replicas(engine: &dyn Reader) -> Vec<(RangeDescriptor, ReplicaId)> {
    let replica = |range| {
        let descriptor = RangeDescriptor::decode(&record(engine, range, RangeRecord::Descriptor).ok()?).ok()?;
        Some((descriptor, decode_replica_id(&record(engine, range, RangeRecord::ReplicaId).ok()?).ok()?))
    };
    ranges(engine).unwrap_or_default().into_iter().filter_map(replica).collect()
}

fn load(engine: &dyn Reader, log: &dyn LogRead, range: RangeId, head: Option<&LogHead>) -> Result<Found, BootError> {
    let state = load_state(engine, range)?;
    let me = decode_replica_id(&record(engine, range, RangeRecord::ReplicaId)?);
    let me = me.map_err(|source| BootError::Record { range, source })?;
    if state.applied.pos == INITIAL && head.is_none_or(|head| head.replica == me && head.last == LogPos::default()) {
        let unloaded = || read_tombstone(engine, range).unwrap_or_default().hard_state(me);
        let (head, create) = create_child_log(range, me, head.map_or_else(unloaded, |head| head.hard));
        return Ok(Found { me, state, head: Ok(head), repair: Some(create) });
    }
    let unfinished = head.filter(|head| state.applied.via_snapshot && is_behind(log, range, head, state.applied.pos));
    if let Some(head) = unfinished.filter(|head| head.replica == me) {
        let (head, reset) = finish_snapshot(range, head, state.applied.pos);
        return Ok(Found { me, state, head: Ok(head), repair: Some(reset) });
    }
    let head = check_log(head, me, state.applied.pos);
    Ok(Found { me, state, head, repair: None })
}

/// Creates the log of a split child whose engine state was flushed before its log was synced. Such a child has not
/// acknowledged anything yet. `uninit` is the hard state that it had while it was uninitialized.
fn create_child_log(range: RangeId, me: ReplicaId, uninit: HardState) -> (LogHead, LogOp) {
    let voted = Some(uninit).filter(|hard| hard.term >= INITIAL.term);
    let (term, vote) = voted.map_or((INITIAL.term, ReplicaId(0)), |hard| (hard.term, hard.vote));
    let hard = HardState { term, vote, commit: INITIAL.index };
    let (trunc, split_origin) = (INITIAL, None);
    let head = LogHead { replica: me, split_origin, hard, hard_last: trunc, lead_support: None, trunc, last: trunc };
    (head, LogOp::Create { range, replica: me, split_origin, trunc, hard })
}

/// Returns whether the log ends before the snapshot position `at`, or holds a different term there.
fn is_behind(log: &dyn LogRead, range: RangeId, head: &LogHead, at: LogPos) -> bool {
    if at == head.trunc || at == head.last {
        return false;
    }
    if at.index <= head.trunc.index || at.index >= head.last.index {
        return at.index >= head.last.index;
    }
    let found = log.entries(range, at.index, at.index.next(), 0);
    found.is_ok_and(|entries| entries.first().is_some_and(|entry| entry.pos != at))
}

/// Resets the log after a crash between a snapshot's ingestion and the log reset (docs/design/durability.md,
/// "Snapshots").
fn finish_snapshot(range: RangeId, head: &LogHead, at: LogPos) -> (LogHead, LogOp) {
    let vote = if head.hard.term >= at.term { head.hard.vote } else { ReplicaId(0) };
    let hard = HardState { term: head.hard.term.max(at.term), vote, commit: at.index };
    let head = LogHead { hard, hard_last: at, trunc: at, last: at, ..*head };
    (head, LogOp::Reset { range, at, hard })
}

/// Reads the replicated state of an initialized replica from the engine.
pub(crate) fn load_state(engine: &dyn Reader, range: RangeId) -> Result<RangeState, BootError> {
    let failed = |source| BootError::Record { range, source };
    let descriptor = RangeDescriptor::decode(&record(engine, range, RangeRecord::Descriptor)?).map_err(failed)?;
    let applied = Applied::decode(&record(engine, range, RangeRecord::Applied)?).map_err(failed)?;
    let lease = LeaseState::decode(&record(engine, range, RangeRecord::Lease)?).map_err(failed)?;
    let thresholds = engine.get(&keys::range_record(range, RangeRecord::Thresholds))?;
    let thresholds = thresholds.map(|bytes| Thresholds::decode(&bytes)).transpose().map_err(failed)?;
    let thresholds = thresholds.unwrap_or_default();
    let stores = |record| match engine.get(&keys::range_record(range, record))? {
        Some(bytes) => decode_store_list(&bytes).map_err(failed),
        None => Ok(Box::default()),
    };
    let (successors, read_lease_holders) = (stores(RangeRecord::Successors)?, stores(RangeRecord::ReadLeaseHolders)?);
    let replacements = engine.get(&keys::range_record(range, RangeRecord::Replacements))?;
    let replacements =
        replacements.map(|bytes| Replacements::decode(&bytes).map(Box::new)).transpose().map_err(failed)?;
    let merge = engine.get(&keys::range_record(range, RangeRecord::Merge))?;
    let merge = merge.map(|bytes| MergeState::decode(&bytes).map(Box::new)).transpose().map_err(failed)?;
    let garbage = engine.get(&keys::range_record(range, RangeRecord::Garbage))?;
    let scan = engine.get(&keys::range_record(range, RangeRecord::GcScan))?;
    let gc = GcState::decode(garbage.as_deref(), scan.as_deref()).map_err(failed)?;
    Ok(RangeState { descriptor, applied, lease, thresholds, gc, successors, read_lease_holders, replacements, merge })
}

/// Reads a record that every initialized replica has.
pub(crate) fn record(engine: &dyn Reader, range: RangeId, record: RangeRecord) -> Result<Bytes, BootError> {
    let missing = BootError::Contradiction { range, message: "a required range record is missing" };
    engine.get(&keys::range_record(range, record))?.ok_or(missing)
}

/// Checks that a replica's log matches its applied state (docs/design/durability.md, "Startup").
fn check_log(head: Option<&LogHead>, me: ReplicaId, applied: LogPos) -> Result<LogHead, &'static str> {
    let head = head.ok_or("the replica has state in the engine but no Raft log")?;
    if head.replica != me {
        return Err("the Raft log belongs to a different replica id");
    }
    if head.trunc.index > applied.index {
        return Err("the Raft log starts above the applied index: it was truncated before the engine was flushed");
    }
    if applied.index > head.last.index || head.last.index < head.hard_last.index {
        return Err("the Raft log lost entries that had been synced");
    }
    Ok(*head)
}

#[cfg(test)]
pub(crate) mod tests {
    use flotilla_storage::engine::Engine;
    use flotilla_storage::log::memory::MemoryLog;
    use flotilla_storage::log::{LogBatch, LogStore};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_storage::state::ReplicaTombstone;
    use flotilla_types::{Key, LogIndex, Term};

    use super::*;

    /// A log without entries.
    pub(crate) struct NoLog;

    impl LogRead for NoLog {
        fn entries(
            &self,
            _: RangeId,
            from: LogIndex,
            _: LogIndex,
            _: usize,
        ) -> Result<Vec<flotilla_storage::log::LogEntry>, flotilla_storage::log::ReadLogError> {
            Err(flotilla_storage::log::ReadLogError::Truncated(from))
        }
    }

    /// Returns the engine and log of a newly bootstrapped single-store cluster.
    pub(crate) fn new_store() -> (MemoryEngine, MemoryLog) {
        let (engine, log) = (MemoryEngine::new(), MemoryLog::new());
        let (batch, ops) = bootstrap(&[StoreId(1)], StoreId(1));
        engine.write(&batch).unwrap();
        log.write(&LogBatch { ops }).unwrap();
        (engine, log)
    }

    #[test]
    fn bootstrap_covers_keyspace_without_gaps_or_overlaps() {
        let (engine, log) = new_store();
        let found = find(&engine, &NoLog, &log.heads()).unwrap();
        let mut at = Key::MIN;
        for found in INITIAL_RANGES.map(|range| &found[&RangeId(range)]) {
            assert_eq!(found.state.descriptor.span.start, at);
            at = found.state.descriptor.span.end.clone();
            assert!(found.head.is_ok());
        }
        assert_eq!((at, found.len()), (Key::MAX, 6));
        let start = |range: RangeId| found[&range].state.descriptor.span.start.clone();
        assert_eq!([RangeId::META1, RangeId::SYSTEM].map(start), [Key::MIN, logical::SYSTEM]);
    }

    #[test]
    fn log_is_checked_against_applied_state() {
        let at = |index| LogPos { index: LogIndex(index), term: Term(5) };
        let head = |trunc, last| LogHead {
            replica: ReplicaId(1),
            split_origin: None,
            hard: HardState::default(),
            hard_last: at(trunc),
            lead_support: None,
            trunc: at(trunc),
            last: at(last),
        };
        assert!(check_log(Some(&head(10, 20)), ReplicaId(1), at(15)).is_ok());
        assert!(check_log(Some(&head(10, 20)), ReplicaId(2), at(15)).is_err(), "a different replica id");
        assert!(check_log(Some(&head(16, 20)), ReplicaId(1), at(15)).is_err(), "a gap");
        assert!(check_log(Some(&head(10, 14)), ReplicaId(1), at(15)).is_err(), "a lost tail");
        assert!(check_log(None, ReplicaId(1), at(15)).is_err(), "a lost log");
        assert!(
            check_log(Some(&LogHead { hard_last: at(21), ..head(10, 20) }), ReplicaId(1), at(15)).is_err(),
            "a lost file"
        );
    }

    #[test]
    fn log_without_state_stops_the_store() {
        let (_, log) = new_store();
        assert!(matches!(find(&MemoryEngine::new(), &NoLog, &log.heads()), Err(BootError::Contradiction { .. })));
    }

    #[test]
    fn split_child_without_a_log_keeps_the_vote_with_which_it_was_unloaded() {
        let ((engine, _), range) = (new_store(), RangeId(5));
        let tombstone = ReplicaTombstone { next: ReplicaId(1), term: Term(9), vote: ReplicaId(2) };
        let mut batch = WriteBatch::default();
        batch.put(keys::replica_tombstone(range), tombstone.encode());
        engine.write(&batch).unwrap();
        let hard = find(&engine, &NoLog, &[]).unwrap()[&range].head.unwrap().hard;
        assert_eq!((hard.term, hard.vote), (tombstone.term, tombstone.vote));
    }
}
