//! Stages a plan in a running store, and applies it when the store starts again.
//!
//! [`rewrite`] runs at every start, before the replicas are loaded. It takes three steps, and the next start completes
//! it after a crash at any point:
//!
//! 1. It writes the data in the log tails of the source replicas. Their applied state stays as it is, and commands are
//!    blind writes, so repeating this step gives the same result.
//! 2. In one engine batch, it destroys the old replicas, creates the new ones, and marks the plan as applied. It then
//!    flushes the engine.
//! 3. It creates the Raft logs of the new replicas. The raftstore removes the old logs, as after any destruction.

use std::collections::BTreeMap;

use flotilla_storage::engine::{Change, Engine, Reader, WriteBatch};
use flotilla_storage::log::{HardState, LogBatch, LogOp, LogPos, LogStore};
use flotilla_storage::state::{Applied, LeaseState, Replacements, Thresholds, encode_replica_id};
use flotilla_storage::{keys, mvcc};
use flotilla_types::{KeySpan, LogIndex, ReplicaId, StoreId, Term, Timestamp, keys as logical};

use super::RecoveryError;
use super::plan::{Plan, PlannedRange};
use super::tail::StoredReplica;
use crate::gc::GcState;
use crate::replica::apply::RangeState;

/// Name of the store-local record that holds a [`Staged`].
const RECORD: &str = "recovery";
/// The log of a new range starts at this multiple of [`Plan::base`].
const INDEX_FACTOR: u64 = 1_000_000;

/// The latest plan that a store has received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Staged {
    /// The plan.
    pub plan: Plan,
    /// The store's clock when it received the plan.
    pub at: Timestamp,
    /// Whether the store has applied the plan.
    pub applied: bool,
}

/// Reads the latest plan that the store has received, if any.
///
/// # Errors
/// Fails if the record cannot be read or is corrupt.
pub fn staged(engine: &dyn Reader) -> Result<Option<Staged>, RecoveryError> {
    Ok(engine.get(&keys::store_local(RECORD))?.map(|bytes| Staged::decode(&bytes)).transpose()?)
}

/// Durably records that other stores may soon create the ranges of a plan with this `base`. Every survivor must do so
/// before any applies the plan.
///
/// A new range owns the start key of a replica that it replaces, just as after a merge. Without this record, a store
/// that applies the plan late would destroy that replica, which may be the source of another new range.
///
/// # Errors
/// Fails if the engine does.
pub fn announce(engine: &dyn Engine, base: u64) -> Result<(), RecoveryError> {
    // A delayed request must not bring the record back after the plan was applied.
    if staged(engine)?.is_none_or(|known| known.plan.base < base) {
        let mut batch = WriteBatch::default();
        batch.put(keys::pending_recovery(), base.to_be_bytes().to_vec());
        engine.write(&batch)?;
        engine.flush()?;
    }
    Ok(())
}

/// Durably stores `plan` for the next start. Returns false, and changes nothing, if the store has another plan that is
/// not older or not applied yet. Calls must not overlap.
///
/// A [`survey`](super::survey()) must have succeeded since the store started. The flush then makes all splits durable,
/// so that [`rewrite`] finds no pending split children.
///
/// # Errors
/// Fails if the engine does.
pub fn stage(engine: &dyn Engine, plan: &Plan, now: Timestamp) -> Result<bool, RecoveryError> {
    match staged(engine)? {
        Some(known) if known.plan == *plan => {}
        Some(known) if !known.applied || known.plan.base >= plan.base => return Ok(false),
        _ => {
            let mut batch = WriteBatch::default();
            batch.put(keys::store_local(RECORD), Staged { plan: plan.clone(), at: now, applied: false }.encode());
            engine.write(&batch)?;
        }
    }
    engine.flush()?;
    Ok(true)
}

/// Applies the staged plan to `store`, which must not be running. Does nothing if there is none or it is applied.
///
/// # Errors
/// Fails if the engine or the log does. The store must not start then.
pub fn rewrite(store: StoreId, engine: &dyn Engine, log: &dyn LogStore) -> Result<(), RecoveryError> {
    let Some(Staged { plan, at, applied }) = staged(engine)? else { return Ok(()) };
    let rewrite = Rewrite { store, plan: &plan, at, engine, log };
    if !applied {
        let mut batch = rewrite.replace_replicas()?;
        batch.put(keys::store_local(RECORD), Staged { plan: plan.clone(), at, applied: true }.encode());
        batch.delete(keys::pending_recovery());
        engine.write(&batch)?;
        engine.flush()?;
        tracing::warn!(new_ranges = rewrite.local(&KeySpan::ALL).count(), "applied a recovery plan");
    }
    rewrite.create_logs()
}

/// The application of one plan to one store.
struct Rewrite<'a> {
    store: StoreId,
    plan: &'a Plan,
    at: Timestamp,
    engine: &'a dyn Engine,
    log: &'a dyn LogStore,
}

