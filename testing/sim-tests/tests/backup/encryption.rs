//! Encrypted backups reveal no data, and are restored only if they are exactly as they were written.

use bytes::Bytes;
use flotilla_backup::RestoreTarget;

use super::harness::{BackupCluster, Content, DATA, HOUR, OTHER_GATEWAY, assert_contains, copy_to};
use super::schedules::{self, NAME, next_backup};
use super::storage::{Fault, Files, Operation, URL};

pub(super) const KEY: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e70000";
const OTHER_KEY: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e71111";
/// The generator polynomial of CRC-32C. XOR with it changes a file, but none of its checksums.
const POLYNOMIAL: [u8; 5] = [0xf1, 0x76, 0xec, 0x05, 0x01];

/// Gives all stores `key`, and makes the cluster's requests name its file.
pub(super) fn use_key(sim: &mut BackupCluster, key: &str) {
    (1..=OTHER_GATEWAY).for_each(|store| sim.storage.set_key(store, Some(key)));
    sim.location.key_file = Some("/backup.key".to_owned());
}

fn with_encrypted_chain() -> BackupCluster {
    let mut sim = BackupCluster::new(1);
    use_key(&mut sim, KEY);
    sim.fill(15, 0);
    sim.full_backup();
    sim.fill(4, 1);
    sim.incremental_backup();
    sim
}

pub(super) fn any_file_contains(files: &Files, text: &str) -> bool {
    files.values().any(|content| content.windows(text.len()).any(|window| window == text.as_bytes()))
}

#[test]
fn files_and_jobs_reveal_neither_the_data_nor_the_key() {
    let sim = &mut with_encrypted_chain();
    let plain = BackupCluster::with_backup(15).0.storage.files();
    for text in ["value", "data/", "cluster"] {
        assert!(any_file_contains(&plain, text) && !any_file_contains(&sim.storage.files(), text), "{text}");
    }
    assert_contains(sim.verify(None).progress.status, "2 backups are intact");
    let jobs = sim.request(async |node, deadline| node.jobs.list(10, deadline).await).unwrap();
    assert_contains(format!("{jobs:?}"), "encrypted with key");
    assert!(!format!("{jobs:?}").contains(&KEY[..12]) && !any_file_contains(&sim.storage.files(), &KEY[..12]));

    let target = &mut sim.another();
    use_key(target, KEY);
    target.restore(RestoreTarget::Cluster, None);
    assert_eq!(target.content(DATA), sim.content(DATA));
}

/// Asserts that all requests are rejected with `expected`, and change no file.
#[track_caller]
fn assert_rejected(sim: &mut BackupCluster, expected: &str) {
    let (files, location) = (sim.storage.files(), sim.location.clone());
    assert_contains(
        sim.request(async |node, deadline| node.backups.list(location, deadline).await).unwrap_err(),
        expected,
    );
    assert_contains(schedules::set(sim, NAME, [10; 3]).unwrap_err(), expected);
    let restore = sim.start_restore(copy_to("new/"), None);
    for started in [sim.start_backup(false), sim.start_backup(true), sim.start_verify(None), restore] {
        assert_contains(started.unwrap_err(), expected);
    }
    assert_eq!(sim.storage.files(), files);
}

#[test]
fn wrong_missing_or_unexpected_key_fails_every_request() {
    let sim = &mut with_encrypted_chain();
    sim.storage.set_key(2, None);
    assert_rejected(sim, "on node 2: cannot read /backup.key");
    sim.storage.set_key(2, Some(OTHER_KEY));
    assert_rejected(sim, "another key on node 2");
    use_key(sim, OTHER_KEY);
    assert_rejected(sim, "but the key file holds key");
    sim.location = URL.into();
    assert_rejected(sim, "is encrypted; pass the key");

    use_key(sim, KEY);
    sim.storage.set_files(BackupCluster::with_backup(5).0.storage.files());
    assert_rejected(sim, "is not encrypted");
}

