//! Finds the other nodes of the cluster, and decides whether the client may connect to them.
//!
//! An application that was given a gateway, a load balancer or a forwarded port must keep using it: the nodes may be
//! unreachable from where it runs, and its operator has chosen that path. The client recognizes such an address by the
//! fact that no node advertises it. Names are resolved before they are compared, so `localhost` matches `127.0.0.1`.
//!
//! The given addresses also show in which regions the application runs. Nodes elsewhere are only a fallback: a request
//! that is sent there crosses the WAN, even if a replica nearby could have served it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_types::Locality;
use tokio::net::lookup_host;
use tokio::task::JoinSet;

use super::grpc::admin_client;
use super::pool::Pool;
use super::retry::{RetryPolicy, RetrySafety, call};
use crate::error::Error;
use crate::options::{Discovery, Options};

/// Refreshes the pool's node list periodically, until the future is dropped.
pub(crate) async fn run(pool: Arc<Pool>, options: Options) {
    loop {
        // Requests report their own errors.
        let _ = refresh(&pool, &options, options.discovery_interval).await;
        tokio::time::sleep(options.discovery_interval).await;
    }
}

/// Fetches the node list, and adds the nodes to the pool if the client may connect to them.
async fn refresh(pool: &Pool, options: &Options, timeout: Duration) -> Result<(), Error> {
    if options.discovery == Discovery::Never {
        return Ok(());
    }
    let (attempt_timeout, bytes_max) = (options.attempt_timeout, options.message_bytes_max);
    let policy = RetryPolicy::new(RetrySafety::Idempotent, timeout, attempt_timeout);
    let request = v1::NodesRequest { for_discovery: true, ..v1::NodesRequest::default() };
    let attempt = |channel, request| async move { admin_client(channel, bytes_max).nodes(request).await };
    let nodes = call(pool, options, policy, request, attempt).await?.response.nodes;
    let nodes: Vec<_> = nodes.into_iter().filter(|node| !node.address.is_empty()).collect();
    let advertised: Vec<_> = nodes.iter().map(|node| node.address.clone()).collect();
    // A gateway lists no nodes.
    if advertised.is_empty() {
        return Ok(());
    }
    if !pool.discovers() && !share_an_address(&pool.seeds(), &advertised, options.connect_timeout).await {
        return Ok(());
    }
    let distant = distant_nodes(&pool.seeds(), &nodes, options.connect_timeout).await;
    pool.refresh(&advertised);
    distant.iter().for_each(|distant| pool.set_distant(distant));
    Ok(())
}

/// Returns the addresses of the nodes in whose regions none of the `given` addresses is. Returns `None` if there are
/// several regions, and no node has one of those addresses.
async fn distant_nodes(given: &[String], nodes: &[v1::Node], timeout: Duration) -> Option<BTreeSet<String>> {
    let mut regions: BTreeMap<Locality, Vec<String>> = BTreeMap::new();
    for node in nodes {
        let locality: Locality = node.locality.parse().unwrap_or_default();
        regions.entry(locality.region()).or_default().push(node.address.clone());
    }
    let mut distant = BTreeSet::new();
    if regions.len() == 1 {
        return Some(distant);
    }
    for addresses in regions.into_values() {
        // An address that is advertised as it was given needs no name resolution.
        let mut possible = given.to_vec();
        possible.retain(|address| addresses.contains(address) || nodes.iter().all(|node| node.address != *address));
        if possible.is_empty() || !share_an_address(&possible, &addresses, timeout).await {
            distant.extend(addresses);
        }
    }
    (distant.len() < nodes.len()).then_some(distant)
}

/// Returns whether one of the `given` addresses is one of the `advertised` ones, literally or after name resolution.
async fn share_an_address(given: &[String], advertised: &[String], timeout: Duration) -> bool {
    if given.iter().any(|address| advertised.contains(address)) {
        return true;
    }
    let (given, advertised) = tokio::join!(resolve(given, timeout), resolve(advertised, timeout));
    !given.is_disjoint(&advertised)
}

/// Resolves `addresses` concurrently, and omits those that fail or take longer than `timeout`.
async fn resolve(addresses: &[String], timeout: Duration) -> BTreeSet<SocketAddr> {
    let lookup = |address: String| async move {
        let found = tokio::time::timeout(timeout, lookup_host(address)).await;
        found.ok().and_then(Result::ok).map_or_else(Vec::new, Iterator::collect)
    };
    let lookups: JoinSet<Vec<SocketAddr>> = addresses.iter().cloned().map(lookup).collect();
    lookups.join_all().await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn addresses_are_compared_after_name_resolution() {
        let advertised = ["127.0.0.1:26257".to_owned(), "127.0.0.2:26259".to_owned()];
        for (given, expected) in [
            ("127.0.0.2:26259", true),
            ("localhost:26257", true),
            ("localhost:26259", false),
            ("127.0.0.1:8080", false),
        ] {
            let shared = share_an_address(&[given.to_owned()], &advertised, Duration::from_secs(60)).await;
            assert_eq!(shared, expected, "{given}");
        }
    }

    #[tokio::test]
    async fn nodes_outside_the_regions_of_the_given_addresses_are_distant() {
        let node = |(port, region): (u16, &str)| v1::Node {
            address: format!("127.0.0.1:{port}"),
            locality: format!("region={region},dc={port}"),
            ..v1::Node::default()
        };
        let nodes = [(1, "eu"), (2, "eu"), (3, "us"), (4, "asia")].map(node);
        for (given, expected) in [
            (&["localhost:2"][..], Some(&[3, 4][..])),
            (&["127.0.0.1:1", "127.0.0.1:3"], Some(&[4])),
            (&["127.0.0.1:8080"], None),
        ] {
            let given: Vec<_> = given.iter().map(ToString::to_string).collect();
            let expected = expected.map(|ports| ports.iter().map(|port| format!("127.0.0.1:{port}")).collect());
            assert_eq!(distant_nodes(&given, &nodes, Duration::from_secs(60)).await, expected, "{given:?}");
        }
    }
}
