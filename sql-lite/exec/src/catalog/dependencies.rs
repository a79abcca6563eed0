//! Finds the conflicts between a schema change that adds a dependency and a concurrent one that removes its target.
//!
//! A view or a stored expression can name a relation on which its creator has no privilege. Creating one therefore does
//! not write that relation's descriptor. Such a write would conflict with the owner's changes, so an unprivileged
//! user could repeat it to keep the owner from committing a `REVOKE`. It only takes the lock of a reader.
//!
//! The two schema changes thus write different descriptors, and comparing descriptor versions does not reveal their
//! conflict. [`check`] is called in both directions instead: for a transaction's descriptors against the concurrent
//! changes, and for the concurrently changed descriptors against its own changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{
    ColumnDefault, ColumnId, Descriptor, Domain, Index, Oid, Snapshot, StoredExpr, Table, UserType,
};

/// Fails with a serialization failure if one of `dependents` has gained a reference to a relation or column that was
/// dropped or changed incompatibly. `base` is the catalog before both schema changes, and `changed` is the catalog
/// after the one that did not write `dependents`.
pub(super) fn check<'a>(
    dependents: impl Iterator<Item = &'a Descriptor>,
    base: &Snapshot,
    changed: &Snapshot,
) -> Result<()> {
    let dependents = Vec::from_iter(dependents);
    check_computed(&dependents, base, changed)?;
    for (relation, column) in dependents.iter().flat_map(|new| added(base.get(new.header().id), new)) {
        if let Some(old) = base.get(relation)
            && is_broken(old, changed.get(relation), column)
        {
            return Err(old.conflict());
        }
        // A new column of a domain was not validated for a new constraint of that domain, or of one of its base types.
        let base_of = |derived: &&Arc<UserType>| base.user_type(derived.domain()?.base.domain?.id);
        for old in std::iter::successors(base.user_type(relation).filter(|_| column.is_some()), base_of) {
            let new = changed.user_type(old.header.id).and_then(|new| new.domain());
            if old.domain().zip(new).is_some_and(|(old, new)| has_new_constraint(old, new)) {
                return Err(Descriptor::Type(Arc::clone(old)).conflict());
            }
        }
    }
    Ok(())
}

/// Fails if a new index or generated column applies a domain that has gained a constraint, even a `NOT VALID` one.
fn check_computed(dependents: &[&Descriptor], base: &Snapshot, changed: &Snapshot) -> Result<()> {
    let mut pending = Vec::new();
    for dependent in dependents {
        if let Descriptor::Table(table) = dependent {
            let old = base.table(table.header.id).map(|old| computed_types(old)).unwrap_or_default();
            pending.extend(&computed_types(table) - &old);
        }
    }
    let mut seen = BTreeSet::new();
    while let Some(id) = pending.pop() {
        let known = base.get(id).or_else(|| dependents.iter().copied().find(|it| it.header().id == id));
        let Some(descriptor @ Descriptor::Type(old)) = known.filter(|_| seen.insert(id)) else { continue };
        if let Some((old, new)) = old.domain().zip(changed.user_type(id).and_then(|new| new.domain())) {
            let has_new_check = new.checks.iter().any(|check| old.checks.iter().all(|it| it.id != check.id));
            if has_new_check || (new.not_null && !old.not_null) {
                return Err(descriptor.conflict());
            }
        }
        pending.extend(descriptor.used_types());
    }
    Ok(())
}

/// Returns the types that the indexes and the generated columns of `table` cast to.
pub fn computed_types(table: &Table) -> BTreeSet<Oid> {
    let generated = table.columns.iter().filter_map(|column| match &column.default {
        Some(ColumnDefault::Generated(expr)) => Some(expr),
        _ => None,
    });
    table.indexes.iter().flat_map(Index::expressions).chain(generated).flat_map(StoredExpr::types).collect()
}

/// Returns whether one of the [`dependencies`] of `descriptor` is temporary.
pub fn depends_on_temporary(descriptor: &Descriptor) -> bool {
    dependencies(descriptor).iter().any(|(id, _)| id.is_temporary())
}

/// Returns the [`dependencies`] that `new` has and `old` has not.
pub(super) fn added(old: Option<&Descriptor>, new: &Descriptor) -> BTreeSet<(Oid, Option<ColumnId>)> {
    &dependencies(new) - &old.map(dependencies).unwrap_or_default()
}

/// Returns the relations and columns that a view's query or a table's expressions refer to. A column of `None` stands
/// for a dependency on the relation itself. Also returns the extensions and types that are used, and each domain again
/// with the columns that have it. The base type of a domain counts as that of a column.
fn dependencies(descriptor: &Descriptor) -> BTreeSet<(Oid, Option<ColumnId>)> {
    let mut found: BTreeSet<_> =
        descriptor.used_types().union(&descriptor.used_extensions()).map(|id| (*id, None)).collect();
    match descriptor {
        Descriptor::Type(user_type) => {
            let expressions = user_type.domain().into_iter().flat_map(Domain::expressions);
            found.extend(expressions.flat_map(StoredExpr::relations).map(|relation| (relation, None)));
            found.extend(user_type.domain().and_then(|it| it.base.domain).map(|base| (base.id, Some(ColumnId(1)))));
        }
        Descriptor::Table(table) => {
            found.extend(table.columns.iter().filter_map(|column| Some((column.domain?.id, Some(column.id)))));
            found.extend(table.expressions().flat_map(StoredExpr::relations).map(|relation| (relation, None)));
        }
        Descriptor::Extension(extension) => found.extend([(extension.schema, None), (extension.header.parent, None)]),
        Descriptor::Publication(publication) => found.extend([(publication.header.parent, None)]),
        Descriptor::View(view) => {
            for source in &view.sources {
                found.insert((source.relation, None));
                found.extend(source.used.iter().map(|column| (source.relation, Some(*column))));
            }
        }
        Descriptor::Database(_) | Descriptor::Schema(_) | Descriptor::Defaults(_) | Descriptor::Sequence(_) => {}
    }
    found
}

/// Returns whether `new` promises more about the stored values than `old` does.
fn has_new_constraint(old: &Domain, new: &Domain) -> bool {
    let was_validated = |id: Oid| old.checks.iter().any(|check| check.id == id && check.validated);
    (new.not_null && !old.not_null) || new.checks.iter().any(|check| check.validated && !was_validated(check.id))
}

/// Returns whether the change from `old` to `new` breaks a dependency: the relation was dropped (`new` is `None`), the
/// table's `column` was dropped or changed its type, or the view's sources changed.
fn is_broken(old: &Descriptor, new: Option<&Descriptor>, column: Option<ColumnId>) -> bool {
    let type_in = |table: &Table| table.columns.iter().find(|it| Some(it.id) == column).map(|it| it.declared());
    match (old, new) {
        (_, None) => true,
        (Descriptor::Table(old), Some(Descriptor::Table(new))) => type_in(old) != type_in(new),
        // Otherwise, two concurrent `CREATE OR REPLACE VIEW` statements could make two views read each other.
        (Descriptor::View(old), Some(Descriptor::View(new))) => old.sources != new.sources,
        _ => false,
    }
}
