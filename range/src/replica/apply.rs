//! The replicated state machine: turns committed entries into engine writes.
//!
//! Application is deterministic. It reads only the entry and [`RangeState`], never the engine or a clock, so every
//! replica produces the same writes. A command that was evaluated under another lease, or whose keys have been split
//! off, is skipped on every replica.

use bytes::Bytes;
use flotilla_storage::engine::WriteBatch;
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::log::{LogEntry, LogPos};
use flotilla_storage::mvcc;
use flotilla_storage::state::{
    Applied, LeaseState, MergeState, Replacements, Thresholds, encode_replica_id, encode_store_list,
};
use flotilla_types::{
    CheckId, Key, KeySpan, LogIndex, RangeDescriptor, RangeError, RangeId, ReplicaId, RequestId, RestorePhase,
    RestoreState, StoreId, Term, Timestamp, TxnId, TxnRecord,
};
use protobuf::Message as _;
use raft::eraftpb::ConfChangeV2;
use xxhash_rust::xxh64::xxh64;

use super::core::NO_REQUEST_ID;
use crate::codec::command::Command;
use crate::codec::edit::Edit;
use crate::codec::entry::Payload;
use crate::codec::merge::MergeCommand;
use crate::gc::GcState;
use crate::stats::size::LockSize;

/// The log position at which every range starts, whether it was bootstrapped or split off.
pub(crate) const INITIAL: LogPos =
    LogPos { index: RangeDescriptor::INITIAL_INDEX, term: RangeDescriptor::INITIAL_TERM };

/// The usual number of bytes by which a change is larger in the engine than in its command.
const CHANGE_GROWTH_BYTES: usize = 32;
/// Space for the applied state that ends each write batch, in bytes.
const APPLIED_BYTES: usize = 96;

/// The part of a range's replicated state that is kept in memory.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct RangeState {
    pub(crate) descriptor: RangeDescriptor,
    pub(crate) applied: Applied,
    pub(crate) lease: LeaseState,
    pub(crate) thresholds: Thresholds,
    pub(crate) gc: GcState,
    /// The stores that campaign first when the range loses its leader, in order.
    pub(crate) successors: Box<[StoreId]>,
    /// The stores to whose replicas the leader grants read leases, in ascending order.
    pub(crate) read_lease_holders: Box<[StoreId]>,
    /// Boxed, because most ranges have been neither restored nor recovered.
    pub(crate) replacements: Option<Box<Replacements>>,
    /// Present while the range takes part in a merge. `merge::apply` has the transitions.
    pub(crate) merge: Option<Box<MergeState>>,
}

/// The right-hand side of a split that was just applied.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SplitChild {
    /// The index of the split in the parent's log.
    pub(crate) at: LogIndex,
    pub(crate) state: RangeState,
}

/// What an applied entry changed, apart from its engine writes.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct AppliedEntry {
    /// Whether any of the entry's commands took effect.
    pub(crate) accepted: bool,
    pub(crate) lease_changed: bool,
    pub(crate) closed_advanced: bool,
    pub(crate) successors_changed: bool,
    /// Whether a restore has moved the start of the range's history.
    pub(crate) history_reset: bool,
    /// The membership change to apply to the Raft group.
    pub(crate) conf_change: Option<ConfChangeV2>,
    pub(crate) split: Option<Box<SplitChild>>,
    /// Whether the entry's split was rejected. The locks that precede it in the entry take effect regardless.
    pub(crate) split_rejected: bool,
    /// Whether the entry contained a step of a merge.
    pub(crate) merge_advanced: bool,
    /// The right neighbour that the entry merged into this range.
    pub(crate) absorbed: Option<RangeId>,
    /// A consistency check that must hash the range as of this entry.
    pub(crate) check: Option<CheckId>,
    pub(crate) txns: TxnChanges,
    /// The size of the MVCC versions that were written.
    pub(crate) version_bytes: u64,
    /// The locks that were written.
    pub(crate) locks: LockSize,
    /// The commands that took effect, with their request ids. `None` unless the caller requested them.
    pub(crate) commands: Option<Vec<(RequestId, Command)>>,
    /// If the entry raised the GC threshold, the estimated bytes that this has made collectable.
    pub(crate) collected: Option<u64>,
    /// The spans whose versions were removed.
    pub(crate) cleared: Vec<KeySpan>,
}

