//! `migrate finish`, `migrate back` and `migrate abort`.
//!
//! A switch in either direction stops the writes to the old server in two steps. First it locks all tables. No session
//! can get around that, and the locks end with the process, even if it is killed. Once the new server is complete, the
//! switch makes the old database read-only and ends its sessions, and only then releases the locks.
//!
//! The new phase in the record decides the outcome. Before it, [`Migration::undo_switch`] undoes everything, also in a
//! later process. After it, running the command again completes the clean-up.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep, timeout};

use super::server::{APPLICATION, Failure, Result, Server, Session, drop_slot, identifier, literal, persist};
use super::source::{Table, USER_RELATIONS};
use super::state::{self, Phase, Record};
use super::{Migration, SwitchArgs, interruptible, report};

/// Time after which the transactions that delay the locks are ended, and the time between two such attempts.
const LOCK_GRACE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// `finish` stops the writes once catching up has taken less than this.
const LAG_MAX: Duration = Duration::from_secs(2);
/// Time for which a failed switch waits for Flotilla before it lets PostgreSQL take writes.
const UNDO_DELAY: Duration = Duration::from_secs(2);

/// A switch that only the new phase is missing from.
struct Prepared {
    /// The session with the table locks.
    locks: Session,
    /// The time at which the writes were stopped.
    stopped_at: Instant,
    /// The duration of the comparison of the checksums.
    compared_in: Duration,
}

/// Runs a step during which writes are stopped.
async fn within<T>(args: SwitchArgs, step: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
    let limit = humantime::format_duration(args.timeout);
    timeout(args.timeout, work).await.map_err(|_| Failure::new(format!("cannot {step} within {limit} (--timeout)")))?
}

impl Server {
    /// Returns a session that holds locks against all writes to `tables`.
    async fn lock(&self, tables: &[Table]) -> Result<Session> {
        persist(async || {
            let (mut holder, mut other) = (self.connect().await?, self.connect().await?);
            let id = holder.value("SELECT pg_backend_pid()").await?;
            let lock = if tables.is_empty() {
                String::new()
            } else {
                format!("LOCK {} IN EXCLUSIVE MODE", Table::list(tables))
            };
            let end_blockers = async {
                loop {
                    sleep(LOCK_GRACE).await;
                    other.query(&format!("SELECT pg_terminate_backend(unnest(pg_blocking_pids({id})))")).await?;
                }
            };
            let statements = format!("BEGIN; {lock}");
            tokio::select! {
                locked = holder.query(&statements) => locked,
                failed = end_blockers => failed,
            }?;
            Ok(holder)
        })
        .await
    }

    /// Makes new sessions read-only, and ends those of the applications.
    async fn make_read_only(&self) -> Result<()> {
        self.run(&format!("ALTER DATABASE {} SET default_transaction_read_only = on", identifier(&self.database)))
            .await?;
        // A session that was starting meanwhile may have read the old setting, and is listed only a moment later.
        sleep(POLL_INTERVAL).await;
        let others = format!("datname = current_database() AND application_name <> '{APPLICATION}'");
        // PostgreSQL hides the kind of a session that the user may not end. Those must fail the switch.
        let clients = "usesysid IS NOT NULL AND coalesce(backend_type, 'client backend') = 'client backend'";
        self.run(&format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others} AND {clients}"))
            .await
            .map(drop)
    }

    async fn make_writable(&self) -> Result<()> {
        self.run(&format!("ALTER DATABASE {} RESET default_transaction_read_only", identifier(&self.database)))
            .await
            .map(drop)
    }

    /// Returns the qualified and quoted names whose parts are the rows of `query`.
    async fn names(&self, query: &str) -> Result<BTreeSet<String>> {
        let rows = self.run(query).await?;
        Ok(rows.iter().map(|row| Vec::from_iter(row.iter().map(|part| identifier(part))).join(".")).collect())
    }

