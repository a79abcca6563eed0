//! Notices changes of the source's schema, which its stream does not carry.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Migration;
use super::server::{Failure, Result, literal, persist};
use super::source::{Source, Table, USER_RELATIONS};
use super::writes::is_about_trigger;

/// Minimum and maximum time between two comparisons. In between, they take a twentieth of the time.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(300);
const PAUSE_FACTOR: u32 = 20;

/// Conditions of the source that must not hold at any time of a migration, with their messages.
pub(super) const OBSTACLES: [(&str, &str); 2] = [
    (
        "EXISTS (SELECT FROM pg_subscription, pg_database d \
         WHERE subenabled AND subdbid = d.oid AND datname = current_database())",
        "the switch could not stop the writes of a subscription: disable it",
    ),
    ("EXISTS (SELECT FROM pg_largeobject_metadata)", "large objects are not replicated: move them to bytea columns"),
];

/// Returns a row for each column of the source: its name, its id, the transaction that has last changed its definition,
/// its table's file, and the transaction that has last changed its table's definition. These show what a dump does not:
/// a table or a column that has replaced an equal one, or a conversion to the same type.
pub(super) async fn columns(source: &Source) -> Result<Vec<Vec<String>>> {
    let tables = format!("SELECT c.oid, c.relfilenode, c.xmin AS version FROM {USER_RELATIONS} AND c.relkind = 'r'");
    let query = format!(
        "SELECT attrelid::regclass || '.' || quote_ident(attname), attrelid || '.' || attnum, \
         CASE WHEN NOT atthasmissing THEN a.xmin END, relfilenode, t.version \
         FROM ({tables}) t JOIN pg_attribute a ON attrelid = t.oid AND attnum > 0 AND NOT attisdropped"
    );
    source.server.run(&query).await
}

/// A column whose values a conversion may have changed, which only a checksum can tell. See [`columns`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DoubtfulColumn {
    pub(super) name: String,
    id: String,
    version: String,
    file: String,
}

impl DoubtfulColumn {
    /// Returns the id of the column's table.
    pub(super) fn table(&self) -> Option<u32> {
        self.id.split('.').next()?.parse().ok()
    }
}

/// The schema that the source had when the migration began.
pub(super) struct Schema {
    statements: BTreeSet<String>,
    /// The rows of [`columns`], by their first value.
    columns: BTreeMap<String, Vec<String>>,
}

impl Schema {
    /// Fails unless `source` has this schema, now or in the exported `snapshot`.
    pub(super) async fn check(&self, source: &Source, snapshot: Option<&str>) -> Result<BTreeSet<DoubtfulColumn>> {
        let (changes, doubtful) = self.compare(source, snapshot).await?;
        if changes.is_empty() {
            return Ok(doubtful);
        }
        Err(Failure::new(format!(
            "the schema of the source has changed since the migration began\n{}\n\
             hint: start over after `flotilla migrate abort`; unless a column was replaced or rewritten, you can \
             instead undo the change and run the command again",
            changes.join("\n")
        )))
    }

    /// Returns a description of each change of `source`, and the result of [`Self::check`].
    pub(super) async fn compare(
        &self,
        source: &Source,
        snapshot: Option<&str>,
    ) -> Result<(Vec<String>, BTreeSet<DoubtfulColumn>)> {
        let conditions = OBSTACLES.map(|(condition, _)| condition).join(", ");
        let holds = source.server.run(&format!("SELECT {conditions}")).await?.concat();
        let obstacles = holds.iter().zip(OBSTACLES).filter(|(holds, _)| *holds == "t");
        let mut changes = Vec::from_iter(obstacles.map(|(_, (_, problem))| problem.to_owned()));
        changes.extend(self.differences(source, snapshot).await?);
        let mut doubtful = BTreeSet::new();
        for now in columns(source).await? {
            let (Some([_, old_id, old_version, old_file, _]), [name, id, version, file, table_version]) =
                (self.columns.get(&now[0]).map(Vec::as_slice), &now[..])
            else {
                continue;
            };
            // A truncation gives the table a new file, and a grant gives the column a new version. A conversion does
            // both in one transaction, but so does `VACUUM FULL` if the column was added with a default.
            let may_be_converted = version != old_version && file != old_file;
            if id != old_id || (may_be_converted && version == table_version && !old_version.is_empty()) {
                changes.push(format!("the column {name} was replaced or rewritten"));
            } else if may_be_converted {
                let [name, id, version, file] = [name, id, version, file].map(String::clone);
                doubtful.insert(DoubtfulColumn { name, id, version, file });
            }
        }
        Ok((changes, doubtful))
    }

    /// Returns the statements in which the schema of `source` differs.
    async fn differences(&self, source: &Source, snapshot: Option<&str>) -> Result<Vec<String>> {
        let snapshot = snapshot.map(|name| format!("--snapshot={name}"));
        // A switch adds a schema and triggers.
        let arguments = ["--schema-only", "--exclude-schema=flotilla_migration"].into_iter().chain(snapshot.as_deref());
        let current = source.statements(&Vec::from_iter(arguments)).await?.into_iter().map(|it| it.sql);
        let current: BTreeSet<_> = current.filter(|sql| !is_about_trigger(sql)).collect();
        let mut lines = Vec::from_iter(current.difference(&self.statements).map(|sql| format!("now: {sql}")));
        // The owner and the constraints of a new table follow it.
        lines.sort_by_key(|line| !line.starts_with("now: CREATE"));
        lines.extend(self.statements.difference(&current).map(|sql| format!("before: {sql}")));
        Ok(lines)
    }

    /// Fails when the schema of `source` has changed.
    pub(super) async fn watch(&self, source: &Source) -> Result<Infallible> {
        let mut pause = INTERVAL_MIN;
        loop {
            sleep(pause).await;
            let began = Instant::now();
            persist(async || self.check(source, None).await).await?;
            pause = (began.elapsed() * PAUSE_FACTOR).clamp(INTERVAL_MIN, INTERVAL_MAX);
        }
    }

    /// Returns the tables of `source`, unless they are no longer those of this schema.
    pub(super) async fn tables(&self, source: &Source) -> Result<Vec<Table>> {
        persist(async || {
            let tables = Table::read_all(&mut source.server.connect().await?).await?;
            self.check(source, None).await.map(|_| tables)
        })
        .await
    }
}

impl Migration {
    pub(super) async fn original_schema(&self) -> Result<Schema> {
        let statements = self.target.run("SELECT sql FROM flotilla_migration.statements").await?;
        let columns = self.target.run("TABLE flotilla_migration.columns").await?;
        let columns = columns.into_iter().map(|row| (row[0].clone(), row)).collect();
        Ok(Schema { statements: statements.into_iter().flatten().collect(), columns })
    }

    /// Records that the checksums of `columns` were equal, so that only a later conversion makes them doubtful again.
    pub(super) async fn accept_columns(&self, columns: &BTreeSet<DoubtfulColumn>) -> Result<()> {
        if columns.is_empty() {
            return Ok(());
        }
        let row =
            |it: &DoubtfulColumn| format!("({}, {}, {})", literal(&it.id), literal(&it.version), literal(&it.file));
        let update = format!(
            "UPDATE flotilla_migration.columns c SET version = v.version, file = v.file \
             FROM (VALUES {}) v (id, version, file) WHERE c.id = v.id",
            Vec::from_iter(columns.iter().map(row)).join(", ")
        );
        self.target.change(&update).await
    }
}
