//! Work queues with leased claims, retries and dead letters.
//!
//! | key | content |
//! |---|---|
//! | `queue/NAME\0claim/REQUEST` | the claims that a request has made, for its retries (see `receipt`) |
//! | `queue/NAME\0dead/ID` | a task that has used up its attempts |
//! | `queue/NAME\0due/TIME ID` | the index of the tasks by the time at which they can be claimed |
//! | `queue/NAME\0head` | where a scan of the index starts. Claims lock it |
//! | `queue/NAME\0payload/ID` | the payload of a task or dead letter, if it is large |
//! | `queue/NAME\0task/ID` | a task |
//!
//! A claim moves the task's index entry to the end of its lease, like the visibility timeout of Amazon SQS. The task of
//! a dead worker therefore becomes due again without any background work. Each claim has a number, which the
//! transaction that completes the task compares, so the results of only one claim can commit.
//!
//! Deleted index entries remain as MVCC tombstones for hours. `claim` explains how scans avoid them.

mod claim;
mod dispatcher;
mod receipt;
mod repair;
mod scheduled;

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, RequestId, Row, Timestamp, nanoseconds};

pub(crate) use self::dispatcher::Dispatchers;
pub(crate) use self::repair::without_claim;
use crate::error::{check_range, check_size};
use crate::limits::{BATCH_MAX, PAYLOAD_BYTES_MAX};
use crate::name::key_suffix;
use crate::rows::{Rows, decode};
use crate::{CoordinationError, Coordinator, Name, Result};

/// A transaction commits at most this long after the time of any index entry that it adds, unless it moves the
/// queue's low watermark back.
const COMMIT_WINDOW: Duration = Duration::from_secs(5);
const DELAY_ALLOWED: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(366 * 24 * 3600);
const LEASE_ALLOWED: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(24 * 3600);
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// A larger payload has a row of its own. Each claim and extension writes a new version of the task's row, so draining
/// a queue would otherwise take more disk space than it frees.
const INLINE_BYTES_MAX: usize = 1 << 10;
/// Approximate size of the payloads in one page of dead letters.
const PAGE_BYTES: u64 = 1 << 20;
/// Longer descriptions of errors are truncated.
const ERROR_CHARS_MAX: usize = 1024;
/// Maximum number of index entries that `queue_stats` counts, and maximum size of the dead letters that it counts.
const STATS_LIMITS: (usize, u64) = (100_000, 16 << 20);

/// Identifies a task: the id of the request that enqueued it, and its position in that request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskId(pub [u8; 18]);

impl TaskId {
    pub(crate) fn new(request: RequestId, index: u16) -> Self {
        let mut id = [0; 18];
        id[..16].copy_from_slice(&request.0);
        id[16..].copy_from_slice(&index.to_be_bytes());
        Self(id)
    }

    /// Validates an id from a client.
    ///
    /// # Errors
    /// Returns `Invalid` unless it has 18 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let invalid = |_| CoordinationError::Invalid(format!("a task id has 18 bytes, not {}", bytes.len()));
        bytes.try_into().map(Self).map_err(invalid)
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// A task to enqueue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewTask {
    /// The content, at most 1 MiB.
    pub payload: Bytes,
    /// The time before the task can be claimed, at most 366 days.
    pub delay: Duration,
    /// The number of claims after which the task becomes a dead letter. At least 1.
    pub attempts_max: u32,
}

/// The right to complete a task. It lasts beyond its lease, until the task is claimed again or becomes a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// The task.
    pub task: TaskId,
    /// Distinguishes the claims of one task. It only increases, also across a restore or a recovery, because it is at
    /// least the time of the claim in microseconds since the Unix epoch.
    pub number: u64,
}

/// A task that a worker has claimed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimedTask {
    /// The claim to complete, fail or extend.
    pub claim: Claim,
    /// The content.
    pub payload: Bytes,
    /// The number of this attempt, from 1.
    pub attempt: u32,
}

/// When a failed task is tried again, if it has attempts left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// After one second, doubled for each earlier attempt, up to five minutes.
    Backoff,
    /// After this time.
    After(Duration),
    /// The task becomes a dead letter at once.
    Never,
}

/// A task that has used up its attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetter {
    /// The task.
    pub task: TaskId,
    /// The content.
    pub payload: Bytes,
    /// The number of attempts that were made.
    pub attempts: u32,
    /// Why the last attempt failed.
    pub error: String,
    /// When the task became a dead letter.
    pub failed_at: Timestamp,
}