    /// Gives the sequences of `other` the values of this server's.
    async fn copy_sequences_to(&self, other: &Self) -> Result<()> {
        let sequences = format!("SELECT n.nspname, c.relname FROM {USER_RELATIONS} AND c.relkind = 'S'");
        for names in Vec::from_iter(self.names(&sequences).await?).chunks(500) {
            let read = |name: &String| format!("SELECT {}, last_value, is_called FROM {name};", literal(name));
            let rows = self.run(&String::from_iter(names.iter().map(read))).await?;
            let write = |row: &Vec<String>| {
                format!("SELECT setval({});", Vec::from_iter(row.iter().map(|it| literal(it))).join(", "))
            };
            other.run(&String::from_iter(rows.iter().map(write))).await?;
        }
        Ok(())
    }

    /// Returns the number of rows of a table, and a checksum that does not depend on their order.
    async fn checksum(&self, table: &Table) -> Result<Vec<String>> {
        let generated = table.generated.iter().map(|name| format!(", {}", identifier(name)));
        let hash = format!("md5(ROW({}{})::text)", table.column_list(), String::from_iter(generated));
        let sum = format!("sum(('x' || left({hash}, 16))::bit(64)::bigint)");
        Ok(self.run(&format!("SELECT count(*), {sum} FROM {}", table.name)).await?.concat())
    }
}

impl Migration {
    pub(super) async fn finish(&self, way_back: Option<&str>, args: SwitchArgs) -> Result<()> {
        self.require_phase(Phase::Following, "the initial copy is not complete: wait for `flotilla migrate`").await?;
        let mut record = interruptible(self.take_over()).await?;
        if record.phase == Phase::Following {
            let prepared = interruptible(self.prepare_flotilla(&mut record, way_back, args)).await;
            self.conclude(&mut record, prepared, Phase::Switched).await?;
        } else if record.phase == Phase::Returned {
            return Err(Failure::new("the database has moved back to PostgreSQL: run `flotilla migrate back` again"));
        }
        report("applications can now write to Flotilla; PostgreSQL is read-only");
        interruptible(async {
            let name = &record.name;
            self.remove_from_source(name).await?;
            if !self.has_subscription(name).await? {
                return self.target.run(state::DROP).await.map(drop);
            }
            self.source.server.run(&format!("ALTER SUBSCRIPTION {name} ENABLE")).await?;
            timeout(args.timeout, self.await_way_back(name, "active")).await.map_err(|_| {
                Failure::new("the switch is complete, but PostgreSQL does not follow Flotilla yet: see its log")
            })??;
            report("PostgreSQL follows Flotilla; see `flotilla migrate back` and `flotilla migrate abort`");
            Ok(())
        })
        .await
    }

    pub(super) async fn back(&self, args: SwitchArgs) -> Result<()> {
        self.require_phase(Phase::Switched, "the migration is not finished: see `flotilla migrate abort`").await?;
        let mut record = interruptible(self.take_over()).await?;
        if record.phase == Phase::Switched {
            let prepared = interruptible(self.prepare_postgres(&mut record, args)).await;
            self.conclude(&mut record, prepared, Phase::Returned).await?;
        }
        interruptible(self.clean_up(&record)).await
    }

    pub(super) async fn abort(&self) -> Result<()> {
        let record = self.take_over().await?;
        self.clean_up(&record).await?;
        report(match record.phase {
            Phase::Switched => "PostgreSQL no longer follows Flotilla, and stays read-only",
            Phase::Returned => "the migration is removed",
            _ => "the migration is removed; to start another, first drop the database in Flotilla",
        });
        Ok(())
    }

    /// Fails with `problem` if the migration has not reached `phase`. This precedes taking over, which would stop a
    /// running process.
    async fn require_phase(&self, phase: Phase, problem: &str) -> Result<()> {
        if Record::phase(&self.target).await? < phase { Err(Failure::new(problem)) } else { Ok(()) }
    }

