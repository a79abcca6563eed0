//! Every node takes its share of a backup or a restore, and unchanged ranges are not read.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_sim::Cluster;
use flotilla_system::jobs::JobId;

use super::harness::{BackupCluster, DATA, HOUR, OTHER_GATEWAY, SECOND, assert_contains, copy_to, key};
use super::storage::{Fault, Operation, is_data};

const KEYS: usize = 600;

/// Divides the first [`KEYS`] keys under `prefix` into three ranges, which the stores 1 to 3 lead.
fn spread(sim: &mut BackupCluster, prefix: &str) {
    ["200", "400"].into_iter().for_each(|number| sim.split_at(&format!("{prefix}{number}")).unwrap());
    (1..=3).for_each(|store| sim.lead(&format!("{prefix}{}01", 2 * (store - 1)), store));
}

fn spread_cluster() -> BackupCluster {
    let mut sim = BackupCluster::new(1);
    spread(&mut sim, DATA);
    sim.fill(KEYS, 0);
    sim
}

#[track_caller]
fn assert_even(bytes: [usize; 3]) {
    let total: usize = bytes.iter().sum();
    assert!(bytes.iter().all(|share| (25..40).contains(&(100 * share / total))), "{bytes:?}");
}

/// Starts a full backup, and waits until all three nodes have written some files and are blocked.
fn half_backup(sim: &mut BackupCluster) -> JobId {
    sim.storage.inject_after(Operation::Put, 20, Fault::Block);
    let job = sim.start_backup(false).unwrap();
    sim.wait_until(|sim| sim.storage.blocked() == 3);
    job
}

#[test]
fn each_node_exports_the_ranges_that_it_leads_and_restores_a_third() {
    let sim = &mut spread_cluster();
    sim.full_backup();
    assert_even(sim.storage.data_bytes_by_store(Operation::Put));

    // This cluster has no placement driver, so the test scatters the destination.
    spread(sim, "new/");
    sim.restore(copy_to("new/"), None);
    assert_eq!(sim.content("new/"), sim.content(DATA));
    // The partitions do not end exactly where those ranges do.
    let read = sim.storage.data_bytes_by_store(Operation::Get);
    assert!(read.iter().all(|bytes| 5 * bytes > read.iter().sum::<usize>()), "{read:?}");
}

#[test]
fn node_exports_nothing_if_it_leads_no_data() {
    let sim = &mut spread_cluster();
    sim.lead("data/401", 1);
    sim.full_backup();
    let [first, second, third] = sim.storage.data_bytes_by_store(Operation::Put);
    assert!(2 * first > 3 * second && second > 0 && third == 0, "{first}, {second} and {third} bytes");
}

#[test]
fn restore_splits_and_scatters_its_destination_before_it_loads() {
    let (source, expected) = BackupCluster::with_backup(400);
    let settings = [("placement.balance_leaders", "false"), ("placement.balance_replicas", "false")];
    let cluster = Cluster::with_driver(1, OTHER_GATEWAY, Duration::ZERO, &settings);
    let sim = &mut BackupCluster::on(cluster, 2, source.storage.clone());
    let files = sim.storage.files().keys().filter(|path| is_data(path)).count();
    sim.storage.inject_after(Operation::Get, files, Fault::Block);
    let job = sim.start_restore(copy_to("new/"), None).unwrap();
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    let leaders: BTreeSet<_> = (0..40).filter_map(|tens| sim.leader(&key(&format!("new/{tens:02}1")))).collect();
    assert!(leaders.len() >= 3, "only {leaders:?} lead the empty ranges");
    sim.storage.heal();
    sim.succeed(job);
    assert_eq!(sim.content("new/"), expected);
}

