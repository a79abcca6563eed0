//! Parsed statements with their cached plans, and the cache that finds them by text.
//!
//! Syntax trees and plans are charged to the session's memory budget for as long as they exist. A tree is many times
//! larger than its plan, so a query drops it once it has a plan, and parses its text again if it needs a new one.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use pg_query::NodeEnum;
use pg_query::protobuf::{TransactionStmt, TransactionStmtKind};

use crate::context::{Environment, LaterCatalog, MemoryBudget, Reservation, Settings};
use crate::error::{Result, SqlError};
use crate::parse::{self, Ast, LongLists, Parsed};
use crate::plan::Statement;
use crate::schema::{DescriptorCharge, SnapshotIdentity};
use crate::value::Type;
use crate::{bind, optimize};

/// Maximum length of a text whose syntax tree is certainly small, in bytes.
const SHORT_TEXT_BYTES_MAX: usize = 128;
const CACHE_ENTRIES_MAX: usize = 64;
const CACHED_TEXT_BYTES_MAX: usize = 4 << 10;
/// Maximum length of a statement in `pg_stat_activity`, in characters.
const PUBLIC_TEXT_CHARS_MAX: usize = 1024;

/// One parsed statement.
pub(super) struct Query {
    /// If [`has_plan`] holds for the statement, `ast` is an empty statement of its kind, and the real one is in `tree`.
    pub(super) parsed: Parsed,
    /// The syntax tree of a statement that has not been planned yet.
    tree: Mutex<Option<Tree>>,
    plan: Mutex<Option<CachedPlan>>,
    summary: OnceLock<Arc<Summary>>,
    /// The memory of `parsed`, unless its tree is empty. All statements of a query string share one reservation.
    _memory: Option<Arc<Reservation>>,
}

struct Tree {
    node: NodeEnum,
    lists: Arc<LongLists>,
    _memory: Arc<Reservation>,
}

/// What the statistics and `pg_stat_activity` keep of a statement. Its size is bounded.
pub(super) struct Summary {
    /// The start of the text without its constants.
    pub(super) normalized: Arc<str>,
    /// The label of the statement in metrics.
    pub(super) kind: &'static str,
    start: String,
}

impl Summary {
    /// Returns the start of the text for other sessions to see. Constants are hidden if one may be a password.
    pub(super) fn public_text(&self) -> String {
        let is_secret = self.start.to_ascii_lowercase().contains("password");
        if is_secret { self.normalized.to_string() } else { self.start.clone() }
    }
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
    snapshot: SnapshotIdentity,
    version: Option<u64>,
    later: Option<(SnapshotIdentity, bool)>,
    awaits_repair: bool,
    /// The memory of the descriptors that the plan refers to, which may have been replaced since.
    _descriptors: Vec<DescriptorCharge>,
    roles_version: u64,
    settings: Arc<Settings>,
    /// The memory of the text. The plan has its own, because a portal can keep it after it has been replaced here.
    _memory: Reservation,
}

impl CachedPlan {
    fn is_valid(&self, types: Option<&[Type]>, scope: &Scope) -> bool {
        let (old, new) = (&self.settings, &scope.env.settings);
        (self.declared.as_deref() == types || types == Some(&self.statement.parameters))
            && (self.snapshot == *scope.env.snapshot.identity()
                || self.version.is_some_and(|v| scope.version == Some(v)))
            && self.later == scope.env.later.as_ref().map(LaterCatalog::identity)
            && self.awaits_repair == scope.env.awaits_repair
            && self.roles_version == scope.env.roles.version()
            && old.search_path == new.search_path
            && old.time_zone.name() == new.time_zone.name()
            && (old.extra_float_digits, old.enable_optimizer) == (new.extra_float_digits, new.enable_optimizer)
    }
}

impl Query {
    fn new(mut parsed: Parsed, lists: &Arc<LongLists>, memory: &Arc<Reservation>) -> Arc<Self> {
        let tree = match &mut parsed.ast {
            Ast::Postgres(node) if has_plan(node) => {
                let empty = empty_like(node);
                let (node, lists) = (std::mem::replace(node, empty), Arc::clone(lists));
                Some(Tree { node, lists, _memory: Arc::clone(memory) })
            }
            _ => None,
        };
        let _memory = tree.is_none().then(|| Arc::clone(memory));
        let (tree, plan, summary) = (Mutex::new(tree), Mutex::new(None), OnceLock::new());
        Arc::new(Self { parsed, tree, plan, summary, _memory })
    }