/// What an applied entry changed in locks and transaction records.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct TxnChanges {
    pub(crate) wrote_lock: bool,
    pub(crate) wrote_record: bool,
    /// The locks that were removed.
    pub(crate) released: Vec<(Key, TxnId)>,
    /// The transactions that ended, by transaction id or by the request id of their commit.
    pub(crate) finished: Vec<TxnId>,
}

impl TxnChanges {
    fn record(&mut self, edit: &Edit) {
        match edit {
            Edit::PutLock { .. } => self.wrote_lock = true,
            Edit::Release { key, txn, .. } => self.released.push((key.clone(), *txn)),
            Edit::Finish { id, .. } => self.finished.push((*id).into()),
            Edit::Record { txn, record, .. } if TxnRecord::is_committed(record) => self.finished.push(*txn),
            Edit::Record { .. } => self.wrote_record = true,
            Edit::DropRecord { txn, .. } => self.finished.push(*txn),
            Edit::ExternalValue { .. } | Edit::Version { .. } => {}
        }
    }
}

impl RangeState {
    /// Applies one entry and adds its writes to `batch`. The caller must add `write_applied` to the same batch. With
    /// `keep_commands`, the result has a copy of the commands that took effect.
    ///
    /// # Errors
    /// The entry cannot be decoded, or has an invalid descriptor. The caller must quarantine the replica.
    pub(crate) fn apply(
        &mut self,
        entry: &LogEntry,
        batch: &mut WriteBatch,
        keep_commands: bool,
    ) -> Result<AppliedEntry, String> {
        let (lease, closed, thresholds) = (self.lease, self.applied.closed, self.thresholds);
        let mut outcome = AppliedEntry { commands: keep_commands.then(Vec::new), ..AppliedEntry::default() };
        // A nonzero kind is a membership change. An entry without data is the one that raft-rs appends after an
        // election.
        if entry.kind != 0 {
            self.apply_conf(entry, batch, &mut outcome)?;
        } else if !entry.data.is_empty() {
            self.apply_payload(entry.pos, entry.data.clone(), batch, &mut outcome)?;
        }
        self.applied.pos = entry.pos;
        self.assert_advanced_from(&lease, closed, thresholds);
        outcome.closed_advanced = self.applied.closed > closed;
        if self.lease != lease {
            outcome.lease_changed = true;
            batch.put(keys::range_record(self.descriptor.range, RangeRecord::Lease), self.lease.encode());
        }
        Ok(outcome)
    }

    /// Asserts that an entry has lowered none of the range's bounds, and that a new lease starts above them. This must
    /// hold whatever the entry contains.
    fn assert_advanced_from(&self, lease: &LeaseState, closed: Timestamp, thresholds: Thresholds) {
        let range = self.descriptor.range;
        let new = self.applied.closed;
        assert!(new >= closed, "{range}: the closed timestamp decreases from {closed} to {new}");
        let new = self.thresholds;
        assert!(
            new.gc >= thresholds.gc && new.dedup_floor_ms >= thresholds.dedup_floor_ms,
            "{range}: a threshold decreases from {thresholds:?} to {new:?}"
        );
        let new = &self.lease;
        assert!(new.read_floor >= lease.read_floor, "{range}: the read floor decreases from {lease:?} to {new:?}");
        if new.seq != lease.seq {
            // A term has one lease, which starts above the reads of earlier ones (docs/design/leases.md, I7 and I8).
            assert!(new.term > lease.term, "{range}: {new:?} does not have a later term than {lease:?}");
            let floor = lease.read_floor.max(closed).max(thresholds.gc).next();
            assert!(new.start >= floor, "{range}: {new:?} starts below {floor}");
        }
    }

    /// Adds the applied state to `batch`, clearing `via_snapshot`. That flag marks a snapshot whose Raft log reset may
    /// not be durable yet, and applying an entry implies that it is.
    pub(crate) fn write_applied(&mut self, batch: &mut WriteBatch) {
        self.applied.via_snapshot = false;
        batch.put(keys::range_record(self.descriptor.range, RangeRecord::Applied), self.applied.encode());
    }

