//! Everything that binding and expression evaluation may depend on, besides the rows.

use std::sync::Arc;

use flotilla_kv::Clock;
use flotilla_system::auth;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand_chacha::ChaCha12Rng;

use super::{LaterCatalog, MemoryBudget, Progress, Settings, SpillAccount, WorkMeter};
use crate::error::Result;
use crate::schema::{Oid, Privilege, Relation, Snapshot, Statistics, Table, TableStatistics};
use crate::value::{BaseType, Datum, FormatContext, TimeZone};

/// The work of converting between the name and the OID of an object.
const LOOKUP_STEPS: usize = 4 << 10;
/// The further work for each schema of the search path.
const SCHEMA_STEPS: usize = 128;

/// The state of the session and the catalog at the start of a statement. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Environment {
    /// The descriptors, including the changes of the transaction's earlier statements.
    pub(crate) snapshot: Snapshot,
    /// The node's statistics of tables, with those that the transaction has collected.
    pub(crate) statistics: Statistics,
    pub(crate) database: Oid,
    /// The current descriptors, if they differ from those on which the transaction works. They have the privileges.
    pub(crate) later: Option<LaterCatalog>,
    /// Whether a recovery from a lost quorum may have left secondary indexes wrong, so that no plan may read them.
    pub(crate) awaits_repair: bool,
    /// The role whose privileges apply. It differs from `session_user` only in a referential action.
    pub(crate) user: Arc<str>,
    pub(crate) session_user: Arc<str>,
    pub(crate) roles: Arc<auth::Catalog>,
    pub(crate) settings: Arc<Settings>,
    /// The value of `now()`, as a `timestamptz`.
    pub(crate) transaction_time: i64,
    pub(crate) statement_time: i64,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Arc<Mutex<ChaCha12Rng>>,
    pub(crate) session: Arc<dyn SessionState>,
    /// The session's budget for syntax trees and plans.
    pub(crate) memory: MemoryBudget,
    /// The statement's budget for rows and values.
    pub(crate) statement_memory: MemoryBudget,
    /// The session's disk space for rows that do not fit in memory.
    pub(crate) spill: SpillAccount,
    pub(crate) work: WorkMeter,
}

/// A virtual table whose rows come from the session or the node instead of from descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionTable {
    /// `pg_settings`: name, setting, unit, short_desc, vartype, boot_val, reset_val.
    Settings,
    /// `pg_prepared_statements`: name, statement, prepare_time, parameter_types, from_sql.
    PreparedStatements,
    /// `pg_cursors`: name, statement, is_holdable, is_binary, is_scrollable, creation_time.
    Cursors,
    /// `pg_stat_activity`: datid, datname, pid, usename, application_name, client_addr (text), backend_start,
    /// xact_start, query_start, state, query.
    Activity,
    /// `pg_stat_statements`: userid, dbid, queryid, query, calls, total_exec_time, min_exec_time, max_exec_time,
    /// mean_exec_time, rows, errors, retries, round_trips.
    StatementStatistics,
    /// `pg_stat_progress_bulk`: pid, datid, datname, relid, index_relid, command, phase, tuples_done, tuples_total,
    /// entries_done, entries_total, bytes_processed.
    Progress,
}

