//! Tells the placement driver where a scenario needs its leaders, and waits until they are there.
//!
//! The nodes are assigned to three datacenters in turn. In a cluster of three, a policy can therefore name each node.

use std::collections::BTreeMap;

use flotilla_client::Client;
use flotilla_client::messages::{LeaderMode, Leaders, Policy, RangeCounts};
use flotilla_types::{KeySpan, keys};

use super::servers::{NODES, Servers};
use crate::error::BenchError;
use crate::target::Target;
use crate::workload::keys::key;

/// Returns the locality of the node at position `node`.
pub(crate) fn locality(node: usize) -> String {
    format!("dc=dc-{}", node % NODES + 1)
}

/// Gives the application keys a policy of their own. The driver then spreads their leaders evenly, whichever nodes lead
/// the system ranges.
pub(super) async fn spread_leaders(servers: &mut Servers) -> Result<(), BenchError> {
    let client = Client::open(&servers.args()).await?;
    set_leaders(&client, &keys::user_span(), Leaders { mode: LeaderMode::Spread.into(), pinned: Vec::new() }).await?;
    wait_until_settled(servers).await
}

/// Makes `follow-load` the default leader policy, which SQL tables use.
pub(crate) async fn follow_load(servers: &Servers) -> Result<(), BenchError> {
    let leaders = Some(Leaders { mode: LeaderMode::FollowLoad.into(), pinned: Vec::new() });
    let client = Client::open(&servers.args()).await?;
    client.set_policy(None, Policy { leaders, ..Policy::default() }, &["leaders"]).await?;
    Ok(())
}

/// Pins the leader of each range to its [`pinned_node`]. The keys `0..key_count` must have been split evenly into
/// `ranges` ranges, at least one per node.
pub(crate) async fn pin_leaders(servers: &mut Servers, key_count: u64, ranges: u64) -> Result<(), BenchError> {
    let (client, all) = (Client::open(&servers.args()).await?, keys::user_span());
    let mut start = all.start;
    for node in 0..NODES {
        let next = (0..ranges).find(|range| pinned_node(*range, ranges) > node);
        let end = next.map_or_else(|| all.end.clone(), |range| keys::user(&key(key_count * range / ranges)));
        let leaders = Leaders { mode: LeaderMode::Pinned.into(), pinned: vec![locality(node)] };
        set_leaders(&client, &KeySpan { start, end: end.clone() }, leaders).await?;
        start = end;
    }
    wait_until_settled(servers).await
}

/// Returns the position of the node to which [`pin_leaders`] pins the range at position `range` of `ranges`.
pub(crate) const fn pinned_node(range: u64, ranges: u64) -> usize {
    range as usize * NODES / ranges as usize
}

async fn set_leaders(client: &Client, span: &KeySpan, leaders: Leaders) -> Result<(), BenchError> {
    client.set_policy(Some(span), Policy { leaders: Some(leaders), ..Policy::default() }, &["leaders"]).await?;
    Ok(())
}

/// Waits until all ranges are fully replicated and conform to their policies, and the driver has nothing more to do.
///
/// A store that stalls can lose its leaders, so scenarios call this again between measurements.
pub(crate) async fn wait_until_settled(servers: &mut Servers) -> Result<(), BenchError> {
    let client = Client::open(&servers.args()).await?;
    let nodes = servers.node_count();
    let settled = || async { is_settled(&client, nodes).await.unwrap_or(false) };
    Ok(servers.wait_until("the placement driver has settled", settled).await?)
}

async fn is_settled(client: &Client, nodes: usize) -> Result<bool, BenchError> {
    let status = client.placement_status().await?;
    let live: u64 = status.datacenters.iter().map(|datacenter| datacenter.nodes_live).sum();
    let is_healthy =
        status.ranges.is_some_and(|ranges| ranges == RangeCounts { total: ranges.total, ..Default::default() });
    if !status.settled || !is_healthy || live != nodes as u64 {
        return Ok(false);
    }
    // The driver learns of splits and elections only with its next poll, and looks settled until then.
    let mut actual = BTreeMap::new();
    for range in client.ranges(&KeySpan::ALL, 0).await? {
        *actual.entry(range.leaseholder).or_insert(0) += 1;
    }
    let known = status.nodes.iter().map(|node| (Some(node.node_id), node.totals.map_or(0, |totals| totals.leaders)));
    Ok(actual == known.filter(|(_, leaders)| *leaders > 0).collect())
}
