//! Reads that leave the raftstore thread (docs/design/reads.md). The tests stall the read pool, which stands for a long
//! scan or a slow disk, and let the range change before the result arrives.

use std::time::Duration;

use flotilla_range::event::{CallerId, Event, ReadClass};
use flotilla_range::gc::GcConfig;
use flotilla_range::message::PeerMessage;
use flotilla_storage::engine::Engine;
use flotilla_types::{
    Admin, BatchOp, Command, EndKind, Increment, KeySpan, OnePhaseCommit, Origin, Outcome, RangeError, RangeId,
    RangeReply, RangeRequest, Read, ReadAt, RefreshSpan, ReplicaId, Reply, ScanMany, SplitExpiry, StallCause, StoreId,
    Strength, Timestamp, TxnHeader, TxnOp, TxnOpResult, WorkClass, Write, WriteResult,
};

use crate::world::txns::{end, exec, header, lock_timestamp, meta, new_request_id, now, resolve, txn, write};
use crate::world::{USER, World, get, put, text, user};

/// More rows than the raftstore reads itself.
const ROWS: usize = 300;
const SHORT_TTL: GcConfig = GcConfig {
    ttl: Duration::from_secs(10),
    interval: Duration::from_secs(2),
    min_garbage_bytes: 1,
    min_tombstones: 1,
};

/// Writes the keys `r000` to `r299` with the value `old`. Returns the leader.
fn load(world: &mut World) -> StoreId {
    let ops = (0..ROWS).map(|n| BatchOp::Put { key: user(&format!("r{n:03}")), value: "old".into() }).collect();
    world.write(1, Write::Batch { ops }).unwrap();
    world.leader(USER).unwrap()
}

/// Returns a cluster with rows, and the leader, whose pool runs no tasks of `class`.
fn stalled(class: ReadClass) -> (World, StoreId) {
    let mut world = World::new();
    let leader = load(&mut world);
    world.pool(leader).stalled.push(class);
    (world, leader)
}

fn rows() -> KeySpan {
    KeySpan { start: user("r"), end: user("s") }
}

fn scan(at: ReadAt) -> Command {
    Command::Read { at, read: Read::Scan { span: rows(), reverse: false, rows_max: 0, bytes_max: u64::MAX } }
}

fn txn_scan() -> TxnOp {
    TxnOp::Scan { span: rows(), reverse: false, rows_max: 0, bytes_max: u64::MAX }
}

/// Submits a command, and waits until it has a task in the store's stalled pool.
fn enter_pool(world: &mut World, store: StoreId, command: Command) -> CallerId {
    let before = world.pool(store).queued.len();
    let caller = world.submit(store, command);
    world.run_until("a task is queued", |world| world.nodes[&store].reads.queued.len() > before);
    caller
}

fn response(world: &mut World, caller: CallerId) -> Result<RangeReply, RangeError> {
    world.run_until("a response", |world| world.responses.contains_key(&caller));
    world.responses[&caller].clone()
}

/// Waits for a scan that returns all rows. Returns its timestamp, and the number of rows whose value is not `old`.
fn scanned(world: &mut World, caller: CallerId) -> (Timestamp, usize) {
    let RangeReply { timestamp, reply, .. } = response(world, caller).unwrap();
    let (Reply::Scan(found) | Reply::Txn { result: TxnOpResult::Rows(found), .. }) = reply else { panic!("{reply:?}") };
    assert_eq!((found.rows.len(), found.resume), (ROWS, None));
    (timestamp, found.rows.iter().filter(|row| row.value != "old").count())
}

fn count(world: &World, name: &str) -> u64 {
    world.counts.get(name).copied().unwrap_or_default()
}

