//! Tests of routing, retries, scans and admin commands against a fake cluster.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, ScanRequest};
use flotilla_types::{
    Admin, BatchOp, CheckId, ConfTarget, Key, KeySpan, RangeId, RequestId, StoreId, Timestamp, Write, WriteResult, keys,
};
use futures::future::join;

use crate::world::{Faults, MAX_OFFSET, STORES, World};

fn key(text: &str) -> Key {
    keys::user(text.as_bytes())
}

fn put(name: &str, value: &str) -> Write {
    Write::Put { key: key(name), value: Bytes::copy_from_slice(value.as_bytes()) }
}

fn span(start: &str, end: &str) -> KeySpan {
    KeySpan::new(key(start), key(end)).unwrap()
}

/// Splits the user key space at every third letter, writes the keys `a` to `z`, and returns the router.
fn letters(world: &World) -> flotilla_kv::Router {
    let router = world.router();
    for letter in "dgjmpsvy".chars() {
        world.state().split(&key(&letter.to_string()));
    }
    for letter in 'a'..='z' {
        let id = router.request_id().unwrap();
        let write = put(&letter.to_string(), &letter.to_string().repeat(10));
        world.run(router.write(id, write, world.deadline(10))).unwrap();
    }
    router
}

fn scan(world: &World, router: &flotilla_kv::Router, mut request: ScanRequest) -> (String, usize) {
    let (mut text, mut chunks) = (String::new(), 0);
    loop {
        let chunk = world.run(router.scan(request.clone(), world.deadline(30))).unwrap();
        for row in &chunk.rows {
            text.push(char::from(*row.key.as_bytes().last().unwrap()));
        }
        chunks += 1;
        assert!(request.at.is_none_or(|at| at == chunk.timestamp), "all chunks share one timestamp");
        request.at = Some(chunk.timestamp);
        match chunk.resume {
            Some(key) if request.reverse => request.span.end = key,
            Some(key) => request.span.start = key,
            None => return (text, chunks),
        }
    }
}

#[test]
fn put_and_get_survive_leader_changes_and_store_failures() {
    let world = World::new(1);
    let router = world.router();
    for round in 0..30_u64 {
        let leader = STORES[usize::try_from(round % 3).unwrap()];
        world.state().move_leader(&key("a"), Some(leader));
        world.state().move_leader(&keys::META2, Some(leader));
        world.state().move_leader(&Key::MIN, Some(leader));
        world.state().down = vec![STORES[usize::try_from((round + 1) % 3).unwrap()]];
        let id = router.request_id().unwrap();
        world.run(router.write(id, put("a", &round.to_string()), world.deadline(10))).unwrap();
        let row = world.run(router.get(key("a"), world.deadline(10))).unwrap().row.unwrap();
        assert_eq!(row.value, round.to_string());
    }
}

#[test]
fn cached_leader_needs_one_request() {
    let world = World::new(1);
    world.state().move_leader(&key("a"), Some(STORES[2]));
    let router = world.router();
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    let before = world.state().requests;
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    assert_eq!(world.state().requests, before + 1);
}

#[test]
fn leaderless_range_fails_as_unavailable_at_the_deadline() {
    let world = World::new(1);
    let router = world.router();
    world.state().move_leader(&key("a"), None);
    let deadline = world.deadline(3);
    let id = router.request_id().unwrap();
    let error = world.run(router.write(id, put("a", "1"), deadline)).unwrap_err();
    assert!(matches!(error, KvError::Unavailable { .. }), "{error:?}");
    let late = flotilla_kv::Clock::mono(&world).saturating_sub(deadline);
    assert!(late < Duration::from_millis(50), "{late:?}");
}

#[test]
fn deadline_expiry_is_definite_and_opens_no_breaker() {
    let world = World::new(1);
    let router = world.router();
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    world.state().locked = vec![key("b")];
    for time in [50, 1_000, 5_000].map(Duration::from_millis) {
        let deadline = flotilla_kv::Clock::mono(&world) + time;
        let error = world.run(router.write(router.request_id().unwrap(), put("b", "1"), deadline)).unwrap_err();
        assert!(matches!(error, KvError::DeadlineExceeded { .. }), "{time:?}: {error:?}");
    }
    let hurried = flotilla_kv::Clock::mono(&world) + Duration::from_micros(400);
    world.run(router.get(key("a"), hurried)).unwrap_err();
    let before = world.state().requests;
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    assert_eq!(world.state().requests, before + 1, "the request goes straight to the leader");
}

