//! `flotilla node`: lists nodes, and takes them out of service.

use std::time::{Duration, Instant};

use flotilla_client::json::field::membership;
use flotilla_client::{Client, Error, Options, json};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use futures::stream::{FuturesUnordered, StreamExt};
use serde_json::{Value, json};

use super::cluster::cell;
use super::system::jobs;
use crate::args::NodeCommand;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted, print_stderr, table_text};

/// Pause between the checks of `can-stop --wait`. Each check contacts every node.
const CAN_STOP_INTERVAL: Duration = Duration::from_secs(1);
/// How long `ls` waits for the other servers in `--host`, after one has responded that it is cut off.
const OTHER_SERVERS_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `command`. `options` are those of `client`.
pub(crate) async fn run(
    client: &Client,
    options: &Options,
    command: NodeCommand,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    match command {
        NodeCommand::Ls { all } => {
            let mut response = client.node_list(all).await?;
            if response.cut_off_server.is_some() {
                response = list_from_majority(&client.seeds(), options, all).await.unwrap_or(response);
            }
            if let Some(server) = &response.cut_off_server {
                warn_of_minority_view(server);
            }
            let columns = ["node", "address", "locality", "live", "membership", "version", "replicas", "leaders"];
            list(&columns, &response.nodes.iter().map(json::node).collect::<Vec<_>>(), output)
        }
        NodeCommand::CanStop { nodes, wait } => can_stop(client, &nodes, wait, output).await,
        NodeCommand::Drain { node, force, no_wait } => {
            let changes = [client.drain_node(node, force).await?];
            if no_wait { list_changes(&changes, output) } else { wait(client, &changes, output).await }
        }
        NodeCommand::Decommission { nodes, force, no_wait } => {
            let changes = client.decommission_nodes(&nodes, force).await?;
            if no_wait { list_changes(&changes, output) } else { wait(client, &changes, output).await }
        }
        NodeCommand::Recommission { nodes } => list_changes(&client.recommission_nodes(&nodes).await?, output),
    }
}

/// Requests the list from each of several `hosts`, and returns the first one from a server that is not cut off.
async fn list_from_majority(hosts: &[String], options: &Options, all: bool) -> Option<v1::NodesResponse> {
    if hosts.len() < 2 {
        return None;
    }
    let request = |host: String| async move { Client::connect([host], options.clone()).await?.node_list(all).await };
    let mut responses: FuturesUnordered<_> = hosts.iter().cloned().map(request).collect();
    let first = async {
        loop {
            if let Some(response) = responses.next().await?.ok().filter(|it| it.cut_off_server.is_none()) {
                return Some(response);
            }
        }
    };
    tokio::time::timeout(OTHER_SERVERS_TIMEOUT.min(options.timeout), first).await.ok()?
}

/// Warns that the liveness in the output comes from `server`, which reaches no majority of the nodes.
pub(super) fn warn_of_minority_view(server: &str) {
    print_stderr(&format!(
        "warning: {server} is cut off from the majority of the nodes, and this is its own view. The nodes that it \
         cannot reach may be healthy; ask one of them with --host"
    ));
}

/// Waits for the jobs of `changes`, which run concurrently. The outcome is negative unless all of them succeed.
async fn wait(client: &Client, changes: &[v1::NodeChange], output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let mut outcome = Outcome::Done;
    for change in changes {
        let state = format!("node {} is {}", change.node_id, membership(change.membership()));
        let Some(job) = change.job_id else {
            output.result(&change_object(change), || state)?;
            continue;
        };
        if !output.json {
            print_stderr(&format!("{state}; waiting for job {job}, which continues if you press Ctrl-C"));
        }
        if jobs::wait(client, job, output).await? == Outcome::Negative {
            outcome = Outcome::Negative;
        }
    }
    Ok(outcome)
}

async fn can_stop(
    client: &Client,
    nodes: &[u64],
    wait: Option<Duration>,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let started = Instant::now();
    let verdict = loop {
        let verdict = client.can_stop(nodes).await;
        let may_improve = match &verdict {
            Ok(verdict) => !verdict.safe,
            Err(error) => {
                matches!(error, Error::Unreachable { .. }) || error.reason() == Some(Reason::DriverUnavailable)
            }
        };
        if !may_improve || wait.is_none_or(|wait| started.elapsed() >= wait) {
            break verdict?;
        }
        tokio::time::sleep(CAN_STOP_INTERVAL).await;
    };
    let range =
        |range: &v1::RangeAtRisk| json!({ "range": range.range_id, "voters": range.voters, "reason": range.reason });
    let ranges: Vec<Value> = verdict.ranges.iter().map(range).collect();
    let result = json!({ "safe": verdict.safe, "ranges_at_risk": verdict.ranges_at_risk, "ranges": ranges });
    output.result(&result, || {
        if verdict.safe {
            return "safe: no range would lose its quorum".to_owned();
        }
        let columns = ["range", "voters", "reason"];
        let table = table_text(&columns, ranges.iter().map(|range| row(&columns, range)));
        let shown = if verdict.ranges_at_risk > ranges.len() as u64 { "; these are the first" } else { "" };
        format!("not safe: {} would have no quorum{shown}\n{table}", counted(verdict.ranges_at_risk, "range"))
    })?;
    Ok(if verdict.safe { Outcome::Done } else { Outcome::Negative })
}

fn list_changes(changes: &[v1::NodeChange], output: &mut Output<'_>) -> Result<Outcome, Failure> {
    list(&["node", "membership", "job"], &changes.iter().map(change_object).collect::<Vec<_>>(), output)
}

fn list(columns: &[&str], objects: &[Value], output: &mut Output<'_>) -> Result<Outcome, Failure> {
    output.list(columns, objects, |object| row(columns, object))?;
    Ok(Outcome::Done)
}

fn row(columns: &[&str], object: &Value) -> Vec<String> {
    columns.iter().map(|column| cell(&object[*column])).collect()
}

fn change_object(change: &v1::NodeChange) -> Value {
    json!({ "node": change.node_id, "membership": membership(change.membership()), "job": change.job_id })
}
