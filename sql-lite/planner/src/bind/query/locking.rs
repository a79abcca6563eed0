//! Binds locking clauses (`FOR UPDATE`, `FOR SHARE`): determines the tables whose rows a query locks.
//!
//! Rows are locked by primary key. A clause also applies to the tables inside views and subqueries in `FROM`, whose
//! primary key columns remain available to the outer query.

use std::sync::Arc;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::Table;
use flotilla_types::{Strength, Wait};
use pg_query::protobuf::{LockClauseStrength, LockWaitPolicy, LockingClause, RangeVar, SelectStmt};

use crate::bind::Binder;
use crate::bind::ast::expect_node;
use crate::bind::scope::{Item, Level};
use crate::plan::{Access, LockTarget, Plan, Var};

/// What a locking clause does with a `FROM` item.
#[derive(Clone)]
pub(crate) enum Lockable {
    /// The clause locks rows of these tables.
    Tables(Vec<LockableTable>),
    /// The item has no rows to lock. It is skipped, but naming it in `OF` is an error. The string describes the item in
    /// that error, such as "a function".
    Not(&'static str),
    /// Locking the item is an error, even without `OF`. The string is the part of the message after `FOR UPDATE`, such
    /// as "is not allowed with DISTINCT clause".
    Blocked(String),
}

#[derive(Clone)]
pub(crate) struct LockableTable {
    pub(super) table: Arc<Table>,
    /// See [`LockTarget::key`].
    pub(super) key: Vec<Var>,
    /// The privileges required to lock rows: `UPDATE` on the table and on each view through which it is accessed.
    pub(super) needs: Vec<Access>,
}

impl Default for Lockable {
    fn default() -> Self {
        Self::Not("a function")
    }
}

impl Lockable {
    pub(super) fn also_needs(&mut self, access: &Access) {
        if let Self::Tables(tables) = self {
            tables.iter_mut().for_each(|table| table.needs.push(access.clone()));
        }
    }
}

/// Returns the tables of `select` that a locking clause without `OF` would lock, or why it would be rejected. The
/// clause may belong to `select` itself, or to an outer query that has `select` in its `FROM` list.
pub(super) fn lockable(select: &SelectStmt, level: &Level) -> Lockable {
    if let Some(construct) = obstacle(select, level) {
        return Lockable::Blocked(format!("is not allowed with {construct}"));
    }
    let mut tables = Vec::new();
    for item in &level.items {
        match item_lockable(item) {
            Lockable::Tables(more) => tables.extend(more),
            Lockable::Not(_) => {}
            blocked @ Lockable::Blocked(_) => return blocked,
        }
    }
    Lockable::Tables(tables)
}

/// Returns the name of a construct, if any, that prevents locking because result rows no longer correspond to
/// individual table rows.
fn obstacle(select: &SelectStmt, level: &Level) -> Option<&'static str> {
    let deferred = &level.deferred;
    let obstacles = [
        (select.larg.is_some(), "UNION/INTERSECT/EXCEPT"),
        (!select.distinct_clause.is_empty(), "DISTINCT clause"),
        (!select.group_clause.is_empty(), "GROUP BY clause"),
        (select.having_clause.is_some(), "HAVING clause"),
        (!deferred.aggregates.is_empty(), "aggregate functions"),
        (deferred.windows.iter().any(|window| !window.calls.is_empty()), "window functions"),
        (!deferred.sets.is_empty(), "set-returning functions in the target list"),
    ];
    obstacles.into_iter().find_map(|(is_present, construct)| is_present.then_some(construct))
}

fn item_lockable(item: &Item) -> Lockable {
    match &item.lockable {
        Lockable::Tables(tables) if item.is_nullable && !tables.is_empty() => {
            Lockable::Blocked("cannot be applied to the nullable side of an outer join".to_owned())
        }
        lockable => lockable.clone(),
    }
}

impl Binder<'_> {
    /// Binds the locking clauses of a query. If several apply to one table, the strongest lock is taken, and `NOWAIT`
    /// takes precedence over `SKIP LOCKED`, which takes precedence over waiting.
    pub(super) fn locks(&mut self, select: &SelectStmt, level: &Level) -> Result<Vec<LockTarget>> {
        let mut targets: Vec<LockTarget> = Vec::new();
        for node in &select.locking_clause {
            let clause = expect_node!(node, LockingClause)?;
            let (keywords, strength, wait) = options(clause);
            for LockableTable { table, key, needs } in locked_tables(clause, keywords, select, level)? {
                needs.into_iter().for_each(|access| self.relations.add(access));
                let Some(target) = targets.iter_mut().find(|target| target.key == key) else {
                    targets.push(LockTarget { table, key, strength, changes_key: None, wait });
                    continue;
                };
                target.strength = strength.max(target.strength);
                if target.wait == Wait::Block || wait == Wait::Error {
                    target.wait = wait;
                }
            }
        }
        self.writes |= !targets.is_empty();
        Ok(targets)
    }
}

