//! The statements that PostgreSQL does not have, which show and control how a table is distributed.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_placement::Policy;
use flotilla_sql_exec::exec::Execution;
use flotilla_sql_functions::parse::{Ast, Extension};
use flotilla_sql_planner::bind::{bind_standalone, bind_table};
use flotilla_sql_types::codec::{IndexCodec, check_entry_size, display_key, in_region, relation_span, storage_span};
use flotilla_sql_types::error::{Notice, Result, Severity, SqlError, error};
use flotilla_sql_types::schema::{Descriptor, Privilege, Relation, Table};
use flotilla_sql_types::value::{Datum, Type, cast, from_text};
use flotilla_system::auth::{ADMIN, MONITOR};
use flotilla_system::policies::{self, SetError};
use flotilla_types::{Key, KeySpan, RangeDescriptor, SplitExpiry, StoreId};
use futures::{StreamExt, stream};
use pg_query::NodeEnum;
use pg_query::protobuf::RangeVar;
use serde_json::{Map, Value};

use super::editor::Editor;
use super::jobs::garbage;
use super::{analyze, database, table, tree};

/// Maximum number of ranges whose leaseholders `SHOW RANGES` looks up at a time, and the time limit for each.
const LOOKUPS_MAX: usize = 64;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of finished jobs that `SHOW JOBS` reads.
const FINISHED_JOBS_MAX: usize = 1000;

/// Returns the result columns of a statement such as `SHOW RANGES`, or `None` if it returns no rows.
pub(crate) fn result_columns(ast: &Ast) -> Option<Vec<(&'static str, Type)>> {
    match ast {
        Ast::Extension(Extension::ShowRanges(_)) => Some(vec![
            ("range_id", Type::INT8),
            ("start_key", Type::TEXT),
            ("end_key", Type::TEXT),
            ("replicas", Type::INT8.array()),
            ("leaseholder", Type::INT8),
            ("split_enforced_until", Type::TIMESTAMPTZ),
        ]),
        Ast::Extension(Extension::CheckTable(_)) => Some(vec![
            ("index_name", Type::TEXT),
            ("entries", Type::INT8),
            ("missing", Type::INT8),
            ("dangling", Type::INT8),
        ]),
        Ast::Extension(Extension::ShowRegions) => Some(vec![
            ("region", Type::TEXT),
            ("nodes", Type::INT8),
            ("datacenters", Type::INT8),
            ("in_database", Type::BOOL),
            ("is_default_home", Type::BOOL),
        ]),
        Ast::Extension(Extension::ShowPlacement) => Some(vec![
            ("schema_name", Type::TEXT),
            ("table_name", Type::TEXT),
            ("home_region", Type::TEXT),
            ("ranges", Type::INT8),
            ("misplaced_ranges", Type::INT8),
        ]),
        // The names are CockroachDB's.
        Ast::Extension(Extension::ShowJobs) => Some(vec![
            ("job_id", Type::INT8),
            ("job_type", Type::TEXT),
            ("description", Type::TEXT),
            ("user_name", Type::TEXT),
            ("status", Type::TEXT),
            ("running_status", Type::TEXT),
            ("created", Type::TIMESTAMPTZ),
            ("started", Type::TIMESTAMPTZ),
            ("finished", Type::TIMESTAMPTZ),
            ("fraction_completed", Type::FLOAT8),
            ("error", Type::TEXT),
            ("coordinator_id", Type::INT8),
        ]),
        _ => None,
    }
}

