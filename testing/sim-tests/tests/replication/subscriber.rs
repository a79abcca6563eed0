//! A model of a PostgreSQL subscriber, which is compared with the publisher's history.
//!
//! Columns named `id` or `u` have a unique index, which is checked after each change. A column that a row lacks is
//! NULL, except that the column `d7` has the default 7, and so on.

use std::collections::BTreeMap;

use flotilla_pgoutput::{Lsn, Message, Relation, Row, Value};
use flotilla_sql_replication::Tick;

use super::consumer::{Change, Consumer};
use crate::backup::harness::BackupCluster;

/// The values of a row that are not NULL, by the name of their column.
type Values = BTreeMap<String, String>;
/// The rows of each table, by its OID.
type Tables = BTreeMap<u32, Vec<Values>>;

/// Checks C5: applies what `consumer` has received to a copy of the tables, and compares them around each commit.
pub(super) fn check(sim: &mut BackupCluster, consumer: &Consumer) {
    let (transactions, position) = {
        let received = consumer.received.lock();
        (received.transactions.clone(), received.position)
    };
    let mut tables = read(sim, consumer.start);
    for (lsn, changes) in transactions {
        compare(sim, &tables, Lsn(lsn.0 - 1));
        changes.iter().for_each(|change| apply(&mut tables, change));
        compare(sim, &tables, lsn);
    }
    compare(sim, &tables, position);
}

/// Checks C4: both have received the same transactions in the interval that both cover.
pub(super) fn check_same(consumers: [&Consumer; 2]) {
    let start = consumers[0].start.max(consumers[1].start);
    let [first, second] = consumers.map(|consumer| consumer.received.lock());
    let interval = Lsn(start.0 + 1)..=first.position.min(second.position);
    let [first, second] = [&first, &second].map(|it| Vec::from_iter(it.transactions.range(interval.clone())));
    first.iter().zip(&second).for_each(|(first, second)| assert_eq!(first, second, "C4"));
    assert_eq!(first.len(), second.len(), "C4");
}

/// Returns the tables that are published at the end of the last tick that `lsn` completes.
fn read(sim: &mut BackupCluster, lsn: Lsn) -> Tables {
    let begin = format!("BEGIN AS OF SYSTEM TIME '{}'", Tick::completed_by(lsn).end());
    let list = "SELECT relid, relid::regclass FROM pg_get_publication_tables('p')";
    let mut tables = Tables::new();
    for table in sim.sql(&format!("{begin}; {list}")) {
        let (id, name) = table.split_once(' ').unwrap();
        let pairs =
            "SELECT string_agg(key || '=' || value, ',') FROM jsonb_each_text(to_jsonb(t)) WHERE key <> 'computed'";
        let values = |row: &String| {
            let pairs = row.split(',').filter_map(|pair| pair.split_once('='));
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
        };
        let rows = sim.sql(&format!("{begin}; SELECT ({pairs}) FROM {name} t"));
        tables.insert(id.parse().unwrap(), rows.iter().map(values).collect());
    }
    tables
}

fn compare(sim: &mut BackupCluster, copy: &Tables, lsn: Lsn) {
    for (id, mut expected) in read(sim, lsn) {
        let mut rows = copy.get(&id).cloned().unwrap_or_default();
        // The tests may drop this column, which a subscriber then ignores.
        if expected.iter().all(|row| !row.contains_key("spare")) {
            rows.iter_mut().for_each(|row| drop(row.remove("spare")));
        }
        add_defaults(&mut rows, expected.iter().flat_map(Values::keys));
        rows.sort();
        expected.sort();
        assert_eq!(rows, expected, "C5: table {id} at {lsn}");
    }
}

fn add_defaults<'a>(rows: &mut [Values], columns: impl Iterator<Item = &'a String>) {
    for (name, default) in columns.filter_map(|name| Some((name, name.strip_prefix('d')?))) {
        for row in &mut *rows {
            row.entry(name.clone()).or_insert_with(|| default.to_owned());
        }
    }
}

fn values(relation: &Relation, row: &Row) -> Values {
    assert_eq!(row.len(), relation.columns.len());
    let text = |(column, value): (&flotilla_pgoutput::Column, &Value)| match value {
        Value::Text(text) => Some((column.name.clone(), String::from_utf8(text.to_vec()).unwrap())),
        _ => None,
    };
    relation.columns.iter().zip(row).filter_map(text).collect()
}

fn apply(tables: &mut Tables, (lsn, message, relation): &Change) {
    let (old, new) = match message {
        Message::Insert { new, .. } => (None, Some(new)),
        Message::Update { old, new, .. } => (old.as_ref().or(Some(new)), Some(new)),
        Message::Delete { old, .. } => (Some(old), None),
        Message::Truncate { tables: ids, .. } => return ids.iter().for_each(|id| drop(tables.remove(id))),
        _ => unreachable!("{message:?} is not a change"),
    };
    let relation = relation.as_ref().unwrap();
    let rows = tables.entry(relation.id).or_default();
    add_defaults(rows, relation.columns.iter().map(|column| &column.name));
    if let Some(old) = old.map(|old| values(relation, old)) {
        let keys = || relation.columns.iter().filter(|column| column.is_key);
        // PostgreSQL finds a row by its primary key if it can, so a column that it has not been sent yet may differ.
        let matches =
            |row: &Values, name| row.get(name) == old.get(name) || (row.contains_key("id") && !row.contains_key(name));
        let found = rows.iter().position(|row| keys().all(|key| matches(row, &key.name)));
        rows.swap_remove(found.unwrap_or_else(|| panic!("C5: {} lacks {old:?} at {lsn}", relation.name)));
    }
    if let Some(new) = new.map(|new| values(relation, new)) {
        for (name, value) in new.iter().filter(|(name, _)| ["id", "u"].contains(&name.as_str())) {
            let is_unique = rows.iter().all(|row| row.get(name) != Some(value));
            assert!(is_unique, "C5: duplicate {name} in {} for {new:?} at {lsn}", relation.name);
        }
        rows.push(new);
    }
}
