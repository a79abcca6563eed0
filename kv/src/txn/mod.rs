//! Transactions at their gateway (docs/design/transactions.md, "Ways to commit").
//!
//! ```text
//!   Txn ── get, put, scan, … ──► operate ──► range by range            (operate.rs)
//!    │        met something newer ──► refresh: is what was read still true up there?   (refresh.rs)
//!    │ commit ──► refresh ──► EndTxn ──► the record's word             (commit.rs)
//!    │                                     └──► locks resolved, record collected, behind the caller's back (cleanup.rs)
//!    ├ writes that look at nothing are answered early, and proven later (pipeline.rs)
//!    └ heartbeats from the first lock on                               (heartbeat.rs)
//!
//!   one-shots: made and redone here until they pass, all at once       (one_shot.rs, at_once.rs)
//!   pushes, for requests that wait in a range; recovery of what was staged     (push.rs)
//!   transactions that wait for each other in a circle                          (deadlock.rs)
//!   what is open and who waits, for people; what is counted                    (registry.rs, meters.rs)
//! ```
//! Nothing is written when a transaction begins; one that only reads never has a record. The coordinator dies with whoever
//! holds the `Txn`: dropped without a commit it is rolled back, and if the whole node dies, whoever meets its locks finds that
//! nobody sends heartbeats any more.

mod at_once;
mod cleanup;
mod commit;
mod deadlock;
mod heartbeat;
mod meters;
mod one_shot;
mod operate;
pub(crate) mod pace;
mod pipeline;
mod push;
mod refresh;
pub(crate) mod registry;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Isolation, Key, KeySpan, Priority, RequestId, Seq, SeqRange, Timestamp, TxnId, TxnMeta, Wait};

use crate::{KvError, RetryReason, Router};
use heartbeat::Beating;
use meters::Cause;

pub use commit::Committed;
pub use one_shot::TxnResult;
pub use registry::{LockWait, OpenTxn};

/// How a transaction wants to be treated.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TxnOptions {
    /// What it may see of others.
    pub isolation: Isolation,
    /// Who gives way.
    pub priority: Priority,
    /// Whoever is told of the commit afterwards, by whatever way, will see it: waits out the bound on clock offsets.
    pub strict: bool,
    /// A reading that some earlier operation returned: the transaction sees what that one saw.
    pub token: Option<Timestamp>,
    /// Reads the past, and locks nothing.
    pub past: Option<Past>,
    /// What it locks to read it stays locked when a range changes its leader. SERIALIZABLE transactions need that only to be spared a
    /// restart, and pay a round of consensus for each such lock; the weaker levels rely on their locks, and always do.
    pub durable_locks: bool,
}

/// Which past a transaction reads. All of it is read at one timestamp, at the nearest replicas that have everything up to there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Past {
    /// This one.
    At(Timestamp),
    /// Not longer ago than this, and not before the causality token; the latest that the replica which is nearest to the first
    /// read has to offer.
    Within(Duration),
}

/// How transactions are carried out at this node: bounds on each, and switches of what makes them faster, which tests turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxnConfig {
    /// Keys that one may lock.
    pub locks_max: usize,
    /// Bytes of keys and values that one may write.
    pub bytes_max: usize,
    /// How old one may become: what it reads must still be there, and its locks hold up others and the GC threshold.
    pub age_max: Duration,
    /// Locks of large transactions that this gateway clears in a second, behind everybody's back. The first few hundred of each
    /// go at once.
    pub resolved_per_second: u32,
    /// What is known as a whole and lies in one range is one write there.
    pub one_phase: bool,
    /// What is known as a whole writes its record beside its writes.
    pub parallel_commit: bool,
    /// A write that looks at nothing is answered before it is applied, and proven later.
    pub pipelining: bool,
    /// Locks that all lie in the record's range are resolved in the step that commits.
    pub local: bool,
}

impl Default for TxnConfig {
    fn default() -> Self {
        Self {
            locks_max: 262_144,
            bytes_max: 64 << 20,
            age_max: Duration::from_secs(3600),
            // Half a core of a store at 25 microseconds each.
            resolved_per_second: 20_000,
            one_phase: true,
            parallel_commit: true,
            pipelining: true,
            local: true,
        }
    }
}

