//! Splits by size and by load, and scattering.

use std::time::Duration;

use flotilla_placement::model::{Cluster, Range, TICK};
use flotilla_placement::{Event, NoticeKind};
use flotilla_types::{Key, KeySpan, SplitAdvice};

use crate::harness::{MIB, Scenario, assert_even, imbalance, minutes, three_datacenters};

/// The time for which a leader samples its requests.
const SAMPLING: Duration = Duration::from_secs(10);

/// Returns the key halfway through a range, taking the eight bytes after the initial ranges' keys as a fraction.
fn middle(range: &Range) -> Key {
    let prefix = Cluster::key(0);
    let fraction = |key: &Key| match key.as_bytes().strip_prefix(prefix.as_bytes()) {
        Some(rest) => rest.try_into().map_or(0, u64::from_be_bytes),
        None => u64::MAX,
    };
    let middle = fraction(&range.descriptor.span.start).midpoint(fraction(&range.descriptor.span.end));
    Key::new([prefix.as_bytes(), &middle.to_be_bytes()].concat())
}

/// Runs the cluster. Each range updates its advice at the given interval.
fn run_advising(
    scenario: &mut Scenario,
    time: Duration,
    interval: Duration,
    advice: impl Fn(&Range) -> Option<SplitAdvice>,
) {
    for _ in 0..time.as_millis() / interval.as_millis() {
        scenario.edit_ranges(|_, range| range.split = advice(range));
        scenario.run(interval);
    }
}

#[test]
fn large_range_is_split_and_spread() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 1);
    scenario.edit_ranges(|_, range| range.size_bytes = 128 * 200 * MIB);
    run_advising(&mut scenario, minutes(1), TICK, |r| {
        (r.size_bytes > 256 * MIB).then(|| SplitAdvice::Size(vec![middle(r)]))
    });
    assert_eq!(scenario.ranges().count(), 128);
    scenario.settle();
    assert_even(&scenario);
    scenario.report("one range of 25 GiB");
}

#[test]
fn busy_range_is_split_only_while_that_spreads_its_load() {
    for (nodes, ranges_max) in [(1, 4), (3, 20)] {
        let mut scenario = Scenario::balanced(&three_datacenters(nodes), 1);
        scenario.set_load(0.0, |_, _| 1_000_000.0);
        run_advising(&mut scenario, minutes(60), SAMPLING, |r| {
            (r.load.requests > 2500.0).then(|| SplitAdvice::Load(middle(r)))
        });
        assert!(scenario.ranges().count() <= ranges_max, "{} ranges", scenario.ranges().count());
        assert!(
            scenario
                .working_stores()
                .into_iter()
                .all(|store| scenario.requests_on(store) <= 1.51e6 / (3 * nodes) as f64)
        );
        scenario.report(&format!("one busy range on {} stores", 3 * nodes));
    }
}

#[test]
fn hot_key_is_reported_once_and_not_split() {
    let mut scenario = Scenario::balanced(&three_datacenters(1), 1);
    run_advising(&mut scenario, minutes(10), SAMPLING, |range| Some(SplitAdvice::HotKey(middle(range))));
    assert_eq!(scenario.ranges().count(), 1);
    let notices = scenario.reset().notices;
    assert_eq!(notices.iter().map(|notice| notice.kind).collect::<Vec<_>>(), [NoticeKind::Unsplittable]);
}

#[test]
fn scatter_spreads_the_given_ranges() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 180);
    // These ranges are all on store 1, which balancing has no reason to change.
    let chosen = scenario.ranges().filter(|range| range.leader.0 == 1).take(18);
    let descriptors: Vec<_> = chosen.map(|range| range.descriptor.clone()).collect();
    scenario
        .cluster
        .configure(|config| (config.settings.balance_leaders, config.settings.balance_replicas) = (false, false));
    scenario.cluster.send(Event::Scatter(descriptors.clone()));
    scenario.run(Duration::from_millis(100));
    assert!(scenario.cluster.driver().scattering(&KeySpan::ALL) > 0);
    scenario.settle();
    assert_eq!(scenario.cluster.driver().scattering(&KeySpan::ALL), 0);
    let ranges: Vec<_> = descriptors.iter().map(|descriptor| &scenario.cluster.ranges()[&descriptor.range]).collect();
    let spread = |is_on: fn(&Range, _) -> bool| {
        let stores = scenario.working_stores().into_iter();
        imbalance(stores.map(|store| ranges.iter().filter(|range| is_on(range, store)).count() as f64))
    };
    assert_eq!(spread(|range, store| range.descriptor.on_store(store).is_some()), 0.0);
    assert!(spread(|range, store| range.leader == store) <= 0.5);
}

#[test]
fn scatter_counts_the_ranges_that_it_skips() {
    let mut scenario = Scenario::balanced(&three_datacenters(3), 18);
    for diverged in [5, 0] {
        scenario.edit_ranges(|position, range| range.is_diverged = position < diverged);
        scenario.run(Duration::from_secs(5));
        let descriptors = scenario.ranges().map(|range| range.descriptor.clone()).collect();
        scenario.cluster.send(Event::Scatter(descriptors));
        scenario.run(minutes(1));
        let driver = scenario.cluster.driver();
        assert_eq!((driver.scattering(&KeySpan::ALL), driver.skipped_by_scatter(&KeySpan::ALL)), (0, diverged));
    }
}
