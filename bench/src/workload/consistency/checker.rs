//! Translates a recorded history into the models of `flotilla-check` and runs its checkers.
//!
//! At every isolation level, each single object respects real time: a read sees all writes that were acknowledged
//! before it began. Lists, sets and counters are therefore checked one by one, and registers are checked for
//! linearizability.
//!
//! Guarantees across objects depend on the isolation level. The dependency-graph checker verifies them, but it
//! understands only append-only lists. A register is therefore modelled as the list of its versions in timestamp order,
//! and each element of a set as a list that is either empty or contains that element.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;

use flotilla_check::transactions::{Ended, Transaction, violation_of_levels};
use flotilla_check::{Operation, Outcome, Seen, Verdict, counter, linearizable, set, transactions};
use flotilla_client::Timestamp;
use serde::Serialize;

use super::history::{HistoryEntry, Op, TxnOutcome};
use super::objects::{COUNTERS, LISTS, REGISTERS, SETS};

/// Maximum number of states that the linearizability search visits per register.
const STATES_MAX: usize = 500_000;
/// Offset of the registers in the dependency checker's key space. Lists use smaller keys, and set elements (256 and
/// above) use larger ones.
const REGISTER_KEY_OFFSET: u64 = 128;

/// A violation of the cluster's guarantees.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Anomaly {
    description: String,
    /// Indexes, within the round, of the transactions that demonstrate the anomaly.
    transactions: Vec<usize>,
}

impl Anomaly {
    /// Formats the anomaly together with the transactions involved.
    pub(super) fn describe(&self, entries: &[HistoryEntry]) -> String {
        let involved = self.transactions.iter().map(|index| format!("\n  T{index}: {}", entries[*index]));
        format!("ANOMALY: {}{}", self.description, involved.collect::<String>())
    }
}

/// The result of checking one round.
#[derive(Default)]
pub(super) struct CheckResult {
    pub(super) anomalies: Vec<Anomaly>,
    /// Number of registers for which the search exceeded [`STATES_MAX`].
    pub(super) undecided: u64,
}

impl CheckResult {
    fn add_anomaly(&mut self, description: impl Display, transactions: Vec<usize>) {
        self.anomalies.push(Anomaly { description: description.to_string(), transactions });
    }
}

/// Checks the history of one round.
pub(super) fn check_round(entries: &[HistoryEntry]) -> CheckResult {
    let mut result = CheckResult::default();
    let versions = Versions::of(entries);
    let history: Vec<_> = entries.iter().map(|entry| (entry.isolation.level(), versions.transaction(entry))).collect();
    match violation_of_levels(&history) {
        Ok(None) => {}
        Ok(Some(finding)) => result.add_anomaly(&finding, finding.transactions.clone()),
        Err(malformed) => result.add_anomaly(malformed, Vec::new()),
    }
    for list in 0..LISTS {
        let appended = |op: &Op| match op {
            Op::Append { list: n, element } if *n == list => Some(*element),
            _ => None,
        };
        check_collection(&mut result, &format!("list {list}"), entries, appended, |op| match op {
            Op::ReadList { list: n, elements } if *n == list => Some(elements),
            _ => None,
        });
    }
    for set in 0..SETS {
        let added = |op: &Op| match op {
            Op::Add { set: n, element } if *n == set => Some(*element),
            _ => None,
        };
        check_collection(&mut result, &format!("set {set}"), entries, added, |op| match op {
            Op::ReadSet { set: n, elements } if *n == set => Some(elements),
            _ => None,
        });
    }
    for register in 0..REGISTERS {
        check_register(&mut result, register, entries);
    }
    for counter in 0..COUNTERS {
        check_counter(&mut result, counter, entries);
    }
    result
}

/// Returns the operations to check, with their transactions' indexes: all operations of committed transactions, and the
/// writes of transactions with an unknown outcome.
fn ops(entries: &[HistoryEntry]) -> impl Iterator<Item = (usize, &HistoryEntry, &Op)> {
    let relevant = entries.iter().enumerate().filter(|(_, entry)| entry.outcome != TxnOutcome::Aborted);
    relevant.flat_map(|(index, entry)| {
        let ops = entry.ops.iter().filter(|op| entry.outcome == TxnOutcome::Committed || op.writes());
        ops.map(move |op| (index, entry, op))
    })
}

