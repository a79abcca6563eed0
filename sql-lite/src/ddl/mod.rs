//! Schema changes, and the other utility statements that concern more than one session.
//!
//! Schema changes are transactional. A statement edits descriptors in the transaction's catalog, which writes them at
//! the commit. It never changes stored rows in place: a rewrite, an index build or `TRUNCATE` switches to new storage
//! ids, so a rollback only has to discard the new descriptor. A job deletes the storage that is no longer needed once
//! the outcome of the transaction is known (see [`jobs`]).
//!
//! A statement takes the table locks that its changes need when it has made them, and is repeated if it had to wait for
//! a conflicting change. `ALTER TABLE` and `CREATE INDEX` lock their table first, as does every scan of a table. A
//! `CREATE INDEX` that is a transaction by itself leaves the scan to a job, and does not block writers.

mod access;
mod analyze;
mod audit;
mod comment;
mod database;
mod drop;
mod editor;
mod extensions;
mod install;
mod jobs;
mod lock;
pub(crate) mod names;
mod privileges;
mod publication;
mod rename;
mod roles;
mod scan;
mod scatter;
mod sequence;
mod table;
mod temporary;
mod tree;
mod types;
mod view;

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_kv::Router;
use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_exec::exec::write::publish_staged_loads;
use flotilla_sql_functions::context::Login;
use flotilla_sql_functions::parse::{Ast, Extension, Parsed};
use flotilla_sql_types::codec::relation_span;
use flotilla_sql_types::error::{Notice, Result, SqlError, SqlState};
use flotilla_sql_types::schema::{Descriptor, Oid};
use flotilla_sql_types::value::Datum;
use flotilla_system::events::{Event, EventLog};
use flotilla_system::jobs::Jobs;
use flotilla_system::{RangeIds, policies};
use flotilla_types::{KeySpan, Locality, StoreId};
use pg_query::NodeEnum;

pub(crate) use self::analyze::analyze_automatically;
pub(crate) use self::audit::audit_commit;
pub(crate) use self::database::regions::{check_possible, members};
use self::editor::Editor;
pub(crate) use self::extensions::result_columns;
pub(crate) use self::jobs::garbage::reserve_storage;
pub(crate) use self::jobs::placement::store_and_wait;
use self::jobs::{Allocations, garbage, index_build, placement};
pub(crate) use self::jobs::{discard, job_environment, list_discarded, register_jobs, storage_of_jobs};
pub(crate) use self::scan::decode_rows;
pub(crate) use self::scatter::split_and_scatter;

/// Counts a user's change to their own account, and fails if there were too many.
pub(crate) type AdmitOwnChange = dyn Fn(&str) -> Result<()> + Send + Sync;

/// The node's services that schema changes use.
#[derive(Clone)]
pub(crate) struct DdlServices {
    pub(crate) jobs: Jobs,
    pub(crate) events: EventLog,
    pub(crate) range_ids: Arc<RangeIds>,
    /// Lists the cluster's stores, against which a placement policy is checked.
    pub(crate) stores: Arc<dyn Fn() -> Vec<(StoreId, Locality)> + Send + Sync>,
    pub(crate) admit_own_change: Arc<AdmitOwnChange>,
}

/// Runs the utility statements of one transaction that do not concern only the session: DDL, TRUNCATE, GRANT, COMMENT,
/// roles, VACUUM, ANALYZE, and the `Extension`s.
pub(crate) struct SchemaChanges {
    services: DdlServices,
    allocations: Allocations,
    /// The online index builds that `before_commit` has created.
    builds: Vec<index_build::StartedBuild>,
    /// Whether the transaction is a `CREATE INDEX CONCURRENTLY`.
    is_concurrent: bool,
    /// The events to record if the transaction commits, each with its user.
    events: Vec<(Arc<str>, Event)>,
    /// The spans of the sequences that have got another owner, each with that of its table.
    new_owners: Vec<(KeySpan, Option<KeySpan>)>,
    dropped_database: Option<Oid>,
}

