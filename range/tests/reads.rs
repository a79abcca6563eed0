//! When a read may be served, and when a write may be acknowledged (docs/design/leases.md, section 6).

use std::time::Duration;

use flotilla_range::event::CallerId;
use flotilla_range::liveness::LivenessConfig;
use flotilla_types::{
    Admin, Command, Compare, ConditionalOp, ConditionalTxn, RangeError, RangeReply, Read, ReadAt, Reply, RequestId,
    StoreId, Timestamp, Write, WriteResult,
};

use crate::world::{USER, World, put, text, user};

const STORES: [u64; 3] = [1, 2, 3];

fn get(at: ReadAt) -> Command {
    Command::Read { at, read: Read::Get { key: user("k") } }
}

fn exactly(timestamp: Timestamp) -> ReadAt {
    ReadAt::Timestamp { timestamp, limit: timestamp }
}

fn write(world: &World, n: u32, write: Write) -> Command {
    Command::Write { id: RequestId::new(world.time.as_millis() as u64, 9, n), write }
}

/// Returns a timestamp `millis` ahead of a store's wall clock.
fn in_future(world: &World, store: StoreId, millis: u64) -> Timestamp {
    Timestamp::from_wall((world.wall(store) + Duration::from_millis(millis)).as_nanos() as u64)
}

fn value(response: &Result<RangeReply, RangeError>) -> Option<Option<String>> {
    match &response.as_ref().ok()?.reply {
        Reply::Get(row) => Some(text(row.as_ref().map(|row| row.value.clone()))),
        other => panic!("a get returned {other:?}"),
    }
}

/// Returns a cluster with `k` = `old`, and the user range's leader. `ahead` gives each store's clock offset in
/// milliseconds.
fn settled(ahead: impl Fn(StoreId, StoreId) -> u64) -> (World, StoreId) {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let leader = world.leader(USER).unwrap();
    for store in STORES.map(StoreId) {
        world.ahead.insert(store, Duration::from_millis(ahead(store, leader)));
    }
    // Let the clock offsets propagate.
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.leader(USER), Some(leader));
    (world, leader)
}

/// Returns a cluster in which all support has expired while Raft still works, and the user range's leader.
fn without_support() -> (World, StoreId) {
    let (mut world, _) = settled(|_, _| 0);
    world.end_support();
    let leader = world.leader(USER).expect("a leader without a lease");
    (world, leader)
}

/// Reads continuously at the partitioned leader `old`, and writes at the next leader as soon as there is one. Asserts
/// that no read that began after the write's acknowledgement misses the write. Returns the number of reads served.
fn reads_while_another_takes_over(world: &mut World, old: StoreId) -> u64 {
    let mut open: Vec<(CallerId, Duration)> = Vec::new();
    let (mut acknowledged, mut writing, mut served) = (None, None, 0);
    let end = world.time + Duration::from_secs(8);
    while world.time < end {
        open.push((world.submit(old, get(ReadAt::Leaseholder)), world.time));
        let other = world.nodes.iter().find(|(store, node)| **store != old && node.leads(USER));
        if let Some((other, _)) = other.filter(|_| writing.is_none()) {
            let other = *other;
            let command = write(world, 2, put("k", "new"));
            writing = Some(world.submit(other, command));
        }
        world.tick();
        if acknowledged.is_none() && writing.is_some_and(|caller| matches!(world.responses.get(&caller), Some(Ok(_)))) {
            acknowledged = Some(world.time);
        }
        open.retain(|(caller, began)| {
            let Some(response) = world.responses.get(caller) else { return true };
            if let Some(value) = value(response) {
                served += 1;
                let stale = acknowledged.is_some_and(|at| *began >= at) && value.as_deref() != Some("new");
                assert!(!stale, "a read that began at {began:?} misses the write acknowledged at {acknowledged:?}");
            }
            false
        });
    }
    assert!(acknowledged.is_some(), "no other store became leader");
    served
}

#[test]
fn leader_with_slow_clock_serves_no_stale_read() {
    for ahead in [0, 100, 200, 240] {
        let (mut world, old) = settled(|store, leader| if store == leader { 0 } else { ahead });
        World::isolate(&STORES, old, &mut world.cut);
        assert!(reads_while_another_takes_over(&mut world, old) > 0, "the leader serves while it is supported");
    }
}

