//! One attempt to run a statement in its transaction. It may be dropped at any point.

use std::sync::Arc;

use flotilla_sql_exec::catalog::Sequences;
use flotilla_sql_exec::exec::write::{TableUse, publish_staged_loads, write_staged_loads};
use flotilla_sql_exec::exec::{self, ExecContext, Execution};
use flotilla_sql_functions::context::StatementClass;
use flotilla_sql_planner::bind;
use flotilla_sql_planner::introspection;
use flotilla_sql_planner::plan::{Command, Statement};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Privilege, Snapshot, Table};
use flotilla_sql_types::value::{Datum, Type};
use pg_query::NodeEnum;
use pg_query::protobuf::{ConstraintsSetStmt, DiscardMode, ExecuteStmt, ExplainStmt, PrepareStmt};

use super::describe::{self, explain_options};
use super::plan_cache::Scope;
use super::portal::Portals;
use super::prepared::{Prepared, Registration};
use super::query::{Invocation, Query, has_plan};
use super::request::Request;
use super::rows::{self, Columns, Rows, Tag, named_columns};
use super::shared::Shared;
use super::transaction::{Block, SqlTransaction, Work, check_writable, needs_block, resolve_as_of};
use super::{Format, Output, copy, cursor, starvation, utility};
use crate::ddl;
use crate::ddl::TxnPosition;
use crate::notify::ChannelChange;

/// A statement as a message invokes it.
pub(super) struct Call<'a> {
    pub(super) query: &'a Arc<Query>,
    /// `None` in a simple query, which has no parameters and describes its own result.
    pub(super) prepared: Option<&'a Prepared>,
    pub(super) parameters: &'a [Datum],
    pub(super) formats: &'a [Format],
    /// The number of rows after which the portal is suspended, or `u64::MAX`.
    pub(super) rows_max: u64,
    /// Whether the message has no other statement.
    pub(super) is_only: bool,
    /// Whether an implicit transaction commits after this statement.
    pub(super) is_last: bool,
}

/// The state of a statement that has started.
pub(super) enum Outcome {
    /// It has finished, with this tag.
    Done(String),
    /// It has rows to send.
    Rows(Box<Rows>),
}

impl Outcome {
    pub(super) fn done(tag: &str) -> Self {
        Self::Done(tag.to_owned())
    }
}

/// Everything that a statement may use.
pub(super) struct Executor<'a, 'c> {
    pub(super) session: &'a Arc<Shared>,
    pub(super) txn: &'a mut SqlTransaction,
    pub(super) portals: &'a mut Portals,
    pub(super) request: &'a mut Request<'c>,
    pub(super) call: &'a Call<'a>,
    pub(super) position: TxnPosition,
    /// Whether this is the first attempt, and a conflict would lead to another.
    pub(super) is_restartable: bool,
}

impl Executor<'_, '_> {
    /// Starts the statement, or continues it if `unsent` has its rows. Returns the message that completes it.
    pub(super) async fn run(mut self, unsent: &mut Option<Box<Rows>>) -> Result<Output> {
        self.session.check_interrupts().await?;
        let mut rows = if let Some(mut rows) = unsent.take() {
            self.session.note_side_effect();
            Box::pin(rows.authorize_again(self.session)).await?;
            rows.resume(self.request.limits(), self.session.current_settings());
            rows
        } else {
            loop {
                let mut error = match self.start().await {
                    Ok(Outcome::Done(tag)) => return Ok(Output::CommandComplete(tag)),
                    Ok(Outcome::Rows(rows)) => break rows,
                    Err(error) => error,
                };
                let work = self.txn.work.as_ref().filter(|_| self.call.query.parsed.as_of.is_none());
                let Some(catalog) = work.map(|work| work.catalog.clone()) else { return Err(error) };
                if error.may_need_schema_change() {
                    error = Box::pin(catalog.confirm_bind_error(error)).await;
                }
                if !catalog.needs_new_plan(&error) {
                    return Err(error);
                }
            }
        };
        let Call { prepared, formats, rows_max, .. } = *self.call;
        if prepared.is_none() {
            self.request.outbox.push(Output::RowDescription(rows::describe(&rows.columns, formats)));
        }
        let count = rows.send(rows_max, formats, self.request).await?;
        let tag = rows.tag.text(count);
        *unsent = Some(rows);
        Ok(if count == rows_max { Output::PortalSuspended } else { Output::CommandComplete(tag) })
    }

