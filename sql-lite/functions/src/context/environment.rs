//! Everything that binding and expression evaluation may depend on, besides the rows.

use std::borrow::Cow;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use flotilla_kv::Clock;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    Extension, Label, Locale, Oid, Privilege, Relation, Snapshot, Statistics, Table, TableStatistics, UserType,
};
use flotilla_sql_types::value::{BaseType, EnumValue, FormatContext, TextStyle, TimeZone, Type};
use flotilla_system::auth;
use parking_lot::Mutex;
use rand_chacha::ChaCha12Rng;

use super::{Caller, LaterCatalog, MemoryBudget, Progress, SessionState, Settings, SpillAccount, WorkMeter};

/// The work of converting between the name and the OID of an object.
const LOOKUP_STEPS: usize = 4 << 10;
/// The further work for each schema of the search path.
const SCHEMA_STEPS: usize = 128;

/// The state of the session and the catalog at the start of a statement. Clones share the fields until one of them
/// is changed, which copies all.
#[derive(Clone)]
pub struct Environment(Arc<EnvironmentFields>);

/// The contents of an [`Environment`].
#[derive(Clone)]
pub struct EnvironmentFields {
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
    pub caller: Arc<dyn Caller>,
    /// The session's budget for syntax trees and plans.
    pub memory: MemoryBudget,
    /// The statement's budget for rows and values.
    pub statement_memory: MemoryBudget,
    /// The session's disk space for rows that do not fit in memory.
    pub spill: SpillAccount,
    pub work: WorkMeter,
}

impl Deref for Environment {
    type Target = EnvironmentFields;

    #[inline]
    fn deref(&self) -> &EnvironmentFields {
        &self.0
    }
}

impl DerefMut for Environment {
    fn deref_mut(&mut self) -> &mut EnvironmentFields {
        Arc::make_mut(&mut self.0)
    }
}

impl Environment {
    #[inline]
    pub fn new(fields: EnvironmentFields) -> Self {
        Self(Arc::new(fields))
    }

    /// Returns a copy to which `change` has been applied.
    pub fn with(&self, change: impl FnOnce(&mut EnvironmentFields)) -> Self {
        let mut env = self.clone();
        change(&mut env);
        env
    }

    /// Replaces the settings. Unlike an assignment, this copies nothing if they are the same.
    pub fn set_settings(&mut self, settings: Arc<Settings>) {
        if !Arc::ptr_eq(&self.settings, &settings) {
            self.settings = settings;
        }
    }

    /// Returns the client's session. Fails in a job and in a pushed-down program, which must not depend on one.
    pub fn session(&self) -> Result<&dyn SessionState> {
        self.caller.session().ok_or_else(|| SqlError::internal("the expression needs a session"))
    }

    /// Fails if the statement was canceled or terminated, or has timed out. The binder and the optimizer cannot yield,
    /// so they call this about once for each pass over the plan.
    pub fn check_canceled(&self) -> Result<()> {
        self.caller.check_canceled()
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
        if let Some(session) = self.caller.session() {
            (self.settings, self.user) = session.changed_settings();
        }
    }

    /// Returns this environment with the default time zone and text formats.
    pub fn with_default_formats(&self) -> Cow<'_, Self> {
        let (own, utc) = (&self.settings, TimeZone::utc());
        // All positive numbers of digits mean the same.
        if own.style == TextStyle::default() && own.extra_float_digits > 0 && own.time_zone.name() == utc.name() {
            return Cow::Borrowed(self);
        }
        let mut env = self.clone();
        let settings = Arc::make_mut(&mut env.settings);
        (settings.style, settings.extra_float_digits, settings.time_zone) = (TextStyle::default(), 1, utc.clone());
        Cow::Owned(env)
    }

    /// Returns the environment in which stored text is read, which no setting affects. A name without a schema means
    /// a built-in object, or else one in `schemas`.
    pub fn for_stored_text(&self, schemas: &[&str]) -> Self {
        let mut env = self.with_default_formats().into_owned();
        // The temporary schema would come first if the path did not list it.
        let path = ["pg_catalog"].into_iter().chain(schemas.iter().copied()).chain(["pg_temp"]);
        Arc::make_mut(&mut env.settings).search_path = path.map(str::to_owned).collect();
        env
    }

    /// Returns the statistics of `table`, unless it has never been analyzed, or has been truncated since.
    pub fn statistics(&self, table: &Table) -> Option<Arc<TableStatistics>> {
        let statistics = self.statistics.of(table).cloned();
        if statistics.is_none()
            && !table.header.id.is_temporary()
            && let Some(session) = self.caller.session()
        {
            session.lacks_statistics(table.header.id);
        }
        statistics
    }

    /// Shows `progress` for the rest of the statement.
    pub fn begin_progress(&self, progress: Progress) {
        if let Some(session) = self.caller.session() {
            session.update_progress(&|shown| *shown = Some(progress));
        }
    }

    /// Changes what [`Self::begin_progress`] has shown. This takes a lock, so call it for batches of rows.
    pub fn report_progress(&self, change: &dyn Fn(&mut Progress)) {
        if let Some(session) = self.caller.session() {
            session.update_progress(&|shown| shown.iter_mut().for_each(change));
        }
    }

    /// Returns the region of the node or gateway that runs the session. It need not be one of the database's.
    pub fn gateway_region(&self) -> Option<&str> {
        self.caller.session()?.region()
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
        self.caller.object_name(kind, oid, self)
    }

    fn object_oid(&self, kind: BaseType, name: &str) -> Result<u32> {
        self.add_work(LOOKUP_STEPS + SCHEMA_STEPS * self.settings.search_path.len())?;
        self.caller.object_oid(kind, name, self)
    }

    #[inline]
    fn reserve_temporary(&self, bytes: usize) -> Result<()> {
        self.work.reserve_if_due(bytes, |bytes| self.caller.reserve_temporary(bytes))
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
