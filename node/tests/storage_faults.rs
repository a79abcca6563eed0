//! A store stops when it can no longer keep its data, even if none of its writes fails (docs/design/durability.md,
//! "Storage errors").

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flotilla_node::store::{Failure, OnFailure, Space, SpaceProbe, Store, StoreConfig, StoreHandle};
use flotilla_range::message::{Envelope, SnapshotHeader, SnapshotId};
use flotilla_range::snapshot::frames::FrameWriter;
use flotilla_storage::engine::{Engine as _, WriteBatch};
use flotilla_storage::keys;
use flotilla_storage::memory::MemoryEngine;
use flotilla_types::{ClusterId, ReplicaId, StoreId};
use rustix::fs::{RenameFlags, renameat_with};
use tokio::sync::mpsc;

use crate::test_node::{TIMEOUT, soon};
use crate::world::{self, put};

/// A disk that is small, so that it is polled often, and that can fail.
#[derive(Default)]
struct Disk(AtomicBool);

impl SpaceProbe for Disk {
    fn space(&self, _: &Path) -> io::Result<Space> {
        let has_failed = self.0.load(Ordering::Relaxed);
        if has_failed { Err(io::Error::other("injected fault")) } else { Ok(Space { free: 1 << 30, total: 1 << 30 }) }
    }
}

/// A store with one unflushed write.
struct Running {
    store: Store,
    handle: StoreHandle,
    disk: Arc<Disk>,
    failures: mpsc::Receiver<Failure>,
    dir: PathBuf,
    _parent: tempfile::TempDir,
}

impl Running {
    async fn start() -> Self {
        let (parent, disk, (sender, failures)) =
            (tempfile::tempdir().unwrap(), Arc::<Disk>::default(), mpsc::channel(8));
        let dir = parent.path().join("store");
        let on_failure = OnFailure::new(move |failure| drop(sender.try_send(failure)));
        let config = StoreConfig { space: Arc::clone(&disk) as _, on_failure, ..world::config() };
        let opened = world::store_dir(&dir, ClusterId([1; 16]), &[1], 1);
        let (store, handle) = world::try_start(opened, config).await.unwrap();
        world::write(&handle, put("k", "v")).await;
        Self { store, handle, disk, failures, dir, _parent: parent }
    }

    /// Asserts that the first failure contains `text`. An idle store flushes after 30 s, which may fail too, so `text`
    /// must not match the error of a flush.
    async fn expect_disk_fault(mut self, text: &str) {
        let failure = tokio::time::timeout(TIMEOUT, self.failures.recv()).await;
        world::close(self.store).await;
        let failure = failure.unwrap_or_else(|_| panic!("the store kept running; expected: {text}")).unwrap();
        assert!(failure.exit_code() == 4 && failure.to_string().contains(text), "expected '{text}': {failure}");
    }
}

#[tokio::test]
async fn deleted_log_directory_is_fatal() {
    let Running { store, mut failures, dir, _parent: parent, .. } = Running::start().await;
    fs::remove_dir_all(dir.join("log")).unwrap();
    // The log's own operations may fail with the same text, so wait for the check of the directory.
    let failure = loop {
        let failure = soon("the store to miss its log directory", failures.recv()).await.unwrap();
        if matches!(failure, Failure::Directory(_)) {
            break failure;
        }
    };
    world::close(store).await;
    assert!(failure.exit_code() == 4 && failure.to_string().contains("No such file"), "{failure}");
    drop(parent);
}

#[tokio::test]
async fn directory_that_is_replaced_by_a_copy_is_fatal() {
    let running = Running::start().await;
    let (copy, parent) = (running.dir.with_file_name("copy"), File::open(running.dir.parent().unwrap()).unwrap());
    world::copy_dir(&running.dir, &copy);
    renameat_with(&parent, "copy", &parent, "store", RenameFlags::EXCHANGE).unwrap();
    running.expect_disk_fault("replaced").await;
}

#[tokio::test]
async fn file_system_that_cannot_be_queried_is_fatal() {
    let running = Running::start().await;
    running.disk.0.store(true, Ordering::Relaxed);
    running.expect_disk_fault("injected fault").await;
}

#[tokio::test]
async fn failed_flush_at_shutdown_is_fatal() {
    let Running { store, mut failures, dir, _parent: parent, .. } = Running::start().await;
    // The flush cannot create its SST, because directories have taken all the names that it might use.
    (1..100).for_each(|number| drop(fs::create_dir(dir.join(format!("kv/{number:06}.sst")))));
    world::close(store).await;
    assert_eq!(failures.try_recv().unwrap().exit_code(), 4);
    drop(parent);
}

#[tokio::test]
async fn failed_write_of_an_incoming_snapshot_is_fatal() {
    let running = Running::start().await;
    fs::remove_dir(running.dir.join("kv/snap")).unwrap();
    let descriptor = running.handle.inspect_range(world::USER).await.unwrap().descriptor;
    let (range, spans) = (descriptor.range, keys::spans(descriptor.range, &descriptor.span));
    let envelope = Envelope { range, from: ReplicaId(1), to: ReplicaId(2), lead_epoch: 0, message: Bytes::new() };
    let id = SnapshotId { from: StoreId(2), number: 1 };
    let mut snapshot = running.handle.receive_snapshot(SnapshotHeader { id, descriptor, envelope }).unwrap();
    let (sender, mut batch) = (MemoryEngine::new(), WriteBatch::default());
    batch.put(spans[3].0.clone(), Bytes::from_static(b"v"));
    sender.write(&batch).unwrap();
    let mut frames = FrameWriter::new(&sender, id, spans);
    while snapshot.frame(frames.next_frame().unwrap().unwrap()).await.is_ok() {}
    drop(snapshot);
    running.expect_disk_fault("create an SST").await;
}
