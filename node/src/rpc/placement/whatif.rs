//! The handler of `Placement.WhatIf`, and the planner's entry point, which produces the same messages.

use std::time::Duration;

use flotilla_client::PlannedLayout;
use flotilla_placement::whatif::{self, Latency, Leaders, Loss, Outcome, Prediction, Topology};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::rpc::driver::{OnDriver, driver_status};
use crate::rpc::status::error_status;

/// Admits one prediction at a time, because each holds a copy of all ranges and occupies a core.
static PREDICTING: Semaphore = Semaphore::const_new(1);

/// Makes a prediction from a snapshot of the driver's view, on a thread that may block.
pub(super) async fn predict(on: OnDriver, request: v1::WhatIfRequest) -> Result<v1::WhatIfResponse, Status> {
    let losses = parse_losses(&request.losses).map_err(|text| error_status(Reason::Invalid, &text))?;
    let capacity = request.link_capacity_bytes_per_second;
    if let Some(invalid) = capacity.filter(|capacity| !(capacity.is_finite() && *capacity > 0.0)) {
        return Err(error_status(Reason::Invalid, &format!("the link capacity is {invalid}, but must be positive")));
    }
    let remaining = on.deadline.saturating_sub(on.router.clock().mono());
    let Ok(Ok(permit)) = tokio::time::timeout(remaining, PREDICTING.acquire()).await else {
        return Err(error_status(Reason::DeadlineExceeded, "timed out waiting for other predictions to finish"));
    };
    let snapshot = on.handle.snapshot(on.deadline).await.map_err(driver_status)?;
    let predicted = tokio::task::spawn_blocking(move || {
        // The computation continues if the client goes away, so it must own the permit.
        let _permit = permit;
        whatif::predict(&snapshot, &losses, |_, _| capacity).map(response)
    });
    match predicted.await {
        Ok(result) => result.map_err(|error| error_status(Reason::Invalid, &error.to_string())),
        Err(error) => Err(error_status(Reason::Internal, &format!("the prediction failed: {error}"))),
    }
}

/// Runs the planner on the text of a topology file. The binary passes this function to `flotilla placement plan`.
///
/// # Errors
/// Returns a message for the user if the topology or a loss is invalid, or if a layout is impossible.
pub fn plan_topology(topology: &str, losses: &[String]) -> Result<Vec<PlannedLayout>, String> {
    let losses = parse_losses(losses)?;
    let plans = topology.parse::<Topology>().and_then(|topology| whatif::plan(&topology, &losses));
    let layouts = plans.map_err(|error| error.to_string())?.into_iter().map(|plan| PlannedLayout {
        name: plan.name,
        warnings: plan.warnings,
        predictions: plan.predictions.into_iter().map(response).collect(),
    });
    Ok(layouts.collect())
}

fn parse_losses(losses: &[String]) -> Result<Vec<Loss>, String> {
    losses.iter().map(|loss| loss.parse::<Loss>().map_err(|error| error.to_string())).collect()
}

fn response(prediction: Prediction) -> v1::WhatIfResponse {
    let unknown = prediction.round_trips_unknown.iter();
    v1::WhatIfResponse {
        losses: prediction.losses.iter().map(Loss::to_string).collect(),
        ranges: prediction.ranges,
        log_sync_ms: milliseconds(prediction.log_sync),
        round_trips_unknown: unknown
            .map(|(first, second)| v1::DatacenterPair { first: first.to_string(), second: second.to_string() })
            .collect(),
        before: Some(state(prediction.before)),
        after: Some(state(prediction.after)),
    }
}

fn state(outcome: Outcome) -> v1::PredictedState {
    let datacenters = outcome.datacenters.into_iter().map(|datacenter| v1::PredictedDatacenter {
        datacenter: datacenter.datacenter.to_string(),
        nodes_live: datacenter.nodes_live,
        leaders: Some(leaders(datacenter.leaders)),
    });
    let nodes = outcome.nodes.into_iter().map(|node| v1::PredictedNode {
        node_id: node.store.0,
        locality: node.locality.to_string(),
        live: node.live,
        leaders: Some(leaders(node.leaders)),
    });
    let links = outcome.links.into_iter().map(|link| v1::PredictedLink {
        from: link.from.to_string(),
        to: link.to.to_string(),
        bytes_per_second: link.bytes,
        capacity_bytes_per_second: link.capacity,
    });
    let clients = outcome.clients.into_iter().map(|client| v1::PredictedClient {
        locality: client.locality.to_string(),
        latency: Some(latency(client.latency)),
    });
    v1::PredictedState {
        ranges_unavailable: outcome.ranges_unavailable,
        unavailable_examples: outcome.unavailable_examples.iter().map(|range| range.0).collect(),
        ranges_at_risk: outcome.ranges_at_risk,
        datacenters: datacenters.collect(),
        nodes: nodes.collect(),
        links: links.collect(),
        latency: Some(latency(outcome.latency)),
        clients: clients.collect(),
        linchpin: outcome.linchpin.map(|linchpin| v1::Linchpin {
            datacenter: linchpin.datacenter.to_string(),
            increase_ms: milliseconds(linchpin.increase),
        }),
    }
}

const fn leaders(leaders: Leaders) -> v1::PredictedLeaders {
    v1::PredictedLeaders {
        count: leaders.count,
        requests_per_second: leaders.requests,
        outgoing_bytes_per_second: leaders.outgoing_bytes,
    }
}

fn latency(latency: Latency) -> v1::PredictedLatency {
    v1::PredictedLatency {
        mean_ms: latency.mean.map(milliseconds),
        worst_ms: latency.worst.map(milliseconds),
        unavailable_share: latency.unavailable_share,
    }
}

/// Converts to milliseconds, with microsecond precision.
fn milliseconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}
