//! Invariants that are checked while the simulation runs (docs/design/leases.md, "Invariants"):
//!
//! - Replicas of a range that have applied the same log index have the same running checksum.
//! - The spans of the replicas on one store do not overlap.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::{LogIndex, RangeId, StoreId};

use crate::node::Node;

/// Number of recent checksums kept per range.
const CHECKSUMS_MAX: usize = 4096;

/// The state that the invariant checks accumulate across all stores.
#[derive(Debug, Default)]
pub(crate) struct Invariants {
    /// The first checksum that any replica reported, by range and applied index.
    checksums: BTreeMap<RangeId, BTreeMap<LogIndex, u64>>,
    /// Each replica's applied index at its previous check.
    last_applied: BTreeMap<(StoreId, RangeId), LogIndex>,
    /// Replicas that were asleep (quiesced) at their previous check.
    asleep: BTreeSet<(StoreId, RangeId)>,
    /// Number of observed transitions, as (fell asleep, woke up).
    pub(crate) sleep_transitions: (u64, u64),
    calls: u64,
}

impl Invariants {
    pub(crate) fn check(&mut self, store: StoreId, node: &Node) -> Result<(), String> {
        self.calls += 1;
        // A check costs more than a raftstore iteration, so only every fourth call performs one.
        if !self.calls.is_multiple_of(4) {
            return Ok(());
        }
        let status = node.raftstore.status();
        for range in &status {
            let id = range.descriptor.range;
            match (range.asleep, self.asleep.contains(&(store, id))) {
                (true, false) => {
                    self.asleep.insert((store, id));
                    self.sleep_transitions.0 += 1;
                }
                (false, true) => {
                    self.asleep.remove(&(store, id));
                    self.sleep_transitions.1 += 1;
                }
                _ => {}
            }
            if self.last_applied.insert((store, id), range.applied) == Some(range.applied) {
                continue;
            }
            let checksums = self.checksums.entry(id).or_default();
            let known = *checksums.entry(range.applied).or_insert(range.checksum);
            if known != range.checksum {
                let (at, checksum) = (range.applied, range.checksum);
                return Err(format!("{id} diverged on {store}: checksum {checksum:x} at {at}, expected {known:x}"));
            }
            if checksums.len() > CHECKSUMS_MAX {
                checksums.pop_first();
            }
        }
        let mut spans: Vec<_> = status.iter().map(|range| (&range.descriptor.span, range.descriptor.range)).collect();
        spans.sort();
        match spans.windows(2).find(|pair| pair[0].0.overlaps(pair[1].0)) {
            Some(pair) => Err(format!("the spans of {} and {} overlap on {store}", pair[0].1, pair[1].1)),
            None => Ok(()),
        }
    }
}
