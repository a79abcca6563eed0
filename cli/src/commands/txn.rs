//! `flotilla txn`: lists open transactions.
//!
//! Each node knows only the transactions that it coordinates and the lock waits in the ranges that it leads. The
//! command queries all nodes and joins their responses. If it was given gateways or a load balancer, it queries only
//! those.

use flotilla_client::{Client, Error, json};
use flotilla_proto::v1;
use serde_json::Value;
use tokio::task::JoinSet;

use super::cluster::cell;
use crate::args::TxnCommand;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, print_stderr};

pub(crate) async fn run(client: &Client, command: &TxnCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let TxnCommand::Ls { node, limit } = command;
    let NodeResponses { responses, unresponsive } = if client.reaches_nodes_directly().await? {
        query_all_nodes(client, *limit).await?
    } else {
        print_stderr("note: listing only what the --host addresses know; for all nodes, give the address of a node");
        query_seeds(client, *limit).await?
    };
    if let Some(node) = node
        && responses.iter().all(|response| response.node_id != *node)
        && unresponsive.iter().all(|(unresponsive, _)| unresponsive != node)
    {
        return Err(Failure::Usage(format!(
            "node {node} is not in the cluster, or was not queried; see `flotilla node ls`"
        )));
    }
    let waits: Vec<&v1::LockWait> = responses.iter().flat_map(|response| &response.waits).collect();
    let mut open: Vec<(u64, &v1::OpenTransaction)> = responses
        .iter()
        .filter(|response| node.is_none_or(|node| response.node_id == node))
        .flat_map(|response| response.transactions.iter().map(|open| (response.node_id, open)))
        .collect();
    // Sort by id, which starts with the begin time. The reported ages are not comparable, because each node measured
    // them at a different moment.
    open.sort_by(|(_, one), (_, other)| one.txn_id.cmp(&other.txn_id));
    let rows = open.into_iter().map(|(gateway, open)| json::transaction(gateway, open, &waits));
    let rows = rows.collect::<Result<Vec<_>, Error>>()?;
    let columns = ["txn", "age", "isolation", "priority", "node", "locks", "keys", "anchor", "waits for"];
    output.list(&columns, &rows, row)?;
    // Report missing data only after printing the available rows.
    let omitted = omitted(&responses, *node);
    match (&unresponsive[..], omitted) {
        ([], 0) => Ok(Outcome::Done),
        ([], omitted) => Err(Failure::Data(format!("{omitted} newer transactions are not shown; increase --limit"))),
        (unresponsive, _) => {
            let unresponsive: Vec<String> =
                unresponsive.iter().map(|(node, message)| format!("node {node}: {message}")).collect();
            Err(Failure::Data(format!(
                "the list is incomplete because some nodes did not respond: {}",
                unresponsive.join("; ")
            )))
        }
    }
}

/// The responses of all nodes, and the errors of those that did not respond.
struct NodeResponses {
    responses: Vec<v1::TransactionsResponse>,
    /// Pairs of a node id and an error message.
    unresponsive: Vec<(u64, String)>,
}

async fn query_seeds(client: &Client, limit: u64) -> Result<NodeResponses, Error> {
    let mut responses = Vec::new();
    for address in client.seeds() {
        responses.push(client.transactions(&address, limit).await?);
    }
    Ok(NodeResponses { responses, unresponsive: Vec::new() })
}

async fn query_all_nodes(client: &Client, limit: u64) -> Result<NodeResponses, Error> {
    let mut queries = JoinSet::new();
    let mut queried = NodeResponses { responses: Vec::new(), unresponsive: Vec::new() };
    for node in client.nodes().await? {
        if !node.live {
            queried.unresponsive.push((node.node_id, "not live".to_owned()));
            continue;
        }
        let client = client.clone();
        queries.spawn(async move { (node.node_id, client.transactions(&node.address, limit).await) });
    }
    for (node, response) in queries.join_all().await {
        match response {
            Ok(response) => queried.responses.push(response),
            Err(error) => queried.unresponsive.push((node, error.to_string())),
        }
    }
    queried.unresponsive.sort();
    Ok(queried)
}

/// Returns the number of open transactions that the limit excluded from the responses.
fn omitted(responses: &[v1::TransactionsResponse], node: Option<u64>) -> u64 {
    let queried = responses.iter().filter(|response| node.is_none_or(|node| response.node_id == node));
    queried.map(|response| response.open.saturating_sub(response.transactions.len() as u64)).sum()
}

fn row(open: &Value) -> Vec<String> {
    let list = |field: &str| open[field].as_array().map(Vec::as_slice).unwrap_or_default();
    let waits: Vec<String> = list("waits_for")
        .iter()
        .map(|wait| format!("{} held by {}", cell(&wait["key"]), cell(&wait["holder"])))
        .collect();
    let more = open["locks"].as_u64().unwrap_or_default() > list("keys").len() as u64;
    let keys = format!("{}{}", cell(&open["keys"]), if more { ",…" } else { "" });
    let or_none = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    vec![
        cell(&open["txn"]),
        age(open["age_ms"].as_u64().unwrap_or_default()),
        cell(&open["isolation"]),
        cell(&open["priority"]),
        cell(&open["node"]),
        cell(&open["locks"]),
        or_none(keys),
        cell(&open["anchor"]),
        if open["aborted"] == true { "aborted".to_owned() } else { or_none(waits.join(", ")) },
    ]
}

/// Formats an age with at most two units.
fn age(ms: u64) -> String {
    match ms / 1000 {
        0 => format!("{ms}ms"),
        seconds @ 1..=59 => format!("{seconds}.{}s", ms % 1000 / 100),
        seconds @ 60..=3599 => format!("{}m{}s", seconds / 60, seconds % 60),
        seconds => format!("{}h{}m", seconds / 3600, seconds % 3600 / 60),
    }
}

#[cfg(test)]
mod tests {
    use super::age;

    #[test]
    fn ages_are_short() {
        let ages = [7, 1_290, 61_000, 3_600_000 * 30].map(age);
        assert_eq!(ages, ["7ms", "1.2s", "1m1s", "30h0m"]);
    }
}
