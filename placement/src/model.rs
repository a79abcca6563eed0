//! An in-memory cluster that obeys a real [`Driver`], for planning a cluster that does not exist and for scenario
//! tests.
//!
//! The model has no Raft and no data. A range is its descriptor and a few figures, a command takes effect at once, and
//! a snapshot takes as long as its size requires. The `sim` crate tests the driver against the real protocols instead.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flotilla_types::{
    ConfTarget, Generation, Key, KeySpan, Locality, PeerStatus, RangeChanges, RangeDescriptor, RangeId, RangeLoad,
    RangeReport, ReplicaDescriptor, ReplicaId, ReplicaKind, ReportCursor, SplitAdvice, SplitExpiry, StoreHealth,
    StoreId, StoreReport, Term, Timestamp, keys,
};

use crate::{Action, ClusterSnapshot, Command, CommandError, Config, Driver, Event, Member, Membership, Policy};

/// The virtual time that [`Cluster::tick`] covers.
pub const TICK: Duration = Duration::from_millis(100);
/// The time from the failure of a leader's store to the election of its successor.
const ELECTION_DELAY: Duration = Duration::from_secs(3);
/// The time for which the leader of a merged range reports its size, but not yet its load.
const LOAD_DELAY: Duration = Duration::from_secs(5);
/// The id of the first range. It leaves out the ids of the system ranges, which the model does not have.
const FIRST_RANGE: u64 = 10;
/// The virtual time after which [`settle`] returns the layout even if the driver is still at work.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(4 * 3600);

/// Returns the layout that the driver gives to `ranges` equal ranges with the given policy and load. The stores get the
/// ids 1, 2, and so on. The layout is incomplete if the policy is impossible: see [`Policy::check`].
///
/// # Panics
/// Panics if there are no stores.
#[must_use]
pub fn settle(
    stores: Vec<(Locality, StoreHealth)>,
    policy: &Policy,
    ranges: usize,
    load: RangeLoad,
) -> ClusterSnapshot {
    let mut cluster = Cluster::new(0);
    let ids: Vec<_> = stores.into_iter().map(|(locality, health)| cluster.add_store(locality, health)).collect();
    cluster.configure(|config| {
        let settings = &mut config.settings;
        config.policies.default = policy.clone();
        (settings.snapshots_sent_max, settings.snapshots_received_max) = (u32::MAX, u32::MAX);
        (settings.snapshots_per_link_max, settings.operators_per_second) = (u32::MAX, u32::MAX);
        settings.move_cooldown = Duration::ZERO;
    });
    cluster.create_ranges(ranges, |index| vec![ids[index % ids.len()]]);
    while cluster.now() < SETTLE_TIME_MAX && !cluster.driver().status(cluster.now()).settled {
        cluster.tick();
    }
    let mut snapshot = cluster.driver().snapshot();
    snapshot.ranges.iter_mut().for_each(|range| range.load = load);
    snapshot
}

/// The true state of one range.
#[derive(Debug, Clone)]
pub struct Range {
    /// The descriptor.
    pub descriptor: RangeDescriptor,
    /// The leader's store, which may be down.
    pub leader: StoreId,
    /// The successor list.
    pub successors: Vec<StoreId>,
    /// The stores that are named as holders of read leases.
    pub holders: Vec<StoreId>,
    /// The size, in bytes.
    pub size_bytes: u64,
    /// The load that the leader reports.
    pub load: RangeLoad,
    /// The requests per second by gateway that the leader reports.
    pub gateways: Vec<(StoreId, f32)>,
    /// The advice that the leader reports. A split clears it.
    pub split: Option<SplitAdvice>,
    /// The replicas that the leader reports as unhealthy.
    pub unhealthy: Vec<ReplicaId>,
    /// Whether the leader reports that the replicas have diverged.
    pub is_diverged: bool,
    /// Whether the leader reports that the range is offline for a restore.
    pub is_offline: bool,
    /// Whether the range cannot have the GC threshold of a neighbour, as after a restore. This is not reported.
    pub holds_gc_threshold: bool,
    /// The learners that are receiving a snapshot, each with the time at which it will have caught up.
    pub snapshots: BTreeMap<StoreId, Duration>,
    term: Term,
}

