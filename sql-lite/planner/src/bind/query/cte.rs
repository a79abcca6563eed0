//! Common table expressions (PostgreSQL manual, section 7.8).
//!
//! A CTE is visible to the later ones of its `WITH` clause and to the statement. Under `RECURSIVE`, the right side of
//! its top-level `UNION` may also refer to the CTE itself, and then reads the rows of the previous round.

use std::collections::BTreeSet;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::Type;
use pg_query::NodeEnum;
use pg_query::protobuf::{CommonTableExpr, CteMaterialize, Node, SelectStmt, SetOperation, WithClause};

use super::from::rename_columns;
use super::set_operation::{Operands, combine};
use super::{Lockable, Query};
use crate::bind::Binder;
use crate::bind::ast::{self, expect_node};
use crate::bind::columns::{Column, vars_of};
use crate::bind::scope::{Clause, Item};
use crate::plan::{Branch, Cte, CteId, Plan, Recursive};

/// The CTEs that names can refer to.
#[derive(Default)]
pub(crate) struct Ctes {
    /// The innermost comes last.
    visible: Vec<Entry>,
    ids_used: usize,
}

pub(super) struct Entry {
    name: String,
    state: State,
}

enum State {
    Defined {
        id: CteId,
        columns: Vec<Column>,
    },
    /// A modification without `RETURNING`.
    WithoutRows,
    /// A CTE under `RECURSIVE` that is not a union is being bound.
    InBody,
    InNonRecursiveTerm,
    /// `depth` is the number of query levels around the CTE.
    InRecursiveTerm {
        id: CteId,
        columns: Vec<Column>,
        depth: usize,
        is_referenced: bool,
    },
}

impl Ctes {
    const fn next_id(&mut self) -> CteId {
        self.ids_used += 1;
        CteId(self.ids_used - 1)
    }

    /// Makes all CTEs invisible until they are restored.
    pub(super) fn hide(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.visible)
    }

    pub(super) fn restore(&mut self, hidden: Vec<Entry>) {
        self.visible = hidden;
    }
}

