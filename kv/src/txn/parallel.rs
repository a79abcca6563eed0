//! Concurrent execution of one-shot transactions, and the staging steps of a parallel commit.
//!
//! All reads are sent in one round, and all writes in the next. For a parallel commit, the record is staged together
//! with the writes. The transaction is then implicitly committed once the record is staged and every write that it
//! lists is present at or below the staged timestamp.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    Command, ConditionalTxn, EndKind, EndTxn, InFlightWrite, Increment, Key, KeySpan, Outcome, RangeDescriptor,
    RangeReply, RecordOp, Reply, Row, Seq, SeqRange, Staged, Timestamp, TxnHeader, TxnMeta, TxnOp, TxnOpResult,
    TxnRejection, Wait,
};
use futures::future::{OptionFuture, join, join_all};
use futures::stream::{self, StreamExt};

use super::heartbeat::spans;
use super::operations::OP_ATTEMPTS_MAX;
use super::{Phase, REQUEST_BYTES_MAX, Txn};
use crate::send::{Action, Failed, Target};
use crate::{KvError, RetryReason, Router};

/// Maximum number of in-flight writes that a staged record may list, and maximum bytes of their keys. A larger
/// transaction commits explicitly.
pub(super) const IN_FLIGHT_MAX: usize = 512;
pub(super) const IN_FLIGHT_BYTES: usize = 64 << 10;

/// Maximum number of writes in one range request. This bounds the time for which it occupies the raftstore thread.
const GROUP_MAX: usize = 1024;

/// A set of writes to distinct keys.
#[derive(Debug, Default)]
pub(super) struct Writes {
    /// Unconditional writes. `None` deletes the key.
    pub(super) blind: Vec<(Key, Option<Bytes>)>,
    pub(super) increments: Vec<Increment>,
}

/// The result of sending a set of writes.
#[derive(Debug, Default)]
pub(super) struct WriteOutcome {
    /// The new value of each incremented counter.
    pub(super) numbers: BTreeMap<Key, i64>,
    /// The commit timestamp, if the record was staged and all writes are at or below it.
    pub(super) committed: Option<Timestamp>,
}

/// Number of reads that are sent concurrently.
const CONCURRENT_READS: usize = 64;

impl Writes {
    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.blind.iter().map(|(key, _)| key).chain(self.increments.iter().map(|increment| &increment.key))
    }

    fn size(&self) -> usize {
        let values = self.blind.iter().map(|(_, value)| value.as_ref().map_or(0, Bytes::len));
        values.sum::<usize>() + self.keys().map(|key| key.as_bytes().len()).sum::<usize>()
    }

    /// Returns whether the writes are few and small enough for a staged record to list them.
    pub(super) fn may_stage(&self) -> bool {
        self.keys().count() <= IN_FLIGHT_MAX
            && self.keys().map(|key| key.as_bytes().len()).sum::<usize>() <= IN_FLIGHT_BYTES
    }
}

impl Txn {
    /// Reads distinct keys concurrently, refreshing and retrying those that find an uncertain version.
    pub(super) async fn read_parallel(
        &mut self,
        keys: Vec<Key>,
        deadline: Duration,
    ) -> Result<BTreeMap<Key, Option<Row>>, KvError> {
        let mut found = BTreeMap::new();
        let Some(first) = keys.first().cloned() else { return Ok(found) };
        self.timestamps()?;
        self.seq = self.seq.next();
        let (router, mut wanted, mut bytes) = (self.router.clone(), keys, 0);
        for _ in 0..OP_ATTEMPTS_MAX {
            let mut header = self.header(&first, self.seq, Wait::Block)?;
            header.can_forward &= wanted.len() == 1;
            let requests = wanted.iter().map(|key| {
                let op = TxnOp::Get { key: key.clone(), lock: None };
                send_op(&router, &header, key, op, deadline)
            });
            let requests: Vec<_> = requests.collect();
            let mut results = stream::iter(requests).buffered(CONCURRENT_READS);
            let (mut retries, mut newer) = (Vec::new(), Timestamp::ZERO);
            for key in &wanted {
                let Some(result) = results.next().await else { return Err(self.unexpected_reply()) };
                match result {
                    Ok(reply) => {
                        let (TxnOpResult::Row(row), _) = self.handle_reply(reply)? else {
                            return Err(self.unexpected_reply());
                        };
                        bytes += row.as_ref().map_or(0, |row| row.value.len());
                        if bytes > ConditionalTxn::READ_BYTES_MAX {
                            let message = format!(
                                "the transaction reads more than {} bytes: read fewer keys",
                                ConditionalTxn::READ_BYTES_MAX
                            );
                            return Err(KvError::Invalid { message });
                        }
                        self.reads.insert(KeySpan::point(key.clone()));
                        found.insert(key.clone(), row);
                    }
                    Err(failed) => {
                        newer = newer.max(failed.newer()?);
                        retries.push(key.clone());
                    }
                }
            }
            drop(results);
            if retries.is_empty() {
                return Ok(found);
            }
            let now = router.shared.clock.now()?;
            self.refresh_to(newer.max(now), deadline).await?;
            wanted = retries;
        }
        Err(repeated_conflict(&first))
    }

