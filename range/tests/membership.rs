//! Membership changes, snapshots, log truncation and replica destruction while the range keeps serving.

use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_storage::engine::{Engine, WriteBatch};
use flotilla_storage::log::{LogBatch, LogOp, LogStore};
use flotilla_storage::mvcc;
use flotilla_types::{Admin, CheckId, Command, ConfTarget, RangeError, RequestId, StoreId};
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::world::corrupt::AlterState;
use crate::world::{CrashPoint, USER, World, put, text, user};

fn write_some(world: &mut World, from: u32, count: u32) {
    for n in from..from + count {
        world.write(n, put(&format!("k{n}"), &format!("v{n}"))).unwrap();
    }
}

/// Writes `count` values of 1 MiB each.
fn write_mebibytes(world: &mut World, from: u32, count: u32) {
    let large = "x".repeat(1 << 20);
    for n in from..from + count {
        world.write(n, put(&format!("k{n}"), &large)).unwrap();
    }
}

/// Retries one write for up to ten seconds. Returns whether it succeeded.
fn try_write(world: &mut World, n: u32) -> bool {
    let until = world.time + Duration::from_secs(10);
    let write = put(&format!("k{n}"), &format!("v{n}"));
    let id = RequestId::new(world.time.as_millis() as u64, 1, n);
    while world.time < until {
        let Some(leader) = world.leader(USER) else {
            world.tick();
            continue;
        };
        let caller = world.submit(leader, Command::Write { id, write: write.clone() });
        while !world.responses.contains_key(&caller) && !world.nodes[&leader].down && world.time < until {
            world.tick();
        }
        if matches!(world.responses.get(&caller), Some(Ok(_))) {
            return true;
        }
        world.tick();
    }
    false
}

/// Returns the first seed and the number of seeds. Set `SEED` and `SEEDS` for longer manual runs.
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
fn range_grows_from_one_replica_to_three() {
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
fn only_voter_leads_after_crash_although_engine_shows_learner() {
    let mut world = World::with(&[1], 2);
    write_some(&mut world, 0, 5);
    world.move_to(&[2]);
    world.kill(StoreId(2));
    world.restart(StoreId(2));
    read_all(&mut world, 5);
}

#[test]
fn learner_missing_few_large_entries_is_not_promoted() {
    let mut world = World::with(&[1], 2);
    write_some(&mut world, 0, 1);
    world.step_towards(&[1, 2]);
    write_some(&mut world, 1, 5);
    world.run_for(Duration::from_secs(1));
    // The learner receives all entries, but its acknowledgements are dropped.
    world.cut_ranges.insert((StoreId(2), StoreId(1)));
    write_mebibytes(&mut world, 6, 50);
    let rejected = world.step_towards(&[1, 2]);
    assert!(matches!(rejected, Some(Err(RangeError::NotReady { .. }))), "{rejected:?}");
}

#[test]
fn leader_may_die_right_after_dead_replica_is_replaced() {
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
        // Request the next step immediately, as the router does.
        world.step_towards(&voters);
    }
    // Deliver the leader's last messages.
    world.tick();
    world.kill(leader);
    world.run_until("another leader", |world| world.leader(USER).is_some());
    read_all(&mut world, 5);
}

/// Starts moving the range from stores 1-3 to stores 2-4, and kills the leader after all followers have appended the
/// change. Store 1 is the next leader, and applies the change only after its election.
fn half_way_through_a_change() -> World {
    let mut world = World::with(&[1, 2, 3], 4);
    write_some(&mut world, 0, 5);
    let leader = world.leader(USER).unwrap();
    world.submit(leader, Command::Admin(Admin::TransferLeader { to: StoreId(2) }));
    world.run_until("a leader on store 2", |world| world.leader(USER) == Some(StoreId(2)));
    world.call(&Command::Admin(Admin::SetSuccessors { stores: vec![StoreId(1)] })).unwrap();
    world.step_towards(&[2, 3, 4]);
    write_some(&mut world, 5, 1);
    world.run_for(Duration::from_secs(1));
    // Drop the followers' acknowledgements, so that the leader cannot commit the change.
    world.cut_ranges.extend([1, 3, 4].map(|store| (StoreId(store), StoreId(2))));
    let generation = world.descriptor().unwrap().generation;
    let target = ConfTarget { voters: [2, 3, 4].map(StoreId).into(), learners: Default::default() };
    world.submit(StoreId(2), Command::Admin(Admin::ChangeReplicas { generation, target }));
    world.run_for(Duration::from_millis(50));
    world.kill(StoreId(2));
    world.cut_ranges.clear();
    world.run_until("another leader", |world| world.leader(USER).is_some());
    world
}

