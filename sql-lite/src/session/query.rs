//! Parsed statements with their plans, which come from the node's [`PlanCache`] if possible.
//!
//! Syntax trees and plans are charged to the session's memory budget for as long as it keeps them. A tree is many times
//! larger than its plan, so a query drops it once it has a plan, and parses its text again if it needs a new one. A
//! query that the cache knows begins without a tree.
//!
//! [`PlanCache`]: super::plan_cache::PlanCache

use std::sync::{Arc, OnceLock};

use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_functions::parse::{self, Ast, LongLists, Parsed, Shape};
use flotilla_sql_planner::bind::{self, Literals};
use flotilla_sql_planner::optimize::{self, Arguments, Assumptions};
use flotilla_sql_planner::plan::{Literal, Statement};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::value::{Datum, Type, collect_row, from_text};
use parking_lot::Mutex;
use pg_query::NodeEnum;
use pg_query::protobuf::{TransactionStmt, TransactionStmtKind};

use super::plan_cache::{CacheKey, CachedPlan, Scope, Syntax, Variant};
use super::rows::Columns;
use super::shared::Shared;

/// Maximum length of a text whose syntax tree is certainly small, in bytes.
const SHORT_TEXT_BYTES_MAX: usize = 128;
/// Maximum length of a statement in `pg_stat_activity`, in characters.
const PUBLIC_TEXT_CHARS_MAX: usize = 1024;

/// One parsed statement.
pub(super) struct Query {
    /// If [`has_plan`] holds for the statement, `ast` is an empty statement of its kind, and the real one is in `tree`.
    pub(super) parsed: Parsed,
    /// Whether the text is that of a `PREPARE` statement around the query.
    is_in_prepare: bool,
    /// The syntax tree of a statement that has not been planned yet.
    tree: Mutex<Option<Box<Tree>>>,
    /// The long lists of a query that `parsed` contains, such as that of `EXPLAIN`.
    lists: Option<Arc<LongLists>>,
    /// The shape with which the statement was found in the cache and the variant that it matched, until it is planned.
    shape: Mutex<Option<(Shape, Arc<Variant>)>>,
    plan: Mutex<Option<KeptPlan>>,
    summary: OnceLock<Arc<Summary>>,
    /// The memory of `parsed`, unless its tree is empty. All statements of a query string share one reservation.
    memory: Option<Arc<Reservation>>,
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
    /// The label of the statement in the metrics.
    pub(super) kind: &'static str,
    start: String,
}

impl Summary {
    /// Returns the start of the text for other sessions to see. Constants are hidden if one may be a password.
    pub(super) fn public_text(&self) -> String {
        if self.may_have_password() { self.normalized.to_string() } else { self.start.clone() }
    }

    pub(super) fn may_have_password(&self) -> bool {
        self.start.to_ascii_lowercase().contains("password")
    }
}

/// A plan with the values of its parameters and literals.
pub(super) struct Invocation {
    pub(super) statement: Arc<Statement>,
    pub(super) columns: Columns,
    pub(super) parameters: Vec<Datum>,
}

/// The plan that a query has used last.
struct KeptPlan {
    plan: Arc<CachedPlan>,
    /// The query's values for the slots of the plan's literals.
    literals: Vec<Datum>,
    /// The memory of the text and the values, and of a shared plan, which may leave the cache while this keeps it. Any
    /// other plan has its own, because a portal can keep it after it has been replaced here.
    _memory: Reservation,
}

/// What an execution supplies besides the text.
#[derive(Clone, Copy)]
struct Parameters<'a> {
    /// `None` if the statement may not have parameters.
    types: Option<&'a [Type]>,
    /// Empty while the statement is only being prepared.
    values: &'a [Datum],
}

impl KeptPlan {
    fn invoke(&self, parameters: &[Datum]) -> Invocation {
        let statement = Arc::clone(&self.plan.statement);
        Invocation {
            statement,
            columns: Arc::clone(&self.plan.columns),
            parameters: Literal::append_to(parameters, &self.literals),
        }
    }
}

impl Query {
    fn without_tree(parsed: Parsed) -> Self {
        Self {
            parsed,
            is_in_prepare: false,
            tree: Mutex::new(None),
            lists: None,
            shape: Mutex::new(None),
            plan: Mutex::new(None),
            summary: OnceLock::new(),
            memory: None,
        }
    }

