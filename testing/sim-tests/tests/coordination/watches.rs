//! Watches: order, cursors, faults, and the resources that they use.

use bytes::Bytes;
use flotilla_kv::{
    ChangeScan, KvError, ScanRequest, TxnOptions, Watch, WatchBatch, WatchConfig, WatchCursor, WatchEvent,
    WatchRequest, WatchStats,
};
use flotilla_sim::{IS_SPILL_DISK_FULL, with_stack};
use flotilla_types::{Change, Key, KeySpan, Timestamp, Write};

use super::harness::{GATEWAY, HOUR, OTHER_GATEWAY, SECOND, Scenario, bytes, commit_paths, key};

/// The timestamp, key and value of a change.
type Version = (Timestamp, Key, Option<Bytes>);

/// Returns a request for the keys from `a` up to `z`, which lie in two ranges.
fn request(after: Option<WatchCursor>) -> WatchRequest {
    WatchRequest { span: KeySpan { start: key("a"), end: key("z") }, after, previous_values: false }
}

fn open(sim: &mut Scenario, request: WatchRequest) -> Watch {
    sim.ok(sim.router().watch(request, sim.deadline()))
}

/// Returns a cluster whose batches hold three small changes.
fn with_small_batches() -> Scenario {
    Scenario::with_watch_config(WatchConfig { batch_bytes: 700, ..WatchConfig::default() })
}

/// Writes keys, which must be in ascending order, in one transaction.
fn write(sim: &mut Scenario, keys: &[&str], value: &str) -> Vec<Version> {
    let at = sim.write(keys, value);
    keys.iter().map(|name| (at, key(name), Some(bytes(value)))).collect()
}

/// Reads until the present is resolved, and returns the batches that have events.
#[track_caller]
fn batches(sim: &mut Scenario, watch: &mut Watch) -> Vec<WatchBatch> {
    let (present, mut batches) = (sim.router().clock().now().unwrap(), Vec::new());
    watch.request_resolved(present);
    while watch.cursor().resolved() < present {
        let (before, batch) = (watch.cursor().clone(), sim.ok(watch.next()));
        for position in batch.events.iter().map(|event| WatchCursor::after_change(&event.change)) {
            assert!(before < position && position <= batch.cursor, "{batch:?} follows {before:?}");
        }
        batches.extend(Some(batch).filter(|batch| !batch.events.is_empty()));
    }
    batches
}

#[track_caller]
fn events(sim: &mut Scenario, watch: &mut Watch) -> Vec<WatchEvent> {
    batches(sim, watch).into_iter().flat_map(|batch| batch.events).collect()
}

#[track_caller]
fn versions(sim: &mut Scenario, watch: &mut Watch) -> Vec<Version> {
    events(sim, watch)
        .into_iter()
        .map(|WatchEvent { change, .. }| (change.timestamp, change.key, change.value))
        .collect()
}

#[test]
fn a_watch_returns_the_later_changes_of_its_span_in_commit_order() {
    let sim = &mut Scenario::new();
    sim.write(&["b"], "before the watch");
    let spans = [request(None).span, KeySpan::prefix(key("b")), KeySpan::point(key("b"))];
    let watches = spans.map(|span| (span.clone(), open(sim, WatchRequest { span, ..request(None) })));
    let mut written = ["x", "b", "z", "bb", "n", "b", "0", "a"].map(|name| write(sim, &[name], name)).concat();
    let (_, at) = sim.ok(sim.router().write(sim.id(), Write::Delete { key: key("b") }, sim.deadline()));
    written.push((at, key("b"), None));
    for (span, mut watch) in watches {
        let expected: Vec<_> = written.iter().filter(|(_, key, _)| span.contains(key)).cloned().collect();
        assert_eq!(versions(sim, &mut watch), expected, "{span}");
    }
}

#[test]
fn a_write_waits_for_an_open_transaction_with_a_lower_timestamp() {
    let sim = &mut Scenario::new();
    let mut watch = open(sim, request(None));
    let txn = sim.intent("x", "first");
    let second = write(sim, &["b"], "second");
    while let Some(batch) = sim.within(SECOND, watch.next()) {
        assert_eq!(batch.unwrap().events, []);
    }
    let at = sim.ok(txn.commit(sim.deadline())).at;
    assert_eq!(versions(sim, &mut watch), [(at, key("x"), Some(bytes("first"))), second[0].clone()]);
}

