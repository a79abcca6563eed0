//! What stores report to the placement driver: changed ranges, their size and load, and split advice; and backpressure
//! on ranges that outgrow their limit (docs/design/durability.md, "Automatic splits").

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_range::gc::GcConfig;
use flotilla_types::{
    Admin, Command, Key, Origin, RangeError, RangeId, RangeLoad, RangeReply, RangeReport, RangeRequest, ReportCursor,
    SplitAdvice, SplitExpiry, StoreId, Write, keys,
};

use crate::world::txns::new_request_id;
use crate::world::{USER, World, get, put, user};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);
const RIGHT: RangeId = RangeId(77);

/// A cluster, and the view of it that a driver builds by polling.
struct Polled {
    world: World,
    cursors: BTreeMap<StoreId, ReportCursor>,
    ranges: BTreeMap<RangeId, (StoreId, RangeReport)>,
    writes: u32,
}

impl Polled {
    fn new(world: World) -> Self {
        Self { world, cursors: BTreeMap::new(), ranges: BTreeMap::new(), writes: 0 }
    }

    fn with_limit(bytes: u64) -> Self {
        let mut cluster = Self::new(World::new());
        cluster.world.change_settings(|settings| settings.range_max_bytes = bytes);
        cluster
    }

    /// Polls every live store once, and returns the number of ranges reported.
    fn poll(&mut self) -> usize {
        let mut reported = 0;
        for (store, node) in self.world.nodes.iter_mut().filter(|(_, node)| !node.down) {
            let cursor = self.cursors.entry(*store).or_default();
            let changes = node.raftstore.range_changes(*cursor, self.world.time);
            *cursor = changes.cursor;
            reported += changes.ranges.len();
            self.ranges.extend(changes.ranges.into_iter().map(|report| (report.descriptor.range, (*store, report))));
        }
        reported
    }

    /// Runs for some seconds with a poll after each, and returns the number of ranges reported.
    fn run(&mut self, seconds: u32) -> usize {
        let mut second = || {
            self.world.run_for(SECOND);
            self.poll()
        };
        (0..seconds).map(|_| second()).sum()
    }

    /// Runs until every replica sleeps and the last load has been reported.
    fn settle(&mut self) {
        self.world.run_until("all ranges sleep", |world| awake(world) == 0 && world.leader(USER).is_some());
        self.run(12);
    }

    /// Runs for some seconds while reading the key that `key` returns 200 times per second, through `gateway`.
    fn read_for(&mut self, seconds: u32, gateway: StoreId, mut key: impl FnMut(u32) -> String) {
        for number in 0..seconds * 200 {
            let request =
                RangeRequest { range: USER, timeout: SECOND, origin: Origin::default(), command: get(&key(number)) };
            self.world.submit_from(gateway, self.leader(), request);
            self.world.tick();
            if number % 200 == 199 {
                self.poll();
            }
        }
    }

    fn leader(&self) -> StoreId {
        self.world.leader(USER).unwrap()
    }

    /// Returns the latest report of a range, which must come from its current leader.
    fn report(&self, range: RangeId) -> &RangeReport {
        let (store, report) = &self.ranges[&range];
        assert_eq!(Some(*store), self.world.leader(range));
        report
    }

    /// Checks that a range's reported size is that of `bytes` of values, plus at most a tenth for keys and headers.
    #[track_caller]
    fn assert_size(&self, range: RangeId, bytes: u64) {
        let size = self.report(range).size_bytes.unwrap();
        assert!((bytes * 95 / 100..=bytes * 11 / 10).contains(&size), "{size} bytes reported, {bytes} expected");
    }

    /// Sends a write to the user range once.
    fn try_write(&mut self, write: Write) -> Result<RangeReply, RangeError> {
        self.world.run_until("a leader", |world| world.leader(USER).is_some());
        self.writes += 1;
        let id = new_request_id(&self.world, self.writes);
        self.world.request(self.leader(), Command::Write { id, write })
    }

    fn try_put(&mut self, number: u64, bytes: u64) -> Result<RangeReply, RangeError> {
        self.try_write(put(&name(number), &"v".repeat(bytes as usize)))
    }

    fn fill(&mut self, numbers: impl IntoIterator<Item = u64>, bytes: u64) {
        numbers.into_iter().for_each(|number| drop(self.try_put(number, bytes).unwrap()));
    }

    fn admin(&mut self, admin: Admin) {
        self.world.call(&Command::Admin(admin)).unwrap();
    }