impl Binder<'_> {
    /// Binds a statement, one level of nesting deeper, with the CTEs of its `WITH` clause.
    pub(super) fn with_ctes(
        &mut self,
        clause: &Option<WithClause>,
        bind: impl FnOnce(&mut Self) -> Result<Query>,
    ) -> Result<Query> {
        self.nested(|binder| {
            let outer = binder.ctes.visible.len();
            let ctes = clause.as_ref().map_or(Ok(Vec::new()), |clause| binder.define_ctes(clause))?;
            let query = bind(binder)?;
            binder.ctes.visible.truncate(outer);
            Ok(Query { ctes, ..query })
        })
    }

    fn define_ctes(&mut self, clause: &WithClause) -> Result<Vec<Cte>> {
        let mut names = BTreeSet::new();
        let define = |node: &Node| {
            let node = expect_node!(node, CommonTableExpr)?;
            let cte = if names.insert(node.ctename.clone()) {
                self.define_cte(node, clause.recursive)
            } else {
                Err(error!(DUPLICATE_ALIAS, "WITH query name \"{}\" specified more than once", node.ctename))
            };
            cte.map_err(|error| error.at(node.location))
        };
        clause.ctes.iter().map(define).collect()
    }

    fn define_cte(&mut self, node: &CommonTableExpr, may_recurse: bool) -> Result<Cte> {
        if node.search_clause.is_some() || node.cycle_clause.is_some() {
            return Err(SqlError::unsupported("SEARCH or CYCLE"));
        }
        let body = ast::child(&node.ctequery)?;
        let is_query = matches!(body, NodeEnum::SelectStmt(_));
        if !is_query && !self.limits.is_top_level() {
            let message = "WITH clause containing a data-modifying statement must be at the top level";
            return Err(error!(FEATURE_NOT_SUPPORTED, "{message}"));
        }
        self.limits.add_operator()?;
        let (name, position) = (&node.ctename, self.ctes.visible.len());
        self.ctes.visible.extend(may_recurse.then(|| Entry { name: name.clone(), state: State::InBody }));
        let query = match body {
            NodeEnum::SelectStmt(select) if may_recurse && select.op() == SetOperation::SetopUnion => {
                self.with_ctes(&select.with_clause, |binder| binder.recursive_union(node, select, position))?
            }
            _ => self.statement(body)?,
        };
        let (plan, mut columns) = self.finish(query)?;
        rename_columns(&mut columns, &node.aliascolnames, format_args!("WITH query \"{name}\""))?;
        let (id, body) = (self.ctes.next_id(), Branch { plan, columns: vars_of(&columns) });
        self.limits.add_cte(id, &body.plan);
        let state = if is_query || !columns.is_empty() { State::Defined { id, columns } } else { State::WithoutRows };
        self.ctes.visible.truncate(position);
        self.ctes.visible.push(Entry { name: name.clone(), state });
        let is_marked_materialized = node.ctematerialized() == CteMaterialize::Always;
        Ok(Cte { id, name: name.clone(), body, is_marked_materialized })
    }

    /// Binds a union that may refer to the CTE at `position`. If it does not, it is an ordinary union.
    fn recursive_union(&mut self, node: &CommonTableExpr, select: &SelectStmt, position: usize) -> Result<Query> {
        self.ctes.visible[position].state = State::InNonRecursiveTerm;
        let initial = self.set_input(&select.larg)?;
        let known = |ty| if ty == Type::UNKNOWN { Type::TEXT } else { ty };
        let types: Vec<_> = initial.targets.iter().map(|target| known(target.expr.ty)).collect();
        let columns = initial.targets.iter().zip(&types).map(|(target, ty)| self.vars.add_column(&target.name, *ty));
        let mut columns: Vec<_> = columns.collect();
        for (column, target) in columns.iter().zip(&initial.targets) {
            self.vars.set_case_rules(column.var, target.case_rules);
        }
        rename_columns(&mut columns, &node.aliascolnames, format_args!("WITH query \"{}\"", node.ctename))?;

        let (id, depth) = (self.ctes.next_id(), self.scope.levels.len());
        self.ctes.visible[position].state = State::InRecursiveTerm { id, columns, depth, is_referenced: false };
        let step = self.set_input(&select.rarg)?;
        let state = std::mem::replace(&mut self.ctes.visible[position].state, State::InBody);
        let operands = self.operands(select, initial, step)?;

        let (plan, columns) = if matches!(state, State::InRecursiveTerm { is_referenced: true, .. }) {
            let Operands { left: initial, right: step, columns } = operands;
            self.check_recursive_union(&node.ctename, select, &types, &columns)?;
            let union = Recursive { working_table: id, initial, step, all: select.all, vars: vars_of(&columns) };
            (Plan::Recursive(Box::new(union)), columns)
        } else {
            combine(select, operands)
        };
        self.select_all(select, plan, Item { columns, ..Item::default() })
    }

    fn check_recursive_union(
        &self,
        name: &str,
        select: &SelectStmt,
        initial: &[Type],
        columns: &[Column],
    ) -> Result<()> {
        let clauses = [
            (!select.sort_clause.is_empty(), "ORDER BY"),
            (select.limit_offset.is_some(), "OFFSET"),
            (select.limit_count.is_some(), "LIMIT"),
        ];
        if let Some((_, clause)) = clauses.iter().find(|(is_present, _)| *is_present) {
            return Err(error!(FEATURE_NOT_SUPPORTED, "{clause} in a recursive query is not implemented"));
        }
        for ((initial, column), number) in initial.iter().zip(columns).zip(1..) {
            let overall = self.vars.ty(column.var);
            if *initial != overall {
                let types = format!("has type {initial} in non-recursive term but type {overall} overall");
                return Err(error!(DATATYPE_MISMATCH, "recursive query \"{name}\" column {number} {types}")
                    .with_hint("Cast the output of the non-recursive term to the correct type."));
            }
        }
        Ok(())
    }

    /// Returns a scan of the CTE called `name`, if there is one.
    pub(super) fn cte_item(&mut self, name: &str) -> Result<Option<(Plan, Item)>> {
        let Some(entry) = self.ctes.visible.iter_mut().rfind(|entry| entry.name == name) else { return Ok(None) };
        let misplaced =
            |place| error!(INVALID_RECURSION, "recursive reference to query \"{name}\" must not appear {place}");
        let (id, columns, is_working_table) = match &mut entry.state {
            State::Defined { id, columns } => (*id, columns, false),
            State::InRecursiveTerm { is_referenced: true, .. } => return Err(misplaced("more than once")),
            State::InRecursiveTerm { id, columns, depth, is_referenced } => {
                if self.scope.levels.iter().skip(*depth).any(|level| level.clause != Clause::From) {
                    return Err(misplaced("within a subquery"));
                }
                *is_referenced = true;
                (*id, columns, true)
            }
            State::InNonRecursiveTerm => return Err(misplaced("within its non-recursive term")),
            State::InBody => {
                let form = "non-recursive-term UNION [ALL] recursive-term";
                return Err(error!(INVALID_RECURSION, "recursive query \"{name}\" does not have the form {form}"));
            }
            State::WithoutRows => {
                return Err(error!(FEATURE_NOT_SUPPORTED, "WITH query \"{name}\" does not have a RETURNING clause"));
            }
        };
        let copy = |Column { name, var }: &Column| Column {
            name: name.clone(),
            var: self.vars.add_for(name, &self.vars.expr(*var)),
        };
        let columns: Vec<_> = columns.iter().map(copy).collect();
        let plan = Plan::CteScan { cte: id, vars: vars_of(&columns) };
        Ok(Some((plan, Item { is_working_table, lockable: Lockable::Not("a WITH query"), ..Item::new(name, columns) })))
    }
}
