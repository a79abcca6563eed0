//! Publishes what the driver does and sees: to the event log, the node's log, and metrics (docs/reference/metrics.md).

use std::collections::BTreeMap;

use flotilla_placement::{Notice, NoticeKind, Reason, Status};
use metrics::Label;

use crate::events::{Event, EventLog};

/// Counts and logs a notice, and adds it to the event log unless it is routine.
pub(super) fn record(notice: &Notice, log: &EventLog) {
    let (kind, operator) = match notice.kind {
        NoticeKind::Split(reason) => (Some("range.split"), Some((reason, "done"))),
        NoticeKind::Merged => (Some("range.merged"), Some((Reason::Merge, "done"))),
        NoticeKind::ReplicasChanged(reason) => (Some("range.replicas_changed"), Some((reason, "done"))),
        NoticeKind::LeaderTransferred(reason) => (Some("range.leader_transferred"), Some((reason, "done"))),
        NoticeKind::SuccessorsChanged => (None, Some((Reason::Succession, "done"))),
        NoticeKind::HoldersChanged => (None, Some((Reason::ReadLeases, "done"))),
        NoticeKind::OperatorFailed(reason) => (Some("range.operator_failed"), Some((reason, "failed"))),
        NoticeKind::Unsplittable => (Some("range.unsplittable"), None),
        NoticeKind::StoreState => (Some("node.state_changed"), None),
        NoticeKind::PolicySatisfiability => (Some("policy.satisfiability_changed"), None),
    };
    if let Some((reason, result)) = operator {
        metrics::counter!("flotilla_operators_total", "reason" => reason.name(), "result" => result).increment(1);
    }
    let (range, store) = (notice.range.map(|range| range.0), notice.store.map(|store| store.0));
    let reason = operator.map(|(reason, _)| reason.name());
    // A new node can cause thousands of operators, which the event log lists.
    if matches!(operator, Some((_, "done"))) {
        tracing::debug!(range, store, reason, "placement driver: {}", notice.message);
    } else {
        tracing::info!(range, store, reason, "placement driver: {}", notice.message);
    }
    if let Some(kind) = kind {
        let message = match reason {
            Some(reason) if !notice.message.contains(reason) => format!("{} ({reason})", notice.message),
            _ => notice.message.clone(),
        };
        log.record(Event { range: notice.range, store: notice.store, ..Event::new(kind, message) });
    }
}

/// The name of a gauge, and the name and value of its label, if it has one.
type Series = (&'static str, Option<(&'static str, String)>);

/// The gauges of one driver. Dropping it sets them all to zero, so that a sum over the nodes counts only the current
/// driver.
pub(super) struct Gauges {
    /// The series that the last update set.
    exported: Vec<Series>,
}

impl Gauges {
    pub(super) const fn new() -> Self {
        Self { exported: Vec::new() }
    }

    pub(super) fn update(&mut self, status: &Status) {
        self.export(values(status));
    }

    /// Sets the gauges in `values`, and zeroes those that were set before and are now absent.
    fn export(&mut self, values: BTreeMap<Series, u64>) {
        let gone = self.exported.iter().filter(|series| !values.contains_key(*series)).map(|series| (series, &0));
        for ((name, label), value) in gone.chain(&values) {
            let labels: Vec<Label> = label.iter().map(|(name, value)| Label::new(*name, value.clone())).collect();
            metrics::gauge!(*name, labels).set(*value as f64);
        }
        self.exported = values.into_keys().collect();
    }
}

impl Drop for Gauges {
    fn drop(&mut self) {
        self.export(BTreeMap::new());
    }
}

fn values(status: &Status) -> BTreeMap<Series, u64> {
    let mut values = BTreeMap::from([(("flotilla_placement_driver", None), 1)]);
    // An incomplete view would raise false alarms.
    if !status.ready {
        return values;
    }
    let plain = [
        ("flotilla_ranges", status.ranges.total),
        ("flotilla_ranges_unavailable", status.ranges.unavailable),
        ("flotilla_ranges_under_replicated", status.ranges.under_replicated),
        ("flotilla_ranges_over_replicated", status.ranges.over_replicated),
        ("flotilla_ranges_violating", status.ranges.violating),
        ("flotilla_ranges_blocked", status.blocked.iter().map(|blocked| blocked.ranges).sum()),
        ("flotilla_operators_running", status.operators.len() as u64),
        ("flotilla_policies_unsatisfiable", status.unsatisfiable.len() as u64),
    ];
    values.extend(plain.map(|(name, value)| ((name, None), value)));
    for datacenter in &status.datacenters {
        let label = || Some(("datacenter", datacenter.datacenter.to_string()));
        values.insert(("flotilla_datacenter_leaders", label()), datacenter.totals.leaders);
        values.insert(("flotilla_datacenter_replicas", label()), datacenter.totals.replicas);
    }
    for store in &status.stores {
        *values.entry(("flotilla_stores", Some(("state", store.state.to_string())))).or_default() += 1;
    }
    values
}