const fn ended(entry: &HistoryEntry) -> Outcome {
    if matches!(entry.outcome, TxnOutcome::Committed) { Outcome::Completed(entry.ended) } else { Outcome::Unknown }
}

/// Checks a grow-only collection, that is, a list or a set.
fn check_collection(
    result: &mut CheckResult,
    name: &str,
    entries: &[HistoryEntry],
    added: impl Fn(&Op) -> Option<u64>,
    read: impl Fn(&Op) -> Option<&Vec<u64>>,
) {
    let (mut additions, mut readings, mut readers) = (Vec::new(), Vec::new(), Vec::new());
    for (index, entry, op) in ops(entries) {
        if let Some(element) = added(op) {
            additions.push(set::Addition { element, began: entry.began, ended: ended(entry) });
        }
        if let Some(elements) = read(op) {
            // Ignore the transaction's own additions, which other transactions cannot see yet.
            let own: BTreeSet<u64> = entry.ops.iter().filter_map(&added).collect();
            let elements = elements.iter().copied().filter(|element| !own.contains(element)).collect();
            readings.push(set::Reading { began: entry.began, ended: entry.ended, elements });
            readers.push(index);
        }
    }
    for anomaly in set::violations(&additions, &readings) {
        let involved = match anomaly {
            set::Anomaly::Phantom(_, reading) | set::Anomaly::Lost(_, reading) | set::Anomaly::Vanished(_, reading) => {
                vec![readers[reading]]
            }
            set::Anomaly::Forked(one, other) => vec![readers[one], readers[other]],
        };
        result.add_anomaly(format!("{name}: {anomaly}"), involved);
    }
}

fn check_register(result: &mut CheckResult, register: u8, entries: &[HistoryEntry]) {
    let operations = ops(entries).filter_map(|(_, entry, op)| {
        let seen = match op {
            Op::Write { register: n, element } if *n == register => Seen::Wrote(Some(*element)),
            Op::ReadRegister { register: n, element, .. } if *n == register => Seen::Read(*element),
            _ => return None,
        };
        Some(Operation { client: entry.client.into(), began: entry.began, ended: ended(entry), seen })
    });
    match linearizable(&operations.collect::<Vec<_>>(), STATES_MAX) {
        Verdict::Linearizable => {}
        Verdict::Violated(violation) => result.add_anomaly(format!("register {register}: {violation}"), Vec::new()),
        Verdict::Undecided => result.undecided += 1,
    }
}

fn check_counter(result: &mut CheckResult, counter: u8, entries: &[HistoryEntry]) {
    let (mut operations, mut indexes) = (Vec::new(), Vec::new());
    for (index, entry, op) in ops(entries) {
        let seen = match op {
            // Only a committed increment's result is binding. After an abort, another increment can return the same
            // value.
            Op::Increment { counter: n, to } if *n == counter => {
                counter::Seen::Added { by: 1, to: to.filter(|_| entry.outcome == TxnOutcome::Committed) }
            }
            Op::ReadCounter { counter: n, value } if *n == counter => counter::Seen::Read(*value),
            _ => continue,
        };
        operations.push(counter::Operation { began: entry.began, ended: ended(entry), seen });
        indexes.push(index);
    }
    for anomaly in counter::violations(&operations) {
        let involved = match anomaly {
            counter::Anomaly::TooLow(operation, _) | counter::Anomaly::TooHigh(operation, _) => {
                vec![indexes[operation]]
            }
            counter::Anomaly::Decreased(one, other) | counter::Anomaly::DuplicateValue(one, other) => {
                vec![indexes[one], indexes[other]]
            }
        };
        result.add_anomaly(format!("counter {counter}: {anomaly}"), involved);
    }
}

/// The version order of each register and the possible elements of each set.
struct Versions {
    registers: BTreeMap<u8, Vec<u64>>,
    sets: BTreeMap<u8, BTreeSet<u64>>,
    /// Register elements that were written by transactions with an unknown outcome.
    unknown: BTreeSet<u64>,
}

