//! Work queues with leased claims, retries and dead letters.

use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::v1::queues_client::QueuesClient;
use flotilla_proto::v1::{self, TaskClaim, txn_request::Step, txn_response::Reply};
use flotilla_types::{Timestamp, milliseconds};

use super::call::{Method, WaitLimit, rpc};
use crate::client::Client;
use crate::error::Error;
use crate::kv::Batch;
use crate::transport::retry::RetrySafety;
use crate::txn::Txn;

/// A work queue, created by [`Client::queue`]. A task may be delivered several times, but only one claim can complete
/// it.
#[derive(Clone)]
pub struct Queue {
    client: Client,
    name: String,
}

/// A task to enqueue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewTask {
    /// At most 1 MiB.
    pub payload: Bytes,
    /// The time before the task can be claimed, up to 366 days.
    pub delay: Duration,
    /// The number of claims after which the task becomes a dead letter. 0 selects 5.
    pub attempts_max: u32,
}

impl NewTask {
    /// Returns a task that is due at once and has five attempts.
    #[must_use]
    pub fn new(payload: impl Into<Bytes>) -> Self {
        Self { payload: payload.into(), delay: Duration::ZERO, attempts_max: 0 }
    }
}

impl From<NewTask> for v1::NewTask {
    fn from(NewTask { payload, delay, attempts_max }: NewTask) -> Self {
        Self { payload, delay_ms: milliseconds(delay), attempts_max }
    }
}

/// A claimed task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    /// The task's id and the right to complete it.
    pub claim: TaskClaim,
    /// The payload that was enqueued.
    pub payload: Bytes,
    /// The number of this attempt, from 1.
    pub attempt: u32,
}

/// Options for [`Queue::claim`].
#[derive(Debug, Clone, Copy)]
pub struct ClaimOptions {
    /// The maximum number of tasks, up to 256. Default: 1.
    pub tasks_max: u32,
    /// The time for which no other worker gets the tasks, from 100 ms to 24 h. Default: 30 s.
    pub lease: Duration,
    /// How long to wait for the first task. Default: no limit.
    pub wait: Duration,
}

impl Default for ClaimOptions {
    fn default() -> Self {
        Self { tasks_max: 1, lease: Duration::from_secs(30), wait: Duration::MAX }
    }
}

/// When to retry a failed task that has attempts left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Retry {
    /// After a delay that starts at 1 s and doubles up to 5 minutes.
    #[default]
    Backoff,
    /// After this delay.
    After(Duration),
    /// The task becomes a dead letter.
    Never,
}

impl Client {
    /// Returns a handle to a queue, without sending a request. A queue needs no creation.
    #[must_use]
    pub fn queue(&self, name: &str) -> Queue {
        Queue { client: self.clone(), name: name.to_owned() }
    }
}

