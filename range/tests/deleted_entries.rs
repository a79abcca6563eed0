//! The work of a request does not grow with the deleted entries that earlier requests have left
//! (docs/design/durability.md, "Deleted entries"). The stores run on RocksDB, whose own counters measure the work.

use std::time::Duration;

use bytes::Bytes;
use flotilla_range::event::ReadClass;
use flotilla_range::gc::{COMPACT_DELETED_MIN, DELETED_RUN_MAX, GcConfig};
use flotilla_storage::engine::WriteBatch;
use flotilla_storage::keys as physical;
use flotilla_storage::mvcc::SCAN_BUDGET_DELETED;
use flotilla_storage::rocks::Skipped;
use flotilla_types::{
    BatchOp, Command, EndKind, EndTxn, Increment, Key, KeySpan, OnePhaseCommit, Outcome, PushKind, Read, ReadAt,
    RecordOp, RefreshSpan, Reply, RequestId, Resolve, ResolveTarget, StoreId, Strength, Timestamp, TxnHeader, TxnMeta,
    TxnOp, Write,
};

use crate::world::txns::{
    end, exec, header, lock_timestamp, meta, new_request_id, now, push, query_intent, record, resolve, try_exec, txn,
    write,
};
use crate::world::{USER, World, get, put, user};

const GC: GcConfig = GcConfig {
    ttl: Duration::from_secs(10),
    interval: Duration::from_secs(1),
    min_garbage_bytes: 1,
    min_tombstones: 1,
};
const STORE: StoreId = StoreId(1);

fn all_keys() -> KeySpan {
    KeySpan { start: user("a"), end: user("z") }
}

fn scan(at: ReadAt, span: KeySpan, reverse: bool, rows_max: u64) -> Command {
    Command::Read { at, read: Read::Scan { span, reverse, rows_max, bytes_max: 1 << 20 } }
}

/// Returns the result of `request` and the entries that all stores stepped over for it. Background scans wait.
fn counted<T>(world: &mut World, request: impl FnOnce(&mut World) -> T) -> (T, Skipped) {
    let stores: Vec<_> = world.nodes.keys().copied().collect();
    stores.iter().for_each(|store| world.pool(*store).stalled = vec![ReadClass::Background]);
    let counted = Skipped::during(|| request(world));
    stores.into_iter().for_each(|store| world.resume_pool(store));
    counted
}

/// Builds a commit that also resolves the locks on `local`.
fn commit(meta: &TxnMeta, at: Timestamp, local: Vec<Key>) -> Command {
    record(RecordOp::End(EndTxn { local, ..EndTxn::new(meta.clone(), EndKind::Commit(at), Vec::new()) }))
}

/// Runs a transaction that consists of one write to `keys`.
fn transact(world: &mut World, n: u32, keys: Vec<Key>, value: Option<&'static str>) {
    let meta = meta(world, n, "hot");
    let writes = keys.iter().map(|key| (key.clone(), value.map(Bytes::from))).collect();
    let locked = lock_timestamp(&exec(world, txn(&meta, meta.min_ts, 1, TxnOp::Batch { writes })));
    assert!(matches!(exec(world, commit(&meta, locked, keys)), Reply::Ended(Outcome::Committed { .. })));
}

