//! Tests a few stores with simulated clocks, disks and network: scenarios from docs/design/leases.md, and a randomised
//! run that checks invariants I1 to I3 after every step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::log::{LogOp, MetaKey};
use flotilla_types::{GatewayId, Hlc, StoreId, Timestamp};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;
use crate::raft::Support;

const SUPPORT: Duration = Duration::from_millis(2500);
const INTERVAL: Duration = Duration::from_millis(500);
const OFFSET: Duration = Duration::from_millis(250);
const CONFIG: LivenessConfig = LivenessConfig::with_one_pace(SUPPORT, INTERVAL);
const DEFAULT: LivenessConfig = LivenessConfig::DEFAULT;
const MS: Duration = Duration::from_millis(1);
/// The simulated time at the start. It is large so that clocks can be set back.
const EPOCH: Duration = Duration::from_secs(1_000_000);

struct Store {
    liveness: Liveness,
    clock: Hlc,
    boot: u32,
    /// How far the store's wall clock is ahead of the simulated time, in milliseconds.
    skew_ms: i64,
    disk: BTreeMap<MetaKey, Bytes>,
    writing: VecDeque<(LogWriteSeq, Vec<LogOp>)>,
    withdrawn: BTreeSet<(StoreId, u64)>,
    raftstore_hangs: bool,
    disk_stalls: bool,
    /// Whether the process is frozen. It loses the messages that arrive meanwhile.
    is_paused: bool,
    serves_clients: bool,
}

struct Message {
    from: StoreId,
    to: StoreId,
    sent: Timestamp,
    content: LivenessMessage,
}

struct World {
    config: LivenessConfig,
    time: Duration,
    stores: BTreeMap<StoreId, Store>,
    network: VecDeque<Message>,
    /// Directed links that drop all messages.
    partitioned: BTreeSet<(StoreId, StoreId)>,
    /// The numbers of messages sent and of log writes made.
    messages: u32,
    writes: u32,
}

fn id(n: u64) -> StoreId {
    StoreId(n)
}

impl World {
    fn new(count: u64) -> Self {
        Self::with_config(count, CONFIG)
    }

    /// Returns three stores with the default timing, which have reached the fast pace because store 1 serves clients.
    fn active() -> Self {
        let mut world = Self::with_config(3, DEFAULT);
        world.store(1).serves_clients = true;
        world.run(DEFAULT.bound_lead * 2);
        world
    }

    fn store(&mut self, n: u64) -> &mut Store {
        self.stores.get_mut(&id(n)).unwrap()
    }

    fn withdrawals(&self) -> usize {
        self.stores.values().map(|store| store.withdrawn.len()).sum()
    }

    /// Cuts store 1 off for `time`, and then lets the stores recover.
    fn isolate_first(&mut self, time: Duration) {
        self.partitioned.extend([(1, 2), (2, 1), (1, 3), (3, 1)].map(|(from, to)| (id(from), id(to))));
        self.run(time);
        self.partitioned.clear();
        self.run(DEFAULT.bound_lead * 2);
    }

    fn with_config(count: u64, config: LivenessConfig) -> Self {
        let (stores, network, partitioned) = Default::default();
        let mut world = Self { config, time: EPOCH, stores, network, partitioned, messages: 0, writes: 0 };
        for n in 1..=count {
            let metas = BTreeMap::new();
            world.start(id(n), metas, 1, 0);
        }
        world
    }

    fn start(&mut self, store: StoreId, disk: BTreeMap<MetaKey, Bytes>, boot: u32, skew_ms: i64) {
        let metas: Vec<_> = disk.iter().map(|(key, value)| (*key, value.clone())).collect();
        let now = LivenessNow { hlc: Timestamp::ZERO, mono: self.time };
        let liveness = Liveness::restore(self.config, boot, Duration::from_millis(store.0 * 40), &metas, now).unwrap();
        let clock = Hlc::starting_at(liveness.bound(), OFFSET);
        let withdrawn = self.stores.get(&store).map(|old| old.withdrawn.clone()).unwrap_or_default();
        let (writing, raftstore_hangs, disk_stalls) = (VecDeque::new(), false, false);
        let new = Store {
            liveness,
            clock,
            boot,
            skew_ms,
            disk,
            writing,
            withdrawn,
            raftstore_hangs,
            disk_stalls,
            is_paused: false,
            serves_clients: false,
        };
        self.stores.insert(store, new);
        let peers = self.stores.keys().copied().collect::<BTreeSet<_>>();
        for of in peers.clone() {
            let others = peers.iter().copied().filter(|peer| *peer != of).collect();
            self.step(of, LivenessEvent::Peers(others));
        }
    }

