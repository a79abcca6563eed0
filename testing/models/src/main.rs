//! Checks the model of the range merge protocol (docs/design/merges.md) with stateright.
//!
//! A run has two parts. With all rules, every configuration is explored completely and must satisfy every property.
//! Then each rule is removed in turn, which must produce a counterexample. That shows both that the rule is needed and
//! that the model is detailed enough to notice its absence.

mod merges;

use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use stateright::{Checker, HasDiscoveries, Model};

use crate::merges::{CONFIGURATIONS, Configuration, GOAL, Merges, RULES, Removal};

/// Model-checks the range merge protocol.
#[derive(Debug, Parser)]
struct Args {
    /// Explore only this configuration, with all rules.
    #[arg(long, value_name = "NAME", value_parser = configuration)]
    configuration: Option<&'static Configuration>,
    /// Remove only this rule, and print a counterexample.
    #[arg(long, value_name = "RULE", value_parser = removal, conflicts_with = "configuration")]
    without: Option<&'static Removal>,
    /// List the configurations and the rules.
    #[arg(long, exclusive = true)]
    list: bool,
}

fn configuration(name: &str) -> Result<&'static Configuration, &'static str> {
    CONFIGURATIONS.iter().find(|configuration| configuration.name == name).ok_or("--list shows the configurations")
}

fn removal(name: &str) -> Result<&'static Removal, &'static str> {
    RULES.iter().find(|removal| removal.name == name).ok_or("--list shows the rules")
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.list {
        CONFIGURATIONS.iter().for_each(|it| println!("configuration {:14} {}", it.name, it.description));
        RULES.iter().for_each(|it| println!("rule {:23} {}", it.name, it.description.trim()));
        return ExitCode::SUCCESS;
    }
    let (configurations, removals) = match (args.configuration, args.without) {
        (Some(configuration), _) => (std::slice::from_ref(configuration), &[][..]),
        (_, Some(removal)) => (&[][..], std::slice::from_ref(removal)),
        (None, None) => (CONFIGURATIONS, RULES),
    };
    let explored: Vec<_> = configurations.iter().map(explore).collect();
    let counterexamples = removals.iter().filter(|removal| refute(removal, args.without.is_some())).count();
    let failed = explored.iter().filter(|states| states.is_none()).count() + removals.len() - counterexamples;
    println!(
        "result configurations={} states={} rules={} counterexamples={counterexamples} failed={failed}",
        configurations.len(),
        explored.iter().flatten().sum::<usize>(),
        removals.len(),
    );
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Explores a configuration with all rules. Returns the number of distinct states, or `None` if a property is violated
/// or the goal cannot be reached.
fn explore(configuration: &'static Configuration) -> Option<usize> {
    let (name, began) = (configuration.name, Instant::now());
    let checker = Merges::new(configuration).checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let mut discoveries = checker.discoveries();
    let reached_goal = discoveries.remove(GOAL).is_some();
    if let Some((property, path)) = discoveries.into_iter().min_by_key(|(property, _)| *property) {
        println!("{name}: FAILED: \"{property}\" is violated");
        print_trace(path);
        return None;
    }
    if !reached_goal {
        println!("{name}: FAILED: no execution {GOAL}");
        return None;
    }
    let (states, depth) = (checker.unique_state_count(), checker.max_depth());
    println!("{name:23} holds in {states} states, depth {depth}, {:.1} s", began.elapsed().as_secs_f64());
    Some(states)
}

/// Searches for a violation of the property that a rule protects, without that rule. Returns whether there is one.
fn refute(removal: &'static Removal, print: bool) -> bool {
    let (name, property) = (removal.name, removal.violates.name());
    let checker = Merges::without(removal).checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let Some(path) = checker.discovery(property) else {
        println!("{name}: FAILED: \"{property}\" holds without the rule in {}", removal.configuration.name);
        return false;
    };
    println!("without {name:23} \"{property}\" is violated after {} steps", path.clone().into_actions().len());
    if print {
        print_trace(path);
    }
    true
}

fn print_trace(path: stateright::Path<<Merges as Model>::State, <Merges as Model>::Action>) {
    for (step, (state, action)) in (1..).zip(path.into_vec()) {
        print!("{state}");
        if let Some(action) = action {
            println!("{step:2}. {action}");
        }
    }
}
