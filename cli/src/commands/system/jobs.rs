//! `flotilla jobs`: lists, controls and waits for jobs.

use flotilla_client::json::field::{job_percent, job_state};
use flotilla_client::{Client, json};
use flotilla_proto::v1::{self, JobControl, JobState};
use tokio::sync::mpsc;

use super::{list, show};
use crate::args::JobsCommand;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, print_stderr};
use crate::progress;

const COLUMNS: [&str; 7] = ["job", "kind", "state", "percent", "node", "created", "description"];
const FIELDS: [&str; 11] =
    ["job", "kind", "description", "state", "percent", "status", "node", "created", "started", "finished", "error"];

pub(crate) async fn run(client: &Client, command: JobsCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    match command {
        JobsCommand::Ls { finished } => {
            let jobs: Vec<_> = client.jobs(finished).await?.iter().map(json::job).collect();
            list(output, &COLUMNS, &jobs)?;
        }
        JobsCommand::Show { job } => show(output, &FIELDS, &json::job(&client.job(job).await?))?,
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

/// Runs [`follow`], and prints the final state. The outcome is negative unless the job succeeded.
pub(crate) async fn wait(client: &Client, id: u64, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let job = follow(client, id, output.json).await?;
    print_state(&job, output)?;
    Ok(Outcome::of(job.state() == JobState::Succeeded))
}

/// Waits for a job to finish, and returns it.
///
/// Progress goes to standard error: as a bar on a terminal, as one line per change elsewhere, and not at all with
/// `--json`.
pub(super) async fn follow(client: &Client, id: u64, json: bool) -> Result<v1::Job, Failure> {
    follow_until(client, id, json, |_| false).await
}

/// Like [`follow`], but also returns as soon as the job `is_ready`.
pub(super) async fn follow_until(
    client: &Client,
    id: u64,
    json: bool,
    is_ready: fn(&v1::Job) -> bool,
) -> Result<v1::Job, Failure> {
    let (bar, mut shown, (ready, mut received)) = (progress::percent_bar(json), None, mpsc::channel(1));
    let show_progress = |job: &v1::Job| {
        if is_ready(job) {
            return drop(ready.try_send(job.clone()));
        }
        let is_working = job.state() == JobState::Running && !job.status.is_empty();
        let status = if is_working { job.status.clone() } else { job_state(job) };
        bar.set_position(job_percent(job));
        bar.set_message(status.clone());
        let line = format!("{:>3}% {status}", job_percent(job));
        if bar.is_hidden() && !json && shown.as_ref() != Some(&line) {
            print_stderr(&line);
            shown = Some(line);
        }
    };
    let job = tokio::select! {
        finished = client.wait_for_job(id, show_progress) => finished,
        Some(job) = received.recv() => Ok(job),
    };
    bar.finish_and_clear();
    Ok(job?)
}

fn print_state(job: &v1::Job, output: &mut Output<'_>) -> Result<(), Failure> {
    output.result(&json::job(job), || state_line(job))
}

pub(super) fn state_line(job: &v1::Job) -> String {
    let error = job.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    format!("job {} ({}): {}{error}", job.job_id, job.description, job_state(job))
}
