//! Deleted keys leave the engine, whatever happens to their range in the meantime (docs/design/durability.md, "The GC
//! scan"). The in-memory engine compacts only on request, so every version that disappears here was deleted by a scan.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use flotilla_range::event::{Event, ReadClass};
use flotilla_range::gc::GcConfig;
use flotilla_storage::engine::Reader;
use flotilla_storage::keys as physical;
use flotilla_types::{Admin, BatchOp, CheckId, Command, Key, KeySpan, Outcome, RangeId, StoreId, TxnOp, Write};

use crate::merges::merge_at;
use crate::splits::split;
use crate::world::txns::{exec, meta, now, resolve, txn};
use crate::world::{USER, World, put, user};

const TTL: Duration = Duration::from_secs(10);
/// The amounts of garbage that justify work are those of a real node.
const GC: GcConfig =
    GcConfig { ttl: TTL, interval: Duration::from_secs(2), min_garbage_bytes: 1 << 20, min_tombstones: 4096 };
const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];
const SCANNED: &str = "flotilla_gc_scanned_bytes_total";
const SCANS: &str = "flotilla_gc_scans_total";
const TO_COMPACT: &str = "garbage to compact";

fn key(n: u32) -> Key {
    user(&format!("d{n:06}"))
}

fn load(world: &mut World, keys: Range<u32>) {
    let ops = keys.map(|n| BatchOp::Put { key: key(n), value: Bytes::from_static(b"value") });
    world.write(1, Write::Batch { ops: ops.collect() }).unwrap();
}

fn delete(world: &mut World, keys: impl Iterator<Item = u32>) {
    world.write(2, Write::Batch { ops: keys.map(|n| BatchOp::Delete { key: key(n) }).collect() }).unwrap();
}

/// Counts the versions of all test keys in a store's engine.
fn stored(world: &World, store: StoreId) -> usize {
    let (start, end) = physical::version_span(&KeySpan::prefix(user("d")));
    let mut cursor = world.disk(store).0.cursor(&start, &end);
    let (mut valid, mut count) = (cursor.seek(&start).unwrap(), 0);
    while valid {
        count += 1;
        valid = cursor.next().unwrap();
    }
    count
}

fn count(world: &World, name: &str) -> u64 {
    world.counts.get(name).copied().unwrap_or(0)
}

fn run_until_scans(world: &mut World, scans: u64) {
    world.run_until("the scans finish", |world| count(world, SCANS) >= scans);
}

fn transfer_to(world: &mut World, to: StoreId) {
    assert!(world.call(&Command::Admin(Admin::TransferLeader { to })).is_ok());
    world.run_until("the transferee leads", |world| world.leader(USER) == Some(to));
}

#[test]
fn emptied_range_shrinks_after_restarts_although_it_sleeps() {
    let mut world = World::with_gc(GcConfig { ttl: TTL * 4, ..GC });
    load(&mut world, 0..500);
    delete(&mut world, 0..500);
    for store in STORES {
        world.kill(store);
        world.restart(store);
    }
    world.run_until("the ranges sleep", |world| world.leader(USER).is_some() && world.all_asleep());
    let size = |world: &World| world.nodes[&world.leader(USER)?].raftstore.status_of(USER)?.size_bytes;
    assert!(size(&world) > Some(30_000), "{:?}", size(&world));
    assert_eq!(count(&world, SCANNED), 0, "no leader searches for garbage");
    run_until_scans(&mut world, 3);
    assert_eq!(STORES.map(|store| stored(&world, store)), [0; 3]);
    assert!(count(&world, TO_COMPACT) > 3 * 30_000, "the compaction is requested before the scan is flushed");
    world.run_until("the range reports its new size", |world| size(world) == Some(0));
    world.run_for(TTL * 2);
    assert!(world.all_asleep() && count(&world, SCANS) == 3, "each replica scans once");
}

#[test]
fn collection_keeps_up_with_sustained_deletes_and_elections() {
    const KEYS_PER_SECOND: u32 = 200;
    let mut world = World::with_gc(GC);
    for second in 0..45 {
        let keys = second * KEYS_PER_SECOND..(second + 1) * KEYS_PER_SECOND;
        load(&mut world, keys.clone());
        delete(&mut world, keys);
        if second % 3 == 0 {
            let follower = world.follower();
            transfer_to(&mut world, follower);
        }
        world.run_for(Duration::from_secs(1));
        // A scan waits until a fifth of the range is older than the TTL, and then for the leader's next check.
        let seconds_kept = STORES.map(|store| stored(&world, store) as u32 / (2 * KEYS_PER_SECOND));
        assert!(seconds_kept.iter().all(|kept| *kept <= 20), "{seconds_kept:?} after {second} s");
    }
}

