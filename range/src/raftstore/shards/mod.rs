//! Divides the replicas of a store among several *shards*, so that it can use several cores
//! (docs/design/architecture.md, "Shards").
//!
//! A shard is a [`RaftStore`](super::RaftStore) with its own thread. It owns its replicas, so the path of a request
//! takes no lock. All shards write to the same engine and the same log writer. A *step* is one call of
//! `RaftStore::step`, and a *handover* moves a replica to another shard between two steps.
//!
//! ```text
//!  event ─► Registry::route ─► shard 0 ── handover ──► shard 1      ...
//!                                 └───────► Registry ◄────┘
//!                                 owners, spans, replicas in transit
//! ```
//!
//! A shard tells the others about a change only at the start of its *next* step. The I/O layer has then written the
//! change to the engine and submitted it to the log writer, so whatever another shard does in response is ordered after
//! it in both. Only two things take effect at once: claiming a range id, and reserving the span of a snapshot.
//!
//! | module | responsibility |
//! |---|---|
//! | `registry` | which shard owns each range id and span, and the routing of events |
//! | `handover` | moving a replica to another shard |
//! | `balance` | choosing the replicas to move |
//! | `heartbeats` | coalescing the heartbeats of all shards |
//! | `set` | all shards of a store, for an I/O layer that has only one thread |
//!
//! The components that hold state for the whole store share it themselves: `peers`, `feeds`, `reporter`, `health`,
//! `disk_quota` and `snapshots`.

mod balance;
mod handover;
mod heartbeats;
mod registry;
mod set;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{KeySpan, RangeId, ReplicaId};

use self::balance::Balancer;
pub(super) use self::handover::NewChild;
use self::heartbeats::HeartbeatCoalescer;
pub(super) use self::registry::ChildClaim;
pub use self::registry::Registry;
pub use self::set::ShardSet;
use crate::event::{Effect, ShardId};
use crate::iteration::IterationOutput;

/// The state with which one shard coordinates with the others.
pub(super) struct Shard {
    id: ShardId,
    registry: Arc<Registry>,
    /// The replicas to hand over at the start of the next step, with their new owners.
    moves: BTreeMap<RangeId, ShardId>,
    /// Whether a merge on another shard waits for a replica that could not be handed over yet.
    retries_moves: bool,
    /// The children of the last step's splits whose range ids belong to other shards.
    foreign_children: Vec<NewChild>,
    /// The ranges that have reserved the span of an incoming snapshot.
    reserved: Vec<RangeId>,
    /// The changed ranges that could not be published, because a split child is on its way here.
    unpublished: Vec<RangeId>,
    balancer: Balancer,
    heartbeats: HeartbeatCoalescer,
}

impl Shard {
    /// Creates the state of every shard of `registry`, in order of id.
    pub(super) fn create_all(registry: &Arc<Registry>, heartbeat_interval: Duration, mono: Duration) -> Vec<Self> {
        let (balancer, heartbeats) =
            (Balancer::new(registry.count(), mono), HeartbeatCoalescer::new(heartbeat_interval));
        let create = |id| Self {
            id,
            registry: Arc::clone(registry),
            moves: BTreeMap::new(),
            retries_moves: false,
            foreign_children: Vec::new(),
            reserved: Vec::new(),
            unpublished: Vec::new(),
            balancer: balancer.clone(),
            heartbeats: heartbeats.clone(),
        };
        registry.shards().map(create).collect()
    }

    pub(super) const fn id(&self) -> ShardId {
        self.id
    }

    pub(super) const fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// Returns the number of shards of the store.
    pub(super) fn count(&self) -> usize {
        self.registry.count()
    }

    pub(super) fn has_siblings(&self) -> bool {
        self.count() > 1
    }

    /// Returns whether this shard must handle the range's events. Otherwise it must forward them.
    pub(super) fn owns(&self, range: RangeId) -> bool {
        self.registry.is_settled_on(self.id, range)
    }

    /// Claims the right to create, replace or destroy a replica of the range that has no data. The caller has proof
    /// that the store's replicas with ids below `lowest` were removed.
    pub(super) fn claim(&self, range: RangeId, lowest: ReplicaId) -> bool {
        self.registry.claim(self.id, range, lowest)
    }

    /// Reserves the span of a snapshot until it is installed or discarded.
    ///
    /// # Errors
    /// Returns the range on another shard that overlaps the span.
    pub(super) fn reserve(&mut self, range: RangeId, span: &KeySpan) -> Result<(), RangeId> {
        // The child of a split in this step is neither in the shard's table nor in the registry yet.
        let mut children = self.foreign_children.iter().map(|child| &child.state.descriptor);
        if let Some(child) = children.find(|child| child.span.overlaps(span)) {
            return Err(child.range);
        }
        self.registry.reserve(self.id, range, span)?;
        self.reserved.push(range);
        Ok(())
    }

    /// Returns whether a replica on any shard is about to absorb the range in a merge.
    fn is_named_in_merge(&self, range: RangeId) -> bool {
        self.registry.absorbing_range(range).is_some()
    }

    /// Hands a replica over at the start of the next step, unless it cannot move then.
    pub(super) fn request_move(&mut self, range: RangeId, to: ShardId) {
        if to != self.id && to.index() < self.count() {
            self.moves.insert(range, to);
        }
    }

    /// Passes a split child to the shard that has an uninitialized replica of it, once the split is in the engine.
    pub(super) fn send_child(&mut self, child: NewChild) {
        self.foreign_children.push(child);
    }

    pub(super) fn count_applied(&mut self, range: RangeId, entries: usize) {
        if self.has_siblings() {
            self.balancer.add_load(range, entries as u64);
        }
    }

    /// Wakes all other shards.
    pub(super) fn notify_siblings(&self, out: &mut IterationOutput) {
        out.effects.extend(self.registry.shards().filter(|shard| *shard != self.id).map(Effect::Notify));
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        let balancer = self.has_siblings().then(|| self.balancer.next_wake())?;
        Some(self.heartbeats.next_wake().map_or(balancer, |at| at.min(balancer)))
    }
}
