//! A model of the range merge protocol (docs/design/merges.md).
//!
//! Raft is assumed to work, so each range's log is a sequence of committed commands. Stores affect each other only
//! through these logs and through the barrier. The model therefore has one store in full detail, which stands for each
//! store in turn. The other stores are implicit: they commit any command, report to the barrier at any time, and send a
//! snapshot of any state that a range ever had.
//!
//! A step that a leader has sent once can arrive at any later time, and any number of times. That covers lost
//! responses, retries and the messages of former leaders.

mod actions;
mod addressing;
mod cluster;
mod configurations;
mod properties;
mod range;
mod rules;
mod store;

use stateright::Model;

use self::actions::Action;
use self::cluster::Cluster;
use self::configurations::{CONFIGURATIONS, Configuration};
use self::properties::Property;
use self::rules::{RULES, Rules};
use crate::check::Check;

/// The name of the state that each configuration must reach, so that no property holds merely for lack of behaviour.
const GOAL: &str = "spends the whole budget, completes its merges and settles";

/// One configuration of the protocol, with all rules or with all but one.
#[derive(Debug)]
pub struct Merges {
    configuration: &'static Configuration,
    rules: Rules,
    /// The only property to check, or `None` for all.
    only: Option<Property>,
}

/// Returns a check for each configuration and for each rule.
pub fn checks() -> Vec<Check> {
    let configurations = CONFIGURATIONS.iter().map(|configuration| {
        let model = Merges { configuration, rules: Rules::ALL, only: None };
        Check::configuration(configuration.name, configuration.description, GOAL, model)
    });
    let removals = RULES.iter().map(|it| {
        let model = Merges { configuration: it.configuration, rules: Rules::without(it.rule), only: Some(it.violates) };
        Check::removal(it.name, it.description, it.violates.name(), model)
    });
    configurations.chain(removals).collect()
}

impl Model for Merges {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        vec![Cluster::new(self.configuration)]
    }

    fn actions(&self, cluster: &Cluster, actions: &mut Vec<Action>) {
        actions::guaranteed(cluster, self.rules, actions);
        actions::possible(cluster, self.rules, actions);
    }

    fn next_state(&self, cluster: &Cluster, action: Action) -> Option<Cluster> {
        action.perform(cluster, self.rules)
    }

    fn properties(&self) -> Vec<stateright::Property<Self>> {
        let mut properties = properties::all(self.only);
        if self.only.is_none() {
            properties.push(stateright::Property::sometimes(GOAL, |model: &Self, cluster: &Cluster| {
                cluster.budget == configurations::Budget::NONE
                    && cluster.ranges.iter().filter(|range| range.absorbed).count() >= model.configuration.merges
                    && properties::is_settled(cluster)
            }));
        }
        properties
    }
}
