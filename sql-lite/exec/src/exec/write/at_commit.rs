//! Lets the commit check the unique keys of a small `INSERT` that is a whole transaction (ADR 0113).
//!
//! That saves the request that locks them. If the commit finds one of them locked, the session repeats the statement,
//! which then takes the locks and waits as usual. So only a statement that can be repeated unnoticed does this.

use std::sync::Arc;

use flotilla_kv::KeyWrite;
use flotilla_sql_functions::context::Environment;
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Index, IndexState, Table};
use flotilla_types::Key;

use super::BATCH_BYTES_MIN;
use super::batch::Batch;
use super::row::duplicate_entry;
use crate::exec::ExecContext;

/// What a client could notice if a statement were repeated.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Repetition {
    Unnoticed,
    /// The statement has called `nextval`.
    SkipsValues,
    Noticed,
}

/// The unique keys that the commit checks, with what is needed to describe a duplicate.
pub(super) struct UncheckedKeys {
    table: Arc<Table>,
    writes: Vec<KeyWrite>,
    env: Environment,
}

impl UncheckedKeys {
    /// Returns the error for a commit that has found `key` present.
    pub(super) fn error_for(&self, key: &Key) -> SqlError {
        match self.writes.iter().find(|write| write.key == *key) {
            Some(write) => duplicate_entry(&self.table, key, write.value.as_deref().unwrap_or_default(), &self.env),
            // The key is in an index that is not unique. The retry finds out whether a row is a duplicate.
            None => error!(SERIALIZATION_FAILURE, "could not serialize access due to an existing index entry"),
        }
    }
}

/// Tries to leave `batch`, which has all changes of a plain insert into `target`, to the commit.
pub(super) async fn try_write(
    batch: &mut Batch,
    target: &BoundTable,
    repetition: Repetition,
    context: &ExecContext,
) -> Result<bool> {
    if !is_suitable(batch, target, repetition, context) {
        return Ok(false);
    }
    let mut writes: Vec<_> = batch.insertions.iter().map(|write| (write.key.clone(), write.value.clone())).collect();
    writes.extend(batch.covered.iter().chain(&batch.new_key_entries).cloned());
    let is_buffered = context.txn().insert_at_commit(writes).await?;
    if is_buffered {
        let (table, writes) = (Arc::clone(&target.table), std::mem::take(&mut batch.insertions));
        context.deferred.set_unchecked(UncheckedKeys { table, writes, env: context.env.clone() });
    }
    Ok(is_buffered)
}

fn is_suitable(batch: &Batch, target: &BoundTable, repetition: Repetition, context: &ExecContext) -> bool {
    let table = &*target.table;
    // Concurrent inserts of one value are normal, and a retry would leave a gap that PostgreSQL does not. They do not
    // meet in an index on a column that takes its values from a sequence.
    let is_serial = |id| table.position(id).is_ok_and(|at| !target.defaults[at].is_immediate());
    let may_be_contended = |index: &Index| index.unique && !index.key_columns().any(is_serial);
    let is_repeatable = || match repetition {
        Repetition::Unnoticed => true,
        Repetition::SkipsValues => !table.indexes.iter().any(may_be_contended),
        Repetition::Noticed => false,
    };
    context.is_restartable
        && context.env.caller.session().is_some_and(|session| session.is_only_statement())
        // If `statement_timeout` ended a commit's wait for an unavailable range, the outcome would be unknown.
        && context.txn().limits().deadline.is_none()
        // Advisory locks limit the timestamp of the commit, so any reader of the table could cause a retry.
        && context.txn().dependents().is_empty()
        && table.homing.is_none()
        && !table.header.id.is_temporary()
        && table.indexes.iter().all(|index| index.state == IndexState::Public)
        && is_repeatable()
        && !batch.insertions.is_empty()
        && batch.bytes() < BATCH_BYTES_MIN
        // The commit reports the lowest duplicate, and PostgreSQL the first. This also rules out one within the batch.
        && batch.insertions.is_sorted_by(|a, b| a.key < b.key)
}
