//! Recovery from a lost quorum in virtual time: surveys, plans and rewrites of real stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_range::recovery::{self, AffectedTxn, NodeSurvey, Plan, PlanError, RecordState};
use flotilla_storage::engine::{Change, Engine, Reader, WriteBatch};
use flotilla_storage::keys::version_span;
use flotilla_storage::memory::MemoryEngine;
use flotilla_storage::state::MergeState;
use flotilla_types::{
    Admin, ClusterId, Command, ConfTarget, Generation, Key, KeySpan, Outcome, PushKind, PushResult, RangeDescriptor,
    RangeId, Reply, SplitExpiry, StoreId, Timestamp,
};
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::merges::{RIGHT, merge_state, response, split_in_two, stop_at_barrier};
use crate::splits;
use crate::world::{USER, World, get, put, txns, user};

const STORES: [u64; 5] = [1, 2, 3, 4, 5];
/// Enough time for the ranges with a quorum to elect leaders and to catch up.
const SETTLE: Duration = Duration::from_secs(8);

fn running(world: &World) -> Vec<StoreId> {
    world.nodes.iter().filter(|(_, node)| !node.down).map(|(store, _)| *store).collect()
}

/// Plans the removal of all stores that are down.
fn plan(world: &World) -> Result<(Plan, Vec<AffectedTxn>), PlanError> {
    let members: BTreeSet<_> = world.nodes.keys().copied().collect();
    let survey = |store| {
        let ((engine, log), unhealthy) = (world.disk(store), world.nodes[&store].raftstore.unhealthy_replicas());
        let contents = recovery::survey(engine, log.as_ref(), &unhealthy).unwrap();
        (store, NodeSurvey { store: contents, members: members.clone(), ..NodeSurvey::default() })
    };
    let lost = members.iter().copied().filter(|store| world.nodes[store].down).collect();
    recovery::plan(ClusterId([1; 16]), &lost, &running(world).into_iter().map(survey).collect())
}

/// Returns a batch that recreates a part of an engine.
fn contents(engine: &MemoryEngine, (start, end): (Vec<u8>, Vec<u8>)) -> WriteBatch {
    let (mut cursor, mut batch) = (engine.cursor(&start, &end), WriteBatch::default());
    let mut valid = cursor.seek(&start).unwrap();
    while valid {
        batch.push(Change::Put(cursor.key(), cursor.value()));
        valid = cursor.next().unwrap();
    }
    batch
}

/// Rewrites a stopped store with a crash after each step, and compares the result with an uninterrupted rewrite.
fn rewrite_with_crashes(world: &World, store: StoreId) {
    let ((engine, log), expected) = (world.disk(store), MemoryEngine::new());
    let everything = |engine| contents(engine, (vec![], vec![0xff]));
    expected.write(&everything(engine)).unwrap();
    recovery::rewrite(store, &expected, &log.image()).unwrap();
    // Only the versions in the log tails have become durable.
    engine.write(&contents(&expected, version_span(&flotilla_types::keys::user_span()))).unwrap();
    // The engine is flushed, but the log is not written.
    recovery::rewrite(store, engine, &log.image()).unwrap();
    engine.crash();
    recovery::rewrite(store, engine, log.as_ref()).unwrap();
    assert!(everything(engine) == everything(&expected), "the crashes have changed the result on {store}");
}

fn apply_on(world: &mut World, plan: &Plan, store: StoreId) {
    assert!(recovery::stage(&world.disk(store).0, plan, txns::now(world)).unwrap());
    world.kill(store);
    rewrite_with_crashes(world, store);
    world.restart(store);
}

/// Applies `plan` on one store after the other, and waits until the leaders cover the keyspace exactly once.
fn apply(world: &mut World, plan: &Plan) {
    plan.survivors.iter().for_each(|store| recovery::announce(&world.disk(*store).0, plan.base).unwrap());
    plan.survivors.iter().for_each(|store| apply_on(world, plan, *store));
    world.run_until("one leader for every key", |world| {
        let next = |at: Key, (_, range): (_, RangeDescriptor)| (range.span.start == at).then_some(range.span.end);
        leaders(world).into_iter().try_fold(Key::MIN, next) == Some(Key::MAX)
    });
}

