//! The commands `flotilla status`, `range` and `debug checksum`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_client::json::field::KeyFormat;
use flotilla_client::{Client, Error, json};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_types::{ClusterId, Key, KeySpan, Timestamp, keys};
use serde_json::{Value, json};

use super::etcd::warn_if_missing;
use super::key_names::with_key_names;
use super::node::warn_of_minority_view;
use super::placement::ranges;
use crate::args::{Encoding, RangeCommand};
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted};

/// How long `status` waits for the placement driver without `--check`. A new driver is elected within this time.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(2);
const DRIVER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the status of the placement driver, or else what its absence says about the ranges. With `check`, waits for
/// a driver that has just started, unless most nodes are down.
async fn driver_status(
    client: &Client,
    status: &v1::StatusResponse,
    check: bool,
) -> Result<v1::PlacementStatusResponse, String> {
    let has_majority = status.nodes_live * 2 > status.nodes;
    let timeout = if check && has_majority { client.timeout() } else { client.timeout().min(DRIVER_TIMEOUT) };
    let deadline = Instant::now() + timeout;
    loop {
        match client.with_timeout(deadline.saturating_duration_since(Instant::now())).placement_status().await {
            Ok(placement) if placement.ready => return Ok(placement),
            Ok(_) if check && Instant::now() + 2 * DRIVER_POLL_INTERVAL < deadline => {}
            Ok(_) => return Err("unknown: the placement driver has not learned all ranges yet".to_owned()),
            Err(_) if !has_majority => {
                return Err("quorum lost: neither the placement driver nor a majority of the nodes responds".into());
            }
            Err(
                Error::Unreachable { .. }
                | Error::Rejected { reason: Reason::DriverUnavailable | Reason::DeadlineExceeded, .. },
            ) => {
                return Err("no placement driver responds: the system range has probably lost its quorum".into());
            }
            Err(error) => return Err(format!("unknown: {error}")),
        }
        tokio::time::sleep(DRIVER_POLL_INTERVAL).await;
    }
}

/// Returns the number of unavailable ranges, and a description of their state.
fn availability(placement: &v1::PlacementStatusResponse) -> (Option<u64>, String) {
    let v1::RangeCounts { total, unavailable, .. } = placement.ranges.unwrap_or_default();
    if unavailable == 0 {
        return (Some(0), "all available".to_owned());
    }
    let causes = placement.unavailable.iter().map(|it| format!("\n          {}: {}", it.ranges, it.cause));
    (Some(unavailable), format!("{unavailable} of {total} unavailable{}", causes.collect::<String>()))
}

pub(crate) async fn status(client: &Client, check: bool, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let status = client.status().await?;
    let id = cluster_id(&status.cluster_id)?;
    if status.nodes > 0 && status.nodes_live * 2 <= status.nodes {
        let node = || format!("node {}", status.node_id);
        warn_of_minority_view(&status.gateway_address.as_ref().map_or_else(node, |at| format!("gateway {at}")));
    }
    let placement =
        if id.is_some() { driver_status(client, &status, check).await } else { Err("not initialized".to_owned()) };
    let (unavailable, ranges) = placement.as_ref().map_or_else(|reason| (None, reason.clone()), availability);
    let unhealthy: Vec<_> = placement.iter().flat_map(|it| &it.nodes).filter(|node| !node.problem.is_empty()).collect();
    let problems =
        unhealthy.iter().map(|node| format!("\n          node {} is unhealthy: {}", node.node_id, node.problem));
    let problems: String = problems.collect();
    let result = json!({
        "cluster_id": id,
        "version": status.version,
        "node_id": status.node_id,
        "gateway_address": status.gateway_address,
        "nodes": status.nodes,
        "nodes_live": status.nodes_live,
        "nodes_unhealthy": unhealthy.iter().map(|node| node.node_id).collect::<Vec<_>>(),
        "ranges_unavailable": unavailable,
        "availability": ranges.split_whitespace().collect::<Vec<_>>().join(" "),
        "replicas": status.replicas,
        "leaders": status.leaders,
        "timestamp": status.timestamp.map(|t| Timestamp::from(t).to_string()),
    });
    output.result(&result, || match (&id, &status.gateway_address) {
        (None, None) => format!("version {}, not initialized: run `flotilla init`", status.version),
        (None, Some(_)) => format!("version {}, a gateway that has not found a cluster yet", status.version),
        (Some(id), Some(address)) => format!(
            "cluster   {id}\nnodes     {} of {} live{problems}\nranges    {ranges}\n\
             gateway   {address} (not a node), version {}",
            status.nodes_live, status.nodes, status.version
        ),
        (Some(id), None) => format!(
            "cluster   {id}\nnodes     {} of {} live{problems}\nranges    {ranges}\n\
             gateway   node {}, version {}\nreplicas  {} on this node, {}",
            status.nodes_live,
            status.nodes,
            status.node_id,
            status.version,
            status.replicas,
            counted(status.leaders, "leader")
        ),
    })?;
    Ok(Outcome::of(!check || (unavailable == Some(0) && unhealthy.iter().all(|node| !node.damaged))))
}