#[test]
fn scans_and_refreshes_delay_no_other_request_and_miss_no_earlier_write() {
    let (mut world, leader) = stalled(ReadClass::Scan);
    // The reads are ahead of the clock, so only the timestamp cache keeps the write above them.
    let (reader, from) = (meta(&world, 1, "r"), now(&world).plus(Duration::from_millis(1)));
    let at = from.plus(Duration::from_millis(200));
    let reads = [scan(ReadAt::Leaseholder), txn(&reader, at, 1, txn_scan())];
    let scans = reads.map(|read| enter_pool(&mut world, leader, read));
    let refresh = txn(&reader, from, 1, TxnOp::Refresh { spans: vec![RefreshSpan::new(rows(), from)], to: at });
    let refresh = enter_pool(&mut world, leader, refresh);

    let put = Command::Write { id: new_request_id(&world, 2), write: put("r100", "new") };
    assert!(world.request(leader, put).unwrap().timestamp > at);
    world.pool(leader).cold = Some("r100");
    assert_eq!(text(world.get("r100")), Some("new".to_owned()), "a cold point read overtakes the scans");
    assert!(scans.iter().chain([&refresh]).all(|caller| !world.responses.contains_key(caller)));

    world.resume_pool(leader);
    assert_eq!(scans.map(|caller| scanned(&mut world, caller).1), [0, 0]);
    assert!(response(&mut world, refresh).is_ok());
}

#[test]
fn later_scans_jump_over_deleted_keys_but_not_over_one_that_was_written_during_the_first() {
    let (mut world, leader) = stalled(ReadClass::Scan);
    let ops = (0..ROWS).map(|n| BatchOp::Delete { key: user(&format!("r{n:03}")) }).collect();
    world.write(2, Write::Batch { ops }).unwrap();
    let first = enter_pool(&mut world, leader, scan(ReadAt::Leaseholder));
    world.write(3, put("r100", "new")).unwrap();
    world.resume_pool(leader);
    let summary = |reply: Reply| {
        let Reply::Scan(found) = reply else { panic!("{reply:?}") };
        (found.rows.into_iter().map(|row| row.key).collect::<Vec<_>>(), found.skipped)
    };
    assert_eq!(summary(response(&mut world, first).unwrap().reply), (Vec::new(), ROWS as u64));
    assert_eq!(summary(exec(&mut world, scan(ReadAt::Leaseholder))), (vec![user("r100")], 0));
    world.write(4, put("r200", "new")).unwrap();
    world.run_until("the range sleeps", World::all_asleep);
    assert_eq!(summary(exec(&mut world, scan(ReadAt::Leaseholder))), (vec![user("r100"), user("r200")], 0));
}

#[test]
fn only_scans_wait_for_the_bulk_class_even_if_all_requests_are_in_the_background() {
    let (mut world, leader) = stalled(ReadClass::Bulk);
    world.pool(leader).stalled.push(ReadClass::Background);
    world.pool(leader).cold = Some("r100");
    let (other, at) = (meta(&world, 1, "r"), now(&world));
    let delete = Write::DeleteRange { span: KeySpan { start: user("r100a"), end: user("r100b") }, keys_max: 10 };
    let commands = [
        scan(ReadAt::Leaseholder),
        txn(&other, at, 1, txn_scan()),
        txn(&other, at, 1, TxnOp::Refresh { spans: vec![RefreshSpan::new(rows(), at)], to: at.next() }),
        Command::Write { id: new_request_id(&world, 2), write: delete },
        get("r100"),
    ];
    let origin = Origin { class: WorkClass::Background, ..Origin::default() };
    let callers = commands.map(|command| {
        let request = RangeRequest { range: USER, timeout: Duration::from_secs(10), origin, command };
        world.submit_from(leader, leader, request)
    });
    assert!(callers[2..].iter().all(|caller| response(&mut world, *caller).is_ok()));
    let in_foreground = world.submit(leader, scan(ReadAt::Leaseholder));
    assert_eq!(scanned(&mut world, in_foreground).1, 0);
    assert!(callers[..2].iter().all(|caller| !world.responses.contains_key(caller)));
    world.resume_pool(leader);
    assert!(callers[..2].iter().all(|caller| scanned(&mut world, *caller).1 == 0));
}

