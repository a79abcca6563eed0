//! Scheduled backups and their retention. Three nodes run the scheduler at the same time.

use flotilla_backup::{Manifest, Schedule, ScheduleOptions};
use flotilla_system::jobs::Control;
use flotilla_system::{SystemError, records};

use super::harness::{BackupCluster, DATA, SECOND, SHORT_GC_TTL, assert_contains, copy_to, key};
use super::storage::{Fault, Operation, URL, is_data};

pub(super) const NAME: &str = "regular";

/// Sets a schedule from its interval, its interval between full backups, and its retention period.
pub(super) fn set(sim: &mut BackupCluster, name: &str, seconds: [u32; 3]) -> Result<Schedule, SystemError> {
    let [interval, full_interval, retention] = seconds.map(|count| count * SECOND);
    let options = ScheduleOptions {
        url: URL.to_owned(),
        key_file: sim.location.key_file.clone(),
        interval,
        full_interval,
        retention,
        continuous: false,
    };
    sim.request(async |node, deadline| node.backups.set_schedule(name, options, deadline).await)
}

pub(super) fn delete(sim: &mut BackupCluster) -> bool {
    sim.request(async |node, deadline| node.backups.delete_schedule(NAME, deadline).await).unwrap()
}

pub(super) fn schedule(sim: &mut BackupCluster) -> Schedule {
    sim.request(async |node, deadline| node.backups.schedules(deadline).await).unwrap().remove(NAME).unwrap()
}

pub(super) fn next_backup(sim: &mut BackupCluster) -> Manifest {
    let previous = schedule(sim).last_backup;
    sim.wait_until(|sim| schedule(sim).last_backup != previous);
    let job = schedule(sim).last_job.unwrap();
    sim.finish_backup(job)
}

#[test]
fn retention_deletes_whole_chains_of_its_own_schedule() {
    let (mut cluster, _) = BackupCluster::with_backup(10);
    let sim = &mut cluster;
    let mut backups = sim.manifests();
    set(sim, NAME, [10, 20, 25]).unwrap();
    for round in 1..=6 {
        sim.fill(10, round);
        backups.push(next_backup(sim));
        assert_eq!(backups[round].is_full(), round % 2 == 1, "{backups:?}");
    }
    assert_eq!(schedule(sim).last_job.unwrap().0, 7, "one job per backup");
    assert!(delete(sim));

    // The third scheduled backup has expired too, but the fourth builds on it.
    for expired in backups.drain(1..=2) {
        assert_eq!(sim.storage.files().into_keys().find(|path| path.contains(&expired.id.to_string())), None);
    }
    assert_eq!(sim.manifests(), backups);
    sim.verify(None);
    sim.assert_restores(backups[4].id.timestamp().minus(25 * SECOND));
}

#[test]
fn retention_waits_for_a_restore() {
    let sim = &mut BackupCluster::new(1);
    sim.fill(10, 0);
    set(sim, NAME, [10, 10, 10]).unwrap();
    let first = next_backup(sim);
    let restore = sim.start_restore(copy_to("new/"), None).unwrap();
    sim.control(restore, Control::Pause).unwrap();
    next_backup(sim);
    next_backup(sim);
    sim.control(restore, Control::Resume).unwrap();
    sim.succeed(restore);
    next_backup(sim);
    assert!(!sim.manifests().contains(&first));
}

#[test]
fn schedule_keeps_changes_from_garbage_collection_until_it_is_deleted() {
    let sim = &mut BackupCluster::new(SHORT_GC_TTL);
    set(sim, NAME, [30, 3600, 3600]).unwrap();
    next_backup(sim);
    let (at, expected) = (sim.fill(10, 0), sim.content(DATA));
    sim.fill(10, 1);
    assert!(!next_backup(sim).is_full());
    assert_eq!(sim.protections(), ["backup schedule regular"]);

    assert_eq!((delete(sim), delete(sim)), (true, false));
    let later = sim.fill(10, 2);
    sim.fill(10, 3);
    sim.wait_for_gc(&key(DATA), later);
    assert_eq!(sim.restored(Some(at)), expected);
}

