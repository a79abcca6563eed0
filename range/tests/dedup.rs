//! Dedup records: how long a range can recognize a retried request, and how many records it keeps
//! (docs/design/durability.md, "Requests take effect once").

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::keys as physical;
use flotilla_types::{
    Admin, Command, Generation, KeySpan, RangeError, RangeId, Reply, RequestId, SplitExpiry, StoreId, Write,
    WriteResult,
};

use crate::world::{self, USER, World, put, user};

fn delete(world: &World, n: u32, start: &str, end: &str) -> Command {
    let span = KeySpan::new(user(start), user(end)).unwrap();
    let id = RequestId::new(world.time.as_millis() as u64, 3, n);
    Command::Write { id, write: Write::DeleteRange { span, keys_max: 100 } }
}

/// Counts the dedup records in a store's engine.
fn records(world: &World, store: StoreId) -> usize {
    let (start, end) = physical::dedup_record_span(&KeySpan::ALL);
    let engine = &world.disk(store).0;
    let mut cursor = engine.cursor(&start, &end);
    let (mut valid, mut count) = (cursor.seek(&start).unwrap(), 0);
    while valid {
        physical::decode_dedup_record(cursor.key()).unwrap();
        count += 1;
        valid = cursor.next().unwrap();
    }
    count
}

#[test]
fn range_delete_is_deduplicated_until_its_record_expires() {
    let mut world = World::new();
    world.write(1, put("a", "1")).unwrap();
    let first = delete(&world, 2, "a", "m");
    let old_put = Command::Write { id: RequestId::new(world.time.as_millis() as u64, 3, 3), write: put("k", "1") };
    let deleted = Ok(Reply::Write(WriteResult::Deleted { keys: 1, resume: None }));
    assert_eq!(world.call(&first), deleted);
    assert!(world.call(&old_put).is_ok());
    world.run_busy_for(Duration::from_secs(40));
    world.write(4, put("a", "2")).unwrap();
    assert_eq!(world.call(&first), deleted, "the retry returns the first response and deletes nothing");
    assert!(world.get("a").is_some());
    world.run_busy_for(Duration::from_secs(60));
    for store in 1..=3 {
        assert_eq!(records(&world, StoreId(store)), 0, "on store {store}");
    }
    let leader = world.leader(USER).unwrap();
    let again = world.request(leader, first.clone());
    assert!(matches!(again, Err(RangeError::TooOld { .. })), "{again:?}");
    assert!(world.get("a").is_some(), "nothing was removed");
    // A put needs no dedup record, because its version carries the request id.
    assert_eq!(world.call(&old_put), Ok(Reply::Write(WriteResult::Done)));
    assert_eq!(world::text(world.get("k")), Some("1".to_owned()));
    // The dedup floor is replicated state: it survives restarts, and a split child inherits it.
    let stores: Vec<_> = world.nodes.keys().copied().collect();
    for store in &stores {
        world.kill(*store);
    }
    for store in &stores {
        world.restart(*store);
    }
    world.run_until("a leader", |world| world.leader(USER).is_some());
    let split =
        Admin::Split { generation: Generation(1), key: user("c"), right: RangeId(77), expiry: SplitExpiry::NONE };
    assert!(world.call(&Command::Admin(split)).is_ok());
    world.run_until("the child is led", |world| world.leader(RangeId(77)).is_some());
    let leader = world.leader(RangeId(77)).unwrap();
    let Command::Write { id, .. } = first else { unreachable!() };
    let span = KeySpan::new(user("d"), user("m")).unwrap();
    let in_child = Command::Write { id, write: Write::DeleteRange { span, keys_max: 100 } };
    let again = world.request_to(leader, RangeId(77), in_child);
    assert!(matches!(again, Err(RangeError::TooOld { .. })), "{again:?}");
}

#[test]
fn dedup_records_stay_within_limit() {
    // Long keys reach the byte limit with few records.
    let long = "k".repeat(1_000);
    let bound = (32 << 20) / long.len();
    let mut world = World::new();
    world.write(1, put("a", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let (mut n, mut most, mut open, mut rejected) = (0u32, 0, Vec::new(), 0);
    for round in 0..100 {
        for _ in 0..400 {
            n += 1;
            let command = delete(&world, n, &format!("{n:08}{long}"), &format!("{n:08}x"));
            open.push(world.submit(leader, command));
        }
        world.tick();
        if round % 50 == 49 {
            most = most.max(records(&world, leader));
        }
        open.retain(|caller| match world.responses.get(caller) {
            None => true,
            Some(Ok(_)) => false,
            Some(Err(RangeError::Overloaded { .. })) => {
                rejected += 1;
                false
            }
            Some(Err(other)) => panic!("{other}"),
        });
    }
    assert!(most > bound / 2 && most <= bound, "{most} records");
    assert!(rejected > 0, "40,000 in half a second exceed the limit");
    world.run_busy_for(Duration::from_secs(100));
    assert_eq!(records(&world, leader), 0);
}

#[test]
fn range_delete_batch_is_bounded_in_bytes() {
    let mut world = World::new();
    let large = "x".repeat(1 << 20);
    for n in 0..8 {
        world.write(n, put(&format!("k{n}"), &large)).unwrap();
    }
    let done = world.call(&delete(&world, 9, "k", "l"));
    let Ok(Reply::Write(WriteResult::Deleted { keys, resume })) = done else { panic!("{done:?}") };
    assert!((1..8).contains(&keys) && resume.is_some(), "{keys} keys in one batch");
}