    /// Stops the writes to PostgreSQL, and completes Flotilla's copy.
    async fn prepare_flotilla(
        &self,
        record: &mut Record,
        way_back: Option<&str>,
        args: SwitchArgs,
    ) -> Result<Prepared> {
        let (source, name, schema) = (&self.source.server, record.name.clone(), self.original_schema().await?);
        let check_schema = async || persist(async || self.source.check_schema(&schema, None).await).await;
        check_schema().await?;
        let tables = self.source_tables().await?;
        record.enter(Phase::Switching, None, &self.target).await?;
        if let Some(conninfo) = way_back {
            self.subscribe(&name, conninfo, &tables).await?;
        }
        let apply = async || self.follow(record, Some(self.write_marker().await?)).await;
        catch_up(async || apply().await.map(drop)).await?;

        report("stopping the writes to PostgreSQL");
        let stopped_at = Instant::now();
        let mut locks = within(args, "lock the tables", source.lock(&tables)).await?;
        within(args, "apply the last changes", apply()).await?;
        let compared_in = self.compare(&tables, args, &mut locks).await?;
        let seal = async {
            source.make_read_only().await?;
            source.copy_sequences_to(&self.target).await?;
            check_schema().await?;
            if apply().await? { Err(Failure::new("PostgreSQL has taken a write after the marker")) } else { Ok(()) }
        };
        // The slot begins after the last change that came from PostgreSQL, so that none of those returns.
        let create_slot = async {
            if way_back.is_some() {
                let create = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
                self.target.run(&format!("{}; {create}", drop_slot(&name))).await?;
            }
            Ok(())
        };
        within(args, "complete the switch", try_join(seal, create_slot)).await?;
        Ok(Prepared { locks, stopped_at, compared_in })
    }

    /// Stops the writes to Flotilla, and waits until PostgreSQL has them all.
    async fn prepare_postgres(&self, record: &mut Record, args: SwitchArgs) -> Result<Prepared> {
        let name = record.name.clone();
        if !self.has_subscription(&name).await? {
            return Err(Failure::new("PostgreSQL does not follow Flotilla: `finish` was run without --way-back"));
        }
        self.source.server.run(&format!("ALTER SUBSCRIPTION {name} ENABLE")).await?;
        self.compare_columns(&name).await?;
        let tables = self.source_tables().await?;
        let await_changes = async || {
            let lsn = self.target.run("SELECT pg_current_wal_lsn()").await?.concat().concat();
            self.await_way_back(&name, &format!("confirmed_flush_lsn >= '{lsn}'")).await
        };
        report("waiting for PostgreSQL to catch up; if it does not, see its log");
        await_changes().await?;
        record.enter(Phase::Returning, None, &self.target).await?;

        report("stopping the writes to Flotilla");
        let stopped_at = Instant::now();
        let mut locks = within(args, "lock the tables", self.target.lock(&tables)).await?;
        let seal = async {
            self.target.make_read_only().await?;
            self.compare_columns(&name).await?;
            try_join(self.target.copy_sequences_to(&self.source.server), await_changes()).await
        };
        within(args, "apply the last changes", seal).await?;
        let compared_in = self.compare(&tables, args, &mut locks).await?;
        Ok(Prepared { locks, stopped_at, compared_in })
    }

    /// Enters `phase` if the switch is prepared, and otherwise undoes it.
    async fn conclude(&self, record: &mut Record, prepared: Result<Prepared>, phase: Phase) -> Result<()> {
        let old = if phase == Phase::Switched { &self.source.server } else { &self.target };
        let verified = async {
            let mut prepared = prepared?;
            prepared.locks.query("SELECT 1").await?;
            Ok(prepared)
        };
        let failure = match interruptible(verified).await {
            Ok(Prepared { locks: _held, stopped_at, compared_in }) => {
                interruptible(record.enter(phase, None, &self.target)).await.map_err(|failure| {
                    Failure::new(format!("{failure}\n{} is read-only: run the command again", old.name))
                })?;
                let (total, checksums) = (stopped_at.elapsed().as_secs_f64(), compared_in.as_secs_f64());
                report(&format!("writes were stopped for {total:.1} s, of which the checksums took {checksums:.1} s"));
                return Ok(());
            }
            Err(Failure::TakenOver) => return Err(Failure::TakenOver),
            Err(failure) => failure,
        };
        let undo = async {
            let reload = async || persist(async || record.reload(&mut self.target.connect().await?).await).await;
            // An outage of Flotilla must not stop the applications of PostgreSQL.
            if timeout(UNDO_DELAY, reload()).await.is_err() && phase == Phase::Switched {
                old.make_writable().await?;
                report("PostgreSQL takes writes again");
            }
            self.undo_switch(&mut reload().await?).await
        };
        let outcome = match interruptible(undo).await {
            Ok(()) if phase == Phase::Switched => {
                "PostgreSQL takes writes; run `flotilla migrate` to follow it".to_owned()
            }
            Ok(()) => "Flotilla takes writes".to_owned(),
            Err(cause) => format!("{} may be read-only ({cause}): run the command again", old.name),
        };
        report(&format!("the switch has failed, and {outcome}"));
        Err(failure)
    }