    fn split(&mut self, key: Key) {
        let generation = self.world.descriptor().unwrap().generation;
        self.admin(Admin::Split { generation, key, right: RIGHT, expiry: SplitExpiry::NONE });
    }

    fn split_keys(&self) -> Vec<Key> {
        match &self.report(USER).split {
            Some(SplitAdvice::Size(keys)) => keys.clone(),
            other => panic!("the advice is {other:?}"),
        }
    }

    fn measurements(&self) -> u64 {
        self.world.counts["flotilla_range_measurements_total"]
    }
}

fn name(number: u64) -> String {
    format!("{number:06}")
}

fn awake(world: &World) -> usize {
    let live = world.nodes.values().filter(|node| !node.down);
    live.map(|node| node.raftstore.replica_count() - node.raftstore.asleep_count()).sum()
}

#[test]
fn polls_wake_no_range_and_heartbeats_do_not_grow_with_the_ranges() {
    let messages = |extra: u64| {
        let mut cluster = Polled::new(World::with_ranges(extra));
        cluster.settle();
        assert_eq!(cluster.ranges.len() as u64, extra + 6);
        assert!(cluster.ranges.values().all(|(_, range)| range.size_bytes.is_some() && range.load.is_some()));
        let (before, measured) =
            (cluster.world.range_messages + cluster.world.liveness_messages, cluster.measurements());
        for _ in 0..10 {
            assert_eq!((cluster.run(1), awake(&cluster.world)), (0, 0));
        }
        // A new driver gets all ranges, and does not wake them either.
        cluster.cursors.clear();
        assert_eq!((cluster.run(2) as u64, awake(&cluster.world)), (extra + 6, 0));
        for node in cluster.world.nodes.values() {
            assert_eq!(node.raftstore.active_leader_count(), 0, "no idle range is visited");
        }
        assert_eq!(cluster.measurements(), measured);
        cluster.world.range_messages + cluster.world.liveness_messages - before
    };
    let (few, many) = (messages(10), messages(500));
    assert!(few > 0 && few == many, "{few} messages with 10 ranges, {many} with 500");
}

#[test]
fn successors_lagging_replicas_and_unhealthy_replicas_are_reported() {
    let mut cluster = Polled::new(World::with(&[1, 2, 3], 4));
    cluster.settle();
    let follower = cluster.world.follower();
    cluster.admin(Admin::SetSuccessors { stores: vec![follower] });
    assert_eq!((cluster.poll(), &cluster.report(USER).successors), (1, &vec![follower]));

    cluster.world.kill(StoreId(4));
    cluster.world.step_towards(&[1, 2, 3, 4]).unwrap().unwrap();
    cluster.poll();
    assert_eq!((cluster.report(USER).descriptor.replicas.len(), &cluster.report(USER).lagging), (4, &vec![StoreId(4)]));
    cluster.world.restart(StoreId(4));
    cluster.run(10);
    assert_eq!(cluster.report(USER).lagging, []);

    let replica = cluster.report(USER).descriptor.on_store(follower).unwrap().replica;
    cluster.world.may_damage = Some(follower);
    let damaged = Event::Damaged { range: USER, replica, reason: "injected".to_owned() };
    cluster.world.nodes.get_mut(&follower).unwrap().push(damaged);
    cluster.run(2);
    let leader = cluster.leader();
    let raftstore = &mut cluster.world.nodes.get_mut(&leader).unwrap().raftstore;
    assert_eq!(raftstore.range_changes(cluster.cursors[&leader], cluster.world.time).unhealthy, [(USER, replica)]);

    cluster.world.nodes.get_mut(&follower).unwrap().push(Event::FilesIntact);
    cluster.world.write(1, put("wake", "1")).unwrap();
    cluster.world.run_until("the replica counts as intact", |world| {
        world.nodes[&leader].raftstore.unhealthy_replicas().is_empty()
    });
}

#[test]
fn sleeping_range_reports_that_it_has_diverged() {
    let mut cluster = Polled::new(World::new());
    for diverged in [true, false] {
        cluster.settle();
        cluster.world.nodes.values_mut().for_each(|node| node.push(Event::Diverged { range: USER, diverged }));
        assert_eq!((cluster.run(2), cluster.report(USER).is_diverged), (1, diverged));
    }
}

