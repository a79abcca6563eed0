//! Merges of small, cold ranges, and everything that prevents them.

use std::time::Duration;

use flotilla_placement::model::{Cluster, Range};
use flotilla_placement::{Event, NoticeKind, Policy, Reason};
use flotilla_types::{Key, SplitAdvice, SplitExpiry, StoreId, Timestamp};

use crate::harness::{HEALTH, MIB, Scenario, at, minutes, three_datacenters};

/// Gives the ranges a size and ends their splits, except at the positions for which `expiry` returns a later time.
fn release(scenario: &mut Scenario, size_bytes: u64, expiry: impl Fn(usize) -> SplitExpiry) {
    scenario.edit_ranges(|position, range| {
        (range.size_bytes, range.descriptor.split_expiry) = (size_bytes, expiry(position));
        range.descriptor.generation = range.descriptor.generation.next();
    });
}

fn emptied(nodes: usize, ranges: usize) -> Scenario {
    let mut scenario = Scenario::balanced(&three_datacenters(nodes), ranges);
    release(&mut scenario, 0, |_| SplitExpiry::NONE);
    scenario
}

/// Asserts that ranges start exactly at the given positions, and that the driver's view and its sums agree.
#[track_caller]
fn assert_starts(scenario: &Scenario, positions: &[usize]) {
    let mut starts: Vec<_> = scenario.ranges().map(|range| range.descriptor.span.start.clone()).collect();
    starts.sort();
    assert_eq!(starts, positions.iter().copied().map(Cluster::key).collect::<Vec<_>>());
    let status = scenario.status();
    assert_eq!((status.ranges.total, status.ranges.under_replicated), (positions.len() as u64, 0));
    for store in status.stores {
        assert_eq!(store.totals.replicas as f64, scenario.replicas_on(store.store), "{}", store.store);
    }
}

#[test]
fn thousand_emptied_ranges_become_one() {
    let mut scenario = Scenario::new(&three_datacenters(3), 0, 1);
    // Each range has a replica in every datacenter, and shares few stores with its neighbours.
    let voters = |n: usize| [n % 3, 3 + n / 3 % 3, 6 + (n + n / 9) % 3].map(|store| StoreId(store as u64 + 1));
    scenario.cluster.create_ranges(1000, |n| voters(n).iter().copied().cycle().skip(n / 27 % 3).take(3).collect());
    scenario.cluster.configure(|config| config.settings.merge_delay = Duration::ZERO);
    release(&mut scenario, 0, |_| SplitExpiry::NONE);
    scenario.settle();
    assert_starts(&scenario, &[0]);
    let figures = scenario.report("1,000 emptied ranges");
    assert_eq!((figures.count(NoticeKind::Merged), figures.count(NoticeKind::OperatorFailed(Reason::Merge))), (999, 0));
    assert!(figures.convergence < minutes(10), "{:?}", figures.convergence);
    assert!(figures.replica_moves <= 3 * 999, "{} moves", figures.replica_moves);
}

#[test]
fn merges_leave_operators_for_balancing() {
    let mut scenario = Scenario::new(&three_datacenters(1), 0, 1);
    scenario.cluster.create_ranges(1000, |_| [1, 2, 3].map(StoreId).to_vec());
    scenario.cluster.configure(|config| config.settings.merge_delay = Duration::ZERO);
    release(&mut scenario, 0, |_| SplitExpiry::NONE);
    scenario.run(Duration::from_secs(3));
    let (merges, transfers) = (scenario.figures.count(NoticeKind::Merged), scenario.figures.transfers);
    assert!(merges >= 50 && transfers >= 50, "{merges} merges, {transfers} transfers");
}

#[test]
fn merged_ranges_stay_below_a_quarter_of_the_size_limit() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 32);
    release(&mut scenario, 10 * MIB, |_| SplitExpiry::NONE);
    scenario.settle();
    let mut ranges: Vec<_> = scenario.ranges().map(|r| (r.descriptor.span.start.clone(), r.size_bytes / MIB)).collect();
    ranges.sort();
    assert!(ranges.iter().all(|(_, size)| *size < 64), "{ranges:?}");
    assert!(ranges.windows(2).all(|pair| pair[0].1 + pair[1].1 >= 64), "{ranges:?}");
}

