//! Analyzes tables in the background when their statistics are missing, incomplete or out of date.
//!
//! A node checks a table shortly after it has changed its rows or its definition, or has planned a statement without
//! statistics. Most checks send nothing. Once the node's count of changed rows is a part of the threshold, the node
//! adds it to the cluster's count, and the node that takes that count over the threshold claims the run.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_kv::{ScanRequest, TxnOptions};
use flotilla_sql_exec::catalog::{Catalog, Claim, ClaimOutcome, TableChanges};
use flotilla_sql_exec::transaction::Transaction;
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::{Result, SqlState};
use flotilla_sql_types::schema::{Oid, Origin, Table, TableStatistics};
use flotilla_types::WorkClass;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use parking_lot::Mutex;

use super::analysis::{Analysis, Source};
use crate::ddl::jobs::job_environment;

/// A table is due when this many rows, plus those that it had divided by [`THRESHOLD_DIVISOR`], have changed.
const THRESHOLD_ROWS: u64 = 50;
const THRESHOLD_DIVISOR: u64 = 5;
/// A tiny table is due earlier: when this many times its rows have changed, or any row if it was empty.
const TINY_TABLE_FACTOR: u64 = 10;
/// A node reports its count when that reaches the threshold divided by this, or with the next change after
/// [`REPORT_INTERVAL`].
const REPORT_DIVISOR: u64 = 8;
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which a node looks at its own counts.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of runs on a node. Their tables have different owners, so one owner cannot delay all others.
const RUNS_MAX: usize = 4;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

struct Analyzer {
    catalog: Catalog,
    is_enabled: Box<dyn Fn() -> bool + Send + Sync>,
    /// The owners whose tables are being checked.
    busy: Mutex<BTreeSet<String>>,
}

/// Checks and analyzes tables for ever, while `is_enabled` returns true. Dropping the future stops all runs.
pub(crate) fn analyze_automatically(
    catalog: Catalog,
    is_enabled: Box<dyn Fn() -> bool + Send + Sync>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let analyzer = &Analyzer { catalog, is_enabled, busy: Mutex::default() };
        let batches = stream::repeat(()).then(|()| analyzer.next_batch());
        batches.for_each_concurrent(RUNS_MAX, |(owner, tables)| analyzer.check_all(owner, tables)).await;
    })
}

impl Analyzer {
    fn now(&self) -> Duration {
        self.catalog.router().clock().mono()
    }

    fn deadline(&self) -> Duration {
        self.now() + REQUEST_TIMEOUT
    }

    /// Waits until there are tables to check whose owner is not busy, and returns that owner with the tables.
    async fn next_batch(&self) -> (String, Vec<Oid>) {
        let changed_rows = self.catalog.statistics().changed_rows();
        loop {
            self.catalog.router().clock().sleep(POLL_INTERVAL).await;
            let mut ready = changed_rows.ready();
            if ready.is_empty() {
                continue;
            }
            let Ok(snapshot) = self.catalog.current(self.deadline()).await else { continue };
            changed_rows.retain(&snapshot);
            if !(self.is_enabled)() {
                for table in ready {
                    changed_rows.begin_check(table);
                }
                continue;
            }
            let owner_of = |id: &Oid| snapshot.table(*id).map(|table| &table.header.owner);
            let mut busy = self.busy.lock();
            if let Some(owner) = ready.iter().filter_map(owner_of).find(|owner| !busy.contains(*owner)) {
                ready.retain(|id| owner_of(id) == Some(owner));
                busy.insert(owner.clone());
                return (owner.clone(), ready);
            }
        }
    }

    async fn check_all(&self, owner: String, tables: Vec<Oid>) {
        let changed_rows = self.catalog.statistics().changed_rows();
        for table in tables {
            let Some(changes) = changed_rows.begin_check(table) else { continue };
            let began = self.now();
            if let Err(error) = Box::pin(self.check(table, changes)).await {
                if error.state != SqlState::DATA_CORRUPTED {
                    changed_rows.retry_after(table, RETRY_DELAY + self.now().saturating_sub(began) * 4);
                }
                metrics::counter!("flotilla_sql_auto_analyze_errors_total").increment(1);
                tracing::info!(table = table.0, error = %error.without_values(), "cannot analyze a table");
            }
        }
        self.busy.lock().remove(&owner);
    }

