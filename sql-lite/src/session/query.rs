//! Parsed statements with their cached plans, and the cache that finds them by text.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};

use pg_query::NodeEnum;
use pg_query::protobuf::{TransactionStmt, TransactionStmtKind};

use crate::context::{Environment, MemoryBudget, Reservation, Settings, lock};
use crate::error::{Result, SqlError};
use crate::parse::{self, Ast, Parsed};
use crate::plan::Statement;
use crate::schema::Snapshot;
use crate::value::Type;
use crate::{bind, optimize};

/// An estimate of the memory that the syntax tree and the plan need for each byte of text.
const BYTES_PER_TEXT_BYTE: usize = 64;
const CACHE_ENTRIES_MAX: usize = 64;
const CACHED_TEXT_BYTES_MAX: usize = 4 << 10;
/// Maximum length of a statement in `pg_stat_activity`, in characters.
const PUBLIC_TEXT_CHARS_MAX: usize = 1024;

/// One parsed statement.
pub(super) struct Query {
    pub(super) parsed: Parsed,
    normalized: OnceLock<Arc<str>>,
    plan: Mutex<Option<CachedPlan>>,
}

/// The environment in which a statement is planned.
pub(super) struct Scope {
    pub(super) env: Environment,
    /// The catalog version of `env.snapshot`, if it is known.
    pub(super) version: Option<u64>,
}

/// A plan, with everything that it was derived from.
struct CachedPlan {
    statement: Arc<Statement>,
    declared: Option<Vec<Type>>,
    snapshot: Snapshot,
    version: Option<u64>,
    roles_version: u64,
    settings: Arc<Settings>,
}

impl CachedPlan {
    fn is_valid(&self, types: Option<&[Type]>, scope: &Scope) -> bool {
        let (old, new) = (&self.settings, &scope.env.settings);
        (self.declared.as_deref() == types || types == Some(&self.statement.parameters))
            && (self.snapshot.is_clone_of(&scope.env.snapshot)
                || self.version.is_some_and(|v| scope.version == Some(v)))
            && self.roles_version == scope.env.roles.version()
            && old.search_path == new.search_path
            && old.time_zone.name() == new.time_zone.name()
            && (old.extra_float_digits, old.enable_optimizer) == (new.extra_float_digits, new.enable_optimizer)
    }
}

impl Query {
    pub(super) fn new(parsed: Parsed) -> Arc<Self> {
        Arc::new(Self { parsed, normalized: OnceLock::new(), plan: Mutex::new(None) })
    }

    /// Returns the syntax tree, unless the statement is one of Flotilla's extensions.
    pub(super) const fn node(&self) -> Option<&NodeEnum> {
        if let Ast::Postgres(node) = &self.parsed.ast { Some(node) } else { None }
    }

    /// Returns the statement if it is `BEGIN`, `COMMIT`, `SAVEPOINT` or the like.
    pub(super) fn as_control(&self) -> Option<&TransactionStmt> {
        if let NodeEnum::TransactionStmt(control) = self.node()? { Some(control) } else { None }
    }

    /// Returns whether a failed transaction block accepts the statement.
    pub(super) fn ends_failure(&self) -> bool {
        use TransactionStmtKind::{TransStmtCommit, TransStmtRollback, TransStmtRollbackTo};
        let kind = self.as_control().map(TransactionStmt::kind);
        matches!(kind, Some(TransStmtCommit | TransStmtRollback | TransStmtRollbackTo))
    }

    /// Returns the part that has a plan: the statement itself, or the query of `EXPLAIN`, `DECLARE` or `COPY`.
    pub(super) fn plannable(&self) -> Option<&NodeEnum> {
        let inner = match self.node()? {
            NodeEnum::ExplainStmt(explain) => explain.query.as_ref()?.node.as_ref()?,
            NodeEnum::DeclareCursorStmt(declare) => declare.query.as_ref()?.node.as_ref()?,
            NodeEnum::CopyStmt(copy) => copy.query.as_ref()?.node.as_ref()?,
            node => node,
        };
        has_plan(inner).then_some(inner)
    }

