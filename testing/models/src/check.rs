//! One run of the model checker: a configuration with all rules, or the search for a counterexample without one.

use std::fmt::Display;
use std::hash::Hash;
use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model, Path};

/// A model that can be explored, and whose executions can be printed.
pub trait Printable:
    Model<State: Clone + Display + Hash + PartialEq + Send + Sync, Action: Clone + Display + PartialEq>
    + Send
    + Sync
    + 'static
{
}

impl<M> Printable for M where
    M: Model<State: Clone + Display + Hash + PartialEq + Send + Sync, Action: Clone + Display + PartialEq>
        + Send
        + Sync
        + 'static
{
}

pub struct Check {
    /// The name of the configuration or of the removed rule. It is unique among all models.
    pub name: &'static str,
    pub description: &'static str,
    pub is_removal: bool,
    run: Box<dyn FnOnce(bool) -> Option<usize>>,
}

impl Check {
    /// Returns a check that no property of `model` is violated, and that the property named `goal` is reached.
    pub fn configuration(
        name: &'static str,
        description: &'static str,
        goal: &'static str,
        model: impl Printable,
    ) -> Self {
        Self { name, description, is_removal: false, run: Box::new(move |_| explore(name, goal, model)) }
    }

    /// Returns a check that `model`, which lacks the rule `name`, violates `property`.
    pub fn removal(
        name: &'static str,
        description: &'static str,
        property: &'static str,
        model: impl Printable,
    ) -> Self {
        let run = Box::new(move |print| refute(name, property, model, print));
        Self { name, description: description.trim(), is_removal: true, run }
    }

    /// Runs the check and prints its result. Returns the number of distinct states, or `None` if the check has failed.
    pub fn run(self, prints_counterexample: bool) -> Option<usize> {
        (self.run)(prints_counterexample)
    }
}

fn explore(name: &str, goal: &str, model: impl Printable) -> Option<usize> {
    let began = Instant::now();
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let mut discoveries = checker.discoveries();
    let reached_goal = discoveries.remove(goal).is_some();
    if let Some((property, path)) = discoveries.into_iter().min_by_key(|(property, _)| *property) {
        println!("{name}: FAILED: \"{property}\" is violated");
        print_trace(path);
        return None;
    }
    if !reached_goal {
        println!("{name}: FAILED: no execution {goal}");
        return None;
    }
    let (states, depth) = (checker.unique_state_count(), checker.max_depth());
    println!("{name:23} holds in {states} states, depth {depth}, {:.1} s", began.elapsed().as_secs_f64());
    Some(states)
}

fn refute(name: &str, property: &'static str, model: impl Printable, print: bool) -> Option<usize> {
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let Some(path) = checker.discovery(property) else {
        println!("{name}: FAILED: \"{property}\" holds without the rule");
        return None;
    };
    println!("without {name:23} \"{property}\" is violated after {} steps", path.clone().into_actions().len());
    if print {
        print_trace(path);
    }
    Some(checker.unique_state_count())
}

fn print_trace(path: Path<impl Display, impl Display>) {
    for (step, (state, action)) in (1..).zip(path.into_vec()) {
        print!("{state}");
        if let Some(action) = action {
            println!("{step:2}. {action}");
        }
    }
}
