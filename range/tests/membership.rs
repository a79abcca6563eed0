//! Replicas come and go while the range serves: see `world` for what they live on.

use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_storage::engine::{Engine, WriteBatch};
use flotilla_storage::log::{LogBatch, LogOp, LogStore};
use flotilla_storage::mvcc;
use flotilla_types::{Admin, CheckId, Command, ConfTarget, RangeError, RequestId, StoreId};
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::world::{Point, USER, World, put, text, user};

fn write_some(world: &mut World, from: u32, count: u32) {
    for n in from..from + count {
        world.write(n, put(&format!("k{n}"), &format!("v{n}"))).unwrap();
    }
}

/// Values of a mebibyte each.
fn write_mebibytes(world: &mut World, from: u32, count: u32) {
    let large = "x".repeat(1 << 20);
    for n in from..from + count {
        world.write(n, put(&format!("k{n}"), &large)).unwrap();
    }
}

/// One write, for as long as a client waits.
fn try_write(world: &mut World, n: u32) -> bool {
    let until = world.time + Duration::from_secs(10);
    let write = put(&format!("k{n}"), &format!("v{n}"));
    let id = RequestId::new(world.time.as_millis() as u64, 1, n);
    while world.time < until {
        let Some(leader) = world.leader(USER) else {
            world.tick();
            continue;
        };
        let token = world.ask(leader, Command::Write { id, write: write.clone() });
        while !world.answers.contains_key(&token) && !world.nodes[&leader].down && world.time < until {
            world.tick();
        }
        if matches!(world.answers.get(&token), Some(Ok(_))) {
            return true;
        }
        world.tick();
    }
    false
}

/// The first seed and how many, for longer runs by hand: `SEEDS=1000 cargo test`.
fn seeds() -> (u64, u64) {
    let of = |name, otherwise| std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise);
    (of("SEED", 0), of("SEEDS", 40))
}

fn read_all(world: &mut World, count: u32) {
    for n in 0..count {
        assert_eq!(text(world.get(&format!("k{n}"))), Some(format!("v{n}")));
    }
}

#[test]
fn a_range_grows_from_one_replica_to_three() {
    let mut world = World::with(&[1], 3);
    write_some(&mut world, 0, 20);
    world.move_to(&[1, 2, 3]);
    assert!(world.snapshots >= 2, "new replicas begin with a snapshot");
    write_some(&mut world, 20, 5);
    let leader = world.leader(USER).unwrap();
    world.kill(leader);
    world.run_until("another leader", |world| world.leader(USER).is_some_and(|new| new != leader));
    read_all(&mut world, 25);
    world.restart(leader);
    read_all(&mut world, 25);
}

#[test]
fn the_only_voter_leads_after_a_crash_although_its_engine_knows_it_as_a_learner() {
    let mut world = World::with(&[1], 2);
    write_some(&mut world, 0, 5);
    world.move_to(&[2]);
    world.kill(StoreId(2));
    world.restart(StoreId(2));
    read_all(&mut world, 5);
}

#[test]
fn who_lacks_large_values_gets_no_vote_however_few_they_are() {
    let mut world = World::with(&[1], 2);
    write_some(&mut world, 0, 1);
    world.step_towards(&[1, 2]);
    write_some(&mut world, 1, 5);
    world.pass(Duration::from_secs(1));
    // The learner takes in everything, and nobody hears of it.
    world.cut_ranges.insert((StoreId(2), StoreId(1)));
    write_mebibytes(&mut world, 6, 50);
    let refused = world.step_towards(&[1, 2]);
    assert!(matches!(refused, Some(Err(RangeError::Overloaded { .. }))), "{refused:?}");
}

