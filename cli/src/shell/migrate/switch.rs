//! `migrate finish`, `migrate back` and `migrate abort`.
//!
//! The new phase in the record decides the outcome. Before it, [`Migration::undo_switch`] undoes everything, also in a
//! later process. After it, running the command again completes the clean-up.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep, timeout};

use super::server::{Failure, Result, Server, Session, drop_slot, identifier, literal, literals, persist};
use super::source::{Table, USER_RELATIONS};
use super::state::{self, Phase, Record};
use super::writes::{Locks, READ_ONLY, create_triggers};
use super::{Migration, SwitchArgs, interruptible, report};

/// `finish` stops the writes once catching up has taken less than this.
const LAG_MAX: Duration = Duration::from_secs(2);
/// The time between two checks that Flotilla responds, during the checksums.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A switch that only the new phase is missing from.
struct Prepared {
    /// The time at which the writes were stopped.
    stopped_at: Instant,
    /// The duration of the comparison of the checksums.
    compared_in: Duration,
}

/// Runs a step of a switch.
async fn within<T>(args: SwitchArgs, step: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
    let limit = humantime::format_duration(args.timeout);
    timeout(args.timeout, work).await.map_err(|_| Failure::new(format!("cannot {step} within {limit} (--timeout)")))?
}

impl Server {
    /// Returns the qualified and quoted names whose parts are the rows of `query`.
    pub(super) async fn names(&self, query: &str) -> Result<BTreeSet<String>> {
        let rows = self.run(query).await?;
        Ok(rows.iter().map(|row| Vec::from_iter(row.iter().map(|part| identifier(part))).join(".")).collect())
    }

    /// Gives the sequences of `other` the values of this server's. With `only_advances`, it sets none back.
    async fn copy_sequences_to(&self, other: &Self, only_advances: bool) -> Result<()> {
        let sequences = format!("SELECT n.nspname, c.relname FROM {USER_RELATIONS} AND c.relkind = 'S'");
        let set = |row: &Vec<String>| match &row[..] {
            [name, value, is_called] if only_advances => format!(
                "SELECT setval(seqrelid, {value}) FROM {name}, pg_sequence \
                 WHERE seqrelid = {}::regclass AND '{is_called}' AND NOT seqcycle \
                 AND ({value} - last_value::numeric) * seqincrement >= is_called::int;",
                literal(name)
            ),
            _ => format!("SELECT setval({});", literals(row)),
        };
        let mut names = self.names(&sequences).await?;
        if only_advances {
            // Applications may have dropped some since the switch.
            names = &names & &other.names(&sequences).await?;
        }
        for names in Vec::from_iter(names).chunks(500) {
            let read = |name: &String| format!("SELECT {}, last_value, is_called FROM {name};", literal(name));
            let rows = self.run(&String::from_iter(names.iter().map(read))).await?;
            other.change(&String::from_iter(rows.iter().map(set))).await?;
        }
        Ok(())
    }

    /// Returns the number of rows of a table, and a checksum that does not depend on their order.
    async fn checksum(&self, table: &Table) -> Result<Vec<String>> {
        let generated = table.generated.iter().map(|name| format!(", {}", identifier(name)));
        let hash =
            format!("md5(convert_to(ROW({}{})::text, 'UTF8'))", table.column_list(), String::from_iter(generated));
        let sum = format!("sum(('x' || left({hash}, 16))::bit(64)::bigint)");
        // This is not repeated, because the writes are stopped meanwhile.
        let (mut session, name) = (self.connect().await?, &table.name);
        // The owner could have replaced the table by a view, whose functions would run as this command's user.
        let kind = format!("SELECT relkind FROM pg_class WHERE oid = {}::regclass", literal(name));
        if session.value(&format!("BEGIN READ ONLY; LOCK {name} IN ACCESS SHARE MODE; {kind}")).await? != "r" {
            return Err(Failure::new(format!("{name} in {} is no longer a table", self.name)));
        }
        Ok(session.query(&format!("SELECT count(*), {sum} FROM {name}")).await?.concat())
    }
}