/// Returns the leaders and their descriptors, in key order.
fn leaders(world: &World) -> Vec<(StoreId, RangeDescriptor)> {
    let led = |store| {
        let replicas = world.nodes[&store].raftstore.status().into_iter();
        replicas.filter(|replica| replica.leads).map(move |replica| (store, replica.descriptor))
    };
    let mut leaders: Vec<_> = running(world).into_iter().flat_map(led).collect();
    leaders.sort_by(|(_, a), (_, b)| a.span.cmp(&b.span));
    leaders
}

fn owner(world: &World, key: &str) -> Option<(StoreId, RangeDescriptor)> {
    leaders(world).into_iter().rfind(|(_, range)| range.span.contains(&user(key)))
}

fn call(world: &mut World, key: &str, command: &Command) -> Reply {
    world.run_until("a leader", |world| owner(world, key).is_some());
    world.call_of(owner(world, key).unwrap().1.range, command).unwrap()
}

fn exists(world: &mut World, key: &str) -> bool {
    matches!(call(world, key, &get(key)), Reply::Get(Some(_)))
}

/// Returns a cluster with a leader of the user range, and the follower that is going to survive.
fn three_stores() -> (World, StoreId) {
    let mut world = World::new();
    world.write(1, put("first", "x")).unwrap();
    world.run_for(Duration::from_secs(1));
    let survivor = world.follower();
    (world, survivor)
}

fn kill_all_but(world: &mut World, survivor: StoreId) {
    running(world).into_iter().filter(|store| *store != survivor).for_each(|store| world.kill(store));
}

#[test]
fn log_tail_keeps_an_acknowledged_write_and_a_split() {
    let (mut world, survivor) = three_stores();
    let (leader, generation) = (world.leader(USER).unwrap(), world.descriptor().unwrap().generation);
    world.write(2, put("tail", "x")).unwrap();
    let last = world.nodes[&leader].raftstore.status_of(USER).unwrap().last;
    world.submit(
        leader,
        Command::Admin(Admin::Split { generation, key: user("m"), right: RangeId(20), expiry: SplitExpiry::NONE }),
    );
    world.cut_ranges.extend([1, 2, 3].map(|from| (StoreId(from), leader)));
    world.run_until("the split entry", |world| world.nodes[&survivor].raftstore.status_of(USER).unwrap().last > last);
    kill_all_but(&mut world, survivor);
    // A crash makes the survivor forget what was committed.
    world.kill(survivor);
    world.restart(survivor);
    world.run_for(SETTLE);
    assert!(world.nodes[&survivor].raftstore.status_of(USER).unwrap().applied < last);

    let (plan, _) = plan(&world).unwrap();
    apply(&mut world, &plan);
    assert!(exists(&mut world, "first") && exists(&mut world, "tail"));
    assert_eq!(owner(&world, "tail").unwrap().1.span, KeySpan { start: user("m"), end: Key::MAX });
    let stage = |base| recovery::stage(&world.disk(survivor).0, &Plan { base, ..plan.clone() }, Timestamp::ZERO);
    assert_eq!([1, plan.base, 2 * plan.base, 3 * plan.base].map(stage), [false, true, true, false].map(Ok));
}

#[test]
fn holder_of_a_read_lease_that_survives_alone_serves_nothing_until_it_is_recovered() {
    let (mut world, survivor) = three_stores();
    let stores = [1, 2, 3].map(StoreId).into();
    world.call(&Command::Admin(Admin::SetReadLeaseHolders { stores })).unwrap();
    assert!((0..2000).any(|_| world.request(survivor, get("first")).is_ok()), "the follower gets no read lease");
    kill_all_but(&mut world, survivor);
    world.run_for(SETTLE);
    assert!(world.request(survivor, get("first")).is_err());

    let (plan, _) = plan(&world).unwrap();
    apply(&mut world, &plan);
    assert!(exists(&mut world, "first"));
    assert!(world.nodes[&survivor].raftstore.status().iter().all(|replica| replica.read_lease_holders.is_empty()));
}