    /// Restarts a store. Writes that were not synced are lost.
    fn restart(&mut self, store: StoreId, skew_ms: i64) {
        let old = &self.stores[&store];
        let (disk, boot) = (old.disk.clone(), old.boot + 1);
        self.start(store, disk, boot, skew_ms);
    }

    fn wall(&self, store: StoreId) -> Duration {
        let skew = self.stores[&store].skew_ms;
        let by = Duration::from_millis(skew.unsigned_abs());
        if skew < 0 { self.time - by } else { self.time + by }
    }

    fn step(&mut self, store: StoreId, event: LivenessEvent) {
        let wall = self.wall(store);
        let node = self.stores.get_mut(&store).unwrap();
        let now = LivenessNow { hlc: node.clock.peek(wall), mono: self.time };
        if node.is_paused {
            return;
        }
        node.liveness.set_last_client_request(node.serves_clients.then_some(self.time));
        for effect in node.liveness.step(event, now) {
            match effect {
                LivenessEffect::WriteLog(seq, ops) => {
                    self.writes += 1;
                    node.writing.push_back((seq, ops));
                }
                LivenessEffect::RaiseBound(bound) => node.clock.raise_bound(bound),
                LivenessEffect::SupportWithdrawn(peer, epoch) => {
                    node.withdrawn.insert((peer, epoch));
                }
                LivenessEffect::ViewChanged => {}
                LivenessEffect::Send(to, content) => {
                    let Ok(sent) = node.clock.now(wall) else { continue };
                    if let LivenessMessage::Heartbeat(heartbeat) = &content {
                        assert!(
                            heartbeat.until <= node.liveness.bound(),
                            "I3: support requested beyond the durable bound"
                        );
                    }
                    if let LivenessMessage::Response(response) = &content {
                        let withdrawn = node.withdrawn.contains(&(to, response.epoch));
                        assert!(
                            !withdrawn || response.until == Timestamp::ZERO,
                            "I1: {store} grants a withdrawn epoch to {to}"
                        );
                    }
                    assert!(sent <= node.liveness.bound(), "I3: sent an HLC reading beyond the durable bound");
                    self.messages += 1;
                    self.network.push_back(Message { from: store, to, sent, content });
                }
            }
        }
        self.check();
    }

    /// Checks invariant I2: support that a store relies on is still given, or has expired by the supporter's clock.
    fn check(&self) {
        for (holder, node) in &self.stores {
            let view = node.liveness.view(Timestamp::ZERO);
            for (giver, other) in self.stores.iter().filter(|(giver, _)| *giver != holder) {
                let (epoch, until) = view.received.get(giver).copied().unwrap_or_default();
                if until == Timestamp::ZERO {
                    continue;
                }
                let record = other.liveness.view(Timestamp::ZERO).given(*holder);
                let gives =
                    record.is_some_and(|record| record.active && record.epoch == epoch && record.until >= until);
                let mut clock = other.clock.clone();
                let past = clock.peek(self.wall(*giver)) > until;
                // A newer boot of the holder may have replaced the record, but then the old boot holds nothing.
                assert!(
                    gives || past,
                    "I2: {holder} holds {epoch:#x} until {until} from {giver}, which gives {record:?}"
                );
            }
        }
    }

    fn deliver(&mut self, message: Message) {
        if self.partitioned.contains(&(message.from, message.to)) {
            return;
        }
        let wall = self.wall(message.to);
        let node = self.stores.get_mut(&message.to).unwrap();
        if node.clock.forward(message.sent, wall).is_ok() {
            let event = LivenessEvent::Message { from: message.from, sent: message.sent, message: message.content };
            self.step(message.to, event);
        }
    }

    fn sync(&mut self, store: StoreId) {
        let node = self.stores.get_mut(&store).unwrap();
        let Some((seq, ops)) = node.writing.pop_front() else { return };
        for op in ops {
            if let LogOp::Meta { key, value } = op {
                node.disk.insert(key, value);
            }
        }
        self.step(store, LivenessEvent::Durable(seq));
    }

