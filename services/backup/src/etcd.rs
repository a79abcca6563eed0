//! The keyspaces of the etcd API in backups, restores and repairs (docs/design/backup.md, "etcd keyspaces").
//!
//! The data rows of a keyspace are backed up like all other keys. Its log keeps old versions for only minutes and has
//! very many, so a backup neither protects nor exports that history. It holds the end of each log as a layer of its
//! own.

use flotilla_etcd::reset::{self, ResetReport, ResetStatus, RestoredHead};
use flotilla_etcd::{Code, EtcdError, KeyspaceName};
use flotilla_kv::KvError;
use flotilla_system::SystemError;
use flotilla_system::jobs::counted;
use flotilla_system::repair::{Finding, Loss, Step};
use flotilla_types::{Key, KeySpan, keys};

use crate::collection::{BackupView, MERGE_BYTES};
use crate::environment::Environment;
use crate::{RestoreTarget, Result};

/// The rows of all keyspaces.
pub(crate) const SPAN: KeySpan = KeySpan { start: keys::ETCD, end: keys::USER };

/// A keyspace that a restore writes.
pub(crate) struct RestoredKeyspace {
    pub(crate) source: KeyspaceName,
    pub(crate) destination: KeyspaceName,
    pub(crate) head: RestoredHead,
}

pub(crate) fn is_in_log(key: &Key) -> bool {
    keys::etcd_parts(key).is_some_and(|(_, row)| row >= keys::ETCD_LOG)
}

pub(crate) fn parse_name(name: &str) -> Result<KeyspaceName> {
    name.parse().map_err(SystemError::Invalid)
}

/// The keyspaces of a backup that a restore concerns.
#[derive(Default)]
pub(crate) struct Keyspaces {
    /// In key order.
    pub(crate) restored: Vec<RestoredKeyspace>,
    /// The spans of those that are left out, and a note for each.
    pub(crate) omitted: Vec<(KeySpan, String)>,
}

/// Returns the keyspaces of `target`. `incomplete` holds the spans that another restore was loading.
pub(crate) async fn find_restored(
    view: &BackupView,
    target: &RestoreTarget,
    incomplete: &[KeySpan],
) -> Result<Keyspaces> {
    let (mut rest, only) = match target {
        RestoreTarget::Cluster => (SPAN, None),
        RestoreTarget::EtcdKeyspace { name, new_name } => {
            (parse_name(name)?.span(), Some(parse_name(new_name.as_ref().unwrap_or(name))?))
        }
        _ => return Ok(Keyspaces::default()),
    };
    let (mut found, mut omitted) = (Vec::new(), Vec::new());
    while rest.start < rest.end
        && let Some(row) = view.reader(rest.clone(), MERGE_BYTES).next().await?
        && let Some(source) = KeyspaceName::of_row(&row.key)
    {
        rest.start = source.span().end;
        // The leases are those of the end of the backup, so they may belong to a keyspace that was created later.
        if reset::is_lease_row(&row.key) {
            continue;
        }
        let [applied, head] = RestoredHead::source_keys(&source);
        let head = if incomplete.iter().any(|span| span.overlaps(&source.span())) {
            Err("it was still being restored at that time")
        } else {
            RestoredHead::new([view.value(applied).await?, view.value(head).await?])
        };
        match (head, &only) {
            (Ok(head), _) => {
                found.push(RestoredKeyspace { destination: only.as_ref().unwrap_or(&source).clone(), source, head });
            }
            (Err(reason), None) => {
                omitted.push((source.span(), format!("etcd keyspace {source} was left out because {reason}")))
            }
            (Err(reason), Some(_)) => {
                return Err(SystemError::Rejected(format!(
                    "etcd keyspace {source} cannot be restored because {reason}: use --as-of with another time"
                )));
            }
        }
    }
    if only.is_some() && found.is_empty() {
        return Err(SystemError::Rejected(
            "the backup has no such etcd keyspace at the restore time: check the name; if the keyspace was dropped, \
             use --as-of with an earlier time"
                .to_owned(),
        ));
    }
    Ok(Keyspaces { restored: found, omitted })
}

