//! A real process whose standard error is a pipe that is never read.

use std::io::{BufRead as _, BufReader, PipeReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::lifecycle::{eventually, flotilla, soon};

/// Starts a node that logs every request to a pipe that is already full. See `disk_fault` for SIGXFSZ.
fn start(dir: &Path, [listen, http]: [SocketAddr; 2]) -> (Child, PipeReader) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' XFSZ; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_flotilla"), "start", "--insecure"]);
    command.args(["--store=store", "--peer-listen=127.0.0.1:0", "--disk-reserve=1MiB", "--memory=256MiB"]);
    command.args([format!("--listen={listen}"), format!("--http={http}")]).env("RUST_LOG", "info,request=debug");
    (command.current_dir(dir).stderr(writer).kill_on_drop(true).spawn().unwrap(), reader)
}

fn pid(node: &Child) -> Pid {
    Pid::from_raw(node.id().unwrap().try_into().unwrap()).unwrap()
}

async fn lines_dropped(http: SocketAddr) -> u64 {
    let (mut stream, mut page) = (TcpStream::connect(http).await.unwrap(), String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    stream.read_to_string(&mut page).await.unwrap();
    page.lines().find_map(|line| line.strip_prefix("flotilla_log_lines_dropped_total ")?.parse().ok()).unwrap()
}

/// Two addresses whose ports stay free, because no other test binds to `ip`.
fn addresses(ip: &str) -> [SocketAddr; 2] {
    [(); 2].map(|()| TcpListener::bind((ip, 0)).unwrap()).map(|listener| listener.local_addr().unwrap())
}

#[tokio::test]
async fn node_serves_counts_dropped_lines_and_stops_while_its_log_is_blocked() {
    let (dir, [host, http]) = (tempfile::tempdir().unwrap(), addresses("127.0.44.1"));
    let (mut node, pipe) = start(dir.path(), [host, http]);
    assert_eq!(flotilla(host, "init").await.0, 0);
    let rows = dir.path().join("rows.csv");
    std::fs::write(&rows, (0..1000).fold("key,value\n".to_owned(), |text, n| text + &format!("{n},v\n"))).unwrap();
    let import = async || assert_eq!(flotilla(host, &format!("kv import {}", rows.display())).await.0, 0);
    let dropped = eventually("dropped lines", async || {
        import().await;
        Some(lines_dropped(http).await).filter(|dropped| *dropped > 0)
    })
    .await;

    let read_report = move || {
        let mut lines = BufReader::new(pipe).lines();
        (lines.by_ref().map(Result::unwrap).find(|line| line.contains("log lines were dropped")).unwrap(), lines)
    };
    let (report, _pipe) = soon("the report", tokio::task::spawn_blocking(read_report)).await.unwrap();
    let reported: u64 = report.split(' ').find_map(|field| field.strip_prefix("lines=")?.parse().ok()).unwrap();
    assert!(reported >= dropped && report.ends_with("audit_lines=0"), "{dropped} were dropped: {report}");

    // This fills the pipe again.
    import().await;
    kill_process(pid(&node), Signal::TERM).unwrap();
    assert!(soon("the node to exit", node.wait()).await.unwrap().success());
}

#[tokio::test]
async fn disk_fault_ends_a_node_whose_log_is_blocked_or_closed() {
    let run = async |ip, closes: bool| {
        let (dir, [host, http]) = (tempfile::tempdir().unwrap(), addresses(ip));
        let (mut node, pipe) = start(dir.path(), [host, http]);
        let _pipe = (!closes).then_some(pipe);
        assert_eq!(flotilla(host, "init").await.0, 0);
        assert_eq!(flotilla(host, "kv put planet earth").await.0, 0);
        assert_eq!(lines_dropped(http).await > 0, closes);
        prlimit(Some(pid(&node)), Resource::Fsize, Rlimit { current: Some(512), maximum: Some(512) }).unwrap();
        assert_eq!(soon("the node to exit", node.wait()).await.unwrap().code(), Some(4));
    };
    tokio::join!(run("127.0.44.2", false), run("127.0.44.3", true));
}