#[test]
fn waiting_for_an_election_needs_no_range_lookup() {
    let world = World::new(1);
    let router = world.router();
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    // The meta ranges lose their leaders together with the user range, and do not elect new ones in time.
    [key("a"), keys::META2, Key::MIN].iter().for_each(|key| world.state().move_leader(key, None));
    let elected = async {
        flotilla_kv::Clock::sleep(&world, Duration::from_secs(1)).await;
        world.state().move_leader(&key("a"), Some(STORES[1]));
    };
    let id = router.request_id().unwrap();
    let (written, ()) = world.run(join(router.write(id, put("a", "1"), world.deadline(5)), elected));
    assert_eq!(written.unwrap().0, WriteResult::Done);
}

#[test]
fn lost_responses_make_a_write_ambiguous_until_retried() {
    let world = World::new(1);
    let router = world.router();
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    world.state().faults = Faults { lost_after: 1000, ..Faults::default() };
    let id = router.request_id().unwrap();
    let error = world.run(router.write(id, put("a", "1"), world.deadline(2))).unwrap_err();
    assert!(matches!(error, KvError::Ambiguous { .. }), "{error:?}");
    world.state().faults = Faults::default();
    let (result, _) = world.run(router.write(id, put("a", "1"), world.deadline(20))).unwrap();
    assert_eq!(result, WriteResult::Done);
}

#[test]
fn failed_condition_after_a_lost_response_stays_ambiguous() {
    let world = World::new(1);
    let router = world.router();
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    world.state().faults = Faults { lost_before: 900, ..Faults::default() };
    let (id, swap) = (router.request_id().unwrap(), |expected: &'static str| Write::CompareAndSwap {
        key: key("a"),
        expected: Some(Bytes::from_static(expected.as_bytes())),
        new: None,
    });
    let result = world.run(router.write(id, swap("no such value"), world.deadline(60)));
    assert!(matches!(result, Err(KvError::Ambiguous { .. })), "{result:?}");
    world.state().faults = Faults::default();
    let id = router.request_id().unwrap();
    let (result, _) = world.run(router.write(id, swap("no such value"), world.deadline(10))).unwrap();
    assert_eq!(result, WriteResult::ConditionFailed { actual: None });
}

#[test]
fn unrecorded_split_affects_only_the_right_half() {
    let world = World::new(1);
    let router = world.router();
    world.run(router.get(key("x"), world.deadline(10))).unwrap();
    world.state().lagging = Some(Vec::new());
    world.state().split(&key("m"));
    // The right half cannot be found until its addressing record is written. The left half keeps working.
    world.run(router.get(key("a"), world.deadline(1))).unwrap();
    assert!(world.run(router.get(key("x"), world.deadline(1))).is_err());
    world.state().catch_up();
    world.run(router.get(key("x"), world.deadline(1))).unwrap();
}

#[test]
fn scans_cross_ranges_in_both_directions_in_bounded_chunks() {
    let world = World::new(1);
    let router = letters(&world);
    let all = ScanRequest { span: span("a", "zz"), reverse: false, rows_max: 0, bytes_max: 50, at: None };
    let alphabet: String = ('a'..='z').collect();
    let (text, chunks) = scan(&world, &router, all.clone());
    assert_eq!(text, alphabet);
    assert!(chunks >= 8, "three rows of 16 bytes fit into a chunk of 50: {chunks}");
    let reverse = ScanRequest { reverse: true, ..all.clone() };
    assert_eq!(scan(&world, &router, reverse).0, alphabet.chars().rev().collect::<String>());
    let chunk = world.run(router.scan(all.clone(), world.deadline(10))).unwrap();
    assert_eq!(chunk.rows.len(), 3);
    let few = ScanRequest { rows_max: 5, bytes_max: 1 << 20, ..all };
    let chunk = world.run(router.scan(few, world.deadline(10))).unwrap();
    assert_eq!((chunk.rows.len(), chunk.resume), (5, Some(key("e").next())));
}

