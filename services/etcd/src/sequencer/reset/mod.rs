//! Starts a new log after a restore or a recovery from a lost quorum (docs/design/recovery.md, "etcd keyspaces").
//!
//! Clients may have seen revisions that the keyspace no longer has. A *reset* makes the rows consistent, and continues
//! at a revision above all that were ever issued, which is also the compact revision. Every client then lists again.
//!
//! ```text
//!  begin ──► Replay ──► Keys ──► Values ──► Attachments ──► Leases ──► Finish ──► Done
//!               └──────── after a restore ──────▲
//! ```
//!
//! `Replay` applies the surviving log to the data rows. `Keys` and `Values` reconcile keys with their separately stored
//! large values. `Attachments` cleans up the index from leases to keys, and deletes the keys whose lease is lost.
//! `Leases` restarts all TTLs, and `Finish` writes the head of the new log.
//!
//! The first transaction fences the sequencer and its checkpoints. Each later one locks the row `log/reset`, does a
//! bounded amount of work, and stores where to continue. A sequencer, a restore job and a repair job can therefore work
//! on the same reset, and any of them may crash or pause. The keyspace serves again with the last transaction.

mod restore;
mod stages;

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, ScanRequest, Txn, TxnOptions};
use flotilla_types::{Generation, KeySpan, Purpose, Row, Strength, Timestamp, Wait};
use prost::Message;

pub use self::restore::{RestoredHead, is_lease_row, is_row_of_unused_keyspace};
use self::stages::Step;
use super::checkpoint::write;
use crate::log::{Log, StoredHead, StoredLog};
use crate::records::{Applied, Head, State, decode, encode};
use crate::{EtcdError, KeyspaceName, Result};

/// Time limit for one transaction.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// For how long a sequencer works on a reset before it rejects the commands that have queued up.
const TAKEOVER_TIME: Duration = Duration::from_secs(1);

/// What a reset has found.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ResetReport {
    /// When the reset began, in nanoseconds since the Unix epoch. It is stored as the head's `established_at`.
    #[prost(fixed64, tag = "1")]
    pub began_at: u64,
    /// The revision at which the keyspace continues. Before the end, the highest one that was found.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// The number of revisions that were read from the log and applied.
    #[prost(uint64, tag = "3")]
    pub replayed_revisions: u64,
    /// The number of keys that were deleted because their lease no longer exists.
    #[prost(uint64, tag = "4")]
    pub keys_without_lease: u64,
    /// The number of keys that were deleted because their value was lost.
    #[prost(uint64, tag = "5")]
    pub keys_without_value: u64,
    /// The number of keys that now have an earlier or a later value, because only that one has survived.
    #[prost(uint64, tag = "6")]
    pub keys_with_other_value: u64,
}

/// The result of [`reset_step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResetStatus {
    /// Further steps are needed.
    Running,
    /// The keyspace needs no reset. The report is that of its last one, if it has had any.
    Ready(Option<ResetReport>),
    /// An import has not finished, and a reset cannot tell what it lacks.
    Importing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
enum Stage {
    Replay = 0,
    Keys = 1,
    Values = 2,
    Attachments = 3,
    Leases = 4,
    Finish = 5,
    Done = 6,
}

/// The stored state of the last reset. It belongs to the head whose `established_at` is its `report.began_at`.
#[derive(Clone, PartialEq, Eq, Message)]
struct Progress {
    #[prost(enumeration = "Stage", tag = "1")]
    stage: i32,
    /// The row at which the stage, or its current bulk deletion, continues. Empty at the start.
    #[prost(bytes = "bytes", tag = "2")]
    cursor: Bytes,
    /// A range may have lost writes if it was recovered after this time, in nanoseconds since the Unix epoch. With 0,
    /// any recovery counts.
    #[prost(fixed64, tag = "3")]
    intact_until: u64,
    /// The revision up to which checkpoints had applied the log.
    #[prost(int64, tag = "4")]
    applied: i64,
    /// The replay continues with the entry that follows this revision.
    #[prost(int64, tag = "5")]
    replayed: i64,
    /// The index of that entry's next bulk deletion to replay.
    #[prost(uint32, tag = "6")]
    bulk_delete: u32,
    #[prost(message, required, tag = "7")]
    report: ResetReport,
}

