//! Batched writes of intents, and the staging steps of a parallel commit.
//!
//! A set of writes is sent in one round, with one request per range and one sequence number. That serves the flush of
//! a write buffer, a batch that is not buffered, and the last writes of any transaction. For a parallel commit, the
//! record is staged together with those. The transaction is then implicitly committed once the record is staged and
//! every write that it lists is present at or below the staged timestamp.
//!
//! One of the requests to the anchor's range carries the staging, so that both take one Raft command. The staging is a
//! request of its own only if nothing is written there.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_types::{
    Command, EndKind, InFlightWrite, Increment, Key, KeySpan, LockIf, Outcome, RangeDescriptor, RangeReply, Reply, Seq,
    Staging, Strength, Timestamp, TxnHeader, TxnOp, TxnOpResult, TxnRejection, Wait,
};
use futures::future::{BoxFuture, OptionFuture, join_all, join3};

use super::insert::needs_locks;
use crate::router::send::{Action, Failed, Target};
use crate::state::txn::buffer::{Mutation, write_bytes};
use crate::txn::parts::GroupWritten;
use crate::txn::retry::Retries;
use crate::txn::step::{more_severe, unexpected_reply};
use crate::txn::{REQUEST_BYTES_MAX, Txn, metrics};
use crate::{KvError, Router};

/// Maximum number of in-flight writes that a staged record may list, and maximum bytes of their keys. A larger
/// transaction commits explicitly.
const IN_FLIGHT_MAX: usize = 512;
const IN_FLIGHT_BYTES: usize = 64 << 10;

/// Maximum number of keys in one range request. This bounds the time for which it occupies the raftstore thread.
pub(crate) const GROUP_MAX: usize = 1024;
/// The same limit for a request that writes intents or resolves locks, where each further request would cost a Raft
/// command. It exceeds the number of writes in a full buffer of the default size.
pub(crate) const COMMAND_KEYS_MAX: usize = 8192;

/// A set of writes to distinct keys.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    /// Unconditional writes.
    pub(crate) blind: Vec<Mutation>,
    pub(crate) increments: Vec<Increment>,
    /// Whether the first attempt is rejected if a key has a version above the read timestamp, even at SERIALIZABLE.
    pub(crate) checks_versions: bool,
}

/// The result of sending a set of writes.
#[derive(Debug, Default)]
pub(crate) struct WriteOutcome {
    /// The new value of each incremented counter.
    pub(crate) numbers: BTreeMap<Key, i64>,
    /// The commit timestamp, if the record was staged and all writes are at or below it.
    pub(crate) committed: Option<Timestamp>,
}

/// The writes of one range request, and its result.
type Sent = (Vec<Mutation>, Result<RangeReply, Failed>);

/// The write request that also stages the record.
struct Carrier {
    /// The request's first key, which was in the anchor's range at lookup time.
    key: Key,
    staging: Staging,
    /// Whether the request has succeeded with the staging. If a split has separated `key` from the anchor, it is sent
    /// without, and the transaction commits explicitly.
    has_succeeded: AtomicBool,
}

impl Writes {
    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.blind.iter().map(|(key, _)| key).chain(self.increments.iter().map(|increment| &increment.key))
    }

    /// Returns the total size of the keys and values, in bytes.
    pub(crate) fn size(&self) -> usize {
        let blind = self.blind.iter().map(|(key, value)| write_bytes(key, value.as_ref()));
        blind.chain(self.increments.iter().map(|increment| write_bytes(&increment.key, None))).sum()
    }

    /// Returns whether the writes are few and small enough for a staged record to list them.
    pub(crate) fn may_stage(&self) -> bool {
        self.keys().count() <= IN_FLIGHT_MAX
            && self.keys().map(|key| key.as_bytes().len()).sum::<usize>() <= IN_FLIGHT_BYTES
    }
}

