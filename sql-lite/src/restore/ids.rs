//! Replaces the OIDs and storage ids of restored descriptors.
//!
//! Both kinds of id come from one counter, so one map serves both. The map preserves their order, and with it the order
//! of all keys. The ids of built-in objects do not change, nor in the restore of a cluster those of the initial
//! databases and schemas.
//!
//! The `visit` functions name every field, so a new field does not compile until it is handled here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_backup::{PrefixRewrite, SqlPlan, SqlScope};
use flotilla_sql_types::codec::data_span;
use flotilla_sql_types::schema::{
    Check, Column, ColumnDefault, Database, Defaults, Descriptor, Domain, DomainUse, Extension, ForeignKey, Fragment,
    Header, Index, IndexKey, KeyPart, Label, Oid, Publication, Schema, Sequence, SequenceOwner, StorageId, StoredExpr,
    Table, TypeDefinition, UserType, View, ViewColumn, ViewSource, ViewType,
};
use flotilla_sql_types::value::{BaseType, Type};
use flotilla_types::KeySpan;

/// The new id for each id in the backup.
pub(super) struct IdMap(BTreeMap<u32, u32>);

/// Returns the number of new ids that `descriptors` need.
pub(super) fn count(descriptors: &[Descriptor], scope: &SqlScope) -> u64 {
    replaced_ids(descriptors, scope).len() as u64
}

fn replaced_ids(descriptors: &[Descriptor], scope: &SqlScope) -> BTreeSet<u32> {
    let mut ids = BTreeSet::new();
    for descriptor in descriptors {
        visit(&mut descriptor.clone(), &mut |id| ids.extend([*id]));
        // An array type keeps the id after that of its elements.
        if let Descriptor::Type(user_type) = descriptor {
            ids.insert(user_type.array_id().0);
        }
    }
    let mut ids = ids.split_off(&Oid::FIRST_USER.0);
    // The copy of an initial database exists next to the original.
    if matches!(scope, SqlScope::Database { .. }) {
        ids.extend(descriptors.iter().map(|descriptor| descriptor.header().id.0));
    }
    ids
}

impl IdMap {
    /// Assigns consecutive ids, of which the caller has reserved [`count`]. A standby keeps all ids.
    pub(super) fn new(descriptors: &[Descriptor], scope: &SqlScope, first_id: u32) -> Self {
        let (ids, keeps_ids) = (replaced_ids(descriptors, scope), matches!(scope, SqlScope::Standby { .. }));
        Self(ids.into_iter().zip(0..).map(|(old, rank)| (old, if keeps_ids { old } else { first_id + rank })).collect())
    }

    /// Makes the references to some types lead to those of the cluster instead.
    pub(super) fn reusing(mut self, types: &BTreeMap<Oid, Oid>) -> Self {
        self.0.extend(types.iter().map(|(old, new)| (old.0, new.0)));
        self
    }

    fn get(&self, old: u32) -> u32 {
        if old < Oid::FIRST_USER.0 && !self.0.contains_key(&old) { old } else { self.0[&old] }
    }

    pub(super) fn apply(&self, descriptors: &mut [Descriptor]) {
        for descriptor in descriptors {
            visit(descriptor, &mut |id| *id = self.get(*id));
        }
    }

    /// Returns where the data of `descriptors` goes. They must still have their old ids.
    pub(super) fn plan(&self, descriptors: &[Descriptor]) -> SqlPlan {
        let storage: BTreeSet<_> = descriptors.iter().flat_map(Descriptor::storage).collect();
        let tables = descriptors.iter().filter(|descriptor| descriptor.may_have_policy());
        let new_span = |relation: Oid| data_span(&[self.get(relation.0)]);
        let bounds = storage.first().zip(storage.last());
        SqlPlan {
            span: bounds.map(|(first, last)| KeySpan { start: new_span(first.0).start, end: new_span(last.0).end }),
            storage: storage.iter().map(|(relation, storage)| self.rewrite([relation.0, storage.short()])).collect(),
            tables: tables.map(|table| self.rewrite([table.header().id.0])).collect(),
        }
    }