#[test]
fn a_leader_may_die_right_after_a_dead_replica_was_replaced() {
    let mut world = World::with(&[1, 2, 3], 4);
    write_some(&mut world, 0, 5);
    let leader = world.leader(USER).unwrap();
    let mut others = [1, 2, 3].into_iter().filter(|store| StoreId(*store) != leader);
    let (dead, stays) = (others.next().unwrap(), others.next().unwrap());
    world.kill(StoreId(dead));
    let mut voters = [leader.0, stays, 4];
    voters.sort_unstable();
    let replaced = |world: &World| {
        world.descriptor().is_some_and(|now| !now.is_joint() && now.replicas.iter().all(|r| r.store.0 != dead))
    };
    let until = world.time + Duration::from_secs(60);
    while !replaced(&world) {
        assert!(world.time < until, "never replaced: {:?}", world.descriptor());
        // Without a pause, as the router does.
        world.step_towards(&voters);
    }
    // What the leader has said arrives.
    world.tick();
    world.kill(leader);
    world.run_until("another leader", |world| world.leader(USER).is_some());
    read_all(&mut world, 5);
}

/// The range was to move from stores 1 to 3 to stores 2 to 4; everybody has the change when the leader dies, and its
/// successor learns in office that it took place. Who that is depends on the moment.
fn half_way_through_a_change(wait: u64) -> World {
    let mut world = World::with(&[1, 2, 3], 4);
    write_some(&mut world, 0, 5);
    let leader = world.leader(USER).unwrap();
    world.ask(leader, Command::Admin(Admin::TransferLeader { to: StoreId(2) }));
    world.run_until("a leader on store 2", |world| world.leader(USER) == Some(StoreId(2)));
    world.step_towards(&[2, 3, 4]);
    write_some(&mut world, 5, 1);
    world.pass(Duration::from_millis(1000 + wait));
    // The others' answers are lost, so the leader does not go on.
    world.cut_ranges.extend([1, 3, 4].map(|store| (StoreId(store), StoreId(2))));
    let generation = world.descriptor().unwrap().generation;
    let target = ConfTarget { voters: [2, 3, 4].map(StoreId).into(), learners: Default::default() };
    world.ask(StoreId(2), Command::Admin(Admin::ChangeReplicas { generation, target }));
    world.pass(Duration::from_millis(50));
    world.kill(StoreId(2));
    world.cut_ranges.clear();
    world.run_until("another leader", |world| world.leader(USER).is_some());
    world
}

#[test]
fn a_leader_that_finds_itself_demoted_hands_over() {
    let mut worlds = (0..10).map(|n| half_way_through_a_change(n * 50));
    let mut world = worlds.find(|world| world.leader(USER) == Some(StoreId(1))).unwrap();
    world.pass(Duration::from_secs(1));
    assert_eq!(world.leader(USER), Some(StoreId(1)));
    assert!(world.descriptor().unwrap().is_joint(), "it cannot finish the change itself");
    world.restart(StoreId(2));
    world.move_to(&[2, 3, 4]);
    read_all(&mut world, 6);
}

#[test]
fn a_receiver_that_dies_at_any_step_of_a_snapshot_comes_back_whole() {
    use Point::{AfterIngest, AfterReset, BeforeEvent, BeforeIngest, BeforeReset};
    for point in [BeforeEvent, BeforeIngest, AfterIngest, BeforeReset, AfterReset] {
        let mut world = World::with(&[1], 2);
        write_some(&mut world, 0, 10);
        world.crash_at = Some((StoreId(2), point));
        world.step_towards(&[1, 2]);
        world.run_until("the crash", |world| world.nodes[&StoreId(2)].down);
        world.restart(StoreId(2));
        world.move_to(&[1, 2]);
        write_some(&mut world, 10, 3);
        read_all(&mut world, 13);
    }
}

/// The user range's log on a store: where it begins, and where it ends.
fn log(world: &World, store: u64) -> (u64, u64) {
    let head = world.disk(StoreId(store)).1.heads().into_iter().find(|(range, _)| *range == USER).unwrap().1;
    (head.trunc.index.0, head.last.index.0)
}