#[test]
fn backup_and_restore_survive_the_loss_of_another_node_and_then_of_the_owner() {
    let sim = &mut spread_cluster();
    let expected = sim.content(DATA);
    let kill_both = |sim: &mut BackupCluster, job, operation| {
        let owner = sim.job(job).lease.unwrap().node.0;
        let (other, done) = (owner % 3 + 1, sim.storage.data_requests(operation));
        sim.kill(other, HOUR);
        sim.storage.heal();
        sim.storage.inject_after(operation, 5, Fault::Block);
        sim.wait_until(|sim| sim.storage.data_requests(operation) >= done + 5 && sim.storage.blocked() > 0);
        sim.heal();
        sim.advance(5 * SECOND);
        let owner = sim.job(job).lease.map_or(owner, |lease| lease.node.0);
        sim.kill(owner, HOUR);
        sim.storage.heal();
        let status = sim.succeed(job).progress.status;
        sim.heal();
        sim.advance(5 * SECOND);
        status
    };
    let backup = half_backup(sim);
    assert_contains(kill_both(sim, backup, Operation::Put), &format!(": {} versions", expected.len()));
    let restore = sim.restore_half("new/");
    assert_contains(kill_both(sim, restore, Operation::Get), &format!("restored {} keys", expected.len()));
    assert_eq!(sim.content("new/"), expected);
}

#[test]
fn owner_repeats_only_the_unreported_work_of_a_lost_node() {
    let sim = &mut spread_cluster();
    let job = half_backup(sim);
    let owner = sim.job(job).lease.unwrap().node.0;
    sim.kill(owner % 3 + 1, HOUR);
    sim.storage.heal();
    let backup = sim.finish_backup(job);
    let repeated = sim.storage.data_requests(Operation::Put) - backup.files as usize;
    assert!(repeated <= 10, "{repeated} of {} files were written twice", backup.files);
    assert_eq!(sim.restored(None), sim.content(DATA));
}

#[test]
fn node_with_a_copy_of_the_directory_writes_nothing_there() {
    let sim = &mut spread_cluster();
    sim.full_backup();
    let written = sim.storage.data_bytes_by_store(Operation::Put)[2];
    // Node 3 misses the check of the storage, but runs tasks.
    sim.storage.set_local_files(3, Some(sim.storage.files()));
    sim.storage.set_silent(&[3]);
    sim.node(3).jobs.set_adopting(false);
    sim.fill(KEYS, 1);
    let puts = sim.storage.data_requests(Operation::Put);
    let files = sim.incremental_backup().files as usize;
    assert_eq!(sim.storage.data_requests(Operation::Put) - puts, files);
    assert_eq!(sim.storage.data_bytes_by_store(Operation::Put)[2], written);
    assert_eq!(sim.restored(None), sim.content(DATA));
}

#[test]
fn node_keeps_its_share_if_it_advances_between_its_failures() {
    let sim = &mut spread_cluster();
    sim.lead("data/001", 3);
    sim.lead("data/201", 3);
    sim.node(3).jobs.set_adopting(false);
    let mut puts = 0;
    sim.storage.inject(move |operation, path| {
        let is_counted = operation == Operation::Put && is_data(path);
        puts += usize::from(is_counted);
        (is_counted && puts % 10 == 0).then_some(Fault::LoseRequest)
    });
    sim.full_backup();
    assert_eq!(sim.storage.data_bytes_by_store(Operation::Put)[..2], [0, 0]);
}

#[test]
fn backups_hold_all_versions_of_ranges_that_merge() {
    let sim = &mut spread_cluster();
    let expected = sim.content(DATA);
    let job = half_backup(sim);
    sim.merge_at("data/200").unwrap();
    sim.storage.heal();
    assert_eq!(sim.finish_backup(job).versions, expected.len() as u64);

    // Only the right-hand side has changed when the ranges merge.
    sim.write(&["data/500"], "changed");
    sim.merge_at("data/400").unwrap();
    assert_eq!(sim.incremental_backup().versions, 1);
    assert_eq!(sim.restored(None), sim.content(DATA));
}

#[test]
fn incremental_backup_after_a_restart_reads_no_unchanged_range() {
    let (mut sim, content) = BackupCluster::with_backup(1500);
    let reads_after_a_restart = |sim: &mut BackupCluster| {
        (1..=3).for_each(|store| sim.kill(store, SECOND));
        sim.advance(10 * SECOND);
        let reads = sim.engine_reads();
        sim.incremental_backup();
        sim.engine_reads() - reads
    };
    let unchanged = reads_after_a_restart(&mut sim);
    sim.write(&["data/001"], "changed");
    let changed = reads_after_a_restart(&mut sim);
    // Both counts include the reads of the job's own records.
    assert!(changed > unchanged + content.len() as u64, "{unchanged} reads, and {changed} after a change");
}