    /// Returns the query `node` of the `PREPARE` statement `text`. The caller passes `node` to [`Self::plan_tree`].
    pub(super) fn of_prepare(text: String, node: &NodeEnum) -> Arc<Self> {
        let parsed = Parsed { text, ast: Ast::Postgres(empty_like(node)), as_of: None };
        let (tree, plan, summary) = (Mutex::new(None), Mutex::new(None), OnceLock::new());
        Arc::new(Self { parsed, tree, plan, summary, _memory: None })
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
        if let Some(cached) = self.plan.lock().as_ref().filter(|cached| cached.is_valid(types, scope)) {
            return Ok(Arc::clone(&cached.statement));
        }
        let unsupported = || SqlError::unsupported("this kind of statement as a query");
        if !self.node().is_some_and(has_plan) {
            return self.plan_tree(self.plannable().ok_or_else(unsupported)?, &LongLists::default(), types, scope);
        }
        let mut tree = self.tree.lock();
        match &*tree {
            Some(Tree { node, lists, .. }) => self.plan_tree(node, lists, types, scope).inspect(|_| *tree = None),
            // An offset would point into the statement's own text instead of the query string.
            None => self.plan_text(types, scope).map_err(|error| error.with(|fields| fields.offset = None)),
        }
    }

    fn plan_text(&self, types: Option<&[Type]>, scope: &Scope) -> Result<Arc<Statement>> {
        let (text, budget) = (&self.parsed.text, &scope.env.memory);
        let (lists, _memory) = parse::reserve_query(text, budget)?;
        let node = match parse::parse_query(text, &lists, budget)?.pop().map(|parsed| parsed.ast) {
            Some(Ast::Postgres(NodeEnum::PrepareStmt(prepare))) => prepare.query.and_then(|query| query.node),
            Some(Ast::Postgres(node)) => Some(node),
            _ => None,
        };
        let node = node.ok_or_else(|| SqlError::internal("the text of a query has no query"))?;
        self.plan_tree(&node, &lists, types, scope)
    }

    /// Plans `node`, which is the statement or its query, and caches the plan.
    pub(super) fn plan_tree(
        &self,
        node: &NodeEnum,
        lists: &LongLists,
        types: Option<&[Type]>,
        scope: &Scope,
    ) -> Result<Arc<Statement>> {
        let statement = plan(node, lists, types, &scope.env)?;
        let memory = scope.env.memory.reserve_bytes(self.parsed.text.len())?;
        *self.plan.lock() = Some(CachedPlan {
            statement: Arc::clone(&statement),
            declared: types.map(<[Type]>::to_vec),
            snapshot: scope.env.snapshot.identity().clone(),
            version: scope.version,
            later: scope.env.later.as_ref().map(LaterCatalog::identity),
            awaits_repair: scope.env.awaits_repair,
            _descriptors: statement
                .accesses
                .iter()
                .filter_map(|it| scope.env.snapshot.charge_of(it.relation))
                .collect(),
            roles_version: scope.env.roles.version(),
            settings: Arc::clone(&scope.env.settings),
            _memory: memory,
        });
        Ok(statement)
    }

    pub(super) fn summary(&self) -> &Arc<Summary> {
        self.summary.get_or_init(|| {
            let (text, kind) = (&self.parsed.text, self.kind());
            let start = text.chars().take(PUBLIC_TEXT_CHARS_MAX).collect();
            Arc::new(Summary { normalized: parse::normalize(text).into(), kind, start })
        })
    }

    /// Returns whether the query holds a syntax tree that may be large.
    fn has_large_tree(&self) -> bool {
        self.parsed.text.len() > SHORT_TEXT_BYTES_MAX
            && (!self.node().is_some_and(has_plan) || self.tree.lock().is_some())
    }

