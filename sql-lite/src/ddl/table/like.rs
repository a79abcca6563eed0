//! The `LIKE` clause of `CREATE TABLE`, which copies parts of another relation's definition.
//!
//! The new table is independent of its source. As in PostgreSQL, foreign keys and storage parameters are never copied,
//! so neither is the locality, and a default that calls `nextval` keeps using the same sequence.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_sql_exec::catalog::LockMode;
use flotilla_sql_functions::context::Reservation;
use flotilla_sql_planner::bind::parse_stored;
use flotilla_sql_planner::introspection::{VirtualTable, resolve_relation};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{
    Check, Column, ColumnAnnotations, ColumnDefault, ColumnId, DeclaredType, Descriptor, Fragment, Index,
    IndexAnnotations, IndexState, KeyPart, Oid, Privilege, Relation, Sequence, StoredExpr, Table,
};
use pg_query::protobuf::TableLikeClause;

use super::{column, constraint, index, rewrite};
use crate::ddl::editor::Editor;
use crate::ddl::tree::required;
use crate::ddl::{names, sequence};

/// What `INCLUDING` can name, as the bits of the parser. `STATISTICS` means extended statistics, which no table has.
#[derive(Clone, Copy)]
enum Part {
    Comments = 1,
    Compression = 1 << 1,
    Constraints = 1 << 2,
    Defaults = 1 << 3,
    Generated = 1 << 4,
    Identity = 1 << 5,
    Indexes = 1 << 6,
    Storage = 1 << 8,
}

/// One `LIKE` clause.
pub(super) struct Like {
    included: u32,
    columns: Vec<Column>,
    /// The source, unless it is a view or a system catalog, which have only columns.
    table: Option<Arc<Table>>,
    /// The id in the new table of each column, by its id in the source.
    ids: BTreeMap<ColumnId, ColumnId>,
    /// The memory of `columns`. A statement can name one source many times.
    _memory: Reservation,
}

impl Like {
    /// Looks up the source. Call this before the new table exists, because that may hide a source with the same name.
    pub(super) async fn resolve(editor: &Editor<'_>, clause: &TableLikeClause) -> Result<Self> {
        let name = required(&clause.relation)?;
        let id = resolve_relation(name, editor.env())?;
        let memory = editor.env().memory.reserve_bytes(editor.snapshot().get(id).map_or(0, |it| it.size_bytes()))?;
        let plain = |(number, (name, ty)): (u16, (&str, DeclaredType))| Column::new(ColumnId(number), name, ty);
        let (columns, table) = match (editor.snapshot().relation(id), VirtualTable::by_id(id)) {
            (Some(Relation::Table(table)), _) => {
                (table.visible_columns().map(|(_, column)| column.clone()).collect(), Some(Arc::clone(table)))
            }
            (Some(Relation::View(view)), _) => {
                let columns = (1..).zip(&view.columns).map(|(number, it)| Column {
                    comment: it.comment.clone(),
                    annotations: ColumnAnnotations { collation: it.collation.clone(), ..ColumnAnnotations::default() },
                    ..plain((number, (&it.name, it.declared())))
                });
                (columns.collect(), None)
            }
            (None, Some(catalog)) => {
                ((1..).zip(catalog.columns.iter().map(|(name, ty)| (*name, (*ty).into()))).map(plain).collect(), None)
            }
            _ => {
                let message = format!("relation \"{}\" is invalid in LIKE clause", name.relname);
                return Err(error!(WRONG_OBJECT_TYPE, "{message}").at(name.location));
            }
        };
        if editor.snapshot().get(id).is_some() {
            editor.check_privilege(id, Privilege::Select)?;
            editor.lock(id, LockMode::AccessShare).await?;
        }
        Ok(Self { included: clause.options, columns, table, ids: BTreeMap::new(), _memory: memory })
    }

    const fn includes(&self, part: Part) -> bool {
        self.included & part as u32 != 0
    }

    fn comment(&self, comment: Option<&String>) -> Option<String> {
        comment.filter(|_| self.includes(Part::Comments)).cloned()
    }

    /// Appends the columns to the new table `id`, without their defaults.
    pub(super) fn declare_columns(&mut self, editor: &mut Editor<'_>, id: Oid) -> Result<()> {
        for source in &self.columns {
            let position = column::append(editor, id, &source.name, source.declared())?;
            let annotations = ColumnAnnotations {
                collation: source.annotations.collation.clone(),
                storage: source.annotations.storage.filter(|_| self.includes(Part::Storage)),
                compression: source.annotations.compression.filter(|_| self.includes(Part::Compression)),
                ..ColumnAnnotations::default()
            };
            let table = editor.edit_table(id, |table| {
                let column = &mut table.columns[position];
                (column.not_null, column.annotations) = (source.not_null, annotations);
                column.comment = self.comment(source.comment.as_ref());
            })?;
            self.ids.insert(source.id, table.columns[position].id);
        }
        Ok(())
    }