    /// Returns to the phase before a switch that was not concluded.
    pub(super) async fn undo_switch(&self, record: &mut Record) -> Result<()> {
        match record.phase {
            Phase::Switching => {
                self.source.server.make_writable().await?;
                self.remove_way_back(&record.name).await?;
                record.enter(Phase::Following, None, &self.target).await
            }
            Phase::Returning => {
                self.target.make_writable().await?;
                record.enter(Phase::Switched, None, &self.target).await
            }
            _ => Ok(()),
        }
    }

    /// Removes all that the migration has added to both servers.
    async fn clean_up(&self, record: &Record) -> Result<()> {
        if record.phase == Phase::Returned {
            // The subscription must not apply a change to rows that applications have written since.
            self.remove_subscription(&record.name).await?;
            self.source.server.make_writable().await?;
            report("applications can now write to PostgreSQL; the database in Flotilla is read-only");
        }
        self.remove_way_back(&record.name).await?;
        self.remove_from_source(&record.name).await?;
        self.target.run(state::DROP).await.map(drop)
    }

    async fn source_tables(&self) -> Result<Vec<Table>> {
        persist(async || Table::read_all(&mut self.source.server.connect().await?).await).await
    }

    /// Fails unless all tables have the same rows on both servers. Returns the duration.
    async fn compare(&self, tables: &[Table], args: SwitchArgs, locks: &mut Session) -> Result<Duration> {
        let began = Instant::now();
        if args.skip_checksums {
            return Ok(Duration::ZERO);
        }
        report("comparing checksums");
        let compare = async |table: &Table| {
            let (source, target) = try_join(self.source.server.checksum(table), self.target.checksum(table)).await?;
            let (name, rows) = (&table.name, format!("{} rows in PostgreSQL, {} in Flotilla", source[0], target[0]));
            if source == target { Ok(()) } else { Err(Failure::new(format!("the table {name} differs: {rows}"))) }
        };
        tokio::select! {
            compared = stream::iter(tables).map(|table| compare(table)).buffer_unordered(self.jobs).try_collect::<()>() => compared,
            Err(failure) = locks.receive() => Err(failure),
        }?;
        Ok(began.elapsed())
    }

    /// Fails unless PostgreSQL has every column that Flotilla has, and the publication `name` has every table.
    async fn compare_columns(&self, name: &str) -> Result<()> {
        let tables = format!("(SELECT c.oid, n.nspname, c.relname FROM {USER_RELATIONS} AND c.relkind = 'r') t");
        let columns = format!(
            "SELECT nspname, relname, attname FROM {tables} JOIN pg_attribute ON attrelid = t.oid \
             WHERE attnum > 0 AND NOT attisdropped"
        );
        if let Some(column) =
            self.target.names(&columns).await?.difference(&self.source.server.names(&columns).await?).next()
        {
            return Err(Failure::new(format!(
                "PostgreSQL lacks the column {column}, which Flotilla has: add it there"
            )));
        }
        let published = format!("SELECT schemaname, tablename FROM pg_publication_tables WHERE pubname = '{name}'");
        let subscribed = format!(
            "SELECT nspname, relname FROM {tables} JOIN pg_subscription_rel ON srrelid = t.oid AND srsubstate = 'r' \
             JOIN pg_subscription s ON s.oid = srsubid AND subname = '{name}'"
        );
        let followed = &self.target.names(&published).await? & &self.source.server.names(&subscribed).await?;
        let all = self.target.names(&format!("SELECT nspname, relname FROM {tables}")).await?;
        all.difference(&followed).next().map_or(Ok(()), |table| {
            Err(Failure::new(format!(
                "PostgreSQL does not follow the table {table}\n\
                 hint: run ALTER PUBLICATION {name} ADD TABLE in Flotilla, and then \
                 ALTER SUBSCRIPTION {name} REFRESH PUBLICATION in PostgreSQL"
            )))
        })
    }

