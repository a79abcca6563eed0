//! Tests of the isolation checker: it must find each injected phenomenon and agree with a brute-force reference.

use std::collections::BTreeMap;

use flotilla_check::transactions::{Ended, Level, Malformed, Phenomenon, Transaction, TxnOp, phenomena, violation};
use proptest::prelude::*;

fn append(key: u64, element: u64) -> TxnOp {
    TxnOp::Append { key, element }
}

fn read(key: u64, list: &[u64]) -> TxnOp {
    TxnOp::Read { key, list: list.to_vec(), by_predicate: false }
}

fn scanned(key: u64, list: &[u64]) -> TxnOp {
    TxnOp::Read { key, list: list.to_vec(), by_predicate: true }
}

/// Builds a history of fully concurrent transactions, which has no real-time edges.
fn concurrent(transactions: &[&[TxnOp]]) -> Vec<Transaction> {
    (0..)
        .zip(transactions)
        .map(|(client, ops)| Transaction { client, began: 0, ended: Ended::Committed(100), ops: ops.to_vec() })
        .collect()
}

fn shown(history: &[Transaction]) -> Vec<Phenomenon> {
    let mut shown: Vec<_> = phenomena(history).unwrap().into_iter().map(|finding| finding.phenomenon).collect();
    shown.dedup();
    shown
}

const X: u64 = 1;
const Y: u64 = 2;

#[test]
fn serial_history_has_no_anomalies() {
    let history = concurrent(&[
        &[append(X, 1), append(Y, 2)],
        &[read(X, &[1]), append(X, 3), read(X, &[1, 3])],
        &[read(X, &[1, 3]), read(Y, &[2])],
    ]);
    assert_eq!(shown(&history), []);
}

#[test]
fn phantom_and_duplicate_elements() {
    assert_eq!(shown(&concurrent(&[&[read(X, &[9])]])), [Phenomenon::Phantom]);
    assert_eq!(
        shown(&concurrent(&[&[append(X, 1)], &[read(Y, &[1])]])),
        [Phenomenon::Phantom],
        "the element belongs to another key"
    );
    assert!(shown(&concurrent(&[&[append(X, 1)], &[read(X, &[1, 1])]])).contains(&Phenomenon::DuplicateElement));
}

#[test]
fn incompatible_orders() {
    let history = concurrent(&[&[append(X, 1)], &[append(X, 2)], &[read(X, &[1, 2])], &[read(X, &[2, 1])]]);
    assert_eq!(shown(&history), [Phenomenon::IncompatibleOrder]);
}

#[test]
fn transaction_must_read_its_own_writes_last() {
    assert!(shown(&concurrent(&[&[append(X, 1), read(X, &[])]])).contains(&Phenomenon::Internal));
    let before_foreign = concurrent(&[&[append(X, 2)], &[append(X, 1), read(X, &[1, 2])]]);
    assert!(shown(&before_foreign).contains(&Phenomenon::Internal));
}

#[test]
fn aborted_and_intermediate_reads() {
    let mut aborted = concurrent(&[&[append(X, 1)], &[read(X, &[1])]]);
    aborted[0].ended = Ended::Aborted;
    assert_eq!(shown(&aborted), [Phenomenon::AbortedRead]);
    let intermediate = concurrent(&[&[append(X, 1), append(X, 2)], &[read(X, &[1])], &[read(X, &[1, 2])]]);
    assert!(shown(&intermediate).contains(&Phenomenon::IntermediateRead));
}

#[test]
fn dirty_writes() {
    let history = concurrent(&[
        &[append(X, 1), append(Y, 1_1)],
        &[append(X, 2), append(Y, 2_1)],
        &[read(X, &[1, 2]), read(Y, &[2_1, 1_1])],
    ]);
    let found = phenomena(&history).unwrap();
    assert_eq!(found[0].phenomenon, Phenomenon::DirtyWrite);
    assert_eq!(found[0].explanation, "T0 was overwritten by T1, T1 was overwritten by T0");
}

#[test]
fn circular_information_flow() {
    let history = concurrent(&[&[append(X, 1), read(Y, &[2])], &[append(Y, 2), read(X, &[1])]]);
    assert_eq!(shown(&history), [Phenomenon::Circular]);
}

#[test]
fn lost_updates() {
    let history = concurrent(&[
        &[append(X, 1)],
        &[read(X, &[1]), append(X, 2)],
        &[read(X, &[1]), append(X, 3)],
        &[read(X, &[1, 2, 3])],
    ]);
    assert!(shown(&history).contains(&Phenomenon::LostUpdate));
    assert_eq!(violation(&history, Level::ReadCommitted).unwrap(), None);
    assert!(violation(&history, Level::Snapshot).unwrap().is_some());
}