/// The position of a statement in its transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TxnPosition {
    /// The only statement of an implicit transaction.
    Only,
    /// The first statement of an implicit transaction, which more statements may join before the client sends `Sync`.
    FirstInPipeline,
    /// In a transaction block, in a query string with several statements, or later in a pipeline.
    InBlock,
}

/// The result of a utility statement.
#[derive(Default)]
pub(crate) struct DdlResult {
    /// The command tag, such as `CREATE TABLE`.
    pub(crate) tag: String,
    pub(crate) notices: Vec<Notice>,
    /// The rows, if `result_columns` gives columns for the statement.
    pub(crate) rows: Vec<Vec<Datum>>,
    /// Whether the implicit transaction must commit before the next statement.
    pub(crate) commits_at_once: bool,
}

/// Returns whether a read-only transaction may run the statement.
pub(crate) const fn is_read_only(ast: &Ast) -> bool {
    matches!(
        ast,
        Ast::Postgres(NodeEnum::VacuumStmt(_) | NodeEnum::LockStmt(_))
            | Ast::Extension(Extension::ShowRanges(_) | Extension::CheckTable(_) | Extension::ShowJobs)
            | Ast::Extension(Extension::ShowRegions | Extension::ShowPlacement)
    )
}

/// Returns the action of a role statement in the audit log. It is recorded even if it is rolled back, because the
/// transaction may have used a role that it has granted to itself.
fn role_action(ast: &Ast) -> Option<&'static str> {
    Some(match ast {
        Ast::Postgres(NodeEnum::CreateRoleStmt(_)) => "CREATE ROLE",
        Ast::Postgres(NodeEnum::AlterRoleStmt(_)) => "ALTER ROLE",
        Ast::Postgres(NodeEnum::DropRoleStmt(_)) => "DROP ROLE",
        Ast::Postgres(NodeEnum::GrantRoleStmt(grant)) if grant.is_grant => "GRANT ROLE",
        Ast::Postgres(NodeEnum::GrantRoleStmt(_)) => "REVOKE ROLE",
        _ => return None,
    })
}

/// Returns the statement's action in the audit log, if it takes effect even when its transaction does not commit.
fn nontransactional_action(ast: &Ast) -> Option<&'static str> {
    Some(match ast {
        Ast::Extension(Extension::Split { .. }) => "SPLIT",
        Ast::Extension(Extension::Unsplit { .. }) => "UNSPLIT",
        Ast::Extension(Extension::SetPolicy { .. }) => "SET POLICY",
        _ => return None,
    })
}

impl SchemaChanges {
    pub(crate) fn new(services: DdlServices) -> Self {
        Self {
            services,
            allocations: Allocations::new(),
            builds: Vec::new(),
            is_concurrent: false,
            events: Vec::new(),
            new_owners: Vec::new(),
            dropped_database: None,
        }
    }