impl Queue {
    /// Adds 1 to 1,024 tasks atomically, and returns their ids.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn enqueue(&self, tasks: impl IntoIterator<Item = NewTask>) -> Result<Vec<Bytes>, Error> {
        let (tasks, fences) = (tasks.into_iter().map(Into::into).collect(), self.client.conditions().fences);
        let request = v1::EnqueueRequest { queue: self.name.clone(), tasks, request_id: None, fences };
        let request = |request_id| v1::EnqueueRequest { request_id, ..request.clone() };
        let response = self.client.call_once(request, rpc!(QueuesClient::enqueue)).await?;
        self.client.observe_timestamp(response.timestamp.as_ref());
        Ok(response.task_ids)
    }

    /// Claims the oldest tasks that are due. Returns none if `options.wait` runs out first.
    ///
    /// # Errors
    /// [`Error::Ambiguous`] if no retry succeeded in time. Any tasks that were claimed have then lost an attempt, and
    /// become due when their leases run out. The same holds if the future is dropped. A worker can simply claim again.
    /// See also [`Error`].
    pub async fn claim(&self, options: ClaimOptions) -> Result<Vec<Task>, Error> {
        self.client.reject_fences()?;
        let (tasks_max, lease_ms) = (options.tasks_max, milliseconds(options.lease).max(1));
        let request = |request_id, wait_ms| v1::ClaimRequest {
            queue: self.name.clone(),
            tasks_max,
            lease_ms,
            wait_ms,
            request_id,
        };
        let (wait, is_done) = (WaitLimit::new(options.wait), |found: &v1::ClaimResponse| !found.tasks.is_empty());
        let response = self.client.call_once_until(wait, request, rpc!(QueuesClient::claim), is_done);
        let task = |v1::ClaimedTask { claim, payload, attempt }| Some(Task { claim: claim?, payload, attempt });
        let tasks: Option<_> = response.await?.tasks.into_iter().map(task).collect();
        tasks.ok_or(Error::BadResponse { message: "a task's claim is missing" })
    }

    /// Deletes 1 to 1,024 claimed tasks and applies `writes`, in one transaction. Returns the commit timestamp.
    ///
    /// # Errors
    /// `FENCED` if a task has been completed, failed or claimed again since. See also [`Error`].
    pub async fn complete(&self, claims: impl Into<Vec<TaskClaim>>, writes: Batch) -> Result<Timestamp, Error> {
        let (queue, claims, fences) = (self.name.clone(), claims.into(), self.client.fences_without_session()?);
        let request = v1::CompleteRequest { queue, claims, writes: writes.ops, request_id: None, fences };
        let request = |request_id| v1::CompleteRequest { request_id, ..request.clone() };
        self.client.commit_once(request, rpc!(QueuesClient::complete)).await
    }

    /// Gives up a claim, and returns the commit timestamp. If the task becomes a dead letter, that keeps `error`.
    ///
    /// # Errors
    /// The same as [`Queue::complete`].
    pub async fn fail(&self, claim: &TaskClaim, error: &str, retry: Retry) -> Result<Timestamp, Error> {
        self.client.reject_fences()?;
        let request = |request_id| v1::FailRequest {
            queue: self.name.clone(),
            claim: Some(claim.clone()),
            error: error.to_owned(),
            retry_after_ms: if let Retry::After(delay) = retry { Some(milliseconds(delay)) } else { None },
            permanent: retry == Retry::Never,
            request_id,
        };
        self.client.commit_once(request, rpc!(QueuesClient::fail)).await
    }

    /// Renews a claim, so that its lease runs out `lease` from now.
    ///
    /// # Errors
    /// The same as [`Queue::complete`].
    pub async fn extend(&self, claim: &TaskClaim, lease: Duration) -> Result<(), Error> {
        self.client.reject_fences()?;
        let lease_ms = milliseconds(lease).max(1);
        let request = |request_id| v1::ExtendRequest {
            queue: self.name.clone(),
            claim: Some(claim.clone()),
            lease_ms,
            request_id,
        };
        self.client.commit_once(request, rpc!(QueuesClient::extend)).await.map(drop)
    }

    /// Counts the tasks by scanning them.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn stats(&self) -> Result<v1::QueueStatsResponse, Error> {
        let request = v1::QueueStatsRequest { queue: self.name.clone() };
        self.client.call(RetrySafety::Idempotent, request, rpc!(QueuesClient::stats)).await
    }

    /// Returns a page of up to 100 dead letters, ordered by id. `after` is the last id of the previous page. Only an
    /// empty page marks the end.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn dead_letters(&self, after: Option<Bytes>) -> Result<Vec<v1::DeadLetter>, Error> {
        let request = v1::DeadLettersRequest { queue: self.name.clone(), after_task_id: after, tasks_max: 0 };
        Ok(self.client.call(RetrySafety::Idempotent, request, rpc!(QueuesClient::dead_letters)).await?.tasks)
    }

    /// Returns 1 to 1,024 dead letters to the queue, with all their attempts. Other ids are ignored.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn requeue_dead_letters(&self, task_ids: &[Bytes]) -> Result<Timestamp, Error> {
        self.change_dead_letters(task_ids, rpc!(QueuesClient::requeue_dead_letters)).await
    }

    /// Deletes 1 to 1,024 dead letters. Other ids are ignored.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_dead_letters(&self, task_ids: &[Bytes]) -> Result<Timestamp, Error> {
        self.change_dead_letters(task_ids, rpc!(QueuesClient::delete_dead_letters)).await
    }

    async fn change_dead_letters(
        &self,
        ids: &[Bytes],
        method: Method<v1::ChangeDeadLettersRequest, v1::CommitResponse>,
    ) -> Result<Timestamp, Error> {
        self.client.reject_fences()?;
        let request =
            |request_id| v1::ChangeDeadLettersRequest { queue: self.name.clone(), task_ids: ids.to_vec(), request_id };
        self.client.commit_once(request, method).await
    }
}

impl Txn {
    /// Adds tasks to a queue when the transaction commits, and returns their ids.
    ///
    /// # Errors
    /// See [`Txn`] and [`Error`].
    pub async fn enqueue(&self, queue: &str, tasks: impl IntoIterator<Item = NewTask>) -> Result<Vec<Bytes>, Error> {
        let step = v1::TxnEnqueue { queue: queue.to_owned(), tasks: tasks.into_iter().map(Into::into).collect() };
        let extract = |reply| match reply {
            Reply::Enqueued(enqueued) => Some(enqueued.task_ids),
            _ => None,
        };
        self.execute(Step::Enqueue(step), extract).await
    }

    /// Deletes claimed tasks when the transaction commits.
    ///
    /// # Errors
    /// `FENCED` if a claim is no longer valid. The transaction then cannot commit. See also [`Txn`] and [`Error`].
    pub async fn complete(&self, queue: &str, claims: impl Into<Vec<TaskClaim>>) -> Result<(), Error> {
        self.execute_unit(Step::Complete(v1::TxnComplete { queue: queue.to_owned(), claims: claims.into() })).await
    }
}