/// Bytes that one step may bring to a range: it has to reach the followers in one message.
const STEP_BYTES: usize = 8 << 20;

/// Counts a commit, by the way it took.
fn count_commit(path: &'static str) {
    metrics::counter!("flotilla_txn_commits_total", "path" => path).increment(1);
}

/// What one asks with what became of a commit whose answer was lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnHandle {
    /// Which transaction.
    pub id: TxnId,
    /// Where its record lies.
    pub anchor: Key,
    /// When the anchor was chosen.
    pub anchored: Timestamp,
    /// The intention that it does.
    pub commit_id: RequestId,
}

impl From<&TxnMeta> for TxnHandle {
    fn from(meta: &TxnMeta) -> Self {
        Self { id: meta.id, anchor: meta.anchor.clone(), anchored: meta.anchored, commit_id: meta.commit_id }
    }
}

/// A moment within a transaction that one may go back to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Savepoint {
    /// The newest write before it.
    seq: Seq,
    /// How many savepoints are older: several may follow the same write.
    depth: usize,
}

/// Where a transaction is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Active,
    /// A step failed: nothing but a rollback is left.
    Failed,
    Ended,
}

/// One transaction. It is rolled back when it is dropped without a commit.
pub struct Txn {
    router: Router,
    options: TxnOptions,
    id: TxnId,
    commit_id: RequestId,
    phase: Phase,
    /// Why it cannot be committed, to be counted at its end.
    cause: Option<Cause>,
    /// Set at the first operation; from then on it is listed.
    clock: Option<Stamps>,
    /// Set with the first lock.
    meta: Option<TxnMeta>,
    seq: Seq,
    savepoints: Vec<Seq>,
    ignored: Vec<SeqRange>,
    reads: Reads,
    /// Where its last scan goes on, unless that is over.
    unfinished: Option<Key>,
    bytes: usize,
    /// Where the record will lie, if that is known before the first lock is: from the first request on that may lock.
    anchor: Option<Key>,
    beating: Arc<Beating>,
    /// Writes that were answered before they were applied, and not proven since.
    in_flight: BTreeMap<Key, Seq>,
    /// The step under way, and its first key: it may have locked something.
    sending: Option<(TxnMeta, Key)>,
    /// Its record may be staged.
    staged: bool,
    /// Its commit was sent. A copy of it may pass although the answer was a refusal: only the record knows what became of it.
    commit_sent: bool,
    /// The answer to a write was lost. If its key was written before, the lock may lie higher than is known here.
    doubted: bool,
    /// Of a conditional one: whether its comparisons held.
    held: Option<bool>,
}

/// The timestamps of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamps {
    born: Timestamp,
    /// What it reads.
    read: Timestamp,
    /// It commits at or above.
    write: Timestamp,
    /// What was acknowledged before it began lies at or below.
    limit: Timestamp,
}

/// What was read, to be looked at again if the commit comes out higher.
#[derive(Debug, Default)]
struct Reads {
    spans: Vec<KeySpan>,
    bytes: usize,
}

/// Bytes of spans that are kept apart; beyond, all become one.
const READS_BYTES: usize = 256 << 10;

/// What a write is likely to have read first lies so far back at most.
const LOOKS_BACK: usize = 64;

impl Reads {
    fn insert(&mut self, span: KeySpan) {
        if self.spans.last() == Some(&span) {
            return;
        }
        self.bytes += span.start.as_bytes().len() + span.end.as_bytes().len();
        self.spans.push(span);
        if self.bytes > READS_BYTES {
            self.condense();
        }
    }

    /// Whether a key is among the last spans that were read.
    fn may_hold(&self, key: &Key) -> bool {
        self.spans.iter().rev().take(LOOKS_BACK).any(|span| span.contains(key))
    }

    /// Joins what overlaps; if that is still too much, everything.
    fn condense(&mut self) {
        self.spans.sort();
        let mut joined: Vec<KeySpan> = Vec::new();
        for span in std::mem::take(&mut self.spans) {
            match joined.last_mut() {
                Some(last) if span.start <= last.end => last.end = span.end.max(last.end.clone()),
                _ => joined.push(span),
            }
        }
        let weigh = |spans: &[KeySpan]| -> usize {
            spans.iter().map(|span| span.start.as_bytes().len() + span.end.as_bytes().len()).sum()
        };
        if weigh(&joined) > READS_BYTES / 2
            && let (Some(first), Some(last)) = (joined.first(), joined.last())
        {
            joined = vec![KeySpan { start: first.start.clone(), end: last.end.clone() }];
        }
        self.bytes = weigh(&joined);
        self.spans = joined;
    }
}

