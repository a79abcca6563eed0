//! `pg_depend` and `pg_rewrite`, from which `pg_dump` derives the order of its statements.
//!
//! Dependencies are not stored, so these rows are computed from the descriptors. The rows of a relation include those
//! of its defaults, its constraints and its rule. The rows of extensions count as rows about `pg_extension`.

use std::collections::BTreeSet;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Routine;
use flotilla_sql_functions::functions::definitions::{
    COLUMN_BITS, Constraint, PG_CLASS, PG_CONSTRAINT, PG_EXTENSION, PG_NAMESPACE, PG_TYPE,
};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{
    ColumnDefault, ColumnId, DeclaredType, Descriptor, Index, Oid, Relation, StoredExpr, Table, UserType, View,
};

use super::objects::{Class, relations, views};
use super::{NamedType, Row, collect_rows, user_types};

const PG_PROC: Oid = Oid(1255);
const PG_ATTRDEF: Oid = Oid(2604);
const PG_REWRITE: Oid = Oid(2618);

/// The values of `deptype`: whether the dependent blocks a `DROP`, is dropped along, or is part of the other object.
const NORMAL: &str = "n";
const AUTOMATIC: &str = "a";
const INTERNAL: &str = "i";
/// The `deptype` of a member of an extension, which `pg_dump` does not dump by itself.
const MEMBER: &str = "e";

/// The catalog that lists an object, its OID there, and the number of a column or 0.
type Address = (Oid, Oid, u16);

/// Returns the OID of a column's row in `pg_attrdef`. Only tables whose OIDs differ by a multiple of 2^21 share any.
pub(super) const fn default_id(table: Oid, column: ColumnId) -> Oid {
    Oid(table.0 << COLUMN_BITS | column.0 as u32)
}

/// Returns the descriptor that is, or has as a part, the object `id`. That of an array type precedes it.
fn owner_of(id: Oid, env: &Environment) -> Option<Oid> {
    let snapshot = &env.snapshot;
    let of_part = || snapshot.table_of_part(id).map(|table| &table.header);
    let of_type = || snapshot.domain_of_constraint(id).or_else(|| snapshot.user_type(Oid(id.0.checked_sub(1)?)));
    Some(snapshot.get(id).map(Descriptor::header).or_else(of_part).or_else(|| Some(&of_type()?.header))?.id)
}

/// Returns the relations and types whose rows can have the `objid` `id`.
pub(super) fn subjects_of_dependent(id: Oid, env: &Environment) -> Vec<Oid> {
    let snapshot = &env.snapshot;
    let last = snapshot.descriptors_in(Oid::FIRST_USER..Oid(1 << 30)).next_back().map_or(0, |it| it.header().id.0);
    let with_default = (id.0 >> COLUMN_BITS..=last).step_by(1 << (u32::BITS - COLUMN_BITS)).map(Oid);
    let is_match = |table: &Oid| default_id(*table, ColumnId(0)).0 >> COLUMN_BITS == id.0 >> COLUMN_BITS;
    let with_default = with_default.chain(snapshot.children(Oid::TEMPORARY_SCHEMA).filter(is_match));
    let own = match snapshot.get(id) {
        Some(Descriptor::Extension(_)) => Some(PG_EXTENSION),
        None if Routine::function(id.0).is_some() => Some(PG_EXTENSION),
        _ => snapshot.relation(id).map(Relation::id).or_else(|| owner_of(id, env)),
    };
    with_default.filter(|table| snapshot.table(*table).is_some()).chain(own).collect()
}

/// Returns the relations and types whose rows can have the `refobjid` `id`.
pub(super) fn subjects_depending_on(id: Oid, env: &Environment) -> Vec<Oid> {
    let (snapshot, Some(id)) = (&env.snapshot, owner_of(id, env)) else { return Vec::new() };
    let dependents = snapshot.dependents(id).chain(snapshot.get(id)).map(|dependent| match dependent {
        Descriptor::Extension(_) => PG_EXTENSION,
        other => other.header().id,
    });
    let referencing = snapshot.foreign_keys_to(id).map(|(child, _)| child.header.id);
    dependents.flat_map(|id| with_indexes(id, env)).chain(referencing).chain(snapshot.children(id)).collect()
}