#[test]
fn policy_boundaries_stay_until_the_policy_is_removed() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 20);
    scenario.set_policy(5..10, Policy { non_voters: 1, ..Policy::default() });
    scenario.set_policy(10..15, Policy::default());
    scenario.settle();
    release(&mut scenario, 0, |_| SplitExpiry::NONE);
    scenario.settle();
    assert_starts(&scenario, &[0, 5, 10, 15]);
    assert_eq!(scenario.figures.count(NoticeKind::Split(Reason::SplitAtPolicy)), 0);
    scenario.cluster.configure(|config| config.policies = Default::default());
    scenario.settle();
    assert_starts(&scenario, &[0]);
}

#[test]
fn manual_splits_stay_until_they_expire() {
    let mut scenario = Scenario::balanced(&three_datacenters(1), 12);
    let soon = SplitExpiry::after(Timestamp::ZERO, scenario.cluster.now() + minutes(10));
    release(&mut scenario, 0, |position| match position {
        4 => SplitExpiry::NEVER,
        8 => soon,
        _ => SplitExpiry::NONE,
    });
    scenario.run(minutes(1));
    scenario.fail_over();
    scenario.run(minutes(8));
    assert_starts(&scenario, &[0, 4, 8]);
    scenario.run(minutes(2));
    assert_starts(&scenario, &[0, 4]);
}

#[test]
fn nothing_is_merged_while_merging_is_off_or_a_range_is_not_ready() {
    let mut scenario = emptied(1, 9);
    scenario.cluster.configure(|config| config.settings.merge_ranges = false);
    scenario.run(minutes(1));
    assert_eq!(scenario.ranges().count(), 9);

    scenario.set_up(&[StoreId(3)], false);
    scenario.edit_ranges(|position, range| (range.is_offline, range.is_diverged) = (position == 2, position == 6));
    scenario.run(minutes(1));
    scenario.cluster.configure(|config| config.settings.merge_ranges = true);
    scenario.run(minutes(1));
    assert_eq!(scenario.ranges().count(), 9, "a merge needs every replica");

    scenario.set_up(&[StoreId(3)], true);
    scenario.run(minutes(2));
    assert_starts(&scenario, &[0, 2, 3, 6, 7]);
    assert_eq!(scenario.figures.count(NoticeKind::OperatorFailed(Reason::Merge)), 0);
}

#[test]
fn range_is_merged_only_after_it_has_been_cold_for_the_delay() {
    let mut scenario = emptied(1, 3);
    scenario.set_load(0.0, |position, _| if position == 1 { 400.0 } else { 0.0 });
    scenario.run(minutes(20));
    scenario.set_load(0.0, |_, _| 0.0);
    scenario.run(minutes(4));
    assert_starts(&scenario, &[0, 1, 2]);
    scenario.run(minutes(2));
    assert_starts(&scenario, &[0]);
}

#[test]
fn periodic_load_does_not_alternate_splits_and_merges() {
    let mut scenario = emptied(1, 1);
    let middle = Key::new([Cluster::key(0).as_bytes(), &[128]].concat());
    let set_load = |scenario: &mut Scenario, total: f32| {
        let requests = total / scenario.ranges().count() as f32;
        scenario.set_load(0.0, |_, _| requests);
        let advice = |range: &Range| (range.load.requests > 2500.0).then(|| SplitAdvice::Load(middle.clone()));
        scenario.edit_ranges(|_, range| range.split = advice(range));
    };
    // Each pause is longer than the merge delay.
    for _ in 0..5 {
        set_load(&mut scenario, 4000.0);
        scenario.run(minutes(1));
        set_load(&mut scenario, 0.0);
        scenario.run(minutes(9));
    }
    let figures = scenario.reset();
    assert_eq!((figures.count(NoticeKind::Split(Reason::SplitByLoad)), figures.count(NoticeKind::Merged)), (1, 0));
    scenario.run(minutes(15));
    assert_starts(&scenario, &[0]);
}

#[test]
fn lightly_loaded_ranges_stop_merging_before_their_total_load_is_reported() {
    let mut scenario = emptied(1, 16);
    scenario.set_load(0.0, |_, _| 300.0);
    scenario.run(minutes(2));
    let loads: Vec<_> = scenario.ranges().map(|range| range.load.requests).collect();
    assert!(loads.len() < 16 && loads.iter().all(|load| *load <= 600.0), "{loads:?}");
}

