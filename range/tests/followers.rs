//! Reads of the past at replicas that do not lead (docs/design/transactions.md, "Reads of the past").

use std::time::Duration;

use flotilla_types::{
    Admin, Command, KeySpan, RangeError, RangeId, RangeReply, Read, ReadAt, Reply, RequestId, Row, StoreId, Timestamp,
    TxnHeader, TxnOp, TxnOpResult, Wait,
};

use crate::world::txns::{header, meta, now, write};
use crate::world::{USER, World, put, text, user};

const STORES: [u64; 3] = [1, 2, 3];
/// So long after a write its range has closed it, if it goes on writing, and its followers have heard of that.
const CLOSED: Duration = Duration::from_secs(4);

fn get(key: &str, at: Timestamp) -> Command {
    let read = Read::Get { key: user(key) };
    Command::Read { at: ReadAt::Timestamp { timestamp: at, limit: at }, read }
}

/// A step of a transaction that began at a timestamp; `past`: it reads the latest that is at hand from there on.
fn txn(world: &World, at: Timestamp, past: bool, op: TxnOp) -> Command {
    let header =
        TxnHeader { can_forward: past, historical: past, wait: Wait::Error, ..header(&meta(world, 1, "k"), at, 1) };
    Command::Txn { header: Box::new(header), op }
}

fn value(row: &Option<Row>) -> Option<String> {
    text(row.as_ref().map(|row| row.value.clone()))
}

/// What a store says of a key; `None`: ask the leaseholder.
fn read(world: &mut World, store: StoreId, key: &str, at: Timestamp) -> Option<Option<String>> {
    match world.answer(store, get(key, at)) {
        Ok(RangeReply { timestamp, reply: Reply::Get(row) }) => {
            assert_eq!(timestamp, at);
            Some(value(&row))
        }
        Err(RangeError::NotLeaseholder { .. }) => None,
        other => panic!("a get was answered with {other:?}"),
    }
}

/// Somebody writes elsewhere in the range until this has passed.
fn write_for(world: &mut World, time: Duration) {
    let until = world.time + time;
    while world.time < until {
        world.write(1_000_000 + world.time.as_millis() as u32 % 1_000_000, put("z", "z")).unwrap();
        world.pass(Duration::from_millis(50));
    }
}

fn served(world: &World) -> u64 {
    world.counts.get("flotilla_follower_reads_total").copied().unwrap_or_default()
}

#[test]
fn a_follower_answers_what_is_closed_and_nothing_later() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let between = now(&world);
    world.pass(Duration::from_millis(20));
    world.write(2, put("k", "new")).unwrap();
    let follower = world.follower();
    assert_eq!(read(&mut world, follower, "k", between), None, "it is not closed yet");
    write_for(&mut world, CLOSED);
    assert_eq!(read(&mut world, follower, "k", between), Some(Some("old".to_owned())));
    let recent = now(&world).minus(Duration::from_secs(2));
    assert_eq!(read(&mut world, follower, "k", recent), None);
    assert_eq!(served(&world), 1);
}

#[test]
fn a_value_that_may_yet_be_committed_below_is_the_leaseholders_matter() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (leader, follower, before) = (world.leader(USER).unwrap(), world.follower(), now(&world));
    world.pass(Duration::from_millis(20));
    let at = now(&world);
    let lock = txn(&world, at, false, write("k", "new"));
    let Reply::Txn { locked: Some(locked), .. } = world.answer(leader, lock).unwrap().reply else { panic!() };
    write_for(&mut world, CLOSED);
    assert_eq!(read(&mut world, follower, "k", locked), None);
    assert_eq!(read(&mut world, follower, "k", before), Some(Some("old".to_owned())), "it is committed above");
    assert_eq!(read(&mut world, follower, "m", locked), Some(None), "another key");
    let rows_max = 0;
    let scan =
        Read::Scan { span: KeySpan { start: user("a"), end: user("l") }, reverse: false, rows_max, bytes_max: 99 };
    let at = ReadAt::Timestamp { timestamp: locked, limit: locked };
    let scanned = world.answer(follower, Command::Read { at, read: scan });
    assert!(matches!(scanned, Err(RangeError::NotLeaseholder { .. })), "{scanned:?}");
}

#[test]
fn a_follower_that_lags_behind_answers_what_it_knows_to_be_closed() {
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
fn a_deposed_leader_answers_only_what_was_closed_in_its_log() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (old, early) = (world.leader(USER).unwrap(), now(&world));
    write_for(&mut world, CLOSED);
    World::isolate(&STORES, old, &mut world.cut);
    world.run_until("another leads", |world| !world.nodes[&old].leads(USER) && world.leader(USER).is_some());
    let new = world.leader(USER).unwrap();
    let id = RequestId::new(world.time.as_millis() as u64, 9, 7);
    let wrote = world.answer(new, Command::Write { id, write: put("k", "new") }).unwrap().timestamp;
    world.pass(CLOSED);
    assert_eq!(read(&mut world, old, "k", wrote), None);
    assert_eq!(read(&mut world, old, "k", early), Some(Some("old".to_owned())));
}

