//! Chooses the names of the entries of `FROM` and of their columns.
//!
//! As in PostgreSQL's range table, each relation, subquery, function and join has a [`RangeEntry`]. "Range" is short
//! for that in the deparser, and has nothing to do with the ranges of the KV layer.
//!
//! A relation and its columns are written with their current names. That needs aliases in two cases. No range may have
//! the name of another one in the same or an enclosing query, so that every qualified column is unambiguous. And the
//! columns of `USING` must have the same name on both sides, which no other column there has, even after a rename or
//! `ADD COLUMN`.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Oid, Relation, quote_identifier};
use flotilla_sql_types::value::{BaseType, FormatContext, NAME_BYTES_MAX, truncate};
use pg_query::NodeEnum;
use pg_query::protobuf::{Alias, ColumnRef, JoinExpr, SelectStmt};

use super::{Columns, Deparser};
use crate::bind::ast::{self, expect_node};
use crate::bind::columns::Column;
use crate::plan::Var;

/// The range table of one query. A join comes after its inputs.
#[derive(Default)]
pub(super) struct QueryLevel {
    pub(super) ranges: Vec<RangeEntry>,
    /// The position of the next range to write.
    pub(super) next: usize,
    /// The names that its `WITH` clause defines.
    pub(super) ctes: Vec<String>,
    /// The names of all merged columns, if one of them must be written without a qualifier.
    reserved: Option<BTreeSet<String>>,
}

/// A relation, subquery, function or join in `FROM`.
#[derive(Default)]
pub(super) struct RangeEntry {
    /// The qualifier that the original text uses, and the one to write. Both are `None` for a join without an alias.
    original_name: Option<String>,
    pub(super) name: Option<String>,
    /// The relation, if it is one.
    relation: Option<Oid>,
    pub(super) columns: Vec<RangeColumn>,
    system_columns: Vec<Column>,
    /// For a join, the names in `USING`.
    pub(super) using: Vec<String>,
    /// Whether the alias must list the names of the columns.
    pub(super) lists_columns: bool,
    /// Whether it is an input of a join with an alias, and the text that is being written lies outside that join.
    pub(super) is_hidden: bool,
    /// Whether `FOR UPDATE` applies to it.
    is_lockable: bool,
}

/// A column of a [`RangeEntry`]. A *merged* column is one that `USING` or `NATURAL` combines from both sides of a join.
#[derive(Clone)]
pub(super) struct RangeColumn {
    /// `None` if the column was added after the view was created.
    pub(super) var: Option<Var>,
    /// The name by which the original text refers to the column.
    original: Option<String>,
    /// The name that the column has if the alias does not list the columns.
    default_name: String,
    /// The name to write.
    pub(super) name: String,
    /// Whether `USING` names it.
    is_merged: bool,
}

/// The original name of a merged column, and the name to write.
type MergedName = (String, String);

impl RangeColumn {
    fn new(var: Var, name: &str) -> Self {
        let name = name.to_owned();
        Self { var: Some(var), original: Some(name.clone()), default_name: name.clone(), name, is_merged: false }
    }
}

impl QueryLevel {
    pub(super) fn has_var(&self, var: Var) -> bool {
        self.ranges.iter().any(|range| range.column_name(var).is_some())
    }
}

impl RangeEntry {
    /// Returns the name of the type of its whole row.
    pub(super) fn row_type_name(&self, env: &Environment) -> String {
        // A row type has the OID of its relation, except for a few system catalogs.
        let name =
            |id: Oid| [BaseType::Regtype, BaseType::Regclass].iter().find_map(|kind| env.object_name(*kind, id.0));
        self.relation.and_then(name).unwrap_or_else(|| "record".to_owned())
    }

    fn column_name(&self, var: Var) -> Option<&str> {
        let own = self.columns.iter().find(|column| column.var == Some(var)).map(|column| &column.name);
        own.or_else(|| Some(&self.system_columns.iter().find(|column| column.var == var)?.name)).map(String::as_str)
    }
}

/// Returns `name`, or `name_1`, `name_2` and so on if that is taken.
fn unique_name(name: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let (mut candidate, mut number) = (name.to_owned(), 0);
    while is_taken(&candidate) {
        number += 1;
        let suffix = format!("_{number}");
        candidate = format!("{}{suffix}", truncate(name, NAME_BYTES_MAX - suffix.len()));
    }
    candidate
}

