//! A real process whose Raft log cannot be written.

use std::path::{Path, PathBuf};

use tokio::process::Command;

use crate::test_node::{BINARY, Process, flotilla};

/// The exit code after a disk fault.
const DISK_FAULT: i32 = 4;

fn marker(dir: &Path) -> Option<PathBuf> {
    let mut paths = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.file_stem().is_some_and(|stem| stem == "DISK_FAULT"))
}

#[tokio::test]
async fn node_stays_down_after_a_disk_fault_until_it_is_cleared() {
    let dir = tempfile::tempdir().unwrap();
    let (store, second) = (dir.path().join("store"), dir.path().join("second"));
    let builder = Process::node(&store).option("fault-marker-dir", second.display()).option("memory", "256MiB");
    let start = |clear_fault: &str| builder.clone().env("FLOTILLA_CLEAR_FAULT", clear_fault).spawn();
    let node = start("");
    let host = node.client_address();
    assert_eq!(flotilla(host, "init").await.0, 0);
    assert_eq!(flotilla(host, "kv put planet earth").await.0, 0);
    node.break_disk();
    node.expect_exit(DISK_FAULT).await;

    // Either marker keeps the node down.
    let in_store = marker(&store).unwrap();
    let id = in_store.extension().unwrap().to_str().unwrap();
    std::fs::remove_file(&in_store).unwrap();
    let text = start("").expect_exit(DISK_FAULT).await;
    assert!(text.contains(&format!("--clear-fault {id}")) && text.contains("Raft log"), "{text}");
    std::fs::rename(marker(&second).unwrap(), &in_store).unwrap();
    start("another").expect_exit(DISK_FAULT).await;

    let node = start(id);
    assert_eq!(flotilla(host, "ready --wait=2m").await.0, 0);
    assert_eq!(flotilla(host, "kv get planet").await, (0, "earth\n".to_owned()));

    // The option that cleared the first fault does not clear the second.
    node.break_disk();
    node.expect_exit(DISK_FAULT).await;
    start(id).expect_exit(DISK_FAULT).await;
    let mut clear = Command::new(BINARY);
    clear.args(["store", "clear-fault", "--store=store", "--fault-marker-dir=second"]).current_dir(dir.path());
    let output = clear.output().await.unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"cleared disk fault"), "{output:?}");
    assert_eq!((marker(&store), marker(&second)), (None, None));
}