#[test]
fn size_follows_writes_and_leadership_with_few_measurements() {
    let mut cluster = Polled::new(World::new());
    cluster.run(5);
    let (first, measured) = (cluster.leader(), cluster.measurements());
    cluster.fill(0..50, 4 * KIB);
    cluster.poll();
    cluster.assert_size(USER, 200 * KIB);
    assert_eq!(cluster.measurements(), measured, "writes are counted without a scan");
    for (to, bytes) in [(cluster.world.follower(), 200 * KIB), (first, 300 * KIB)] {
        cluster.admin(Admin::TransferLeader { to });
        cluster.run(2);
        cluster.assert_size(USER, bytes);
        cluster.fill(0..25, 4 * KIB);
    }
    assert_eq!(cluster.measurements(), measured + 1, "the first leader kept counting as a follower");
    let followers = cluster.world.nodes.values_mut().filter(|node| !node.leads(USER));
    for changes in followers.map(|node| node.raftstore.range_changes(ReportCursor::default(), cluster.world.time)) {
        assert!(changes.ranges.iter().all(|report| report.descriptor.range != USER), "a former leader reports it");
    }
}

#[test]
fn size_is_known_again_after_a_snapshot_and_after_a_restart() {
    let mut cluster = Polled::new(World::with(&[1], 2));
    cluster.fill(0..50, 4 * KIB);
    cluster.run(2);
    cluster.world.move_to(&[2]);
    cluster.run(3);
    cluster.assert_size(USER, 200 * KIB);
    let term = cluster.report(USER).term;
    cluster.world.kill(StoreId(2));
    cluster.world.restart(StoreId(2));
    cluster.world.run_until("a leader", |world| world.leader(USER).is_some());
    cluster.run(2);
    assert!(cluster.report(USER).term > term, "the cursor of the previous run hid the report");
    cluster.assert_size(USER, 200 * KIB);
}

#[test]
fn oversized_range_is_advised_to_split_into_equal_parts() {
    let mut cluster = Polled::with_limit(256 * KIB);
    cluster.fill(0..60, 4 * KIB);
    cluster.run(2);
    assert_eq!(cluster.report(USER).split, None);
    cluster.fill(60..70, 4 * KIB);
    cluster.run(2);
    assert_eq!(cluster.split_keys(), [user(&name(35))]);
    cluster.fill(70..130, 4 * KIB);
    cluster.run(2);
    assert_eq!(cluster.split_keys().len(), 3, "the keys are renewed while nobody splits the range");
    cluster.split(user(&name(50)));
    cluster.poll();
    assert_eq!(cluster.report(USER).split, None);
    cluster.run(3);
    cluster.assert_size(USER, 200 * KIB);
    cluster.assert_size(RIGHT, 320 * KIB);
    assert_eq!(cluster.report(RIGHT).split, Some(SplitAdvice::Size(vec![user(&name(90))])));
}

#[test]
fn measurement_accounts_for_writes_and_splits_while_it_runs() {
    let mut cluster = Polled::new(World::new());
    cluster.world.hold_measurements = true;
    cluster.fill(0..20, 4 * KIB);
    cluster.run(2);
    cluster.fill(20..50, 4 * KIB);
    assert_eq!(cluster.report(USER).size_bytes, None);
    cluster.world.hold_measurements = false;
    cluster.run(1);
    cluster.assert_size(USER, 200 * KIB);

    cluster.world.hold_measurements = true;
    cluster.world.change_settings(|settings| settings.range_max_bytes = 100 * KIB);
    cluster.run(2);
    cluster.split(user(&name(10)));
    cluster.run(2);
    cluster.world.hold_measurements = false;
    cluster.run(1);
    cluster.assert_size(USER, 40 * KIB);
}

#[test]
fn new_limit_reaches_sleeping_ranges_without_waking_them() {
    let mut cluster = Polled::new(World::new());
    cluster.fill(0..50, 4 * KIB);
    cluster.settle();
    let messages = cluster.world.range_messages;
    cluster.world.change_settings(|settings| settings.range_max_bytes = 10);
    cluster.run(2);
    assert_eq!(cluster.split_keys().len(), 16);
    let is_advised = |start: Key| {
        cluster.ranges.values().any(|(_, range)| range.descriptor.span.start == start && range.split.is_some())
    };
    assert_eq!([Key::MIN, keys::META2, keys::SYSTEM].map(is_advised), [false, true, false]);
    cluster.world.change_settings(|settings| settings.range_max_bytes = MIB);
    cluster.run(1);
    assert_eq!((&cluster.report(USER).split, cluster.world.range_messages), (&None, messages));
}