/// Runs a statement, and returns its command tag.
pub(super) async fn execute(editor: &mut Editor<'_>, statement: &Extension) -> Result<&'static str> {
    match statement {
        Extension::ShowRanges(name) => show_ranges(editor, name).await.map(|()| "SHOW"),
        Extension::Split { relation, rows, expiration, tag } => {
            split(editor, relation, rows, expiration.as_deref()).await.map(|()| *tag)
        }
        Extension::Unsplit { relation, rows, tag } => unsplit(editor, relation, rows.as_ref()).await.map(|()| *tag),
        Extension::SetPolicy { table, policy } => {
            if let Err(error) = set_policy(editor, table, policy.as_deref()).await {
                return Err(editor.txn().convert(error).await);
            }
            Ok("ALTER TABLE")
        }
        Extension::InjectStatistics { table, json } => {
            analyze::inject(editor, table, json).await.map(|()| "ALTER TABLE")
        }
        Extension::CheckTable(name) => table::check_table(editor, name).await.map(|()| "CHECK TABLE"),
        Extension::ShowRegions => database::show::regions(editor).await.map(|()| "SHOW"),
        Extension::ShowPlacement => database::show::placement(editor).await.map(|()| "SHOW"),
        Extension::ShowJobs => show_jobs(editor).await.map(|()| "SHOW"),
    }
}

/// Returns a table with the position of the named index, or of its primary index if `name` is the table.
fn table_and_index(editor: &Editor<'_>, name: &RangeVar) -> Result<(Arc<Table>, usize)> {
    match editor.relation(name, None)? {
        Relation::Table(table) => Ok((Arc::clone(table), 0)),
        Relation::Index(table, index) => {
            Ok((Arc::clone(table), table.indexes.iter().take_while(|other| other.id != index.id).count()))
        }
        _ => Err(error!(WRONG_OBJECT_TYPE, "\"{}\" is not a table or an index", name.relname)),
    }
}

/// Lists the ranges that hold an index. A bound that lies outside the index is NULL.
async fn show_ranges(editor: &mut Editor<'_>, name: &RangeVar) -> Result<()> {
    let (table, position) = table_and_index(editor, name)?;
    // The bounds reveal values.
    editor.check_privilege(table.header.id, Privilege::Select)?;
    let (index, router) = (&table.indexes[position], editor.txn().router().clone());
    let span = storage_span(table.header.id, index.storage);
    let bound =
        |key: &Key| Datum::from((span.start < *key && *key < span.end).then(|| display_key(&table, index, key)));
    let ranges = router.ranges(&span, editor.txn().deadline()).await?;
    let lookups: Vec<_> = ranges.iter().map(|range| leaseholder(&router, range)).collect();
    let leaseholders: Vec<_> = stream::iter(lookups).buffered(LOOKUPS_MAX).collect().await;
    for (range, leaseholder) in ranges.iter().zip(leaseholders) {
        let mut stores: Vec<i64> = range.replicas.iter().map(|replica| replica.store.0 as i64).collect();
        stores.sort_unstable();
        editor.result.rows.push(vec![
            (range.range.0 as i64).into(),
            bound(&range.span.start),
            bound(&range.span.end),
            Datum::array(stores.into_iter().map(Datum::from).collect()),
            leaseholder.map(|store| store.0 as i64).into(),
            match range.split_expiry {
                _ if range.span.start < span.start => Datum::Null,
                SplitExpiry::NONE => Datum::Null,
                // A permanent split gives the year 2554. Drivers such as psycopg cannot decode `infinity`.
                SplitExpiry(nanos) => Datum::Timestamp((nanos / 1000) as i64),
            },
        ]);
    }
    Ok(())
}

/// Finds a range's leaseholder. Returns `None` if there is no reply.
async fn leaseholder(router: &Router, range: &RangeDescriptor) -> Option<StoreId> {
    // The start key may be that of a locked row.
    let key = range.span.start.next();
    router.leaseholder_by(&key, router.clock().mono() + LOOKUP_TIMEOUT).await.ok()?;
    router.cached_leader(&key).filter(|(cached, _)| cached.range == range.range).map(|(_, store)| store)
}

/// Starts a range at each row of `query`, which is not merged away before `expiration`. A rollback does not undo this.
async fn split(editor: &Editor<'_>, name: &RangeVar, query: &NodeEnum, expiration: Option<&NodeEnum>) -> Result<()> {
    let (table, position) = table_and_index(editor, name)?;
    // Every range has a cost for the whole cluster.
    editor.check_admin("split a range")?;
    tree::reject(&[(table.header.id.is_temporary(), "splitting a temporary table")])?;
    let expiry = match expiration {
        // An offset would not point into the client's text.
        Some(time) => evaluate_expiry(editor, time).await.map_err(|error| error.with(|fields| fields.offset = None))?,
        None => SplitExpiry::NEVER,
    };
    let (router, storage) = (editor.txn().router(), table.indexes[position].storage);
    if editor.has_allocated(table.header.id, storage) {
        garbage::unsplit_on_rollback(editor.services, &editor.context, &table, storage).await?;
    }
    let mut points = SplitPoints::start(editor, &table, position, query).await?;
    while let Some(key) = points.next(editor).await? {
        let right = editor.services.range_ids.next(router, editor.txn().deadline()).await?;
        router.split_until(&key, right, expiry, editor.txn().deadline()).await?;
    }
    Ok(())
}

/// Lets the placement driver merge away the splits at the rows of `query`, or all splits of the index.
async fn unsplit(editor: &Editor<'_>, name: &RangeVar, query: Option<&NodeEnum>) -> Result<()> {
    let (table, position) = table_and_index(editor, name)?;
    editor.check_admin("unsplit a range")?;
    let router = editor.txn().router();
    let Some(query) = query else {
        let span = storage_span(table.header.id, table.indexes[position].storage);
        return Ok(router.unsplit(&span, editor.txn().deadline()).await.map(drop)?);
    };
    let mut points = SplitPoints::start(editor, &table, position, query).await?;
    while let Some(key) = points.next(editor).await? {
        router.unsplit(&KeySpan::point(key), editor.txn().deadline()).await?;
    }
    Ok(())
}

/// Evaluates the argument of `WITH EXPIRATION`, which is a timestamp, an interval from now, or the text of either.
async fn evaluate_expiry(editor: &Editor<'_>, time: &NodeEnum) -> Result<SplitExpiry> {
    let env = editor.env();
    let expr = bind_standalone(time, None, None, "WITH EXPIRATION", env)?;
    let value = match editor.context.evaluate_on_row(&expr, &[]).await? {
        Datum::Null => return Err(error!(INVALID_PARAMETER_VALUE, "the argument of WITH EXPIRATION must not be NULL")),
        Datum::Text(text) => from_text(&text, Type::TIMESTAMPTZ, env)
            .or_else(|error| from_text(&text, Type::INTERVAL, env).or(Err(error)))?,
        point @ (Datum::Date(_) | Datum::Timestamp(_)) => cast(point, expr.ty, Type::TIMESTAMPTZ, true, env)?,
        interval @ Datum::Interval(_) => interval,
        _ => {
            let ty = expr.ty;
            return Err(error!(DATATYPE_MISMATCH, "WITH EXPIRATION takes a timestamp or an interval, not type {ty}"));
        }
    };
    let now = (editor.txn().router().clock().now().map_err(KvError::from)?.wall / 1000).cast_signed();
    let micros = match value {
        Datum::Interval(interval) => interval.add_to(now, &env.settings.time_zone)?,
        point => point.as_timestamp()?,
    };
    if micros <= now {
        return Err(error!(INVALID_PARAMETER_VALUE, "the time of WITH EXPIRATION is not in the future"));
    }
    Ok(u64::try_from(i128::from(micros) * 1000).map_or(SplitExpiry::NEVER, SplitExpiry))
}

/// The keys that the rows of a query name. The values of each row are a prefix of an index key. In a table that is
/// homed by row, that starts with the region.
struct SplitPoints<'a> {
    table: &'a Table,
    position: usize,
    /// The type of each column of the query, and that of the key column to which it is cast.
    types: Vec<(Type, Type)>,
    execution: Execution,
}

