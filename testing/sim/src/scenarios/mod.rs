//! Short runs, each of which creates a situation in which a safety rule matters (docs/design/simulation.md, "Omitted
//! rules").
//!
//! A random run may never reach such a situation. A scenario must pass with all rules, and must report a violation
//! without any one of those that it is aimed at.

mod best_effort_locks;
mod etcd;
mod local_limits;
mod read_leases;

use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_types::{Key, SafetyRule, keys};

pub use self::read_leases::ReadLeaseScenario;
use crate::cluster::Cluster;
use crate::setup::Setup;
use crate::sql::with_stack;

/// The seed decides which messages are in flight when the faults begin. This many are tried for an omitted rule.
const SEEDS_MAX: u64 = 30;
const TIMEOUT: Duration = Duration::from_secs(10);

/// A situation in which some safety rules matter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// Faults hit the holder of a read lease.
    ReadLeases(ReadLeaseScenario),
    /// A reader asks for local limits right after commits that its clock has not reached.
    LocalLimits,
    /// An insert's lock on its own key arrives late, and its locks in other regions are lost.
    LateOwnLock,
    /// The write of a SERIALIZABLE insert arrives after a weaker one has taken its lost locks and committed.
    LateWrite,
    /// The sequencer of an etcd keyspace moves all the time.
    EtcdFailovers,
    /// A node with etcd watchers misses part of the log.
    EtcdLaggingNode,
}

impl Scenario {
    /// Returns all scenarios.
    pub fn all() -> impl Iterator<Item = Self> {
        let others =
            [Self::LocalLimits, Self::LateOwnLock, Self::LateWrite, Self::EtcdFailovers, Self::EtcdLaggingNode];
        ReadLeaseScenario::ALL.into_iter().map(Self::ReadLeases).chain(others)
    }

    /// Returns the scenario in which `rule` matters.
    ///
    /// # Panics
    /// Panics unless `rule` is in [`SafetyRule::ALL`].
    #[must_use]
    pub const fn aimed_at(rule: SafetyRule) -> Self {
        use {ReadLeaseScenario as Leases, SafetyRule as Rule};
        match rule {
            Rule::WaitForHolders | Rule::TimestampCache | Rule::BlockedUntilApplied | Rule::NoIntents => {
                Self::ReadLeases(Leases::Writes)
            }
            Rule::ApplyFirst | Rule::BlockOnReceipt => Self::ReadLeases(Leases::LateLog),
            Rule::NewestGrant => Self::ReadLeases(Leases::ReplayedGrants),
            Rule::BootCount => Self::ReadLeases(Leases::Restart),
            Rule::ExpiryFloor | Rule::RenewAcknowledged => Self::ReadLeases(Leases::LostGrants),
            Rule::UncertaintyLimit => Self::ReadLeases(Leases::SlowClock),
            Rule::WithinLease => Self::ReadLeases(Leases::LeaderCrash),
            Rule::RevokeTransfer => Self::ReadLeases(Leases::Transfer),
            Rule::RevokeSplit => Self::ReadLeases(Leases::Split),
            Rule::RevokeMerge => Self::ReadLeases(Leases::Merge),
            Rule::AwaitIntents | Rule::HighestResponse | Rule::OnlyAskedSpans | Rule::LimitPerStatement => {
                Self::LocalLimits
            }
            Rule::OwnKeyFirst => Self::LateOwnLock,
            Rule::AbsentUpToWrite => Self::LateWrite,
            Rule::EtcdCompareHead
            | Rule::EtcdReadHead
            | Rule::EtcdProgressAfterEvents
            | Rule::EtcdCompactRevision
            | Rule::EtcdStoreKeepalive => Self::EtcdFailovers,
            Rule::EtcdWatchGap => Self::EtcdLaggingNode,
            _ => panic!("the tests of backups check this rule"),
        }
    }

    /// Runs the scenario of `rule` without that rule. Returns the first seed that violates the invariant of the
    /// rule, and that violation. With `trace`, prints every trace line to standard error.
    #[must_use]
    pub fn detect(rule: SafetyRule, trace: bool) -> Option<(u64, String)> {
        (0..SEEDS_MAX).find_map(|seed| {
            let failure = Self::aimed_at(rule).run(seed, Some(rule), trace).err()?;
            violations(rule).iter().any(|start| failure.starts_with(start)).then_some((seed, failure))
        })
    }

    /// Runs the scenario, with all rules or without one. With `trace`, prints every trace line to standard error.
    ///
    /// # Errors
    /// Returns the first violation. Also fails if the scenario does not reach its situation.
    pub fn run(self, seed: u64, omitted_rule: Option<SafetyRule>, trace: bool) -> Result<(), String> {
        let run_script = |setup: Setup, script: fn(&mut Cluster) -> Result<(), String>| {
            let mut cluster = Cluster::with_exact_delays(seed, &Setup { omitted_rule, ..setup });
            cluster.world.trace.verbose = trace;
            script(&mut cluster)?;
            cluster.failures().first().cloned().map_or(Ok(()), Err)
        };
        match self {
            Self::ReadLeases(scenario) => scenario.run(seed, omitted_rule, trace),
            Self::LocalLimits => run_script(local_limits::setup(), local_limits::read_after_commits),
            Self::LateOwnLock => {
                with_stack(|| run_script(best_effort_locks::sql_setup(), best_effort_locks::late_own_lock))
            }
            Self::LateWrite => run_script(best_effort_locks::setup(), best_effort_locks::late_write),
            Self::EtcdFailovers => run_script(etcd::setup(), etcd::move_the_sequencer),
            Self::EtcdLaggingNode => run_script(etcd::setup(), etcd::cut_off_watchers),
        }
    }
}

/// Returns how the violations begin that the omission of `rule` must cause. Any other failure means that the scenario
/// has not taken its course.
const fn violations(rule: SafetyRule) -> &'static [&'static str] {
    match rule {
        SafetyRule::EtcdCompareHead => &["E1: "],
        SafetyRule::EtcdReadHead => &["E2: "],
        SafetyRule::EtcdWatchGap => &["E3: "],
        SafetyRule::EtcdProgressAfterEvents => &["E4: "],
        SafetyRule::EtcdCompactRevision => &["E5: "],
        SafetyRule::EtcdStoreKeepalive => &["E6: "],
        _ => &["L1: ", "L2: ", "duplicate key: "],
    }
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

/// Fails unless a step of a script has succeeded.
fn require(has_succeeded: bool, step: &str) -> Result<(), String> {
    if has_succeeded { Ok(()) } else { Err(format!("cannot {step}")) }
}

/// Runs a call on `gateway`, which must succeed.
fn call<T: Send + 'static, F>(
    cluster: &mut Cluster,
    gateway: u64,
    call: impl FnOnce(Router, Duration) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<T, KvError>> + Send + 'static,
{
    let done = cluster.call(gateway, TIMEOUT, call).ok_or_else(|| format!("a call on store {gateway} did not end"))?;
    done.result.map_err(|error| format!("a call on store {gateway} failed: {error}"))
}
