//! Support for testing read leases: faults that affect one kind of message, reads that are sent directly to
//! holders, and the calls of their [checker](crate::checks::holder_reads).

use std::time::Duration;

use flotilla_range::event::CallerId;
use flotilla_range::message::{PeerMessage, ReadLeaseMessage};
use flotilla_range::raftstore::{RaftStore, RangeStatus};
use flotilla_types::{
    BulkOp, Change, Command, Key, Keyspace, Origin, RangeError, RangeId, RangeReply, RangeRequest, Read, ReadAt,
    StoreId, Timestamp, keys,
};
use rand::RngExt;

use super::{SimEvent, World};
use crate::checks::holder_reads::ArrivedRead;
use crate::runtime::network::{CallId, Disturbance, Packet};

/// The counter of the replies that were compared with the true history.
pub(crate) const READS_CHECKED: &str = "reads of holders and followers checked";
/// A replayed grant arrives this many more times, each within `REPLAY_DELAY_MAX`.
const REPLAYS: usize = 3;
const REPLAY_DELAY_MAX: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// A read whose reply will be checked.
pub(super) struct TrackedRead {
    range: RangeId,
    /// Whether a workload waits for the reply, which is not so for probes and duplicates.
    has_client: bool,
    read: ArrivedRead,
}

impl World {
    /// Applies the disturbances of `to` to a packet. Returns its additional delay, or `None` if it is lost.
    pub(super) fn disturb(&mut self, from: StoreId, to: StoreId, sent: Timestamp, packet: &Packet) -> Option<Duration> {
        let Packet::Range(message) = packet else { return Some(Duration::ZERO) };
        let is_grant = matches!(message, PeerMessage::ReadLease(it) if matches!(**it, ReadLeaseMessage::Grant(_)));
        let is_log = matches!(message, PeerMessage::Raft(_) | PeerMessage::RaftHeartbeats(_));
        let (mut extra, mut replays) = (Duration::ZERO, 0);
        for (_, disturbance) in self.network.disturbances.iter().filter(|(store, _)| *store == to) {
            match disturbance {
                Disturbance::LoseGrants if is_grant => return None,
                Disturbance::ReplayGrants if is_grant => replays = REPLAYS,
                Disturbance::DelayLog(delay) if is_log => extra = *delay,
                _ => {}
            }
        }
        for _ in 0..replays {
            let (delay, packet) = (self.random.random_range(Duration::ZERO..REPLAY_DELAY_MAX), packet.clone());
            self.schedule(delay, SimEvent::Arrival { from, to, sent, delay, redeliveries: 0, packet });
        }
        Some(extra)
    }

    /// Returns the state of the replica on `store` that contains `key` as far as that store knows.
    pub(crate) fn replica_of(&self, store: StoreId, key: &Key) -> Option<RangeStatus> {
        let shards = &self.node(store)?.raftstore;
        let found = shards.iter().flat_map(RaftStore::applied_status).find(|it| it.descriptor.span.contains(key))?;
        shards.status_of(found.descriptor.range)
    }

    /// Sends a get of `key` directly to `store`, if that considers itself a holder. Only the checker sees the reply.
    pub(crate) fn probe(&mut self, store: StoreId, key: &Key) {
        let is_holder = |status: &RangeStatus| !status.leads && status.read_lease_holders.contains(&store);
        let Some(range) = self.replica_of(store, key).filter(is_holder).map(|it| it.descriptor.range) else { return };
        let command = Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: key.clone() } };
        let request = RangeRequest { range, timeout: PROBE_TIMEOUT, origin: Origin::default(), command };
        self.send(store, store, Timestamp::ZERO, Packet::Request(CallId::DISCARDED, request));
    }

    fn leads(&self, store: StoreId, range: RangeId) -> bool {
        self.node(store).and_then(|node| node.raftstore.status_of(range)).is_some_and(|status| status.leads)
    }

    /// Remembers a request that has arrived at `store`, if it is a read that a replica other than the leader may serve.
    pub(super) fn track_read(&mut self, store: StoreId, caller: CallerId, call: CallId, request: &RangeRequest) {
        let Some(reads) = &mut self.holder_reads else { return };
        let RangeRequest { range, command, .. } = request;
        if let Command::Bulk(BulkOp::Clear { span, .. }) = command {
            reads.ignore_cleared(span);
        } else if command.suits_read_lease() && !self.leads(store, *range) {
            let read = ArrivedRead { store, command: command.clone(), arrived_at: self.now() };
            self.tracked_reads
                .insert(caller, TrackedRead { range: *range, has_client: call != CallId::DISCARDED, read });
        }
    }

    /// Checks the result of a request if it is a tracked read.
    pub(super) fn check_read(&mut self, caller: CallerId, result: &Result<RangeReply, RangeError>) {
        let Some(TrackedRead { range, has_client, read }) = self.tracked_reads.remove(&caller) else { return };
        let Some(reply) = result.as_ref().ok().filter(|_| !self.leads(read.store, range)) else { return };
        let Some(reads) = &mut self.holder_reads else { return };
        let checked = reads.check_reply(&self.versions.lock(), &read, reply);
        checked.unwrap_or_else(|violation| self.fail(violation));
        self.trace.count(READS_CHECKED);
        if matches!(read.command, Command::Read { read: Read::LocalLimit { .. }, .. }) {
            return self.trace.count("local limits of holders checked");
        }
        if let Some(span) = read.command.span().filter(|_| has_client && read.command.historical_timestamp().is_none())
        {
            self.trace.count(counter_of(&span.start));
        }
    }

    /// Adds a version that `store` has written to the true history, and checks it against earlier reads and watches.
    pub(super) fn record_version(&mut self, store: StoreId, change: Change) {
        let recorded = {
            let mut versions = self.versions.lock();
            let reads = self.holder_reads.as_ref().filter(|_| !versions.contains(&change));
            reads
                .map_or(Ok(()), |reads| reads.check_version(&change))
                .and_then(|()| versions.record(change, self.now()))
        };
        recorded.unwrap_or_else(|violation| self.fail(format!("{violation} (on {store})")));
    }
}

/// Returns the counter of the current reads that holders have served for the workload to which `key` belongs.
fn counter_of(key: &Key) -> &'static str {
    match key.keyspace() {
        Keyspace::User if *key < keys::user(b"t") => "holder reads in the key-value workload",
        Keyspace::User => "holder reads in the transaction workload",
        Keyspace::Coordination => "holder reads in the coordination workload",
        Keyspace::Etcd => "holder reads in the etcd workload",
        _ if *key >= keys::SQL_TABLES => "holder reads in the SQL workload",
        _ => "holder reads of system ranges",
    }
}