    /// Returns the plan of [`Self::plannable`], from the cache if nothing that it depends on has changed. `types` is
    /// `None` if the statement may not have parameters.
    pub(super) fn plan(&self, types: Option<&[Type]>, scope: &Scope) -> Result<Arc<Statement>> {
        if let Some(cached) = lock(&self.plan).as_ref().filter(|cached| cached.is_valid(types, scope)) {
            return Ok(Arc::clone(&cached.statement));
        }
        let unsupported = || SqlError::unsupported("this kind of statement as a query");
        let statement = plan(self.plannable().ok_or_else(unsupported)?, types, &scope.env)?;
        *lock(&self.plan) = Some(CachedPlan {
            statement: Arc::clone(&statement),
            declared: types.map(<[Type]>::to_vec),
            snapshot: scope.env.snapshot.clone(),
            version: scope.version,
            roles_version: scope.env.roles.version(),
            settings: Arc::clone(&scope.env.settings),
        });
        Ok(statement)
    }

    /// Accounts for keeping the statement and its plan.
    pub(super) fn reserve(&self, budget: &MemoryBudget) -> Result<Reservation> {
        let mut memory = budget.reserve();
        memory.grow(self.parsed.text.len().saturating_mul(BYTES_PER_TEXT_BYTE))?;
        Ok(memory)
    }

    /// Returns the text without its constants.
    pub(super) fn normalized(&self) -> &Arc<str> {
        self.normalized.get_or_init(|| parse::normalize(&self.parsed.text).into())
    }

    /// Returns the start of the text for other sessions to see. Constants are hidden if one may be a password.
    pub(super) fn public_text(&self) -> String {
        let text: String = self.parsed.text.chars().take(PUBLIC_TEXT_CHARS_MAX).collect();
        if text.to_ascii_lowercase().contains("password") { self.normalized().to_string() } else { text }
    }

    /// Returns the label of the statement in metrics.
    pub(super) const fn kind(&self) -> &'static str {
        match self.node() {
            Some(NodeEnum::SelectStmt(_)) => "select",
            Some(NodeEnum::InsertStmt(_)) => "insert",
            Some(NodeEnum::UpdateStmt(_)) => "update",
            Some(NodeEnum::DeleteStmt(_)) => "delete",
            Some(NodeEnum::CopyStmt(_)) => "copy",
            Some(NodeEnum::TransactionStmt(_)) => "transaction",
            _ => "other",
        }
    }
}

/// Returns whether the binder handles `node`. `SELECT INTO` is a schema change.
pub(super) fn has_plan(node: &NodeEnum) -> bool {
    match node {
        NodeEnum::SelectStmt(select) => select.into_clause.is_none(),
        node => matches!(node, NodeEnum::InsertStmt(_) | NodeEnum::UpdateStmt(_) | NodeEnum::DeleteStmt(_)),
    }
}

/// Binds and optimizes a statement.
pub(super) fn plan(node: &NodeEnum, types: Option<&[Type]>, env: &Environment) -> Result<Arc<Statement>> {
    let statement = bind::bind_statement(node, types, env)?;
    Ok(Arc::new(if env.settings.enable_optimizer { optimize::optimize(statement, env)? } else { statement }))
}

/// The short query strings that a session has used recently, with the most recent one last.
#[derive(Default)]
pub(super) struct QueryCache(VecDeque<(String, Arc<Query>, Reservation)>);

impl QueryCache {
    /// Parses a query string, unless it is cached.
    pub(super) fn parse(&mut self, sql: &str, budget: &MemoryBudget) -> Result<Vec<Arc<Query>>> {
        if let Some(entry) = self.0.iter().rposition(|(text, ..)| text == sql).and_then(|at| self.0.remove(at)) {
            let query = Arc::clone(&entry.1);
            self.0.push_back(entry);
            return Ok(vec![query]);
        }
        let queries: Vec<_> = parse::parse(sql)?.into_iter().map(Query::new).collect();
        if let [query] = &queries[..]
            && sql.len() <= CACHED_TEXT_BYTES_MAX
            && !may_name_current_time(sql)
            && let Ok(memory) = query.reserve(budget)
        {
            if self.0.len() == CACHE_ENTRIES_MAX {
                self.0.pop_front();
            }
            self.0.push_back((sql.to_owned(), Arc::clone(query), memory));
        }
        Ok(queries)
    }
}

/// Returns whether `sql` may have a constant such as `'now'`, whose value is fixed when the statement is bound.
fn may_name_current_time(sql: &str) -> bool {
    let sql = sql.to_ascii_lowercase();
    ["today", "tomorrow", "yesterday"].iter().any(|word| sql.contains(word))
        || sql.split("now").skip(1).any(|after| !after.starts_with('('))
}
