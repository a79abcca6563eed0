//! The start of a migration: its checks, the schema, and the initial copy.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::Cursor;
use std::process::ExitCode;
use std::time::Duration;

use futures::future::try_join;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;

use super::server::{Failure, Result, Session, drop_slot, identifier, literal, persist};
use super::source::{Table, USER_RELATIONS};
use super::state::{Phase, Record};
use super::{Migration, report, schema};
use crate::progress;
use crate::shell::check::dump::Statement;
use crate::shell::check::{self, missing_role};
use crate::shell::connection::{Event, Request};

/// The first version whose pgoutput sends the markers of `finish`.
const VERSION_MIN: u32 = 140_000;
/// The database to which the command connects to create another.
const MAINTENANCE_DATABASE: &str = "postgres";
/// The number of statements that create objects in one transaction. The commit of a schema change can take a second.
const STATEMENTS_PER_TRANSACTION: u32 = 200;
/// The size of the messages with the data of `COPY`, in bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// Returns the phase in which a statement of the dump's section `post-data` runs.
fn due_phase(statement: &Statement) -> Phase {
    let has = |first, second| statement.starts_with(&["ALTER"]) && statement.has_phrase(first, second);
    if has("PRIMARY", "KEY") {
        // Adding it later would rewrite the table.
        Phase::Copying
    } else if (has("NOT", "VALID") && !has("FOREIGN", "KEY")) || statement.sql.starts_with("COMMENT ON CONSTRAINT") {
        // Applying a change can write old values again, which may violate such a check.
        Phase::Switched
    } else {
        Phase::Indexing
    }
}

impl Migration {
    /// Checks both databases, and creates the record. Changes nothing on the source.
    pub(super) async fn begin(&self) -> Result<()> {
        let identity = self.source.identity().await?;
        self.check_source().await?;
        report("checking the schema");
        let dump = Cursor::new(self.source.dump(&["--schema-only"]).await?);
        if check::check("schema", Box::new(dump)).await? != ExitCode::SUCCESS {
            return Err(Failure::new(
                "Flotilla would reject the statements above: remove those features from the source",
            ));
        }
        let mut schema = Vec::new();
        schema.extend(
            self.source.statements(&["--section=pre-data"]).await?.into_iter().map(|it| (Phase::Copying, it.sql)),
        );
        for statement in self.source.statements(&["--section=post-data"]).await? {
            schema.push((due_phase(&statement), statement.sql));
        }
        let (database, columns) = (&self.target.database, schema::columns(&self.source).await?);
        persist(async || {
            let mut session = match self.target.connect().await {
                Err(failure) if failure.state() == "3D000" => {
                    let mut session = self.target.connect_with(MAINTENANCE_DATABASE, &[]).await?;
                    let owner = self.create_owner(&mut session).await?;
                    session.query(&format!("CREATE DATABASE {} OWNER {owner}", identifier(database))).await?;
                    report(&format!("created the database {database}"));
                    self.target.connect().await?
                }
                session => session?,
            };
            // Only an administrator may set this, which applying the changes needs.
            session.query("SET session_replication_role = replica").await?;
            if self.has_record().await? {
                return Ok(());
            }
            let object = session.value(&format!("SELECT c.oid::regclass FROM {USER_RELATIONS} LIMIT 1")).await?;
            if !object.is_empty() {
                return Err(Failure::new(format!(
                    "the database {database} in Flotilla is not empty, but has {object}: name another with --database"
                )));
            }
            session.query("BEGIN").await?;
            for statement in Record::create(&identity, &schema, &columns) {
                session.query(&statement).await?;
            }
            session.query("COMMIT").await.map(drop)
        })
        .await
    }

