//! The subscription with which PostgreSQL follows Flotilla after a switch.

use std::time::Duration;

use tokio::time::sleep;

use super::Migration;
use super::server::{Failure, Result, drop_slot, literal, persist};
use super::source::{Table, USER_RELATIONS};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Migration {
    /// Fails unless PostgreSQL has every column that Flotilla has, and the publication `name` has every table.
    pub(super) async fn compare_columns(&self, name: &str) -> Result<()> {
        let tables = format!("(SELECT c.oid, n.nspname, c.relname FROM {USER_RELATIONS} AND c.relkind = 'r') t");
        let columns = format!(
            "SELECT nspname, relname, attname FROM {tables} JOIN pg_attribute ON attrelid = t.oid \
             WHERE attnum > 0 AND NOT attisdropped"
        );
        if let Some(column) =
            self.target.names(&columns).await?.difference(&self.source.server.names(&columns).await?).next()
        {
            return Err(Failure::new(format!(
                "PostgreSQL lacks the column {column}, which Flotilla has: add it or its table there"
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
                 hint: run ALTER PUBLICATION {name} ADD TABLE {table} in Flotilla, and two commands in PostgreSQL: \
                 SET default_transaction_read_only = off; ALTER SUBSCRIPTION {name} REFRESH PUBLICATION\n\
                 hint: a table without a primary key needs REPLICA IDENTITY FULL for updates and deletions"
            )))
        })
    }

    /// Fails if PostgreSQL could not apply the changes of one of `tables`.
    pub(super) async fn check_way_back(&self, tables: &[Table]) -> Result<()> {
        let source = &self.source.server;
        // A subscriber checks the domains of all columns of an updated row, also of those that keep an old value.
        let unvalidated = "SELECT contypid::regtype FROM pg_constraint WHERE contypid <> 0 AND NOT convalidated";
        if let Some(domain) = source.run(unvalidated).await?.concat().first() {
            let problem = format!("PostgreSQL could reject updates for a NOT VALID check of the domain {domain}");
            return Err(Failure::new(format!("{problem}\nhint: validate that check, or drop it")));
        }
        for table in tables.iter().filter(|table| !table.has_key()) {
            if table.has_generated_key {
                let name = &table.name;
                return Err(Failure::new(format!("PostgreSQL could not find rows in {name}, whose key is generated")));
            }
            source.run(&format!("SELECT DISTINCT * FROM {} LIMIT 0", table.name)).await.map_err(|failure| {
                let name = &table.name;
                Failure::new(format!("PostgreSQL could not find rows in {name}, which has no primary key\n{failure}"))
            })?;
        }
        Ok(())
    }

    /// Publishes `tables` in Flotilla, and creates a disabled subscription without a slot in PostgreSQL.
    pub(super) async fn subscribe(&self, name: &str, conninfo: &str, tables: &[Table]) -> Result<()> {
        let source = &self.source.server;
        self.check_way_back(tables).await?;
        self.target.change(&Table::publish(name, tables)).await?;
        let (conninfo, options) = (literal(conninfo), "copy_data = false, create_slot = false, enabled = false");
        // This is not repeated, because a wrong address looks like a transient error.
        let create = format!("CREATE SUBSCRIPTION {name} CONNECTION {conninfo} PUBLICATION {name} WITH ({options})");
        let mut session = source.connect().await?;
        // This keeps the password out of PostgreSQL's log, and like the subscription it needs a superuser.
        let quiet =
            "SET log_min_error_statement = panic; SET log_statement = none; SET log_min_duration_statement = -1";
        session
            .query(quiet)
            .await
            .map_err(|failure| Failure::new(format!("--way-back needs a superuser\n{failure}")))?;
        session.query(&create).await?;
        let count = format!(
            "SELECT count(*) FROM pg_subscription_rel, pg_subscription s WHERE s.oid = srsubid AND subname = '{name}'"
        );
        if session.value(&count).await? == tables.len().to_string() {
            return Ok(());
        }
        Err(Failure::new(format!("--way-back must name the database {} of this cluster", self.target.database)))
    }

    pub(super) async fn has_subscription(&self, name: &str) -> Result<bool> {
        Ok(!self.source.server.run(&format!("SELECT FROM pg_subscription WHERE subname = '{name}'")).await?.is_empty())
    }

    /// Waits until the slot `name` in Flotilla satisfies `condition`.
    pub(super) async fn await_way_back(&self, name: &str, condition: &str) -> Result<()> {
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

    pub(super) async fn remove_subscription(&self, name: &str) -> Result<()> {
        if !self.has_subscription(name).await? {
            return Ok(());
        }
        // Without a slot, PostgreSQL does not connect to Flotilla.
        let alter = format!("ALTER SUBSCRIPTION {name}");
        self.source
            .server
            .change(&format!("{alter} DISABLE; {alter} SET (slot_name = NONE); DROP SUBSCRIPTION {name}"))
            .await
    }

    pub(super) async fn remove_way_back(&self, name: &str) -> Result<()> {
        self.remove_subscription(name).await?;
        self.target.change(&drop_slot(name)).await?;
        self.target.change(&format!("DROP PUBLICATION IF EXISTS {name}")).await
    }
}