impl Router {
    /// Divides `keys`, which are sorted and each have the size of their write, into consecutive groups that one request
    /// of the transaction can carry. The groups follow the cached range boundaries, so they may be out of date.
    pub(crate) async fn group_by_range(
        &self,
        header: &TxnHeader,
        keys: &[(&Key, usize)],
        keys_max: usize,
        deadline: Duration,
    ) -> Vec<Range<usize>> {
        assert!(keys.is_sorted_by(|a, b| a.0 < b.0), "the {} keys of a batch must be sorted and distinct", keys.len());
        let (mut groups, mut bytes, mut end) = (Vec::<Range<usize>>::new(), 0, Key::MIN);
        for (index, (key, size)) in keys.iter().enumerate() {
            // Each lock stores a copy of the anchor key.
            let (size, is_same_range) = (size + header.meta.anchor.as_bytes().len(), **key < end);
            match groups.last_mut() {
                Some(group) if is_same_range && group.len() < keys_max && bytes + size <= REQUEST_BYTES_MAX => {
                    (group.end, bytes) = (index + 1, bytes + size);
                }
                _ => {
                    groups.push(index..index + 1);
                    bytes = size;
                }
            }
            // The end matters only for further keys, so a single key needs no lookup.
            if !is_same_range && index + 1 < keys.len() {
                end = self.range_end(key, deadline).await;
            }
        }
        groups
    }
}