    async fn start(&mut self) -> Result<Outcome> {
        let query = self.call.query;
        let may_write = |node: &NodeEnum| {
            has_plan(node)
                || matches!(node, NodeEnum::CopyStmt(_) | NodeEnum::ExecuteStmt(_) | NodeEnum::ExplainStmt(_))
        };
        if !self.portals.is_empty() && query.node().is_some_and(may_write) {
            Box::pin(cursor::start_bound_queries(self)).await?;
        }
        let Some(node) = query.node() else { return Box::pin(self.change_schema()).await };
        match node {
            node if has_plan(node) => {
                let mut context = self.begin_beside_loads().await?;
                let mut invocation = self.plan(&context)?;
                if context.catalog.has_staged_loads() {
                    let use_of = |table: &Table| table_use(&invocation.statement, table, &context.env.snapshot);
                    if Box::pin(write_staged_loads(&context, &use_of)).await? {
                        context = self.work_context()?;
                        invocation = self.plan(&context)?;
                    }
                }
                self.execute(invocation, context).await
            }
            NodeEnum::ExecuteStmt(execute) => {
                let context = self.begin_statement().await?;
                let invocation = Box::pin(self.plan_prepared(execute, false, &context)).await?;
                self.execute(invocation, context).await
            }
            NodeEnum::ExplainStmt(explain) => Box::pin(self.explain(explain)).await,
            NodeEnum::PrepareStmt(prepare) => Box::pin(self.prepare(prepare)).await,
            NodeEnum::DeallocateStmt(deallocate) => self.deallocate(&deallocate.name),
            NodeEnum::DeclareCursorStmt(declare) => Box::pin(cursor::declare(self, declare)).await,
            NodeEnum::FetchStmt(fetch) => Box::pin(cursor::fetch(self, fetch)).await,
            NodeEnum::ClosePortalStmt(close) => cursor::close(self, &close.portalname),
            NodeEnum::CopyStmt(statement) => Box::pin(copy::run(self, statement)).await,
            NodeEnum::VariableSetStmt(set) => Box::pin(utility::set(self, set)).await,
            NodeEnum::VariableShowStmt(show) => utility::show(self, &show.name),
            NodeEnum::ConstraintsSetStmt(set) => Box::pin(self.set_constraints(set)).await,
            NodeEnum::DiscardStmt(discard) => Box::pin(self.discard(discard.target())).await,
            NodeEnum::ListenStmt(listen) => {
                self.session.notifications.change(ChannelChange::Listen(listen.conditionname.as_str().into()))?;
                Ok(Outcome::done("LISTEN"))
            }
            NodeEnum::UnlistenStmt(unlisten) => {
                self.session.notifications.change(match unlisten.conditionname.as_str() {
                    "" => ChannelChange::UnlistenAll,
                    channel => ChannelChange::Unlisten(channel.into()),
                })?;
                Ok(Outcome::done("UNLISTEN"))
            }
            NodeEnum::NotifyStmt(notify) => {
                self.session.notifications.notify(&notify.conditionname, &notify.payload)?;
                Ok(Outcome::done("NOTIFY"))
            }
            _ => Box::pin(self.change_schema()).await,
        }
    }

    /// Starts the statement in the KV transaction. One with `AS OF SYSTEM TIME` gets a transaction of its own.
    pub(super) async fn begin_statement(&mut self) -> Result<ExecContext> {
        let context = self.begin_beside_loads().await?;
        if context.catalog.has_staged_loads() {
            Box::pin(write_staged_loads(&context, &|_| TableUse::Change)).await?;
            return self.work_context();
        }
        Ok(context)
    }

