//! Stops the writes to the old server of a switch.
//!
//! PostgreSQL's tables are first locked, which ends with the process even if it is killed, and then get a trigger.
//! Flotilla has the setting `flotilla.read_only`. Both apply to open sessions at once, and so does undoing them.
//!
//! `default_transaction_read_only` would do neither, and some drivers begin every transaction with `READ WRITE`. It is
//! set only after the switch, so that clients with several hosts pass over this one, and no table is added.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::sleep;

use super::report;
use super::server::{APPLICATION, Result, Server, Session, identifier, persist};
use super::source::Table;

/// Time after which the transactions that delay a switch are ended, and the time between two such attempts.
const LOCK_GRACE: Duration = Duration::from_millis(500);
/// A session that was starting may have read the old settings, and is listed only after this time.
const STARTUP_TIME: Duration = Duration::from_millis(100);
pub(super) const READ_ONLY: &str = "flotilla.read_only";
const DEFAULT_READ_ONLY: &str = "default_transaction_read_only";

/// Returns the statements that make PostgreSQL's `tables` reject all writes but those of a subscription.
pub(super) fn create_triggers(tables: &[Table]) -> String {
    let function = "CREATE SCHEMA flotilla_migration; \
        CREATE FUNCTION flotilla_migration.reject() RETURNS trigger LANGUAGE plpgsql AS \
        $$ BEGIN RAISE read_only_sql_transaction USING MESSAGE = 'this database has moved to Flotilla'; END $$;";
    let trigger = |table: &Table| {
        format!(
            "CREATE TRIGGER flotilla_migration BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {} \
             EXECUTE FUNCTION flotilla_migration.reject();",
            table.name
        )
    };
    format!("{function}{}", String::from_iter(tables.iter().map(trigger)))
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

    /// Returns a session whose transaction holds locks against all writes to `tables`.
    pub(super) async fn lock(&self, tables: &[Table]) -> Result<Session> {
        let lock =
            if tables.is_empty() { String::new() } else { format!("LOCK {} IN EXCLUSIVE MODE", Table::list(tables)) };
        // A session that waits for a lock does not notice that its client has gone, and keeps its other locks.
        persist(async || {
            let mut session = self.connect().await?;
            session.query(&format!("BEGIN; SET LOCAL lock_timeout = '3s'; {lock}")).await.map(|_| session)
        })
        .await
    }

    /// Undoes [`Self::lock`] and [`create_triggers`], also for a session whose client has gone while it was busy.
    pub(super) async fn unlock(&self) -> Result<()> {
        let own = format!("datname = current_database() AND application_name = '{APPLICATION}'");
        let holders = "SELECT pid FROM pg_locks WHERE locktype = 'relation' AND mode = 'ExclusiveLock'";
        self.change(&format!(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE {own} AND pid IN ({holders})"
        ))
        .await?;
        self.with_priority(self.change("DROP SCHEMA IF EXISTS flotilla_migration CASCADE")).await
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
        Ok(())
    }
}
