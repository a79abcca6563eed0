//! Starts a three-node etcd cluster for comparisons.

use std::path::Path;

use super::program::Program;
use super::servers::{Ports, Servers, free_ports};
use crate::error::BenchError;
use crate::report::versus::Side;
use crate::target::{Etcd, Target};

/// Starts etcd with default settings, except for a backend quota of 8 GiB, the recommended maximum in 3.4. With the
/// default quota, etcd would reject writes during a long run.
pub(crate) async fn start(program: &Path, dir: &Path) -> Result<Servers, BenchError> {
    let ports = free_ports()?;
    let url = |address: &String| format!("http://{address}");
    let members: Vec<String> = ports.iter().enumerate().map(|(n, node)| format!("n{n}={}", url(&node.peer))).collect();
    let nodes = ports.iter().enumerate().map(|(n, node)| {
        let name = format!("n{n}");
        let data = dir.join(format!("etcd-{}", n + 1)).display().to_string();
        let pairs = [
            ("--name", name),
            ("--data-dir", data),
            ("--listen-client-urls", url(&node.client)),
            ("--advertise-client-urls", url(&node.client)),
            ("--listen-peer-urls", url(&node.peer)),
            ("--initial-advertise-peer-urls", url(&node.peer)),
            ("--initial-cluster", members.join(",")),
            ("--quota-backend-bytes", (8_u64 << 30).to_string()),
        ];
        // etcd serves its metrics on the client port.
        let ports = Ports { http: node.client.clone(), etcd: node.client.clone(), ..node.clone() };
        (ports, pairs.into_iter().flat_map(|(option, value)| [option.to_owned(), value]).collect())
    });
    let mut servers = Servers::start(Side::Etcd.name(), Program::new(program), nodes, dir)?;
    wait_for_leader(&mut servers).await?;
    Ok(servers)
}

/// Restarts all nodes, so that the initial load does not slow down etcd's reads. For each get, etcd 3.4 copies a buffer
/// that is as large as its largest write batch so far, and loading creates large batches.
pub(crate) async fn restart(servers: &mut Servers) -> Result<(), BenchError> {
    for node in 0..servers.args().host.len() {
        servers.kill(node).await?;
        servers.start_node(node)?;
    }
    wait_for_leader(servers).await
}

/// Waits until a write succeeds through each node, which shows that all of them know the leader.
pub(super) async fn wait_for_leader(servers: &mut Servers) -> Result<(), BenchError> {
    let args = servers.etcd_args();
    for address in &args.host {
        let client = Etcd::open_one(address, &args).await?;
        let writes = || async { client.write("ready".into(), "yes".into()).await.is_ok() };
        servers.wait_until("a write succeeds", writes).await?;
    }
    Ok(())
}
