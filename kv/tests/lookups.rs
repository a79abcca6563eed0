//! Misses of the range cache: reading ahead, sharing lookups, and a meta2 of several ranges.

use flotilla_kv::{Router, ScanRequest};
use flotilla_types::{Key, KeySpan, keys};
use futures::future::join_all;

use crate::world::World;

const RANGES: u8 = 64;

fn key(number: u8) -> Key {
    keys::user(&[number])
}

/// Returns a cluster in which each of the first [`RANGES`] keys has a value and a range of its own.
fn world() -> World {
    let world = World::new(1);
    for number in 0..RANGES {
        let mut state = world.state();
        let at = state.hlc();
        state.write_at(&key(number), "value", at);
        state.split(&key(number + 1));
    }
    world
}

/// Scans the first [`RANGES`] keys, and returns the number of rows.
fn scan(world: &World, router: &Router, reverse: bool) -> usize {
    let span = KeySpan { start: key(0), end: key(RANGES) };
    let (mut request, mut rows) = (ScanRequest { span, reverse, rows_max: 0, bytes_max: 1 << 20, at: None }, 0);
    loop {
        let chunk = world.run(router.scan(request.clone(), world.deadline(30))).unwrap();
        rows += chunk.rows.len();
        match chunk.resume {
            Some(key) if reverse => request.span.end = key,
            Some(key) => request.span.start = key,
            None => return rows,
        }
    }
}

/// Returns how many more requests `work` needs with a new router than when it is repeated.
fn lookups(world: &World, work: impl Fn(&Router)) -> u64 {
    let router = world.router();
    let [cold, warm] = [(); 2].map(|()| {
        let before = world.state().requests;
        work(&router);
        world.state().requests - before
    });
    cold - warm
}

#[test]
fn a_cold_scan_makes_one_lookup_for_eight_ranges() {
    let world = world();
    let count = lookups(&world, |router| assert_eq!(scan(&world, router, false), usize::from(RANGES)));
    // One more finds meta2.
    assert_eq!(count, u64::from(RANGES / 8) + 1);
}

#[test]
fn concurrent_misses_share_their_lookups() {
    let world = world();
    let read_all = |router: &Router| {
        let reads = (0..24).map(|number| router.get(key(number % 8), world.deadline(10)));
        assert!(world.run(join_all(reads)).into_iter().all(|read| read.unwrap().row.is_some()));
    };
    assert_eq!(lookups(&world, read_all), 2);
}

#[test]
fn lookups_continue_into_the_next_range_of_meta2() {
    let (world, record) = (world(), |number| keys::meta_record(&keys::USER, &key(number)).unwrap());
    let stale = world.router();
    world.run(stale.get(key(0), world.deadline(10))).unwrap();
    // Boundaries at a record, just above one, and around a part without any record.
    for boundary in [record(10), record(20).next(), record(30).next(), record(30).next().next(), record(RANGES)] {
        world.state().split(&boundary);
    }
    for (router, reverse) in [(stale, false), (world.router(), false), (world.router(), true)] {
        assert_eq!(scan(&world, &router, reverse), usize::from(RANGES));
    }
    for number in 0..RANGES {
        assert!(world.run(world.router().get(key(number), world.deadline(10))).unwrap().row.is_some());
    }
    let listed = world.run(world.router().ranges(&KeySpan::ALL, world.deadline(10))).unwrap();
    assert_eq!(listed.len(), world.state().ranges.len());
}