#[test]
fn the_raftstore_does_not_try_the_later_chunks_of_a_large_scan() {
    let (mut world, leader) = stalled(ReadClass::Scan);
    let (reader, at) = (meta(&world, 1, "r"), now(&world));
    let chunk = |is_continued| {
        let (spans, bytes_max, processing) = (vec![KeySpan::point(user("r000"))], 1 << 20, None);
        let scan =
            ScanMany { spans, reverse: false, rows_max: 0, span_rows_max: 0, bytes_max, is_continued, processing };
        txn(&reader, at, 1, TxnOp::ScanMany(Box::new(scan)))
    };
    let expected = world.request(leader, chunk(false)).unwrap().reply;
    let caller = enter_pool(&mut world, leader, chunk(true));
    world.resume_pool(leader);
    assert_eq!(response(&mut world, caller).unwrap().reply, expected);
}

#[test]
fn scan_behind_deleted_keys_leaves_the_raftstore_but_a_short_scan_does_not() {
    let (mut world, leader) = stalled(ReadClass::Scan);
    let read = Read::Scan { span: rows(), reverse: false, rows_max: 100, bytes_max: u64::MAX };
    let first = Command::Read { at: ReadAt::Leaseholder, read };
    assert!(world.request(leader, first.clone()).is_ok());
    world.write(2, Write::DeleteRange { span: rows(), keys_max: ROWS as u64 - 1 }).unwrap();
    let caller = enter_pool(&mut world, leader, first);
    world.resume_pool(leader);
    let Reply::Scan(found) = response(&mut world, caller).unwrap().reply else { panic!("not a scan") };
    assert_eq!(found.rows[0].key, user("r299"));
}

#[test]
fn requests_for_cold_keys_wait_alone_and_finish_even_if_nothing_is_ever_cached() {
    let (mut world, leader) = stalled(ReadClass::Point);
    world.pool(leader).stalled.push(ReadClass::Scan);
    world.pool(leader).cold = Some("cold");
    let increment = Write::Increment(Increment { key: user("cold counter"), by: 1 });
    let delete = Write::DeleteRange { span: KeySpan { start: user("cold x"), end: user("cold y") }, keys_max: 10 };
    let (writer, other, at) = (meta(&world, 1, "cold intent"), meta(&world, 2, "cold record"), now(&world));
    let commands = [
        get("cold get"),
        Command::Write { id: new_request_id(&world, 3), write: increment.clone() },
        Command::Write { id: new_request_id(&world, 4), write: delete },
        txn(&writer, at, 1, write("cold intent", "v")),
        txn(&writer, at, 2, TxnOp::Get { key: user("cold lock"), lock: Some(Strength::Exclusive) }),
        end(&other, EndKind::Abort, &[]),
        resolve(&other, Outcome::Aborted, "cold resolve", &[]),
    ];
    let callers = commands.map(|command| enter_pool(&mut world, leader, command));
    let second = world.submit(leader, Command::Write { id: new_request_id(&world, 5), write: increment });

    world.write(6, put("r000", "new")).unwrap();
    assert_eq!(text(world.get("r000")), Some("new".to_owned()));
    assert!(callers.iter().chain([&second]).all(|caller| !world.responses.contains_key(caller)));

    world.resume_pool(leader);
    let replies = callers.map(|caller| response(&mut world, caller).unwrap().reply);
    assert_eq!(replies[1], Reply::Write(WriteResult::Number(1)));
    assert_eq!(response(&mut world, second).unwrap().reply, Reply::Write(WriteResult::Number(2)));
}

#[test]
fn cold_commit_of_a_transaction_that_has_scanned_does_not_wait_for_scans() {
    let (mut world, leader) = stalled(ReadClass::Scan);
    world.pool(leader).cold = Some("cold");
    let (writes, reads) = (vec![(user("cold"), Some("v".into()))], Some(vec![rows()]));
    let commit = TxnOp::Commit(Box::new(OnePhaseCommit { writes, locks: Vec::new(), reads, commit_max: None }));
    let commit = txn(&meta(&world, 2, "cold"), now(&world).plus(Duration::from_millis(1)), 1, commit);
    let prefetches = count(&world, "flotilla_prefetches_total");
    assert!(matches!(exec(&mut world, commit), Reply::Ended(Outcome::Committed { .. })));
    assert!(count(&world, "flotilla_prefetches_total") > prefetches);
}

