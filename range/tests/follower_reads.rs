//! Historical reads at followers (docs/design/transactions.md, "Follower reads").

use std::time::Duration;

use flotilla_types::{
    Admin, Command, KeySpan, RangeError, RangeId, RangeReply, Read, ReadAt, Reply, RequestId, Row, SplitExpiry,
    StoreId, Timestamp, TxnHeader, TxnOp, TxnOpResult, Wait,
};

use crate::world::txns::{header, meta, now, write};
use crate::world::{USER, World, put, text, user};

const STORES: [u64; 3] = [1, 2, 3];
/// In a range that keeps writing, a timestamp is closed at all followers after this long.
const CLOSED: Duration = Duration::from_secs(4);
/// The same for a range without writes, whose store sends an update in each heartbeat interval.
const CLOSED_WHEN_IDLE: Duration = Duration::from_secs(5);

fn get(key: &str, at: Timestamp) -> Command {
    let read = Read::Get { key: user(key) };
    Command::Read { at: ReadAt::Timestamp { timestamp: at, limit: at }, read }
}

/// Builds an operation of a transaction that began at `at`. A historical transaction reads at the latest timestamp that
/// the replica can serve, and no earlier than `at`.
fn txn(world: &World, at: Timestamp, past: bool, op: TxnOp) -> Command {
    let header =
        TxnHeader { can_forward: past, historical: past, wait: Wait::Error, ..header(&meta(world, 1, "k"), at, 1) };
    Command::Txn { header: Box::new(header), op }
}

fn value(row: &Option<Row>) -> Option<String> {
    text(row.as_ref().map(|row| row.value.clone()))
}

/// Reads a key at one store. Returns `None` if the store redirects to the leaseholder.
fn read(world: &mut World, store: StoreId, key: &str, at: Timestamp) -> Option<Option<String>> {
    match world.request(store, get(key, at)) {
        Ok(RangeReply { timestamp, reply: Reply::Get(row), .. }) => {
            assert_eq!(timestamp, at);
            Some(value(&row))
        }
        Err(RangeError::NotLeaseholder { .. }) => None,
        other => panic!("a get returned {other:?}"),
    }
}

/// Keeps writing to another key of the range for the given time, which advances the closed timestamp.
fn write_for(world: &mut World, time: Duration) {
    let until = world.time + time;
    while world.time < until {
        world.write(1_000_000 + world.time.as_millis() as u32 % 1_000_000, put("z", "z")).unwrap();
        world.run_for(Duration::from_millis(50));
    }
}

fn served(world: &World) -> u64 {
    world.counts.get("flotilla_follower_reads_total").copied().unwrap_or_default()
}

#[test]
fn follower_serves_only_closed_timestamps() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let between = now(&world);
    world.run_for(Duration::from_millis(20));
    world.write(2, put("k", "new")).unwrap();
    let follower = world.follower();
    assert_eq!(read(&mut world, follower, "k", between), None, "the timestamp is not closed yet");
    write_for(&mut world, CLOSED);
    assert_eq!(read(&mut world, follower, "k", between), Some(Some("old".to_owned())));
    let recent = now(&world).minus(Duration::from_secs(2));
    assert_eq!(read(&mut world, follower, "k", recent), None);
    assert_eq!(served(&world), 1);
}

#[test]
fn follower_redirects_read_that_meets_intent() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (leader, follower, before) = (world.leader(USER).unwrap(), world.follower(), now(&world));
    world.run_for(Duration::from_millis(20));
    let at = now(&world);
    let lock = txn(&world, at, false, write("k", "new"));
    let Reply::Txn { locked: Some(locked), .. } = world.request(leader, lock).unwrap().reply else { panic!() };
    write_for(&mut world, CLOSED);
    assert_eq!(read(&mut world, follower, "k", locked), None);
    assert_eq!(
        read(&mut world, follower, "k", before),
        Some(Some("old".to_owned())),
        "the intent can only commit above this timestamp"
    );
    assert_eq!(read(&mut world, follower, "m", locked), Some(None), "another key");
    let rows_max = 0;
    let scan =
        Read::Scan { span: KeySpan { start: user("a"), end: user("l") }, reverse: false, rows_max, bytes_max: 99 };
    let at = ReadAt::Timestamp { timestamp: locked, limit: locked };
    let scanned = world.request(follower, Command::Read { at, read: scan });
    assert!(matches!(scanned, Err(RangeError::NotLeaseholder { .. })), "{scanned:?}");
}