    /// Advances time. Raftstores iterate and disks sync unless they are stalled, and messages arrive without delay.
    fn run(&mut self, duration: Duration) {
        let until = self.time + duration;
        while self.time < until {
            self.time += Duration::from_millis(10);
            let all: Vec<_> = self.stores.keys().copied().collect();
            for store in all {
                if !self.stores[&store].raftstore_hangs {
                    self.step(store, LivenessEvent::RaftStoreProgressed);
                }
                self.step(store, LivenessEvent::Tick);
                while !self.stores[&store].disk_stalls && !self.stores[&store].writing.is_empty() {
                    self.sync(store);
                }
            }
            while let Some(message) = self.network.pop_front() {
                self.deliver(message);
            }
            let stalled: Vec<_> = self.stores.iter().filter(|(_, s)| !s.disk_stalls).map(|(id, _)| *id).collect();
            for store in stalled {
                while !self.stores[&store].writing.is_empty() {
                    self.sync(store);
                }
            }
        }
    }

    fn supported(&self, store: StoreId, by: StoreId) -> bool {
        let mut clock = self.stores[&store].clock.clone();
        self.stores[&store].liveness.view(clock.peek(self.wall(store))).is_supported_by(by)
    }

    fn gives(&self, giver: StoreId, to: StoreId) -> bool {
        self.stores[&giver].liveness.view(Timestamp::ZERO).given(to).is_some_and(|given| given.active)
    }
}

#[test]
fn connected_stores_support_each_other() {
    let mut world = World::new(2);
    world.run(2 * INTERVAL);
    assert!(world.supported(id(1), id(2)) && world.supported(id(2), id(1)));
    world.run(10 * SUPPORT);
    assert!(world.supported(id(1), id(2)) && world.supported(id(2), id(1)));
    assert!(world.stores.values().all(|store| store.withdrawn.is_empty()), "renewed support is never withdrawn");
}

#[test]
fn a_store_knows_which_of_its_live_peers_have_many_requests() {
    fn report(world: &mut World, has_many_requests: bool) -> [bool; 2] {
        world.stores.get_mut(&id(1)).unwrap().liveness.set_has_many_requests(has_many_requests);
        world.run(2 * SUPPORT);
        [1, 3].map(|peer| world.stores[&id(2)].liveness.view(Timestamp::ZERO).has_many_requests(id(peer)))
    }
    let mut world = World::new(3);
    assert_eq!(report(&mut world, true), [true, false]);
    assert_eq!(report(&mut world, false), [false, false]);
    assert_eq!(report(&mut world, true), [true, false]);
    world.partitioned.insert((id(1), id(2)));
    assert_eq!(report(&mut world, true), [false, false]);
}

#[test]
fn one_way_partition_ends_support_in_both_directions() {
    for (from, to) in [(1, 2), (2, 1)] {
        let mut world = World::new(3);
        world.run(2 * SUPPORT);
        world.partitioned.insert((id(from), id(to)));
        world.run(2 * SUPPORT);
        assert!(!world.gives(id(1), id(2)) && !world.gives(id(2), id(1)));
        assert!(!world.supported(id(1), id(2)) && !world.supported(id(2), id(1)));
        assert!(world.supported(id(1), id(3)) && world.supported(id(2), id(3)), "the third store still reaches both");
        world.partitioned.clear();
        world.run(2 * INTERVAL);
        assert!(world.supported(id(1), id(2)) && world.supported(id(2), id(1)));
    }
}

#[test]
fn store_with_stalled_log_disk_loses_support_and_gives_none() {
    let mut world = World::new(3);
    world.run(2 * SUPPORT);
    world.stores.get_mut(&id(1)).unwrap().disk_stalls = true;
    world.run(2 * SUPPORT + INTERVAL);
    assert!(!world.gives(id(2), id(1)) && !world.gives(id(3), id(1)));
    assert!(!world.supported(id(2), id(1)), "a store that cannot sync its log must not extend support");
    assert!(world.supported(id(2), id(3)));
    world.stores.get_mut(&id(1)).unwrap().disk_stalls = false;
    world.run(SUPPORT);
    assert!(world.supported(id(1), id(2)) && world.supported(id(2), id(1)));
}

#[test]
fn support_is_not_withdrawn_above_the_durable_bound() {
    let mut world = World::new(2);
    world.run(2 * SUPPORT);
    world.stores.get_mut(&id(1)).unwrap().disk_stalls = true;
    world.run(4 * SUPPORT);
    let node = &world.stores[&id(1)];
    let until = node.liveness.view(Timestamp::ZERO).given(id(2)).unwrap().until;
    assert!(until > node.liveness.bound(), "precondition: support ends above the durable bound");
    let withdraws = |op: &LogOp| matches!(op, LogOp::Meta { key: MetaKey::Support(_), .. });
    assert!(!node.writing.iter().flat_map(|(_, ops)| ops).any(withdraws));
}

