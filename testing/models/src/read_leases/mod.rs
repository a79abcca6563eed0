//! A model of read leases (docs/design/read-leases.md).
//!
//! Raft and the leader's lease are assumed to work, so each range has a log of committed states and one leader at a
//! time. There are two keys, in one range or in two, and up to two stores that hold read leases.
//!
//! A message that a leader has sent once can arrive at any later time, any number of times, or never. Reads are not
//! steps: in every state, each holder counts as having served every read that the rules permit.

mod actions;
mod cluster;
mod configurations;
mod holder;
mod leader;
mod properties;
mod range;
mod rules;

use stateright::Model;

use self::actions::Action;
use self::cluster::Cluster;
use self::configurations::{CONFIGURATIONS, Configuration};
use self::properties::Property;
use self::rules::{RULES, Rules};
use crate::check::Check;

/// The name of the state that each configuration must reach, so that no property holds merely for lack of behaviour.
const GOAL: &str = "completes every operation of its budget, and then serves every key at every holder";

/// One configuration of the protocol, with all rules or with all but one.
#[derive(Debug)]
pub struct ReadLeases {
    configuration: &'static Configuration,
    rules: Rules,
    /// The only property to check, or `None` for all.
    only: Option<Property>,
}

/// Returns a check for each configuration and for each rule.
pub fn checks() -> Vec<Check> {
    let configurations = CONFIGURATIONS.iter().map(|configuration| {
        let model = ReadLeases { configuration, rules: Rules::ALL, only: None };
        Check::configuration(configuration.name, configuration.description, GOAL, model)
    });
    let removals = RULES.iter().map(|it| {
        let (rules, only) = (Rules::without(it.rule), Some(it.violates));
        let model = ReadLeases { configuration: it.configuration, rules, only };
        Check::removal(it.name, it.description, it.violates.name(), model)
    });
    configurations.chain(removals).collect()
}

impl Model for ReadLeases {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        vec![Cluster::new(self.configuration)]
    }

    fn actions(&self, cluster: &Cluster, actions: &mut Vec<Action>) {
        actions::candidates(cluster, self.configuration.has_free_clocks, actions);
    }

    fn next_state(&self, cluster: &Cluster, action: Action) -> Option<Cluster> {
        action.perform(cluster, self.rules)
    }

    fn properties(&self) -> Vec<stateright::Property<Self>> {
        let mut properties = properties::all(self.only);
        if self.only.is_none() {
            properties.push(stateright::Property::sometimes(GOAL, |_, cluster| properties::is_complete(cluster)));
        }
        properties
    }
}