#[test]
fn read_skew() {
    let history = concurrent(&[&[append(X, 1), append(Y, 2)], &[read(X, &[]), read(Y, &[2])]]);
    assert_eq!(shown(&history), [Phenomenon::ReadSkew]);
    assert_eq!(violation(&history, Level::ReadCommitted).unwrap(), None);
}

#[test]
fn long_forks() {
    let history =
        concurrent(&[&[append(X, 1)], &[append(Y, 2)], &[read(X, &[1]), read(Y, &[])], &[read(X, &[]), read(Y, &[2])]]);
    assert_eq!(shown(&history)[0], Phenomenon::LongFork);
    assert!(violation(&history, Level::Snapshot).unwrap().is_some());
}

#[test]
fn write_skew_violates_serializability_but_not_snapshot_isolation() {
    let history =
        concurrent(&[&[read(X, &[]), append(Y, 1)], &[read(Y, &[]), append(X, 2)], &[read(X, &[2]), read(Y, &[1])]]);
    assert_eq!(shown(&history), [Phenomenon::WriteSkew]);
    assert_eq!(violation(&history, Level::Snapshot).unwrap(), None);
    assert!(violation(&history, Level::Serializable).unwrap().is_some());
}

#[test]
fn write_skew_over_a_predicate() {
    let history = concurrent(&[
        &[scanned(X, &[]), scanned(Y, &[]), append(Y, 1)],
        &[scanned(X, &[]), scanned(Y, &[]), append(X, 2)],
        &[read(X, &[2]), read(Y, &[1])],
    ]);
    assert_eq!(shown(&history), [Phenomenon::PredicateSkew]);
    assert_eq!(violation(&history, Level::Snapshot).unwrap(), None);
}

#[test]
fn stale_read_violates_only_strict_serializability() {
    let mut history = concurrent(&[&[append(X, 1)], &[read(X, &[])]]);
    history[1].began = 101;
    history[1].ended = Ended::Committed(102);
    assert_eq!(shown(&history), [Phenomenon::RealTime]);
    assert_eq!(violation(&history, Level::Serializable).unwrap(), None);
    assert!(violation(&history, Level::Strict).unwrap().is_some());
}

#[test]
fn causal_reverse_is_a_real_time_anomaly() {
    let mut history = concurrent(&[&[append(X, 1)], &[append(Y, 2)], &[read(X, &[]), read(Y, &[2])]]);
    (history[0].began, history[0].ended) = (0, Ended::Committed(1));
    (history[1].began, history[1].ended) = (2, Ended::Committed(3));
    assert_eq!(shown(&history), [Phenomenon::RealTime]);
}

#[test]
fn ambiguous_transaction_counts_as_committed_once_read() {
    let lost = |reads: &[&[u64]]| {
        let mut history = concurrent(&[&[append(X, 1), append(Y, 2)]]);
        history[0].ended = Ended::Unknown;
        history.extend(concurrent(&[&[read(X, reads[0]), read(Y, reads[1])]]));
        shown(&history)
    };
    assert_eq!(lost(&[&[], &[]]), []);
    assert_eq!(lost(&[&[1], &[2]]), []);
    assert_eq!(lost(&[&[1], &[]]), [Phenomenon::ReadSkew], "only one of its two writes is visible");
}

#[test]
fn reading_own_writes_does_not_prove_commit() {
    let mut history = concurrent(&[&[append(X, 1), read(X, &[1])], &[append(X, 2)], &[read(X, &[2])]]);
    history[0].ended = Ended::Unknown;
    assert_eq!(shown(&history), []);
}

#[test]
fn malformed_histories_are_rejected() {
    let twice = concurrent(&[&[append(X, 1)], &[append(Y, 1)]]);
    assert_eq!(phenomena(&twice), Err(Malformed::ElementUsedTwice(1)));
    let mut backwards = concurrent(&[&[append(X, 1)]]);
    backwards[0].began = 200;
    assert_eq!(phenomena(&backwards), Err(Malformed::EndsBeforeItBegins(0)));
}

type Lists = BTreeMap<u64, Vec<u64>>;

/// Applies a transaction to `lists` and returns whether all its reads match.
fn run(transaction: &Transaction, lists: &mut Lists) -> bool {
    transaction.ops.iter().fold(true, |explained, op| match op {
        TxnOp::Append { key, element } => {
            lists.entry(*key).or_default().push(*element);
            explained
        }
        TxnOp::Read { key, list, .. } => explained && lists.get(key).map_or(&[][..], Vec::as_slice) == list,
    })
}

/// Applies the transactions serially in `order` and returns whether all reads match.
fn explains(history: &[Transaction], order: &[usize]) -> bool {
    let mut lists = Lists::new();
    order.iter().all(|index| run(&history[*index], &mut lists))
}

