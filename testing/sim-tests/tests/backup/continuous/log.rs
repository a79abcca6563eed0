//! The log of a continuous backup, and its slot.

use std::future::ready;

use flotilla_backup::RestoreTarget;
use flotilla_kv::{TxnConfig, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_system::jobs::{Control, JobState};
use flotilla_system::records;
use flotilla_system::slots::{self, Reader};
use flotilla_types::{Isolation, SafetyRule, Timestamp, Wait};
use futures::FutureExt;

use super::check_with_and_without;
use super::harness::{cluster, primary};
use crate::backup::encryption::{KEY, any_file_contains, use_key};
use crate::backup::etcd::MAIN;
use crate::backup::harness::{
    BackupCluster, DATA, GATEWAY, HOUR, OTHER_GATEWAY, SECOND, SHORT_GC_TTL, assert_contains, bytes, copy_to, key, span,
};
use crate::backup::schedules::{delete, next_backup, schedule};
use crate::backup::storage::{Fault, MemoryStorage, Operation, is_data};

#[test]
fn every_listed_time_is_restorable_after_merges() {
    check_with_and_without(SafetyRule::LogKeepsHistory, "C7", |rule| {
        let sim = &mut primary(rule);
        use_key(sim, KEY);
        sim.fill(20, 0);
        sim.start_log();
        let mut times = Vec::new();
        for round in 1..=30 {
            times.push(sim.fill(5 + round % 9, round));
            sim.advance(SECOND / 3);
        }
        let first = sim.paths("segments/")[0].clone();
        sim.advance(90 * SECOND);
        assert!(!sim.paths("segments/").contains(&first), "merged segments are deleted");
        assert!(sim.paths("segments/").iter().any(|path| path.ends_with("_3")));
        let [extent] = &sim.extents()[..] else { panic!("{:?}", sim.extents()) };
        for at in times.into_iter().step_by(4).flat_map(|at| [at.prev(), at]).chain([extent.start, extent.end]) {
            assert!(sim.content_at(DATA, Some(at)).unwrap() == sim.restored(Some(at)), "C7: wrong rows at {at}");
        }
        assert_eq!(sim.restored(None), sim.content(DATA));
        assert_contains(sim.verify(None).progress.status, "so is the continuous backup");
        assert!(!any_file_contains(&sim.storage.files(), "value"));
    });
}

#[test]
fn steady_state_scans_nothing_wakes_no_range_and_has_a_file_per_node() {
    check_with_and_without(SafetyRule::LogIsPassive, "C8", run_in_steady_state);
}

fn run_in_steady_state(rule: Option<SafetyRule>) {
    let sim = &mut primary(rule);
    sim.fill(600, 0);
    let names: Vec<_> = (0..12).map(|number| format!("{DATA}{:03}", number * 50)).collect();
    for (name, store) in names.iter().zip((1..=3).cycle()) {
        sim.split_at(name).unwrap();
        sim.lead(name, store);
    }
    sim.start_log();
    let (idle, busy) = names.split_at(3);
    sim.advance(30 * SECOND);
    let before = sim.paths("changes/0/");
    // This lasts longer than an assignment of ranges to nodes, and moves the protection several times.
    for _ in 0..70 {
        sim.write(busy, "v");
        sim.advance(SECOND);
        assert!(idle.iter().all(|name| sim.replicas(&key(name)).iter().all(|replica| replica.asleep)), "C8");
    }
    let mut by_segment = std::collections::BTreeMap::<_, Vec<_>>::new();
    for path in sim.paths("changes/0/").into_iter().filter(|path| Some(path) > before.last()) {
        by_segment.entry(path.rsplit_once('_').unwrap().0.to_owned()).or_default().push(is_data(&path));
    }
    assert!(by_segment.len() > 30);
    for files in by_segment.values() {
        // An export would write a second probe, and a file for each range.
        let data = files.iter().filter(|is_data| **is_data).count();
        assert!(data <= 3 && files.len() - data <= 1, "C8: {by_segment:?}");
    }
    sim.await_log();
    assert_eq!(sim.restored(None), sim.content(DATA));
}

#[test]
fn transaction_whose_refresh_takes_ten_seconds_commits() {
    check_with_and_without(SafetyRule::LogIsPassive, "C3", |rule| {
        let sim = &mut primary(rule);
        sim.fill(5, 0);
        sim.split_at("other").unwrap();
        sim.start_log();
        let mut txn = sim.router().begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).unwrap();
        sim.ok(txn.get(key("other"), Wait::Block, sim.deadline()));
        sim.advance(5 * SECOND);
        let written = sim.time();
        sim.write_in(&mut txn, "data/slow", "value");
        // The coordinator sees each response only after ten seconds.
        let mut commit = Box::pin(txn.commit(HOUR));
        let committed = (0..8).find_map(|_| {
            let result = commit.as_mut().now_or_never();
            sim.advance(10 * SECOND);
            result
        });
        assert!(matches!(committed, Some(Ok(_))), "C3: the transaction has not committed: {committed:?}");
        assert!(sim.await_log() > written);
        assert_eq!(sim.restored(None)[&bytes("slow")], "value");
    });
}