#[test]
fn leader_without_support_serves_by_read_index() {
    let (mut world, leader) = without_support();
    let before = world.counts.get("flotilla_read_index_total").copied().unwrap_or_default();
    for n in 0..20 {
        assert_eq!(world.write(10 + n, put("k", &n.to_string())), Ok(WriteResult::Done));
        let response = world.request(leader, get(ReadAt::Leaseholder));
        assert_eq!(value(&response), Some(Some(n.to_string())));
    }
    assert!(world.counts["flotilla_read_index_total"] >= before + 10, "{:?}", world.counts);
}

#[test]
fn read_index_may_take_longer_than_heartbeat_interval() {
    // A round trip takes two ticks, which is 10 ms.
    let (support, interval) = (Duration::from_millis(2500), Duration::from_millis(5));
    let mut world = World::with_times(LivenessConfig::with_one_pace(support, interval));
    world.write(1, put("k", "v")).unwrap();
    world.end_support();
    assert_eq!(text(world.get("k")), Some("v".to_owned()));
}

/// A ReadIndex round proves leadership only for the moment at which it began, regardless of the voters' clocks.
#[test]
fn read_index_serves_no_stale_read() {
    for (slow, fast) in [(0, 240), (120, 0), (240, 0)] {
        let (mut world, old) = without_support();
        for store in STORES.map(StoreId) {
            world.ahead.insert(store, Duration::from_millis(if store == old { slow } else { fast }));
        }
        world.run_for(Duration::from_secs(1));
        world.cut_liveness.clear();
        World::isolate(&STORES, old, &mut world.cut_liveness);
        // Have some ReadIndex rounds in flight when the links break.
        for _ in 0..3 {
            world.submit(old, get(ReadAt::Leaseholder));
            world.tick();
        }
        World::isolate(&STORES, old, &mut world.cut);
        reads_while_another_takes_over(&mut world, old);
        assert!(world.counts["flotilla_read_index_total"] > 0);
    }
}

#[test]
fn partitioned_leader_rejects_reads_in_time() {
    let (mut world, old) = settled(|_, _| 0);
    World::isolate(&STORES, old, &mut world.cut);
    let began = world.time;
    // Wait for its support to expire.
    world.run_for(Duration::from_millis(2600));
    let response = world.request(old, get(ReadAt::Leaseholder));
    assert!(matches!(response, Err(RangeError::NotLeaseholder { .. })), "{response:?}");
    assert!(world.time < began + Duration::from_secs(6));
}

/// A read slightly ahead of the clock is served under the lease. A later write is acknowledged only once every current
/// read elsewhere would see it (docs/design/leases.md, 6.2 and 6.4).
#[test]
fn write_above_future_read_waits_for_clock() {
    let (mut world, leader) = settled(|_, _| 0);
    let timestamp = in_future(&world, leader, 200);
    let response = world.request(leader, get(exactly(timestamp)));
    assert_eq!(value(&response), Some(Some("old".to_owned())));
    let command = write(&world, 2, put("k", "new"));
    let written = world.submit(leader, command.clone());
    let present = world.submit(leader, get(ReadAt::Leaseholder));
    world.run_until("a response", |world| world.responses.contains_key(&written));
    let RangeReply { timestamp: wrote, .. } = world.responses[&written].clone().unwrap();
    assert!(wrote > timestamp, "written below a served read");
    let now = in_future(&world, leader, 0);
    assert!(now.wall >= wrote.wall, "acknowledged at {now}, before its timestamp {wrote}");
    assert!(world.counts["flotilla_commit_waits_total"] > 0);
    // A retry returns the same timestamp.
    let again = world.request(leader, command).unwrap();
    assert_eq!(again.timestamp, wrote);
    world.run_until("a response", |world| world.responses.contains_key(&present));
    // The read found a version within its uncertainty interval and moved up to it.
    assert_eq!(value(&world.responses[&present]), Some(Some("new".to_owned())));
}

