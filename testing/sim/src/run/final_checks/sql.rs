//! Checks that the SQL workload ends cleanly after all faults are healed: its statements return, its jobs finish, and a
//! last audit passes.

use std::time::Duration;

use flotilla_system::jobs::{Control, Job};
use rand::seq::IndexedRandom;

use super::recovery::{call, eventually};
use crate::node::gc_config;
use crate::run::Run;
use crate::workload::sql::{INDEX_BUILD, SqlWorkload};

/// A job's lease lasts 15 s, its runner backs off for up to 30 s, and a statement is retried for up to 60 s.
const ENDED_WITHIN: Duration = Duration::from_secs(180);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns whether a schema change created the job.
pub(super) fn is_sql_job(job: &Job) -> bool {
    job.kind.starts_with("sql_")
}

/// Runs the checks, and ends the SQL workload. Does nothing if the run has none.
pub(crate) fn workload_ends(run: &mut Run) {
    if run.sql.is_none() {
        return;
    }
    for check in [sessions_ended, jobs_finished, audit] {
        let check = |run: &mut Run| check(run).map_err(|problem| format!("SQL: {problem}"));
        eventually(run, ENDED_WITHIN, Duration::from_secs(1), check);
    }
    run.sql = None;
}

fn sessions_ended(run: &mut Run) -> Result<(), String> {
    let clients = run.sql.as_ref().map(SqlWorkload::connected_clients).unwrap_or_default();
    if clients.is_empty() { Ok(()) } else { Err(format!("the statements of clients {clients:?} do not return")) }
}

fn jobs_finished(run: &mut Run) -> Result<(), String> {
    let store = *run.world.up().choose(&mut run.world.random).ok_or("no node is running")?;
    let services = run.world.services(store).ok_or("the node runs no services")?.clone();
    let is_ttl_long = gc_config(run.world.seed).ttl > ENDED_WITHIN;
    let list = async move {
        let jobs = services.jobs.list(usize::MAX, services.deadline()).await;
        // This job waits for the GC TTL. The audit checks that the storage which it leaves is marked as discarded.
        let clearing = jobs.iter().flatten().find(|job| job.kind == "sql_clear_storage" && !job.state.is_finished());
        if let Some(id) = clearing.map(|job| job.id).filter(|_| is_ttl_long) {
            // The next attempt repeats this if it fails.
            let _ = services.jobs.control(id, Control::Cancel, services.deadline()).await;
        }
        jobs
    };
    let jobs = call(run, store, ATTEMPT_TIMEOUT, list).ok_or("listing the jobs does not return")?;
    let jobs: Vec<_> = jobs.map_err(|error| error.to_string())?.into_iter().filter(is_sql_job).collect();
    if let Some(job) = jobs.iter().find(|job| !job.state.is_finished()) {
        return Err(format!("a job does not finish: {job:?}"));
    }
    for job in jobs {
        let is_build = job.kind == INDEX_BUILD;
        // A build waits for open writers only as long as the `lock_timeout` of its statement.
        let has_lock_timeout = !job.payload["work"]["lock_timeout"].is_null();
        let is_expected = |error: &str| error.contains("23505") || (has_lock_timeout && error.contains("55P03"));
        match &job.error {
            None => run.world.trace.count(if is_build { "SQL index build jobs" } else { "SQL storage deletion jobs" }),
            Some(error) if is_build && is_expected(error) => run.world.trace.count("SQL index builds failed"),
            Some(error) if is_build && error.contains("did not commit") => {
                run.world.trace.count("SQL index builds rolled back")
            }
            Some(_) => run.world.fail(format!("SQL: a job has failed: {job:?}")),
        }
        run.world.trace.add("SQL jobs adopted again", u64::from(job.epoch > 1));
    }
    Ok(())
}

fn audit(run: &mut Run) -> Result<(), String> {
    let (store, task) = run.sql.as_ref().and_then(|sql| sql.final_audit(&mut run.world)).ok_or("no node is running")?;
    let result = call(run, store, ATTEMPT_TIMEOUT, task).ok_or("the last audit does not return")?;
    result.map_err(|error| format!("the last audit fails: {error}"))
}
