//! A real process whose Raft log cannot be written.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tokio::process::{Child, Command};

use crate::lifecycle::{flotilla, soon};

const BINARY: &str = env!("CARGO_BIN_EXE_flotilla");

/// Starts a node that ignores SIGXFSZ, so that a write beyond its file size limit fails instead of killing it.
fn start(dir: &Path, listen: &str, clear_fault: &str) -> Child {
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' XFSZ; exec \"$@\"", "sh", BINARY, "start", "--insecure", "--listen", listen]);
    command.args(["--peer-listen=127.0.0.1:0", "--http=127.0.0.1:0", "--disk-reserve=1MiB", "--memory=256MiB"]);
    command.args(["--store=store", "--fault-marker-dir=second"]).env("FLOTILLA_CLEAR_FAULT", clear_fault);
    command.current_dir(dir).env("RUST_LOG", "error").stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

async fn exits_with_disk_fault(node: Child) -> String {
    let output = soon("the node to exit", node.wait_with_output()).await.unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(4), "{text}");
    text
}

/// Makes the node's next write to its log fail. The limit still allows writing a marker.
async fn break_disk(node: Child) {
    let (pid, bytes) = (Pid::from_raw(node.id().unwrap().try_into().unwrap()), Some(512));
    prlimit(pid, Resource::Fsize, Rlimit { current: bytes, maximum: bytes }).unwrap();
    exits_with_disk_fault(node).await;
}

fn marker(dir: &Path) -> Option<PathBuf> {
    let mut paths = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.file_stem().is_some_and(|stem| stem == "DISK_FAULT"))
}

#[tokio::test]
async fn node_stays_down_after_a_disk_fault_until_it_is_cleared() {
    let dir = tempfile::tempdir().unwrap();
    let (store, second) = (dir.path().join("store"), dir.path().join("second"));
    // No other test binds to this IP address, so the port stays free.
    let host = TcpListener::bind("127.0.43.5:0").unwrap().local_addr().unwrap();
    let start = |clear_fault: &str| start(dir.path(), &host.to_string(), clear_fault);
    let node = start("");
    assert_eq!(flotilla(host, "init").await.0, 0);
    assert_eq!(flotilla(host, "kv put planet earth").await.0, 0);
    break_disk(node).await;

    // Either marker keeps the node down.
    let in_store = marker(&store).unwrap();
    let id = in_store.extension().unwrap().to_str().unwrap();
    std::fs::remove_file(&in_store).unwrap();
    let text = exits_with_disk_fault(start("")).await;
    assert!(text.contains(&format!("--clear-fault {id}")) && text.contains("Raft log"), "{text}");
    std::fs::rename(marker(&second).unwrap(), &in_store).unwrap();
    exits_with_disk_fault(start("another")).await;

    let node = start(id);
    assert_eq!(flotilla(host, "ready --wait=2m").await.0, 0);
    assert_eq!(flotilla(host, "kv get planet").await, (0, "earth\n".to_owned()));

    // The option that cleared the first fault does not clear the second.
    break_disk(node).await;
    exits_with_disk_fault(start(id)).await;
    let mut clear = Command::new(BINARY);
    clear.args(["store", "clear-fault", "--store=store", "--fault-marker-dir=second"]).current_dir(dir.path());
    let output = clear.output().await.unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"cleared disk fault"), "{output:?}");
    assert_eq!((marker(&store), marker(&second)), (None, None));
}