impl Versions {
    fn of(entries: &[HistoryEntry]) -> Self {
        let mut written: BTreeMap<u8, HashMap<u64, (Timestamp, usize)>> = BTreeMap::new();
        let (mut sets, mut unknown) = (BTreeMap::<u8, BTreeSet<u64>>::new(), BTreeSet::new());
        for entry in entries {
            for (index, op) in entry.ops.iter().enumerate() {
                match op {
                    Op::Write { register, element } => {
                        if let Some(commit_ts) = entry.commit_ts {
                            written.entry(*register).or_default().insert(*element, (commit_ts, index));
                        }
                        if entry.outcome == TxnOutcome::Unknown {
                            unknown.insert(*element);
                        }
                    }
                    // If the writer never learned its commit timestamp, a read is the only source for it.
                    Op::ReadRegister { register, element: Some(element), written: Some(commit_ts) } => {
                        written.entry(*register).or_default().entry(*element).or_insert((*commit_ts, 0));
                    }
                    Op::Add { set, element } => {
                        sets.entry(*set).or_default().insert(*element);
                    }
                    _ => {}
                }
            }
        }
        let in_order = |elements: HashMap<u64, (Timestamp, usize)>| {
            let mut elements: Vec<_> = elements.into_iter().map(|(element, written)| (written, element)).collect();
            elements.sort_unstable();
            elements.into_iter().map(|(_, element)| element).collect()
        };
        let registers = written.into_iter().map(|(register, elements)| (register, in_order(elements))).collect();
        Self { registers, sets, unknown }
    }

    fn transaction(&self, entry: &HistoryEntry) -> Transaction {
        let ended = match entry.outcome {
            TxnOutcome::Committed => Ended::Committed(entry.ended),
            TxnOutcome::Aborted => Ended::Aborted,
            TxnOutcome::Unknown => Ended::Unknown,
        };
        let ops = entry.ops.iter().filter(|op| entry.outcome == TxnOutcome::Committed || op.writes());
        let ops = ops.flat_map(|op| self.ops(op)).collect();
        Transaction { client: entry.client.into(), began: entry.began, ended, ops }
    }

    fn ops(&self, op: &Op) -> Vec<transactions::TxnOp> {
        let append = |key, element| vec![transactions::TxnOp::Append { key, element }];
        let read = |key, list| vec![transactions::TxnOp::Read { key, list, by_predicate: false }];
        match op {
            Op::Append { list, element } => append((*list).into(), *element),
            Op::ReadList { list, elements } => read((*list).into(), elements.clone()),
            // Skip an ambiguous write that no transaction read: its position in the version order is unknown.
            Op::Write { register, element } => self
                .up_to(*register, Some(*element))
                .map_or(Vec::new(), |_| append(REGISTER_KEY_OFFSET + u64::from(*register), *element)),
            Op::ReadRegister { register, element, .. } => self
                .up_to(*register, *element)
                .map_or(Vec::new(), |list| read(REGISTER_KEY_OFFSET + u64::from(*register), list)),
            Op::Add { element, .. } => append(*element, *element),
            Op::ReadSet { set, elements } => {
                let known = self.sets.get(set).into_iter().flatten().copied();
                let all: BTreeSet<u64> = known.chain(elements.iter().copied()).collect();
                let list = |element| if elements.contains(&element) { vec![element] } else { Vec::new() };
                all.into_iter()
                    .map(|element| transactions::TxnOp::Read { key: element, list: list(element), by_predicate: true })
                    .collect()
            }
            Op::Increment { .. } | Op::ReadCounter { .. } => Vec::new(),
        }
    }