/// Runs every kind of request on the key "hot", and returns the work of each.
fn work_by_request(world: &mut World) -> Vec<(&'static str, Skipped)> {
    // The search for an earlier attempt of a write covers the versions of the last seconds, however many came before.
    // The other writes also advance the closed timestamp.
    for n in 0..6 {
        world.write(n, put("zz", "")).unwrap();
        world.run_for(Duration::from_secs(1));
    }
    let (follower, closed) = (world.follower(), now(world).minus(Duration::from_secs(5)));
    let past = scan(ReadAt::Timestamp { timestamp: closed, limit: closed }, all_keys(), false, 0);
    let mut work = vec![("follower read", counted(world, |world| world.request(follower, past).unwrap()).1)];
    let mut run = |world: &mut World, name, command| {
        let (result, skipped) = counted(world, |world| try_exec(world, command));
        work.push((name, skipped));
        result.unwrap_or_else(|error| panic!("{name}: {error}")).reply
    };
    let (hot, span) = (user("hot"), all_keys());
    let plain = |world: &World, write| Command::Write { id: new_request_id(world, 1), write };
    run(world, "get", get("hot"));
    run(world, "scan", scan(ReadAt::Leaseholder, span.clone(), false, 0));
    run(world, "reverse scan", scan(ReadAt::Leaseholder, span.clone(), true, 0));
    run(world, "increment", plain(world, Write::Increment(Increment { key: hot.clone(), by: 1 })));

    let first = meta(world, 2, "hot");
    let at = first.min_ts.plus(Duration::from_millis(1));
    let step = |seq, op| Command::Txn { header: Box::new(TxnHeader { durable: true, ..header(&first, at, seq) }), op };
    let get = |lock| TxnOp::Get { key: hot.clone(), lock };
    run(world, "transactional get", step(1, get(None)));
    run(world, "get for share", step(2, get(Some(Strength::Shared))));
    run(world, "get for update", step(3, get(Some(Strength::Exclusive))));
    let locked = lock_timestamp(&run(world, "write", step(4, write("hot", "12345678"))));
    let rows = TxnOp::Scan { span: span.clone(), reverse: false, rows_max: 0, bytes_max: 1 << 20 };
    run(world, "transactional scan", step(5, rows));
    run(world, "refresh", step(5, TxnOp::Refresh { spans: vec![RefreshSpan::new(span.clone(), at)], to: locked }));
    run(world, "query intent", step(5, query_intent("hot", 4, locked)));
    run(world, "heartbeat", record(RecordOp::Heartbeat { meta: first.clone(), lock_spans: Vec::new() }));
    run(world, "push", push(&first, PushKind::End));
    run(world, "local commit", commit(&first, locked, vec![hot.clone()]));

    let one_shot = TxnMeta { commit_id: new_request_id(world, 4), ..meta(world, 3, "hot") };
    let locked = lock_timestamp(&run(world, "one-shot", txn(&one_shot, now(world), 1, write("hot", "12345678"))));
    run(world, "commit", end(&one_shot, EndKind::Commit(locked), &["hot"]));
    run(world, "resolve a key", resolve(&one_shot, Outcome::Committed { at: locked }, "hot", &[]));
    run(world, "collect", record(RecordOp::Collect { metas: vec![one_shot] }));

    let aborted = meta(world, 5, "hot");
    let delete = TxnOp::DeleteRange { span: KeySpan { start: user("a"), end: user("i") }, keys_max: 10 };
    run(world, "delete range", txn(&aborted, now(world), 1, delete));
    run(world, "abort", end(&aborted, EndKind::Abort, &["hot"]));
    let span =
        Resolve { meta: aborted, outcome: Outcome::Aborted, ignored: Vec::new(), target: ResolveTarget::Span(span) };
    run(world, "resolve a span", Command::Resolve(Box::new(span)));

    let (meta, at) = (meta(world, 6, "hot"), now(world).plus(Duration::from_millis(1)));
    let batch = TxnOp::GetMany { keys: vec![hot.clone()], lock: Some(Strength::Exclusive), bytes_max: 1 << 20 };
    run(world, "batched get for update", txn(&meta, at, 1, batch));
    // The write timestamp is above the read timestamp, so the commit refreshes the span.
    let pushed = Box::new(TxnHeader { write: at.plus(Duration::from_millis(1)), ..header(&meta, at, 2) });
    let (writes, reads) = (vec![(user("hot"), Some("12345678".into()))], Some(vec![all_keys()]));
    let op = TxnOp::Commit(Box::new(OnePhaseCommit { writes, locks: Vec::new(), reads, commit_max: None }));
    run(world, "one-phase commit", Command::Txn { header: pushed, op });
    run(world, "put", plain(world, put("hot", "12345678")));
    work
}

#[test]
fn work_does_not_grow_with_the_number_of_earlier_transactions() {
    let mut world = World::new().on_disk();
    world.write(0, put("hot", "12345678")).unwrap();
    // Another transaction holds a lock throughout, so that no request can skip the lookup of locks.
    let other = meta(&world, 0, "other");
    let durable = TxnHeader { durable: true, ..header(&other, other.min_ts, 1) };
    let op = TxnOp::Get { key: user("other"), lock: Some(Strength::Exclusive) };
    exec(&mut world, Command::Txn { header: Box::new(durable), op });

    (1..20).for_each(|n| transact(&mut world, n, vec![user("hot")], Some("12345678")));
    let twentieth = work_by_request(&mut world);
    assert!(twentieth.iter().any(|(_, skipped)| skipped.entries > 0), "the counters are disabled");
    (20..2000).for_each(|n| transact(&mut world, n, vec![user("hot")], Some("12345678")));
    assert_eq!(work_by_request(&mut world), twentieth, "with the tombstones in the memtable");

    let leader = world.leader(USER).unwrap();
    world.kill(leader);
    world.run_until("a new leader", |world| world.leader(USER).is_some());
    world.restart(leader);
    assert_eq!(work_by_request(&mut world), twentieth, "after a change of leader");

    for store in (1..=3).map(StoreId) {
        world.kill(store);
        world.restart(store);
    }
    assert_eq!(work_by_request(&mut world), twentieth, "after a restart");
}

fn item(n: u32) -> Key {
    user(&format!("queue/{n:06}"))
}