    /// Returns a new context for the statement, with the latest descriptors of the transaction.
    pub(super) fn work_context(&mut self) -> Result<ExecContext> {
        let session = self.session;
        Ok(self.work()?.context(session))
    }

    /// Like [`Self::begin_statement`], but the caller must call [`write_staged_loads`] for the tables that it may use.
    pub(super) async fn begin_beside_loads(&mut self) -> Result<ExecContext> {
        let (session, limits) = (self.session, self.request.limits());
        if session.settings.lock().current().identity.is_assumed() {
            session.current_settings().identity.check(&session.roles())?;
        }
        let context = if let Some(time) = &self.call.query.parsed.as_of {
            if self.txn.block != Block::Implicit {
                return Err(SqlError::unsupported("AS OF SYSTEM TIME on a statement in a transaction block")
                    .with_hint("Use BEGIN AS OF SYSTEM TIME."));
            }
            Work::begin(session, Some(resolve_as_of(time, session)?), limits).await?.context(session)
        } else {
            if self.txn.work.as_ref().is_some_and(Work::is_read_committed) {
                self.portals.materialize(session, limits).await?;
            }
            self.prepare_reader();
            let work = self.txn.begin_statement(session, limits).await?;
            // As in PostgreSQL, the transaction can lock its tables before it takes its snapshot.
            if work.has_fixed_snapshot && !matches!(self.call.query.node(), Some(NodeEnum::LockStmt(_))) {
                work.catalog.keep_snapshot();
            }
            work.context(session)
        };
        if context.env.snapshot.get(session.database).is_none() {
            return Err(error!(INVALID_CATALOG_NAME, "the database of this session does not exist"));
        }
        Ok(context)
    }

    /// Checks that the transaction may write, and shields the open portals from the writes.
    pub(super) async fn begin_writing(&mut self, command: &str, context: &ExecContext) -> Result<()> {
        check_writable(&context.env, command)?;
        self.txn.note_write(self.session);
        self.begin_writing_temporary(context).await
    }

    /// Like [`Self::begin_writing`], for the rows of temporary tables, which a read-only transaction may write too.
    pub(super) async fn begin_writing_temporary(&mut self, context: &ExecContext) -> Result<()> {
        self.work()?.writer_roles.add(&context.env);
        self.portals.materialize(self.session, self.request.limits()).await
    }

    /// Calls [`Self::begin_writing`] if the plan modifies or locks rows.
    pub(super) async fn before_plan(&mut self, statement: &Statement, context: &ExecContext) -> Result<()> {
        let command = match statement.command {
            Command::Select => "SELECT FOR UPDATE",
            Command::Insert => "INSERT",
            Command::Update => "UPDATE",
            Command::Delete => "DELETE",
        };
        if !statement.writes {
            return Ok(());
        }
        if !matches!(statement.command, Command::Select)
            || statement.accesses.iter().any(|it| matches!(it.privilege, Privilege::Insert | Privilege::Delete))
        {
            self.request.log.class = StatementClass::Write;
        }
        let written = statement.accesses.iter().filter(|access| access.privilege != Privilege::Select);
        match written.map(|access| access.relation.is_temporary()).min() {
            Some(true) => self.begin_writing_temporary(context).await,
            _ => self.begin_writing(command, context).await,
        }
    }

    /// Returns the KV transaction, after [`Self::begin_statement`].
    pub(super) fn work(&mut self) -> Result<&mut Work> {
        self.txn.work.as_mut().ok_or_else(|| SqlError::internal("the statement has no KV transaction"))
    }

    /// Plans the statement, or the query inside it.
    pub(super) fn plan(&self, context: &ExecContext) -> Result<Invocation> {
        let (Call { query, prepared, parameters, .. }, scope) = (self.call, scope(self.session, context));
        match prepared {
            Some(prepared) => prepared.plan(query, parameters, &scope),
            None => query.plan(None, parameters, &scope),
        }
    }