    fn rewrite<const N: usize>(&self, old: [u32; N]) -> PrefixRewrite {
        PrefixRewrite { from: data_span(&old).start, to: data_span(&old.map(|id| self.get(id))).start }
    }
}

/// Replaces each id that a descriptor defines or refers to.
pub(super) fn replace_ids(descriptor: &mut Descriptor, new_id: &mut dyn FnMut(Oid) -> Oid) {
    visit(descriptor, &mut |id| *id = new_id(Oid(*id)).0);
}

type Visitor<'a> = &'a mut dyn FnMut(&mut u32);

/// Calls `visitor` for each id that a descriptor defines or refers to.
fn visit(descriptor: &mut Descriptor, visitor: Visitor<'_>) {
    let Header { id, parent, version: _, epochs: _, name: _, owner: _, grants: _, comment: _ } =
        descriptor.header_mut();
    visitor(&mut id.0);
    visitor(&mut parent.0);
    match descriptor {
        Descriptor::Database(database) => {
            let Database { header: _, regions: _, locale: _ } = **database;
        }
        Descriptor::Schema(schema) => {
            let Schema { header: _ } = **schema;
        }
        Descriptor::Defaults(row) => {
            let Defaults { header, scope, kind, settings: _ } = Arc::make_mut(row);
            visitor(&mut scope.0);
            header.name = Defaults::key(*scope, *kind, &header.owner);
        }
        Descriptor::Table(table) => visit_table(Arc::make_mut(table), visitor),
        Descriptor::View(view) => visit_view(Arc::make_mut(view), visitor),
        Descriptor::Sequence(sequence) => visit_sequence(Arc::make_mut(sequence), visitor),
        Descriptor::Extension(extension) => {
            let Extension { schema, header: _ } = Arc::make_mut(extension);
            visitor(&mut schema.0);
        }
        Descriptor::Publication(publication) => {
            let Publication { members, header: _, actions: _ } = Arc::make_mut(publication);
            if let Some(members) = members {
                for (mut table, mut id) in std::mem::take(members) {
                    visitor(&mut table.0);
                    visitor(&mut id.0);
                    members.insert(table, id);
                }
            }
        }
        Descriptor::Type(user_type) => visit_user_type(Arc::make_mut(user_type), visitor),
    }
}

fn visit_table(table: &mut Table, visitor: Visitor<'_>) {
    let Table {
        columns,
        indexes,
        checks,
        foreign_keys,
        disabled_keys,
        loaded_over,
        loaded_after: _,
        history: _,
        locality: _,
        homing: _,
        header: _,
        next_column_id: _,
        row_id_offset: _,
        annotations: _,
    } = table;
    // This storage no longer exists, and a restore may give its id to another.
    *loaded_over = None;
    // Some of these keys may no longer exist either. A restored table enforces all of its keys.
    disabled_keys.clear();
    for Column {
        default,
        ty,
        domain,
        id: _,
        name: _,
        not_null: _,
        was_nullable: _,
        missing_value: _,
        comment: _,
        annotations: _,
    } in columns
    {
        visit_type(ty, domain, visitor);
        match default {
            Some(ColumnDefault::Expression(expr) | ColumnDefault::Generated(expr)) => visit_expr(expr, visitor),
            Some(ColumnDefault::Identity { sequence, always: _ }) => visitor(&mut sequence.0),
            None => {}
        }
    }
    for Check { id, expr, name: _, validated: _, no_inherit: _, comment: _ } in checks {
        visitor(&mut id.0);
        visit_expr(expr, visitor);
    }
    indexes.iter_mut().for_each(|index| visit_index(index, visitor));
    foreign_keys.iter_mut().for_each(|key| visit_foreign_key(key, visitor));
}

fn visit_index(index: &mut Index, visitor: Visitor<'_>) {
    let Index {
        id,
        storage,
        keys,
        predicate,
        constraint,
        name: _,
        include: _,
        unique: _,
        nulls_not_distinct: _,
        state: _,
        comment: _,
        annotations: _,
    } = index;
    visitor(&mut id.0);
    visit_storage(storage, visitor);
    constraint.iter_mut().for_each(|id| visitor(&mut id.0));
    predicate.iter_mut().for_each(|expr| visit_expr(expr, visitor));
    for IndexKey { part, descending: _, nulls_first: _, operator_class: _, annotations: _ } in keys {
        match part {
            KeyPart::Expression(expr, ty) => {
                visit_expr(expr, visitor);
                visit_type(ty, &mut None, visitor);
            }
            KeyPart::Column(_) => {}
        }
    }
}

