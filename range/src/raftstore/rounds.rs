//! Decides which requests wait in order to share a round of consensus (docs/design/adr/0115-shared-rounds.md).
//!
//! A *round* consists of the entries that one iteration proposes, in any ranges. Whatever its size, it costs a sync on
//! every store and two messages per follower. There is one rule: **a held request joins the shard's next round.** It
//! keeps its latches, and is evaluated only then. If no other request starts a round, the held ones do:
//!
//! | held request | starts a round when | or after |
//! |---|---|---|
//! | clean-up that nobody waits for | a request has to wait for a lock or a latch | 10 ms |
//! | a write or a step of a commit, on a busy store | its own range has applied its entries | 20 ms |
//!
//! Safety does not depend on any of this, because the network may delay every request in the same way.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flotilla_types::{
    Command, EndKind, EndTxn, Key, KeySpan, Outcome, RangeId, RangeRequest, RecordOp, ResolveTarget, Timestamp, TxnId,
    TxnOp, WorkClass, Write,
};

use super::table::ReplicaTable;
use crate::replica::Replica;

/// Longest time that a request is held on a busy store, however far away the quorum is.
const BUSY_DELAY_MAX: Duration = Duration::from_millis(20);
/// Longest time that each of the two steps of a clean-up is held.
const CLEAN_UP_DELAY_MAX: Duration = Duration::from_millis(10);
/// The number of ranges among which the locks of a commit are looked for.
const LOCKING_RANGES_MAX: usize = 32;

/// The state that ends when no request is held any more.
struct Hold {
    until: Duration,
    has_clean_up: bool,
}

/// The rounds of one shard, and the ranges that hold requests for the next one.
pub(super) struct Rounds {
    /// Whether the node is CPU-bound, so that sharing a round is worth a few milliseconds of a client's time.
    is_busy: bool,
    /// The ranges that hold requests, each with whether these wait only until it has applied its own entries.
    holders: BTreeMap<RangeId, bool>,
    hold: Option<Hold>,
    /// Whether this iteration has proposed an entry.
    has_proposed: bool,
    /// Whether a client has written since the last round, and when the last round with such a write started.
    has_client_write: bool,
    client_round_at: Duration,
    /// The time for which a held clean-up may keep its locks: a little over two of those rounds. It rises at once and
    /// falls gradually, because the rounds of one transaction follow each other more closely than its clean-up does.
    lock_time: Duration,
    /// The ranges in which transactions have most recently taken locks, newest first. A shard has no index by key.
    locking_ranges: VecDeque<RangeId>,
}

impl Rounds {
    pub(super) fn new() -> Self {
        Self {
            is_busy: false,
            holders: BTreeMap::new(),
            hold: None,
            has_proposed: false,
            has_client_write: false,
            client_round_at: Duration::ZERO,
            lock_time: 2 * CLEAN_UP_DELAY_MAX,
            locking_ranges: VecDeque::new(),
        }
    }

    pub(super) const fn set_busy(&mut self, is_busy: bool) {
        self.is_busy = is_busy;
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.hold.as_ref().map(|hold| hold.until)
    }

    /// Records a request that is about to be passed to its replica, and returns whether the replica should hold it.
    pub(super) fn admit(&mut self, request: &RangeRequest, replicas: &mut ReplicaTable, mono: Duration) -> bool {
        let (range, command) = (request.range, &request.command);
        self.record(range, command);
        if request.origin.class == WorkClass::Background && self.is_unawaited_clean_up(range, command, replicas) {
            self.hold(range, false, mono + CLEAN_UP_DELAY_MAX).has_clean_up = true;
            return true;
        }
        let is_held = self.is_busy && may_wait(command) && replicas.get(range).is_some_and(Replica::has_proposals);
        if is_held {
            self.hold(range, true, mono + BUSY_DELAY_MAX);
        }
        is_held
    }

    fn record(&mut self, range: RangeId, command: &Command) {
        match command {
            Command::Write { write, .. } => self.has_client_write |= !matches!(write, Write::Sequence { .. }),
            Command::Txn { op, .. } if op.locks() => {
                self.has_client_write |= !matches!(op, TxnOp::Get { .. } | TxnOp::GetMany { .. });
                self.locking_ranges.retain(|other| *other != range);
                self.locking_ranges.truncate(LOCKING_RANGES_MAX - 1);
                self.locking_ranges.push_front(range);
            }
            _ => {}
        }
    }

    fn hold(&mut self, range: RangeId, is_behind_range: bool, until: Duration) -> &mut Hold {
        *self.holders.entry(range).or_default() |= is_behind_range;
        let hold = self.hold.get_or_insert(Hold { until, has_clean_up: false });
        hold.until = hold.until.min(until);
        hold
    }

