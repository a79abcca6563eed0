//! The interfaces through which an expression reaches whatever runs it.

use std::net::SocketAddr;
use std::sync::Arc;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Oid, View};
use flotilla_sql_types::value::{BaseType, Datum};
use flotilla_types::ClusterVersion;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand_xoshiro::Xoroshiro128StarStar;

use super::{ActivityQuery, Environment, Progress, ScanCount, Settings};

/// What evaluates expressions: a client's session, a job, or a program that was pushed down to a leaseholder.
pub trait Caller: Send + Sync {
    /// Returns `None` for a job and for a program.
    fn session(&self) -> Option<&dyn SessionState>;
    /// Fails if the running statement was canceled or terminated, or has timed out.
    fn check_canceled(&self) -> Result<()>;
    /// Implements `FormatContext::reserve_temporary`. Small amounts are added up before they get here.
    fn reserve_temporary(&self, bytes: usize) -> Result<()>;
    /// Resolves the input of a `reg` type. This is here because it also finds functions and virtual tables.
    fn object_oid(&self, kind: BaseType, name: &str, env: &Environment) -> Result<u32>;
    /// Returns the output of a `reg` type.
    fn object_name(&self, kind: BaseType, oid: u32, env: &Environment) -> Option<String>;
}

/// The lower crates' access to a client's session.
pub trait SessionState: Send + Sync {
    /// Returns the number that identifies the session in `pg_stat_activity` and in cancel requests.
    fn process_id(&self) -> i32;
    /// Returns the generator of `random()` once `setseed` has created one. It is separate from `Environment::rng`,
    /// because UUIDs, salts and random bytes must stay unpredictable.
    fn seeded_rng(&self) -> &Mutex<Option<Xoroshiro128StarStar>>;
    /// Makes later calls of `random()` return the numbers that PostgreSQL returns for `seed`. Fails with SQLSTATE 22023
    /// unless that is between -1 and 1.
    fn set_seed(&self, seed: f64) -> Result<()> {
        if !(-1.0..=1.0).contains(&seed) {
            return Err(error!(INVALID_PARAMETER_VALUE, "setseed parameter {seed} is out of allowed range [-1,1]"));
        }
        let seed = (seed * ((1_u64 << (f64::MANTISSA_DIGITS - 1)) - 1) as f64) as i64;
        *self.seeded_rng().lock() = Some(rand::SeedableRng::seed_from_u64(seed.cast_unsigned()));
        Ok(())
    }
    /// Returns the settings and the current user, which `set_config` may have changed since the statement began.
    fn changed_settings(&self) -> (Arc<Settings>, Arc<str>);
    /// Returns the client's end of the connection, if the session has one.
    fn client_address(&self) -> Option<SocketAddr>;
    /// Returns the server's end of the connection, if the session has one.
    fn server_address(&self) -> Option<SocketAddr>;
    /// Returns the region of the node or gateway that runs the session, if its locality has one.
    fn region(&self) -> Option<&str>;
    /// Returns when the node or gateway started, as a `timestamptz`.
    fn node_start_time(&self) -> i64;
    /// Returns the result of `pg_blocking_pids`.
    fn blocking_sessions(&self, process_id: i32) -> Vec<i32>;
    /// Reports that a statement is being planned without statistics for `table`.
    fn lacks_statistics(&self, table: Oid);
    /// Returns the number of rows of `table` that have changed since it was analyzed, as far as the node knows.
    fn changed_rows(&self, table: Oid) -> u64;
    /// Returns the result of `pg_listening_channels`.
    fn listening_channels(&self) -> Vec<Arc<str>>;
    /// Returns the size of the node's longest queue of notifications, as a fraction of its limit.
    fn notification_queue_usage(&self) -> f64;
    /// Returns whether the server has repeated a statement or a transaction of the current message after a conflict.
    fn is_repeating(&self) -> bool;
    /// Returns whether the current statement is a transaction by itself.
    fn is_only_statement(&self) -> bool;
    /// Removes the node's entries of `pg_stat_statements` whose `userid`, `dbid` and `queryid` satisfy `matches`.
    fn reset_statement_statistics(&self, matches: &dyn Fn([i64; 3]) -> bool);
    /// Changes the progress that the running statement shows, if any.
    fn update_progress(&self, change: &dyn Fn(&mut Option<Progress>));
    /// Collects the parts of the cluster's activity that the current statement shows. Warns the client if a node or
    /// gateway does not respond, and fails only if the session lacks the memory.
    fn collect_activity(&self, query: ActivityQuery) -> BoxFuture<'_, Result<()>>;
    /// Returns the collected scans of an index, or the sequential ones of a table. `None` if none were collected.
    fn scan_count(&self, relation: Oid) -> Option<ScanCount>;
    /// Returns the start of the text of the running statement.
    fn current_query(&self) -> Option<String>;
    /// Returns the rows of `table` that the session's user may see. Columns have PostgreSQL's types.
    fn rows(&self, table: SessionTable, env: &Environment) -> Vec<Vec<Datum>>;
    /// Returns the rows of a virtual table of `pg_catalog` that everybody may read. If its rows are about relations, it
    /// returns those about `relations`.
    fn catalog_rows(&self, table: &str, relations: &[Oid], env: &Environment) -> Result<Vec<CatalogRow>>;
    /// Returns the number that identifies the cluster in `pg_control_system`.
    fn system_identifier(&self) -> i64;
    /// Returns the version that decides which forms a descriptor may have.
    fn cluster_version(&self) -> ClusterVersion;
    /// Returns the result of `pg_get_viewdef`. This is here because it needs the binder.
    fn view_definition(&self, view: &Arc<View>, env: &Environment) -> Result<String>;
}

