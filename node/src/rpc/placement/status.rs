//! Converts the driver's status and its hot ranges to messages.

use flotilla_client::json::field::key_span;
use flotilla_placement::{HotRange, RangeCounts, Status, Totals};
use flotilla_proto::v1::{self, SplitFinding};
use flotilla_types::{Key, NodeId, SplitAdvice, StoreHealth, StoreId, milliseconds};

pub(crate) fn response(driver: NodeId, status: Status) -> v1::PlacementStatusResponse {
    let RangeCounts { total, unavailable, under_replicated, over_replicated, violating } = status.ranges;
    let datacenters = status.datacenters.into_iter().map(|datacenter| v1::DatacenterPlacement {
        datacenter: datacenter.datacenter.to_string(),
        nodes: datacenter.stores,
        nodes_live: datacenter.stores_live,
        totals: Some(totals(datacenter.totals)),
    });
    let nodes = status.stores.into_iter().map(|store| v1::NodePlacement {
        node_id: store.store.0,
        locality: store.locality.to_string(),
        state: store.state.to_string(),
        totals: Some(totals(store.totals)),
        capacity_bytes: store.health.capacity_bytes,
        available_bytes: store.health.available_bytes,
        problem: describe_problems(&store.health),
        damaged: store.health.is_damaged,
    });
    let operators = status.operators.into_iter().map(|operator| v1::Operator {
        range_id: operator.range.0,
        reason: operator.reason.to_string(),
        description: operator.description,
        age_ms: milliseconds(operator.age),
        waiting_for: operator.waiting_for,
    });
    let blocked = status.blocked.into_iter().map(|blocked| v1::BlockedRanges {
        reason: blocked.reason.to_string(),
        cause: blocked.cause.to_owned(),
        ranges: blocked.ranges,
        examples: blocked.examples.iter().map(|range| range.0).collect(),
    });
    let outages = status.outages.into_iter().map(|outage| v1::UnavailableRanges {
        cause: outage.cause.to_owned(),
        ranges: outage.ranges,
        examples: outage.examples.iter().map(|range| range.0).collect(),
    });
    let round_trips = status.round_trips.into_iter().map(|((first, second), round_trip)| v1::RegionRoundTrip {
        first: first.to_string(),
        second: second.to_string(),
        round_trip_ms: round_trip.as_micros() as f64 / 1e3,
    });
    let hint =
        |(store, requests_per_second): (StoreId, f64)| v1::FollowLoadHint { node_id: store.0, requests_per_second };
    let unsatisfiable = status.unsatisfiable.into_iter();
    v1::PlacementStatusResponse {
        driver_node_id: driver.0,
        ready: status.ready,
        settled: status.settled,
        ranges: Some(v1::RangeCounts { total, unavailable, under_replicated, over_replicated, violating }),
        datacenters: datacenters.collect(),
        nodes: nodes.collect(),
        operators: operators.collect(),
        blocked: blocked.collect(),
        unavailable: outages.collect(),
        round_trips: round_trips.collect(),
        follow_load_hints: status.follow_load_hints.into_iter().map(hint).collect(),
        unsatisfiable: unsatisfiable
            .map(|policy| v1::UnsatisfiablePolicy { span: policy.span.map(Into::into), reason: policy.reason })
            .collect(),
    }
}

const fn totals(totals: Totals) -> v1::PlacementTotals {
    v1::PlacementTotals {
        replicas: totals.replicas,
        bytes: totals.bytes,
        leaders: totals.leaders,
        requests_per_second: totals.requests,
        outgoing_bytes_per_second: totals.outgoing_bytes,
        read_leases: totals.read_leases,
    }
}

pub(crate) fn hot_range(range: HotRange) -> v1::HotRange {
    let (split, key) = match range.split {
        None => (SplitFinding::Unspecified, None),
        Some(SplitAdvice::Size(keys)) => (SplitFinding::Size, keys.into_iter().next()),
        Some(SplitAdvice::Load(key)) => (SplitFinding::Load, Some(key)),
        Some(SplitAdvice::LargeKey(key)) => (SplitFinding::LargeKey, Some(key)),
        Some(SplitAdvice::HotKey(key)) => (SplitFinding::HotKey, Some(key)),
        Some(SplitAdvice::Sequential(key)) => (SplitFinding::Sequential, Some(key)),
        Some(SplitAdvice::WideRequests) => (SplitFinding::WideRequests, None),
    };
    v1::HotRange {
        range_id: range.range.0,
        span: Some(range.span.into()),
        leader: range.leader.map(|store| store.0),
        bytes: range.size_bytes,
        requests_per_second: range.load.requests.into(),
        written_bytes_per_second: range.load.written_bytes.into(),
        split: split.into(),
        key: key.map(Key::into_bytes),
    }
}

/// Removes the values of SQL rows from the keys of `range`, for a user outside `admin`.
pub(crate) fn hide_row_values(range: &mut v1::HotRange) {
    range.span = range.span.as_ref().map(|span| key_span(span).without_row_values().into());
    range.key = range.key.take().map(|key| Key::new(key).without_row_values().into_bytes());
}

fn describe_problems(health: &StoreHealth) -> String {
    let damage = "it has a damaged file, and data without another copy may be lost; replace the node";
    let problems = health.problem.map(|problem| problem.to_string()).into_iter();
    problems.chain(health.is_damaged.then(|| damage.to_owned())).collect::<Vec<_>>().join("; ")
}
