//! A restore to any covered time equals a historical scan, whatever transactions and garbage collection were doing.

use flotilla_backup::RestoreTarget;
use flotilla_system::jobs::Control;
use flotilla_system::records;
use flotilla_types::{ConditionalOp, ConditionalTxn};

use super::harness::{
    BackupCluster, Content, DATA, GATEWAY, HOUR, OTHER_GATEWAY, SECOND, SHORT_GC_TTL, assert_contains, copy_to, key,
    span,
};
use super::storage::{Fault, MemoryStorage, Operation};
use crate::coordination::harness::commit_paths;

#[test]
fn every_time_in_two_chains_can_be_restored() {
    let sim = &mut BackupCluster::new(1);
    sim.split_at("data/015").unwrap();
    sim.fill(40, 0);
    let mut times = vec![sim.full_backup().id.timestamp()];
    for (round, incremental) in [(1, true), (3, false), (5, true)] {
        let (first, second) = (sim.fill(30, round), sim.fill(20, round + 1));
        let job = sim.start_backup(incremental).unwrap();
        let backup = sim.finish_backup(job);
        assert_eq!(backup.is_full(), !incremental);
        times.extend([backup.start.timestamp().next(), first, second.prev(), backup.id.timestamp()]);
    }
    sim.fill(40, 7);
    times.iter().for_each(|at| sim.assert_restores(*at));

    for outside in [times[0].prev(), times[times.len() - 1].next()] {
        assert_contains(sim.start_restore(copy_to("a/"), Some(outside)).unwrap_err(), "the nearest time");
    }
}

#[test]
fn incremental_backup_holds_only_the_changes() {
    let (mut sim, _) = BackupCluster::with_backup(50);
    sim.write(&["data/001", "data/002"], "1");
    sim.write(&["data/001"], "2");
    assert_eq!((sim.incremental_backup().versions, sim.incremental_backup().versions), (3, 0));
    assert_eq!(sim.restored(None), sim.content(DATA));
}

#[test]
fn committed_transaction_with_unresolved_intents_is_included() {
    for txn in commit_paths() {
        let sim = &mut BackupCluster::build(1, txn, MemoryStorage::default());
        sim.split_at("data/m").unwrap();
        sim.full_backup();
        sim.gateway = OTHER_GATEWAY;
        sim.write(&["data/a", "data/z"], "committed");
        sim.kill(OTHER_GATEWAY, HOUR);
        sim.gateway = GATEWAY;
        sim.incremental_backup();
        assert_eq!(sim.restored(None).into_values().collect::<Vec<_>>(), ["committed"; 2], "{txn:?}");
    }
}

#[test]
fn transaction_that_is_open_during_backups_is_in_the_next_one() {
    let sim = &mut BackupCluster::new(1);
    sim.split_at("data/m").unwrap();
    for (incremental, value) in [(false, "1"), (true, "2")] {
        let mut txn = sim.intent("data/a", value);
        sim.write_in(&mut txn, "data/z", value);
        let job = sim.start_backup(incremental).unwrap();
        let end = sim.finish_backup(job).id.timestamp();
        sim.ok(txn.commit(sim.deadline()));
        sim.incremental_backup();
        sim.assert_restores(end);
        assert_eq!(sim.restored(None).into_values().collect::<Vec<_>>(), [value; 2]);
    }
}

#[test]
fn versions_of_one_key_span_several_files_and_attempts() {
    let (mut sim, _) = BackupCluster::with_backup(5);
    sim.fill(5, 1);
    let times: Vec<_> = (0..60).map(|version| sim.write(&["data/002"], &format!("{version:060}"))).collect();
    sim.storage.inject_after(Operation::Put, 4, Fault::LoseRequest);
    let job = sim.start_backup(true).unwrap();
    sim.wait_until(|sim| sim.job(job).progress.status.contains("retrying"));
    sim.storage.heal();
    assert!(sim.finish_backup(job).files > 8);
    [0, 17, 38, 59].into_iter().for_each(|version| sim.assert_restores(times[version]));
}

#[test]
fn paused_backup_keeps_its_versions_from_garbage_collection() {
    let sim = &mut BackupCluster::new(SHORT_GC_TTL);
    sim.fill(50, 0);
    let expected = sim.content(DATA);
    sim.storage.inject_after(Operation::Put, 0, Fault::Block);
    let job = sim.start_backup(false).unwrap();
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    sim.control(job, Control::Pause).unwrap();
    let overwritten = sim.fill(50, 1);
    sim.advance(25 * SECOND);
    sim.storage.heal();
    sim.control(job, Control::Resume).unwrap();
    sim.succeed(job);

    sim.fill(50, 2);
    sim.wait_for_gc(&key(DATA), overwritten);
    assert_eq!(sim.restored(None), expected);
}

#[test]
fn full_backup_is_needed_once_changes_have_been_garbage_collected() {
    let sim = &mut BackupCluster::new(SHORT_GC_TTL);
    sim.fill(10, 0);
    sim.full_backup();
    let in_gap = sim.fill(10, 1);
    sim.fill(10, 2);
    sim.wait_for_gc(&key(DATA), in_gap);
    let started = sim.start_backup(true);
    assert_contains(sim.failure(started), "gc.ttl");

    sim.full_backup();
    assert_contains(sim.start_restore(copy_to("a/"), Some(in_gap)).unwrap_err(), "the nearest time");
    assert_eq!(sim.restored(None), sim.content(DATA));
    assert_eq!(sim.protections(), [""; 0]);
}

#[test]
fn incremental_backup_needs_a_full_backup() {
    let sim = &mut BackupCluster::new(1);
    assert_contains(sim.start_backup(true).unwrap_err(), "a full backup is needed");
    assert!(sim.storage.files().is_empty(), "{:?}", sim.storage.files());
}

#[test]
fn time_during_a_restore_has_none_of_its_keys() {
    for is_cancelled in [false, true] {
        let (mut sim, content) = BackupCluster::with_backup(400);
        let job = sim.restore_half("new/");
        let during = sim.write(&["other"], "value");
        if is_cancelled {
            sim.control(job, Control::Cancel).unwrap();
        }
        sim.storage.heal();
        sim.finish(job);
        sim.write(&["new/client"], "value");
        sim.incremental_backup();

        let target = &mut sim.another();
        let status = target.restore(RestoreTarget::Cluster, Some(during)).progress.status;
        assert_contains(status, "was still being restored");
        assert_eq!((target.content("new/"), target.content(DATA)), (Content::new(), content));
        target.restore(RestoreTarget::Span(span("new/")), None);
        assert_eq!(target.content("new/"), sim.content("new/"));
    }
}

#[test]
fn record_of_a_lost_restore_job_hides_no_keys() {
    let (mut sim, content) = BackupCluster::with_backup(400);
    let job = sim.restore_half("new/");
    let record = records::key("backup/loading/", &[job.0]);
    let value = sim.ok(sim.router().get(record.clone(), sim.deadline())).row.unwrap().value;
    sim.storage.heal();
    sim.succeed(job);
    let txn = ConditionalTxn { success: vec![ConditionalOp::Write(record, Some(value))], ..ConditionalTxn::default() };
    sim.ok(sim.router().transact(sim.id(), &txn, sim.deadline()));
    sim.incremental_backup();

    let target = &mut sim.another();
    target.restore(RestoreTarget::Span(span("new/")), None);
    assert_eq!(target.content("new/"), content);
}
