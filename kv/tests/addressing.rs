//! The addressing records after merges, and the expiry of splits.

use flotilla_kv::{KvError, Router, ScanRequest};
use flotilla_types::{Key, KeySpan, RangeDescriptor, RangeId, SplitExpiry, Timestamp, keys};

use crate::world::World;

fn key(number: u8) -> Key {
    keys::user(&[number])
}

/// Splits the user keys at 1 to `count`, and merges all parts again without updating their records. Returns the
/// descriptors from before the merges, and the merged one.
fn split_and_merge(world: &World, count: u8) -> (Vec<RangeDescriptor>, RangeDescriptor) {
    let mut state = world.state();
    (1..=count).for_each(|number| state.split(&key(number)));
    let parts = (0..=count).map(|number| state.range_of(&key(number)).descriptor.clone()).collect();
    (1..count).for_each(|number| drop(state.merge(&key(number))));
    (parts, state.merge(&key(count)))
}

/// Returns the number of records and markers of the user keys.
fn stored(world: &World, router: &Router) -> usize {
    let span = keys::meta_lookup(&keys::USER).unwrap();
    let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    world.run(router.scan(request, world.deadline(10))).unwrap().rows.len()
}

fn listed(world: &World, router: &Router) -> Vec<RangeDescriptor> {
    world.run(router.ranges(&keys::user_span(), world.deadline(10))).unwrap()
}

#[test]
fn late_update_does_not_revive_the_record_of_a_merged_range() {
    let world = World::new(1);
    let (router, (parts, merged)) = (world.router(), split_and_merge(&world, 40));
    let update = |descriptor: &RangeDescriptor| {
        world.run(router.update_meta_record(descriptor.clone(), world.deadline(60))).unwrap();
    };
    update(&merged);
    parts.iter().for_each(update);
    assert_eq!(listed(&world, &router), std::slice::from_ref(&merged));
    for number in [0, 20, 40] {
        assert_eq!(world.run(world.router().owner(&key(number), world.deadline(10))).as_ref(), Ok(&merged));
    }

    // A new split at an old boundary replaces its marker.
    world.state().lagging = Some(Vec::new());
    let halves = world.run(router.split(&key(20), RangeId(99), world.deadline(10))).unwrap();
    [&halves.right, &halves.left].into_iter().for_each(update);
    assert_eq!(listed(&world, &router), [halves.left, halves.right]);
}

#[test]
fn pruning_retires_covered_records_and_deletes_only_old_markers() {
    let world = World::new(1);
    let (router, (_, merged)) = (world.router(), split_and_merge(&world, 3));
    // The leader has failed after writing the new record.
    world.state().record(&merged);
    assert_eq!(listed(&world, &router), std::slice::from_ref(&merged));
    let prune = |written_by| world.run(router.prune_meta_records(written_by, world.deadline(10))).unwrap();
    assert!(prune(Timestamp::ZERO) && prune(Timestamp::ZERO));
    assert_eq!(stored(&world, &router), 4);
    assert!(!prune(Timestamp::MAX));
    assert_eq!(stored(&world, &router), 1);
    assert_eq!(listed(&world, &router), [merged]);
}

#[test]
fn listing_has_the_current_descriptor_of_the_first_range() {
    let world = World::new(1);
    let old = world.state().ranges[0].descriptor.clone();
    let current = RangeDescriptor { generation: old.generation.next(), ..old.clone() };
    world.state().known_root = Some(old);
    world.state().ranges[0].descriptor = current.clone();
    assert_eq!(world.run(world.router().ranges(&KeySpan::ALL, world.deadline(10))).unwrap()[0], current);
}

#[test]
fn router_that_knows_the_parts_follows_a_merge() {
    let world = World::new(1);
    let router = world.router();
    let right = world.run(router.split(&key(5), RangeId(50), world.deadline(10))).unwrap().right;
    let merged = world.state().merge(&key(5));
    world.run(world.router().update_meta_record(merged.clone(), world.deadline(10))).unwrap();
    assert_eq!(
        world.run(router.range(right.range, world.deadline(10))),
        Err(KvError::NoSuchRange { range: right.range })
    );

    let again = world.run(router.split(&key(5), RangeId(51), world.deadline(10))).unwrap();
    let merged = world.state().merge(&key(5));
    world.run(world.router().update_meta_record(merged, world.deadline(10))).unwrap();
    // The cached boundary no longer exists, so it must not count as the result.
    let last = world.run(router.split(&key(5), RangeId(52), world.deadline(10))).unwrap();
    assert!(last.right.generation > again.right.generation);
}

/// The router cannot tell whether its own first attempt has made the split that was merged again.
#[test]
fn split_takes_a_new_range_id_after_a_split_and_a_merge_but_not_after_one_change() {
    for is_merged in [false, true] {
        let world = World::new(1);
        let router = world.router();
        world.run(router.get(key(5), world.deadline(10))).unwrap();
        world.state().split(&key(if is_merged { 5 } else { 9 }));
        if is_merged {
            let merged = world.state().merge(&key(5));
            world.run(world.router().update_meta_record(merged, world.deadline(10))).unwrap();
        }
        let halves = world.run(router.split(&key(5), RangeId(50), world.deadline(10))).unwrap();
        assert_eq!(halves.right.span.start, key(5));
        let counter = world.run(router.get(keys::range_id_counter(), world.deadline(10))).unwrap();
        assert_eq!(counter.row.is_some(), is_merged);
    }
}

#[test]
fn split_is_extended_but_not_shortened_until_it_is_ended() {
    let world = World::new(1);
    let router = world.router();
    let split = |number, expiry| {
        world.run(router.split_until(&key(number), RangeId(50), SplitExpiry(expiry), world.deadline(10))).unwrap();
    };
    let expiries = || [1, 2, 3].map(|number| world.state().range_of(&key(number)).descriptor.split_expiry.0);
    [(1, 10), (2, 20), (3, 30), (1, 15), (2, 15)].into_iter().for_each(|(number, expiry)| split(number, expiry));
    assert_eq!(expiries(), [15, 20, 30]);
    // The range of key 1 reaches into the span, but does not start in it.
    let span = KeySpan { start: key(1).next(), end: key(3) };
    assert_eq!(world.run(router.unsplit(&span, world.deadline(10))), Ok(1));
    assert_eq!(expiries(), [15, 0, 30]);
}