    /// Sends all writes concurrently, and stages the record along with them if `stage` is set. If it is, the caller
    /// must consult the record before reporting an error.
    pub(super) async fn write_parallel(
        &mut self,
        writes: Writes,
        stage: bool,
        deadline: Duration,
    ) -> Result<WriteOutcome, KvError> {
        let Some(first) = writes.keys().min().cloned() else { return Ok(WriteOutcome::default()) };
        self.timestamps()?;
        self.seq = self.seq.next();
        let mut header = self.header(&first, self.seq, Wait::Block)?;
        header.can_forward &= !stage && writes.blind.len() + writes.increments.len() == 1;
        self.start_heartbeat(header.meta.clone());
        // Track the keys as locked before sending, because a write may be applied even if its response is lost.
        let size = writes.size();
        self.track_locks(writes.keys().cloned().collect(), size, None)?;
        let (router, at) = (self.router.clone(), header.write);
        let record = stage.then(|| {
            let in_flight = writes.keys().map(|key| InFlightWrite { key: key.clone(), seq: header.seq }).collect();
            let lock_spans = spans(&self.heartbeat.locks());
            self::stage(&router, &header.meta, at, in_flight, Vec::new(), lock_spans, deadline)
        });
        assert!(!self.staging_sent, "transaction {} must not stage its record twice", self.id);
        self.staging_sent = stage;
        let intents = write_intents(&router, &header, writes.blind, deadline);
        let adds = writes
            .increments
            .iter()
            .map(|increment| send_op(&router, &header, &increment.key, TxnOp::Increment(increment.clone()), deadline));
        let (locked, (added, record)) = join(intents, join(join_all(adds), OptionFuture::from(record))).await;

        let mut staged = self.check_staged(record)?;
        if let Some(timestamps) = &mut self.timestamps {
            timestamps.write = timestamps.write.max(locked?);
        }
        let (mut outcome, mut retries, mut newer) = (WriteOutcome::default(), Vec::new(), Timestamp::ZERO);
        for (increment, result) in writes.increments.into_iter().zip(added) {
            match result {
                Ok(reply) => self.record_increment(increment.key, reply, &mut outcome)?,
                Err(failed) => {
                    newer = newer.max(failed.newer()?);
                    retries.push(increment);
                }
            }
        }
        if !retries.is_empty() {
            staged = false;
            let now = router.shared.clock.now()?;
            self.refresh_to(newer.max(now), deadline).await?;
            for increment in retries {
                self.retry_increment(increment, header.seq, deadline, &mut outcome).await?;
            }
        }
        outcome.committed = self.timestamps.filter(|timestamps| staged && timestamps.write == at).map(|_| at);
        Ok(outcome)
    }

    /// Interprets the response to a staging request, if one was sent. Returns whether the record is now staged.
    pub(super) fn check_staged(&mut self, record: Option<Result<Reply, Failed>>) -> Result<bool, KvError> {
        match record {
            None => Ok(false),
            Some(Ok(Reply::Staged)) => Ok(true),
            Some(Ok(Reply::Ended(Outcome::Aborted))) => Err(self.aborted()),
            Some(Ok(_)) => Err(self.unexpected_reply()),
            Some(Err(Failed::Rejected(TxnRejection::Pushed { above }))) => {
                if let Some(timestamps) = &mut self.timestamps {
                    timestamps.write = timestamps.write.max(above.next());
                }
                Ok(false)
            }
            Some(Err(failed)) => Err(failed.into()),
        }
    }

    fn record_increment(&mut self, key: Key, reply: RangeReply, outcome: &mut WriteOutcome) -> Result<(), KvError> {
        let (TxnOpResult::Number(value), locked) = self.handle_reply(reply)? else {
            return Err(self.unexpected_reply());
        };
        if let (Some(timestamps), Some(locked)) = (&mut self.timestamps, locked) {
            timestamps.write = timestamps.write.max(locked);
        }
        self.reads.insert(KeySpan::point(key.clone()));
        outcome.numbers.insert(key, value);
        Ok(())
    }

    /// Retries an increment whose counter changed after the read timestamp.
    async fn retry_increment(
        &mut self,
        increment: Increment,
        seq: Seq,
        deadline: Duration,
        outcome: &mut WriteOutcome,
    ) -> Result<(), KvError> {
        for _ in 0..OP_ATTEMPTS_MAX {
            let header = self.header(&increment.key, seq, Wait::Block)?;
            let op = TxnOp::Increment(increment.clone());
            match send_op(&self.router, &header, &increment.key, op, deadline).await {
                Ok(reply) => return self.record_increment(increment.key, reply, outcome),
                Err(failed) => {
                    let now = self.router.shared.clock.now()?;
                    self.refresh_to(failed.newer()?.max(now), deadline).await?;
                }
            }
        }
        Err(repeated_conflict(&increment.key))
    }