    /// Analyzes a table if it is due.
    async fn check(&self, id: Oid, mut changes: TableChanges) -> Result<()> {
        let statistics = self.catalog.statistics();
        let Some(table) = self.catalog.current(self.deadline()).await?.table(id).cloned() else { return Ok(()) };
        let is_complete = |known: &TableStatistics| known.origin == Origin::Injected || known.covers(&table);
        if !statistics.current().of(&table).is_some_and(|known| is_complete(known)) {
            // Another node may just have analyzed the table.
            statistics.load(self.deadline()).await?;
        }
        let known = statistics.current().of(&table).cloned();
        if known.as_ref().is_some_and(|known| known.collected_at >= changes.last_commit) {
            statistics.changed_rows().subtract(id, std::mem::take(&mut changes.rows));
        }
        let threshold = match known {
            Some(known) if is_complete(&known) => {
                let rows = known.rows as u64;
                let base = rows.saturating_mul(TINY_TABLE_FACTOR).clamp(1, THRESHOLD_ROWS);
                let threshold = base + rows / THRESHOLD_DIVISOR;
                let is_old = changes.rows > 0 && self.now() >= changes.since + REPORT_INTERVAL;
                if !changes.is_due && !is_old && changes.rows < (threshold / REPORT_DIVISOR).max(1) {
                    return Ok(());
                }
                threshold
            }
            Some(_) => 0,
            None => {
                if !changes.is_due && !self.has_rows(&table).await? {
                    return Ok(());
                }
                0
            }
        };
        let outcome = statistics.claim(id, changes, threshold, self.deadline()).await?;
        statistics.changed_rows().subtract(id, changes.rows);
        match outcome {
            ClaimOutcome::NotDue => {}
            ClaimOutcome::Later(delay) => statistics.changed_rows().retry_after(id, delay),
            ClaimOutcome::Granted(claim) => self.analyze(id, claim).await?,
        }
        Ok(())
    }

    /// Returns whether a table has a row, or more deleted ones than one request reads.
    async fn has_rows(&self, table: &Table) -> Result<bool> {
        let span = storage_span(table.header.id, table.primary_index().storage);
        let request = ScanRequest { span, reverse: false, rows_max: 1, bytes_max: 256 << 10, at: None };
        let router = self.catalog.router().in_class(WorkClass::Background);
        let chunk = router.scan(request, self.deadline()).await?;
        Ok(!chunk.rows.is_empty() || chunk.resume.is_some())
    }

    async fn analyze(&self, id: Oid, claim: Claim) -> Result<()> {
        let (router, statistics) = (self.catalog.router(), self.catalog.statistics());
        // The transaction only supplies the descriptors.
        let catalog = self.catalog.attach(Transaction::begin(router, TxnOptions::default())?, None);
        catalog.begin_statement().await?;
        let Some(table) = catalog.snapshot().table(id).cloned() else { return Ok(()) };
        let env = job_environment(&catalog, &table.header);
        catalog.rollback().await;
        let source = Source::Committed(router.clone(), WorkClass::Background);
        let mut analysis = Analysis::new(&table, source, self.catalog.memory(), &env)?;
        let mut renewed_at = self.now();
        loop {
            let began = self.now();
            if !analysis.step().await? {
                break;
            }
            // Pausing for as long as the step took leaves most of a core to statements, and more on a busy node.
            router.clock().sleep(self.now().saturating_sub(began).min(RENEWAL_INTERVAL)).await;
            if self.now() >= renewed_at + RENEWAL_INTERVAL {
                if !(self.is_enabled)() || !statistics.renew(id, claim, self.deadline()).await? {
                    return Ok(());
                }
                renewed_at = self.now();
            }
        }
        let result = analysis.finish(Origin::Automatic).await;
        statistics.publish(router, id, &result, Some(claim), self.deadline()).await
    }
}