    /// Runs a statement, or fails with 0A000. `context.env.snapshot` is outdated afterwards. `text` is the statement
    /// without its constants, for the audit log.
    pub(crate) async fn execute(
        &mut self,
        parsed: &Parsed,
        text: &Arc<str>,
        login: &Login,
        position: TxnPosition,
        context: &ExecContext,
    ) -> Result<DdlResult> {
        let ast = &parsed.ast;
        let action = nontransactional_action(ast);
        if context.env.settings.fence.is_some() && action.is_some() {
            return Err(SqlError::unsupported("a fence on a statement that is not transactional")
                .with_hint("Run RESET flotilla.fence first."));
        }
        self.is_concurrent = matches!(ast, Ast::Postgres(NodeEnum::IndexStmt(create)) if create.concurrent);
        let mut editor = Editor::new(context, &self.services, &mut self.allocations, position);
        let before = editor.snapshot().clone();
        let action =
            action.or_else(|| role_action(ast)).map(|action| login.auditor.begin(action, Some(Arc::clone(text))));
        editor.audit = action.as_ref().map(|action| action.details().clone()).unwrap_or_default();
        editor.password.clone_from(&login.password);
        editor.is_insecure = login.is_insecure;
        // The futures are large, and would otherwise be part of the future of every statement.
        let tag = match ast {
            Ast::Postgres(statement) => Box::pin(dispatch(&mut editor, statement, &parsed.text)).await,
            Ast::Extension(statement) => Box::pin(extensions::execute(&mut editor, statement)).await.map(str::to_owned),
        };
        let is_done = tag.is_ok() && !editor.audit.is_empty();
        match action {
            // The session audits a denial. Any user can cause other errors, and could flood the log with them.
            Some(action) if !is_done && !context.env.roles.is_admin(&context.env.user) => action.discard(),
            Some(action) if is_done && role_action(ast).is_some() => context.catalog.roles().audit_later(action),
            Some(action) => action.finish(tag.as_ref().map(drop).map_err(|error| error.state.code())),
            None => {}
        }
        let tag = tag?;
        temporary::check_separation(&editor)?;
        types::check_relations(&editor, &before)?;
        if matches!(ast, Ast::Postgres(NodeEnum::AlterTableStmt(_))) {
            analyze::keep_after_rewrite(&editor, context)?;
        }
        context.catalog.charge_changes(&context.env.memory)?;
        // This can take seconds, so it precedes the locks of a statement that has not taken them yet.
        Box::pin(placement::place_new_storage(&mut editor)).await?;
        editor.reserve_for_comparison(&before)?;
        Box::pin(context.catalog.lock_changes()).await?;
        Ok(DdlResult { tag, ..editor.result })
    }

    /// Records the jobs and events of the changes in the transaction. Called right before `TxnCatalog::commit`. Costs
    /// nothing if the transaction changed no descriptor.
    pub(crate) async fn before_commit(&mut self, context: &ExecContext) -> Result<()> {
        if context.catalog.has_staged_loads() {
            Box::pin(publish_staged_loads(context)).await?;
        }
        let on_commit = context.catalog.temporary_on_commit();
        if !on_commit.is_empty() {
            let editor = Editor::new(context, &self.services, &mut self.allocations, TxnPosition::InBlock);
            Box::pin(temporary::before_commit(editor, &on_commit)).await?;
        }
        let changes = context.catalog.changes();
        if changes.is_empty() && self.allocations.is_empty() {
            return Ok(());
        }
        context.catalog.set_purpose_of_changes().await?;
        Box::pin(garbage::delete_on_commit(&self.services, context, &changes, &self.allocations)).await?;
        let created = changes.iter().filter(|(before, _)| before.is_none()).filter_map(|(_, after)| after.as_ref());
        let created: BTreeSet<_> = created.map(|it| it.header().id).collect();
        for (before, after) in &changes {
            if let (Some(Descriptor::Table(before)), Some(Descriptor::Table(after))) = (before, after) {
                let builds = index_build::start(&self.services, context, before, after, self.is_concurrent);
                self.builds.extend(Box::pin(builds).await?);
            }
            if let (Some(Descriptor::Database(database)), None) = (before, after) {
                self.dropped_database = Some(database.header.id);
            }
            let owner = |it: &Option<Descriptor>| match it {
                Some(Descriptor::Sequence(sequence)) => sequence.owned_by.map(|owner| owner.table),
                _ => None,
            };
            // A new table has no policy yet, and the policy of a dropped sequence is removed with its counter.
            if let Some(id) = after.as_ref().map(|it| it.header().id).filter(|id| !id.is_temporary())
                && owner(before) != owner(after)
                && (before.is_some() || !owner(after).is_some_and(|table| created.contains(&table)))
            {
                self.new_owners.push((relation_span(id), owner(after).map(relation_span)));
            }
            self.events
                .extend(event(before.as_ref(), after.as_ref()).map(|event| (context.env.login_user().clone(), event)));
        }
        Ok(())
    }

