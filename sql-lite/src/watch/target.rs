//! The watched table at one timestamp: its descriptors, who may read it, and which schema changes end its watch.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_kv::WatchCursor;
use flotilla_sql_functions::context::Subject;
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    DEFAULT_DATABASE, Descriptor, Oid, Privilege, Snapshot, Table, UserType, quote_identifier, split_qualified_name,
};
use flotilla_system::auth;
use flotilla_types::{KeySpan, Timestamp};

use super::TableWatchRequest;

pub(super) type Enums = BTreeMap<Oid, Arc<UserType>>;

/// The last position of a watch, and the error that follows it.
pub(super) struct End {
    pub(super) cursor: WatchCursor,
    pub(super) error: SqlError,
}

/// A table with its schema and database, as one user watches it.
pub(super) struct Target {
    user: String,
    /// The table's name with its schema, quoted where necessary.
    name: String,
    database: Descriptor,
    schema: Descriptor,
    table: Arc<Table>,
    /// The enums of the table's columns, for their labels.
    enums: Enums,
    /// A timestamp at which these descriptors were current.
    as_of: Timestamp,
}

impl Target {
    /// Finds the requested table in `snapshot`, which is from `as_of`, and checks that the user may read it.
    ///
    /// There is no search path, with which a new table could change the meaning of the name when a client resumes.
    pub(super) fn resolve(
        request: &TableWatchRequest,
        snapshot: &Snapshot,
        as_of: Timestamp,
        roles: &auth::Catalog,
    ) -> Result<Self> {
        let database = if request.database.is_empty() { DEFAULT_DATABASE } else { &request.database };
        let parts = split_qualified_name(&request.table)?;
        let (schema, table) = match &parts[..] {
            [table] => ("public", table),
            [schema, table] => (schema.as_str(), table),
            [first, schema, table] if first == database => (schema.as_str(), table),
            _ => return Err(SqlError::unsupported("a reference to another database")),
        };
        let name = format!("{}.{}", quote_identifier(schema), quote_identifier(table));
        let when = request.after.as_ref().map(|cursor| format!(" as of {}", cursor.resolved())).unwrap_or_default();
        let no_database = || error!(INVALID_CATALOG_NAME, "database \"{database}\" does not exist{when}");
        let no_table = || error!(UNDEFINED_TABLE, "table {name} does not exist{when}");
        let find = |parent, name| snapshot.get(snapshot.lookup(parent, name)?).cloned();

        // Each check precedes the next lookup, so that an error does not reveal which names exist.
        let database = find(Oid::NONE, database).ok_or_else(no_database)?;
        let database_owner = Some(database.header().owner.as_str());
        let subject =
            Subject { roles, user: &request.user, as_of: Some(as_of), database: database.header().id, database_owner };
        subject.check(&database, Privilege::Connect)?;
        let schema = find(database.header().id, schema).ok_or_else(no_table)?;
        subject.check(&schema, Privilege::Usage)?;
        let Descriptor::Table(table) = find(schema.header().id, table).ok_or_else(no_table)? else {
            return Err(error!(WRONG_OBJECT_TYPE, "{name} cannot be watched, because it is not a table"));
        };
        let enums = enums_of(&table, snapshot);
        let target = Self { user: request.user.clone(), name, database, schema, table, enums, as_of };
        target.check_privileges(roles).map(|()| target)
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the span of the table's rows.
    pub(super) fn span(&self) -> KeySpan {
        storage_span(self.table.header.id, self.table.primary_index().storage)
    }

    pub(super) const fn enums(&self) -> &Enums {
        &self.enums
    }

    /// Returns the descriptors that the watch must follow.
    pub(super) fn ids(&self) -> Vec<Oid> {
        let objects = self.required_privileges().map(|(object, _)| object.header().id);
        objects.into_iter().chain(enum_ids(&self.table)).collect()
    }

    /// Returns the timestamp of the descriptors, if a column has got an enum that the target does not have.
    pub(super) fn lacks_enums_at(&self) -> Option<Timestamp> {
        enum_ids(&self.table).any(|id| !self.enums.contains_key(&id)).then_some(self.as_of)
    }

    /// Takes the enums from `snapshot`, which is from [`Self::lacks_enums_at`].
    pub(super) fn load_enums(&mut self, snapshot: &Snapshot) -> Result<()> {
        self.enums = enums_of(&self.table, snapshot);
        self.lacks_enums_at().map_or(Ok(()), |at| Err(SqlError::internal(format!("an enum is missing at {at}"))))
    }

    fn required_privileges(&self) -> [(Descriptor, Privilege); 3] {
        [
            (self.database.clone(), Privilege::Connect),
            (self.schema.clone(), Privilege::Usage),
            (Descriptor::Table(Arc::clone(&self.table)), Privilege::Select),
        ]
    }

    /// Checks the privileges as of the watch's position.
    pub(super) fn check_privileges(&self, roles: &auth::Catalog) -> Result<()> {
        let required = self.required_privileges();
        required.iter().try_for_each(|(object, privilege)| self.subject(roles).check(object, *privilege))
    }

    fn subject<'a>(&'a self, roles: &'a auth::Catalog) -> Subject<'a> {
        let database_owner = Some(self.database.header().owner.as_str());
        Subject {
            roles,
            user: &self.user,
            as_of: Some(self.as_of),
            database: self.database.header().id,
            database_owner,
        }
    }

    /// Checks the privileges in `current`. Skips dropped objects, so that an open watch delivers their last changes.
    pub(super) fn check_current_privileges(&self, current: &Snapshot, roles: &auth::Catalog) -> Result<()> {
        let database_owner = current.get(self.database.header().id).map(|database| database.header().owner.as_str());
        let subject =
            Subject { roles, user: &self.user, as_of: None, database: self.database.header().id, database_owner };
        for (object, privilege) in self.required_privileges() {
            if let Some(object) = current.get(object.header().id) {
                subject.check(object, privilege)?;
            }
        }
        Ok(())
    }

    /// Applies the rule of `AS OF SYSTEM TIME` that only its owner may read a dropped table. Otherwise `DROP TABLE`
    /// would undo an earlier `REVOKE`.
    pub(super) fn check_owner_if_dropped(&self, current: &Snapshot, roles: &auth::Catalog) -> Result<()> {
        let header = &self.table.header;
        if current.get(header.id).is_some() || self.subject(roles).is_member(&header.owner) {
            return Ok(());
        }
        Err(error!(INSUFFICIENT_PRIVILEGE, "table {} was dropped, and only its owner may read its changes", self.name))
    }

    /// Applies the descriptors that were written at `at`. Returns the end of the watch if it cannot follow them.
    pub(super) fn apply(&mut self, at: Timestamp, mut changed: BTreeMap<Oid, Option<Descriptor>>) -> Option<End> {
        let is_renamed = self.required_privileges().iter().any(|(old, _)| {
            let (old, new) = (old.header(), changed.get(&old.header().id).and_then(Option::as_ref));
            new.map(Descriptor::header).is_some_and(|new| (new.parent, &new.name) != (old.parent, &old.name))
        });
        let before = WatchCursor::after(at.prev());
        match changed.remove(&self.table.header.id) {
            None => {}
            Some(Some(Descriptor::Table(new)))
                if new.primary_index().storage == self.table.primary_index().storage || new.is_load_of(&self.table) =>
            {
                self.table = new;
            }
            Some(Some(_)) => return Some(self.end(before, "was truncated or rewritten", at, reload_hint(at))),
            Some(None) => {
                let hint = "If the table is created again, start a new watch without a cursor.";
                return Some(self.end(before, "was dropped", at, hint.to_owned()));
            }
        }
        for object in [&mut self.database, &mut self.schema] {
            if let Some(new) = changed.remove(&object.header().id).flatten() {
                *object = new;
            }
        }
        for (id, known) in &mut self.enums {
            if let Some(Some(Descriptor::Type(new))) = changed.remove(id) {
                *known = new;
            }
        }
        self.as_of = at;
        is_renamed.then(|| {
            let after_rows = WatchCursor { timestamp: at, key: self.span().end };
            let hint = format!("Watch it under its new name from the timestamp {at}.");
            self.end(after_rows, "or its schema or database was renamed", at, hint)
        })
    }

    fn end(&self, cursor: WatchCursor, cause: &str, at: Timestamp, hint: String) -> End {
        let error = error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "table {} {cause} at {at}", self.name);
        End { cursor, error: error.with_hint(hint) }
    }
}

fn enum_ids(table: &Table) -> impl Iterator<Item = Oid> {
    table.columns.iter().filter_map(|column| column.ty.enum_id()).map(Oid)
}

fn enums_of(table: &Table, snapshot: &Snapshot) -> Enums {
    enum_ids(table).filter_map(|id| Some((id, Arc::clone(snapshot.user_type(id)?)))).collect()
}

/// Returns the advice for a client whose watch cannot deliver the changes at `at`.
pub(super) fn reload_hint(at: Timestamp) -> String {
    format!("Read the table again AS OF SYSTEM TIME '{at}', and watch it from that timestamp.")
}
