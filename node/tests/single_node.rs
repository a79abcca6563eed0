//! Tests of `flotilla start-single-node`, in a child process.

use std::time::{Duration, Instant};

use flotilla_client::{Client, Options};
use flotilla_proto::v1::{self, ReplicaKind};
use flotilla_types::KeySpan;
use rustix::process::Signal;
use tokio::process::Command;
use tokio_postgres::NoTls;

use crate::console;
use crate::test_node::process::{BINARY, Process, ProcessBuilder, flotilla};
use crate::test_node::{TIMEOUT, eventually, ports, soon};

/// Starts a node, and waits for the last line of its instructions.
async fn start(builder: &ProcessBuilder) -> Process {
    let node = builder.spawn();
    node.wait_for_text("Press Ctrl-C").await;
    node
}

/// Returns the text after `label` in the instructions.
fn printed(node: &Process, label: &str) -> String {
    node.log_so_far().lines().find_map(|line| line.trim().strip_prefix(label)).unwrap().trim().to_owned()
}

/// Runs a shell command that must succeed, and returns its standard output.
async fn shell(line: &str) -> String {
    let output = soon(line, Command::new("sh").args(["-c", line]).output()).await.unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

async fn connect(node: &Process) -> Client {
    Client::connect([node.client_address().to_string()], Options::insecure()).await.unwrap().with_timeout(TIMEOUT)
}

async fn assert_fully_replicated(node: &Process) {
    let client = connect(node).await;
    let settled = async || client.placement_status().await.ok().filter(|status| status.ready && status.settled);
    let status = eventually("the driver to settle", settled).await;
    let ranges = status.ranges.unwrap();
    assert_eq!(ranges, v1::RangeCounts { total: ranges.total, ..Default::default() });
    assert!(ranges.total >= 6 && status.blocked.is_empty() && status.unsatisfiable.is_empty(), "{status:?}");
}

#[tokio::test]
async fn printed_commands_work_and_data_survives_ctrl_c() {
    let dir = tempfile::tempdir().unwrap();
    let builder = Process::single_node(dir.path());
    let node = start(&builder).await;
    let sql = printed(&node, "SQL shell");
    shell(&format!("{sql} -e 'CREATE TABLE fruit (id int PRIMARY KEY)' -e 'INSERT INTO fruit VALUES (4711)'")).await;
    shell(&printed(&node, "Key-value")).await;
    assert_eq!(printed(&node, "Console"), format!("http://{}/", node.http_address()));

    let (session, connection) = tokio_postgres::connect(&printed(&node, "SQL URL"), NoTls).await.unwrap();
    tokio::spawn(connection);
    session.batch_execute("BEGIN; INSERT INTO fruit VALUES (1)").await.unwrap();
    node.signal(Signal::INT);
    node.expect_exit(0).await;

    let node = start(&builder).await;
    assert_eq!(shell(&format!("{sql} -e 'SELECT sum(id) FROM fruit'")).await.lines().last(), Some("4711"));
    let (code, value) = flotilla(node.client_address(), "kv get greeting").await;
    assert_eq!((code, value.trim()), (0, "hello"));
}

#[tokio::test]
async fn one_node_is_healthy_and_needs_little_disk() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&Process::single_node(dir.path())).await;
    assert_fully_replicated(&node).await;
    console::get_when(node.http_address(), "cluster", |cluster| cluster["health"]["level"] == "ok").await;
    for gauge in ["flotilla_ranges_under_replicated", "flotilla_ranges_violating", "flotilla_policies_unsatisfiable"] {
        node.wait_for_metric(gauge, |count| count == 0).await;
    }
    node.wait_for_metric("flotilla_disk_watermark_bytes", |bytes| bytes <= 512 << 20).await;
}

#[tokio::test]
async fn killed_first_start_is_completed_by_the_next() {
    for file in ["NEW", "kv", "log/sync.mark", "IDENT"] {
        let dir = tempfile::tempdir().unwrap();
        let builder = Process::single_node(dir.path());
        let (first, began) = (builder.spawn(), Instant::now());
        // These files appear within milliseconds of each other, which is too fast for `eventually`.
        while !dir.path().join(file).exists() && !dir.path().join("IDENT").exists() {
            assert!(began.elapsed() < TIMEOUT, "timed out waiting for {file}");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        first.kill().await;
        assert_fully_replicated(&start(&builder).await).await;
    }
}

#[tokio::test]
async fn startup_errors_say_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let _running = Process::single_node(dir.path()).start().await;
    let (second, postgres) = (Process::single_node(dir.path()), ports::listen().await);
    let busy = second.clone().option("sql-listen", postgres.local_addr().unwrap());
    for (builder, code, advice) in [
        (busy, 1, "stop the program that uses the port, or choose another address with --sql-listen"),
        (second.clone().option("http", "0.0.0.0:0"), 2, "is not a loopback address: pass --certs-dir"),
        (second, 3, "is in use by another process"),
    ] {
        let log = builder.spawn().expect_exit(code).await;
        assert!(log.contains(advice), "{log}");
    }
}

/// Follows docs/guides/getting-started.md, "Grow into a cluster".
#[tokio::test]
async fn added_nodes_replicate_every_range() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let single = Process::single_node(dirs[0].path());
    let first = start(&single).await;
    connect(&first).await.put("key", "value").await.unwrap();
    first.stop().await;

    let first = Process::node(dirs[0].path()).start().await;
    first.wait_for_message("replicas have caught up").await;
    let second = Process::node(dirs[1].path()).option("join", first.peer_address()).start().await;
    first.wait_for_metric("flotilla_ranges_under_replicated", |count| count >= 6).await;
    let _third = Process::node(dirs[2].path()).option("join", first.peer_address()).start().await;
    let client = connect(&first).await;
    let has_three = |range: &v1::Range| {
        let replicas = &range.descriptor.as_ref().unwrap().replicas;
        replicas.iter().filter(|replica| replica.kind() == ReplicaKind::Voter).count() == 3
    };
    let replicated = async || client.ranges(&KeySpan::ALL, 0).await.ok()?.iter().all(has_three).then_some(());
    eventually("three voters in every range", replicated).await;

    first.stop().await;
    assert!(connect(&second).await.get("key").await.unwrap().is_some());
    let log = single.spawn().expect_exit(3).await;
    assert!(log.contains("belongs to a cluster with other nodes; start it with `flotilla start`"), "{log}");
}

#[tokio::test]
async fn only_an_unoptimised_build_says_so() {
    assert_eq!(shell(&format!("'{BINARY}' --version")).await.contains("(unoptimised)"), cfg!(unoptimised));
    let dir = tempfile::tempdir().unwrap();
    for builder in [Process::single_node(dir.path()), Process::gateway(&ports::reserve().to_string())] {
        assert_eq!(builder.start().await.log_so_far().contains("this is an unoptimised build"), cfg!(unoptimised));
    }
}
