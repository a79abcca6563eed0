//! Nodes, range descriptors, settings, jobs, events and backup schedules as JSON.

use std::time::Duration;

use flotilla_proto::v1;
use flotilla_types::{Key, SplitExpiry};
use serde_json::{Value, json};

use super::field::{KeyFormat, job_percent, job_state, membership, time};

/// Converts a node to JSON.
#[must_use]
pub fn node(node: &v1::Node) -> Value {
    json!({
        "node": node.node_id,
        "address": node.address,
        "locality": node.locality,
        "live": node.live,
        "membership": membership(node.membership()),
        "version": node.version,
        "replicas": node.replicas,
        "leaders": node.leaders,
    })
}

/// Converts a range descriptor to JSON.
#[must_use]
pub fn descriptor(descriptor: &v1::RangeDescriptor, key_text: KeyFormat<'_>) -> Value {
    let replicas: Vec<String> = descriptor.replicas.iter().map(replica).collect();
    json!({
        "range": descriptor.range_id,
        "start": key_text(&Key::new(descriptor.start.clone())),
        "end": key_text(&Key::new(descriptor.end.clone())),
        "generation": descriptor.generation,
        "replicas": replicas,
        "split_expires": match SplitExpiry(descriptor.split_expiry_ns) {
            SplitExpiry::NONE => None,
            SplitExpiry::NEVER => Some("never".to_owned()),
            SplitExpiry(nanoseconds) => Some(time(nanoseconds)),
        },
    })
}

/// Formats a replica as its store id, followed by its role unless it is a plain voter.
fn replica(replica: &v1::ReplicaDescriptor) -> String {
    let mark = match replica.kind() {
        v1::ReplicaKind::Voter | v1::ReplicaKind::Unspecified => "",
        v1::ReplicaKind::Learner => " learner",
        v1::ReplicaKind::VoterIncoming => " incoming",
        v1::ReplicaKind::VoterOutgoing => " outgoing",
        v1::ReplicaKind::VoterDemoting => " demoting",
    };
    format!("{}{mark}", replica.store_id)
}

/// Converts a setting to JSON.
#[must_use]
pub fn setting(setting: &v1::Setting) -> Value {
    json!({
        "name": setting.name,
        "value": setting.value,
        "default": setting.default_value,
        "overridden": setting.overridden,
        "type": setting.r#type,
        "allowed": Some(&setting.bounds).filter(|bounds| !bounds.is_empty()),
        "description": setting.description,
    })
}

/// Converts a job to JSON.
#[must_use]
pub fn job(job: &v1::Job) -> Value {
    json!({
        "job": job.job_id,
        "kind": job.kind,
        "description": job.description,
        "state": job_state(job),
        "percent": job_percent(job),
        "status": job.status,
        "node": job.node_id,
        "created": time(job.created),
        "started": job.started.map(time),
        "finished": job.finished.map(time),
        "error": job.error,
        "payload": serde_json::from_str::<Value>(&job.payload).ok(),
    })
}

/// Converts an event to JSON.
#[must_use]
pub fn event(event: &v1::Event) -> Value {
    json!({
        "time": time(event.time),
        "kind": event.kind,
        "node": event.node_id,
        "range": event.range_id,
        "store": event.store_id,
        "job": event.job_id,
        "user": event.user,
        "message": event.message,
    })
}

/// Converts a schedule of backups to JSON.
#[must_use]
pub fn backup_schedule(schedule: &v1::BackupSchedule) -> Value {
    json!({
        "schedule": schedule.name,
        "url": schedule.url,
        "key_file": schedule.key_file,
        "every": interval(schedule.interval_ms),
        "full_every": interval(schedule.full_interval_ms),
        "retain": interval(schedule.retention_ms),
        "last_backup": schedule.last_backup.map(|end| time(end.wall)),
        "last_job": schedule.last_job_id,
        "next_run": time(schedule.next_run),
        "overdue": schedule.overdue,
        "continuous": schedule.lag_ms.is_some(),
        "continuous_job": schedule.continuous_job_id,
        "lag_seconds": schedule.lag_ms.map(|lag| lag as f64 / 1000.0),
    })
}

/// Describes a standby.
#[must_use]
pub fn standby(standby: &v1::Standby) -> Value {
    json!({
        "state": standby.state().as_str_name().trim_start_matches("STATE_").to_lowercase(),
        "url": standby.url,
        "job": standby.job_id,
        "applied": standby.applied.map(|at| time(at.wall)),
        "delay": humantime::format_duration(Duration::from_millis(standby.delay_ms)).to_string(),
        "lag_seconds": standby.lag_ms as f64 / 1000.0,
        "promotion": standby.promotion.map(|at| time(at.wall)),
    })
}

/// Formats an interval. Whole days stay days, which `humantime` would convert to months of 30.44 days.
fn interval(milliseconds: u64) -> String {
    let day = 86_400_000;
    match milliseconds % day {
        0 => format!("{}d", milliseconds / day),
        _ => humantime::format_duration(Duration::from_millis(milliseconds)).to_string(),
    }
}
