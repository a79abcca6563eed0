//! One store: how its replicas apply entries, install snapshots and are destroyed, and what survives a crash.

use super::cluster::Range;
use super::range::{Command, KEYS, RANGES, RangeId, RangeState, ReplicaId, Step};
use super::rules::{Rule, Rules};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Replica {
    pub id: ReplicaId,
    /// The applied index.
    pub index: u8,
}

/// The contents of the storage engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Engine {
    pub replicas: [Option<Replica>; RANGES],
    /// The lowest replica id that may be created for each range.
    pub tombstones: [ReplicaId; RANGES],
    /// The highest replica id of each range that was destroyed. Only the properties read it.
    pub destroyed: [ReplicaId; RANGES],
    /// The number of writes that are stored for each key, or `None` if the key's data is absent.
    pub data: [Option<u8>; KEYS],
}

/// A snapshot of a range's state at a log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Snapshot {
    pub range: RangeId,
    pub index: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Store {
    pub applied: Engine,
    /// The engine has no write-ahead log, so a crash takes it back to this earlier state.
    ///
    /// The model flushes only where the protocol demands it. A crash after any other flush leaves a state that the
    /// store also reaches by lagging.
    pub flushed: Engine,
    /// The ranges whose Raft log was removed since the last flush.
    pub removed_logs: [bool; RANGES],
    /// The snapshot that is accepted but not ingested yet, and the replica that it absorbs.
    pub incoming: Option<(Snapshot, Option<RangeId>)>,
}

impl Snapshot {
    pub fn state(self, ranges: &[Range]) -> &RangeState {
        &ranges[usize::from(self.range)].log[usize::from(self.index)].state
    }
}

impl Engine {
    pub fn replica(&self, range: RangeId) -> Option<Replica> {
        self.replicas[usize::from(range)]
    }

    /// Returns the applied state of the range's replica.
    pub fn state<'a>(&self, range: RangeId, ranges: &'a [Range]) -> Option<&'a RangeState> {
        self.replica(range).map(|Replica { index, .. }| Snapshot { range, index }.state(ranges))
    }

    pub fn states<'a>(&self, ranges: &'a [Range]) -> impl Iterator<Item = &'a RangeState> {
        (0..RANGES as RangeId).filter_map(|range| self.state(range, ranges))
    }

    /// Creates or replaces a replica, and leaves the data as it is.
    fn put(&mut self, state: &RangeState, index: u8) {
        self.replicas[usize::from(state.id)] = state.member.map(|id| Replica { id, index });
    }

    fn load(&mut self, state: &RangeState) {
        state.keys().for_each(|key| self.data[key] = Some(state.writes[key]));
    }

    fn clear(&mut self, state: &RangeState) {
        state.keys().for_each(|key| self.data[key] = None);
    }

    /// Removes a replica's records but not its data, and returns its id.
    fn remove(&mut self, range: RangeId) -> Option<ReplicaId> {
        let id = self.replicas[usize::from(range)].take()?.id;
        self.destroyed[usize::from(range)] = id;
        Some(id)
    }

    fn destroy(&mut self, state: &RangeState) {
        self.clear(state);
        if let Some(id) = self.remove(state.id) {
            self.tombstones[usize::from(state.id)] = id + 1;
        }
    }

    /// Returns whether the replica that `state` lists for this store may be created.
    fn may_create(&self, state: &RangeState) -> bool {
        self.replica(state.id).is_none() && state.member.is_some_and(|id| id >= self.tombstones[usize::from(state.id)])
    }
}

impl Store {
    pub fn new(states: &[RangeState]) -> Self {
        let mut engine = Engine::default();
        for state in states.iter().filter(|state| state.member.is_some()) {
            engine.put(state, 0);
            engine.load(state);
        }
        Self { applied: engine, flushed: engine, removed_logs: [false; RANGES], incoming: None }
    }

    pub fn flush(self) -> Self {
        Self { flushed: self.applied, removed_logs: [false; RANGES], ..self }
    }

    pub const fn crash(self) -> Self {
        Self { applied: self.flushed, incoming: None, ..self }
    }

    /// Returns whether a snapshot is about to replace or absorb the range's replica, which does nothing until then.
    pub fn is_suspended(&self, range: RangeId) -> bool {
        self.incoming.is_some_and(|(snapshot, absorbed)| snapshot.range == range || absorbed == Some(range))
    }

