//! The input of the raftstore as a whole. Each shard has its own mailbox, and this one routes to them.

use std::sync::Arc;

use flotilla_range::event::{Event, ShardId};
use flotilla_range::message::PeerMessage;
use flotilla_range::raftstore::Registry;
use flotilla_types::{GcTtls, Protections, RangeDescriptor, RangeError, RangeId, RangeSettings, StoreId};

use super::shard_mailbox::{QueuedRequest, ShardMailbox};

/// Passes each input to the shard that owns its range, or to all shards. See [`ShardMailbox`] for the methods.
pub(crate) struct Mailbox {
    registry: Arc<Registry>,
    shards: Box<[ShardMailbox]>,
}

impl Mailbox {
    /// Creates a mailbox for each shard of `registry`. Their queues hold `bytes_max` together.
    pub(crate) fn with_registry(store: StoreId, registry: Arc<Registry>, bytes_max: usize) -> Self {
        let shards = ShardMailbox::create_all(store, registry.count(), bytes_max);
        Self { registry, shards }
    }

    /// Creates the mailbox of a store with one shard.
    #[cfg(test)]
    pub(crate) fn new(store: StoreId, bytes_max: usize) -> Self {
        Self::with_registry(store, Arc::new(Registry::new(1, 1)), bytes_max)
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.registry
    }

    pub(crate) fn shard(&self, shard: ShardId) -> &ShardMailbox {
        &self.shards[shard.index()]
    }

    pub(crate) fn owner_of(&self, range: RangeId) -> &ShardMailbox {
        self.shard(self.registry.owner(range))
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = &ShardMailbox> {
        self.shards.iter()
    }

    pub(crate) fn push_event(&self, event: Event) {
        self.registry.route(event, |shard, event| self.shard(shard).push_event(event));
    }

    pub(crate) fn request(&self, queued: QueuedRequest) {
        self.owner_of(queued.request.range).request(queued);
    }

    /// Queues as many of a peer's messages as fit, and returns the number dropped.
    pub(crate) fn messages(&self, from: StoreId, messages: Vec<PeerMessage>) -> usize {
        if let [only] = &*self.shards {
            return only.messages(from, messages);
        }
        let mut parts = vec![Vec::new(); self.shards.len()];
        for message in messages {
            self.registry.route_message(message, |shard, message| parts[shard.index()].push(message));
        }
        let addressed = self.shards().zip(parts).filter(|(_, part)| !part.is_empty());
        addressed.map(|(shard, part)| shard.messages(from, part)).sum()
    }

    pub(crate) fn descriptor_found(&self, range: RangeId, current: RangeDescriptor) {
        self.owner_of(range).descriptor_found(range, current);
    }

    pub(crate) fn support(&self, withdrawn: &[(StoreId, u64)], changed: bool) {
        self.shards().for_each(|shard| shard.support(withdrawn.to_vec(), changed));
    }

    pub(crate) fn suspended(&self, suspended: bool) {
        self.shards().for_each(|shard| shard.suspended(suspended));
    }

    pub(crate) fn disk_headroom(&self, headroom: Option<u64>) {
        self.shards().for_each(|shard| shard.disk_headroom(headroom));
    }

    pub(crate) fn unreachable(&self, peer: StoreId) {
        self.shards().for_each(|shard| shard.unreachable(peer));
    }

    pub(crate) fn protections(&self, protections: &Protections, ttls: &GcTtls) {
        self.shards().for_each(|shard| shard.protections(protections.clone(), ttls.clone()));
    }

    pub(crate) fn settings(&self, settings: RangeSettings) {
        self.shards().for_each(|shard| shard.settings(settings));
    }

    pub(crate) fn notify(&self) {
        self.shards().for_each(ShardMailbox::notify);
    }

    pub(crate) fn stopped(&self) -> RangeError {
        self.shards[0].stopped()
    }

    pub(crate) fn close(&self) {
        self.shards().for_each(ShardMailbox::close);
    }
}
