//! The input of each shard of a store, and the faults that concern shards.

use flotilla_range::event::{Event, ShardId};
use flotilla_types::{RangeId, StoreId};

use super::{Node, TIMES, World};

/// What the I/O layer keeps for one shard.
#[derive(Default)]
pub struct ShardInput {
    pub(super) events: Vec<Event>,
    /// The number of engine changes since the store started.
    pub written: u64,
    /// Whether the shard's thread is blocked, so that it does not step.
    pub is_blocked: bool,
    /// Whether the shard is never told that its appends are durable.
    pub misses_syncs: bool,
    /// Whether the shard stops after its next step, even if it has more work.
    pub(super) steps_once: bool,
    /// The number of entries that the shard has applied.
    pub applied: u64,
}

impl Node {
    /// Moves the queued events to the shards that must handle them.
    pub(super) fn route_events(&mut self) {
        for event in self.events.drain(..) {
            self.raftstore.registry().route(event, |shard, event| self.shards[shard.index()].events.push(event));
        }
    }

    /// Queues an event for one shard, behind all earlier ones.
    pub fn push_to(&mut self, shard: ShardId, event: Event) {
        self.route_events();
        self.shards[shard.index()].events.push(event);
    }
}

impl World {
    /// Creates `stores` stores with `shards` shards each. Stores 1 to 3 hold all ranges, including `extra` more.
    pub fn with_shards(shards: u8, stores: u64, extra: u64) -> Self {
        let mut world = Self::build(&[1, 2, 3], stores, extra, Default::default(), TIMES);
        world.shards = shards;
        (1..=stores).for_each(|store| world.boot(StoreId(store), 1));
        world
    }

    /// Steps every shard of a store that is not blocked. The second round delivers what the first one has forwarded.
    pub(super) fn step_raftstore(&mut self, store: StoreId) {
        let shards: Vec<_> = self.nodes[&store].raftstore.registry().shards().collect();
        for shard in shards.repeat(shards.len().min(2)) {
            if !self.nodes[&store].down && !self.shard(store, shard).is_blocked {
                self.step_shard(store, shard);
            }
        }
    }

    pub fn shard(&mut self, store: StoreId, shard: ShardId) -> &mut ShardInput {
        &mut self.nodes.get_mut(&store).unwrap().shards[shard.index()]
    }

    /// Returns the shard of `store` to which the range's events are routed.
    pub fn shard_of(&self, store: StoreId, range: RangeId) -> ShardId {
        self.nodes[&store].raftstore.registry().owner(range)
    }

    /// Asks a store to move its replica of a range to another shard.
    pub fn request_handover(&mut self, store: StoreId, range: RangeId, to: ShardId) {
        self.nodes.get_mut(&store).unwrap().push(Event::HandOver { range, to });
    }

    /// Moves a replica to another shard, and waits until it has left the previous one.
    pub fn hand_over(&mut self, store: StoreId, range: RangeId, to: ShardId) {
        self.request_handover(store, range, to);
        self.run_until("the handover", |world| world.shard_of(store, range) == to);
    }

    /// Steps a shard exactly once, with its queued events.
    pub fn step_once(&mut self, store: StoreId, shard: ShardId) {
        self.shard(store, shard).steps_once = true;
        self.step_shard(store, shard);
    }

    /// Asks every store to move one replica to its next shard. Successive ticks choose different replicas.
    pub(super) fn rotate_replicas(&mut self) {
        for node in self.nodes.values_mut().filter(|node| !node.down) {
            let status = node.raftstore.status();
            let Some(chosen) = status.get(self.iterations as usize / 7 % status.len().max(1)) else { continue };
            let range = chosen.descriptor.range;
            let to = ShardId((node.raftstore.registry().owner(range).0 + 1) % self.shards);
            node.push(Event::HandOver { range, to });
        }
    }
}
