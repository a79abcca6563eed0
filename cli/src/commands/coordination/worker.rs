//! `flotilla queue work`: runs a command for each task.
//!
//! The worker outlasts an outage of the cluster, and reports transient errors as warnings. A claim stays valid beyond
//! its lease until another worker takes the task, so the command is stopped only when the cluster reports that.

use std::time::{Duration, Instant};

use flotilla_client::{Batch, ClaimOptions, Client, Error, Queue, Reason, Retry, Task};

use super::child::{self, Signals, status_of_signal};
use crate::args::{Encoding, Work};
use crate::failure::Failure;
use crate::output::print_stderr;

/// Pause after a failed claim. It can be constant, because the SDK has already retried the claim with backoff.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

pub(super) async fn run(client: &Client, args: &Work) -> Result<(), Failure> {
    let (queue, mut signals) = (client.queue(&args.claim.queue), Signals::install()?);
    for _ in 0..args.count.unwrap_or(u64::MAX) {
        let Some(task) = signals.interruptible(claim(&queue, args)).await?? else { break };
        match process(&queue, &task, args, &mut signals).await {
            Err(Failure::Cluster(error)) if error.is_transient() || error.reason() == Some(Reason::Fenced) => {
                warn(&task, &error.to_string());
            }
            result => result?,
        }
        if let Some(signal) = signals.received {
            return Err(Failure::Interrupted(status_of_signal(signal.as_raw())));
        }
    }
    Ok(())
}

/// Claims one task, or returns `None` if the wait ends first.
async fn claim(queue: &Queue, args: &Work) -> Result<Option<Task>, Error> {
    let began = Instant::now();
    loop {
        let wait = args.claim.wait.limit().saturating_sub(began.elapsed());
        match queue.claim(ClaimOptions { tasks_max: 1, lease: args.claim.lease, wait }).await {
            Err(error) if error.is_transient() && !wait.is_zero() => {
                print_stderr(&format!("warning: cannot claim a task, and will retry: {error}"));
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            result => return Ok(result?.pop()),
        }
    }
}

async fn process(queue: &Queue, task: &Task, args: &Work, signals: &mut Signals) -> Result<(), Failure> {
    let variables =
        [("FLOTILLA_TASK", Encoding::HEX.show(&task.claim.task_id)), ("FLOTILLA_ATTEMPT", task.attempt.to_string())];
    let lost = keep_claim(queue, task, args.claim.lease);
    match child::run(&args.child, &variables, Some(task.payload.clone()), signals, lost).await {
        Ok(0) => signals.interruptible(queue.complete([task.claim.clone()], Batch::new())).await??,
        Ok(status) => {
            let error = format!("the command exited with status {status}");
            warn(task, &error);
            signals.interruptible(queue.fail(&task.claim, &error, Retry::Backoff)).await??
        }
        // Every other task would fail in the same way, so the worker exits and leaves this one to the others.
        Err(failure @ Failure::Spawn { .. }) => {
            signals
                .interruptible(queue.fail(&task.claim, &failure.to_string(), Retry::After(Duration::ZERO)))
                .await??;
            return Err(failure);
        }
        Err(failure) => return Err(failure),
    };
    Ok(())
}

/// Extends a claim three times per lease, until that fails permanently.
async fn keep_claim(queue: &Queue, task: &Task, lease: Duration) -> Failure {
    loop {
        tokio::time::sleep(lease / 3).await;
        match queue.extend(&task.claim, lease).await {
            Ok(()) => {}
            Err(error) if error.is_transient() => warn(task, &format!("cannot extend the lease: {error}")),
            Err(error) => return error.into(),
        }
    }
}

fn warn(task: &Task, message: &str) {
    let id = Encoding::HEX.show(&task.claim.task_id);
    print_stderr(&format!("warning: task {id}, attempt {}: {message}", task.attempt));
}