/// The true state of one store.
#[derive(Debug, Clone)]
pub struct Store {
    /// What the store reports about itself.
    pub health: StoreHealth,
    /// Since when the store has been down, or `None` if it is up.
    pub down_since: Option<Duration>,
    /// The reads per second that the store serves under read leases.
    pub leased_reads: Vec<(RangeId, u32)>,
    /// The ranges that changed since the store's last report.
    changed: BTreeSet<RangeId>,
    /// Range reports that are being held back, each with the time at which it is released.
    delayed: VecDeque<(Duration, RangeReport)>,
}

/// A driver, and the stores and ranges that it manages.
#[derive(Debug)]
pub struct Cluster {
    /// The rate at which a snapshot is sent.
    pub snapshot_bytes_per_second: u64,
    /// How old a change to a range is by the time that it is reported.
    pub report_delay: Duration,
    driver: Driver,
    config: Config,
    stores: BTreeMap<StoreId, Store>,
    ranges: BTreeMap<RangeId, Range>,
    /// The ranges that have a snapshot in flight.
    catching_up: BTreeSet<RangeId>,
    /// The ranges that have just merged, each with the time from which its load is known.
    load_known_at: BTreeMap<RangeId, Duration>,
    next_range: RangeId,
    inbox: VecDeque<Event>,
    now: Duration,
    seed: u64,
}

