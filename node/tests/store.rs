//! Tests of stores on real disks: single-store behaviour, startup validation, and fault tolerance with three stores.

use std::fs;
use std::io::{Seek, SeekFrom, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::Clock as _;
use flotilla_node::store::{
    DirError, Failure, IncomingSnapshotError, Opened, Space, SpaceProbe, StartError, StoreConfig, StoreDir,
};
use flotilla_range::gc::GcConfig;
use flotilla_range::message::{Envelope, SnapshotHeader, SnapshotId};
use flotilla_range::snapshot::frames::FrameWriter;
use flotilla_storage::engine::{Engine as _, Reader as _, WriteBatch};
use flotilla_storage::keys;
use flotilla_storage::memory::MemoryEngine;
use flotilla_storage::rocks::RocksEngine;
use flotilla_types::{
    ClusterId, KeySpan, Protections, RangeError, RangeId, RangeSettings, ReplicaId, ReplicaKind, ReportCursor,
    SplitAdvice, StoreId,
};

use crate::world::{self, Cluster, config, put, start, store_dir};

const CLUSTER: ClusterId = ClusterId([1; 16]);

#[tokio::test]
async fn acknowledged_writes_survive_restarts() {
    let dir = tempfile::tempdir().unwrap();
    drop(store_dir(dir.path(), CLUSTER, &[1], 1));
    for round in 1..=3u32 {
        let (store, handle) = start(dir.path()).await;
        assert_eq!(handle.boot(), round);
        for earlier in 1..round {
            assert_eq!(world::get(&handle, &format!("k{earlier}")).await, Some(format!("v{earlier}")));
        }
        world::write(&handle, put(&format!("k{round}"), &format!("v{round}"))).await;
        assert_eq!(world::get(&handle, &format!("k{round}")).await, Some(format!("v{round}")));
        assert_eq!(handle.inspect().await.len(), 6);
        assert!(handle.inspect_range(world::USER).await.unwrap().leads);
        world::close(store).await;
        let after = handle.request(world::get_request("k1")).await;
        assert!(matches!(after, Err(RangeError::StoreNotServing { .. })), "a handle may outlive its store: {after:?}");
    }
}

#[tokio::test]
async fn acknowledged_verdict_survives_a_crash() {
    let (mut cluster, store) = (Cluster::start(1).await, StoreId(1));
    cluster.write(put("k", "v")).await;
    cluster.handle(store).report_check(world::USER, None, true).await.unwrap();
    cluster.kill(store).await;
    cluster.restart(store).await;
    assert_eq!(cluster.handle(store).diverged_ranges().await.len(), 1);
    cluster.close().await;
}

#[tokio::test]
async fn store_reports_split_keys_and_gateways_before_and_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    drop(store_dir(dir.path(), CLUSTER, &[1], 1));
    let mut cursor = ReportCursor::default();
    // In the first run all data is in memtables, and in the second all of it is in SSTs.
    for writes in [70, 0] {
        let (store, handle) = start(dir.path()).await;
        for number in 0..writes {
            world::write(&handle, put(&format!("k{number:02}"), &"v".repeat(4096))).await;
        }
        handle.apply_settings(RangeSettings { range_max_bytes: 256 << 10, ..RangeSettings::DEFAULT });
        let poll = async {
            loop {
                let _ = handle.request_from(StoreId(9), world::get_request("k00"), None).await;
                let changes = handle.range_changes(cursor).await.unwrap();
                cursor = changes.cursor;
                let mut reports = changes.ranges.into_iter().filter(|report| report.split.is_some());
                if let Some(report) = reports.find(|report| report.gateways.iter().any(|from| from.0 == StoreId(9))) {
                    return report;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let report = tokio::time::timeout(Duration::from_secs(60), poll).await.unwrap();
        assert_eq!(report.split, Some(SplitAdvice::Size(vec![flotilla_types::keys::user(b"k35")])));
        assert!((280 << 10..300 << 10).contains(&report.size_bytes.unwrap()), "{report:?}");
        assert_eq!(handle.inspect_range(world::USER).await.unwrap().size_bytes, report.size_bytes);

        let health = handle.health();
        assert!(health.cpus > 0 && (1..=health.capacity_bytes).contains(&health.available_bytes), "{health:?}");
        assert!(health.log_sync > Duration::ZERO && !health.declines_leadership, "{health:?}");
        handle.drain(Duration::ZERO).await;
        assert!(handle.health().declines_leadership);
        world::close(store).await;
    }
}

#[tokio::test]
async fn expired_versions_are_unreadable_and_garbage_collected() {
    let gc = GcConfig {
        ttl: Duration::from_secs(4),
        interval: Duration::from_millis(100),
        min_garbage_bytes: 1,
        ..GcConfig::default()
    };
    let dir = tempfile::tempdir().unwrap();
    drop(store_dir(dir.path(), CLUSTER, &[1], 1));
    let config = || StoreConfig { gc, ..config() };
    let (store, handle) = world::start_with(dir.path(), config()).await;
    handle.apply_settings(RangeSettings { gc_ttl: gc.ttl, ..RangeSettings::DEFAULT });
    world::write(&handle, put("k", "old")).await;
    let handles = std::slice::from_ref(&handle);
    let at = world::request_until_ok(handles, world::get_request("k")).await.timestamp;
    for n in 0..10 {
        world::write(&handle, put("k", &n.to_string())).await;
    }
    let last = world::request_until_ok(handles, world::get_request("k")).await.timestamp;
    // Writes keep the range awake.
    let threshold = loop {
        world::write(&handle, put("busy", "x")).await;
        // The GC threshold only rises after the protected timestamps have been read. Report that there are none.
        let as_of = world::request_until_ok(handles, world::get_request("busy")).await.timestamp;
        handle.protections(Protections { as_of, list: Vec::new() }, flotilla_types::GcTtls::default());
        let threshold = handle.inspect_range(world::USER).await.unwrap().gc_threshold;
        if threshold >= last {
            break threshold;
        }
    };
    assert!(world::is_below_gc_threshold(&handle, "k", at).await);
    world::close(store).await;
    // The GC threshold and the latest version both survive a restart.
    let (store, handle) = world::start_with(dir.path(), config()).await;
    assert_eq!(world::get(&handle, "k").await, Some("9".to_owned()));
    assert!(handle.inspect_range(world::USER).await.unwrap().gc_threshold >= threshold);
    assert!(world::is_below_gc_threshold(&handle, "k", at).await);
    world::close(store).await;
    let engine = RocksEngine::open(&dir.path().join("kv"), config().engine).unwrap();
    let span = keys::version_span(&KeySpan::point(flotilla_types::keys::user(b"k")));
    let versions = || {
        let mut cursor = engine.cursor(&span.0, &span.1);
        let (mut there, mut count) = (cursor.seek(&span.0).unwrap(), 0);
        while there {
            count += 1;
            there = cursor.next().unwrap();
        }
        count
    };
    engine.gc().publish(&KeySpan::ALL, threshold);
    engine.collect(&span);
    assert_eq!(versions(), 1);
}

#[tokio::test]
async fn restarted_store_is_unready_until_its_clock_passes_the_bound() {
    let dir = tempfile::tempdir().unwrap();
    drop(store_dir(dir.path(), CLUSTER, &[1], 1));
    let (store, handle) = start(dir.path()).await;
    world::write(&handle, put("k", "v")).await;
    let bound = handle.clock().bound();
    world::close(store).await;
    let (store, handle) = start(dir.path()).await;
    let early = handle.request(world::get_request("k")).await;
    // On a loaded machine, the restart itself may take until after the bound.
    let has_passed = handle.clock().physical() > bound;
    assert!(has_passed || matches!(early, Err(RangeError::StoreNotServing { .. })), "{early:?}");
    assert_eq!(world::get(&handle, "k").await, Some("v".to_owned()));
    assert!(handle.clock().wait_for_now().await > bound);
    world::close(store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_stores_survive_the_crash_and_restart_of_one() {
    let mut cluster = Cluster::start(3).await;
    for n in 0..50 {
        cluster.write(put(&format!("k{n:02}"), &format!("a{n}"))).await;
    }
    let leader = cluster.leader().await;
    cluster.kill(leader).await;
    for n in 0..50 {
        cluster.write(put(&format!("k{n:02}"), &format!("b{n}"))).await;
    }
    assert_ne!(cluster.leader().await, leader);
    cluster.restart(leader).await;
    for n in 0..50 {
        assert_eq!(cluster.get(&format!("k{n:02}")).await, Some(format!("b{n}")));
    }
    let checksums = cluster.settle().await;
    assert!(
        checksums.len() == 3 && checksums.iter().all(|checksum| *checksum == checksums[0]),
        "replicas differ: {checksums:?}"
    );
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_transfers_leadership() {
    let mut cluster = Cluster::start(3).await;
    cluster.write(put("k", "v")).await;
    let leader = cluster.leader().await;
    for _ in 0..3 {
        assert!(cluster.drain(leader, Duration::from_secs(20)).await, "every range has another voter to lead it");
        // A store with a stalled log reports a completed drain while it still leads, so retry.
        if cluster.leader().await != leader {
            break;
        }
    }
    assert_eq!(cluster.get("k").await, Some("v".to_owned()));
    assert_ne!(cluster.leader().await, leader);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_from_a_snapshot_survives_a_crash() {
    let mut cluster = Cluster::start(3).await;
    let value = "v".repeat(50_000);
    for n in 0..60 {
        cluster.write(put(&format!("k{n:02}"), &value)).await;
    }
    cluster.join(StoreId(4)).await;
    cluster.move_to(world::USER, &[1, 2, 4]).await;
    cluster.compare(world::USER, 1).await;
    cluster.kill(StoreId(4)).await;
    cluster.write(put("while", "away")).await;
    cluster.restart(StoreId(4)).await;
    cluster.move_to(world::USER, &[2, 3, 4]).await;
    assert_eq!(cluster.get("while").await, Some("away".to_owned()));
    assert_eq!(cluster.get("k59").await, Some(value));
    cluster.compare(world::USER, 2).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unflushed_split_survives_a_crash_on_every_store() {
    let mut cluster = Cluster::start(3).await;
    for n in 0..20 {
        cluster.write(put(&format!("k{n:02}"), "old")).await;
    }
    let right = cluster.split(world::USER, "k10", 101).await;
    assert_eq!(right.range, RangeId(101));
    cluster.write_in(RangeId(101), put("k15", "new")).await;
    for store in 1..=3 {
        // In the copied files the split has not been flushed to the engine, but the right-hand range's log is durable.
        cluster.kill(StoreId(store)).await;
        cluster.restart(StoreId(store)).await;
        assert_eq!(cluster.get_in(RangeId(101), "k15").await, Some("new".to_owned()));
        assert_eq!(cluster.get("k05").await, Some("old".to_owned()));
    }
    cluster.compare(world::USER, 1).await;
    cluster.compare(RangeId(101), 1).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_with_a_stuck_thread_fails_its_requests_until_the_thread_runs_again() {
    let mut cluster = Cluster::start(3).await;
    cluster.write(put("k", "before")).await;
    let stuck = cluster.handle(cluster.leader().await);
    let release = cluster.block_sends(stuck.store());
    let execute = |request| tokio::time::timeout(Duration::from_secs(60), stuck.request(request));
    let in_flight = execute(world::put_request("other", "lost")).await.unwrap();
    assert!(matches!(in_flight, Err(RangeError::Ambiguous { .. })), "{in_flight:?}");
    let later = execute(world::get_request("k")).await.unwrap();
    assert!(matches!(later, Err(RangeError::StoreNotServing { .. })), "{later:?}");
    cluster.write(put("k", "after")).await;

    drop(release);
    let serves = async {
        while matches!(stuck.request(world::get_request("k")).await, Err(RangeError::StoreNotServing { .. })) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), serves).await.unwrap();
    assert_eq!(cluster.get("k").await, Some("after".to_owned()));
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_jump_suspends_only_its_own_store() {
    let mut cluster = Cluster::start(3).await;
    cluster.write(put("k", "before")).await;
    let leader = cluster.leader().await;
    let skewed = cluster.handle(leader);
    skewed.clock().set_skew_ns(3_600_000_000_000);
    let rejects = async {
        while !matches!(skewed.request(world::get_request("k")).await, Err(RangeError::StoreNotServing { .. })) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), rejects).await.unwrap();
    // The other stores reject its timestamps and continue without it.
    cluster.write(put("k", "after")).await;
    assert_eq!(cluster.get("k").await, Some("after".to_owned()));
    for other in cluster.handles().iter().filter(|other| other.store() != leader) {
        assert!(other.clock().peek() < skewed.clock().peek().minus(Duration::from_secs(3000)));
    }
    let still = skewed.request(world::get_request("k")).await;
    assert!(matches!(still, Err(RangeError::StoreNotServing { .. })), "{still:?}");
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrected_clock_is_trusted_again() {
    let mut cluster = Cluster::start(3).await;
    cluster.write(put("k", "before")).await;
    let leader = cluster.leader().await;
    let skewed = cluster.handle(leader);
    skewed.clock().set_skew_ns(-240_000_000);
    let serves = |wanted: bool| {
        let skewed = skewed.clone();
        async move {
            loop {
                let result = skewed.request(world::get_request("k")).await;
                if matches!(result, Err(RangeError::StoreNotServing { .. })) != wanted {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(60), serves(false)).await.unwrap();
    skewed.clock().set_skew_ns(0);
    tokio::time::timeout(Duration::from_secs(60), serves(true)).await.unwrap();
    cluster.write(put("k", "after")).await;
    assert_eq!(cluster.get("k").await, Some("after".to_owned()));
    cluster.close().await;
}

fn open_error(dir: &Path) -> DirError {
    match world::open_dir(dir) {
        Err(error) => error,
        Ok(opened) => panic!("opened: {opened:?}"),
    }
}

async fn start_error(dir: &Path) -> StartError {
    let Ok(Opened::Store(opened)) = world::open_dir(dir) else { panic!("the directory layout should be valid") };
    match world::try_start(opened, config()).await {
        Err(error) => error,
        Ok(_) => panic!("the store should not start"),
    }
}

#[test]
fn foreign_directory_is_rejected_and_not_modified() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("thesis.tex"), "years of work").unwrap();
    let error = open_error(dir.path());
    assert!(matches!(&error, DirError::Foreign { found, .. } if found == "thesis.tex"), "{error}");
    assert!(error.to_string().contains("use an empty directory"));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no file was created");
    fs::create_dir(dir.path().join("log")).unwrap();
    assert!(matches!(open_error(dir.path()), DirError::Foreign { .. }), "`log` alone does not make a store");
}

#[test]
fn locked_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let held = store_dir(dir.path(), CLUSTER, &[1], 1);
    assert!(matches!(StoreDir::open(dir.path()), Err(DirError::Locked { .. })));
    drop(held);
    assert!(world::open_dir(dir.path()).is_ok());
}

#[test]
fn missing_part_is_reported_by_name() {
    for part in ["IDENT", "FORMAT", "kv", "log", "kv/CURRENT", "log/sync.mark"] {
        let dir = tempfile::tempdir().unwrap();
        drop(store_dir(dir.path(), CLUSTER, &[1], 1));
        fs::rename(dir.path().join(part), dir.path().join("elsewhere")).unwrap();
        let error = open_error(dir.path());
        assert!(matches!(error, DirError::Missing { part: missing, .. } if missing == part), "{part}: {error}");
    }
}

#[test]
fn store_of_a_development_build_is_rejected_and_not_modified() {
    let dir = tempfile::tempdir().unwrap();
    drop(store_dir(dir.path(), CLUSTER, &[1], 1));
    // Opening a supported store removes this file.
    fs::write(dir.path().join("NEW"), "").unwrap();
    let files = || -> std::collections::BTreeMap<_, _> {
        let entries = ["", "kv", "log"].into_iter().flat_map(|part| fs::read_dir(dir.path().join(part)).unwrap());
        entries.map(|entry| entry.unwrap().path()).map(|path| (path.clone(), fs::read(path).ok())).collect()
    };
    for format in ["format 1", "format 3", "format 9", "cluster version 2", "cluster version 10"] {
        fs::write(dir.path().join("FORMAT"), format!("flotilla store, {format}\n")).unwrap();
        let before = files();
        let error = open_error(dir.path());
        assert!(matches!(&error, DirError::Format { found, .. } if found.ends_with(format)), "{error}");
        assert!(error.to_string().contains("Create a new cluster"), "{error}");
        assert!(files() == before, "the store with {format} was modified");
    }
}

#[test]
fn uuid_survives_a_crash_during_store_creation() {
    let dir = tempfile::tempdir().unwrap();
    let uuid = |opened| match opened {
        Opened::Fresh(fresh) => fresh.uuid(),
        Opened::Store(_) => panic!("the directory should hold no store"),
    };
    let first = uuid(world::open_dir(dir.path()).unwrap());
    // Simulate a crash while the store is being created.
    fs::create_dir(dir.path().join("kv")).unwrap();
    fs::write(dir.path().join("FORMAT"), "half").unwrap();
    let Ok(Opened::Fresh(again)) = world::open_dir(dir.path()) else { panic!("the directory should still be fresh") };
    assert_eq!(again.uuid(), first);
    let made = again.join_cluster(CLUSTER, StoreId(4)).unwrap();
    assert_eq!((made.identity().uuid, made.identity().store), (first, StoreId(4)));
}

#[tokio::test]
async fn directory_mixing_two_stores_is_rejected() {
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    drop(store_dir(one.path(), CLUSTER, &[1], 1));
    drop(store_dir(other.path(), CLUSTER, &[2], 2));
    fs::copy(other.path().join("IDENT"), one.path().join("IDENT")).unwrap();
    let error = start_error(one.path()).await;
    assert!(matches!(error, StartError::Dir(DirError::Identity { .. })), "{error}");
    assert_eq!(error.exit_code(), 3);

    let third = tempfile::tempdir().unwrap();
    drop(store_dir(third.path(), CLUSTER, &[3], 3));
    fs::remove_dir_all(third.path().join("kv")).unwrap();
    fs::rename(other.path().join("kv"), third.path().join("kv")).unwrap();
    let error = start_error(third.path()).await;
    assert!(matches!(error, StartError::Dir(DirError::Identity { part: "kv", .. })), "{error}");
}

#[test]
fn corrupt_identity_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(store_dir(dir.path(), CLUSTER, &[1], 1));
    let mut bytes = fs::read(dir.path().join("IDENT")).unwrap();
    bytes[5] ^= 1;
    fs::write(dir.path().join("IDENT"), bytes).unwrap();
    assert!(matches!(open_error(dir.path()), DirError::Identity { part: "IDENT", .. }));
}

#[tokio::test]
async fn losing_synced_log_batches_fences_the_store() {
    let dir = tempfile::tempdir().unwrap();
    drop(store_dir(dir.path(), CLUSTER, &[1], 1));
    let (store, handle) = start(dir.path()).await;
    for n in 0..20 {
        world::write(&handle, put(&format!("k{n}"), "v")).await;
    }
    world::close(store).await;
    // Zero the last 1,000 bytes of the log, as if the disk had acknowledged a sync without performing it.
    let mut files: Vec<_> = fs::read_dir(dir.path().join("log")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "raftlog"));
    files.sort();
    let last = files.last().unwrap();
    let content = fs::read(last).unwrap();
    let end = content.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let mut file = fs::File::options().write(true).open(last).unwrap();
    file.seek(SeekFrom::Start((end - 1000) as u64)).unwrap();
    file.write_all(&vec![0; 1000]).unwrap();
    drop(file);
    let error = start_error(dir.path()).await;
    assert!(matches!(error, StartError::Fenced { store: StoreId(1), .. }), "{error}");
    assert!(error.to_string().contains("is fenced"));
    assert_eq!(error.exit_code(), 3);
}

/// A disk whose free space is set by the test.
struct FakeDisk(std::sync::atomic::AtomicU64);

impl SpaceProbe for FakeDisk {
    fn space(&self, _: &Path) -> std::io::Result<Space> {
        Ok(Space { free: self.0.load(std::sync::atomic::Ordering::Relaxed), total: 1 << 40 })
    }
}

#[tokio::test]
async fn full_disk_is_fatal_and_prevents_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let opened = store_dir(dir.path(), CLUSTER, &[1], 1);
    let disk = Arc::new(FakeDisk((1 << 30).into()));
    let (failure, mut failures) = tokio::sync::mpsc::channel(4);
    let on_failure = flotilla_node::store::OnFailure::new(move |reported| drop(failure.try_send(reported)));
    let space: Arc<dyn SpaceProbe> = Arc::clone(&disk) as _;
    let config = StoreConfig { space, on_failure, reserve_bytes: Some(4 << 20), ..config() };
    let (store, handle) = world::try_start(opened, config.clone()).await.unwrap();
    world::write(&handle, put("k", "v")).await;
    disk.0.store(1000, std::sync::atomic::Ordering::Relaxed);
    let reported = tokio::time::timeout(Duration::from_secs(60), failures.recv()).await.unwrap().unwrap();
    assert_eq!((&reported, reported.exit_code()), (&Failure::DiskFull, 5));
    assert!(!dir.path().join("reserve").exists(), "the reserve was released first");
    world::close(store).await;
    let Ok(Opened::Store(opened)) = world::open_dir(dir.path()) else { panic!("the directory should hold a store") };
    let Err(error) = world::try_start(opened, config.clone()).await else { panic!("the store should not start") };
    assert_eq!(error.exit_code(), 5, "{error}");
    disk.0.store(1 << 30, std::sync::atomic::Ordering::Relaxed);
    let Ok(Opened::Store(opened)) = world::open_dir(dir.path()) else { panic!("the directory should hold a store") };
    let (store, handle) = world::try_start(opened, config).await.unwrap();
    assert_eq!(world::get(&handle, "k").await, Some("v".to_owned()));
    world::close(store).await;
}

#[tokio::test]
async fn nearly_full_store_accepts_only_small_snapshots_of_its_voters() {
    let dir = tempfile::tempdir().unwrap();
    let opened = store_dir(dir.path(), CLUSTER, &[1], 1);
    let disk = Arc::new(FakeDisk((1 << 30).into()));
    let space: Arc<dyn SpaceProbe> = Arc::clone(&disk) as _;
    let (store, handle) = world::try_start(opened, StoreConfig { space, ..config() }).await.unwrap();
    let descriptor = handle.inspect_range(world::USER).await.unwrap().descriptor;
    let (range, spans) = (descriptor.range, keys::spans(descriptor.range, &descriptor.span));
    let id = |number| SnapshotId { from: StoreId(2), number };
    let receive = |number, kind| {
        let envelope = Envelope { range, from: ReplicaId(1), to: ReplicaId(2), lead_epoch: 0, message: Bytes::new() };
        let mut descriptor = descriptor.clone();
        descriptor.replicas[0].kind = kind;
        handle.receive_snapshot(SnapshotHeader { id: id(number), descriptor, envelope })
    };
    let mut snapshot = receive(1, ReplicaKind::Learner).unwrap();
    disk.0.store(4 << 20, std::sync::atomic::Ordering::Relaxed);
    let low_space = async {
        while !handle.is_disk_full() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), low_space).await.unwrap();
    let (sender, mut batch) = (MemoryEngine::new(), WriteBatch::default());
    batch.put(spans[3].0.clone(), Bytes::from_static(b"v"));
    sender.write(&batch).unwrap();
    let frame = FrameWriter::new(&sender, id(2), spans).next_frame().unwrap().unwrap();
    assert_eq!(snapshot.frame(frame.clone()).await, Err(IncomingSnapshotError::Full));
    drop(snapshot);
    assert!(matches!(receive(3, ReplicaKind::Learner), Err(RangeError::DiskFull { .. })));
    let mut snapshot = receive(2, ReplicaKind::Voter).unwrap();
    assert_eq!(snapshot.frame(frame).await, Ok(()));
    assert_eq!(snapshot.frame(vec![0; 1 << 20].into()).await, Err(IncomingSnapshotError::Full));
    drop(snapshot);
    world::close(store).await;
}

#[tokio::test]
async fn closing_a_store_completes_all_requests_in_flight() {
    let dir = tempfile::tempdir().unwrap();
    drop(store_dir(dir.path(), CLUSTER, &[1], 1));
    let (store, handle) = start(dir.path()).await;
    world::write(&handle, put("k", "v")).await;
    let callers: Vec<_> = (0..200)
        .map(|n| {
            let handle = handle.clone();
            tokio::spawn(async move { handle.request(world::put_request(&format!("k{n}"), "w")).await })
        })
        .collect();
    tokio::task::yield_now().await;
    world::close(store).await;
    for caller in callers {
        // Each request must complete, whether with success, a rejection or an ambiguous result.
        let _ = tokio::time::timeout(Duration::from_secs(60), caller).await.unwrap().unwrap();
    }
}
