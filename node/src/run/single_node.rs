//! The steps that `flotilla start-single-node` adds to the start of a node (docs/design/adr/0041-single-node.md).
//!
//! The node sends itself an ordinary `init` request. The store and its settings are created atomically, so a first
//! start that is killed leaves either a complete cluster or a directory that the next start initializes.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_system::settings::Assignment;

use super::{Node, NodeError, Progress};
use crate::cluster::InitHandler;
use crate::config::NodeConfig;
use crate::peer::directory::Directory;
use crate::store::Opened;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a node that is not ready logs the reason.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Rejects a directory that knows other nodes, and requests the initialization of a fresh one. Call this before the
/// ports are served, so that no client's `init` comes first.
pub(super) fn prepare(
    path: &Path,
    opened: &Opened,
    directory: &Directory,
    init: &InitHandler,
) -> Result<(), NodeError> {
    let local = match opened {
        Opened::Store(dir) => Some(dir.identity().store),
        Opened::Fresh(_) => None,
    };
    if directory.members().iter().any(|member| Some(member.store) != local) {
        return Err(NodeError::NotSingle(path.to_owned()));
    }
    if local.is_none() {
        let setting = Assignment::set("placement.single_node", "true").expect("the setting exists");
        // The result is not needed, because a failure to create the store stops the node.
        drop(init.submit(vec![setting], Duration::MAX).expect("no other request has been submitted"));
    }
    Ok(())
}

/// Waits until `node` is ready: its ranges have leaders, and it accepts SQL sessions. Returns `false` if the node
/// fails first.
pub async fn wait_until_ready(node: &Node) -> bool {
    let mut logged_at = Instant::now();
    while let Some(reason) = node.not_ready() {
        if node.lifecycle.is_finished() || matches!(*node.progress.borrow(), Progress::Ended(_)) {
            return false;
        }
        if node.is_initialized() && logged_at.elapsed() >= LOG_INTERVAL {
            tracing::info!(reason, "node is not ready yet");
            logged_at = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Returns the instructions for connecting to `node`. `program` is the name by which the user ran this binary.
#[must_use]
pub fn instructions(node: &Node, config: &NodeConfig, program: &Path) -> String {
    let (scheme, security) = match &config.gateway.certs_dir {
        Some(dir) => ("https", format!("--certs-dir {}", quote(dir))),
        None => ("http", "--insecure".to_owned()),
    };
    let (program, client) = (quote(program), connectable(node.client_address()));
    let mut rows = Vec::new();
    if let Some(sql) = node.sql_address().map(connectable) {
        rows.push(("SQL shell", format!("{program} sql {security} --host {sql}")));
        if config.gateway.certs_dir.is_none() {
            rows.push(("SQL URL", format!("postgresql://root@{sql}/flotilla?sslmode=disable")));
        }
    }
    rows.push(("Key-value", format!("{program} kv put greeting hello {security} --host {client}")));
    for (keyspace, address) in node.etcd_addresses() {
        rows.push(("etcd", format!("{scheme}://{} (keyspace {keyspace})", connectable(address))));
    }
    rows.extend(node.http_address().map(|http| ("Console", format!("{scheme}://{}/", connectable(http)))));
    rows.push(("Data", std::path::absolute(&config.store).as_ref().unwrap_or(&config.store).display().to_string()));
    let rows: Vec<_> = rows.iter().map(|(label, value)| format!("  {label:<12}{value}\n")).collect();
    format!("\nFlotilla is ready.\n\n{}\nPress Ctrl-C to stop. The data is kept.\n", rows.concat())
}

/// Replaces a wildcard address by loopback.
fn connectable(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    address
}

/// Quotes `path` for a POSIX shell, if that is necessary.
pub(super) fn quote(path: &Path) -> String {
    let path = path.to_string_lossy();
    if path.chars().all(|character| character.is_alphanumeric() || "/._-:,=".contains(character)) {
        return path.into_owned();
    }
    format!("'{}'", path.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use flotilla_client::{Client, Options};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(120);

    #[test]
    fn paths_are_quoted_for_the_shell() {
        assert_eq!(quote(Path::new("bin/dev/flotilla")), "bin/dev/flotilla");
        assert_eq!(quote(Path::new("Ann's files/flotilla")), r"'Ann'\''s files/flotilla'");
    }

    /// While a machine is suspended, its wall clock advances and its monotonic clock does not.
    #[tokio::test(flavor = "multi_thread")]
    async fn node_serves_after_the_machine_was_suspended() {
        let dir = tempfile::tempdir().unwrap();
        let config = NodeConfig { single_node: true, ..NodeConfig::local(dir.path().join("store")) };
        let node = Node::start(config, None).await.unwrap();
        let connect = async || {
            assert!(tokio::time::timeout(TIMEOUT, wait_until_ready(&node)).await.unwrap());
            let client = Client::connect([node.client_address().to_string()], Options::insecure()).await;
            client.unwrap().with_timeout(TIMEOUT)
        };
        connect().await.put("before", "1").await.unwrap();
        node.context.store().unwrap().clock().set_skew_ns(12 * 3600 * 1_000_000_000);
        let client = connect().await;
        client.put("after", "2").await.unwrap();
        assert!(client.get("before").await.unwrap().is_some());
        drop(client);
        node.stop().await.unwrap();
    }
}
