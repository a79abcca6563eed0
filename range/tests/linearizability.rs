//! Checks each key's history for linearizability under random operations, crashes, partitions, leadership transfers,
//! idle periods and clock skew. Bursts of operations on one key make writes share entries.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_check::{Operation, Outcome, Seen, Verdict, linearizable};
use flotilla_range::event::CallerId;
use flotilla_types::{Admin, Command, RangeError, Read, ReadAt, Reply, RequestId, StoreId, Write, WriteResult};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::world::{self, World, user};

const KEYS: u8 = 3;
const OPERATIONS: u32 = 2500;
const TIMEOUT: Duration = Duration::from_secs(4);

/// One attempt of an operation. Clients never retry, so that every outcome appears in the history.
struct Attempt {
    key: u8,
    began: u64,
    deadline: Duration,
    what: Command,
}

fn random_command(random: &mut ChaCha8Rng, world: &World, n: u32, key: &str) -> Command {
    let id = RequestId::new(world.time.as_millis() as u64, 1, n);
    let value = Bytes::from(n.to_string());
    let key = user(key);
    match random.random_range(0..10) {
        0..4 => Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key } },
        4..7 => Command::Write { id, write: Write::Put { key, value } },
        7 => Command::Write { id, write: Write::Delete { key } },
        // Most swaps expect a recently written value, so that some succeed.
        _ => {
            let expected =
                random.random_bool(0.7).then(|| Bytes::from(n.saturating_sub(random.random_range(1..6)).to_string()));
            Command::Write { id, write: Write::CompareAndSwap { key, expected, new: Some(value) } }
        }
    }
}

/// Translates a response into an observation of the register, and whether its outcome is known. Returns `None` if the
/// operation had no effect.
fn seen(
    what: &Command,
    response: Option<&Result<flotilla_types::RangeReply, RangeError>>,
) -> Option<(Seen<Bytes>, bool)> {
    let known = match response {
        Some(Ok(reply)) => Some(&reply.reply),
        Some(Err(RangeError::Ambiguous { .. })) | None => None,
        Some(Err(_)) => return None,
    };
    let seen = match (what, known) {
        (Command::Read { .. }, Some(Reply::Get(row))) => Seen::Read(row.as_ref().map(|row| row.value.clone())),
        (Command::Write { write: Write::Put { value, .. }, .. }, _) => Seen::Wrote(Some(value.clone())),
        (Command::Write { write: Write::Delete { .. }, .. }, _) => Seen::Wrote(None),
        (Command::Write { write: Write::CompareAndSwap { expected, new, .. }, .. }, known) => {
            let swapped = known.map(|reply| matches!(reply, Reply::Write(WriteResult::Done)));
            Seen::CompareAndSwap { expected: expected.clone(), new: new.clone(), swapped }
        }
        _ => return None,
    };
    Some((seen, known.is_some()))
}

#[derive(Default)]
struct Run {
    answered: usize,
    unknown: usize,
    kills: usize,
    handovers: usize,
    asleep: usize,
    by_index: u64,
    grouped: u64,
    histories: BTreeMap<u8, Vec<Operation<Bytes>>>,
}

fn run(seed: u64) -> Run {
    run_in(World::new(), seed)
}