#[test]
fn both_halves_of_a_split_collect_the_garbage_of_their_parent() {
    let mut world = World::with_gc(GC);
    load(&mut world, 0..500);
    delete(&mut world, 0..500);
    let (generation, right) = (world.descriptor().unwrap().generation, RangeId(77));
    let split = Admin::Split { generation, key: key(100), right, expiry: flotilla_types::SplitExpiry::NEVER };
    assert!(world.call(&Command::Admin(split)).is_ok());
    run_until_scans(&mut world, 6);
    assert_eq!(STORES.map(|store| stored(&world, store)), [0; 3]);
}

#[test]
fn versions_that_a_scan_has_deleted_before_a_merge_are_compacted() {
    let mut world = World::build_with(&[1], 1, GC);
    world.change_settings(|settings| settings.gc_bytes_per_second = 16 << 10);
    load(&mut world, 0..4000);
    delete(&mut world, 0..4000);
    split(&mut world, "c", 101);
    world.run_until("the scan begins", |world| count(world, SCANNED) > 0);
    assert_eq!(count(&world, TO_COMPACT), 0);
    merge_at(&mut world, &user("c"));
    world.tick();
    assert!(stored(&world, STORES[0]) > 1000, "no scan has reached the end");
    assert!(count(&world, TO_COMPACT) > 50_000, "{}", count(&world, TO_COMPACT));
}

#[test]
fn garbage_of_a_long_transaction_is_collected_after_its_commit() {
    let mut world = World::with_gc(GC);
    world.write(1, put("d", &"x".repeat(100_000))).unwrap();
    let deleter = meta(&world, 2, "d");
    exec(&mut world, txn(&deleter, deleter.min_ts, 1, TxnOp::Batch { writes: vec![(user("d"), None)] }));
    world.run_for(TTL * 2 / 5);
    let at = now(&world);
    exec(&mut world, resolve(&deleter, Outcome::Committed { at }, "d", &[]));
    run_until_scans(&mut world, 3);
    assert_eq!(STORES.map(|store| stored(&world, store)), [2; 3], "the estimate is older than the commit");
    run_until_scans(&mut world, 6);
    assert_eq!(STORES.map(|store| stored(&world, store)), [0; 3]);
}

#[test]
fn replicas_hash_equal_during_a_scan_and_a_snapshot_carries_it() {
    let mut world = World::build_with(&[1, 2, 3], 4, GC);
    load(&mut world, 0..500);
    delete(&mut world, 0..500);
    let (leader, slow) = (world.leader(USER).unwrap(), world.follower());
    world.pool(slow).stalled.push(ReadClass::Background);
    run_until_scans(&mut world, 2);
    assert_eq!([leader, slow].map(|store| stored(&world, store)), [0, 1000]);
    assert!(world.call(&Command::Admin(Admin::Check { check: CheckId(7) })).is_ok());
    world.run_until("all hashed", |world| world.hashes.len() == 3);
    let found: Vec<_> = world.hashes.values().map(|hash| (hash.applied, hash.hash, hash.pairs)).collect();
    assert!(found.windows(2).all(|pair| pair[0] == pair[1]), "{found:?}");

    transfer_to(&mut world, slow);
    world.move_to(&[leader.0.min(slow.0), leader.0.max(slow.0), 4]);
    run_until_scans(&mut world, 3);
    assert_eq!([slow, StoreId(4)].map(|store| stored(&world, store)), [1000, 0]);
}

/// Returns one store that has begun to scan 18,000 versions, which count as about 2 MiB, at `bytes_per_second`.
fn scanning(bytes_per_second: u64) -> World {
    let mut world = World::build_with(&[1], 1, GC);
    world.change_settings(|settings| settings.gc_bytes_per_second = bytes_per_second);
    load(&mut world, 0..12_000);
    delete(&mut world, (0..12_000).step_by(2));
    world.run_until("the scan begins", |world| count(world, SCANNED) > 0);
    world
}

#[test]
fn scan_continues_after_a_restart() {
    let mut reference = scanning(1 << 30);
    run_until_scans(&mut reference, 1);
    let (mut world, store) = (scanning(1 << 20), STORES[0]);
    world.run_until("half is scanned", |world| count(world, SCANNED) > count(&reference, SCANNED) / 2);
    world.flush(store);
    world.kill(store);
    assert_eq!(count(&world, SCANS), 0);
    world.restart(store);
    run_until_scans(&mut world, 1);
    assert_eq!((count(&world, SCANNED), stored(&world, store)), (count(&reference, SCANNED), 6000));
}

#[test]
fn scan_keeps_its_rate_and_yields_to_the_backlog() {
    let milliseconds = |mebibytes_per_second: u64, backlog| {
        let mut world = scanning(mebibytes_per_second << 20);
        let began = world.time;
        world.nodes.values_mut().for_each(|node| node.push(Event::Backlog(backlog)));
        run_until_scans(&mut world, 1);
        (world.time - began).as_millis()
    };
    let times = [milliseconds(64, 0), milliseconds(4, 0), milliseconds(4, 50)];
    assert!(times[0] < 100 && (200..600).contains(&times[1]) && times[2] > 2 * times[1], "{times:?}");
}