pub(crate) async fn range(
    client: &Client,
    encoding: Encoding,
    command: RangeCommand,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    match command {
        RangeCommand::Ls { user_keys, etcd, limit } => {
            let span =
                if user_keys { keys::user_span() } else { etcd.as_deref().map_or(KeySpan::ALL, keys::etcd_span) };
            list_span(client, &span, limit, output).await?;
        }
        RangeCommand::Hot { limit } => ranges::hot(client, limit, output).await?,
        RangeCommand::Split { key: Some(key), etcd, scatter, lifetime, .. } => {
            let key = split_key(encoding, etcd.as_deref(), &key)?;
            let result = client.split_for(&key, lifetime).await?;
            warn_if_missing(client, etcd.as_deref()).await;
            if scatter {
                let right = KeySpan::point(key);
                let skipped = client.scatter(&right).await?.skipped;
                list_span(client, &right, 0, output).await?;
                return Ok(ranges::report_skipped(skipped));
            }
            list_descriptors(client, &[result.left, result.right], output).await?;
        }
        RangeCommand::Split { key: None, span, count, alphabet, scatter, lifetime, .. } => {
            let logical = encoding.required_span(&span)?;
            let count = count.ok_or_else(|| Failure::Usage("give a split key or --count".to_owned()))?;
            ranges::split_span(client, &encoding.span(&span)?, count, alphabet, lifetime, output.json).await?;
            let skipped = if scatter { client.scatter(&logical).await?.skipped } else { 0 };
            list_span(client, &logical, 0, output).await?;
            return Ok(ranges::report_skipped(skipped));
        }
        RangeCommand::Unsplit { key, etcd, span } => {
            let span = match key {
                Some(key) => KeySpan::point(split_key(encoding, etcd.as_deref(), &key)?),
                None => encoding.required_span(&span).map(|span| KeySpan { end: span.end.next(), ..span })?,
            };
            let splits = client.unsplit(&span).await?;
            output.result(&json!({ "splits": splits }), || format!("ended {}", counted(splits, "split")))?;
        }
        RangeCommand::Merge { range } => {
            list_descriptors(client, &[client.merge(range).await?.descriptor], output).await?
        }
        RangeCommand::Scatter { span, etcd } => {
            let span = match etcd {
                Some(keyspace) => keys::etcd_span(&keyspace),
                None => encoding.required_span(&span)?,
            };
            return ranges::scatter(client, &span, output).await;
        }
        RangeCommand::Transfer { range, to } => {
            client.transfer_leader(range, to).await?;
            output.result(&json!({ "range": range, "leader": to }), || {
                format!("transferred leadership of range {range} to store {to}")
            })?;
        }
        RangeCommand::Replicas { range, voters, learners } => {
            let result = client.change_replicas(range, voters, learners).await?;
            list_descriptors(client, &[result.descriptor], output).await?;
        }
    }
    Ok(Outcome::Done)
}

/// Decodes the key of a manual split: an application key, or a data row of the etcd keyspace `etcd`.
fn split_key(encoding: Encoding, etcd: Option<&str>, text: &str) -> Result<Key, Failure> {
    let key = encoding.argument("<KEY>", text)?;
    match etcd {
        None => Ok(keys::user(&key)),
        Some(keyspace) if key.starts_with(keys::ETCD_DATA) => Ok(keys::etcd(keyspace, &[&key[..]])),
        Some(_) => Err(Failure::Usage(format!(
            "'{text}' is not a data row of an etcd keyspace: put data/key/ or data/value/ before the etcd key"
        ))),
    }
}

