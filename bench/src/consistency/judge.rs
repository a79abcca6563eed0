//! What clients noted, in the words of the judges.
//!
//! At every level an object by itself keeps to real time: who reads it sees what was acknowledged before. So lists, sets and
//! counters are judged one by one, and registers as linearizable. What several objects show together depends on the level:
//! for that all is told as lists, which the judge of dependencies knows. A register becomes the list of its versions in
//! the order of their timestamps, and each element of a set a list that holds it, or nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;

use flotilla_check::transactions::{Ended, Transaction, violation_of_levels};
use flotilla_check::{Operation, Outcome, Seen, Verdict, counter, linearizable, set, transactions};
use flotilla_client::Timestamp;
use serde::Serialize;

use super::history::{Act, Entry, Fate};
use super::objects::{COUNTERS, LISTS, REGISTERS, SETS};

/// States that the search for one register may visit.
const STATES_MAX: usize = 500_000;
/// Registers have names of their own among the lists. Elements, which name lists too, are larger than both.
const REGISTER: u64 = 128;

/// Something that no cluster may show.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Anomaly {
    what: String,
    /// The transactions that show it, by their places in the round.
    transactions: Vec<usize>,
}

impl Anomaly {
    /// For people, with what the clients noted.
    pub(super) fn tell(&self, entries: &[Entry]) -> String {
        let shown = self.transactions.iter().map(|place| format!("\n  T{place}: {}", entries[*place]));
        format!("ANOMALY: {}{}", self.what, shown.collect::<String>())
    }
}

/// What the judges said of a round.
#[derive(Default)]
pub(super) struct Judged {
    pub(super) anomalies: Vec<Anomaly>,
    /// Registers whose histories were too hard.
    pub(super) undecided: u64,
}

impl Judged {
    fn wrong(&mut self, what: impl Display, transactions: Vec<usize>) {
        self.anomalies.push(Anomaly { what: what.to_string(), transactions });
    }
}

/// Judges the transactions of a round.
pub(super) fn judge(entries: &[Entry]) -> Judged {
    let mut judged = Judged::default();
    let versions = Versions::of(entries);
    let history: Vec<_> = entries.iter().map(|entry| (entry.isolation.level(), versions.transaction(entry))).collect();
    match violation_of_levels(&history) {
        Ok(None) => {}
        Ok(Some(finding)) => judged.wrong(&finding, finding.transactions.clone()),
        Err(malformed) => judged.wrong(malformed, Vec::new()),
    }
    for list in 0..LISTS {
        let appended = |act: &Act| match act {
            Act::Append { list: n, element } if *n == list => Some(*element),
            _ => None,
        };
        judge_growth(&mut judged, &format!("list {list}"), entries, appended, |act| match act {
            Act::ReadList { list: n, elements } if *n == list => Some(elements),
            _ => None,
        });
    }
    for set in 0..SETS {
        let added = |act: &Act| match act {
            Act::Add { set: n, element } if *n == set => Some(*element),
            _ => None,
        };
        judge_growth(&mut judged, &format!("set {set}"), entries, added, |act| match act {
            Act::ReadSet { set: n, elements } if *n == set => Some(elements),
            _ => None,
        });
    }
    for register in 0..REGISTERS {
        judge_register(&mut judged, register, entries);
    }
    for counter in 0..COUNTERS {
        judge_counter(&mut judged, counter, entries);
    }
    judged
}

/// What counts: the acts of those that committed, and the writes of those that may have.
fn acts(entries: &[Entry]) -> impl Iterator<Item = (usize, &Entry, &Act)> {
    let counting = entries.iter().enumerate().filter(|(_, entry)| entry.fate != Fate::Aborted);
    counting.flat_map(|(place, entry)| {
        let acts = entry.acts.iter().filter(|act| entry.fate == Fate::Committed || act.writes());
        acts.map(move |act| (place, entry, act))
    })
}

const fn ended(entry: &Entry) -> Outcome {
    if matches!(entry.fate, Fate::Committed) { Outcome::Completed(entry.ended) } else { Outcome::Unknown }
}

/// A list or a set, which only grow.
fn judge_growth(
    judged: &mut Judged,
    name: &str,
    entries: &[Entry],
    added: impl Fn(&Act) -> Option<u64>,
    read: impl Fn(&Act) -> Option<&Vec<u64>>,
) {
    let (mut additions, mut readings, mut readers) = (Vec::new(), Vec::new(), Vec::new());
    for (place, entry, act) in acts(entries) {
        if let Some(element) = added(act) {
            additions.push(set::Addition { element, began: entry.began, ended: ended(entry) });
        }
        if let Some(elements) = read(act) {
            // What it put there itself nobody else may see yet.
            let own: BTreeSet<u64> = entry.acts.iter().filter_map(&added).collect();
            let elements = elements.iter().copied().filter(|element| !own.contains(element)).collect();
            readings.push(set::Reading { began: entry.began, ended: entry.ended, elements });
            readers.push(place);
        }
    }
    for wrong in set::violations(&additions, &readings) {
        let shown = match wrong {
            set::Anomaly::Phantom(_, reading) | set::Anomaly::Lost(_, reading) | set::Anomaly::Vanished(_, reading) => {
                vec![readers[reading]]
            }
            set::Anomaly::Forked(one, other) => vec![readers[one], readers[other]],
        };
        judged.wrong(format!("{name}: {wrong}"), shown);
    }
}