#[test]
fn transaction_whose_commit_was_lost_is_listed_and_aborted() {
    let (mut world, survivor) = three_stores();
    let (meta, now) = (txns::meta(&world, 1, "a"), txns::now(&world));
    let written = txns::exec(&mut world, txns::txn(&meta, now, 1, txns::write("a", "x")));
    World::isolate(&STORES, survivor, &mut world.cut);
    let commit = flotilla_types::EndKind::Commit(txns::lock_timestamp(&written));
    assert!(matches!(
        txns::exec(&mut world, txns::end(&meta, commit, &["a"])),
        Reply::Ended(Outcome::Committed { .. })
    ));
    kill_all_but(&mut world, survivor);
    world.run_for(SETTLE);

    let (plan, listed) = plan(&world).unwrap();
    let spans = vec![KeySpan::point(user("a"))];
    assert_eq!(listed, [AffectedTxn { txn: meta.id, anchor: user("a"), record: RecordState::Missing, spans }]);
    apply(&mut world, &plan);
    let pushed = call(&mut world, "a", &txns::push(&meta, PushKind::End));
    assert!(matches!(pushed, Reply::Pushed(PushResult::Final { outcome: Outcome::Aborted, .. })), "{pushed:?}");
}

/// Asserts that `keys` exist, and that nothing is left of the merge on the only running store.
fn assert_recovered_from_merge(world: &mut World, survivor: StoreId, keys: &[&str]) {
    assert!(keys.iter().all(|key| exists(world, key)));
    let replicas = world.nodes[&survivor].raftstore.status();
    assert!(replicas.iter().all(|replica| replica.merge.is_none() && replica.descriptor.range != RIGHT));
    assert_eq!(plan(world), Err(PlanError::QuorumExists));
}

#[test]
fn undecided_merge_ends_with_both_halves_serving() {
    let mut world = split_in_two(World::new());
    stop_at_barrier(&mut world);
    let survivor = world.follower();
    kill_all_but(&mut world, survivor);
    world.held_flushes.clear();
    world.run_for(SETTLE);
    assert!(matches!(merge_state(&world, survivor, RIGHT), Some(MergeState::Frozen { .. })));

    let (plan, _) = plan(&world).unwrap();
    apply(&mut world, &plan);
    assert_recovered_from_merge(&mut world, survivor, &["a", "z"]);
}

#[test]
fn log_tail_keeps_a_merge_and_the_writes_after_it() {
    for has_write in [false, true] {
        let mut world = split_in_two(World::new());
        let (_, caller) = stop_at_barrier(&mut world);
        let survivor = world.follower();
        world.held_flushes = [survivor].into();
        response(&mut world, caller).unwrap();
        if has_write {
            splits::write(&mut world, 3, "y", "merged");
            world.run_for(Duration::from_millis(200));
        }
        kill_all_but(&mut world, survivor);
        world.kill(survivor);
        world.held_flushes.clear();
        world.restart(survivor);
        assert!(matches!(merge_state(&world, survivor, USER), Some(MergeState::Preparing { .. })));

        // Without a write, nothing in the tail proves that the merge was committed.
        let (plan, _) = plan(&world).unwrap();
        let source = plan.ranges.last().unwrap().source.unwrap();
        assert_eq!((source.range, source.damaged), (if has_write { USER } else { RIGHT }, false));
        apply(&mut world, &plan);
        assert_recovered_from_merge(&mut world, survivor, if has_write { &["a", "y", "z"] } else { &["a", "z"] });
    }
}

#[test]
fn tombstone_of_a_merged_range_does_not_raise_the_base() {
    let mut world = split_in_two(World::new());
    let (_, caller) = stop_at_barrier(&mut world);
    world.held_flushes.clear();
    response(&mut world, caller).unwrap();
    splits::write(&mut world, 3, "y", "merged");
    world.run_for(Duration::from_secs(1));
    let survivor = world.follower();
    kill_all_but(&mut world, survivor);

    let (plan, _) = plan(&world).unwrap();
    assert_eq!(plan.base, Generation::RECOVERED_MIN.0);
    apply(&mut world, &plan);
    assert_recovered_from_merge(&mut world, survivor, &["a", "y", "z"]);
}

