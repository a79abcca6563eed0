//! The cluster's health in one line.

use flotilla_placement::ListedRange;
use flotilla_proto::v1::{NodePlacement, RangeCounts};
use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    Ok,
    Warning,
    /// Some data is unavailable. The page then points to the recovery guide.
    Critical,
}

#[derive(Debug, Serialize)]
pub(super) struct Health {
    level: Level,
    title: &'static str,
    detail: String,
}

/// The number of nodes, and how many of them this process reaches.
#[derive(Clone, Copy)]
pub(super) struct NodeCounts {
    pub(super) total: usize,
    pub(super) live: usize,
}

impl Health {
    pub(super) const fn not_ready(reason: String) -> Self {
        Self { level: Level::Warning, title: "Not ready", detail: reason }
    }

    /// Summarizes the counts of the placement driver. Over-replication is a normal step of moving a replica.
    pub(super) fn from_driver(NodeCounts { total, live }: NodeCounts, ranges: RangeCounts) -> Self {
        let (level, title, count, state) = match ranges {
            RangeCounts { unavailable: count @ 1.., .. } => (Level::Critical, "Data unavailable", count, "unavailable"),
            RangeCounts { under_replicated: count @ 1.., .. } => {
                (Level::Warning, "Degraded", count, "under-replicated")
            }
            RangeCounts { violating: count @ 1.., .. } => (Level::Warning, "Degraded", count, "violating a policy"),
            _ if live < total => (Level::Warning, "Degraded", ranges.total, "fully replicated"),
            _ => (Level::Ok, "Healthy", ranges.total, "fully replicated"),
        };
        let detail = format!("{live} of {total} nodes reachable, {count} of {} ranges {state}", ranges.total);
        Self { level, title, detail }
    }

    /// Adds the causes of the unhealthy ones among `nodes`.
    pub(super) fn with_problems(mut self, nodes: &[NodePlacement]) -> Self {
        for node in nodes.iter().filter(|node| !node.problem.is_empty()) {
            if self.level == Level::Ok {
                (self.level, self.title) = (Level::Warning, "Degraded");
            }
            self.detail += &format!("; node {} is unhealthy: {}", node.node_id, node.problem);
        }
        self
    }

    /// Judges by the `local` ranges while the driver is unavailable. A process that has none judges by the nodes.
    pub(super) fn without_driver(NodeCounts { total, live }: NodeCounts, local: &[ListedRange]) -> Self {
        let (level, title, ranges) = match local.iter().filter(|range| range.problems.unavailable).count() {
            0 if 2 * live > total => (Level::Warning, "Unknown", "no status from the placement driver".to_owned()),
            0 => (Level::Critical, "Quorum lost", "no status from the placement driver".to_owned()),
            lost => {
                (Level::Critical, "Quorum lost", format!("{lost} of this node's {} ranges unavailable", local.len()))
            }
        };
        Self { level, title, detail: format!("{live} of {total} nodes reachable, {ranges}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_problem_decides_the_level() {
        let nodes = |live| NodeCounts { total: 3, live };
        let ranges = RangeCounts { total: 9, over_replicated: 1, ..RangeCounts::default() };
        assert_eq!([3, 2].map(|live| Health::from_driver(nodes(live), ranges).level), [Level::Ok, Level::Warning]);
        let hung = NodePlacement { node_id: 2, problem: "a file operation hangs".into(), ..NodePlacement::default() };
        let gray = Health::from_driver(nodes(3), ranges).with_problems(&[NodePlacement::default(), hung]);
        assert_eq!(gray.level, Level::Warning);
        assert!(gray.detail.ends_with("fully replicated; node 2 is unhealthy: a file operation hangs"), "{gray:?}");
        let worst = Health::from_driver(nodes(2), RangeCounts { unavailable: 1, under_replicated: 9, ..ranges });
        assert_eq!(
            (worst.level, &*worst.detail),
            (Level::Critical, "2 of 3 nodes reachable, 1 of 9 ranges unavailable")
        );
        assert_eq!(
            [2, 1].map(|live| Health::without_driver(nodes(live), &[]).level),
            [Level::Warning, Level::Critical]
        );
    }
}
