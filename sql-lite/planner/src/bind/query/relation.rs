//! Relations that `FROM` names: tables, views, sequences and virtual tables.
//!
//! A view is expanded by binding its query in place. That query sees none of the enclosing names, finds its relations
//! through `View::sources` instead of the search path, and needs the privileges of the view's owner,
//! unless it has the option `security_invoker`.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_functions::functions::definitions::column_names;
use flotilla_sql_functions::parse::{Ast, Parsed, parse, reserve_memory};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{ColumnId, Index, Oid, Privilege, Relation, Table, View, ViewSource};
use flotilla_sql_types::value::Type;
use flotilla_types::ClusterVersion;
use pg_query::protobuf::RangeVar;

use super::Lockable;
use super::locking::LockableTable;
use crate::bind::Binder;
use crate::bind::columns::Column;
use crate::bind::objects::view_environment;
use crate::bind::scope::{Item, Scope};
use crate::introspection::{VirtualTable, resolve_relation};
use crate::plan::{Access, Expr, Plan, Scan, Var};

const SEQUENCE_COLUMNS: &[(&str, Type)] =
    &[("last_value", Type::INT8), ("log_cnt", Type::INT8), ("is_called", Type::BOOL)];

/// The relations that a statement uses.
#[derive(Default)]
pub(crate) struct Relations {
    accesses: Vec<Access>,
    /// The relations in `FROM` clauses with their columns, until it is known which of those the statement reads.
    reads: Vec<(Access, Vec<(ColumnId, Var)>)>,
    /// The relations that the statement's own text names.
    named: Vec<Named>,
    /// The relations of whose rows that text selects fields, although only a view names them.
    rows: Vec<ViewSource>,
    /// The views that are being expanded. The innermost comes last.
    views: Vec<Arc<View>>,
    /// The columns that a grouped query uses only because it groups by their table's primary key.
    pub(super) functionally_dependent: BTreeSet<Var>,
}

struct Named {
    name: Vec<String>,
    relation: Oid,
    columns: Vec<(ColumnId, Column)>,
}

impl Relations {
    /// Returns the access to a relation by the query that is being bound.
    fn access(&self, relation: Oid, privilege: Privilege) -> Access {
        let view = self.views.last().filter(|view| !view.is_security_invoker());
        Access { relation, privilege, role: view.map(|view| view.header.owner.clone()), columns: BTreeSet::new() }
    }

    /// Returns the view whose query is being bound, or `None` within the statement's own text.
    pub(crate) fn current_view(&self) -> Option<&Arc<View>> {
        self.views.last()
    }

    /// Makes the statement that is bound next the query of `view`.
    pub(crate) fn enter_view(&mut self, view: &Arc<View>) {
        self.views.push(Arc::clone(view));
    }

    /// Records that a constant in the statement's own text names the object `id`.
    pub(crate) fn add_constant(&mut self, name: Vec<String>, id: Oid) {
        self.named.push(Named { name, relation: id, columns: Vec::new() });
    }

    pub(crate) fn require(&mut self, relation: Oid, privilege: Privilege) {
        self.add(self.access(relation, privilege));
    }

    /// Like [`Self::require`], but privileges on `columns` suffice.
    pub(crate) fn require_on(&mut self, relation: Oid, privilege: Privilege, columns: BTreeSet<ColumnId>) {
        self.add(Access { columns, ..self.access(relation, privilege) });
    }

    pub(super) fn add(&mut self, mut access: Access) {
        let is_same = |known: &&mut Access| {
            (known.relation, known.privilege, &known.role) == (access.relation, access.privilege, &access.role)
        };
        match self.accesses.iter_mut().find(is_same) {
            Some(known) => known.columns.append(&mut access.columns),
            None => self.accesses.push(access),
        }
    }

    /// Adds the columns that the text has referred to, for the entries of `reads` from the position `first` on.
    fn settle_reads(&mut self, first: usize, scope: &Scope) {
        for (access, columns) in self.reads.split_off(first) {
            let columns = columns.into_iter().filter(|(_, var)| scope.is_referenced(*var)).map(|(id, _)| id).collect();
            self.add(Access { columns, ..access });
        }
    }