impl Router {
    /// Begins a transaction. Nothing is sent before its first operation.
    ///
    /// # Errors
    /// The clock may not be read, or the causality token lies so far ahead that nobody can have got it from this cluster.
    pub fn begin(&self, options: TxnOptions) -> Result<Txn, KvError> {
        let (id, latest) = (self.request_id()?, self.latest()?);
        if let Some(Past::At(timestamp)) = options.past
            && timestamp > latest
        {
            return Err(KvError::FutureTimestamp { timestamp });
        }
        options.token.map_or(Ok(()), |token| not_ahead(token, latest))?;
        Ok(self.begin_as(id, options, id.into()))
    }

    /// What any node's clock may have reached by now.
    fn latest(&self) -> Result<Timestamp, KvError> {
        let clock = &self.shared.clock;
        Ok(clock.now()?.plus(clock.max_offset()))
    }

    /// Waits until this node's clock has reached a timestamp that some answer had. What is asked of any node from then on comes
    /// after that answer.
    ///
    /// # Errors
    /// It is none of this cluster's, or the deadline came first.
    pub async fn reach(&self, token: Timestamp, deadline: Duration) -> Result<(), KvError> {
        not_ahead(token, self.latest()?)?;
        self.wait_for(token, deadline).await
    }

    /// Begins a transaction that does the intention of a client.
    fn begin_as(&self, commit_id: RequestId, options: TxnOptions, id: TxnId) -> Txn {
        Txn {
            router: self.clone(),
            options,
            id,
            commit_id,
            phase: Phase::Active,
            cause: None,
            clock: None,
            meta: None,
            seq: Seq::default(),
            savepoints: Vec::new(),
            ignored: Vec::new(),
            reads: Reads::default(),
            unfinished: None,
            bytes: 0,
            anchor: None,
            beating: Arc::default(),
            in_flight: BTreeMap::new(),
            sending: None,
            staged: false,
            commit_sent: false,
            doubted: false,
            held: None,
        }
    }
}

impl Txn {
    /// Which transaction.
    #[must_use]
    pub const fn id(&self) -> TxnId {
        self.id
    }

    /// What one asks with what became of it; `None` as long as it has locked nothing.
    #[must_use]
    pub fn handle(&self) -> Option<TxnHandle> {
        self.meta.as_ref().map(TxnHandle::from)
    }

    /// What it reads; `None` before its first operation.
    #[must_use]
    pub fn read_timestamp(&self) -> Option<Timestamp> {
        self.clock.map(|clock| clock.read)
    }

    /// Marks a moment to go back to.
    ///
    /// # Errors
    /// The transaction has failed, and may have written what its client was told it had not: that can only be taken back.
    pub fn savepoint(&mut self) -> Result<Savepoint, KvError> {
        self.check_active()?;
        self.savepoints.push(self.seq);
        Ok(Savepoint { seq: self.seq, depth: self.savepoints.len() - 1 })
    }

    fn has(&self, savepoint: Savepoint) -> bool {
        self.savepoints.get(savepoint.depth) == Some(&savepoint.seq)
    }

    /// Takes back all writes since a savepoint, which stays. Locks stay, too. A failed transaction may go on from there.
    ///
    /// # Errors
    /// It is no savepoint of this transaction, or was left behind by a rollback to an earlier one. `RetryTxn` if the answer to a
    /// write was lost.
    pub fn rollback_to(&mut self, savepoint: Savepoint) -> Result<(), KvError> {
        if !self.has(savepoint) || self.phase == Phase::Ended {
            return Err(KvError::Invalid { what: "the transaction has no such savepoint".to_owned() });
        }
        if self.beating.is_aborted() {
            return Err(self.aborted());
        }
        if self.doubted {
            // Committed below such a lock, the earlier write would be taken for a stray copy.
            let why = "the answer to one of its writes was lost".to_owned();
            return Err(KvError::RetryTxn { reason: RetryReason::AnswerLost, why, key: None, other: None });
        }
        self.savepoints.truncate(savepoint.depth + 1);
        // What is taken back need not be there.
        self.in_flight.retain(|_, seq| *seq <= savepoint.seq);
        if self.seq > savepoint.seq {
            self.ignore(SeqRange { from: savepoint.seq.next(), to: self.seq });
        }
        (self.phase, self.cause) = (Phase::Active, None);
        Ok(())
    }

