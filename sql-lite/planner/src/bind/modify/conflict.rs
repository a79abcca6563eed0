//! `ON CONFLICT`.
//!
//! The conflict target is bound like the expressions of an index, so that the two can be compared directly. A partial
//! index qualifies if each condition of its predicate is among those of the target's `WHERE` clause.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{IndexState, Privilege, Table};
use flotilla_sql_types::value::Type;
use pg_query::protobuf::{IndexElem, InferClause, OnConflictAction, OnConflictClause, SortByDir, SortByNulls};

use super::TargetTable;
use crate::bind::Binder;
use crate::bind::ast::{self, expect_node};
use crate::bind::query::table_item;
use crate::bind::scope::Clause;
use crate::bind::stored::bind_as_stored;
use crate::introspection::check_collation;
use crate::plan::{ConflictUpdate, Expr, OnConflict, Var, conjuncts};

impl Binder<'_> {
    /// The current level must have one item: the target with the variables `existing`.
    pub(super) fn on_conflict(
        &mut self,
        target: &TargetTable<'_>,
        clause: &OnConflictClause,
        existing: Vec<Var>,
        new: &[Var],
    ) -> Result<OnConflict> {
        let table = target.table();
        let updates = clause.action() == OnConflictAction::OnconflictUpdate;
        let arbiters = match &clause.infer {
            None if updates => {
                let message = "ON CONFLICT DO UPDATE requires inference specification or constraint name";
                let error = error!(SYNTAX_ERROR, "{message}").with_hint("For example, ON CONFLICT (column_name).");
                return Err(error.at(clause.location));
            }
            None => unique_indexes(table).collect(),
            Some(infer) => {
                let arbiters = if infer.conname.is_empty() {
                    self.infer(target, infer)?
                } else {
                    constraint(table, &infer.conname)?
                };
                // Whether a row was inserted reveals the values of the index.
                for index in arbiters.iter().map(|position| &table.indexes[*position]) {
                    let is_plain = index.predicate.is_none() && index.key_columns().count() == index.keys.len();
                    let revealed = table.visible_columns().map(|(_, column)| column.id);
                    let revealed = revealed.filter(|id| !is_plain || index.key_columns().any(|key| key == *id));
                    self.relations.require_on(table.header.id, Privilege::Select, revealed.collect());
                }
                arbiters
            }
        };
        if !updates {
            return Ok(OnConflict { arbiters, update: None });
        }
        self.scope.current().items.push(table_item(table, Some("excluded"), new)?);
        let set = self.set_clause(target, &clause.target_list)?;
        self.require_on_positions(target, Privilege::Update, set.assignments.iter().map(|(position, _)| *position));
        if !set.subqueries.is_empty() {
            return Err(SqlError::unsupported("a multiple-column subquery in ON CONFLICT DO UPDATE"));
        }
        let filter = self.condition(Clause::Scalar("WHERE"), &clause.where_clause)?;
        self.scope.current().items.pop();
        Ok(OnConflict { arbiters, update: Some(ConflictUpdate { existing, assignments: set.assignments, filter }) })
    }

    /// Returns the unique indexes that have exactly the keys of a conflict target, in any order.
    fn infer(&self, target: &TargetTable<'_>, clause: &InferClause) -> Result<Vec<usize>> {
        let keys = clause.index_elems.iter().map(|node| self.conflict_key(target, expect_node!(node, IndexElem)?));
        let keys = keys.collect::<Result<Vec<_>>>().map_err(|error| error.at(clause.location))?;
        let table = (&**target.table(), target.alias);
        let condition = ast::optional(&clause.where_clause)
            .map(|node| bind_as_stored(node, table, Some(Type::BOOL), "index predicates", self.env))
            .transpose()?;
        let given = conjuncts(condition);
        let matches = |position: &usize| {
            let index = &target.bound.indexes[*position];
            contains_all(&keys, &index.keys)
                && contains_all(&index.keys, &keys)
                && contains_all(&given, &conjuncts(index.predicate.clone()))
        };
        let arbiters: Vec<_> = unique_indexes(target.table()).filter(matches).collect();
        if !arbiters.iter().any(|position| target.table().indexes[*position].state == IndexState::Public) {
            let message = "there is no unique or exclusion constraint matching the ON CONFLICT specification";
            return Err(error!(INVALID_COLUMN_REFERENCE, "{message}"));
        }
        Ok(arbiters)
    }

    fn conflict_key(&self, target: &TargetTable<'_>, key: &IndexElem) -> Result<Expr> {
        if key.ordering() != SortByDir::SortbyDefault {
            return Err(error!(INVALID_COLUMN_REFERENCE, "ASC/DESC is not allowed in ON CONFLICT clause"));
        }
        if key.nulls_ordering() != SortByNulls::SortbyNullsDefault {
            return Err(error!(INVALID_COLUMN_REFERENCE, "NULLS FIRST/LAST is not allowed in ON CONFLICT clause"));
        }
        if !key.opclass.is_empty() {
            return Err(SqlError::unsupported("an operator class in ON CONFLICT"));
        }
        check_collation(&key.collation, self.env)?;
        let table = target.table();
        if let Some(node) = ast::optional(&key.expr) {
            return bind_as_stored(node, (&**table, target.alias), None, "index expressions", self.env);
        }
        let missing = || error!(UNDEFINED_COLUMN, "column \"{}\" does not exist", key.name);
        let position = table.position_by_name(&key.name).ok_or_else(missing)?;
        Ok(Expr::var(Var(position), table.columns[position].ty))
    }
}

fn contains_all(exprs: &[Expr], needed: &[Expr]) -> bool {
    needed.iter().all(|needed| exprs.iter().any(|expr| needed.matches(expr)))
}

/// Returns the positions of the unique indexes, without the one on a hidden row id.
fn unique_indexes(table: &Table) -> impl Iterator<Item = usize> {
    (usize::from(!table.has_primary_key())..table.indexes.len()).filter(|position| table.indexes[*position].unique)
}

fn constraint(table: &Table, name: &str) -> Result<Vec<usize>> {
    if let Some(position) = table.indexes.iter().position(|index| index.constraint.is_some() && index.name == name) {
        return Ok(vec![position]);
    }
    if table.checks.iter().any(|check| check.name == name) || table.foreign_keys.iter().any(|key| key.name == name) {
        return Err(error!(WRONG_OBJECT_TYPE, "constraint in ON CONFLICT clause has no associated index"));
    }
    Err(error!(UNDEFINED_OBJECT, "constraint \"{name}\" for table \"{}\" does not exist", table.header.name))
}