    /// Plans the statement that `EXECUTE` names, and evaluates the arguments. A plan that `is_explained` has constants
    /// in place of literals, so that it can show them.
    async fn plan_prepared(
        &mut self,
        execute: &ExecuteStmt,
        is_explained: bool,
        context: &ExecContext,
    ) -> Result<Invocation> {
        let (name, prepared) = (&execute.name, self.session.prepared.get(&execute.name)?);
        let (given, needed) = (execute.params.len(), prepared.parameters.len());
        if given != needed {
            return Err(error!(SYNTAX_ERROR, "wrong number of parameters for prepared statement \"{name}\"")
                .with_detail(format!("Expected {needed} parameters but got {given}.")));
        }
        let query = prepared.query.as_ref();
        let query = query.filter(|query| query.node().is_some_and(has_plan) && query.parsed.as_of.is_none());
        let query = query.ok_or_else(|| SqlError::unsupported("EXECUTE of this kind of statement"))?;
        let mut parameters = Vec::with_capacity(needed);
        for (argument, ty) in execute.params.iter().zip(&prepared.parameters) {
            let argument = argument.node.as_ref().ok_or_else(|| SqlError::internal("an argument is empty"))?;
            let expr = bind::bind_standalone(argument, None, Some(*ty), "EXECUTE parameter", &context.env)?;
            // The plan must not rely on being repeated, because it does not know the effects of its arguments.
            self.is_restartable &= expr.is_immediate();
            parameters.push(context.evaluate_on_row(&expr, &[]).await?);
        }
        prepared.check_domains(&mut parameters, &context.env)?;
        let mut scope = scope(self.session, context);
        scope.may_share &= !is_explained;
        // An offset would refer to the text of `PREPARE`.
        prepared.plan(query, &parameters, &scope).map_err(|error| error.with(|e| e.offset = None))
    }

    async fn execute(&mut self, invocation: Invocation, context: ExecContext) -> Result<Outcome> {
        let statement = &invocation.statement;
        let context = ExecContext { is_restartable: self.is_restartable, ..context };
        self.before_plan(statement, &context).await?;
        if self.request.blocks_writers() && self.call.query.parsed.as_of.is_none() {
            Box::pin(starvation::block_writers(statement, &context)).await?;
        }
        if statement.output.is_some() {
            return Ok(Outcome::Rows(Rows::lazy(invocation, context).await?));
        }
        let tag = Tag::of(statement.command);
        let mut execution = Execution::start(invocation.statement, invocation.parameters, context).await?;
        while execution.next_batch(1).await?.is_some() {}
        if self.validates_early() {
            Box::pin(self.validate_reads()).await?;
        }
        self.request.usage.rows = execution.row_count();
        Ok(Outcome::Done(tag.text(execution.row_count())))
    }

    /// Returns a result whose rows are known.
    pub(super) fn result(&self, columns: Columns, tag: Tag, values: Vec<Vec<Datum>>) -> Result<Outcome> {
        let snapshot = self.txn.work.as_ref().map_or_else(Snapshot::default, |work| work.catalog.snapshot());
        let env = self.session.environment(snapshot);
        let mut rows = Rows::empty(columns, tag, env.clone(), &env.statement_memory);
        rows.extend(values)?;
        Ok(Outcome::Rows(Box::new(rows)))
    }

    async fn explain(&mut self, explain: &ExplainStmt) -> Result<Outcome> {
        let options = explain_options(explain)?;
        let context = self.begin_statement().await?;
        let Invocation { statement, parameters, .. } =
            match explain.query.as_ref().and_then(|query| query.node.as_ref()) {
                Some(NodeEnum::ExecuteStmt(execute)) => self.plan_prepared(execute, true, &context).await?,
                Some(node) if has_plan(node) => self.plan(&context)?,
                _ => return Err(SqlError::unsupported("EXPLAIN of this kind of statement")),
            };
        if options.analyze {
            self.before_plan(&statement, &context).await?;
        }
        let context = ExecContext { is_restartable: self.is_restartable, ..context };
        let lines = exec::explain(statement, parameters, options, context).await?;
        let rows = lines.into_iter().map(|line| vec![line.into()]).collect();
        self.result(describe::explain_columns(options), Tag::Plain("EXPLAIN".to_owned()), rows)
    }

