//! All nodes must see the same files.

use flotilla_system::SystemError;
use flotilla_system::jobs::{Control, JobId};

use super::harness::{BackupCluster, Content, DATA, GATEWAY, assert_contains, copy_to};
use super::schedules::{self, NAME, next_backup};
use super::storage::{Fault, Files, Operation, URL};

const NOT_SHARED: &str = "is not shared by all nodes";

/// Pauses `job` while it waits for the storage, and resumes it after `change`.
fn restart_after(sim: &mut BackupCluster, job: JobId, change: impl FnOnce(&BackupCluster)) {
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    sim.control(job, Control::Pause).unwrap();
    sim.wait_until(|sim| sim.job(job).lease.is_none());
    change(sim);
    sim.storage.heal();
    sim.control(job, Control::Resume).unwrap();
}

#[test]
fn every_request_is_rejected_if_one_node_has_another_directory() {
    let sim = &mut BackupCluster::new(1);
    sim.fill(5, 0);
    sim.storage.set_local_files(2, Some(Files::new()));
    assert_contains(sim.start_backup(false).unwrap_err(), "sees other files there than node 2");
    assert_contains(schedules::set(sim, NAME, [10; 3]).unwrap_err(), NOT_SHARED);
    assert_eq!(sim.storage.files(), Files::new());

    sim.storage.set_local_files(2, None);
    sim.full_backup();
    // The node that receives the request may be the one that lacks the backups.
    for store in [2, GATEWAY] {
        sim.storage.set_local_files(store, Some(Files::new()));
        let listed = sim.request(async |node, deadline| node.backups.list(URL, deadline).await);
        assert_contains(listed.unwrap_err(), NOT_SHARED);
        for started in [sim.start_backup(true), sim.start_verify(None), sim.start_restore(copy_to("new/"), None)] {
            assert_contains(started.unwrap_err(), NOT_SHARED);
        }
        sim.storage.set_local_files(store, None);
    }
}

#[test]
fn equal_copies_of_a_directory_can_only_be_restored() {
    let (mut sim, expected) = BackupCluster::with_backup(5);
    sim.storage.set_local_files(3, Some(sim.storage.files()));
    for started in [sim.start_backup(true), sim.start_verify(None)] {
        assert_contains(sim.failure(started), NOT_SHARED);
    }
    assert_eq!(sim.restored(None), expected);
}

#[test]
fn read_only_storage_can_be_verified_and_restored() {
    let (mut sim, expected) = BackupCluster::with_backup(5);
    sim.storage.inject(|operation, _| matches!(operation, Operation::Put | Operation::Delete).then_some(Fault::Deny));
    sim.verify(None);
    assert_eq!(sim.restored(None), expected);
}

#[test]
fn nodes_that_are_down_are_named_unless_all_are() {
    let sim = &mut BackupCluster::new(1);
    sim.storage.set_silent(&[1, 2, 3]);
    let error = sim.start_backup(false).unwrap_err();
    assert!(matches!(error, SystemError::StorageUnavailable(_)), "{error}");

    sim.storage.set_silent(&[3]);
    sim.node(3).jobs.set_adopting(false);
    let job = sim.start_backup(false).unwrap();
    assert_contains(sim.succeed(job).progress.status, "node 3 did not respond");
    assert_contains(sim.verify(None).progress.status, "node 3 did not respond");
}

#[test]
fn scheduled_backup_fails_once_a_node_has_lost_the_directory() {
    let sim = &mut BackupCluster::new(1);
    schedules::set(sim, NAME, [10; 3]).unwrap();
    next_backup(sim);
    let first_job = schedules::schedule(sim).last_job;
    sim.storage.set_local_files(3, Some(Files::new()));
    sim.wait_until(|sim| schedules::schedule(sim).last_job != first_job);
    let job = schedules::schedule(sim).last_job.unwrap();
    assert_contains(sim.failure(Ok(job)), NOT_SHARED);
}

#[test]
fn job_fails_on_a_node_that_has_another_directory() {
    let (mut cluster, _) = BackupCluster::with_backup(5);
    let sim = &mut cluster;
    for operation in [Operation::Put, Operation::Get] {
        sim.storage.inject_after(operation, 0, Fault::Block);
        let is_backup = operation == Operation::Put;
        let job = if is_backup { sim.start_backup(false) } else { sim.start_restore(copy_to("new/"), None) }.unwrap();
        restart_after(sim, job, |sim| (1..=3).for_each(|store| sim.storage.set_local_files(store, Some(Files::new()))));
        assert_contains(sim.failure(Ok(job)), "that the job began with");
        (1..=3).for_each(|store| sim.storage.set_local_files(store, None));
    }
    assert_eq!((sim.manifests().len(), sim.content("new/")), (1, Content::new()));
    assert_eq!(sim.restored(None), sim.content(DATA));
}
