//! The `flotilla.v1.Queues` service.

use std::time::Duration;

use flotilla_coordination::{Action, ClaimedTask, DeadLetter, Executed, QueueStats, Retry};
use flotilla_proto::v1::{self, queues_server::Queues};
use futures::FutureExt as _;
use tonic::{Request, Response};

use super::convert::{self, nonzero_or, parse_claim, parse_name, parse_task, task_bytes};
use super::{CoordinationService, RpcResult, commit_response};
use crate::rpc::status::required;

const LEASE_DEFAULT: Duration = Duration::from_secs(30);
const DEAD_LETTERS_DEFAULT: usize = 100;

#[tonic::async_trait]
impl Queues for CoordinationService {
    async fn enqueue(&self, request: Request<v1::EnqueueRequest>) -> RpcResult<v1::EnqueueResponse> {
        let (call, request) = self.admit("queue.enqueue", request).await?;
        let action = convert::enqueue(&request.queue, request.tasks)?;
        let Executed { tasks, at } = call.execute(request.request_id, action, Vec::new(), &request.fences).await?;
        let task_ids = tasks.into_iter().map(task_bytes).collect();
        Ok(Response::new(v1::EnqueueResponse { task_ids, timestamp: Some(at.into()) }))
    }

    async fn claim(&self, request: Request<v1::ClaimRequest>) -> RpcResult<v1::ClaimResponse> {
        let (call, request) = self.admit_waiting("queue.claim", request.get_ref().wait_ms, request).await?;
        let id = call.admitted.request_id(request.request_id.as_ref())?;
        let (queue, count) = (parse_name(&request.queue)?, nonzero_or(request.tasks_max as usize, 1));
        let claim = call.coordinator.claim(id, &queue, count, lease(request.lease_ms), call.wait_end(), call.deadline);
        let tasks = call.wait(&request, claim.boxed()).await?;
        let tasks = tasks.into_iter().map(|ClaimedTask { claim, payload, attempt }| v1::ClaimedTask {
            claim: Some(v1::TaskClaim { task_id: task_bytes(claim.task), number: claim.number }),
            payload,
            attempt,
        });
        Ok(Response::new(v1::ClaimResponse { tasks: tasks.collect() }))
    }

    async fn complete(&self, request: Request<v1::CompleteRequest>) -> RpcResult<v1::CommitResponse> {
        let (call, request) = self.admit("queue.complete", request).await?;
        let action = convert::complete(&request.queue, &request.claims)?;
        call.execute(request.request_id, action, request.writes, &request.fences).await.map(commit_response)
    }

    async fn fail(&self, request: Request<v1::FailRequest>) -> RpcResult<v1::CommitResponse> {
        let (call, request) = self.admit("queue.fail", request).await?;
        let retry = match request.retry_after_ms {
            _ if request.permanent => Retry::Never,
            Some(delay) => Retry::After(Duration::from_millis(delay)),
            None => Retry::Backoff,
        };
        let claim = parse_claim(&required(request.claim, "claim")?)?;
        let action = Action::Fail(parse_name(&request.queue)?, claim, request.error, retry);
        call.execute(request.request_id, action, Vec::new(), &[]).await.map(commit_response)
    }

    async fn extend(&self, request: Request<v1::ExtendRequest>) -> RpcResult<v1::CommitResponse> {
        let (call, request) = self.admit("queue.extend", request).await?;
        let claim = parse_claim(&required(request.claim, "claim")?)?;
        let action = Action::Extend(parse_name(&request.queue)?, claim, lease(request.lease_ms));
        call.execute(request.request_id, action, Vec::new(), &[]).await.map(commit_response)
    }

    async fn stats(&self, request: Request<v1::QueueStatsRequest>) -> RpcResult<v1::QueueStatsResponse> {
        let (call, request) = self.admit("queue.stats", request).await?;
        let QueueStats { ready, claimed, delayed, dead, is_partial } =
            call.run(call.coordinator.queue_stats(&parse_name(&request.queue)?, call.deadline).boxed()).await?;
        Ok(Response::new(v1::QueueStatsResponse { ready, claimed, delayed, dead, partial: is_partial }))
    }

    async fn dead_letters(&self, request: Request<v1::DeadLettersRequest>) -> RpcResult<v1::DeadLettersResponse> {
        let (call, request) = self.admit("queue.dead_letters", request).await?;
        let (queue, after) = (parse_name(&request.queue)?, request.after_task_id.as_ref().map(parse_task).transpose()?);
        let count = nonzero_or(request.tasks_max as usize, DEAD_LETTERS_DEFAULT);
        let letters = call.run(call.coordinator.dead_letters(&queue, after, count, call.deadline).boxed()).await?;
        let tasks = letters.into_iter().map(|DeadLetter { task, payload, attempts, error, failed_at }| {
            v1::DeadLetter { task_id: task_bytes(task), payload, attempts, error, failed_at: Some(failed_at.into()) }
        });
        Ok(Response::new(v1::DeadLettersResponse { tasks: tasks.collect() }))
    }

    async fn requeue_dead_letters(
        &self,
        request: Request<v1::ChangeDeadLettersRequest>,
    ) -> RpcResult<v1::CommitResponse> {
        let (call, request) = self.admit("queue.requeue_dead_letters", request).await?;
        let tasks = request.task_ids.iter().map(parse_task).collect::<Result<_, _>>()?;
        let action = Action::RequeueDead(parse_name(&request.queue)?, tasks);
        call.execute(request.request_id, action, Vec::new(), &[]).await.map(commit_response)
    }

    async fn delete_dead_letters(
        &self,
        request: Request<v1::ChangeDeadLettersRequest>,
    ) -> RpcResult<v1::CommitResponse> {
        let (call, request) = self.admit("queue.delete_dead_letters", request).await?;
        let tasks = request.task_ids.iter().map(parse_task).collect::<Result<_, _>>()?;
        let action = Action::DeleteDead(parse_name(&request.queue)?, tasks);
        call.execute(request.request_id, action, Vec::new(), &[]).await.map(commit_response)
    }
}

fn lease(lease_ms: u64) -> Duration {
    nonzero_or(Duration::from_millis(lease_ms), LEASE_DEFAULT)
}
