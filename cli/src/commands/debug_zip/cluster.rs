//! The directory `cluster/` of the archive: the state that all nodes share. Most of it needs a quorum.

use flotilla_client::Client;
use flotilla_client::json::field::time;
use flotilla_proto::v1;
use flotilla_types::KeySpan;
use serde_json::{Value, json};

use super::archive::Archive;
use super::redact::Redactor;
use super::{array, hex};

const EVENTS_MAX: u32 = 5000;
const FINISHED_JOBS_MAX: u32 = 1000;
const HOT_RANGES_MAX: u64 = 100;
/// The kinds of events whose messages consist of ids, states and the addresses of nodes.
const SAFE_EVENTS: [&str; 3] = ["node.joined", "node.started", "node.state_changed"];
/// The types of settings whose values cannot hold text.
const SAFE_SETTINGS: [&str; 4] = ["boolean", "integer", "duration", "size"];

pub(super) async fn collect(client: &Client, redactor: &Redactor) -> Archive {
    let all_keys = KeySpan::ALL;
    let (nodes, ranges, status, hot, policies, settings, events, jobs, protections, version) = tokio::join!(
        client.all_nodes(),
        client.ranges(&all_keys, 0),
        client.placement_status(),
        client.hot_ranges(HOT_RANGES_MAX),
        client.policies(),
        async { tokio::try_join!(client.settings(), client.settings_history(None)) },
        client.events(v1::EventsRequest { events_max: EVENTS_MAX, ..v1::EventsRequest::default() }),
        client.jobs(FINISHED_JOBS_MAX),
        client.protections(),
        client.version_status(),
    );
    let mut archive = Archive::default();
    let mut add = |name, contents| archive.add(format!("cluster/{name}"), contents);
    add("nodes.jsonl", nodes.map(|all| array(&all, node)));
    add("ranges.jsonl", ranges.map(|all| array(&all, |one| range(one, redactor))));
    add("placement.json", status.map(|status| placement(&status, redactor)));
    add("hot_ranges.jsonl", hot.map(|all| array(&all, |one| hot_range(one, redactor))));
    add("policies.jsonl", policies.map(|all| array(&all, |one| policy(one, redactor))));
    add("settings.jsonl", settings.map(|(all, changes)| array(&all, |one| setting(one, &changes))));
    add("events.jsonl", events.map(|all| array(&all, |one| event(one, redactor))));
    add("jobs.jsonl", jobs.map(|all| array(&all, |one| job(one, redactor))));
    add("protections.jsonl", protections.map(|all| array(&all, |one| protection(one, redactor))));
    add("versions.json", version.map(|status| versions(&status)));
    archive
}

pub(super) fn node(node: &v1::Node) -> Value {
    json!({
        "node": node.node_id, "address": node.address, "locality": node.locality, "live": node.live,
        "membership": node.membership().as_str_name(), "version": node.version,
    })
}

pub(super) fn descriptor(range: &v1::RangeDescriptor, redactor: &Redactor) -> Value {
    json!({
        "range": range.range_id, "generation": range.generation,
        "start": redactor.key(&range.start), "end": redactor.key(&range.end),
        "replicas": array(&range.replicas, |replica| json!({
            "replica": replica.replica_id, "store": replica.store_id, "kind": replica.kind().as_str_name(),
        })),
    })
}

fn range(range: &v1::Range, redactor: &Redactor) -> Value {
    json!({
        "descriptor": range.descriptor.as_ref().map(|range| descriptor(range, redactor)),
        "leader": range.leaseholder, "bytes": range.stats.as_ref().and_then(|stats| stats.bytes),
        "read_leases": range.stats.as_ref().map(|stats| &stats.read_lease_holders),
    })
}

fn placement(status: &v1::PlacementStatusResponse, redactor: &Redactor) -> Value {
    let ranges = status.ranges.unwrap_or_default();
    json!({
        "driver": status.driver_node_id, "ready": status.ready, "settled": status.settled,
        "ranges": {
            "total": ranges.total, "unavailable": ranges.unavailable, "violating": ranges.violating,
            "under_replicated": ranges.under_replicated, "over_replicated": ranges.over_replicated,
        },
        "nodes": array(&status.nodes, node_placement),
        "operators": array(&status.operators, |operator| json!({
            "range": operator.range_id, "reason": operator.reason, "age_ms": operator.age_ms,
            "description": redactor.text(&operator.description), "waiting_for": redactor.text(operator.waiting_for()),
        })),
        // Reasons and causes are constants of the placement driver.
        "blocked": array(&status.blocked, |group| json!({
            "reason": group.reason, "cause": group.cause, "ranges": group.ranges, "examples": group.examples,
        })),
    })
}

