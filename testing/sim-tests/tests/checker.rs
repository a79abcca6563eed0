//! Tests of the linearizability checker. It must accept histories from the simulator, and reject them after an anomaly
//! is injected.

use std::sync::OnceLock;

use bytes::Bytes;
use flotilla_check::{Operation, Outcome, Seen};
use flotilla_sim::{EtcdSeeds, History, Options, SqlSeeds, run};

type Op = Operation<Bytes>;

/// Returns the histories of five seeds. Each seed runs when a test first needs it, and only once for all tests.
fn histories() -> impl Iterator<Item = &'static History> {
    static HISTORIES: [OnceLock<History>; 5] = [const { OnceLock::new() }; 5];
    let record = |seed| {
        let report = run(
            seed,
            Options {
                seconds: 60,
                lasting_faults: 0,
                trace: false,
                sql: SqlSeeds::None,
                etcd: EtcdSeeds::None,
                ignore_lost_locks: false,
                omit_request_ids: false,
                omitted_rule: None,
            },
        );
        assert!(report.failures.is_empty(), "seed {seed}: {:#?}", report.failures);
        report.history
    };
    HISTORIES.iter().zip(20_000..).map(move |(history, seed)| history.get_or_init(|| record(seed)))
}

fn is_complete(operation: &Op) -> bool {
    operation.ended != Outcome::Unknown
}

fn ended(operation: &Op) -> u64 {
    match operation.ended {
        Outcome::Completed(at) => at,
        Outcome::Unknown => u64::MAX,
    }
}

/// Applies `tamper` to one key and asserts that the checker rejects exactly that key. `tamper` returns `false` for an
/// unsuitable key; up to five seeds are searched for a suitable one.
fn rejected(tamper: impl Fn(&mut Vec<Op>) -> bool) {
    let found = histories().find_map(|history| {
        history.keys().into_iter().find_map(|key| {
            let mut other = history.clone();
            tamper(other.of_mut(&key)).then_some((other, key))
        })
    });
    let (mut other, key) = found.expect("no key is suitable for this anomaly");
    let violations = other.check();
    assert_eq!(violations.len(), 1, "expected exactly one violation, on {key}: {violations:#?}");
    assert!(violations[0].starts_with(&key.to_string()), "{violations:#?}");
}

/// Finds a read that follows two acknowledged, non-overlapping writes and observed the second. Returns the read's index
/// and the first write's value, which would be stale.
fn read_after_two_writes(operations: &[Op]) -> Option<(usize, Option<Bytes>)> {
    operations.iter().enumerate().find_map(|(at, read)| {
        let Seen::Read(Some(seen)) = &read.seen else { return None };
        let wrote = operations.iter().find(|op| matches!(&op.seen, Seen::Wrote(Some(value)) if value == seen))?;
        // Find a different value that was acknowledged before this write began.
        let older = operations.iter().find(|op| {
            is_complete(op) && ended(op) < wrote.began && matches!(&op.seen, Seen::Wrote(Some(value)) if value != seen)
        })?;
        let Seen::Wrote(stale) = &older.seen else { return None };
        let ordered = is_complete(read) && is_complete(wrote) && ended(wrote) < read.began;
        ordered.then(|| (at, stale.clone()))
    })
}

#[test]
fn unmodified_histories_are_accepted() {
    for mut history in histories().take(2).cloned() {
        assert_eq!(history.check(), Vec::<String>::new());
        assert_eq!(history.undecided, 0);
    }
}

#[test]
fn stale_read_is_rejected() {
    rejected(|operations| match read_after_two_writes(operations) {
        Some((at, stale)) => {
            operations[at].seen = Seen::Read(stale);
            true
        }
        None => false,
    });
}

#[test]
fn lost_write_is_rejected() {
    rejected(|operations| {
        // An ambiguous delete could take effect at any time and would explain the missing value.
        let removes = |op: &Op| matches!(op.seen, Seen::Wrote(None) | Seen::CompareAndSwap { new: None, .. });
        if operations.iter().any(|op| removes(op) && !is_complete(op)) {
            return false;
        }
        let last = operations.iter().filter(|op| is_complete(op)).map(ended).max().unwrap_or(0);
        let op = |began, seen| Operation { client: 99, began, ended: Outcome::Completed(began + 1), seen };
        operations.push(op(last + 1, Seen::Wrote(Some(Bytes::from_static(b"acknowledged")))));
        operations.push(op(last + 3, Seen::Read(None)));
        true
    });
}

#[test]
fn write_applied_twice_is_rejected() {
    // Append a final read of an overwritten value, as if its write had been applied a second time.
    rejected(|operations| {
        let Some((_, stale)) = read_after_two_writes(operations) else { return false };
        let last = operations.iter().filter(|op| is_complete(op)).map(ended).max().unwrap_or(0);
        let began = last + 1;
        operations.push(Operation { client: 99, began, ended: Outcome::Completed(began + 1), seen: Seen::Read(stale) });
        true
    });
}

#[test]
fn unwritten_value_is_rejected() {
    rejected(|operations| {
        let Some(read) = operations.iter_mut().find(|op| matches!(op.seen, Seen::Read(Some(_)))) else { return false };
        read.seen = Seen::Read(Some(Bytes::from_static(b"phantom")));
        true
    });
}

#[test]
fn swap_applied_twice_is_rejected() {
    rejected(|operations| {
        let swapped =
            |op: &&Op| matches!(&op.seen, Seen::CompareAndSwap { expected: None, swapped: Some(true), new: Some(_) });
        let Some(swap) = operations.iter().find(swapped).cloned() else { return false };
        // Repeat the swap immediately after the original, before any other operation can delete the value.
        // A write that overlaps the original could also take effect between the two.
        let (began, client) = (ended(&swap), 99);
        let is_earlier = |op: &Op| ended(op) < if matches!(op.seen, Seen::Read(_)) { began } else { swap.began };
        let quiet = operations.iter().all(|op| op.began > began + 2 || is_earlier(op) || *op == swap);
        operations.push(Operation { client, began: began + 1, ended: Outcome::Completed(began + 2), ..swap });
        quiet
    });
}