#[test]
fn schedule_that_is_deleted_during_its_backup_leaves_no_protection() {
    let sim = &mut BackupCluster::new(1);
    sim.fill(10, 0);
    sim.storage.inject_after(Operation::Put, 0, Fault::Block);
    set(sim, NAME, [10, 10, 10]).unwrap();
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    let job = schedule(sim).last_job;
    sim.advance(12 * SECOND);
    assert_eq!(schedule(sim).last_job, job, "the next backup waits");
    assert!(delete(sim));
    sim.storage.heal();
    sim.succeed(job.unwrap());
    assert_eq!(sim.protections(), [""; 0]);
}

#[test]
fn failing_schedule_is_overdue_and_deletes_nothing() {
    let sim = &mut BackupCluster::new(1);
    set(sim, NAME, [10, 3600, 10]).unwrap();
    let first = next_backup(sim);
    let at = sim.fill(10, 0);
    sim.storage.inject_after(Operation::Put, 0, Fault::Deny);
    let is_overdue = |sim: &mut BackupCluster| schedule(sim).is_overdue(records::now(&sim.router()));
    sim.wait_until(is_overdue);
    sim.storage.heal();
    assert_eq!(next_backup(sim).full, first.id);
    assert!(!is_overdue(sim));
    sim.assert_restores(at);
}

#[test]
fn schedule_starts_a_new_chain_if_a_manifest_is_lost() {
    let sim = &mut BackupCluster::new(1);
    sim.fill(10, 0);
    set(sim, NAME, [10, 3600, 3600]).unwrap();
    let (first, _, mut files) = (next_backup(sim), next_backup(sim), sim.storage.files());
    files.remove(&format!("manifests/{}", first.id)).unwrap();
    sim.storage.set_files(files);
    assert!(next_backup(sim).is_full());
    assert_eq!(sim.restored(None), sim.content(DATA));
}

#[test]
fn setting_a_schedule_is_validated_and_can_be_repeated() {
    let sim = &mut BackupCluster::new(1);
    set(sim, NAME, [60; 3]).unwrap();
    next_backup(sim);
    assert_eq!(schedule(sim), set(sim, NAME, [60; 3]).unwrap());
    for (name, seconds, expected) in [
        ("two words", [60; 3], "the name"),
        ("other", [60; 3], "already uses"),
        (NAME, [9, 60, 60], "between 10s and 90d"),
        (NAME, [60, 59, 60], "between full backups"),
        (NAME, [60, 60, 59], "the retention period"),
    ] {
        assert_contains(set(sim, name, seconds).unwrap_err(), expected);
    }
}

#[test]
fn chain_that_has_lost_a_file_is_not_continued() {
    let sim = &mut BackupCluster::new(1);
    sim.fill(10, 0);
    set(sim, NAME, [10, 1000, 1000]).unwrap();
    assert!(next_backup(sim).is_full() && !next_backup(sim).is_full());
    sim.storage.set_files(sim.storage.files().into_iter().filter(|(path, _)| !is_data(path)).collect());
    assert!(next_backup(sim).is_full());
    assert_eq!(sim.restored(None), sim.content(DATA));
}

#[test]
fn failed_daily_backup_is_due_again_in_ten_minutes() {
    let sim = &mut BackupCluster::new(1);
    sim.fill(10, 0);
    sim.storage.inject_after(Operation::Put, 0, Fault::Deny);
    set(sim, NAME, [86_400; 3]).unwrap();
    sim.wait_until(|sim| schedule(sim).last_job.is_some());
    let job = schedule(sim).last_job.unwrap();
    sim.failure(Ok(job));
    let seconds = (schedule(sim).next_run - records::now(&sim.router())) / 1_000_000_000;
    assert!((590..=600).contains(&seconds), "{seconds}");
}