    const fn kind(&self) -> &'static str {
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

/// Returns an empty statement of the same kind as `node`, for which [`has_plan`] holds.
fn empty_like(node: &NodeEnum) -> NodeEnum {
    match node {
        NodeEnum::InsertStmt(_) => NodeEnum::InsertStmt(Box::default()),
        NodeEnum::UpdateStmt(_) => NodeEnum::UpdateStmt(Box::default()),
        NodeEnum::DeleteStmt(_) => NodeEnum::DeleteStmt(Box::default()),
        _ => NodeEnum::SelectStmt(Box::default()),
    }
}

/// Parses a string that [`parse::reserve_query`] has rejected, if it is short and only releases memory. Otherwise a
/// session could not end its transaction or drop its prepared statements when they have used up the budget.
fn parse_releasing(sql: &str) -> Option<Vec<Parsed>> {
    use NodeEnum::{ClosePortalStmt, DeallocateStmt, DiscardStmt, TransactionStmt};
    let releases = |parsed: &Parsed| {
        matches!(
            parsed.ast,
            Ast::Postgres(TransactionStmt(_) | DeallocateStmt(_) | ClosePortalStmt(_) | DiscardStmt(_))
        )
    };
    let statements = (sql.len() <= SHORT_TEXT_BYTES_MAX).then(|| parse::parse(sql))?.ok()?;
    statements.iter().all(releases).then_some(statements)
}

/// Binds and optimizes a statement, and charges the plan to the session.
pub(super) fn plan(
    node: &NodeEnum,
    lists: &LongLists,
    types: Option<&[Type]>,
    env: &Environment,
) -> Result<Arc<Statement>> {
    let mut statement = bind::bind_with_lists(node, lists, types, env)?;
    if env.settings.enable_optimizer {
        statement = optimize::optimize(statement, env)?;
    }
    // The binder has reserved more than the finished plan needs.
    statement.memory.clear();
    statement.memory = env.memory.reserve_bytes(statement.size_bytes())?;
    Ok(Arc::new(statement))
}

/// The short query strings that a session has used recently, with the most recent one last.
#[derive(Default)]
pub(super) struct QueryCache(VecDeque<(String, Arc<Query>)>);

impl QueryCache {
    /// Parses a query string, unless it is cached.
    pub(super) fn parse(&mut self, sql: &str, budget: &MemoryBudget) -> Result<Vec<Arc<Query>>> {
        if let Some(entry) = self.0.iter().rposition(|(text, ..)| text == sql).and_then(|at| self.0.remove(at)) {
            let query = Arc::clone(&entry.1);
            self.0.push_back(entry);
            return Ok(vec![query]);
        }
        let queries = self.parse_uncached(sql, budget)?;
        if let [query] = &queries[..]
            && sql.len() <= CACHED_TEXT_BYTES_MAX
            && !may_name_current_time(sql)
        {
            if self.0.len() == CACHE_ENTRIES_MAX {
                self.0.pop_front();
            }
            self.0.push_back((sql.to_owned(), Arc::clone(query)));
        }
        Ok(queries)
    }

    /// Parses a query string without caching it. Empties the cache if its memory is needed.
    pub(super) fn parse_uncached(&mut self, sql: &str, budget: &MemoryBudget) -> Result<Vec<Arc<Query>>> {
        self.0.retain(|(_, query)| !query.has_large_tree());
        let reserved = parse::reserve_query(sql, budget).or_else(|_| {
            self.0.clear();
            parse::reserve_query(sql, budget)
        });
        let (statements, lists, memory) = match reserved {
            Ok((lists, memory)) => (parse::parse_query(sql, &lists, budget)?, lists, memory),
            Err(error) => (parse_releasing(sql).ok_or(error)?, LongLists::default(), budget.reserve()),
        };
        let (lists, memory) = (Arc::new(lists), Arc::new(memory));
        Ok(statements.into_iter().map(|parsed| Query::new(parsed, &lists, &memory)).collect())
    }
}

/// Returns whether `sql` may have a constant such as `'now'`, whose value is fixed when the statement is bound.
fn may_name_current_time(sql: &str) -> bool {
    let sql = sql.to_ascii_lowercase();
    ["today", "tomorrow", "yesterday"].iter().any(|word| sql.contains(word))
        || sql.split("now").skip(1).any(|after| !after.starts_with('('))
}