#[test]
fn lagging_follower_serves_up_to_its_own_closed_timestamp() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (follower, early) = (world.follower(), now(&world));
    write_for(&mut world, CLOSED);
    World::isolate(&STORES, follower, &mut world.cut_ranges);
    world.write(2, put("k", "new")).unwrap();
    let late = now(&world);
    write_for(&mut world, CLOSED);
    assert_eq!(read(&mut world, follower, "k", late), None);
    assert_eq!(read(&mut world, follower, "k", early), Some(Some("old".to_owned())));
    world.cut_ranges.clear();
    write_for(&mut world, CLOSED);
    assert_eq!(read(&mut world, follower, "k", late), Some(Some("new".to_owned())));
}

#[test]
fn deposed_leader_serves_only_closed_timestamps() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (old, early) = (world.leader(USER).unwrap(), now(&world));
    write_for(&mut world, CLOSED);
    World::isolate(&STORES, old, &mut world.cut);
    world.run_until("another leader", |world| !world.nodes[&old].leads(USER) && world.leader(USER).is_some());
    let new = world.leader(USER).unwrap();
    let id = RequestId::new(world.time.as_millis() as u64, 9, 7);
    let wrote = world.request(new, Command::Write { id, write: put("k", "new") }).unwrap().timestamp;
    world.run_for(CLOSED);
    assert_eq!(read(&mut world, old, "k", wrote), None);
    assert_eq!(read(&mut world, old, "k", early), Some(Some("old".to_owned())));
}

#[test]
fn closed_timestamp_survives_split_in_both_halves() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    world.write(2, put("x", "old")).unwrap();
    let (leader, follower, early) = (world.leader(USER).unwrap(), world.follower(), now(&world));
    write_for(&mut world, CLOSED);
    let right = RangeId(77);
    let generation = world.descriptor().unwrap().generation;
    let split = Admin::Split { generation, key: user("m"), right, expiry: SplitExpiry::NONE };
    world.request(leader, Command::Admin(split)).unwrap();
    world.run_until("the follower applies the split", |world| {
        world.nodes[&follower].raftstore.status_of(right).is_some()
    });
    assert_eq!(read(&mut world, follower, "k", early), Some(Some("old".to_owned())));
    let response = world.request_to(follower, right, get("x", early)).unwrap();
    assert!(matches!(&response.reply, Reply::Get(row) if value(row).as_deref() == Some("old")), "{response:?}");
    let foreign = world.request(follower, get("x", early));
    assert!(matches!(foreign, Err(RangeError::RangeMismatch { .. })), "{foreign:?}");
}

/// This must hold under every leader and for a transaction of any age.
#[test]
fn long_running_txn_writes_above_closed_timestamp() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let begun = now(&world);
    write_for(&mut world, CLOSED);
    let closed = now(&world).minus(CLOSED);
    for (round, key) in ["a", "b", "c", "d"].into_iter().enumerate() {
        let leader = world.leader(USER).unwrap();
        let lock = txn(&world, begun, false, write(key, "new"));
        let Reply::Txn { locked: Some(locked), .. } = world.request(leader, lock).unwrap().reply else { panic!() };
        assert!(locked > closed, "round {round}: locked at {locked}, and {closed} was closed");
        let to = world.follower();
        world.request(leader, Command::Admin(Admin::TransferLeader { to })).unwrap();
        world.run_until("the next leader", |world| world.leader(USER) == Some(to));
    }
}

