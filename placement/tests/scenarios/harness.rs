//! Runs a model cluster, checks the driver's invariants against the cluster's true state, and measures the outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_placement::model::{Cluster, Range, TICK};
use flotilla_placement::{Action, Command, Membership, Notice, NoticeKind, OperatorId, Policy, Status};
use flotilla_types::{KeySpan, Locality, RangeId, RangeLoad, StoreHealth, StoreId, stable_hash};

pub(crate) const DECOMMISSIONING: Membership = Membership::Decommissioning { forced: false };
pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const HEALTH: StoreHealth = StoreHealth {
    cpus: 8,
    spare_cpu_percent: None,
    capacity_bytes: 1 << 40,
    available_bytes: 1 << 39,
    watermark_bytes: 1024 * MIB,
    disk_full: false,
    log_sync: Duration::from_millis(2),
    declines_leadership: false,
    problem: None,
    is_out_of_service: false,
    is_damaged: false,
};

pub(crate) const fn minutes(count: u64) -> Duration {
    Duration::from_secs(60 * count)
}

pub(crate) fn at(locality: &str) -> Locality {
    locality.parse().unwrap()
}

/// Returns the localities of `nodes` nodes in each of the datacenters a, b and c. Node n of a datacenter is in rack n %
/// 3.
pub(crate) fn three_datacenters(nodes: usize) -> Vec<String> {
    let datacenter = |name| (0..nodes).map(move |node| format!("dc={name},rack={}", node % 3));
    ["a", "b", "c"].into_iter().flat_map(datacenter).collect()
}

/// What has happened since the figures were last printed.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    /// The replicas that were added, and their size in bytes.
    pub(crate) replica_moves: u64,
    pub(crate) bytes_moved: u64,
    /// The transfers that the driver ordered.
    pub(crate) transfers: u64,
    pub(crate) successor_changes: u64,
    /// The replicas and leaders that returned to a store which they had left.
    pub(crate) replicas_undone: u64,
    pub(crate) transfers_undone: u64,
    /// The time that ranges spent one failure away from losing their quorum, summed over ranges.
    pub(crate) at_risk: Duration,
    pub(crate) notices: Vec<Notice>,
    /// The time from the start of the measurement to the last command.
    pub(crate) convergence: Duration,
    started: Duration,
    replicas_removed: BTreeSet<(RangeId, StoreId)>,
    leaders_removed: BTreeSet<(RangeId, StoreId)>,
}

impl Figures {
    pub(crate) fn moves(&self) -> u64 {
        self.replica_moves + self.transfers
    }

    pub(crate) fn count(&self, kind: NoticeKind) -> usize {
        self.notices.iter().filter(|notice| notice.kind == kind).count()
    }

    pub(crate) fn has_notice(&self, kind: NoticeKind, text: &str) -> bool {
        self.notices.iter().any(|notice| notice.kind == kind && notice.message.contains(text))
    }
}

pub(crate) struct Scenario {
    pub(crate) cluster: Cluster,
    /// Whether the administrator has asked for something that lowers fault tolerance.
    pub(crate) may_weaken: bool,
    pub(crate) figures: Figures,
    /// All actions so far, if requested.
    pub(crate) trace: Option<Vec<Action>>,
    /// The stores and the voters of each range at its last command.
    layouts: BTreeMap<RangeId, (Vec<StoreId>, Vec<StoreId>)>,
    /// The leader of each range at its last command.
    leaders: BTreeMap<RangeId, StoreId>,
    /// The operator that last sent a command to each range, and the operators that were superseded.
    operators: BTreeMap<RangeId, OperatorId>,
    superseded: BTreeSet<OperatorId>,
    /// When each store last failed or returned.
    flipped_at: BTreeMap<StoreId, Duration>,
}