    /// Takes writes back. What lies within them need not be named any more.
    fn ignore(&mut self, taken: SeqRange) {
        self.ignored.retain(|range| range.from < taken.from);
        match self.ignored.last_mut() {
            Some(last) if last.to.next() >= taken.from => last.to = last.to.max(taken.to),
            _ => self.ignored.push(taken),
        }
    }

    /// Forgets a savepoint, and those after it; what was written since stays.
    pub fn release(&mut self, savepoint: Savepoint) {
        if self.has(savepoint) {
            self.savepoints.truncate(savepoint.depth);
        }
    }

    /// The timestamps, taken from the clock at the first operation.
    fn stamps(&mut self) -> Result<Stamps, KvError> {
        if let Some(stamps) = self.clock {
            return Ok(stamps);
        }
        let (now, limit) = (self.router.shared.clock.now()?, self.router.latest()?);
        let floor = self.options.token.map_or(now, |token| now.max(token.next()));
        // Nothing of the past is uncertain.
        let past = |at| Stamps { born: at, read: at, write: at, limit: at };
        let stamps = match self.options.past {
            Some(Past::At(at)) => past(at),
            Some(Past::Within(bound)) => past(now.minus(bound).max(self.options.token.unwrap_or_default())),
            None => Stamps { born: floor, read: floor, write: floor, limit: limit.max(floor) },
        };
        self.clock = Some(stamps);
        let (shared, options) = (&self.router.shared, &self.options);
        shared.registry.insert(self.id, options.isolation, options.priority, &self.beating, shared.clock.mono());
        Ok(stamps)
    }

    /// Refuses to go on if it has become too old, or would commit after that time. One that reads the past holds up nobody: it
    /// goes on as long as the past is there.
    fn check_age(&self, at: Timestamp) -> Result<(), KvError> {
        let max = self.router.shared.config.txn.age_max;
        let Some(stamps) = self.clock.filter(|_| self.options.past.is_none()) else { return Ok(()) };
        let now = self.router.shared.clock.now().unwrap_or_default();
        if now.max(at) <= stamps.born.plus(max) { Ok(()) } else { Err(KvError::TxnTooOld { max }) }
    }

    /// Its record says that it is aborted: by others, or since it is too old.
    fn aborted(&self) -> KvError {
        let why = "another transaction needed its locks, or its heartbeats did not arrive".to_owned();
        self.check_age(Timestamp::ZERO).err().unwrap_or(KvError::TxnAborted { why, other: None })
    }

    /// The record will lie here, whatever is locked first.
    fn anchor_at(&mut self, key: Key) {
        self.anchor = Some(key);
    }

    fn is_serializable(&self) -> bool {
        self.options.isolation == Isolation::Serializable
    }
}

/// A token that nobody can have got from this cluster is refused.
fn not_ahead(token: Timestamp, latest: Timestamp) -> Result<(), KvError> {
    if token <= latest {
        return Ok(());
    }
    let what = format!("the causality token {token} lies further ahead than clocks may differ: it is not ours");
    Err(KvError::Invalid { what })
}

/// How an operation of a transaction is carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Call {
    wait: Wait,
    /// In the monotonic time of the router's clock.
    deadline: Duration,
    /// Whether it may lock something.
    locks: bool,
    /// It goes on with what another one began.
    is_piece: bool,
    pipelined: bool,
}

impl Call {
    const fn of(wait: Wait, deadline: Duration) -> Self {
        Self { wait, deadline, locks: false, is_piece: false, pipelined: false }
    }
}

impl Drop for Txn {
    fn drop(&mut self) {
        if self.phase != Phase::Ended {
            self.phase = Phase::Ended;
            self.give_up("dropped");
        }
        if self.clock.is_some() {
            self.router.shared.registry.remove(self.id);
        }
    }
}