#[test]
fn a_transaction_arrives_whole_and_without_its_rolled_back_writes() {
    for config in commit_paths() {
        let sim = &mut Scenario::with_txn_config(config);
        let mut watch = open(sim, request(None));
        for other in ["c", "x"] {
            drop(sim.intent("d", "aborted"));
            let mut txn = sim.router().begin(TxnOptions::default()).unwrap();
            for (name, value) in [(other, "overwritten"), (other, "kept"), ("b", "kept")] {
                sim.write_in(&mut txn, name, value);
            }
            let savepoint = txn.savepoint().unwrap();
            sim.write_in(&mut txn, "e", "rolled back");
            txn.rollback_to(savepoint).unwrap();
            let (writer, timestamp) = (txn.id().into(), sim.ok(txn.commit(sim.deadline())).at);
            let change = |name| Change { key: key(name), value: Some(bytes("kept")), timestamp, writer };
            let expected = ["b", other].map(|name| WatchEvent { change: change(name), previous: None });
            let received: Vec<_> = batches(sim, &mut watch).into_iter().map(|batch| batch.events).collect();
            assert_eq!(received, [expected], "{config:?}");
        }
    }
}

#[test]
fn only_a_transaction_that_exceeds_a_batch_is_divided() {
    let sim = &mut with_small_batches();
    let mut watch = open(sim, request(None));
    sim.write(&["a", "x"], "1");
    sim.write(&["a", "x"], "2");
    sim.write(&["a", "b", "c", "d", "w", "x", "y"], "3");
    sim.run_for(SECOND);
    let shape = batches(sim, &mut watch).into_iter().map(|batch| (batch.events.len(), batch.cursor.is_partial()));
    assert_eq!(shape.collect::<Vec<_>>(), [(2, false), (2, false), (3, true), (3, true), (1, false)]);
}

#[test]
fn previous_values_follow_overwrites_and_deletions() {
    let sim = &mut with_small_batches();
    let large = "v".repeat(500);
    sim.write(&["a", "b"], &large);
    let mut watch = open(sim, WatchRequest { previous_values: true, ..request(None) });
    sim.write(&["a", "b", "c", "x"], "1");
    sim.write(&["a"], "2");
    sim.ok(sim.router().write(sim.id(), Write::Delete { key: key("a") }, sim.deadline()));
    sim.write(&["a"], "3");
    let previous: Vec<_> = events(sim, &mut watch).into_iter().map(|event| event.previous).collect();
    let expected = [Some(&*large), Some(&*large), None, None, Some("1"), Some("2"), None];
    assert_eq!(previous, expected.map(|value| value.map(bytes)));
}

#[test]
fn another_gateway_resumes_exactly_once_at_every_cursor() {
    // The new gateway buffers the changes after a recent cursor, and leaves older ones to the watcher.
    for pause in [SECOND / 10, 6 * SECOND] {
        let sim = &mut with_small_batches();
        let with_previous = |after| WatchRequest { previous_values: true, ..request(after) };
        let mut watch = open(sim, with_previous(None));
        let mut cursors = vec![watch.cursor().clone()];
        for (n, keys) in [&["x"][..], &["a", "b", "c", "x", "y"], &["a"], &["b", "x"]].into_iter().enumerate() {
            sim.write(keys, &n.to_string());
        }
        let all = events(sim, &mut watch);
        assert_eq!(all.len(), 9);
        for WatchEvent { change, .. } in &all {
            cursors.extend([WatchCursor::after_change(change), WatchCursor::after(change.timestamp)]);
        }
        sim.lose_gateway();
        sim.run_for(pause);
        for cursor in cursors {
            let seen = all.partition_point(|event| WatchCursor::after_change(&event.change) <= cursor);
            let mut resumed = open(sim, with_previous(Some(cursor)));
            assert_eq!(events(sim, &mut resumed), all[seen..]);
        }
    }
}

