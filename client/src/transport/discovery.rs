//! Finds the other nodes of the cluster, and decides whether the client may connect to them.
//!
//! An application that was given a gateway, a load balancer or a forwarded port must keep using it: the nodes may be
//! unreachable from where it runs, and its operator has chosen that path. The client recognizes such an address by the
//! fact that no node advertises it. Names are resolved before they are compared, so `localhost` matches `127.0.0.1`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::v1;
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

/// Fetches the node list, and adds the nodes to the pool if the client may connect to them. Returns whether it may.
pub(crate) async fn refresh(pool: &Pool, options: &Options, timeout: Duration) -> Result<bool, Error> {
    if options.discovery == Discovery::Never {
        return Ok(false);
    }
    let (attempt_timeout, bytes_max) = (options.attempt_timeout, options.message_bytes_max);
    let policy = RetryPolicy::new(RetrySafety::Idempotent, timeout, attempt_timeout);
    let request = v1::NodesRequest { for_discovery: true, ..v1::NodesRequest::default() };
    let attempt = |channel, request| async move { admin_client(channel, bytes_max).nodes(request).await };
    let nodes = call(pool, options, policy, request, attempt).await?.response.nodes;
    let advertised: Vec<_> = nodes.into_iter().map(|node| node.address).filter(|address| !address.is_empty()).collect();
    // A gateway lists no nodes.
    if advertised.is_empty() {
        return Ok(false);
    }
    if !pool.discovers() && !share_an_address(&pool.seeds(), &advertised, options.connect_timeout).await {
        return Ok(false);
    }
    pool.refresh(&advertised);
    Ok(true)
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
}