#[test]
fn demoted_leader_transfers_leadership() {
    let mut world = half_way_through_a_change();
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.leader(USER), Some(StoreId(1)));
    assert!(world.descriptor().unwrap().is_joint(), "a demoted leader cannot finish the change");
    world.restart(StoreId(2));
    world.move_to(&[2, 3, 4]);
    read_all(&mut world, 6);
}

#[test]
fn snapshot_receiver_recovers_from_crash_at_every_step() {
    use CrashPoint::{AfterIngest, AfterReset, BeforeEvent, BeforeIngest, BeforeReset};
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

#[test]
fn only_a_full_store_compacts_the_span_of_a_new_replica() {
    for full in [false, true] {
        let mut world = World::with(&[1], 2);
        write_some(&mut world, 0, 10);
        world.fill(StoreId(2), full);
        world.move_to(&[1, 2]);
        assert_eq!(world.counts.contains_key("reclaimed spans"), full);
    }
}

#[test]
fn snapshot_that_contradicts_its_announced_position_quarantines_the_receiver() {
    let cases: [AlterState; 4] = [
        |applied, _| applied.pos.index.0 += 1,
        |applied, _| applied.pos.index.0 -= 1,
        |applied, _| applied.pos.term.0 += 1,
        |applied, lease| lease.term.0 = applied.pos.term.0 + 1,
    ];
    for (case, alter) in cases.into_iter().enumerate() {
        let mut world = World::with(&[1], 2);
        write_some(&mut world, 0, 10);
        (world.alter_snapshot, world.may_quarantine) = (Some(alter), Some(StoreId(2)));
        world.step_towards(&[1, 2]);
        world.run_until("the quarantine", |world| !world.quarantined.is_empty());
        assert_eq!(world.quarantined, [USER], "case {case}");
        // Applying the next entry can also detect a wrong position, but the replica could serve reads until then.
        let reason = world.quarantine_reason.take().unwrap();
        assert!(reason.contains("the snapshot at"), "case {case}: {reason}");
        read_all(&mut world, 10);
    }
}

/// Returns the truncated index and the last index of the user range's log on a store.
fn log(world: &World, store: u64) -> (u64, u64) {
    let head = world.disk(StoreId(store)).1.heads().into_iter().find(|(range, _)| *range == USER).unwrap().1;
    (head.trunc.index.0, head.last.index.0)
}

#[test]
fn log_is_truncated_after_flush_but_kept_for_lagging_follower() {
    let mut world = World::new();
    write_some(&mut world, 0, 200);
    world.run_for(Duration::from_secs(2));
    let stores = [1, 2, 3];
    assert!(stores.iter().all(|store| log(&world, *store).0 == 10), "nothing is flushed");
    stores.iter().for_each(|store| world.flush(StoreId(*store)));
    world.run_for(Duration::from_secs(2));
    for store in stores {
        let (first, last) = log(&world, store);
        assert!(first > 150 && first <= last, "store {store}: ({first}, {last}]");
    }
    let away = world.follower();
    world.kill(away);
    let held = log(&world, away.0).1;
    write_some(&mut world, 200, 200);
    stores.iter().map(|store| StoreId(*store)).filter(|store| *store != away).for_each(|store| world.flush(store));
    world.run_for(Duration::from_secs(2));
    let leader = world.leader(USER).unwrap();
    assert!(log(&world, leader.0).0 <= held, "a small log is kept for an absent follower");
    let sent = world.snapshots;
    world.restart(away);
    world.run_until("the follower catches up", |world| log(world, away.0).1 == log(world, leader.0).1);
    assert_eq!(world.snapshots, sent, "no snapshot is needed");
    read_all(&mut world, 400);
}

#[test]
fn pinned_log_is_truncated_and_absent_follower_gets_snapshot() {
    let mut world = World::new();
    write_some(&mut world, 0, 10);
    let away = world.follower();
    world.kill(away);
    write_some(&mut world, 10, 30);
    world.run_for(Duration::from_secs(5));
    let leader = world.leader(USER).unwrap();
    world.nodes.get_mut(&leader).unwrap().events.push(Event::Pinned(vec![USER]));
    world.run_for(Duration::from_millis(100));
    world.flush(leader);
    world.run_for(Duration::from_secs(1));
    let (first, last) = log(&world, leader.0);
    assert!(first > 30 && first <= last);
    write_some(&mut world, 40, 1);
    let follower = [1, 2, 3].map(StoreId).into_iter().find(|store| ![leader, away].contains(store)).unwrap();
    world.run_until("the range sleeps", |world| world.nodes[&follower].raftstore.status_of(USER).unwrap().asleep);
    world.flush(follower);
    world.tick();
    assert!(log(&world, follower.0).0 >= first, "a follower keeps no entries that the leader has truncated");
    assert!(world.nodes[&leader].raftstore.lagging_voters() > 0, "the absent voter is reported as lagging");
    world.restart(away);
    world.run_until("the follower catches up", |world| log(world, away.0).1 == log(world, leader.0).1);
    world.run_until("no voter lags", |world| world.nodes[&leader].raftstore.lagging_voters() == 0);
    assert!(world.snapshots > 0);
    assert!(world.counts.contains_key("reclaimed spans"), "the data that the snapshot replaces is compacted");
    world.kill(leader);
    read_all(&mut world, 40);
}

#[test]
fn event_during_ingest_does_not_overwrite_snapshot_state() {
    let mut world = World::new();
    write_some(&mut world, 0, 1);
    let (leader, away) = (world.leader(USER).unwrap(), world.follower());
    // Large appends carry the commit index, so the follower applies them without waiting for a heartbeat.
    write_mebibytes(&mut world, 1, 2);
    World::isolate(&[1, 2, 3], away, &mut world.cut);
    write_some(&mut world, 3, 30);
    world.run_for(Duration::from_secs(5));
    world.nodes.get_mut(&leader).unwrap().push(Event::Pinned(vec![USER]));
    world.run_for(Duration::from_millis(100));
    world.flush(leader);
    world.run_for(Duration::from_millis(100));
    world.cut.clear();
    world.during_ingest = Some(Event::Pinned(vec![USER]));
    write_some(&mut world, 33, 1);
    world.run_until("the snapshot is in place", |world| world.during_ingest.is_none());
    let applied =
        |world: &World| world.nodes[&away].raftstore.status_of(USER).map(|status| (status.applied, status.checksum));
    let before = applied(&world);
    world.flush(away);
    world.kill(away);
    world.restart(away);
    assert_eq!(applied(&world), before);
}

#[test]
fn restarted_store_catches_up_from_large_log() {
    let mut world = World::new();
    write_some(&mut world, 0, 5);
    let (leader, away) = (world.leader(USER).unwrap(), world.follower());
    world.kill(away);
    write_mebibytes(&mut world, 5, 20);
    // A sleeping leader truncates all entries that no replica needs, however few.
    world.run_until("the range sleeps", |world| world.nodes[&leader].raftstore.status_of(USER).unwrap().asleep);
    world.flush(leader);
    world.tick();
    assert!(log(&world, leader.0).0 > 10, "entries that all replicas hold are truncated");
    world.restart(away);
    world.run_until("the follower catches up", |world| log(world, away.0).1 == log(world, leader.0).1);
    assert_eq!(world.snapshots, 0);
}

#[test]
fn check_hashes_replicas_at_one_index_and_detects_corruption() {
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
    // Simulate corruption that the engine's checksums do not detect.
    let engine = &world.disk(StoreId(2)).0;
    let key = mvcc::newest(engine, &user("k7")).unwrap().unwrap();
    let mut batch = WriteBatch::default();
    mvcc::write(&mut batch, &user("k7"), key.timestamp, Some(b"flipped"), key.request);
    engine.write(&batch).unwrap();
    write_some(&mut world, 50, 1);
    let found = check(&mut world, 2);
    assert!(found.iter().all(|hash| hash.applied == found[0].applied));
    assert_eq!((found[0].hash, found[0].pairs), (found[2].hash, found[2].pairs));
    assert_ne!(found[1].hash, found[0].hash, "the corrupted replica has a different hash");
    assert_eq!(found[1].replica.0, 2);
}

/// Returns the stores that hold a replica of the user range.
fn holders(world: &World) -> Vec<u64> {
    let holders = world.nodes.iter().filter(|(_, node)| node.raftstore.status_of(USER).is_some());
    holders.map(|(store, _)| store.0).collect()
}

#[test]
fn removed_replica_is_destroyed_and_can_return_with_new_id() {
    let mut world = World::with(&[1, 2, 3], 4);
    write_some(&mut world, 0, 20);
    let leader = world.leader(USER).unwrap().0;
    let out = [1, 2, 3].into_iter().find(|store| *store != leader).unwrap();
    let mut others: Vec<_> = [1, 2, 3, 4].into_iter().filter(|store| *store != out).collect();
    world.move_to(&others);
    world.run_until("the removed replica is destroyed", |world| holders(world) == others);
    write_some(&mut world, 20, 5);
    // A crash may undo the destruction, which must then be repeated.
    world.kill(StoreId(out));
    world.restart(StoreId(out));
    world.run_until("the removed replica is destroyed", |world| holders(world) == others);
    let leader = world.leader(USER).unwrap().0;
    let next = others.iter().copied().find(|store| *store != leader).unwrap();
    others.retain(|store| *store != next);
    others.push(out);
    others.sort_unstable();
    world.move_to(&others);
    world.run_until("the store has a new replica", |world| holders(world) == others);
    read_all(&mut world, 25);
}

/// A hash or an outgoing snapshot may still be reading the data of a destroyed replica.
#[test]
fn damage_in_removed_replica_does_not_affect_its_successor() {
    let mut world = World::new();
    write_some(&mut world, 0, 5);
    let store = world.follower();
    let replica = |world: &World| world.descriptor().unwrap().on_store(store).unwrap().replica;
    let former = replica(&world);
    let others: Vec<_> = (1..=3).filter(|other| *other != store.0).collect();
    world.move_to(&others);
    world.move_to(&[1, 2, 3]);
    world.run_until("the store has a new replica", |world| holders(world) == [1, 2, 3]);
    let next = replica(&world);
    world.may_damage = Some(store);
    for (replica, damaged) in [(former, vec![]), (next, vec![USER])] {
        world.nodes.get_mut(&store).unwrap().push(Event::Damaged { range: USER, replica, reason: "rot".to_owned() });
        world.tick();
        assert_eq!(world.damaged, damaged);
    }
}

#[test]
fn replica_that_missed_its_removal_looks_up_descriptor() {
    let mut world = World::with(&[1, 2, 3], 4);
    write_some(&mut world, 0, 5);
    let leader = world.leader(USER).unwrap().0;
    let out = [1, 2, 3].into_iter().find(|store| *store != leader).unwrap();
    let others: Vec<_> = [1, 2, 3, 4].into_iter().filter(|store| *store != out).collect();
    world.kill(StoreId(out));
    world.move_to(&others);
    world.restart(StoreId(out));
    // The store supports the leader's store, so the replica never campaigns. Only a descriptor lookup reveals its
    // removal.
    assert_eq!(holders(&world), [1, 2, 3, 4]);
    world.run_for(Duration::from_secs(30));
    world.run_until("the removed replica is destroyed", |world| holders(world) == others);
    read_all(&mut world, 5);
}

#[test]
fn replica_that_lost_its_log_does_not_restart_with_old_id() {
    let mut world = World::new();
    write_some(&mut world, 0, 10);
    // Wait for the followers to apply the writes.
    world.run_for(Duration::from_secs(1));
    let damaged = world.follower();
    world.flush(damaged);
    world.kill(damaged);
    let head = world.disk(damaged).1.heads().into_iter().find(|(range, _)| *range == USER).unwrap().1;
    let log = &world.disk(damaged).1;
    let cut =
        LogOp::Create { range: USER, replica: head.replica, split_origin: None, trunc: head.trunc, hard: head.hard };
    log.write(&LogBatch { ops: vec![cut] }).unwrap();
    world.may_quarantine = Some(damaged);
    world.restart(damaged);
    assert_eq!(world.quarantined, [USER]);
    assert_eq!(
        world.nodes[&damaged].raftstore.unhealthy_replicas(),
        [(USER, head.replica)],
        "the replica is listed for replacement"
    );
    write_some(&mut world, 10, 5);
    world.run_for(Duration::from_secs(5));
    assert!(!holders(&world).contains(&damaged.0), "the quarantined replica is not running");
    let others: Vec<_> = (1..=3).filter(|store| *store != damaged.0).collect();
    world.move_to(&others);
    world.move_to(&[1, 2, 3]);
    world.run_until("a new replica", |world| holders(world) == [1, 2, 3]);
    assert!(world.nodes[&damaged].raftstore.unhealthy_replicas().is_empty(), "the replica was replaced");
    read_all(&mut world, 15);
}

#[test]
fn replicas_stay_consistent_under_random_moves_and_faults() {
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
                    // The cut links may have broken the quorum.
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
                        world.run_for(Duration::from_millis(150));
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
                        let point = [
                            CrashPoint::BeforeIngest,
                            CrashPoint::AfterIngest,
                            CrashPoint::BeforeReset,
                            CrashPoint::AfterReset,
                        ];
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
                    world.run_for(Duration::from_millis(random.random_range(0..3000)));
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
        // A replica that missed its removal looks up its descriptor after a minute.
        let gone = |world: &World| holders(world) == last;
        for _ in 0..70 {
            if !gone(&world) {
                world.run_for(Duration::from_secs(1));
            }
        }
        world.run_until("the removed replicas are destroyed", |world| holders(world) == last);
        world.call(&Command::Admin(Admin::Check { check: CheckId(seed) })).unwrap();
        let hashes = |world: &World| -> Vec<_> {
            let of = |store: &u64| world.hashes.get(&(StoreId(*store), USER, CheckId(seed))).copied();
            last.iter().filter_map(of).collect()
        };
        world.run_until("all hashes", |world| hashes(world).len() == 3);
        let found = hashes(&world);
        assert!(found.iter().all(|hash| (hash.applied, hash.hash) == (found[0].applied, found[0].hash)), "seed {seed}");
        let diverged = |world: &World| {
            world.nodes.values().any(|node| node.raftstore.status().iter().any(|range| !range.diverged.is_empty()))
        };
        assert!(!diverged(&world), "seed {seed}");
    }
}