impl<'a> SplitPoints<'a> {
    async fn start(editor: &Editor<'_>, table: &'a Arc<Table>, position: usize, query: &NodeEnum) -> Result<Self> {
        let keys = bind_table(table, editor.env())?.indexes.swap_remove(position).keys;
        let keys: Vec<Type> = table.homing.iter().map(|_| Type::TEXT).chain(keys.iter().map(|key| key.ty)).collect();
        let (query, columns) = table::bind_query(editor, query)?;
        if columns.len() > keys.len() {
            let (values, keys) = (columns.len(), keys.len());
            return Err(error!(SYNTAX_ERROR, "a split point has {values} values, but the index key has only {keys}"));
        }
        let types = columns.iter().zip(&keys).map(|(column, key)| (column.ty, *key)).collect();
        let execution = Execution::start(query, Vec::new(), editor.context.clone()).await?;
        Ok(Self { table, position, types, execution })
    }

    async fn next(&mut self, editor: &Editor<'_>) -> Result<Option<Key>> {
        let Some(rows) = self.execution.next_batch(1).await? else { return Ok(None) };
        let mut prefix = Vec::new();
        for (value, (from, to)) in rows.into_iter().flatten().zip(&self.types) {
            prefix.push(cast(value, *from, *to, true, editor.env())?);
        }
        let codec = IndexCodec::new(self.table, &self.table.indexes[self.position]);
        let start = |prefix: &[Datum]| codec.span(prefix, Bound::Unbounded, Bound::Unbounded).map(|it| Some(it?.start));
        let key = match (&self.table.homing, &prefix[..]) {
            (None, prefix) => start(prefix)?,
            (Some(homing), [Datum::Text(region), rest @ ..]) if homing.contains(region) => {
                start(rest)?.map(|key| in_region(&key, region))
            }
            (Some(_), _) => return Err(error!(INVALID_PARAMETER_VALUE, "the split point must start with a region")),
        };
        let key = key.ok_or_else(|| error!(INVALID_PARAMETER_VALUE, "the index cannot contain the split point"))?;
        check_entry_size(key.as_bytes().len(), 0).map(|()| Some(key))
    }
}

