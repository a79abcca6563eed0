//! Infers the version order of each key from the reads, and finds the anomalies that need no cycle search.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::model::{Ended, Finding, Malformed, Phenomenon, Transaction, TxnOp};

/// The inferred version order of all keys.
#[derive(Default)]
pub(super) struct Versions {
    /// The longest list read from each key.
    pub(super) order: BTreeMap<u64, Vec<u64>>,
    /// The index of the transaction that appended each element.
    pub(super) writer: HashMap<u64, usize>,
    /// For each key, the committed elements that no read returned. They follow all elements of `order`, in an unknown
    /// order.
    pub(super) unseen: BTreeMap<u64, Vec<u64>>,
    /// Whether each transaction counts as committed, by index.
    pub(super) committed: Vec<bool>,
}

impl Versions {
    /// Infers the version order. Also returns the anomalies that individual reads show.
    pub(super) fn of(history: &[Transaction]) -> Result<(Self, Vec<Finding>), Malformed> {
        let mut versions = Self::default();
        let mut appended: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (index, transaction) in history.iter().enumerate() {
            for op in &transaction.ops {
                let TxnOp::Append { key, element } = op else { continue };
                if versions.writer.insert(*element, index).is_some() {
                    return Err(Malformed::ElementUsedTwice(*element));
                }
                appended.entry(*key).or_default().push(*element);
            }
        }
        let mut findings = Vec::new();
        // A transaction that read its own writes has not necessarily committed, so only other readers count.
        let foreign = |(reader, _, list): (usize, u64, &[u64])| {
            let writer = &versions.writer;
            list.iter().filter(|element| writer.get(element) != Some(&reader)).copied().collect::<Vec<_>>()
        };
        let shown: HashSet<u64> = reads(history).flat_map(foreign).collect();
        versions.committed = (0..history.len())
            .map(|index| match history[index].ended {
                Ended::Committed(_) => true,
                Ended::Aborted => false,
                Ended::Unknown => appends(&history[index]).any(|(_, element)| shown.contains(&element)),
            })
            .collect();
        for (reader, key, list) in reads(history) {
            findings.extend(versions.check_read(history, reader, key, list));
            let own = |element: &&u64| versions.writer.get(element) == Some(&reader);
            let uncommitted = if versions.committed[reader] { 0 } else { list.iter().rev().take_while(own).count() };
            let list = &list[..list.len() - uncommitted];
            let longest = versions.order.entry(key).or_default();
            let shared = longest.len().min(list.len());
            if longest[..shared] != list[..shared] {
                findings.push(Finding {
                    phenomenon: Phenomenon::IncompatibleOrder,
                    transactions: vec![reader],
                    explanation: format!("{} read key {key} as {list:?}, others as {longest:?}", name(reader)),
                });
            } else if list.len() > longest.len() {
                list.clone_into(longest);
            }
        }
        for (index, transaction) in history.iter().enumerate() {
            findings.extend(internal(index, transaction));
        }
        for (key, elements) in appended {
            let known: HashSet<u64> = versions.order.get(&key).into_iter().flatten().copied().collect();
            let counts = |element: &u64| versions.committed[versions.writer[element]];
            let unseen = elements.into_iter().filter(|element| !known.contains(element) && counts(element));
            versions.unseen.insert(key, unseen.collect());
        }
        Ok((versions, findings))
    }

