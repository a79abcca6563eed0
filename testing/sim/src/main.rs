//! `flotilla-sim` runs a range of simulation seeds in parallel.
//!
//! It prints each failed seed with a replay command, then the event counters of all seeds, then a `result key=value
//! ...` line. The exit status is nonzero if any seed failed, or if a run of many seeds has no automatic split or merge,
//! replica move, leader transfer, successor change or driver failover, has no merge in one of the workloads, or lacks
//! one of the main events of read leases or of the coordination, SQL or etcd workload. `lib.rs` describes how the
//! simulator works.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Parser;
use flotilla_sim::{
    EtcdSeeds, MessageCounts, Options, RegionalCluster, Report, SafetyRule, Scenario, SqlSeeds, run, with_stack,
};
use parking_lot::Mutex;

/// With the system allocator, about a fifth of a seed's CPU time goes to allocation.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Run simulated Flotilla clusters under random faults and check their correctness.
///
/// Each seed is one deterministic run: the same seed always produces the same trace. The exit status is nonzero if any
/// seed fails.
#[derive(Debug, Parser)]
#[command(name = "flotilla-sim", version)]
struct Args {
    /// Number of consecutive seeds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// First seed to run.
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// Duration of the workload and fault injection for each seed, in virtual seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Number of lasting faults in each seed, during which requests must be served. Each adds about ten seconds.
    #[arg(long, default_value_t = 1)]
    lasting_faults: u32,
    /// Number of seeds to run in parallel.
    #[arg(long, default_value_t = 2)]
    threads: u64,
    /// Print every trace line to standard error. Use with `--seeds 1` to debug a failed seed.
    #[arg(long)]
    trace: bool,
    /// Which seeds also run SQL transactions and schema changes.
    #[arg(long, value_enum, default_value_t = SqlSeeds::Some)]
    sql: SqlSeeds,
    /// Which seeds also use the etcd API.
    #[arg(long, value_enum, default_value_t = EtcdSeeds::Some)]
    etcd: EtcdSeeds,
    /// Turn off the detection of lost in-memory locks, to check that seeds with SQL then fail.
    #[arg(long)]
    ignore_lost_locks: bool,
    /// Leave out a safety rule, to check that seeds with regions or with etcd then fail.
    #[arg(long, value_name = "RULE", value_parser = safety_rule)]
    omit_rule: Option<SafetyRule>,
    /// Run no random workloads. Instead, run each scenario with every seed, and check that the omission of each safety
    /// rule is detected. With --omit-rule, check only that rule.
    #[arg(long)]
    scenarios: bool,
    /// Run no seeds. Instead, count the messages per operation in clusters with these numbers of stores, for example
    /// 10,100, and fail if they grow by a quarter.
    #[arg(long, value_name = "STORES", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(3..=1000))]
    scale_out: Vec<u64>,
    /// Run no seeds. Instead, print the round trips between regions that SQL statements take, and fail if one differs
    /// from its expected number.
    #[arg(long)]
    wan_round_trips: bool,
}

fn safety_rule(name: &str) -> Result<SafetyRule, String> {
    let found = SafetyRule::ALL.into_iter().find(|rule| rule.name() == name);
    found.ok_or_else(|| format!("the rules are {}", SafetyRule::ALL.map(SafetyRule::name).join(", ")))
}

/// The driver's counters, as (key in the result line, name). None may be zero after `COVERAGE_SEEDS` full-length seeds.
const DRIVER_COUNTERS: [(&str, &str); 6] = [
    ("automatic_splits", "driver splits"),
    ("automatic_merges", "driver merges"),
    ("replica_moves", "driver replica changes"),
    ("leader_transfers", "driver leader transfers"),
    ("successor_changes", "driver successor changes"),
    ("driver_failovers", "driver failovers"),
];
/// The same for merges. The first counts all that were completed, and the last three successful requests.
const MERGE_COUNTERS: [(&str, &str); 5] = [
    ("merges", "flotilla_range_merges_total"),
    ("aborted_merges", "flotilla_range_merges_aborted_total"),
    ("kv_merges", "merges in the key-value workload"),
    ("txn_merges", "merges in the transaction workload"),
    ("coordination_merges", "merges in the coordination workload"),
];
/// The same for the check of liveness.
const LIVENESS_COUNTERS: [(&str, &str); 2] =
    [("lasting_faults", "lasting faults"), ("liveness_probes", "liveness probes")];
