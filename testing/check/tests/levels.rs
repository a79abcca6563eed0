//! Tests of histories that mix isolation levels.

use flotilla_check::transactions::{Ended, Level, Phenomenon, Transaction, TxnOp, violation_of_levels};

const X: u64 = 1;
const Y: u64 = 2;

fn append(key: u64, element: u64) -> TxnOp {
    TxnOp::Append { key, element }
}

fn read(key: u64, list: &[u64]) -> TxnOp {
    TxnOp::Read { key, list: list.to_vec(), by_predicate: false }
}

/// Builds a history of non-overlapping transactions, each at its own level.
fn sequential(transactions: &[(Level, &[TxnOp])]) -> Vec<(Level, Transaction)> {
    let one = |(began, (level, ops)): (u64, &(Level, &[TxnOp]))| {
        (*level, Transaction { client: began, began, ended: Ended::Committed(began + 5), ops: ops.to_vec() })
    };
    (0..).step_by(10).zip(transactions).map(one).collect()
}

fn shown(transactions: &[(Level, &[TxnOp])]) -> Option<Phenomenon> {
    violation_of_levels(&sequential(transactions)).unwrap().map(|finding| finding.phenomenon)
}

#[test]
fn each_reader_is_checked_at_its_own_level() {
    let torn = |level| {
        shown(&[(Level::ReadCommitted, &[append(X, 1), append(Y, 2)]), (level, &[read(X, &[]), read(Y, &[2])])])
    };
    assert_eq!(torn(Level::ReadCommitted), None);
    for level in [Level::Snapshot, Level::Serializable, Level::Strict] {
        assert_eq!(torn(level), Some(Phenomenon::ReadSkew), "{level:?}");
    }
}

#[test]
fn write_skew_requires_two_serializable_transactions() {
    let skew = |one, other| shown(&[(one, &[read(X, &[]), append(Y, 1)]), (other, &[read(Y, &[]), append(X, 2)])]);
    assert_eq!(skew(Level::Snapshot, Level::Snapshot), None);
    assert_eq!(skew(Level::Snapshot, Level::Serializable), None);
    assert_eq!(skew(Level::Serializable, Level::Strict), Some(Phenomenon::WriteSkew));
}

#[test]
fn only_strict_transactions_are_ordered_in_real_time() {
    let stale = |writer, reader| shown(&[(writer, &[append(X, 1)]), (reader, &[read(X, &[])])]);
    assert_eq!(stale(Level::Serializable, Level::Strict), None);
    assert_eq!(stale(Level::Strict, Level::Serializable), None);
    assert_eq!(stale(Level::Strict, Level::Strict), Some(Phenomenon::RealTime));
}

#[test]
fn aborted_read_is_forbidden_at_every_level() {
    let mut history = sequential(&[(Level::Strict, &[append(X, 1)]), (Level::ReadCommitted, &[read(X, &[1])])]);
    history[0].1.ended = Ended::Aborted;
    let found = violation_of_levels(&history).unwrap().unwrap();
    assert_eq!((found.phenomenon, found.transactions), (Phenomenon::AbortedRead, vec![1, 0]));
    // The reads of an aborted transaction are not checked.
    let mut history = sequential(&[(Level::Serializable, &[append(X, 1), read(X, &[])])]);
    history[0].1.ended = Ended::Aborted;
    assert_eq!(violation_of_levels(&history), Ok(None));
}