#[test]
fn next_leader_writes_above_future_read() {
    let (mut world, leader) = settled(|_, _| 0);
    let timestamp = in_future(&world, leader, 200);
    let response = world.request(leader, get(exactly(timestamp)));
    assert_eq!(value(&response), Some(Some("old".to_owned())));
    let to = world.follower();
    let moved = world.request(leader, Command::Admin(Admin::TransferLeader { to }));
    assert!(moved.is_ok(), "{moved:?}");
    world.run_until("the next leader", |world| world.leader(USER) == Some(to));
    let command = write(&world, 2, put("k", "new"));
    let wrote = world.request(to, command).unwrap().timestamp;
    assert!(wrote > timestamp, "written at {wrote}, below a read served at {timestamp}");
    assert!(in_future(&world, to, 0).wall >= wrote.wall, "acknowledged before the clock reached its timestamp");
}

#[test]
fn sleeping_range_serves_future_read_on_time() {
    let (mut world, leader) = settled(|_, _| 0);
    world.run_until("the range sleeps", |world| world.nodes[&leader].raftstore.status_of(USER).unwrap().asleep);
    let (submitted, timestamp) = (world.time, in_future(&world, leader, 20));
    let response = world.request(leader, get(exactly(timestamp)));
    assert_eq!(value(&response), Some(Some("old".to_owned())));
    assert!(in_future(&world, leader, 0).wall >= timestamp.wall, "served before the clock reached its timestamp");
    assert!(world.time <= submitted + Duration::from_millis(30), "served after {:?}", world.time - submitted);
}

#[test]
fn future_read_beyond_lease_waits_for_clock() {
    let (mut world, leader) = without_support();
    let timestamp = in_future(&world, leader, 150);
    let response = world.request(leader, get(exactly(timestamp)));
    assert_eq!(value(&response), Some(Some("old".to_owned())));
    assert!(in_future(&world, leader, 0).wall >= timestamp.wall, "served before the clock reached its timestamp");
    assert!(world.counts["flotilla_reads_awaiting_clock_total"] > 0);
    let far = in_future(&world, leader, 1000);
    assert_eq!(world.request(leader, get(exactly(far))), Err(RangeError::FutureTimestamp { timestamp: far }));
}

/// A failed condition reveals the current value, so it needs the same guarantees as a read.
#[test]
fn failed_condition_without_lease_goes_through_log() {
    let (mut world, leader) = without_support();
    let applied = |world: &World| world.nodes[&leader].raftstore.status_of(USER).unwrap().applied;
    let before = applied(&world);
    let swap = Write::CompareAndSwap { key: user("k"), expected: None, new: None };
    let command = write(&world, 2, swap);
    let response = world.request(leader, command).unwrap().reply;
    assert!(matches!(response, Reply::Write(WriteResult::ConditionFailed { actual: Some(_) })), "{response:?}");
    assert!(applied(&world) > before, "the failed condition did not go through the log");
}

#[test]
fn conditional_txns_work_without_support() {
    let (mut world, leader) = without_support();
    let compares = vec![Compare { key: user("k"), expected: None }];
    let writes = ConditionalTxn {
        compares,
        success: vec![ConditionalOp::Write(user("m"), Some("1".into()))],
        ..ConditionalTxn::default()
    };
    let reads = ConditionalTxn {
        success: vec![ConditionalOp::Get(user("m")), ConditionalOp::Get(user("n"))],
        ..ConditionalTxn::default()
    };
    for (n, txn) in [(30, writes), (31, reads)] {
        let command = write(&world, n, Write::ConditionalTxn(Box::new(txn)));
        let response = world.request(leader, command);
        assert!(
            matches!(response, Ok(RangeReply { reply: Reply::Write(WriteResult::ConditionalTxn { .. }), .. })),
            "{response:?}"
        );
    }
}

#[test]
fn get_is_ordered_with_a_write_of_the_same_iteration() {
    let (mut world, leader) = settled(|_, _| 0);
    let commands = [get(ReadAt::Leaseholder), write(&world, 2, put("k", "new")), get(ReadAt::Leaseholder)];
    let callers = commands.map(|command| world.submit(leader, command));
    world.run_until("all responses", |world| callers.iter().all(|caller| world.responses.contains_key(caller)));
    let [before, written, after] = callers.map(|caller| world.responses[&caller].clone());
    assert_eq!([value(&before), value(&after)], ["old", "new"].map(|text| Some(Some(text.to_owned()))));
    assert!(before.unwrap().timestamp < written.unwrap().timestamp);
}
