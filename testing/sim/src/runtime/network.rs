//! The simulated network. It partitions links in one or both directions, and drops, duplicates, delays and reorders
//! messages.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::SendError;
use flotilla_range::liveness::LivenessMessage;
use flotilla_range::message::{PeerMessage, SnapshotHeader};
use flotilla_types::{RangeReply, RangeRequest, StoreId};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

/// Identifies an RPC whose response a gateway awaits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallId(pub(crate) u64);

impl CallId {
    /// Marks an injected duplicate of a request. Its response is discarded.
    pub(crate) const DISCARDED: Self = Self(0);
}

/// A message between two stores.
#[derive(Debug, Clone)]
pub(crate) enum Packet {
    Range(PeerMessage),
    Liveness(LivenessMessage),
    Snapshot(SnapshotHeader, Vec<Bytes>),
    Request(CallId, RangeRequest),
    /// A request that the receiver passes on to the given store.
    Relay(CallId, StoreId, RangeRequest),
    Reply(CallId, Result<RangeReply, SendError>),
}

impl Packet {
    /// Returns whether stores send this message at a fixed rate, whatever their ranges and clients do.
    pub(crate) const fn is_periodic(&self) -> bool {
        matches!(self, Self::Liveness(_) | Self::Range(PeerMessage::Closed(_)))
    }

    /// Returns whether the network may duplicate this message. Snapshots, requests and responses travel on streams,
    /// which deliver at most once.
    pub(crate) const fn may_duplicate(&self) -> bool {
        matches!(self, Self::Range(_) | Self::Liveness(_))
    }
}

/// The numbers of messages that stores have sent to other stores.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    /// Messages of store liveness, closed timestamps of idle ranges, and pings with their responses.
    pub(crate) liveness: u64,
    pub(crate) other: u64,
}

impl Traffic {
    pub(crate) fn add(&mut self, from: StoreId, to: StoreId, is_liveness: bool, messages: u64) {
        if from != to {
            *(if is_liveness { &mut self.liveness } else { &mut self.other }) += messages;
        }
    }
}

/// The network's decision about one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The message arrives after the first delay. A duplicate arrives after the second delay, if there is one.
    Arrives(Duration, Option<Duration>),
    /// The message is dropped.
    Lost,
}

/// A fault of some of the messages to one store. The log, grants and renewals normally fail together, which hides
/// most mistakes in how a holder combines them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disturbance {
    /// Grants are lost, but renewals arrive.
    LoseGrants,
    /// Grants arrive again later, possibly after a restart.
    ReplayGrants,
    /// Raft's messages take this much longer than grants.
    DelayLog(Duration),
}

/// The current partitions and fault rates of the network. Rates are probabilities per message.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    /// Directed links `(from, to)` that drop all messages.
    pub(crate) cut: BTreeSet<(StoreId, StoreId)>,
    pub(crate) loss: f64,
    pub(crate) duplication: f64,
    /// Upper bound on the one-way delay of a message that is not late.
    pub(crate) delay_max: Duration,
    /// If set, the exact one-way delay between any two stores, replacing the random delay. Models a WAN.
    pub(crate) fixed: Option<Duration>,
    /// Probability that a message is delayed by a further 50 to 1,500 ms.
    pub(crate) lateness: f64,
    /// Each applies to the messages to its store.
    pub(crate) disturbances: Vec<(StoreId, Disturbance)>,
}

impl Default for Network {
    fn default() -> Self {
        let (loss, duplication, lateness) = (0.0, 0.0, 0.0);
        let (cut, delay_max) = (BTreeSet::new(), Duration::from_millis(3));
        Self { cut, loss, duplication, delay_max, fixed: None, lateness, disturbances: Vec::new() }
    }
}

impl Network {
    /// Decides whether and when a message arrives. A store's messages to itself always arrive.
    pub(crate) fn delivery(
        &self,
        from: StoreId,
        to: StoreId,
        may_duplicate: bool,
        random: &mut ChaCha8Rng,
    ) -> Delivery {
        if from == to {
            return Delivery::Arrives(Duration::from_micros(random.random_range(5..50)), None);
        }
        if self.cut.contains(&(from, to)) || (self.loss > 0.0 && random.random_bool(self.loss)) {
            return Delivery::Lost;
        }
        let first = self.delay(random);
        let duplicated = may_duplicate && self.duplication > 0.0 && random.random_bool(self.duplication);
        Delivery::Arrives(first, duplicated.then(|| self.delay(random) * 3))
    }

    fn delay(&self, random: &mut ChaCha8Rng) -> Duration {
        if let Some(fixed) = self.fixed {
            return fixed;
        }
        let longest = u64::try_from(self.delay_max.as_micros()).unwrap_or(u64::MAX).max(201);
        let delay = Duration::from_micros(random.random_range(200..longest));
        if self.lateness > 0.0 && random.random_bool(self.lateness) {
            return delay + Duration::from_millis(random.random_range(50..1500));
        }
        delay
    }

    pub(crate) fn cut_off(&mut self, from: StoreId, to: StoreId) {
        self.cut.insert((from, to));
    }

    /// Removes all network faults. A fixed WAN delay stays in effect.
    pub(crate) fn heal(&mut self) {
        *self = Self { fixed: self.fixed, ..Self::default() };
    }
}
