//! Tests of how the router finds and uses the holders of read leases.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Clock as _, Router};
use flotilla_types::{Key, StoreId, Write, keys};

use crate::world::{STORES, World};

const LEADER: StoreId = STORES[0];
const NEAR: StoreId = STORES[2];

fn key(n: u8) -> Key {
    keys::user(&[n])
}

/// Returns a cluster whose leaders are in another datacenter than the gateway.
fn wide(holders: &[StoreId]) -> (World, Router) {
    let world = World::new(1);
    let mut state = world.state();
    (state.is_wide, state.near, state.holders) = (true, Some(NEAR), holders.to_vec());
    drop(state);
    let router = world.router();
    (world, router)
}

/// Reads a key, and returns the stores that were asked.
fn get(world: &World, router: &Router, n: u8) -> Vec<StoreId> {
    world.state().contacted.clear();
    world.run(router.get(key(n), world.deadline(10))).unwrap();
    world.state().contacted.clone()
}

/// Writes a key, and returns the stores that were asked.
fn put(world: &World, router: &Router, n: u8) -> Vec<StoreId> {
    world.state().contacted.clear();
    let write = Write::Put { key: key(n), value: Bytes::new() };
    world.run(router.write(router.request_id().unwrap(), write, world.deadline(10))).unwrap();
    world.state().contacted.clone()
}

#[test]
fn reads_and_their_lookups_stay_at_the_near_holder() {
    let (world, router) = wide(&STORES);
    assert_eq!(get(&world, &router, 0), [NEAR; 3], "meta1, meta2 and the range itself");
    assert_eq!(put(&world, &router, 0), [NEAR, LEADER]);
    for _ in 0..2 {
        assert_eq!(get(&world, &router, 0), [NEAR]);
        assert_eq!(put(&world, &router, 0), [LEADER], "a holder's response must not replace the cached leader");
    }
    assert!(router.has_near_holder(&key(0)));
}

#[test]
fn a_blocked_or_failed_holder_leaves_the_read_to_the_leader() {
    let (world, router) = wide(&STORES);
    put(&world, &router, 0);
    world.state().is_blocked = true;
    assert_eq!(get(&world, &router, 0), [NEAR, LEADER]);
    world.state().is_blocked = false;
    assert_eq!(get(&world, &router, 0), [NEAR]);

    world.state().down = vec![NEAR];
    assert_eq!(get(&world, &router, 0), [NEAR, LEADER]);
    assert_eq!(get(&world, &router, 0), [LEADER], "the breaker is open");
    world.state().down.clear();
    world.run(world.sleep(Duration::from_secs(1)));
    assert_eq!(get(&world, &router, 0), [NEAR]);
}

#[test]
fn a_range_without_a_near_holder_is_probed_now_and_then() {
    for holders in [&[][..], &STORES[..2]] {
        let (world, router) = wide(holders);
        put(&world, &router, 0);
        assert_eq!(get(&world, &router, 0), [NEAR, LEADER]);
        world.state().holders = STORES.to_vec();
        assert_eq!(get(&world, &router, 0), [LEADER]);
        assert!(!router.has_near_holder(&key(0)));
        world.run(world.sleep(Duration::from_secs(2)));
        assert_eq!(get(&world, &router, 0), [NEAR]);
    }
}

#[test]
fn few_probes_are_wasted_on_many_ranges_and_none_within_a_datacenter() {
    for (is_wide, expected) in [(true, 1..30), (false, 0..1)] {
        let (world, router) = wide(&[]);
        world.state().is_wide = is_wide;
        (1..100).for_each(|n| world.state().split(&key(n)));
        (0..100).for_each(|n| _ = put(&world, &router, n));
        let probes = (0..100).filter(|n| get(&world, &router, *n).contains(&NEAR)).count();
        assert!(expected.contains(&probes), "{probes} probes");
    }
}