#[test]
fn bounded_staleness_read_picks_closed_timestamp_below_locks() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (leader, follower, oldest) = (world.leader(USER).unwrap(), world.follower(), now(&world));
    world.run_for(Duration::from_millis(900));
    let lock = txn(&world, now(&world), false, write("k", "new"));
    let Reply::Txn { locked: Some(locked), .. } = world.request(leader, lock).unwrap().reply else { panic!() };
    write_for(&mut world, CLOSED * 2);
    let mut fresh = |key: &str| {
        let read = txn(&world, oldest, true, TxnOp::Get { key: user(key), lock: None });
        let reply = world.request(follower, read).unwrap();
        let Reply::Txn { result: TxnOpResult::Row(row), locked: None } = reply.reply else { panic!() };
        (value(&row), reply.timestamp)
    };
    let (row, at) = fresh("k");
    assert_eq!(row.as_deref(), Some("old"));
    assert!(oldest <= at && at < locked, "{oldest} {at} {locked}");
    let (row, at) = fresh("z");
    assert_eq!(row.as_deref(), Some("z"));
    assert!(at > locked, "{at} {locked}");
}

fn is_asleep(world: &World) -> bool {
    world.nodes.values().all(|node| node.raftstore.status_of(USER).unwrap().asleep)
}

#[test]
fn range_without_writes_closes_timestamps_awake_and_asleep() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (leader, follower, at) = (world.leader(USER).unwrap(), world.follower(), now(&world));
    world.run_for(CLOSED_WHEN_IDLE);
    assert!(!is_asleep(&world));
    assert_eq!(read(&mut world, follower, "k", at), Some(Some("old".to_owned())));
    world.run_until("all ranges sleep", World::all_asleep);
    let (at, sent) = (now(&world), world.range_messages);
    assert_eq!(read(&mut world, follower, "k", at), None, "the timestamp is not closed yet");
    world.run_for(CLOSED_WHEN_IDLE);
    assert_eq!(read(&mut world, follower, "k", at), Some(Some("old".to_owned())));
    let past = txn(&world, at, true, TxnOp::Get { key: user("k"), lock: None });
    world.request(leader, past).unwrap();
    assert!(is_asleep(&world), "a read at a closed timestamp does not wake the range");
    assert_eq!(world.range_messages, sent);
}

#[test]
fn write_that_wakes_a_range_lands_above_its_closed_timestamp() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    world.run_until("the range sleeps", is_asleep);
    let (leader, follower, at) = (world.leader(USER).unwrap(), world.follower(), now(&world));
    world.run_for(CLOSED_WHEN_IDLE);
    assert_eq!(read(&mut world, follower, "k", at), Some(Some("old".to_owned())));
    let lock = txn(&world, at, false, write("k", "new"));
    let Reply::Txn { locked: Some(locked), .. } = world.request(leader, lock).unwrap().reply else { panic!() };
    assert!(locked > at, "locked at {locked}, and {at} was closed");
}

#[test]
fn follower_that_misses_a_write_to_a_sleeping_range_serves_nothing_above_it() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    world.run_until("the range sleeps", is_asleep);
    let (follower, early) = (world.follower(), now(&world));
    world.run_for(CLOSED_WHEN_IDLE);
    World::isolate(&STORES, follower, &mut world.cut_ranges);
    world.write(2, put("k", "new")).unwrap();
    let late = now(&world);
    world.run_for(CLOSED_WHEN_IDLE);
    assert_eq!(read(&mut world, follower, "k", late), None);
    assert_eq!(read(&mut world, follower, "k", early), Some(Some("old".to_owned())));
    world.cut_ranges.clear();
    world.run_for(CLOSED_WHEN_IDLE);
    assert_eq!(read(&mut world, follower, "k", late), Some(Some("new".to_owned())));
}

#[test]
fn only_leaseholder_acknowledges_protection() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let recorded = now(&world);
    write_for(&mut world, CLOSED);
    let at = ReadAt::Timestamp { timestamp: recorded, limit: recorded };
    let protect = Read::Protect { span: KeySpan::point(user("k")), timestamp: recorded };
    let follower = world.follower();
    let response = world.request(follower, Command::Read { at, read: protect });
    assert!(matches!(response, Err(RangeError::NotLeaseholder { .. })), "{response:?}");
}
