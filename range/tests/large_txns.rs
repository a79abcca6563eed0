//! Ranges with many locks of one transaction (docs/design/adr/0064-many-intents.md).

use std::ops::Range;
use std::time::Duration;

use flotilla_range::event::{Event, ReadClass};
use flotilla_types::{
    Command, Key, KeySpan, Outcome, PushKind, PushResult, RecordOp, Reply, ReportCursor, Resolve, ResolveTarget,
    SplitAdvice, Strength, Timestamp, TxnMeta, TxnOp, WriteResult,
};

use crate::world::txns::{exec, lock_timestamp, meta, now, push, record, txn};
use crate::world::{USER, World, get, put, text, user};

fn keys(numbers: Range<u32>) -> impl Iterator<Item = Key> {
    numbers.map(|number| user(&format!("k{number:05}")))
}

/// Writes the intents of `meta` on `keys` with one request, and returns their timestamp.
pub(crate) fn write_intents(world: &mut World, meta: &TxnMeta, keys: impl Iterator<Item = Key>) -> Timestamp {
    let op = TxnOp::Batch { writes: keys.map(|key| (key, Some("v".into()))).collect() };
    lock_timestamp(&exec(world, txn(meta, meta.min_ts, 1, op)))
}

pub(crate) fn resolve_span(meta: &TxnMeta, at: Timestamp, span: KeySpan) -> Command {
    let (outcome, target) = (Outcome::Committed { at }, ResolveTarget::Span(span));
    Command::Resolve(Box::new(Resolve { meta: meta.clone(), outcome, ignored: Vec::new(), target }))
}

const fn resolved(resume: Option<Key>) -> Reply {
    Reply::Resolved { resume, should_yield: false }
}

fn all_keys() -> KeySpan {
    KeySpan::prefix(user("k"))
}

fn started() -> World {
    let mut world = World::new();
    world.write(0, put("a", "")).unwrap();
    world
}

#[test]
fn a_compaction_backlog_stops_bulk_work_before_small_writes() {
    let mut world = started();
    let (large, leader) = (meta(&world, 1, "k"), world.leader(USER).unwrap());
    let at = write_intents(&mut world, &large, keys(0..10));
    let mut delete = txn(&large, large.min_ts, 2, TxnOp::Batch { writes: vec![(user("k"), None)] });
    if let Command::Txn { header, .. } = &mut delete {
        header.read_seq = Some(header.seq);
    }
    let bulk = [delete, resolve_span(&large, at, all_keys())];
    for (backlog, is_rejected) in [(50, true), (49, false)] {
        world.nodes.get_mut(&leader).unwrap().push(Event::Backlog(backlog));
        for command in &bulk {
            let response = world.request(leader, command.clone());
            let is_overloaded = matches!(response, Err(flotilla_types::RangeError::Overloaded { .. }));
            assert_eq!(is_overloaded, is_rejected, "{backlog} %: {response:?}");
        }
        assert_eq!(world.write(backlog.into(), put("a", "small")), Ok(WriteResult::Done));
    }
}

#[test]
fn the_resolution_of_a_span_blocks_no_other_key_and_is_not_repeated() {
    let mut world = started();
    let (large, leader) = (meta(&world, 1, "k"), world.leader(USER).unwrap());
    let at = write_intents(&mut world, &large, keys(0..1500));
    world.pool(leader).stalled.push(ReadClass::Scan);
    let callers = [(); 2].map(|()| world.submit(leader, resolve_span(&large, at, all_keys())));
    world.run_until("both search", |world| world.nodes[&leader].reads.queued.len() == 2);
    assert_eq!(world.write(2, put("k00007/other", "")), Ok(WriteResult::Done));

    let commands = world.counts["flotilla_proposed_commands_total"];
    world.resume_pool(leader);
    world.run_until("both respond", |world| callers.iter().all(|caller| world.responses.contains_key(caller)));
    let next = user("k01024");
    for caller in callers {
        assert_eq!(world.responses[&caller].clone().unwrap().reply, resolved(Some(next.clone())));
    }
    assert_eq!(world.counts["flotilla_proposed_commands_total"], commands + 1);
    let rest = KeySpan { start: next, ..all_keys() };
    assert_eq!(exec(&mut world, resolve_span(&large, at, rest)), resolved(None));
    for name in ["k00000", "k01023", "k01024", "k01499"] {
        assert_eq!(text(world.get(name)).as_deref(), Some("v"), "{name}");
    }
}

#[test]
fn an_iteration_evaluates_one_large_batch_and_the_small_requests_behind_the_others() {
    let mut world = started();
    let (large, small, leader) = (meta(&world, 1, "k"), meta(&world, 2, "a"), world.leader(USER).unwrap());
    let batch = |meta: &TxnMeta, seq: u32, numbers: Range<u32>| {
        txn(meta, meta.min_ts, seq, TxnOp::Batch { writes: keys(numbers).map(|key| (key, None)).collect() })
    };
    let mut callers: Vec<_> =
        (0..3).map(|n| world.submit(leader, batch(&large, n + 1, n * 1024..(n + 1) * 1024))).collect();
    callers.push(world.submit(leader, batch(&small, 1, 5000..5001)));
    let (commands, entries) = ("flotilla_proposed_commands_total", "flotilla_proposals_total");
    let before = (world.counts[commands], world.counts[entries]);
    world.run_until("all respond", |world| callers.iter().all(|caller| world.responses.contains_key(caller)));
    assert!(callers.iter().all(|caller| world.responses[caller].is_ok()));
    assert_eq!(world.counts[commands], before.0 + 4);
    assert!(world.counts[entries] >= before.1 + 3, "the large batches have shared an entry");
}