#[test]
fn write_group_outlives_the_deadline_of_the_request_that_started_its_prefetch() {
    let (mut world, leader) = stalled(ReadClass::Point);
    world.pool(leader).cold = Some("cold");
    let callers = [(2, 1), (3, 10), (4, 10)].map(|(n, seconds)| {
        let write = Write::Increment(Increment { key: user("cold"), by: 1 });
        let command = Command::Write { id: new_request_id(&world, n), write };
        world.submit_from(
            leader,
            leader,
            RangeRequest { range: USER, timeout: Duration::from_secs(seconds), origin: Origin::default(), command },
        )
    });
    assert_eq!(response(&mut world, callers[0]), Err(RangeError::DeadlineExceeded { range: USER }));
    assert_eq!(world.pool(leader).queued.len(), 1);
    world.resume_pool(leader);
    for n in [1, 2] {
        assert_eq!(response(&mut world, callers[n]).unwrap().reply, Reply::Write(WriteResult::Number(n as i64)));
    }
}

#[test]
fn deadline_cancels_the_task_and_a_full_pool_is_retryable() {
    let (mut world, leader) = stalled(ReadClass::Point);
    let closed = now(&world);
    world.run_busy_for(Duration::from_secs(5));
    world.pool(leader).cold = Some("cold");
    let commands = |world: &World, n| {
        let write = Write::Increment(Increment { key: user("cold counter"), by: 1 });
        let (at, read) = (ReadAt::Timestamp { timestamp: closed, limit: closed }, Read::Get { key: user("cold") });
        [get("cold"), Command::Write { id: new_request_id(world, n), write }, Command::Read { at, read }]
    };
    for caller in commands(&world, 2).map(|command| enter_pool(&mut world, leader, command)) {
        assert_eq!(response(&mut world, caller), Err(RangeError::DeadlineExceeded { range: USER }));
    }
    assert!(world.pool(leader).queued.drain(..).all(|(task, _)| task.is_cancelled()));

    for command in commands(&world, 3) {
        let caller = enter_pool(&mut world, leader, command);
        let (task, _) = world.pool(leader).queued.remove(0);
        world.nodes.get_mut(&leader).unwrap().push(Event::ReadFinished(task.reject()));
        assert!(matches!(response(&mut world, caller), Err(RangeError::Overloaded { .. })));
    }
    world.resume_pool(leader);
    assert_eq!(world.get("cold counter"), None);
}

#[test]
fn range_is_stalled_while_all_its_requests_expire() {
    let (mut world, leader) = stalled(ReadClass::Point);
    let causes = |world: &World| -> Vec<_> {
        world.nodes[&leader].raftstore.registry().stalls().iter().map(|stall| stall.cause).collect()
    };
    world.pool(leader).cold = Some("cold");
    for _ in 0..4 {
        assert_eq!(world.request(leader, get("cold")), Err(RangeError::DeadlineExceeded { range: USER }));
    }
    assert_eq!(causes(&world), [StallCause::Queue]);
    world.get("cached");
    world.run_for(Duration::from_secs(2));
    assert_eq!(causes(&world), []);
}

#[test]
fn read_is_redirected_when_the_term_ends() {
    let (mut world, leader) = stalled(ReadClass::Scan);
    let caller = enter_pool(&mut world, leader, scan(ReadAt::Leaseholder));
    let to = world.follower();
    world.request(leader, Command::Admin(Admin::TransferLeader { to })).unwrap();
    assert!(matches!(response(&mut world, caller), Err(RangeError::NotLeaseholder { .. })));
    assert!(world.pool(leader).queued[0].0.is_cancelled());
    // The harness fails on a second response.
    world.resume_pool(leader);
    world.tick();
}

