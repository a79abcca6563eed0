//! Jobs that are paused, cancelled, or lose their owner.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_sim::Cluster;
use flotilla_system::SystemError;
use flotilla_system::jobs::{Control, Job, JobId, JobState, RunnerConfig};
use futures::future::LocalBoxFuture;

use super::harness::{
    BackupCluster, CONFIG, Content, DATA, GATEWAY, HOUR, OTHER_GATEWAY, RUNNER, SECOND, assert_contains, bytes,
    copy_to, key,
};
use super::storage::{Fault, Files, Operation, is_data};

/// The number of steps between two points at which a job is interrupted. Only a restore publishes in fewer.
const STRIDE: usize = 3;
const STEPS_MAX: usize = 500;

fn kill_owner(sim: &mut BackupCluster, job: JobId) {
    let job = sim.job(job);
    assert!(job.progress.fraction > 0.0 && job.progress.fraction < 1.0, "{job:?}");
    sim.kill(job.lease.unwrap().node.0, HOUR);
    sim.storage.heal();
}

#[test]
fn next_owner_exports_only_what_the_checkpoint_lacks() {
    let sim = &mut BackupCluster::new(1);
    sim.fill(400, 0);
    let expected = sim.content(DATA);
    sim.storage.inject_after(Operation::Put, 15, Fault::Block);
    let job = sim.start_backup(false).unwrap();
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    kill_owner(sim, job);
    sim.fill(400, 1);

    let backup = sim.finish_backup(job);
    let repeated = sim.storage.data_requests(Operation::Put) - backup.files as usize;
    assert!(repeated <= 4, "{repeated} files were written twice, more than fit between two checkpoints");
    assert_eq!(sim.storage.files().keys().filter(|path| is_data(path)).count() as u64, backup.files);
    assert_eq!(backup.versions, expected.len() as u64);
    assert_eq!(sim.restored(None), expected);
}

#[test]
fn next_owner_continues_a_restore_and_a_verification() {
    let (mut sim, expected) = BackupCluster::with_backup(800);
    let files = sim.manifests()[0].files as usize;
    let finish_elsewhere = |sim: &mut BackupCluster, job| {
        let reads_before = sim.storage.data_requests(Operation::Get);
        kill_owner(sim, job);
        let status = sim.succeed(job).progress.status;
        let reads = sim.storage.data_requests(Operation::Get) - reads_before;
        assert!(reads < files, "{reads} reads of {files} files");
        sim.heal();
        status
    };
    let job = sim.restore_half("new/");
    assert_contains(finish_elsewhere(&mut sim, job), &format!("restored {} keys", expected.len()));
    assert_eq!(sim.content("new/"), expected);

    sim.storage.inject_after(Operation::Get, files - 1, Fault::Block);
    let job = sim.start_verify(None).unwrap();
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    assert_eq!(finish_elsewhere(&mut sim, job), sim.verify(None).progress.status);
}

fn is_in_stage(job: &Job, stage: &str) -> bool {
    job.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.to_string().contains(stage))
}

fn range_starts_at(sim: &mut BackupCluster, name: &str) -> bool {
    let (router, deadline, key) = (sim.router(), sim.deadline(), key(name));
    sim.ok(router.owner(&key, deadline)).span.start == key
}

/// The owner of a job on store 5. It runs only when the test polls it, like a process that is being suspended. It never
/// checks its lease, so it continues after it has lost the job, until the cluster rejects one of its requests.
struct SuspendedOwner {
    runner: LocalBoxFuture<'static, ()>,
    job: JobId,
}

impl SuspendedOwner {
    /// Adopts the job that `start` creates, and polls it `steps` times.
    fn after(
        sim: &mut BackupCluster,
        steps: usize,
        start: impl FnOnce(&mut BackupCluster) -> Result<JobId, SystemError>,
    ) -> Self {
        assert!(steps < STEPS_MAX, "the job does not finish");
        sim.set_adopting(false);
        let runner =
            sim.node(OTHER_GATEWAY).runner(RunnerConfig { lease_duration: HOUR, poll_interval: HOUR, ..RUNNER });
        let mut owner = Self { runner: Box::pin(runner.run()), job: start(sim).unwrap() };
        while owner.job(sim).lease.is_none() {
            owner.step(sim);
        }
        (0..steps).for_each(|_| owner.step(sim));
        owner
    }

    fn step(&mut self, sim: &mut BackupCluster) {
        let limit = sim.now() + SECOND;
        sim.step(&mut self.runner, limit);
    }

    /// Runs `request`. The owner advances only while the request waits for its locks.
    fn between_steps<T>(&mut self, sim: &mut BackupCluster, request: impl Future<Output = T>) -> T {
        let mut request = Box::pin(request);
        loop {
            match sim.within(Duration::from_millis(200), &mut request) {
                Some(response) => return response,
                None => self.step(sim),
            }
        }
    }