/// The number of a queue's tasks in each state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QueueStats {
    /// Tasks that are due, including those whose lease has run out.
    pub ready: u64,
    /// Tasks under a lease.
    pub claimed: u64,
    /// Tasks that wait for their first attempt or for a retry.
    pub delayed: u64,
    /// Dead letters.
    pub dead: u64,
    /// Whether counting stopped early, so that the numbers are lower bounds.
    pub is_partial: bool,
}

#[derive(Clone, prost::Message)]
pub(crate) struct TaskRecord {
    /// Empty if the payload has its own row.
    #[prost(bytes = "bytes", tag = "1")]
    payload: Bytes,
    /// The time of the task's index entry, in nanoseconds since the Unix epoch.
    #[prost(fixed64, tag = "2")]
    due: u64,
    #[prost(uint32, tag = "3")]
    attempts: u32,
    #[prost(uint32, tag = "4")]
    attempts_max: u32,
    /// The number of the latest claim.
    #[prost(uint64, tag = "5")]
    claim: u64,
    /// Whether that claim is still valid.
    #[prost(bool, tag = "6")]
    is_claimed: bool,
    /// For a dead letter, why its last attempt failed.
    #[prost(string, tag = "7")]
    error: String,
    /// The size of the payload if it has its own row, and otherwise zero.
    #[prost(uint64, tag = "8")]
    separate_bytes: u64,
}

impl TaskRecord {
    fn payload_bytes(&self) -> u64 {
        self.payload.len() as u64 + self.separate_bytes
    }

    /// Returns whether `load_payloads` has not found the row, which only a recovery from a lost quorum causes.
    fn has_lost_payload(&self) -> bool {
        self.separate_bytes > 0 && self.payload.is_empty()
    }
}

/// The value of an index entry.
#[derive(prost::Message)]
struct IndexRecord {
    #[prost(uint64, tag = "1")]
    payload_bytes: u64,
    #[prost(bool, tag = "2")]
    is_claimed: bool,
}

pub(crate) fn head_key(queue: &Name) -> Key {
    queue.key("queue", &[b"head"])
}

/// Converts a timestamp into a time for the index. Adding the logical counter keeps consecutive readings in order.
fn index_time(timestamp: Timestamp) -> u64 {
    timestamp.wall.saturating_add(u64::from(timestamp.logical).min(1000))
}

/// Returns the time and the task of an index entry.
fn parse_index_key(key: &Key) -> Result<(u64, TaskId)> {
    let [a, b, c, d, e, f, g, h, task @ ..] = key_suffix::<26>(key)?;
    Ok((u64::from_be_bytes([a, b, c, d, e, f, g, h]), TaskId(task)))
}

/// The operations on one queue.
#[derive(Clone, Copy)]
pub(crate) struct Queue<'a> {
    pub(crate) coordinator: &'a Coordinator,
    pub(crate) name: &'a Name,
}