    /// Waits for the online index builds that the committed transaction has started, and returns their error. If the
    /// future is dropped, call [`Self::interrupt_builds`].
    pub(crate) async fn after_commit(&mut self, router: &Router) -> Result<()> {
        for (user, event) in self.events.drain(..) {
            self.services.events.for_user(Some(&user)).record(event);
        }
        // The transaction has committed, and a sequence in the wrong place is only slower.
        if let Err(error) = Box::pin(policies::copy_placement(router, &self.new_owners, jobs::deadline(router))).await {
            tracing::warn!(%error, "cannot place a sequence with its table; set the table's policy again");
        }
        if let Some(database) = self.dropped_database
            && let Err(error) = Box::pin(flotilla_sql_replication::drop_slots_of_database(router, database)).await
        {
            tracing::warn!(%error, "cannot drop the replication slots of a dropped database; see pg_replication_slots");
        }
        for build in &self.builds {
            Box::pin(build.wait(&self.services.jobs)).await?;
        }
        Ok(())
    }

    /// Returns the outcome of a statement that `cause` has interrupted in [`Self::after_commit`]. After a cancel
    /// request or a timeout, the statement fails and leaves no index, or succeeds if the build was faster. If the
    /// session ends, the build continues.
    pub(crate) async fn interrupt_builds(&self, cause: SqlError) -> Result<()> {
        if cause.state != SqlState::QUERY_CANCELED {
            return Err(cause.with_detail("The index build continues as a job."));
        }
        let mut is_undone = false;
        for build in &self.builds {
            is_undone |= build.cancel(&self.services.jobs).await?;
        }
        if is_undone { Err(cause) } else { Ok(()) }
    }
}

/// Describes the change of a descriptor. Returns `None` for one that was only touched or loaded.
fn event(before: Option<&Descriptor>, after: Option<&Descriptor>) -> Option<Event> {
    let (verb, descriptor) = match (before, after) {
        (None, Some(created)) => ("created", created),
        (Some(dropped), None) => ("dropped", dropped),
        (Some(Descriptor::Table(before)), Some(Descriptor::Table(after))) if after.is_only_load_of(before) => {
            return None;
        }
        (Some(before), Some(after)) if before != after => ("altered", after),
        _ => return None,
    };
    let (kind, header) = (descriptor.kind(), descriptor.header());
    Some(Event::new(format!("schema.{verb}"), format!("{kind} {} (OID {}) was {verb}", header.name, header.id)))
}

