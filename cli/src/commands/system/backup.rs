//! `flotilla backup`, `flotilla restore` and `flotilla standby`.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_client::json::field::time;
use flotilla_client::{BackupKind, Client, PromoteOptions, RestoreOptions, RestoreTarget, ScheduleOptions, json};
use flotilla_proto::v1::{self, JobState};
use flotilla_types::{CLOSED_TIMESTAMP_LAG, Timestamp};
use serde_json::{Value, json};

use super::{jobs, list, show};
use crate::args::{BackupCommand, Restore, ScheduleCommand, StandbyCommand};
use crate::commands::cluster::cell;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, print_stderr, size};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Maximum time by which a commit timestamp precedes the arrival of the transaction's last write. Ranges enforce it,
/// because they place every write above their closed timestamp (docs/design/transactions.md, "Commit timestamps").
const COMMIT_AGE_MAX: Duration = Duration::from_secs(5);
// HAZARD: the difference must cover the steps in which a closed timestamp advances, and the offset between clocks.
const _: () = assert!(CLOSED_TIMESTAMP_LAG.as_millis() + 2000 <= COMMIT_AGE_MAX.as_millis());
const BACKUP_COLUMNS: [&str; 6] = ["kind", "from", "to", "size", "schedule", "damage"];
const SCHEDULE_COLUMNS: [&str; 10] = [
    "schedule",
    "every",
    "full_every",
    "retain",
    "last_backup",
    "last_job",
    "next_run",
    "overdue",
    "lag_seconds",
    "url",
];
const STANDBY_FIELDS: [&str; 8] = ["state", "url", "applied", "delay", "lag_seconds", "promotion", "job", "status"];

pub(crate) async fn run(client: &Client, command: BackupCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    match command {
        BackupCommand::Create { location, incremental, no_wait } => {
            let kind = if incremental { BackupKind::Incremental } else { BackupKind::Full };
            report_job(client, &client.create_backup(location, kind).await?, None, no_wait, output).await
        }
        BackupCommand::Ls { location } => list_backups(client.backups(location).await?, output),
        BackupCommand::Verify { location, as_of, no_wait } => {
            report_job(client, &client.verify_backups(location, as_of).await?, None, no_wait, output).await
        }
        BackupCommand::Schedule(command) => schedule(client, command, output).await,
    }
}

pub(crate) async fn restore(client: &Client, args: Restore, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    if !args.into.is_empty() && args.into.len() != args.table.len().max(1) {
        return Err(Failure::Usage("give --into once, or once for each --table".to_owned()));
    }
    let mut new_names = args.into.into_iter();
    let mut tables: Vec<_> = args.table.into_iter().map(|name| (name, new_names.next())).collect();
    let target = match (args.database, args.etcd, &args.span.prefix, new_names.next()) {
        _ if args.cluster => RestoreTarget::Cluster,
        _ if tables.len() > 1 => RestoreTarget::Tables(tables),
        _ if tables.len() == 1 => {
            let (name, new_name) = tables.swap_remove(0);
            RestoreTarget::Table { name, new_name }
        }
        (Some(name), _, _, new_name) => RestoreTarget::Database { name, new_name },
        (None, Some(name), _, new_name) => RestoreTarget::EtcdKeyspace { name, new_name },
        (None, None, Some(prefix), Some(into)) => RestoreTarget::RenamedPrefix {
            prefix: args.encoding.argument("--prefix", prefix)?,
            new_prefix: args.encoding.argument("--into", &into)?,
        },
        _ => RestoreTarget::Span(args.encoding.span(&args.span)?),
    };
    let (as_of, follow) =
        (args.as_of.or(args.before.map(time_before)), args.follow.then(|| args.delay.unwrap_or_default()));
    let options = RestoreOptions { as_of, without_localities: args.without_localities, follow };
    let job = client.restore(args.location, target, options).await?;
    if args.follow && !args.no_wait {
        return report_lasting_job(client, &job, output).await;
    }
    report_job(client, &job, as_of, args.no_wait, output).await
}

pub(crate) async fn standby(
    client: &Client,
    command: StandbyCommand,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    match command {
        StandbyCommand::Status => {
            let Some(standby) = client.standby().await? else {
                print_stderr("this cluster is not a standby");
                return Ok(Outcome::of(false));
            };
            let mut object = json::standby(&standby);
            if standby.state() != v1::standby::State::Promoted {
                let job = client.job(standby.job_id).await?;
                let pause = if job.state() == JobState::Paused { "paused: " } else { "" };
                object["status"] = format!("{pause}{}", job.status).into();
            }
            show(output, &STANDBY_FIELDS, &object).map(|()| Outcome::Done)
        }
        StandbyCommand::Demote => report_lasting_job(client, &client.demote().await?, output).await,
        StandbyCommand::Promote { force, as_of, before, latest, cancel } => {
            let as_of = as_of.or(before.map(time_before));
            let standby = client.promote(PromoteOptions { force, as_of, latest, cancel }).await?;
            if cancel {
                print_stderr("no promotion is pending");
                let job = standby.job_id;
                if client.job(job).await?.state() == JobState::Paused {
                    print_stderr(&format!("the standby is paused: `flotilla jobs resume {job}` lets it follow again"));
                }
                return Ok(Outcome::Done);
            }
            if force {
                print_stderr("the old primary does not know of this: keep all clients away from it");
            }
            let (job, at) = (client.job(standby.job_id).await?, standby.promotion.map(Into::into));
            let outcome = tokio::select! {
                outcome = report_job(client, &job, at, false, output) => outcome?,
                () = withdrawal(client) => {
                    print_stderr("the promotion is withdrawn: it was cancelled, or the primary has accepted writes again");
                    Outcome::of(false)
                }
            };
            if outcome == Outcome::Done {
                print_stderr("back this cluster up to a new URL: see `flotilla backup schedule set`");
            }
            Ok(outcome)
        }
    }
}