/// The lower modules' access to the session. The `session` module implements it.
pub(crate) trait SessionState: Send + Sync {
    /// Returns the number that identifies the session in `pg_stat_activity` and in cancel requests.
    fn process_id(&self) -> i32;
    /// Returns the region of the node or gateway that runs the session, if its locality has one.
    fn region(&self) -> Option<&str> {
        None
    }
    /// Fails if the running statement was canceled or terminated, or has timed out.
    fn check_canceled(&self) -> Result<()> {
        Ok(())
    }
    /// Reports that a statement is being planned without statistics for `table`.
    fn lacks_statistics(&self, _table: Oid) {}
    /// Returns the number of rows of `table` that have changed since it was analyzed, as far as the node knows.
    fn changed_rows(&self, _table: Oid) -> u64 {
        0
    }
    /// Returns whether the server has repeated a statement or a transaction of the current message after a conflict.
    fn is_repeating(&self) -> bool {
        false
    }
    /// Returns whether the current statement is a transaction by itself.
    fn is_only_statement(&self) -> bool {
        false
    }
    /// Changes the progress that the running statement shows, if any.
    fn update_progress(&self, _change: &dyn Fn(&mut Option<Progress>)) {}
    /// Reads the progress of the statements on other nodes, for the next call of [`Self::rows`].
    fn fetch_progress(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Returns the rows of `table` that the session's user may see. Columns have PostgreSQL's types.
    fn rows(&self, table: SessionTable, env: &Environment) -> Vec<Vec<Datum>>;
    /// Resolves the input of a `reg` type. This is here because it also finds functions and virtual tables.
    fn object_oid(&self, kind: BaseType, name: &str, env: &Environment) -> Result<u32>;
    /// Returns the output of a `reg` type.
    fn object_name(&self, kind: BaseType, oid: u32, env: &Environment) -> Option<String>;
}

impl Environment {
    /// Fails if the statement was canceled or terminated, or has timed out. The binder and the optimizer cannot yield,
    /// so they call this about once for each pass over the plan.
    pub(crate) fn check_canceled(&self) -> Result<()> {
        self.session.check_canceled()
    }

    /// Accounts for work that cannot yield, and calls [`Self::check_canceled`] every few milliseconds of it. Once this
    /// has failed, the following calls fail too.
    #[inline]
    pub(crate) fn add_work(&self, steps: usize) -> Result<()> {
        self.work.add(steps);
        self.work.check_if_due(|| self.check_canceled())
    }

    /// Returns the statistics of `table`, unless it has never been analyzed, or has been truncated since.
    pub(crate) fn statistics(&self, table: &Table) -> Option<Arc<TableStatistics>> {
        let statistics = self.statistics.of(table).cloned();
        if statistics.is_none() {
            self.session.lacks_statistics(table.header.id);
        }
        statistics
    }

    /// Shows `progress` for the rest of the statement.
    pub(crate) fn begin_progress(&self, progress: Progress) {
        self.session.update_progress(&|shown| *shown = Some(progress));
    }

    /// Changes what [`Self::begin_progress`] has shown. This takes a lock, so call it for batches of rows.
    pub(crate) fn report_progress(&self, change: &dyn Fn(&mut Progress)) {
        self.session.update_progress(&|shown| shown.iter_mut().for_each(change));
    }

    /// Returns the region of the node or gateway that runs the session. It need not be one of the database's.
    pub(crate) fn gateway_region(&self) -> Option<&str> {
        self.session.region()
    }

    pub(crate) fn database_name(&self) -> &str {
        self.snapshot.get(self.database).map_or("", |database| &database.header().name)
    }

    /// Returns a relation of the current database. Use this for an OID that a statement supplies, because the snapshot
    /// also has the databases to which the user may not connect.
    pub(crate) fn relation(&self, id: Oid) -> Option<Relation<'_>> {
        let relation = self.snapshot.relation(id)?;
        (self.snapshot.get(relation.header().parent)?.header().parent == self.database).then_some(relation)
    }

    /// Returns the id of a schema of the current database.
    pub(crate) fn schema_id(&self, name: &str) -> Option<Oid> {
        match name {
            "pg_catalog" => Some(Oid::PG_CATALOG),
            "information_schema" => Some(Oid::INFORMATION_SCHEMA),
            name => self.snapshot.lookup(self.database, name),
        }
    }

    pub(crate) fn schema_name(&self, id: Oid) -> Option<&str> {
        match id {
            Oid::PG_CATALOG => Some("pg_catalog"),
            Oid::INFORMATION_SCHEMA => Some("information_schema"),
            id => self.snapshot.get(id).map(|schema| schema.header().name.as_str()),
        }
    }

