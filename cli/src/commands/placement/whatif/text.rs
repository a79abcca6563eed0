//! Predictions as text. If something is lost, each column of figures is followed by an `after` column.

use std::collections::BTreeSet;

use flotilla_client::json::field::whole;
use flotilla_client::{PlannedLayout, PredictedProtocol, ProtocolComparison};
use flotilla_proto::v1::{self, PredictedState};

use crate::commands::placement::or_dash;
use crate::output::{counted, size, table_text};

const LEADER_COLUMNS: [&str; 4] = ["live", "leaders", "requests/s", "outgoing/s"];
const LATENCY_COLUMNS: [&str; 3] = ["mean commit", "worst commit", "failing"];

/// One row of a table in one state: the cells that identify it, and its figures.
type Row = (Vec<String>, Vec<String>);

/// Formats one prediction in full, with its warnings.
pub(super) fn prediction(prediction: &v1::WhatIfResponse) -> String {
    join([details(prediction), warnings(&prediction.warnings)])
}

/// Formats a layout: its only prediction in full, or else its normal state and one line for each failure.
pub(super) fn layout(layout: &PlannedLayout) -> String {
    let body = match &layout.predictions[..] {
        [] => String::new(),
        [only] => details(only),
        all @ [normal, ..] => {
            join([summary(normal), datacenters(normal), clients(normal), reads(normal), failures(all)])
        }
    };
    format!("layout    {}\n{}", layout.name, join([body, protocols(&layout.comparisons), warnings(&layout.warnings)]))
}

fn details(prediction: &v1::WhatIfResponse) -> String {
    let sections = [summary, datacenters, nodes, links, repairs, clients, reads];
    join(sections.map(|section| section(prediction)))
}

/// Joins the sections that are not empty.
fn join(sections: impl IntoIterator<Item = String>) -> String {
    sections.into_iter().filter(|section| !section.is_empty()).collect::<Vec<_>>().join("\n\n")
}

fn warnings(warnings: &[String]) -> String {
    warnings.iter().map(|warning| format!("warning: {warning}")).collect::<Vec<_>>().join("\n")
}

fn summary(prediction: &v1::WhatIfResponse) -> String {
    let empty = PredictedState::default();
    let (before, after) = (prediction.before.as_ref().unwrap_or(&empty), prediction.after.as_ref().unwrap_or(&empty));
    let mut lines = vec![format!("ranges    {} total, {}", prediction.ranges, availability(before))];
    lines.push(match &before.linchpin {
        Some(v1::Linchpin { datacenter, increase_ms }) => {
            format!("linchpin  {datacenter}: its loss adds {increase_ms:.1} ms to the mean commit latency")
        }
        None if prediction.round_trips_unknown.is_empty() => "linchpin  none".to_owned(),
        None => "linchpin  unknown".to_owned(),
    });
    for v1::DatacenterPair { first, second } in &prediction.round_trips_unknown {
        lines.push(format!("unknown   the round trip between {} and {}", or_dash(first), or_dash(second)));
    }
    if !prediction.losses.is_empty() {
        lines.push(format!("loss      {}", prediction.losses.join(" and ")));
        lines.push(format!("after     {}", availability(after)));
    }
    if let Some(v1::WritePause { ranges, duration_ms }) = prediction.write_pause {
        let ranges = counted(ranges, "range");
        lines.push(format!(
            "pause     writes to {ranges} wait once, up to {duration_ms:.0} ms, for read leases to expire"
        ));
    }
    lines.join("\n")
}

fn availability(state: &PredictedState) -> String {
    let examples: Vec<_> = state.unavailable_examples.iter().map(ToString::to_string).collect();
    let examples = match examples.len() as u64 {
        0 => String::new(),
        shown if shown < state.ranges_unavailable => format!(" ({},...)", examples.join(",")),
        _ => format!(" ({})", examples.join(",")),
    };
    let unavailable = counted(state.ranges_unavailable, "range");
    format!("{unavailable} without a quorum{examples}, {} at risk from one more datacenter", state.ranges_at_risk)
}

fn datacenters(prediction: &v1::WhatIfResponse) -> String {
    let row =
        |dc: &v1::PredictedDatacenter| (vec![or_dash(&dc.datacenter)], leaders(dc.nodes_live.to_string(), dc.leaders));
    compare(prediction, &["datacenter"], &LEADER_COLUMNS, |state| state.datacenters.iter().map(row).collect())
}

fn nodes(prediction: &v1::WhatIfResponse) -> String {
    let row = |node: &v1::PredictedNode| {
        let live = if node.live { "yes" } else { "no" }.to_owned();
        (vec![node.node_id.to_string(), or_dash(&node.locality)], leaders(live, node.leaders))
    };
    compare(prediction, &["node", "locality"], &LEADER_COLUMNS, |state| state.nodes.iter().map(row).collect())
}