#[test]
fn change_that_would_lose_live_quorum_is_rejected() {
    let mut world = World::with(&[1, 2, 3], 3);
    write_some(&mut world, 0, 5);
    world.kill(StoreId(3));
    world.run_for(Duration::from_secs(5));
    // An operator means to remove the dead replica, but names a live one.
    for _ in 0..20 {
        let rejected = world.step_towards(&[1, 3]);
        assert!(!matches!(rejected, Some(Ok(_))), "{rejected:?}");
        world.run_for(Duration::from_millis(100));
    }
    write_some(&mut world, 5, 1);
    assert_eq!(world.descriptor().unwrap().replicas.len(), 3);
}

#[test]
fn follower_with_full_disk_redirects_to_leader() {
    let mut world = World::new();
    write_some(&mut world, 0, 5);
    let (leader, follower) = (world.leader(USER).unwrap(), world.follower());
    world.nodes.get_mut(&follower).unwrap().push(Event::DiskHeadroom(Some(0)));
    let id = RequestId::new(world.time.as_millis() as u64, 1, 9);
    let rejected = world.request(follower, Command::Write { id, write: put("k", "v") });
    let Err(RangeError::NotLeaseholder { leader: hint, .. }) = rejected else { panic!("{rejected:?}") };
    assert_eq!(hint, Some(leader));
}
