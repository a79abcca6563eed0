//! Tests of the set and counter checkers: they must accept valid histories and find injected anomalies.

use std::collections::BTreeSet;

use flotilla_check::Outcome;
use flotilla_check::counter::{self, Operation, Seen};
use flotilla_check::set::{self, Addition, Reading};
use proptest::prelude::*;

/// Builds a valid history of five sequential additions, each followed by a reading. The fourth has an unknown outcome.
fn set() -> (Vec<Addition>, Vec<Reading>) {
    let add = |element| {
        let began = element * 100;
        let ended = if element == 4 { Outcome::Unknown } else { Outcome::Completed(began + 10) };
        Addition { element, began, ended }
    };
    let read = |last: u64| Reading { began: last * 100 + 50, ended: last * 100 + 60, elements: (1..=last).collect() };
    ((1..=5).map(add).collect(), (1..=5).map(read).collect())
}

#[test]
fn valid_set_is_accepted_with_or_without_ambiguous_addition() {
    let (additions, mut readings) = set();
    assert_eq!(set::violations(&additions, &readings), []);
    for reading in &mut readings {
        reading.elements.remove(&4);
    }
    assert_eq!(set::violations(&additions, &readings), []);
}

#[test]
fn lost_addition_is_detected() {
    let (additions, readings) = set();
    let mut last = readings[4].clone();
    last.elements.remove(&5);
    assert_eq!(set::violations(&additions, &[last]), [set::Anomaly::Lost(5, 0)]);
}

#[test]
fn vanished_element_is_detected() {
    let (additions, mut readings) = set();
    // Element 4 was never acknowledged, but the previous reading returned it.
    readings[4].elements.remove(&4);
    let anomalies = set::violations(&additions, &readings);
    assert!(anomalies.contains(&set::Anomaly::Vanished(4, 4)), "{anomalies:?}");
}

#[test]
fn phantom_elements_are_detected() {
    let (additions, mut readings) = set();
    readings[4].elements.insert(9);
    assert_eq!(set::violations(&additions, &readings), [set::Anomaly::Phantom(9, 4)]);
    let early = Reading { began: 150, ended: 160, elements: BTreeSet::from([1, 2]) };
    assert_eq!(set::violations(&additions, &[early]), [set::Anomaly::Phantom(2, 0)]);
}

#[test]
fn long_fork_is_detected_among_concurrent_operations() {
    let add = |element| Addition { element, began: 0, ended: Outcome::Completed(100) };
    let read = |elements: &[u64]| Reading { began: 0, ended: 100, elements: elements.iter().copied().collect() };
    let additions = [add(1), add(2), add(3)];
    let valid = [read(&[1, 3]), read(&[]), read(&[1]), read(&[1, 2, 3])];
    assert_eq!(set::violations(&additions, &valid), []);
    let forked = [read(&[1]), read(&[1, 2, 3]), read(&[2])];
    assert_eq!(set::violations(&additions, &forked), [set::Anomaly::Forked(0, 2)]);
}

/// Builds a valid history of increments by 1, 2 and 3, each followed by a read. The third has an unknown outcome.
fn counter() -> Vec<Operation> {
    let completed = |began, seen| Operation { began, ended: Outcome::Completed(began + 10), seen };
    vec![
        completed(100, Seen::Added { by: 1, to: Some(1) }),
        completed(150, Seen::Read(1)),
        completed(200, Seen::Added { by: 2, to: Some(3) }),
        completed(250, Seen::Read(3)),
        Operation { began: 300, ended: Outcome::Unknown, seen: Seen::Added { by: 3, to: None } },
        completed(350, Seen::Read(6)),
    ]
}

#[test]
fn valid_counter_is_accepted_with_or_without_ambiguous_increment() {
    let mut history = counter();
    assert_eq!(counter::violations(&history), []);
    history[5].seen = Seen::Read(3);
    assert_eq!(counter::violations(&history), []);
}

#[test]
fn lost_or_duplicated_increment_is_detected() {
    let mut history = counter();
    history[3].seen = Seen::Read(2);
    assert!(counter::violations(&history).contains(&counter::Anomaly::TooLow(3, 3)));
    history[3].seen = Seen::Read(5);
    assert_eq!(counter::violations(&history), [counter::Anomaly::TooHigh(3, 3)]);
}

#[test]
fn decreasing_counter_is_detected() {
    let mut history = counter();
    // The increment with the unknown outcome is visible to one read but not to the next.
    let again = Operation { began: 400, ended: Outcome::Completed(410), seen: Seen::Read(3) };
    history.push(again);
    assert_eq!(counter::violations(&history), [counter::Anomaly::Decreased(5, 6)]);
}

#[test]
fn concurrent_increments_with_same_result_are_detected() {
    let add = Operation { began: 0, ended: Outcome::Completed(9), seen: Seen::Added { by: 1, to: Some(1) } };
    assert_eq!(counter::violations(&[add, add]), [counter::Anomaly::DuplicateValue(0, 1)]);
}

/// Generates `(began, ended, is_write, is_unknown)` for overlapping operations, in the order in which they take effect.
fn serial() -> impl Strategy<Value = Vec<(u64, u64, bool, bool)>> {
    let operation = (0u64..40, 0u64..40, any::<bool>(), prop::bool::weighted(0.2));
    prop::collection::vec(operation, 1..30).prop_map(|drawn| {
        let spread = (10..).step_by(10).zip(drawn);
        spread
            .map(|(at, (before, after, writes, unknown))| (at - before.min(at), at + after, writes, unknown))
            .collect()
    })
}

proptest! {
    #[test]
    fn linearizable_histories_are_accepted(serial in serial()) {
        let (mut additions, mut readings, mut counted) = (Vec::new(), Vec::new(), Vec::new());
        let (mut elements, mut value) = (BTreeSet::new(), 0);
        for (element, (began, ended, adds, unknown)) in (0u64..).zip(serial) {
            let outcome = if unknown { Outcome::Unknown } else { Outcome::Completed(ended) };
            if adds {
                elements.insert(element);
                value += 1;
                additions.push(Addition { element, began, ended: outcome });
                let to = (!unknown).then_some(value);
                counted.push(Operation { began, ended: outcome, seen: Seen::Added { by: 1, to } });
            } else {
                readings.push(Reading { began, ended, elements: elements.clone() });
                counted.push(Operation { began, ended: Outcome::Completed(ended), seen: Seen::Read(value) });
            }
        }
        prop_assert_eq!(set::violations(&additions, &readings), []);
        prop_assert_eq!(counter::violations(&counted), []);
    }
}
