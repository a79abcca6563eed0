//! Audits, which read the catalog and all tables in one snapshot and check them outside the database.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_sql_lite::{SqlError, data_span};
use flotilla_types::{Key, KeySpan, keys};
use rand::RngExt;

use super::client::Client;
use super::loads;
use super::model::Model;
use super::schema_changes::{PREFIX, Rule};
use super::writes::{ACCOUNTS, INITIAL_BALANCE};
use crate::sql::Recorder;

const TABLES: [&str; 4] = ["accounts", "ledger", "parents", "children"];
/// Time limit for reading the whole SQL keyspace.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// Lists the tables and the complete indexes, the constraints, the added columns, and `size`, each with whether it is a
/// rule that holds for all rows.
const CATALOG_QUERY: &str = "SELECT relname, true FROM pg_class WHERE relname LIKE 'object%' \
    AND oid NOT IN (SELECT indexrelid FROM pg_index WHERE NOT indisvalid) \
    UNION ALL SELECT conname, convalidated FROM pg_constraint WHERE conname LIKE 'object%' \
    UNION ALL SELECT attname, false FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid \
    WHERE attname LIKE 'object%' AND relname IN ('accounts', 'ledger', 'parents', 'children') \
    UNION ALL SELECT attname, attnotnull FROM pg_attribute WHERE attrelid = 'children'::regclass AND attname = 'size'";

/// The contents of a table, all of whose values are integers or NULL.
struct Table {
    columns: Vec<String>,
    rows: Vec<Vec<Option<i64>>>,
}

impl Table {
    fn new(result: &Recorder) -> Self {
        let parse = |row: Vec<String>| row.iter().map(|value| value.parse().ok()).collect();
        Self { columns: result.column_names(), rows: result.rows().into_iter().map(parse).collect() }
    }

    fn column(&self, name: &str) -> impl Iterator<Item = Option<i64>> {
        let position = self.columns.iter().position(|column| column == name).expect("the column is never dropped");
        self.rows.iter().map(move |row| row[position])
    }

    /// Returns the values of a column that are not NULL.
    fn values(&self, name: &str) -> impl Iterator<Item = i64> {
        self.column(name).flatten()
    }

    fn is_unique(&self, name: &str) -> bool {
        let mut seen = BTreeSet::new();
        self.values(name).all(|value| seen.insert(value))
    }

    fn refers_to(&self, name: &str, parents: &Self) -> bool {
        self.values(name).all(|value| parents.values("id").any(|id| id == value))
    }
}

/// What one transaction has read.
struct Snapshot {
    began: Duration,
    /// The result of `CATALOG_QUERY`.
    catalog: BTreeMap<String, bool>,
    /// In the order of `TABLES`.
    tables: Vec<Table>,
}

/// Checks one snapshot, and the indexes of a random table.
pub(super) async fn run(client: &mut Client) -> Result<(), SqlError> {
    let table = client.random.random_range(0..TABLES.len());
    audit(client, &TABLES[table..=table]).await
}

/// Checks one snapshot and all indexes, and that the jobs have left nothing behind.
pub(super) async fn run_final(client: &mut Client) -> Result<(), SqlError> {
    client.shared().model.restore_real_time_order();
    audit(client, &TABLES).await?;
    let families = client.shared().families.clone();
    for family in families {
        family.audit(client).await?;
    }
    loads::audit(client).await?;
    let invalid = client.query("SELECT indexrelid::regclass FROM pg_index WHERE NOT indisvalid", &[]).await?.rows();
    client.verify(ensure(invalid.is_empty(), || format!("no job builds the invalid indexes {invalid:?}")));
    check_storage(client).await
}

