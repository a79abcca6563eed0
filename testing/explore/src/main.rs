//! `flotilla-explore` runs schedules, prints the violations grouped by invariant, and ends with a line
//! `result key=value ...`. `lib.rs` describes the parts of the explorer.

#![allow(clippy::print_stdout, reason = "the result is for standard output")]

mod fork;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use flotilla_explore::{Coverage, Fixture, Invariant, PRODUCTS, Point, Report, Schedule, Space, run};
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Run short schedules of SQL sessions on a simulated cluster, and check invariants.
///
/// Without arguments, the schedules cover every valid combination of three values. The exit status is nonzero if a
/// schedule violates an invariant.
#[derive(Debug, Parser)]
#[command(name = "flotilla-explore", version)]
struct Args {
    /// Run all combinations of these values instead, with the defaults of the other dimensions. Commas separate values,
    /// and * matches any text. A single schedule is printed with its transcript.
    #[arg(value_name = "DIMENSION=VALUES")]
    product: Vec<String>,
    /// Run only the schedules that have one of these values. May be repeated.
    #[arg(long, value_name = "DIMENSION=VALUES")]
    only: Vec<String>,
    /// Run only this many schedules, chosen at random.
    #[arg(long, value_name = "COUNT")]
    sample: Option<usize>,
    /// Divide the schedules into this many parts, and run the one that --shard names.
    #[arg(long, default_value = "1")]
    shards: NonZeroUsize,
    /// The part to run, counted from 0.
    #[arg(long, default_value_t = 0)]
    shard: usize,
    /// Chooses the covering array and the sample. The result of a schedule does not depend on it.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Number of schedules to run in parallel.
    #[arg(long, default_value = "2")]
    jobs: NonZeroUsize,
    /// Number of failed schedules to name for each kind of violation. The first has a transcript.
    #[arg(long, default_value_t = 3)]
    examples: usize,
    /// Reset the values of one failing schedule to their defaults, as far as it still violates the same invariant.
    #[arg(long, requires = "product")]
    shrink: bool,
    /// Print the schedules instead of running them.
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    let (args, space) = (Args::parse(), Schedule::space());
    match select(&args, &space) {
        Ok(points) if args.list => {
            points.iter().for_each(|point| println!("{}", space.describe(point).join(" ")));
            ExitCode::SUCCESS
        }
        Ok(points) => flotilla_sim::with_stack(|| explore(&args, &space, points)),
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the schedules that the arguments ask for, sorted so that those with the same fixture are adjacent.
fn select(args: &Args, space: &Space) -> Result<Vec<Point>, String> {
    let mut points = Vec::new();
    if args.product.is_empty() {
        for product in PRODUCTS {
            points.extend(space.product(product)?);
        }
        let mut coverage = Coverage::new(space);
        points.iter().for_each(|point| coverage.add(point));
        points.extend(coverage.complete(args.seed));
    } else {
        points = space.product(&args.product.join(" "))?;
    }
    for text in &args.only {
        let selector = space.selector(text)?;
        points.retain(|point| selector.matches(point));
    }
    if let Some(count) = args.sample {
        points.shuffle(&mut ChaCha8Rng::seed_from_u64(args.seed));
        points.truncate(count);
    }
    points.sort();
    points.dedup();
    let shard = points.chunks(points.len().div_ceil(args.shards.get()).max(1)).nth(args.shard);
    shard.map(<[Point]>::to_vec).ok_or_else(|| "the arguments select no valid schedule".to_owned())
}

fn explore(args: &Args, space: &Space, mut points: Vec<Point>) -> ExitCode {
    let began = Instant::now();
    if args.shrink {
        points = vec![shrink(space, points.swap_remove(0))];
    }
    let reports = run_all(&points, args.jobs.get());
    match &reports[..] {
        [(_, report)] if report.violations.is_empty() => println!("{}", report.transcript.join("\n")),
        _ => print_violations(space, &reports, args.examples),
    }

    let mut coverage = Coverage::new(space);
    let triples = coverage.missing();
    reports.iter().for_each(|(point, _)| coverage.add(point));
    let is_partial =
        !args.product.is_empty() || !args.only.is_empty() || args.sample.is_some() || args.shards.get() > 1;
    let is_covered = is_partial || (all_values_commit(space, &reports) && coverage.missing() == 0);
    let sum = |count: fn(&Report) -> usize| reports.iter().map(|(_, report)| count(report)).sum::<usize>();
    let failed = sum(|report| usize::from(!report.violations.is_empty()));
    println!(
        "result schedules={} failed={failed} triples={triples} covered={} transactions={} committed={} blocked={} \
         rejected_events={} seconds={}",
        reports.len(),
        triples - coverage.missing(),
        sum(|report| report.committed.len()),
        sum(|report| report.committed.iter().filter(|it| **it).count()),
        sum(|report| report.has_blocked.into()),
        sum(|report| report.is_event_rejected.into()),
        began.elapsed().as_secs(),
    );
    if failed == 0 && is_covered { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the sorted `points`. Each stage of a fixture is prepared once, and copied for the schedules that share it.
fn run_all(points: &[Point], jobs: usize) -> Vec<(Point, Report)> {
    let is_single = points.len() == 1;
    run_groups(points, Fixture::TABLE_DIMENSIONS, jobs, |group| {
        let (began, mut fixture) = (Instant::now(), Fixture::with_tables(&Schedule::at(&group[0])));
        let reports = run_groups(group, Fixture::CONSTRAINT_DIMENSIONS, 1, |group| {
            fixture.add_constraints(&Schedule::at(&group[0]));
            run_groups(group, group[0].len(), 1, |group| {
                let mut report = run(&mut fixture, &Schedule::at(&group[0]));
                if report.violations.is_empty() && !is_single {
                    report.transcript.clear();
                }
                vec![(group[0].clone(), report)]
            })
        });
        if !is_single {
            let failed = reports.iter().filter(|(_, report)| !report.violations.is_empty()).count();
            eprintln!("ran {} of {} schedules in {:.0?}: {failed} failed", group.len(), points.len(), began.elapsed());
        }
        reports
    })
}

/// Calls `work` in a copy of this process for each group of `points` that agree in their first `dimensions`.
fn run_groups(
    points: &[Point],
    dimensions: usize,
    jobs: usize,
    mut work: impl FnMut(&[Point]) -> Vec<(Point, Report)>,
) -> Vec<(Point, Report)> {
    let mut groups: Vec<_> = points.chunk_by(|left, right| left[..dimensions] == right[..dimensions]).collect();
    groups.sort_by_key(|group| Reverse(group.len()));
    let mut reports = Vec::new();
    for (result, group) in fork::map(&groups, jobs, |group| work(group)).into_iter().zip(&groups) {
        reports.extend(result.unwrap_or_else(|error| {
            let report = || Report { violations: vec![(Invariant::NodesAreSound, error.clone())], ..Report::default() };
            group.iter().map(|point| (point.clone(), report())).collect()
        }));
    }
    reports
}

fn shrink(space: &Space, mut point: Point) -> Point {
    let violated = |point: &Point| run_all(std::slice::from_ref(point), 1)[0].1.violations.first().map(|it| it.0);
    let Some(invariant) = violated(&point) else { return point };
    loop {
        let before = point.clone();
        for dimension in 0..point.len() {
            let value = std::mem::take(&mut point[dimension]);
            if value != 0 && !(space.is_valid(&point) && violated(&point) == Some(invariant)) {
                point[dimension] = value;
            }
        }
        if point == before {
            return point;
        }
    }
}

/// Prints each kind of violation with its simplest schedules. Messages that differ only in numbers are of one kind.
fn print_violations(space: &Space, reports: &[(Point, Report)], examples: usize) {
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for (point, report) in reports {
        for (invariant, message) in &report.violations {
            let kind = (*invariant, message.replace(|it: char| it.is_ascii_digit(), ""));
            kinds.entry(kind).or_default().push((space.describe(point), message, report));
        }
    }
    for ((invariant, _), mut failures) in kinds {
        failures.sort_by_key(|(values, ..)| values.len());
        let (_, message, report) = &failures[0];
        println!("FAILED in {} schedules: {invariant}: {message}", failures.len());
        println!("{}", report.transcript.join("\n"));
        for (values, ..) in failures.iter().take(examples) {
            println!("  replay: make explore ARGS=\"{}\"", values.join(" "));
        }
        println!();
    }
}

/// Checks that each value is in a schedule whose event happens and whose sessions all commit. A value that always
/// fails would satisfy the invariants without testing anything.
fn all_values_commit(space: &Space, reports: &[(Point, Report)]) -> bool {
    let (mut all, mut committed) = (BTreeSet::new(), BTreeSet::new());
    for (point, report) in reports {
        let succeeds = !report.is_event_rejected && !report.committed.contains(&false);
        if succeeds { &mut committed } else { &mut all }.extend(space.describe(point));
    }
    all.difference(&committed).for_each(|value| println!("FAILED: no schedule with {value} commits"));
    all.is_subset(&committed)
}