#[test]
fn store_with_stuck_raftstore_requests_no_support() {
    let mut world = World::new(2);
    world.run(2 * SUPPORT);
    world.stores.get_mut(&id(1)).unwrap().raftstore_hangs = true;
    world.run(2 * SUPPORT);
    assert!(!world.gives(id(2), id(1)));
    assert!(world.supported(id(2), id(1)), "the store still gives support while its log disk works");
}

#[test]
fn store_is_stalled_only_once_a_stall_has_ended_its_support() {
    let state = |world: &World| {
        let store = &world.stores[&id(1)];
        let now = LivenessNow { hlc: store.clock.clone().peek(world.wall(id(1))), mono: world.time };
        (store.liveness.is_stalled(now), store.liveness.log_stalled_since(now).is_some())
    };
    let stalls: [fn(&mut Store, bool); 2] = [|it, on| it.disk_stalls = on, |it, on| it.raftstore_hangs = on];
    for (stall, is_log) in stalls.into_iter().zip([true, false]) {
        for stores in [1, 3] {
            let mut world = World::with_config(stores, DEFAULT);
            world.run(DEFAULT.bound_lead);
            stall(world.store(1), true);
            world.run(MS * 2000);
            assert_eq!(state(&world), (false, false));
            world.run(MS * 3000);
            assert_eq!(state(&world), (stores > 1, is_log), "nobody takes over from a store without peers");
            stall(world.store(1), false);
            world.run(MS * 1000);
            assert_eq!(state(&world), (false, false));
        }
    }

    let mut world = World::active();
    world.store(1).is_paused = true;
    world.run(MS * 10_000);
    world.store(1).is_paused = false;
    world.step(id(1), LivenessEvent::Tick);
    assert_eq!(state(&world), (false, false), "a process that resumes is not stalled");
}

#[test]
fn stuck_raft_connection_stops_heartbeats_to_that_peer() {
    let mut world = World::new(2);
    world.run(INTERVAL * 4);
    let unacknowledged = BTreeMap::from([(id(2), world.time)]);
    world.stores.get_mut(&id(1)).unwrap().liveness.set_unacknowledged(unacknowledged);
    world.run(SUPPORT * 3);
    assert!(!world.supported(id(1), id(2)) && world.supported(id(2), id(1)));
    world.stores.get_mut(&id(1)).unwrap().liveness.set_unacknowledged(BTreeMap::new());
    world.run(INTERVAL * 4);
    assert!(world.supported(id(1), id(2)));
}

#[test]
fn support_given_before_a_restart_is_honoured() {
    let mut world = World::new(2);
    world.run(2 * SUPPORT);
    let held = world.stores[&id(1)].liveness.view(Timestamp::ZERO).received[&id(2)];
    world.restart(id(2), 0);
    let record = world.stores[&id(2)].liveness.view(Timestamp::ZERO).given(id(1)).unwrap();
    assert!(record.active && record.epoch == held.0 && record.until >= held.1);
}

#[test]
fn restarted_store_gets_a_new_epoch_and_the_old_one_is_withdrawn() {
    let mut world = World::new(2);
    world.run(2 * SUPPORT);
    world.restart(id(1), 0);
    world.run(3 * SUPPORT);
    assert!(world.stores[&id(2)].withdrawn.contains(&(id(1), 1 << 32)));
    let record = world.stores[&id(2)].liveness.view(Timestamp::ZERO).given(id(1)).unwrap();
    assert!(record.active && record.epoch >> 32 == 2);
}

#[test]
fn hints_report_withdrawn_support_to_other_stores() {
    let mut world = World::new(3);
    world.run(2 * SUPPORT);
    let free = |world: &World| {
        let mut clock = world.stores[&id(3)].clock.clone();
        world.stores[&id(3)].liveness.view(clock.peek(world.wall(id(3)))).hinted_withdrawn(id(2), id(1), 1 << 32)
    };
    assert!(!free(&world));
    world.partitioned.extend([(id(1), id(2)), (id(2), id(1))]);
    world.run(2 * SUPPORT);
    assert!(free(&world));
}

