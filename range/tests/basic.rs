//! The basic guarantees of a three-store cluster, one scenario per test. `world` has the test harness.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_range::event::Event;
use flotilla_types::{
    BatchOp, Command, KeySpan, RangeError, RangeReply, Read, ReadAt, Reply, RequestId, Timestamp, Write, WriteResult,
    keys,
};

use crate::world::{Node, START, USER, World, get, put, text, user};

#[test]
fn three_stores_elect_leaders_and_keep_acknowledged_writes() {
    let mut world = World::new();
    for n in 0..20 {
        assert_eq!(world.write(n, put(&format!("k{n}"), &format!("v{n}"))), Ok(WriteResult::Done));
    }
    for n in 0..20 {
        assert_eq!(text(world.get(&format!("k{n}"))), Some(format!("v{n}")));
    }
    world.run_until("all replicas agree", |world| {
        let user = |node: &Node| {
            let status = node.raftstore.status_of(USER).unwrap();
            (status.applied, status.checksum)
        };
        world.nodes.values().map(user).collect::<BTreeSet<_>>().len() == 1
    });
}

#[test]
fn all_read_and_write_kinds_work() {
    let mut world = World::new();
    let swap = |expected: Option<&'static str>, new: Option<&'static str>| Write::CompareAndSwap {
        key: user("c"),
        expected: expected.map(Bytes::from),
        new: new.map(Bytes::from),
    };
    assert_eq!(world.write(1, swap(None, Some("1"))), Ok(WriteResult::Done));
    let failed = WriteResult::ConditionFailed { actual: Some(Bytes::from("1")) };
    assert_eq!(world.write(2, swap(None, Some("2"))), Ok(failed));
    assert_eq!(world.write(3, swap(Some("1"), None)), Ok(WriteResult::Done));
    assert_eq!(world.get("c"), None);
    let ops = ["a", "b", "d"].map(|key| BatchOp::Put { key: user(key), value: Bytes::from("x") });
    assert_eq!(world.write(4, Write::Batch { ops: ops.to_vec() }), Ok(WriteResult::Done));
    assert_eq!(world.write(5, Write::Delete { key: user("b") }), Ok(WriteResult::Done));
    let span = KeySpan::new(user("a"), user("z")).unwrap();
    let read = Read::Scan { span: span.clone(), reverse: true, rows_max: 0, bytes_max: 1 << 20 };
    let Ok(Reply::Scan(found)) = world.call(&Command::Read { at: ReadAt::Leaseholder, read }) else { panic!() };
    assert_eq!(found.rows.iter().map(|row| row.key.clone()).collect::<Vec<_>>(), [user("d"), user("a")]);
    let twice = vec![BatchOp::Delete { key: user("a") }, BatchOp::Delete { key: user("a") }];
    assert!(matches!(world.write(6, Write::Batch { ops: twice }), Err(RangeError::Invalid { .. })));
    let deleted = |keys, resume: Option<&str>| Ok(WriteResult::Deleted { keys, resume: resume.map(user) });
    assert_eq!(world.write(7, Write::DeleteRange { span: span.clone(), keys_max: 1 }), deleted(1, Some("b")));
    assert_eq!(world.write(8, Write::DeleteRange { span, keys_max: 9 }), deleted(1, None));
    let outside = Write::Put { key: keys::SYSTEM, value: Bytes::new() };
    assert!(matches!(world.write(9, outside), Err(RangeError::RangeMismatch { .. })));
}

#[test]
fn retried_request_takes_effect_once() {
    let mut world = World::new();
    let id = RequestId::new(world.time.as_millis() as u64, 1, 1);
    let swap = Write::CompareAndSwap { key: user("c"), expected: None, new: Some(Bytes::from("mine")) };
    let command = Command::Write { id, write: swap };
    let first = world.call(&command);
    assert_eq!(first, Ok(Reply::Write(WriteResult::Done)));
    assert_eq!(world.write(2, put("c", "another's")), Ok(WriteResult::Done));
    assert_eq!(world.call(&command), first, "the retry returns the first attempt's result");
    assert_eq!(text(world.get("c")), Some("another's".to_owned()));
    let leader = world.leader(USER).unwrap();
    world.kill(leader);
    assert_eq!(world.call(&command), first, "also from another leader");
    let span = KeySpan::new(user("a"), user("z")).unwrap();
    let id = RequestId::new(world.time.as_millis() as u64, 1, 3);
    let delete = Command::Write { id, write: Write::DeleteRange { span, keys_max: 10 } };
    assert_eq!(world.call(&delete), world.call(&delete));
}

