//! Puts spread over many ranges, each in its own Raft entry.

use std::time::Duration;

use flotilla_range::event::{CallerId, Event};
use flotilla_types::{Command, RangeId, RequestId, StoreId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::world::{World, put};

const RANGES: u64 = 1000;
/// The number of puts per tick, which makes 16,000 per second.
const PUTS_PER_TICK: u32 = 80;

const fn range(at: u64) -> RangeId {
    RangeId(1000 + at)
}

/// Submits a 256-byte put of a new key to the range with index `at`.
fn submit(world: &mut World, store: StoreId, at: u64, number: u32) -> CallerId {
    let id = RequestId::new(world.time.as_millis() as u64, store.0, number);
    let write = put(&format!("{at:08} {number}"), &"v".repeat(256));
    world.submit_to(store, range(at), Command::Write { id, write })
}

#[test]
fn put_takes_one_append_and_one_ack_per_follower() {
    let puts: u32 = 800;
    let mut world = World::with_ranges(RANGES);
    let stores: Vec<_> = world.nodes.keys().copied().collect();
    for at in 1..=RANGES {
        // Send to every store, so that all replicas are awake regardless of which one leads.
        for store in &stores {
            submit(&mut world, *store, at, 0);
        }
    }
    world.run_until("all ranges are led", |world| (1..=RANGES).all(|at| world.leader(range(at)).is_some()));
    world.run_for(Duration::from_secs(1));
    let leaders: Vec<_> = (1..=RANGES).map(|at| world.leader(range(at)).unwrap()).collect();
    for store in stores {
        world.nodes.get_mut(&store).unwrap().push(Event::Busy(true));
    }

    let (mut random, mut callers, sent) = (StdRng::seed_from_u64(1), Vec::new(), world.range_messages);
    for number in 1..=puts {
        let at = random.random_range(1..=RANGES);
        callers.push(submit(&mut world, leaders[at as usize - 1], at, number));
        if number % PUTS_PER_TICK == 0 {
            world.tick();
        }
    }
    world.run_until("all puts complete", |world| callers.iter().all(|caller| world.responses.contains_key(caller)));
    assert!(callers.iter().all(|caller| world.responses[caller].is_ok()));
    let messages = f64::from(world.range_messages - sent) / f64::from(puts);
    assert!(messages < 4.2, "{messages} messages for a put");
}