fn visit_foreign_key(key: &mut ForeignKey, visitor: Visitor<'_>) {
    let ForeignKey {
        id,
        referenced_table,
        referenced_index,
        name: _,
        columns: _,
        referenced_columns: _,
        match_full: _,
        on_delete: _,
        on_update: _,
        deferral: _,
        validated: _,
        comment: _,
    } = key;
    for id in [id, referenced_table, referenced_index] {
        visitor(&mut id.0);
    }
}

fn visit_view(view: &mut View, visitor: Visitor<'_>) {
    let View { columns, sources, types, extensions, header: _, query: _, literals: _, options: _, keeps_form: _ } =
        view;
    for mut id in std::mem::take(extensions) {
        visitor(&mut id.0);
        extensions.insert(id);
    }
    for ViewColumn { ty, domain, name: _, collation: _, comment: _ } in columns {
        visit_type(ty, domain, visitor);
    }
    for ViewType { id, names: _, array_names: _, literals: _, array_literals: _ } in types {
        visitor(&mut id.0);
    }
    for ViewSource { relation, name: _, columns: _, used: _, needs_primary_key: _ } in sources {
        visitor(&mut relation.0);
    }
}

fn visit_storage(storage: &mut StorageId, visitor: Visitor<'_>) {
    let mut id = storage.short();
    visitor(&mut id);
    *storage = StorageId(id.into());
}

fn visit_sequence(sequence: &mut Sequence, visitor: Visitor<'_>) {
    let Sequence {
        storage,
        owned_by,
        header: _,
        ty: _,
        start: _,
        first: _,
        increment: _,
        min: _,
        max: _,
        cache: _,
        cycle: _,
        is_unlogged: _,
    } = sequence;
    visit_storage(storage, visitor);
    if let Some(SequenceOwner { table, column: _ }) = owned_by {
        visitor(&mut table.0);
    }
}

fn visit_user_type(UserType { definition, header: _ }: &mut UserType, visitor: Visitor<'_>) {
    match definition {
        TypeDefinition::Enum(labels) => {
            for Label { id, key: _, name: _, sort_order: _, is_uncommitted: _ } in labels {
                visitor(&mut id.0);
            }
        }
        TypeDefinition::Domain(Domain { base, default, checks, collation: _, not_null: _ }) => {
            visit_type(&mut base.ty, &mut base.domain, visitor);
            default.iter_mut().for_each(|expr| visit_expr(expr, visitor));
            for check in checks {
                visitor(&mut check.id.0);
                visit_expr(&mut check.expr, visitor);
            }
        }
    }
}

fn visit_type(ty: &mut Type, domain: &mut Option<DomainUse>, visitor: Visitor<'_>) {
    if let BaseType::Enum(id) = &mut ty.base {
        visitor(id);
    }
    domain.iter_mut().for_each(|domain| visitor(&mut domain.id.0));
}

fn visit_expr(StoredExpr(fragments): &mut StoredExpr, visitor: Visitor<'_>) {
    for fragment in fragments {
        match fragment {
            Fragment::Relation(id) | Fragment::Type(id) | Fragment::Function { extension: id, name: _ } => {
                visitor(&mut id.0)
            }
            Fragment::TypeLiteral { id, is_array: _ } => visitor(&mut id.0),
            Fragment::Enum { ty, value: _ } => visit_type(ty, &mut None, visitor),
            Fragment::Objects { ids, kind: _, lower_bound: _ } => {
                ids.iter_mut().flatten().for_each(|id| visitor(&mut id.0))
            }
            Fragment::Routines { names, lower_bound: _ } => {
                names.iter_mut().flatten().filter_map(|(id, _)| id.as_mut()).for_each(|id| visitor(&mut id.0));
            }
            Fragment::Sql(_) | Fragment::Column(_) | Fragment::Row => {}
        }
    }
}