    fn new(parsed: Parsed, lists: &Arc<LongLists>, memory: &Arc<Reservation>) -> Arc<Self> {
        let mut query = Self::without_tree(parsed);
        match &mut query.parsed.ast {
            Ast::Postgres(node) if has_plan(node) => {
                let empty = empty_like(node);
                let (node, lists) = (std::mem::replace(node, empty), Arc::clone(lists));
                query.tree = Mutex::new(Some(Box::new(Tree { node, lists, _memory: Arc::clone(memory) })));
            }
            _ => (query.lists, query.memory) = (Some(Arc::clone(lists)), Some(Arc::clone(memory))),
        }
        Arc::new(query)
    }

    /// Returns the only statement of the query string `sql` without parsing it, if the cache has its syntax.
    fn from_cache(sql: &str, session: &Shared) -> Option<Arc<Self>> {
        let text = sql.trim_ascii();
        let text = text.strip_suffix(';').unwrap_or(text).trim_ascii_end();
        let (shape, offset) = (Shape::of(text)?, sql.len() - sql.trim_ascii_start().len());
        // The locations in a cached tree assume that the statement begins the query string.
        let is_usable = |variant: &Variant| variant.plan.is_some() || offset == 0;
        let variant = session.node.plans.find(&CacheKey { user: &session.user, text, shape: &shape }, is_usable)?;
        let Syntax { ast, tree_bytes, as_of, normalized } = &variant.syntax;
        let mut query =
            Self::without_tree(Parsed { text: text.to_owned(), offset, ast: ast.clone(), as_of: as_of.clone() });
        query.summary = OnceLock::from(query.summarize(Arc::clone(normalized)));
        if variant.plan.is_some() {
            query.shape = Mutex::new(Some((shape, variant)));
        } else {
            query.memory = Some(Arc::new(session.memory.reserve_bytes(*tree_bytes).ok()?));
        }
        Some(Arc::new(query))
    }