#[test]
fn the_lookups_of_a_cold_batch_are_made_once_and_delay_no_point_read() {
    let mut world = started();
    let (large, leader) = (meta(&world, 1, "k"), world.leader(USER).unwrap());
    world.run_for(Duration::from_millis(10));
    world.write(2, put("k00299", "newer")).unwrap();
    world.pool(leader).stalled.push(ReadClass::Point);
    world.pool(leader).cold = Some("k00");
    let (prefetches, reads) = (world.counts.get("flotilla_prefetches_total").copied(), world.engine_reads.get());
    assert!(write_intents(&mut world, &large, keys(0..300)) > large.min_ts, "an intent is below the newer version");
    assert!(world.counts.get("flotilla_prefetches_total").copied() > prefetches);
    let reads = world.engine_reads.get() - reads;
    assert!(reads < 100, "the raftstore has read {reads} times");
}

#[test]
fn the_resolution_of_a_span_is_asked_to_yield_to_many_other_requests() {
    let mut world = started();
    let (large, leader) = (meta(&world, 1, "k"), world.leader(USER).unwrap());
    let at = write_intents(&mut world, &large, keys(0..10));
    let callers: Vec<_> = (0..200).map(|_| world.submit(leader, get("a"))).collect();
    world.run_until("all respond", |world| callers.iter().all(|caller| world.responses.contains_key(caller)));
    let reply = exec(&mut world, resolve_span(&large, at, all_keys()));
    assert_eq!(reply, Reply::Resolved { resume: None, should_yield: true });
}

#[test]
fn a_range_pushes_a_large_transaction_only_every_few_seconds() {
    let mut world = started();
    let large = meta(&world, 1, "k");
    write_intents(&mut world, &large, keys(0..1500));
    world.run_for(Duration::from_secs(31));
    let pushes = world.counts["flotilla_txn_abandoned_total"];
    assert!((1..=5).contains(&pushes), "{pushes} pushes");
}

#[test]
fn intents_count_towards_the_size_of_a_range_until_they_are_resolved() {
    const LIMIT: u64 = 70 << 10;
    let mut world = started();
    world.change_settings(|settings| settings.range_max_bytes = LIMIT);
    let report = |world: &mut World| {
        world.run_for(Duration::from_secs(3));
        let (leader, time) = (world.leader(USER).unwrap(), world.time);
        let changes = world.nodes.get_mut(&leader).unwrap().raftstore.range_changes(ReportCursor::default(), time);
        changes.ranges.into_iter().find(|report| report.descriptor.range == USER).unwrap()
    };
    assert!(report(&mut world).size_bytes.is_some_and(|bytes| bytes < 1000));
    let large = meta(&world, 1, "k");
    let at = write_intents(&mut world, &large, keys(0..1000));
    let Some(SplitAdvice::Size(split_keys)) = report(&mut world).split else { panic!("no split is advised") };
    assert!(split_keys.iter().all(|key| (user("k00200")..user("k00800")).contains(key)), "{split_keys:?}");

    exec(&mut world, resolve_span(&large, at, all_keys()));
    let resolved = report(&mut world);
    assert!(resolved.split.is_none() && resolved.size_bytes.is_some_and(|bytes| bytes < 60 << 10), "{resolved:?}");
}

#[test]
fn a_large_transaction_leaves_unreplicated_locks_to_the_small_ones() {
    let mut world = started();
    let (large, small) = (meta(&world, 1, "k"), meta(&world, 2, "a"));
    let commands = |world: &World| world.counts["flotilla_proposed_commands_total"];
    let before = commands(&world);
    for batch in 0..4 {
        let keys = keys(batch * 4096..(batch + 1) * 4096).collect();
        let op = TxnOp::GetMany { keys, lock: Some(Strength::Exclusive), bytes_max: 1 << 20 };
        let at = now(&world);
        exec(&mut world, txn(&large, at, batch + 1, op));
    }
    assert_eq!(commands(&world), before + 1, "only the last batch is replicated");
    let at = now(&world);
    exec(&mut world, txn(&small, at, 1, TxnOp::Get { key: user("a"), lock: Some(Strength::Exclusive) }));
    assert_eq!(commands(&world), before + 1);
}

#[test]
fn a_stall_does_not_count_as_time_for_which_a_large_transaction_has_blocked_a_writer() {
    let mut world = started();
    let large = meta(&world, 1, "k");
    exec(&mut world, record(RecordOp::Heartbeat { meta: large.clone(), lock_spans: vec![all_keys()] }));
    let mut is_waiting_after = |pause: Duration| {
        world.run_busy_for(pause);
        matches!(exec(&mut world, push(&large, PushKind::End)), Reply::Pushed(PushResult::Waiting { .. }))
    };
    // Neither pushes nor heartbeats arrive for eight seconds.
    assert!([1, 8, 1].into_iter().all(|seconds| is_waiting_after(Duration::from_secs(seconds))));
    assert!((0..20).any(|_| !is_waiting_after(Duration::from_millis(250))));
}
