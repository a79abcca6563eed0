//! Stops the writes to the old server of a switch.
//!
//! PostgreSQL's tables are first locked, which ends with the process even if it is killed, and then get a trigger.
//! Its sequences can have no trigger, so they stay locked until the sessions of the applications have ended.
//! Flotilla has the setting `flotilla.read_only`. Both apply to open sessions at once, and so does undoing them.
//!
//! `default_transaction_read_only` would do neither, and some drivers begin every transaction with `READ WRITE`. It is
//! set only after the switch, so that clients with several hosts pass over this one, and no table is added.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::report;
use super::server::{APPLICATION, Failure, Result, Server, Session, identifier, persist};
use super::source::{Table, USER_RELATIONS};

/// Time after which the transactions that delay a switch are ended, and the time between two such attempts.
const LOCK_GRACE: Duration = Duration::from_millis(500);
/// Maximum time between two requests of a session that holds [`Locks`].
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A session that was starting may have read the old settings, and is listed only after this time.
const STARTUP_TIME: Duration = Duration::from_millis(100);
pub(super) const READ_ONLY: &str = "flotilla.read_only";
const DEFAULT_READ_ONLY: &str = "default_transaction_read_only";

/// Returns the statements that make PostgreSQL's `tables` reject all writes but those of a subscription, for the
/// migration `name`.
pub(super) fn create_triggers(name: &str, tables: &[Table]) -> String {
    let function = format!(
        "CREATE SCHEMA flotilla_migration; \
         CREATE FUNCTION flotilla_migration.{name}() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog AS \
         $$ BEGIN IF pg_backend_pid() IN (SELECT pid FROM pg_catalog.pg_stat_subscription) THEN RETURN NULL; END IF; \
         RAISE read_only_sql_transaction USING MESSAGE = 'this database has moved to Flotilla'; END $$;"
    );
    // An ordinary trigger would not apply to sessions with `session_replication_role = replica`.
    let triggers = |Table { name: table, .. }: &Table| {
        format!(
            "CREATE TRIGGER flotilla_migration BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {table} \
             EXECUTE FUNCTION flotilla_migration.{name}(); \
             ALTER TABLE {table} ENABLE ALWAYS TRIGGER flotilla_migration;"
        )
    };
    format!("{function}{}", String::from_iter(tables.iter().map(triggers)))
}

/// Returns whether a statement of a dump is about a trigger of [`create_triggers`].
pub(super) fn is_about_trigger(sql: &str) -> bool {
    sql.starts_with("CREATE TRIGGER flotilla_migration ")
        || sql.trim_end_matches(';').ends_with(" ENABLE ALWAYS TRIGGER flotilla_migration")
}

/// A transaction that holds locks in PostgreSQL. The server ends it if it is idle for `idle_max`, so that a process
/// which hangs does not stop the applications for good.
pub(super) struct Locks {
    pub(super) session: Session,
    idle_max: Duration,
}

impl Locks {
    /// Keeps the locks while `work` runs. Fails unless they are still held at its end.
    pub(super) async fn hold_during<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut work = pin!(work);
        loop {
            let result = timeout(PING_INTERVAL.min(self.idle_max / 3), &mut work).await;
            let ping = timeout(self.idle_max, self.session.query("")).await;
            ping.map_err(|_| Failure::new("PostgreSQL does not respond"))??;
            if let Ok(result) = result {
                return result;
            }
        }
    }
}