async fn audit(client: &mut Client, indexed_tables: &[&str]) -> Result<(), SqlError> {
    let (began, level) =
        (client.now(), if client.random.random_bool(0.5) { "SERIALIZABLE" } else { "REPEATABLE READ" });
    client.query(&format!("BEGIN ISOLATION LEVEL {level}"), &[]).await?;
    let mut tables = Vec::new();
    for table in TABLES {
        tables.push(Table::new(&client.query(&format!("SELECT * FROM {table}"), &[]).await?));
    }
    // The reads above may have moved the snapshot, and have the columns of the current catalog instead of its own.
    let rows = client.query(CATALOG_QUERY, &[]).await?.rows();
    let catalog = rows.iter().map(|row| (row[0].clone(), row[1] == "t")).collect();
    let snapshot = Snapshot { began, catalog, tables };
    let checked = snapshot.check(&client.shared().model);
    client.verify(checked);
    client.count("SQL snapshots checked");
    check_pushdown(client, &snapshot.tables[1]).await?;
    for table in indexed_tables {
        check_indexes(client, table).await?;
    }
    client.query("COMMIT", &[]).await.map(drop)
}

/// Checks a partial aggregation and a top-n sort against the rows that the transaction has read from the ledger.
async fn check_pushdown(client: &mut Client, ledger: &Table) -> Result<(), SqlError> {
    let mut rows: Vec<_> = ledger.values("source").zip(ledger.values("id")).collect();
    rows.sort_unstable();
    let mut groups = BTreeMap::<i64, (i64, i64)>::new();
    for (source, id) in rows.iter().filter(|(_, id)| id % 3 != 0) {
        let (count, sum) = groups.entry(*source).or_default();
        (*count, *sum) = (*count + 1, *sum + id);
    }
    let sums: Vec<_> = groups.iter().map(|(source, (count, sum))| format!("{source} {count} {sum}")).collect();
    let first = rows.iter().take(5).map(|(source, id)| format!("{source} {id}")).collect();
    client.query("SET LOCAL flotilla.pushdown = always", &[]).await?;
    for (query, expected) in [
        ("SELECT source, count(*), sum(id) FROM ledger WHERE id % 3 <> 0 GROUP BY source ORDER BY source", sums),
        ("SELECT source, id FROM ledger ORDER BY source, id LIMIT 5", first),
    ] {
        let found: Vec<_> = client.query(query, &[]).await?.rows().iter().map(|row| row.join(" ")).collect();
        client.verify(ensure(found == expected, || format!("{query} returned {found:?} instead of {expected:?}")));
    }
    client.count("SQL pushed-down queries checked");
    Ok(())
}

/// Checks that each index of a table has exactly the entries of its rows.
pub(super) async fn check_indexes(client: &mut Client, table: &str) -> Result<(), SqlError> {
    for index in client.query(&format!("CHECK TABLE {table}"), &[]).await?.rows() {
        let problem = || format!("an index has missing or dangling entries: CHECK TABLE returned {index:?}");
        client.verify(ensure(index[2..] == ["0", "0"], problem));
        client.count("SQL indexes checked");
    }
    Ok(())
}

fn ensure(holds: bool, problem: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(problem()) }
}

impl Snapshot {
    fn check(&self, model: &Model) -> Result<(), String> {
        let [accounts, ledger, parents, children] = &self.tables[..] else { unreachable!("there are four tables") };
        let names = self.catalog.keys().map(String::as_str).filter(|name| name.starts_with(PREFIX));
        model.check_objects(&names.collect(), self.began)?;
        model.check_ledger(&ledger.values("id").collect(), self.began)?;
        model.check_tickets(ledger.values("ticket"))?;
        children.values("writer").try_for_each(|writer| model.check_child(writer, self.began))?;
        check_balances(accounts, ledger)?;
        self.tables.iter().try_for_each(|table| check_added_columns(table, model))?;
        self.check_constraints(parents, children, model)
    }

