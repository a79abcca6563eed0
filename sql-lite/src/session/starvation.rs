//! Lets a large statement finish beside steady writers of its tables (ADR 0063).
//!
//! Above READ COMMITTED, such a statement may conflict in every attempt, because each takes long enough for another
//! transaction to change what it has read. Its retry therefore locks the tables against writers before it reads.

use std::collections::BTreeSet;

use flotilla_kv::KvError;
use flotilla_sql_exec::catalog::LockMode;
use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_planner::plan::{Access, Statement};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Oid, Privilege};
use flotilla_types::Isolation;

use super::command::Executor;
use super::transaction::Block;

/// Locks the tables that `statement` reads or changes, as `LOCK TABLE ... IN SHARE ROW EXCLUSIVE MODE` does. Leaves out
/// those on which the session's user lacks the privileges for that statement, and those that it only inserts into.
pub(super) async fn block_writers(statement: &Statement, context: &ExecContext) -> Result<()> {
    let env = &context.env;
    let may_lock = |access: &&Access| {
        let Some(descriptor) = env.snapshot.get(access.relation) else { return false };
        let is_granted = |privilege: Privilege| env.check_privilege(&env.user, descriptor, privilege).is_ok();
        access.privilege != Privilege::Insert
            && env.snapshot.table(access.relation).is_some()
            && [Privilege::Update, Privilege::Delete, Privilege::Truncate].into_iter().any(is_granted)
    };
    // Two such statements lock their tables in the same order, and so do not deadlock on them.
    let tables: BTreeSet<Oid> = statement.accesses.iter().filter(may_lock).map(|access| access.relation).collect();
    let timeout = context.txn().limits().lock_timeout;
    for table in tables {
        context.catalog.lock_relation(table, LockMode::ShareRowExclusive, timeout).await?;
    }
    // The snapshot of an earlier statement lacks the rows of the writers for which these locks have waited.
    if context.txn().isolation() == Isolation::Serializable {
        let now = context.txn().router().clock().now().map_err(KvError::from)?;
        context.txn().forward_to(now).await?;
    }
    Ok(())
}

impl Executor<'_, '_> {
    /// Returns whether the statement that has just ended should validate its reads now. It does if it is large and the
    /// first of its block, because the server cannot retry it once `COMMIT` finds the conflict.
    pub(super) fn validates_early(&self) -> bool {
        let Some(txn) = self.txn.work.as_ref().map(|work| work.catalog.txn()) else { return false };
        txn.has_streamed()
            && txn.isolation() == Isolation::Serializable
            && self.txn.block == Block::Explicit
            && (self.is_restartable || self.request.usage.retries > 0)
            && self.request.is_long()
            && !self.request.blocks_writers()
    }

    /// Fails with SQLSTATE 40001 if anything that the transaction has read has changed by now.
    pub(super) async fn validate_reads(&mut self) -> Result<()> {
        let txn = self.work()?.catalog.txn().clone();
        let now = txn.router().clock().now().map_err(KvError::from)?;
        txn.forward_to(now).await
    }
}