    /// Adds the records that make this range exist on the store as replica `me`.
    pub(crate) fn write_records(&self, me: ReplicaId, batch: &mut WriteBatch) {
        let record = |record| keys::range_record(self.descriptor.range, record);
        batch.put(record(RangeRecord::Descriptor), self.descriptor.encode());
        batch.put(record(RangeRecord::Applied), self.applied.encode());
        batch.put(record(RangeRecord::Lease), self.lease.encode());
        batch.put(record(RangeRecord::ReplicaId), encode_replica_id(me));
        if self.thresholds != Thresholds::default() {
            batch.put(record(RangeRecord::Thresholds), self.thresholds.encode());
        }
        self.gc.write_records(self.descriptor.range, batch);
        if !self.successors.is_empty() {
            batch.put(record(RangeRecord::Successors), encode_store_list(&self.successors));
        }
        if !self.read_lease_holders.is_empty() {
            batch.put(record(RangeRecord::ReadLeaseHolders), encode_store_list(&self.read_lease_holders));
        }
        if let Some(replacements) = &self.replacements {
            batch.put(record(RangeRecord::Replacements), replacements.encode());
        }
        if let Some(merge) = &self.merge {
            batch.put(record(RangeRecord::Merge), merge.encode());
        }
    }

    pub(crate) fn replacements(&self) -> Replacements {
        self.replacements.as_deref().copied().unwrap_or_default()
    }

    pub(crate) fn restore_state(&self) -> Option<RestoreState> {
        self.replacements.as_ref()?.restore
    }

    /// Returns the restore job for which the range is offline, if any.
    pub(crate) fn offline_job(&self) -> Option<u64> {
        self.restore_state().filter(|state| state.is_offline()).map(|state| state.job)
    }

    /// Rejects a read at or below the GC threshold. The threshold itself is excluded, because the tombstone of a key
    /// that was deleted at exactly that time may be gone.
    pub(crate) fn check_gc_threshold(&self, timestamp: Timestamp) -> Result<(), RangeError> {
        check_above(self.thresholds.gc, timestamp)
    }

    fn apply_payload(
        &mut self,
        pos: LogPos,
        data: Bytes,
        batch: &mut WriteBatch,
        outcome: &mut AppliedEntry,
    ) -> Result<(), String> {
        let checksum = self.checksum_after(&data);
        let payload = Payload::decode(self.descriptor.range, data).map_err(|error| error.to_string())?;
        for command in payload.commands {
            let decoded = Command::decode(&command.body).map_err(|error| error.to_string())?;
            let valid = pos.term == payload.term && self.accepts(&decoded, pos.term);
            if valid {
                outcome.accepted = true;
                if let Some(commands) = &mut outcome.commands {
                    commands.push((command.request, decoded.clone()));
                }
                let count = match &decoded {
                    Command::Write(versions) => versions.changes.len(),
                    Command::Edit(edits) => edits.len(),
                    _ => 0,
                };
                batch.reserve(count, command.body.len() + count * CHANGE_GROWTH_BYTES + APPLIED_BYTES);
                self.apply_command(command.request, decoded, pos, batch, outcome);
            } else {
                outcome.split_rejected |= matches!(decoded, Command::Split { .. });
            }
        }
        if outcome.accepted {
            self.applied.checksum = checksum;
        }
        Ok(())
    }

    /// Applies a membership change. The entry's data is the change for raft-rs, and its context is the new descriptor.
    /// Both take effect, or neither.
    fn apply_conf(
        &mut self,
        entry: &LogEntry,
        batch: &mut WriteBatch,
        outcome: &mut AppliedEntry,
    ) -> Result<(), String> {
        let mut change = ConfChangeV2::default();
        change.merge_from_bytes(&entry.data).map_err(|error| error.to_string())?;
        let payload = Payload::decode(self.descriptor.range, entry.context.clone());
        let payload = payload.map_err(|error| error.to_string())?;
        let [command] = &payload.commands[..] else {
            return Err("a membership change entry does not contain exactly one command".to_owned());
        };
        let Command::ChangeReplicas { descriptor } = Command::decode(&command.body).map_err(|e| e.to_string())? else {
            return Err("a membership change entry does not contain a descriptor".to_owned());
        };
        let term = entry.pos.term;
        let current = term == payload.term && term == self.lease.term && !self.lease.ended;
        // A merge relies on both ranges staying on the same stores.
        if !current || descriptor.generation != self.descriptor.generation.next() || self.preparing().is_some() {
            return Ok(());
        }
        // Only splits and merges change the span, and a replica id is never reused.
        let old = &self.descriptor;
        if descriptor.range != old.range || descriptor.span != old.span || descriptor.next_replica < old.next_replica {
            return Err(format!("a membership change cannot replace {old:?} with {descriptor:?}"));
        }
        batch.put(keys::range_record(self.descriptor.range, RangeRecord::Descriptor), descriptor.encode());
        self.descriptor = descriptor;
        self.applied.checksum = self.checksum_after(&entry.context);
        (outcome.accepted, outcome.conf_change) = (true, Some(change));
        Ok(())
    }

