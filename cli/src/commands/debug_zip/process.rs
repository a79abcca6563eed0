//! The directories `nodes/` and `hosts/` of the archive: the local state of each process, which needs no quorum.
//!
//! The addresses in `--host` are queried first. Their responses list the members, which are queried next.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_client::json::field::time;
use flotilla_client::{Client, Error};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::archive::Archive;
use super::redact::Redactor;
use super::{array, cluster, hex};

/// Everything that one address has returned.
struct Responses {
    address: String,
    /// `None` if the request failed before its first response. The error is then in `replicas`.
    process: Option<v1::ProcessDiagnostics>,
    replicas: Result<Vec<v1::ReplicaDiagnostics>, Error>,
    transactions: Result<v1::TransactionsResponse, Error>,
}

/// Collects from the client's addresses, and with `all_members` also from the nodes that they know. Fails only if the
/// user lacks the permission.
pub(super) async fn collect(client: &Client, redactor: &Redactor, all_members: bool) -> Result<Archive, Error> {
    let mut all = query_all(client, client.seeds()).await;
    let mut errors = all.iter().filter_map(|responses| responses.replicas.as_ref().err());
    if let Some(denial) = errors.find(|error| error.reason() == Some(Reason::PermissionDenied)) {
        return Err(denial.clone());
    }
    if all_members {
        all.extend(query_all(client, remaining_members(&all)).await);
    }
    let mut archive = Archive::default();
    all.into_iter().for_each(|responses| add_files(&mut archive, responses, redactor));
    Ok(archive)
}

/// Returns the addresses of the members that have not been queried. This includes members that are not live, because
/// the client may reach both sides of a partition.
fn remaining_members(queried: &[Responses]) -> BTreeSet<String> {
    let processes = || queried.iter().filter_map(|responses| responses.process.as_ref());
    let members = processes().flat_map(|process| &process.peers).filter_map(|peer| peer.node.as_ref());
    members
        .filter(|member| member.membership() != v1::Membership::Removed)
        .filter(|member| processes().all(|process| process.node_id != member.node_id))
        .filter(|member| queried.iter().all(|responses| responses.address != member.address))
        .map(|member| member.address.clone())
        .collect()
}

async fn query_all(client: &Client, addresses: impl IntoIterator<Item = String>) -> Vec<Responses> {
    addresses.into_iter().map(|address| query(client.clone(), address)).collect::<JoinSet<_>>().join_all().await
}

async fn query(client: Client, address: String) -> Responses {
    let (mut process, mut replicas) = (None, Vec::new());
    let diagnostics = client.diagnostics(&address, |response| {
        process = process.take().or(response.process);
        replicas.extend(response.replicas);
    });
    let (result, transactions) = tokio::join!(diagnostics, client.transactions(&address, 0));
    Responses { address, process, replicas: result.map(|()| replicas), transactions }
}

fn add_files(archive: &mut Archive, responses: Responses, redactor: &Redactor) {
    let Some(process) = &responses.process else {
        let error = responses.replicas.err().unwrap_or(Error::BadResponse { message: "the diagnostics are empty" });
        return archive.add(responses.address, Err(error));
    };
    let directory = match process.node_id {
        0 => format!("hosts/{}", responses.address.replace(|c: char| !c.is_ascii_alphanumeric(), "_")),
        node => format!("nodes/{node}"),
    };
    archive.add_text(format!("{directory}/metrics.txt"), redactor.metrics(&process.metrics));
    archive.add_text(format!("{directory}/log.txt"), process.log.iter().map(|line| log_line(line, redactor)).collect());
    let mut add = |name, contents| archive.add(format!("{directory}/{name}"), contents);
    add("status.json", Ok(status(&responses.address, process, redactor)));
    // The node has its own allow-list for the configuration.
    add("configuration.json", Ok(json!(BTreeMap::from_iter(&process.configuration))));
    add("peers.jsonl", Ok(array(&process.peers, peer)));
    add("replicas.jsonl", responses.replicas.map(|all| array(&all, |one| replica(one, redactor))));
    add("transactions.json", responses.transactions.map(|response| transactions(&response, redactor)));
}

fn status(address: &str, process: &v1::ProcessDiagnostics, redactor: &Redactor) -> Value {
    json!({
        "address": address, "cluster": hex(&process.cluster_id), "node": process.node_id, "version": process.version,
        "ready": process.not_ready.is_none(), "not_ready_reason": redactor.text(process.not_ready()),
    })
}

fn peer(peer: &v1::PeerDiagnostics) -> Value {
    let mut object = peer.node.as_ref().map(cluster::node).unwrap_or_default();
    object["unreachable_ms"] = peer.unreachable_ms.into();
    object["round_trip_ms"] = peer.round_trip_ms.into();
    object
}

fn replica(replica: &v1::ReplicaDiagnostics, redactor: &Redactor) -> Value {
    json!({
        "descriptor": replica.descriptor.as_ref().map(|range| cluster::descriptor(range, redactor)),
        "leader": replica.leader, "term": replica.term,
        "truncated": replica.truncated_index, "applied": replica.applied_index,
        "committed": replica.committed_index, "last": replica.last_index,
        "asleep": replica.asleep, "quarantined": replica.quarantined, "diverged_followers": replica.diverged_followers,
        "gc_threshold": replica.gc_threshold.map(|at| time(at.wall)), "bytes": replica.bytes,
    })
}

fn transactions(response: &v1::TransactionsResponse, redactor: &Redactor) -> Value {
    json!({
        "open": response.open,
        "transactions": array(&response.transactions, |txn| json!({
            "txn": hex(&txn.txn_id), "age_ms": txn.age_ms, "aborted": txn.aborted, "locks": txn.locks,
            "isolation": txn.isolation().as_str_name(), "priority": txn.priority().as_str_name(),
            "keys": array(&txn.first_locks, |key| redactor.key(key).into()),
            "anchor": txn.anchor.as_ref().map(|key| redactor.key(key)),
        })),
        "waits": array(&response.waits, |wait| json!({
            "waiter": hex(&wait.waiter), "holder": hex(&wait.holder),
            "key": redactor.key(&wait.key), "waiting_ms": wait.waiting_ms,
        })),
    })
}

fn log_line(line: &v1::LogLine, redactor: &Redactor) -> String {
    let fields = BTreeMap::from_iter(&line.fields).into_iter();
    let fields: String = fields.map(|(name, value)| format!(" {name}={:?}", redactor.log_field(name, value))).collect();
    let separator = if redactor.is_enabled() && !line.detail.is_empty() { ": " } else { "" };
    let detail = redactor.text(&line.detail).escape_debug();
    format!("{} {:5} {}{separator}{detail}{fields} ({})\n", time(line.time), line.level, line.summary, line.source)
}