impl Scenario {
    /// Creates a cluster as it is after a bulk load: all ranges have 64 MiB and one replica, on store 1.
    pub(crate) fn new(localities: &[impl AsRef<str>], ranges: usize, seed: u64) -> Self {
        let mut cluster = Cluster::new(seed);
        localities.iter().for_each(|locality| _ = cluster.add_store(at(locality.as_ref()), HEALTH));
        cluster.create_ranges(ranges, |_| vec![StoreId(1)]);
        let mut scenario = Self {
            cluster,
            may_weaken: false,
            figures: Figures::default(),
            trace: None,
            layouts: BTreeMap::new(),
            leaders: BTreeMap::new(),
            operators: BTreeMap::new(),
            superseded: BTreeSet::new(),
            flipped_at: BTreeMap::new(),
        };
        scenario.edit_ranges(|_, range| range.size_bytes = 64 * MIB);
        scenario
    }

    /// Creates a cluster that has been balanced for long enough that no cooldown applies.
    pub(crate) fn balanced(localities: &[impl AsRef<str>], ranges: usize) -> Self {
        let mut scenario = Self::new(localities, ranges, 1);
        scenario.settle();
        scenario.run(minutes(11));
        scenario.settle();
        scenario.reset();
        scenario
    }

    /// Edits all ranges. `edit` also gets the range's position in key order.
    pub(crate) fn edit_ranges(&mut self, mut edit: impl FnMut(usize, &mut Range)) {
        let mut ranges: Vec<_> = self.ranges().map(|r| (r.descriptor.span.start.clone(), r.descriptor.range)).collect();
        ranges.sort();
        for (index, (_, id)) in ranges.into_iter().enumerate() {
            self.cluster.edit_range(id, |range| edit(index, range));
        }
    }

    /// Gives each range the request rate that `requests` returns for it, distorted by up to `noise` either way.
    pub(crate) fn set_load(&mut self, noise: f32, requests: impl Fn(usize, &Range) -> f32) {
        let now = self.cluster.now().as_millis() as u64;
        self.edit_ranges(|index, range| {
            let random = (stable_hash(now, index as u64) % 2001) as f32 / 1000.0 - 1.0;
            let requests = requests(index, range) * (1.0 + noise * random);
            range.load = RangeLoad { requests, written_bytes: requests * 1000.0 };
        });
    }

    /// Sets the policy of the ranges at the given positions.
    pub(crate) fn set_policy(&mut self, positions: std::ops::Range<usize>, policy: Policy) {
        let span = KeySpan { start: Cluster::key(positions.start), end: Cluster::key(positions.end) };
        self.cluster.configure(|config| config.policies.set(span, policy).unwrap());
    }

    pub(crate) fn set_membership(&mut self, store: StoreId, membership: Membership) {
        self.cluster.configure(|config| config.members[store.0 as usize - 1].membership = membership);
    }

    pub(crate) fn set_up(&mut self, stores: &[StoreId], is_up: bool) {
        let now = self.cluster.now();
        for store in stores.iter().filter(|store| self.cluster.is_up(**store) != is_up).collect::<Vec<_>>() {
            self.cluster.edit_store(*store, |store| store.down_since = (!is_up).then_some(now));
            self.flipped_at.insert(*store, now);
        }
    }