impl Cluster {
    /// Creates a cluster without stores. `seed` seeds its driver.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            snapshot_bytes_per_second: 64 << 20,
            report_delay: Duration::ZERO,
            driver: Driver::new(seed, Duration::ZERO),
            config: Config::default(),
            stores: BTreeMap::new(),
            ranges: BTreeMap::new(),
            catching_up: BTreeSet::new(),
            load_known_at: BTreeMap::new(),
            next_range: RangeId(FIRST_RANGE),
            inbox: VecDeque::new(),
            now: Duration::ZERO,
            seed,
        }
    }

    /// Returns the virtual time.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.now
    }

    /// Returns the current driver.
    #[must_use]
    pub fn driver(&self) -> &Driver {
        &self.driver
    }

    /// Returns the configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the ranges by id.
    #[must_use]
    pub fn ranges(&self) -> &BTreeMap<RangeId, Range> {
        &self.ranges
    }

    /// Returns whether a store is up.
    #[must_use]
    pub fn is_up(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|store| store.down_since.is_none())
    }

    /// Changes the configuration, and tells the driver.
    pub fn configure(&mut self, change: impl FnOnce(&mut Config)) {
        change(&mut self.config);
        self.inbox.retain(|event| !matches!(event, Event::Config(_)));
        self.inbox.push_back(Event::Config(Box::new(self.config.clone())));
    }

    /// Adds an empty store, and returns its id.
    pub fn add_store(&mut self, locality: Locality, health: StoreHealth) -> StoreId {
        let store = StoreId(self.stores.len() as u64 + 1);
        self.stores.insert(
            store,
            Store {
                health,
                down_since: None,
                leased_reads: Vec::new(),
                changed: BTreeSet::new(),
                delayed: VecDeque::new(),
            },
        );
        self.configure(|config| config.members.push(Member { store, locality, membership: Membership::Active }));
        store
    }

    /// Changes a store, if it exists.
    pub fn edit_store(&mut self, store: StoreId, change: impl FnOnce(&mut Store)) {
        self.stores.get_mut(&store).map(change);
    }

    /// Returns the start key of the range at position `index` of [`create_ranges`](Self::create_ranges).
    #[must_use]
    pub fn key(index: usize) -> Key {
        keys::user(&(index as u64).to_be_bytes())
    }

    /// Creates `count` adjacent empty ranges in a cluster that has none, as if by manual splits. `voters` returns the
    /// stores of the range at a position, the leader first.
    pub fn create_ranges(&mut self, count: usize, voters: impl Fn(usize) -> Vec<StoreId>) {
        for index in 0..count {
            let voters = voters(index);
            let replica = |(store, id)| ReplicaDescriptor { replica: ReplicaId(id), store, kind: ReplicaKind::Voter };
            let descriptor = RangeDescriptor {
                range: self.allocate_id(),
                span: KeySpan { start: Self::key(index), end: Self::key(index + 1) },
                generation: Generation(1),
                replicas: voters.iter().copied().zip(1..).map(replica).collect(),
                next_replica: ReplicaId(voters.len() as u64 + 1),
                split_expiry: SplitExpiry::NEVER,
            };
            self.insert(Range {
                descriptor,
                leader: voters[0],
                successors: Vec::new(),
                holders: Vec::new(),
                size_bytes: 0,
                load: RangeLoad::default(),
                gateways: Vec::new(),
                split: None,
                unhealthy: Vec::new(),
                is_diverged: false,
                is_offline: false,
                holds_gc_threshold: false,
                snapshots: BTreeMap::new(),
                term: Term(1),
            });
        }
    }

    fn allocate_id(&mut self) -> RangeId {
        let next = self.next_range.next();
        std::mem::replace(&mut self.next_range, next)
    }

    /// Changes a range, if it exists. Its leader reports the change at the next poll.
    pub fn edit_range(&mut self, id: RangeId, change: impl FnOnce(&mut Range)) {
        if let Some(mut range) = self.ranges.remove(&id) {
            change(&mut range);
            self.insert(range);
        }
    }

    fn insert(&mut self, range: Range) {
        let id = range.descriptor.range;
        self.edit_store(range.leader, |store| _ = store.changed.insert(id));
        if !range.snapshots.is_empty() {
            self.catching_up.insert(id);
        }
        self.ranges.insert(id, range);
    }

    /// Passes an event to the driver at the next tick.
    pub fn send(&mut self, event: Event) {
        self.inbox.push_back(event);
    }

    /// Replaces the driver by a new one, as after a change of the system range's leader.
    pub fn fail_over(&mut self) {
        self.seed += 1;
        self.driver = Driver::new(self.seed, self.now);
        self.inbox.clear();
        self.configure(|_| {});
    }

    /// Advances time by [`TICK`], steps the driver once and executes its actions, which it returns.
    pub fn tick(&mut self) -> Vec<Action> {
        self.now += TICK;
        self.finish_snapshots();
        self.measure_loads();
        self.hold_elections();
        if self.inbox.is_empty() && self.now < self.driver.next_wake() {
            return Vec::new();
        }
        self.inbox.push_front(Event::WallClock(Timestamp::ZERO.plus(self.now)));
        let actions = self.driver.step(self.inbox.drain(..).collect(), self.now);
        for action in &actions {
            let response = match action {
                Action::ReadDescriptors => {
                    Event::Descriptors(Some(self.ranges.values().map(|range| range.descriptor.clone()).collect()))
                }
                Action::Poll { store, cursor } => self.poll(*store, *cursor),
                Action::Send { operator, range, command, .. } => {
                    Event::Response { operator: *operator, result: self.execute(*range, command) }
                }
                Action::Record(_) => continue,
            };
            self.inbox.push_back(response);
        }
        actions
    }

    fn finish_snapshots(&mut self) {
        let now = self.now;
        for id in std::mem::take(&mut self.catching_up) {
            let snapshots = self.ranges[&id].snapshots.clone().into_iter();
            let remaining = snapshots.filter(|(store, done_at)| now < *done_at || !self.is_up(*store)).collect();
            self.edit_range(id, |range| range.snapshots = remaining);
        }
    }

    fn measure_loads(&mut self) {
        for (id, known_at) in std::mem::take(&mut self.load_known_at) {
            if self.now < known_at {
                self.load_known_at.insert(id, known_at);
            } else {
                self.edit_range(id, |_| {});
            }
        }
    }

    fn hold_elections(&mut self) {
        let mut outages = self.stores.values().filter_map(|store| Some(self.now - store.down_since?));
        if !outages.any(|outage| outage >= ELECTION_DELAY) || self.now.subsec_millis() != 0 {
            return;
        }
        let is_lost = |store| self.stores[&store].down_since.is_some_and(|since| self.now - since >= ELECTION_DELAY);
        let leaderless = self.ranges.values().filter(|range| is_lost(range.leader) && self.has_quorum(range));
        let elected = leaderless.filter_map(|range| Some((range.descriptor.range, self.successor(range, |_| true)?)));
        for (id, leader) in elected.collect::<Vec<_>>() {
            self.edit_range(id, |range| range.elect(leader));
        }
    }

    fn has_quorum(&self, range: &Range) -> bool {
        range.descriptor.is_quorum(|replica| self.is_up(replica.store))
    }

    fn successor(&self, range: &Range, is_eligible: impl Fn(&StoreId) -> bool) -> Option<StoreId> {
        let order = range.descriptor.election_order(&range.successors);
        order.into_iter().find(|store| self.is_up(*store) && is_eligible(store))
    }

    fn poll(&mut self, id: StoreId, cursor: ReportCursor) -> Event {
        let down = self.stores.iter().filter_map(|(store, state)| Some((*store, self.now - state.down_since?)));
        let peers = down.map(|(store, time)| PeerStatus { store, unreachable_for: Some(time), round_trip: None });
        let peers = peers.collect();
        let Some(store) = self.stores.get_mut(&id).filter(|store| store.down_since.is_none()) else {
            return Event::PollFailed(id);
        };
        let mut changed = std::mem::take(&mut store.changed);
        if cursor == ReportCursor::default() {
            changed = self.ranges.keys().copied().collect();
        }
        let led = changed.iter().filter_map(|range| self.ranges.get(range)).filter(|range| range.leader == id);
        let unhealthy = led.clone().flat_map(|range| range.unhealthy.iter().map(|id| (range.descriptor.range, *id)));
        let unhealthy: Vec<_> = unhealthy.collect();
        // The list of unhealthy replicas must be complete in every report.
        store.changed.extend(unhealthy.iter().map(|(range, _)| *range));
        let report = |range: &Range| range.report(!self.load_known_at.contains_key(&range.descriptor.range));
        store.delayed.extend(led.map(|range| (self.now + self.report_delay, report(range))));
        let due = store.delayed.partition_point(|(release_at, _)| *release_at <= self.now);
        let ranges = store.delayed.drain(..due).map(|(_, report)| report).collect();
        let cursor = ReportCursor { run: 1, sequence: cursor.sequence + 1 };
        let changes = RangeChanges {
            cursor,
            ranges,
            unhealthy,
            leased_reads: store.leased_reads.clone(),
            ..RangeChanges::default()
        };
        Event::Report(Box::new(StoreReport { store: id, health: store.health, peers, changes }))
    }

    fn execute(&mut self, id: RangeId, command: &Command) -> Result<Vec<RangeDescriptor>, CommandError> {
        let available = self.ranges.get(&id).filter(|range| self.is_up(range.leader) && self.has_quorum(range));
        let mut range = available.ok_or(CommandError::Retry("the range is unavailable".to_owned()))?.clone();
        let mut right = None;
        match command {
            Command::ChangeReplicas { generation, .. } | Command::Split { generation, .. }
                if *generation != range.descriptor.generation =>
            {
                return Err(CommandError::Stale(Box::new(range.descriptor)));
            }
            Command::ChangeReplicas { target, .. } => self.change_replicas(&mut range, target)?,
            Command::Split { key, expiry, .. } => {
                let half = range.split_off(key, self.allocate_id(), *expiry);
                right = Some(half.ok_or(CommandError::Rejected("not a split key".to_owned()))?);
            }
            Command::Merge { left, .. } if **left != range.descriptor => {
                return Err(CommandError::Stale(Box::new(range.descriptor)));
            }
            Command::Merge { right, .. } => self.merge(&mut range, right)?,
            Command::TransferLeader(to) if self.is_up(*to) && range.voters().any(|voter| voter == *to) => {
                range.elect(*to)
            }
            Command::TransferLeader(_) => return Err(CommandError::Retry("the target cannot lead".to_owned())),
            Command::SetSuccessors(list) => range.successors.clone_from(list),
            Command::SetHolders(list) => range.holders.clone_from(list),
        }
        let ranges = [range].into_iter().chain(right);
        let descriptors = ranges.clone().map(|range| range.descriptor).collect();
        ranges.for_each(|range| self.insert(range));
        Ok(descriptors)
    }

    /// Lets `range` absorb the range with the descriptor `right`. Like a real merge, it needs every replica.
    fn merge(&mut self, range: &mut Range, right: &RangeDescriptor) -> Result<(), CommandError> {
        let merged = range.descriptor.merge(right).filter(|merged| !merged.is_joint());
        let merged = merged.ok_or(CommandError::Rejected("the ranges are not colocated neighbours".to_owned()))?;
        let is_complete = |range: &Range| {
            range.snapshots.is_empty() && range.descriptor.replicas.iter().all(|replica| self.is_up(replica.store))
        };
        let absorbed = self.ranges.get(&right.range).filter(|found| found.descriptor == *right);
        let Some(absorbed) = absorbed.filter(|absorbed| is_complete(range) && is_complete(absorbed)) else {
            return Err(CommandError::Retry("the merge was aborted".to_owned()));
        };
        if range.holds_gc_threshold || absorbed.holds_gc_threshold {
            return Err(CommandError::Postponed("the GC thresholds differ".to_owned()));
        }
        range.descriptor = merged;
        range.size_bytes += absorbed.size_bytes;
        range.load.requests += absorbed.load.requests;
        range.load.written_bytes += absorbed.load.written_bytes;
        range.elect(range.leader);
        self.ranges.remove(&right.range);
        self.load_known_at.insert(range.descriptor.range, self.now + LOAD_DELAY);
        Ok(())
    }

    /// Takes the same steps towards `target` as a real range, one per command.
    fn change_replicas(&self, range: &mut Range, target: &ConfTarget) -> Result<(), CommandError> {
        let wanted = || target.voters.iter().chain(&target.learners).copied();
        let is_surplus = |replica: &ReplicaDescriptor| {
            replica.kind == ReplicaKind::Learner && wanted().all(|store| store != replica.store)
        };
        let descriptor = &mut range.descriptor;
        if descriptor.is_joint() {
            for replica in &mut descriptor.replicas {
                replica.kind = if replica.kind.votes_incoming() { ReplicaKind::Voter } else { ReplicaKind::Learner };
            }
        } else if let Some(at) = descriptor.replicas.iter().position(is_surplus) {
            let removed = descriptor.replicas.remove(at);
            range.snapshots.remove(&removed.store);
            range.unhealthy.retain(|replica| *replica != removed.replica);
        } else if let Some(store) = wanted().find(|store| descriptor.on_store(*store).is_none()) {
            let replica = descriptor.next_replica;
            descriptor.replicas.push(ReplicaDescriptor { replica, store, kind: ReplicaKind::Learner });
            descriptor.next_replica = replica.next();
            let seconds = range.size_bytes as f64 / self.snapshot_bytes_per_second as f64;
            range.snapshots.insert(store, self.now + Duration::from_secs_f64(seconds));
        } else if !target.voters.contains(&range.leader)
            && let Some(successor) = self.successor(range, |store| target.voters.contains(store))
        {
            range.elect(successor);
            return Ok(());
        } else if target.voters.iter().any(|store| range.snapshots.contains_key(store)) {
            return Err(CommandError::Retry("a new replica is still catching up".to_owned()));
        } else {
            for replica in &mut range.descriptor.replicas {
                let stays = target.voters.contains(&replica.store) || replica.store == range.leader;
                replica.kind = match (replica.kind, stays) {
                    (ReplicaKind::Learner, true) => ReplicaKind::VoterIncoming,
                    (ReplicaKind::Voter, false) => ReplicaKind::VoterDemoting,
                    (kind, _) => kind,
                };
            }
        }
        range.descriptor.generation = range.descriptor.generation.next();
        Ok(())
    }
}