#[test]
fn limited_scan_skips_the_uncertainty_wait() {
    let world = World::new(1);
    let router = letters(&world);
    for (reverse, rows) in [(false, "abcde"), (true, "zyxwv")] {
        let (span, began) = (span("a", "zz"), world.deadline(0));
        let request = ScanRequest { span, reverse, rows_max: 5, bytes_max: 1 << 20, at: None };
        let chunk = world.run(router.scan(request, world.deadline(10))).unwrap();
        let found: Vec<_> = chunk.rows.iter().map(|row| row.key.clone()).collect();
        assert_eq!(found, rows.chars().map(|row| key(&row.to_string())).collect::<Vec<_>>());
        assert!(world.deadline(0) - began < MAX_OFFSET, "it took {:?}", world.deadline(0) - began);
    }
}

#[test]
fn scan_past_deleted_keys_skips_the_uncertainty_wait() {
    let world = World::new(1);
    let router = letters(&world);
    world.state().scan_keys_max = Some(1);
    for (reverse, deleted) in [(false, "d"), (true, "f")] {
        let id = router.request_id().unwrap();
        world.run(router.write(id, Write::Delete { key: key(deleted) }, world.deadline(10))).unwrap();
        let (span, began) = (span("d", "g"), world.deadline(0));
        let request = ScanRequest { span, reverse, rows_max: 1, bytes_max: 1 << 20, at: None };
        let chunk = world.run(router.scan(request, world.deadline(10))).unwrap();
        assert_eq!(chunk.rows.iter().map(|row| row.key.clone()).collect::<Vec<_>>(), [key("e")]);
        assert!(world.deadline(0) - began < MAX_OFFSET, "it took {:?}", world.deadline(0) - began);
    }
}