#[test]
fn only_clients_cause_frequent_heartbeats_and_those_need_no_sync() {
    fn traffic(world: &mut World) -> (u32, u32) {
        (world.messages, world.writes) = (0, 0);
        world.run(DEFAULT.bound_interval * 10);
        (world.messages, world.writes)
    }
    let mut world = World::active();
    let (messages, writes) = traffic(&mut world);
    assert!(messages >= 6 * 2 * 50 && writes == 3 * 10, "{messages} messages and {writes} writes");
    world.store(1).serves_clients = false;
    world.run(DEFAULT.bound_interval * 15);
    let (messages, writes) = traffic(&mut world);
    assert!(messages <= 6 * 2 * 18 && writes == 3 * 10, "idle: {messages} messages and {writes} writes");
    assert_eq!(world.withdrawals(), 0);
}

#[test]
fn support_ends_within_a_second_but_never_early() {
    // Store 2 serves no clients itself.
    for (failed, witness) in [(1, 2), (2, 3)] {
        let mut world = World::active();
        world.store(failed).is_paused = true;
        world.run(DEFAULT.support_duration - DEFAULT.heartbeat_interval - MS * 20);
        assert!(world.gives(id(witness), id(failed)));
        world.run(DEFAULT.heartbeat_interval + MS * 40);
        assert!(!world.gives(id(witness), id(failed)));
    }
}

#[test]
fn idle_store_loses_its_support_almost_as_fast() {
    for phase in 0..5 {
        let mut world = World::with_config(3, DEFAULT);
        world.run(DEFAULT.bound_lead + MS * 100 * phase);
        world.store(1).is_paused = true;
        world.run(MS * 680);
        assert!(world.gives(id(2), id(1)));
        world.run(MS * 490);
        assert!(!world.gives(id(2), id(1)));
    }
}

#[test]
fn store_that_receives_nothing_loses_its_support_almost_as_fast() {
    let mut world = World::active();
    world.partitioned.insert((id(2), id(1)));
    world.run(DEFAULT.support_duration + DEFAULT.heartbeat_interval + MS * 20);
    assert!(!world.gives(id(2), id(1)));
}

#[test]
fn stalls_of_disks_threads_and_the_whole_machine_cost_no_support() {
    let stalls: [fn(&mut Store, bool); 3] =
        [|it, on| it.disk_stalls = on, |it, on| it.raftstore_hangs = on, |it, on| it.is_paused = on];
    for (is_active, stall) in [true, false].into_iter().flat_map(|is_active| stalls.map(|stall| (is_active, stall))) {
        let mut world = World::with_config(3, DEFAULT);
        world.store(1).serves_clients = is_active;
        for phase in 0..4 {
            world.run(DEFAULT.bound_lead * 2 + MS * 230 * phase);
            world.stores.values_mut().for_each(|store| stall(store, true));
            world.run(MS * 1500);
            world.stores.values_mut().for_each(|store| stall(store, false));
        }
        world.run(DEFAULT.bound_lead);
        assert_eq!(world.withdrawals(), 0, "active: {is_active}");
    }
}

#[test]
fn only_a_brief_loss_of_most_peers_lengthens_support() {
    let seconds = |world: &World| [1, 2].map(|n| world.stores[&id(n)].liveness.support_duration(world.time).as_secs());
    let mut world = World::active();
    world.isolate_first(MS * 4000);
    assert_eq!(seconds(&world), [1, 1], "no duration would have bridged that");
    world.isolate_first(MS * 1500);
    assert_eq!(seconds(&world), [2, 1]);
    let lost_by_first = |world: &World| world.stores[&id(2)].withdrawn.len();
    let before = lost_by_first(&world);
    world.isolate_first(MS * 1500);
    assert_eq!(lost_by_first(&world), before);
    world.isolate_first(MS * 2300);
    assert_eq!(seconds(&world), [3, 1]);
    let later = world.time + Duration::from_secs(600);
    world.store(1).liveness.set_last_client_request(Some(later));
    assert_eq!(world.store(1).liveness.support_duration(later), DEFAULT.support_duration);
}

#[test]
fn support_that_expires_because_no_range_is_shared_is_no_loss() {
    let mut world = World::active();
    world.partitioned.insert((id(1), id(4)));
    world.step(id(1), LivenessEvent::Peers([id(4)].into()));
    world.run(MS * 1500);
    assert_eq!(world.withdrawals(), 2);
    world.step(id(1), LivenessEvent::Peers([id(2), id(3)].into()));
    world.run(DEFAULT.bound_lead * 2);
    let seconds = |world: &World| world.stores[&id(1)].liveness.support_duration(world.time).as_secs();
    assert_eq!(seconds(&world), 1);
    world.isolate_first(MS * 1500);
    assert_eq!(seconds(&world), 2, "later losses count again");
}