fn with_indexes(id: Oid, env: &Environment) -> Vec<Oid> {
    let indexes = env.snapshot.table(id).into_iter().flat_map(|table| table.visible_indexes().map(|index| index.id));
    indexes.chain([id]).collect()
}

/// The rule of a view has the OID of the view. Its action is an empty query, for the clients that parse the node tree.
pub(super) fn pg_rewrite(classes: &[Class<'_>], _: &Environment) -> Result<Vec<Row>> {
    let rows = views(classes).map(|view| {
        row! {
            oid: view.header.id, rulename: "_RETURN", ev_class: view.header.id, ev_type: "1", ev_enabled: "O",
            is_instead: true, ev_qual: "<>", ev_action: "({QUERY :targetList <>})",
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_depend(ids: &[Oid], env: &Environment) -> Result<Vec<Row>> {
    let mut edges = Edges::default();
    relations(&Class::all_of(ids, env)).for_each(|relation| edges.add_relation(relation, env));
    user_types::among(ids, env).for_each(|ty| edges.add_user_type(ty));
    if ids.contains(&PG_EXTENSION) {
        for extension in env.snapshot.extensions(env.database).filter(|it| it.schema != Oid::PG_CATALOG) {
            edges.add((PG_EXTENSION, extension.header.id, 0), (PG_NAMESPACE, extension.schema, 0), NORMAL);
        }
        for routine in Routine::functions() {
            if let Some(extension) = routine.function.and_then(|function| env.extension_of(function)) {
                edges.add((PG_PROC, Oid(routine.oid), 0), (PG_EXTENSION, extension.header.id, 0), MEMBER);
            }
        }
    }
    let rows = edges.0.into_iter().map(|(from, to, kind)| {
        // Descriptors list the schemas and types that constants name among their relations.
        let catalog = match env.snapshot.get(to.1) {
            _ if to.0 != PG_CLASS => to.0,
            Some(Descriptor::Schema(_)) => PG_NAMESPACE,
            _ => NamedType::by_oid(to.1.0, env).map_or(PG_CLASS, |_| PG_TYPE),
        };
        row! {
            classid: from.0, objid: from.1, objsubid: i32::from(from.2), refclassid: catalog, refobjid: to.1,
            refobjsubid: i32::from(to.2), deptype: kind,
        }
    });
    collect_rows(rows, env)
}

/// Pairs of a dependent object and what it depends on, with the kind of dependency.
#[derive(Default)]
struct Edges(BTreeSet<(Address, Address, &'static str)>);

impl Edges {
    fn add(&mut self, from: Address, to: Address, kind: &'static str) {
        self.0.insert((from, to, kind));
    }

    /// Adds dependencies on some columns of a relation, or on the relation itself if there are none.
    fn add_columns(&mut self, from: Address, relation: Oid, columns: &[ColumnId], kind: &'static str) {
        let numbers = columns.iter().map(|column| column.0).chain(columns.is_empty().then_some(0));
        numbers.for_each(|number| self.add(from, (PG_CLASS, relation, number), kind));
    }

    fn add_type(&mut self, from: Address, ty: DeclaredType) {
        if ty.user_type().is_some() {
            self.add(from, (PG_TYPE, Oid(ty.oid()), 0), NORMAL);
        }
    }

    /// A call of an extension's function depends on the extension as a whole.
    fn add_expression(&mut self, from: Address, expr: &StoredExpr) {
        expr.relations().filter(|id| *id >= Oid::FIRST_USER).for_each(|id| self.add(from, (PG_CLASS, id, 0), NORMAL));
        expr.types().for_each(|id| self.add(from, (PG_TYPE, id, 0), NORMAL));
        expr.extensions().for_each(|id| self.add(from, (PG_EXTENSION, id, 0), NORMAL));
    }

    fn add_relation(&mut self, relation: Relation<'_>, env: &Environment) {
        let from = (PG_CLASS, relation.id(), 0);
        match relation {
            Relation::Index(table, index) => return self.add_index(table, index),
            Relation::Table(table) => self.add_table(table),
            Relation::View(view) => self.add_view(view, env),
            Relation::Sequence(sequence) => {
                let kind = if env.snapshot.is_identity(sequence) { INTERNAL } else { AUTOMATIC };
                sequence.owned_by.iter().for_each(|owner| self.add_columns(from, owner.table, &[owner.column], kind));
            }
        }
        self.add(from, (PG_NAMESPACE, relation.header().parent, 0), NORMAL);
    }

    fn add_table(&mut self, table: &Table) {
        let id = table.header.id;
        for (_, column) in table.visible_columns() {
            self.add_type((PG_CLASS, id, column.id.0), column.declared());
            let (expr, kind) = match &column.default {
                Some(ColumnDefault::Expression(expr)) => (expr, AUTOMATIC),
                Some(ColumnDefault::Generated(expr)) => (expr, INTERNAL),
                Some(ColumnDefault::Identity { .. }) | None => continue,
            };
            let from = (PG_ATTRDEF, default_id(id, column.id), 0);
            self.add_columns(from, id, &[column.id], kind);
            expr.columns().for_each(|input| self.add_columns(from, id, &[input], NORMAL));
            self.add_expression(from, expr);
        }
        for constraint in Constraint::all(table) {
            let from = (PG_CONSTRAINT, constraint.id(), 0);
            self.add_columns(from, id, &constraint.columns(), AUTOMATIC);
            match constraint {
                Constraint::PrimaryKey(_) | Constraint::Unique(_) => {}
                Constraint::Check(check) => {
                    check.expr.columns().for_each(|column| self.add_columns(from, id, &[column], NORMAL));
                    self.add_expression(from, &check.expr);
                }
                Constraint::ForeignKey(key) => {
                    self.add_columns(from, key.referenced_table, &key.referenced_columns, NORMAL);
                    self.add(from, (PG_CLASS, key.referenced_index, 0), NORMAL);
                }
            }
        }
    }

    fn add_index(&mut self, table: &Table, index: &Index) {
        let from = (PG_CLASS, index.id, 0);
        if let Some(constraint) = index.constraint {
            return self.add(from, (PG_CONSTRAINT, constraint, 0), INTERNAL);
        }
        let listed: Vec<_> = index.key_columns().chain(index.include.iter().copied()).collect();
        self.add_columns(from, table.header.id, &listed, AUTOMATIC);
        for expr in index.expressions() {
            expr.columns().for_each(|column| self.add_columns(from, table.header.id, &[column], AUTOMATIC));
            self.add_expression(from, expr);
        }
    }

    fn add_view(&mut self, view: &View, env: &Environment) {
        let (id, from) = (view.header.id, (PG_REWRITE, view.header.id, 0));
        (1..).zip(&view.columns).for_each(|(number, column)| self.add_type((PG_CLASS, id, number), column.declared()));
        self.add(from, (PG_CLASS, id, 0), INTERNAL);
        self.add(from, (PG_CLASS, id, 0), NORMAL);
        for source in view.sources.iter().filter(|source| source.relation >= Oid::FIRST_USER) {
            self.add_columns(from, source.relation, &Vec::from_iter(source.used.iter().copied()), NORMAL);
            // `pg_dump` adds primary keys after the data, and so must define such a view in two steps.
            let table = env.snapshot.table(source.relation).filter(|_| source.needs_primary_key);
            let key = table.and_then(|table| table.primary_index().constraint);
            key.into_iter().for_each(|key| self.add(from, (PG_CONSTRAINT, key, 0), NORMAL));
        }
        view.types.iter().for_each(|ty| self.add(from, (PG_TYPE, ty.id, 0), NORMAL));
        view.extensions.iter().for_each(|extension| self.add(from, (PG_EXTENSION, *extension, 0), NORMAL));
    }

    fn add_user_type(&mut self, ty: &UserType) {
        let from = (PG_TYPE, ty.header.id, 0);
        self.add(from, (PG_NAMESPACE, ty.header.parent, 0), NORMAL);
        self.add((PG_TYPE, ty.array_id(), 0), from, INTERNAL);
        let Some(domain) = ty.domain() else { return };
        self.add_type(from, domain.base);
        domain.default.iter().for_each(|expr| self.add_expression(from, expr));
        for check in &domain.checks {
            self.add((PG_CONSTRAINT, check.id, 0), from, AUTOMATIC);
            self.add_expression((PG_CONSTRAINT, check.id, 0), &check.expr);
        }
    }
}
