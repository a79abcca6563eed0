//! The page of SQL tables and keyspaces, with the size and the placement of their ranges.

use std::cmp::Reverse;

use flotilla_proto::internal::SpanSummary;
use flotilla_sql_lite::KeyNames;
use flotilla_types::{Key, KeySpan, keys};
use serde_json::{Value, json};

/// Maximum number of tables for which sizes are requested, and of those on the page.
const TABLES_MAX: usize = 50_000;
const ROWS_MAX: usize = 200;

/// A table, or else a keyspace.
pub(super) struct Object {
    is_table: bool,
    name: String,
    pub(super) span: KeySpan,
}

/// Returns the tables and keyspaces whose names contain `filter`, in key order.
pub(super) fn objects(names: &KeyNames, etcd_keyspaces: &[String], filter: &str) -> Vec<Object> {
    let keyspace = |name: &str, start: Key, end| (name.to_owned(), KeySpan { start, end });
    let internal = [
        keyspace("system records", keys::SYSTEM, keys::SQL),
        keyspace("SQL catalog", keys::SQL, keys::SQL_TABLES),
        keyspace("locks, queues and topics", keys::COORDINATION, keys::ETCD),
        keyspace("application keys", keys::USER, Key::MAX),
    ];
    let etcd = etcd_keyspaces.iter().map(|name| (format!("etcd:{name}"), keys::etcd_span(name)));
    let keyspaces = etcd.chain(internal).map(|(name, span)| Object { is_table: false, name, span });
    let all = keyspaces.chain(names.tables().map(|(name, span)| Object { is_table: true, name, span }));
    let mut objects = Vec::from_iter(all.filter(|object| object.name.contains(filter)).take(TABLES_MAX));
    objects.sort_by(|a, b| a.span.start.cmp(&b.span.start));
    objects
}

/// Returns the largest tables and keyspaces. `summaries` has an entry for each of the `objects`.
pub(super) fn to_json(objects: &[Object], summaries: &[SpanSummary]) -> Value {
    let mut all = Vec::from_iter(objects.iter().zip(summaries));
    all.sort_by_key(|(object, sum)| (Reverse((sum.own_bytes, sum.shared_bytes)), &object.name));
    let (tables, keyspaces): (Vec<_>, Vec<_>) = all.into_iter().partition(|(object, _)| object.is_table);
    let row = |(object, summary): &(&Object, &SpanSummary)| {
        json!({
            "name": object.name,
            "prefix": object.span.start.to_string(),
            "ranges": summary.ranges,
            "ranges_with_problems": summary.ranges_with_problems,
            "own_bytes": summary.own_bytes,
            "shared_bytes": summary.shared_bytes,
            "nodes": summary.stores,
            "leaders": summary.leaders,
        })
    };
    let [table_rows, keyspace_rows] =
        [&tables, &keyspaces].map(|all| Value::from_iter(all.iter().take(ROWS_MAX).map(row)));
    json!({ "table_count": tables.len(), "tables": table_rows, "keyspaces": keyspace_rows })
}