    /// Gives the new table `id` the included defaults, checks and indexes.
    pub(super) async fn define(&self, editor: &mut Editor<'_>, id: Oid) -> Result<()> {
        let Some(source) = &self.table else { return Ok(()) };
        for column in &self.columns {
            self.copy_default(editor, id, column).await?;
        }
        for check in source.checks.iter().filter(|_| self.includes(Part::Constraints)) {
            names::check_constraint_unused(&*editor.table(id)?, &check.name)?;
            let (expr, comment) = (self.translated(&check.expr), self.comment(check.comment.as_ref()));
            let check =
                Check { id: editor.allocate_oid_in(id).await?, expr, comment, validated: true, ..check.clone() };
            editor.edit_table(id, |table| table.checks.push(check))?;
            editor.env().work.yield_after_batch().await;
        }
        for index in
            source.visible_indexes().filter(|it| self.includes(Part::Indexes) && it.state == IndexState::Public)
        {
            self.copy_index(editor, id, index, index.id == source.primary_index().id).await?;
            editor.env().work.yield_after_batch().await;
        }
        Ok(())
    }

    /// Returns `expr` with the columns of the new table.
    fn translated(&self, expr: &StoredExpr) -> StoredExpr {
        let translate = |fragment: &Fragment| match fragment {
            Fragment::Column(id) => Fragment::Column(self.ids[id]),
            other => other.clone(),
        };
        StoredExpr(expr.0.iter().map(translate).collect())
    }

    async fn copy_default(&self, editor: &mut Editor<'_>, id: Oid, source: &Column) -> Result<()> {
        let table = editor.table(id)?;
        let position = table.position(self.ids[&source.id])?;
        let default = match source.default {
            Some(ColumnDefault::Expression(_)) if self.includes(Part::Defaults) => source.default.clone(),
            Some(ColumnDefault::Generated(ref expr)) if self.includes(Part::Generated) => {
                Some(ColumnDefault::Generated(self.translated(expr)))
            }
            Some(ColumnDefault::Identity { sequence: model, always }) if self.includes(Part::Identity) => {
                let sequence = sequence::create_for_column(editor, &table, position, &[]).await?;
                let (model, new) = (sequence::get(editor, model)?, sequence::get(editor, sequence)?);
                let Sequence { start, increment, min, max, cache, cycle, .. } = *model;
                let new = Sequence { start, first: start, increment, min, max, cache, cycle, ..Sequence::clone(&new) };
                editor.put(Descriptor::Sequence(Arc::new(new)));
                Some(ColumnDefault::Identity { sequence, always })
            }
            _ => return Ok(()),
        };
        editor.edit_table(id, |table| table.columns[position].default = default).map(drop)
    }

    async fn copy_index(&self, editor: &mut Editor<'_>, id: Oid, source: &Index, is_primary: bool) -> Result<()> {
        let (table, mut index, mut labels) = (editor.table(id)?, source.clone(), Vec::new());
        for key in &mut index.keys {
            key.annotations.statistics_target = None;
            labels.push(match &mut key.part {
                KeyPart::Column(column) => {
                    *column = self.ids[column];
                    table.column(*column)?.name.clone()
                }
                KeyPart::Expression(expr, _) => {
                    *expr = self.translated(expr);
                    index::label(&parse_stored(expr, &table, editor.env())?.ast).to_owned()
                }
            });
        }
        for column in &mut index.include {
            *column = self.ids[column];
            labels.push(table.column(*column)?.name.clone());
        }
        index.predicate = source.predicate.as_ref().map(|predicate| self.translated(predicate));
        index.comment = self.comment(source.comment.as_ref());
        index.annotations =
            IndexAnnotations { parameters: source.annotations.parameters.clone(), ..IndexAnnotations::default() };
        index.id = editor.allocate_oid_in(id).await?;
        if source.constraint.is_some() {
            index.constraint = Some(editor.allocate_oid_in(id).await?);
        }
        if is_primary {
            constraint::check_has_no_primary_key(&table)?;
            index.name = names::for_relation(editor.snapshot(), &table, &[], "pkey");
            index.storage = table.primary_index().storage;
            return constraint::set_primary_key(editor, &table, index).await;
        }
        let labels = index::numbered(&labels);
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        let suffix = if source.constraint.is_some() { "key" } else { "idx" };
        index.name = names::for_relation(editor.snapshot(), &table, &labels, suffix);
        index.storage = editor.allocate_storage(id).await?;
        rewrite::add_index(editor, id, index).await
    }
}
