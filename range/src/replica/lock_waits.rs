//! Requests that wait for locks of transactions (docs/design/transactions.md, "Waiting"). They hold no latch meanwhile, and start again at
//! their admission when they may go on.
//!
//! ```text
//!   a lock in the way ──► reader ──► waits for that lock ───────────────────────► again
//!                    └──► locker ──► stands in line for the key ──► first of it ──► again ──► done: the next one
//! ```
//! Who wants to lock a key stands in line for it. When a lock on the key goes, the first one tries, or all that share up to the
//! first that does not, and nobody else until they are done: a newcomer joins the end, and a key that many want costs one
//! evaluation a turn and not one for each of them.
//!
//! Who waits for some time asks the record of the transaction in its way, again and again with longer pauses: it may have
//! ended without clearing its locks, its coordinator may be dead, or all may wait in a circle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::{
    Command as RangeCommand, Key, LockedBy, Priority, PushKind, PushResult, PushTxn, RequestId, Strength, TxnId,
    TxnMeta, TxnOp, Wait, nanoseconds,
};

use super::PendingRequest;
use crate::concurrency::latches::LatchId;
use crate::eval::Blocker;
use crate::eval::txn::conflicts::PushedTxns;
use crate::eval::txn::lock_view::AbortedTxns;
use crate::util::lazy_box::ConstDefault;

/// Pauses between pushes in milliseconds, the last one repeats: of a transaction that holds other locks, and so may be in a circle,
/// which its first push finds if it closed it; and of one that does not, and only looks whether its holder is dead.
const IN_A_CIRCLE: [u64; 4] = [5, 25, 100, 250];
const IN_A_LINE: [u64; 3] = [20, 80, 250];
/// A push whose answer does not come is given up after this time.
const PUSH_PATIENCE: Duration = Duration::from_secs(3);

/// A gateway asks again when an attempt's time is over. So long its place in line is kept, and so many places.
const PLACE_KEPT: Duration = Duration::from_secs(2);
const PLACES_MAX: usize = 4096;

/// What a request remembers of its waiting, from one try to the next.
#[derive(Debug, Default)]
pub(super) struct LockWaitState {
    /// Its place in line; 0 if it never waited.
    arrival: u64,
    /// The key for which it stands in line, or has come first and tries.
    line: Option<Key>,
    /// How often it has pushed, since it came to its line if it stands in one.
    pushes: usize,
    /// All whom it met last let it pass: it has waited its time, and asks those whom it meets next at once.
    passed: bool,
    /// Since when it waits for the locks that it met last.
    since: Duration,
    pub(super) pushed_txns: PushedTxns,
}

impl LockWaitState {
    /// Whether it has waited for locks. It is not refused for want of room any more.
    pub(super) const fn has_waited(&self) -> bool {
        self.arrival != 0
    }

    /// How long it has waited for the locks that it met last.
    pub(super) const fn waited(&self, mono: Duration) -> Duration {
        mono.saturating_sub(self.since)
    }
}

struct Waiting {
    open: PendingRequest,
    blockers: Vec<Blocker>,
    push_at: Duration,
    /// Pushes under way, by number.
    pushing: BTreeMap<u64, (TxnId, PushKind)>,
}

impl Waiting {
    /// Who waits here, and what for: in line, what the last one met who tried.
    fn blockers<'a>(&'a self, lines: &'a BTreeMap<Key, Line>) -> impl Iterator<Item = &'a Blocker> {
        let (line, me) = (self.open.story.line.as_ref(), pusher(&self.open).map(|meta| meta.id));
        let met = line.and_then(|key| lines.get(key)).map_or(&[][..], |line| &line.met);
        met.iter()
            .filter(move |blocker| Some(blocker.txn.id) != me)
            .chain(self.blockers.iter().filter(move |blocker| Some(&blocker.key) != line))
    }
}

/// Who wants to lock a key.
#[derive(Default)]
struct Line {
    /// By arrival.
    waiting: BTreeSet<u64>,
    /// Those who came first and try now.
    trying: BTreeSet<u64>,
    /// The locks on the key that the last one met who tried.
    met: Vec<Blocker>,
}

/// A request that need not wait any longer.
pub(super) enum Released {
    /// It may try again.
    Again(PendingRequest),
    /// Its own transaction was aborted.
    Aborted(PendingRequest),
    /// It does not want to wait for a transaction that lives.
    Unwilling(PendingRequest, LockedBy),
}

