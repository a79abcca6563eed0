//! What a backup contains, and what each kind of restore takes from it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_backup::RestoreTarget;
use flotilla_coordination::{Action, NewTask, WriteConditions};
use flotilla_placement::{Member, Membership, Policy};
use flotilla_sim::with_stack;
use flotilla_system::auth::{self, Actor, Catalog, Change};
use flotilla_system::policies;
use flotilla_system::registry::{Registry, VersionState};
use flotilla_types::{ClusterVersion, KeySpan, Locality, StoreId, VersionRange};

use super::harness::{
    BackupCluster, Content, DATA, GATEWAY, HOUR, NO_KEYS, assert_contains, bytes, copy_to, key, name, span,
};
use super::storage::Files;
use crate::coordination::harness::puts;

/// The example of RFC 7677.
const VERIFIER: &str = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
    WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";
/// The length of a file's header, which is followed by an LZ4 block.
const HEADER_BYTES: usize = 21;

pub(super) fn create_user(sim: &mut BackupCluster, name: &str, verifier: Option<&str>) {
    let (name, password) = (name.to_owned(), verifier.map(|verifier| verifier.parse().unwrap()));
    let change = Change::Create { name, login: true, password, member_of: BTreeSet::new(), if_not_exists: false };
    let root = Actor { user: auth::ROOT, generation: None };
    sim.ok(auth::change(&sim.router(), &sim.node(GATEWAY).events, root, sim.id(), &change, sim.deadline()));
}

fn verifier(sim: &mut BackupCluster, user: &str) -> Option<String> {
    let catalog = sim.ok(auth::read_if_newer(&sim.router(), &Catalog::builtin(), sim.deadline())).unwrap();
    catalog.verifier(user).map(|(verifier, _)| verifier.into())
}

fn set_policy(sim: &mut BackupCluster, prefix: &str, change: fn(&mut Policy)) {
    let member = |id| Member { store: StoreId(id), locality: Locality::default(), membership: Membership::Active };
    let (members, events) = ([1, 2, 3, 4, 5].map(member), sim.node(GATEWAY).events);
    sim.ok(policies::set(&sim.router(), &events, &members, Some(&span(prefix)), change, sim.deadline()));
}

fn policy(sim: &mut BackupCluster, prefix: &str) -> Policy {
    let policies = sim.ok(policies::read(&sim.router(), sim.deadline()));
    policies.spans().iter().find(|entry| entry.span == span(prefix)).unwrap().policy.clone()
}

/// Returns the files of a full and an incremental backup that hold every kind of data.
fn back_up_everything() -> Files {
    let sim = &mut BackupCluster::new(1);
    sim.write(&["changed", "deleted", "kept"], "old");
    sim.write(&["empty"], "");
    sim.sql("CREATE TABLE ships (id serial PRIMARY KEY, name text UNIQUE); INSERT INTO ships (name) VALUES ('Fram')");
    create_user(sim, "alice", Some(VERIFIER));
    sim.ok(sim.coordinator().subscribe(sim.id(), &name("news"), &name("reader"), sim.deadline()));
    let owned = WriteConditions { session: Some(sim.session(HOUR)), fences: Vec::new() };
    sim.ok(sim.coordinator().transact_if(sim.id(), &puts(&["detached", "owned"], "old"), &owned, sim.deadline()));
    sim.full_backup();

    sim.write(&["changed", "detached"], "new");
    set_policy(sim, "kept", |policy| policy.replicas = 5);
    let task = NewTask { payload: bytes("task"), delay: Duration::ZERO, attempts_max: 5 };
    let publish = Action::Publish(name("news"), vec![bytes("message")]);
    sim.execute(&[Action::Enqueue(name("work"), vec![task]), publish, Action::Write(key("deleted"), None)]).unwrap();
    sim.incremental_backup();
    sim.storage.files()
}

