//! A damaged backup gives an error that names the file, and clients never see a part of it.

use bytes::Bytes;
use flotilla_kv::KvError;

use super::harness::{BackupCluster, Content, DATA, assert_contains, copy_to};
use super::storage::{Fault, Files, Operation, is_data};

/// Returns a cluster with a chain of three backups.
fn with_chain() -> BackupCluster {
    let (mut sim, _) = BackupCluster::with_backup(20);
    for round in 1..=2 {
        sim.fill(4, round);
        sim.incremental_backup();
    }
    sim
}

/// Replaces each file of a chain in turn with the result of `damage`, which removes the file if it is `None`.
fn check_each_file(damage: impl Fn(&Files, &str) -> Option<Bytes>) {
    let sim = &mut with_chain();
    let intact = sim.storage.files();
    for path in intact.keys() {
        let mut files = intact.clone();
        files.remove(path);
        files.extend(damage(&intact, path).map(|content| (path.clone(), content)));
        let is_harmless = !files.contains_key("COLLECTION");
        sim.storage.set_files(files);
        if is_harmless {
            assert_eq!(sim.restored(None), sim.content(DATA));
            continue;
        }
        for started in [sim.start_verify(None), sim.start_restore(copy_to("new/"), None)] {
            assert_contains(sim.failure(started), &format!("the backup file {path} in"));
        }
        assert_eq!(sim.content("new/"), Content::new(), "{path}");
    }
    sim.storage.set_files(intact);
    sim.restore(copy_to("new/"), None);
    assert_eq!(sim.content("new/"), sim.content(DATA));
}

#[test]
fn truncated_file_is_reported() {
    check_each_file(|files, path| Some(files[path].slice(..files[path].len() - 1)));
}

#[test]
fn flipped_bit_is_reported() {
    check_each_file(|files, path| {
        let mut content = files[path].to_vec();
        content[files[path].len() / 2] ^= 1;
        Some(content.into())
    });
}

#[test]
fn missing_file_is_reported() {
    check_each_file(|_, _| None);
}

#[test]
fn file_that_was_replaced_by_another_is_reported() {
    check_each_file(|files, path| {
        // The last character distinguishes manifests, index files and data files.
        let others = files.iter().filter(|(other, _)| *other != path);
        others.max_by_key(|(other, _)| other.chars().last() == path.chars().last()).map(|(_, content)| content.clone())
    });
}

#[test]
fn damage_affects_only_the_times_that_need_the_files() {
    let sim = &mut with_chain();
    let (full, mut files) = (sim.manifests()[0].id, sim.storage.files());
    let count = files.len();
    files.retain(|path, _| !is_data(path) || path.contains(&full.to_string()));
    let expected = format!("{} files are damaged", count - files.len());
    sim.storage.set_files(files);

    let started = sim.start_verify(None);
    assert_contains(sim.failure(started), &expected);
    sim.verify(Some(full.timestamp()));
    sim.assert_restores(full.timestamp());
}

#[test]
fn damage_after_the_verification_rolls_the_restore_back() {
    let (mut sim, expected) = BackupCluster::with_backup(400);
    let (intact, job) = (sim.storage.files(), sim.restore_half("new/"));
    sim.storage.set_files(Files::new());
    sim.storage.heal();
    sim.wait_until(|sim| {
        // Each of these prefixes is read on its own, because the ranges do not come online at the same moment.
        let reads = ["new/00", "new/1", "new/2", "new/3"].map(|prefix| sim.content_at(prefix, None));
        for read in &reads {
            assert!(matches!(read.as_ref().map(Content::len), Ok(0) | Err(KvError::Offline { .. })), "{read:?}");
        }
        reads.iter().all(Result::is_ok)
    });
    assert_contains(sim.failure(Ok(job)), "is missing");
    assert_eq!(sim.content("new/"), Content::new());

    sim.storage.set_files(intact);
    sim.restore(copy_to("new/"), None);
    assert_eq!(sim.content("new/"), expected);
}

#[test]
fn backup_fails_if_one_of_its_files_disappears() {
    let sim = &mut BackupCluster::new(1);
    sim.fill(50, 0);
    sim.storage.inject_after(Operation::Put, 1, Fault::Block);
    let started = sim.start_backup(false);
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    sim.storage.set_files(sim.storage.files().into_iter().filter(|(path, _)| !is_data(path)).collect());
    sim.storage.heal();
    assert_contains(sim.failure(started), "is missing");
    assert_eq!((sim.manifests(), sim.protections()), (vec![], vec![]));
}

#[test]
fn denied_write_fails_the_backup_and_leaves_nothing() {
    let sim = &mut BackupCluster::new(1);
    sim.fill(50, 0);
    sim.storage.inject_after(Operation::Put, 2, Fault::Deny);
    let started = sim.start_backup(false);
    assert_contains(sim.failure(started), "is denied");
    assert_eq!((sim.storage.backup_files(), sim.protections()), (Files::new(), vec![]));
}

#[test]
fn loss_of_the_newest_manifest_together_with_latest_is_noticed() {
    let sim = &mut with_chain();
    let (backups, mut files) = (sim.manifests(), sim.storage.files());
    files.retain(|path, _| path != "LATEST" && !path.contains(&backups[2].id.to_string()));
    sim.storage.set_files(files);
    assert_contains(sim.start_restore(copy_to("new/"), None).unwrap_err(), "the newest backups may be lost");
    sim.assert_restores(backups[1].id.timestamp());
    sim.full_backup();
    assert_eq!(sim.restored(None), sim.content(DATA));
}

#[test]
fn delayed_write_of_latest_does_not_hide_the_loss_of_a_later_backup() {
    let (mut sim, _) = BackupCluster::with_backup(5);
    sim.storage.inject(|operation, path| (operation == Operation::Put && path == "LATEST").then_some(Fault::Block));
    let job = sim.start_backup(true).unwrap();
    sim.wait_until(|sim| sim.storage.blocked() > 0);
    let later = "manifests/2100-01-01T00-00-00.000Z";
    sim.storage.set_files(sim.storage.files().into_iter().chain([(later.to_owned(), Bytes::new())]).collect());
    sim.storage.heal();
    sim.succeed(job);
    sim.storage.set_files(sim.storage.files().into_iter().filter(|(path, _)| path != later).collect());
    assert_contains(sim.start_restore(copy_to("new/"), None).unwrap_err(), later);
}

#[test]
fn chain_with_a_truncated_file_is_not_continued() {
    let (mut sim, _) = BackupCluster::with_backup(20);
    let mut files = sim.storage.files();
    files.iter_mut().find(|(path, _)| is_data(path)).unwrap().1.truncate(10);
    sim.storage.set_files(files);
    let started = sim.start_backup(true);
    assert_contains(sim.failure(started), "is truncated");
}