pub(super) fn alias_of(node: &NodeEnum) -> Option<&Alias> {
    match node {
        NodeEnum::RangeVar(name) => name.alias.as_ref(),
        NodeEnum::RangeSubselect(subquery) => subquery.alias.as_ref(),
        NodeEnum::RangeFunction(function) => function.alias.as_ref(),
        NodeEnum::JoinExpr(join) => join.alias.as_ref(),
        _ => None,
    }
}

impl<'a> Deparser<'a, '_> {
    pub(super) fn level(&mut self) -> &mut QueryLevel {
        self.levels.last_mut().expect("ranges are named and written within a query")
    }

    /// Adds the level of a query, with the names of its ranges.
    pub(super) fn enter_level(&mut self, select: &'a SelectStmt) -> Result<()> {
        let ctes = select.with_clause.iter().flat_map(|clause| &clause.ctes);
        let ctes = ctes.map(|cte| Ok(expect_node!(cte, CommonTableExpr)?.ctename.clone())).collect::<Result<_>>()?;
        self.levels.push(QueryLevel { ctes, ..QueryLevel::default() });
        if !select.values_lists.is_empty() {
            let columns = self.trace.columns(select, Columns::Result)?;
            let columns = columns.iter().map(|column| RangeColumn::new(column.var, &column.name)).collect();
            // Only `ORDER BY` can refer to this range, and no alias could rename it.
            self.level().ranges.push(RangeEntry {
                name: Some("*VALUES*".to_owned()),
                columns,
                ..RangeEntry::default()
            });
        }
        let entries = select.from_clause.iter().map(ast::content).collect::<Result<Vec<_>>>()?;
        for entry in &entries {
            if self.has_unqualified_column(entry)? {
                self.level().reserved = Some(BTreeSet::new());
            }
        }
        entries.into_iter().try_for_each(|entry| self.add_ranges(entry, &[]).map(drop))?;
        // A merged column without a qualifier must not have the name of a column anywhere else in the query.
        if let QueryLevel { ranges, reserved: Some(reserved), .. } = self.level() {
            ranges.iter_mut().for_each(|range| range.rename_reserved(reserved));
        }
        Ok(())
    }

    /// Returns whether an entry has a join without an alias that computes a merged column, as `FULL JOIN` does. No
    /// qualifier can name such a column.
    fn has_unqualified_column(&self, node: &NodeEnum) -> Result<bool> {
        let NodeEnum::JoinExpr(join) = node else { return Ok(false) };
        Ok((join.alias.is_none() && !self.trace.columns(&**join, Columns::Computed)?.is_empty())
            || self.has_unqualified_column(ast::child(&join.larg)?)?
            || self.has_unqualified_column(ast::child(&join.rarg)?)?)
    }

    fn unique_entry_name(&self, name: &str) -> String {
        let ranges = self.levels.iter().flat_map(|level| &level.ranges);
        // PostgreSQL stores a view as a rule, whose range table always has the entries `old` and `new`.
        let taken: BTreeSet<_> = ranges.filter_map(|range| range.name.as_deref()).chain(["old", "new"]).collect();
        unique_name(name, |candidate| taken.contains(candidate))
    }

    /// Adds the ranges of an entry of `FROM`, and returns its columns. `merged` has those of the enclosing joins.
    fn add_ranges(&mut self, node: &'a NodeEnum, merged: &[MergedName]) -> Result<Vec<RangeColumn>> {
        self.binder.env.check_canceled()?;
        if let NodeEnum::JoinExpr(join) = node {
            return self.add_join(join, merged);
        }
        let (item, alias) = (self.trace.item(node)?, alias_of(node));
        let relation = if let NodeEnum::RangeVar(name) = node { self.trace.relation(name) } else { None };
        let mut columns: Vec<_> =
            item.columns.iter().map(|column| RangeColumn::new(column.var, &column.name)).collect();
        let aliases = alias.map(|alias| ast::strings(&alias.colnames)).unwrap_or_default();
        for (column, name) in columns.iter_mut().zip(&aliases) {
            (column.original, column.name) = (Some((*name).to_owned()), (*name).to_owned());
        }
        let stored = relation.and_then(|id| self.binder.env.snapshot.relation(id));
        if let Some(stored) = stored {
            columns = self.current_columns(stored, columns, aliases.len());
        }
        let original = alias.map(|alias| alias.aliasname.as_str()).or(item.name.as_deref());
        let preferred = stored.filter(|_| alias.is_none()).map(Relation::name).or(original);
        let mut range = RangeEntry {
            original_name: original.map(str::to_owned),
            name: Some(self.unique_entry_name(preferred.unwrap_or("unnamed_subquery"))),
            relation,
            columns,
            system_columns: item.system_columns.clone(),
            lists_columns: matches!(node, NodeEnum::RangeFunction(_)) || (relation.is_none() && !aliases.is_empty()),
            is_lockable: relation.is_some() || matches!(node, NodeEnum::RangeSubselect(_)),
            ..RangeEntry::default()
        };
        range.name_columns(merged);
        let columns = range.columns.clone();
        self.level().ranges.push(range);
        Ok(columns)
    }

    /// Returns the columns that a relation has now. `seen` are those that the view saw, of which the first `aliased`
    /// have aliases.
    fn current_columns(&self, relation: Relation<'_>, seen: Vec<RangeColumn>, aliased: usize) -> Vec<RangeColumn> {
        let current: Vec<(u16, &String)> = match relation {
            Relation::Table(table) => table.visible_columns().map(|(_, column)| (column.id.0, &column.name)).collect(),
            Relation::View(view) => (1..).zip(view.columns.iter().map(|column| &column.name)).collect(),
            Relation::Sequence(_) | Relation::Index(..) => return seen,
        };
        let source = |column: &RangeColumn| self.binder.vars.source(column.var?);
        let positions: BTreeMap<(Oid, u16), usize> =
            seen.iter().enumerate().filter_map(|(position, column)| Some((source(column)?, position))).collect();
        let column = |(number, own): (u16, &String)| match positions.get(&(relation.id(), number)) {
            Some(at) if *at < aliased => RangeColumn { default_name: own.clone(), ..seen[*at].clone() },
            Some(at) => RangeColumn { default_name: own.clone(), name: own.clone(), ..seen[*at].clone() },
            None => RangeColumn {
                var: None,
                original: None,
                default_name: own.clone(),
                name: own.clone(),
                is_merged: false,
            },
        };
        current.into_iter().map(column).collect()
    }

    /// Implements [`Self::add_ranges`] for a join: names its merged columns, adds its inputs, and then adds the join.
    fn add_join(&mut self, join: &'a JoinExpr, outer: &[MergedName]) -> Result<Vec<RangeColumn>> {
        let own = self.trace.columns(join, Columns::Merged)?;
        // An alias separates the names inside the join from those outside.
        let mut merged = if join.alias.is_some() { Vec::new() } else { outer.to_vec() };
        let mut columns = Vec::new();
        for column in own {
            let inherited = merged.iter().find(|(original, _)| *original == column.name).map(|(_, name)| name.clone());
            let name = inherited.unwrap_or_else(|| {
                let reserved = &mut self.level().reserved;
                let name =
                    unique_name(&column.name, |name| reserved.as_ref().is_some_and(|names| names.contains(name)));
                reserved.iter_mut().for_each(|names| names.extend([name.clone()]));
                merged.push((column.name.clone(), name.clone()));
                name
            });
            columns.push(RangeColumn {
                default_name: name.clone(),
                name,
                is_merged: true,
                ..RangeColumn::new(column.var, &column.name)
            });
        }
        let (start, using_columns) = (self.level().ranges.len(), columns.clone());
        let is_merged = |column: &RangeColumn| own.iter().any(|it| Some(&it.name) == column.original.as_ref());
        for input in [&join.larg, &join.rarg] {
            let inputs = self.add_ranges(ast::child(input)?, &merged)?.into_iter().filter(|it| !is_merged(it));
            columns.extend(inputs.map(|column| RangeColumn { default_name: column.name.clone(), ..column }));
        }

        let using = using_columns.iter().map(|column| column.name.clone()).collect();
        let mut range = RangeEntry { columns: using_columns, using, ..RangeEntry::default() };
        if let Some(alias) = join.alias.as_ref().or(join.join_using_alias.as_ref()) {
            (range.original_name, range.name) =
                (Some(alias.aliasname.clone()), Some(self.unique_entry_name(&alias.aliasname)));
        }
        if let Some(alias) = &join.alias {
            for renamed in self.trace.columns(join, Columns::Join)?.iter().take(alias.colnames.len()) {
                for column in columns.iter_mut().filter(|column| column.var == Some(renamed.var)) {
                    (column.original, column.name) = (Some(renamed.name.clone()), renamed.name.clone());
                }
            }
            (range.columns, range.lists_columns) = (columns, !alias.colnames.is_empty());
            range.name_columns(outer);
            columns = range.columns.clone();
            self.level().ranges[start..].iter_mut().for_each(|input| input.is_hidden = true);
        }
        self.level().ranges.push(range);
        Ok(columns)
    }

    fn visible_ranges(&self) -> impl Iterator<Item = &RangeEntry> {
        self.levels.iter().rev().flat_map(|level| &level.ranges).filter(|range| !range.is_hidden)
    }

    /// Returns the qualifier and the name of a column.
    pub(super) fn find_column(&self, var: Var) -> Result<(Option<&str>, &str)> {
        let found = self.visible_ranges().find_map(|range| Some((range.name.as_deref(), range.column_name(var)?)));
        found.ok_or_else(|| SqlError::internal(format!("column {} is in no range", self.binder.vars.name(var))))
    }

    pub(super) fn qualified_column(&mut self, var: Var) -> Result<()> {
        let (range, name) = self.find_column(var)?;
        let prefix = range.map(|range| format!("{}.", quote_identifier(range))).unwrap_or_default();
        self.text(&format!("{prefix}{}", quote_identifier(name)))
    }

    /// Returns the range to whose whole row `reference`, which is the content of `node`, refers.
    pub(super) fn whole_row_range(&self, reference: &ColumnRef, node: &NodeEnum) -> Result<&RangeEntry> {
        let name = ast::strings(&reference.fields).pop().ok_or_else(ast::malformed)?;
        let var = self.trace.used_by(node).next();
        let has_var = |range: &RangeEntry| var.is_none_or(|var| range.column_name(var).is_some());
        let mut named = self.visible_ranges().filter(|range| range.original_name.as_deref() == Some(name));
        let first = named.next();
        first.into_iter().chain(named).find(|range| has_var(range)).or(first).ok_or_else(ast::malformed)
    }

    /// Returns the names of the ranges that a locking clause applies to. `named` is empty if it has no `OF`.
    pub(super) fn locked_names(&self, named: &[&str]) -> Vec<String> {
        let ranges = self.levels.last().into_iter().flat_map(|level| &level.ranges).filter(|range| range.is_lockable);
        let is_named = |range: &&RangeEntry| range.original_name.as_deref().is_some_and(|name| named.contains(&name));
        ranges.filter(|range| named.is_empty() || is_named(range)).filter_map(|range| range.name.clone()).collect()
    }
}

impl RangeEntry {
    /// Gives the merged columns their names, and all others distinct ones.
    fn name_columns(&mut self, merged: &[MergedName]) {
        let mut taken: BTreeSet<String> = merged.iter().map(|(_, name)| name.clone()).collect();
        for column in &mut self.columns {
            let forced = merged.iter().find(|(original, _)| Some(original) == column.original.as_ref());
            column.is_merged |= forced.is_some();
            column.name =
                forced.map_or_else(|| unique_name(&column.name, |name| taken.contains(name)), |(_, name)| name.clone());
            taken.insert(column.name.clone());
            self.lists_columns |= column.name != column.default_name;
        }
    }

    /// Renames the columns that have one of the `reserved` names without being merged.
    fn rename_reserved(&mut self, reserved: &BTreeSet<String>) {
        let mut taken: BTreeSet<String> = self.columns.iter().map(|column| column.name.clone()).collect();
        for column in self.columns.iter_mut().filter(|column| !column.is_merged && reserved.contains(&column.name)) {
            column.name = unique_name(&column.name, |name| taken.contains(name) || reserved.contains(name));
            taken.insert(column.name.clone());
            self.lists_columns = true;
        }
    }
}