impl Queue<'_> {
    fn task_key(self, task: TaskId) -> Key {
        self.name.key("queue", &[b"task/", &task.0])
    }

    fn dead_key(self, task: TaskId) -> Key {
        self.name.key("queue", &[b"dead/", &task.0])
    }

    fn payload_key(self, task: TaskId) -> Key {
        self.name.key("queue", &[b"payload/", &task.0])
    }

    /// Fills in the payloads that have their own rows. `tasks` must be as of the timestamp `at`.
    async fn load_payloads(self, tasks: &mut [(TaskId, TaskRecord)], at: Timestamp, deadline: Duration) -> Result<()> {
        let keys =
            tasks.iter().filter(|(_, task)| task.separate_bytes > 0).map(|(id, _)| self.payload_key(*id)).collect();
        let mut rows = self.coordinator.rows_at(keys, at, deadline).await?.into_iter();
        for (_, task) in tasks.iter_mut().filter(|(_, task)| task.separate_bytes > 0) {
            task.payload = rows.next().flatten().map(|row| row.value).unwrap_or_default();
        }
        Ok(())
    }

    async fn delete_payload(self, rows: &mut Rows<'_>, id: TaskId, task: &TaskRecord) -> Result<()> {
        if task.separate_bytes > 0 { rows.delete(self.payload_key(id)).await } else { Ok(()) }
    }

    fn dead_span(self) -> KeySpan {
        KeySpan::prefix(self.name.key("queue", &[b"dead/"]))
    }

    fn index_key(self, due: u64, task: TaskId) -> Key {
        self.name.key("queue", &[b"due/", &due.to_be_bytes(), &task.0])
    }

    /// Returns the span of the index entries with times from `first` to `last`, both included.
    fn index_span(self, first: u64, last: u64) -> KeySpan {
        KeySpan { start: self.index_key(first, TaskId([0; 18])), end: self.index_key(last, TaskId([0xff; 18])).next() }
    }

    /// Writes a task, with a new index entry that makes it due `delay` after `now`.
    async fn schedule(
        self,
        rows: &mut Rows<'_>,
        id: TaskId,
        mut task: TaskRecord,
        now: Timestamp,
        delay: Duration,
    ) -> Result<()> {
        task.due = index_time(now) + nanoseconds(delay);
        if !rows.scheduled.as_mut().is_some_and(|scheduled| scheduled.insert(self.name, task.due)) {
            rows.txn.set_commit_deadline(scheduled::commit_deadline(task.due));
        }
        let entry = IndexRecord { payload_bytes: task.payload_bytes(), is_claimed: task.is_claimed };
        rows.put(self.index_key(task.due, id), &entry).await?;
        rows.put(self.task_key(id), &task).await
    }

    /// Turns a task, whose index entry has been deleted, into a dead letter.
    async fn dead_letter(self, rows: &mut Rows<'_>, id: TaskId, task: TaskRecord, error: &str) -> Result<()> {
        let error = error.chars().take(ERROR_CHARS_MAX).collect();
        rows.delete(self.task_key(id)).await?;
        rows.put(self.dead_key(id), &TaskRecord { error, is_claimed: false, ..task }).await
    }

    /// Checks that claims are still valid, deletes their index entries, and returns their tasks.
    async fn take_claimed(self, rows: &mut Rows<'_>, claims: &[Claim]) -> Result<Vec<TaskRecord>> {
        check_range("the number of claims", claims.len(), 1..=BATCH_MAX)?;
        let found = rows.lock_rows(claims.iter().map(|claim| self.task_key(claim.task)).collect()).await?;
        let mut tasks = Vec::new();
        for (&Claim { task: id, number }, row) in claims.iter().zip(found) {
            // A recovery from a lost quorum may have lost the task's completion, or a later claim.
            let recovered_at = self.coordinator.router.recovered_at(&self.task_key(id), rows.deadline).await?;
            let row = row.filter(|row| row.timestamp >= recovered_at);
            let task: Option<TaskRecord> = row.as_ref().map(decode).transpose()?;
            let Some(task) = task.filter(|task| task.is_claimed && task.claim == number) else {
                return Err(CoordinationError::Fenced(format!(
                    "claim {number} of task {id} is no longer valid: the task was completed, failed or claimed again, \
                     or the queue was restored or recovered"
                )));
            };
            rows.delete(self.index_key(task.due, id)).await?;
            tasks.push(task);
        }
        Ok(tasks)
    }

    pub(crate) async fn enqueue(self, rows: &mut Rows<'_>, ids: &[TaskId], tasks: &[NewTask]) -> Result<()> {
        check_range("the number of tasks", tasks.len(), 1..=BATCH_MAX)?;
        let now = self.coordinator.now()?;
        for (id, NewTask { payload, delay, attempts_max }) in ids.iter().zip(tasks) {
            check_size("a task", payload, PAYLOAD_BYTES_MAX)?;
            check_range("a task's delay", *delay, DELAY_ALLOWED)?;
            check_range("the number of attempts", *attempts_max, 1..=u32::MAX)?;
            let mut task = TaskRecord { attempts_max: *attempts_max, ..TaskRecord::default() };
            if payload.len() > INLINE_BYTES_MAX {
                task.separate_bytes = payload.len() as u64;
                rows.write(self.payload_key(*id), Some(payload.clone())).await?;
            } else {
                task.payload = payload.clone();
            }
            self.schedule(rows, *id, task, now, *delay).await?;
        }
        Ok(())
    }

    pub(crate) async fn complete(self, rows: &mut Rows<'_>, claims: &[Claim]) -> Result<()> {
        let tasks = self.take_claimed(rows, claims).await?;
        for (claim, task) in claims.iter().zip(&tasks) {
            rows.delete(self.task_key(claim.task)).await?;
            self.delete_payload(rows, claim.task, task).await?;
        }
        Ok(())
    }

    pub(crate) async fn fail(self, rows: &mut Rows<'_>, claim: Claim, error: &str, retry: Retry) -> Result<()> {
        let task = self.take_claimed(rows, &[claim]).await?.remove(0);
        let delay = match retry {
            _ if task.attempts >= task.attempts_max => None,
            Retry::Never => None,
            Retry::After(delay) => Some(delay),
            Retry::Backoff => Some(Duration::from_secs(1 << task.attempts.saturating_sub(1).min(16)).min(BACKOFF_MAX)),
        };
        let Some(delay) = delay else { return self.dead_letter(rows, claim.task, task, error).await };
        check_range("the delay of a retry", delay, DELAY_ALLOWED)?;
        self.schedule(rows, claim.task, TaskRecord { is_claimed: false, ..task }, self.coordinator.now()?, delay).await
    }

    pub(crate) async fn extend(self, rows: &mut Rows<'_>, claim: Claim, lease: Duration) -> Result<()> {
        check_range("the lease", lease, LEASE_ALLOWED)?;
        let task = self.take_claimed(rows, &[claim]).await?.remove(0);
        self.schedule(rows, claim.task, task, self.coordinator.now()?, lease).await
    }

    /// Deletes and returns those of the dead letters that exist. Their payload rows remain.
    async fn take_dead(self, rows: &mut Rows<'_>, ids: &[TaskId]) -> Result<Vec<(TaskId, TaskRecord)>> {
        check_range("the number of tasks", ids.len(), 1..=BATCH_MAX)?;
        let mut tasks = Vec::new();
        for row in rows.lock_rows(ids.iter().map(|id| self.dead_key(*id)).collect()).await?.into_iter().flatten() {
            tasks.push((TaskId(key_suffix(&row.key)?), decode(&row)?));
            rows.delete(row.key).await?;
        }
        Ok(tasks)
    }

    pub(crate) async fn delete_dead(self, rows: &mut Rows<'_>, ids: &[TaskId]) -> Result<()> {
        for (id, task) in self.take_dead(rows, ids).await? {
            self.delete_payload(rows, id, &task).await?;
        }
        Ok(())
    }

    pub(crate) async fn requeue_dead(self, rows: &mut Rows<'_>, ids: &[TaskId]) -> Result<()> {
        let (tasks, now) = (self.take_dead(rows, ids).await?, self.coordinator.now()?);
        for (id, task) in tasks {
            self.schedule(rows, id, TaskRecord { attempts: 0, error: String::new(), ..task }, now, Duration::ZERO)
                .await?;
        }
        Ok(())
    }
}

