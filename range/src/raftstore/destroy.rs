//! Deletes the data of removed replicas, and detects removals that a store missed (docs/design/durability.md,
//! "Destruction").
//!
//! A replica is destroyed only with proof of its removal. A lack of messages proves nothing. There are three proofs:
//!
//! - The replica applied its own removal, or a replica that applied it says so.
//! - A message is addressed to a newer replica of the range on this store.
//! - A consistent read of the addressing records returns a descriptor without the replica, or shows that the range
//!   was merged into another one.
//!
//! ```text
//!  live ─ one engine batch deletes the spans and writes a replica tombstone ─► destroying ─ flush ─► log removed
//! ```
//!
//! The replica tombstone holds the lowest replica id that may still be created for the range on this store.
//!
//! An uninitialized replica has no key to look up, so it may never get a proof. When it is idle, it is *unloaded*
//! instead: its term and vote, which are all its durable state, move to the replica tombstone, and its log is removed.
//! A later message or split creates it again from there, which to its peers is the same as a restart.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::log::LogOp;
use flotilla_storage::state::{ALL_REPLICAS, ReplicaTombstone, encode_replica_id};
use flotilla_types::{Generation, KeySpan, RangeDescriptor, RangeId, ReplicaId};

use super::closed::ClosedStreams;
use super::sleep::SleepTracker;
use super::table::ReplicaTable;
use crate::event::Effect;
use crate::flush::PostFlushAction;
use crate::iteration::IterationOutput;
use crate::raft::Ctx;
use crate::replica::{ORPHAN_TIMEOUT, Replica};

/// An uninitialized replica is idle when it has not heard from a leader for this long. It is also the interval between
/// the searches for such replicas.
const UNINIT_IDLE_AFTER: Duration = Duration::from_secs(30);

/// Destroys replicas in the engine, and removes their logs once that is durable.
#[derive(Debug)]
pub(super) struct Destroyer {
    /// The ranges whose destruction is not flushed yet, each with the span to compact afterwards, if any.
    destroying: BTreeMap<RangeId, Option<KeySpan>>,
    /// When to next look up the descriptors of the unstartable replicas, which have data but no running Raft group.
    next_lookup: Duration,
    /// When to next search for sleeping followers that may have been removed.
    next_sleeping_check: Duration,
    /// When to next search for idle uninitialized replicas.
    next_unload: Duration,
}

impl Destroyer {
    pub(super) const fn new(mono: Duration) -> Self {
        // A store that has just started has not received any closed timestamps yet.
        let next_sleeping_check = mono.saturating_add(ORPHAN_TIMEOUT);
        Self { destroying: BTreeMap::new(), next_lookup: mono, next_sleeping_check, next_unload: mono }
    }

    /// Returns whether the range's previous replica is being destroyed. No new replica may be created until then,
    /// because a crash would bring the previous one back, and it needs its log.
    pub(super) fn is_destroying(&self, range: RangeId) -> bool {
        self.destroying.contains_key(&range)
    }

    /// Deletes a replica's data and writes a tombstone for all replica ids below `next`, in one batch.
    pub(super) fn destroy_data(&mut self, descriptor: &RangeDescriptor, next: ReplicaId, out: &mut IterationOutput) {
        let range = descriptor.range;
        delete_spans(descriptor, out);
        out.effects.push(Effect::WithdrawGc { span: descriptor.span.clone() });
        self.write_tombstone(range, next, Some(descriptor.span.clone()), out);
        tracing::info!(%range, %next, "destroyed a replica that was removed from its range");
    }

    /// Destroys a replica that has a log but no data, and writes a tombstone for all replica ids below `next`.
    pub(super) fn destroy_empty(&mut self, range: RangeId, next: ReplicaId, out: &mut IterationOutput) {
        self.write_tombstone(range, next, None, out);
    }

    /// Deletes the records of a replica whose keys another one has taken over in a merge, and writes a tombstone for
    /// all replica ids.
    pub(super) fn destroy_merged(&mut self, range: RangeId, out: &mut IterationOutput) {
        // A range tombstone would slow down all reads of range records until the next compaction.
        RangeRecord::ALL.into_iter().for_each(|record| out.batch.delete(keys::range_record(range, record)));
        self.write_tombstone(range, ALL_REPLICAS, None, out);
    }

    fn write_tombstone(
        &mut self,
        range: RangeId,
        next: ReplicaId,
        reclaim: Option<KeySpan>,
        out: &mut IterationOutput,
    ) {
        out.batch.put(keys::replica_tombstone(range), encode_replica_id(next));
        out.post_flush.push(PostFlushAction::RemoveLog { range });
        out.effects.push(Effect::Flush);
        // The flush of an earlier destruction would remove the log before this one is durable.
        assert!(!self.is_destroying(range), "{range} is destroyed below {next} during an earlier destruction");
        self.destroying.insert(range, reclaim);
    }

    /// Removes the log and reclaims the disk space of a replica whose destruction is now durable.
    pub(super) fn flushed(&mut self, range: RangeId, replicas: &ReplicaTable, out: &mut IterationOutput) {
        if let Some(reclaim) = self.destroying.remove(&range) {
            let owner = replicas.any_id(range);
            assert!(owner.is_none(), "the log of {range} is removed while the store holds {owner:?}");
            out.log_ops.push(LogOp::Remove { range });
            out.effects.extend(reclaim.map(|span| Effect::Reclaim { span }));
        }
    }

