//! Decides which requests wait in order to share a round of consensus (docs/design/adr/0115-shared-rounds.md).
//!
//! A *round* consists of the entries that one iteration proposes, in any ranges. Whatever its size, it costs a sync on
//! every store and two messages per follower. There is one rule: **a held request joins the shard's next round.** It
//! keeps its latches, and is evaluated only then. If no other request starts a round, the held ones do:
//!
//! | held request | starts a round when | or after |
//! |---|---|---|
//! | clean-up that nobody waits for | a request has to wait for a lock or a latch | 10 ms |
//! | a write, on a busy store | the last round is over, and its writers are back | three commit times, at most 20 ms |
//! | a step of a commit, on a busy store | its own range has applied its entries | 20 ms |
//!
//! Safety does not depend on any of this, because the network may delay every request in the same way.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flotilla_types::{
    Command, EndKind, EndTxn, Key, KeySpan, LogIndex, Outcome, RangeId, RangeRequest, RecordOp, ResolveTarget,
    Timestamp, TxnId, TxnOp, WorkClass, Write,
};

use super::table::ReplicaTable;
use crate::replica::Replica;

/// Longest time that a request is held on a busy store, however far away the quorum is.
const BUSY_DELAY_MAX: Duration = Duration::from_millis(20);
/// Longest time that each of the two steps of a clean-up is held.
const CLEAN_UP_DELAY_MAX: Duration = Duration::from_millis(10);
/// A write is held until at most this many of its range's commit times have passed since the last round started.
const COMMIT_TIMES_MAX: u32 = 3;
/// With this many writes, the fixed cost of a round is not worth a further wait.
const WRITES_MAX: usize = 24;
/// The number of ranges among which the locks of a commit are looked for.
const LOCKING_RANGES_MAX: usize = 32;

/// The latest round.
struct Round {
    started_at: Duration,
    /// The entry that is expected to commit first. The round is over when it is applied.
    fastest: Entry,
    /// The number of writes that are expected to end with that entry.
    writes: usize,
    /// Once the round is over, the number of writes with which the next one starts.
    next_writes: Option<usize>,
}

#[derive(Clone, Copy)]
struct Entry {
    range: RangeId,
    index: LogIndex,
    commit_time: Duration,
}

/// The state that ends when no request is held any more.
struct Hold {
    until: Duration,
    has_clean_up: bool,
    has_writes: bool,
}

/// The rounds of one shard, and the ranges that hold requests for the next one.
pub(super) struct Rounds {
    /// Whether the node is CPU-bound, so that sharing a round is worth a few milliseconds of a client's time.
    is_busy: bool,
    /// The ranges that hold requests, each with whether these wait only until it has applied its own entries.
    holders: BTreeMap<RangeId, bool>,
    hold: Option<Hold>,
    last: Option<Round>,
    /// The fastest of the entries that this iteration has proposed.
    proposed: Option<Entry>,
    /// The commit times of the ranges of the first `WRITES_MAX` writes since the last round.
    writes: Vec<Duration>,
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
            last: None,
            proposed: None,
            writes: Vec::new(),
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
        if !self.is_busy || !may_wait(command) {
            return false;
        }
        let Some(replica) = replicas.get(range) else { return false };
        // The other commands leave locks in other ranges, whose waiters this shard may not see.
        if matches!(command, Command::Write { .. } | Command::Txn { op: TxnOp::Commit(_), .. })
            && !replica.has_lock_waiters()
            && let Some(until) = replica.commit_time(mono).and_then(|commit_time| self.add_write(commit_time, mono))
        {
            self.hold(range, false, until).has_writes = true;
        } else if replica.has_proposals() {
            self.hold(range, true, mono + BUSY_DELAY_MAX);
        } else {
            return false;
        }
        true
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
        let hold = self.hold.get_or_insert(Hold { until, has_clean_up: false, has_writes: false });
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

    /// Counts a write to a range with this `commit_time`. Returns until when it may wait for others, if at all.
    fn add_write(&mut self, commit_time: Duration, mono: Duration) -> Option<Duration> {
        if self.writes.len() < WRITES_MAX {
            self.writes.push(commit_time);
        }
        let last = self.last.as_ref().filter(|last| !is_much_slower(last.fastest.commit_time, commit_time))?;
        let until = (last.started_at + COMMIT_TIMES_MAX * commit_time).min(mono + BUSY_DELAY_MAX);
        (mono < until && !self.has_enough_writes()).then_some(until)
    }

    fn has_enough_writes(&self) -> bool {
        self.last.as_ref().and_then(|last| last.next_writes).is_some_and(|enough| self.writes.len() >= enough)
    }

    /// Takes note of what a range has proposed and applied, and of its new waiters. Call this after processing it.
    pub(super) fn observe(&mut self, range: RangeId, replica: &mut Replica, mono: Duration) {
        let activity = replica.take_activity();
        if activity.has_proposed {
            let commit_time = replica.commit_time(mono).unwrap_or(Duration::MAX);
            if self.proposed.is_none_or(|fastest| commit_time < fastest.commit_time) {
                self.proposed = Some(Entry { range, index: replica.group().last().index, commit_time });
            }
        }
        if let Some(last) = &mut self.last
            && last.fastest.range == range
            && last.fastest.index <= replica.state().applied.pos.index
        {
            // A client that gets its response usually sends its next write. A single one thus never waits.
            last.next_writes.get_or_insert((self.writes.len() + last.writes).min(WRITES_MAX));
        }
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
        if self.proposed.is_some() {
            let joining = self.holders.keys().copied().filter(|range| !applied.contains(range)).collect();
            self.holders.retain(|range, _| applied.contains(range));
            return (joining, true);
        }
        let is_due = hold.until <= mono || (hold.has_writes && self.has_enough_writes());
        if !is_due {
            return (Vec::new(), false);
        }
        let is_current = !applied.iter().any(|range| self.holders.contains_key(range));
        (std::mem::take(&mut self.holders).into_keys().collect(), is_current)
    }

    /// Starts a round if the iteration has proposed an entry.
    pub(super) fn finish_iteration(&mut self, mono: Duration) {
        if self.holders.is_empty() {
            self.hold = None;
        }
        let Some(fastest) = self.proposed.take() else { return };
        let writes = self.writes.drain(..).filter(|time| !is_much_slower(*time, fastest.commit_time)).count();
        self.last = Some(Round { started_at: mono, fastest, writes, next_writes: None });
        if std::mem::take(&mut self.has_client_write) {
            let interval = mono.saturating_sub(std::mem::replace(&mut self.client_round_at, mono));
            self.lock_time = (self.lock_time * 7 / 8).max(interval * 5 / 2).min(2 * CLEAN_UP_DELAY_MAX);
        }
    }
}

/// Returns whether a range with the commit time `other` must not wait for one with `time`.
fn is_much_slower(time: Duration, other: Duration) -> bool {
    time / COMMIT_TIMES_MAX > other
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