/// A virtual table whose rows come from the session or the node instead of from descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionTable {
    /// `pg_settings`: name, setting, unit, category, short_desc, context, vartype, source, min_val, max_val, enumvals,
    /// boot_val, reset_val.
    Settings,
    /// `pg_prepared_statements`: name, statement, prepare_time, parameter_types, from_sql.
    PreparedStatements,
    /// `pg_cursors`: name, statement, is_holdable, is_binary, is_scrollable, creation_time.
    Cursors,
    /// `pg_stat_activity`: datid, datname, pid, usesysid, usename, application_name, backend_xid, query. For a visible
    /// session also: backend_start, xact_start, query_start, state_change, client_addr, client_port, wait_event_type,
    /// wait_event, state, backend_type.
    Activity,
    /// `pg_stat_ssl`: pid, ssl, version, cipher.
    Encryption,
    /// `pg_locks`: locktype, database, relation, classid, objid, objsubid, page, tuple, transactionid,
    /// virtualtransaction, pid, mode, granted, waitstart.
    Locks,
    /// `pg_stat_database`: datid, datname, numbackends, sessions, xact_commit, xact_rollback, deadlocks, tup_returned,
    /// tup_inserted, tup_updated, tup_deleted.
    Databases,
    /// `pg_stat_statements`: userid, dbid, queryid, query, calls, total_exec_time, min_exec_time, max_exec_time,
    /// mean_exec_time, rows, errors, retries, round_trips, and a time for each field of `WaitTimes`.
    StatementStatistics,
    /// `pg_stat_progress_bulk`: pid, datid, datname, relid, index_relid, command, phase, tuples_done, tuples_total,
    /// entries_done, entries_total, bytes_processed.
    Progress,
    /// `pg_replication_slots`: slot_name, plugin, slot_type, datoid, database, active, active_pid, restart_lsn,
    /// confirmed_flush_lsn, wal_status.
    Slots,
    /// `pg_stat_replication`: pid, usesysid, usename, application_name. For a visible session also: client_addr,
    /// client_port, backend_start, state, sync_priority, sync_state, sent_lsn, write_lsn, flush_lsn, replay_lsn,
    /// reply_time.
    Streams,
}

/// A row of a virtual table, with the name of each column.
pub type CatalogRow = Vec<(&'static str, Datum)>;
