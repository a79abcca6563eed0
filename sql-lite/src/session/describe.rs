//! Finds the parameter and result types of a statement without running it.

use std::sync::Arc;

use flotilla_sql_exec::exec::ExplainOptions;
use flotilla_sql_exec::transaction::TimeLimits;
use flotilla_sql_planner::introspection::NamedType;
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{DeclaredType, Oid};
use flotilla_sql_types::value::{Type, parse_bool};
use pg_query::NodeEnum;
use pg_query::protobuf::ExplainStmt;

use super::plan_cache::Scope;
use super::portal::Portals;
use super::prepared::Prepared;
use super::query::{Query, has_plan};
use super::rows::{Columns, named_columns};
use super::runner::Runner;
use super::settings::constant_text;
use super::shared::Shared;
use super::transaction::{Work, resolve_as_of};
use super::utility::{definitions, show_columns};
use crate::ddl;

/// Prepares `query`. `declared` has the parameter types that the client gave, which may be too few or unknown.
pub(super) async fn prepare(
    query: Arc<Query>,
    declared: Vec<Type>,
    session: &Arc<Shared>,
    runner: &mut Runner,
) -> Result<Prepared> {
    let mut parameters = declared;
    if query.plannable().is_some() {
        let as_of = query.parsed.as_of.as_deref();
        let scope = current_scope(as_of, session, runner).await?;
        let statement = match query.plan(Some(&parameters), &[], &scope) {
            Err(error) if error.may_need_schema_change() && as_of.is_none() => {
                Box::pin(wait_for_changes(error, session, runner)).await?;
                let scope = current_scope(None, session, runner).await?;
                query.plan(Some(&parameters), &[], &scope)?.statement
            }
            planned => planned?.statement,
        };
        if query.node().is_some_and(has_plan) {
            return Ok(Prepared::of_plan(query, &statement));
        }
        parameters.clone_from(&statement.parameters);
    }
    if let Some(position) = parameters.iter().position(|ty| *ty == Type::UNKNOWN) {
        return Err(error!(INDETERMINATE_DATATYPE, "could not determine data type of parameter ${}", position + 1));
    }
    let columns = utility_columns(&query, session, &mut runner.portals)?;
    Ok(Prepared { query: Some(query), parameters, domains: Vec::new(), columns, traceparent: None })
}

/// Resolves the type OIDs of a `Parse` message, in which 0 leaves the type open.
pub(super) async fn parameter_types(
    oids: &[u32],
    session: &Arc<Shared>,
    runner: &mut Runner,
) -> Result<Vec<DeclaredType>> {
    let env = match oids.iter().any(|oid| *oid >= Oid::FIRST_USER.0) {
        true => Some(Box::pin(current_scope(None, session, runner)).await?.env),
        false => None,
    };
    let resolve = |oid: &u32| {
        if let Some(found) = env.as_ref().and_then(|env| NamedType::by_oid(*oid, env)) {
            return found.declared().map(DeclaredType::without_modifier);
        }
        let ty = if *oid == 0 { Some(Type::UNKNOWN) } else { Type::from_oid(*oid) };
        let unsupported = || SqlError::unsupported(format_args!("a parameter of the type with OID {oid}"));
        ty.map(DeclaredType::from).ok_or_else(unsupported)
    };
    oids.iter().map(resolve).collect()
}

/// Waits for the schema changes on the relations of a statement that has failed to bind with `error`. Returns the error
/// unless one of those relations has changed.
async fn wait_for_changes(error: SqlError, session: &Shared, runner: &mut Runner) -> Result<()> {
    let lock_timeout = session.departure.lock_timeout(session.current_settings().lock_timeout);
    let limits = TimeLimits { deadline: None, lock_timeout };
    let open = runner.txn.as_ref().and_then(|txn| txn.work.as_ref()).map(|work| work.catalog.clone());
    let catalog = match open {
        Some(catalog) => catalog,
        None => Work::begin(session, None, limits).await?.catalog,
    };
    catalog.txn().set_limits(limits);
    let error = catalog.confirm_bind_error(error).await;
    if error.state == SqlState::SERIALIZATION_FAILURE { Ok(()) } else { Err(error) }
}