    pub(crate) fn fail_over(&mut self) {
        self.cluster.fail_over();
        self.operators.clear();
        self.superseded.clear();
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = &Range> {
        self.cluster.ranges().values()
    }

    /// Returns the ranges whose start key is that of one of the given positions, or lies between them.
    pub(crate) fn ranges_at(&self, positions: std::ops::Range<usize>) -> Vec<&Range> {
        let keys = Cluster::key(positions.start)..Cluster::key(positions.end);
        self.ranges().filter(|range| keys.contains(&range.descriptor.span.start)).collect()
    }

    pub(crate) fn status(&self) -> Status {
        self.cluster.driver().status(self.cluster.now())
    }

    pub(crate) fn locality(&self, store: StoreId) -> &Locality {
        &self.cluster.config().members[store.0 as usize - 1].locality
    }

    pub(crate) fn stores_in(&self, selector: &str) -> Vec<StoreId> {
        let (members, selector) = (self.cluster.config().members.iter(), at(selector));
        members.filter(|member| member.locality.matches(&selector)).map(|member| member.store).collect()
    }

    /// Returns the stores that are up and active.
    pub(crate) fn working_stores(&self) -> Vec<StoreId> {
        let active = self.cluster.config().members.iter().filter(|member| member.membership == Membership::Active);
        active.map(|member| member.store).filter(|store| self.cluster.is_up(*store)).collect()
    }

    pub(crate) fn leaders_on(&self, store: StoreId) -> f64 {
        self.ranges().filter(|range| range.leader == store).count() as f64
    }

    pub(crate) fn replicas_on(&self, store: StoreId) -> f64 {
        self.ranges().filter(|range| range.descriptor.on_store(store).is_some()).count() as f64
    }

    pub(crate) fn requests_on(&self, store: StoreId) -> f64 {
        self.ranges().filter(|range| range.leader == store).map(|range| f64::from(range.load.requests)).sum()
    }

    /// Returns the imbalance of a figure over the working stores.
    pub(crate) fn store_imbalance(&self, figure: fn(&Self, StoreId) -> f64) -> f64 {
        imbalance(self.working_stores().into_iter().map(|store| figure(self, store)))
    }

    /// Returns the imbalance of the leaders per working store over the datacenters.
    pub(crate) fn datacenter_imbalance(&self) -> f64 {
        let mut datacenters: BTreeMap<Locality, (f64, f64)> = BTreeMap::new();
        for store in self.working_stores() {
            let (leaders, stores) = datacenters.entry(self.locality(store).datacenter()).or_default();
            (*leaders, *stores) = (*leaders + self.leaders_on(store), *stores + 1.0);
        }
        imbalance(datacenters.into_values().map(|(leaders, stores)| leaders / stores))
    }

    pub(crate) fn reset(&mut self) -> Figures {
        std::mem::replace(&mut self.figures, Figures { started: self.cluster.now(), ..Figures::default() })
    }

    /// Prints the figures, returns them, and starts a new measurement.
    pub(crate) fn report(&mut self, name: &str) -> Figures {
        let figures = self.reset();
        println!(
            "{name}: imbalance of leaders {:.1} % by datacenter, {:.1} % by store; of replicas {:.1} %; converged in \
             {:.0?}; {} replica moves ({} MiB, {} undone); {} transfers ({} undone); {} successor lists; {} \
             range-seconds at risk",
            100.0 * self.datacenter_imbalance(),
            100.0 * self.store_imbalance(Self::leaders_on),
            100.0 * self.store_imbalance(Self::replicas_on),
            figures.convergence,
            figures.replica_moves,
            figures.bytes_moved / MIB,
            figures.replicas_undone,
            figures.transfers,
            figures.transfers_undone,
            figures.successor_changes,
            figures.at_risk.as_secs(),
        );
        figures
    }

    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.cluster.now() + time;
        while self.cluster.now() < end {
            self.tick();
        }
    }

    /// Runs until the driver has been settled for ten seconds, and checks that it stopped at a sound layout.
    pub(crate) fn settle(&mut self) {
        let (deadline, mut quiet_since) = (self.cluster.now() + minutes(60), self.cluster.now());
        while self.cluster.now() - quiet_since < Duration::from_secs(10) + self.cluster.report_delay {
            self.run(Duration::from_secs(1));
            let status = self.status();
            assert!(self.cluster.now() < deadline, "the driver does not settle: {status:#?}");
            if !status.settled {
                quiet_since = self.cluster.now();
            }
        }
        self.check_diversity();
    }