#[test]
fn gateway_has_failed_only_if_nobody_supports_it() {
    let failed_at =
        |world: &World| world.stores[&id(2)].liveness.view(Timestamp::ZERO).failed_at(GatewayId { store: 1, boot: 1 });
    let mut world = World::active();
    world.partitioned.extend([(id(1), id(2)), (id(2), id(1))]);
    world.run(MS * 2000);
    assert!(!world.gives(id(2), id(1)) && failed_at(&world).is_none(), "store 3 still supports it");
    world.store(1).is_paused = true;
    world.run(MS * 1050);
    assert!(failed_at(&world).is_some_and(|at| at < Timestamp::MAX));
    world.store(1).is_paused = false;
    world.run(MS * 1000);
    assert_eq!(failed_at(&world), None);
    world.restart(id(1), 0);
    world.run(DEFAULT.bound_lead * 3);
    assert_eq!(failed_at(&world), Some(Timestamp::MAX), "the earlier process is gone for good");
}

#[test]
fn gateway_does_not_fail_by_losing_its_last_replica() {
    let gateway = GatewayId { store: 1, boot: 1 };
    let has_failed = |world: &World| world.stores[&id(2)].liveness.view(Timestamp::ZERO).failed_at(gateway).is_some();
    let mut world = World::active();
    // Store 3 has not applied the removal yet.
    world.step(id(2), LivenessEvent::Peers([id(3)].into()));
    world.step(id(1), LivenessEvent::Peers(BTreeSet::new()));
    for _ in 0..1000 {
        world.run(MS * 10);
        assert!(!has_failed(&world));
    }
    assert!(world.store(1).liveness.is_alone());
    world.store(1).is_paused = true;
    world.run(DEFAULT.bound_lead * 2);
    assert!(has_failed(&world));
}

#[test]
fn records_round_trip() {
    let record = SupportRecord { epoch: 3 << 32 | 7, active: true, support_duration: SUPPORT };
    assert_eq!(decode_support(&encode_support(&record)), Ok(record));
    assert!(decode_support(b"").is_err() && decode_bound(b"\x07").is_err());
}

/// Injects message loss, delay, reordering and duplication, one-way partitions, disk stalls, and restarts with clock
/// jumps within the maximum offset.
#[test]
fn invariants_hold_in_random_runs() {
    let mut withdrawals = 0;
    for seed in 0..40 {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut world = World::with_config(3, if seed % 2 == 0 { CONFIG } else { DEFAULT });
        for round in 0..4000 {
            world.store(1).serves_clients = round % 1500 < 500;
            let store = id(random.random_range(1..=3));
            match random.random_range(0..100) {
                0..20 => world.time += Duration::from_millis(random.random_range(1..200)),
                20..45 => world.step(store, LivenessEvent::Tick),
                45..65 => world.sync(store),
                65..92 => {
                    let waiting = world.network.len();
                    if waiting > 0 {
                        let at = random.random_range(0..waiting.min(4));
                        let message = world.network.remove(at).unwrap();
                        if random.random_bool(0.1) {
                            let Message { from, to, sent, content } = &message;
                            let (from, to, sent, content) = (*from, *to, *sent, content.clone());
                            world.network.push_back(Message { from, to, sent, content });
                        }
                        if random.random_bool(0.95) {
                            world.deliver(message);
                        }
                    }
                }
                92..96 => world.step(store, LivenessEvent::RaftStoreProgressed),
                96 => {
                    world.partitioned.insert((store, id(random.random_range(1..=3))));
                }
                97 => world.partitioned.clear(),
                98 => world.stores.get_mut(&store).unwrap().skew_ms = random.random_range(-120..120),
                _ if random.random_bool(0.2) => {
                    // Wait until the store's wall clock has passed its old bound, as a real start does.
                    world.restart(store, random.random_range(-120..120));
                    let bound = Duration::from_nanos(world.stores[&store].clock.bound().wall);
                    world.time = world.time.max(bound + Duration::from_millis(120));
                }
                _ => {}
            }
        }
        withdrawals += world.stores.values().map(|store| store.withdrawn.len()).sum::<usize>();
    }
    assert!(withdrawals > 100, "the runs must exercise withdrawals, but only {withdrawals} epochs were withdrawn");
}
