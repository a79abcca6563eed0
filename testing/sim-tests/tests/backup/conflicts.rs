//! Jobs that run at the same time as clients, or as other jobs.

use flotilla_backup::{RestoreOptions, RestoreTarget};
use flotilla_kv::KvError;
use flotilla_system::jobs::{Control, JobState};
use futures::future::try_join;

use super::harness::{
    BackupCluster, Content, DATA, GATEWAY, OTHER_GATEWAY, SECOND, assert_contains, bytes, copy_to, key,
};
use super::storage::{Fault, Operation, URL};

#[test]
fn ranges_are_exported_concurrently_and_do_not_block_writes() {
    let sim = &mut BackupCluster::new(1);
    (1..6).for_each(|range| sim.split_at(&format!("data/0{range}")).unwrap());
    (0..6).for_each(|range| sim.lead(&format!("data/0{range}"), 1));
    sim.fill(60, 0);
    let expected = sim.content(DATA);
    sim.storage.inject_after(Operation::Put, 0, Fault::Block);
    let job = sim.start_backup(false).unwrap();
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    sim.fill(60, 1);
    sim.split_at("data/055").unwrap();
    sim.advance(SECOND);
    assert_eq!(sim.storage.blocked(), 4, "the default of backup.concurrency, on the one leader");

    sim.storage.heal();
    sim.succeed(job);
    assert_eq!(sim.restored(None), expected);
}

#[test]
fn restore_rejects_a_destination_that_has_keys() {
    let (mut sim, _) = BackupCluster::with_backup(10);
    sim.split_at("new/m").unwrap();
    sim.write(&["new/z"], "client");
    let before = sim.content("");
    for target in [RestoreTarget::Cluster, copy_to(DATA), copy_to("new/")] {
        let started = sim.start_restore(target, None);
        assert_contains(sim.failure(started), "the destination is not empty");
        assert_eq!(sim.content(""), before);
    }
}

#[test]
fn transaction_that_commits_in_an_offline_range_fails_the_restore() {
    let (mut sim, _) = BackupCluster::with_backup(10);
    sim.storage.inject_after(Operation::Get, 0, Fault::Block);
    let started = sim.start_restore(copy_to("new/"), None);
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    let txn = sim.intent("new/001", "client");
    sim.storage.heal();
    sim.wait_until(|sim| matches!(sim.content_at("new/9", None), Err(KvError::Offline { .. })));
    sim.ok(txn.commit(sim.deadline()));
    assert_contains(sim.failure(started), "the destination is not empty");
    assert_eq!(sim.content("new/"), Content::from([(bytes("001"), bytes("client"))]));
}

#[test]
fn only_the_destination_is_offline_even_after_a_restart() {
    let (mut sim, expected) = BackupCluster::with_backup(400);
    let job = sim.restore_half("new/");
    (1..=3).for_each(|store| sim.kill(store, SECOND));
    sim.write(&["new."], "neighbour");
    sim.write(&["new0"], "neighbour");
    let write = sim.put(GATEWAY, &key("new/001"), "client", 20 * SECOND).unwrap().result;
    for result in [write, sim.content_at("new/", None).map(drop)] {
        assert!(matches!(result, Err(KvError::Offline { .. })), "{result:?}");
    }
    sim.storage.heal();
    sim.succeed(job);
    assert_eq!(sim.content("new/"), expected);
}

#[test]
fn overlapping_restore_waits_for_the_outcome_of_the_first() {
    for cancels_first in [false, true] {
        let (mut sim, expected) = BackupCluster::with_backup(400);
        let (first, second) = (sim.restore_half("new/"), sim.start_restore(copy_to("new/0"), None).unwrap());
        sim.wait_until(|sim| sim.job(second).progress.status.contains("offline"));
        if cancels_first {
            sim.control(first, Control::Cancel).unwrap();
        }
        sim.storage.heal();
        let succeeded = [first, second].map(|job| sim.finish(job).state == JobState::Succeeded);
        assert_eq!(succeeded, [!cancels_first, cancels_first]);
        assert_eq!(sim.content(if cancels_first { "new/0" } else { "new/" }), expected);
    }
}

#[test]
fn simultaneous_restores_never_mix_their_rows() {
    let (mut sim, old) = BackupCluster::with_backup(5);
    sim.fill(5, 1);
    let (backup, new) = (sim.incremental_backup(), sim.content(DATA));
    for _ in 0..5 {
        let prefix = sim.new_prefix();
        sim.split_at(&format!("{prefix}003")).unwrap();
        sim.storage.inject_after(Operation::Get, 0, Fault::Block);
        let jobs = [backup.start, backup.id].map(|id| sim.start_restore(copy_to(&prefix), Some(id.timestamp())));
        // Both jobs have found the destination empty.
        sim.wait_until(|sim| sim.storage.blocked() >= 3);
        sim.storage.heal();
        let expected = match jobs.map(|job| sim.finish(job.unwrap()).state == JobState::Succeeded) {
            [true, true] => panic!("both restores succeeded"),
            [true, false] => old.clone(),
            [false, true] => new.clone(),
            [false, false] => Content::new(),
        };
        assert_eq!(sim.content(&prefix), expected);
    }
}

#[test]
fn repeated_request_starts_no_second_job() {
    let sim = &mut BackupCluster::new(1);
    sim.fill(5, 0);
    let (request, deadline) = (sim.id(), sim.deadline());
    let nodes = [GATEWAY, OTHER_GATEWAY].map(|store| sim.node(store).backups);
    let create = |node: usize| nodes[node].create(request, URL, false, deadline);
    let (job, concurrent) = sim.ok(try_join(create(0), create(1)));
    assert_contains(sim.start_backup(false).unwrap_err(), &format!("job {} is already backing up", job.id));
    sim.succeed(job.id);
    assert_eq!([concurrent.id, sim.ok(create(1)).id], [job.id; 2]);

    let request = sim.id();
    let restore = |node: usize| nodes[node].restore(request, URL, copy_to("new/"), RestoreOptions::default(), deadline);
    let job = sim.ok(restore(0));
    sim.succeed(job.id);
    assert_eq!(sim.ok(restore(1)).id, job.id);
}