/// Restores the result of [`back_up_everything`] into a new cluster, and uses each kind of data.
fn check_everything(files: Files) {
    let sim = &mut BackupCluster::new(2);
    sim.storage.set_files(files);
    assert_contains(sim.verify(None).progress.status, "2 backups are intact");
    sim.restore(RestoreTarget::Cluster, None);

    let expected = [("changed", "new"), ("detached", "new"), ("empty", ""), ("kept", "old")];
    assert_eq!(sim.content(""), Content::from(expected.map(|(key, value)| (bytes(key), bytes(value)))));
    assert_eq!(sim.sql("SELECT id FROM ships WHERE name = 'Fram'"), ["1"]);
    assert_eq!(sim.sql("INSERT INTO ships (name) VALUES ('Maud') RETURNING id > 1"), ["t"]);
    assert_eq!(verifier(sim, "alice").as_deref(), Some(VERIFIER));
    assert_eq!(policy(sim, "kept").replicas, 5);
    let (coordinator, until) = (sim.coordinator(), sim.deadline());
    assert_eq!(sim.ok(coordinator.claim(sim.id(), &name("work"), 1, HOUR, until, until + HOUR))[0].payload, "task");
    assert_eq!(sim.ok(coordinator.pull(&name("news"), &name("reader"), 1, until, until + HOUR))[0].payload, "message");
}

#[test]
fn cluster_restore_has_all_data_except_the_keys_of_sessions() {
    with_stack(|| check_everything(back_up_everything()));
}

fn read_files(root: &Path, directory: &Path) -> Files {
    let mut files = Files::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(read_files(root, &path));
        } else {
            files.insert(path.strip_prefix(root).unwrap().display().to_string(), fs::read(&path).unwrap().into());
        }
    }
    files
}

/// `golden/` has one collection per cluster version. `UPDATE=1` adds that of a new version, and changes no other.
#[test]
fn backups_of_all_cluster_versions_stay_readable() {
    let golden = PathBuf::from("tests/backup/golden");
    let current = golden.join(format!("v{}", VersionRange::BINARY.max.0));
    if !current.exists() {
        assert!(std::env::var_os("UPDATE").is_some(), "{} is missing: run this test with UPDATE=1", current.display());
        for (path, content) in with_stack(back_up_everything) {
            fs::create_dir_all(current.join(&path).parent().unwrap()).unwrap();
            fs::write(current.join(path), content).unwrap();
        }
    }
    for collection in fs::read_dir(golden).unwrap().map(|entry| entry.unwrap().path()) {
        with_stack(|| check_everything(read_files(&collection, &collection)));
    }
}

#[test]
fn backup_of_a_development_build_is_not_restored() {
    let (sim, collection) = (&mut BackupCluster::new(1), Path::new("tests/backup/unsupported"));
    sim.storage.set_files(read_files(collection, collection));
    let started = sim.start_restore(RestoreTarget::Cluster, None);
    assert_contains(sim.failure(started), "cluster version 14, which only development builds wrote");
}

#[test]
fn backup_of_a_newer_cluster_version_is_not_restored() {
    let (source, newer) = (&mut BackupCluster::new(1), ClusterVersion(VersionRange::BINARY.max.0 + 1));
    // No node has heard of this finalization yet.
    let finalize = |registry: &mut Registry| registry.versions = VersionState::at(newer);
    source.ok(Registry::update(&source.router(), source.deadline(), finalize));
    source.write(&["key"], "value");
    assert_eq!(source.full_backup().cluster_version, newer.0);

    let sim = &mut source.another();
    let started = sim.start_restore(RestoreTarget::Cluster, None);
    assert_contains(sim.failure(started), &format!("needs cluster version {newer}"));
}