    /// Returns the versions of a register up to and including `element`. Returns `None` if `element` comes from an
    /// ambiguous write whose position is unknown. An element that no committed or ambiguous transaction wrote is
    /// returned on its own, so that the checker reports it.
    fn up_to(&self, register: u8, element: Option<u64>) -> Option<Vec<u64>> {
        let Some(element) = element else { return Some(Vec::new()) };
        let versions = self.registers.get(&register).map_or(&[][..], Vec::as_slice);
        match versions.iter().position(|version| *version == element) {
            Some(index) => Some(versions[..=index].to_vec()),
            None if self.unknown.contains(&element) => None,
            None => Some(vec![element]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::IsolationArg;

    /// Builds a history of committed transactions that do not overlap in time.
    fn serial_history(transactions: &[(IsolationArg, &[Op])]) -> Vec<HistoryEntry> {
        let entry = |(began, (isolation, ops)): (u64, &(IsolationArg, &[Op]))| HistoryEntry {
            client: 1,
            isolation: *isolation,
            began,
            ended: began + 5,
            outcome: TxnOutcome::Committed,
            commit_ts: Some(Timestamp::from_wall(began + 1)),
            settled: false,
            error_message: None,
            ops: ops.to_vec(),
        };
        (10..).step_by(10).zip(transactions).map(entry).collect()
    }

    fn anomalies(entries: &[HistoryEntry]) -> Vec<String> {
        check_round(entries).anomalies.into_iter().map(|anomaly| anomaly.description).collect()
    }

    const fn read(register: u8, element: Option<u64>) -> Op {
        Op::ReadRegister { register, element, written: None }
    }

    use IsolationArg::{ReadCommitted, Serializable, Snapshot};

    #[test]
    fn serial_history_has_no_anomalies() {
        let entries = serial_history(&[
            (Snapshot, &[Op::Write { register: 0, element: 256 }, Op::Append { list: 0, element: 257 }]),
            (ReadCommitted, &[read(0, Some(256)), Op::Add { set: 1, element: 512 }]),
            (Serializable, &[Op::ReadSet { set: 1, elements: vec![512] }, Op::Increment { counter: 0, to: Some(1) }]),
            (Serializable, &[Op::ReadList { list: 0, elements: vec![257] }, Op::ReadCounter { counter: 0, value: 1 }]),
        ]);
        assert_eq!(anomalies(&entries), [""; 0]);
    }

    #[test]
    fn stale_read_is_an_anomaly_even_at_read_committed() {
        let stale: [(Op, Op); 4] = [
            (Op::Write { register: 3, element: 256 }, read(3, None)),
            (Op::Append { list: 3, element: 256 }, Op::ReadList { list: 3, elements: vec![] }),
            (Op::Add { set: 1, element: 256 }, Op::ReadSet { set: 1, elements: vec![] }),
            (Op::Increment { counter: 1, to: Some(1) }, Op::ReadCounter { counter: 1, value: 0 }),
        ];
        for (write, read) in stale {
            let entries = serial_history(&[(ReadCommitted, &[write]), (ReadCommitted, std::slice::from_ref(&read))]);
            assert!(!anomalies(&entries).is_empty(), "{read:?}");
        }
    }

    #[test]
    fn long_fork_over_registers_is_detected() {
        let mut entries = serial_history(&[
            (Serializable, &[Op::Write { register: 0, element: 256 }]),
            (Serializable, &[Op::Write { register: 1, element: 512 }]),
            (Snapshot, &[read(0, Some(256)), read(1, None)]),
            (Snapshot, &[read(0, None), read(1, Some(512))]),
        ]);
        // Make all transactions concurrent, so that each register on its own is linearizable.
        entries.iter_mut().for_each(|entry| (entry.began, entry.ended) = (0, 100));
        let found = anomalies(&entries);
        assert!(found.len() == 1 && found[0].starts_with("LongFork"), "{found:?}");
        entries[2].isolation = ReadCommitted;
        assert_eq!(anomalies(&entries), [""; 0]);
    }

    #[test]
    fn ambiguous_write_may_be_read() {
        let mut entries = serial_history(&[
            (Serializable, &[Op::Write { register: 0, element: 256 }]),
            (Serializable, &[read(0, Some(256))]),
        ]);
        (entries[0].outcome, entries[0].commit_ts) = (TxnOutcome::Unknown, None);
        assert_eq!(anomalies(&entries), [""; 0]);
        entries[0].outcome = TxnOutcome::Aborted;
        assert!(!anomalies(&entries).is_empty(), "reading an aborted write is an anomaly");
    }

    #[test]
    fn ambiguous_write_may_be_overwritten_unread() {
        let mut entries = serial_history(&[
            (Serializable, &[Op::Write { register: 0, element: 256 }, Op::Add { set: 0, element: 257 }]),
            (Serializable, &[Op::Write { register: 0, element: 512 }]),
            (Serializable, &[read(0, Some(512)), Op::ReadSet { set: 0, elements: vec![257] }]),
        ]);
        (entries[0].outcome, entries[0].commit_ts) = (TxnOutcome::Unknown, None);
        assert_eq!(anomalies(&entries), [""; 0]);
    }
}
