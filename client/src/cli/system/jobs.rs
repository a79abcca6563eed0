//! `flotilla jobs`: lists, controls and waits for jobs.

use flotilla_proto::v1::{self, JobControl, JobState};
use serde_json::{Value, json};

use super::{list, show, time};
use crate::Client;
use crate::cli::args::JobsCommand;
use crate::cli::failure::{Failure, Outcome};
use crate::cli::output::{Output, print_stderr};
use crate::cli::progress;

const COLUMNS: [&str; 7] = ["job", "kind", "state", "percent", "node", "created", "description"];
const FIELDS: [&str; 11] =
    ["job", "kind", "description", "state", "percent", "status", "node", "created", "started", "finished", "error"];

pub(crate) async fn run(client: &Client, command: JobsCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    match command {
        JobsCommand::Ls { finished } => {
            let jobs: Vec<_> = client.jobs(finished).await?.iter().map(job_object).collect();
            list(output, &COLUMNS, &jobs)?;
        }
        JobsCommand::Show { job } => show(output, &FIELDS, &job_object(&client.job(job).await?))?,
        JobsCommand::Pause { job } => print_state(&client.control_job(job, JobControl::Pause).await?, output)?,
        JobsCommand::Resume { job } => print_state(&client.control_job(job, JobControl::Resume).await?, output)?,
        JobsCommand::Cancel { job } => print_state(&client.control_job(job, JobControl::Cancel).await?, output)?,
        JobsCommand::Wait { job, max_wait: None } => return wait(client, job, output).await,
        JobsCommand::Wait { job, max_wait: Some(waited) } => {
            let timed_out = |_| Failure::TimedOut { waited, reason: format!("job {job} has not finished") };
            return tokio::time::timeout(waited, wait(client, job, output)).await.map_err(timed_out)?;
        }
    }
    Ok(Outcome::Done)
}

/// Runs [`follow`]. The outcome is negative unless the job succeeded.
pub(crate) async fn wait(client: &Client, id: u64, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    Ok(Outcome::of(follow(client, id, output).await?.state() == JobState::Succeeded))
}

/// Waits for a job to finish, prints its final state, and returns it.
///
/// Progress goes to standard error: as a bar on a terminal, as one line per change elsewhere, and not at all with
/// `--json`.
pub(super) async fn follow(client: &Client, id: u64, output: &mut Output<'_>) -> Result<v1::Job, Failure> {
    let (bar, json, mut shown) = (progress::percent_bar(output.json), output.json, None);
    let show_progress = |job: &v1::Job| {
        let is_working = job.state() == JobState::Running && !job.status.is_empty();
        let status = if is_working { job.status.clone() } else { state(job) };
        bar.set_position(percent(job));
        bar.set_message(status.clone());
        let line = format!("{:>3}% {status}", percent(job));
        if bar.is_hidden() && !json && shown.as_ref() != Some(&line) {
            print_stderr(&line);
            shown = Some(line);
        }
    };
    let job = client.wait_for_job(id, show_progress).await;
    bar.finish_and_clear();
    let job = job?;
    print_state(&job, output)?;
    Ok(job)
}

pub(super) fn print_state(job: &v1::Job, output: &mut Output<'_>) -> Result<(), Failure> {
    let error = job.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    output.result(&job_object(job), || format!("job {} ({}): {}{error}", job.job_id, job.description, state(job)))
}

fn state(job: &v1::Job) -> String {
    job.state().as_str_name().trim_start_matches("JOB_STATE_").to_lowercase()
}

/// Rounds down, so that 100 means complete.
fn percent(job: &v1::Job) -> u64 {
    (job.fraction * 100.0) as u64
}

/// Converts a job to JSON.
pub fn job_object(job: &v1::Job) -> Value {
    json!({
        "job": job.job_id,
        "kind": job.kind,
        "description": job.description,
        "state": state(job),
        "percent": percent(job),
        "status": job.status,
        "node": job.node_id,
        "created": time(job.created),
        "started": job.started.map(time),
        "finished": job.finished.map(time),
        "error": job.error,
        "payload": serde_json::from_str::<Value>(&job.payload).ok(),
    })
}
