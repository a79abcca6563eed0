//! The commit and the rollback of a transaction, with its catalog changes and its table locks.

use std::time::Duration;

use flotilla_sql_types::error::{Result, SqlState};
use flotilla_sql_types::schema::Statistics;
use flotilla_types::Timestamp;

use super::TxnCatalog;
use crate::catalog::changes::Changes;
use crate::catalog::commit;
use crate::catalog::guards::{CatalogConditions, Guards};
use crate::catalog::roles::TxnRoles;
use crate::catalog::temporary::TemporarySchema;

/// Time for which a commit tries to store the statistics of one table.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

impl TxnCatalog {
    /// Returns whether the commit may involve more than rows: descriptors, staged loads or temporary relations.
    pub fn may_commit_objects(&self) -> bool {
        let has_temporary = self.0.temporary.as_ref().is_some_and(TemporarySchema::has_relations);
        let view = self.0.view.lock();
        has_temporary || view.changes.is_some() || !view.staged.is_empty()
    }

    /// Writes the changes, if any, commits the KV transaction, and releases the table locks. Fails with a retryable
    /// error if the changes conflict with a concurrent schema change. Every transaction commits through this.
    pub async fn commit(&self) -> Result<Timestamp> {
        let result = self.write_and_commit().await;
        if let Some(roles) = self.0.roles.get() {
            roles.end_transaction(Some(&result));
        }
        result
    }

    async fn write_and_commit(&self) -> Result<Timestamp> {
        self.renew_guards().await?;
        let (writes, newer_tables) = {
            let view = self.0.view.lock();
            (view.used.all().iter().any(|guard| guard.writes), view.newer_tables.clone())
        };
        if let Some(newer_tables) = newer_tables {
            Box::pin(newer_tables.end_reads()).await?;
        }
        let changes = {
            let view = self.0.view.lock();
            assert!(view.staged.is_empty(), "a transaction commits without its staged rows");
            view.changes.as_ref().map(|changes| Box::new(changes.with_loads(view.loads.clone())))
        };
        let mut state = None;
        if let Some(changes) = changes {
            Box::pin(self.set_purpose_of_changes()).await?;
            state = Some(Box::pin(commit::write_changes(&self.0.catalog, &self.0.txn, &changes, self.roles())).await?);
        } else if let Some(user) = self.0.roles.get().and_then(TxnRoles::author) {
            Box::pin(self.set_purpose_of_changes()).await?;
            Box::pin(commit::write_roles(&self.0.catalog, &self.0.txn, self.roles(), &user)).await?;
        }
        let locks = self.0.locks.conditions();
        if writes || !locks.is_empty() {
            let (catalog, owner) = (self.0.catalog.clone(), self.owner_of_epochs());
            let used = if writes { self.0.view.lock().used.clone() } else { Guards::default() };
            CatalogConditions { catalog, owner, used, locks }.add_to(&self.0.txn, state).await?;
        }
        let result = self.0.txn.commit().await;
        self.0.locks.release_all();
        if let Some(temporary) = &self.0.temporary {
            match &result {
                Ok(_) => temporary.end_transaction(true),
                Err(error) if error.state == SqlState::STATEMENT_COMPLETION_UNKNOWN => temporary.note_unknown_outcome(),
                Err(_) => {}
            }
        }
        let at = result?;
        let statistics = self.report_changes(at);
        if !statistics.is_empty() {
            Box::pin(self.publish_statistics(statistics)).await;
        }
        Ok(at)
    }

    /// Passes the changes that have committed at `at` on to the automatic `ANALYZE`, and returns the statistics that
    /// the transaction has collected.
    fn report_changes(&self, at: Timestamp) -> Statistics {
        let (counts, mut view) = (self.0.catalog.statistics().changed_rows(), self.0.view.lock());
        view.changed_rows.retain(|(table, rows)| *rows > 0 && !table.is_temporary());
        counts.add(&view.changed_rows, at);
        if let Some(Changes { snapshot, ids, .. }) = view.changes.as_deref() {
            ids.iter().filter(|id| snapshot.table(**id).is_some()).for_each(|id| counts.request_check(*id));
        }
        std::mem::take(&mut view.statistics)
    }

    /// Stores the statistics of a transaction that has committed, which can therefore no longer fail.
    async fn publish_statistics(&self, statistics: Statistics) {
        let node = self.0.catalog.statistics();
        for table in statistics.tables() {
            let Some(new) = statistics.get(table) else { continue };
            let deadline = self.router().clock().mono() + PUBLISH_TIMEOUT;
            if let Err(error) = node.publish(self.router(), table, new, None, deadline).await {
                tracing::info!(table = table.0, %error, "cannot store the statistics that a transaction has collected");
                return;
            }
        }
    }

    /// Rolls back the KV transaction, and releases the table locks.
    pub async fn rollback(&self) {
        if let Some(roles) = self.0.roles.get() {
            roles.end_transaction(None);
        }
        self.0.txn.rollback().await;
        self.0.locks.release_all();
        self.0.temporary.iter().for_each(|temporary| temporary.end_transaction(false));
    }
}