    /// Returns the anomalies that one read shows by itself.
    fn check_read(&self, history: &[Transaction], reader: usize, key: u64, list: &[u64]) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut found = |phenomenon, other: Option<usize>, explanation: String| {
            let transactions = [reader].into_iter().chain(other).collect();
            findings.push(Finding { phenomenon, transactions, explanation });
        };
        let mut seen = HashSet::new();
        for element in list {
            if !seen.insert(element) {
                found(
                    Phenomenon::DuplicateElement,
                    None,
                    format!("{} read {element} twice in key {key}", name(reader)),
                );
            }
            match self.writer.get(element) {
                Some(writer) if appends(&history[*writer]).any(|append| append == (key, *element)) => {
                    if history[*writer].ended == Ended::Aborted && *writer != reader {
                        let explanation =
                            format!("{} read {element} of {}, which aborted", name(reader), name(*writer));
                        found(Phenomenon::AbortedRead, Some(*writer), explanation);
                    }
                }
                _ => {
                    let explanation =
                        format!("{} read {element} in key {key}, but it was never appended there", name(reader));
                    found(Phenomenon::Phantom, None, explanation);
                }
            }
        }
        let mut writers: Vec<usize> = list.iter().filter_map(|element| self.writer.get(element)).copied().collect();
        writers.dedup();
        for writer in writers {
            let shown = list.iter().filter(|element| self.writer.get(element) == Some(&writer));
            let appended_by_writer = appends(&history[writer]).filter(|append| append.0 == key).map(|append| append.1);
            if !shown.copied().zip(appended_by_writer).all(|(read, appended)| read == appended) {
                let explanation =
                    format!("{} read {list:?}, which reorders the appends of {}", name(reader), name(writer));
                found(Phenomenon::IncompatibleOrder, Some(writer), explanation);
            }
        }
        // Only the last element can be an intermediate version: all earlier ones were overwritten.
        let last = list.last().and_then(|element| Some((*element, *self.writer.get(element)?)));
        if let Some((element, writer)) = last.filter(|(_, writer)| *writer != reader) {
            let last_append = appends(&history[writer]).filter(|append| append.0 == key).last();
            if last_append.is_some_and(|append| append.1 != element) {
                let explanation = format!(
                    "{} read key {key} up to {element}, an intermediate write of {}",
                    name(reader),
                    name(writer)
                );
                found(Phenomenon::IntermediateRead, Some(writer), explanation);
            }
        }
        findings
    }

    /// Finds groups of committed transactions that read the same version of a key and then wrote the key.
    pub(super) fn lost_updates(&self, history: &[Transaction]) -> Vec<Finding> {
        let mut writers_by_version: BTreeMap<(u64, usize), BTreeSet<usize>> = BTreeMap::new();
        for (index, transaction) in history.iter().enumerate().filter(|(index, _)| self.committed[*index]) {
            let mut first_read: BTreeMap<u64, usize> = BTreeMap::new();
            let mut wrote = BTreeSet::new();
            for op in &transaction.ops {
                match op {
                    TxnOp::Read { key, list, .. } if !wrote.contains(key) => {
                        first_read.entry(*key).or_insert(list.len());
                    }
                    TxnOp::Read { .. } => {}
                    TxnOp::Append { key, .. } => {
                        if let Some(length) = first_read.get(key).filter(|_| wrote.insert(*key)) {
                            writers_by_version.entry((*key, *length)).or_default().insert(index);
                        }
                    }
                }
            }
        }
        let lost = writers_by_version.into_iter().filter(|(_, writers)| writers.len() > 1);
        lost.map(|((key, length), writers)| {
            let names: Vec<_> = writers.iter().map(|index| name(*index)).collect();
            Finding {
                phenomenon: Phenomenon::LostUpdate,
                transactions: writers.into_iter().collect(),
                explanation: format!("{} read key {key} with {length} elements and wrote it", names.join(", ")),
            }
        })
        .collect()
    }
}

/// Returns the name of a transaction in reports.
pub(super) fn name(index: usize) -> String {
    format!("T{index}")
}

/// Returns a transaction's appends as `(key, element)`, in execution order.
pub(super) fn appends(transaction: &Transaction) -> impl Iterator<Item = (u64, u64)> {
    transaction.ops.iter().filter_map(|op| match op {
        TxnOp::Append { key, element } => Some((*key, *element)),
        TxnOp::Read { .. } => None,
    })
}

/// Returns `(transaction, key, list)` for the reads of all transactions that are not known to have aborted. Some levels
/// guarantee nothing about the reads of an aborted transaction.
fn reads(history: &[Transaction]) -> impl Iterator<Item = (usize, u64, &[u64])> {
    let not_aborted = history.iter().enumerate().filter(|(_, transaction)| transaction.ended != Ended::Aborted);
    not_aborted.flat_map(|(index, transaction)| {
        transaction.ops.iter().filter_map(move |op| match op {
            TxnOp::Read { key, list, .. } => Some((index, *key, list.as_slice())),
            TxnOp::Append { .. } => None,
        })
    })
}

/// Checks internal consistency: each read must end with the transaction's earlier appends to that key, and must contain
/// none of its later ones.
fn internal(index: usize, transaction: &Transaction) -> Option<Finding> {
    let all_appended: HashSet<u64> = appends(transaction).map(|(_, element)| element).collect();
    let mut own: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for op in &transaction.ops {
        match op {
            TxnOp::Append { key, element } => own.entry(*key).or_default().push(*element),
            TxnOp::Read { key, list, .. } => {
                let expected = own.get(key).map_or(&[][..], Vec::as_slice);
                let foreign = list.len().saturating_sub(expected.len());
                if !list.ends_with(expected) || list[..foreign].iter().any(|element| all_appended.contains(element)) {
                    let explanation =
                        format!("{} read key {key} as {list:?} after it appended {expected:?}", name(index));
                    return Some(Finding { phenomenon: Phenomenon::Internal, transactions: vec![index], explanation });
                }
            }
        }
    }
    None
}
