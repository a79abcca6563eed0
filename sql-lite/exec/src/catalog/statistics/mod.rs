//! Stores the statistics of tables, caches them on each node, and counts the changes that make them out of date.
//!
//! The statistics are records of their own, so writing them opens no schema change window and no transaction guards
//! them. Any version gives correct results. A node checks for new ones when it renews its descriptors, so an idle node
//! sends nothing, and the statements of a busy node do not wait.

mod changed_rows;
mod store;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use flotilla_kv::{Router, ScanRequest};
use flotilla_sql_functions::context::{NodeMemory, owner_consumer};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{DescriptorCharge, Oid, Statistics};
use flotilla_sql_types::value::{DefaultFormat, from_text};
use flotilla_types::Timestamp;
use flotilla_types::budget::Budget;
use futures::channel::oneshot;
use futures::future::try_join_all;
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;

pub(crate) use self::changed_rows::ChangedRows;
pub use self::changed_rows::TableChanges;
pub use self::store::{Claim, ClaimOutcome};
use self::store::{Head, Record};
use super::keys;

/// Minimum time between two checks for new statistics.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a statement that reads the catalog also waits for that check. It then plans with the old statistics.
const STATEMENT_WAIT: Duration = Duration::from_millis(500);
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
const CONCURRENT_READS: usize = 8;
const CHUNK_BYTES: u64 = 1 << 20;
/// The node's SQL memory divided by this is the space for complete statistics.
const MEMORY_DIVISOR: usize = 8;

/// A node's access to the statistics. Cloning is cheap.
#[derive(Clone)]
pub struct NodeStatistics(Arc<Shared>);

struct Shared {
    router: Router,
    memory: NodeMemory,
    /// Divides the space among the owners of tables. Statistics that do not fit lose their lists of values.
    space: Budget,
    cached: ArcSwap<Statistics>,
    /// The version of the [`Head`] that `cached` has reached, and when that was written. It is locked during a load.
    version: AsyncMutex<(u64, Timestamp)>,
    /// When the next check may start, on the monotonic clock. It is `Duration::MAX` during a check.
    next_check: Mutex<Duration>,
    changed_rows: ChangedRows,
}

impl NodeStatistics {
    pub(super) fn new(router: Router, memory: NodeMemory) -> Self {
        Self(Arc::new(Shared {
            changed_rows: ChangedRows::new(Arc::clone(router.clock())),
            router,
            space: Budget::new(memory.budget.limit() / MEMORY_DIVISOR),
            memory,
            cached: ArcSwap::default(),
            version: AsyncMutex::default(),
            next_check: Mutex::default(),
        }))
    }

    /// Returns the statistics that the node has.
    pub fn current(&self) -> Statistics {
        Statistics::clone(&self.0.cached.load())
    }

    fn update(&self, change: impl Fn(&mut Statistics)) {
        self.0.cached.rcu(|old| {
            let mut new = Statistics::clone(old);
            change(&mut new);
            new
        });
    }

    pub fn changed_rows(&self) -> &ChangedRows {
        &self.0.changed_rows
    }

    /// Starts to load new statistics in the background, unless that has just been done. The result signals the end.
    pub(super) fn check_if_due(&self) -> Option<oneshot::Receiver<()>> {
        let now = self.0.router.clock().mono();
        {
            let mut next_check = self.0.next_check.lock();
            if now < *next_check {
                return None;
            }
            *next_check = Duration::MAX;
        }
        let (statistics, (done, receiver)) = (self.clone(), oneshot::channel());
        self.0.router.tasks().spawn_detached(Box::pin(async move {
            if let Err(error) = statistics.load(now + LOAD_TIMEOUT).await {
                tracing::debug!(%error, "cannot read the statistics of tables; retrying");
            }
            *statistics.0.next_check.lock() = now + CHECK_INTERVAL;
            let _ = done.send(());
        }));
        Some(receiver)
    }

    /// Calls [`Self::check_if_due`], and waits briefly for the result.
    pub(super) async fn check_briefly(&self) {
        if let Some(done) = self.check_if_due() {
            let router = &self.0.router;
            let _ = router.before(router.clock().mono() + STATEMENT_WAIT, done).await;
        }
    }

    /// Reads the statistics that have been written since the last call.
    pub async fn load(&self, deadline: Duration) -> Result<()> {
        let (router, mut version) = (&self.0.router, self.0.version.lock().await);
        let stored = router.get(keys::statistics_head(), deadline).await?.row;
        let head: Head = stored.as_ref().map(|row| keys::decode(&row.value)).transpose()?.unwrap_or_default();
        match head.changed_since(version.0) {
            Some(tables) => {
                for tables in tables.chunks(CONCURRENT_READS) {
                    let reads: Vec<_> = tables.iter().map(|id| router.get(keys::statistics(*id), deadline)).collect();
                    for (table, read) in tables.iter().zip(try_join_all(reads).await?) {
                        if read.row.and_then(|row| self.install(&row.value)).is_none() {
                            self.update(|cached| cached.remove(*table));
                        }
                    }
                }
            }
            None => self.load_all(version.1, deadline).await?,
        }
        *version = (head.version, stored.map(|row| row.timestamp).unwrap_or_default());
        Ok(())
    }

    /// Reads all records, and decodes those that were written after `known_until` or are not cached.
    async fn load_all(&self, known_until: Timestamp, deadline: Duration) -> Result<()> {
        let mut absent: BTreeSet<Oid> = self.current().tables().into_iter().collect();
        let (mut span, mut at) = (keys::all_statistics(), None);
        while span.start < span.end {
            let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES, at };
            let chunk = self.0.router.scan(request, deadline).await?;
            for row in &chunk.rows {
                let known = keys::id_of(&row.key).filter(|id| row.timestamp <= known_until && absent.contains(id));
                if let Some(table) = known.or_else(|| self.install(&row.value)) {
                    absent.remove(&table);
                }
            }
            (span.start, at) = (chunk.resume.unwrap_or_else(|| span.end.clone()), Some(chunk.timestamp));
        }
        self.update(|cached| absent.iter().for_each(|table| cached.remove(*table)));
        Ok(())
    }

    /// Adds a stored record to the cache, and returns its table. A record that cannot be decoded is skipped, so that it
    /// does not keep the other tables' statistics from the node.
    fn install(&self, value: &[u8]) -> Option<Oid> {
        let decoded = keys::decode::<Record>(value).and_then(|Record { table, owner, statistics }| {
            let statistics = statistics.convert(&|text, ty| from_text(text, ty.without_modifier(), &DefaultFormat))?;
            Ok((table, owner, statistics))
        });
        // The error's message may quote a value.
        let report = |code: &str| tracing::warn!(code, "ignoring statistics that cannot be decoded");
        let (table, owner, mut statistics) = decoded.map_err(|error| report(error.state.code())).ok()?;
        let space = self.0.space.share(&owner_consumer(&owner)).try_reserve(statistics.size_bytes()).ok();
        if space.is_none() {
            // The rest is about as large as the table's descriptor, so the limit on the catalog bounds it.
            statistics.remove_values();
            metrics::counter!("flotilla_sql_statistics_truncated_total").increment(1);
        }
        let memory = self.0.memory.charge_current_descriptor(&owner, statistics.size_bytes());
        self.0.changed_rows.forget_until(table, statistics.collected_at);
        let (statistics, charge): (_, DescriptorCharge) = (Arc::new(statistics), Arc::new((space, memory)));
        self.update(|cached| cached.insert(table, Arc::clone(&statistics), Some(Arc::clone(&charge))));
        Some(table)
    }
}