#[test]
fn repeated_leader_crashes_lose_no_acknowledged_write() {
    let mut world = World::new();
    let mut acknowledged = BTreeMap::new();
    for round in 0..6u32 {
        for n in 0..5 {
            let (key, value) = (format!("k{}", (round * 3 + n) % 11), format!("{round}-{n}"));
            assert_eq!(world.write(round * 10 + n, put(&key, &value)), Ok(WriteResult::Done));
            acknowledged.insert(key, value);
        }
        let leader = world.leader(USER).unwrap();
        world.kill(leader);
        world.run_until("another leader", |world| world.leader(USER).is_some_and(|new| new != leader));
        for (key, value) in &acknowledged {
            assert_eq!(text(world.get(key)).as_ref(), Some(value));
        }
        world.restart(leader);
    }
}

#[test]
fn crash_of_all_stores_loses_no_acknowledged_write() {
    let mut world = World::new();
    for n in 0..10 {
        world.write(n, put(&format!("k{n}"), "kept")).unwrap();
    }
    let stores: Vec<_> = world.nodes.keys().copied().collect();
    stores.iter().for_each(|store| world.kill(*store));
    stores.iter().for_each(|store| world.restart(*store));
    for n in 0..10 {
        assert_eq!(text(world.get(&format!("k{n}"))), Some("kept".to_owned()));
    }
}

#[test]
fn partitioned_leader_stops_serving_before_successor_writes() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let old = world.leader(USER).unwrap();
    for other in world.nodes.keys().copied().filter(|store| *store != old).collect::<Vec<_>>() {
        world.cut.extend([(old, other), (other, old)]);
    }
    let mut served = 0;
    while !world.nodes.iter().any(|(store, node)| *store != old && node.leads(USER)) {
        let caller = world.submit(old, get("k"));
        world.tick();
        served += u32::from(matches!(world.responses.get(&caller), Some(Ok(_))));
    }
    assert!(served > 0, "the leader serves while it is supported");
    for _ in 0..400 {
        let caller = world.submit(old, get("k"));
        world.tick();
        assert!(!matches!(world.responses.get(&caller), Some(Ok(_))), "a stale leader served a read");
    }
    world.cut.clear();
    assert_eq!(text(world.get("k")), Some("old".to_owned()));
}

#[test]
fn write_without_quorum_is_reported_ambiguous() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    for other in world.nodes.keys().copied().filter(|store| *store != leader).collect::<Vec<_>>() {
        world.kill(other);
    }
    let id = RequestId::new(world.time.as_millis() as u64, 2, 2);
    let response = world.request(leader, Command::Write { id, write: put("k", "2") });
    assert!(matches!(response, Err(RangeError::Ambiguous { .. })), "{response:?}");
}

#[test]
fn future_timestamps_are_rejected() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let later = world.time + Duration::from_secs(60);
    let id = RequestId::new(later.as_millis() as u64, 1, 2);
    let leader = world.leader(USER).unwrap();
    let rejected = world.request(leader, Command::Write { id, write: put("k", "2") });
    assert!(
        matches!(rejected, Err(RangeError::FutureTimestamp { .. })),
        "a request id from the future cannot be deduplicated"
    );
    let timestamp = Timestamp::from_wall(world.time.as_nanos() as u64 + 1_000_000_000);
    let at = ReadAt::Timestamp { timestamp, limit: timestamp };
    let rejected = world.request(leader, Command::Read { at, read: Read::Get { key: user("k") } });
    assert_eq!(rejected, Err(RangeError::FutureTimestamp { timestamp }));
}

#[test]
fn historical_read_sees_old_value_unless_uncertain() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    world.run_for(Duration::from_secs(1));
    let before = Timestamp::from_wall(world.time.as_nanos() as u64);
    world.run_for(Duration::from_secs(1));
    world.write(2, put("k", "new")).unwrap();
    let leader = world.leader(USER).unwrap();
    let mut read = |limit: Timestamp| {
        let at = ReadAt::Timestamp { timestamp: before, limit };
        world.request(leader, Command::Read { at, read: Read::Get { key: user("k") } })
    };
    let Ok(RangeReply { reply: Reply::Get(Some(row)), .. }) = read(before) else {
        panic!("the historical read failed")
    };
    assert_eq!(row.value, Bytes::from("old"));
    assert!(matches!(read(before.plus(Duration::from_secs(2))), Err(RangeError::Uncertain { .. })));
}