impl Coordinator {
    /// Returns up to `count` dead letters, and about a megabyte, with ids above `after`, in the order of their ids.
    ///
    /// # Errors
    /// Returns `Invalid` unless `count` is between 1 and 1,024.
    pub async fn dead_letters(
        &self,
        name: &Name,
        after: Option<TaskId>,
        count: usize,
        deadline: Duration,
    ) -> Result<Vec<DeadLetter>> {
        check_range("the number of tasks", count, 1..=BATCH_MAX)?;
        let queue = Queue { coordinator: self, name };
        let mut span = queue.dead_span();
        span.start = after.map_or(span.start, |after| queue.dead_key(after).next());
        let page = self.scan(&span, None, (count, PAGE_BYTES), deadline).await?;
        let (mut tasks, mut bytes) = (Vec::new(), 0);
        for row in &page.rows {
            let task: TaskRecord = decode(row)?;
            bytes += task.payload_bytes();
            tasks.push((TaskId(key_suffix(&row.key)?), task));
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        queue.load_payloads(&mut tasks, page.timestamp, deadline).await?;
        let letter = |((task, record), row): ((TaskId, TaskRecord), &Row)| {
            let error =
                if record.has_lost_payload() { "its payload was lost in a recovery".to_owned() } else { record.error };
            let TaskRecord { payload, attempts, .. } = record;
            DeadLetter { task, payload, attempts, error, failed_at: row.timestamp }
        };
        Ok(tasks.into_iter().zip(&page.rows).map(letter).collect())
    }

    /// Counts the tasks of a queue, up to 100,000, by scanning them.
    ///
    /// # Errors
    /// Fails if the queue cannot be read.
    pub async fn queue_stats(&self, name: &Name, deadline: Duration) -> Result<QueueStats> {
        let queue = Queue { coordinator: self, name };
        let head: claim::Head = self.get(head_key(name), deadline).await?.unwrap_or_default();
        let index = self.scan(&queue.index_span(head.low_watermark, u64::MAX), None, STATS_LIMITS, deadline).await?;
        let dead = self.scan(&queue.dead_span(), Some(index.timestamp), STATS_LIMITS, deadline).await?;
        let is_partial = index.resume.is_some() || dead.resume.is_some();
        let mut stats = QueueStats { dead: dead.rows.len() as u64, is_partial, ..QueueStats::default() };
        for row in &index.rows {
            if parse_index_key(&row.key)?.0 <= index_time(index.timestamp) {
                stats.ready += 1;
            } else if decode::<IndexRecord>(row)?.is_claimed {
                stats.claimed += 1;
            } else {
                stats.delayed += 1;
            }
        }
        Ok(stats)
    }
}