#[test]
fn merge_is_not_retried_with_a_range_that_has_grown() {
    let mut scenario = emptied(1, 2);
    scenario.cluster.configure(|config| config.settings.merge_ranges = false);
    scenario.run(minutes(1));
    // The driver's attempts fail until it learns the new generation, together with the size.
    scenario.cluster.report_delay = Duration::from_secs(7);
    scenario.edit_ranges(|position, range| {
        if position == 1 {
            (range.size_bytes, range.descriptor.generation) = (100 * MIB, range.descriptor.generation.next());
        }
    });
    scenario.cluster.configure(|config| config.settings.merge_ranges = true);
    scenario.run(Duration::from_secs(3));
    assert!(scenario.status().operators.iter().any(|operator| operator.reason == Reason::Merge));
    scenario.run(minutes(1));
    assert_starts(&scenario, &[0, 1]);
}

#[test]
fn merge_that_waits_for_garbage_collection_is_postponed_quietly() {
    let mut scenario = emptied(1, 2);
    scenario.edit_ranges(|position, range| range.holds_gc_threshold = position == 1);
    let mut unsettled = 0;
    for _ in 0..120 {
        scenario.run(Duration::from_secs(1));
        unsettled += u32::from(!scenario.status().settled);
    }
    assert!(unsettled <= 15, "the driver was at work for {unsettled} of 120 s");
    assert_eq!(scenario.figures.count(NoticeKind::OperatorFailed(Reason::Merge)), 0);
    assert_starts(&scenario, &[0, 1]);

    scenario.edit_ranges(|_, range| range.holds_gc_threshold = false);
    scenario.run(minutes(3));
    assert_starts(&scenario, &[0]);
    assert!(!scenario.figures.has_notice(NoticeKind::Merged, "(merge)"));
}

/// Returns two ranges with a non-voter each that may be merged. Their five stores are balanced only while the ranges
/// are on different ones, and no cooldown keeps balancing from undoing a move.
fn pair_that_balancing_would_separate() -> Scenario {
    let mut scenario = Scenario::new(&[""; 5], 0, 1);
    scenario.cluster.create_ranges(2, |_| [1, 2, 3].map(StoreId).to_vec());
    scenario.cluster.configure(|config| {
        config.policies.default = Policy { non_voters: 1, ..Policy::default() };
        (config.settings.merge_delay, config.settings.move_cooldown) = (Duration::ZERO, Duration::ZERO);
    });
    scenario.settle();
    scenario.reset();
    release(&mut scenario, 2 * MIB, |_| SplitExpiry::NONE);
    scenario
}

#[test]
fn pair_stays_reserved_while_a_moved_non_voter_catches_up() {
    let mut scenario = pair_that_balancing_would_separate();
    scenario.run(minutes(1));
    assert_starts(&scenario, &[0]);
    let moves = |reason| scenario.figures.count(NoticeKind::ReplicasChanged(reason));
    assert!(moves(Reason::Merge) > 0 && moves(Reason::ReplicaBalance) == 0, "{:#?}", scenario.figures.notices);
}

#[test]
fn moves_for_a_merge_that_keeps_failing_become_rare() {
    let mut scenario = pair_that_balancing_would_separate();
    // The smaller range moves, and the left one also has the failures of the merge.
    scenario.edit_ranges(|position, range| {
        (range.size_bytes, range.holds_gc_threshold) = (MIB << position, true);
    });
    scenario.run(minutes(30));
    assert_starts(&scenario, &[0, 1]);
    assert!((2..=40).contains(&scenario.figures.replica_moves), "{:#?}", scenario.figures.notices);
}

#[test]
fn late_reports_and_listings_do_not_bring_merged_ranges_back() {
    let mut scenario = emptied(2, 16);
    let before: Vec<_> = scenario.ranges().map(|range| range.descriptor.clone()).collect();
    scenario.cluster.report_delay = Duration::from_secs(7);
    scenario.run(Duration::from_secs(12));
    scenario.fail_over();
    scenario.cluster.add_store(at("dc=a"), HEALTH);
    scenario.run(minutes(10));
    scenario.settle();
    assert_starts(&scenario, &[0]);

    scenario.cluster.send(Event::Descriptors(Some(before.clone())));
    scenario.cluster.send(Event::Scatter(before));
    scenario.run(Duration::from_secs(1));
    assert_eq!(scenario.status().ranges.total, 1);
}