    /// Returns the OIDs of the relations that have been found so far.
    pub(crate) fn ids(&self) -> Vec<u32> {
        self.accesses.iter().map(|access| access.relation.0).collect()
    }

    pub(crate) fn into_accesses(mut self, scope: &Scope) -> Vec<Access> {
        self.settle_reads(0, scope);
        self.accesses
    }

    /// Returns the sources of a view whose query is this statement, given the variables that it refers to.
    pub(crate) fn view_sources(&self, used: &BTreeSet<Var>) -> Vec<ViewSource> {
        let mut sources = self.rows.clone();
        for Named { name, relation, columns } in &self.named {
            let used = columns.iter().filter(|(_, column)| used.contains(&column.var)).map(|(id, _)| *id);
            let needs_primary_key = columns.iter().any(|(_, it)| self.functionally_dependent.contains(&it.var));
            match sources.iter_mut().find(|source| source.name == *name) {
                Some(source) => {
                    source.used.extend(used);
                    source.needs_primary_key |= needs_primary_key;
                }
                None => sources.push(ViewSource {
                    name: name.clone(),
                    relation: *relation,
                    columns: columns.iter().map(|(id, column)| (*id, column.name.clone())).collect(),
                    used: used.collect(),
                    needs_primary_key,
                }),
            }
        }
        sources
    }
}

