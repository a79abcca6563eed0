//! `flotilla queue`. A task's id is printed in hexadecimal, and a claim as `TASK@NUMBER`.

use bytes::Bytes;
use flotilla_client::{Batch, ClaimOptions, Client, NewTask, Queue, Retry, Task};
use flotilla_proto::v1::{DeadLetter, QueueStatsResponse, TaskClaim};
use serde_json::json;

use super::worker;
use crate::args::{self, ClaimArgs, DeadCommand, Encoding, QueueCommand};
use crate::commands::kv::read_value;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, timestamp};

pub(crate) async fn run(client: &Client, args: args::Queue, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let encoding = args.encoding;
    match args.command {
        QueueCommand::Put { queue, payloads, delay, attempts, fences } => {
            let task = |payload| NewTask { payload, delay, attempts_max: attempts };
            let tasks = payloads.iter().map(|payload| read_value(encoding, "<PAYLOAD>", payload).map(task));
            let tasks = tasks.collect::<Result<Vec<_>, _>>()?;
            for id in fences.apply(client).queue(&queue).enqueue(tasks).await? {
                let id = Encoding::HEX.show(&id);
                output.result(&json!({ "task": id }), || id)?;
            }
        }
        QueueCommand::Claim { claim: ClaimArgs { queue, lease, wait }, limit } => {
            let tasks =
                client.queue(&queue).claim(ClaimOptions { tasks_max: limit, lease, wait: wait.limit() }).await?;
            tasks.iter().try_for_each(|task| print_task(encoding, task, output))?;
            return Ok(Outcome::of(!tasks.is_empty()));
        }
        QueueCommand::Complete { queue, claims, fences } => {
            let claims = claims.iter().map(|claim| parse_claim(claim)).collect::<Result<Vec<_>, _>>()?;
            output.committed("completed", fences.apply(client).queue(&queue).complete(claims, Batch::new()).await?)?;
        }
        QueueCommand::Fail { queue, claim, error, retry_after, permanent } => {
            let retry = if permanent { Retry::Never } else { retry_after.map_or(Retry::Backoff, Retry::After) };
            output.committed("failed", client.queue(&queue).fail(&parse_claim(&claim)?, &error, retry).await?)?;
        }
        QueueCommand::Work(work) => worker::run(client, &work).await?,
        QueueCommand::Stats { queue } => print_stats(client.queue(&queue).stats().await?, output)?,
        QueueCommand::Dead(DeadCommand::Ls { queue, limit }) => {
            let limit = if limit == 0 { usize::MAX } else { limit };
            list_dead_letters(&client.queue(&queue), limit, encoding, output).await?;
        }
        QueueCommand::Dead(DeadCommand::Requeue(args)) => {
            let ids = parse_ids(&args.tasks)?;
            output.committed("requeued", client.queue(&args.queue).requeue_dead_letters(&ids).await?)?;
        }
        QueueCommand::Dead(DeadCommand::Delete(args)) => {
            let ids = parse_ids(&args.tasks)?;
            output.committed("deleted", client.queue(&args.queue).delete_dead_letters(&ids).await?)?;
        }
    }
    Ok(Outcome::Done)
}

fn parse_ids(ids: &[String]) -> Result<Vec<Bytes>, Failure> {
    ids.iter().map(|id| Encoding::HEX.argument("<TASK>", id)).collect()
}

fn parse_claim(text: &str) -> Result<TaskClaim, Failure> {
    let parse = |(id, number): (&str, &str)| {
        Some(TaskClaim { task_id: Encoding::HEX.read(id).ok()?, number: number.parse().ok()? })
    };
    text.split_once('@').and_then(parse).ok_or_else(|| {
        Failure::Usage(format!("'{text}' is not a claim: expected TASK@NUMBER, as `flotilla queue claim` prints it"))
    })
}

fn print_task(encoding: Encoding, task: &Task, output: &mut Output<'_>) -> Result<(), Failure> {
    let Task { claim: TaskClaim { task_id, number }, payload, attempt } = task;
    let claim = format!("{}@{number}", Encoding::HEX.show(task_id));
    let object = encoding.with_field(json!({ "claim": claim, "attempt": attempt }), "payload", payload);
    output.record(&object, || format!("{claim}\t{attempt}\t{}", encoding.show(payload)))
}

fn print_stats(stats: QueueStatsResponse, output: &mut Output<'_>) -> Result<(), Failure> {
    let QueueStatsResponse { ready, claimed, delayed, dead, partial } = stats;
    let object = json!({ "ready": ready, "claimed": claimed, "delayed": delayed, "dead": dead, "partial": partial });
    output.result(&object, || format!("{ready} ready, {claimed} claimed, {delayed} delayed, {dead} dead"))?;
    if partial {
        return Err(Failure::Data("the queue is too long to count, so these numbers are lower bounds".to_owned()));
    }
    Ok(())
}

async fn list_dead_letters(
    queue: &Queue,
    limit: usize,
    encoding: Encoding,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let mut tasks: Vec<DeadLetter> = Vec::new();
    while tasks.len() <= limit {
        let page = queue.dead_letters(tasks.last().map(|task| task.task_id.clone())).await?;
        if page.is_empty() {
            break;
        }
        tasks.extend(page);
    }
    let id = |task: &DeadLetter| Encoding::HEX.show(&task.task_id);
    let failed_at = |task: &DeadLetter| timestamp(task.failed_at.as_ref()).to_string();
    let object = |task: &DeadLetter| {
        let object =
            json!({ "task": id(task), "attempts": task.attempts, "failed_at": failed_at(task), "error": task.error });
        encoding.with_field(object, "payload", &task.payload)
    };
    let row = |task: &DeadLetter| {
        let error = Encoding::default().show(task.error.as_bytes());
        vec![id(task), task.attempts.to_string(), failed_at(task), error, encoding.show(&task.payload)]
    };
    let shown = &tasks[..tasks.len().min(limit)];
    output.list_with(&["task", "attempts", "failed at", "error", "payload"], shown, object, row)?;
    if tasks.len() > limit {
        return Err(Failure::Data(format!("output truncated after {limit} dead letters; use --limit 0 to print all")));
    }
    Ok(())
}
