//! Describes what one store holds, as input for the planner. A survey changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::engine::{Engine, Reader};
use flotilla_storage::log::{LogPos, LogStore};
use flotilla_storage::state::{ALL_REPLICAS, MergeState, ReplicaTombstone};
use flotilla_storage::{keys, mvcc};
use flotilla_types::{Key, KeySpan, RangeDescriptor, RangeId, ReplicaId, Timestamp, keys as logical};

use super::tail::{StoredReplica, scan};
use super::transactions::{OpenTxns, TxnFragment};
use super::{RecoveryError, staged};
use crate::codec::command::Command;

/// The keys of all addressing records.
const ADDRESSING: KeySpan = KeySpan { start: Key::MIN, end: logical::SYSTEM };

/// The replicas of one store, and what else the store knows about the cluster's ranges.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreSurvey {
    /// The initialized replicas.
    pub replicas: Vec<ReplicaSurvey>,
    /// For each range, the lowest replica id that can still vote on this store. Lower ones are destroyed, superseded or
    /// quarantined.
    pub usable_from: BTreeMap<RangeId, ReplicaId>,
    /// The start and end keys of all descriptors on this store, including those in addressing records and log tails.
    pub boundaries: BTreeSet<Key>,
    /// The highest range id, replica id, generation or term that the store has any record of.
    pub highest_number: u64,
}

/// One initialized replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaSurvey {
    /// The replica's id.
    pub replica: ReplicaId,
    /// The applied descriptor, or that of a committed merge in the log tail. The store has data for its whole span.
    pub descriptor: RangeDescriptor,
    /// The replica's part in a merge: the applied one, or else the first in the log tail.
    pub merge: Option<MergeState>,
    /// The descriptors of the membership changes in the log tail.
    pub unapplied: Vec<RangeDescriptor>,
    /// The last entry that recovery would keep.
    pub last: LogPos,
    /// The applied closed timestamp. One in the tail proves nothing, because it may never have been committed.
    pub closed: Timestamp,
    /// Whether the replica is quarantined, has failed a consistency check, or cannot be read completely.
    pub damaged: bool,
    /// The intents and transaction records, as they are after the log tail.
    pub transactions: Vec<TxnFragment>,
}

/// Surveys a store, which may be running. `unhealthy` is the result of
/// [`RaftStore::unhealthy_replicas`](crate::raftstore::RaftStore::unhealthy_replicas).
///
/// Reads the log tails, locks, transaction records and addressing records, but no other data.
///
/// # Errors
/// Fails if the engine cannot be read, or if the store has not replayed its splits since it started.
pub fn survey(
    engine: &dyn Engine,
    log: &dyn LogStore,
    unhealthy: &[(RangeId, ReplicaId)],
) -> Result<StoreSurvey, RecoveryError> {
    // A split reaches the engine before the log, so in this order no concurrent split appears to be pending.
    let (heads, snapshot) = (log.heads(), engine.snapshot());
    let (engine, unhealthy): (&dyn Reader, BTreeSet<_>) = (&*snapshot, unhealthy.iter().copied().collect());
    let highest_number = staged(engine)?.map_or(0, |staged| staged.plan.base);
    let mut survey = StoreSurvey { highest_number, ..StoreSurvey::default() };
    survey.add_tombstones(engine)?;
    let replicas = StoredReplica::load_copies(engine, &heads, log)?;
    let first_usable = |range, id: ReplicaId| if unhealthy.contains(&(range, id)) { id.next() } else { id };
    for replica in &replicas {
        survey.raise_usable(replica.range(), first_usable(replica.range(), replica.id));
        survey.add_replica(replica, engine, log)?;
    }
    let with_state: BTreeSet<_> = replicas.iter().flat_map(StoredReplica::parts).map(StoredReplica::range).collect();
    for (range, head) in heads {
        survey.raise_usable(range, first_usable(range, head.replica));
        survey.add_numbers([head.hard.term.0]);
        if head.split_origin.is_some() && !with_state.contains(&range) && survey.is_usable(range, head.replica) {
            return Err(RecoveryError::PendingSplit(range));
        }
    }
    Ok(survey)
}

impl StoreSurvey {
    /// Returns whether `replica` can vote on this store. It can if the store has yet to create it.
    pub(super) fn is_usable(&self, range: RangeId, replica: ReplicaId) -> bool {
        self.usable_from.get(&range).is_none_or(|from| replica >= *from)
    }