#[test]
fn read_survives_a_split_and_the_new_range_writes_above_it() {
    let (mut world, leader) = stalled(ReadClass::Scan);
    let at = now(&world).plus(Duration::from_millis(240));
    let caller = enter_pool(&mut world, leader, scan(ReadAt::Timestamp { timestamp: at, limit: at }));
    let (generation, right) = (world.descriptor().unwrap().generation, RangeId(77));
    world
        .call(&Command::Admin(Admin::Split { generation, key: user("r100"), right, expiry: SplitExpiry::NONE }))
        .unwrap();
    world.run_until("the new range has a leader", |world| world.leader(right).is_some());
    let put = Command::Write { id: new_request_id(&world, 2), write: put("r150", "new") };
    assert!(world.request_to(world.leader(right).unwrap(), right, put).unwrap().timestamp > at);
    world.resume_pool(leader);
    assert_eq!(scanned(&mut world, caller), (at, 0));
}

#[test]
fn follower_read_survives_the_destruction_of_its_replica() {
    let mut world = World::new();
    load(&mut world);
    let (at, follower) = (now(&world), world.follower());
    world.run_busy_for(Duration::from_secs(5));
    world.pool(follower).stalled.push(ReadClass::Scan);
    // The replica is destroyed in the very iteration that admits the read.
    let caller = world.submit(follower, scan(ReadAt::Timestamp { timestamp: at, limit: at }));
    let message = PeerMessage::Removed { range: USER, next: ReplicaId(99) };
    let from = world.leader(USER).unwrap();
    world.nodes.get_mut(&follower).unwrap().push(Event::Message { from, message });
    world.run_until_queued(follower);
    assert!(world.nodes[&follower].raftstore.status_of(USER).is_none());
    world.resume_pool(follower);
    assert_eq!(scanned(&mut world, caller), (at, 0));
}

#[test]
fn queued_read_keeps_later_gc_thresholds_from_the_compaction_filter() {
    let mut world = World::with_gc(SHORT_TTL);
    let leader = load(&mut world);
    world.pool(leader).stalled.push(ReadClass::Scan);
    enter_pool(&mut world, leader, scan(ReadAt::Leaseholder));
    world.write(2, put("r000", "new")).unwrap();
    world.run_busy_for(Duration::from_secs(20));
    world.flush(leader);
    world.tick();
    let active = |world: &World| world.disk(leader).0.gc().active_for(&user("r000"));
    assert_eq!(active(&world), None);
    world.resume_pool(leader);
    assert!(active(&world).is_some());
}

#[test]
fn read_does_not_wait_for_a_lock_that_was_released_while_it_was_in_the_pool() {
    let (mut world, leader) = stalled(ReadClass::Scan);
    let (writer, at) = (meta(&world, 1, "r100"), now(&world));
    let at = lock_timestamp(&exec(&mut world, txn(&writer, at, 1, write("r100", "new"))));
    let caller = enter_pool(&mut world, leader, scan(ReadAt::Leaseholder));
    exec(&mut world, resolve(&writer, Outcome::Committed { at }, "r100", &[]));
    world.resume_pool(leader);
    assert_eq!(scanned(&mut world, caller).1, 1);
    assert_eq!(count(&world, "flotilla_txn_lock_waits_total"), 0);
}

#[test]
fn uncertain_read_is_repeated_once_above_the_writes_since() {
    let (mut world, leader) = stalled(ReadClass::Scan);
    let began = now(&world);
    let limit = began.plus(Duration::from_millis(250));
    let header = TxnHeader { limit, can_forward: true, ..header(&meta(&world, 1, "r"), began, 1) };
    // These keys lie beyond the rows that the raftstore reads itself.
    world.write(2, put("r280", "new")).unwrap();
    let fixed = Command::Txn { header: Box::new(TxnHeader { can_forward: false, ..header.clone() }), op: txn_scan() };
    let fixed = enter_pool(&mut world, leader, fixed);
    let movable = enter_pool(&mut world, leader, Command::Txn { header: Box::new(header), op: txn_scan() });
    world.write(3, put("r290", "new")).unwrap();
    world.resume_pool(leader);
    world.pool(leader).stalled.push(ReadClass::Scan);
    assert!(matches!(response(&mut world, fixed), Err(RangeError::Uncertain { .. })));

    world.run_until_queued(leader);
    world.resume_pool(leader);
    world.pool(leader).stalled.push(ReadClass::Scan);
    let (timestamp, new_rows) = scanned(&mut world, movable);
    assert!(timestamp <= limit && new_rows == 2, "{new_rows} new rows at {timestamp}");
}