/// Whether its transaction holds locks besides what it waits for, so that others may wait for it.
fn may_hold(open: &PendingRequest) -> bool {
    pusher(open).is_some_and(|meta| open.request.command.span().is_none_or(|span| !span.contains(&meta.anchor)))
}

/// The pause before a request's next push.
fn pause(open: &PendingRequest) -> Duration {
    let pauses = if may_hold(open) { &IN_A_CIRCLE[..] } else { &IN_A_LINE[..] };
    Duration::from_millis(pauses[open.story.pushes.min(pauses.len() - 1)])
}

/// What a request wants that does not want to wait. It asks once, and at once: the transaction in its way may have ended and left
/// its lock.
fn hurries(open: &PendingRequest) -> bool {
    matches!(&open.request.command, RangeCommand::Txn { header, .. } if header.wait != Wait::Block)
}

/// Whether it shares what it locks.
fn shares(open: &PendingRequest) -> bool {
    matches!(&open.request.command, RangeCommand::Txn { op: TxnOp::Get { lock: Some(Strength::Shared), .. }, .. })
}

/// Whether it stands in line where it meets a lock. Readers wait for the lock itself.
fn stands_in_line(open: &PendingRequest) -> bool {
    match &open.request.command {
        RangeCommand::Txn { op, .. } => op.locks() && !hurries(open),
        RangeCommand::Write { .. } => true,
        _ => false,
    }
}

/// A push to be carried out, and on which keys its transaction stands in the way.
pub(super) struct Push {
    pub(super) number: u64,
    pub(super) keys: Vec<Key>,
    pub(super) push: PushTxn,
}

/// See the module's page.
pub(super) struct LockWaits {
    next: u64,
    /// By arrival.
    waiting: BTreeMap<u64, Waiting>,
    /// Those who do not stand in line, by the transaction in their way.
    by_txn: BTreeSet<(TxnId, u64)>,
    /// Invariant: whoever waits in a line has a lock on its key before him, or somebody who tries, or the line is in `free`.
    lines: BTreeMap<Key, Line>,
    /// Lines whose first one may try.
    free: BTreeSet<Key>,
    /// Those who came first in their line and try, by their latches.
    trying: BTreeMap<LatchId, (Key, u64)>,
    /// Places of those whose attempts were over: until when they are kept.
    places: BTreeMap<(RequestId, Key), (u64, Duration)>,
    push_at: BTreeSet<(Duration, u64)>,
    deadlines: BTreeSet<(Duration, u64)>,
    /// Who pushes, by number.
    pushes: BTreeMap<u64, u64>,
}

fn pusher(open: &PendingRequest) -> Option<&TxnMeta> {
    match &open.request.command {
        RangeCommand::Txn { header, .. } => Some(&header.meta),
        _ => None,
    }
}

/// What names a request that stands in line also when it is sent again.
fn name(open: &PendingRequest) -> Option<RequestId> {
    match &open.request.command {
        RangeCommand::Txn { header, .. } => Some(header.meta.id.into()),
        RangeCommand::Write { id, .. } => Some(*id),
        _ => None,
    }
}

