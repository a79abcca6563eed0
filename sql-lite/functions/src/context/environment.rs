//! Everything that binding and expression evaluation may depend on, besides the rows.

use std::net::SocketAddr;
use std::sync::Arc;

use flotilla_kv::Clock;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    Extension, Label, Locale, Oid, Privilege, Relation, Snapshot, Statistics, Table, TableStatistics, UserType, View,
};
use flotilla_sql_types::value::{BaseType, Datum, EnumValue, FormatContext, TextStyle, TimeZone, Type};
use flotilla_system::auth;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand_chacha::ChaCha12Rng;
use rand_xoshiro::Xoroshiro128StarStar;

use super::{LaterCatalog, MemoryBudget, Progress, Settings, SpillAccount, WorkMeter};

/// The work of converting between the name and the OID of an object.
const LOOKUP_STEPS: usize = 4 << 10;
/// The further work for each schema of the search path.
const SCHEMA_STEPS: usize = 128;

/// The state of the session and the catalog at the start of a statement. Cloning is cheap.
#[derive(Clone)]
pub struct Environment {
    /// The descriptors, including the changes of the transaction's earlier statements.
    pub snapshot: Snapshot,
    /// The node's statistics of tables, with those that the transaction has collected.
    pub statistics: Statistics,
    pub database: Oid,
    /// The current descriptors, if they differ from those on which the transaction works. They have the privileges.
    pub later: Option<LaterCatalog>,
    /// Whether a recovery from a lost quorum may have left secondary indexes wrong, so that no plan may read them.
    pub awaits_repair: bool,
    /// The role whose privileges apply: that of `SET ROLE`, or the owner of the table in a referential action.
    pub user: Arc<str>,
    /// The user whose shares of the resources the statement uses. Only an administrator can change it.
    pub session_user: Arc<str>,
    pub roles: Arc<auth::Catalog>,
    pub settings: Arc<Settings>,
    /// The value of `now()`, as a `timestamptz`.
    pub transaction_time: i64,
    pub statement_time: i64,
    pub clock: Arc<dyn Clock>,
    pub rng: Arc<Mutex<ChaCha12Rng>>,
    pub session: Arc<dyn SessionState>,
    /// The session's budget for syntax trees and plans.
    pub memory: MemoryBudget,
    /// The statement's budget for rows and values.
    pub statement_memory: MemoryBudget,
    /// The session's disk space for rows that do not fit in memory.
    pub spill: SpillAccount,
    pub work: WorkMeter,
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
    /// `pg_stat_activity`: datid, datname, pid, usesysid, usename, application_name, client_addr, client_port,
    /// backend_start, xact_start, query_start, state_change, wait_event_type, wait_event, state, backend_xid, query.
    Activity,
    /// `pg_stat_ssl`: pid, ssl, version, cipher.
    Encryption,
    /// `pg_locks`: locktype, database, relation, classid, objid, objsubid, virtualtransaction, pid, mode, granted,
    /// waitstart.
    Locks,
    /// `pg_stat_database`: datid, datname, numbackends, sessions, xact_commit, xact_rollback, deadlocks, tup_returned,
    /// tup_inserted, tup_updated, tup_deleted.
    Databases,
    /// `pg_stat_statements`: userid, dbid, queryid, query, calls, total_exec_time, min_exec_time, max_exec_time,
    /// mean_exec_time, rows, errors, retries, round_trips.
    StatementStatistics,
    /// `pg_stat_progress_bulk`: pid, datid, datname, relid, index_relid, command, phase, tuples_done, tuples_total,
    /// entries_done, entries_total, bytes_processed.
    Progress,
}

