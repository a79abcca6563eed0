//! Predictions as JSON. Rates are whole numbers per second, and an unknown latency is `null`.

use flotilla_proto::v1;
use serde_json::{Value, json};

use super::field::whole;
use crate::placement::{PlannedLayout, ProtocolComparison};

/// Converts a planned layout and its predictions to JSON.
#[must_use]
pub fn layout(layout: &PlannedLayout) -> Value {
    let predictions: Value = layout.predictions.iter().map(prediction).collect();
    let mut object = json!({ "layout": layout.name, "warnings": layout.warnings, "predictions": predictions });
    if !layout.comparisons.is_empty() {
        object["predicted_protocols"] = layout.comparisons.iter().map(comparison).collect();
    }
    object
}

fn comparison(comparison: &ProtocolComparison) -> Value {
    let protocols = comparison.protocols.iter().map(|protocol| {
        json!({
            "protocol": protocol.name,
            "implemented": protocol.is_implemented,
            "source": protocol.source,
            "mean_ms": protocol.mean_ms.map(|[low, _]| low),
            "mean_high_ms": protocol.mean_ms.map(|[_, high]| high),
            "unavailable_share": protocol.unavailable_share,
        })
    });
    json!({ "losses": comparison.losses, "protocols": protocols.collect::<Value>() })
}

/// Converts a prediction to JSON.
#[must_use]
pub fn prediction(prediction: &v1::WhatIfResponse) -> Value {
    let unknown: Value = prediction.round_trips_unknown.iter().map(|pair| json!([pair.first, pair.second])).collect();
    let pause = prediction.write_pause;
    json!({
        "losses": prediction.losses,
        "ranges": prediction.ranges,
        "log_sync_ms": prediction.log_sync_ms,
        "round_trips_unknown": unknown,
        "before": prediction.before.as_ref().map(state),
        "after": prediction.after.as_ref().map(state),
        "write_pause": pause.map(|pause| json!({ "ranges": pause.ranges, "duration_ms": pause.duration_ms })),
        "warnings": prediction.warnings,
    })
}

fn state(state: &v1::PredictedState) -> Value {
    let datacenters = state
        .datacenters
        .iter()
        .map(|dc| with_leaders(json!({ "datacenter": dc.datacenter, "nodes_live": dc.nodes_live }), dc.leaders));
    let nodes = state.nodes.iter().map(|node| {
        with_leaders(json!({ "node": node.node_id, "locality": node.locality, "live": node.live }), node.leaders)
    });
    let links = state.links.iter().map(|link| {
        json!({
            "from": link.from,
            "to": link.to,
            "bytes_per_second": whole(link.bytes_per_second),
            "capacity_bytes_per_second": link.capacity_bytes_per_second.map(whole),
            "repair_bytes": link.repair_bytes,
            "repair_bytes_per_second": whole(link.repair_bytes_per_second),
        })
    });
    let clients = state.clients.iter().map(|client| {
        let read = with_latency(json!({}), client.read_latency);
        let sql_write = with_latency(json!({}), client.sql_write_latency);
        with_latency(json!({ "locality": client.locality, "read": read, "sql_write": sql_write }), client.latency)
    });
    let linchpin = state.linchpin.as_ref();
    json!({
        "ranges_unavailable": state.ranges_unavailable,
        "unavailable_examples": state.unavailable_examples,
        "ranges_at_risk": state.ranges_at_risk,
        "datacenters": datacenters.collect::<Value>(),
        "nodes": nodes.collect::<Value>(),
        "links": links.collect::<Value>(),
        "latency": with_latency(json!({ "read": with_latency(json!({}), state.read_latency) }), state.latency),
        "clients": clients.collect::<Value>(),
        "linchpin": linchpin.map(|found| json!({ "datacenter": found.datacenter, "increase_ms": found.increase_ms })),
    })
}

fn with_leaders(mut object: Value, leaders: Option<v1::PredictedLeaders>) -> Value {
    let leaders = leaders.unwrap_or_default();
    object["leaders"] = leaders.count.into();
    object["requests_per_second"] = whole(leaders.requests_per_second).into();
    object["outgoing_bytes_per_second"] = whole(leaders.outgoing_bytes_per_second).into();
    object
}

fn with_latency(mut object: Value, latency: Option<v1::PredictedLatency>) -> Value {
    let latency = latency.unwrap_or_default();
    object["mean_ms"] = latency.mean_ms.into();
    object["worst_ms"] = latency.worst_ms.into();
    object["unavailable_share"] = latency.unavailable_share.into();
    object
}
