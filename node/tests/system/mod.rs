//! Tests of cluster settings, the event log and jobs on real nodes.

mod events;
mod jobs;
mod settings;

use std::time::Duration;

use flotilla_node::run::Node;
use flotilla_node::system::System;
use tokio::process::Command;

use crate::test_node::{TestNode, cluster, start, wait_for_membership};

const TIMEOUT: Duration = Duration::from_secs(120);

async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    soon(what, async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

fn deadline(system: &System) -> Duration {
    system.router.clock().mono() + TIMEOUT
}

/// Waits until `node` is a member and has read the settings.
async fn system_of(node: &Node) -> System {
    wait_for_membership(node).await;
    let system = node.system().unwrap();
    soon("the settings", system.wait_for_settings(|_| true)).await;
    system
}

async fn join(first: &TestNode) -> TestNode {
    let second = start(|config| config.join = vec![first.node.peer_address().to_string()]).await;
    system_of(&second.node).await;
    second
}

async fn two_nodes() -> [TestNode; 2] {
    let first = cluster(|_| {}).await;
    let second = join(&first).await;
    [first, second]
}

async fn stop<const N: usize>(nodes: [TestNode; N]) {
    for server in nodes.into_iter().rev() {
        server.node.stop().await.unwrap();
    }
}

/// Runs a client command against `node`. Returns the exit code, and standard output followed by standard error.
async fn flotilla(node: &Node, line: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
    command.args(line.split(' ')).args(["--insecure", "--host", &node.client_address().to_string()]).kill_on_drop(true);
    let output = soon(line, command.output()).await.unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}
