//! A model of the locks that keep a key unique across regions (docs/design/transactions.md, "Best-effort locks").
//!
//! Two transactions insert the key in two regions, each of which has a range. A failover drops the unreplicated lock of
//! a range, and the deposed leader still serves its old state at timestamps below the start of the new lease.
//!
//! There are no clocks: a transaction starts at any timestamp, and may be pushed at any time. A transaction that finds
//! a conflict takes no further step, because it cannot commit after the other one.

mod actions;
mod cluster;
mod configurations;
mod rules;

use stateright::Model;

use self::actions::Action;
use self::cluster::Cluster;
use self::configurations::{CONFIGURATIONS, Configuration};
use self::rules::{RULES, Rules};
use crate::check::Check;
use crate::rules::properties;

/// The name of the state that each configuration must reach, so that no property holds merely for lack of behaviour.
const GOAL: &str = "grants both transactions all their locks, and commits one";

/// One configuration of the protocol, with all rules or with all but one.
#[derive(Debug)]
pub struct BestEffortLocks {
    configuration: &'static Configuration,
    rules: Rules,
    /// The only property to check, or `None` for all.
    only: Option<Property>,
}

properties! {
    BestEffortLocks:
    NoDuplicate "at most one insert commits" no_duplicate,
}

fn no_duplicate(cluster: &Cluster, _: Rules) -> bool {
    !cluster.txns.iter().all(|txn| txn.is_committed)
}

fn is_complete(cluster: &Cluster) -> bool {
    cluster.txns.iter().all(|txn| txn.has_all_locks()) && cluster.txns.iter().any(|txn| txn.is_committed)
}

/// Returns a check for each configuration and for each rule.
pub fn checks() -> Vec<Check> {
    let configurations = CONFIGURATIONS.iter().map(|configuration| {
        let model = BestEffortLocks { configuration, rules: Rules::ALL, only: None };
        Check::configuration(configuration.name, configuration.description, GOAL, model)
    });
    let removals = RULES.iter().map(|it| {
        let (rules, only) = (Rules::without(it.rule), Some(it.violates));
        let model = BestEffortLocks { configuration: it.configuration, rules, only };
        Check::removal(it.name, it.description, it.violates.name(), model)
    });
    configurations.chain(removals).collect()
}

impl Model for BestEffortLocks {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        Cluster::initial(self.configuration)
    }

    fn actions(&self, _: &Cluster, actions: &mut Vec<Action>) {
        actions::candidates(actions);
    }

    fn next_state(&self, cluster: &Cluster, action: Action) -> Option<Cluster> {
        action.perform(*cluster, self.rules)
    }

    fn properties(&self) -> Vec<stateright::Property<Self>> {
        let mut properties = all(self.only);
        if self.only.is_none() {
            properties.push(stateright::Property::sometimes(GOAL, |_, cluster| is_complete(cluster)));
        }
        properties
    }
}
