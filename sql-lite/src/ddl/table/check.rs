//! `CHECK TABLE`: compares the indexes of a table with its rows, and counts the violations of its constraints.
//!
//! A constraint that is `NOT VALID` promises nothing about existing rows, and is left out. So is one that calls a
//! volatile function, because the statement must not change anything with the privileges of its user.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_exec::catalog::{LockMode, RowUse};
use flotilla_sql_functions::context::{Environment, Progress};
use flotilla_sql_planner::bind::bind_table;
use flotilla_sql_planner::plan::{BoundDomain, BoundTable, Node};
use flotilla_sql_types::error::{Notice, Result, Severity, error};
use flotilla_sql_types::schema::{ColumnDefault, ColumnId, Fragment, IndexState, Oid, Privilege};
use flotilla_sql_types::value::Datum;
use pg_query::protobuf::RangeVar;

use super::rewrite::scan_for_parents;
use crate::ddl::editor::Editor;
use crate::ddl::scan::{self, RowInspector};

/// Returns a row for each index, and then one for each violated constraint.
pub(in crate::ddl) async fn check_table(editor: &mut Editor<'_>, name: &RangeVar) -> Result<()> {
    let table = editor.named_table(name)?;
    editor.check_privilege(table.header.id, Privilege::Select)?;
    let (id, catalog) = (table.header.id, &editor.context.catalog);
    catalog.use_for_statement(id, LockMode::AccessShare).await?;
    // Only the indexes that the snapshot has can be compared.
    let table = catalog.prepare_use(id, RowUse::Read).await?.unwrap_or(table);
    let target = bind_table(&table, editor.env())?;
    let is_checked = |at: &usize| table.indexes[*at].state == IndexState::Public && !table.indexes[*at].name.is_empty();
    let positions: Vec<usize> = (0..table.indexes.len()).filter(is_checked).collect();
    let mut rules = RowRules::new(&target, editor.env());
    let results = scan::compare_indexes(editor.txn(), &target, &positions, &mut rules, editor.env()).await?;
    let mut violations: Vec<_> = rules.violations.iter().map(|(rule, count)| (rule.name(&target), *count)).collect();
    // The parent of a key that was dropped since the snapshot may be gone.
    let current = editor.table(id)?;
    let exists = |key: Oid| current.foreign_keys.iter().any(|it| it.id == key);
    for key in table.foreign_keys.iter().filter(|key| key.validated && exists(key.id)) {
        let check = scan_for_parents(editor, &table, key, Progress::new("CHECK TABLE", id)).await?;
        violations.push((key.name.clone(), check.count_missing().await? as i64));
    }
    violations.retain(|(_, count)| *count > 0);
    if !violations.is_empty() && editor.context.catalog.is_newer_than_snapshot() {
        return Err(error!(SERIALIZATION_FAILURE, "could not serialize access due to a concurrent schema change")
            .with_detail("Rows of the snapshot violate constraints that may be newer than it.")
            .with_hint("Check again in a new transaction."));
    }
    let skipped = rules.skipped.iter().map(|(rule, cause)| format!("{} was not checked: {cause}", rule.name(&target)));
    let warning = |message| Notice { severity: Severity::Warning, content: error!(WARNING, "{message}") };
    editor.result.notices.extend(skipped.map(warning));
    let indexes = positions.into_iter().map(|at| {
        let scan::Comparison { entries, missing, dangling } = results[at];
        (table.indexes[at].name.clone(), [entries, missing, dangling])
    });
    for (name, counts) in
        indexes.chain(violations.into_iter().map(|(name, count)| (name, [results[0].entries, count, 0])))
    {
        editor.result.rows.push([Datum::text(&*name)].into_iter().chain(counts.map(Datum::from)).collect());
    }
    Ok(())
}

/// A condition on single rows, with the position of its column, or its position among the table's checks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    NotNull(usize),
    Domain(usize),
    Generated(usize),
    Check(usize),
}