/// Resets the logs of the keyspaces among the `destinations` of a restore, which must be online. Returns notes.
pub(crate) async fn reset_restored(env: &Environment, destinations: &[KeySpan]) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    let mut names: Vec<_> = destinations.iter().filter_map(|span| KeyspaceName::of_row(&span.start)).collect();
    if destinations.contains(&SPAN) {
        names = flotilla_etcd::keyspaces(&env.router, env.deadline()).await.map_err(|error| job_error(&error))?;
    }
    for name in names {
        let note = loop {
            match reset_step(env, &name).await? {
                Ok(ResetStatus::Running) => {}
                Ok(ResetStatus::Ready(report)) => break report.and_then(|report| note_on_leases(&name, &report)),
                Ok(ResetStatus::Importing) => break None,
                Err(damage) => break Some(damage),
            }
        };
        notes.extend(note);
    }
    Ok(notes)
}

/// Does one step of the repair after `loss`. The position is the start of a keyspace, or else where to search for one.
pub(crate) async fn repair_step(env: &Environment, loss: &Loss, position: Key) -> Result<Step<Key>> {
    let Some(name) = KeyspaceName::of_row(&position) else {
        let names = flotilla_etcd::keyspaces(&env.router, env.deadline()).await.map_err(|error| job_error(&error))?;
        let next = names.iter().map(KeyspaceName::span).find(|span| span.start >= position && loss.affects(span));
        return Ok(Step { next: next.map(|span| span.start), findings: Vec::new() });
    };
    let findings = match reset_step(env, &name).await? {
        Ok(ResetStatus::Running) => return Ok(Step { next: Some(position), findings: Vec::new() }),
        Ok(ResetStatus::Ready(Some(report))) if report.began_at >= loss.at().wall => findings_of(&name, &report),
        Ok(ResetStatus::Ready(_)) => Vec::new(),
        Ok(ResetStatus::Importing) => vec![Finding::Needed(format!(
            "etcd keyspace {name} was being imported, and may lack some of the keys. Start the import again"
        ))],
        Err(damage) => vec![Finding::Needed(damage)],
    };
    Ok(Step { next: Some(name.span().end), findings })
}

/// The inner error describes damage that no retry can repair.
async fn reset_step(env: &Environment, name: &KeyspaceName) -> Result<std::result::Result<ResetStatus, String>> {
    match reset::reset_step(&env.router, name).await {
        Ok(status) => Ok(Ok(status)),
        Err(error) if error.code() == Code::DataLoss => {
            Ok(Err(format!("etcd keyspace {name} is unavailable: {error}")))
        }
        Err(error) => Err(job_error(&error)),
    }
}

fn job_error(error: &EtcdError) -> SystemError {
    if error.code() == Code::DataLoss {
        return SystemError::Rejected(error.to_string());
    }
    KvError::Unavailable { range: None, message: error.to_string() }.into()
}

fn note_on_leases(name: &KeyspaceName, report: &ResetReport) -> Option<String> {
    let keys = counted(report.keys_without_lease, "key");
    (report.keys_without_lease > 0).then(|| format!("deleted {keys} of etcd keyspace {name} whose lease is gone"))
}

fn findings_of(name: &KeyspaceName, report: &ResetReport) -> Vec<Finding> {
    let (replayed, revision) = (counted(report.replayed_revisions, "revision"), report.revision);
    let mut findings = vec![Finding::Made(format!(
        "replayed {replayed} of etcd keyspace {name}, which continues at revision {revision}; its clients list again"
    ))];
    findings.extend(note_on_leases(name, report).map(Finding::Made));
    let mut losses = vec![format!("etcd keyspace {name} may lack recent writes")];
    if report.keys_without_value > 0 {
        losses.push(format!("has lost {} without a surviving value", counted(report.keys_without_value, "key")));
    }
    if report.keys_with_other_value > 0 {
        losses.push(format!("has the value of another revision in {}", counted(report.keys_with_other_value, "key")));
    }
    let advice = "Compare it with the state of its clients, or restore it from a backup";
    findings.push(Finding::Needed(format!("{}. {advice}", losses.join(", and "))));
    findings
}