impl Rewrite<'_> {
    /// Returns the new ranges on this store that overlap `span`.
    fn local(&self, span: &KeySpan) -> impl Iterator<Item = &PlannedRange> {
        self.plan.ranges_in(span).filter(|range| range.store == self.store)
    }

    /// Returns the position at which the new logs start. Two ranges keep their ids, and raft-engine may resurrect their
    /// old entries, which are ignored only if they lie below this position (docs/design/durability.md, "Log").
    const fn start(&self) -> LogPos {
        LogPos { index: LogIndex(self.plan.base * INDEX_FACTOR), term: Term(self.plan.base) }
    }

    /// Performs step 1, and returns the batch of step 2.
    fn replace_replicas(&self) -> Result<WriteBatch, RecoveryError> {
        let (mut batch, mut gc_thresholds) = (WriteBatch::default(), BTreeMap::new());
        let mut newest_version = Timestamp::ZERO;
        for replica in StoredReplica::load_copies(self.engine, &self.log.heads(), self.log)? {
            let descriptor = replica.descriptor();
            // A store that restarts late may already have received a replica of a new range.
            if descriptor.generation.0 >= self.plan.base || !self.plan.overlaps(&descriptor.span) {
                continue;
            }
            if self.local(&descriptor.span).next().is_some() {
                let state = self.write_tail(&replica)?;
                let gc = (state.thresholds.gc, state.gc.clone());
                newest_version = newest_version.max(state.applied.newest_version);
                gc_thresholds.extend(self.local(&descriptor.span).map(|range| (range.range, gc.clone())));
            }
            replica.parts().for_each(|part| self.destroy(part, &mut batch));
        }
        for range in self.local(&KeySpan::ALL) {
            let threshold = gc_thresholds.remove(&range.range);
            if range.source.is_some() && threshold.is_none() {
                let range = range.range;
                tracing::error!(%range, "the source replica was destroyed after planning; the range starts empty");
            }
            self.create(range, threshold.unwrap_or_default(), newest_version, &mut batch);
        }
        self.raise_range_id_counter(&mut batch)?;
        Ok(batch)
    }

    /// Writes the data in a replica's log tail, and returns the state after it.
    fn write_tail(&self, replica: &StoredReplica) -> Result<RangeState, RecoveryError> {
        let replayed = replica.replay(self.log, |_, batch, _| {
            let mut data = WriteBatch::default();
            for change in batch.changes() {
                match change {
                    Change::Put(key, _) | Change::Delete(key) if keys::decode_range_record(key).is_ok() => {}
                    _ => data.push(change),
                }
            }
            Ok(self.engine.write(&data)?)
        });
        Ok(replayed?.state)
    }

    /// Destroys a replica, but keeps the data that new ranges on this store take over.
    fn destroy(&self, replica: &StoredReplica, batch: &mut WriteBatch) {
        let (range, span) = (replica.range(), &replica.state.descriptor.span);
        let [(records, records_end), ..] = keys::spans(range, span);
        batch.delete_range(records, records_end);
        batch.delete(keys::verdict(range));
        let highest = replica.head.map_or(replica.id, |head| head.replica.max(replica.id));
        batch.put(keys::replica_tombstone(range), encode_replica_id(highest.next()));

        let starts = [&span.start].into_iter().chain(self.local(span).map(|kept| &kept.span.end));
        let ends = self.local(span).map(|kept| &kept.span.start).chain([&span.end]);
        for unused in starts.zip(ends).filter_map(|(start, end)| KeySpan::new(start.clone(), end.clone()).ok()) {
            let [_, data @ ..] = keys::spans(range, &unused);
            data.into_iter().for_each(|(start, end)| batch.delete_range(start, end));
        }
    }

    /// Creates a new range. `newest_version` is at or above all versions that the store's new ranges take over.
    fn create(
        &self,
        range: &PlannedRange,
        (threshold, gc): (Timestamp, GcState),
        newest_version: Timestamp,
        batch: &mut WriteBatch,
    ) {
        // This also covers the version that `raise_range_id_counter` writes.
        let newest_version = self.at.max(newest_version.next());
        let state = RangeState {
            descriptor: self.plan.descriptor(range),
            applied: Applied { pos: self.start(), newest_version, ..Applied::default() },
            // The first lease must start above the reads that the lost leaders have served.
            lease: LeaseState { read_floor: self.at, ..LeaseState::default() },
            // Dedup records may be lost. Below the floor, a missing one no longer proves that a request had no effect,
            // and a transaction that has ended cannot create its record again.
            thresholds: Thresholds { gc: threshold, dedup_floor_ms: self.at.wall / 1_000_000 },
            gc,
            successors: Box::default(),
            read_lease_holders: Box::default(),
            // The job that took the source offline may have ended in the lost entries, and would never bring it back.
            replacements: Some(Box::new(Replacements { restore: None, history_start: self.at, recovered_at: self.at })),
            merge: None,
        };
        state.write_records(ReplicaId(self.plan.base), batch);
    }

    /// Raises the counter if this store recovers it. That cannot wait until its range serves requests, because a split
    /// could then receive the id of an existing range.
    fn raise_range_id_counter(&self, batch: &mut WriteBatch) -> Result<(), RecoveryError> {
        let key = logical::range_id_counter();
        if self.local(&KeySpan::point(key.clone())).next().is_some() {
            let newest = mvcc::newest(self.engine, &key)?.map_or(Timestamp::ZERO, |version| version.timestamp);
            let value = self.plan.next_range_id().0.to_be_bytes();
            mvcc::write(batch, &key, self.at.max(newest.next()), Some(&value[..]), None);
        }
        Ok(())
    }

    /// Performs step 3, for the new replicas that have neither applied an entry nor a log.
    fn create_logs(&self) -> Result<(), RecoveryError> {
        let (replica, trunc) = (ReplicaId(self.plan.base), self.start());
        let hard = HardState { term: trunc.term, vote: ReplicaId(0), commit: trunc.index };
        let mut ops = Vec::new();
        for found in StoredReplica::load_all(self.engine, &self.log.heads())? {
            let is_new = found.id == replica && found.state.applied.pos == trunc;
            if is_new && found.head.is_none_or(|head| head.replica != replica) {
                ops.push(LogOp::Create { range: found.range(), replica, split_origin: None, trunc, hard });
            }
        }
        if !ops.is_empty() {
            self.log.write(&LogBatch { ops })?;
        }
        Ok(())
    }
}
