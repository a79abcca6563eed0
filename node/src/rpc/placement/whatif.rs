//! The handler of `Placement.WhatIf`, and the planner's entry point, which produces the same messages.

use std::time::Duration;

use flotilla_client::{PlannedLayout, PredictedProtocol, ProtocolComparison};
use flotilla_placement::whatif::{
    self, Comparison, Latency, Leaders, LinkCapacity, Loss, Outcome, Parameters, Prediction, Topology,
};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_types::Locality;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::rpc::NodeContext;
use crate::rpc::driver::{OnDriver, driver_status};
use crate::rpc::status::error_status;

/// Admits one prediction at a time, because each holds a copy of all ranges and occupies a core.
static PREDICTING: Semaphore = Semaphore::const_new(1);
/// Each stated capacity is matched against all nodes.
const LINK_CAPACITIES_MAX: usize = 1000;

/// Makes a prediction from a snapshot of the driver's view, on a thread that may block. `configured` has the
/// parameters that the request does not give.
pub(super) async fn predict(
    on: OnDriver,
    request: v1::WhatIfRequest,
    configured: Parameters,
) -> Result<v1::WhatIfResponse, Status> {
    let losses = parse_losses(&request.losses).map_err(|text| error_status(Reason::Invalid, &text))?;
    let parameters = with_capacities(configured, &request).map_err(|text| error_status(Reason::Invalid, &text))?;
    let remaining = on.deadline.saturating_sub(on.router.clock().mono());
    let Ok(Ok(permit)) = tokio::time::timeout(remaining, PREDICTING.acquire()).await else {
        return Err(error_status(Reason::DeadlineExceeded, "timed out waiting for other predictions to finish"));
    };
    let snapshot = on.handle.snapshot(on.deadline).await.map_err(driver_status)?;
    let predicted = tokio::task::spawn_blocking(move || {
        // The computation continues if the client goes away, so it must own the permit.
        let _permit = permit;
        whatif::predict(&snapshot, &losses, &parameters).map(response)
    });
    match predicted.await {
        Ok(result) => result.map_err(|error| error_status(Reason::Invalid, &error.to_string())),
        Err(error) => Err(error_status(Reason::Internal, &format!("the prediction failed: {error}"))),
    }
}

/// Returns the parameters that follow from this node's options and from the cluster settings.
pub(super) fn configured(context: &dyn NodeContext) -> Parameters {
    let default = Parameters::default();
    let settings = context.system().map(|system| system.settings());
    let settings = settings.and_then(|settings| *settings.borrow()).unwrap_or_default();
    Parameters {
        link_capacity: Some(settings.link_capacity.0 as f64).filter(|bytes| *bytes > 0.0),
        snapshot_rate: settings.range().snapshot_bytes_per_second as f64,
        support_duration: context.support_duration().unwrap_or(default.support_duration),
        ..default
    }
}

fn with_capacities(configured: Parameters, request: &v1::WhatIfRequest) -> Result<Parameters, String> {
    let positive = |bytes: f64| match bytes.is_finite() && bytes > 0.0 {
        true => Ok(bytes),
        false => Err(format!("the link capacity is {bytes}, but must be positive")),
    };
    let end = |text: &str| text.parse::<Locality>().map_err(|error| error.to_string());
    let link = |link: &v1::LinkCapacity| -> Result<_, String> {
        Ok(LinkCapacity { between: [end(&link.first)?, end(&link.second)?], bytes: positive(link.bytes_per_second)? })
    };
    let count = request.link_capacities.len();
    if count > LINK_CAPACITIES_MAX {
        return Err(format!("{count} link capacities are too many: state at most {LINK_CAPACITIES_MAX}"));
    }
    Ok(Parameters {
        link_capacity: request.link_capacity_bytes_per_second.map(positive).transpose()?.or(configured.link_capacity),
        link_capacities: request.link_capacities.iter().map(link).collect::<Result<_, _>>()?,
        ..configured
    })
}

/// Runs the planner on the text of a topology file. The binary passes this function to `flotilla placement plan`.
///
/// # Errors
/// Returns a message for the user if the topology or a loss is invalid, or if a layout is impossible.
pub fn plan_topology(topology: &str, losses: &[String], compare: bool) -> Result<Vec<PlannedLayout>, String> {
    let losses = parse_losses(losses)?;
    let plans = topology.parse::<Topology>().and_then(|topology| whatif::plan(&topology, &losses, compare));
    let layouts = plans.map_err(|error| error.to_string())?.into_iter().map(|plan| PlannedLayout {
        name: plan.name,
        warnings: plan.warnings,
        predictions: plan.predictions.into_iter().map(response).collect(),
        comparisons: plan.comparisons.iter().map(comparison).collect(),
    });
    Ok(layouts.collect())
}

fn comparison(comparison: &Comparison) -> ProtocolComparison {
    let protocols = comparison.protocols.iter().map(|predicted| PredictedProtocol {
        name: predicted.protocol.name(),
        is_implemented: predicted.protocol.is_implemented(),
        source: predicted.protocol.source(),
        mean_ms: predicted.mean.map(|bounds| bounds.map(milliseconds)),
        unavailable_share: predicted.unavailable_share,
    });
    ProtocolComparison {
        losses: comparison.losses.iter().map(Loss::to_string).collect(),
        protocols: protocols.collect(),
    }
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
        write_pause: prediction
            .write_pause
            .map(|pause| v1::WritePause { ranges: pause.ranges, duration_ms: milliseconds(pause.duration) }),
        warnings: prediction.warnings,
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
        repair_bytes: link.repair_bytes,
        repair_bytes_per_second: link.repair_rate,
    });
    let clients = outcome.clients.into_iter().map(|client| v1::PredictedClient {
        locality: client.locality.to_string(),
        latency: Some(latency(client.latency)),
        read_latency: Some(latency(client.read_latency)),
        sql_write_latency: Some(latency(client.sql_write_latency)),
    });
    v1::PredictedState {
        ranges_unavailable: outcome.ranges_unavailable,
        unavailable_examples: outcome.unavailable_examples.iter().map(|range| range.0).collect(),
        ranges_at_risk: outcome.ranges_at_risk,
        datacenters: datacenters.collect(),
        nodes: nodes.collect(),
        links: links.collect(),
        latency: Some(latency(outcome.latency)),
        read_latency: Some(latency(outcome.read_latency)),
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
