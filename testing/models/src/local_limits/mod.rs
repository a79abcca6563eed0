//! A model of local limits (docs/design/transactions.md, "Local limits").
//!
//! There are two keys, in one range or in two. One transaction or single puts write them, and a READ COMMITTED reader
//! asks for local limits. The writer, the reader and each range have a clock of their own.
//!
//! The replica that responds has applied every committed write, as the model of read leases shows. An intent and a
//! commit may get any timestamp that a push could give them. Reads are not steps: a read finds the versions and intents
//! up to its uncertainty limit, so only that limit is checked.

mod actions;
mod cluster;
mod configurations;
mod rules;

use stateright::Model;

use self::actions::Action;
use self::cluster::{Cluster, KEYS};
use self::configurations::{Budget, CONFIGURATIONS, Configuration};
use self::rules::{RULES, Rules};
use crate::check::Check;
use crate::rules::properties;

/// The name of the state that each configuration must reach, so that no property holds merely for lack of behaviour.
const GOAL: &str = "uses its budget, and needs a local limit that is above the snapshot and below the full limit";

/// One configuration of the protocol, with all rules or with all but one.
#[derive(Debug)]
pub struct LocalLimits {
    configuration: &'static Configuration,
    rules: Rules,
    /// The only property to check, or `None` for all.
    only: Option<Property>,
}

properties! {
    LocalLimits:
    NoStaleRead "no acknowledged write is above a statement's limit" no_stale_read,
}

/// Every write that was acknowledged before a statement began is at or below the limit of each read of its key.
fn no_stale_read(cluster: &Cluster, rules: Rules) -> bool {
    cluster.statement.is_none_or(|it| (0..KEYS).all(|key| it.must_see[key] <= it.limit_of(key, rules)))
}

fn is_complete(cluster: &Cluster) -> bool {
    let Some(statement) = cluster.statement.filter(|_| cluster.budget == Budget::NONE) else { return false };
    let is_lowered = |key| statement.limit_of(key, Rules::ALL) < statement.full_limit();
    (0..KEYS).any(|key| statement.must_see[key] > statement.read && is_lowered(key))
}

/// Returns a check for each configuration and for each rule.
pub fn checks() -> Vec<Check> {
    let configurations = CONFIGURATIONS.iter().map(|configuration| {
        let model = LocalLimits { configuration, rules: Rules::ALL, only: None };
        Check::configuration(configuration.name, configuration.description, GOAL, model)
    });
    let removals = RULES.iter().map(|it| {
        let (rules, only) = (Rules::without(it.rule), Some(it.violates));
        let model = LocalLimits { configuration: it.configuration, rules, only };
        Check::removal(it.name, it.description, it.violates.name(), model)
    });
    configurations.chain(removals).collect()
}

impl Model for LocalLimits {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        vec![Cluster::new(self.configuration)]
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
