//! The periodic work that keeps a keyspace from growing: automatic compaction, and the deletion of compacted entries.

use std::time::Duration;

use flotilla_kv::Router;
use flotilla_system::{policies, settings};
use flotilla_types::{KeySpan, Purpose, RangeId, SplitExpiry, keys};

use super::reset;
use crate::Result;
use crate::log::{Current, Log, StoredLog, age};

const TIMEOUT: Duration = Duration::from_secs(20);

/// What the last round has found out and done.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Maintenance {
    /// For how long the data rows keep old versions, and hence for how long a checkpoint can be read.
    pub(super) gc_ttl: Option<Duration>,
    /// The revision up to which the keyspace must be compacted, because older checkpoints will soon be unreadable.
    pub(super) compact_to: Option<i64>,
    has_split: bool,
    /// The entries before this revision are deleted, as are all that the compact revision `trimmed_for` allows.
    trimmed_to: i64,
    trimmed_for: i64,
}

impl Maintenance {
    /// Runs one round. A step that fails is repeated in the next one.
    pub(super) async fn run(mut self, log: Log) -> Self {
        let deadline = log.mono() + TIMEOUT;
        let results = [
            self.trim_and_find_old_entries(&log, deadline).await,
            self.split(log.stored(), deadline).await,
            reset::begin_if_recovered(&log, deadline).await,
        ];
        for error in results.into_iter().filter_map(Result::err) {
            tracing::debug!(keyspace = %log.name(), %error, "cannot maintain an etcd keyspace; will retry");
        }
        self
    }

    async fn trim_and_find_old_entries(&mut self, log: &Log, deadline: Duration) -> Result<()> {
        let router = log.router();
        let cluster_ttl = log.config().gc_ttl.unwrap_or(settings::read(router, deadline).await?.gc_ttl);
        let gc_ttl = policies::read(router, deadline).await?.gc_ttls().of(&log.name().data_span(), cluster_ttl);
        self.gc_ttl = Some(gc_ttl);
        let current = log.sync(deadline).await?;
        self.compact_to = last_old_revision(log, &current, gc_ttl / 2, deadline).await?;
        self.trim(log.stored(), &current, deadline).await
    }

    /// Deletes the entries that neither a read nor a watcher at the compact revision needs.
    async fn trim(&mut self, stored: &StoredLog, current: &Current, deadline: Duration) -> Result<()> {
        let (head, router) = (&current.head, stored.router.for_purpose(Purpose::FreeSpace));
        if head.compact_revision <= self.trimmed_for {
            return Ok(());
        }
        let entry = stored.entry_with(&current.position(), head.compact_revision, deadline).await?;
        let keep_from = entry.map_or(0, |entry| entry.checkpoint.revision).max(head.log_start);
        let end = stored.name.entry_row(head.id, keep_from);
        let mut start = Some(stored.name.entry_row(head.id, self.trimmed_to)).filter(|start| *start < end);
        while let Some(rest) = start.map(|start| KeySpan { start, end: end.clone() }) {
            start = router.delete_range(router.request_id()?, rest, 0, router.clock().mono() + TIMEOUT).await?.resume;
        }
        (self.trimmed_to, self.trimmed_for) = (keep_from, head.compact_revision);
        Ok(())
    }

    /// Gives the keyspace and its log ranges of their own. The log has a shorter GC TTL, and a leader that many appends
    /// keep busy.
    async fn split(&mut self, stored: &StoredLog, deadline: Duration) -> Result<()> {
        let (router, log) = (&stored.router, stored.name.log_span());
        for key in [stored.name.span().start, log.start, log.end].iter().filter(|_| !self.has_split) {
            let range = router.owner(key, deadline).await?;
            if range.span.start != *key || range.split_expiry != SplitExpiry::NEVER {
                let (ids, _) =
                    router.reserve_ids(&keys::range_id_counter(), Router::FIRST_RANGE_ID, 1, deadline).await?;
                router.split(key, RangeId(ids.start), deadline).await?;
            }
        }
        self.has_split = true;
        Ok(())
    }
}

/// Finds the end of the last uncompacted entry whose checkpoint is older than `retention`, by binary search.
async fn last_old_revision(
    log: &Log,
    current: &Current,
    retention: Duration,
    deadline: Duration,
) -> Result<Option<i64>> {
    let (mut low, mut high) = (current.head.compact_revision.max(current.head.log_start) + 1, current.head.revision);
    // The first entry is usually recent, and then so are all others.
    let (mut probe, mut found) = (low, None);
    while low <= high {
        let Some(entry) = log.stored().entry_with(&current.position(), probe, deadline).await? else { break };
        if age(log.router(), entry.checkpoint.timestamp()) > retention {
            (found, low) = (Some(entry.last_revision()), entry.last_revision() + 1);
        } else {
            high = entry.after;
        }
        probe = low.midpoint(high);
    }
    Ok(found)
}