/// The same for watches and coordination.
const COORDINATION_COUNTERS: [(&str, &str); 7] = [
    ("watch_events", "watch events checked"),
    ("watched_ranges_asleep", "ranges that slept while watched"),
    ("fenced_commits", "fenced writes committed"),
    ("fenced_rejections", "fenced writes rejected"),
    ("sessions_expired", "sessions expired"),
    ("tasks_completed", "tasks completed"),
    ("messages_consumed", "messages consumed"),
];
/// The same for the SQL workload, of which only the seeds that run it count.
const SQL_COUNTERS: [(&str, &str); 6] = [
    ("sql_committed", "SQL transactions committed"),
    ("sql_merges", "merges in the SQL workload"),
    ("constraint_races", "SQL constraint races committed"),
    ("schema_changes", "SQL schema changes committed"),
    ("sql_unknown_outcomes", "SQL errors 40003 (unknown outcome)"),
    ("index_builds_resumed", "SQL index builds resumed on another node"),
];
/// The same for read leases, of which only the seeds with regions count.
const READ_LEASE_COUNTERS: [(&str, &str); 7] = [
    ("holder_reads_checked", "reads of holders and followers checked"),
    ("local_limits_checked", "local limits of holders checked"),
    ("kv_holder_reads", "holder reads in the key-value workload"),
    ("txn_holder_reads", "holder reads in the transaction workload"),
    ("coordination_holder_reads", "holder reads in the coordination workload"),
    ("system_holder_reads", "holder reads of system ranges"),
    ("holder_timeouts", "flotilla_read_lease_timeouts_total"),
];
/// The same for the etcd workload, of which only the seeds that run it count.
const ETCD_COUNTERS: [(&str, &str); 11] = [
    ("etcd_revisions", "etcd revisions"),
    ("etcd_responses", "etcd responses checked"),
    ("etcd_events", "etcd events checked"),
    ("etcd_progress", "etcd progress notifications checked"),
    ("etcd_takeovers", "etcd takeovers"),
    ("etcd_unknown_outcomes", "etcd writes that committed with an unknown outcome"),
    ("etcd_bulk_deletions", "etcd bulk deletions of ranges"),
    ("etcd_bulk_revocations", "etcd bulk deletions of leases"),
    ("etcd_automatic_compactions", "etcd automatic compactions"),
    ("etcd_leases_expired", "etcd leases expired"),
    ("etcd_locks", "etcd locks acquired"),
];
const COVERAGE_SEEDS: u64 = 20;

#[derive(Default)]
struct Totals {
    failed: u64,
    operations: u64,
    transactions: u64,
    committed: u64,
    virtual_time: Duration,
    counts: BTreeMap<&'static str, u64>,
    operators: BTreeMap<&'static str, u64>,
}