    async fn prepare(&mut self, prepare: &PrepareStmt) -> Result<Outcome> {
        let node = prepare.query.as_ref().and_then(|query| query.node.as_ref()).filter(|node| has_plan(node));
        let node = node.ok_or_else(|| SqlError::unsupported("PREPARE of this kind of statement"))?;
        let context = self.begin_statement().await?;
        let resolve = |name: &pg_query::Node| match &name.node {
            Some(NodeEnum::TypeName(name)) => introspection::resolve_type(name, &context.env),
            _ => Err(SqlError::internal("a parameter type is not a type name")),
        };
        let declared = prepare.argtypes.iter().map(resolve).collect::<Result<Vec<_>>>()?;
        let types: Vec<Type> = declared.iter().map(|declared| declared.ty.without_modifier()).collect();
        let (query, statement) = Query::of_prepare(self.call.query, node, &types, &scope(self.session, &context))?;
        let registration = Registration {
            _memory: self.session.memory.reserve_bytes(prepare.name.len() + size_of_val(&types[..]))?,
            statement: Arc::new(Prepared::of_plan(query, &statement).with_domains(&declared)),
            time: context.env.statement_time,
            is_from_sql: true,
        };
        self.session.prepared.insert(&prepare.name, registration)?;
        self.session.note_side_effect();
        Ok(Outcome::done("PREPARE"))
    }

    /// Implements `DEALLOCATE`. The name is empty for `ALL`.
    fn deallocate(&self, name: &str) -> Result<Outcome> {
        self.session.note_side_effect();
        if name.is_empty() {
            self.session.prepared.remove_named();
            return Ok(Outcome::done("DEALLOCATE ALL"));
        }
        self.session.prepared.get(name)?;
        self.session.prepared.remove(name);
        Ok(Outcome::done("DEALLOCATE"))
    }

    async fn set_constraints(&mut self, set: &ConstraintsSetStmt) -> Result<Outcome> {
        if self.position != TxnPosition::InBlock {
            self.request.warn(needs_block("SET CONSTRAINTS"));
        }
        let context = self.begin_statement().await?;
        let keys = utility::find_constraints(set, &context.env)?;
        context.deferred.set_mode(keys.as_deref(), set.deferred, &context).await?;
        Ok(Outcome::done("SET CONSTRAINTS"))
    }

    async fn discard(&mut self, mode: DiscardMode) -> Result<Outcome> {
        let session = self.session;
        if mode == DiscardMode::DiscardAll {
            if self.position == TxnPosition::InBlock {
                return Err(error!(ACTIVE_SQL_TRANSACTION, "DISCARD ALL cannot run inside a transaction block"));
            }
            self.txn.commits_at_once = true;
            self.portals.close_all();
            session.prepared.remove_named();
            session.settings.lock().discard_all();
            session.advisory_locks.lock().await.unlock_all().await;
            session.notifications.change(ChannelChange::UnlistenAll)?;
        }
        if matches!(mode, DiscardMode::DiscardAll | DiscardMode::DiscardSequences) {
            *session.sequences.lock().await = Sequences::new(session.node.catalog.clone());
        }
        if matches!(mode, DiscardMode::DiscardAll | DiscardMode::DiscardTemp)
            && session.temporary_schema.has_relations()
        {
            Box::pin(self.begin_beside_loads()).await?.catalog.temporary()?.drop_relations();
        }
        // Plans follow the statistics by themselves, so `DISCARD PLANS` discards nothing.
        Ok(Outcome::done(match mode {
            DiscardMode::DiscardPlans => "DISCARD PLANS",
            DiscardMode::DiscardSequences => "DISCARD SEQUENCES",
            DiscardMode::DiscardTemp => "DISCARD TEMP",
            DiscardMode::DiscardAll | DiscardMode::Undefined => "DISCARD ALL",
        }))
    }