#[test]
fn a_watch_from_the_timestamp_of_a_scan_misses_nothing() {
    let sim = &mut Scenario::new();
    sim.write(&["a", "x"], "scanned");
    // This transaction chooses its timestamp before the scan, and writes after it.
    let mut txn = sim.intent("0", "");
    let span = request(None).span;
    let scan = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let scanned = sim.ok(sim.router().scan(scan, sim.deadline()));
    assert_eq!(scanned.rows.len(), 2);
    sim.write_in(&mut txn, "y", "late");
    let mut expected = vec![(sim.ok(txn.commit(sim.deadline())).at, key("y"), Some(bytes("late")))];
    expected.extend(write(sim, &["a", "x"], "before the watch"));
    let mut watch = open(sim, request(Some(WatchCursor::after(scanned.timestamp))));
    expected.extend(write(sim, &["b"], "after the watch"));
    assert_eq!(versions(sim, &mut watch), expected);
}

/// Checks that a watch returns the writes from before and after a fault of the range at `a`, and also a transaction
/// that is open during the fault. The record of that transaction is in the other range.
fn assert_survives(fault: impl FnOnce(&mut Scenario)) {
    let sim = &mut Scenario::new();
    assert!(sim.transfer(&key("a"), 1) && sim.transfer(&key("x"), 2));
    let mut watch = open(sim, request(None));
    let mut expected = write(sim, &["a", "k", "x"], "before");
    let mut txn = sim.intent("y", "open");
    sim.write_in(&mut txn, "j", "open");
    fault(sim);
    expected.extend(write(sim, &["a", "k", "x"], "after"));
    sim.run_for(SECOND);
    let at = sim.ok(txn.commit(sim.deadline())).at;
    expected.extend(["j", "y"].map(|name| (at, key(name), Some(bytes("open")))));
    expected.sort();
    assert_eq!(versions(sim, &mut watch), expected);
    let later = write(sim, &["a", "k"], "later");
    assert_eq!(versions(sim, &mut watch), later);
}

#[test]
fn a_watch_survives_splits() {
    assert_survives(|sim| assert!(sim.split(&key("f")) && sim.split(&key("k"))));
}

#[test]
fn a_watch_survives_a_merge() {
    assert_survives(|sim| assert!(sim.merge(&key("m"))));
}

#[test]
fn a_watch_survives_a_merge_and_a_split_at_the_same_key() {
    assert_survives(|sim| assert!(sim.merge(&key("m")) && sim.split(&key("m"))));
}

#[test]
fn a_late_watch_finds_the_changes_that_only_the_right_range_had_before_a_merge() {
    let sim = &mut Scenario::new();
    let after = WatchCursor::after(sim.write(&["a"], "before the watch"));
    let expected = write(sim, &["x"], "right");
    assert!(sim.merge(&key("m")));
    let mut watch = open(sim, request(Some(after)));
    assert_eq!(versions(sim, &mut watch), expected);
}

#[test]
fn a_watch_survives_a_leader_transfer() {
    assert_survives(|sim| assert!(sim.transfer(&key("a"), 2)));
}

#[test]
fn a_watch_survives_a_replica_move() {
    assert_survives(|sim| sim.move_range(&key("a"), &[3, 4, 5]));
}

#[test]
fn a_watch_survives_a_leader_crash() {
    assert_survives(|sim| sim.crash(1, HOUR));
}

#[test]
fn a_watch_leaves_a_leader_that_has_lost_its_followers() {
    assert_survives(|sim| [(1, 2), (2, 1), (1, 3), (3, 1)].into_iter().for_each(|(from, to)| sim.cut(from, to)));
}

#[test]
fn a_watch_reaches_a_leader_through_a_relay() {
    assert_survives(|sim| [(1, GATEWAY), (GATEWAY, 1)].into_iter().for_each(|(from, to)| sim.cut(from, to)));
}

#[test]
fn a_long_transaction_is_pushed_and_still_commits() {
    let sim = &mut Scenario::new();
    let mut watch = open(sim, request(None));
    let txn = sim.intent("b", "long");
    let short = write(sim, &["c"], "short");
    assert_eq!(versions(sim, &mut watch), short);
    assert!(sim.count("flotilla_watch_pushes_total") > 0);
    let at = sim.ok(txn.commit(sim.deadline())).at;
    assert_eq!(versions(sim, &mut watch), [(at, key("b"), Some(bytes("long")))]);
}