#[test]
fn logs_are_given_up_once_flushed_and_never_what_a_follower_lacks() {
    let mut world = World::new();
    write_some(&mut world, 0, 200);
    world.pass(Duration::from_secs(2));
    let stores = [1, 2, 3];
    assert!(stores.iter().all(|store| log(&world, *store).0 == 10), "nothing is flushed");
    stores.iter().for_each(|store| world.flush(StoreId(*store)));
    world.pass(Duration::from_secs(2));
    for store in stores {
        let (first, last) = log(&world, store);
        assert!(first > 150 && first <= last, "store {store}: ({first}, {last}]");
    }
    let away = world.follower();
    world.kill(away);
    let held = log(&world, away.0).1;
    write_some(&mut world, 200, 200);
    stores.iter().map(|store| StoreId(*store)).filter(|store| *store != away).for_each(|store| world.flush(store));
    world.pass(Duration::from_secs(2));
    let leader = world.leader(USER).unwrap();
    assert!(log(&world, leader.0).0 <= held, "small logs wait for who is away");
    let sent = world.snapshots;
    world.restart(away);
    world.run_until("it catches up", |world| log(world, away.0).1 == log(world, leader.0).1);
    assert_eq!(world.snapshots, sent, "by the log alone");
    read_all(&mut world, 400);
}

#[test]
fn a_pinned_log_is_given_up_and_who_was_away_gets_a_snapshot() {
    let mut world = World::new();
    write_some(&mut world, 0, 10);
    let away = world.follower();
    world.kill(away);
    write_some(&mut world, 10, 30);
    world.pass(Duration::from_secs(5));
    let leader = world.leader(USER).unwrap();
    world.nodes.get_mut(&leader).unwrap().events.push(Event::Pinned(vec![USER]));
    world.pass(Duration::from_millis(100));
    world.flush(leader);
    world.pass(Duration::from_secs(1));
    let (first, last) = log(&world, leader.0);
    assert!(first > 30 && first <= last);
    write_some(&mut world, 40, 1);
    let follower = [1, 2, 3].map(StoreId).into_iter().find(|store| ![leader, away].contains(store)).unwrap();
    world.run_until("it sleeps", |world| world.nodes[&follower].fleet.status_of(USER).unwrap().asleep);
    world.flush(follower);
    world.tick();
    assert!(log(&world, follower.0).0 >= first, "nobody gets from the leader what the follower would keep");
    assert!(world.nodes[&leader].fleet.lagging_voters() > 0, "the range cannot do without the two others");
    world.restart(away);
    world.run_until("it catches up", |world| log(world, away.0).1 == log(world, leader.0).1);
    world.run_until("it is not behind any more", |world| world.nodes[&leader].fleet.lagging_voters() == 0);
    assert!(world.snapshots > 0);
    world.kill(leader);
    read_all(&mut world, 40);
}

#[test]
fn a_state_that_was_not_written_yet_does_not_land_on_that_of_a_snapshot() {
    let mut world = World::new();
    write_some(&mut world, 0, 1);
    let (leader, away) = (world.leader(USER).unwrap(), world.follower());
    // Large appends tell of commits, so that it applies without a heartbeat, with which it would write its state.
    write_mebibytes(&mut world, 1, 2);
    World::isolate(&[1, 2, 3], away, &mut world.cut);
    write_some(&mut world, 3, 30);
    world.pass(Duration::from_secs(5));
    world.nodes.get_mut(&leader).unwrap().push(Event::Pinned(vec![USER]));
    world.pass(Duration::from_millis(100));
    world.flush(leader);
    world.pass(Duration::from_millis(100));
    world.cut.clear();
    world.during_ingest = Some(Event::Pinned(vec![USER]));
    write_some(&mut world, 33, 1);
    world.run_until("the snapshot is in place", |world| world.during_ingest.is_none());
    let applied =
        |world: &World| world.nodes[&away].fleet.status_of(USER).map(|status| (status.applied, status.checksum));
    let before = applied(&world);
    world.flush(away);
    world.kill(away);
    world.restart(away);
    assert_eq!(applied(&world), before);
}