impl Migration {
    pub(super) async fn finish(&self, way_back: Option<&str>, args: SwitchArgs) -> Result<()> {
        self.require_phase(Phase::Following, "the initial copy is not complete: wait for `flotilla migrate`").await?;
        let (mut record, mut lock) = interruptible(self.take_over()).await?;
        let mut sequences = None;
        if record.phase == Phase::Following {
            self.source.server.require_writable().await?;
            let prepared = interruptible(self.prepare_flotilla(&mut record, way_back, args)).await;
            let prepared = prepared.map(|(prepared, locks)| {
                sequences = Some(locks);
                prepared
            });
            self.conclude(&mut record, &mut lock, prepared, Phase::Switched, args).await?;
        } else if record.phase == Phase::Returned {
            return Err(Failure::new("the database has moved back to PostgreSQL: run `flotilla migrate back` again"));
        } else if record.phase < Phase::Finished && !self.source.server.has_triggers(&record.name).await? {
            return Err(Failure::new("PostgreSQL was made writable after the switch: run `flotilla migrate abort`"));
        }
        let complete = async {
            let is_unchanged = record.phase > Phase::Switched || self.close_source(&mut record, sequences).await?;
            self.complete_switch(&mut record, args).await.map(|()| is_unchanged)
        };
        match interruptible(complete).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Failure::new("the switch is complete, but Flotilla may lack the changes listed above")),
            Err(failure) => {
                if let Err(advice) = record.reject_incomplete_switch() {
                    report(&format!("{advice}; until then, PostgreSQL may keep its log"));
                }
                Err(failure)
            }
        }
    }

    /// Makes the source read-only by default, and reports what has changed in it until then. No lock prevents the
    /// creation of a table, and an owner can disable a trigger. Returns whether nothing was reported.
    async fn close_source(&self, record: &mut Record, sequences: Option<Locks>) -> Result<bool> {
        let source = &self.source.server;
        source.set_default(true).await?;
        // The locks may have been lost before the sessions were ended, by this process or by an earlier one.
        let was_locked = match sequences {
            Some(mut locks) => locks.hold_during(async { Ok(()) }).await.is_ok(),
            None => false,
        };
        if !was_locked {
            source.copy_sequences_to(&self.target, true).await?;
        }
        report("applications can now write to Flotilla; PostgreSQL is read-only");
        let schema = self.original_schema().await?;
        let (mut changes, doubtful) = persist(async || schema.compare(&self.source, None).await).await?;
        changes.extend(doubtful.iter().map(|column| format!("the column {} may have been rewritten", column.name)));
        changes.extend(persist(async || self.unapplied_writes(record).await).await?);
        if !changes.is_empty() {
            report("PostgreSQL has changed during the switch: repeat these changes in Flotilla, and copy their rows");
            changes.iter().flat_map(|change| change.lines()).for_each(report);
            if self.has_subscription(&record.name).await? {
                report(
                    "hint: PostgreSQL will apply the writes that you repeat, so first save them, and undo them there: \
                     BEGIN READ WRITE; SET LOCAL session_replication_role = replica; \
                     ALTER TABLE <table> DISABLE TRIGGER flotilla_migration; <undo>; \
                     ALTER TABLE <table> ENABLE ALWAYS TRIGGER flotilla_migration; COMMIT",
                );
                report("hint: do that before applications write to Flotilla, which then still has the old rows");
                report("hint: a new table has no such trigger, and must be left empty");
            }
        }
        record.enter(Phase::Reported, None, &self.target).await.map(|()| changes.is_empty())
    }

    /// Removes what the switch no longer needs, and starts the way back if there is one.
    async fn complete_switch(&self, record: &mut Record, args: SwitchArgs) -> Result<()> {
        self.remove_from_source(&record.name).await?;
        if !self.has_subscription(&record.name).await? {
            return self.target.run(state::DROP).await.map(drop);
        }
        self.source.server.change(&format!("ALTER SUBSCRIPTION {} ENABLE", record.name)).await?;
        record.enter(Phase::Finished, None, &self.target).await?;
        timeout(args.timeout, self.await_way_back(&record.name, "active")).await.map_err(|_| {
            Failure::new("the switch is complete, but PostgreSQL does not follow Flotilla yet: see its log")
        })??;
        report("PostgreSQL follows Flotilla; see `flotilla migrate back` and `flotilla migrate abort`");
        Ok(())
    }

    pub(super) async fn back(&self, args: SwitchArgs) -> Result<()> {
        self.require_phase(Phase::Switched, "the migration is not finished: see `flotilla migrate abort`").await?;
        let (mut record, mut lock) = interruptible(self.take_over()).await?;
        record.reject_incomplete_switch()?;
        if record.phase == Phase::Finished {
            let prepared = interruptible(self.prepare_postgres(&mut record, args)).await;
            self.conclude(&mut record, &mut lock, prepared, Phase::Returned, args).await?;
        }
        interruptible(self.clean_up(&record)).await
    }

    pub(super) async fn abort(&self) -> Result<()> {
        if !self.has_record().await? {
            return Err(self.describe_leftovers().await?);
        }
        let earlier = Record::phase(&self.target).await?;
        let (record, _lock) = self.take_over().await?;
        // Without the triggers, the operator has chosen to go on with PostgreSQL, which `finish` would make read-only.
        if self.source.server.has_triggers(&record.name).await? {
            record.reject_incomplete_switch()?;
        }
        if earlier < Phase::Finished && record.phase == Phase::Finished {
            return Err(Failure::new(
                "`finish` has switched to Flotilla while this command waited, so nothing was removed\n\
                 hint: run `flotilla migrate back` to return, or `abort` again to give up the way back",
            ));
        }
        self.clean_up(&record).await?;
        report(match record.phase {
            Phase::Switched | Phase::Reported => {
                "the migration is removed; Flotilla still takes writes, and may have some that PostgreSQL lacks"
            }
            Phase::Finished => "PostgreSQL no longer follows Flotilla, and stays read-only",
            Phase::Returned => "the migration is removed",
            _ => "the migration is removed; to start another, first drop the database in Flotilla",
        });
        Ok(())
    }

    /// Returns the error of `abort` without a record. The source may serve a migration into another database, so
    /// nothing is removed from it.
    async fn describe_leftovers(&self) -> Result<Failure> {
        let query = "SELECT pubname FROM pg_publication WHERE pubname LIKE 'flotilla\\_migration\\_%'";
        let hint = |name: &String| {
            format!("\nhint: if its copy was dropped, run in PostgreSQL: {}; DROP PUBLICATION {name}", drop_slot(name))
        };
        let hints =
            String::from_iter(self.source.server.connect().await?.query(query).await?.concat().iter().map(hint));
        Ok(Failure::new(format!("there is no migration into the database {}{hints}", self.target.database)))
    }

    /// Fails with `problem` if the migration has not reached `phase`. This precedes taking over, which would stop a
    /// running process.
    async fn require_phase(&self, phase: Phase, problem: &str) -> Result<()> {
        if Record::phase(&self.target).await? < phase { Err(Failure::new(problem)) } else { Ok(()) }
    }

    /// Stops the writes to PostgreSQL, and completes Flotilla's copy. Also returns the locks of the sequences.
    async fn prepare_flotilla(
        &self,
        record: &mut Record,
        way_back: Option<&str>,
        args: SwitchArgs,
    ) -> Result<(Prepared, Locks)> {
        let (source, name, schema) = (&self.source.server, record.name.clone(), self.original_schema().await?);
        let check_schema = async || persist(async || schema.check(&self.source, None).await).await;
        let tables = schema.tables(&self.source).await?;
        record.enter(Phase::Switching, None, &self.target).await?;
        if let Some(conninfo) = way_back {
            self.subscribe(&name, conninfo, &tables).await?;
        }
        let apply = async || self.follow(record, &tables, Some(self.write_marker().await?)).await;
        catch_up(async || apply().await.map(drop)).await?;

        report("stopping the writes to PostgreSQL");
        let stopped_at = Instant::now();
        let compare_and_seal = async |mut locks: Locks| {
            let compare = async {
                // Until the locks were taken, an owner could add objects whose functions the checksums would run.
                let (_, doubtful) = within(args, "apply the last changes", try_join(apply(), check_schema())).await?;
                let is_doubtful = |table: &Table| doubtful.iter().any(|column| column.table() == Some(table.id));
                let compared = tables.iter().filter(|table| !args.skip_checksums || is_doubtful(table));
                let compared_in = self.compare(compared.collect(), args).await?;
                within(args, "store the compared columns", self.accept_columns(&doubtful)).await?;
                Ok((compared_in, doubtful))
            };
            let (compared_in, doubtful) = locks.hold_during(compare).await?;
            let seal = async {
                // If this process leaves during the first request, the server must not commit it.
                locks.session.query(&create_triggers(&name, &tables)).await?;
                locks.session.query("COMMIT").await?;
                source.copy_sequences_to(&self.target, false).await?;
                if let Some(column) = check_schema().await?.difference(&doubtful).next() {
                    return Err(Failure::new(format!("the column {} was rewritten after its checksum", column.name)));
                }
                if apply().await? { Err(Failure::new("PostgreSQL has taken a write after the marker")) } else { Ok(()) }
            };
            // The slot begins after the last change that came from PostgreSQL, so that none of those returns.
            let create =
                format!("{}; SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')", drop_slot(&name));
            let create_slot = async { if way_back.is_some() { self.target.change(&create).await } else { Ok(()) } };
            within(args, "complete the switch", try_join(seal, create_slot)).await?;
            Ok(Prepared { stopped_at, compared_in })
        };
        let switch = async {
            let mut locks = within(args, "lock the tables", source.lock_tables(&tables, args.timeout)).await?;
            let lock_sequences = within(args, "lock the sequences", source.lock_sequences(args.timeout));
            let mut sequences = locks.hold_during(lock_sequences).await?;
            Ok((sequences.hold_during(compare_and_seal(locks)).await?, sequences))
        };
        source.with_priority(switch).await
    }

    /// Stops the writes to Flotilla, and waits until PostgreSQL has them all.
    async fn prepare_postgres(&self, record: &mut Record, args: SwitchArgs) -> Result<Prepared> {
        let name = record.name.clone();
        if !self.has_subscription(&name).await? {
            return Err(Failure::new("PostgreSQL does not follow Flotilla: `finish` was run without --way-back"));
        }
        self.source.server.change(&format!("ALTER SUBSCRIPTION {name} ENABLE")).await?;
        self.compare_columns(&name).await?;
        let tables = persist(async || Table::read_all(&mut self.source.server.connect().await?).await).await?;
        let await_changes = async || {
            let lsn = self.target.run("SELECT pg_current_wal_lsn()").await?.concat().concat();
            self.await_way_back(&name, &format!("confirmed_flush_lsn >= '{lsn}'")).await
        };
        report("waiting for PostgreSQL to catch up; if it does not, see its log");
        within(args, "let PostgreSQL catch up", await_changes()).await?;
        record.enter(Phase::Returning, None, &self.target).await?;

        report("stopping the writes to Flotilla");
        let stopped_at = Instant::now();
        let switch = async {
            within(args, "stop the writes", self.target.set(READ_ONLY, true)).await?;
            within(args, "apply the last changes", try_join(self.compare_columns(&name), await_changes())).await?;
            // This comes late, because a statement that was running can still have called `nextval`.
            within(args, "copy the sequences", self.target.copy_sequences_to(&self.source.server, false)).await?;
            let compared_in = self.compare(tables.iter().filter(|_| !args.skip_checksums).collect(), args).await?;
            Ok(Prepared { stopped_at, compared_in })
        };
        self.target.with_priority(switch).await
    }

    /// Enters `phase` if the switch is prepared, and otherwise undoes it. `lock` is the session of [`Self::take_over`].
    async fn conclude(
        &self,
        record: &mut Record,
        lock: &mut Session,
        prepared: Result<Prepared>,
        phase: Phase,
        args: SwitchArgs,
    ) -> Result<()> {
        let reload =
            async |record: &Record| persist(async || record.reload(&mut self.target.connect().await?).await).await;
        let old = if phase == Phase::Switched { self.source.server.name } else { self.target.name };
        let failure = match prepared {
            Ok(Prepared { stopped_at, compared_in }) => {
                let unknown =
                    |failure| Failure::new(format!("{failure}\n{old} may be read-only: run the command again"));
                // One transaction stores the phase and adds the last checks. Earlier, they could reject changes that
                // are applied again after a failure. Later, applications could violate them.
                let enter = self.target.with_priority(self.run_statements(record, phase, u32::MAX));
                let enter = async { Ok((within(args, "store the switch", enter).await, reload(record).await?)) };
                let (result, stored) = interruptible(enter).await.map_err(unknown)?;
                *record = stored;
                match result {
                    Err(failure) if record.phase != phase => failure,
                    _ => {
                        let (total, checksums) = (stopped_at.elapsed().as_secs_f64(), compared_in.as_secs_f64());
                        report(&format!(
                            "writes were stopped for {total:.1} s, of which the checksums took {checksums:.1} s"
                        ));
                        return Ok(());
                    }
                }
            }
            Err(failure) => failure,
        };
        let undo = async {
            if lock.query("SELECT 1").await.is_err() {
                *lock = self.source.lock().await?;
            } else if phase == Phase::Switched {
                // No other process can have switched, so an outage of Flotilla need not stop the applications.
                self.source.server.unlock(&record.name).await?;
            }
            report("the switch has failed; undoing its steps");
            self.undo_switch(&mut reload(record).await?).await
        };
        report(&match interruptible(undo).await {
            Ok(()) if phase == Phase::Switched => format!("{old} takes writes; run `flotilla migrate` to follow it"),
            Ok(()) => format!("{old} takes writes"),
            Err(Failure::TakenOver) => return Err(Failure::TakenOver),
            Err(cause) => format!("{old} may be read-only ({cause}): run the command again"),
        });
        Err(failure)
    }

    /// Returns to the phase before a switch that was not concluded.
    pub(super) async fn undo_switch(&self, record: &mut Record) -> Result<()> {
        match record.phase {
            Phase::Switching => {
                self.source.server.unlock(&record.name).await?;
                self.remove_way_back(&record.name).await?;
                record.enter(Phase::Following, None, &self.target).await
            }
            Phase::Returning => {
                self.target.set(READ_ONLY, false).await?;
                record.enter(Phase::Finished, None, &self.target).await
            }
            _ => Ok(()),
        }
    }

    /// Removes all that the migration has added to both servers.
    async fn clean_up(&self, record: &Record) -> Result<()> {
        if record.phase == Phase::Returned {
            // The subscription must not apply a change to rows that applications have written since.
            self.remove_subscription(&record.name).await?;
            self.source.server.set_default(false).await?;
            self.source.server.unlock(&record.name).await?;
            report("applications can now write to PostgreSQL; the database in Flotilla is read-only");
            self.target.set_default(true).await?;
        }
        self.remove_way_back(&record.name).await?;
        self.remove_from_source(&record.name).await?;
        self.target.run(state::DROP).await.map(drop)
    }

    /// Fails unless `tables` have the same rows on both servers. Returns the duration.
    async fn compare(&self, tables: Vec<&Table>, args: SwitchArgs) -> Result<Duration> {
        let began = Instant::now();
        if tables.is_empty() {
            return Ok(Duration::ZERO);
        }
        report("comparing checksums");
        let hint = "hint: correct the rows on the new server, or start over after `flotilla migrate abort`";
        let differs = |name: &str, rows: String| {
            Failure::new(format!("the checksum of the table {name} differs, with {rows}\n{hint}"))
        };
        let compare = async |table: &Table| {
            let (source, target) = try_join(self.source.server.checksum(table), self.target.checksum(table)).await?;
            let (name, rows) = (&table.name, format!("{} rows in PostgreSQL and {} in Flotilla", source[0], target[0]));
            if source == target { Ok(()) } else { Err(differs(name, rows)) }
        };
        let all = stream::iter(tables).map(compare).buffer_unordered(self.jobs).try_collect::<()>();
        let probe = async {
            loop {
                sleep(PROBE_INTERVAL).await;
                within(args, "reach Flotilla", self.target.run("TABLE flotilla_migration.state")).await?;
            }
        };
        tokio::select! {
            compared = all => compared,
            failed = probe => failed,
        }?;
        Ok(began.elapsed())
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