/// Scans for the first row of `span`. Returns its key, and the work of each response.
fn first_row(world: &mut World, mut span: KeySpan, reverse: bool) -> (Key, Vec<Skipped>) {
    let mut responses = Vec::new();
    loop {
        let (reply, skipped) = counted(world, |world| exec(world, scan(ReadAt::Leaseholder, span.clone(), reverse, 1)));
        responses.push(skipped);
        let Reply::Scan(mut result) = reply else { panic!("{reply:?}") };
        if let Some(row) = result.rows.pop() {
            return (row.key, responses);
        }
        *(if reverse { &mut span.end } else { &mut span.start }) = result.resume.unwrap();
    }
}

/// Runs until the GC threshold has passed all writes so far, and the GC scan has removed nothing for a second.
fn collect_tombstones(world: &mut World) {
    world.run_busy_for(2 * GC.ttl);
    world.flush(STORE);
    let swept = |world: &World| world.counts.get("flotilla_gc_versions_swept_total").copied();
    world.run_until("the GC scan begins", |world| swept(world).is_some());
    let mut before = None;
    while std::mem::replace(&mut before, swept(world)) != swept(world) {
        world.run_for(Duration::from_secs(1));
    }
}

/// The cursor pattern is that of docs/guides/clients.md, "Queues".
#[test]
fn scan_behind_deleted_keys_is_bounded_and_a_cursor_avoids_them() {
    const DELETED: u32 = 15_000;
    let mut world = World::build_with(&[1], 1, GC).on_disk();
    // Every scan is to be like the first under a lease, so the leader must not remember the deleted spans.
    world.deleted_keys_min = u64::MAX;
    world.kill(STORE);
    world.restart(STORE);
    world.run_until("a leader", |world| world.leader(USER).is_some());
    // Without an older snapshot, RocksDB compacts the flushed file by itself, which races with the GC scan.
    let _snapshot = world.engine(STORE).snapshot();
    // The queue has two live items, with deleted ones before and after them.
    let (first, last, end) = (DELETED, DELETED + 1, 2 * DELETED + 2);
    let value = Bytes::from_static(b"job");
    let ops = (0..end).map(|n| BatchOp::Put { key: item(n), value: value.clone() }).collect();
    world.write(0, Write::Batch { ops }).unwrap();
    // Transactions delete the items, so that their MVCC tombstones must count towards a GC scan.
    transact(&mut world, 1, (0..first).map(item).collect(), None);
    transact(&mut world, 2, (last + 1..end).map(item).collect(), None);

    let queue = KeySpan { start: item(0), end: item(end) };
    for is_collected in [false, true] {
        if is_collected {
            collect_tombstones(&mut world);
        }
        for (reverse, expected) in [(false, first), (true, last)] {
            let (key, responses) = first_row(&mut world, queue.clone(), reverse);
            assert_eq!(key, item(expected));
            // A response passes 4,096 keys of two versions each, or its budget of RocksDB tombstones and one more run.
            // Those hide one entry each. The attempt on the raftstore thread adds a little.
            let deleted_max = if is_collected { SCAN_BUDGET_DELETED + 2 * DELETED_RUN_MAX + 16 } else { 0 };
            let is_bounded =
                |work: &Skipped| work.deleted <= deleted_max && work.entries <= (2 * deleted_max).max(8700);
            assert!(responses.len() > 1 && responses.iter().all(is_bounded), "{reverse} {is_collected} {responses:?}");
        }
        let (key, responses) = first_row(&mut world, KeySpan { start: item(first - 1).next(), ..queue.clone() }, false);
        assert_eq!(key, item(first));
        assert!(matches!(responses[..], [Skipped { deleted: 0, entries: ..=2 }]), "with a cursor: {responses:?}");
    }
    assert!(world.compactions.is_empty(), "too few entries were deleted for a compaction");
}

#[test]
fn background_scans_request_a_compaction_after_many_deleted_entries() {
    let mut world = World::build_with(&[1], 1, GC).on_disk();
    // As above, an older snapshot keeps RocksDB from removing the deleted entries by itself.
    let _snapshot = world.engine(STORE).snapshot();
    world.write(0, Write::Delete { key: user("deleted") }).unwrap();
    let (mut batch, key) = (WriteBatch::default(), user("a"));
    for n in 0..COMPACT_DELETED_MIN {
        batch.delete(physical::dedup_record(&key, RequestId(u128::from(n).to_be_bytes())));
        batch.delete(physical::version(&key, Timestamp::from_wall(COMPACT_DELETED_MIN - n)));
    }
    world.engine(STORE).write(&batch).unwrap();
    collect_tombstones(&mut world);
    let span = world.descriptor().unwrap().span;
    world.compactions.sort();
    assert_eq!(world.compactions, [physical::dedup_record_span(&span), physical::version_span(&span)]);
}