    /// Ends a transaction that is implicitly committed, and marks its record as committed in the background.
    pub(super) fn finish_parallel_commit(&mut self, at: Timestamp) {
        self.phase = Phase::Ended;
        self.heartbeat.stop();
        if let Some(meta) = &self.meta {
            let locks = self.heartbeat.locks().iter().cloned().collect();
            self.router.finish_staged(meta.clone(), at, self.ignored.clone(), locks, self.may_be_local());
        }
    }

    /// Handles a commit failure. If the record may be staged or committed, first tries to abort it. Returns `error` if
    /// the transaction is aborted, or the commit timestamp if it committed after all.
    pub(super) async fn abort_or_confirm_commit(
        &mut self,
        error: KvError,
        deadline: Duration,
    ) -> Result<Timestamp, KvError> {
        let Some(meta) = self.meta.clone().filter(|_| self.staging_sent || self.commit_sent) else { return Err(error) };
        // The failure may have been the deadline itself, so allow some extra time.
        let until = deadline.max(self.router.shared.clock.mono() + GRACE);
        let ended = self.end(&meta, EndKind::Abort, until).await;
        self.phase = Phase::Ended;
        match ended {
            Ok(Outcome::Aborted) => {
                self.record_cause(&error);
                self.abort("error");
                Err(error)
            }
            Ok(Outcome::Committed { at }) => {
                self.heartbeat.stop();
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

fn repeated_conflict(key: &Key) -> KvError {
    let message = format!("its read of {key} repeatedly conflicted with newer writes");
    KvError::RetryTxn { reason: RetryReason::WriteTooOld, message, key: Some(key.clone()), other: None }
}

async fn send_op(
    router: &Router,
    header: &TxnHeader,
    key: &Key,
    op: TxnOp,
    deadline: Duration,
) -> Result<RangeReply, Failed> {
    let build = |_: &RangeDescriptor| Action::Send(Command::Txn { header: Box::new(header.clone()), op: op.clone() });
    Ok(router.send(&Target::Key(key.clone()), deadline, build).await?.0)
}

/// Stages the transaction record: the transaction commits at `at` if all `in_flight` writes are present.
pub(super) async fn stage(
    router: &Router,
    meta: &TxnMeta,
    at: Timestamp,
    in_flight: Vec<InFlightWrite>,
    ignored: Vec<SeqRange>,
    lock_spans: Vec<KeySpan>,
    deadline: Duration,
) -> Result<Reply, Failed> {
    let kind = EndKind::Stage(Staged { at, in_flight });
    let end = EndTxn { ignored, ..EndTxn::new(meta.clone(), kind, lock_spans) };
    router.send_to_record(RecordOp::End(end), deadline).await
}

/// Writes intents concurrently, batched by range. Returns the highest timestamp of any intent.
async fn write_intents(
    router: &Router,
    header: &TxnHeader,
    mut writes: Vec<(Key, Option<Bytes>)>,
    deadline: Duration,
) -> Result<Timestamp, Failed> {
    writes.sort_by(|a, b| a.0.cmp(&b.0));
    // Each lock stores a copy of the anchor key, so a long anchor requires smaller batches.
    let group_max = (REQUEST_BYTES_MAX / header.meta.anchor.as_bytes().len().max(1)).min(GROUP_MAX);
    let mut groups: Vec<Vec<(Key, Option<Bytes>)>> = Vec::new();
    let mut owner: Option<std::sync::Arc<RangeDescriptor>> = None;
    for write in writes {
        match (&owner, groups.last_mut()) {
            (Some(owner), Some(group)) if group.len() < group_max && owner.span.contains(&write.0) => group.push(write),
            _ => {
                owner = Some(router.find(&Target::Key(write.0.clone()), deadline).await?);
                groups.push(vec![write]);
            }
        }
    }
    let locked = join_all(groups.into_iter().map(|group| write_group(router, header, group, deadline))).await;
    locked.into_iter().try_fold(Timestamp::ZERO, |highest, locked| Ok(highest.max(locked?)))
}

/// Writes a group of intents that lay in one range at lookup time. Uses several requests if the range has split since.
async fn write_group(
    router: &Router,
    header: &TxnHeader,
    group: Vec<(Key, Option<Bytes>)>,
    deadline: Duration,
) -> Result<Timestamp, Failed> {
    let (mut rest, mut highest) = (&group[..], Timestamp::ZERO);
    while let Some((first, _)) = rest.first() {
        let mut done = 1;
        let build = |owner: &RangeDescriptor| {
            done = rest.iter().take_while(|(key, _)| owner.span.contains(key)).count().max(1);
            let op = TxnOp::Batch { writes: rest[..done].to_vec() };
            Action::Send(Command::Txn { header: Box::new(header.clone()), op })
        };
        let (reply, _) = router.send(&Target::Key(first.clone()), deadline, build).await?;
        if let Reply::Txn { locked: Some(locked), .. } = reply.reply {
            highest = highest.max(locked);
        }
        rest = &rest[done..];
    }
    Ok(highest)
}