    /// Publishes `tables` in Flotilla, and creates a disabled subscription without a slot in PostgreSQL.
    async fn subscribe(&self, name: &str, conninfo: &str, tables: &[Table]) -> Result<()> {
        let source = &self.source.server;
        for table in tables.iter().filter(|table| !table.has_key()) {
            source.run(&format!("SELECT DISTINCT * FROM {} LIMIT 0", table.name)).await.map_err(|failure| {
                let name = &table.name;
                Failure::new(format!("PostgreSQL could not find rows in {name}, which has no primary key\n{failure}"))
            })?;
        }
        self.target.run(&Table::publish(name, tables)).await?;
        let (conninfo, options) = (literal(conninfo), "copy_data = false, create_slot = false, enabled = false");
        // This is not repeated, because a wrong address looks like a transient error.
        let create = format!("CREATE SUBSCRIPTION {name} CONNECTION {conninfo} PUBLICATION {name} WITH ({options})");
        let mut session = source.connect().await?;
        session.query(&create).await?;
        let count = format!(
            "SELECT count(*) FROM pg_subscription_rel, pg_subscription s WHERE s.oid = srsubid AND subname = '{name}'"
        );
        if session.value(&count).await? == tables.len().to_string() {
            return Ok(());
        }
        Err(Failure::new(format!("--way-back must name the database {} of this cluster", self.target.database)))
    }

    async fn has_subscription(&self, name: &str) -> Result<bool> {
        Ok(!self.source.server.run(&format!("SELECT FROM pg_subscription WHERE subname = '{name}'")).await?.is_empty())
    }

    /// Waits until the slot `name` in Flotilla satisfies `condition`.
    async fn await_way_back(&self, name: &str, condition: &str) -> Result<()> {
        let query =
            format!("SELECT {condition} FROM pg_replication_slots WHERE slot_name = '{name}' AND wal_status <> 'lost'");
        persist(async || {
            let mut session = self.target.connect().await?;
            loop {
                match session.value(&query).await?.as_str() {
                    "t" => return Ok(()),
                    "f" => sleep(POLL_INTERVAL).await,
                    _ => {
                        return Err(Failure::new(format!(
                            "the slot {name} in Flotilla is lost, and with it the way back"
                        )));
                    }
                }
            }
        })
        .await
    }

    async fn remove_subscription(&self, name: &str) -> Result<()> {
        persist(async || {
            if self.has_subscription(name).await? {
                let mut session = self.source.server.connect().await?;
                // Without a slot, PostgreSQL does not connect to Flotilla.
                let alter = format!("ALTER SUBSCRIPTION {name}");
                session.query(&format!("{alter} DISABLE; {alter} SET (slot_name = NONE)")).await?;
                session.query(&format!("DROP SUBSCRIPTION {name}")).await?;
            }
            Ok(())
        })
        .await
    }

    async fn remove_way_back(&self, name: &str) -> Result<()> {
        self.remove_subscription(name).await?;
        self.target.run(&drop_slot(name)).await?;
        self.target.run(&format!("DROP PUBLICATION IF EXISTS {name}")).await.map(drop)
    }
}

/// Repeats `apply`, which applies the changes up to the present, until few are left.
async fn catch_up(apply: impl AsyncFn() -> Result<()>) -> Result<()> {
    let mut previous = Duration::MAX;
    loop {
        let began = Instant::now();
        apply().await?;
        // If the lag no longer falls, waiting does not help. `--timeout` limits the consequences.
        if began.elapsed() < LAG_MAX || began.elapsed() >= previous {
            return Ok(());
        }
        previous = began.elapsed();
    }
}
