//! Invariants that are checked while the simulation runs (docs/design/leases.md, "Invariants"):
//!
//! - Replicas of a range that have applied the same log index have the same running checksum.
//! - The spans of the replicas on one store do not overlap.

use std::collections::BTreeMap;

use flotilla_range::event::ShardId;
use flotilla_range::raftstore::{AppliedStatus, RaftStore};
use flotilla_types::{Generation, LogIndex, RangeId, StoreId};

use crate::node::Node;

/// Number of recent checksums kept per range.
const CHECKSUMS_MAX: usize = 4096;
/// A check visits all replicas of a shard, so it follows only one in this many of the shard's iterations.
const ITERATIONS_PER_CHECK: u64 = 4;

/// The state that the invariant checks accumulate across all stores.
#[derive(Debug, Default)]
pub(crate) struct Invariants {
    /// The first checksum that any replica reported, by range and applied index.
    checksums: BTreeMap<RangeId, BTreeMap<LogIndex, u64>>,
    shards: BTreeMap<(StoreId, ShardId), Shard>,
    /// Number of observed transitions, as (fell asleep, woke up).
    pub(crate) sleep_transitions: (u64, u64),
}

#[derive(Debug, Default)]
struct Shard {
    iterations: u64,
    /// The replicas at the previous check, ordered by range id.
    replicas: Vec<Observed>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Observed {
    range: RangeId,
    generation: Generation,
    applied: LogIndex,
    checksum: u64,
    asleep: bool,
}

impl Observed {
    const fn of(AppliedStatus { descriptor, applied, checksum, asleep }: AppliedStatus<'_>) -> Self {
        Self { range: descriptor.range, generation: descriptor.generation, applied, checksum, asleep }
    }
}

impl Invariants {
    /// Checks the replicas that have changed on a shard which has just run an iteration.
    pub(crate) fn check(&mut self, store: StoreId, shard: ShardId, node: &Node) -> Result<(), String> {
        let state = self.shards.entry((store, shard)).or_default();
        state.iterations += 1;
        if !state.iterations.is_multiple_of(ITERATIONS_PER_CHECK) {
            return Ok(());
        }
        let mut replicas = Vec::with_capacity(state.replicas.len());
        replicas.extend(node.raftstore[shard].applied_status().map(Observed::of));
        replicas.sort_unstable_by_key(|replica| replica.range);
        let previous = std::mem::replace(&mut state.replicas, replicas);
        let mut has_new_span = false;
        for replica in &state.replicas {
            let before =
                previous.binary_search_by_key(&replica.range, |before| before.range).ok().map(|at| previous[at]);
            if before == Some(*replica) {
                continue;
            }
            has_new_span |= before.is_none_or(|before| before.generation != replica.generation);
            match (before.is_some_and(|before| before.asleep), replica.asleep) {
                (false, true) => self.sleep_transitions.0 += 1,
                (true, false) => self.sleep_transitions.1 += 1,
                _ => {}
            }
            let Observed { range, applied, checksum, .. } = *replica;
            let checksums = self.checksums.entry(range).or_default();
            let known = *checksums.entry(applied).or_insert(checksum);
            if known != checksum {
                return Err(format!(
                    "{range} diverged on {store}: checksum {checksum:x} at {applied}, expected {known:x}"
                ));
            }
            if checksums.len() > CHECKSUMS_MAX {
                checksums.pop_first();
            }
        }
        if has_new_span { check_spans(store, node) } else { Ok(()) }
    }
}

fn check_spans(store: StoreId, node: &Node) -> Result<(), String> {
    let descriptors = node.raftstore.iter().flat_map(RaftStore::applied_status).map(|status| status.descriptor);
    let mut spans: Vec<_> = descriptors.map(|descriptor| (&descriptor.span, descriptor.range)).collect();
    spans.sort();
    match spans.windows(2).find(|pair| pair[0].0.overlaps(pair[1].0)) {
        Some(pair) => Err(format!("the spans of {} and {} overlap on {store}", pair[0].1, pair[1].1)),
        None => Ok(()),
    }
}