/// Replaces each file in turn. Verify and restore must name it with `expected`, before a range is taken offline.
fn check_each_file(expected: &str, replace: impl Fn(&Files, &str) -> Bytes) {
    let sim = &mut with_encrypted_chain();
    let intact = sim.storage.files();
    for path in intact.keys() {
        sim.storage.set_files(intact.clone().into_iter().chain([(path.clone(), replace(&intact, path))]).collect());
        let restore = sim.start_restore(copy_to("new/"), None);
        for started in [sim.start_verify(None), restore.clone()] {
            assert_contains(sim.failure(started), &format!("the backup file {path} in {URL} {expected}"));
        }
        let checkpoint = restore.ok().and_then(|job| sim.job(job).checkpoint).map(|stored| stored.to_string());
        assert!(checkpoint.as_ref().is_none_or(|stored| stored.contains("Verifying")), "{path}: {checkpoint:?}");
    }
    assert_eq!(sim.content("new/"), Content::new());
}

#[test]
fn tampering_that_keeps_the_checksums_is_detected() {
    check_each_file("fails authentication", |files, path| {
        let mut content = files[path].to_vec();
        let start = content.len() - 24;
        content[start..].iter_mut().zip(POLYNOMIAL).for_each(|(byte, change)| *byte ^= change);
        content.into()
    });
}

#[test]
fn swapped_files_are_detected() {
    check_each_file("", |files, path| {
        // The last character distinguishes manifests, index files and data files.
        let others = files.iter().filter(|(other, _)| *other != path);
        others.max_by_key(|(other, _)| other.chars().last() == path.chars().last()).unwrap().1.clone()
    });
}

#[test]
fn unencrypted_file_in_an_encrypted_chain_is_detected() {
    let plain = BackupCluster::with_backup(15).0.storage.files();
    check_each_file("is ", |_, path| {
        let similar = plain.iter().max_by_key(|(other, _)| other.chars().last() == path.chars().last());
        similar.unwrap().1.clone()
    });
}

#[test]
fn another_node_resumes_an_encrypted_backup_and_restore() {
    let sim = &mut BackupCluster::new(1);
    use_key(sim, KEY);
    sim.fill(400, 0);
    sim.storage.inject_after(Operation::Put, 15, Fault::Block);
    let backup = sim.start_backup(false).unwrap();
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    let finish_elsewhere = |sim: &mut BackupCluster, job| {
        let owner = sim.job(job).lease.unwrap().node.0;
        sim.kill(owner, HOUR);
        sim.storage.heal();
        sim.succeed(job);
        sim.heal();
    };
    finish_elsewhere(sim, backup);
    assert!(!any_file_contains(&sim.storage.files(), "value"));
    let restore = sim.restore_half("new/");
    finish_elsewhere(sim, restore);
    assert_eq!(sim.content("new/"), sim.content(DATA));
}

#[test]
fn backup_fails_if_the_key_is_replaced_while_it_runs() {
    let sim = &mut BackupCluster::new(1);
    use_key(sim, KEY);
    sim.fill(5, 0);
    sim.storage.inject_after(Operation::Put, 0, Fault::Block);
    let started = sim.start_backup(false);
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    use_key(sim, OTHER_KEY);
    sim.storage.heal();
    assert_contains(sim.failure(started), "but the key file holds key");
}

#[test]
fn schedule_encrypts_its_backups_and_deletes_expired_ones() {
    let sim = &mut BackupCluster::new(1);
    use_key(sim, KEY);
    sim.fill(5, 0);
    schedules::set(sim, NAME, [10, 20, 10]).unwrap();
    let backups: Vec<_> = (0..4).map(|_| next_backup(sim)).collect();
    assert!(!backups[1].is_full() && !sim.manifests().contains(&backups[0]), "{backups:?}");
    assert!(!any_file_contains(&sim.storage.files(), "value"));
    assert_eq!(sim.restored(None), sim.content(DATA));
}