#[test]
fn quarantined_replica_fails_all_pending_requests() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    for other in world.nodes.keys().copied().filter(|store| *store != leader).collect::<Vec<_>>() {
        world.cut.extend([(leader, other), (other, leader)]);
    }
    let id = RequestId::new(world.time.as_millis() as u64, 1, 2);
    let in_the_log = world.submit(leader, Command::Write { id, write: put("a", "2") });
    world.tick();
    let behind_it = world.submit(leader, get("a"));
    world.tick();
    world.unreadable = Some(leader);
    let fails = world.submit(leader, get("k"));
    world.tick();
    assert!(matches!(world.responses.get(&fails), Some(Err(RangeError::RangeUnavailable { .. }))));
    assert_eq!((&world.damaged[..], &world.quarantined[..]), (&[USER][..], &[][..]), "a failed read is only damage");
    (world.unreadable, world.may_quarantine) = (None, Some(leader));
    let replica = world.descriptor().unwrap().on_store(leader).unwrap().replica;
    let verdict = Event::Inconsistent { range: USER, replica, reason: "injected".to_owned() };
    world.nodes.get_mut(&leader).unwrap().push(verdict);
    world.run_until("the quarantine", |world| !world.quarantined.is_empty());
    assert!(matches!(world.responses.get(&in_the_log), Some(Err(RangeError::Ambiguous { .. }))));
    assert!(matches!(world.responses.get(&behind_it), Some(Err(RangeError::NotLeaseholder { .. }))));
    assert_eq!(world.quarantined, [USER], "the quarantine is reported once");
    let raftstore = &world.nodes[&leader].raftstore;
    let replica = raftstore.status_of(USER).unwrap().descriptor.on_store(leader).unwrap().replica;
    assert_eq!(raftstore.unhealthy_replicas(), [(USER, replica)], "the replica is listed for replacement");
}

#[test]
fn suspended_store_rejects_requests_waiting_for_latches() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let id = RequestId::new(world.time.as_millis() as u64, 1, 2);
    world.submit(leader, Command::Write { id, write: put("k", "2") });
    let waits = world.submit(leader, get("k"));
    world.nodes.get_mut(&leader).unwrap().events.push(Event::Suspended(true));
    let id = RequestId::new(world.time.as_millis() as u64, 1, 3);
    let later = world.submit(leader, Command::Write { id, write: put("k", "3") });
    world.run_until("both responses", |world| {
        world.responses.contains_key(&waits) && world.responses.contains_key(&later)
    });
    for caller in [waits, later] {
        assert!(
            matches!(world.responses[&caller], Err(RangeError::StoreNotServing { .. })),
            "{:?}",
            world.responses[&caller]
        );
    }
}

#[test]
fn full_disk_rejects_new_data_only_if_quorum_needs_it() {
    let mut world = World::new();
    world.write(1, put("k", "v")).unwrap();
    let leader = world.leader(USER).unwrap();
    let others: Vec<_> = world.nodes.keys().copied().filter(|store| *store != leader).collect();
    let put_more = |world: &mut World, n: u32| {
        let id = RequestId::new(world.time.as_millis() as u64, 1, n);
        world.request(leader, Command::Write { id, write: put("more", "v") })
    };
    world.fill(leader, true);
    assert!(put_more(&mut world, 2).is_ok(), "two disks have free space");
    world.fill(others[0], true);
    world.run_for(Duration::from_secs(1));
    let rejected = put_more(&mut world, 3);
    assert!(matches!(rejected, Err(RangeError::DiskFull { .. })), "{rejected:?}");
    world.write(4, Write::Delete { key: user("k") }).unwrap();
    assert_eq!(world.get("k"), None);
    world.fill(leader, false);
    assert!(put_more(&mut world, 5).is_ok(), "two disks have free space again");
    world.kill(others[1]);
    // Wait for support for the dead store to expire.
    world.run_for(Duration::from_secs(5));
    assert_eq!(
        put_more(&mut world, 6),
        Err(RangeError::DiskFull { store: others[0], over_quota: false }),
        "the quorum now needs the full disk"
    );
}

