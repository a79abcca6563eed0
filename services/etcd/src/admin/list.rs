//! Finds the keyspaces. There is no directory of them, so a scan reads one row of each and skips the rest.

use std::time::Duration;

use flotilla_kv::{KvError, Router, ScanRequest};
use flotilla_system::SystemError;
use flotilla_types::{KeySpan, StoreId, Timestamp, keys};

use super::{decode_head, etcd_failure};
use crate::log::StoredLog;
use crate::records::State;
use crate::{KeyspaceName, Result};

/// The state of a keyspace, as `flotilla etcd ls` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyspaceStatus {
    /// The name.
    pub name: KeyspaceName,
    /// Distinguishes the keyspace from earlier and later ones of its name.
    pub id: u64,
    /// One of `serving`, `importing`, `dropping`, `restored` and `recovered`.
    pub state: &'static str,
    /// The newest revision.
    pub revision: i64,
    /// The lowest revision that can be read, or 0 before the first compaction.
    pub compact_revision: i64,
    /// Increases whenever another sequencer takes over.
    pub epoch: u64,
    /// The store that runs the sequencer whenever the keyspace has an endpoint, or `None` if that is unknown.
    pub sequencer: Option<StoreId>,
}

/// Returns the names of all keyspaces that have any row, in ascending order. That includes one whose head is lost.
///
/// # Errors
/// Fails if a range is unavailable.
pub async fn keyspaces(router: &Router, deadline: Duration) -> Result<Vec<KeyspaceName>> {
    Ok(find(router, false, None, deadline).await?)
}

/// Returns the rows that a backup at `at` needs of each log: the entries after its checkpoint, the head and the leases.
/// Skips the ranges that are offline for a restore.
///
/// # Errors
/// Returns the errors of a read at `at`, and fails if a head is corrupt.
pub async fn log_tails(router: &Router, at: Timestamp, deadline: Duration) -> Result<Vec<KeySpan>, SystemError> {
    let mut spans = Vec::new();
    for name in find(router, true, Some(at), deadline).await? {
        let Some(head) = decode_head(router.get_at(name.head_key(), at, deadline).await?.row)? else { continue };
        spans.push(KeySpan { start: name.entry_row(head.id, head.checkpoint.revision), end: name.lease_rows().end });
    }
    Ok(spans)
}

/// Describes all keyspaces that have a head, in the order of their names.
///
/// # Errors
/// Fails if a range is unavailable or a head is corrupt.
pub async fn list(router: &Router, deadline: Duration) -> Result<Vec<KeyspaceStatus>, SystemError> {
    let mut statuses = Vec::new();
    for name in find(router, true, None, deadline).await? {
        let Some(head) = decode_head(router.get(name.head_key(), deadline).await?.row)? else { continue };
        let stored = StoredLog { router: router.clone(), name: name.clone() };
        let state = match stored.state(&head, deadline).await.map_err(|error| etcd_failure(&error))? {
            State::Serving => "serving",
            State::Importing => "importing",
            State::Dropping => "dropping",
            State::Restored => "restored",
            State::Recovered => "recovered",
        };
        let sequencer = Box::pin(router.leaseholder_by(&name.head_key(), deadline)).await.ok();
        let (revision, compact_revision) = (head.revision, head.compact_revision.max(0));
        let (id, epoch) = (head.id, head.epoch);
        statuses.push(KeyspaceStatus { name, id, state, revision, compact_revision, epoch, sequencer });
    }
    Ok(statuses)
}

/// Scans backwards, because only the leases follow a head. With `needs_head`, it skips a keyspace once it has passed
/// the position of the head: a dropped keyspace may consist of millions of MVCC tombstones.
async fn find(
    router: &Router,
    needs_head: bool,
    at: Option<Timestamp>,
    deadline: Duration,
) -> Result<Vec<KeyspaceName>, KvError> {
    let (mut span, mut names) = (KeySpan::prefix(keys::ETCD), Vec::new());
    while span.start < span.end {
        let request = ScanRequest { span: span.clone(), reverse: true, rows_max: 1, bytes_max: 1, at };
        let mut chunk = match Box::pin(router.scan(request, deadline)).await {
            Err(KvError::Offline { range, .. }) if at.is_some() => {
                span.end = router.range(range, deadline).await?.span.start.min(span.end);
                continue;
            }
            result => result?,
        };
        let has_row = !chunk.rows.is_empty();
        let Some(position) = chunk.rows.pop().map(|row| row.key).or(chunk.resume) else { break };
        let name = KeyspaceName::of_row(&position);
        span.end = match name {
            Some(name) if has_row || (needs_head && position <= name.head_key()) => {
                let start = name.span().start;
                names.extend(has_row.then_some(name));
                start
            }
            _ => position,
        };
    }
    names.reverse();
    Ok(names)
}