    /// Returns the apply checksum that includes `payload`. The previous checksum is the seed, so the result depends on
    /// all applied payloads and on their order.
    fn checksum_after(&self, payload: &[u8]) -> u64 {
        xxh64(payload, self.applied.checksum)
    }

    /// Returns whether a command takes effect: it must belong to the term of the current lease, and its keys must lie
    /// within the range (docs/design/leases.md, 3.5).
    fn accepts(&self, command: &Command, term: Term) -> bool {
        let span = &self.descriptor.span;
        let fits = match command {
            Command::LeaseStart { .. } => return term > self.lease.term && self.frozen_for().is_none(),
            Command::Merge(step) if matches!(**step, MergeCommand::Unfreeze { .. }) => return self.accepts_merge(step),
            Command::Merge(step) => self.accepts_merge(step),
            // The range must stay the left neighbour of the one that it may have frozen.
            Command::Split { .. } if self.merge.is_some() => false,
            Command::Write(versions) => versions.changes.iter().all(|(key, _)| span.contains(key)),
            Command::Edit(edits) => edits.iter().all(|edit| span.contains(edit.key())),
            Command::Split { left, right, .. } => {
                self.descriptor.split(&right.span.start, right.range).is_some_and(|halves| {
                    halves.0 == *left && RangeDescriptor { split_expiry: right.split_expiry, ..halves.1 } == *right
                })
            }
            Command::SetSplitExpiry { generation, .. } => {
                *generation == self.descriptor.generation && self.merge.is_none()
            }
            // This command takes no latches, so a split may have been applied since it was proposed. It would then
            // delete records of the right-hand side but raise the dedup floor only on the left.
            Command::DedupGc { records, .. } => records.iter().all(|(anchor, _)| span.contains(anchor)),
            Command::ClearVersions { span: cleared } => span.covers(cleared),
            Command::SetRestoreState { state, .. } => state.may_follow(self.restore_state()),
            Command::Check { .. }
            | Command::EndLease { .. }
            | Command::Gc { .. }
            | Command::AddGarbage(_)
            | Command::Close { .. }
            | Command::SetReadLeaseHolders { .. }
            | Command::SetSuccessors { .. } => true,
            // A new descriptor is valid only inside a membership change entry.
            Command::ChangeReplicas { .. } => false,
        };
        term == self.lease.term && !self.lease.ended && fits
    }