#[test]
fn store_that_applies_the_plan_late_does_not_take_a_new_range_for_a_merge() {
    let (mut world, survivor) = three_stores();
    kill_all_but(&mut world, survivor);
    let (plan, _) = plan(&world).unwrap();
    recovery::announce(&world.disk(survivor).0, plan.base).unwrap();
    let mut keeps_replica = |generation| {
        let current = RangeDescriptor { generation, ..plan.descriptor(plan.ranges.last().unwrap()) };
        world.nodes.get_mut(&survivor).unwrap().push(Event::DescriptorFound { range: USER, current });
        world.tick();
        world.nodes[&survivor].raftstore.status_of(USER).is_some()
    };
    assert!(keeps_replica(Generation(plan.base)));
    assert!(!keeps_replica(Generation(plan.base - 1)), "an older range does prove a merge");
}

/// The system range keeps its id, and an old replica that has missed a split can be the source of another new range.
#[test]
fn store_that_applies_the_plan_late_keeps_its_replica_of_the_system_range() {
    let mut world = World::replicated_on(5, 0);
    world.run_for(SETTLE);
    [3, 4, 5].into_iter().for_each(|store| world.kill(StoreId(store)));
    world.run_for(SETTLE);
    let (plan, _) = plan(&world).unwrap();
    let early = plan.ranges.iter().find(|range| range.range == RangeId::SYSTEM).unwrap().store;
    let late = running(&world).into_iter().find(|store| *store != early).unwrap();
    let descriptor = |world: &World| Some(world.nodes[&late].raftstore.status_of(RangeId::SYSTEM)?.descriptor);
    let old = descriptor(&world);
    plan.survivors.iter().for_each(|store| recovery::announce(&world.disk(*store).0, plan.base).unwrap());
    apply_on(&mut world, &plan, early);

    // After a restart, the old replica campaigns and looks up its descriptor.
    world.kill(late);
    world.restart(late);
    world.run_for(Duration::from_secs(70));
    assert_eq!(descriptor(&world), old);

    // The new range sends messages to a newer replica on the late store.
    let target = ConfTarget { voters: vec![early].into(), learners: vec![late].into() };
    let add = Admin::ChangeReplicas { generation: Generation(plan.base), target };
    world.request_to(early, RangeId::SYSTEM, Command::Admin(add)).unwrap();
    world.run_for(SETTLE);
    assert_eq!(descriptor(&world), old);

    apply_on(&mut world, &plan, late);
    world.run_until("the new replica", |world| descriptor(world).is_some_and(|new| new.generation.0 > plan.base));
}

/// A cluster under random writes, splits, merges, membership changes, partitions and crashes.
struct RandomRun {
    world: World,
    rng: ChaCha8Rng,
    acknowledged: BTreeMap<String, Timestamp>,
    /// Numbers the keys, the requests and the ranges.
    counter: u32,
    /// Whether all ranges move to the same stores, which lets them merge.
    is_colocated: bool,
}

impl RandomRun {
    /// Submits requests without waiting for them, so that the loss interrupts some.
    fn run_workload(&mut self) {
        let mut writes = Vec::new();
        for _ in 0..300 {
            self.counter += 1;
            let key = format!("{:02}/{}", self.rng.random_range(0..100), self.counter);
            if let Some((leader, range)) = owner(&self.world, &key) {
                let command = self.random_command(&key, &range);
                let is_write = matches!(command, Command::Write { .. });
                let caller = self.world.submit_to(leader, range.range, command);
                writes.extend(is_write.then_some((key, caller)));
            }
            self.inject_fault();
            self.world.run_for(Duration::from_millis(self.rng.random_range(0..100)));
        }
        let timestamp = |caller| Some(self.world.responses.get(&caller)?.as_ref().ok()?.timestamp);
        self.acknowledged.extend(writes.into_iter().filter_map(|(key, caller)| Some((key, timestamp(caller)?))));
    }