impl Binder<'_> {
    /// Binds the name of a CTE or a relation.
    pub(super) fn named_item(&mut self, node: &RangeVar) -> Result<(Plan, Item)> {
        if node.schemaname.is_empty()
            && let Some(cte) = self.cte_item(&node.relname)?
        {
            return Ok(cte);
        }
        let name: Vec<_> = [&node.schemaname, &node.relname].into_iter().filter(|s| !s.is_empty()).cloned().collect();
        let view = self.relations.views.last().cloned();
        let source = view.as_ref().and_then(|view| view.sources.iter().find(|source| source.name == name));
        let id = match (source, &view) {
            (Some(source), _) => source.relation,
            (None, Some(view)) => resolve_relation(node, &view_environment(view, self.env))?,
            (None, None) => resolve_relation(node, self.env)?,
        };
        let (plan, mut item) = self.relation_item(id, node)?;
        self.trace_relation(node, id);
        (item.name, item.relation) = (Some(node.relname.clone()), Some(id));
        let number = |column: &Column| ColumnId(self.vars.source(column.var).map_or(0, |(_, number)| number));
        let columns: Vec<_> = item.columns.iter().map(|column| (number(column), column.clone())).collect();
        let vars = columns.iter().map(|(id, column)| (*id, column.var)).collect();
        if self.env.snapshot.relation(id).is_some() {
            self.relations.reads.push((self.relations.access(id, Privilege::Select), vars));
        }
        let is_renamed = source.is_some() || node.alias.as_ref().is_some_and(|alias| !alias.colnames.is_empty());
        item.whole_row = is_renamed.then(|| item.columns.clone());
        match source {
            Some(source) => {
                item.columns = self.columns_at_creation(source, &columns);
                // See `Self::qualifying_schema`.
                item.schema = Some(id);
            }
            None => self.relations.named.push(Named { name, relation: id, columns }),
        }
        Ok((plan, item))
    }

    /// Returns the `Item::schema` of the item that the qualifier `schema.name` refers to. In a view, that is the id of
    /// the relation itself, because relations move to other schemas and schemas are renamed.
    pub(crate) fn qualifying_schema(&self, schema: &str, name: &str) -> Option<Oid> {
        let Some(view) = self.relations.current_view() else { return self.env.schema_id(schema) };
        let find = |path: &[&str]| view.sources.iter().find(|source| source.name == path).map(|it| it.relation);
        find(&[schema, name]).or_else(|| find(&[name]))
    }

    /// Returns whether a qualified name may begin with `name`. A view's database may have been renamed.
    pub(crate) fn is_own_database(&self, name: &str) -> bool {
        self.relations.current_view().is_some() || name == self.env.database_name()
    }

    /// Returns the names by which the current view knows the fields of `record`, if that is a whole row of a relation.
    /// The positions still agree, because none of those columns can be dropped. For a new view, records the names
    /// up to the field `last`, or all of them.
    pub(crate) fn fields_at_creation(&mut self, record: &Expr, last: Option<&str>) -> Result<Option<Vec<String>>> {
        let (Some(id), Some(fields)) = (self.vars.relation_of_row(record), self.vars.fields_of(record)) else {
            return Ok(None);
        };
        let Some(view) = self.relations.current_view() else {
            let position = fields.iter().position(|(name, _)| Some(name.as_str()) == last);
            return self.record_row(id, position.map_or(fields.len(), |position| position + 1)).map(|()| None);
        };
        let sources = view.sources.iter().filter(|source| source.relation == id && !source.columns.is_empty());
        // The source from `record_row` may have only the first columns.
        let source = sources.max_by_key(|source| source.columns.len());
        Ok(source.map(|source| source.columns.iter().take(fields.len()).map(|(_, name)| name.clone()).collect()))
    }

    /// Records the first `count` columns of the relation `id`, whose rows a new view gets from another view.
    fn record_row(&mut self, id: Oid, count: usize) -> Result<()> {
        if let Some(relation) = self.env.snapshot.relation(id).filter(|_| self.view_literals.is_some())
            && self.relations.rows.iter().all(|source| source.relation != id || source.columns.len() < count)
            && self.env.session()?.cluster_version() >= ClusterVersion::V0_2
        {
            let mut columns = column_names(relation);
            columns.truncate(count);
            self.relations.rows.retain(|source| source.relation != id);
            self.relations.rows.push(ViewSource {
                name: Vec::new(),
                relation: id,
                used: columns.iter().map(|(id, _)| *id).collect(),
                columns: columns.into_iter().map(|(id, name)| (id, name.to_owned())).collect(),
                needs_primary_key: false,
            });
        }
        Ok(())
    }

    /// Returns the columns of a relation as a view saw them. The view does not use those that have been dropped since,
    /// but they keep their positions for the sake of alias lists.
    fn columns_at_creation(&mut self, source: &ViewSource, current: &[(ColumnId, Column)]) -> Vec<Column> {
        let column = |(id, name): &(ColumnId, String)| match current.binary_search_by_key(id, |(id, _)| *id) {
            Ok(position) => Column { name: name.clone(), var: current[position].1.var },
            Err(_) => self.vars.add_column(name, Type::TEXT),
        };
        source.columns.iter().map(column).collect()
    }

    fn relation_item(&mut self, id: Oid, node: &RangeVar) -> Result<(Plan, Item)> {
        let alias = node.alias.as_ref().map_or(&node.relname, |alias| &alias.aliasname);
        let Some(relation) = self.env.snapshot.relation(id) else {
            let missing = || error!(UNDEFINED_TABLE, "relation \"{}\" does not exist", node.relname);
            let table = VirtualTable::by_id(id).ok_or_else(missing)?;
            let columns = [table.columns, table.system_columns()].concat();
            let (plan, mut item) = self.virtual_item(id, table.schema, alias, &columns);
            item.system_columns = item.columns.split_off(table.columns.len());
            return Ok((plan, item));
        };
        self.relations.require(id, Privilege::Select);
        let update = self.relations.access(id, Privilege::Update);
        match relation {
            Relation::Table(table) => {
                let row = self.row_vars(table);
                let mut item = table_item(table, None, &row)?;
                let key = item.key.iter().copied().chain(table.region_position().map(|at| row[at])).collect();
                item.lockable =
                    Lockable::Tables(vec![LockableTable { table: Arc::clone(table), key, needs: vec![update] }]);
                Ok((full_scan(table, alias, &row), item))
            }
            Relation::View(view) => {
                let (plan, mut item) = self.view_item(view).map_err(|e| e.with(|fields| fields.offset = None))?;
                item.lockable.also_needs(&update);
                Ok((plan, item))
            }
            Relation::Sequence(sequence) => Ok(self.virtual_item(id, sequence.header.parent, alias, SEQUENCE_COLUMNS)),
            Relation::Index(_, index) => Err(error!(WRONG_OBJECT_TYPE, "\"{}\" is an index", index.name)),
        }
    }

    /// Returns a new variable for each position of a table.
    pub(crate) fn row_vars(&mut self, table: &Table) -> Vec<Var> {
        let add = |column: &flotilla_sql_types::schema::Column| {
            let var = self.vars.add(&column.name, column.ty);
            if column.annotations.collation.is_some() || column.domain.is_some() {
                let rules = self.declared_case_rules(column.annotations.collation.as_deref(), column.domain);
                self.vars.set_case_rules(var, rules);
            }
            self.vars.set_source(var, (table.header.id, column.id.0));
            self.vars.set_domain(var, column.domain);
            var
        };
        table.columns.iter().map(add).collect()
    }

    fn virtual_item(&mut self, id: Oid, schema: Oid, alias: &str, columns: &[(&str, Type)]) -> (Plan, Item) {
        let columns: Vec<_> = columns.iter().map(|(name, ty)| self.vars.add_column(name, *ty)).collect();
        self.number_columns(id, &columns);
        let positions = columns.iter().map(|column| column.var).enumerate().collect();
        let plan = Plan::VirtualScan {
            table: id,
            alias: alias.to_owned(),
            columns: positions,
            keys: Vec::new(),
            relation_filter: None,
        };
        let lockable = Lockable::Blocked("is not supported for sequences and system catalogs".to_owned());
        (plan, Item { schema: Some(schema), columns, lockable, ..Item::default() })
    }

    fn number_columns(&mut self, relation: Oid, columns: &[Column]) {
        for (column, number) in columns.iter().zip(1..=u16::MAX) {
            self.vars.set_source(column.var, (relation, number));
        }
    }

    fn view_item(&mut self, view: &Arc<View>) -> Result<(Plan, Item)> {
        let name = &view.header.name;
        if self.relations.views.iter().any(|outer| outer.header.id == view.header.id) {
            let message = format!("infinite recursion detected in rules for relation \"{name}\"");
            return Err(error!(INVALID_OBJECT_DEFINITION, "{message}"));
        }
        self.limits.add_view(view.query.len())?;
        let _memory = reserve_memory(&view.query, &self.env.memory)?;
        let Some(Parsed { ast: Ast::Postgres(node), .. }) = parse(&view.query)?.pop() else {
            return Err(SqlError::internal(format!("view {name} has no query")));
        };
        let (levels, ctes) = (std::mem::take(&mut self.scope.levels), self.ctes.hide());
        let first_read = self.relations.reads.len();
        self.relations.enter_view(view);
        let mut query = self.statement(&node)?;
        self.relations.views.pop();
        self.scope.levels = levels;
        self.ctes.restore(ctes);

        let lockable = std::mem::take(&mut query.lockable);
        let (mut plan, mut columns) = self.finish(query)?;
        if view.is_security_barrier() {
            plan = Plan::Barrier { input: Box::new(plan), view: view.header.id };
        }
        for (column, declared) in columns.iter_mut().zip(&view.columns) {
            column.name.clone_from(&declared.name);
        }
        self.number_columns(view.header.id, &columns);
        // A column of the view can have the variable of a table's column. From here on, a reference means the former.
        self.relations.settle_reads(first_read, &self.scope);
        columns.iter().for_each(|column| self.scope.forget_reference(column.var));
        Ok((plan, Item { schema: Some(view.header.parent), columns, lockable, ..Item::default() }))
    }
}

/// Returns the item for a table whose rows are in the variables `row`.
pub(crate) fn table_item(table: &Table, alias: Option<&str>, row: &[Var]) -> Result<Item> {
    let columns =
        table.visible_columns().map(|(position, column)| Column { name: column.name.clone(), var: row[position] });
    // The table of a `CREATE TABLE` in progress may have no index yet.
    let key = table.indexes.iter().take(1).flat_map(Index::key_columns).map(|id| Ok(row[table.position(id)?]));
    Ok(Item {
        schema: alias.is_none().then_some(table.header.parent),
        key: key.collect::<Result<_>>()?,
        ..Item::new(alias.unwrap_or(&table.header.name), columns.collect())
    })
}

fn full_scan(table: &Arc<Table>, alias: &str, row: &[Var]) -> Plan {
    Plan::Scan(Box::new(Scan::full(Arc::clone(table), alias.to_owned(), row.iter().copied().enumerate().collect())))
}
