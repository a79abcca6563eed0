//! A store whose replicas hold read leases.

use super::leader::{Ack, Grant};
use super::range::{KEYS, Keys, MAX_OFFSET, Timestamp};
use super::rules::{Rule, Rules};

/// A message between a leader and a holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Message {
    Grant(Grant),
    /// Extends the grant `seq`.
    Renewal {
        seq: u8,
        until: Timestamp,
    },
    Ack(Ack),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Replica {
    pub applied: u8,
    /// The sequence number of the newest grant that was received.
    pub newest: u8,
    pub adopted: Grant,
    /// The newer grants, which wait for their indexes to be applied.
    pub pending: Vec<Grant>,
    /// The replica's own timestamp cache.
    pub reads: [Timestamp; KEYS],
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Holder {
    pub clock: Timestamp,
    /// Stands for the pair of the store's boot count and the replica's id.
    pub boot: u8,
    /// Whether the logs name this store's replicas as holders.
    pub is_named: bool,
    /// Indexed by range.
    pub replicas: [Option<Replica>; 2],
    /// The messages from and to this store that may still arrive, by range.
    pub network: [Vec<Message>; 2],
}

impl Replica {
    pub fn accepts(&self, grant: &Grant, boot: u8, rules: Rules) -> bool {
        rules.allow(Rule::NewestGrant, grant.seq > self.newest) && rules.allow(Rule::BootCount, grant.boot == boot)
    }

    /// Queues a grant, and returns its acknowledgement.
    pub fn receive_grant(&mut self, grant: Grant, boot: u8, rules: Rules) -> Ack {
        self.newest = grant.seq;
        self.pending.retain(|other| other.seq != grant.seq);
        self.pending.push(grant);
        self.adopt(rules);
        let reads = std::array::from_fn(|key| if grant.blocked.contains(key) { self.reads[key] } else { 0 });
        Ack { seq: grant.seq, boot, reads }
    }

    pub fn receive_renewal(&mut self, seq: u8, until: Timestamp) {
        for grant in self.pending.iter_mut().chain([&mut self.adopted]) {
            if grant.seq == seq && grant.until > 0 {
                grant.until = grant.until.max(until);
            }
        }
    }

    /// Adopts the newest grant whose index has been applied.
    pub fn adopt(&mut self, rules: Rules) {
        let is_applied = |grant: &Grant| rules.allow(Rule::ApplyFirst, self.applied >= grant.index);
        if let Some(last) = self.pending.iter().rposition(is_applied) {
            self.adopted = self.pending[last];
            self.pending.drain(..=last);
        }
    }

    /// Forgets the grants, as a replica may that installs a snapshot or whose store is suspended.
    pub fn drop_grants(&mut self, rules: Rules) {
        let newest = if rules.has(Rule::KeepSequence) { self.newest } else { 0 };
        let reads = if rules.has(Rule::KeepReads) { self.reads } else { [0; KEYS] };
        *self = Self { applied: self.applied, newest, reads, ..Self::default() };
    }

    pub fn blocked(&self, rules: Rules) -> Keys {
        let pending = self.pending.iter().filter(|_| rules.has(Rule::BlockOnReceipt));
        pending.fold(self.adopted.blocked, |keys, grant| keys | grant.blocked)
    }

    /// Returns whether the grant covers a read of the current state.
    pub fn covers_present(&self, clock: Timestamp, rules: Rules) -> bool {
        clock + if rules.has(Rule::UncertaintyLimit) { MAX_OFFSET } else { 0 } < self.adopted.until
    }

    /// Returns the highest timestamp of a read that the grant covers, or zero. That read has no uncertainty, like a
    /// refresh. Its gateway's clock may be ahead.
    pub fn highest_read(&self, clock: Timestamp, rules: Rules) -> Timestamp {
        let reached = clock + if rules.has(Rule::ReadAtClock) { 0 } else { MAX_OFFSET };
        reached.min(self.adopted.until.saturating_sub(1))
    }
}