impl Server {
    /// Runs `work`, and meanwhile ends the sessions for whose locks this command waits. One that waits for the table
    /// locks can in turn block a reader, and the server would not see that as a deadlock.
    pub(super) async fn with_priority<T>(&self, work: impl Future<Output = T>) -> T {
        let own = format!("datname = current_database() AND application_name = '{APPLICATION}'");
        let end = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name <> '{APPLICATION}' \
             AND pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE {own})"
        );
        let end_blockers = async {
            loop {
                sleep(LOCK_GRACE).await;
                // The user may not end autovacuum, which yields by itself. `--timeout` covers the other errors.
                let _ = async { self.connect().await?.query(&end).await }.await;
            }
        };
        tokio::select! {
            result = work => result,
            never = end_blockers => match never as Infallible {},
        }
    }

    /// Blocks all writes to `tables`.
    pub(super) async fn lock_tables(&self, tables: &[Table], idle_max: Duration) -> Result<Locks> {
        let lock =
            if tables.is_empty() { String::new() } else { format!("LOCK {} IN EXCLUSIVE MODE", Table::list(tables)) };
        self.lock(&lock, idle_max).await
    }

    /// Blocks `nextval` and `setval`. `LOCK` rejects sequences, so this alters them in a way that changes nothing.
    pub(super) async fn lock_sequences(&self, idle_max: Duration) -> Result<Locks> {
        let statements = format!(
            "SELECT format('ALTER SEQUENCE %s INCREMENT %s;', seqrelid::regclass, seqincrement) FROM pg_sequence \
             WHERE seqrelid IN (SELECT c.oid FROM {USER_RELATIONS})"
        );
        self.lock(&self.run(&statements).await?.concat().concat(), idle_max).await
    }

    async fn lock(&self, statements: &str, idle_max: Duration) -> Result<Locks> {
        // A session that waits for a lock does not notice that its client has gone, and keeps its other locks.
        let limits = format!(
            "SET LOCAL lock_timeout = '3s'; SET LOCAL idle_in_transaction_session_timeout = {}",
            idle_max.as_millis().min(i32::MAX as u128)
        );
        persist(async || {
            let mut session = self.connect().await?;
            session.query(&format!("BEGIN; {limits}; {statements}")).await.map(|_| Locks { session, idle_max })
        })
        .await
    }

    /// Fails if a migration has run [`create_triggers`].
    pub(super) async fn require_writable(&self) -> Result<()> {
        if self.connect().await?.value("SELECT to_regnamespace('flotilla_migration')").await?.is_empty() {
            return Ok(());
        }
        Err(Failure::new("this PostgreSQL database has been migrated already, and rejects writes"))
    }

    /// Returns whether the triggers of the migration `name` exist.
    pub(super) async fn has_triggers(&self, name: &str) -> Result<bool> {
        Ok(!self.run(&format!("SELECT FROM pg_proc WHERE proname = '{name}'")).await?.is_empty())
    }

    /// Releases all [`Locks`], also those of a session whose client has gone while it was busy. Removes the triggers of
    /// the migration `name`, but not those of another.
    pub(super) async fn unlock(&self, name: &str) -> Result<()> {
        let own = format!("datname = current_database() AND application_name = '{APPLICATION}'");
        let holders = "SELECT pid FROM pg_locks WHERE locktype = 'relation' AND mode ~ '^(ShareRow)?ExclusiveLock'";
        self.change(&format!(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE {own} AND pid IN ({holders})"
        ))
        .await?;
        let remove = format!(
            "DO $$ BEGIN IF to_regproc('flotilla_migration.{name}') IS NOT NULL THEN \
             DROP SCHEMA flotilla_migration CASCADE; END IF; END $$"
        );
        self.with_priority(self.change(&remove)).await
    }

    /// Turns a setting of the database on, or resets it.
    pub(super) async fn set(&self, name: &str, is_on: bool) -> Result<()> {
        let action = if is_on { format!("SET {name} = on") } else { format!("RESET {name}") };
        self.change(&format!("ALTER DATABASE {} {action}", identifier(&self.database))).await
    }

    /// Changes the default of the database, and ends the sessions of the applications, which have the old one.
    pub(super) async fn set_default(&self, is_read_only: bool) -> Result<()> {
        self.set(DEFAULT_READ_ONLY, is_read_only).await?;
        sleep(STARTUP_TIME).await;
        let others = format!("datname = current_database() AND application_name <> '{APPLICATION}'");
        // Only a superuser may end the session of a superuser. PostgreSQL hides the kind of some others.
        let is_superuser = |role| format!("(SELECT rolsuper FROM pg_roles WHERE rolname = {role})");
        let may_end = format!("({} OR NOT {})", is_superuser("current_user"), is_superuser("usename"));
        let clients = format!("{may_end} AND coalesce(backend_type, 'client backend') = 'client backend'");
        match self
            .change(&format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others} AND {clients}"))
            .await
        {
            Err(failure) if failure.state() == "42501" => {
                report(&format!("warning: some sessions stay open: {failure}"))
            }
            result => result?,
        }
        let spared = format!("SELECT FROM pg_stat_activity WHERE {others} AND NOT {may_end}");
        if !self.run(&spared).await?.is_empty() {
            report("warning: the sessions of superusers stay open, and keep the earlier default");
        }
        Ok(())
    }
}