    /// Returns the role that is to own the database in Flotilla, which is the source's owner if possible.
    async fn create_owner(&self, session: &mut Session) -> Result<String> {
        let owner = "SELECT datdba::regrole FROM pg_database WHERE datname = current_database()";
        let owner = self.source.server.connect().await?.value(owner).await?;
        if session.value(&format!("SELECT to_regrole({})", literal(&owner))).await?.is_empty() {
            match session.query(&format!("CREATE ROLE {owner}")).await {
                Ok(_) => report(&format!("created the role {owner}, which cannot log in and has no members")),
                Err(failure) if failure.state() == "22023" => {
                    report(&format!("warning: no role can be called {owner}, so the database will belong to you"));
                    return session.value("SELECT quote_ident(current_user)").await;
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(owner)
    }

    /// Fails with a list of all reasons why the source could not be replicated.
    async fn check_source(&self) -> Result<()> {
        self.source.server.require_writable().await?;
        let mut session = self.source.server.connect().await?;
        let tables = Table::read_all(&mut session).await?;
        let mut problems: Vec<_> =
            tables.iter().filter_map(|table| Some(format!("table {} {}", table.name, table.problem?))).collect();
        let conditions = [
            (&*format!("current_setting('server_version_num')::int < {VERSION_MIN}"), "PostgreSQL is older than 14"),
            ("current_setting('wal_level') <> 'logical'", "wal_level is not logical: set it, and restart PostgreSQL"),
            ("pg_is_in_recovery()", "the server is a standby: name its primary"),
            (
                "(SELECT count(*) FROM pg_replication_slots) >= current_setting('max_replication_slots')::int",
                "no replication slot is free: raise max_replication_slots",
            ),
            (
                "NOT (SELECT pg_has_role(datdba, 'USAGE') FROM pg_database WHERE datname = current_database())",
                "the database belongs to another role: connect as its owner, or as a superuser",
            ),
        ];
        for (condition, problem) in conditions.into_iter().chain(schema::OBSTACLES) {
            if session.value(&format!("SELECT {condition}")).await? == "t" {
                problems.push(problem.to_owned());
            }
        }
        problems.extend(self.source.connect_for_replication().await.err().map(|failure| failure.to_string()));
        if problems.is_empty() {
            if let Err(failure) = self.check_way_back(&tables).await {
                let reason = failure.to_string().lines().next().unwrap_or_default().to_owned();
                report(&format!("warning: there can be no way back, because {reason}. To have one, fix that now"));
            }
            return Ok(());
        }
        Err(Failure::new(format!("the source cannot be replicated, and was not changed:\n  {}", problems.join("\n  "))))
    }

    /// Creates the tables, and fills them from the snapshot of a new slot.
    pub(super) async fn copy(&self, record: &mut Record) -> Result<()> {
        self.run_statements(record, Phase::Copying, STATEMENTS_PER_TRANSACTION).await?;
        let (name, schema) = (&record.name, self.original_schema().await?);
        let truncated = RefCell::new(BTreeSet::new());
        let result = persist(async || {
            record.reload(&mut self.target.connect().await?).await?;
            self.remove_from_source(name).await?;
            // A table that has lost its identity since the checks must not be published.
            let mut tables = schema.tables(&self.source).await?;
            tables.sort_by_key(|table| !truncated.borrow().contains(&table.id));
            self.source.server.connect().await?.query(&Table::publish(name, &tables)).await?;
            report("creating a replication slot, which waits for the open transactions of the source");
            // The snapshot exists for as long as this connection stays idle.
            let mut holder = self.source.connect_for_replication().await?;
            let slot =
                holder.query(&format!("CREATE_REPLICATION_SLOT {name} LOGICAL pgoutput EXPORT_SNAPSHOT")).await?;
            let Some([_, lsn, snapshot, _]) = slot.first().map(Vec::as_slice) else {
                return Err(Failure::new("PostgreSQL has not returned the new slot"));
            };
            let copy = self.copy_tables(&tables, snapshot, record, &truncated);
            let copy = try_join(schema.check(&self.source, Some(snapshot)), copy);
            tokio::select! {
                biased;
                Err(failure) = holder.receive() => Err(failure),
                copied = copy => copied.and(lsn.parse().map_err(|error| Failure::new(format!("{error}")))),
            }
        })
        .await;
        // An `abort` may have run before the slot was created.
        if matches!(result, Err(Failure::TakenOver)) && !self.has_record().await? {
            self.remove_from_source(name).await?;
        }
        record.enter(Phase::Indexing, Some(result?), &self.target).await
    }

    /// Fails with a transient error if a table was truncated before its turn, and adds its id to `truncated`.
    async fn copy_tables(
        &self,
        tables: &[Table],
        snapshot: &str,
        record: &Record,
        truncated: &RefCell<BTreeSet<u32>>,
    ) -> Result<()> {
        report(&format!("copying {} tables", tables.len()));
        let bar = progress::rows_bar(tables.iter().map(|table| table.estimated_rows).sum());
        let copy = async |table: &Table| {
            let is_intact = persist(async || {
                let mut rows = 0;
                let result = self.copy_table(table, snapshot, record, &bar, &mut rows).await;
                result.inspect_err(|_| bar.dec(rows))
            });
            let restart = || {
                truncated.borrow_mut().insert(table.id);
                Failure::Transient(format!("the table {} was truncated, so the copy starts again with it", table.name))
            };
            let is_intact =
                is_intact.await.inspect_err(|_| bar.suspend(|| report(&format!("cannot copy {}", table.name))));
            is_intact?.then_some(()).ok_or_else(restart)
        };
        let copied = stream::iter(tables).map(copy).buffer_unordered(self.jobs).try_collect::<()>().await;
        let rows = bar.position();
        bar.finish_and_clear();
        copied.inspect(|()| report(&format!("copied {rows} rows")))
    }

    /// Replaces the rows of a table in one transaction. `rows` counts those that were added to `bar`. Returns `false`
    /// if the table may have been truncated, which also empties it in older snapshots. The small tables, for which that
    /// is more likely, are copied first.
    async fn copy_table(
        &self,
        table: &Table,
        snapshot: &str,
        record: &Record,
        bar: &ProgressBar,
        rows: &mut u64,
    ) -> Result<bool> {
        let (mut source, mut target) = (self.source.server.connect().await?, self.target.connect().await?);
        let (name, columns) = (&table.name, table.column_list());
        let import =
            format!("BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT {}", literal(snapshot));
        let is_emptied = format!(
            "SELECT NOT EXISTS (TABLE {name}) AND relfilenode <> pg_relation_filenode(oid) \
             FROM pg_class WHERE oid = {}",
            table.id
        );
        if source.value(&format!("{import}; {is_emptied}")).await? == "t" {
            return Ok(false);
        }
        source.send(Request::Query(&format!("COPY {name} ({columns}) TO STDOUT"))).await?;
        // The table lock orders this transaction after one of an earlier attempt, whose commit may be in flight.
        target.query(&format!("BEGIN; TRUNCATE {name}")).await?;
        target.send(Request::Query(&format!("COPY {name} ({columns}) FROM STDIN"))).await?;
        let (mut chunk, mut chunk_rows, mut is_last) = (Vec::new(), 0, false);
        while !is_last {
            match source.receive().await? {
                Event::CopyData(row) => {
                    chunk.extend_from_slice(&row);
                    chunk_rows += 1;
                }
                event => is_last = matches!(event, Event::Ready),
            }
            if is_last || chunk.len() >= CHUNK_BYTES {
                for part in chunk.chunks(CHUNK_BYTES) {
                    target.send(Request::CopyData(part)).await?;
                }
                // Flotilla ignores the data that follows an error.
                target.receive().now_or_never().transpose()?;
                bar.inc(chunk_rows);
                *rows += std::mem::take(&mut chunk_rows);
                chunk.clear();
            }
        }
        target.send(Request::CopyDone).await?;
        target.response().await.error.map_or(Ok(()), Err)?;
        record.commit(record.phase, &mut target).await.map(|()| true)
    }

    /// Adds the indexes and constraints.
    pub(super) async fn build_indexes(&self, record: &mut Record) -> Result<()> {
        report("building indexes and checking constraints");
        let rows = self.target.run(&format!("SELECT sum(greatest(c.reltuples, 0)) FROM {USER_RELATIONS}")).await?;
        // On large tables, a failure must not undo many statements.
        let is_small = rows.concat().concat().parse().is_ok_and(|rows: f64| rows < 100_000.0);
        self.run_statements(record, Phase::Indexing, if is_small { STATEMENTS_PER_TRANSACTION } else { 1 }).await?;
        self.target.run("ANALYZE").await?;
        record.enter(Phase::Following, None, &self.target).await
    }

    /// Runs the statements of the schema that are due in `phase`, `count` in each transaction, which also stores that
    /// phase. Creates the roles that they need.
    pub(super) async fn run_statements(&self, record: &Record, phase: Phase, count: u32) -> Result<()> {
        let due = format!(
            "SELECT number, sql FROM flotilla_migration.statements WHERE due_in = '{phase:?}' \
             ORDER BY number LIMIT {count} FOR UPDATE"
        );
        let bar = progress::bar(None, false);
        bar.enable_steady_tick(Duration::from_millis(200));
        let run_next = async || {
            let mut session = self.target.connect().await?;
            let record = record.reload(&mut session).await?;
            let statements = session.query(&format!("BEGIN; {due}")).await?;
            for statement in &statements {
                let [number, sql] = &statement[..] else { continue };
                bar.set_message(sql.split_whitespace().take(8).collect::<Vec<_>>().join(" "));
                let done = format!("UPDATE flotilla_migration.statements SET due_in = NULL WHERE number = {number}");
                let Err(failure) = session.query(&format!("{sql}\n;{done}")).await else { continue };
                let Failure::Rejected { text, .. } = &failure else { return Err(failure) };
                let message = text.lines().next().and_then(|line| line.split_once(":  ")).unwrap_or_default().1;
                let role = missing_role(message).ok_or_else(|| Failure::new(format!("{failure}\nin: {sql}")))?;
                drop(session);
                self.target.connect().await?.query(&format!("CREATE ROLE {}", identifier(role))).await?;
                bar.suspend(|| report(&format!("created the role {role}, which cannot log in and has no members")));
                return Ok(true);
            }
            record.commit(phase, &mut session).await.map(|()| !statements.is_empty())
        };
        while persist(&run_next).await? {}
        bar.finish_and_clear();
        Ok(())
    }

    /// Ends the stream of the slot `name` on the source, if it has one.
    pub(super) async fn end_stream(&self, name: &str) -> Result<()> {
        let query = format!(
            "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots WHERE slot_name = '{name}'"
        );
        self.source.server.connect().await?.query(&query).await.map(drop)
    }

    /// Drops the slot and the publication `name` on the source, if they exist.
    pub(super) async fn remove_from_source(&self, name: &str) -> Result<()> {
        persist(async || {
            self.end_stream(name).await?;
            let mut session = self.source.server.connect().await?;
            session.query(&format!("{}; DROP PUBLICATION IF EXISTS {name}", drop_slot(name))).await.map(drop)
        })
        .await
    }
}