fn judge_register(judged: &mut Judged, register: u8, entries: &[Entry]) {
    let operations = acts(entries).filter_map(|(_, entry, act)| {
        let seen = match act {
            Act::Write { register: n, element } if *n == register => Seen::Wrote(Some(*element)),
            Act::ReadRegister { register: n, element, .. } if *n == register => Seen::Read(*element),
            _ => return None,
        };
        Some(Operation { client: entry.client.into(), began: entry.began, ended: ended(entry), seen })
    });
    match linearizable(&operations.collect::<Vec<_>>(), STATES_MAX) {
        Verdict::Linearizable => {}
        Verdict::Violated(violation) => judged.wrong(format!("register {register}: {violation}"), Vec::new()),
        Verdict::Undecided => judged.undecided += 1,
    }
}

fn judge_counter(judged: &mut Judged, counter: u8, entries: &[Entry]) {
    let (mut operations, mut places) = (Vec::new(), Vec::new());
    for (place, entry, act) in acts(entries) {
        let seen = match act {
            // Whoever was aborted gave its value back.
            Act::Increment { counter: n, to } if *n == counter => {
                counter::Seen::Added { by: 1, to: to.filter(|_| entry.fate == Fate::Committed) }
            }
            Act::ReadCounter { counter: n, value } if *n == counter => counter::Seen::Read(*value),
            _ => continue,
        };
        operations.push(counter::Operation { began: entry.began, ended: ended(entry), seen });
        places.push(place);
    }
    for wrong in counter::violations(&operations) {
        let shown = match wrong {
            counter::Anomaly::TooLow(operation, _) | counter::Anomaly::TooHigh(operation, _) => vec![places[operation]],
            counter::Anomaly::Decreased(one, other) | counter::Anomaly::DuplicateValue(one, other) => {
                vec![places[one], places[other]]
            }
        };
        judged.wrong(format!("counter {counter}: {wrong}"), shown);
    }
}

/// What registers held one after the other, and which elements sets may hold.
struct Versions {
    registers: BTreeMap<u8, Vec<u64>>,
    sets: BTreeMap<u8, BTreeSet<u64>>,
    /// Who may have written an element although nobody knows when.
    unknown: BTreeSet<u64>,
}

