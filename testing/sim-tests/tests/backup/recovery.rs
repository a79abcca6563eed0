//! Backups and restores in the states that a recovery from a lost quorum leaves behind.

use std::collections::BTreeSet;

use flotilla_system::jobs::JobId;
use flotilla_system::nodes::Nodes;
use flotilla_system::repair::Loss;
use flotilla_types::{RangeId, RestorePhase, RestoreState, Timestamp};

use super::harness::{BackupCluster, GATEWAY, assert_contains, copy_to, key, span};
use super::storage::{Fault, Operation};

/// Sets the state of the first range under the prefix `new/`, as the restore `job` would.
fn set_phase(sim: &mut BackupCluster, job: JobId, phase: RestorePhase) {
    let state = RestoreState::new(job.0, phase);
    sim.ok(sim.router().set_restore_state(&span("new/"), &key("new/"), state, sim.deadline()));
}

#[test]
fn no_backup_spans_a_recovery() {
    let (mut sim, _) = BackupCluster::with_backup(10);
    sim.fill(10, 1);
    sim.storage.inject_after(Operation::Put, 0, Fault::Block);
    let interrupted = sim.start_backup(true);
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    let node = sim.node(GATEWAY);
    let nodes = Nodes::new(sim.router(), node.jobs, node.events);
    sim.ok(nodes.record_recovery(
        "plan",
        &BTreeSet::new(),
        RangeId(1000),
        &Loss::new(&[], Timestamp::ZERO),
        sim.deadline(),
    ));
    sim.storage.heal();
    assert_contains(sim.failure(interrupted), "recovered from a lost quorum during this backup");
    let next = sim.start_backup(true);
    assert_contains(sim.failure(next), "predates a recovery");
    let full = sim.full_backup();
    assert_eq!((full.start, sim.incremental_backup().full), (full.id, full.id));
}

#[test]
fn restore_fails_if_a_loaded_range_came_online_and_keeps_the_writes_of_clients() {
    let (mut sim, _) = BackupCluster::with_backup(400);
    sim.split_at("new/002").unwrap();
    // The nodes load the files in no fixed order, so the first range need not be among the first half.
    let job = sim.restore_partly("new/", |files| files - 1);
    sim.wait_until(|sim| {
        let first = sim.ok(sim.router().first_offline_row(job.0, &span("new/"), sim.deadline()));
        first.rows.iter().any(|row| row.key == key("new/001"))
    });
    set_phase(&mut sim, job, RestorePhase::Ended);
    sim.write(&["new/0"], "client");
    sim.storage.heal();
    assert_contains(sim.failure(Ok(job)), "rejects loading");
    assert_eq!(Vec::from_iter(sim.content("new/").into_keys()), ["0", "001"]);
}

#[test]
fn restore_takes_over_the_ranges_of_a_job_that_no_longer_runs() {
    let (mut sim, expected) = BackupCluster::with_backup(10);
    ["new/", "new0"].into_iter().for_each(|at| sim.split_at(at).unwrap());
    set_phase(&mut sim, JobId(1), RestorePhase::Loading);
    sim.restore(copy_to("new/"), None);
    assert_eq!(sim.content("new/"), expected);
}
