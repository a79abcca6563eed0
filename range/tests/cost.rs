//! Puts over very many ranges, each in an entry of its own. `make cost` has a simulated processor run this test, with more of them, and
//! counts what each takes.

use std::time::Duration;

use flotilla_range::event::{CallerId, Event};
use flotilla_types::{Command, RangeId, RequestId, StoreId};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::world::{World, put};

const RANGES: u64 = 1000;
/// Puts between two steps of time: 16,000 a second.
const AT_ONCE: u32 = 80;

const fn range(at: u64) -> RangeId {
    RangeId(1000 + at)
}

/// Asks the `at`th range for a put of 256 bytes that is new to it.
fn ask(world: &mut World, store: StoreId, at: u64, number: u32) -> CallerId {
    let id = RequestId::new(world.time.as_millis() as u64, store.0, number);
    let write = put(&format!("{at:08} {number}"), &"v".repeat(256));
    world.ask_of(store, range(at), Command::Write { id, write })
}

#[test]
fn a_put_takes_an_append_and_an_answer_for_each_follower() {
    let puts: u32 = std::env::var("COST_PUTS").map_or(800, |puts| puts.parse().unwrap());
    let mut world = World::with_ranges(RANGES);
    let stores: Vec<_> = world.nodes.keys().copied().collect();
    for at in 1..=RANGES {
        // Whoever leads then, all are awake.
        for store in &stores {
            ask(&mut world, *store, at, 0);
        }
    }
    world.run_until("all ranges are led", |world| (1..=RANGES).all(|at| world.leader(range(at)).is_some()));
    world.pass(Duration::from_secs(1));
    let leaders: Vec<_> = (1..=RANGES).map(|at| world.leader(range(at)).unwrap()).collect();
    for store in stores {
        world.nodes.get_mut(&store).unwrap().push(Event::Busy(true));
    }

    let (mut random, mut tokens, sent) = (StdRng::seed_from_u64(1), Vec::new(), world.range_messages);
    for number in 1..=puts {
        let at = random.random_range(1..=RANGES);
        tokens.push(ask(&mut world, leaders[at as usize - 1], at, number));
        if number % AT_ONCE == 0 {
            world.tick();
        }
    }
    world.run_until("all are done", |world| tokens.iter().all(|token| world.answers.contains_key(token)));
    assert!(tokens.iter().all(|token| world.answers[token].is_ok()));
    let messages = f64::from(world.range_messages - sent) / f64::from(puts);
    assert!(messages < 4.2, "{messages} messages for a put");
}