#[test]
fn a_store_that_restarts_gets_what_it_missed_from_the_log_although_that_is_much() {
    let mut world = World::new();
    write_some(&mut world, 0, 5);
    let (leader, away) = (world.leader(USER).unwrap(), world.follower());
    world.kill(away);
    write_mebibytes(&mut world, 5, 20);
    // Then it gives up all that nobody needs, however little.
    world.run_until("it sleeps", |world| world.nodes[&leader].fleet.status_of(USER).unwrap().asleep);
    world.flush(leader);
    world.tick();
    assert!(log(&world, leader.0).0 > 10, "it gives up what all have");
    world.restart(away);
    world.run_until("it catches up", |world| log(world, away.0).1 == log(world, leader.0).1);
    assert_eq!(world.snapshots, 0);
}

#[test]
fn a_check_hashes_every_replica_at_one_index_and_a_flipped_value_is_seen() {
    let mut world = World::new();
    write_some(&mut world, 0, 50);
    let check = |world: &mut World, id: u64| {
        world.call(&Command::Admin(Admin::Check { check: CheckId(id) })).unwrap();
        let hashes = |world: &World| -> Vec<_> {
            let of = |store| world.hashes.get(&(StoreId(store), USER, CheckId(id))).copied();
            (1..=3).filter_map(of).collect()
        };
        world.run_until("all hashes", |world| hashes(world).len() == 3);
        hashes(world)
    };
    let found = check(&mut world, 1);
    assert!(found.iter().all(|hash| (hash.applied, hash.hash) == (found[0].applied, found[0].hash)));
    assert!(found[0].pairs > 50);
    // Bit rot that no checksum of the engine has noticed.
    let engine = &world.disk(StoreId(2)).0;
    let key = mvcc::newest(engine, &user("k7")).unwrap().unwrap();
    let mut batch = WriteBatch::default();
    mvcc::write(&mut batch, &user("k7"), key.timestamp, Some(b"flipped"), key.request);
    engine.write(&batch).unwrap();
    write_some(&mut world, 50, 1);
    let found = check(&mut world, 2);
    assert!(found.iter().all(|hash| hash.applied == found[0].applied));
    assert_eq!((found[0].hash, found[0].pairs), (found[2].hash, found[2].pairs));
    assert_ne!(found[1].hash, found[0].hash, "the minority is named by its replica");
    assert_eq!(found[1].replica.0, 2);
}

/// The stores that hold a replica of the user range.
fn holders(world: &World) -> Vec<u64> {
    let holders = world.nodes.iter().filter(|(_, node)| node.fleet.status_of(USER).is_some());
    holders.map(|(store, _)| store.0).collect()
}

/// Those that are removed lose their replica, and may get a new one.
#[test]
fn a_removed_replica_destroys_itself_and_may_come_back_under_a_new_id() {
    let mut world = World::with(&[1, 2, 3], 4);
    write_some(&mut world, 0, 20);
    let leader = world.leader(USER).unwrap().0;
    let out = [1, 2, 3].into_iter().find(|store| *store != leader).unwrap();
    let mut others: Vec<_> = [1, 2, 3, 4].into_iter().filter(|store| *store != out).collect();
    world.move_to(&others);
    world.run_until("it is gone", |world| holders(world) == others);
    write_some(&mut world, 20, 5);
    // Through a crash that takes the destruction back.
    world.kill(StoreId(out));
    world.restart(StoreId(out));
    world.run_until("it is gone", |world| holders(world) == others);
    let leader = world.leader(USER).unwrap().0;
    let next = others.iter().copied().find(|store| *store != leader).unwrap();
    others.retain(|store| *store != next);
    others.push(out);
    others.sort_unstable();
    world.move_to(&others);
    world.run_until("it is back", |world| holders(world) == others);
    read_all(&mut world, 25);
}

