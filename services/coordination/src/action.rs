//! The operations on queues and topics that commit atomically with each other and with application data.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{FirstAccess, Txn};
use flotilla_types::{Fence, Key, Purpose, RequestId, Timestamp};

use crate::error::check_range;
use crate::limits::BATCH_MAX;
use crate::queue::{self, Queue};
use crate::rows::Rows;
use crate::{Claim, CoordinationError, Coordinator, Name, NewTask, Result, Retry, ScheduledTasks, TaskId, topic};

/// One operation of a transaction. The name in each variant is that of a queue or a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Adds tasks to a queue.
    Enqueue(Name, Vec<NewTask>),
    /// Deletes claimed tasks. Fails with `Fenced` if one has been completed or claimed again since.
    Complete(Name, Vec<Claim>),
    /// Gives up a claim, with a description of the error. The task becomes a dead letter after its last attempt.
    Fail(Name, Claim, String, Retry),
    /// Makes the lease of a claim end this long from now.
    Extend(Name, Claim, Duration),
    /// Returns dead letters to their queue, with all their attempts. Unknown ids are ignored.
    RequeueDead(Name, Vec<TaskId>),
    /// Deletes dead letters. Unknown ids are ignored.
    DeleteDead(Name, Vec<TaskId>),
    /// Appends messages to a topic. A topic without subscriptions discards them.
    Publish(Name, Vec<Bytes>),
    /// Moves the cursor of a topic's subscription past these offsets. Fails with `Fenced` unless it is at their start.
    Acknowledge(Name, Name, Range<u64>),
    /// Sets a key, or deletes it if the value is `None`.
    Write(Key, Option<Bytes>),
}

impl Action {
    /// Returns a key near those that the action writes, which is the same for all attempts.
    fn anchor(&self) -> Key {
        match self {
            Self::Enqueue(name, _)
            | Self::Complete(name, _)
            | Self::Fail(name, ..)
            | Self::Extend(name, ..)
            | Self::RequeueDead(name, _)
            | Self::DeleteDead(name, _) => queue::head_key(name),
            Self::Publish(name, _) => topic::tail_key(name),
            Self::Acknowledge(name, ..) => topic::cursors_key(name),
            Self::Write(key, _) => key.clone(),
        }
    }

    fn purpose(&self) -> Purpose {
        match self {
            Self::Enqueue(..) | Self::RequeueDead(..) | Self::Publish(..) | Self::Write(_, Some(_)) => Purpose::Data,
            Self::Complete(..)
            | Self::Fail(..)
            | Self::DeleteDead(..)
            | Self::Acknowledge(..)
            | Self::Write(_, None) => Purpose::FreeSpace,
            Self::Extend(..) => Purpose::Liveness,
        }
    }
}

/// Returns the purpose of a transaction with `actions`. It is `Data` if any of them adds data.
fn purpose_of(actions: &[Action]) -> Purpose {
    actions.iter().map(Action::purpose).min().unwrap_or_default()
}

/// The result of [`Coordinator::execute`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Executed {
    /// The ids of the enqueued tasks, in order.
    pub tasks: Vec<TaskId>,
    /// The commit timestamp.
    pub at: Timestamp,
}

impl Coordinator {
    /// Executes actions in one transaction, at most once per `id`, if all `fences` hold. A retry of a request that has
    /// committed returns the same result. A request that adds data first waits while its store is overloaded.
    ///
    /// # Errors
    /// Returns the error of the first action that fails, or `Kv(Fenced)`.
    pub async fn execute(
        &self,
        id: RequestId,
        actions: &[Action],
        fences: &[Fence],
        deadline: Duration,
    ) -> Result<Executed> {
        let first = actions.first().ok_or_else(|| CoordinationError::Invalid("the request is empty".to_owned()))?;
        let (anchor, tasks) = (first.anchor(), task_ids(id, actions)?);
        let purpose = purpose_of(actions);
        let _permit = match purpose {
            Purpose::Data => Some(self.router.admit(&anchor, FirstAccess::Write, deadline).await?),
            _ => None,
        };
        let (ids, this) = (&tasks, self.for_purpose(purpose));
        let executed = this.apply_once(id, &anchor, deadline, |mut txn| async move {
            fences.iter().try_for_each(|fence| txn.fence(fence.clone()))?;
            self.run(&mut Rows::new(&mut txn, deadline), actions, ids).await?;
            Ok((txn, ()))
        });
        let (_, at) = executed.await?;
        Ok(Executed { tasks, at })
    }

    /// Executes actions as one step of the caller's transaction, and returns the ids of the enqueued tasks.
    ///
    /// The caller must pass the same `scheduled` to all steps, and then to [`Self::prepare_commit`]. Otherwise claims
    /// may never find the tasks.
    ///
    /// # Errors
    /// Returns the error of the first action that fails. If the transaction is still usable, the step wrote nothing.
    pub async fn execute_in(
        &self,
        txn: &mut Txn,
        scheduled: &mut ScheduledTasks,
        actions: &[Action],
        deadline: Duration,
    ) -> Result<Vec<TaskId>> {
        if let Some(first) = actions.first().filter(|_| purpose_of(actions) == Purpose::Data) {
            txn.admit(&first.anchor(), true, deadline).await?;
        }
        let (tasks, savepoint) = (task_ids(self.router.request_id()?, actions)?, txn.savepoint()?);
        txn.set_purpose(purpose_of(actions));
        let result = self.run(&mut Rows { txn, deadline, scheduled: Some(scheduled) }, actions, &tasks).await;
        txn.set_purpose(Purpose::Data);
        if result.is_err() && txn.is_usable() {
            txn.rollback_to(savepoint)?;
        }
        txn.release(savepoint);
        result.map(|()| tasks)
    }

    async fn run(&self, rows: &mut Rows<'_>, actions: &[Action], mut ids: &[TaskId]) -> Result<()> {
        for action in actions {
            let queue = |name| Queue { coordinator: self, name };
            match action {
                Action::Enqueue(name, tasks) => {
                    let own = ids.split_off(..tasks.len()).expect("each new task has an id");
                    queue(name).enqueue(rows, own, tasks).await?;
                }
                Action::Complete(name, claims) => queue(name).complete(rows, claims).await?,
                Action::Fail(name, claim, error, retry) => queue(name).fail(rows, *claim, error, *retry).await?,
                Action::Extend(name, claim, lease) => queue(name).extend(rows, *claim, *lease).await?,
                Action::RequeueDead(name, tasks) => queue(name).requeue_dead(rows, tasks).await?,
                Action::DeleteDead(name, tasks) => queue(name).delete_dead(rows, tasks).await?,
                Action::Publish(name, payloads) => topic::publish(rows, name, payloads).await?,
                Action::Acknowledge(name, subscription, offsets) => {
                    topic::acknowledge(self, rows, name, subscription, offsets).await?;
                }
                Action::Write(key, value) => rows.write(key.clone(), value.clone()).await?,
            }
        }
        Ok(())
    }
}

/// Derives the ids of a request's new tasks from its id, so that all attempts agree on them.
fn task_ids(request: RequestId, actions: &[Action]) -> Result<Vec<TaskId>> {
    let count = actions.iter().map(|action| if let Action::Enqueue(_, tasks) = action { tasks.len() } else { 0 }).sum();
    check_range("the number of tasks", count, 0..=BATCH_MAX)?;
    Ok((0..).take(count).map(|index| TaskId::new(request, index)).collect())
}