/// Returns when the standby no longer has a time for its promotion.
async fn withdrawal(client: &Client) {
    while !client.standby().await.is_ok_and(|standby| standby.is_some_and(|it| it.promotion.is_none())) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Waits until a job that keeps running has reached its goal, and prints its status.
async fn report_lasting_job(client: &Client, job: &v1::Job, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let is_ready = |job: &v1::Job| job.state() == JobState::Running && job.fraction >= 1.0;
    let job = jobs::follow_until(client, job.job_id, output.json, is_ready).await?;
    output.result(&json::job(&job), || format!("{}\n{}", jobs::state_line(&job), job.status))?;
    Ok(Outcome::of(is_ready(&job)))
}

/// Returns a timestamp below the commit of every write that arrived at or after `time`. It is a whole millisecond, so
/// that `--as-of` restores the same state from the time that the job prints.
fn time_before(time: Timestamp) -> Timestamp {
    let wall = time.minus(COMMIT_AGE_MAX).wall.saturating_sub(1);
    Timestamp::from_wall(wall - wall % 1_000_000)
}

/// Prints a job that has just started, or waits for it and prints its result. `as_of` is the time that was chosen for
/// a restore.
async fn report_job(
    client: &Client,
    job: &v1::Job,
    as_of: Option<Timestamp>,
    no_wait: bool,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let print_state = |job: &v1::Job, output: &mut Output<'_>| {
        let mut object = json::job(job);
        if let Some(as_of) = as_of {
            object["as_of"] = time(as_of.wall).into();
        }
        output.result(&object, || jobs::state_line(job))
    };
    if no_wait {
        return print_state(job, output).map(|()| Outcome::Done);
    }
    if !output.json {
        print_stderr(&format!("waiting for job {}, which continues if you press Ctrl-C", job.job_id));
    }
    let job = jobs::follow(client, job.job_id, output.json).await?;
    print_state(&job, output)?;
    let succeeded = job.state() == JobState::Succeeded;
    if succeeded && !output.json {
        output.result(&(), || job.status)?;
    }
    Ok(Outcome::of(succeeded))
}

fn list_backups(listed: v1::ListBackupsResponse, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let mut backups = [listed.backups, listed.continuous].concat();
    if backups.is_empty() {
        print_stderr("there is no backup at this URL: check it, and that it is mounted");
        return Ok(Outcome::of(false));
    }
    mark_broken_chains(&mut backups);
    let column = |object: &Value, name: &str| match object["bytes"].as_u64() {
        Some(bytes) if name == "size" => size(bytes),
        _ => cell(&object[name]),
    };
    let objects: Vec<_> = backups.iter().map(backup_object).collect();
    output.list(&BACKUP_COLUMNS, &objects, |object| BACKUP_COLUMNS.map(|name| column(object, name)).into())?;
    Ok(Outcome::of(backups.iter().all(|backup| backup.damage.is_none())))
}

/// Marks the incremental backups that cannot be restored because of an earlier backup. `backups` is oldest first.
fn mark_broken_chains(backups: &mut [v1::Backup]) {
    let mut intact_ends = BTreeSet::new();
    for backup in backups.iter_mut().filter(|backup| backup.damage.is_none()) {
        if backup.incremental && !intact_ends.contains(&backup.start.map(|start| start.wall)) {
            backup.damage = Some("it builds on a backup that is missing or damaged".to_owned());
        } else {
            intact_ends.insert(backup.end.map(|end| end.wall));
        }
    }
}

fn backup_object(backup: &v1::Backup) -> Value {
    let manifest = backup.start.and(Some(backup));
    let kind = if backup.id.is_empty() {
        "continuous"
    } else if backup.incremental {
        "incremental"
    } else {
        "full"
    };
    json!({
        "backup": backup.id,
        "kind": manifest.map(|_| kind),
        "from": backup.start.map(|start| time(start.wall)),
        "to": backup.end.map(|end| time(end.wall)),
        "bytes": manifest.map(|backup| backup.bytes),
        "files": manifest.map(|backup| backup.files),
        "versions": manifest.map(|backup| backup.versions),
        "cluster": manifest.map(|backup| &backup.cluster_id),
        "schedule": backup.schedule,
        "damage": backup.damage,
    })
}

async fn schedule(client: &Client, command: ScheduleCommand, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let schedules = match command {
        ScheduleCommand::Set { name, location, every, continuous, full_every, retain } => {
            let full_interval = full_every.unwrap_or(every.unwrap_or_default().max(DAY));
            let (location, interval) = (location.into(), every.unwrap_or(full_interval));
            let options = ScheduleOptions { location, interval, full_interval, retention: retain, continuous };
            vec![client.set_backup_schedule(&name, options).await?]
        }
        ScheduleCommand::Ls => client.backup_schedules().await?,
        ScheduleCommand::Rm { name } => {
            let removed = client.delete_backup_schedule(&name).await?;
            let result = if removed { "was removed; its backups are kept" } else { "does not exist" };
            output.result(&json!({ "schedule": name, "removed": removed }), || format!("schedule {name} {result}"))?;
            return Ok(Outcome::of(removed));
        }
    };
    list(output, &SCHEDULE_COLUMNS, &schedules.iter().map(json::backup_schedule).collect::<Vec<_>>())?;
    Ok(Outcome::Done)
}