fn node_placement(node: &v1::NodePlacement) -> Value {
    let totals = node.totals.unwrap_or_default();
    json!({
        "node": node.node_id, "locality": node.locality, "state": node.state, "problem": node.problem,
        "capacity_bytes": node.capacity_bytes, "available_bytes": node.available_bytes,
        "replicas": totals.replicas, "leaders": totals.leaders, "bytes": totals.bytes,
        "requests_per_second": totals.requests_per_second,
        "outgoing_bytes_per_second": totals.outgoing_bytes_per_second,
    })
}

fn hot_range(range: &v1::HotRange, redactor: &Redactor) -> Value {
    json!({
        "range": range.range_id, "span": range.span.as_ref().map(|span| redactor.span(span)),
        "leader": range.leader, "bytes": range.bytes,
        "requests_per_second": range.requests_per_second, "written_bytes_per_second": range.written_bytes_per_second,
        "split": range.split().as_str_name(), "key": range.key.as_ref().map(|key| redactor.key(key)),
    })
}

fn policy(entry: &v1::SpanPolicy, redactor: &Redactor) -> Value {
    let policy = entry.policy.clone().unwrap_or_default();
    let leaders = policy.leaders.clone().unwrap_or_default();
    let minimum = |minimum: &v1::ReplicaMinimum| json!({ "locality": minimum.locality, "count": minimum.count });
    json!({
        "span": entry.span.as_ref().map(|span| redactor.span(span)),
        "replicas": policy.replicas, "non_voters": policy.non_voters, "allow": policy.allow, "deny": policy.deny,
        "voters_in": array(&policy.voters_in, minimum), "non_voters_in": array(&policy.non_voters_in, minimum),
        "replicas_in": policy.replicas_in, "read_leases": policy.read_leases, "derived_spans": entry.derived_spans,
        "survive": policy.survive().as_str_name(),
        "leaders": leaders.mode().as_str_name(), "pin_leaders": leaders.pinned, "gc_ttl_ms": policy.gc_ttl_ms,
        "unsatisfiable": redactor.text(entry.unsatisfiable()),
    })
}

fn setting(setting: &v1::Setting, changes: &[v1::SettingChange]) -> Value {
    let mut object = json!({ "name": setting.name, "overridden": setting.overridden });
    // A newer node may have other types, which could hold a credential.
    if SAFE_SETTINGS.contains(&setting.r#type.as_str()) {
        let changes = changes.iter().filter(|change| change.name == setting.name);
        object["value"] = setting.value.clone().into();
        object["changes"] = changes.map(|one| json!({ "time": time(one.time), "value": one.new_value })).collect();
    }
    object
}

fn event(event: &v1::Event, redactor: &Redactor) -> Value {
    let is_safe = SAFE_EVENTS.contains(&event.kind.as_str());
    json!({
        "time": time(event.time), "kind": event.kind,
        "node": event.node_id, "range": event.range_id, "store": event.store_id, "job": event.job_id,
        "user": event.user.as_ref().map(|user| redactor.name(user)),
        "message": if is_safe { &event.message } else { redactor.text(&event.message) },
    })
}

/// Omits the payload even without redaction, because its contents depend on the kind of the job.
fn job(job: &v1::Job, redactor: &Redactor) -> Value {
    json!({
        "job": job.job_id, "kind": job.kind, "state": job.state().as_str_name(), "fraction": job.fraction,
        "node": job.node_id,
        "created": time(job.created), "started": job.started.map(time), "finished": job.finished.map(time),
        "description": redactor.text(&job.description), "status": redactor.text(&job.status),
        "error": redactor.text(job.error()),
    })
}

fn protection(protection: &v1::Protection, redactor: &Redactor) -> Value {
    json!({
        "protection": hex(&protection.protection_id),
        "timestamp": protection.timestamp.map(|at| time(at.wall)),
        "expires": protection.expires.map(|at| time(at.wall)),
        "spans": array(&protection.spans, |span| redactor.span(span).into()),
        "owner": redactor.text(&protection.owner),
    })
}

fn versions(status: &v1::VersionStatusResponse) -> Value {
    json!({
        "version": status.version, "minimum": status.minimum, "can_finalize_to": status.can_finalize_to,
        "nodes": array(&status.nodes, |node| json!({
            "node": node.node_id, "live": node.live, "release": node.release,
            "version_min": node.version_min, "version_max": node.version_max,
        })),
    })
}