/// A hash or a snapshot may still look at what was there before.
#[test]
fn damage_found_in_a_removed_replica_does_not_cost_the_store_its_next_one() {
    let mut world = World::new();
    write_some(&mut world, 0, 5);
    let store = world.follower();
    let replica = |world: &World| world.descriptor().unwrap().on_store(store).unwrap().replica;
    let former = replica(&world);
    let others: Vec<_> = (1..=3).filter(|other| *other != store.0).collect();
    world.move_to(&others);
    world.move_to(&[1, 2, 3]);
    world.run_until("it is back", |world| holders(world) == [1, 2, 3]);
    let next = replica(&world);
    world.may_lose = Some(store);
    for (replica, lost) in [(former, vec![]), (next, vec![USER])] {
        world.nodes.get_mut(&store).unwrap().push(Event::Damaged { range: USER, replica, reason: "rot".to_owned() });
        world.tick();
        assert_eq!(world.lost, lost);
    }
}

#[test]
fn a_replica_that_missed_its_removal_asks_who_owns_its_keys() {
    let mut world = World::with(&[1, 2, 3], 4);
    write_some(&mut world, 0, 5);
    let leader = world.leader(USER).unwrap().0;
    let out = [1, 2, 3].into_iter().find(|store| *store != leader).unwrap();
    let others: Vec<_> = [1, 2, 3, 4].into_iter().filter(|store| *store != out).collect();
    world.kill(StoreId(out));
    world.move_to(&others);
    world.restart(StoreId(out));
    // Its store supports the leader's, so it campaigns against nobody; it asks who owns its keys.
    assert_eq!(holders(&world), [1, 2, 3, 4]);
    world.pass(Duration::from_secs(30));
    world.run_until("it is gone", |world| holders(world) == others);
    read_all(&mut world, 5);
}

#[test]
fn a_replica_that_lost_its_log_does_not_begin_anew_under_its_old_id() {
    let mut world = World::new();
    write_some(&mut world, 0, 10);
    // Until followers have applied it.
    world.pass(Duration::from_secs(1));
    let hurt = world.follower();
    world.flush(hurt);
    world.kill(hurt);
    let head = world.disk(hurt).1.heads().into_iter().find(|(range, _)| *range == USER).unwrap().1;
    let log = &world.disk(hurt).1;
    let cut =
        LogOp::Create { range: USER, replica: head.replica, split_origin: None, trunc: head.trunc, hard: head.hard };
    log.write(&LogBatch { ops: vec![cut] }).unwrap();
    world.may_lose = Some(hurt);
    world.restart(hurt);
    assert_eq!(world.lost, [USER]);
    assert_eq!(
        world.nodes[&hurt].fleet.unhealthy_replicas(),
        [(USER, head.replica)],
        "whoever places replicas can see it"
    );
    write_some(&mut world, 10, 5);
    world.pass(Duration::from_secs(5));
    assert!(!holders(&world).contains(&hurt.0), "it takes part in nothing");
    let others: Vec<_> = (1..=3).filter(|store| *store != hurt.0).collect();
    world.move_to(&others);
    world.move_to(&[1, 2, 3]);
    world.run_until("a new replica", |world| holders(world) == [1, 2, 3]);
    assert!(world.nodes[&hurt].fleet.unhealthy_replicas().is_empty(), "it was replaced");
    read_all(&mut world, 15);
}