/// Runs a statement whose text is `sql`, and returns its command tag.
async fn dispatch(editor: &mut Editor<'_>, statement: &NodeEnum, sql: &str) -> Result<String> {
    let tagged = |tag: &'static str| move |()| tag.to_owned();
    match statement {
        NodeEnum::CreatedbStmt(create) => database::create(editor, create).await.map(tagged("CREATE DATABASE")),
        NodeEnum::AlterDatabaseStmt(alter) => {
            Box::pin(database::regions::alter(editor, alter)).await.map(tagged("ALTER DATABASE"))
        }
        NodeEnum::DropdbStmt(drop) => database::drop(editor, drop).await.map(tagged("DROP DATABASE")),
        NodeEnum::CreateSchemaStmt(create) => {
            database::create_schema(editor, create).await.map(tagged("CREATE SCHEMA"))
        }
        NodeEnum::CreateStmt(create) => table::create(editor, create).await.map(tagged("CREATE TABLE")),
        NodeEnum::CreateTableAsStmt(create) => table::create_as(editor, create).await,
        NodeEnum::SelectStmt(select) => table::select_into(editor, select).await,
        NodeEnum::IndexStmt(create) => table::create_index(editor, create).await.map(tagged("CREATE INDEX")),
        NodeEnum::ViewStmt(create) => view::create(editor, create, sql).await.map(tagged("CREATE VIEW")),
        NodeEnum::CreateEnumStmt(create) => types::create_enum(editor, create).await.map(tagged("CREATE TYPE")),
        NodeEnum::AlterEnumStmt(alter) => types::alter_enum(editor, alter).await.map(tagged("ALTER TYPE")),
        NodeEnum::CreateDomainStmt(create) => types::create_domain(editor, create).await.map(tagged("CREATE DOMAIN")),
        NodeEnum::AlterDomainStmt(alter) => types::alter_domain(editor, alter).await.map(tagged("ALTER DOMAIN")),
        NodeEnum::CreateExtensionStmt(create) => install::create(editor, create).await.map(tagged("CREATE EXTENSION")),
        NodeEnum::AlterExtensionStmt(alter) => install::update(editor, alter).map(tagged("ALTER EXTENSION")),
        NodeEnum::CreatePublicationStmt(create) => {
            publication::create(editor, create).await.map(tagged("CREATE PUBLICATION"))
        }
        NodeEnum::AlterPublicationStmt(alter) => {
            publication::alter(editor, alter).await.map(tagged("ALTER PUBLICATION"))
        }
        NodeEnum::CreateSeqStmt(create) => sequence::create(editor, create).await.map(tagged("CREATE SEQUENCE")),
        NodeEnum::AlterSeqStmt(alter) => sequence::alter(editor, alter).await.map(tagged("ALTER SEQUENCE")),
        NodeEnum::AlterTableStmt(alter) => table::alter(editor, alter).await,
        NodeEnum::RenameStmt(rename) => rename::rename(editor, rename),
        NodeEnum::AlterObjectSchemaStmt(alter) => rename::set_schema(editor, alter),
        NodeEnum::AlterOwnerStmt(alter) => privileges::alter_owner(editor, alter).await,
        NodeEnum::DropStmt(drop) => drop::execute(editor, drop).await,
        NodeEnum::TruncateStmt(truncate) => table::truncate(editor, truncate).await.map(tagged("TRUNCATE TABLE")),
        NodeEnum::LockStmt(lock) => lock::execute(editor, lock).await.map(tagged("LOCK TABLE")),
        NodeEnum::VacuumStmt(vacuum) => Box::pin(analyze::execute(editor, vacuum)).await,
        NodeEnum::CommentStmt(comment) => comment::set(editor, comment).map(tagged("COMMENT")),
        NodeEnum::GrantStmt(grant) => access::grant::execute(editor, grant).await,
        NodeEnum::AlterDefaultPrivilegesStmt(alter) => {
            access::default_privileges::alter(editor, alter).await.map(tagged("ALTER DEFAULT PRIVILEGES"))
        }
        NodeEnum::AlterDatabaseSetStmt(alter) => {
            access::settings::alter_database(editor, alter).await.map(tagged("ALTER DATABASE"))
        }
        NodeEnum::AlterRoleSetStmt(alter) => {
            access::settings::alter_role(editor, alter).await.map(tagged("ALTER ROLE"))
        }
        NodeEnum::DropOwnedStmt(drop) => privileges::drop_owned(editor, drop).await.map(tagged("DROP OWNED")),
        NodeEnum::ReassignOwnedStmt(reassign) => {
            privileges::reassign_owned(editor, reassign).await.map(tagged("REASSIGN OWNED"))
        }
        NodeEnum::CreateRoleStmt(create) => roles::create(editor, create).await.map(tagged("CREATE ROLE")),
        NodeEnum::AlterRoleStmt(alter) => roles::alter(editor, alter).await.map(tagged("ALTER ROLE")),
        NodeEnum::DropRoleStmt(drop) => roles::drop(editor, drop).await.map(tagged("DROP ROLE")),
        NodeEnum::GrantRoleStmt(grant) => roles::grant(editor, grant).await,
        other => Err(SqlError::unsupported(tree::statement_name(other))),
    }
}