    fn tick(&mut self) {
        if self.cluster.ranges().last_key_value().is_some_and(|(newest, _)| !self.layouts.contains_key(newest)) {
            self.ranges().cloned().collect::<Vec<_>>().iter().for_each(|range| self.on_layout(range));
        }
        let actions = self.cluster.tick();
        for action in &actions {
            match action {
                Action::Send { operator, range, command, .. } => {
                    self.on_command(*operator, *range, command);
                }
                Action::Record(notice) => self.figures.notices.push(notice.clone()),
                Action::Poll { .. } | Action::ReadDescriptors => {}
            }
        }
        if actions.iter().any(|action| matches!(action, Action::Send { .. })) {
            self.check_budgets();
        }
        if self.cluster.now().subsec_millis() < TICK.subsec_millis() {
            let at_risk =
                self.ranges().filter(|range| self.spare_voters(&range.voters().collect::<Vec<_>>(), None) == 0);
            self.figures.at_risk += Duration::from_secs(at_risk.count() as u64);
        }
        self.trace.iter_mut().for_each(|trace| trace.extend(actions.iter().cloned()));
    }

    fn on_command(&mut self, operator: OperatorId, id: RangeId, command: &Command) {
        assert!(!self.superseded.contains(&operator), "{id} has two operators at once");
        self.superseded.extend(self.operators.insert(id, operator).filter(|previous| *previous != operator));
        let Some(range) = self.cluster.ranges().get(&id).cloned() else { return };
        assert!(range.descriptor.on_store(range.leader).is_some(), "the leader of {id} was removed");
        self.figures.convergence = self.cluster.now() - self.figures.started;
        match command {
            Command::TransferLeader(to) if range.leader == *to => {
                self.figures.transfers += 1;
                self.figures.transfers_undone += u64::from(self.figures.leaders_removed.contains(&(id, *to)));
                self.figures.leaders_removed.insert((id, self.leaders[&id]));
            }
            Command::SetSuccessors(_) => self.figures.successor_changes += 1,
            _ => {}
        }
        self.on_layout(&range);
    }

    fn on_layout(&mut self, range: &Range) {
        let id = range.descriptor.range;
        let stores: Vec<_> = range.descriptor.replicas.iter().map(|replica| replica.store).collect();
        let voters: Vec<_> = range.voters().collect();
        self.leaders.insert(id, range.leader);
        let Some((stores_before, voters_before)) = self.layouts.insert(id, (stores.clone(), voters.clone())) else {
            return;
        };
        for added in stores.iter().filter(|store| !stores_before.contains(store)) {
            self.figures.replica_moves += 1;
            self.figures.bytes_moved += range.size_bytes;
            self.figures.replicas_undone += u64::from(self.figures.replicas_removed.contains(&(id, *added)));
        }
        let removed = stores_before.iter().filter(|store| !stores.contains(store));
        self.figures.replicas_removed.extend(removed.map(|store| (id, *store)));
        if voters != voters_before {
            self.check_change(range, &voters_before, &voters);
        }
    }

    /// Returns how many more voters can fail without loss of quorum, after the loss of `datacenter` if one is given.
    fn spare_voters(&self, voters: &[StoreId], datacenter: Option<&Locality>) -> i64 {
        let is_left = |store: &&StoreId| {
            self.cluster.is_up(**store) && datacenter.is_none_or(|lost| !self.locality(**store).matches(lost))
        };
        voters.iter().filter(is_left).count() as i64 - (voters.len() as i64 / 2 + 1)
    }

    /// Invariants 1 and 5: a change of voters lowers no fault tolerance, and leaves an odd number.
    fn check_change(&self, range: &Range, before: &[StoreId], after: &[StoreId]) {
        let id = range.descriptor.range;
        // The driver needs a few seconds to notice that a store has failed or returned.
        let is_recent = |at: &Duration| self.cluster.now() - *at < Duration::from_secs(6);
        let is_news = before.iter().chain(after).any(|store| self.flipped_at.get(store).is_some_and(is_recent));
        if self.may_weaken || is_news || !range.unhealthy.is_empty() {
            return;
        }
        assert!(after.len() % 2 == 1, "{id} went from {before:?} to the even {after:?}");
        let survives_datacenter = |voters: &[StoreId]| {
            voters.iter().all(|voter| self.spare_voters(voters, Some(&self.locality(*voter).datacenter())) >= 0)
        };
        let is_weaker = self.spare_voters(after, None) < self.spare_voters(before, None)
            || (survives_datacenter(before) && !survives_datacenter(after));
        assert!(!is_weaker, "{id} tolerates fewer failures on {after:?} than on {before:?}");
    }