async fn list_span(client: &Client, span: &KeySpan, limit: u64, output: &mut Output<'_>) -> Result<(), Failure> {
    let ranges = client.ranges(span, limit).await?;
    let objects = |key_text: KeyFormat<'_>| Vec::from_iter(ranges.iter().map(|range| range_object(range, key_text)));
    list_ranges(&with_key_names(client, objects).await, output)
}

async fn list_descriptors(
    client: &Client,
    ranges: &[Option<v1::RangeDescriptor>],
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let objects = |key_text: KeyFormat<'_>| {
        Vec::from_iter(ranges.iter().flatten().map(|range| json::descriptor(range, key_text)))
    };
    list_ranges(&with_key_names(client, objects).await, output)
}

fn list_ranges(ranges: &[Value], output: &mut Output<'_>) -> Result<(), Failure> {
    let mut columns = vec!["range", "start", "end", "generation", "replicas", "leader", "applied", "bytes"];
    if ranges.iter().any(|range| range["read_leases"].as_array().is_some_and(|holders| !holders.is_empty())) {
        columns.push("read_leases");
    }
    output.list(&columns, ranges, |range| columns.iter().map(|column| cell(&range[*column])).collect())
}

fn range_object(range: &v1::Range, key_text: KeyFormat<'_>) -> Value {
    let mut object = range.descriptor.as_ref().map_or_else(|| json!({}), |range| json::descriptor(range, key_text));
    object["leader"] = range.leaseholder.into();
    object["read_leases"] = range.stats.as_ref().map(|stats| stats.read_lease_holders.clone()).into();
    object["applied"] = range.stats.as_ref().map(|stats| stats.applied_index).into();
    object["term"] = range.stats.as_ref().map(|stats| stats.term).into();
    object["bytes"] = range.stats.as_ref().and_then(|stats| stats.bytes).into();
    object
}

pub(crate) async fn checksum(client: &Client, range: Option<u64>, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let mut hashes: Vec<Value> = Vec::new();
    let (mut ranges, mut differing, mut unresponsive) = (0_u64, Vec::new(), BTreeSet::new());
    client
        .checksum(range, |result| {
            ranges += 1;
            if differs(&result) {
                differing.push(result.range_id);
            }
            unresponsive.extend(result.hashes.iter().filter(|hash| hash.error.is_some()).map(|hash| hash.store_id));
            hashes.extend(result.hashes.iter().map(|hash| hash_object(result.range_id, hash)));
        })
        .await?;
    let columns = ["range", "replica", "store", "applied", "hash", "pairs", "error"];
    output.list(&columns, &hashes, |hash| columns.iter().map(|column| cell(&hash[*column])).collect())?;
    let mut problems = Vec::new();
    if ranges == 0 {
        problems.push("no range returned a checksum".to_owned());
    }
    if !differing.is_empty() {
        problems.push(format!("the replicas of ranges {differing:?} differ"));
    }
    if !unresponsive.is_empty() {
        problems.push(format!("stores {unresponsive:?} did not respond for some replicas (see the 'error' column)"));
    }
    if problems.is_empty() { Ok(Outcome::Done) } else { Err(Failure::Data(problems.join("; "))) }
}

/// Returns whether the responding replicas differ, according to their hashes or to the node that compared them.
fn differs(result: &v1::ChecksumResponse) -> bool {
    let all_answered = result.hashes.iter().all(|hash| hash.error.is_none());
    let hashed = result.hashes.iter().filter(|hash| hash.error.is_none());
    let mut states = hashed.map(|hash| (hash.applied_index, hash.hash, hash.pairs));
    let first = states.next();
    !states.all(|state| Some(state) == first) || (all_answered && !result.agree)
}

fn hash_object(range: u64, hash: &v1::ReplicaHash) -> Value {
    let known = hash.error.is_none();
    json!({
        "range": range,
        "replica": hash.replica_id,
        "store": hash.store_id,
        "applied": known.then_some(hash.applied_index),
        "hash": known.then(|| format!("{:016x}", hash.hash)),
        "pairs": known.then_some(hash.pairs),
        "error": hash.error,
    })
}

pub(super) fn cluster_id(bytes: &[u8]) -> Result<Option<String>, Failure> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let id = ClusterId::try_from(bytes).map_err(|_| Error::BadResponse { message: "the cluster id is malformed" })?;
    Ok(Some(id.to_string()))
}

/// Formats a JSON value as a table cell.
pub(super) fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) if items.is_empty() => "-".to_owned(),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}