    /// Returns the query `node` of the statement `prepare`, and its plan.
    pub(super) fn of_prepare(
        prepare: &Self,
        node: &NodeEnum,
        types: &[Type],
        scope: &Scope,
    ) -> Result<(Arc<Self>, Arc<Statement>)> {
        let (text, lists) = (prepare.parsed.text.clone(), prepare.lists.clone().unwrap_or_default());
        let parsed = Parsed { text, offset: 0, ast: Ast::Postgres(empty_like(node)), as_of: None };
        let query = Self { is_in_prepare: true, ..Self::without_tree(parsed) };
        let parameters = Parameters { types: Some(types), values: &[] };
        let kept = query.plan_tree(node, &lists, None, parameters, scope)?;
        let statement = Arc::clone(&kept.plan.statement);
        *query.plan.lock() = Some(kept);
        Ok((Arc::new(query), statement))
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

    /// Returns the plan of [`Self::plannable`] for an execution with the parameters `values`. It is the last one if
    /// nothing that it depends on has changed, and if it suits the values. `types` is `None` if the statement may not
    /// have parameters.
    pub(super) fn plan(&self, types: Option<&[Type]>, values: &[Datum], scope: &Scope) -> Result<Invocation> {
        let (mut kept, parameters) = (self.plan.lock(), Parameters { types, values });
        if let Some(last) = kept.as_ref().filter(|last| last.plan.is_valid(types, scope)) {
            let invocation = last.invoke(values);
            if last.plan.suits(&invocation.parameters, values.len(), &scope.env) {
                return Ok(invocation);
            }
        }
        let new = if self.node().is_some_and(has_plan) {
            // When a statement is planned again, its query string is no longer the client's current one.
            let is_repeated = kept.is_some();
            let locate = |error: SqlError| if is_repeated { error.with(|fields| fields.offset = None) } else { error };
            self.find_or_plan(parameters, scope).map_err(locate)?
        } else {
            let node = self.plannable().ok_or_else(|| SqlError::unsupported("this kind of statement as a query"))?;
            self.plan_tree(node, &self.lists.clone().unwrap_or_default(), None, parameters, scope)?
        };
        Ok(kept.insert(new).invoke(values))
    }

    fn find_or_plan(&self, parameters: Parameters<'_>, scope: &Scope) -> Result<KeptPlan> {
        let ((known, matched), mut tree) = (self.shape.lock().take().unzip(), self.tree.lock());
        let may_share = scope.may_share && scope.version.is_some() && !self.is_in_prepare;
        let shape = if may_share { known.or_else(|| Shape::of(&self.parsed.text)) } else { None };
        let found = shape.as_ref().and_then(|shape| self.find_plan(shape, matched, parameters, scope));
        let kept = match (found, tree.as_deref()) {
            (Some((plan, literals)), _) => self.keep(plan, literals, &scope.env)?,
            (None, Some(Tree { node, lists, .. })) => {
                self.plan_tree(node, lists, shape.as_ref().map(|shape| (shape, self.parsed.offset)), parameters, scope)?
            }
            (None, None) => self.plan_text(shape.as_ref(), parameters, scope).map_err(|error| {
                error.with(|fields| fields.offset = fields.offset.map(|offset| self.parsed.offset + offset))
            })?,
        };
        *tree = None;
        Ok(kept)
    }

    /// Returns a plan from the cache, and the values of its literals. If one of them is invalid for its type, this
    /// returns `None`, and the binder reports the error with its position. The cache is not locked if `matched` fits.
    fn find_plan(
        &self,
        shape: &Shape,
        matched: Option<Arc<Variant>>,
        Parameters { types, values: parameters }: Parameters<'_>,
        scope: &Scope,
    ) -> Option<(Arc<CachedPlan>, Vec<Datum>)> {
        let key = CacheKey { user: scope.env.login_user(), text: &self.parsed.text, shape };
        let is_valid = |variant: &Variant| variant.plan.as_ref().is_some_and(|plan| plan.is_valid(types, scope));
        let value = |&(token, ty): &(usize, Type)| from_text(&shape.literals[token].text(key.text), ty, &scope.env);
        let others = std::iter::once_with(|| scope.cache.variants(&key)).flatten().filter(|it| it.matches(&key));
        for variant in matched.into_iter().chain(others).filter(|it| is_valid(it)) {
            scope.env.check_canceled().ok()?;
            let values = collect_row(variant.uses.slots.iter().map(value)).ok()?;
            let plan = variant.plan.as_ref()?;
            let suits = || plan.suits(&Literal::append_to(parameters, &values), parameters.len(), &scope.env);
            if variant.uses.accepts(&values) && (!plan.has_assumptions() || suits()) {
                return Some((Arc::clone(plan), values));
            }
        }
        None
    }

    /// Parses and plans the statement's own text, to which the offset of an error then refers.
    fn plan_text(&self, shape: Option<&Shape>, parameters: Parameters<'_>, scope: &Scope) -> Result<KeptPlan> {
        let (text, budget) = (&self.parsed.text, &scope.env.memory);
        let (lists, _memory) = parse::reserve_query(text, budget)?;
        scope.cache.count_parse();
        let node = match parse::parse_query(text, &lists, budget)?.pop().map(|parsed| parsed.ast) {
            Some(Ast::Postgres(NodeEnum::PrepareStmt(prepare))) => prepare.query.and_then(|query| query.node),
            Some(Ast::Postgres(node)) => Some(node),
            _ => None,
        };
        let node = node.ok_or_else(|| SqlError::internal("the text of a query has no query"))?;
        self.plan_tree(&node, &lists, shape.map(|shape| (shape, 0)), parameters, scope)
    }

    /// Plans `node`, which is the statement or its query. To share the plan, pass the statement's shape, and the offset
    /// of its text in the string from which `node` was parsed.
    fn plan_tree(
        &self,
        node: &NodeEnum,
        lists: &LongLists,
        shape: Option<(&Shape, usize)>,
        parameters: Parameters<'_>,
        scope: &Scope,
    ) -> Result<KeptPlan> {
        let (text, types, (snapshot, reads)) =
            (self.parsed.text.as_str(), parameters.types, scope.env.snapshot.recording());
        let env = &scope.env.with(|env| env.snapshot = snapshot);
        scope.cache.count_plan();
        let Some((shape, offset)) = shape else {
            let planned = plan_for(node, lists, None, parameters, env)?;
            return self.keep(Arc::new(CachedPlan::new(planned, reads.finish(), false, types, scope)), Vec::new(), env);
        };
        let literals = Literals { text, offset, tokens: &shape.literals, log: Arc::default() };
        let planned = plan_for(node, lists, Some(&literals), parameters, env)?;
        let (uses, values) = literals.log.finish();
        let key = CacheKey { user: env.login_user(), text, shape };
        let new = CachedPlan::new(planned, reads.finish(), true, types, scope);
        self.keep(scope.cache.insert_plan(&key, self.syntax(), uses, new, scope), values, env)
    }

    fn keep(&self, plan: Arc<CachedPlan>, literals: Vec<Datum>, env: &Environment) -> Result<KeptPlan> {
        let bytes = self.parsed.text.len() + plan.shared_bytes + literals.iter().map(Datum::size_bytes).sum::<usize>();
        Ok(KeptPlan { _memory: env.memory.reserve_bytes(bytes + plan.column_bytes())?, plan, literals })
    }

    fn syntax(&self) -> Syntax {
        Syntax {
            ast: self.parsed.ast.clone(),
            tree_bytes: self.memory.as_ref().map_or(0, |memory| memory.bytes()),
            as_of: self.parsed.as_of.clone(),
            normalized: Arc::clone(&self.summary().normalized),
        }
    }

    /// Returns whether this is a short utility statement of a kind that clients repeat.
    fn is_common_utility(&self) -> bool {
        use NodeEnum::{
            ClosePortalStmt, DiscardStmt, ExecuteStmt, FetchStmt, TransactionStmt, VariableSetStmt, VariableShowStmt,
        };
        let is_common = |node: &NodeEnum| {
            matches!(node, TransactionStmt(_) | ExecuteStmt(_) | FetchStmt(_) | ClosePortalStmt(_))
                || matches!(node, VariableSetStmt(_) | VariableShowStmt(_) | DiscardStmt(_))
        };
        self.parsed.text.len() <= SHORT_TEXT_BYTES_MAX && self.node().is_some_and(is_common)
    }

    pub(super) fn summary(&self) -> &Arc<Summary> {
        self.summary.get_or_init(|| self.summarize(parse::normalize(&self.parsed.text).into()))
    }

    fn summarize(&self, normalized: Arc<str>) -> Arc<Summary> {
        let text = &self.parsed.text;
        let is_short = text.len() <= PUBLIC_TEXT_CHARS_MAX;
        let start = if is_short { text.clone() } else { text.chars().take(PUBLIC_TEXT_CHARS_MAX).collect() };
        Arc::new(Summary { normalized, kind: self.kind(), start })
    }

    /// Returns the label of the statement in metrics.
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

/// Returns the statements of a query string. It is parsed unless the node's cache knows it.
pub(super) fn parse_queries(sql: &str, session: &Shared) -> Result<Vec<Arc<Query>>> {
    let (cache, budget) = (&session.node.plans, &session.memory);
    let may_share = session.current_settings().enable_plan_cache;
    if may_share && let Some(query) = Query::from_cache(sql, session) {
        return Ok(vec![query]);
    }
    cache.count_parse();
    let (statements, lists, memory) = match parse::reserve_query(sql, budget) {
        Ok((lists, memory)) => (parse::parse_query(sql, &lists, budget)?, lists, memory),
        Err(error) => (parse_releasing(sql).ok_or(error)?, LongLists::default(), budget.reserve()),
    };
    let is_charged = memory.bytes() > 0;
    let (lists, memory) = (Arc::new(lists), Arc::new(memory));
    let queries: Vec<_> = statements.into_iter().map(|parsed| Query::new(parsed, &lists, &memory)).collect();
    if let [query] = &queries[..]
        && may_share
        && is_charged
        && query.parsed.offset == 0
        && query.is_common_utility()
        && let Some(shape) = Shape::of(&query.parsed.text)
    {
        let key = CacheKey { user: &session.user, text: &query.parsed.text, shape: &shape };
        // The query string may differ from the statement's text, and then is not found however often that is inserted.
        if cache.find(&key, |_| true).is_none() {
            cache.insert_utility(&key, query.syntax());
        }
    }
    Ok(queries)
}

/// Plans a statement that has no parameters and runs once.
pub(super) fn plan(node: &NodeEnum, env: &Environment) -> Result<Statement> {
    Ok(plan_for(node, &LongLists::default(), None, Parameters { types: None, values: &[] }, env)?.0)
}

/// Binds and optimizes a statement, and charges the plan to the session.
fn plan_for(
    node: &NodeEnum,
    lists: &LongLists,
    literals: Option<&Literals<'_>>,
    parameters: Parameters<'_>,
    env: &Environment,
) -> Result<(Statement, Assumptions)> {
    let mut statement = bind::bind_with_lists(node, lists, literals, parameters.types, env)?;
    let mut assumptions = Assumptions::default();
    if env.settings.enable_optimizer {
        let slots = literals.map(|literals| literals.log.values()).unwrap_or_default();
        let values = Literal::append_to(parameters.values, &slots);
        let has_parameters = parameters.values.len() >= statement.parameters.len();
        (statement, assumptions) =
            optimize::optimize_for(statement, Arguments { values: &values, has_parameters }, env)?;
    }
    // The binder has reserved more than the finished plan needs.
    statement.memory.clear();
    statement.memory = env.memory.reserve_bytes(statement.size_bytes() + assumptions.size_bytes())?;
    Ok((statement, assumptions))
}