impl Rule {
    fn name(self, target: &BoundTable) -> String {
        let table = &target.table;
        match self {
            Self::NotNull(at) => format!("{} (not null)", table.columns[at].name),
            Self::Domain(at) => format!("{} (domain)", table.columns[at].name),
            Self::Generated(at) => format!("{} (generated)", table.columns[at].name),
            Self::Check(at) => table.checks[at].name.clone(),
        }
    }
}

/// Counts the rows that violate each [`Rule`] of a table.
struct RowRules<'a> {
    target: &'a BoundTable,
    env: &'a Environment,
    /// The positions of the checks that are evaluated.
    checks: Vec<usize>,
    /// The domains that are checked, by the positions of their columns.
    domains: BTreeMap<usize, &'a BoundDomain>,
    violations: BTreeMap<Rule, i64>,
    /// The rules that cannot be evaluated in this session, each with the message of its error.
    skipped: BTreeMap<Rule, String>,
}

impl<'a> RowRules<'a> {
    fn new(target: &'a BoundTable, env: &'a Environment) -> Self {
        let is_checked =
            |at: &usize| target.table.checks[*at].validated && Node::Expr(&target.checks[*at]).is_free_of_effects();
        let checks = (0..target.checks.len()).filter(is_checked).collect();
        let domains = target.domains.iter().filter(|(_, domain)| domain.holds_for_stored_values());
        let domains = domains.map(|(at, domain)| (*at, &**domain)).collect();
        Self { target, env, checks, domains, violations: BTreeMap::new(), skipped: BTreeMap::new() }
    }

    /// Records whether a row satisfies `rule`. It does not if its values cause an error, as they would in a write.
    fn record(&mut self, rule: Rule, is_satisfied: Result<bool>) -> Result<()> {
        match is_satisfied {
            Ok(true) => {}
            Ok(false) => *self.violations.entry(rule).or_default() += 1,
            Err(error) => match &error.state.code()[..2] {
                "22" | "23" => *self.violations.entry(rule).or_default() += 1,
                // For example, a setting or a relation does not exist.
                "0A" | "3F" | "42" | "55" => drop(self.skipped.insert(rule, error.message.clone())),
                _ => return Err(error),
            },
        }
        Ok(())
    }
}

impl RowInspector for RowRules<'_> {
    fn columns(&self) -> BTreeSet<ColumnId> {
        let (table, mut columns) = (&self.target.table, BTreeSet::new());
        for column in &table.columns {
            if let Some(ColumnDefault::Generated(expr)) = &column.default {
                columns.extend(expr.columns().chain([column.id]));
            }
        }
        for check in self.checks.iter().map(|at| &table.checks[*at]) {
            columns.extend(check.expr.columns());
            if check.expr.0.contains(&Fragment::Row) {
                columns.extend(table.columns.iter().map(|column| column.id));
            }
        }
        columns
    }

    fn inspect_row(&mut self, row: &[Datum]) -> Result<()> {
        let Self { target, env, .. } = *self;
        for (at, expr) in target.generated.iter().filter(|(_, expr)| Node::Expr(expr).is_free_of_effects()) {
            self.record(Rule::Generated(*at), target.compute(expr, row, env).map(|it| it.is_identical(&row[*at])))?;
        }
        for number in 0..self.checks.len() {
            let at = self.checks[number];
            let value = target.checks[at].evaluate_on_row(row, env);
            self.record(Rule::Check(at), value.map(|it| !matches!(it, Datum::Bool(false))))?;
        }
        Ok(())
    }

    fn inspect_value(&mut self, at: usize, value: &Datum) -> Result<()> {
        let Self { target, env, .. } = *self;
        self.record(Rule::NotNull(at), Ok(!(target.table.columns[at].is_never_null() && value.is_null())))?;
        match self.domains.get(&at) {
            Some(domain) => self.record(Rule::Domain(at), domain.check(value, env).map(|()| true)),
            None => Ok(()),
        }
    }
}