    /// Passes the statement to the `ddl` module.
    async fn change_schema(&mut self) -> Result<Outcome> {
        let (query, position) = (self.call.query, self.position);
        let mut context = self.begin_beside_loads().await?;
        if context.catalog.has_staged_loads() {
            if may_alter_tables(query) {
                Box::pin(publish_staged_loads(&context)).await?;
            } else {
                Box::pin(write_staged_loads(&context, &|_| TableUse::Read)).await?;
            }
            context = self.work_context()?;
        }
        if !ddl::is_read_only(&query.parsed.ast) {
            self.request.log.class = StatementClass::SchemaChange;
            self.begin_writing(&command_name(query), &context).await?;
        }
        let (session, text) = (self.session, &query.summary().normalized);
        let work = self.work()?;
        *session.txn_roles.lock() = work.catalog.roles().clone();
        let result =
            work.schema_changes(session).execute(&query.parsed, text, &session.login, position, &context).await?;
        self.txn.commits_at_once = result.commits_at_once;
        result.notices.into_iter().for_each(|notice| self.request.notify(notice));
        match ddl::result_columns(&query.parsed.ast) {
            Some(columns) => self.result(named_columns(columns), Tag::Plain(result.tag), result.rows),
            None => Ok(Outcome::Done(result.tag)),
        }
    }
}

/// Returns what a statement may do with the rows of `table`, also through a foreign key.
fn table_use(statement: &Statement, table: &Table, snapshot: &Snapshot) -> TableUse {
    let id = table.header.id;
    let is_parent = snapshot.foreign_keys_to(id).next().is_some();
    let has_foreign_keys = is_parent || !table.foreign_keys.is_empty();
    let changes = statement.accesses.iter().any(|access| match access.privilege {
        Privilege::Select => false,
        Privilege::Insert => access.relation == id,
        _ => access.relation == id || has_foreign_keys,
    });
    if changes {
        TableUse::Change
    } else if statement.accesses.iter().any(|access| access.relation == id) {
        TableUse::Read
    } else if statement.writes && is_parent {
        TableUse::Parents
    } else {
        TableUse::Nothing
    }
}

/// Returns whether a statement is a `CREATE TABLE AS` or a `SELECT INTO` whose query changes no table.
pub(super) fn only_fills_new_table(query: &Query) -> bool {
    match query.node() {
        Some(NodeEnum::CreateTableAsStmt(create)) => {
            !create.query.as_ref().and_then(|query| query.node.as_ref()).is_some_and(cursor::modifies_in_with)
        }
        Some(node @ NodeEnum::SelectStmt(select)) => select.into_clause.is_some() && !cursor::modifies_in_with(node),
        _ => false,
    }
}

/// Returns whether a utility statement may change the descriptor or the rows of an existing table.
fn may_alter_tables(query: &Query) -> bool {
    use NodeEnum::{AlterSeqStmt, CreateSeqStmt, CreateStmt, ViewStmt};
    let only_adds = only_fills_new_table(query)
        || matches!(query.node(), Some(CreateStmt(_) | CreateSeqStmt(_) | AlterSeqStmt(_) | ViewStmt(_)));
    !only_adds && !ddl::is_read_only(&query.parsed.ast)
}

pub(super) fn scope(session: &Shared, context: &ExecContext) -> Scope {
    Scope::new(context.env.clone(), context.catalog.version(), &session.node.plans)
}

/// Names a utility statement by its first keywords, such as `CREATE INDEX`.
fn command_name(query: &Query) -> String {
    let mut words = query.summary().normalized.split(' ').map(str::to_ascii_uppercase);
    let verb = words.next().unwrap_or_default();
    match verb.as_str() {
        "CREATE" | "ALTER" | "DROP" => {
            let object = words.find(|word| !["OR", "REPLACE", "UNIQUE"].contains(&word.as_str()));
            format!("{verb} {}", object.unwrap_or_default())
        }
        "TRUNCATE" => "TRUNCATE TABLE".to_owned(),
        _ => verb,
    }
}