#[test]
fn only_a_live_serializable_transaction_holds_back_the_log() {
    let sim = &mut primary(None);
    sim.start_log();
    let begin = |sim: &mut BackupCluster, store, isolation, name| {
        let options = TxnOptions { unbuffered: true, isolation, ..TxnOptions::default() };
        let mut txn = Cluster::router(sim, store).unwrap().begin(options).unwrap();
        sim.ok(txn.get(key("read"), Wait::Block, sim.deadline()));
        sim.write_in(&mut txn, name, "value");
        txn
    };
    let weak = begin(sim, GATEWAY, Isolation::ReadCommitted, "data/weak");
    let _abandoned = begin(sim, OTHER_GATEWAY, Isolation::Serializable, "data/abandoned");
    sim.kill(OTHER_GATEWAY, SECOND);
    sim.await_log();

    let (live, began) = (begin(sim, GATEWAY, Isolation::Serializable, "data/live"), sim.time());
    // A push would now make the transaction fail.
    sim.write(&["read"], "changed");
    sim.advance(40 * SECOND);
    assert!(schedule(sim).log_end <= Some(began));
    assert_contains(sim.log_job().progress.status, "1 range cannot be resolved");
    sim.ok(live.commit(sim.deadline()));
    sim.ok(weak.commit(sim.deadline()));
    sim.await_log();
    assert_eq!(sim.restored(None).into_keys().collect::<Vec<_>>(), ["live", "weak"]);
}

/// The outage lasts several times as long as the GC TTL, and its writes exceed the memory for watches.
fn catch_up_after_an_outage(rule: Option<SafetyRule>) {
    let sim = &mut cluster(rule, SHORT_GC_TTL, TxnConfig::default(), MemoryStorage::default());
    sim.fill(10, 0);
    sim.start_log();
    sim.advance(10 * SECOND);
    let outage = sim.time();
    sim.storage.inject(|_, _| Some(Fault::LoseRequest));
    let mut snapshots = Vec::new();
    for round in 1..=25 {
        let at = sim.fill(10 + round, round);
        snapshots.push((at, sim.content(DATA)));
        sim.write(&["large"], &"x".repeat(60_000));
        sim.advance(2 * SECOND);
        let memory = (1..=3).map(|store| Cluster::router(sim, store).unwrap().watch_stats().memory_bytes).max();
        assert!(memory <= Some(1 << 20), "{memory:?}");
        let confirmed = schedule(sim).log_end;
        let protected = sim.ok(sim.router().protections(sim.deadline())).list.iter().map(|it| it.timestamp).min();
        assert!(
            protected.is_some() && protected <= confirmed && confirmed < Some(outage),
            "C1: {protected:?}, {confirmed:?}"
        );
    }
    assert_contains(sim.log_job().progress.status, "timed out");
    assert!(schedule(sim).lag(sim.time().wall) > Some(50 * SECOND));
    sim.storage.heal();
    sim.await_log();
    assert_eq!(sim.extents().len(), 1);
    for (at, content) in snapshots.into_iter().step_by(6) {
        assert!(sim.restored(Some(at)) == content, "C3: wrong rows at {at}");
    }
    sim.wait_for_gc(&key("data/001"), outage);
}