    fn job(&mut self, sim: &mut BackupCluster) -> Job {
        self.between_steps(sim, sim.node(GATEWAY).jobs.get(self.job, sim.deadline())).unwrap()
    }

    /// Starts a restore under `prefix`, and polls it until it has stored `stage`.
    fn restoring(sim: &mut BackupCluster, prefix: &str, stage: &str) -> Self {
        let mut owner = Self::after(sim, 0, |sim| sim.start_restore(copy_to(prefix), None));
        for _ in 0..STEPS_MAX {
            if is_in_stage(&owner.job(sim), stage) {
                return owner;
            }
            owner.step(sim);
        }
        panic!("the restore does not reach the stage {stage}");
    }

    /// Takes the job from this owner, applies `control`, and lets another node finish the job. Returns its record at
    /// the interruption and whether it succeeded, or `None` if it had already finished.
    fn interrupt(&mut self, sim: &mut BackupCluster, control: Control) -> Option<(Job, bool)> {
        self.between_steps(sim, sim.node(OTHER_GATEWAY).jobs.release_leases(sim.deadline())).unwrap();
        let job = Some(self.job(sim)).filter(|job| !job.state.is_finished())?;
        // This owner does not cancel its tasks, and a file that one writes after the clean-up would remain.
        sim.advance(SECOND / 10);
        let result = sim.control(job.id, control);
        assert_eq!(result.is_err(), control == Control::Cancel && job.cancel_forbidden, "{result:?}");
        sim.set_adopting(true);
        if control == Control::Pause {
            sim.advance(SECOND / 10);
            assert_eq!(sim.control(job.id, Control::Resume).unwrap().checkpoint, job.checkpoint);
        }
        let (succeeds, end) = (control == Control::Pause || job.cancel_forbidden, sim.finish(job.id));
        assert_eq!(end.state, if succeeds { JobState::Succeeded } else { JobState::Cancelled }, "{end:?}");
        Some((job, succeeds))
    }

    /// Lets the owner continue for long enough to finish a job.
    fn resume(self, sim: &mut BackupCluster) {
        sim.within(SECOND, self.runner);
    }
}

fn interrupt_backups(control: Control) {
    let sim = &mut BackupCluster::new(1);
    sim.fill(20, 0);
    // Restored copies go to another cluster, because they would make each backup longer than the last.
    let (mut target, expected, mut stages) = (sim.another(), sim.content(DATA), BTreeSet::new());
    for steps in (0..).step_by(STRIDE) {
        sim.storage.set_files(Files::new());
        let mut owner = SuspendedOwner::after(sim, steps, |sim| sim.start_backup(false));
        let Some((job, succeeded)) = owner.interrupt(sim, control) else { break };
        stages.insert((job.checkpoint.is_some(), job.cancel_forbidden));
        // This also covers any protection that the previous round's former owner created after its job had ended.
        assert_eq!(sim.protections(), [""; 0], "after {steps} steps");
        assert_eq!(sim.storage.backup_files().is_empty(), !succeeded, "after {steps} steps");
        owner.resume(sim);
        assert_eq!(sim.manifests().len(), usize::from(succeeded), "after {steps} steps");
        if succeeded {
            assert_eq!(target.restored(None), expected, "after {steps} steps");
        }
    }
    assert_eq!(stages.len(), 3, "planning, exporting and committing: {stages:?}");
}

#[test]
fn backup_can_be_paused_at_any_step() {
    interrupt_backups(Control::Pause);
}

#[test]
fn backup_can_be_cancelled_until_it_commits() {
    interrupt_backups(Control::Cancel);
}

fn interrupt_restores(control: Control) {
    let (mut cluster, content) = BackupCluster::with_backup(20);
    let (sim, mut checkpoints, mut steps) = (&mut cluster, String::new(), 0);
    loop {
        let prefix = sim.new_prefix();
        let mut owner = SuspendedOwner::after(sim, steps, |sim| sim.start_restore(copy_to(&prefix), None));
        match sim.content_at(&prefix, None) {
            Ok(visible) => assert!(visible.is_empty() || visible == content, "after {steps} steps: {visible:?}"),
            Err(error) => assert_contains(error, "offline"),
        }
        let Some((job, succeeded)) = owner.interrupt(sim, control) else { break };
        checkpoints += &job.checkpoint.unwrap_or_default().to_string();

        let mut expected = if succeeded { content.clone() } else { Content::new() };
        for name in ["001", "019"] {
            sim.write(&[format!("{prefix}{name}")], "client");
            expected.insert(bytes(name), bytes("client"));
        }
        owner.resume(sim);
        assert_eq!(sim.content(&prefix), expected, "after {steps} steps");
        let may_skip_publishing = checkpoints.contains("Loading") && !checkpoints.contains("Publishing");
        steps += if may_skip_publishing { 1 } else { STRIDE };
    }
    for stage in ["TakingOffline", "Loading", "Publishing", "BringingOnline"] {
        assert_contains(&checkpoints, stage);
    }
}