#[test]
fn uncertain_scan_restarts_above_all_intervening_writes() {
    let world = World::new(1);
    let router = letters(&world);
    let began = world.deadline(0);
    // Write to the last ranges at timestamps that pass while the scan reads the first ranges.
    let soon = world.state().hlc().plus(Duration::from_millis(2));
    for (name, later) in ["v", "w", "x", "y", "z"].into_iter().zip(1..) {
        world.state().write_at(&key(name), "new", soon.plus(Duration::from_micros(later)));
    }
    let request = ScanRequest { span: span("a", "zz"), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let chunk = world.run(router.scan(request, world.deadline(10))).unwrap();
    assert_eq!(chunk.rows.iter().filter(|row| row.value == "new").count(), 5);
    assert!(world.deadline(0) - began < MAX_OFFSET, "it took {:?}", world.deadline(0) - began);
}

#[test]
fn dedicated_gateway_reports_a_commit_only_after_the_clock_of_a_store_has_reached_it() {
    let world = World::new(1);
    let (router, at) = (world.router(), world.state().hlc().plus(MAX_OFFSET / 2));
    world.state().store_reading = Some(Timestamp::ZERO);
    world.state().down = STORES.to_vec();
    let reported = world.run(router.await_commit(at, world.deadline(1)));
    assert!(matches!(reported, Err(KvError::Ambiguous { .. })), "{reported:?}");
    world.state().down.pop();
    world.run(router.await_commit(at, world.deadline(1))).unwrap();
    assert!(world.state().store_reading >= Some(at));
}

#[test]
fn empty_chunk_does_not_end_a_scan() {
    let world = World::new(1);
    let router = letters(&world);
    let ops = (0..100).map(|n| BatchOp::Delete { key: key(&format!("k{n:02}")) }).collect();
    world.run(router.write(router.request_id().unwrap(), Write::Batch { ops }, world.deadline(10))).unwrap();
    world.state().scan_keys_max = Some(1);
    let request = ScanRequest { span: span("k0", "m"), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let first = world.run(router.scan(request.clone(), world.deadline(10))).unwrap();
    assert!(first.rows.is_empty() && first.resume.is_some(), "{first:?}");
    assert_eq!(scan(&world, &router, request).0, "l");
}

#[test]
fn scan_makes_progress_under_short_deadlines() {
    let world = World::new(1);
    let router = letters(&world);
    let at = Some(world.state().hlc());
    let mut request = ScanRequest { span: span("a", "zz"), reverse: false, rows_max: 0, bytes_max: 1 << 20, at };
    let mut rows = 0;
    loop {
        // Each of the nine ranges takes half a millisecond to respond.
        let deadline = world.deadline(0) + Duration::from_millis(3);
        let chunk = world.run(router.scan(request.clone(), deadline)).unwrap();
        rows += chunk.rows.len();
        let Some(next) = chunk.resume else { break };
        request.span.start = next;
    }
    assert_eq!(rows, 26);
}

#[test]
fn all_chunks_of_a_scan_see_one_snapshot() {
    let world = World::new(1);
    let router = letters(&world);
    let request = ScanRequest { span: span("a", "zz"), reverse: false, rows_max: 0, bytes_max: 50, at: None };
    let chunk = world.run(router.scan(request.clone(), world.deadline(10))).unwrap();
    let id = router.request_id().unwrap();
    world.run(router.write(id, Write::Delete { key: key("y") }, world.deadline(10))).unwrap();
    let rest = KeySpan { start: chunk.resume.unwrap(), ..request.span.clone() };
    let rest = ScanRequest { span: rest, at: Some(chunk.timestamp), ..request.clone() };
    assert!(scan(&world, &router, rest).0.contains('y'));
    assert!(!scan(&world, &router, request).0.contains('y'));
}

#[test]
fn multi_range_scan_sees_earlier_write_from_a_fast_clock() {
    let world = World::new(1);
    let router = letters(&world);
    // A leaseholder whose clock is ahead, within the maximum offset, acknowledged this write before the scan began.
    let ahead = world.state().hlc().plus(MAX_OFFSET / 2);
    world.state().write_at(&key("k"), "new", ahead);
    let request = ScanRequest { span: span("j", "n"), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let chunk = world.run(router.scan(request, world.deadline(10))).unwrap();
    let row = chunk.rows.iter().find(|row| row.key == key("k")).unwrap();
    assert_eq!(row.value, "new");
    assert!(chunk.timestamp >= ahead);
    let past = ScanRequest {
        span: span("j", "n"),
        reverse: false,
        rows_max: 0,
        bytes_max: 1 << 20,
        at: Some(Timestamp { wall: ahead.wall - 1, logical: 0 }),
    };
    let chunk = world.run(router.scan(past, world.deadline(10))).unwrap();
    assert_eq!(
        chunk.rows.iter().find(|row| row.key == key("k")).unwrap().value,
        "k".repeat(10),
        "a historical scan has no uncertainty"
    );
}

#[test]
fn multi_chunk_scan_of_one_range_sees_earlier_write_from_a_fast_clock() {
    let world = World::new(1);
    let router = letters(&world);
    // This write committed together with a key in another range, whose clock is ahead.
    let ahead = world.state().hlc().plus(MAX_OFFSET / 2);
    world.state().write_at(&key("l"), "new", ahead);
    let request = ScanRequest { span: span("j", "m"), reverse: false, rows_max: 0, bytes_max: 17, at: None };
    let first = world.run(router.scan(request.clone(), world.deadline(10))).unwrap();
    assert_eq!(first.rows.len(), 1);
    let rest = KeySpan { start: first.resume.unwrap(), ..request.span.clone() };
    let rest = ScanRequest { span: rest, bytes_max: 1 << 20, at: Some(first.timestamp), ..request };
    let rows = world.run(router.scan(rest, world.deadline(10))).unwrap().rows;
    assert_eq!(rows.last().map(|row| row.value.clone()), Some("new".into()));
}

#[test]
fn retried_range_delete_removes_no_newer_keys() {
    let world = World::new(1);
    let router = letters(&world);
    let id = router.request_id().unwrap();
    let delete = |keys_max| router.delete_range(id, span("b", "y"), keys_max, world.deadline(30));
    let result = world.run(delete(0)).unwrap();
    assert_eq!((result.keys, result.resume), (Some(23), None));
    let all = ScanRequest { span: span("a", "zz"), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    assert_eq!(scan(&world, &router, all.clone()).0, "ayz");
    // After new writes and a split, the retry must still recognise its completed pieces.
    for name in ["e", "f"] {
        let write = put(name, "again");
        world.run(router.write(router.request_id().unwrap(), write, world.deadline(10))).unwrap();
    }
    world.state().split(&key("e"));
    let again = world.run(delete(0)).unwrap();
    assert_eq!((again.keys, again.resume), (Some(23), None));
    assert_eq!(scan(&world, &router, all).0, "aefyz");
}

#[test]
fn slow_range_delete_returns_a_resume_key_before_its_id_expires() {
    let world = World::new(1);
    let router = letters(&world);
    world.state().move_leader(&key("m"), None);
    let elected = async {
        flotilla_kv::Clock::sleep(&world, Duration::from_secs(4)).await;
        world.state().move_leader(&key("m"), Some(STORES[1]));
    };
    let id = router.request_id().unwrap();
    let (result, ()) = world.run(join(router.delete_range(id, span("b", "y"), 0, world.deadline(30)), elected));
    let result = result.unwrap();
    assert_eq!((result.keys, result.resume), (Some(14), Some(key("p"))));
}

#[test]
fn limited_range_delete_returns_a_resume_key() {
    let world = World::new(1);
    let router = letters(&world);
    let id = router.request_id().unwrap();
    let result = world.run(router.delete_range(id, span("a", "zz"), 10, world.deadline(30))).unwrap();
    assert_eq!(result.keys, Some(10));
    assert_eq!(result.resume, Some(key("j").next()));
}

#[test]
fn split_is_idempotent() {
    let world = World::new(1);
    let router = world.router();
    let halves = world.run(router.split(&key("m"), RangeId(50), world.deadline(10))).unwrap();
    assert_eq!((&halves.left.span.end, &halves.right.span.start), (&key("m"), &key("m")));
    let again = world.run(router.split(&key("m"), RangeId(51), world.deadline(10))).unwrap();
    assert_eq!(again, halves);
    let ranges = world.run(router.ranges(&KeySpan::ALL, world.deadline(10))).unwrap();
    assert_eq!(ranges.len(), 6);
    assert!(ranges.windows(2).all(|pair| pair[0].span.end == pair[1].span.start));
    let found = world.run(router.range(halves.right.range, world.deadline(10))).unwrap();
    assert_eq!(found, halves.right);
    let missing = world.run(router.range(RangeId(99), world.deadline(10)));
    assert_eq!(missing, Err(KvError::NoSuchRange { range: RangeId(99) }));
}

#[test]
fn lookup_by_id_waits_for_the_record_of_a_split_child() {
    let world = World::new(1);
    let router = world.router();
    world.state().lagging = Some(Vec::new());
    let right = world.run(router.split(&key("m"), RangeId(50), world.deadline(10))).unwrap().right;
    let recorded = async {
        flotilla_kv::Clock::sleep(&world, Duration::from_secs(1)).await;
        world.state().catch_up();
    };
    let (found, ()) = world.run(join(router.range(right.range, world.deadline(10)), recorded));
    assert_eq!(found, Ok(right));
}

#[test]
fn replicas_are_changed_step_by_step_until_they_match() {
    let world = World::new(1);
    let router = world.router();
    let target = ConfTarget { voters: [1, 4, 5].map(StoreId).into_iter().collect(), learners: Default::default() };
    let changed = world.run(router.change_replicas(&key("a"), target.clone(), world.deadline(60))).unwrap();
    let stores: Vec<_> = changed.replicas.iter().map(|replica| replica.store).collect();
    assert_eq!(stores, target.voters.to_vec());
    world.run(router.transfer(&key("a"), StoreId(4), world.deadline(10))).unwrap();
    assert!(matches!(
        world.run(router.transfer(&key("a"), StoreId(2), world.deadline(10))),
        Err(KvError::Invalid { .. })
    ));
    world.run(router.check(&key("a"), CheckId(1), world.deadline(10))).unwrap();
    world.run(router.update_meta_record(changed, world.deadline(10))).unwrap();
}

#[test]
fn send_admin_performs_one_step_and_leaves_retries_to_the_caller() {
    let world = World::new(30);
    let router = world.router();
    let before = world.state().range_of(&key("k")).descriptor.clone();
    let send = |range, admin| world.run(router.send_admin(range, &before.span.start, admin, world.deadline(10)));
    let target = ConfTarget { voters: [STORES[0]].into_iter().collect(), learners: Default::default() };
    let step = Admin::ChangeReplicas { generation: before.generation, target };
    let after = send(before.range, step.clone()).unwrap().remove(0);
    assert_eq!((after.generation, after.replicas.len()), (before.generation.next(), 2));
    assert_eq!(send(before.range, step), Err(KvError::GenerationMismatch { current: Box::new(after) }));

    let set = Admin::SetSuccessors { stores: STORES.to_vec() };
    assert!(matches!(send(RangeId(999), set.clone()), Err(KvError::Unavailable { .. })), "another range has the key");
    world.state().faults = Faults { overloaded: 1000, ..Faults::default() };
    let requests = world.state().requests;
    assert!(matches!(send(before.range, set), Err(KvError::Overloaded { .. })));
    assert_eq!(world.state().requests, requests + 1);
}

#[test]
fn admin_operations_whose_responses_are_lost_never_claim_to_have_had_no_effect() {
    for operation in ["merge", "change", "split"] {
        // A router whose breakers an earlier operation has opened would send nothing, and rightly say so.
        let world = World::new(30);
        let router = world.router();
        world.run(router.split(&key("m"), RangeId(50), world.deadline(10))).unwrap();
        // The lookups still succeed, from the cache.
        world.state().faults = Faults { lost_after: 1000, ..Faults::default() };
        let voters = [1, 4, 5].map(StoreId).into_iter().collect();
        let (target, deadline) = (ConfTarget { voters, learners: Default::default() }, world.deadline(1));
        let result = match operation {
            "merge" => world.run(router.merge(&key("m"), deadline)).map(drop),
            "change" => world.run(router.change_replicas(&key("a"), target, deadline)).map(drop),
            _ => world.run(router.split(&key("t"), RangeId(51), deadline)).map(drop),
        };
        assert!(matches!(result, Err(KvError::Ambiguous { .. })), "{operation}: {result:?}");
        assert!(!result.unwrap_err().to_string().contains("no effect"));
    }
}

#[test]
fn check_reaches_a_range_that_was_split_off_from_the_cached_one() {
    let world = World::new(31);
    let (router, splitter) = (world.router(), world.router());
    world.run(router.check(&key("k"), CheckId(1), world.deadline(10))).unwrap();
    let right = world.run(splitter.split(&key("k"), RangeId(900), world.deadline(10))).unwrap().right;
    assert_eq!(world.run(router.check(&key("k"), CheckId(2), world.deadline(10))).unwrap().range, right.range);
}

#[test]
fn transfer_moves_a_range_that_was_split_off_from_the_cached_one() {
    let world = World::new(31);
    let (router, splitter) = (world.router(), world.router());
    world.run(router.check(&key("k"), CheckId(1), world.deadline(10))).unwrap();
    let right = world.run(splitter.split(&key("k"), RangeId(900), world.deadline(10))).unwrap().right;
    world.run(router.transfer(&key("k"), STORES[1], world.deadline(10))).unwrap();
    assert_eq!(
        router.cached_leader(&key("k")).map(|(range, store)| (range.range, store)),
        Some((right.range, STORES[1]))
    );
}

#[test]
fn router_follows_a_range_that_left_all_cached_stores() {
    let world = World::new(31);
    let (router, mover) = (world.router(), world.router());
    for store in STORES {
        let target = ConfTarget { voters: [store].into_iter().collect(), learners: Default::default() };
        world.run(mover.change_replicas(&key("k"), target, world.deadline(10))).unwrap();
        world.state().move_leader(&key("k"), Some(store));
        world.run(router.check(&key("k"), CheckId(1), world.deadline(1))).unwrap();
    }
}

#[test]
fn request_ids_are_unique_and_carry_the_current_time() {
    let router = World::new(1).router();
    let ids: Vec<RequestId> = (0..3).map(|_| router.request_id().unwrap()).collect();
    assert!(ids[0] != ids[1] && ids[1] != ids[2]);
    assert!(ids[0].issued_ms() >= 1_790_000_000_000);
}

#[test]
fn listing_waits_briefly_for_lagging_records() {
    let world = World::new(1);
    let router = world.router();
    world.state().lagging = Some(Vec::new());
    world.state().split(&key("m"));
    // Only the parent's addressing record exists, and it covers both halves.
    assert_eq!(world.run(router.ranges(&KeySpan::ALL, world.deadline(10))).unwrap().len(), 5);
    // With only the left half's record written, the listing has a gap.
    world.state().record_first_lagging();
    let before = flotilla_kv::Clock::mono(&world);
    let ranges = world.run(router.ranges(&KeySpan::ALL, world.deadline(10))).unwrap();
    assert_eq!(ranges.len(), 5, "{ranges:?}");
    assert!(flotilla_kv::Clock::mono(&world) - before >= Duration::from_secs(2));
    world.state().catch_up();
    assert_eq!(world.run(router.ranges(&KeySpan::ALL, world.deadline(10))).unwrap().len(), 6);
}

#[test]
fn hung_store_costs_one_timeout_for_all_its_ranges() {
    let world = World::new(1);
    let router = letters(&world);
    world.run(router.get(key("zz"), world.deadline(10))).unwrap();
    // The leader's store hangs, and its ranges elect new leaders that the router does not know yet.
    world.state().hung = vec![STORES[0]];
    for range in ["a", "d", "g", "j", "m", "p"] {
        world.state().move_leader(&key(range), Some(STORES[1]));
    }
    let before = flotilla_kv::Clock::mono(&world);
    for range in ["a", "d", "g", "j", "m", "p"] {
        let write = put(range, "new");
        world.run(router.write(router.request_id().unwrap(), write, world.deadline(10))).unwrap();
    }
    let took = flotilla_kv::Clock::mono(&world) - before;
    assert!(took < Duration::from_millis(1750 + 6 * 600), "{took:?}");
    world.state().hung.clear();
    world.run(router.get(key("zz"), world.deadline(10))).unwrap();
}

#[test]
fn hung_store_does_not_use_up_a_short_deadline() {
    for millis in [300, 1_000, 1_700] {
        // With cached leaders, only the user range has moved. Without, the lookups try the hung store first too.
        for cached in [true, false] {
            let world = World::new(1);
            let router = world.router();
            if cached {
                world.run(router.get(key("a"), world.deadline(10))).unwrap();
            }
            world.state().hung = vec![STORES[0]];
            [key("a"), keys::META2, Key::MIN].iter().for_each(|key| world.state().move_leader(key, Some(STORES[1])));
            let deadline = world.deadline(0) + Duration::from_millis(if cached { millis } else { millis + 700 });
            let written = world.run(router.write(router.request_id().unwrap(), put("a", "1"), deadline));
            assert!(written.is_ok(), "{millis} ms, cached: {cached}: {written:?}");
        }
    }
}

/// Returns a router that has cached the range and the leader of the key `a`, and makes all later requests slow.
fn slow_router(world: &World, transfer_seconds: u64) -> flotilla_kv::Router {
    let router = world.router();
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    world.state().transfer_seconds = transfer_seconds;
    world.state().contacted.clear();
    router
}

#[test]
fn slow_transfer_is_sent_once() {
    let world = World::new(1);
    let router = slow_router(&world, 17);
    world.run(router.write(router.request_id().unwrap(), put("a", "1"), world.deadline(30))).unwrap();
    assert_eq!(world.state().contacted, [STORES[0]]);
}

#[test]
fn slow_transfer_ends_at_the_deadline_and_does_not_count_against_the_store() {
    let world = World::new(1);
    let router = slow_router(&world, 17);
    let deadline = world.deadline(10);
    let error = world.run(router.write(router.request_id().unwrap(), put("a", "1"), deadline)).unwrap_err();
    assert!(matches!(error, KvError::Ambiguous { .. }), "{error:?}");
    assert_eq!(world.deadline(0), deadline);
    world.state().transfer_seconds = 0;
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    assert_eq!(world.state().contacted, [STORES[0]; 2]);
}

#[test]
fn store_that_hangs_after_a_slow_transfer_costs_one_timeout() {
    let world = World::new(1);
    let router = slow_router(&world, 5);
    world.state().hung = vec![STORES[0]];
    world.state().move_leader(&key("a"), Some(STORES[1]));
    let before = world.deadline(0);
    world.run(router.write(router.request_id().unwrap(), put("a", "1"), world.deadline(60))).unwrap();
    assert_eq!(world.state().contacted, [STORES[0], STORES[1]]);
    let took = world.deadline(0) - before;
    assert!(took < Duration::from_secs(5 + 2 + 5), "{took:?}");
}

#[test]
fn blocked_request_uses_its_whole_deadline() {
    let world = World::new(1);
    let router = world.router();
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    world.state().locked = vec![key("a")];
    let (deadline, before) = (world.deadline(1), world.state().requests);
    let error = world.run(router.write(router.request_id().unwrap(), put("a", "1"), deadline)).unwrap_err();
    assert!(matches!(error, KvError::DeadlineExceeded { .. }), "{error:?}");
    assert!(deadline - world.deadline(0) < Duration::from_millis(125));
    assert_eq!(world.state().requests, before + 2);
}

#[test]
fn unavailable_meta_range_does_not_use_up_the_deadline_of_a_cached_range() {
    let world = World::new(1);
    let router = world.router();
    world.run(router.get(key("a"), world.deadline(10))).unwrap();
    world.state().move_leader(&keys::META2, None);
    world.state().down = STORES.to_vec();
    let recover = async {
        flotilla_kv::Clock::sleep(&world, Duration::from_millis(100)).await;
        world.state().down.clear();
    };
    world.run(join(router.get(key("a"), world.deadline(2)), recover)).0.unwrap();
}

#[test]
fn historical_read_tries_the_nearest_replica_then_the_leaseholder() {
    let world = World::new(1);
    let router = world.router();
    let (leader, near) = (STORES[0], STORES[2]);
    world.state().near = Some(near);
    let id = router.request_id().unwrap();
    let (_, wrote) = world.run(router.write(id, put("a", "1"), world.deadline(10))).unwrap();
    let read = |at: Option<Timestamp>| {
        world.state().contacted.clear();
        let deadline = world.deadline(10);
        let result = match at {
            Some(at) => world.run(router.get_at(key("a"), at, deadline)),
            None => world.run(router.get(key("a"), deadline)),
        };
        assert_eq!(result.unwrap().row.unwrap().value, "1");
        std::mem::take(&mut world.state().contacted)
    };
    world.state().closed = wrote;
    assert_eq!(read(Some(wrote)), [leader], "the timestamp is too recent to be closed");
    world.run(flotilla_kv::Clock::sleep(&world, Duration::from_secs(4)));
    assert_eq!(read(Some(wrote)), [near]);
    assert_eq!(read(None), [leader], "a follower read does not change the cached leader");
    world.state().closed = Timestamp::ZERO;
    assert_eq!(read(Some(wrote)), [near, leader]);
    world.state().down = vec![near];
    assert_eq!(read(Some(wrote)), [near, leader]);
    assert_eq!(read(Some(wrote)), [leader], "an unreachable replica is skipped");
}

#[test]
fn partitioned_gateway_serves_follower_reads_after_a_failed_request() {
    let world = World::new(1);
    let router = world.router();
    let id = router.request_id().unwrap();
    let (_, wrote) = world.run(router.write(id, put("a", "1"), world.deadline(10))).unwrap();
    world.run(flotilla_kv::Clock::sleep(&world, Duration::from_secs(4)));
    {
        let mut state = world.state();
        (state.near, state.closed, state.down) = (Some(STORES[2]), wrote, vec![STORES[0], STORES[1]]);
    }
    world.run(router.get(key("a"), world.deadline(3))).unwrap_err();
    let past = world.run(router.get_at(key("a"), wrote, world.deadline(3))).unwrap();
    assert_eq!(past.row.unwrap().value, "1");
}

#[test]
fn get_and_write_futures_are_small() {
    let (world, deadline) = (World::new(1), Duration::from_secs(1));
    let router = world.router();
    let get = size_of_val(&router.get(key("a"), deadline));
    let write = size_of_val(&router.write(router.request_id().unwrap(), put("a", "b"), deadline));
    // The node moves each of these futures into its own task, thousands of times a second.
    assert!(get <= 2 << 10 && write <= 2 << 10, "a get takes {get} bytes, a write {write}");
}