fn options(clause: &LockingClause) -> (&'static str, Strength, Wait) {
    let wait = match clause.wait_policy() {
        LockWaitPolicy::LockWaitSkip => Wait::Skip,
        LockWaitPolicy::LockWaitError => Wait::Error,
        _ => Wait::Block,
    };
    match clause.strength() {
        LockClauseStrength::LcsForkeyshare => ("FOR KEY SHARE", Strength::KeyShared, wait),
        LockClauseStrength::LcsForshare => ("FOR SHARE", Strength::Shared, wait),
        LockClauseStrength::LcsFornokeyupdate => ("FOR NO KEY UPDATE", Strength::NoKeyExclusive, wait),
        _ => ("FOR UPDATE", Strength::Exclusive, wait),
    }
}

fn locked_tables(
    clause: &LockingClause,
    keywords: &str,
    select: &SelectStmt,
    level: &Level,
) -> Result<Vec<LockableTable>> {
    let tables_of = |lockable| match lockable {
        Lockable::Tables(tables) => Ok(tables),
        Lockable::Not(kind) => Err(error!(FEATURE_NOT_SUPPORTED, "{keywords} cannot be applied to {kind}")),
        Lockable::Blocked(reason) => Err(error!(FEATURE_NOT_SUPPORTED, "{keywords} {reason}")),
    };
    if !select.values_lists.is_empty() {
        return tables_of(Lockable::Not("VALUES"));
    }
    if clause.locked_rels.is_empty() || obstacle(select, level).is_some() {
        return tables_of(lockable(select, level));
    }
    let mut tables = Vec::new();
    for node in &clause.locked_rels {
        let name = expect_node!(node, RangeVar)?;
        let found = locked_item(name, keywords, level).and_then(|item| tables_of(item_lockable(item)));
        tables.extend(found.map_err(|error| error.at(name.location))?);
    }
    Ok(tables)
}

fn locked_item<'a>(node: &RangeVar, keywords: &str, level: &'a Level) -> Result<&'a Item> {
    if !node.schemaname.is_empty() {
        return Err(error!(SYNTAX_ERROR, "{keywords} must specify unqualified relation names"));
    }
    let name = &node.relname;
    let item = level.items.iter().find(|item| item.name.as_ref() == Some(name));
    item.ok_or_else(|| error!(UNDEFINED_TABLE, "relation \"{name}\" in {keywords} clause not found in FROM clause"))
}

pub(super) fn lock(mut input: Plan, mut targets: Vec<LockTarget>) -> Plan {
    if !targets.is_empty() {
        push_into_subqueries(&mut input, &mut targets);
    }
    if targets.is_empty() { input } else { Plan::Lock { input: Box::new(input), targets } }
}

/// Applies `targets` to the inside of `plan`, and removes those that it has locked there.
///
/// As in PostgreSQL, the tables of a subquery with `LIMIT` are locked below that, so a row that is skipped or fails its
/// recheck does not count towards the limit. The scans of a table with `SKIP LOCKED` only find candidates.
fn push_into_subqueries(plan: &mut Plan, targets: &mut Vec<LockTarget>) {
    plan.inputs_mut().into_iter().for_each(|input| push_into_subqueries(input, targets));
    match plan {
        Plan::Scan(scan) => {
            let is_scanned = |target: &LockTarget| scan.columns.iter().any(|(_, var)| target.key.contains(var));
            if targets.iter().any(|target| target.wait == Wait::Skip && is_scanned(target)) {
                scan.wait = Wait::Skip;
            }
        }
        Plan::Limit { input, .. } => {
            let vars = input.output_vars();
            let own: Vec<_> =
                targets.extract_if(.., |target| target.key.iter().any(|var| vars.contains(var))).collect();
            if !own.is_empty() {
                let rows = std::mem::replace(&mut **input, Plan::one_row());
                **input = Plan::Lock { input: Box::new(rows), targets: own };
            }
        }
        _ => {}
    }
}
