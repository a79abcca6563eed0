//! Pushes the transactions whose intents hold back a resolved timestamp.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::{Isolation, KeySpan, PushKind, RangeId, Timestamp, TxnId};

use crate::event::{Effect, ShardId};
use crate::raft::Ctx;
use crate::replica::ChangeTracker;

/// Set in the ids of these pushes, to distinguish them from the pushes of requests that wait for locks.
const ID_FLAG: u64 = 1 << 63;
/// A push whose result has not arrived after this long is forgotten.
const PUSH_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of pushes that a store starts in one period. Its shards have equal parts.
const PUSHES_MAX: usize = 1024;

/// A push whose result has not arrived.
#[derive(Debug)]
pub(super) struct SentPush {
    pub(super) txn: TxnId,
    /// If the push passes, the transaction commits above this timestamp.
    pub(super) above: Timestamp,
    sent_at: Duration,
}

/// Limits the pushes to one per transaction, range and period, however many segments the transaction holds back.
/// Passive segments have their own, because it may not move the transaction.
#[derive(Debug)]
pub(super) struct Pushes {
    /// The lowest bits are the shard. A result follows its replica, and must not match a push of another shard.
    last_id: u64,
    per_period: usize,
    in_flight: BTreeMap<u64, SentPush>,
    sent_in_period: BTreeSet<(RangeId, TxnId, bool)>,
}

impl Pushes {
    pub(super) fn new(shard: ShardId, shards: usize) -> Self {
        let (in_flight, sent_in_period) = Default::default();
        Self { last_id: u64::from(shard.0), per_period: PUSHES_MAX / shards, in_flight, sent_in_period }
    }

    /// Starts a new period, in which each transaction may be pushed again.
    pub(super) fn start_period(&mut self, mono: Duration) {
        self.sent_in_period.clear();
        self.in_flight.retain(|_, push| mono < push.sent_at + PUSH_TIMEOUT);
    }

    /// Sends the pushes that are due for the intents in `span`.
    pub(super) fn send_due(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        span: &KeySpan,
        is_passive: bool,
        tracker: &ChangeTracker,
        effects: &mut Vec<Effect>,
    ) {
        let left = self.per_period - self.sent_in_period.len();
        let is_wanted = |txn| left > 0 && !self.sent_in_period.contains(&(range, txn, is_passive));
        for (mut push, keys) in tracker.due_pushes(span, ctx.now, is_wanted).into_iter().take(left) {
            let PushKind::Timestamp { mut above, .. } = push.kind else { unreachable!("a watch sent {push:?}") };
            push.force &= !is_passive;
            if is_passive && push.pushee.isolation == Isolation::Serializable {
                // A higher timestamp would need a refresh. This push only ends a transaction that has expired.
                (above, push.kind) = (Timestamp::ZERO, PushKind::Uncertainty { limit: Timestamp::ZERO });
            }
            self.last_id += u64::from(ShardId::COUNT_MAX);
            let (number, txn) = (ID_FLAG | self.last_id, push.pushee.id);
            self.sent_in_period.insert((range, txn, is_passive));
            self.in_flight.insert(number, SentPush { txn, above, sent_at: ctx.mono });
            effects.push(Effect::Count("flotilla_watch_pushes_total", 1));
            effects.push(Effect::Push { range, number, keys, push: Box::new(push) });
        }
    }

    /// Removes and returns the push with this id, if it is one of these.
    pub(super) fn take(&mut self, id: u64) -> Option<SentPush> {
        self.in_flight.remove(&id)
    }
}