#[test]
fn log_catches_up_after_an_outage_of_the_storage() {
    check_with_and_without(SafetyRule::LogFillsGaps, "C3", catch_up_after_an_outage);
}

#[test]
fn protection_stays_at_the_confirmed_timestamp() {
    check_with_and_without(SafetyRule::SlotProtectsConfirmed, "C1", |rule| {
        let sim = &mut primary(rule);
        sim.start_log();
        let mut moves = std::collections::BTreeSet::new();
        for _ in 0..40 {
            sim.advance(SECOND);
            let protections = sim.ok(sim.router().protections(sim.deadline())).list;
            let confirmed = schedule(sim).log_end.unwrap();
            assert!(protections.iter().all(|it| it.timestamp <= confirmed), "C1: {protections:?} is above {confirmed}");
            moves.extend(protections.iter().map(|it| it.timestamp));
        }
        assert!(moves.len() > 2 && sim.protections().len() <= 2);
        assert!(delete(sim));
        sim.wait_until(|sim| sim.protections().is_empty());
    });
}

impl BackupCluster {
    fn acquire_slot(&mut self, name: &'static str, confirmed: Timestamp) -> Reader {
        let acquire = |txn| async move {
            slots::create_in(&txn, name, confirmed, None).await?;
            Reader::acquire_in(&txn, name).await
        };
        self.ok(records::transact(&self.router(), self.deadline(), acquire))
    }
}

#[test]
fn slot_has_one_reader_and_never_moves_back() {
    check_with_and_without(SafetyRule::SlotEpoch, "C2", |rule| {
        let sim = &mut primary(rule);
        let (router, start) = (sim.router(), sim.time());
        let (mut old, mut new) = (sim.acquire_slot("s", start), sim.acquire_slot("s", start));
        let deadline = sim.deadline();
        assert!(sim.run(old.confirm(&router, start.next(), deadline)).is_err(), "C2: a former reader has confirmed");
        sim.ok(new.confirm(&router, start.next(), deadline));
        sim.ok(new.confirm(&router, start, deadline));
        assert_eq!(sim.ok(new.read(&router, deadline)).confirmed, start.next());
    });
}

#[test]
fn low_disk_loses_only_the_slots_that_hold_back_garbage() {
    let sim = &mut primary(None);
    let (router, now, events) = (sim.router(), sim.time(), sim.node(GATEWAY).events);
    let (recent, old) = (sim.acquire_slot("recent", now), sim.acquire_slot("old", now.minus(5 * HOUR)));
    for is_disk_low in [false, true] {
        sim.ok(slots::enforce_limits(&router, &events, ready(is_disk_low), sim.deadline()));
        let deadline = sim.deadline();
        sim.ok(recent.read(&router, deadline));
        assert_eq!(sim.run(old.read(&router, deadline)).is_err(), is_disk_low);
    }
}

#[test]
fn log_that_lags_too_much_fails_releases_its_protection_and_starts_again() {
    let sim = &mut primary(None);
    sim.set("slots.max_lag", "30s");
    sim.fill(10, 0);
    sim.start_log();
    let (job, before) = (sim.log_job().id, sim.content(DATA));
    sim.storage.inject(|_, _| Some(Fault::Deny));
    let during = sim.fill(10, 1);
    assert_contains(sim.failure(Ok(job)), "it lagged by more than slots.max_lag, 30s");
    sim.wait_until(|sim| sim.protections().is_empty());

    // The new log begins before its full backup has ended.
    sim.storage
        .inject(|operation, path| (operation == Operation::Put && path.starts_with("data/")).then_some(Fault::Block));
    sim.await_log();
    sim.await_log();
    let started = sim.start_restore(copy_to("new/"), None);
    assert_contains(sim.failure(started), "has a gap from");
    sim.storage.heal();
    next_backup(sim);
    sim.fill(10, 2);
    sim.await_log();
    let [first, _] = &sim.extents()[..] else { panic!("{:?}", sim.extents()) };
    assert_eq!((sim.restored(Some(first.end)), sim.restored(None)), (before, sim.content(DATA)));
    let started = sim.start_restore(copy_to("new/"), Some(during.plus(5 * SECOND)));
    assert_contains(sim.failure(started), "no backup in memory://backups covers");
}