#[test]
fn replicas_move_at_random_through_crashes_flushes_and_truncations_and_all_stay_alike() {
    let (first, count) = seeds();
    for seed in first..first + count {
        eprintln!("seed {seed}");
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut world = World::with(&[1, 2, 3], 5);
        let (mut written, mut down) = (0, None::<StoreId>);
        for _ in 0..60 {
            match random.random_range(0..12) {
                10 => {
                    let (from, to) = (random.random_range(1..=5), random.random_range(1..=5));
                    world.cut.insert((StoreId(from), StoreId(to)));
                    if random.random_bool(0.5) {
                        world.cut.insert((StoreId(to), StoreId(from)));
                    }
                }
                11 => world.cut.clear(),
                0..4 => {
                    // Not every cut leaves a quorum.
                    let done = (written..written + 5).all(|n| try_write(&mut world, n));
                    world.cut.retain(|_| done);
                    if !done {
                        write_some(&mut world, written, 5);
                    }
                    written += 5;
                }
                4..6 => {
                    let mut stores = [1, 2, 3, 4, 5];
                    stores.shuffle(&mut random);
                    let target = &stores[..3];
                    for _ in 0..random.random_range(1..12) {
                        world.step_towards(target);
                        world.pass(Duration::from_millis(150));
                    }
                }
                6 => {
                    let store = StoreId(random.random_range(1..=5));
                    if !world.nodes[&store].down {
                        world.flush(store);
                    }
                }
                7 => {
                    let store = StoreId(random.random_range(1..=5));
                    let node = world.nodes.get_mut(&store).unwrap();
                    if !node.down {
                        node.events.push(Event::Pinned(vec![USER]));
                    }
                }
                8 if down.is_none() => {
                    let store = StoreId(random.random_range(1..=5));
                    if random.random_bool(0.5) {
                        world.kill(store);
                    } else {
                        let point = [Point::BeforeIngest, Point::AfterIngest, Point::BeforeReset, Point::AfterReset];
                        world.crash_at = Some((store, *point.choose(&mut random).unwrap()));
                    }
                    down = Some(store);
                }
                _ => {
                    if let Some(store) = down.take() {
                        world.crash_at = None;
                        if world.nodes[&store].down {
                            world.restart(store);
                        }
                    }
                    world.pass(Duration::from_millis(random.random_range(0..3000)));
                }
            }
        }
        world.cut.clear();
        if let Some(store) = down.filter(|store| world.nodes[store].down) {
            world.restart(store);
        }
        world.crash_at = None;
        world.run_until("a leader", |world| world.leader(USER).is_some());
        let last = [1, 2, 3];
        world.move_to(&last);
        read_all(&mut world, written);
        // Whoever missed its removal asks after a minute.
        let gone = |world: &World| holders(world) == last;
        for _ in 0..70 {
            if !gone(&world) {
                world.pass(Duration::from_secs(1));
            }
        }
        world.run_until("the removed are gone", |world| holders(world) == last);
        world.call(&Command::Admin(Admin::Check { check: CheckId(seed) })).unwrap();
        let hashes = |world: &World| -> Vec<_> {
            let of = |store: &u64| world.hashes.get(&(StoreId(*store), USER, CheckId(seed))).copied();
            last.iter().filter_map(of).collect()
        };
        world.run_until("all hashes", |world| hashes(world).len() == 3);
        let found = hashes(&world);
        assert!(found.iter().all(|hash| (hash.applied, hash.hash) == (found[0].applied, found[0].hash)), "seed {seed}");
        let diverged = |world: &World| {
            world.nodes.values().any(|node| node.fleet.status().iter().any(|range| !range.diverged.is_empty()))
        };
        assert!(!diverged(&world), "seed {seed}");
    }
}

#[test]
fn no_change_leaves_a_range_without_a_living_quorum() {
    let mut world = World::with(&[1, 2, 3], 3);
    write_some(&mut world, 0, 5);
    world.kill(StoreId(3));
    world.pass(Duration::from_secs(5));
    // Somebody means to remove the dead replica, and names the wrong one.
    for _ in 0..20 {
        let refused = world.step_towards(&[1, 3]);
        assert!(!matches!(refused, Some(Ok(_))), "{refused:?}");
        world.pass(Duration::from_millis(100));
    }
    write_some(&mut world, 5, 1);
    assert_eq!(world.descriptor().unwrap().replicas.len(), 3);
}

#[test]
fn a_follower_with_a_full_disk_says_who_leads() {
    let mut world = World::new();
    write_some(&mut world, 0, 5);
    let (leader, follower) = (world.leader(USER).unwrap(), world.follower());
    world.nodes.get_mut(&follower).unwrap().push(Event::DiskFull(true));
    let id = RequestId::new(world.time.as_millis() as u64, 1, 9);
    let refused = world.answer(follower, Command::Write { id, write: put("k", "v") });
    let Err(RangeError::NotLeaseholder { leader: hint, .. }) = refused else { panic!("{refused:?}") };
    assert_eq!(hint, Some(leader));
}