impl ConstDefault for LockWaits {
    const NEW: Self = Self {
        next: 0,
        waiting: BTreeMap::new(),
        by_txn: BTreeSet::new(),
        lines: BTreeMap::new(),
        free: BTreeSet::new(),
        trying: BTreeMap::new(),
        places: BTreeMap::new(),
        push_at: BTreeSet::new(),
        deadlines: BTreeSet::new(),
        pushes: BTreeMap::new(),
    };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl LockWaits {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether anybody stands in a line or has come first in one.
    pub(super) fn has_lines(&self) -> bool {
        !self.lines.is_empty()
    }

    /// Whether somebody in a line may try.
    pub(super) fn has_work(&self) -> bool {
        !self.free.is_empty()
    }

    /// A number never used before in this process: time passes faster than requests come.
    fn number(&mut self, mono: Duration) -> u64 {
        self.next = (self.next + 1).max(nanoseconds(mono));
        self.next
    }

    /// A request met these locks.
    pub(super) fn wait(&mut self, mut open: PendingRequest, blockers: Vec<Blocker>, mono: Duration) {
        if stands_in_line(&open)
            && let Some(key) = blockers.first().map(|blocker| blocker.key.clone())
        {
            self.stand_in_line(&mut open, &key, mono);
            let mut met: Vec<_> = blockers.iter().filter(|blocker| blocker.key == key).cloned().collect();
            // Its own shared lock is not in its way, but in that of others.
            if let (Some(line), Some(me)) = (self.lines.get(&key), pusher(&open).map(|meta| meta.id)) {
                met.extend(line.met.iter().filter(|blocker| blocker.txn.id == me).cloned());
            }
            met.sort_by_key(|blocker| blocker.txn.id);
            self.met(&key, met, mono);
        }
        self.insert(open, blockers, mono);
    }

    /// A request found others in line for a key, who came before it.
    pub(super) fn join(&mut self, mut open: PendingRequest, key: &Key, mono: Duration) {
        self.stand_in_line(&mut open, key, mono);
        self.insert(open, Vec::new(), mono);
    }

    fn insert(&mut self, mut open: PendingRequest, blockers: Vec<Blocker>, mono: Duration) {
        let arrival = self.arrival(&mut open, mono);
        open.story.since = mono;
        if open.story.line.is_none() {
            self.by_txn.extend(blockers.iter().map(|blocker| (blocker.txn.id, arrival)));
        }
        let at_once = std::mem::take(&mut open.story.passed) || hurries(&open);
        let push_at = if at_once { mono } else { mono + pause(&open) };
        self.push_at.insert((push_at, arrival));
        self.deadlines.insert((open.deadline, arrival));
        self.waiting.insert(arrival, Waiting { open, blockers, push_at, pushing: BTreeMap::new() });
    }

    /// Its place, which it keeps.
    fn arrival(&mut self, open: &mut PendingRequest, mono: Duration) -> u64 {
        if open.story.arrival == 0 {
            open.story.arrival = self.number(mono);
        }
        open.story.arrival
    }

    fn stand_in_line(&mut self, open: &mut PendingRequest, key: &Key, mono: Duration) {
        if let (0, Some(name)) = (open.story.arrival, name(open))
            && let Some((arrival, until)) = self.places.remove(&(name, key.clone()))
            && until > mono
        {
            open.story.arrival = arrival;
        }
        let arrival = self.arrival(open, mono);
        let line = self.lines.entry(key.clone()).or_default();
        // It has done nothing: the next one would not fare better.
        line.trying.remove(&arrival);
        line.waiting.insert(arrival);
        open.story.line = Some(key.clone());
        open.story.pushes = 0;
    }

    /// The first in a line has met these locks: if they are others than before, a circle may have closed, and those who may be in it
    /// push soon.
    fn met(&mut self, key: &Key, met: Vec<Blocker>, mono: Duration) {
        let Some(line) = self.lines.get_mut(key) else { return };
        let before = std::mem::replace(&mut line.met, met);
        if before.iter().map(|blocker| blocker.txn.id).eq(line.met.iter().map(|blocker| blocker.txn.id)) {
            return;
        }
        for arrival in &line.waiting {
            let Some(other) = self.waiting.get_mut(arrival).filter(|other| may_hold(&other.open)) else { continue };
            other.open.story.pushes = 0;
            let sooner = mono + pause(&other.open);
            if sooner < other.push_at {
                self.push_at.remove(&(other.push_at, *arrival));
                other.push_at = sooner;
                self.push_at.insert((sooner, *arrival));
            }
        }
    }

    /// Whether others who wait for a key came before a request, so that it has to join them.
    pub(super) fn is_behind(&self, open: &PendingRequest, key: &Key) -> bool {
        let Some(line) = self.lines.get(key).filter(|_| stands_in_line(open)) else { return false };
        let arrival = if open.story.arrival == 0 { u64::MAX } else { open.story.arrival };
        let firsts = [line.waiting.first(), line.trying.first()];
        firsts.into_iter().flatten().any(|first| *first < arrival) && !line.trying.contains(&arrival)
    }

    /// A request goes for its latches.
    pub(super) fn tries(&mut self, latch: LatchId, open: &PendingRequest) {
        if let Some(key) = &open.story.line {
            self.trying.insert(latch, (key.clone(), open.story.arrival));
        }
    }

    /// A request gave its latches back: it was answered, or waits for something else.
    pub(super) fn done(&mut self, latch: LatchId) {
        let Some((key, arrival)) = self.trying.remove(&latch) else { return };
        self.stop_trying(&key, arrival);
    }

    fn stop_trying(&mut self, key: &Key, arrival: u64) {
        if let Some(line) = self.lines.get_mut(key)
            && line.trying.remove(&arrival)
            && line.trying.is_empty()
        {
            self.free.insert(key.clone());
        }
    }

    /// A request was let go and is refused before it has latches.
    pub(super) fn refused(&mut self, open: &PendingRequest) {
        if let Some(key) = &open.story.line {
            self.stop_trying(key, open.story.arrival);
        }
    }

    /// The first of each line that is free.
    pub(super) fn firsts(&mut self) -> Vec<PendingRequest> {
        let mut firsts = Vec::new();
        for key in std::mem::take(&mut self.free) {
            let Some(line) = self.lines.get_mut(&key).filter(|line| line.trying.is_empty()) else { continue };
            if line.waiting.is_empty() {
                self.lines.remove(&key);
                continue;
            }
            let mut next = Vec::new();
            for arrival in &line.waiting {
                let shares = self.waiting.get(arrival).is_some_and(|waiting| shares(&waiting.open));
                if !next.is_empty() && !shares {
                    break;
                }
                next.push(*arrival);
                if !shares {
                    break;
                }
            }
            line.trying.extend(&next);
            firsts.extend(next.into_iter().filter_map(|arrival| self.remove(arrival)).map(|waiting| waiting.open));
        }
        firsts
    }

    fn remove(&mut self, arrival: u64) -> Option<Waiting> {
        let waiting = self.waiting.remove(&arrival)?;
        match &waiting.open.story.line {
            Some(key) => {
                if let Some(line) = self.lines.get_mut(key) {
                    line.waiting.remove(&arrival);
                    if line.waiting.is_empty() && line.trying.is_empty() {
                        self.lines.remove(key);
                    }
                }
            }
            None => {
                for blocker in &waiting.blockers {
                    self.by_txn.remove(&(blocker.txn.id, arrival));
                }
            }
        }
        self.push_at.remove(&(waiting.push_at, arrival));
        self.deadlines.remove(&(waiting.open.deadline, arrival));
        for number in waiting.pushing.keys() {
            self.pushes.remove(number);
        }
        Some(waiting)
    }

    /// A lock on a key is gone that stood in nobody's way but those in line.
    pub(super) fn came_free(&mut self, key: &Key) {
        if self.lines.contains_key(key) {
            self.free.insert(key.clone());
        }
    }

    /// These locks are gone: who waited for them, first come first, and the readers that met any lock of an aborted transaction.
    /// Lines move with the next call of `firsts`.
    pub(super) fn released(&mut self, released: &[(Key, TxnId)], aborted: &AbortedTxns) -> Vec<PendingRequest> {
        if self.waiting.is_empty() {
            return Vec::new();
        }
        let mut woken = BTreeSet::new();
        for (key, txn) in released {
            self.came_free(key);
            for (_, arrival) in self.by_txn.range((*txn, 0)..=(*txn, u64::MAX)) {
                let Some(waiting) = self.waiting.get(arrival) else { continue };
                let frees = |blocker: &Blocker| {
                    blocker.txn.id == *txn
                        && (blocker.key == *key || blocker.kind != PushKind::End && aborted.contains(*txn))
                };
                if waiting.blockers.iter().any(frees) {
                    woken.insert(*arrival);
                }
            }
        }
        woken.into_iter().filter_map(|arrival| self.remove(arrival)).map(|waiting| waiting.open).collect()
    }

    /// A push was answered, or was not: what that means for the request that pushed, if anything.
    pub(super) fn pushed(&mut self, number: u64, result: Option<&PushResult>) -> Option<Released> {
        let arrival = self.pushes.remove(&number)?;
        let waiting = self.waiting.get_mut(&arrival)?;
        let (txn, kind) = waiting.pushing.remove(&number)?;
        match result {
            Some(PushResult::Passed) => {
                waiting.open.story.pushed_txns.insert(txn, kind);
                waiting.blockers.retain(|blocker| blocker.txn.id != txn);
                self.by_txn.remove(&(txn, arrival));
                if !waiting.blockers.is_empty() {
                    // The others have been asked, too.
                    return None;
                }
                waiting.open.story.passed = true;
            }
            // Its locks here were cleared before this was told.
            Some(PushResult::Final { .. }) => {
                if let Some(key) = &waiting.open.story.line {
                    self.free.insert(key.clone());
                    return None;
                }
            }
            Some(PushResult::PusherAborted) => {
                return self.remove(arrival).map(|waiting| Released::Aborted(waiting.open));
            }
            Some(PushResult::Waiting { .. } | PushResult::Indeterminate(_)) if hurries(&waiting.open) => {
                let key = waiting.blockers.iter().find(|blocker| blocker.txn.id == txn)?.key.clone();
                let by = LockedBy { key, holder: txn };
                return self.remove(arrival).map(|waiting| Released::Unwilling(waiting.open, by));
            }
            // Whoever pushes finds out what became of a staged one, and says that.
            Some(PushResult::Waiting { .. } | PushResult::Indeterminate(_)) | None => return None,
        }
        self.remove(arrival).map(|waiting| Released::Again(waiting.open))
    }

    /// The pushes that are due now.
    pub(super) fn due(&mut self, mono: Duration) -> Vec<Push> {
        let mut due = Vec::new();
        while let Some((at, arrival)) = self.push_at.first().copied()
            && at <= mono
        {
            self.push_at.remove(&(at, arrival));
            let number = self.number(mono);
            let Some(waiting) = self.waiting.get_mut(&arrival) else { continue };
            waiting.open.story.pushes += 1;
            // The pushes of the last round have had their time.
            let all_answered = waiting.pushing.is_empty();
            let pause = pause(&waiting.open);
            waiting.push_at = mono + if all_answered { pause } else { PUSH_PATIENCE.min(pause * 4) };
            self.push_at.insert((waiting.push_at, arrival));
            for old in std::mem::take(&mut waiting.pushing).into_keys() {
                self.pushes.remove(&old);
            }
            let mut by_txn: BTreeMap<TxnId, Vec<&Blocker>> = BTreeMap::new();
            for blocker in waiting.blockers(&self.lines) {
                by_txn.entry(blocker.txn.id).or_default().push(blocker);
            }
            let me = pusher(&waiting.open);
            // Who does not want to wait is in no circle.
            let waiter = me.filter(|_| !hurries(&waiting.open));
            let mut pushing = BTreeMap::new();
            for (number, (txn, blockers)) in (number..).zip(by_txn) {
                let Some(first) = blockers.first() else { continue };
                let push = PushTxn {
                    pushee: first.txn.clone(),
                    kind: first.kind,
                    pusher: waiter.cloned(),
                    priority: me.map_or(Priority::Normal, |meta| meta.priority),
                    lock_acquired_at: blockers.iter().map(|blocker| blocker.seen).max().unwrap_or_default(),
                    victim: false,
                };
                self.next = self.next.max(number);
                pushing.insert(number, (txn, first.kind));
                self.pushes.insert(number, arrival);
                let keys = blockers.iter().map(|blocker| blocker.key.clone()).collect();
                due.push(Push { number, keys, push });
            }
            if let (true, Some(key)) = (pushing.is_empty(), &waiting.open.story.line) {
                // Nobody is known to be in its way.
                self.free.insert(key.clone());
            }
            waiting.pushing = pushing;
        }
        due
    }

    /// Requests whose time is over, and what they waited for, if it is known.
    pub(super) fn late(&mut self, mono: Duration) -> Vec<(PendingRequest, Option<LockedBy>)> {
        let mut late = Vec::new();
        while let Some((at, arrival)) = self.deadlines.first().copied()
            && at <= mono
        {
            self.deadlines.remove(&(at, arrival));
            let Some(waiting) = self.waiting.get(&arrival) else { continue };
            let first = waiting.blockers(&self.lines).next();
            let by = first.map(|first| LockedBy { key: first.key.clone(), holder: first.txn.id });
            let Some(Waiting { open, .. }) = self.remove(arrival) else { continue };
            if let (Some(key), Some(name)) = (&open.story.line, name(&open)) {
                if self.places.len() >= PLACES_MAX {
                    self.places.retain(|_, (_, until)| *until > mono);
                }
                if self.places.len() < PLACES_MAX {
                    self.places.insert((name, key.clone()), (arrival, mono + PLACE_KEPT));
                }
            }
            late.push((open, by));
        }
        late
    }

    /// All requests, first come first.
    pub(super) fn take(&mut self) -> Vec<PendingRequest> {
        let next = self.next;
        let taken = std::mem::replace(self, Self { next, ..Self::NEW });
        let mut opens: Vec<PendingRequest> = taken.waiting.into_values().map(|waiting| waiting.open).collect();
        opens.iter_mut().for_each(|open| open.story.line = None);
        opens
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        let push = self.push_at.first().map(|(at, _)| *at);
        push.into_iter().chain(self.deadlines.first().map(|(at, _)| *at)).min()
    }
}