    /// Returns whether a background `command` is the clean-up of a commit whose locks nobody needs soon.
    fn is_unawaited_clean_up(&self, range: RangeId, command: &Command, replicas: &mut ReplicaTable) -> bool {
        let Some(CleanUp { txn, at, local, others }) = CleanUp::of(command) else { return false };
        let (Some(replica), since) = (replicas.get_mut(range), at.minus(self.lock_time)) else { return false };
        replica.record_clean_up(local, since);
        // The other locks stay until the record is committed. That may wait only if this shard sees all their waiters.
        let is_unawaited = |span: &KeySpan| {
            let mut candidates = self.locking_ranges.iter().filter_map(|range| replicas.get(*range));
            let owner = candidates.find(|replica| replica.descriptor().span.covers(span));
            span.is_point() && owner.is_some_and(|it| it.may_keep_locks(txn, std::slice::from_ref(&span.start), since))
        };
        replicas.get(range).is_some_and(|it| it.may_keep_locks(txn, local, since)) && others.iter().all(is_unawaited)
    }

    /// Takes note of what a range has proposed and applied, and of its new waiters. Call this after processing it.
    pub(super) fn observe(&mut self, range: RangeId, replica: &mut Replica, mono: Duration) {
        let activity = replica.take_activity();
        self.has_proposed |= activity.has_proposed;
        let Some(hold) = &mut self.hold else { return };
        let mut is_due = hold.has_clean_up && activity.has_lock_wait;
        if !activity.is_holding {
            self.holders.remove(&range);
        } else if let Some(is_behind_range) = self.holders.get_mut(&range) {
            *is_behind_range |= activity.has_latch_wait;
            is_due |= (hold.has_clean_up && activity.has_latch_wait) || (*is_behind_range && !replica.has_proposals());
        }
        if is_due {
            hold.until = mono;
        }
    }

    /// Removes the ranges that must release their requests now, and returns whether this iteration can evaluate them.
    ///
    /// A range that is among the `applied` ones cannot, because the engine does not have this iteration's writes yet.
    pub(super) fn take_due(&mut self, applied: &[RangeId], mono: Duration) -> (Vec<RangeId>, bool) {
        let Some(hold) = &self.hold else { return (Vec::new(), false) };
        if self.has_proposed {
            let joining = self.holders.keys().copied().filter(|range| !applied.contains(range)).collect();
            self.holders.retain(|range, _| applied.contains(range));
            return (joining, true);
        }
        if mono < hold.until {
            return (Vec::new(), false);
        }
        let is_current = !applied.iter().any(|range| self.holders.contains_key(range));
        (std::mem::take(&mut self.holders).into_keys().collect(), is_current)
    }

    /// Records the interval between the rounds of clients, if the iteration has started one.
    pub(super) fn finish_iteration(&mut self, mono: Duration) {
        if self.holders.is_empty() {
            self.hold = None;
        }
        if std::mem::take(&mut self.has_proposed) && std::mem::take(&mut self.has_client_write) {
            let interval = mono.saturating_sub(std::mem::replace(&mut self.client_round_at, mono));
            self.lock_time = (self.lock_time * 7 / 8).max(interval * 5 / 2).min(2 * CLEAN_UP_DELAY_MAX);
        }
    }
}

/// The explicit commit of a transaction's record, or a resolution that follows it.
struct CleanUp<'a> {
    txn: TxnId,
    at: Timestamp,
    /// The locks that the command resolves.
    local: &'a [Key],
    /// The locks that can be resolved only after the command.
    others: &'a [KeySpan],
}

impl<'a> CleanUp<'a> {
    fn of(command: &'a Command) -> Option<Self> {
        match command {
            Command::Record(op) => match &**op {
                RecordOp::End(EndTxn { meta, kind: EndKind::Commit(at), local, lock_spans, .. }) => {
                    Some(Self { txn: meta.id, at: *at, local, others: lock_spans })
                }
                _ => None,
            },
            Command::Resolve(resolve) => match (&resolve.target, resolve.outcome) {
                (ResolveTarget::Keys(local), Outcome::Committed { at }) => {
                    Some(Self { txn: resolve.meta.id, at, local, others: &[] })
                }
                _ => None,
            },
            _ => None,
        }
    }
}

/// Returns whether `command` may be held while the store is busy. That excludes the commands that usually need no
/// entry, and single writes of a transaction, whose delays would add up.
fn may_wait(command: &Command) -> bool {
    match command {
        Command::Write { write, .. } => !matches!(write, Write::Sequence { .. }),
        Command::Txn { op, .. } => matches!(op, TxnOp::Commit(_) | TxnOp::Batch { .. }),
        Command::Record(op) => matches!(**op, RecordOp::End(_) | RecordOp::Collect { .. }),
        Command::Resolve(resolve) => matches!(resolve.target, ResolveTarget::Keys(_)),
        _ => false,
    }
}
