//! A background reader that hits a corrupt block has the replica replaced, although no request reads that block
//! (docs/design/durability.md, "Damaged data").

use std::time::Duration;

use flotilla_range::gc::GcConfig;
use flotilla_storage::keys::{self as physical, PhysicalSpan};
use flotilla_types::{Admin, Command, KeySpan, StoreId, Write};

use crate::world::txns::{exec, meta, now, txn, write};
use crate::world::{USER, World, put, user};

const SHORT_GC: GcConfig = GcConfig {
    ttl: Duration::from_secs(10),
    interval: Duration::from_secs(2),
    min_garbage_bytes: 1,
    min_tombstones: 1,
};

/// Corrupts the block of `store` that holds the key `z` in one region of the engine.
fn corrupt(world: &mut World, store: StoreId, region: fn(&KeySpan) -> PhysicalSpan) {
    world.corrupt_at = Some((store, region(&KeySpan::point(user("z"))).0));
    world.may_damage = Some(store);
}

fn transfer_to(world: &mut World, to: StoreId) {
    assert!(world.call(&Command::Admin(Admin::TransferLeader { to })).is_ok());
}

fn expect_damage(world: &mut World) {
    world.run_until("the report", |world| !world.damaged.is_empty());
    let store = world.may_damage.unwrap();
    let descriptor = world.nodes[&store].raftstore.status_of(USER).unwrap().descriptor;
    let unhealthy = [(USER, descriptor.on_store(store).unwrap().replica)];
    world.run_until("an intact leader lists the replica for replacement", |world| {
        world.nodes.iter().any(|(other, node)| *other != store && node.raftstore.unhealthy_replicas() == unhealthy)
    });
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.damaged, [USER]);
    world.write(99, put("served by the others", "1")).unwrap();
}

/// Returns a cluster with one key, in which no measurement ever reports its result.
fn without_measurements(gc: GcConfig) -> World {
    let mut world = World::with_gc(gc);
    world.hold_measurements = true;
    world.write(1, put("k", "1")).unwrap();
    world
}

#[test]
fn measurement_finds_damage() {
    let mut world = World::with_gc(GcConfig::default());
    world.write(1, put("k", "1")).unwrap();
    let next = world.follower();
    corrupt(&mut world, next, physical::version_span);
    transfer_to(&mut world, next);
    expect_damage(&mut world);
}

#[test]
fn gc_scan_finds_damage() {
    let mut world = without_measurements(SHORT_GC);
    world.write(2, Write::Delete { key: user("k") }).unwrap();
    let follower = world.follower();
    corrupt(&mut world, follower, physical::version_span);
    expect_damage(&mut world);
}

#[test]
fn scan_of_dedup_records_finds_damage() {
    let mut world = without_measurements(GcConfig::default());
    world.write(2, Write::DeleteRange { span: KeySpan::point(user("k")), keys_max: 1 }).unwrap();
    let leader = world.leader(USER).unwrap();
    corrupt(&mut world, leader, physical::dedup_record_span);
    world.run_busy_for(Duration::from_secs(40));
    expect_damage(&mut world);
}

#[test]
fn scan_of_locks_finds_damage() {
    let mut world = without_measurements(GcConfig::default());
    let lock = txn(&meta(&world, 2, "a"), now(&world), 1, write("a", "1"));
    exec(&mut world, lock);
    let leader = world.leader(USER).unwrap();
    corrupt(&mut world, leader, physical::lock_span);
    // The lock keeps the range awake. A write would read the locks itself.
    expect_damage(&mut world);
}