    fn random_command(&mut self, key: &str, range: &RangeDescriptor) -> Command {
        let generation = range.generation;
        match self.rng.random_range(0..100) {
            0..3 => Command::Admin(Admin::Split {
                generation,
                key: user(key),
                right: RangeId(self.counter.into()),
                expiry: SplitExpiry::NONE,
            }),
            3..9 if self.is_colocated => {
                let mut ranges = leaders(&self.world).into_iter().map(|(_, other)| other);
                // The last range has no neighbour, and rejects the request.
                let right = ranges.find(|other| other.span.start == range.span.end).unwrap_or_else(|| range.clone());
                Command::Admin(Admin::Merge { generation, right: Box::new(right) })
            }
            3..45 => {
                // A range keeps its target for a while, so that most changes complete.
                let group = if self.is_colocated { 0 } else { range.range.0 };
                let mut rng = ChaCha8Rng::seed_from_u64(group + u64::from(self.counter / 150));
                let count = rng.random_range(2..=5);
                let voters = running(&self.world).sample(&mut rng, count).copied().collect();
                let target = ConfTarget { voters, learners: Default::default() };
                Command::Admin(Admin::ChangeReplicas { generation, target })
            }
            _ => Command::Write { id: txns::new_request_id(&self.world, self.counter), write: put(key, "x") },
        }
    }

    fn inject_fault(&mut self) {
        let (store, world) = (*running(&self.world).choose(&mut self.rng).unwrap(), &mut self.world);
        match self.rng.random_range(0..200) {
            0..2 => {
                world.cut.clear();
                World::isolate(&STORES, store, &mut world.cut);
            }
            2 => {
                world.kill(store);
                world.restart(store);
            }
            3..9 => world.flush(store),
            _ => {}
        }
    }

    /// Destroys some stores, recovers, and checks the acknowledged writes. Returns how many of them are lost.
    fn lose_stores(&mut self) -> usize {
        let (mut stores, world) = (running(&self.world), &mut self.world);
        stores.shuffle(&mut self.rng);
        stores[..self.rng.random_range(stores.len() / 2..stores.len())].iter().for_each(|store| world.kill(*store));
        world.cut.clear();
        world.run_for(SETTLE);
        world.run_until("replicas to catch up", |world| !matches!(plan(world), Err(PlanError::CatchingUp(..))));
        let applied = plan(world).inspect_err(|error| assert_eq!(*error, PlanError::QuorumExists)).ok();
        applied.iter().for_each(|(plan, _)| apply(world, plan));
        assert_eq!(plan(world), Err(PlanError::QuorumExists));
        let before = self.acknowledged.len();
        self.acknowledged.retain(|key, written| {
            let listed =
                applied.iter().flat_map(|(plan, _)| &plan.ranges).find(|range| range.span.contains(&user(key)));
            let may_be_lost =
                listed.is_some_and(|range| range.source.is_none_or(|copy| *written > copy.complete_until));
            let exists = exists(world, key);
            assert!(exists || may_be_lost, "{key}, written at {written}, is missing; the plan says {listed:?}");
            exists
        });
        before - self.acknowledged.len()
    }
}

#[test]
fn random_clusters_recover_and_lose_only_the_listed_writes() {
    let seeds = std::env::var("RECOVERY_SEEDS").map_or(12, |count| count.parse().unwrap());
    let (mut lost, mut kept, mut merges) = (0, 0, 0);
    for seed in 0..seeds {
        eprintln!("seed {seed}");
        let (world, rng) = (World::with(&[1, 2, 3], 5), ChaCha8Rng::seed_from_u64(seed));
        let mut run =
            RandomRun { world, rng, acknowledged: BTreeMap::new(), counter: 100, is_colocated: seed % 2 == 1 };
        while running(&run.world).len() > 1 {
            run.run_workload();
            lost += run.lose_stores();
        }
        kept += run.acknowledged.len();
        merges += run.world.counts.get("flotilla_range_merges_total").copied().unwrap_or_default();
    }
    assert!(merges > 0, "no run has merged ranges");
    assert!(0 < lost && lost < kept, "{lost} writes were lost, and {kept} were kept");
}