#[test]
fn gc_waits_for_the_settings_and_then_shrinks_a_large_key() {
    let gc = GcConfig { ttl: SECOND * 5, interval: SECOND, min_garbage_bytes: 1, ..GcConfig::default() };
    let mut cluster = Polled::new(World::with_gc(gc));
    cluster.world.settings = None;
    cluster.world.nodes.values_mut().for_each(|node| node.events.clear());
    cluster.fill([7; 40], 16 * KIB);
    cluster.world.run_busy_for(SECOND * 15);
    assert_eq!(cluster.world.counts.get("flotilla_gc_thresholds_raised_total"), None);

    cluster.world.change_settings(|settings| settings.range_max_bytes = 256 * KIB);
    cluster.world.run_busy_for(SECOND * 3);
    cluster.poll();
    cluster.assert_size(USER, 640 * KIB);
    assert_eq!(cluster.report(USER).split, Some(SplitAdvice::LargeKey(user(&name(7)))));

    cluster.world.change_settings(|settings| settings.gc_ttl = gc.ttl);
    cluster.world.run_busy_for(SECOND * 5);
    cluster.poll();
    assert!((16 * KIB..20 * KIB).contains(&cluster.report(USER).size_bytes.unwrap()), "{:?}", cluster.report(USER));
    assert_eq!(cluster.report(USER).split, None);
}

#[test]
fn load_is_reported_by_gateway_and_ends_with_zero() {
    let mut cluster = Polled::new(World::new());
    cluster.settle();
    cluster.read_for(20, StoreId(8), |_| name(1));
    cluster.read_for(20, StoreId(9), |_| name(1));
    let report = cluster.report(USER);
    assert!((170.0..=205.0).contains(&report.load.unwrap().requests), "{report:?}");
    assert!(matches!(report.gateways[0], (StoreId(9), 160.0..=205.0)), "{report:?}");
    assert_eq!(awake(&cluster.world), 0, "reads are served and counted in sleep");
    cluster.run(12);
    assert_eq!((cluster.report(USER).load, &cluster.report(USER).gateways), (Some(RangeLoad::default()), &vec![]));
    assert_eq!(cluster.run(5), 0);

    for number in 0..20 {
        cluster.fill([number], 10 * KIB);
        cluster.run(1);
    }
    let written = cluster.report(USER).load.unwrap().written_bytes;
    assert!((8000.0..13_000.0).contains(&written), "{written}");
}

#[test]
fn busy_range_is_advised_to_split_unless_it_is_sequential() {
    let mut cluster = Polled::new(World::new());
    cluster.world.change_settings(|settings| settings.load_split_requests = 100);
    cluster.settle();
    let uniform = |number| name(u64::from(number) * 37 % 100);
    cluster.read_for(9, StoreId(1), uniform);
    assert_eq!(cluster.report(USER).split, None);
    cluster.read_for(9, StoreId(1), uniform);
    let advice = &cluster.report(USER).split;
    assert!(matches!(advice, Some(SplitAdvice::Load(key)) if (user(&name(40))..user(&name(60))).contains(key)));
    cluster.run(10);
    assert_eq!(cluster.report(USER).split, None, "the load is gone");
    cluster.read_for(18, StoreId(1), |number| name(number.into()));
    assert!(matches!(cluster.report(USER).split, Some(SplitAdvice::Sequential(_))));
}

#[test]
fn writes_that_outrun_splits_are_slowed_down_until_the_split() {
    let mut cluster = Polled::with_limit(MIB);
    cluster.fill(0..64, 256 * KIB);
    let (start, mut accepted) = (cluster.world.time, 0);
    while cluster.world.time < start + SECOND * 4 {
        match cluster.try_put(100 + accepted, 256 * KIB) {
            Ok(_) => accepted += 1,
            Err(RangeError::Overloaded { .. }) => {
                cluster.try_write(Write::Delete { key: user("gone") }).unwrap();
                cluster.world.request(cluster.leader(), get("gone")).unwrap();
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!((14..=18).contains(&accepted), "{accepted} writes of 256 KiB in four seconds");
    assert!(cluster.world.counts["flotilla_range_backpressure_rejections_total"] > 0);
    cluster.split(user(&name(2)));
    cluster.fill([0; 8], 256 * KIB);
}

#[test]
fn lowered_limit_and_large_key_cause_no_backpressure() {
    let mut lowered = Polled::new(World::with(&[1], 1));
    lowered.fill(0..17, MIB);
    lowered.world.change_settings(|settings| settings.range_max_bytes = MIB);
    lowered.run(2);
    lowered.fill(17..25, MIB);

    let mut large_key = Polled::new(World::with(&[1], 1));
    large_key.world.change_settings(|settings| settings.range_max_bytes = MIB);
    large_key.fill([7; 2], MIB);
    large_key.run(2);
    large_key.fill([7; 20], MIB);
}
