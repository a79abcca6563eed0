//! `flotilla placement status`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotilla_client::json::field::{KeyFormat, is_settled, policy_span, whole};
use flotilla_client::{Client, json};
use flotilla_proto::v1;

use super::or_dash;
use crate::commands::key_names::with_key_names;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted, size, table_text};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the cluster must stay settled to end a wait. The driver polls the stores every two seconds, so it may not
/// have heard of a change that was made just before the command started.
const SETTLED_FOR: Duration = Duration::from_secs(3);
/// Maximum number of operators in the text output.
const OPERATORS_SHOWN: usize = 20;
const TOTALS_COLUMNS: [&str; 5] = ["leaders", "replicas", "size", "requests/s", "outgoing/s"];

pub(super) async fn run(client: &Client, wait: bool, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let began = Instant::now();
    let mut settled_since = None;
    let status = loop {
        let status = client.placement_status().await?;
        settled_since = is_settled(&status).then(|| settled_since.unwrap_or_else(Instant::now));
        let done = settled_since.is_some_and(|since| since.elapsed() >= SETTLED_FOR);
        if !wait || done || began.elapsed() >= client.timeout() {
            break status;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let render = |key_text: KeyFormat<'_>| (json::placement_status(&status, key_text), text(&status, key_text));
    let (object, text) = with_key_names(client, render).await;
    output.result(&object, || text)?;
    if wait && !is_settled(&status) {
        let timeout = humantime::format_duration(client.timeout());
        return Err(Failure::Data(format!("placement has not settled after {timeout}: wait longer with --timeout")));
    }
    Ok(Outcome::Done)
}

/// Formats the summary, followed by the tables that have rows.
fn text(status: &v1::PlacementStatusResponse, key_text: KeyFormat<'_>) -> String {
    let ids = |ranges: &[u64]| ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let mut sections = vec![summary(status)];
    if !status.unavailable.is_empty() {
        let row = |it: &v1::UnavailableRanges| vec![it.ranges.to_string(), ids(&it.examples), it.cause.clone()];
        sections.push(table_text(&["unavailable", "examples", "cause"], status.unavailable.iter().map(row)));
    }
    sections.extend([datacenters(&status.datacenters), nodes(&status.nodes)]);
    sections.extend(round_trips(&status.round_trips));
    if !status.operators.is_empty() {
        sections.push(operators(&status.operators));
    }
    if !status.blocked.is_empty() {
        let row = |group: &v1::BlockedRanges| {
            vec![group.reason.clone(), group.ranges.to_string(), ids(&group.examples), group.cause.clone()]
        };
        sections.push(table_text(&["blocked", "ranges", "examples", "cause"], status.blocked.iter().map(row)));
    }
    if !status.unsatisfiable.is_empty() {
        let row =
            |policy: &v1::UnsatisfiablePolicy| vec![policy_span(policy.span.as_ref(), key_text), policy.reason.clone()];
        sections.push(table_text(&["unsatisfiable policy", "reason"], status.unsatisfiable.iter().map(row)));
    }
    sections.extend(status.follow_load_hints.iter().map(follow_load_hint));
    sections.join("\n\n")
}

fn follow_load_hint(hint: &v1::FollowLoadHint) -> String {
    format!(
        "hint: node {} forwards {} requests/s to ranges that it could lead. To move their leaders there, run\n\
         `flotilla policy set --default --leaders follow-load`. If they have a policy of their own, change that one:\n\
         `flotilla policy ls` lists the spans, and `ALTER TABLE ... SET PLACEMENT POLICY` changes a table's.",
        hint.node_id,
        whole(hint.requests_per_second)
    )
}

fn summary(status: &v1::PlacementStatusResponse) -> String {
    let state = match (status.ready, status.settled) {
        (false, _) => "starting; the figures are incomplete".to_owned(),
        (true, true) if status.blocked.is_empty() => "settled".to_owned(),
        (true, true) => "settled, but some work is blocked".to_owned(),
        (true, false) => format!("not settled, {} running", counted(status.operators.len() as u64, "operator")),
    };
    let v1::RangeCounts { total, unavailable, under_replicated, over_replicated, violating } =
        status.ranges.unwrap_or_default();
    format!(
        "driver  node {}, {state}\nranges  {total} total, {unavailable} unavailable, \
         {under_replicated} under-replicated, {over_replicated} over-replicated, {violating} violating a policy",
        status.driver_node_id
    )
}

fn datacenters(datacenters: &[v1::DatacenterPlacement]) -> String {
    let read_leases = |dc: &v1::DatacenterPlacement| dc.totals.unwrap_or_default().read_leases;
    let has_read_leases = datacenters.iter().any(|dc| read_leases(dc) > 0);
    let row = |dc: &v1::DatacenterPlacement| {
        let mut row = vec![or_dash(&dc.datacenter), dc.nodes.to_string(), dc.nodes_live.to_string()];
        row.extend(totals_cells(dc.totals).into_iter().chain(has_read_leases.then(|| read_leases(dc).to_string())));
        row
    };
    let mut header = [&["datacenter", "nodes", "live"][..], &TOTALS_COLUMNS].concat();
    header.extend(has_read_leases.then_some("read leases"));
    table_text(&header, datacenters.iter().map(row))
}

fn nodes(nodes: &[v1::NodePlacement]) -> String {
    let row = |node: &v1::NodePlacement| {
        let free = if node.capacity_bytes == 0 { "-".to_owned() } else { size(node.available_bytes) };
        let identity = vec![node.node_id.to_string(), or_dash(&node.locality), node.state.clone()];
        [identity, totals_cells(node.totals), vec![free]].concat()
    };
    let header = [&["node", "locality", "state"][..], &TOTALS_COLUMNS, &["disk free"]].concat();
    let unhealthy = nodes.iter().filter(|node| !node.problem.is_empty());
    let problems = unhealthy.map(|node| format!("\nnode {} is unhealthy: {}", node.node_id, node.problem));
    table_text(&header, nodes.iter().map(row)) + &problems.collect::<String>()
}

/// Formats a matrix with a row and a column per region, or returns `None` if there are fewer than two.
fn round_trips(pairs: &[v1::RegionRoundTrip]) -> Option<String> {
    let regions: BTreeSet<_> = pairs.iter().flat_map(|pair| [pair.first.as_str(), pair.second.as_str()]).collect();
    let cell = |a: &str, b: &str| {
        let mut matching = pairs.iter().filter(|pair| [(a, b), (b, a)].contains(&(&*pair.first, &*pair.second)));
        matching.next().map_or_else(|| "-".to_owned(), |pair| format!("{:.1} ms", pair.round_trip_ms))
    };
    let header: Vec<_> = ["round trip"].into_iter().chain(regions.iter().copied()).collect();
    let row = |&from: &&str| [from.to_owned()].into_iter().chain(regions.iter().map(|&to| cell(from, to))).collect();
    (regions.len() > 1).then(|| table_text(&header, regions.iter().map(row)))
}

fn operators(operators: &[v1::Operator]) -> String {
    let row = |operator: &v1::Operator| {
        let age = humantime::format_duration(Duration::from_secs(operator.age_ms / 1000)).to_string();
        let waiting_for = or_dash(operator.waiting_for.as_deref().unwrap_or_default());
        vec![operator.range_id.to_string(), operator.reason.clone(), age, operator.description.clone(), waiting_for]
    };
    let header = ["range", "reason", "age", "operator", "waiting for"];
    let table = table_text(&header, operators.iter().take(OPERATORS_SHOWN).map(row));
    match operators.len().saturating_sub(OPERATORS_SHOWN) {
        0 => table,
        omitted => format!("{table}\nand {omitted} more; --json lists all"),
    }
}

fn totals_cells(totals: Option<v1::PlacementTotals>) -> Vec<String> {
    let totals = totals.unwrap_or_default();
    vec![
        totals.leaders.to_string(),
        totals.replicas.to_string(),
        size(totals.bytes),
        whole(totals.requests_per_second).to_string(),
        size(whole(totals.outgoing_bytes_per_second)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_shows_operators_and_what_is_blocked() {
        let totals = Some(v1::PlacementTotals {
            replicas: 12,
            bytes: 3 << 20,
            leaders: 4,
            requests_per_second: 99.6,
            outgoing_bytes_per_second: 2048.0,
            read_leases: 0,
        });
        let status = v1::PlacementStatusResponse {
            driver_node_id: 2,
            ready: true,
            settled: false,
            ranges: Some(v1::RangeCounts {
                total: 12,
                unavailable: 1,
                under_replicated: 3,
                ..v1::RangeCounts::default()
            }),
            unavailable: vec![v1::UnavailableRanges { cause: "frozen".into(), ranges: 1, examples: vec![6] }],
            datacenters: vec![v1::DatacenterPlacement { datacenter: "dc=a".into(), nodes: 2, nodes_live: 1, totals }],
            nodes: vec![v1::NodePlacement { node_id: 2, state: "up".into(), totals, ..v1::NodePlacement::default() }],
            operators: vec![v1::Operator {
                range_id: 7,
                reason: "dead-store".into(),
                description: "move a replica".into(),
                age_ms: 2500,
                waiting_for: None,
            }],
            blocked: vec![v1::BlockedRanges {
                reason: "dead-store".into(),
                cause: "no store".into(),
                ranges: 2,
                examples: vec![8, 9],
            }],
            unsatisfiable: vec![v1::UnsatisfiablePolicy { span: None, reason: "too few nodes".into() }],
            round_trips: [("region=eu", 0.5), ("region=us", 70.04)]
                .map(|(to, round_trip_ms)| v1::RegionRoundTrip {
                    first: "region=eu".into(),
                    second: to.into(),
                    round_trip_ms,
                })
                .to_vec(),
            follow_load_hints: vec![v1::FollowLoadHint { node_id: 2, requests_per_second: 70.0 }],
        };
        let expected = "\
driver  node 2, not settled, 1 operator running
ranges  12 total, 1 unavailable, 3 under-replicated, 0 over-replicated, 0 violating a policy

unavailable  examples  cause
          1         6  frozen

datacenter  nodes  live  leaders  replicas     size  requests/s  outgoing/s
dc=a            2     1        4        12  3.0 MiB         100     2.0 KiB

node  locality  state  leaders  replicas     size  requests/s  outgoing/s  disk free
   2         -  up           4        12  3.0 MiB         100     2.0 KiB          -

round trip  region=eu  region=us
region=eu      0.5 ms    70.0 ms
region=us     70.0 ms          -

range  reason      age  operator        waiting for
    7  dead-store  2s   move a replica            -

blocked     ranges  examples  cause
dead-store       2  8,9       no store

unsatisfiable policy  reason
default               too few nodes

hint: node 2 forwards 70 requests/s to ranges that it could lead. To move their leaders there, run
`flotilla policy set --default --leaders follow-load`. If they have a policy of their own, change that one:
`flotilla policy ls` lists the spans, and `ALTER TABLE ... SET PLACEMENT POLICY` changes a table's.";
        assert_eq!(text(&status, json::field::KEY_IDS), expected);
    }
}