#[test]
fn restore_can_be_paused_at_any_step() {
    interrupt_restores(Control::Pause);
}

#[test]
fn restore_can_be_cancelled_until_it_publishes() {
    interrupt_restores(Control::Cancel);
}

#[test]
fn restore_can_be_paused_until_its_splits_have_expired() {
    let (source, content) = BackupCluster::with_backup(20);
    let cluster = Cluster::with_driver(1, OTHER_GATEWAY, Duration::ZERO, &[("range.merge_delay", "0s")]);
    let sim = &mut BackupCluster::on(cluster, 2, source.storage.clone());
    let mut pause_in = |prefix: &str, stage: &str| {
        let mut owner = SuspendedOwner::restoring(sim, prefix, stage);
        owner.between_steps(sim, sim.node(OTHER_GATEWAY).jobs.release_leases(sim.deadline())).unwrap();
        sim.control(owner.job, Control::Pause).unwrap();
        owner.job
    };
    let jobs = [pause_in("offline/", "Loading"), pause_in("online/", "TakingOffline")];
    sim.set_adopting(true);
    sim.advance(CONFIG.split_lifetime);
    sim.wait_until(|sim| !range_starts_at(sim, "online/"));
    assert!(range_starts_at(sim, "offline/") && range_starts_at(sim, "offline0"), "an offline range was merged");
    for (job, prefix) in jobs.into_iter().zip(["offline/", "online/"]) {
        sim.control(job, Control::Resume).unwrap();
        sim.succeed(job);
        assert_eq!(sim.content(prefix), content);
    }
}

#[test]
fn former_owner_that_splits_a_merged_destination_again_leaves_it_online() {
    let (mut cluster, _) = BackupCluster::with_backup(5);
    let sim = &mut cluster;
    for steps in (0..STEPS_MAX).step_by(STRIDE) {
        let prefix = sim.new_prefix();
        let mut owner = SuspendedOwner::restoring(sim, &prefix, "TakingOffline");
        sim.wait_until(|sim| !range_starts_at(sim, &prefix) || sim.merge_at(&prefix).is_ok());
        (0..steps).for_each(|_| owner.step(sim));
        let Some((job, false)) = owner.interrupt(sim, Control::Cancel) else { return };
        owner.resume(sim);
        assert_eq!(sim.content_at(&prefix, None).ok(), Some(Content::new()), "after {steps} steps");
        if is_in_stage(&job, "Loading") {
            return;
        }
    }
    panic!("the job does not split its destination again");
}

#[test]
fn former_owner_of_a_rollback_deletes_no_write_of_a_client() {
    let (mut cluster, _) = BackupCluster::with_backup(400);
    let sim = &mut cluster;
    for steps in (0..).step_by(2 * STRIDE) {
        let prefix = sim.new_prefix();
        let job = sim.restore_half(&prefix);
        let mut owner = SuspendedOwner::after(sim, steps, |sim| {
            sim.wait_until(|sim| sim.job(job).lease.is_none());
            sim.control(job, Control::Cancel).map(|job| job.id)
        });
        if owner.interrupt(sim, Control::Cancel).is_none() {
            break;
        }
        sim.write(&[format!("{prefix}001"), format!("{prefix}399")], "client");
        owner.resume(sim);
        assert_eq!(sim.content(&prefix).into_values().collect::<Vec<_>>(), ["client"; 2], "after {steps} steps");
    }
}

#[test]
fn write_at_any_step_of_a_restore_is_rejected_or_kept() {
    let (mut cluster, content) = BackupCluster::with_backup(5);
    let (sim, mut outcomes) = (&mut cluster, BTreeSet::new());
    for steps in (0..).step_by(STRIDE) {
        let prefix = sim.new_prefix();
        let owner = SuspendedOwner::after(sim, steps, |sim| sim.start_restore(copy_to(&prefix), None));
        let (job, write) = (owner.job, sim.put(GATEWAY, &key(&format!("{prefix}001")), "client", 5 * SECOND));
        owner.resume(sim);
        let (write, succeeded) = (write.unwrap().result, sim.finish(job).state == JobState::Succeeded);
        assert!(matches!(write, Ok(()) | Err(KvError::Offline { .. })), "{write:?}");

        let mut expected = if succeeded { content.clone() } else { Content::new() };
        expected.extend(write.is_ok().then(|| (bytes("001"), bytes("client"))));
        assert_eq!(sim.content(&prefix), expected, "after {steps} steps");
        outcomes.insert((write.is_ok(), succeeded));
        if write.is_ok() && succeeded {
            break;
        }
    }
    assert_eq!(outcomes, [(true, false), (false, true), (true, true)].into());
}
