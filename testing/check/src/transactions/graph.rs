//! The dependency graph of a history (Adya's direct serialization graph), optionally with real-time edges.

use std::collections::{BTreeMap, BTreeSet};

use super::model::{Ended, Transaction, TxnOp};
use super::versions::{Versions, appends, name};

/// The reason why transaction A must precede transaction B.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Dependency {
    /// ww: B overwrote a version that A wrote.
    WriteWrite,
    /// wr: B read a version that A wrote.
    WriteRead,
    /// rw (anti-dependency): B overwrote a version that A read.
    ReadWrite,
    /// rw, where A's read was a predicate read.
    PredicateReadWrite,
    /// A committed before B began.
    RealTime,
}

/// The dependencies between the transactions that count as committed.
pub(super) struct Graph {
    /// Adjacency list: for each transaction, its successors and the types of the edges to them.
    pub(super) successors: Vec<BTreeMap<usize, BTreeSet<Dependency>>>,
}

impl Graph {
    /// Builds the graph. Adds real-time edges if `real_time` is set.
    pub(super) fn of(history: &[Transaction], versions: &Versions, real_time: bool) -> Self {
        let mut graph = Self { successors: vec![BTreeMap::new(); history.len()] };
        for (key, list) in &versions.order {
            for pair in list.windows(2) {
                if let (Some(earlier), Some(later)) = (versions.writer.get(&pair[0]), versions.writer.get(&pair[1])) {
                    graph.add(versions, *earlier, *later, Dependency::WriteWrite);
                }
            }
            if let Some(last) = list.last().and_then(|element| versions.writer.get(element)) {
                for unseen in versions.unseen.get(key).into_iter().flatten() {
                    graph.add(versions, *last, versions.writer[unseen], Dependency::WriteWrite);
                }
            }
        }
        for (reader, transaction) in history.iter().enumerate() {
            for op in &transaction.ops {
                if let TxnOp::Read { key, list, by_predicate } = op {
                    let anti_dependency =
                        if *by_predicate { Dependency::PredicateReadWrite } else { Dependency::ReadWrite };
                    graph.read(history, versions, reader, *key, list, anti_dependency);
                }
            }
        }
        if real_time {
            graph.real_time(history, versions);
        }
        graph
    }

    /// Adds an edge, unless it is a self-loop or one of the transactions does not count as committed.
    fn add(&mut self, versions: &Versions, earlier: usize, later: usize, edge: Dependency) {
        if earlier != later && versions.committed[earlier] && versions.committed[later] {
            self.successors[earlier].entry(later).or_default().insert(edge);
        }
    }

    /// Adds the edges of one read: wr from the writer of the version that it saw, and `anti_dependency` to the writer
    /// of the next version.
    fn read(
        &mut self,
        history: &[Transaction],
        versions: &Versions,
        reader: usize,
        key: u64,
        list: &[u64],
        anti_dependency: Dependency,
    ) {
        // The reader's own appends create no dependencies.
        let own = list.iter().rev().take_while(|element| versions.writer.get(element) == Some(&reader)).count();
        let foreign = &list[..list.len() - own];
        if let Some(writer) = foreign.last().and_then(|element| versions.writer.get(element)) {
            self.add(versions, *writer, reader, Dependency::WriteRead);
        }
        let order = versions.order.get(&key).map_or(&[][..], Vec::as_slice);
        let next = order[foreign.len().min(order.len())..]
            .iter()
            .find(|element| versions.writer.get(element) != Some(&reader));
        match next.and_then(|element| versions.writer.get(element)) {
            Some(writer) => self.add(versions, reader, *writer, anti_dependency),
            None => {
                for unseen in versions.unseen.get(&key).into_iter().flatten() {
                    let writer = versions.writer[unseen];
                    assert!(
                        appends(&history[writer]).any(|append| append == (key, *unseen)),
                        "transaction {writer} did not append {unseen} to key {key}"
                    );
                    self.add(versions, reader, writer, anti_dependency);
                }
            }
        }
    }

    /// Adds an edge from each committed transaction to those that began later, omitting edges implied by transitivity.
    fn real_time(&mut self, history: &[Transaction], versions: &Versions) {
        let mut moments = Vec::new();
        for (index, transaction) in history.iter().enumerate().filter(|(index, _)| versions.committed[*index]) {
            // A start and an end at the same time are concurrent, so starts (`false`) sort first.
            moments.push((transaction.began, false, index));
            if let Ended::Committed(at) = transaction.ended {
                moments.push((at, true, index));
            }
        }
        moments.sort_unstable();
        // The ended transactions that do not precede another ended transaction in real time.
        let mut frontier: BTreeSet<usize> = BTreeSet::new();
        let mut at_begin: BTreeMap<usize, BTreeSet<usize>> = BTreeMap::new();
        for (_, ends, index) in moments {
            if ends {
                for implied in at_begin.remove(&index).unwrap_or_default() {
                    frontier.remove(&implied);
                }
                frontier.insert(index);
            } else {
                for earlier in &frontier {
                    self.add(versions, *earlier, index, Dependency::RealTime);
                }
                at_begin.insert(index, frontier.clone());
            }
        }
    }

    /// Formats a cycle for a report.
    pub(super) fn describe(&self, cycle: &[(usize, Dependency)]) -> String {
        let steps = cycle.iter().enumerate().map(|(at, (from, edge))| {
            let to = cycle[(at + 1) % cycle.len()].0;
            let verb = match edge {
                Dependency::WriteWrite => "was overwritten by",
                Dependency::WriteRead => "was read by",
                Dependency::ReadWrite => "did not see the write of",
                Dependency::PredicateReadWrite => "scanned without seeing the write of",
                Dependency::RealTime => "committed before the start of",
            };
            format!("{} {verb} {}", name(*from), name(to))
        });
        steps.collect::<Vec<_>>().join(", ")
    }
}