/// A row of a virtual table, with the name of each column.
pub type CatalogRow = Vec<(&'static str, Datum)>;

/// The lower modules' access to the session. The `session` module implements it.
pub trait SessionState: Send + Sync {
    /// Returns the number that identifies the session in `pg_stat_activity` and in cancel requests.
    fn process_id(&self) -> i32;
    /// Returns the generator of `random()` once `setseed` has created one. It is separate from `Environment::rng`,
    /// because UUIDs, salts and random bytes must stay unpredictable.
    fn seeded_rng(&self) -> Option<&Mutex<Option<Xoroshiro128StarStar>>> {
        None
    }
    /// Makes later calls of `random()` return the numbers that PostgreSQL returns for `seed`. Fails with SQLSTATE 22023
    /// unless that is between -1 and 1.
    fn set_seed(&self, seed: f64) -> Result<()> {
        if !(-1.0..=1.0).contains(&seed) {
            return Err(error!(INVALID_PARAMETER_VALUE, "setseed parameter {seed} is out of allowed range [-1,1]"));
        }
        if let Some(rng) = self.seeded_rng() {
            let seed = (seed * ((1_u64 << (f64::MANTISSA_DIGITS - 1)) - 1) as f64) as i64;
            *rng.lock() = Some(rand::SeedableRng::seed_from_u64(seed.cast_unsigned()));
        }
        Ok(())
    }
    /// Returns the settings and the current user, which `set_config` may have changed since the statement began.
    fn changed_settings(&self) -> Option<(Arc<Settings>, Arc<str>)> {
        None
    }
    /// Returns the client's end of the connection, if the session has one.
    fn client_address(&self) -> Option<SocketAddr> {
        None
    }
    /// Returns the server's end of the connection, if the session has one.
    fn server_address(&self) -> Option<SocketAddr> {
        None
    }
    /// Returns the region of the node or gateway that runs the session, if its locality has one.
    fn region(&self) -> Option<&str> {
        None
    }
    /// Fails if the running statement was canceled or terminated, or has timed out.
    fn check_canceled(&self) -> Result<()> {
        Ok(())
    }
    /// Returns when the node or gateway started, as a `timestamptz`.
    fn node_start_time(&self) -> i64 {
        0
    }
    /// Returns the sessions of this node behind whose table lock or advisory lock the session `process_id` waits.
    fn blocking_sessions(&self, _process_id: i32) -> Vec<i32> {
        Vec::new()
    }
    /// Reports that a statement is being planned without statistics for `table`.
    fn lacks_statistics(&self, _table: Oid) {}
    /// Returns the number of rows of `table` that have changed since it was analyzed, as far as the node knows.
    fn changed_rows(&self, _table: Oid) -> u64 {
        0
    }
    /// Returns the result of `pg_listening_channels`.
    fn listening_channels(&self) -> Vec<Arc<str>> {
        Vec::new()
    }
    /// Returns the size of the node's longest queue of notifications, as a fraction of its limit.
    fn notification_queue_usage(&self) -> f64 {
        0.0
    }
    /// Returns whether the server has repeated a statement or a transaction of the current message after a conflict.
    fn is_repeating(&self) -> bool {
        false
    }
    /// Returns whether the current statement is a transaction by itself.
    fn is_only_statement(&self) -> bool {
        false
    }
    /// Removes the node's entries of `pg_stat_statements` whose `userid`, `dbid` and `queryid` satisfy `matches`.
    fn reset_statement_statistics(&self, _matches: &dyn Fn([i64; 3]) -> bool) {}
    /// Changes the progress that the running statement shows, if any.
    fn update_progress(&self, _change: &dyn Fn(&mut Option<Progress>)) {}
    /// Reads the progress of the statements on other nodes, for the next call of [`Self::rows`].
    fn fetch_progress(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Returns the rows of `table` that the session's user may see. Columns have PostgreSQL's types.
    fn rows(&self, table: SessionTable, env: &Environment) -> Vec<Vec<Datum>>;
    /// Returns the rows of a virtual table of `pg_catalog` that everybody may read. If its rows are about relations, it
    /// returns those about `relations`.
    fn catalog_rows(&self, table: &str, _relations: &[Oid], _env: &Environment) -> Result<Vec<CatalogRow>> {
        Err(SqlError::unsupported(format_args!("reading {table} outside a session")))
    }
    /// Returns the number that identifies the cluster in `pg_control_system`.
    fn system_identifier(&self) -> i64 {
        0
    }
    /// Resolves the input of a `reg` type. This is here because it also finds functions and virtual tables.
    fn object_oid(&self, kind: BaseType, name: &str, env: &Environment) -> Result<u32>;
    /// Returns the result of `pg_get_viewdef`. This is here because it needs the binder.
    fn view_definition(&self, _view: &Arc<View>, _env: &Environment) -> Result<String> {
        Err(SqlError::unsupported("pg_get_viewdef outside a session"))
    }
    /// Returns the output of a `reg` type.
    fn object_name(&self, kind: BaseType, oid: u32, env: &Environment) -> Option<String>;
}

impl Environment {
    /// Fails if the statement was canceled or terminated, or has timed out. The binder and the optimizer cannot yield,
    /// so they call this about once for each pass over the plan.
    pub fn check_canceled(&self) -> Result<()> {
        self.session.check_canceled()
    }

    /// Accounts for work that cannot yield, and calls [`Self::check_canceled`] every few milliseconds of it. Once this
    /// has failed, the following calls fail too.
    #[inline]
    pub fn add_work(&self, steps: usize) -> Result<()> {
        self.work.add(steps);
        self.work.check_if_due(|| self.check_canceled())
    }

    /// Makes the effects of `set_config` visible to the rest of the statement.
    pub fn adopt_current_settings(&mut self) {
        if let Some(current) = self.session.changed_settings() {
            (self.settings, self.user) = current;
        }
    }

    /// Returns the statistics of `table`, unless it has never been analyzed, or has been truncated since.
    pub fn statistics(&self, table: &Table) -> Option<Arc<TableStatistics>> {
        let statistics = self.statistics.of(table).cloned();
        if statistics.is_none() && !table.header.id.is_temporary() {
            self.session.lacks_statistics(table.header.id);
        }
        statistics
    }

    /// Shows `progress` for the rest of the statement.
    pub fn begin_progress(&self, progress: Progress) {
        self.session.update_progress(&|shown| *shown = Some(progress));
    }

    /// Changes what [`Self::begin_progress`] has shown. This takes a lock, so call it for batches of rows.
    pub fn report_progress(&self, change: &dyn Fn(&mut Progress)) {
        self.session.update_progress(&|shown| shown.iter_mut().for_each(change));
    }

    /// Returns the region of the node or gateway that runs the session. It need not be one of the database's.
    pub fn gateway_region(&self) -> Option<&str> {
        self.session.region()
    }

    pub fn database_name(&self) -> &str {
        self.snapshot.get(self.database).map_or("", |database| &database.header().name)
    }

    /// Returns a relation of the current database. Use this for an OID that a statement supplies, because the snapshot
    /// also has the databases to which the user may not connect.
    pub fn relation(&self, id: Oid) -> Option<Relation<'_>> {
        let relation = self.snapshot.relation(id)?;
        (self.snapshot.get(relation.header().parent)?.header().parent == self.database).then_some(relation)
    }

    /// Returns an enum or a domain that a plan or a descriptor refers to. That fails in a pushed-down program, which
    /// has no catalog, and for the parameter of a statement that was prepared before the type was dropped.
    pub fn user_type(&self, id: Oid) -> Result<&Arc<UserType>> {
        self.snapshot.user_type(id).ok_or_else(|| error!(UNDEFINED_OBJECT, "type with OID {id} does not exist"))
    }

    /// Returns the value for a label of the enum `id`. As in PostgreSQL 15, fails with SQLSTATE 55P04 if this
    /// transaction has added the label.
    pub(crate) fn value_of_label(&self, id: u32, label: &Label) -> Result<EnumValue> {
        if label.is_uncommitted {
            let (label, name) = (&label.name, Type::new(BaseType::Enum(id)).name(self));
            return Err(error!(UNSAFE_NEW_ENUM_VALUE_USAGE, "unsafe use of new value \"{label}\" of enum type {name}")
                .with_hint("New enum values must be committed before they can be used."));
        }
        Ok(label.value())
    }

    pub fn locale(&self) -> Locale {
        self.snapshot.database_of(self.database).map(|database| database.locale.clone()).unwrap_or_default()
    }

    /// Returns the extension called `name`, if it is installed in the current database.
    pub fn extension(&self, name: &str) -> Option<&Arc<Extension>> {
        self.snapshot.lookup_extension(self.database, name)
    }

    /// Returns whether the objects of an extension are found without their schema.
    pub fn is_in_search_path(&self, extension: &Extension) -> bool {
        extension.schema == Oid::PG_CATALOG || self.search_path().contains(&extension.schema)
    }

    /// Returns the id of a schema of the current database.
    pub fn schema_id(&self, name: &str) -> Option<Oid> {
        match name {
            "pg_catalog" => Some(Oid::PG_CATALOG),
            "information_schema" => Some(Oid::INFORMATION_SCHEMA),
            "pg_temp" => self.snapshot.get(Oid::TEMPORARY_SCHEMA).map(|schema| schema.header().id),
            name => self.snapshot.lookup(self.database, name),
        }
    }

    pub fn schema_name(&self, id: Oid) -> Option<&str> {
        match id {
            Oid::PG_CATALOG => Some("pg_catalog"),
            Oid::INFORMATION_SCHEMA => Some("information_schema"),
            id => self.snapshot.get(id).map(|schema| schema.header().name.as_str()),
        }
    }

    /// Returns the schemas of the setting `search_path` that exist and that the user may use. Unless the setting lists
    /// `pg_catalog`, a search for a name looks there first.
    pub fn search_path(&self) -> Vec<Oid> {
        let names = self.settings.search_path.iter().map(|name| if name == "$user" { &*self.user } else { name });
        let may_use = |id: &Oid| {
            self.snapshot
                .get(*id)
                .is_none_or(|schema| self.has_privilege(&self.user, schema.header(), Privilege::Usage))
        };
        names.filter_map(|name| self.schema_id(name)).filter(may_use).collect()
    }

    /// Returns the schemas in which the name of a relation is searched. Unless the setting `search_path` lists them,
    /// the temporary schema and `pg_catalog` come first. The temporary schema need not exist.
    pub fn relation_search_path(&self) -> Vec<Oid> {
        let listed = self.search_path();
        let implicit = [Oid::TEMPORARY_SCHEMA, Oid::PG_CATALOG].into_iter().filter(|id| !listed.contains(id));
        implicit.chain(listed.iter().copied()).collect()
    }

    /// Returns whether a relation without a schema in its name is created as a temporary one. The temporary schema can
    /// be the first of the setting `search_path` before it exists.
    pub fn creates_temporary_relations(&self) -> bool {
        let first = self.search_path().first().copied();
        let id_of = |name: &str| match name {
            "pg_temp" => Some(Oid::TEMPORARY_SCHEMA),
            "$user" => self.schema_id(&self.user),
            name => self.schema_id(name),
        };
        let mut ids = self.settings.search_path.iter().filter_map(|name| id_of(name));
        ids.find(|id| id.is_temporary() || Some(*id) == first).is_some_and(Oid::is_temporary)
    }
}

impl FormatContext for Environment {
    fn time_zone(&self) -> &TimeZone {
        &self.settings.time_zone
    }

    fn style(&self) -> TextStyle {
        self.settings.style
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

    fn enum_label<'a>(&'a self, id: u32, value: &'a EnumValue) -> Result<&'a str> {
        Ok(self.user_type(Oid(id))?.label_of(value))
    }

    fn enum_value(&self, id: u32, text: &str) -> Result<EnumValue> {
        let labels = self.user_type(Oid(id))?.labels();
        self.add_work(labels.len())?;
        labels.iter().find(|label| label.name == text).map_or_else(
            || {
                let name = Type::new(BaseType::Enum(id)).name(self);
                Err(error!(INVALID_TEXT_REPRESENTATION, "invalid input value for enum {name}: \"{text}\""))
            },
            |label| self.value_of_label(id, label),
        )
    }
}

#[cfg(any(test, feature = "testing"))]
mod fixture {
    use std::time::Duration;

    use flotilla_sql_types::value::DefaultFormat;
    use flotilla_types::budget::Consumer;
    use flotilla_types::{ClockError, Timestamp};
    use rand::SeedableRng;

    use super::*;
    use crate::context::SpillSpace;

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
        pub fn for_test() -> Self {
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
