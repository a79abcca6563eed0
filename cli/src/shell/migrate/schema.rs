//! Notices changes of the source's schema, which its stream does not carry.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Migration;
use super::server::{Failure, Result, persist};
use super::source::{Source, USER_RELATIONS};

/// Minimum and maximum time between two comparisons. In between, they take a twentieth of the time.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(300);
const PAUSE_FACTOR: u32 = 20;

/// Returns a row for each column of the source: its name, its id, the version of its definition, and its table's file.
/// These show what a dump does not: a table or a column that has replaced an equal one, or a conversion to the same
/// type.
pub(super) async fn columns(source: &Source) -> Result<Vec<Vec<String>>> {
    let tables = format!("SELECT c.oid, c.relfilenode FROM {USER_RELATIONS} AND c.relkind = 'r'");
    let query = format!(
        "SELECT attrelid::regclass || '.' || quote_ident(attname), attrelid || '.' || attnum, \
         CASE WHEN NOT atthasmissing THEN a.xmin END, relfilenode \
         FROM ({tables}) t JOIN pg_attribute a ON attrelid = t.oid AND attnum > 0 AND NOT attisdropped"
    );
    source.server.run(&query).await
}

/// The schema that the source had when the migration began.
pub(super) struct Schema {
    statements: BTreeSet<String>,
    /// The rows of [`columns`], by their first value.
    columns: BTreeMap<String, Vec<String>>,
}

impl Schema {
    /// Fails unless `source` has this schema, now or in the exported `snapshot`.
    pub(super) async fn check(&self, source: &Source, snapshot: Option<&str>) -> Result<()> {
        let snapshot = snapshot.map(|name| format!("--snapshot={name}"));
        // A switch adds a schema and triggers.
        let arguments = ["--schema-only", "--exclude-schema=flotilla_migration"].into_iter().chain(snapshot.as_deref());
        let current = source.statements(&Vec::from_iter(arguments)).await?.into_iter().map(|it| it.sql);
        let current: BTreeSet<_> =
            current.filter(|sql| !sql.starts_with("CREATE TRIGGER flotilla_migration ")).collect();
        // A new table is followed by its owner and its constraints, which say less.
        let [added, removed] = [("now", &current, &self.statements), ("before", &self.statements, &current)].map(
            |(label, these, others)| {
                let first = these.difference(others).min_by_key(|sql| !sql.starts_with("CREATE"));
                first.map(|sql| format!("\n{label}: {sql}")).unwrap_or_default()
            },
        );
        let changed = |details: String| {
            let message = format!("the schema of the source has changed since the migration began{details}");
            Err(Failure::new(format!("{message} start over after `flotilla migrate abort`")))
        };
        if !added.is_empty() || !removed.is_empty() {
            return changed(format!("{added}{removed}\nhint: undo the change and run the command again, or"));
        }
        let is_replaced = |now: &&Vec<String>| {
            // A truncation gives the table a new file, and a grant gives the column a new version. `VACUUM FULL` does
            // both if the column was added with a default, so only the checksums cover such a column.
            self.columns
                .get(&now[0])
                .is_some_and(|old| old[1] != now[1] || (!old[2].is_empty() && old[2] != now[2] && old[3] != now[3]))
        };
        let columns = columns(source).await?;
        let replaced = columns.iter().find(is_replaced);
        replaced
            .map_or(Ok(()), |column| changed(format!(": the column {} was replaced or rewritten\nhint:", column[0])))
    }
}

impl Migration {
    pub(super) async fn original_schema(&self) -> Result<Schema> {
        let statements = self.target.run("SELECT sql FROM flotilla_migration.statements").await?;
        let columns = self.target.run("TABLE flotilla_migration.columns").await?;
        let columns = columns.into_iter().map(|row| (row[0].clone(), row)).collect();
        Ok(Schema { statements: statements.into_iter().flatten().collect(), columns })
    }

    /// Fails when the schema of the source has changed.
    pub(super) async fn watch_schema(&self) -> Result<Infallible> {
        let schema = self.original_schema().await?;
        loop {
            let began = Instant::now();
            persist(async || schema.check(&self.source, None).await).await?;
            sleep((began.elapsed() * PAUSE_FACTOR).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
        }
    }
}