impl Versions {
    fn of(entries: &[Entry]) -> Self {
        let mut written: BTreeMap<u8, HashMap<u64, (Timestamp, usize)>> = BTreeMap::new();
        let (mut sets, mut unknown) = (BTreeMap::<u8, BTreeSet<u64>>::new(), BTreeSet::new());
        for entry in entries {
            for (place, act) in entry.acts.iter().enumerate() {
                match act {
                    Act::Write { register, element } => {
                        if let Some(at) = entry.at {
                            written.entry(*register).or_default().insert(*element, (at, place));
                        }
                        if entry.fate == Fate::Unknown {
                            unknown.insert(*element);
                        }
                    }
                    // The only word on a write whose own client was never told.
                    Act::ReadRegister { register, element: Some(element), written: Some(at) } => {
                        written.entry(*register).or_default().entry(*element).or_insert((*at, 0));
                    }
                    Act::Add { set, element } => {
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

    fn transaction(&self, entry: &Entry) -> Transaction {
        let ended = match entry.fate {
            Fate::Committed => Ended::Committed(entry.ended),
            Fate::Aborted => Ended::Aborted,
            Fate::Unknown => Ended::Unknown,
        };
        let acts = entry.acts.iter().filter(|act| entry.fate == Fate::Committed || act.writes());
        let acts = acts.flat_map(|act| self.acts(act)).collect();
        Transaction { client: entry.client.into(), began: entry.began, ended, ops: acts }
    }

    fn acts(&self, act: &Act) -> Vec<transactions::TxnOp> {
        let append = |key, element| vec![transactions::TxnOp::Append { key, element }];
        let read = |key, list| vec![transactions::TxnOp::Read { key, list, by_predicate: false }];
        match act {
            Act::Append { list, element } => append((*list).into(), *element),
            Act::ReadList { list, elements } => read((*list).into(), elements.clone()),
            // One of unknown outcome that nobody saw may have been overwritten long ago.
            Act::Write { register, element } => self
                .up_to(*register, Some(*element))
                .map_or(Vec::new(), |_| append(REGISTER + u64::from(*register), *element)),
            Act::ReadRegister { register, element, .. } => {
                self.up_to(*register, *element).map_or(Vec::new(), |list| read(REGISTER + u64::from(*register), list))
            }
            Act::Add { element, .. } => append(*element, *element),
            Act::ReadSet { set, elements } => {
                let known = self.sets.get(set).into_iter().flatten().copied();
                let all: BTreeSet<u64> = known.chain(elements.iter().copied()).collect();
                let list = |element| if elements.contains(&element) { vec![element] } else { Vec::new() };
                all.into_iter()
                    .map(|element| transactions::TxnOp::Read { key: element, list: list(element), by_predicate: true })
                    .collect()
            }
            Act::Increment { .. } | Act::ReadCounter { .. } => Vec::new(),
        }
    }

    /// The versions of a register up to one; `None` if nobody can tell its place.
    fn up_to(&self, register: u8, element: Option<u64>) -> Option<Vec<u64>> {
        let Some(element) = element else { return Some(Vec::new()) };
        let versions = self.registers.get(&register).map_or(&[][..], Vec::as_slice);
        match versions.iter().position(|version| *version == element) {
            Some(place) => Some(versions[..=place].to_vec()),
            None if self.unknown.contains(&element) => None,
            None => Some(vec![element]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::IsolationArg;

    /// One after the other, committed.
    fn in_turn(transactions: &[(IsolationArg, &[Act])]) -> Vec<Entry> {
        let entry = |(began, (isolation, acts)): (u64, &(IsolationArg, &[Act]))| Entry {
            client: 1,
            isolation: *isolation,
            began,
            ended: began + 5,
            fate: Fate::Committed,
            at: Some(Timestamp::from_wall(began + 1)),
            settled: false,
            why: None,
            acts: acts.to_vec(),
        };
        (10..).step_by(10).zip(transactions).map(entry).collect()
    }

    fn anomalies(entries: &[Entry]) -> Vec<String> {
        judge(entries).anomalies.into_iter().map(|anomaly| anomaly.what).collect()
    }

    const fn read(register: u8, element: Option<u64>) -> Act {
        Act::ReadRegister { register, element, written: None }
    }

    use IsolationArg::{ReadCommitted, Serializable, Snapshot};

    #[test]
    fn what_happened_in_turn_is_sound() {
        let entries = in_turn(&[
            (Snapshot, &[Act::Write { register: 0, element: 256 }, Act::Append { list: 0, element: 257 }]),
            (ReadCommitted, &[read(0, Some(256)), Act::Add { set: 1, element: 512 }]),
            (Serializable, &[Act::ReadSet { set: 1, elements: vec![512] }, Act::Increment { counter: 0, to: Some(1) }]),
            (
                Serializable,
                &[Act::ReadList { list: 0, elements: vec![257] }, Act::ReadCounter { counter: 0, value: 1 }],
            ),
        ]);
        assert_eq!(anomalies(&entries), [""; 0]);
    }

    #[test]
    fn each_kind_of_object_keeps_to_real_time_at_every_level() {
        let stale: [(Act, Act); 4] = [
            (Act::Write { register: 3, element: 256 }, read(3, None)),
            (Act::Append { list: 3, element: 256 }, Act::ReadList { list: 3, elements: vec![] }),
            (Act::Add { set: 1, element: 256 }, Act::ReadSet { set: 1, elements: vec![] }),
            (Act::Increment { counter: 1, to: Some(1) }, Act::ReadCounter { counter: 1, value: 0 }),
        ];
        for (write, read) in stale {
            let entries = in_turn(&[(ReadCommitted, &[write]), (ReadCommitted, std::slice::from_ref(&read))]);
            assert!(!anomalies(&entries).is_empty(), "{read:?}");
        }
    }

    #[test]
    fn registers_have_an_order_that_shows_long_forks() {
        let mut entries = in_turn(&[
            (Serializable, &[Act::Write { register: 0, element: 256 }]),
            (Serializable, &[Act::Write { register: 1, element: 512 }]),
            (Snapshot, &[read(0, Some(256)), read(1, None)]),
            (Snapshot, &[read(0, None), read(1, Some(512))]),
        ]);
        // All at one time, so that each register by itself is in order.
        entries.iter_mut().for_each(|entry| (entry.began, entry.ended) = (0, 100));
        let found = anomalies(&entries);
        assert!(found.len() == 1 && found[0].starts_with("LongFork"), "{found:?}");
        entries[2].isolation = ReadCommitted;
        assert_eq!(anomalies(&entries), [""; 0]);
    }

    #[test]
    fn an_unknown_write_counts_where_it_was_seen() {
        let mut entries = in_turn(&[
            (Serializable, &[Act::Write { register: 0, element: 256 }]),
            (Serializable, &[read(0, Some(256))]),
        ]);
        (entries[0].fate, entries[0].at) = (Fate::Unknown, None);
        assert_eq!(anomalies(&entries), [""; 0]);
        entries[0].fate = Fate::Aborted;
        assert!(!anomalies(&entries).is_empty(), "nobody may see it");
    }

    #[test]
    fn an_unknown_write_may_have_been_overwritten_before_anybody_saw_it() {
        let mut entries = in_turn(&[
            (Serializable, &[Act::Write { register: 0, element: 256 }, Act::Add { set: 0, element: 257 }]),
            (Serializable, &[Act::Write { register: 0, element: 512 }]),
            (Serializable, &[read(0, Some(512)), Act::ReadSet { set: 0, elements: vec![257] }]),
        ]);
        (entries[0].fate, entries[0].at) = (Fate::Unknown, None);
        assert_eq!(anomalies(&entries), [""; 0]);
    }
}
