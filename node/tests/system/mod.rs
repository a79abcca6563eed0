//! Tests of cluster settings, the event log and jobs on real nodes.

mod events;
mod jobs;
mod settings;

use std::time::Duration;

use flotilla_node::run::Node;
use flotilla_node::system::System;

use crate::test_node::process::client_command;
use crate::test_node::{TIMEOUT, TestNode, eventually, soon, start, start_initialized, wait_for_membership};

async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    eventually(what, async || condition().await.then_some(())).await;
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
    let second = start(|config| config.gateway.join = vec![first.node.peer_address().to_string()]).await;
    system_of(&second.node).await;
    second
}

async fn two_nodes() -> [TestNode; 2] {
    let first = start_initialized(|_| {}).await;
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
    let output = client_command(node.client_address(), line).await;
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}