    /// Records the boundaries and the numbers of a descriptor.
    pub fn add_descriptor(&mut self, descriptor: &RangeDescriptor) {
        self.boundaries.extend([descriptor.span.start.clone(), descriptor.span.end.clone()]);
        self.add_numbers([descriptor.range.0, descriptor.generation.0, descriptor.next_replica.0]);
    }

    fn add_numbers(&mut self, numbers: impl IntoIterator<Item = u64>) {
        self.highest_number = numbers.into_iter().fold(self.highest_number, u64::max);
    }

    fn raise_usable(&mut self, range: RangeId, from: ReplicaId) {
        let known = self.usable_from.entry(range).or_default();
        *known = from.max(*known);
        self.add_numbers([range.0].into_iter().chain((from != ALL_REPLICAS).then_some(from.0)));
    }

    fn add_tombstones(&mut self, engine: &dyn Reader) -> Result<(), RecoveryError> {
        scan(engine, keys::all_replica_tombstones(), |key, value| {
            if let Some(range) = keys::decode_replica_tombstone(key) {
                let tombstone = ReplicaTombstone::decode(value)?;
                self.raise_usable(range, tombstone.next);
                self.add_numbers([tombstone.term.0]);
            }
            Ok(())
        })
    }

    fn add_replica(
        &mut self,
        replica: &StoredReplica,
        engine: &dyn Reader,
        log: &dyn LogStore,
    ) -> Result<(), RecoveryError> {
        let descriptor = replica.descriptor().clone();
        let (mut open, mut unapplied) = (OpenTxns::default(), Vec::new());
        let mut merge = replica.open_merge(&replica.state);
        self.add_descriptor(&descriptor);
        // One corrupt block must not prevent the recovery of the store's other replicas.
        let read = open.load(engine, &descriptor.span).and(self.add_stored_records(engine, &descriptor.span));
        let replayed = replica.replay(log, |entry, _, state| {
            unapplied.extend(entry.conf_change.map(|_| state.descriptor.clone()));
            merge = merge.take().or_else(|| replica.open_merge(state));
            let mut commands = entry.commands.into_iter().flatten();
            commands.try_for_each(|(_, command)| self.add_command(command, &mut open))
        })?;
        let has_verdict = engine.get(&keys::verdict(descriptor.range))?.is_some();
        self.replicas.push(ReplicaSurvey {
            replica: replica.id,
            last: replayed.state.applied.pos,
            closed: replica.state.applied.closed,
            damaged: read.is_err() || replayed.damaged || has_verdict || !self.is_usable(descriptor.range, replica.id),
            transactions: open.into_fragments(),
            descriptor,
            merge,
            unapplied,
        });
        Ok(())
    }

    fn add_command(&mut self, command: Command, open: &mut OpenTxns) -> Result<(), RecoveryError> {
        match command {
            Command::Edit(edits) => edits.into_iter().try_for_each(|edit| open.apply(edit))?,
            Command::Split { right, .. } => self.add_descriptor(&right),
            Command::Write(versions) => {
                versions.changes.iter().for_each(|(key, value)| self.add_record(key, value.as_deref()));
            }
            _ => {}
        }
        Ok(())
    }

    /// Reads the addressing records and the range id counter, as far as they lie in `span`.
    fn add_stored_records(&mut self, engine: &dyn Reader, span: &KeySpan) -> Result<(), RecoveryError> {
        let mut found = BTreeSet::from_iter(Some(logical::range_id_counter()).filter(|key| span.contains(key)));
        if let Some(records) = span.intersection(&ADDRESSING) {
            scan(engine, keys::version_span(&records), |version, _| {
                found.extend(keys::decode_version(version).map(|(key, _)| key));
                Ok(())
            })?;
        }
        for key in found {
            self.add_record(&key, mvcc::newest(engine, &key)?.and_then(|version| version.value).as_deref());
        }
        Ok(())
    }

    fn add_record(&mut self, key: &Key, value: Option<&[u8]>) {
        let Some(value) = value else { return };
        if *key == logical::range_id_counter() {
            self.add_numbers(value.try_into().map(u64::from_be_bytes));
        } else if ADDRESSING.contains(key)
            && let Ok(descriptor) = RangeDescriptor::decode(value)
        {
            self.add_descriptor(&descriptor);
        }
    }
}
