//! STUB
#![allow(unused_variables, unused_imports)]
use crate::catalog::Catalog;
use crate::error::{Notice, Result};
use crate::exec::ExecContext;
use crate::parse::Ast;
use crate::schema::Table;
use crate::value::{Datum, Type};
use flotilla_kv::Router;
use flotilla_system::RangeIds;
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{JobRunner, Jobs};
use pg_query::NodeEnum;
use std::sync::Arc;
use std::time::Duration;

/// The node's services that schema changes use.
#[derive(Clone)]
pub(crate) struct DdlServices {
    pub(crate) jobs: Jobs,
    pub(crate) events: EventLog,
    pub(crate) range_ids: Arc<RangeIds>,
}

/// Runs the utility statements of one transaction that do not concern only the session: DDL, TRUNCATE, GRANT, COMMENT,
/// roles, VACUUM, ANALYZE, and the `Extension`s.
pub(crate) struct SchemaChanges {}
/// The result of a utility statement.
#[derive(Default)]
pub(crate) struct DdlResult {
    /// The command tag, such as `CREATE TABLE`.
    pub(crate) tag: String,
    pub(crate) notices: Vec<Notice>,
    /// The rows, if `result_columns` gives columns for the statement.
    pub(crate) rows: Vec<Vec<Datum>>,
    /// Whether the statement changed users or roles, so that the node should read them again.
    pub(crate) changed_roles: bool,
}
/// Returns the result columns of a statement such as `SHOW RANGES`, or `None` if it returns no rows.
pub(crate) fn result_columns(ast: &Ast) -> Option<Vec<(&'static str, Type)>> {
    todo!()
}
/// Returns whether a read-only transaction may run the statement.
pub(crate) fn is_read_only(ast: &Ast) -> bool {
    todo!()
}
/// Registers the kinds of job that schema changes create.
pub(crate) fn register_jobs(runner: &mut JobRunner, catalog: Catalog, services: DdlServices) {
    todo!()
}
impl SchemaChanges {
    pub(crate) fn new(services: DdlServices) -> Self {
        todo!()
    }
    /// Runs a statement, or fails with 0A000. `is_alone` is set if it is the only statement of an implicit transaction.
    /// `context.env.snapshot` is outdated afterwards.
    pub(crate) async fn execute(&mut self, ast: &Ast, is_alone: bool, context: &ExecContext) -> Result<DdlResult> {
        todo!()
    }
    /// Prepares a bulk load, if the transaction has created or truncated `table` and it is still empty: gives its
    /// indexes new, reserved storage and returns the new descriptor.
    pub(crate) async fn begin_bulk_load(
        &mut self,
        table: &Arc<Table>,
        context: &ExecContext,
    ) -> Result<Option<Arc<Table>>> {
        todo!()
    }
    /// Records the jobs and events of the changes in the transaction. Called right before `TxnCatalog::commit`. Costs
    /// nothing if the transaction changed no descriptor.
    pub(crate) async fn before_commit(&mut self, context: &ExecContext) -> Result<()> {
        todo!()
    }
    /// Waits for the online index builds that the committed transaction has started, and returns their error. If the
    /// future is dropped, they continue in the background.
    pub(crate) async fn after_commit(self) -> Result<()> {
        todo!()
    }
}