/// Returns the descriptors that the next statement will probably see. This does not begin the session's KV transaction,
/// and if the statement sees others after all, it is bound again.
pub(super) async fn current_scope(as_of: Option<&str>, session: &Arc<Shared>, runner: &mut Runner) -> Result<Scope> {
    let of_work = |work: &Work| Scope::new(work.context(session).env, work.catalog.version(), &session.node.plans);
    let own_time = as_of.map(|time| resolve_as_of(time, session)).transpose()?;
    let work = runner.txn.as_ref().and_then(|txn| txn.work.as_ref()).filter(|_| own_time.is_none());
    if let Some(catalog) = work.filter(|work| work.keeps_descriptors()).map(|work| work.catalog.clone()) {
        catalog.refresh().await?;
        let work = runner.txn.as_ref().and_then(|txn| txn.work.as_ref());
        let mut scope = work.map(of_work).ok_or_else(|| SqlError::internal("the transaction has ended"))?;
        scope.env.later = session.later_catalog(&catalog).await?;
        return Ok(scope);
    }
    let time = own_time.or_else(|| runner.txn.as_ref()?.as_of);
    if time.is_some() {
        return Ok(of_work(&Work::begin(session, time, TimeLimits::default()).await?));
    }
    let (version, snapshot) = session.node.catalog.current_numbered(session.node.deadline()).await?;
    let snapshot = session.temporary_schema.merged_into(snapshot);
    Ok(Scope::new(session.environment(snapshot), Some(version), &session.node.plans))
}

/// Returns the result columns of a prepared statement. Those of `FETCH` and `EXECUTE` depend on what the name in them
/// refers to by now.
pub(super) fn result_columns(prepared: &Prepared, session: &Shared, portals: &mut Portals) -> Result<Option<Columns>> {
    match &prepared.query {
        Some(query) if matches!(query.node(), Some(NodeEnum::FetchStmt(_) | NodeEnum::ExecuteStmt(_))) => {
            utility_columns(query, session, portals)
        }
        _ => Ok(prepared.columns.clone()),
    }
}

fn utility_columns(query: &Query, session: &Shared, portals: &mut Portals) -> Result<Option<Columns>> {
    Ok(match query.node() {
        Some(NodeEnum::ExplainStmt(explain)) => Some(explain_columns(explain_options(explain)?)),
        Some(NodeEnum::VariableShowStmt(show)) => Some(show_columns(&show.name)),
        Some(NodeEnum::ExecuteStmt(execute)) => {
            session.prepared.get(&execute.name).ok().and_then(|prepared| prepared.columns.clone())
        }
        Some(NodeEnum::FetchStmt(fetch)) if !fetch.ismove => {
            portals.get_mut(&fetch.portalname).and_then(|portal| portal.columns.clone())
        }
        _ => ddl::result_columns(&query.parsed.ast).map(named_columns),
    })
}

pub(super) fn explain_columns(options: ExplainOptions) -> Columns {
    named_columns([("QUERY PLAN", if options.json { Type::JSON } else { Type::TEXT })])
}

pub(super) fn explain_options(explain: &ExplainStmt) -> Result<ExplainOptions> {
    let (mut options, mut timing) = (ExplainOptions { costs: true, ..ExplainOptions::default() }, None);
    for option in definitions(&explain.options) {
        let (name, value) = (option.defname.as_str(), option.arg.as_deref().map(constant_text).transpose()?);
        let is_on = || {
            let invalid = || error!(SYNTAX_ERROR, "{name} requires a Boolean value");
            value.as_deref().map_or(Some(true), parse_bool).ok_or_else(invalid)
        };
        match name {
            "analyze" => options.analyze = is_on()?,
            "verbose" => options.verbose = is_on()?,
            "timing" => timing = Some(is_on()?),
            "format" => options.json = is_json(value.as_deref().unwrap_or_default())?,
            "costs" => options.costs = is_on()?,
            // The summary comes with the timing.
            "summary" => drop(is_on()?),
            "buffers" => options.buffers = is_on()?,
            "wal" | "settings" if !is_on()? => {}
            "wal" | "settings" => {
                return Err(SqlError::unsupported(format_args!("EXPLAIN option {}", name.to_ascii_uppercase())));
            }
            _ => return Err(error!(SYNTAX_ERROR, "unrecognized EXPLAIN option \"{name}\"").at(option.location)),
        }
    }
    if timing == Some(true) && !options.analyze {
        return Err(error!(INVALID_PARAMETER_VALUE, "EXPLAIN option TIMING requires ANALYZE"));
    }
    Ok(ExplainOptions { timing: timing.unwrap_or(options.analyze), ..options })
}

fn is_json(format: &str) -> Result<bool> {
    match format {
        "text" | "json" => Ok(format == "json"),
        "xml" | "yaml" => Err(SqlError::unsupported(format_args!("EXPLAIN format {format}"))),
        _ => Err(error!(INVALID_PARAMETER_VALUE, "unrecognized value for EXPLAIN option \"format\": \"{format}\"")),
    }
}