/// Does a bounded part of the reset that the keyspace `name` needs after a restore or a recovery, if it needs one.
/// Calls may be repeated, and may run on several nodes at once.
///
/// # Errors
/// Returns `DataLoss` if a row cannot be decoded. After any other error, the call should be repeated.
pub async fn reset_step(router: &Router, name: &KeyspaceName) -> Result<ResetStatus> {
    // A nearly full disk must admit these writes, because no client can delete anything until the reset has finished.
    let stored = StoredLog { router: router.for_purpose(Purpose::FreeSpace).waiting_for_storage(), name: name.clone() };
    let reset = Reset { deadline: router.clock().mono() + STEP_TIMEOUT, stored: &stored };
    Box::pin(reset.step()).await
}

/// Returns whether the keyspace with the head `found` needs a reset before a sequencer may take over or create it.
pub(super) async fn is_needed(stored: &StoredLog, found: Option<&StoredHead>, deadline: Duration) -> Result<bool> {
    Ok(match found {
        Some(found) => matches!(stored.state(&found.head, deadline).await?, State::Restored | State::Recovered),
        None => Box::pin(has_lost_head(stored, deadline)).await?,
    })
}

/// Returns whether a recovery has lost the head of a keyspace but left other rows. The caller has found no head.
async fn has_lost_head(StoredLog { router, name }: &StoredLog, deadline: Duration) -> Result<bool> {
    // Skip the scan unless the head's range was recovered: it may have to pass all MVCC tombstones of a dropped
    // keyspace.
    if router.recovered_at(&name.head_key(), deadline).await? == Timestamp::ZERO {
        return Ok(false);
    }
    let mut request = ScanRequest { span: name.span(), reverse: false, rows_max: 1, bytes_max: 1, at: None };
    loop {
        let chunk = router.scan(request.clone(), deadline).await?;
        match chunk.resume.filter(|resume| chunk.rows.is_empty() && *resume < request.span.end) {
            Some(resume) => request.span.start = resume,
            None => return Ok(!chunk.rows.is_empty()),
        }
    }
}

/// Works on the reset for a short time. Fails if that was not enough, and the next sequencer then continues.
pub(super) async fn run(stored: &StoredLog) -> Result<()> {
    let until = stored.router.clock().mono() + TAKEOVER_TIME;
    while reset_step(&stored.router, &stored.name).await? == ResetStatus::Running {
        if stored.router.clock().mono() >= until {
            return Err(EtcdError::unavailable("it is being prepared after a restore or a recovery"));
        }
    }
    Ok(())
}

/// Begins a reset if one of the keyspace's ranges was recovered since the last reset. The check uses range
/// descriptors instead of reading rows, so it does not wake sleeping (quiesced) ranges that were never recovered.
pub(super) async fn begin_if_recovered(log: &Log, deadline: Duration) -> Result<()> {
    let (stored, head) = (log.stored(), log.current()?.head);
    let (router, span) = (&stored.router, stored.name.span());
    let ranges = router.ranges(&span, deadline).await?;
    for range in ranges.iter().filter(|range| range.generation >= Generation::RECOVERED_MIN) {
        let key = (&range.span.start).max(&span.start);
        // `recovered_at` trusts the cached descriptor, which a request replaces if it is from before the recovery.
        if router.cached_leader(key).is_none_or(|(cached, _)| cached.generation < range.generation) {
            router.get(key.clone(), deadline).await?;
        }
        if router.recovered_at(key, deadline).await?.wall > head.established_at {
            return reset_step(&stored.router, &stored.name).await.map(drop);
        }
    }
    Ok(())
}

/// One call of [`reset_step`].
struct Reset<'a> {
    stored: &'a StoredLog,
    deadline: Duration,
}