#[test]
fn the_intent_of_a_dead_coordinator_is_removed() {
    let sim = &mut Scenario::new();
    let _txn = sim.intent("b", "never committed");
    sim.lose_gateway();
    let mut watch = open(sim, request(None));
    sim.run_for(6 * SECOND);
    let (pushes, written) = (sim.count("flotilla_watch_pushes_total"), write(sim, &["c"], "1"));
    assert_eq!(versions(sim, &mut watch), written);
    assert_eq!(sim.count("flotilla_watch_pushes_total"), pushes, "the intent still holds back the watch");
}

#[test]
fn a_stalled_watcher_blocks_nothing_uses_bounded_memory_and_catches_up() {
    let config = WatchConfig { memory_max: 64 << 10, ..WatchConfig::default() };
    let sim = &mut Scenario::with_watch_config(config);
    let (mut stalled, mut active) = (open(sim, request(None)), open(sim, request(None)));
    let (value, mut expected) = ("v".repeat(2000), Vec::new());
    let assert_bounded = |sim: &Scenario| assert!(sim.router().watch_stats().memory_bytes <= config.memory_max);
    for n in 0..60 {
        let written = write(sim, &[&format!("b{}", n % 7), "x"], &value);
        assert_eq!(versions(sim, &mut active), written);
        expected.push(written[0].0);
        assert_bounded(sim);
    }
    let mut received = Vec::new();
    while stalled.cursor() < active.cursor() {
        received.extend(sim.ok(stalled.next()).events.into_iter().map(|event| event.change.timestamp));
        assert_bounded(sim);
    }
    assert_eq!(received, expected.into_iter().flat_map(|at| [at, at]).collect::<Vec<_>>());
}

#[test]
fn a_transaction_far_above_the_memory_for_watches_is_read_about_once() {
    let config = WatchConfig { memory_max: 64 << 10, batch_bytes: 2 << 10, ..WatchConfig::default() };
    let sim = &mut Scenario::with_watch_config(config);
    let mut watch = open(sim, request(None));
    let names: Vec<_> = ["b", "x"].iter().flat_map(|table| (0..750).map(move |n| format!("{table}{n:03}"))).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let expected = [write(sim, &["y"], "before"), write(sim, &names, "large"), write(sim, &["a"], "after")].concat();
    sim.run_for(SECOND);
    let reads = sim.engine_reads();
    assert_eq!(versions(sim, &mut watch), expected);
    // Reading the whole span in each of about 50 passes would take several times as many steps.
    let reads = sim.engine_reads() - reads;
    assert!(reads < 15_000, "{reads} reads");
}

/// Lets a watch catch up on `count` keys in transactions of ten, and returns its engine reads as a multiple of those of
/// one scan of the span. Consecutive keys are `step` apart, which must be coprime to `count`.
fn scans_of_a_backlog(count: usize, step: usize, value: &str, is_disk_full: bool) -> f64 {
    with_stack(|| {
        IS_SPILL_DISK_FULL.set(is_disk_full);
        let config = WatchConfig { memory_max: 64 << 10, batch_bytes: 2 << 10, ..WatchConfig::default() };
        let sim = &mut Scenario::with_watch_config(config);
        let mut watch = open(sim, request(None));
        let mut expected = Vec::new();
        for first in (0..count).step_by(10) {
            let mut names: Vec<_> = (first..first + 10).map(|n| format!("x{:04}", n * step % count)).collect();
            names.sort();
            expected.extend(write(sim, &names.iter().map(String::as_str).collect::<Vec<_>>(), value));
        }
        // The SQL engine has the node's temporary file.
        sim.start_sql(GATEWAY).unwrap();
        sim.run_for(SECOND);
        let (before, after, span) = (sim.engine_reads(), watch.cursor().resolved(), request(None).span);
        assert_eq!(versions(sim, &mut watch), expected);
        let (caught_up, router, mut scan) = (sim.engine_reads(), sim.router(), ChangeScan::new(span.clone()));
        while *scan.position() < span.end {
            sim.ok(scan.next_page(&router, after, watch.cursor().resolved()));
        }
        (caught_up - before) as f64 / (sim.engine_reads() - caught_up) as f64
    })
}

#[test]
fn a_long_backlog_is_scanned_once_in_any_key_order() {
    // Each of more than 30 passes would otherwise step over all keys.
    let [appended, random] = [1, 617].map(|step| scans_of_a_backlog(1500, step, "v", false));
    assert!(appended < 1.3 && random < 1.3, "{appended} and {random} scans");
}

