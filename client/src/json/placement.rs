//! The placement driver's status and hot ranges as JSON.

use flotilla_proto::v1::{self, SplitFinding};
use flotilla_types::Key;
use serde_json::{Value, json};

use super::field::{KeyFormat, is_settled, key_span, policy_span, whole};

/// Converts the placement driver's status to JSON.
#[must_use]
pub fn placement_status(status: &v1::PlacementStatusResponse, key_text: KeyFormat<'_>) -> Value {
    let ranges = status.ranges.unwrap_or_default();
    let datacenters = status.datacenters.iter().map(|dc| {
        with_totals(json!({ "datacenter": dc.datacenter, "nodes": dc.nodes, "nodes_live": dc.nodes_live }), dc.totals)
    });
    let nodes = status.nodes.iter().map(|node| {
        let object = json!({
            "node": node.node_id,
            "locality": node.locality,
            "state": node.state,
            "capacity_bytes": node.capacity_bytes,
            "available_bytes": node.available_bytes,
            "problem": (!node.problem.is_empty()).then_some(&node.problem),
        });
        with_totals(object, node.totals)
    });
    let operators = status.operators.iter().map(|operator| {
        json!({
            "range": operator.range_id,
            "reason": operator.reason,
            "description": operator.description,
            "age_ms": operator.age_ms,
            "waiting_for": operator.waiting_for,
        })
    });
    let blocked = status.blocked.iter().map(|group| {
        json!({ "reason": group.reason, "cause": group.cause, "ranges": group.ranges, "examples": group.examples })
    });
    let unavailable = status.unavailable.iter();
    let unavailable = unavailable.map(|it| json!({ "cause": it.cause, "ranges": it.ranges, "examples": it.examples }));
    let round_trips = status.round_trips.iter();
    let round_trips =
        round_trips.map(|pair| json!({ "between": [pair.first, pair.second], "round_trip_ms": pair.round_trip_ms }));
    let unsatisfiable = status.unsatisfiable.iter();
    let unsatisfiable = unsatisfiable
        .map(|policy| json!({ "span": policy_span(policy.span.as_ref(), key_text), "reason": policy.reason }));
    let hints = status.follow_load_hints.iter();
    let hints =
        hints.map(|hint| json!({ "node": hint.node_id, "requests_per_second": whole(hint.requests_per_second) }));
    json!({
        "driver": status.driver_node_id,
        "ready": status.ready,
        "settled": is_settled(status),
        "ranges": {
            "total": ranges.total,
            "unavailable": ranges.unavailable,
            "under_replicated": ranges.under_replicated,
            "over_replicated": ranges.over_replicated,
            "violating": ranges.violating,
        },
        "datacenters": datacenters.collect::<Value>(),
        "nodes": nodes.collect::<Value>(),
        "operators": operators.collect::<Value>(),
        "unavailable": unavailable.collect::<Value>(),
        "blocked": blocked.collect::<Value>(),
        "round_trips": round_trips.collect::<Value>(),
        "unsatisfiable": unsatisfiable.collect::<Value>(),
        "follow_load_hints": hints.collect::<Value>(),
    })
}

fn with_totals(mut object: Value, totals: Option<v1::PlacementTotals>) -> Value {
    let totals = totals.unwrap_or_default();
    object["leaders"] = totals.leaders.into();
    object["replicas"] = totals.replicas.into();
    object["read_leases"] = totals.read_leases.into();
    object["bytes"] = totals.bytes.into();
    object["requests_per_second"] = whole(totals.requests_per_second).into();
    object["outgoing_bytes_per_second"] = whole(totals.outgoing_bytes_per_second).into();
    object
}

/// Converts a hot range to JSON.
#[must_use]
pub fn hot_range(range: &v1::HotRange, key_text: KeyFormat<'_>) -> Value {
    let span = key_span(&range.span.clone().unwrap_or_default());
    json!({
        "range": range.range_id,
        "start": key_text(&span.start),
        "end": key_text(&span.end),
        "leader": range.leader,
        "requests_per_second": whole(range.requests_per_second),
        "written_bytes_per_second": whole(range.written_bytes_per_second),
        "bytes": range.bytes,
        "split": finding(range.split()),
        "key": range.key.clone().map(|key| key_text(&Key::new(key))),
    })
}

const fn finding(finding: SplitFinding) -> Option<&'static str> {
    Some(match finding {
        SplitFinding::Unspecified => return None,
        SplitFinding::Size => "size",
        SplitFinding::Load => "load",
        SplitFinding::LargeKey => "large-key",
        SplitFinding::HotKey => "hot-key",
        SplitFinding::Sequential => "sequential",
        SplitFinding::WideRequests => "wide-requests",
    })
}
