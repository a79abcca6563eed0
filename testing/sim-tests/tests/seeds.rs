//! Runs a small set of seeds, and checks that they exercise the main faults and that runs are deterministic.

use std::collections::BTreeMap;

use flotilla_sim::{EtcdSeeds, Options, SafetyRule, Scenario, SqlSeeds, run};

const MINUTE: Options = Options {
    seconds: 60,
    lasting_faults: 1,
    trace: false,
    sql: SqlSeeds::None,
    etcd: EtcdSeeds::None,
    ignore_lost_locks: false,
    omit_request_ids: false,
    omitted_rule: None,
};

#[test]
fn sample_seeds_pass_and_cover_main_faults() {
    let (mut counts, mut operations) = (BTreeMap::<&str, u64>::new(), 0);
    // On one thread, these seeds would still be running long after all other tests.
    let reports: Vec<_> = std::thread::scope(|scope| {
        let run_five = |first: u64| (first..first + 5).map(|seed| run(seed, MINUTE)).collect::<Vec<_>>();
        let threads = [10_000, 10_005, 10_010, 10_015].map(|first| scope.spawn(move || run_five(first)));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    for report in reports {
        let seed = report.seed;
        assert!(report.failures.is_empty(), "seed {seed}: {:#?}\n{}", report.failures, report.tail.join("\n"));
        assert!(report.operations >= 500, "seed {seed}: only {} operations completed", report.operations);
        assert!(report.transactions.1 >= 200, "seed {seed}: only {:?} transactions committed", report.transactions);
        assert!(report.counts.get("splits").is_some_and(|count| *count >= 3), "seed {seed}: {:?}", report.counts);
        let all = report.counts.into_iter().chain(report.operators);
        all.for_each(|(name, count)| *counts.entry(name).or_default() += count);
        operations += report.operations;
    }
    let general_faults = [
        "crashes",
        "partitions",
        "one-way partitions",
        "partial partitions",
        "relayed requests",
        "pauses",
        "stalled disks",
        "hung file operations",
        "starved processes",
        "stores out of service",
        "messages duplicated",
        "lasting faults during a change of a range",
        "liveness probes: transactions",
        "liveness probes: watches",
    ];
    let txn_faults = [
        "requests duplicated",
        "requests delayed",
        "gateway crashes at a transaction step",
        "leader crashes at a transaction step",
    ];
    for fault in general_faults.into_iter().chain(txn_faults) {
        assert!(counts.get(fault).is_some_and(|count| *count > 0), "no {fault} in {operations} operations: {counts:?}");
    }
    let grouped = counts.get("flotilla_grouped_writes_total").copied().unwrap_or_default();
    assert!(grouped >= 400, "only {grouped} writes shared an entry with an earlier write of their key");
    let historical_scans = [
        "historical scans matched",
        "historical scans below the GC threshold",
        "historical scans matched beyond the TTL",
    ];
    let placement = [
        "crashes of a datacenter",
        "driver failovers",
        "driver successor changes",
        "policy changes",
        "split-by-size",
        "driver merges",
        "merges in the key-value workload",
        "merges in the transaction workload",
        "leader-balance",
        "replica-balance",
        "quorum-at-risk",
    ];
    let read_leases = [
        "holder reads in the key-value workload",
        "holder reads in the transaction workload",
        "holder reads in the coordination workload",
        "holder reads of system ranges",
        "faults aimed at a read lease",
        "flotilla_read_lease_timeouts_total",
    ];
    let read_pool = ["point reads in the read pool", "scans in the read pool", "flotilla_prefetches_total"];
    let coordination = [
        "watch events checked",
        "previous values checked",
        "scans continued by a watch",
        "watches resumed within a timestamp",
        "watch batches that ended within a timestamp",
        "watches below the GC threshold",
        "stalled watchers",
        "flotilla_watch_pushes_total",
        "ranges that slept while watched",
        "range changes in the coordination keyspace",
        "fenced writes committed",
        "fenced writes rejected",
        "writes fenced after their session expired",
        "sessions expired",
        "tasks completed",
        "dead letters",
        "claims repeated",
        "coordination requests duplicated",
        "coordination states checked",
        "double barriers passed",
        "messages consumed",
        "stale claims and cursors rejected",
    ];
    for name in
        [&["versions garbage-collected"][..], &historical_scans, &placement, &read_leases, &read_pool, &coordination]
            .concat()
    {
        assert!(counts.get(name).is_some_and(|count| *count > 0), "no {name} in {operations} operations: {counts:?}");
    }
}

#[test]
fn coordination_workload_fails_without_request_ids() {
    let options = Options { seconds: 20, lasting_faults: 0, omit_request_ids: true, ..MINUTE };
    let has_wrong_state = |seed| run(seed, options).failures.iter().any(|failure| failure.contains("R1: "));
    assert!((1..=20).any(has_wrong_state), "no seed has found a duplicate that took effect");
}

#[test]
fn scenarios_pass_with_all_rules() {
    for scenario in Scenario::all() {
        assert_eq!(scenario.run(0, None, false), Ok(()), "{scenario:?}");
    }
}

#[test]
fn each_omitted_rule_is_detected() {
    let undetected: Vec<_> =
        SafetyRule::ALL.into_iter().filter(|rule| Scenario::detect(*rule, false).is_none()).collect();
    assert_eq!(undetected, []);
}

#[test]
fn trace_is_determined_by_seed() {
    let hash = |seed| run(seed, Options { seconds: 30, ..MINUTE }).trace_hash;
    assert_eq!(hash(7), hash(7));
    assert_eq!(hash(8), hash(8));
    assert_ne!(hash(7), hash(8));
}

#[test]
fn short_seeds_with_etcd_pass_and_are_deterministic() {
    for (seed, etcd) in [(1, EtcdSeeds::Only), (2, EtcdSeeds::Only), (3, EtcdSeeds::All)] {
        let options = Options { seconds: 20, etcd, ..MINUTE };
        let report = run(seed, options);
        assert!(report.failures.is_empty(), "seed {seed}: {:#?}\n{}", report.failures, report.tail.join("\n"));
        assert!(report.counts["etcd events checked"] > 0, "seed {seed}: {:?}", report.counts);
        assert_eq!(run(seed, options).trace_hash, report.trace_hash, "seed {seed}");
    }
}

/// Faults can keep a short seed from committing anything, so seeds run until one has done each kind of work.
#[test]
fn short_seeds_with_sql_pass_and_are_deterministic() {
    let options = Options { seconds: 12, sql: SqlSeeds::All, ..MINUTE };
    let work =
        ["SQL transactions committed", "SQL schema changes committed", "SQL indexes checked", "scans with a program"];
    for seed in 1..=10 {
        let report = run(seed, options);
        assert!(report.failures.is_empty(), "seed {seed}: {:#?}\n{}", report.failures, report.tail.join("\n"));
        if work.iter().all(|name| report.counts.get(name).is_some_and(|count| *count > 0)) {
            return assert_eq!(run(seed, options).trace_hash, report.trace_hash, "seed {seed}");
        }
    }
    panic!("no seed has all of {work:?}");
}