#[test]
fn lock_that_is_written_during_the_scan_for_locks_is_not_overlooked() {
    let mut world = World::new();
    // A new leader begins with that scan.
    world.nodes.values_mut().for_each(|node| node.reads.stalled.push(ReadClass::Background));
    world.run_until("a leader", |world| world.leader(USER).is_some());
    world.run_for(Duration::from_secs(1));
    let leader = world.leader(USER).unwrap();
    let (writer, at) = (meta(&world, 1, "k"), now(&world));
    exec(&mut world, txn(&writer, at, 1, write("k", "v")));
    world.resume_pool(leader);
    world.tick();
    let read = world.request(leader, get("k"));
    assert!(matches!(read, Err(RangeError::Txn(_))), "{read:?}");
}

#[test]
fn holder_of_a_cold_lock_does_not_queue_behind_its_waiters() {
    let mut world = World::new();
    let leader = load(&mut world);
    let (holder, waiter, at) = (meta(&world, 1, "cold"), meta(&world, 2, "cold"), now(&world));
    exec(&mut world, txn(&holder, at, 1, write("cold", "1")));
    let waiting = world.submit(leader, txn(&waiter, at, 1, write("cold", "2")));
    world.tick();
    world.pool(leader).cold = Some("cold");
    exec(&mut world, txn(&holder, at, 2, write("cold", "3")));
    assert!(!world.responses.contains_key(&waiting));
}

#[test]
fn overwrites_of_cold_keys_count_as_garbage() {
    let mut world = World::with_gc(SHORT_TTL);
    let leader = load(&mut world);
    world.run_busy_for(Duration::from_secs(5));
    world.pool(leader).cold = Some("cold");
    // After a value of this size, the next write is a sample.
    let value = "x".repeat(128 << 10);
    (2..4).for_each(|n| drop(world.write(n, put("cold", &value)).unwrap()));
    world.run_busy_for(Duration::from_secs(20));
    assert!(count(&world, "flotilla_gc_thresholds_raised_total") > 0);
}

#[test]
fn page_of_a_gc_scan_is_dropped_when_a_snapshot_replaces_the_replica() {
    let mut world = World::with_gc(SHORT_TTL);
    load(&mut world);
    world.write(2, Write::Delete { key: user("r000") }).unwrap();
    let follower = world.follower();
    world.pool(follower).stalled.push(ReadClass::Background);
    world.run_until_queued(follower);
    let others: Vec<_> = (1..=3).filter(|store| *store != follower.0).collect();
    world.move_to(&others);
    world.move_to(&[1, 2, 3]);
    assert!(world.pool(follower).queued[0].0.is_cancelled());
}

#[test]
fn iteration_leaves_reads_to_the_pool_once_their_replies_are_large() {
    let mut world = World::new();
    world.write(1, put("large", &"x".repeat(1 << 20))).unwrap();
    let (at, follower) = (now(&world), world.follower());
    world.run_busy_for(Duration::from_secs(5));
    world.pool(follower).stalled.push(ReadClass::Point);
    let at = ReadAt::Timestamp { timestamp: at, limit: at };
    let read = Command::Read { at, read: Read::Get { key: user("large") } };
    let callers: Vec<_> = (0..24).map(|_| world.submit(follower, read.clone())).collect();
    world.run_until_queued(follower);
    assert!(callers.iter().filter(|caller| world.responses.contains_key(*caller)).count() <= 16);
    world.resume_pool(follower);
    for caller in callers {
        assert!(matches!(response(&mut world, caller).unwrap().reply, Reply::Get(Some(_))));
    }
}
