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
use super::operate::MENDED_MAX;
use super::{Phase, STEP_BYTES, Txn};
use crate::send::{Cut, Failed, Place};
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
    pub(super) blind: Vec<(Key, Option<Bytes>)>,
    pub(super) increments: Vec<Increment>,
}

/// The result of sending a set of writes.
#[derive(Debug, Default)]
pub(super) struct Laid {
    /// The new value of each incremented counter.
    pub(super) numbers: BTreeMap<Key, i64>,
    /// The commit timestamp, if the record was staged and all writes are at or below it.
    pub(super) committed: Option<Timestamp>,
}

/// Number of reads that are sent concurrently.
const READS_AT_ONCE: usize = 64;

impl Writes {
    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.blind.iter().map(|(key, _)| key).chain(self.increments.iter().map(|increment| &increment.key))
    }

    fn weight(&self) -> usize {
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
    pub(super) async fn read_at_once(
        &mut self,
        keys: Vec<Key>,
        deadline: Duration,
    ) -> Result<BTreeMap<Key, Option<Row>>, KvError> {
        let mut found = BTreeMap::new();
        let Some(first) = keys.first().cloned() else { return Ok(found) };
        self.stamps()?;
        self.seq = self.seq.next();
        let (router, mut wanted, mut bytes) = (self.router.clone(), keys, 0);
        for _ in 0..MENDED_MAX {
            let mut header = self.header(&first, self.seq, Wait::Block)?;
            header.can_forward &= wanted.len() == 1;
            let asked = wanted.iter().map(|key| {
                let op = TxnOp::Get { key: key.clone(), lock: None };
                ask(&router, &header, key, op, deadline)
            });
            let asked: Vec<_> = asked.collect();
            let mut answers = stream::iter(asked).buffered(READS_AT_ONCE);
            let (mut again, mut newer) = (Vec::new(), Timestamp::ZERO);
            for key in &wanted {
                let Some(answer) = answers.next().await else { return Err(self.strange()) };
                match answer {
                    Ok(reply) => {
                        let (TxnOpResult::Row(row), _) = self.took(reply)? else { return Err(self.strange()) };
                        bytes += row.as_ref().map_or(0, |row| row.value.len());
                        if bytes > ConditionalTxn::READ_BYTES_MAX {
                            let what = format!(
                                "it reads more than {} bytes: read less at once",
                                ConditionalTxn::READ_BYTES_MAX
                            );
                            return Err(KvError::Invalid { what });
                        }
                        self.reads.insert(KeySpan::point(key.clone()));
                        found.insert(key.clone(), row);
                    }
                    Err(failed) => {
                        newer = newer.max(failed.newer()?);
                        again.push(key.clone());
                    }
                }
            }
            drop(answers);
            if again.is_empty() {
                return Ok(found);
            }
            let now = router.shared.clock.now()?;
            self.refresh_to(newer.max(now), deadline).await?;
            wanted = again;
        }
        Err(again_and_again(&first))
    }

    /// Sends all writes concurrently, and stages the record along with them if `stage` is set. If it is, the caller
    /// must consult the record before reporting an error.
    pub(super) async fn write_at_once(
        &mut self,
        writes: Writes,
        stage: bool,
        deadline: Duration,
    ) -> Result<Laid, KvError> {
        let Some(first) = writes.keys().min().cloned() else { return Ok(Laid::default()) };
        self.stamps()?;
        self.seq = self.seq.next();
        let mut header = self.header(&first, self.seq, Wait::Block)?;
        header.can_forward &= !stage && writes.blind.len() + writes.increments.len() == 1;
        self.anchor(header.meta.clone());
        // Track the keys as locked before sending, because a write may be applied even if its response is lost.
        let weight = writes.weight();
        self.hold(writes.keys().cloned().collect(), weight, None)?;
        let (router, at) = (self.router.clone(), header.write);
        let record = stage.then(|| {
            let in_flight = writes.keys().map(|key| InFlightWrite { key: key.clone(), seq: header.seq }).collect();
            let lock_spans = spans(&self.beating.locks());
            self::stage(&router, &header.meta, at, in_flight, Vec::new(), lock_spans, deadline)
        });
        self.staged = stage;
        let lays = lay_all(&router, &header, writes.blind, deadline);
        let adds = writes
            .increments
            .iter()
            .map(|increment| ask(&router, &header, &increment.key, TxnOp::Increment(increment.clone()), deadline));
        let (locked, (added, record)) = join(lays, join(join_all(adds), OptionFuture::from(record))).await;

        let mut staged = self.judge_record(record)?;
        if let Some(clock) = &mut self.clock {
            clock.write = clock.write.max(locked?);
        }
        let (mut laid, mut again, mut newer) = (Laid::default(), Vec::new(), Timestamp::ZERO);
        for (increment, answer) in writes.increments.into_iter().zip(added) {
            match answer {
                Ok(reply) => self.added(increment.key, reply, &mut laid)?,
                Err(failed) => {
                    newer = newer.max(failed.newer()?);
                    again.push(increment);
                }
            }
        }
        if !again.is_empty() {
            staged = false;
            let now = router.shared.clock.now()?;
            self.refresh_to(newer.max(now), deadline).await?;
            for increment in again {
                self.add_again(increment, header.seq, deadline, &mut laid).await?;
            }
        }
        laid.committed = self.clock.filter(|clock| staged && clock.write == at).map(|_| at);
        Ok(laid)
    }

    /// Interprets the response to a staging request, if one was sent. Returns whether the record is now staged.
    pub(super) fn judge_record(&mut self, record: Option<Result<Reply, Failed>>) -> Result<bool, KvError> {
        match record {
            None => Ok(false),
            Some(Ok(Reply::Staged)) => Ok(true),
            Some(Ok(Reply::Ended(Outcome::Aborted))) => Err(self.aborted()),
            Some(Ok(_)) => Err(self.strange()),
            Some(Err(Failed::Refused(TxnRejection::Pushed { above }))) => {
                if let Some(clock) = &mut self.clock {
                    clock.write = clock.write.max(above.next());
                }
                Ok(false)
            }
            Some(Err(failed)) => Err(failed.into()),
        }
    }

    fn added(&mut self, key: Key, reply: RangeReply, laid: &mut Laid) -> Result<(), KvError> {
        let (TxnOpResult::Number(value), locked) = self.took(reply)? else { return Err(self.strange()) };
        if let (Some(clock), Some(locked)) = (&mut self.clock, locked) {
            clock.write = clock.write.max(locked);
        }
        self.reads.insert(KeySpan::point(key.clone()));
        laid.numbers.insert(key, value);
        Ok(())
    }

    /// Retries an increment whose counter changed after the read timestamp.
    async fn add_again(
        &mut self,
        increment: Increment,
        seq: Seq,
        deadline: Duration,
        laid: &mut Laid,
    ) -> Result<(), KvError> {
        for _ in 0..MENDED_MAX {
            let header = self.header(&increment.key, seq, Wait::Block)?;
            let op = TxnOp::Increment(increment.clone());
            match ask(&self.router, &header, &increment.key, op, deadline).await {
                Ok(reply) => return self.added(increment.key, reply, laid),
                Err(failed) => {
                    let now = self.router.shared.clock.now()?;
                    self.refresh_to(failed.newer()?.max(now), deadline).await?;
                }
            }
        }
        Err(again_and_again(&increment.key))
    }

    /// Ends a transaction that is implicitly committed, and marks its record as committed in the background.
    pub(super) fn committed_by_stage(&mut self, at: Timestamp) {
        self.phase = Phase::Ended;
        self.beating.stop();
        if let Some(meta) = &self.meta {
            let locks = self.beating.locks().iter().cloned().collect();
            self.router.finish_staged(meta.clone(), at, self.ignored.clone(), locks, self.may_be_local());
        }
    }

    /// Handles a commit failure. If the record may be staged or committed, tries to abort it and returns its verdict:
    /// `error` if it is aborted, or the commit timestamp if the transaction committed after all.
    pub(super) async fn give_up_staged(&mut self, error: KvError, deadline: Duration) -> Result<Timestamp, KvError> {
        let Some(meta) = self.meta.clone().filter(|_| self.staged || self.commit_sent) else { return Err(error) };
        // The failure may have been the deadline itself, so allow some extra time.
        let until = deadline.max(self.router.shared.clock.mono() + GRACE);
        let ended = self.end(&meta, EndKind::Abort, until).await;
        self.phase = Phase::Ended;
        match ended {
            Ok(Outcome::Aborted) => {
                self.fails_by(&error);
                self.give_up("error");
                Err(error)
            }
            Ok(Outcome::Committed { at }) => {
                self.beating.stop();
                self.await_clock(at, until).await?;
                Ok(at)
            }
            Err(_) => Err(self.settle(&meta, format!("its record did not answer after: {error}"))),
        }
    }
}