    /// Applies the next entry of a range. Returns `None` if there is none.
    pub fn apply(mut self, range: RangeId, ranges: &[Range], rules: Rules) -> Option<Self> {
        let replica = self.applied.replica(range).filter(|_| !self.is_suspended(range))?;
        let entry = ranges[usize::from(range)].log.get(usize::from(replica.index) + 1)?;
        if entry.state.member != Some(replica.id) {
            self.applied.destroy(&entry.state);
            return Some(self);
        }
        self.applied.put(&entry.state, replica.index + 1);
        match entry.command? {
            Command::Write { key } => self.applied.data[usize::from(key)].iter_mut().for_each(|writes| *writes += 1),
            Command::Split { right, .. } => {
                let child = Snapshot { range: right, index: 0 }.state(ranges);
                if self.applied.may_create(child) { self.applied.put(child, 0) } else { self.applied.clear(child) }
            }
            Command::Commit { right, .. } => self.absorb(right.id, rules),
            _ => {}
        }
        Some(self)
    }

    /// Removes the right-hand replica of a merge, and keeps its data.
    fn absorb(&mut self, range: RangeId, rules: Rules) {
        self.applied.remove(range);
        if rules.has(Rule::Tombstone) {
            self.applied.tombstones[usize::from(range)] = ReplicaId::MAX;
        }
        self.removed_logs[usize::from(range)] = !rules.has(Rule::LogAfterFlush);
    }

    /// Returns the range whose local replica may still absorb the replica `right`, if there is one.
    fn claimant(&self, right: &RangeState, ranges: &[Range], rules: Rules) -> Option<RangeId> {
        let attempt = right.at(Step::Frozen)?;
        self.applied.state(attempt.left, ranges)?.is_at(Step::Preparing, attempt, rules).then_some(attempt.left)
    }

    /// Validates a snapshot and begins to install it. Returns `None` if the store rejects it.
    pub fn accept(mut self, snapshot: Snapshot, ranges: &[Range], rules: Rules) -> Option<Self> {
        let (state, local) = (snapshot.state(ranges), self.applied.state(snapshot.range, ranges));
        let is_wanted = match self.applied.replica(snapshot.range) {
            Some(replica) => state.member == Some(replica.id) && snapshot.index > replica.index,
            None => self.applied.may_create(state),
        };
        let is_claimed = |local: &RangeState| self.claimant(local, ranges, rules).is_some();
        let stays_frozen = local.is_some_and(|local| is_claimed(local) && state.generation <= local.generation);
        if self.incoming.is_some() || !is_wanted || !rules.allow(Rule::FrozenSnapshots, !stays_frozen) {
            return None;
        }
        let mut absorbed = None;
        for other in self.applied.states(ranges).filter(|other| other.id != state.id && other.overlaps(state)) {
            if self.claimant(other, ranges, rules) == Some(state.id) && rules.has(Rule::SnapshotAbsorbs) {
                absorbed = Some(other.id);
            } else if rules.has(Rule::SnapshotOverlap) {
                return None;
            }
        }
        self.incoming = Some((snapshot, absorbed));
        Some(self)
    }

    /// Ingests the accepted snapshot. An ingestion is durable, and flushes all earlier writes.
    pub fn ingest(mut self, ranges: &[Range], rules: Rules) -> Option<Self> {
        let (snapshot, absorbed) = self.incoming.take()?;
        if let Some(old) = self.applied.state(snapshot.range, ranges) {
            self.applied.clear(old);
        }
        if let Some(right) = absorbed.and_then(|range| self.applied.state(range, ranges)) {
            if rules.has(Rule::SnapshotClears) {
                self.applied.clear(right);
            }
            self.absorb(right.id, rules);
        }
        self.applied.put(snapshot.state(ranges), snapshot.index);
        self.applied.load(snapshot.state(ranges));
        Some(self.flush())
    }

    /// Returns whether `found`, a descriptor that covers the start key of the replica `local`, proves it obsolete.
    pub fn is_obsolete(&self, local: &RangeState, found: &RangeState, ranges: &[Range], rules: Rules) -> bool {
        if found.id == local.id {
            return found.generation >= local.generation && found.member != local.member;
        }
        rules.has(Rule::Orphans)
            && rules.allow(Rule::OrphanGeneration, found.generation > local.generation)
            && rules.allow(Rule::OrphanUnclaimed, self.claimant(local, ranges, rules).is_none())
    }

    /// Destroys a replica with its data. Returns `None` if that has to wait for an ingestion.
    pub fn destroy(mut self, range: RangeId, ranges: &[Range]) -> Option<Self> {
        let state = self.applied.state(range, ranges).filter(|_| !self.is_suspended(range))?;
        self.applied.destroy(state);
        Some(self)
    }
}