#[test]
fn no_segment_spans_a_recovery_even_before_it_is_recorded() {
    let sim = &mut primary(None);
    sim.fill(10, 0);
    sim.start_log();
    sim.stop_replicating(&[span(DATA)]);
    let job = sim.log_job().id;
    sim.fill(10, 1);
    sim.await_log();
    let record = sim.lose_quorum();
    assert_contains(sim.failure(Ok(job)), "the cluster was recovered from a lost quorum");
    record(sim);
    next_backup(sim);
    sim.await_log();
    assert_eq!((sim.extents().len(), sim.restored(None)), (2, sim.content(DATA)));
}

#[test]
fn log_continues_while_a_restore_has_ranges_offline() {
    let sim = &mut primary(None);
    sim.fill(200, 0);
    sim.etcd_fill();
    sim.start_log();
    let keyspace = RestoreTarget::EtcdKeyspace { name: MAIN.to_owned(), new_name: Some("copy".to_owned()) };
    for (target, files) in [(copy_to("new/"), 20), (keyspace, 0)] {
        let job = sim.start_restore(target, None).unwrap();
        sim.wait_until_finely(|sim| sim.job(job).checkpoint.is_some_and(|it| it["stage"].get("Loading").is_some()));
        sim.advance(files * SECOND / 200);
        sim.control(job, Control::Pause).unwrap();
        let at = sim.fill(10, 1);
        sim.await_log();
        sim.assert_restores(at);
        assert_eq!(sim.job(job).state, JobState::Paused);
        sim.control(job, Control::Resume).unwrap();
        sim.succeed(job);
    }
    sim.await_log();
    let other = &mut sim.another();
    other.restore(RestoreTarget::Cluster, None);
    assert_eq!((other.content("new/"), other.etcd_keys("copy")), (sim.content("new/"), sim.etcd_keys(MAIN)));
}

#[test]
fn retention_keeps_every_time_of_its_period_and_deletes_the_rest() {
    let sim = &mut primary(None);
    sim.set("backup.segment_interval", "1s");
    sim.schedule_log(20 * SECOND, 30 * SECOND).unwrap();
    let first = next_backup(sim);
    for round in 0..6 {
        sim.fill(10, round);
        let last = next_backup(sim);
        assert!(last.is_full() && last.start == last.id, "{last:?}");
    }
    let (manifests, cutoff) = (sim.manifests(), schedule(sim).last_backup.unwrap().timestamp().minus(30 * SECOND));
    assert_eq!(manifests.len(), 3);
    assert_eq!(sim.extents().iter().map(|it| it.start).collect::<Vec<_>>(), [manifests[0].id.timestamp()]);
    sim.assert_restores(cutoff);
    let ends_early = |path: &String| path.split('_').nth(1).is_some_and(|end| *end <= *manifests[0].id.to_string());
    assert!(first.id < manifests[0].id && !sim.paths("").iter().any(ends_early), "{:?}", sim.paths(""));
}

#[test]
fn lost_file_is_reported_and_followed_by_a_full_backup() {
    for (directory, verified) in [("segments/", "has a gap from"), ("changes/0/", "is missing")] {
        let sim = &mut primary(None);
        sim.start_log();
        let (job, first_backup, known) = (sim.log_job().id, schedule(sim).last_backup, sim.paths(""));
        let (mut round, mut lost) = (0, None);
        // A merge would make the file unnecessary.
        sim.storage.inject(|_, path| path.starts_with("changes/1/").then_some(Fault::LoseRequest));
        while lost.is_none() {
            round += 1;
            sim.fill(10, round);
            sim.await_log();
            let is_new = |path: &String| !known.contains(path) && (is_data(path) || directory == "segments/");
            lost = sim.paths(directory).into_iter().rfind(is_new);
        }
        sim.await_log();
        sim.set_adopting(false);
        sim.wait_until(|sim| sim.job(job).lease.is_none());
        let mut files = sim.storage.files();
        files.remove(&lost.unwrap());
        sim.storage.set_files(files);
        sim.storage.inject(|_, path| path.starts_with("changes/1/").then_some(Fault::LoseRequest));
        sim.set_adopting(true);
        let verification = sim.start_verify(None);
        assert_contains(sim.failure(verification), verified);
        sim.storage.heal();
        sim.wait_until(|sim| schedule(sim).last_backup > first_backup);
        sim.fill(10, 100);
        let end = sim.await_log();
        assert_eq!(sim.restored(None), sim.content(DATA));
        assert_eq!(sim.log_job().id, job);
        let merged = sim.paths("changes/1/").pop();
        sim.wait_until(|sim| sim.fill(1, 101) > end && sim.paths("changes/1/").pop() > merged);
    }
}

