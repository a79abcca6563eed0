//! A real process whose standard error is a pipe that is never read.

use std::io::{BufRead as _, BufReader, PipeReader, Write as _};
use std::path::Path;

use rustix::fs::{OFlags, fcntl_setfl};

use crate::test_node::{Process, eventually, flotilla, soon};

const LINES_DROPPED: &str = "flotilla_log_lines_dropped_total";

/// Starts a node that logs every request to a pipe that is already full.
fn start(dir: &Path) -> (Process, PipeReader) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    let node = Process::node(&dir.join("store")).option("memory", "256MiB").option("log-format", "text");
    (node.env("RUST_LOG", "info,request=debug").spawn_with_stderr(Some(writer.into())), reader)
}

#[tokio::test]
async fn node_serves_counts_dropped_lines_and_stops_while_its_log_is_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let (node, pipe) = start(dir.path());
    let host = node.client_address();
    assert_eq!(flotilla(host, "init").await.0, 0);
    let rows = dir.path().join("rows.csv");
    std::fs::write(&rows, (0..1000).fold("key,value\n".to_owned(), |text, n| text + &format!("{n},v\n"))).unwrap();
    let import = async || assert_eq!(flotilla(host, &format!("kv import {}", rows.display())).await.0, 0);
    let dropped = eventually("dropped lines", async || {
        import().await;
        node.metric(LINES_DROPPED).await.filter(|dropped| *dropped > 0)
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
    node.stop().await;
}

#[tokio::test]
async fn disk_fault_ends_a_node_whose_log_is_blocked_or_closed() {
    let run = async |closes: bool| {
        let dir = tempfile::tempdir().unwrap();
        let (node, pipe) = start(dir.path());
        let host = node.client_address();
        let _pipe = (!closes).then_some(pipe);
        assert_eq!(flotilla(host, "init").await.0, 0);
        assert_eq!(flotilla(host, "kv put planet earth").await.0, 0);
        if closes {
            node.wait_for_metric(LINES_DROPPED, |lines| lines > 0).await;
        } else {
            assert_eq!(node.metric(LINES_DROPPED).await, Some(0));
        }
        node.break_disk();
        node.expect_exit(4).await;
    };
    tokio::join!(run(false), run(true));
}