#[allow(clippy::print_stdout, reason = "the result is for standard output")]
fn main() -> ExitCode {
    let args = Args::parse();
    if args.wan_round_trips {
        return count_round_trips();
    }
    if args.scenarios {
        return run_scenarios(&args);
    }
    if !args.scale_out.is_empty() {
        return count_messages(&args.scale_out);
    }
    // raft-rs panics on a corrupt log entry. The range crate catches the panic and quarantines the replica. The
    // simulator injects such corruption on purpose, so these panics are not printed.
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !panic.location().is_some_and(|at| at.file().contains("/raft-")) {
            default_hook(panic);
        }
    }));
    let options = Options {
        seconds: args.seconds,
        lasting_faults: args.lasting_faults,
        trace: args.trace,
        sql: args.sql,
        etcd: args.etcd,
        ignore_lost_locks: args.ignore_lost_locks,
        omit_request_ids: false,
        omitted_rule: args.omit_rule,
    };
    let (next, totals) = (AtomicU64::new(args.first), Mutex::new(Totals::default()));
    std::thread::scope(|scope| {
        for _ in 0..args.threads.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= args.first + args.seeds {
                        return;
                    }
                    let panicked = |_| Report { seed, failures: vec!["panicked".to_owned()], ..Report::default() };
                    let report = std::panic::catch_unwind(|| run(seed, options)).unwrap_or_else(panicked);
                    add_report(&totals, &report, options);
                }
            });
        }
    });
    let totals = totals.into_inner();
    for (name, count) in &totals.counts {
        println!("{count:>12}  {name}");
    }
    for (reason, count) in &totals.operators {
        println!("{count:>12}  operators: {reason}");
    }
    let (mut coverage, mut is_covered) = (String::new(), true);
    let count_of = |name| totals.counts.get(name).copied().unwrap_or(0);
    let other_workloads = [
        (&DRIVER_COUNTERS[..], args.seeds),
        // Many seeds have no aborted merge, or none in one of the workloads.
        (&MERGE_COUNTERS[..], args.seeds / 5),
        (&LIVENESS_COUNTERS[..], args.seeds * u64::from(args.lasting_faults)),
        (&COORDINATION_COUNTERS[..], args.seeds),
        (&SQL_COUNTERS[..], count_of("seeds with SQL")),
        (&READ_LEASE_COUNTERS[..], count_of("seeds with regions")),
        (&[("sql_holder_reads", "holder reads in the SQL workload")][..], count_of("seeds with SQL and regions")),
    ];
    let other_workloads = other_workloads.into_iter().filter(|_| args.etcd != EtcdSeeds::Only);
    for (counters, seeds) in other_workloads.chain([(&ETCD_COUNTERS[..], count_of("seeds with etcd"))]) {
        for (key, name) in counters {
            coverage += &format!(" {key}={}", count_of(*name));
            if count_of(*name) == 0 && seeds >= COVERAGE_SEEDS && args.seconds >= 60 {
                println!("FAILED: no {name} in {seeds} seeds, so they say nothing about that code");
                is_covered = false;
            }
        }
    }
    let (failed, operations, time) = (totals.failed, totals.operations, totals.virtual_time.as_secs());
    let (transactions, committed) = (totals.transactions, totals.committed);
    println!(
        "result seeds={} failed={failed} operations={operations} virtual_seconds={time} transactions={transactions} \
         committed={committed}{coverage}",
        args.seeds
    );
    if failed == 0 && is_covered { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the scenarios with all rules, and then without each.
#[allow(clippy::print_stdout, reason = "the result is for standard output")]
fn run_scenarios(args: &Args) -> ExitCode {
    let (mut runs, mut failed) = (0, 0);
    for scenario in Scenario::all().filter(|_| args.omit_rule.is_none()) {
        for seed in args.first..args.first + args.seeds {
            runs += 1;
            if let Err(failure) = scenario.run(seed, None, args.trace) {
                failed += 1;
                println!("FAILED: {scenario:?} with seed {seed} and all rules: {failure}");
            }
        }
    }
    let rules = args.omit_rule.map_or_else(|| SafetyRule::ALL.to_vec(), |rule| vec![rule]);
    for rule in &rules {
        let (name, scenario) = (rule.name(), Scenario::aimed_at(*rule));
        match Scenario::detect(*rule, args.trace) {
            Some((seed, violation)) => println!("without {name:26} {scenario:?} fails with seed {seed}: {violation}"),
            None => {
                failed += 1;
                println!("FAILED: {scenario:?} does not detect the omission of {name}");
            }
        }
    }
    println!("result scenario_runs={runs} omitted_rules={} failed={failed}", rules.len());
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Measures a cluster of each size, and compares the others with the first.
#[allow(clippy::print_stdout, reason = "the result is for standard output")]
fn count_messages(sizes: &[u64]) -> ExitCode {
    let (mut first, mut growth) = (None, f64::MIN);
    for stores in sizes {
        match MessageCounts::measure(*stores) {
            Ok(counts) => {
                println!("{counts}");
                growth = growth.max(counts.growth_from(first.get_or_insert(counts)));
            }
            Err(error) => {
                println!("FAILED with {stores} stores: {error}\nresult failed=1");
                return ExitCode::FAILURE;
            }
        }
    }
    let has_failed = growth >= MessageCounts::GROWTH_MAX;
    println!("result failed={} growth_percent={:.1}", u8::from(has_failed), growth * 100.0);
    if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Prints the table of round trips between regions.
#[allow(clippy::print_stdout, reason = "the result is for standard output")]
fn count_round_trips() -> ExitCode {
    let failures = match with_stack(|| RegionalCluster::start()?.count_round_trips()) {
        Ok(table) => {
            println!("{table}");
            table.failures
        }
        Err(error) => vec![error],
    };
    failures.iter().for_each(|failure| println!("FAILED: {failure}"));
    println!("result failed={}", failures.len());
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Adds a seed's report to the totals. If the seed failed, prints its failures immediately.
#[allow(clippy::print_stdout, reason = "the result is for standard output")]
fn add_report(totals: &Mutex<Totals>, report: &Report, options: Options) {
    let mut totals = totals.lock();
    totals.operations += report.operations;
    totals.transactions += report.transactions.0;
    totals.committed += report.transactions.1;
    totals.virtual_time += report.virtual_time;
    for (name, count) in &report.counts {
        *totals.counts.entry(name).or_default() += count;
    }
    for (reason, count) in &report.operators {
        *totals.operators.entry(reason).or_default() += count;
    }
    if report.failures.is_empty() {
        return;
    }
    totals.failed += 1;
    println!("seed {} FAILED:", report.seed);
    report.failures.iter().for_each(|failure| println!("  {failure}"));
    println!("  last lines of the trace:");
    report.tail.iter().for_each(|line| println!("    {line}"));
    let (seconds, sql) = (options.seconds, format!("{:?}", options.sql).to_lowercase());
    let (seed, bug) = (report.seed, if options.ignore_lost_locks { " --ignore-lost-locks" } else { "" });
    let rule = options.omitted_rule.map(|rule| format!(" --omit-rule {}", rule.name())).unwrap_or_default();
    let workloads = format!("--sql {sql} --etcd {}", format!("{:?}", options.etcd).to_lowercase());
    let length = format!("--seconds {seconds} --lasting-faults {}", options.lasting_faults);
    println!("  replay: flotilla-sim --first {seed} --seeds 1 {length} {workloads}{bug}{rule} --trace");
}
