//! Predictions as JSON. Rates are whole numbers per second, and an unknown latency is `null`.

use flotilla_proto::v1;
use serde_json::{Value, json};

use super::field::whole;
use crate::placement::PlannedLayout;

/// Converts a planned layout and its predictions to JSON.
#[must_use]
pub fn layout(layout: &PlannedLayout) -> Value {
    let predictions: Value = layout.predictions.iter().map(prediction).collect();
    json!({ "layout": layout.name, "warnings": layout.warnings, "predictions": predictions })
}

/// Converts a prediction to JSON.
#[must_use]
pub fn prediction(prediction: &v1::WhatIfResponse) -> Value {
    let unknown: Value = prediction.round_trips_unknown.iter().map(|pair| json!([pair.first, pair.second])).collect();
    json!({
        "losses": prediction.losses,
        "ranges": prediction.ranges,
        "log_sync_ms": prediction.log_sync_ms,
        "round_trips_unknown": unknown,
        "before": prediction.before.as_ref().map(state),
        "after": prediction.after.as_ref().map(state),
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
        })
    });
    let clients =
        state.clients.iter().map(|client| with_latency(json!({ "locality": client.locality }), client.latency));
    let linchpin = state.linchpin.as_ref();
    json!({
        "ranges_unavailable": state.ranges_unavailable,
        "unavailable_examples": state.unavailable_examples,
        "ranges_at_risk": state.ranges_at_risk,
        "datacenters": datacenters.collect::<Value>(),
        "nodes": nodes.collect::<Value>(),
        "links": links.collect::<Value>(),
        "latency": with_latency(json!({}), state.latency),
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
