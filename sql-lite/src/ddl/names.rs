//! The names that PostgreSQL generates for indexes, constraints and sequences. Migration tools rely on them.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Oid, Snapshot, Table};
use flotilla_sql_types::value::{NAME_BYTES_MAX, truncate};

/// Returns an unused name for an index or a sequence of `table`, such as `orders_customer_idx`.
pub(super) fn for_relation(snapshot: &Snapshot, table: &Table, columns: &[&str], label: &str) -> String {
    let is_taken = |name: &str| {
        snapshot.lookup(table.header.parent, name).is_some() || constraints(table).any(|(_, other)| other == name)
    };
    first_unused(table, columns, label, is_taken)
}

/// Returns a name for a check or a foreign key of `table` that no constraint in its schema has.
pub(super) fn for_constraint(snapshot: &Snapshot, table: &Table, columns: &[&str], label: &str) -> String {
    first_unused(table, columns, label, |name| !snapshot.objects_with_constraint(table.header.parent, name).is_empty())
}

/// Returns the id and name of every constraint of `table`. A constraint that has an index is listed under its id.
pub(crate) fn constraints(table: &Table) -> impl Iterator<Item = (Oid, &str)> {
    let indexes = table.indexes.iter().filter(|index| index.constraint.is_some()).map(|index| (index.id, &*index.name));
    let checks = table.checks.iter().map(|check| (check.id, &*check.name));
    indexes.chain(checks).chain(table.foreign_keys.iter().map(|key| (key.id, &*key.name)))
}

pub(super) fn find_constraint(table: &Table, name: &str) -> Option<Oid> {
    constraints(table).find(|(_, other)| *other == name).map(|(id, _)| id)
}

pub(super) fn check_constraint_unused(table: &Table, name: &str) -> Result<()> {
    if find_constraint(table, name).is_some() {
        let table = &table.header.name;
        return Err(error!(DUPLICATE_OBJECT, "constraint \"{name}\" for relation \"{table}\" already exists"));
    }
    Ok(())
}

pub(super) fn check_relation_unused(snapshot: &Snapshot, schema: Oid, name: &str) -> Result<()> {
    snapshot.lookup(schema, name).map_or(Ok(()), |_| Err(error!(DUPLICATE_TABLE, "relation \"{name}\" already exists")))
}

/// Returns `table_columns_label`, with the lowest number appended that makes the name unused.
pub(crate) fn first_unused(table: &Table, columns: &[&str], label: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let columns = columns.join("_");
    let (mut name, mut attempt) = (compose(&table.header.name, &columns, label), 0);
    while is_taken(&name) {
        attempt += 1;
        name = compose(&table.header.name, &columns, &format!("{label}{attempt}"));
    }
    name
}

/// Joins the parts with underscores. If the result is too long, the longer of the first two parts is shortened first.
fn compose(table: &str, columns: &str, label: &str) -> String {
    let available = NAME_BYTES_MAX - label.len() - 1 - usize::from(!columns.is_empty());
    let columns_bytes = columns.len().min((available / 2).max(available.saturating_sub(table.len())));
    let parts = [truncate(table, available - columns_bytes), truncate(columns, columns_bytes), label];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_are_shortened_evenly() {
        let (t, c) = (|n| "t".repeat(n), |n| "c".repeat(n));
        assert_eq!(compose("t", "", "pkey"), "t_pkey");
        assert_eq!(compose(&t(63), "", "pkey"), format!("{}_pkey", t(58)));
        assert_eq!(compose(&t(63), "id", "seq"), format!("{}_id_seq", t(56)));
        assert_eq!(compose("t", &c(99), "key"), format!("t_{}_key", c(57)));
        assert_eq!(compose(&t(40), &c(40), "fkey"), format!("{}_{}_fkey", t(29), c(28)));
        assert_eq!(compose(&"é".repeat(31), "", "idx"), format!("{}_idx", "é".repeat(29)));
    }
}