    /// Periodically looks up the descriptors of unstartable replicas. They take no part in Raft, so they may never be
    /// told that they were replaced.
    pub(super) fn look_up_unstartable(&mut self, mono: Duration, replicas: &ReplicaTable, out: &mut IterationOutput) {
        if replicas.unstartable().len() > 0 && self.next_lookup <= mono {
            self.next_lookup = mono + ORPHAN_TIMEOUT;
            out.effects.extend(replicas.unstartable().map(|replica| lookup(&replica.descriptor)));
        }
    }

    /// Periodically looks up the descriptors of the sleeping followers for which their leader no longer sends closed
    /// timestamps. A sleeping follower expects no heartbeats, so nothing else shows that it missed its removal.
    pub(super) fn look_up_sleeping(
        &mut self,
        mono: Duration,
        sleep: &SleepTracker,
        closed: &ClosedStreams,
        replicas: &ReplicaTable,
        out: &mut IterationOutput,
    ) {
        if mono < self.next_sleeping_check {
            return;
        }
        self.next_sleeping_check = mono + ORPHAN_TIMEOUT;
        for (range, leader) in sleep.followers() {
            if !closed.is_receiving(leader, range, mono) {
                out.effects.extend(replicas.get(range).map(|replica| lookup(replica.descriptor())));
            }
        }
    }

    /// Periodically writes the tombstones of the idle uninitialized replicas. They are unloaded after the flush.
    pub(super) fn start_unloading(&mut self, mono: Duration, replicas: &ReplicaTable, out: &mut IterationOutput) {
        if replicas.uninit_ranges().len() == 0 || mono < self.next_unload {
            return;
        }
        self.next_unload = mono + UNINIT_IDLE_AFTER;
        for range in replicas.uninit_ranges() {
            let Some(tombstone) = tombstone_if_idle(replicas, range, mono) else { continue };
            out.batch.put(keys::replica_tombstone(range), tombstone.encode());
            out.post_flush.push(PostFlushAction::Unload { range, tombstone });
            out.effects.push(Effect::Flush);
        }
    }

    pub(super) fn next_wake(&self, sleep: &SleepTracker, replicas: &ReplicaTable) -> Option<Duration> {
        let lookup = (replicas.unstartable().len() > 0).then_some(self.next_lookup);
        let unload = (replicas.uninit_ranges().len() > 0).then_some(self.next_unload);
        let sleeping = (sleep.asleep_count() > 0).then_some(self.next_sleeping_check);
        [lookup, unload, sleeping].into_iter().flatten().min()
    }
}

/// Returns the tombstone that can replace the range's replica, or `None` unless that is uninitialized and idle.
pub(super) fn tombstone_if_idle(replicas: &ReplicaTable, range: RangeId, mono: Duration) -> Option<ReplicaTombstone> {
    let group = replicas.uninit(range)?;
    let (hard, is_idle) = (group.hard(), group.last_leader_contact()? + UNINIT_IDLE_AFTER <= mono);
    is_idle.then_some(ReplicaTombstone { next: group.me(), term: hard.term, vote: hard.vote })
}

/// Periodically looks up the descriptor of a replica that has not heard from a leader, in case it missed its removal.
pub(super) fn look_up_if_leaderless(ctx: &Ctx<'_>, replica: &mut Replica, out: &mut IterationOutput) {
    if replica.next_descriptor_lookup().is_some_and(|at| ctx.mono >= at) {
        replica.record_descriptor_lookup(ctx.mono);
        out.effects.push(lookup(replica.descriptor()));
    }
}

/// Returns the effect that looks up the current owner of the descriptor's start key.
pub(super) fn lookup(descriptor: &RangeDescriptor) -> Effect {
    Effect::LookupDescriptor { range: descriptor.range, key: descriptor.span.start.clone() }
}

/// Deletes all of a range's data from the engine.
pub(super) fn delete_spans(descriptor: &RangeDescriptor, out: &mut IterationOutput) {
    for (start, end) in keys::spans(descriptor.range, &descriptor.span) {
        out.batch.delete_range(start, end);
    }
}

/// Returns the range's tombstone, the default if it has none, or `None` if the tombstone cannot be read.
pub(super) fn read_tombstone(engine: &dyn Reader, range: RangeId) -> Option<ReplicaTombstone> {
    let tombstone = match engine.get(&keys::replica_tombstone(range)) {
        Ok(Some(record)) => ReplicaTombstone::decode(&record).map_err(|error| error.to_string()),
        Ok(None) => Ok(ReplicaTombstone::default()),
        Err(error) => Err(error.to_string()),
    };
    // No replica owns the record, so there is none to quarantine.
    let log = |error: &String| tracing::error!(%range, error, "cannot read a replica tombstone; check the disk");
    tombstone.inspect_err(log).ok()
}

/// Returns whether `number`, a generation or a replica id, may come from a quorum recovery that this store has yet to
/// apply. It then proves no merge or removal, because the recovery still needs the data of the replicas that it
/// replaces. An unreadable record counts too.
pub(super) fn is_from_pending_recovery(engine: &dyn Reader, number: u64) -> bool {
    let number = number.to_be_bytes();
    !engine.get(&keys::pending_recovery()).is_ok_and(|base| base.is_none_or(|base| number[..] < base[..]))
}

/// Returns the first replica id of the last quorum recovery before `replica` was allocated, or 0 if there was none.
/// Every recovery counts from a multiple of [`Generation::RECOVERED_MIN`].
pub(super) const fn recovery_base(replica: ReplicaId) -> ReplicaId {
    ReplicaId(replica.0 - replica.0 % Generation::RECOVERED_MIN.0)
}

/// Returns whether a readable tombstone proves that `replica` was destroyed on this store.
pub(super) fn is_tombstoned(engine: &dyn Reader, range: RangeId, replica: ReplicaId) -> bool {
    read_tombstone(engine, range).is_some_and(|tombstone| tombstone.covers(replica))
}