#[test]
fn what_was_closed_before_a_split_is_answered_by_the_followers_of_both_halves() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    world.write(2, put("x", "old")).unwrap();
    let (leader, follower, early) = (world.leader(USER).unwrap(), world.follower(), now(&world));
    write_for(&mut world, CLOSED);
    let right = RangeId(77);
    let generation = world.descriptor().unwrap().generation;
    let split = Admin::Split { generation, key: user("m"), right };
    world.answer(leader, Command::Admin(split)).unwrap();
    world.run_until("it is cut there, too", |world| world.nodes[&follower].fleet.status_of(right).is_some());
    assert_eq!(read(&mut world, follower, "k", early), Some(Some("old".to_owned())));
    let answer = world.answer_of(follower, right, get("x", early)).unwrap();
    assert!(matches!(&answer.reply, Reply::Get(row) if value(row).as_deref() == Some("old")), "{answer:?}");
    let foreign = world.answer(follower, get("x", early));
    assert!(matches!(foreign, Err(RangeError::RangeMismatch { .. })), "{foreign:?}");
}

/// Whoever leads, and however old the transaction.
#[test]
fn a_transaction_that_lives_long_writes_above_everything_that_is_closed() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let begun = now(&world);
    write_for(&mut world, CLOSED);
    let closed = now(&world).minus(CLOSED);
    for (round, key) in ["a", "b", "c", "d"].into_iter().enumerate() {
        let leader = world.leader(USER).unwrap();
        let lock = txn(&world, begun, false, write(key, "new"));
        let Reply::Txn { locked: Some(locked), .. } = world.answer(leader, lock).unwrap().reply else { panic!() };
        assert!(locked > closed, "round {round}: laid at {locked}, and {closed} was closed");
        let to = world.follower();
        world.answer(leader, Command::Admin(Admin::TransferLeader { to })).unwrap();
        world.run_until("the next leader", |world| world.leader(USER) == Some(to));
    }
}

#[test]
fn a_reader_that_takes_what_is_at_hand_gets_what_is_closed_below_the_locks() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (leader, follower, oldest) = (world.leader(USER).unwrap(), world.follower(), now(&world));
    world.pass(Duration::from_millis(900));
    let lock = txn(&world, now(&world), false, write("k", "new"));
    let Reply::Txn { locked: Some(locked), .. } = world.answer(leader, lock).unwrap().reply else { panic!() };
    write_for(&mut world, CLOSED * 2);
    let mut fresh = |key: &str| {
        let read = txn(&world, oldest, true, TxnOp::Get { key: user(key), lock: None });
        let reply = world.answer(follower, read).unwrap();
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

#[test]
fn an_idle_range_closes_when_somebody_reads_its_past_in_vain_and_sleeps_on_if_not() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let asleep = |world: &World| world.nodes.values().all(|node| node.fleet.status_of(USER).unwrap().asleep);
    world.run_until("it sleeps", asleep);
    let (leader, follower, at) = (world.leader(USER).unwrap(), world.follower(), now(&world));
    world.pass(CLOSED);
    assert_eq!(read(&mut world, follower, "k", at), None);
    assert_eq!(read(&mut world, leader, "k", at), Some(Some("old".to_owned())));
    world.pass(CLOSED);
    assert!(asleep(&world), "plain reads wake nobody");
    let past = txn(&world, at, true, TxnOp::Get { key: user("k"), lock: None });
    world.answer(leader, past).unwrap();
    world.run_until("it is closed at the follower", |world| !asleep(world));
    world.pass(Duration::from_millis(500));
    assert_eq!(read(&mut world, follower, "k", at), Some(Some("old".to_owned())));
    world.run_until("it sleeps again", asleep);
    assert_eq!(read(&mut world, follower, "k", at), Some(Some("old".to_owned())), "asleep, too");
    assert!(asleep(&world));
}

#[test]
fn only_the_leaseholder_pledges_to_keep_versions_however_long_ago_they_were_protected() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let recorded = now(&world);
    write_for(&mut world, CLOSED);
    let at = ReadAt::Timestamp { timestamp: recorded, limit: recorded };
    let pledge = Read::Protect { span: KeySpan::point(user("k")), timestamp: recorded };
    let follower = world.follower();
    let answer = world.answer(follower, Command::Read { at, read: pledge });
    assert!(matches!(answer, Err(RangeError::NotLeaseholder { .. })), "{answer:?}");
}