impl Reset<'_> {
    async fn step(&self) -> Result<ResetStatus> {
        let (StoredLog { router, name }, deadline) = (self.stored, self.deadline);
        let Some(StoredHead { head, .. }) = self.stored.read_head(deadline).await? else {
            if !has_lost_head(self.stored, deadline).await? {
                return Ok(ResetStatus::Ready(None));
            }
            return self.begin(None).await.map(|()| ResetStatus::Running);
        };
        let progress = progress_of(&head, router.get(name.reset_key(), deadline).await?.row.as_ref())?;
        let stage = progress.as_ref().map(Progress::stage);
        // `checked` is the span in which a newer recovery restarts the reset. Intermediate steps check only the head's
        // range. The step before serving checks all ranges, and so also fails until a restore has brought them online.
        let checked = match (head.state(), stage) {
            (State::Importing, _) => return Ok(ResetStatus::Importing),
            (State::Dropping, _) => return Ok(ResetStatus::Ready(None)),
            (State::Serving, _) | (_, Some(Stage::Finish)) => name.span(),
            (_, Some(_)) => KeySpan::point(name.head_key()),
            (_, None) => return self.begin(Some(head)).await.map(|()| ResetStatus::Running),
        };
        if self.last_recovery(&checked).await? > head.established_at {
            self.begin(Some(head)).await?;
        } else if head.state() == State::Serving {
            return Ok(ResetStatus::Ready(progress.map(|progress| progress.report)));
        } else {
            self.advance(stage == Some(Stage::Finish)).await?;
        }
        Ok(ResetStatus::Running)
    }

    /// Returns when a recovery last replaced a range of `span`, in nanoseconds since the Unix epoch, or 0 if none has.
    /// Fails unless all of these ranges serve requests.
    async fn last_recovery(&self, span: &KeySpan) -> Result<u64, KvError> {
        let (router, mut key, mut last) = (&self.stored.router, span.start.clone(), 0);
        while key < span.end {
            // The read also replaces a cached descriptor from before the recovery.
            router.get(key.clone(), self.deadline).await?;
            last = last.max(router.recovered_at(&key, self.deadline).await?.wall);
            key = match router.cached_leader(&key) {
                Some((range, _)) => range.span.end.clone(),
                None => router.owner(&key, self.deadline).await?.span.end,
            };
        }
        Ok(last)
    }

    /// Begins a transaction that excludes all other steps. Returns it with the row [`Progress`] and the head.
    async fn lock(&self) -> Result<(Txn, Option<Row>, Option<Head>)> {
        let (name, mut txn) = (&self.stored.name, self.stored.router.begin(TxnOptions::default())?);
        let progress = txn.get_and_lock(name.reset_key(), Strength::Exclusive, Wait::Block, self.deadline).await?;
        let head = txn.get_and_lock(name.head_key(), Strength::Exclusive, Wait::Block, self.deadline).await?;
        Ok((txn, progress, head.as_ref().map(decode).transpose()?))
    }

    /// Stops the keyspace and starts a reset from the beginning. Does nothing if the head's id, state or
    /// `established_at` differs from `seen`, for example because another caller has begun the reset first.
    async fn begin(&self, seen: Option<Head>) -> Result<()> {
        let (StoredLog { router, name }, deadline) = (self.stored, self.deadline);
        let data_recovered_at = self.last_recovery(&name.data_span()).await?;
        let recovered_at = data_recovered_at.max(self.last_recovery(&name.log_span()).await?);
        // HAZARD: `began` must be later than every restored row and every recovery so far, whichever node's clock has
        // assigned their timestamps. That holds only while clocks are within the maximum offset.
        let began = router.clock().now().map_err(KvError::from)?.plus(router.clock().max_offset());
        router.wait_for(began, deadline).await?;

        let (mut txn, previous, found) = self.lock().await?;
        let identity = |head: &Head| (head.id, head.state, head.established_at);
        if found.as_ref().map(identity) != seen.as_ref().map(identity) {
            return Ok(());
        }
        let applied = txn.get_and_lock(name.applied_key(), Strength::Exclusive, Wait::Block, deadline).await?;
        let applied: Applied = applied.as_ref().map(decode).transpose()?.unwrap_or_default();
        // If the head is lost, its replacement takes the id from `data/applied`, so that surviving entries are found.
        let id = if applied.id == Applied::RESETTING { self.stored.unique_number()? } else { applied.id };
        let old = found.unwrap_or_else(|| Head { id, state: State::Recovered.into(), ..Head::default() });
        let unfinished = progress_of(&old, previous.as_ref())?.filter(|progress| progress.stage() != Stage::Done);
        let (intact_until, report) = match unfinished {
            Some(progress) => (progress.intact_until, progress.report),
            None if old.state() == State::Recovered => (0, ResetReport::default()),
            None => (old.established_at, ResetReport::default()),
        };
        // A restore without a later recovery has consistent rows, and skips the stages `Keys` and `Values`.
        let is_intact = old.state() == State::Restored && recovered_at <= intact_until;
        let state = if is_intact { State::Restored } else { State::Recovered };
        // `data/applied` belongs to an earlier keyspace of this name if a recovery has undone its deletion.
        let revision = if [old.id, Applied::RESETTING].contains(&applied.id) { applied.revision } else { 0 };
        // If the data rows may have lost writes, the replay goes back to the compact revision to repair them. It goes
        // no further: a recovery can bring back some compacted entries without those that followed.
        let replayed = if data_recovered_at > intact_until { revision.min(old.compact_revision) } else { revision };
        let highest = report.revision.max(old.revision).max(applied.revision);
        let progress = Progress {
            intact_until,
            applied: revision,
            replayed: replayed.max(old.log_start),
            report: ResetReport { began_at: began.wall, revision: highest, replayed_revisions: 0, ..report },
            ..Progress::default()
        };
        let head = Head { state: state.into(), established_at: began.wall, ..self.next_epoch(&old)? };
        let applied = Applied { id: Applied::RESETTING, revision, is_partial: true };
        let writes = vec![
            write(name.applied_key(), Some(encode(&applied))),
            write(name.head_key(), Some(encode(&head))),
            write(name.reset_key(), Some(encode(&progress))),
        ];
        txn.write_many(writes, Wait::Block, deadline).await?;
        txn.commit(deadline).await?;
        tracing::info!(keyspace = %name, ?state, "an etcd keyspace is unavailable until its log has been reset");
        Ok(())
    }

    fn next_epoch(&self, head: &Head) -> Result<Head> {
        Ok(head.next_epoch(self.stored.unique_number()?))
    }

    /// Runs the next transaction of a reset that has begun. `Finish` runs only if `may_finish`, which means that the
    /// caller has just checked all ranges for a newer recovery.
    async fn advance(&self, may_finish: bool) -> Result<()> {
        let (txn, Some(row), Some(head)) = self.lock().await? else { return Ok(()) };
        let is_resetting = matches!(head.state(), State::Restored | State::Recovered);
        let Some(progress) = progress_of(&head, Some(&row))?.filter(|_| is_resetting) else { return Ok(()) };
        let mut step = Step { stored: self.stored, deadline: self.deadline, txn, head, progress, writes: Vec::new() };
        match step.progress.stage() {
            Stage::Replay => step.replay().await?,
            Stage::Keys => step.check_keys().await?,
            Stage::Values => step.check_values().await?,
            Stage::Attachments => step.check_attachments().await?,
            Stage::Leases => step.renew_leases().await?,
            // Every earlier step has rewritten `log/reset`, so the data rows have not changed since its timestamp.
            Stage::Finish if may_finish => step.finish(&self.next_epoch(&head)?, row.timestamp),
            Stage::Finish | Stage::Done => return Ok(()),
        }
        let Step { mut txn, progress, mut writes, .. } = step;
        writes.push(write(self.stored.name.reset_key(), Some(encode(&progress))));
        txn.write_many(writes, Wait::Block, self.deadline).await?;
        txn.commit(self.deadline).await?;
        if progress.stage() == Stage::Done {
            let (keyspace, report) = (&self.stored.name, progress.report);
            tracing::info!(%keyspace, ?report, "reset the log of an etcd keyspace");
        }
        Ok(())
    }
}

/// Decodes the row `log/reset`. Returns `None` if it is missing or belongs to another head, as after a restore.
fn progress_of(head: &Head, row: Option<&Row>) -> Result<Option<Progress>> {
    let progress: Option<Progress> = row.map(decode).transpose()?;
    Ok(progress.filter(|progress| progress.report.began_at == head.established_at))
}