/// Formats the links that carry log entries in either state. Returns an empty string if none does.
fn links(prediction: &v1::WhatIfResponse) -> String {
    let states = [&prediction.before, &prediction.after].into_iter().flatten();
    let used = states.flat_map(|state| state.links.iter().enumerate()).filter(|(_, link)| link.bytes_per_second > 0.0);
    let used: BTreeSet<_> = used.map(|(position, _)| position).collect();
    if used.is_empty() {
        return String::new();
    }
    let row = |link: &v1::PredictedLink| {
        let figures = vec![size(whole(link.bytes_per_second)), percent(utilization(link))];
        (vec![or_dash(&link.from), or_dash(&link.to)], figures)
    };
    compare(prediction, &["from", "to"], &["sent/s", "link use"], |state| {
        used.iter().filter_map(|&position| state.links.get(position)).map(row).collect()
    })
}

/// Formats the links that carry snapshots after the losses. Returns an empty string if none does.
fn repairs(prediction: &v1::WhatIfResponse) -> String {
    let row = |link: &v1::PredictedLink| {
        let total = link.bytes_per_second + link.repair_bytes_per_second;
        let (bytes, rate) = (size(link.repair_bytes), size(whole(link.repair_bytes_per_second)));
        let share = percent(link.capacity_bytes_per_second.map(|capacity| total / capacity));
        vec![or_dash(&link.from), or_dash(&link.to), bytes, rate, share]
    };
    let links = prediction.after.iter().flat_map(|state| &state.links);
    let rows: Vec<_> = links.filter(|link| link.repair_bytes > 0).map(row).collect();
    if rows.is_empty() {
        return String::new();
    }
    table_text(&["repair from", "to", "snapshots", "snapshots/s", "link use"], rows.into_iter())
}

fn clients(prediction: &v1::WhatIfResponse) -> String {
    compare(prediction, &["clients"], &LATENCY_COLUMNS, |state| {
        let each = state.clients.iter().map(|client| (vec![or_dash(&client.locality)], latency(client.latency)));
        each.chain([(vec!["all".to_owned()], latency(state.latency))]).collect()
    })
}

fn reads(prediction: &v1::WhatIfResponse) -> String {
    compare(prediction, &["clients"], &["mean read", "worst read", "failing"], |state| {
        let each = state.clients.iter().map(|client| (vec![or_dash(&client.locality)], latency(client.read_latency)));
        each.chain([(vec!["all".to_owned()], latency(state.read_latency))]).collect()
    })
}

/// Formats a column per protocol and a line per failure, and the sources. Returns an empty string without comparisons.
fn protocols(comparisons: &[ProtocolComparison]) -> String {
    let Some(ProtocolComparison { protocols, .. }) = comparisons.first() else { return String::new() };
    let name =
        |protocol: &PredictedProtocol| format!("{}{}", protocol.name, if protocol.is_implemented { "" } else { "*" });
    let cell = |protocol: &PredictedProtocol| {
        let Some([low, high]) = protocol.mean_ms else { return "-".to_owned() };
        let mean = if low < high { format!("{low:.1} to {high:.1} ms") } else { format!("{low:.1} ms") };
        let failing = protocol.unavailable_share;
        if failing > 0.0 { format!("{mean}, {} fail", percent(Some(failing.max(0.01)))) } else { mean }
    };
    let row = |comparison: &ProtocolComparison| {
        [loss_cell(&comparison.losses)].into_iter().chain(comparison.protocols.iter().map(cell)).collect()
    };
    let names: Vec<_> = protocols.iter().map(name).collect();
    let header: Vec<_> = ["loss"].into_iter().chain(names.iter().map(String::as_str)).collect();
    let mut lines = vec![
        "Predicted mean commit latency by protocol, on the same voters and without read leases:".to_owned(),
        table_text(&header, comparisons.iter().map(row)),
        "* Not implemented in Flotilla. Predicted from the round trips and from the quorums in:".to_owned(),
    ];
    let others = protocols.iter().filter(|protocol| !protocol.is_implemented);
    lines.extend(others.map(|protocol| format!("  {}", protocol.source)));
    lines.join("\n")
}

fn loss_cell(losses: &[String]) -> String {
    if losses.is_empty() { "none".to_owned() } else { losses.join(" and ") }
}

