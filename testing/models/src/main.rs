//! Checks the models of range merges (docs/design/merges.md), read leases (docs/design/read-leases.md), and local
//! limits and best-effort locks (docs/design/transactions.md) with stateright.
//!
//! A run has two parts for each model. With all rules, every configuration is explored completely and must satisfy
//! every property. Then each rule is removed in turn, which must produce a counterexample. That shows both that the
//! rule is needed and that the model is detailed enough to notice its absence.

mod best_effort_locks;
mod check;
mod local_limits;
mod merges;
mod read_leases;
mod rules;

use std::process::ExitCode;

use clap::{Parser, ValueEnum};

use crate::check::Check;

/// Model-checks the protocols of range merges, read leases, local limits and best-effort locks.
#[derive(Debug, Parser)]
struct Args {
    /// Check only this model.
    #[arg(long)]
    model: Option<Protocol>,
    /// Explore only this configuration, with all rules.
    #[arg(long, value_name = "NAME")]
    configuration: Option<String>,
    /// Remove only this rule, and print a counterexample.
    #[arg(long, value_name = "RULE", conflicts_with = "configuration")]
    without: Option<String>,
    /// List the configurations and the rules.
    #[arg(long)]
    list: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Protocol {
    Merges,
    ReadLeases,
    LocalLimits,
    BestEffortLocks,
}

impl Args {
    fn checks(&self) -> Vec<Check> {
        let models = [
            (Protocol::Merges, merges::checks()),
            (Protocol::ReadLeases, read_leases::checks()),
            (Protocol::LocalLimits, local_limits::checks()),
            (Protocol::BestEffortLocks, best_effort_locks::checks()),
        ];
        let chosen = models.into_iter().filter(|(protocol, _)| self.model.is_none_or(|model| model == *protocol));
        let is_wanted = |check: &Check| {
            let name = self.configuration.as_ref().or(self.without.as_ref());
            name.is_none_or(|name| name == check.name && check.is_removal == self.without.is_some())
        };
        chosen.flat_map(|(_, checks)| checks).filter(is_wanted).collect()
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let checks = args.checks();
    if checks.is_empty() {
        eprintln!("there is no such configuration or rule; --list shows them");
        return ExitCode::FAILURE;
    }
    if args.list {
        for check in checks {
            let kind = if check.is_removal { "rule" } else { "configuration" };
            println!("{kind:13} {:23} {}", check.name, check.description);
        }
        return ExitCode::SUCCESS;
    }
    let results = checks.into_iter().map(|check| (check.is_removal, check.run(args.without.is_some())));
    let (removals, configurations): (Vec<_>, Vec<_>) = results.partition(|(is_removal, _)| *is_removal);
    let failed = configurations.iter().chain(&removals).filter(|(_, states)| states.is_none()).count();
    println!(
        "result configurations={} states={} rules={} counterexamples={} failed={failed}",
        configurations.len(),
        configurations.iter().filter_map(|(_, states)| *states).sum::<usize>(),
        removals.len(),
        removals.iter().filter(|(_, states)| states.is_some()).count(),
    );
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
