//! Backups and restores under load and random faults. `BACKUP_SEEDS` and `BACKUP_FIRST_SEED` select the seeds.

use std::time::Duration;

use flotilla_backup::{Manifest, RestoreTarget};
use flotilla_kv::{KvError, Router, TxnOptions};
use flotilla_system::jobs::{Control, JobId, JobState};
use flotilla_types::{Timestamp, Wait};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::harness::{BackupCluster, Content, DATA, HOUR, OTHER_GATEWAY, SECOND, assert_contains, bytes, copy_to, key};
use super::storage::{Fault, MemoryStorage};
use crate::coordination::harness::commit_paths;

/// The number of keys that start with [`DATA`] and a number. Every twentieth is followed by a bank account.
pub(super) const KEYS: usize = 200;
const ACCOUNT: &str = "-account";

/// Moves money between two accounts, and writes or deletes another key.
pub(super) async fn transfer(router: &Router, random: &mut ChaCha8Rng) -> Result<(), KvError> {
    let (deadline, amount) = (router.clock().mono() + 5 * SECOND, random.random_range(1..100_i64));
    let mut txn = router.begin(TxnOptions { unbuffered: random.random(), ..TxnOptions::default() })?;
    for change in [amount, -amount] {
        let account = key(&format!("{DATA}{:03}{ACCOUNT}", random.random_range(0..KEYS) / 20 * 20));
        let old = txn.get(account.clone(), Wait::Block, deadline).await?.map_or(0, |row| balance(&row.value));
        txn.write(account, Some(bytes(&(old + change).to_string())), Wait::Block, deadline).await?;
    }
    let value = random.random_bool(0.7).then(|| bytes(&"x".repeat(random.random_range(0..300))));
    txn.write(key(&format!("{DATA}{:03}", random.random_range(0..KEYS))), value, Wait::Block, deadline).await?;
    // Some transactions stay open while a backup starts.
    router.clock().sleep(if random.random_bool(0.1) { SECOND } else { Duration::ZERO }).await;
    txn.commit(deadline).await.map(drop)
}

fn balance(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

pub(super) fn balances(content: &Content) -> impl Iterator<Item = i64> {
    content.iter().filter(|(key, _)| key.ends_with(ACCOUNT.as_bytes())).map(|(_, value)| balance(value))
}

/// Starts a few transfers on a random store, whose crash leaves their intents behind.
pub(super) fn start_transfers(sim: &mut BackupCluster, random: &mut ChaCha8Rng) {
    let (store, mut random) = (random.random_range(1..=OTHER_GATEWAY), ChaCha8Rng::from_rng(random));
    sim.start(store, HOUR, |router, _| async move {
        for _ in 0..3 {
            transfer(&router, &mut random).await?;
        }
        Ok(())
    });
}

/// Injects one fault, or none. A request may fail because of an earlier fault, which does not matter.
fn inject_fault(sim: &mut BackupCluster, random: &mut ChaCha8Rng, job: JobId, prefix: &str) {
    let (store, other) = (random.random_range(1..=3), random.random_range(1..=3));
    let name = format!("{prefix}{:03}", random.random_range(0..KEYS));
    match random.random_range(0..24) {
        0 => sim.kill(store, random.random_range(1..4) * SECOND),
        1 => sim.kill(OTHER_GATEWAY, SECOND),
        2 if store != other => sim.cut(store, other),
        3 => sim.degrade_network(0.02, 0.02),
        4 => sim.stall_disk(store, SECOND),
        5 | 6 => drop(sim.split_at(&name)),
        7 => drop(sim.transfer(&key(&name), store)),
        8 => drop([Control::Pause, Control::Resume].map(|control| sim.control(job, control))),
        9..13 => sim.heal(),
        13 | 14 => drop(sim.merge_at(&name)),
        _ => {}
    }
}

/// Lets `job` start, and injects faults for a while. `load` runs between them. The job may be left paused.
fn disrupt(
    sim: &mut BackupCluster,
    random: &mut ChaCha8Rng,
    job: JobId,
    prefix: &str,
    load: fn(&mut BackupCluster, &mut ChaCha8Rng),
) {
    let (error_rate, mut errors) = (random.random_range(0.0..0.03), ChaCha8Rng::from_rng(random));
    sim.storage.inject(move |_, _| {
        errors.random_bool(error_rate).then(|| if errors.random() { Fault::LoseRequest } else { Fault::LoseResponse })
    });
    for _ in 0..random.random_range(4..25) {
        load(sim, random);
        sim.advance(Duration::from_millis(random.random_range(1..250)));
        inject_fault(sim, random, job, prefix);
    }
    sim.heal();
    sim.storage.heal();
}

fn resume_and_finish(sim: &mut BackupCluster, job: JobId) -> JobState {
    if sim.job(job).state == JobState::Paused {
        sim.control(job, Control::Resume).unwrap();
    }
    let job = sim.finish(job);
    assert_eq!(job.error, None);
    job.state
}

fn take_backups(sim: &mut BackupCluster, random: &mut ChaCha8Rng) -> Vec<Manifest> {
    sim.fill(KEYS, 0);
    sim.ok(transfer(&sim.router(), random));
    for round in 0..4 {
        let job = sim.start_backup(round > 0 && random.random_bool(0.75)).unwrap();
        disrupt(sim, random, job, DATA, start_transfers);
        assert_eq!(resume_and_finish(sim, job), JobState::Succeeded);
    }
    assert_contains(sim.verify(None).progress.status, "4 backups are intact");
    assert_eq!(sim.protections(), [""; 0]);
    sim.manifests()
}

fn run(seed: u64) {
    let random = &mut ChaCha8Rng::seed_from_u64(seed);
    // A multiple of nine selects the long GC TTL, which the historical scans need.
    let source = &mut BackupCluster::build(seed * 9, commit_paths()[seed as usize % 4], MemoryStorage::default());
    let backups = take_backups(source, random);
    let sim = &mut source.another();
    for (round, backup) in backups.iter().rev().enumerate() {
        let (start, end) = (backup.start.timestamp(), backup.id.timestamp());
        let at = if random.random() { end } else { Timestamp::from_wall(random.random_range(start.wall..=end.wall)) };
        let expected = source.content_at(DATA, Some(at)).unwrap();
        assert_eq!(balances(&expected).reduce(|sum, balance| sum + balance), Some(0));

        let prefix = if round == 0 { DATA.to_owned() } else { sim.new_prefix() };
        let target = if round == 0 { RestoreTarget::Cluster } else { copy_to(&prefix) };
        let job = sim.start_restore(target, Some(at)).unwrap();
        disrupt(sim, random, job, &prefix, |_, _| {});
        if random.random_bool(0.25) && sim.control(job, Control::Cancel).is_ok() {
            disrupt(sim, random, job, &prefix, |_, _| {});
        }
        let expected = if resume_and_finish(sim, job) == JobState::Succeeded { expected } else { Content::new() };
        assert_eq!(sim.content(&prefix), expected, "at {at}");
    }
}

#[test]
fn restored_state_equals_the_snapshot_of_the_source() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect(name));
    let first = number("BACKUP_FIRST_SEED", 0);
    let seeds = first..first + number("BACKUP_SEEDS", 3);
    let failed: Vec<_> = seeds.filter(|&seed| std::panic::catch_unwind(|| run(seed)).is_err()).collect();
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}
