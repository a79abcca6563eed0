//! Stops the writes to the old server of a switch, in two steps.
//!
//! First all tables are locked. That ends with the process, even if it is killed. Then the database is made to reject
//! writes for good. `default_transaction_read_only` tells clients so, but does not suffice: some drivers begin every
//! transaction with `READ WRITE`. So PostgreSQL's tables get a trigger, and Flotilla has the setting `flotilla.read_only`.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::sleep;

use super::server::{APPLICATION, Result, Server, Session, identifier, persist};
use super::source::Table;

/// Time after which the transactions that delay a switch are ended, and the time between two such attempts.
const LOCK_GRACE: Duration = Duration::from_millis(500);
/// A session that was starting may have read the old settings, and is listed only after this time.
const STARTUP_TIME: Duration = Duration::from_millis(100);
pub(super) const POSTGRES_SETTINGS: &[&str] = &["default_transaction_read_only"];
pub(super) const FLOTILLA_SETTINGS: &[&str] = &["default_transaction_read_only", "flotilla.read_only"];
pub(super) const DROP_TRIGGERS: &str = "DROP SCHEMA IF EXISTS flotilla_migration CASCADE";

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
        persist(async || {
            let mut session = self.connect().await?;
            session.query(&format!("BEGIN; {lock}")).await.map(|_| session)
        })
        .await
    }

    /// Turns `settings` on for new sessions, and ends those of the applications.
    pub(super) async fn make_read_only(&self, settings: &[&str]) -> Result<()> {
        let set = |name: &&str| format!("ALTER DATABASE {} SET {name} = on;", identifier(&self.database));
        self.change(&String::from_iter(settings.iter().map(set))).await?;
        sleep(STARTUP_TIME).await;
        let others = format!("datname = current_database() AND application_name <> '{APPLICATION}'");
        // PostgreSQL hides the kind of a session that the user may not end. Those must fail the switch.
        let clients = "usesysid IS NOT NULL AND coalesce(backend_type, 'client backend') = 'client backend'";
        self.change(&format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others} AND {clients}"))
            .await
    }

    /// Undoes [`Self::make_read_only`].
    pub(super) async fn make_writable(&self, settings: &[&str]) -> Result<()> {
        let reset = |name: &&str| format!("ALTER DATABASE {} RESET {name};", identifier(&self.database));
        self.change(&String::from_iter(settings.iter().map(reset))).await
    }
}