#[test]
fn no_file_has_the_key_that_signs_tokens() {
    let sim = &mut BackupCluster::new(1);
    create_user(sim, "alice", Some(VERIFIER));
    sim.full_backup();
    create_user(sim, "bob", None);
    sim.incremental_backup();
    sim.start_log();
    create_user(sim, "carol", None);
    sim.await_log();

    let record = sim.ok(sim.router().get(auth::catalog_key(), sim.deadline())).row.unwrap().value;
    let secret = &str::from_utf8(&record).unwrap().split_once(r#""signing_key":"#).unwrap().1[..32];
    let unpack = |file: bytes::Bytes| lz4_flex::block::decompress(&file[HEADER_BYTES..], 1 << 20).unwrap();
    let payloads: Vec<_> = sim.storage.files().into_values().flat_map(unpack).collect();
    let text = String::from_utf8_lossy(&payloads);
    assert_eq!((text.matches(VERIFIER).count(), text.matches(secret).count()), (4, 0));
}

#[test]
fn existing_users_and_policies_are_kept_and_reported() {
    let source = &mut BackupCluster::new(1);
    create_user(source, "alice", Some(VERIFIER));
    set_policy(source, "a", |policy| policy.replicas = 5);
    source.full_backup();

    let sim = &mut source.another();
    create_user(sim, "alice", None);
    set_policy(sim, "a", |policy| policy.non_voters = 1);
    let status = sim.restore(RestoreTarget::Cluster, None).progress.status;
    assert_contains(&status, "alice already exists");
    assert_contains(&status, "the cluster already has one");
    assert_eq!((verifier(sim, "alice"), policy(sim, "a").replicas), (None, 3));
}

#[test]
fn span_restore_writes_only_its_keys() {
    let (source, mut expected) = BackupCluster::with_backup(60);
    let sim = &mut source.another();
    sim.write(&["data/010", "data/042"], "neighbour");
    let job = sim.restore(RestoreTarget::Span(KeySpan { start: key("data/011"), end: key("data/042") }), None);

    expected.retain(|key, _| (bytes("011")..bytes("042")).contains(key));
    assert_contains(job.progress.status, &format!("restored {} keys", expected.len()));
    expected.extend(["010", "042"].map(|key| (bytes(key), bytes("neighbour"))));
    assert_eq!(sim.content(DATA), expected);
}

#[test]
fn deleted_keys_are_restored_in_place() {
    let (mut sim, expected) = BackupCluster::with_backup(20);
    for _ in 0..2 {
        let deletions: Vec<_> = sim.scan(key(DATA)).rows.into_iter().map(|row| Action::Write(row.key, None)).collect();
        sim.execute(&deletions).unwrap();
        sim.restore(RestoreTarget::Span(span(DATA)), None);
        assert_eq!(sim.content(DATA), expected);
    }
}

#[test]
fn backup_of_an_empty_cluster_can_be_restored() {
    let sim = &mut BackupCluster::new(1);
    assert_eq!((sim.full_backup().files, sim.incremental_backup().files), (0, 0));
    assert_contains(sim.restore(RestoreTarget::Cluster, None).progress.status, "restored 0 keys");
    sim.write(&["a"], "online");
}

#[test]
fn restore_of_a_mistyped_prefix_fails() {
    let (mut sim, _) = BackupCluster::with_backup(10);
    let started = sim.start_restore(RestoreTarget::Span(span("date/")), None);
    assert_contains(sim.failure(started), NO_KEYS);
    sim.write(&["date/1"], "the span is online again");
}

#[test]
fn restore_fails_if_the_list_of_files_does_not_fit_in_memory() {
    let sim = &mut BackupCluster::new(1);
    // Each key gets a file of its own, whose entry holds the key twice.
    let names: Vec<_> = (0..110).map(|number| format!("{DATA}{number:016000}")).collect();
    for names in names.chunks(10) {
        sim.write(names, "value");
    }
    sim.full_backup();
    let started = sim.start_restore(copy_to("copy/"), None);
    assert_contains(sim.failure(started), "raise --memory");
}