#[test]
fn writes_are_rejected_before_engine_stalls() {
    let mut world = World::new();
    world.write(1, put("k", "v")).unwrap();
    let leader = world.leader(USER).unwrap();
    let put_more = Command::Write { id: RequestId::new(world.time.as_millis() as u64, 1, 2), write: put("more", "v") };
    for (backlog, rejected) in [(74, false), (75, true), (20, false)] {
        world.nodes.get_mut(&leader).unwrap().events.push(Event::Backlog(backlog));
        let response = world.request(leader, put_more.clone());
        assert_eq!(matches!(response, Err(RangeError::Overloaded { .. })), rejected, "{backlog} %: {response:?}");
        assert_eq!(world.get("k").unwrap(), "v", "reads pass");
    }
    let follower = world.follower();
    world.nodes.get_mut(&follower).unwrap().events.push(Event::Backlog(100));
    assert!(matches!(world.request(follower, put_more), Err(RangeError::NotLeaseholder { .. })));
}

#[test]
fn leader_without_followers_reports_ambiguous_then_unavailable() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    // Drop the leader's Raft messages. Liveness still works, so it remains leader for a while.
    world.cut_ranges = world.nodes.keys().filter(|store| **store != leader).map(|store| (leader, *store)).collect();
    let write = |n: u32| Command::Write { id: RequestId::new(START.as_millis() as u64, 2, n), write: put("k", "2") };
    let first = world.submit(leader, write(1));
    let submitted = world.time;
    world.run_until("a response", |world| world.responses.contains_key(&first));
    assert!(matches!(world.responses[&first], Err(RangeError::Ambiguous { .. })), "{:?}", world.responses[&first]);
    assert!(world.time - submitted <= Duration::from_millis(3100), "{:?}", world.time - submitted);
    let second = world.submit(leader, write(2));
    world.tick();
    assert!(matches!(world.responses.get(&second), Some(Err(RangeError::RangeUnavailable { .. }))));
    world.cut_ranges.clear();
    assert_eq!(world.write(3, put("k", "3")), Ok(WriteResult::Done));
    assert_eq!(text(world.get("k")), Some("3".to_owned()));
}

/// Submits 20 writes one tick apart, and returns the number of Raft entries that they took.
fn entries_of(world: &mut World, busy: bool) -> u64 {
    let leader = world.leader(USER).unwrap();
    world.nodes.get_mut(&leader).unwrap().push(Event::Busy(busy));
    let entries = |world: &World| world.counts.get("flotilla_proposals_total").copied().unwrap_or_default();
    let before = entries(world);
    let write = |n: u32| {
        let id = RequestId::new(world.time.as_millis() as u64, u64::from(busy), n);
        Command::Write { id, write: put(&format!("k{n}"), "written") }
    };
    let writes: Vec<Command> = (0..20).map(write).collect();
    let mut callers = Vec::new();
    for write in writes {
        callers.push(world.submit(leader, write));
        world.tick();
    }
    world.run_until("all writes complete", |world| callers.iter().all(|caller| world.responses.contains_key(caller)));
    assert!(callers.iter().all(|caller| world.responses[caller].is_ok()));
    entries(world) - before
}

#[test]
fn busy_store_batches_writes_with_bounded_delay() {
    let mut world = World::new();
    world.write(0, put("k", "first")).unwrap();
    let (at_once, together) = (entries_of(&mut world, false), entries_of(&mut world, true));
    assert!(together * 3 <= at_once * 2, "{together} instead of {at_once}");

    let leader = world.leader(USER).unwrap();
    let stores: Vec<_> = world.nodes.keys().copied().collect();
    for other in stores.into_iter().filter(|store| *store != leader) {
        world.cut_ranges.extend([(leader, other), (other, leader)]);
    }
    let last = |world: &World| world.nodes[&leader].raftstore.status_of(USER).unwrap().last.0;
    let before = last(&world);
    for n in 0..2 {
        let id = RequestId::new(world.time.as_millis() as u64, 3, n);
        world.submit(leader, Command::Write { id, write: put(&format!("s{n}"), "slow") });
        world.tick();
    }
    assert_eq!(last(&world), before + 1, "the second waits for the first");
    let submitted = world.time;
    world.run_until("the second write is proposed", |world| last(world) == before + 2);
    assert!(world.time - submitted < Duration::from_millis(40));
}
