//! Name resolution (PostgreSQL manual, section 7.2).
//!
//! A [`Scope`] has one [`Level`] for each enclosing query, and a level has one [`Item`] for each entry of its `FROM`
//! clause. A name refers to the innermost level that has it, and must be unique there.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::Oid;

use super::columns::Column;
use super::query::{Deferred, Lockable};
use crate::plan::{Expr, Var};

/// A table, subquery, function or join in `FROM`, or the target of a modification.
#[derive(Default)]
pub(crate) struct Item {
    /// The qualifier of its columns. `None` for a join without an alias, and for the inputs of one with an alias.
    pub(super) name: Option<String>,
    /// The relation, if it is one.
    pub(super) relation: Option<Oid>,
    /// The schema of a relation without an alias.
    pub(super) schema: Option<Oid>,
    pub(super) columns: Vec<Column>,
    /// The columns of a relation's whole row, if an alias list or the definition of a view gives it other `columns`.
    pub(super) whole_row: Option<Vec<Column>>,
    /// For a system catalog, the columns such as `tableoid`, which only their names select.
    pub(super) system_columns: Vec<Column>,
    /// Whether its columns are only found with a qualifier, because a join has merged or renamed them.
    pub(super) needs_qualifier: bool,
    /// Whether it is a function with one column, for which a whole-row reference means that column.
    pub(super) is_scalar: bool,
    /// Whether an outer join may replace its row by NULLs.
    pub(super) is_nullable: bool,
    /// If it is nullable and has no key, a variable that is NULL only where an outer join has replaced its row.
    pub(super) marker: Option<Var>,
    /// Whether it is a join. As in PostgreSQL, its whole row is built from its columns, and so is never NULL itself.
    pub(super) is_join: bool,
    /// Whether it is the self-reference of a recursive CTE.
    pub(super) is_working_table: bool,
    /// For a table, the variables of its primary key or hidden row id.
    pub(super) key: Vec<Var>,
    pub(super) lockable: Lockable,
}

impl Item {
    pub(super) fn new(name: &str, columns: Vec<Column>) -> Self {
        Self { name: Some(name.to_owned()), columns, ..Self::default() }
    }
}

/// The part of a statement in which an expression stands.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Clause {
    #[default]
    From,
    FromFunction,
    Select,
    GroupBy,
    Having,
    WindowDefinition,
    OrderBy,
    DistinctOn,
    /// A clause that allows no aggregates, window functions or set-returning functions.
    Scalar(&'static str),
    /// An expression outside any query, which allows no subqueries either.
    Standalone(&'static str),
}

impl Clause {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::From => "FROM clause of their own query level",
            Self::FromFunction => "functions in FROM",
            Self::Select => "SELECT",
            Self::GroupBy => "GROUP BY",
            Self::Having => "HAVING",
            Self::WindowDefinition => "window definitions",
            Self::OrderBy => "ORDER BY",
            Self::DistinctOn => "DISTINCT ON",
            Self::Scalar(name) | Self::Standalone(name) => name,
        }
    }

    pub(super) const fn allows_windows(self) -> bool {
        matches!(self, Self::Select | Self::OrderBy | Self::DistinctOn)
    }

    pub(super) const fn allows_aggregates(self) -> bool {
        self.allows_windows() || matches!(self, Self::Having | Self::WindowDefinition)
    }

    pub(super) const fn allows_sets(self) -> bool {
        self.allows_windows() || matches!(self, Self::GroupBy | Self::FromFunction | Self::WindowDefinition)
    }
}

/// One query or modification that is being bound.
#[derive(Default)]
pub(crate) struct Level {
    pub(super) items: Vec<Item>,
    /// The items before this position are hidden, as they are from a join condition or a subquery without `LATERAL`.
    pub(super) first_visible: usize,
    pub(super) clause: Clause,
    pub(super) deferred: Deferred,
    /// The values of recent `Let` expressions, with their variables.
    pub(super) locals: Vec<(Expr, Var)>,
    /// The number of references to the columns of `items` so far, including those in subqueries.
    pub(super) column_uses: usize,
}

impl Level {
    fn visible_items(&self) -> &[Item] {
        &self.items[self.first_visible..]
    }

    /// Returns the column that an unqualified name refers to at this level.
    pub(super) fn find_column(&self, name: &str) -> Result<Option<Var>> {
        let system = self.visible_items().iter().filter(|item| !item.needs_qualifier).flat_map(|it| &it.system_columns);
        match unique_column(unqualified_columns(self.visible_items()), name)? {
            None => unique_column(system, name),
            found => Ok(found),
        }
    }
}