    fn apply_command(
        &mut self,
        request: RequestId,
        command: Command,
        pos: LogPos,
        batch: &mut WriteBatch,
        outcome: &mut AppliedEntry,
    ) {
        match command {
            Command::LeaseStart { replica, store, start } => {
                let LeaseState { read_floor, seq, .. } = self.lease;
                let start = start.max(read_floor.next()).max(self.applied.closed.next());
                // Current reads and writes must be above the GC threshold even if this leader's clock is behind.
                let start = start.max(self.thresholds.gc.next());
                self.lease =
                    LeaseState { term: pos.term, replica, store, start, ended: false, read_floor, seq: seq + 1 };
            }
            Command::Write(versions) => {
                // Loads have no request id, which would double the size of a short index entry.
                let (before, writer) = (batch.bytes, (request != NO_REQUEST_ID).then_some(request));
                for (key, value) in &versions.changes {
                    mvcc::write(batch, key, versions.timestamp, value.as_deref(), writer);
                }
                outcome.version_bytes += (batch.bytes - before) as u64;
                self.applied.newest_version = self.applied.newest_version.max(versions.timestamp);
                if let Some((anchor, record)) = versions.dedup_record {
                    batch.put(keys::dedup_record(&anchor, request), record);
                }
            }
            Command::Edit(edits) => {
                // Versions and locks are far apart in the engine, and a memtable inserts consecutive keys much faster.
                let before = batch.bytes;
                for edit in &edits {
                    if let Edit::Version { timestamp, .. } = edit {
                        self.applied.newest_version = self.applied.newest_version.max(*timestamp);
                        edit.apply(batch);
                    }
                }
                outcome.version_bytes += (batch.bytes - before) as u64;
                outcome.txns.released.reserve(edits.iter().filter(|edit| matches!(edit, Edit::Release { .. })).count());
                for edit in edits.iter().filter(|edit| !matches!(edit, Edit::Version { .. })) {
                    outcome.txns.record(edit);
                    let (before, is_lock) = (batch.bytes, matches!(edit, Edit::PutLock { .. }));
                    edit.apply(batch);
                    if is_lock {
                        outcome.locks.add(LockSize { count: 1, bytes: (batch.bytes - before) as u64 });
                    }
                }
            }
            Command::Split { left, right, floor } => {
                let span = &self.descriptor.span;
                assert!(
                    left.span.start == span.start && left.span.end == right.span.start && right.span.end == span.end,
                    "{} and {} do not partition {span}",
                    left.span,
                    right.span
                );
                batch.put(keys::range_record(left.range, RangeRecord::Descriptor), left.encode());
                self.descriptor = left;
                let Applied { closed, newest_version, .. } = self.applied;
                let applied = Applied { pos: INITIAL, closed, newest_version, ..Applied::default() };
                let lease = LeaseState { read_floor: floor, ..LeaseState::default() };
                // Versions and dedup records are stored by key, so the right-hand side inherits both thresholds.
                let state = Self {
                    descriptor: right,
                    applied,
                    lease,
                    thresholds: self.thresholds,
                    gc: self.gc.clone(),
                    successors: self.successors.clone(),
                    read_lease_holders: self.read_lease_holders.clone(),
                    replacements: self.replacements.clone(),
                    merge: None,
                };
                outcome.split = Some(Box::new(SplitChild { at: pos.index, state }));
            }
            Command::SetSplitExpiry { generation, expiry } => {
                (self.descriptor.generation, self.descriptor.split_expiry) = (generation.next(), expiry);
                batch.put(keys::range_record(self.descriptor.range, RangeRecord::Descriptor), self.descriptor.encode());
            }
            Command::Merge(step) => {
                outcome.merge_advanced = true;
                outcome.absorbed = self.apply_merge(*step, pos.index, batch);
            }
            Command::Check { check } => outcome.check = Some(check),
            Command::Close { at } => self.applied.closed = self.applied.closed.max(at),
            Command::EndLease { floor } => {
                self.lease.ended = true;
                self.lease.read_floor = self.lease.read_floor.max(floor);
            }
            Command::DedupGc { floor_ms, records } => {
                for (anchor, id) in records {
                    batch.delete(keys::dedup_record(&anchor, id));
                }
                self.thresholds.dedup_floor_ms = self.thresholds.dedup_floor_ms.max(floor_ms);
                let record = keys::range_record(self.descriptor.range, RangeRecord::Thresholds);
                batch.put(record, self.thresholds.encode());
            }
            Command::Gc { threshold, scan } if threshold > self.thresholds.gc => {
                self.thresholds.gc = threshold;
                let record = keys::range_record(self.descriptor.range, RangeRecord::Thresholds);
                batch.put(record, self.thresholds.encode());
                outcome.collected = Some(self.gc.raise(self.descriptor.range, threshold, scan, batch).bytes);
            }
            Command::AddGarbage(garbage) => self.gc.add(self.descriptor.range, garbage, batch),
            Command::SetSuccessors { stores } => {
                batch.put(
                    keys::range_record(self.descriptor.range, RangeRecord::Successors),
                    encode_store_list(&stores),
                );
                self.successors = stores;
                outcome.successors_changed = true;
            }
            Command::SetReadLeaseHolders { stores } => {
                let record = keys::range_record(self.descriptor.range, RangeRecord::ReadLeaseHolders);
                batch.put(record, encode_store_list(&stores));
                self.read_lease_holders = stores;
            }
            Command::SetRestoreState { state, at } => {
                let replacements = self.replacements.get_or_insert_default();
                // A range keeps its data while it is read-only.
                let phases = [Some(state), replacements.restore.replace(state)].map(|it| it.map(|it| it.phase));
                if !phases.contains(&Some(RestorePhase::ReadOnly)) {
                    replacements.history_start = replacements.history_start.max(at);
                    outcome.history_reset = true;
                }
                batch.put(keys::range_record(self.descriptor.range, RangeRecord::Replacements), replacements.encode());
            }
            Command::ClearVersions { span } => {
                let (start, end) = keys::version_span(&span);
                batch.delete_range(start, end);
                outcome.cleared.push(span);
            }
            Command::Gc { .. } | Command::ChangeReplicas { .. } => {}
        }
    }
}