impl Txn {
    /// Sends all writes concurrently with the next sequence number, and stages the record along with them if `stage` is
    /// set. If it is, the caller must consult the record before reporting an error.
    pub(crate) fn write_parallel(
        &mut self,
        writes: Writes,
        stage: bool,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<WriteOutcome, KvError>> {
        Box::pin(async move {
            if self.writes.has_unchecked_inserts() {
                // These intents would replace existing values.
                return Err(needs_locks());
            }
            let Some(first) = writes.keys().min().cloned() else { return Ok(WriteOutcome::default()) };
            let seq = self.writes.next_write_seq();
            let mut header = self.header(&first, seq, wait)?;
            self.held.rely_on(&mut header, writes.keys(), &self.writes);
            if writes.checks_versions {
                // Unlike a row lock, which returns values, a write aborts its transaction in a deadlock.
                (header.locking.condition, header.locking.omit_values) = (LockIf::Present, true);
            }
            // Increments are reads, so they must not move the read timestamp independently of each other.
            header.can_forward &= !stage && (writes.increments.is_empty() || writes.keys().count() == 1);
            self.router.start_heartbeat(&mut self.record, &header.meta);
            // Track the keys as locked before sending, because a write may be applied even if its response is lost.
            self.track_locks(writes.keys().cloned())?;
            let (router, heartbeat, at) = (self.router.clone(), Arc::clone(self.record.heartbeat()), header.write);
            let mut staging = stage.then(|| self.start_staging(&header, &writes));
            let groups = group_writes(&router, &header, writes.blind, deadline).await;
            let key =
                if stage { carrier_key(&router, &header, &groups, &writes.increments, deadline).await } else { None };
            let carrier =
                key.and_then(|key| Some(Carrier { key, staging: staging.take()?, has_succeeded: false.into() }));
            let carrier = carrier.as_ref();
            let record = staging.map(|staging| router.send_to_record(staging.record_op(&header), deadline));
            let add = |add: &Increment| send_increment(&router, &header, carrier, add.clone(), deadline);
            let adds: Vec<_> = writes.increments.iter().map(add).collect();
            let batches = write_groups(&router, &header, carrier, groups, deadline);
            let all = join3(batches, join_all(adds), OptionFuture::from(record));
            let Some((sent, added, record)) = heartbeat.unless_aborted(all).await else { return Err(self.aborted()) };

            let mut retries = Retries::new(true);
            let rejected = self.record_intents(sent, &mut retries);
            // If the range could not stage the record, its response has raised the write timestamp above `at`.
            let was_carried = carrier.is_some_and(|carrier| carrier.has_succeeded.load(Ordering::Relaxed));
            let mut staged = self.check_staged(record)? || was_carried;
            let (rejected, mut outcome, mut rejected_increments) = (rejected?, WriteOutcome::default(), Vec::new());
            for (increment, result) in writes.increments.into_iter().zip(added) {
                match result {
                    Ok(reply) => self.record_increment(increment.key, reply, &mut outcome)?,
                    Err(failed) => {
                        retries.record_failure(self, failed, &increment.key)?;
                        rejected_increments.push(increment);
                    }
                }
            }
            staged &= rejected.is_empty() && rejected_increments.is_empty();
            self.retry_writes(rejected, retries.clone(), &header, deadline).await?;
            for increment in rejected_increments {
                self.retry_increment(increment, retries.clone(), header.seq, deadline, &mut outcome).await?;
            }
            outcome.committed = self.timestamps.get().filter(|timestamps| staged && timestamps.write == at).map(|_| at);
            Ok(outcome)
        })
    }

    /// Returns the staging that must be sent next: the transaction commits at the header's write timestamp if all
    /// `writes` are present.
    fn start_staging(&mut self, header: &TxnHeader, writes: &Writes) -> Staging {
        self.assert_may_commit_at(header.write);
        self.state.send_staging();
        let in_flight = writes.keys().map(|key| InFlightWrite { key: key.clone(), seq: header.seq }).collect();
        Staging { in_flight, lock_spans: self.held.all().spans() }
    }

    /// Records the intents that were written. Returns the writes that were rejected because of newer versions.
    /// At SERIALIZABLE, only [`Writes::checks_versions`] causes that.
    fn record_intents(&mut self, sent: Vec<Sent>, retries: &mut Retries) -> Result<Vec<Mutation>, KvError> {
        let (mut rejected, mut failure) = (Vec::new(), None);
        for (writes, result) in sent {
            match result {
                Ok(reply) => {
                    self.handle_reply(reply)?;
                    for (key, value) in &writes {
                        self.held.confirm_intent(key, Strength::of_write(value.as_ref()), true, &self.writes);
                    }
                }
                Err(failed) => match retries.record_failure(self, failed, &writes[0].0) {
                    Ok(()) => rejected.extend(writes),
                    Err(error) => failure = Some(more_severe(failure, error)),
                },
            }
        }
        failure.map_or(Ok(rejected), Err)
    }

    /// Moves the read timestamp above the versions that writes were rejected for, and sends those writes again.
    async fn retry_writes(
        &mut self,
        mut writes: Vec<Mutation>,
        mut retries: Retries,
        first_attempt: &TxnHeader,
        deadline: Duration,
    ) -> Result<(), KvError> {
        while let Some((first, _)) = writes.first() {
            retries.begin_next(self, Vec::new, deadline).await?;
            let mut header = self.header(first, first_attempt.seq, first_attempt.wait)?;
            self.held.rely_on(&mut header, writes.iter().map(|(key, _)| key), &self.writes);
            let groups = group_writes(&self.router, &header, writes, deadline).await;
            let sent = write_groups(&self.router, &header, None, groups, deadline);
            let Some(sent) = self.record.heartbeat().unless_aborted(sent).await else { return Err(self.aborted()) };
            writes = self.record_intents(sent, &mut retries)?;
        }
        Ok(())
    }

    /// Interprets the response to a separate staging request, if any. Returns whether the record is now staged.
    fn check_staged(&mut self, record: Option<Result<Reply, Failed>>) -> Result<bool, KvError> {
        match record {
            None => Ok(false),
            Some(Ok(Reply::Staged)) => Ok(true),
            Some(Ok(Reply::Ended(Outcome::Aborted))) => Err(self.aborted()),
            Some(Ok(_)) => Err(unexpected_reply()),
            Some(Err(Failed::Rejected(TxnRejection::Pushed { above }))) => {
                self.timestamps.forward_write(above.next());
                Ok(false)
            }
            Some(Err(failed)) => Err(failed.into()),
        }
    }

    fn record_increment(&mut self, key: Key, reply: RangeReply, outcome: &mut WriteOutcome) -> Result<(), KvError> {
        let (TxnOpResult::Number(value), _) = self.handle_reply(reply)? else { return Err(unexpected_reply()) };
        self.reads.record(KeySpan::point(key.clone()));
        outcome.numbers.insert(key, value);
        Ok(())
    }

    /// Retries an increment whose counter changed after the read timestamp.
    async fn retry_increment(
        &mut self,
        increment: Increment,
        mut retries: Retries,
        seq: Seq,
        deadline: Duration,
        outcome: &mut WriteOutcome,
    ) -> Result<(), KvError> {
        loop {
            retries.begin_next(self, Vec::new, deadline).await?;
            let header = self.header(&increment.key, seq, Wait::Block)?;
            match send_increment(&self.router, &header, None, increment.clone(), deadline).await {
                Ok(reply) => return self.record_increment(increment.key, reply, outcome),
                Err(failed) => retries.record_failure(self, failed, &increment.key)?,
            }
        }
    }

    /// Ends a transaction that is implicitly committed, and marks its record as committed in the background.
    pub(crate) fn finish_parallel_commit(&mut self, at: Timestamp) {
        self.mark_committed();
        assert!(
            !self.held.are_condensed(),
            "transaction {} has staged its record with condensed locks",
            self.record.id()
        );
        metrics::count_commit(&self.router, metrics::CommitPath::Parallel);
        if let Some(meta) = self.record.meta() {
            let locks = self.held.all().keys().clone();
            self.router.finish_staged(meta.clone(), at, self.writes.ignored().to_vec(), locks, self.may_be_local());
        }
    }

    /// Handles a commit failure. If the record may be staged or committed, first tries to abort it. Returns `error` if
    /// the transaction is aborted, or the commit timestamp if it committed after all.
    pub(crate) async fn abort_or_confirm_commit(
        &mut self,
        error: KvError,
        deadline: Duration,
    ) -> Result<Timestamp, KvError> {
        let Some(meta) = self.record.meta().filter(|_| self.state.may_have_committed()).cloned() else {
            return Err(error);
        };
        // The failure may have been the deadline itself, so allow some extra time.
        let until = deadline.max(self.router.shared.clock.mono() + GRACE);
        match self.end(&meta, EndKind::Abort, until).await {
            Ok(Outcome::Aborted) => {
                self.state.confirm_abort();
                self.state.record_cause(&error);
                self.abort("error");
                Err(error)
            }
            Ok(Outcome::Committed { at }) => {
                self.mark_committed();
                self.await_clock(at, until).await?;
                Ok(at)
            }
            Err(_) => {
                Err(self.commit_unknown(&meta, format!("the record could not be reached after this error: {error}")))
            }
        }
    }
}

/// Minimum time allowed for aborting the record after a failed commit, even past the caller's deadline.
const GRACE: Duration = Duration::from_secs(2);

/// Divides writes into the groups that are sent concurrently.
async fn group_writes(
    router: &Router,
    header: &TxnHeader,
    mut writes: Vec<Mutation>,
    deadline: Duration,
) -> Vec<Vec<Mutation>> {
    writes.sort_by(|a, b| a.0.cmp(&b.0));
    let sizes: Vec<_> = writes.iter().map(|(key, value)| (key, write_bytes(key, value.as_ref()))).collect();
    let groups = router.group_by_range(header, &sizes, COMMAND_KEYS_MAX, deadline).await;
    groups.into_iter().map(|group| writes[group].to_vec()).collect()
}

/// Returns the first key of a request that goes to the anchor's range, if there is one.
async fn carrier_key(
    router: &Router,
    header: &TxnHeader,
    groups: &[Vec<Mutation>],
    increments: &[Increment],
    deadline: Duration,
) -> Option<Key> {
    let owner = router.find(&Target::Key(header.meta.anchor.clone()), deadline).await.ok()?;
    let mut firsts = groups.iter().map(|group| &group[0].0).chain(increments.iter().map(|increment| &increment.key));
    firsts.find(|key| owner.span.contains(key)).cloned()
}

/// Sends the write that `op` builds for the range of `key`, which is its first key. Adds the staging if this is the
/// `carrier`.
async fn send_write(
    router: &Router,
    header: &TxnHeader,
    carrier: Option<&Carrier>,
    key: &Key,
    deadline: Duration,
    mut op: impl FnMut(&RangeDescriptor) -> TxnOp + Send,
) -> Result<RangeReply, Failed> {
    let (carrier, anchor) = (carrier.filter(|carrier| carrier.key == *key), &header.meta.anchor);
    let build = |owner: &RangeDescriptor| {
        let staging = carrier.filter(|_| owner.span.contains(anchor)).map(|carrier| Box::new(carrier.staging.clone()));
        Action::Send(Command::Txn { header: Box::new(TxnHeader { staging, ..header.clone() }), op: op(owner) })
    };
    let (reply, owner) = router.send(&Target::Key(key.clone()), deadline, build).await?;
    if let Some(carrier) = carrier {
        carrier.has_succeeded.store(owner.span.contains(anchor), Ordering::Relaxed);
    }
    Ok(reply)
}

async fn send_increment(
    router: &Router,
    header: &TxnHeader,
    carrier: Option<&Carrier>,
    increment: Increment,
    deadline: Duration,
) -> Result<RangeReply, Failed> {
    let op = |_: &RangeDescriptor| TxnOp::Increment(increment.clone());
    send_write(router, header, carrier, &increment.key, deadline, op).await
}

/// Writes all groups of intents concurrently, and returns the result of every request.
async fn write_groups(
    router: &Router,
    header: &TxnHeader,
    carrier: Option<&Carrier>,
    groups: Vec<Vec<Mutation>>,
    deadline: Duration,
) -> Vec<Sent> {
    let requests: Vec<_> =
        groups.into_iter().map(|group| write_group(router, header, carrier, group, deadline)).collect();
    join_all(requests).await.into_iter().flatten().collect()
}

/// Writes a group of intents that lay in one range at lookup time. Uses several requests if the range has split since,
/// or if the intents do not fit in one command. Stops at the first request that fails.
async fn write_group(
    router: &Router,
    header: &TxnHeader,
    carrier: Option<&Carrier>,
    mut rest: Vec<Mutation>,
    deadline: Duration,
) -> Vec<Sent> {
    let held = rest.iter().filter_map(|(key, _)| Some((key.clone(), *header.held.get(key)?))).collect();
    let (header, mut sent) = (&TxnHeader { held, ..header.clone() }, Vec::new());
    while let Some((first, _)) = rest.first() {
        let mut done = 1;
        let op = |owner: &RangeDescriptor| {
            done = rest.iter().take_while(|(key, _)| owner.span.contains(key)).count().max(1);
            TxnOp::Batch { writes: rest[..done].to_vec() }
        };
        let result = send_write(router, header, carrier, first, deadline, op).await;
        let done = match &result {
            Ok(RangeReply { reply: Reply::Txn { result: TxnOpResult::WrittenUpTo(next), .. }, .. }) => {
                rest.partition_point(|(key, _)| key < next).clamp(1, done)
            }
            Ok(_) => done,
            Err(_) => rest.len(),
        };
        sent.push((rest.drain(..done).collect(), result));
    }
    sent
}

/// Writes a group of streamed intents. Returns `None` unless all are known to be written.
pub(crate) async fn try_write_group(
    router: &Router,
    header: &TxnHeader,
    writes: Vec<Mutation>,
    deadline: Duration,
) -> Option<GroupWritten> {
    let (mut highest, mut should_yield) = (Timestamp::ZERO, false);
    for (_, result) in write_group(router, header, None, writes, deadline).await {
        // A key that must be absent but exists is reported without a lock.
        let Reply::Txn { locked: Some(at), result } = result.ok()?.reply else { return None };
        highest = highest.max(at);
        should_yield |= result == TxnOpResult::WrittenShouldYield;
    }
    Some(GroupWritten { at: highest, should_yield })
}
