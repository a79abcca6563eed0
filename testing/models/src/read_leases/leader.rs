//! What the leader of a range keeps in memory, and the grants that it sends.

use super::range::{KEYS, Key, Keys, RIGHT, Timestamp};
use super::rules::{Rule, Rules};

pub const HOLDERS: usize = 2;

/// The end of the leader's first lease in a run, and of the grants that exist at the start.
pub const FIRST_LEASE_END: Timestamp = 3;
pub const FIRST_GRANT_END: Timestamp = 2;
/// The end of all later leases. No clock reaches it.
pub const LATER_LEASE_END: Timestamp = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Grant {
    /// Rises across terms, so it stands for the pair of term and sequence number.
    pub seq: u8,
    pub boot: u8,
    pub index: u8,
    pub until: Timestamp,
    pub blocked: Keys,
}

/// An operation that must wait for the holders to acknowledge a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A write of a version, without a transaction or in a one-phase commit.
    Write(Key),
    Intent(Key),
    Transfer,
    Split,
    Freeze,
    Merge,
}

impl Kind {
    pub const fn latches(self) -> Keys {
        match self {
            Self::Write(key) | Self::Intent(key) => Keys::only(key),
            Self::Split => Keys::only(RIGHT),
            Self::Transfer | Self::Freeze | Self::Merge => Keys::ALL,
        }
    }

    /// Returns the rule by which this operation revokes all read leases, if it ends the leader's lease.
    pub const fn revocation(self) -> Option<Rule> {
        match self {
            Self::Write(_) | Self::Intent(_) | Self::Split => None,
            Self::Transfer => Some(Rule::RevokeTransfer),
            Self::Freeze => Some(Rule::RevokeFreeze),
            Self::Merge => Some(Rule::RevokeMerge),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Phase {
    /// Waiting for the holders.
    Blocking {
        /// The first grant that contains the block.
        first_seq: u8,
        /// The highest `until` of any grant without the block.
        deadline: Timestamp,
    },
    /// In the log, but not committed. The timestamp is that of a write, or the floor of the next lease.
    Proposed(Timestamp),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Operation {
    pub kind: Kind,
    pub blocked: Keys,
    pub phase: Phase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ack {
    pub seq: u8,
    pub boot: u8,
    /// The highest timestamp at which the holder has read each key that the grant blocks.
    pub reads: [Timestamp; KEYS],
}

/// What a leader knows about one holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Slot {
    /// `None` while the holder gets grants. Otherwise the first of the grants that revoke its lease.
    pub revoked_from: Option<u8>,
    pub boot: u8,
    pub acked: u8,
    /// The highest `until` that the holder may know. Zero once it serves nothing and the leader knows all its reads.
    pub until: Timestamp,
}

impl Slot {
    /// The slot of a holder that has no lease.
    pub const IDLE: Self = Self { revoked_from: Some(0), boot: 0, acked: 0, until: 0 };

    pub const fn is_active(&self) -> bool {
        self.revoked_from.is_none()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Leader {
    /// `lead_support_until`, or zero once the lease has ended.
    pub lease_end: Timestamp,
    /// The timestamp cache. A write takes the value for its key, which is the lowest timestamp that is allowed.
    pub cache: [Timestamp; KEYS],
    /// The operations in flight, each under the first key that it latches.
    pub operations: [Option<Operation>; KEYS],
    pub slots: [Slot; HOLDERS],
}

impl Leader {
    /// Returns a leader whose lease starts above `floor`, and which has sent no grants.
    pub const fn elected(floor: Timestamp, lease_end: Timestamp) -> Self {
        Self { lease_end, cache: [floor; KEYS], operations: [None; KEYS], slots: [Slot::IDLE; HOLDERS] }
    }

    pub const fn has_lease(&self) -> bool {
        self.lease_end > 0
    }

    /// Returns the highest `until` that may be granted.
    pub fn grant_end(&self, rules: Rules) -> Timestamp {
        if rules.has(Rule::WithinLease) && self.has_lease() { self.lease_end } else { LATER_LEASE_END }
    }

    /// Returns the timestamp above which the next lease must start.
    pub fn floor(&self) -> Timestamp {
        self.cache.into_iter().max().unwrap_or_default()
    }

    pub fn in_flight(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter().flatten()
    }

    /// Returns the keys that a new grant must block.
    pub fn blocked(&self, rules: Rules) -> Keys {
        let blocks = |it: &&Operation| rules.has(Rule::BlockedUntilApplied) || !matches!(it.phase, Phase::Proposed(_));
        self.in_flight().filter(blocks).fold(Keys::NONE, |keys, operation| keys | operation.blocked)
    }

    /// Makes the grants from `next_seq` on revoke a holder's lease.
    pub fn deactivate(&mut self, holder: usize, next_seq: u8) {
        self.slots[holder].revoked_from.get_or_insert(next_seq);
    }

    pub fn receive_ack(&mut self, holder: usize, ack: Ack, rules: Rules) {
        let (end, slot) = (self.grant_end(rules), &mut self.slots[holder]);
        slot.acked = ack.seq;
        match slot.revoked_from {
            None => slot.until = end,
            Some(first) if rules.allow(Rule::AckOfRevocation, ack.seq >= first) => *slot = Slot::IDLE,
            Some(_) => {}
        }
        if rules.has(Rule::TimestampCache) {
            Keys::ALL.iter().for_each(|key| self.record_read(Keys::only(key), ack.reads[key]));
        }
    }

    /// Ends the lease of a holder whose `until` has passed.
    pub fn expire(&mut self, holder: usize, rules: Rules) {
        if rules.has(Rule::ExpiryFloor) {
            self.record_read(Keys::ALL, self.slots[holder].until);
        }
        self.slots[holder] = Slot::IDLE;
    }

    pub fn record_read(&mut self, keys: Keys, at: Timestamp) {
        keys.iter().for_each(|key| self.cache[key] = self.cache[key].max(at));
    }
}
