//! Finds the conflicts between a schema change that adds a dependency and a concurrent one that removes its target.
//!
//! A view or a stored expression can name a relation on which its creator has no privilege. Creating one therefore does
//! not write that relation's descriptor. That would abort all transactions that use the relation, and a loop of such
//! statements would keep its owner from committing a `REVOKE`.

use crate::error::Result;
use crate::schema::{ColumnDefault, ColumnId, Descriptor, Index, Oid, Snapshot, StoredExpr, Table};

/// Fails with a retryable error if one of `dependents` needs something that has changed between `base` and `changed`.
pub(super) fn check<'a>(
    dependents: impl Iterator<Item = &'a Descriptor>,
    base: &Snapshot,
    changed: &Snapshot,
) -> Result<()> {
    for (relation, column) in dependents.flat_map(dependencies) {
        if let Some(old) = base.get(relation)
            && is_broken(old, changed.get(relation), column)
        {
            return Err(old.conflict());
        }
    }
    Ok(())
}

/// Returns the relations and columns that a view's query or a table's expressions refer to.
fn dependencies(descriptor: &Descriptor) -> Vec<(Oid, Option<ColumnId>)> {
    let mut found = Vec::new();
    match descriptor {
        Descriptor::Table(table) => {
            let defaults = table.columns.iter().filter_map(|column| match &column.default {
                Some(ColumnDefault::Expression(expr) | ColumnDefault::Generated(expr)) => Some(expr),
                _ => None,
            });
            let checks = table.checks.iter().map(|check| &check.expr);
            let expressions = defaults.chain(checks).chain(table.indexes.iter().flat_map(Index::expressions));
            found.extend(expressions.flat_map(StoredExpr::relations).map(|relation| (relation, None)));
        }
        Descriptor::View(view) => {
            for source in &view.sources {
                found.push((source.relation, None));
                found.extend(source.used.iter().map(|column| (source.relation, Some(*column))));
            }
        }
        Descriptor::Database(_) | Descriptor::Schema(_) | Descriptor::Sequence(_) => {}
    }
    found
}

fn is_broken(old: &Descriptor, new: Option<&Descriptor>, column: Option<ColumnId>) -> bool {
    let type_in = |table: &Table| table.columns.iter().find(|it| Some(it.id) == column).map(|it| it.ty);
    match (old, new) {
        (_, None) => true,
        (Descriptor::Table(old), Some(Descriptor::Table(new))) => type_in(old) != type_in(new),
        // Two views could otherwise come to read each other.
        (Descriptor::View(old), Some(Descriptor::View(new))) => old.sources != new.sources,
        _ => false,
    }
}