#[test]
fn merge_that_the_storage_denies_is_repeated_and_starts_no_backup() {
    let sim = &mut primary(None);
    sim.start_log();
    let (backup, merged) = (schedule(sim).last_backup, sim.paths("changes/1/").pop());
    sim.storage.inject(|operation, path| {
        (operation == Operation::Put && path.starts_with("changes/1/")).then_some(Fault::Deny)
    });
    sim.wait_until(|sim| sim.fill(1, 0) > Timestamp::ZERO && sim.log_job().progress.status.contains("retrying"));
    sim.storage.heal();
    sim.wait_until(|sim| sim.paths("changes/1/").pop() > merged);
    assert_eq!(schedule(sim).last_backup, backup);
}

#[test]
fn removed_schedule_ends_its_paused_job() {
    let sim = &mut primary(None);
    sim.start_log();
    let job = sim.log_job().id;
    sim.control(job, Control::Pause).unwrap();
    delete(sim);
    sim.succeed(job);
}

#[test]
fn job_that_restarts_with_replaced_backups_fails_and_is_started_again() {
    let sim = &mut primary(None);
    sim.start_log();
    let job = sim.log_job().id;
    sim.control(job, Control::Pause).unwrap();
    sim.wait_until(|sim| sim.job(job).lease.is_none());
    sim.storage.set_files(Default::default());
    sim.full_backup();
    sim.control(job, Control::Resume).unwrap();
    assert_contains(format!("{:?}", sim.finish(job)), "were replaced");
    sim.wait_until(|sim| sim.log_job().id != job);
    sim.await_log();
}

#[test]
fn log_continues_after_its_directory_was_not_mounted() {
    let sim = &mut primary(None);
    sim.start_log();
    let (job, backup) = (sim.log_job().id, schedule(sim).last_backup);
    // The outages begin at different points of a segment.
    for round in 0..12 {
        sim.fill(10, 2 * round);
        sim.advance(SECOND * 3 + SECOND * round as u32 / 11);
        let files = sim.storage.files();
        sim.storage.set_files(Default::default());
        sim.fill(5, 2 * round + 1);
        sim.advance(5 * SECOND);
        sim.storage.set_files(files);
        sim.await_log();
    }
    assert_eq!((sim.log_job().id, schedule(sim).last_backup), (job, backup));
    sim.verify(None);
    assert_eq!(sim.restored(None), sim.content(DATA));
}

#[test]
fn retention_keeps_the_files_of_a_log_that_lags_by_more_than_its_period() {
    let sim = &mut primary(None);
    sim.start_log();
    let is_commit = |operation, path: &str| operation == Operation::Put && path.starts_with("segments/");
    sim.storage.inject(move |operation, path| is_commit(operation, path).then_some(Fault::LoseRequest));
    let stalled = sim.paths("changes/0/");
    sim.fill(5, 0);
    sim.advance(6 * SECOND);
    let waiting: Vec<_> = sim.paths("changes/0/").into_iter().filter(|path| Some(path) > stalled.last()).collect();
    sim.advance(15 * SECOND);
    sim.schedule_log(10 * SECOND, 10 * SECOND).unwrap();
    sim.wait_until(|sim| sim.paths("segments/").is_empty());
    sim.advance(SECOND);
    let files = sim.storage.files();
    assert!(!waiting.is_empty() && waiting.iter().all(|path| files.contains_key(path)));
}