impl Range {
    /// Returns the stores of the voters, in the incoming configuration if the range is in a joint one.
    pub fn voters(&self) -> impl Iterator<Item = StoreId> {
        self.descriptor.voters_incoming().map(|voter| voter.store)
    }

    fn elect(&mut self, leader: StoreId) {
        (self.leader, self.term) = (leader, self.term.next());
    }

    /// Splits the range, dividing its size and load equally, and returns the right half.
    fn split_off(&mut self, key: &Key, id: RangeId, split_expiry: SplitExpiry) -> Option<Self> {
        let (left, right) = self.descriptor.split(key, id)?;
        (self.descriptor, self.split, self.size_bytes) = (left, None, self.size_bytes / 2);
        self.load = RangeLoad { requests: self.load.requests / 2.0, written_bytes: self.load.written_bytes / 2.0 };
        Some(Self { descriptor: RangeDescriptor { split_expiry, ..right }, ..self.clone() })
    }

    fn report(&self, is_load_known: bool) -> RangeReport {
        RangeReport {
            descriptor: self.descriptor.clone(),
            term: self.term,
            size_bytes: Some(self.size_bytes),
            load: is_load_known.then_some(self.load),
            gateways: self.gateways.clone(),
            successors: self.successors.clone(),
            read_lease_holders: self.holders.clone(),
            lagging: self.snapshots.keys().copied().collect(),
            is_diverged: self.is_diverged,
            is_offline: self.is_offline,
            split: self.split.clone(),
        }
    }
}