#[test]
fn a_sorted_backlog_may_have_changes_that_exceed_the_memory_of_a_pass() {
    scans_of_a_backlog(50, 617, &"v".repeat(10_000), false);
}

#[test]
fn a_watch_that_cannot_spill_catches_up_in_passes() {
    let scans = scans_of_a_backlog(1500, 617, "v", true);
    assert!(scans > 5.0, "only {scans} scans, so the backlog was sorted without a disk");
}

#[test]
fn only_a_cursor_below_the_gc_threshold_fails() {
    let sim = &mut Scenario::with_short_gc_ttl();
    let mut buffered = open(sim, request(None));
    let (old, written) = (buffered.cursor().clone(), ["1", "2"].map(|value| write(sim, &["b"], value)).concat());
    // Overwrites are only sampled, but a tombstone always counts as garbage.
    sim.delete(GATEWAY, &key("0"), SECOND).unwrap().result.unwrap();
    sim.wait_for_gc(&key("b"), old.timestamp);
    assert_eq!(versions(sim, &mut buffered), written);
    sim.gateway = OTHER_GATEWAY;
    let (mut too_old, mut recent) =
        (open(sim, request(Some(old))), open(sim, request(Some(buffered.cursor().clone()))));
    assert_matches!(sim.run(too_old.next()), Err(KvError::BelowGcThreshold { .. }));
    let written = write(sim, &["b"], "3");
    assert_eq!(versions(sim, &mut recent), written);
}

#[test]
fn the_cursor_of_an_idle_span_advances() {
    let sim = &mut Scenario::new();
    let mut watch = open(sim, request(None));
    let target = watch.cursor().timestamp.plus(10 * SECOND);
    while watch.cursor().resolved() < target {
        assert_eq!(sim.within(2 * SECOND, watch.next()).unwrap().unwrap().events, []);
    }
}

#[test]
fn idle_ranges_stay_asleep_while_another_range_of_the_span_is_written() {
    let sim = &mut Scenario::new();
    assert!(sim.split(&key("p")) && sim.split(&key("t")));
    let idle_replicas = |sim: &Scenario| {
        let replicas = ["m", "p", "t"].into_iter().flat_map(|start| sim.replicas(&key(start)));
        replicas.map(|replica| (replica.asleep, replica.last)).collect::<Vec<_>>()
    };
    sim.eventually(|sim| idle_replicas(sim).iter().all(|(asleep, _)| *asleep));
    let (before, mut watch) = (idle_replicas(sim), open(sim, request(None)));
    for _ in 0..20 {
        let written = write(sim, &["b"], "");
        assert_eq!(versions(sim, &mut watch), written);
        assert_eq!(idle_replicas(sim), before);
        sim.run_for(SECOND / 2);
    }
}

#[test]
fn watchers_share_a_subscription_that_is_freed_after_the_last_one() {
    let sim = &mut Scenario::new();
    let watches = [open(sim, request(None)), open(sim, request(None))];
    sim.write(&["b", "x"], "unread");
    sim.run_for(10 * SECOND);
    assert_matches!(sim.router().watch_stats(), WatchStats { watchers: 2, subscriptions: 1, memory_bytes: 1.. });
    drop(watches);
    sim.eventually(|sim| sim.router().watch_stats() == WatchStats::default());

    let txn = sim.intent("b", "");
    sim.run_for(6 * SECOND);
    assert_eq!(sim.count("flotilla_watch_pushes_total"), 0, "the store still resolves the span");
    drop(txn);
    let (mut watch, written) = (open(sim, request(None)), write(sim, &["b"], "watched again"));
    assert_eq!(versions(sim, &mut watch), written);
}

#[test]
fn a_future_cursor_and_too_many_watches_are_rejected() {
    let sim = &mut Scenario::with_watch_config(WatchConfig { watchers_max: 1, ..WatchConfig::default() });
    let watch = open(sim, request(None));
    let future = WatchCursor::after(watch.cursor().timestamp.plus(HOUR));
    let mut try_open = |after| sim.run(sim.router().watch(request(after), sim.deadline())).map(drop);
    assert_matches!(try_open(None), Err(KvError::Overloaded { .. }));
    drop(watch);
    assert_matches!(try_open(Some(future)), Err(KvError::FutureTimestamp { .. }));
    assert_eq!(try_open(None), Ok(()));
}
