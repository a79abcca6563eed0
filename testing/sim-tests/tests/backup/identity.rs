//! A collection holds the backups of one cluster.

use flotilla_backup::RestoreTarget;
use flotilla_kv::TxnConfig;
use flotilla_system::records;
use flotilla_types::{ConditionalOp, ConditionalTxn};

use super::harness::{BackupCluster, Content, DATA, GATEWAY, SECOND, assert_contains, copy_to};
use super::schedules::{self, NAME, next_backup};
use super::storage::{Fault, Files, Operation, URL};

/// Returns the files of a full backup by another cluster, which is newer than those of a cluster that has just started.
fn foreign_files() -> Files {
    let other = &mut BackupCluster::new(2);
    other.fill(5, 1);
    other.advance(60 * SECOND);
    other.full_backup();
    other.storage.files()
}

#[test]
fn restored_cluster_cannot_back_up_to_the_url_of_the_original() {
    let (mut first, expected) = BackupCluster::with_backup(10);
    let second = &mut first.another();
    assert_contains(second.restore(RestoreTarget::Cluster, None).description, "of cluster 0000");
    second.fill(10, 1);
    // The manifests identify the owner too.
    for lost in ["nothing", "COLLECTION"] {
        first.storage.set_files(first.storage.files().into_iter().filter(|(path, _)| path != lost).collect());
        let files = first.storage.files();
        for incremental in [false, true] {
            assert_contains(second.start_backup(incremental).unwrap_err(), "back up to another URL");
        }
        assert_contains(schedules::set(second, NAME, [10; 3]).unwrap_err(), "belongs to cluster");
        assert_eq!(first.storage.files(), files);
    }
    assert!(!first.incremental_backup().is_full() && first.storage.files().contains_key("COLLECTION"));
    assert_eq!(first.restored(None), expected);
}

#[test]
fn one_of_two_clusters_that_race_for_an_empty_url_gets_it() {
    let slow = &mut BackupCluster::new(1);
    let (fast, mut first) = (&mut slow.another(), 0..1);
    slow.storage.inject(move |operation, path| {
        (operation == Operation::Put && path == "COLLECTION" && first.next().is_some()).then_some(Fault::Block)
    });
    let (backups, id, deadline) = (slow.node(GATEWAY).backups, slow.id(), slow.deadline());
    let mut request = Box::pin(backups.create(id, URL, false, deadline));
    assert!(slow.within(SECOND, &mut request).is_none() && slow.storage.blocked() == 1);
    fast.fill(5, 0);
    fast.full_backup();
    slow.storage.heal();
    assert_contains(slow.run(request).unwrap_err(), "belongs to cluster");
    assert_eq!(fast.restored(None), fast.content(DATA));
}

#[test]
fn backup_does_not_commit_if_another_cluster_has_taken_the_url() {
    lose_url_at(Operation::Put, ".data", "is missing");
    lose_url_at(Operation::Get, "COLLECTION", "that the job began with");
}

/// Replaces the backups during a request of a job that has begun to write data.
fn lose_url_at(blocked: Operation, suffix: &'static str, error: &str) {
    let sim = &mut BackupCluster::new(1);
    sim.fill(5, 0);
    let mut has_data = false;
    sim.storage.inject(move |operation, path| {
        has_data |= path.ends_with(".data");
        (has_data && operation == blocked && path.ends_with(suffix)).then_some(Fault::Block)
    });
    let started = sim.start_backup(false);
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    let foreign = foreign_files();
    sim.storage.set_files(foreign.clone());
    sim.storage.heal();
    assert_contains(sim.failure(started), error);
    let mut files = sim.storage.files();
    files.retain(|path, _| foreign.contains_key(path) || !path.starts_with("data/"));
    assert_eq!(files, foreign);
}

#[test]
fn copy_of_a_cluster_cannot_continue_the_backups_of_the_original() {
    let (original, _) = BackupCluster::with_backup(5);
    // The same seed gives the same cluster id.
    let copy = &mut BackupCluster::build(1, TxnConfig::default(), original.storage.clone());
    copy.advance(60 * SECOND);
    for incremental in [false, true] {
        assert_contains(copy.start_backup(incremental).unwrap_err(), "which this cluster did not take");
    }
}

#[test]
fn backup_is_rejected_if_the_clock_is_behind_the_newest_one() {
    let earlier = &mut BackupCluster::new(1);
    earlier.advance(60 * SECOND);
    let record = records::key(&format!("backup/collections/{}", earlier.full_backup().collection), &[]);
    let value = earlier.ok(earlier.router().get(record.clone(), earlier.deadline())).row.unwrap().value;

    // The same id and the same record make this the same cluster, with its clock set back.
    let sim = &mut BackupCluster::build(1, TxnConfig::default(), earlier.storage.clone());
    let txn = ConditionalTxn { success: vec![ConditionalOp::Write(record, Some(value))], ..ConditionalTxn::default() };
    sim.ok(sim.router().transact(sim.id(), &txn, sim.deadline()));
    let started = sim.start_backup(false);
    assert_contains(sim.failure(started), "is ahead of this node's clock");
    assert_eq!(sim.manifests().len(), 1);
}

#[test]
fn collection_outlives_the_record_of_its_oldest_backups() {
    let (mut sim, expected) = BackupCluster::with_backup(5);
    for _ in 0..18 {
        sim.incremental_backup();
    }
    assert_eq!(sim.restored(None), expected);
}

#[test]
fn collections_that_were_copied_together_are_not_restored() {
    let (mut sim, _) = BackupCluster::with_backup(5);
    let (own, foreign) = (sim.storage.files(), foreign_files());
    // The copy either keeps `COLLECTION` and `LATEST`, or replaces them.
    for (below, above) in [(&foreign, &own), (&own, &foreign)] {
        sim.storage.set_files(below.clone().into_iter().chain(above.clone()).collect());
        for started in [sim.start_verify(None), sim.start_restore(copy_to("new/"), None)] {
            assert_contains(sim.failure(started), "belongs to another collection");
        }
        assert_eq!(sim.content("new/"), Content::new());
    }
}

#[test]
fn schedule_deletes_nothing_of_another_cluster() {
    let sim = &mut BackupCluster::new(1);
    schedules::set(sim, NAME, [10; 3]).unwrap();
    next_backup(sim);
    let (first_job, foreign) = (schedules::schedule(sim).last_job, foreign_files());
    sim.storage.set_files(foreign.clone());
    sim.wait_until(|sim| schedules::schedule(sim).last_job != first_job);
    let job = schedules::schedule(sim).last_job.unwrap();
    assert_contains(sim.failure(Ok(job)), "belongs to cluster");
    assert_eq!(sim.storage.files(), foreign);
}