/// Formats one line per prediction, with the extremes of its state after the losses.
fn failures(predictions: &[v1::WhatIfResponse]) -> String {
    let row = |prediction: &v1::WhatIfResponse| {
        let state = prediction.after.as_ref()?;
        let most_leaders = state.datacenters.iter().filter_map(|dc| dc.leaders).map(|leaders| leaders.count).max();
        let cells = vec![
            loss_cell(&prediction.losses),
            state.ranges_unavailable.to_string(),
            state.ranges_at_risk.to_string(),
            most_leaders.unwrap_or(0).to_string(),
            size(state.links.iter().map(|link| whole(link.bytes_per_second)).max().unwrap_or(0)),
            percent(state.links.iter().filter_map(utilization).max_by(f64::total_cmp)),
        ];
        // The share of failing requests would repeat the number of unavailable ranges.
        Some(cells.into_iter().chain(latency(state.latency).into_iter().take(2)).collect())
    };
    let header = ["loss", "no quorum", "at risk", "max leaders", "max sent/s", "max link use"];
    table_text(&[&header[..], &LATENCY_COLUMNS[..2]].concat(), predictions.iter().filter_map(row))
}

/// Formats a table of the `rows` of the present state. If something is lost, adds their figures after the loss.
fn compare(
    prediction: &v1::WhatIfResponse,
    keys: &[&str],
    figures: &[&str],
    rows: impl Fn(&PredictedState) -> Vec<Row>,
) -> String {
    let [before, after] = [&prediction.before, &prediction.after].map(|state| state.iter().flat_map(&rows));
    let states = if prediction.losses.is_empty() { 1 } else { 2 };
    let figures = figures.iter().flat_map(|&figure| [figure, "after"].into_iter().take(states));
    let header: Vec<_> = keys.iter().copied().chain(figures).collect();
    let merge = |((keys, before), (_, after)): (Row, Row)| {
        let pairs = before.into_iter().zip(after).flat_map(|(before, after)| [before, after].into_iter().take(states));
        keys.into_iter().chain(pairs).collect()
    };
    table_text(&header, before.zip(after).map(merge))
}

/// Returns the cells of [`LEADER_COLUMNS`].
fn leaders(live: String, leaders: Option<v1::PredictedLeaders>) -> Vec<String> {
    let v1::PredictedLeaders { count, requests_per_second, outgoing_bytes_per_second } = leaders.unwrap_or_default();
    vec![live, count.to_string(), whole(requests_per_second).to_string(), size(whole(outgoing_bytes_per_second))]
}

/// Returns the cells of [`LATENCY_COLUMNS`].
fn latency(latency: Option<v1::PredictedLatency>) -> Vec<String> {
    let v1::PredictedLatency { mean_ms, worst_ms, unavailable_share } = latency.unwrap_or_default();
    let absent = if unavailable_share < 1.0 { "unknown" } else { "-" };
    let cell = |millis: Option<f64>| millis.map_or_else(|| absent.to_owned(), |millis| format!("{millis:.1} ms"));
    // A few failing requests must not be shown as none.
    let failing = if unavailable_share > 0.0 { unavailable_share.max(0.01) } else { 0.0 };
    vec![cell(mean_ms), cell(worst_ms), percent(Some(failing))]
}

fn utilization(link: &v1::PredictedLink) -> Option<f64> {
    link.capacity_bytes_per_second.map(|capacity| link.bytes_per_second / capacity)
}

fn percent(share: Option<f64>) -> String {
    share.map_or_else(|| "-".to_owned(), |share| format!("{:.0}%", share * 100.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_latency_differs_from_zero_and_from_failing_requests() {
        let cells = |mean_ms, unavailable_share| {
            latency(Some(v1::PredictedLatency { mean_ms, worst_ms: mean_ms, unavailable_share }))
        };
        assert_eq!(cells(Some(0.0), 0.001), ["0.0 ms", "0.0 ms", "1%"]);
        assert_eq!(cells(None, 0.0), ["unknown", "unknown", "0%"]);
        assert_eq!(cells(None, 1.0), ["-", "-", "100%"]);
    }

    #[test]
    fn figures_after_the_loss_appear_only_if_something_is_lost() {
        let state = |bytes_per_second| {
            let (from, to, capacity_bytes_per_second) = ("dc=a".into(), "dc=b".into(), Some(2048.0));
            let idle = v1::PredictedLink { from, to, capacity_bytes_per_second, ..Default::default() };
            let links = vec![idle.clone(), v1::PredictedLink { bytes_per_second, ..idle }];
            Some(PredictedState { links, ..PredictedState::default() })
        };
        let mut prediction = v1::WhatIfResponse { before: state(1024.0), after: state(3072.0), ..Default::default() };
        assert_eq!(links(&prediction), "from  to     sent/s  link use\ndc=a  dc=b  1.0 KiB       50%");
        prediction.losses.push("dc=c".into());
        let expected = "\
from  to     sent/s    after  link use  after
dc=a  dc=b  1.0 KiB  3.0 KiB       50%   150%";
        assert_eq!(links(&prediction), expected);
    }
}