fn end(transaction: &Transaction) -> u64 {
    match transaction.ended {
        Ended::Committed(at) => at,
        Ended::Aborted | Ended::Unknown => u64::MAX,
    }
}

/// Reference implementation of (strict) serializability: tries every order.
fn some_order(history: &[Transaction], strict: bool, order: &mut Vec<usize>) -> bool {
    if order.len() == history.len() {
        return explains(history, order);
    }
    (0..history.len()).any(|next| {
        let placed = order.contains(&next);
        let waits = strict
            && (0..history.len()).any(|other| !order.contains(&other) && end(&history[other]) < history[next].began);
        if placed || waits {
            return false;
        }
        order.push(next);
        let found = some_order(history, strict, order);
        order.pop();
        found
    })
}

/// Reference implementation of snapshot isolation: tries every commit order. Each transaction must read the state after
/// some prefix of the order, and must share no written key with the transactions between that prefix and itself.
fn some_snapshots(history: &[Transaction], order: &mut Vec<usize>) -> bool {
    let writes = |index: usize, of: u64| {
        history[index].ops.iter().any(|op| matches!(op, TxnOp::Append { key, .. } if *key == of))
    };
    let fits = |order: &[usize], next: usize| {
        (0..=order.len()).any(|snapshot| {
            let (before, between) = order.split_at(snapshot);
            let mut lists = Lists::new();
            for index in before {
                run(&history[*index], &mut lists);
            }
            let collides = between.iter().any(|other| (0..2).any(|key| writes(*other, key) && writes(next, key)));
            !collides && run(&history[next], &mut lists)
        })
    };
    order.len() == history.len()
        || (0..history.len()).any(|next| {
            if order.contains(&next) || !fits(order, next) {
                return false;
            }
            order.push(next);
            let found = some_snapshots(history, order);
            order.pop();
            found
        })
}

/// Generates transactions over two keys whose reads return prefixes of the final lists, plus a final read of both keys.
fn histories() -> impl Strategy<Value = Vec<Transaction>> {
    let op = (0u64..2, any::<bool>(), 0usize..6);
    let transaction = (0u64..6, 1u64..6, prop::collection::vec(op, 1..4));
    (prop::collection::vec(transaction, 1..6), any::<u64>()).prop_map(|(shapes, random)| {
        let mut elements: Vec<(u64, u64)> = Vec::new();
        let mut next = 0;
        for (_, _, ops) in &shapes {
            for (key, _, _) in ops.iter().filter(|(_, appends, _)| *appends) {
                next += 1;
                elements.push((*key, next));
            }
        }
        // Reorder appends only occasionally, so that some histories are valid.
        if random % 3 == 0 && elements.len() > 1 {
            let at = usize::try_from(random / 3).unwrap_or(0) % (elements.len() - 1);
            elements.swap(at, at + 1);
        }
        let list = |key| elements.iter().filter(|(of, _)| *of == key).map(|(_, element)| *element).collect::<Vec<_>>();
        let lists = [list(0), list(1)];
        let mut next = 0;
        let mut history: Vec<_> = (0..)
            .zip(shapes)
            .map(|(client, (began, length, ops))| {
                let ops = ops.into_iter().map(|(key, appends, seen)| {
                    if appends {
                        next += 1;
                        return append(key, next);
                    }
                    let all = &lists[usize::try_from(key).unwrap()];
                    read(key, &all[..seen.min(all.len())])
                });
                let ops = ops.collect();
                Transaction { client, began, ended: Ended::Committed(began + length), ops }
            })
            .collect();
        let ops = vec![read(0, &lists[0]), read(1, &lists[1])];
        history.push(Transaction { client: 99, began: 100, ended: Ended::Committed(101), ops });
        history
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn serializability_checker_agrees_with_brute_force(history in histories()) {
        for (level, strict) in [(Level::Serializable, false), (Level::Strict, true)] {
            let finding = violation(&history, level).unwrap();
            let explained = some_order(&history, strict, &mut Vec::new());
            prop_assert_eq!(finding.is_none(), explained, "{:?}: {:?}", level, finding);
        }
    }

    #[test]
    fn snapshot_checker_agrees_with_brute_force(history in histories()) {
        let finding = violation(&history, Level::Snapshot).unwrap();
        let explained = some_snapshots(&history, &mut Vec::new());
        prop_assert_eq!(finding.is_none(), explained, "{:?}", finding);
    }

    #[test]
    fn stronger_level_forbids_everything_a_weaker_one_does(history in histories()) {
        let forbidden = |level| violation(&history, level).unwrap().is_some();
        let levels = [Level::ReadCommitted, Level::Snapshot, Level::Serializable, Level::Strict];
        for pair in levels.windows(2) {
            prop_assert!(!forbidden(pair[0]) || forbidden(pair[1]));
        }
    }
}