/// Returns the columns that `*` stands for.
pub(super) fn unqualified_columns(items: &[Item]) -> impl Iterator<Item = &Column> {
    items.iter().filter(|item| !item.needs_qualifier).flat_map(|item| &item.columns)
}

pub(super) fn unique_column<'a>(columns: impl IntoIterator<Item = &'a Column>, name: &str) -> Result<Option<Var>> {
    let mut matching = columns.into_iter().filter(|column| column.name == name);
    match (matching.next(), matching.next()) {
        (_, Some(_)) => Err(error!(AMBIGUOUS_COLUMN, "column reference \"{name}\" is ambiguous")),
        (column, None) => Ok(column.map(|column| column.var)),
    }
}

/// Checks that no name is used on both sides, except by tables of different schemas.
pub(super) fn check_distinct_names(left: &[Item], right: &[Item]) -> Result<()> {
    for item in right {
        let Some(name) = &item.name else { continue };
        let may_coexist = |other: &Item| item.schema.zip(other.schema).is_some_and(|(this, other)| this != other);
        if left.iter().any(|other| other.name == item.name && !may_coexist(other)) {
            return Err(error!(DUPLICATE_ALIAS, "table name \"{name}\" specified more than once"));
        }
    }
    Ok(())
}

/// The latest use of a variable in the text.
#[derive(Clone, Copy)]
struct Reference {
    level: usize,
    location: i32,
}

#[derive(Default)]
pub(crate) struct Scope {
    /// The outermost level comes first.
    pub(super) levels: Vec<Level>,
    references: BTreeMap<Var, Reference>,
}

impl Scope {
    pub(super) fn enter(&mut self) {
        self.levels.push(Level::default());
    }

    pub(super) fn leave(&mut self) -> Level {
        self.levels.pop().expect("a level is entered before it is left")
    }

    /// Returns the position of the innermost level.
    pub(super) const fn depth(&self) -> usize {
        self.levels.len() - 1
    }

    pub(super) fn current(&mut self) -> &mut Level {
        self.levels.last_mut().expect("expressions are bound within a level")
    }

    /// Returns the level and the variable of an unqualified column name.
    pub(super) fn find_column(&self, name: &str) -> Result<Option<(usize, Var)>> {
        for (depth, level) in self.levels.iter().enumerate().rev() {
            if let Some(var) = level.find_column(name)? {
                return Ok(Some((depth, var)));
            }
        }
        Ok(None)
    }

    /// Returns the level and the item that a qualifier refers to.
    pub(super) fn find_item(&self, schema: Option<Oid>, name: &str) -> Result<Option<(usize, &Item)>> {
        let matches = |item: &&Item| item.name.as_deref() == Some(name) && (schema.is_none() || item.schema == schema);
        for (depth, level) in self.levels.iter().enumerate().rev() {
            let mut items = level.visible_items().iter().filter(matches);
            match (items.next(), items.next()) {
                (None, _) => {}
                (Some(item), None) => return Ok(Some((depth, item))),
                _ => return Err(error!(AMBIGUOUS_ALIAS, "table reference \"{name}\" is ambiguous")),
            }
        }
        Ok(None)
    }

    /// Returns the error for a qualifier that [`Self::find_item`] did not find.
    pub(super) fn missing_item(&self, name: &str) -> SqlError {
        if self.levels.iter().flat_map(|level| &level.items).any(|item| item.name.as_deref() == Some(name)) {
            return unreachable_item(name);
        }
        error!(UNDEFINED_TABLE, "missing FROM-clause entry for table \"{name}\"")
    }

    /// Records that the text uses `var`, which belongs to `level`.
    pub(super) fn add_reference(&mut self, var: Var, level: usize, location: i32) {
        self.references.insert(var, Reference { level, location });
    }

    pub(super) fn forget_reference(&mut self, var: Var) {
        self.references.remove(&var);
    }

    pub(super) fn is_referenced(&self, var: Var) -> bool {
        self.references.contains_key(&var)
    }

    pub(super) fn referenced_vars(&self) -> impl Iterator<Item = Var> {
        self.references.keys().copied()
    }

    pub(super) fn location_of(&self, var: Var) -> i32 {
        self.references.get(&var).map_or(-1, |reference| reference.location)
    }

    /// Returns the innermost level to which one of `vars` belongs.
    pub(super) fn innermost_level(&self, vars: &BTreeSet<Var>) -> Option<usize> {
        vars.iter().filter_map(|var| self.references.get(var)).map(|reference| reference.level).max()
    }
}

pub(super) fn unreachable_item(name: &str) -> SqlError {
    error!(UNDEFINED_TABLE, "invalid reference to FROM-clause entry for table \"{name}\"").with_hint(format!(
        "There is an entry for table \"{name}\", but it cannot be referenced from this part of the query."
    ))
}