/// Minimum time allowed for aborting the record after a failed commit, even past the caller's deadline.
const GRACE: Duration = Duration::from_secs(2);

fn again_and_again(key: &Key) -> KvError {
    let why = format!("others wrote {key}, which it reads, again and again");
    KvError::RetryTxn { reason: RetryReason::WriteTooOld, why, key: Some(key.clone()), other: None }
}

async fn ask(
    router: &Router,
    header: &TxnHeader,
    key: &Key,
    op: TxnOp,
    deadline: Duration,
) -> Result<RangeReply, Failed> {
    let cut = |_: &RangeDescriptor| Cut::Ask(Command::Txn { header: Box::new(header.clone()), op: op.clone() });
    Ok(router.send(&Place::Of(key.clone()), deadline, cut).await?.0)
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
    router.ask_record(RecordOp::End(end), deadline).await
}

/// Writes intents concurrently, batched by range. Returns the highest timestamp of any intent.
async fn lay_all(
    router: &Router,
    header: &TxnHeader,
    mut writes: Vec<(Key, Option<Bytes>)>,
    deadline: Duration,
) -> Result<Timestamp, Failed> {
    writes.sort_by(|a, b| a.0.cmp(&b.0));
    // Each lock stores a copy of the anchor key, so a long anchor requires smaller batches.
    let most = (STEP_BYTES / header.meta.anchor.as_bytes().len().max(1)).min(GROUP_MAX);
    let mut groups: Vec<Vec<(Key, Option<Bytes>)>> = Vec::new();
    let mut owner: Option<std::sync::Arc<RangeDescriptor>> = None;
    for write in writes {
        match (&owner, groups.last_mut()) {
            (Some(owner), Some(group)) if group.len() < most && owner.span.contains(&write.0) => group.push(write),
            _ => {
                owner = Some(router.find(&Place::Of(write.0.clone()), deadline).await?);
                groups.push(vec![write]);
            }
        }
    }
    let locked = join_all(groups.into_iter().map(|group| lay(router, header, group, deadline))).await;
    locked.into_iter().try_fold(Timestamp::ZERO, |highest, locked| Ok(highest.max(locked?)))
}

/// Writes a group of intents that lay in one range at lookup time. Uses several requests if the range has split since.
async fn lay(
    router: &Router,
    header: &TxnHeader,
    group: Vec<(Key, Option<Bytes>)>,
    deadline: Duration,
) -> Result<Timestamp, Failed> {
    let (mut rest, mut highest) = (&group[..], Timestamp::ZERO);
    while let Some((first, _)) = rest.first() {
        let mut done = 1;
        let cut = |owner: &RangeDescriptor| {
            done = rest.iter().take_while(|(key, _)| owner.span.contains(key)).count().max(1);
            let op = TxnOp::Batch { writes: rest[..done].to_vec() };
            Cut::Ask(Command::Txn { header: Box::new(header.clone()), op })
        };
        let (reply, _) = router.send(&Place::Of(first.clone()), deadline, cut).await?;
        if let Reply::Txn { locked: Some(locked), .. } = reply.reply {
            highest = highest.max(locked);
        }
        rest = &rest[done..];
    }
    Ok(highest)
}