/// Rejects a timestamp at or below a GC threshold. A threshold of zero rejects nothing.
pub(super) fn check_above(threshold: Timestamp, timestamp: Timestamp) -> Result<(), RangeError> {
    if timestamp <= threshold && threshold > Timestamp::ZERO {
        return Err(RangeError::BelowGcThreshold { timestamp, threshold });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Generation, KeySpan, ReplicaDescriptor, ReplicaKind, SplitExpiry, keys::user};

    use super::*;
    use crate::codec::command::Versions;
    use crate::codec::entry::EntryCommand;

    const RANGE: RangeId = RangeId(7);
    const TERM: Term = Term(6);

    /// Returns the state of a range from "a" to "m" that has a lease in `TERM`.
    fn state() -> RangeState {
        let descriptor = RangeDescriptor {
            range: RANGE,
            span: KeySpan::new(user(b"a"), user(b"m")).unwrap(),
            generation: Generation(2),
            replicas: Default::default(),
            next_replica: ReplicaId(3),
            split_expiry: SplitExpiry::NONE,
        };
        RangeState {
            descriptor,
            applied: Applied::default(),
            lease: LeaseState { term: TERM, ..LeaseState::default() },
            thresholds: Thresholds::default(),
            gc: GcState::default(),
            successors: Box::default(),
            read_lease_holders: Box::default(),
            replacements: None,
            merge: None,
        }
    }

    /// Applies `command` as the next entry, and returns whether it took effect.
    fn apply(state: &mut RangeState, command: &Command) -> Result<bool, String> {
        let commands = vec![EntryCommand { request: RequestId([0; 16]), body: command.encode() }];
        let payload = Payload { term: TERM, commands: commands.into() }.encode(RANGE);
        let pos = LogPos { index: state.applied.pos.index.next(), term: TERM };
        let entry = match command {
            Command::ChangeReplicas { .. } => LogEntry { pos, kind: 2, data: Bytes::new(), context: payload },
            _ => LogEntry { pos, kind: 0, data: payload, context: Bytes::new() },
        };
        Ok(state.apply(&entry, &mut WriteBatch::default(), false)?.accepted)
    }

    #[test]
    fn left_hand_side_does_not_expire_records_that_were_split_off() {
        let expires = |anchor: &[u8]| {
            let records = vec![(user(anchor), RequestId::new(1, 1, 1))];
            apply(&mut state(), &Command::DedupGc { floor_ms: 9, records }).unwrap()
        };
        assert!(!expires(b"n"), "the dedup floor would rise only on the left-hand side");
        assert!(expires(b"b"));
    }

    /// Returns the apply checksum after one write of each value.
    fn checksum_of(values: &[&'static [u8]]) -> u64 {
        let mut state = state();
        for value in values {
            let changes = vec![(user(b"b"), Some(Bytes::from_static(value)))];
            let versions = Versions { timestamp: Timestamp::from_wall(1), changes, dedup_record: None };
            assert_eq!(apply(&mut state, &Command::Write(versions)), Ok(true));
        }
        state.applied.checksum
    }

    #[test]
    fn entries_with_the_same_crc_have_different_checksums() {
        let [one, other] = crate::util::hash::crc_collision();
        assert_ne!(checksum_of(&[one]), checksum_of(&[other]));
    }

    #[test]
    fn checksum_depends_on_the_order_of_distant_entries() {
        let mut values: [&[u8]; 65] = [b"same"; 65];
        values[0] = b"moved";
        let before = checksum_of(&values);
        values.swap(0, 64);
        assert_ne!(checksum_of(&values), before);
    }

    #[test]
    fn membership_change_cannot_move_the_range_or_reuse_replica_ids() {
        let voter = ReplicaDescriptor { replica: ReplicaId(1), store: StoreId(1), kind: ReplicaKind::Voter };
        let replicas = [voter].into_iter().collect();
        let valid = RangeDescriptor { generation: Generation(3), replicas, ..state().descriptor };
        let change = |descriptor| apply(&mut state(), &Command::ChangeReplicas { descriptor });
        for invalid in [
            RangeDescriptor { range: RANGE.next(), ..valid.clone() },
            RangeDescriptor { span: KeySpan::ALL, ..valid.clone() },
            RangeDescriptor { next_replica: ReplicaId(2), ..valid.clone() },
        ] {
            let error = change(invalid).unwrap_err();
            assert!(error.contains("cannot replace"), "{error}");
        }
        assert_eq!(change(valid), Ok(true));
    }
}