/// Sets the fields of the table's policy that the JSON object `text` has, or removes the policy. The sequences that
/// the table owns get the same placement.
async fn set_policy(editor: &mut Editor<'_>, name: &RangeVar, text: Option<&str>) -> Result<()> {
    editor.require_own_transaction("a change of the placement policy")?;
    editor.check_admin("change a placement policy")?;
    let id = editor.named_table(name)?.header.id;
    tree::reject(&[(id.is_temporary(), "a placement policy for a temporary table")])?;
    let span = relation_span(id);
    editor.audit.add(format!("span={span} policy={}", text.unwrap_or("none")));
    let (router, deadline) = (editor.txn().router(), editor.txn().limited_deadline());
    let events = editor.services.events.for_user(Some(editor.env().login_user()));
    let is_owned =
        |it: &&Descriptor| matches!(it, Descriptor::Sequence(it) if it.owned_by.is_some_and(|by| by.table == id));
    let owned = editor.snapshot().dependents(id).filter(is_owned);
    let sequences: Vec<_> = owned.map(|it| (relation_span(it.header().id), Some(span.clone()))).collect();
    let Some(text) = text else {
        policies::remove(router, &events, &span, deadline).await?;
        return Ok(policies::copy_placement(router, &sequences, deadline).await?);
    };

    let fields: Map<String, Value> = serde_json::from_str(text).map_err(invalid_policy)?;
    with_fields(&Policy::default(), &fields)?;
    let has_regions = editor.snapshot().regions_of(editor.env().database).is_some();
    if has_regions && fields.keys().any(|name| name != "gc_ttl") {
        let message = "a table of a database with regions is placed by its locality";
        return Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "{message}")
            .with_hint("Use ALTER TABLE ... SET (home_region = 'name'). A policy can only set gc_ttl here."));
    }
    let members = database::regions::members(editor.services, router, deadline).await?;
    // The fields are independent, so this cannot fail after it has succeeded for the default policy.
    let change = |policy: &mut Policy| *policy = with_fields(policy, &fields).unwrap_or_else(|_| policy.clone());
    let stored = policies::set(router, &events, &members, Some(&span), change, deadline).await;
    let (_, warnings) = stored.map_err(|error| match error {
        SetError::Rejected(_) => error!(INVALID_PARAMETER_VALUE, "{error}"),
        SetError::Record(error) => error.into(),
    })?;
    policies::copy_placement(router, &sequences, deadline).await?;
    let notice = |warning| Notice { severity: Severity::Warning, content: error!(WARNING, "{warning}") };
    editor.result.notices.extend(warnings.into_iter().map(notice));
    Ok(())
}

fn with_fields(policy: &Policy, fields: &Map<String, Value>) -> Result<Policy> {
    let mut merged = serde_json::to_value(policy).map_err(SqlError::internal)?;
    for (name, value) in fields {
        *merged.get_mut(name).ok_or_else(|| invalid_policy(format!("there is no field \"{name}\"")))? = value.clone();
    }
    serde_json::from_value(merged).map_err(invalid_policy)
}

fn invalid_policy(reason: impl std::fmt::Display) -> SqlError {
    error!(INVALID_PARAMETER_VALUE, "invalid placement policy: {reason}")
        .with_hint("A policy is a JSON object, such as '{\"replicas\": 5, \"allow\": [\"region=eu\"]}'.")
}

/// Lists the unfinished jobs and the latest finished ones. A user who may not monitor the cluster sees only their own.
async fn show_jobs(editor: &mut Editor<'_>) -> Result<()> {
    let (user, sees_all) = (Arc::clone(&editor.env().user), editor.is_member(ADMIN) || editor.is_member(MONITOR));
    let jobs = editor.services.jobs.list(FINISHED_JOBS_MAX, editor.txn().deadline()).await?;
    let time = |nanos: Option<u64>| nanos.map_or(Datum::Null, |nanos| Datum::Timestamp((nanos / 1000) as i64));
    for job in jobs.into_iter().filter(|job| sees_all || job.user.as_deref() == Some(&*user)) {
        editor.result.rows.push(vec![
            (job.id.0 as i64).into(),
            job.kind.into(),
            job.description.into(),
            job.user.into(),
            job.state.as_str().into(),
            job.progress.status.into(),
            time(Some(job.created)),
            time(job.started),
            time(job.finished),
            job.progress.fraction.into(),
            job.error.into(),
            job.lease.map(|lease| lease.node.0 as i64).into(),
        ]);
    }
    Ok(())
}