    /// Invariant 3: the snapshots in flight are within the budgets.
    fn check_budgets(&self) {
        let (mut sent, mut received, mut links) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        // An election hands a snapshot to a leader that did not start it.
        let elections_are_over = self.flipped_at.values().all(|at| self.cluster.now() - *at > minutes(1));
        for range in self.ranges().filter(|range| range.descriptor.is_quorum(|voter| self.cluster.is_up(voter.store))) {
            for receiver in range.snapshots.keys().filter(|store| self.cluster.is_up(**store)) {
                *received.entry(*receiver).or_insert(0) += 1;
                *sent.entry(range.leader).or_insert(0) += u32::from(elections_are_over);
                let link = (self.locality(range.leader).datacenter(), self.locality(*receiver).datacenter());
                *links.entry(link.clone()).or_insert(0) += u32::from(elections_are_over && link.0 != link.1);
            }
        }
        let settings = self.cluster.config().settings;
        assert!(sent.values().all(|count| *count <= settings.snapshots_sent_max), "snapshots sent: {sent:?}");
        assert!(received.values().all(|count| *count <= settings.snapshots_received_max), "received: {received:?}");
        assert!(links.values().all(|count| *count <= settings.snapshots_per_link_max), "by link: {links:?}");
    }

    /// Invariant 5: no two voters share a datacenter while another has none, unless a policy has a say in it.
    fn check_diversity(&self) {
        let policies = &self.cluster.config().policies;
        let is_plain = |policy: &Policy| *policy == Policy { replicas: policy.replicas, ..Policy::default() };
        let has_derived = !self.cluster.config().derived.policies().is_empty();
        if has_derived || !is_plain(&policies.default) || !policies.spans().iter().all(|entry| is_plain(&entry.policy))
        {
            return;
        }
        let datacenters = |stores: &[StoreId]| {
            stores.iter().map(|store| self.locality(*store).datacenter()).collect::<BTreeSet<_>>().len()
        };
        let available = datacenters(&self.working_stores());
        for range in self.ranges().filter(|range| range.voters().all(|voter| self.cluster.is_up(voter))) {
            let voters: Vec<_> = range.voters().collect();
            assert!(datacenters(&voters) >= available.min(voters.len()), "{} is on {voters:?}", range.descriptor.range);
        }
    }
}

/// Returns the largest deviation from the mean, as a fraction of the mean.
pub(crate) fn imbalance(values: impl Iterator<Item = f64>) -> f64 {
    let values: Vec<_> = values.collect();
    let mean = values.iter().sum::<f64>() / values.len() as f64;
    values.iter().map(|value| (value - mean).abs() / mean).fold(0.0, f64::max)
}

/// Asserts that leaders and replicas are as even as whole numbers allow in a cluster of about 120 ranges.
#[track_caller]
pub(crate) fn assert_even(scenario: &Scenario) {
    let stores = scenario.working_stores();
    let leaders: Vec<_> = stores.iter().map(|store| scenario.leaders_on(*store)).collect();
    let replicas: Vec<_> = stores.iter().map(|store| scenario.replicas_on(*store)).collect();
    assert!(scenario.datacenter_imbalance() <= 0.05, "leaders: {leaders:?}");
    assert!(scenario.store_imbalance(Scenario::leaders_on) <= 0.15, "leaders: {leaders:?}");
    assert!(scenario.store_imbalance(Scenario::replicas_on) <= 0.10, "replicas: {replicas:?}");
}