    fn check_constraints(&self, parents: &Table, children: &Table, model: &Model) -> Result<(), String> {
        let violated =
            |name: &str| format!("{name} is violated: parents {:?}, children {:?}", parents.rows, children.rows);
        ensure(parents.is_unique("code"), || violated("the unique constraint on code"))?;
        ensure(children.refers_to("parent", parents), || violated("the foreign key on parent"))?;
        for (name, _) in self.catalog.iter().filter(|(_, is_valid)| **is_valid) {
            let rule = model.object(name).map_or(Some(Rule::SizeNotNull), |object| object.template.rule);
            let holds = match rule {
                None => true,
                Some(Rule::UniqueTag) => children.is_unique("tag"),
                Some(Rule::SizeNotNegative) => children.values("size").all(|size| size >= 0),
                Some(Rule::SizeNotNull) => children.column("size").all(|size| size.is_some()),
                Some(Rule::OtherIsParent) => children.refers_to("other", parents),
            };
            ensure(holds, || violated(&format!("{name} ({rule:?})")))?;
        }
        Ok(())
    }
}

/// Checks that each balance is the result of the transfers in the ledger. That also keeps the total constant.
fn check_balances(accounts: &Table, ledger: &Table) -> Result<(), String> {
    let mut expected: BTreeMap<_, _> = (1..=ACCOUNTS).map(|id| (id, INITIAL_BALANCE)).collect();
    for ((source, target), amount) in ledger.values("source").zip(ledger.values("target")).zip(ledger.values("amount"))
    {
        *expected.entry(source).or_default() -= amount;
        *expected.entry(target).or_default() += amount;
    }
    let mut found: Vec<_> = accounts.values("id").zip(accounts.values("balance")).collect();
    found.sort_unstable();
    let is_equal = found.iter().copied().eq(expected.clone());
    ensure(is_equal, || format!("the balances are {found:?}, but the ledger gives {expected:?}"))
}

/// Checks that old and new rows have the default in every added column, which no writer sets.
fn check_added_columns(table: &Table, model: &Model) -> Result<(), String> {
    for (name, object) in table.columns.iter().filter_map(|name| Some((name, model.object(name)?))) {
        if let Some(value) = table.column(name).find(|value| *value != Some(object.value)) {
            return Err(format!("column {name} has the value {value:?} instead of its default {}", object.value));
        }
    }
    Ok(())
}

/// Checks that every key of the SQL keyspace belongs to the catalog, or to storage that is in use or discarded.
async fn check_storage(client: &mut Client) -> Result<(), SqlError> {
    let query = "SELECT coalesce(indrelid, oid), relfilenode FROM pg_class LEFT JOIN pg_index ON indexrelid = oid \
        WHERE relfilenode <> 0";
    let storage = Table::new(&client.query(query, &[]).await?);
    let ids = |row: &[Option<i64>]| row.iter().flatten().map(|id| *id as u32).collect::<Vec<_>>();
    let mut used: Vec<_> = storage.rows.iter().map(|row| data_span(&ids(row))).collect();
    used.push(data_span(&[0]));
    let (router, deadline) = (client.router().clone(), client.now() + SCAN_TIMEOUT);
    let (mut start, mut at, mut unused) = (Some(keys::SQL), None, Vec::new());
    while let Some(from) = start.filter(|from| *from < keys::SQL.prefix_end()) {
        let span = KeySpan { start: from, end: keys::SQL.prefix_end() };
        let chunk = router.scan(ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at }, deadline);
        let chunk = chunk.await?;
        used.extend(chunk.rows.iter().filter_map(|row| discarded_span(&row.key)));
        let keys = chunk.rows.into_iter().map(|row| row.key);
        unused.extend(keys.filter(|key| !used.iter().any(|span| span.contains(key))));
        (start, at) = (chunk.resume, Some(chunk.timestamp));
    }
    client.verify(ensure(unused.is_empty(), || {
        format!("no descriptor refers to {} keys from {}", unused.len(), unused[0])
    }));
    Ok(())
}

/// Returns the storage that the catalog record at `key` marks as discarded, if it is such a record.
fn discarded_span(key: &Key) -> Option<KeySpan> {
    let ids = key.as_bytes().strip_prefix(data_span(&[0]).start.as_bytes())?.strip_prefix(b"g")?;
    let (relation, storage) = ids.split_first_chunk::<4>()?;
    Some(data_span(&[u32::from_be_bytes(*relation), u32::from_be_bytes(storage.try_into().ok()?)]))
}
