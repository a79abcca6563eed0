//! Checker for grow-only sets, in which each element is added once and never removed.
//!
//! A reading must contain every element that was acknowledged or observed before the reading began. Of any two
//! readings, one must be a subset of the other. Two readings that each lack an element of the other form a long fork:
//! no order of additions explains both, even if stale reads are allowed.
//!
//! A group of keys that are each written exactly once can be checked as such a set.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::register::Outcome;

/// The addition of one element. Additions that certainly had no effect are omitted from the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addition {
    /// The element. No other addition may use it.
    pub element: u64,
    /// The time at which the client sent the request.
    pub began: u64,
    /// The completion time, if the outcome is known.
    pub ended: Outcome,
}

/// An atomic read of the whole set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reading {
    /// The time at which the client sent the request.
    pub began: u64,
    /// The time at which the client received the response.
    pub ended: u64,
    /// The elements returned.
    pub elements: BTreeSet<u64>,
}

/// A violation of set semantics. A `u64` is an element, and a `usize` is the index of a reading in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anomaly {
    /// The reading contains an element whose addition had not begun when the reading ended.
    Phantom(u64, usize),
    /// The reading lacks an element whose addition was acknowledged before the reading began.
    Lost(u64, usize),
    /// The reading lacks an element that an earlier reading had returned.
    Vanished(u64, usize),
    /// Each of the two readings lacks an element of the other.
    Forked(usize, usize),
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Phantom(element, reading) => {
                write!(f, "reading {reading} contains {element}, which had not been added")
            }
            Self::Lost(element, reading) => {
                write!(f, "reading {reading} lacks {element}, which was acknowledged before it began")
            }
            Self::Vanished(element, reading) => {
                write!(f, "reading {reading} lacks {element}, which an earlier reading returned")
            }
            Self::Forked(one, other) => write!(f, "readings {one} and {other} each lack an element of the other"),
        }
    }
}

/// The earliest time at which an element is known to be in the set.
#[derive(Clone, Copy)]
struct Known {
    since: u64,
    /// True if a reading is the evidence, false if the addition's acknowledgement is.
    read: bool,
}

/// Returns all anomalies in the history of one set that starts empty.
#[must_use]
pub fn violations(additions: &[Addition], readings: &[Reading]) -> Vec<Anomaly> {
    let began: BTreeMap<u64, u64> = additions.iter().map(|addition| (addition.element, addition.began)).collect();
    let mut known: BTreeMap<u64, Known> = BTreeMap::new();
    let mut learn = |element: u64, since: u64, read: bool| {
        let first = known.entry(element).or_insert(Known { since, read });
        if since < first.since {
            *first = Known { since, read };
        }
    };
    for addition in additions {
        if let Outcome::Completed(at) = addition.ended {
            learn(addition.element, at, false);
        }
    }
    for reading in readings {
        reading.elements.iter().for_each(|element| learn(*element, reading.ended, true));
    }
    let mut anomalies = Vec::new();
    for (at, reading) in readings.iter().enumerate() {
        let comes_later = |element: &&u64| began.get(*element).is_none_or(|began| *began > reading.ended);
        let phantoms = reading.elements.iter().filter(comes_later);
        anomalies.extend(phantoms.map(|element| Anomaly::Phantom(*element, at)));
        let missing = known.iter().filter(|(element, known)| {
            known.since < reading.began && !reading.elements.contains(element) && began.contains_key(element)
        });
        anomalies.extend(missing.map(|(element, known)| {
            if known.read { Anomaly::Vanished(*element, at) } else { Anomaly::Lost(*element, at) }
        }));
    }
    // The readings form a chain under inclusion exactly if, sorted by size, each contains its predecessor.
    let mut by_size: Vec<usize> = (0..readings.len()).collect();
    by_size.sort_by_key(|at| readings[*at].elements.len());
    let forked = by_size.windows(2).filter(|pair| !readings[pair[0]].elements.is_subset(&readings[pair[1]].elements));
    anomalies.extend(forked.map(|pair| Anomaly::Forked(pair[0], pair[1])));
    anomalies.sort_unstable();
    anomalies
}