fn run_in(mut world: World, seed: u64) -> Run {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut open: BTreeMap<CallerId, Attempt> = BTreeMap::new();
    let mut run = Run::default();
    let (mut n, mut down, mut lull) = (0, None, Duration::ZERO);
    for store in 1..=3 {
        world.ahead.insert(StoreId(store), Duration::from_millis(random.random_range(0..=240)));
    }
    while n < OPERATIONS || !open.is_empty() {
        let (key, burst) = (random.random_range(0..KEYS), if random.random_bool(0.1) { 5 } else { 1 });
        for _ in 0..burst {
            if n >= OPERATIONS || open.len() >= 6 || world.time < lull || random.random_bool(0.1) {
                break;
            }
            n += 1;
            let what = random_command(&mut random, &world, n, &format!("k{key}"));
            // Usually send to the leader, and sometimes to a random store.
            let anybody = StoreId(random.random_range(1..=3));
            let store = world.leader(world::USER).filter(|_| random.random_bool(0.8)).unwrap_or(anybody);
            if !world.nodes[&store].down {
                let caller = world.submit(store, what.clone());
                let began = world.time.as_nanos() as u64;
                open.insert(caller, Attempt { key, began, deadline: world.time + TIMEOUT, what });
            }
        }
        match random.random_range(0..250) {
            0..12 if down.is_none() && open.len() > 3 => {
                let store = world.leader(world::USER).unwrap_or(StoreId(1));
                world.kill(store);
                (down, run.kills) = (Some((store, world.time)), run.kills + 1);
            }
            12 => {
                world.cut.insert((StoreId(random.random_range(1..=3)), StoreId(random.random_range(1..=3))));
            }
            13 | 14 => {
                world.cut.clear();
                world.cut_liveness.clear();
            }
            15 | 16 => {
                let alone = StoreId(random.random_range(1..=3));
                World::isolate(&[1, 2, 3], alone, &mut world.cut_liveness);
            }
            17..20 => {
                let to = StoreId(random.random_range(1..=3));
                if let Some(leader) = world.leader(world::USER) {
                    world.submit(leader, Command::Admin(Admin::TransferLeader { to }));
                    run.handovers += usize::from(leader != to);
                }
            }
            20 if random.random_bool(0.2) => lull = world.time + Duration::from_secs(8),
            _ => {}
        }
        if let Some((store, since)) = down
            && world.time > since + Duration::from_secs(6)
        {
            world.restart(store);
            down = None;
        }
        world.tick();
        run.asleep += usize::from(world.nodes.values().any(|node| !node.down && node.raftstore.asleep_count() > 0));
        let now = world.time;
        let ended: Vec<_> = open
            .iter()
            .filter(|(caller, open)| world.responses.contains_key(caller) || open.deadline <= now)
            .map(|(caller, _)| *caller)
            .collect();
        for caller in ended {
            let tried = open.remove(&caller).unwrap();
            let Some((seen, known)) = seen(&tried.what, world.responses.get(&caller)) else { continue };
            let ended = if known { Outcome::Completed(now.as_nanos() as u64) } else { Outcome::Unknown };
            run.answered += usize::from(known);
            run.unknown += usize::from(!known);
            let operation = Operation { client: caller.0, began: tried.began, ended, seen };
            run.histories.entry(tried.key).or_default().push(operation);
        }
    }
    run.by_index = world.counts.get("flotilla_read_index_total").copied().unwrap_or_default();
    run.grouped = world.counts.get("flotilla_grouped_writes_total").copied().unwrap_or_default();
    run
}

fn assert_linearizable(run: &Run, seed: u64) {
    for (key, history) in &run.histories {
        match linearizable(history, 1 << 20) {
            Verdict::Linearizable => {}
            Verdict::Violated(violation) => panic!("seed {seed}, key k{key}: {violation}"),
            Verdict::Undecided => panic!("seed {seed}, key k{key}: too many unknown outcomes to check"),
        }
    }
}

#[test]
fn every_key_is_linearizable_while_replicas_move_between_shards() {
    for seed in 0..2 {
        let mut world = World::with_shards(3, 3, 0);
        world.rotates_replicas = true;
        let run = run_in(world, seed);
        assert_linearizable(&run, seed);
        assert!(run.answered > 300, "only {} operations completed", run.answered);
    }
}

#[test]
fn every_key_is_linearizable_under_crashes_and_partitions() {
    let mut all = Run::default();
    for seed in 0..16 {
        let run = run(seed);
        assert_linearizable(&run, seed);
        (all.answered, all.unknown) = (all.answered + run.answered, all.unknown + run.unknown);
        (all.kills, all.handovers) = (all.kills + run.kills, all.handovers + run.handovers);
        (all.asleep, all.by_index) = (all.asleep + run.asleep, all.by_index + run.by_index);
        all.grouped += run.grouped;
    }
    let Run { answered, unknown, kills, handovers, asleep, by_index, grouped, .. } = all;
    assert!(grouped > 500, "only {grouped} writes shared an entry with an earlier write of their key");
    assert!(answered > 10_000 && unknown > 30 && kills > 20 && handovers > 50, "the seeds produced too few faults");
    assert!(asleep > 100 && by_index > 20, "{asleep} ticks with sleepers, {by_index} reads by index");
}

#[test]
fn same_seed_gives_same_history() {
    assert_eq!(run(7).histories, run(7).histories);
}
