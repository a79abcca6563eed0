//! `flotilla txn`: lists open transactions.

use flotilla_client::{Client, json};
use serde_json::Value;

use super::cluster::cell;
use super::key_names::with_key_names;
use crate::args::TxnCommand;
use crate::failure::{Failure, Outcome};
use crate::output::Output;

/// The length at which the table cuts off a statement, in characters. `--json` has more.
const STATEMENT_CHARS_MAX: usize = 80;

pub(crate) async fn run(client: &Client, command: &TxnCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let TxnCommand::Ls { node, limit } = *command;
    if let Some(node) = node.filter(|node| *node != 0) {
        let nodes = client.nodes().await?;
        if nodes.iter().all(|member| member.node_id != node) {
            return Err(Failure::Usage(format!("node {node} is not in the cluster; see `flotilla node ls`")));
        }
    }
    let listed = client.cluster_transactions(limit).await?;
    let mut rows = with_key_names(client, |key_text| json::transactions(&listed, key_text)).await;
    rows.retain(|open| node.is_none_or(|node| open["node"] == node));
    let columns =
        ["txn", "age", "node", "user", "application", "pid", "state", "locks", "keys", "waits for", "statement"];
    output.list(&columns, &rows, row)?;
    // Report missing data only after printing the available rows.
    let omitted = listed.open.saturating_sub(listed.transactions.len() as u64);
    Err(Failure::Data(if !listed.whole_cluster {
        format!("the list covers only node {}, which runs an earlier release", listed.node_id)
    } else if !listed.missing.is_empty() {
        format!("the list is incomplete because some nodes did not respond: {}", listed.missing.join("; "))
    } else if omitted > 0 {
        format!("{omitted} newer transactions are not shown; increase --limit")
    } else {
        return Ok(Outcome::Done);
    }))
}

fn row(open: &Value) -> Vec<String> {
    let list = |field: &str| open[field].as_array().map(Vec::as_slice).unwrap_or_default();
    let job = |id: &Value| id.as_u64().map(|id| format!("job {id}"));
    let waits = list("waits_for").iter().map(|wait| {
        let owner = wait["holder_pid"].as_i64().map(|pid| format!("pid {pid}")).or_else(|| job(&wait["holder_job"]));
        format!("{} held by {}", cell(&wait["key"]), owner.unwrap_or_else(|| cell(&wait["holder"])))
    });
    // One key shows which table is affected, and keeps the lines short.
    let more = if open["locks"].as_u64().is_some_and(|locks| locks > 1) { ",…" } else { "" };
    vec![
        cell(&open["txn"]),
        age(open["age_ms"].as_u64().unwrap_or_default()),
        cell(if open["node"] == 0 { &open["process"] } else { &open["node"] }),
        one_line(&open["user"]),
        one_line(&open["application"]),
        job(&open["job"]).unwrap_or_else(|| cell(&open["pid"])),
        if open["aborted"] == true { "aborted".to_owned() } else { cell(&open["state"]) },
        cell(&open["locks"]),
        cell(&open["keys"][0]) + more,
        cell(&Vec::from_iter(waits).join(", ").into()),
        one_line(&open["statement"]),
    ]
}

/// Shortens text that a client has chosen.
fn one_line(text: &Value) -> String {
    let text = cell(text);
    let words = text.split_whitespace();
    let line = Vec::from_iter(words).join(" ");
    line.char_indices().nth(STATEMENT_CHARS_MAX).map_or_else(|| line.clone(), |(end, _)| format!("{}…", &line[..end]))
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