    /// Returns the schemas of the setting `search_path` that exist and that the user may use. Unless the setting lists
    /// `pg_catalog`, a search for a name looks there first.
    pub(crate) fn search_path(&self) -> Vec<Oid> {
        let names = self.settings.search_path.iter().map(|name| if name == "$user" { &*self.user } else { name });
        let may_use = |id: &Oid| {
            self.snapshot
                .get(*id)
                .is_none_or(|schema| self.has_privilege(&self.user, schema.header(), Privilege::Usage))
        };
        names.filter_map(|name| self.schema_id(name)).filter(may_use).collect()
    }
}

impl FormatContext for Environment {
    fn time_zone(&self) -> &TimeZone {
        &self.settings.time_zone
    }

    fn has_iso_intervals(&self) -> bool {
        self.settings.has_iso_intervals
    }

    fn extra_float_digits(&self) -> i32 {
        self.settings.extra_float_digits
    }

    fn transaction_time(&self) -> i64 {
        self.transaction_time
    }

    fn object_name(&self, kind: BaseType, oid: u32) -> Option<String> {
        // The caller reports an interruption, with its own next call of `add_work`.
        self.add_work(LOOKUP_STEPS + SCHEMA_STEPS * self.settings.search_path.len()).ok()?;
        self.session.object_name(kind, oid, self)
    }

    fn object_oid(&self, kind: BaseType, name: &str) -> Result<u32> {
        self.add_work(LOOKUP_STEPS + SCHEMA_STEPS * self.settings.search_path.len())?;
        self.session.object_oid(kind, name, self)
    }
}

#[cfg(any(test, feature = "fuzzing"))]
mod fixture {
    use std::time::Duration;

    use flotilla_types::budget::Consumer;
    use flotilla_types::{ClockError, Timestamp};
    use rand::SeedableRng;

    use super::*;
    use crate::context::SpillSpace;
    use crate::value::DefaultFormat;

    /// A clock that stands still, and a session that has no state.
    struct Idle;

    impl Clock for Idle {
        fn now(&self) -> Result<Timestamp, ClockError> {
            Ok(Timestamp::ZERO)
        }

        fn physical(&self) -> Timestamp {
            Timestamp::ZERO
        }

        fn mono(&self) -> Duration {
            Duration::ZERO
        }

        fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
            Box::pin(std::future::ready(()))
        }

        fn max_offset(&self) -> Duration {
            Duration::ZERO
        }
    }

    impl SessionState for Idle {
        fn process_id(&self) -> i32 {
            1
        }

        fn rows(&self, _: SessionTable, _: &Environment) -> Vec<Vec<Datum>> {
            Vec::new()
        }

        fn object_oid(&self, kind: BaseType, name: &str, _: &Environment) -> Result<u32> {
            DefaultFormat.object_oid(kind, name)
        }

        fn object_name(&self, _: BaseType, _: u32, _: &Environment) -> Option<String> {
            None
        }
    }

    impl Environment {
        /// Returns the environment of `root` in the default database of a new cluster.
        pub(crate) fn for_test() -> Self {
            let snapshot = Snapshot::initial();
            Self {
                database: snapshot.lookup(Oid::NONE, "flotilla").expect("a new cluster has this database"),
                snapshot,
                statistics: Statistics::default(),
                later: None,
                awaits_repair: false,
                user: auth::ROOT.into(),
                session_user: auth::ROOT.into(),
                roles: Arc::new(auth::Catalog::builtin()),
                settings: Arc::default(),
                transaction_time: 0,
                statement_time: 0,
                clock: Arc::new(Idle),
                rng: Arc::new(Mutex::new(ChaCha12Rng::seed_from_u64(0))),
                session: Arc::new(Idle),
                memory: MemoryBudget::unlimited(),
                statement_memory: MemoryBudget::unlimited(),
                spill: SpillSpace::for_test().account(&Consumer::Node),
                work: WorkMeter::default(),
            }
        }
    }
}
