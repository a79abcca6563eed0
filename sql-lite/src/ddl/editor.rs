//! The catalog as one statement changes it: name lookups, permission checks, and the allocation of ids.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use flotilla_sql_exec::catalog::{IdUse, LockMode};
use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_exec::transaction::Transaction;
use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_planner::introspection::{find_relation, resolve_relation};
use flotilla_sql_types::error::{Notice, Result, Severity, SqlError, SqlState, error};
use flotilla_sql_types::schema::{Descriptor, Header, Index, Oid, Privilege, Relation, Snapshot, StorageId, Table};
use flotilla_sql_types::value::FormatContext;
use flotilla_system::auth::ADMIN;
use flotilla_system::auth::audit::Details;
use pg_query::protobuf::{ObjectType, RangeVar};

use super::jobs::Allocations;
use super::{DdlResult, DdlServices, TxnPosition, names, temporary, tree};

/// Maximum memory of a table's descriptor, in bytes. It is checked after each edit, of which a statement can have many.
const TABLE_BYTES_MAX: usize = 8 << 20;

/// The state of one utility statement. Its snapshot always includes the changes made so far.
pub(super) struct Editor<'a> {
    pub(super) context: ExecContext,
    pub(super) services: &'a DdlServices,
    allocations: &'a mut Allocations,
    pub(super) position: TxnPosition,
    /// The table that the statement is creating. It has no rows, so nothing needs to scan it.
    pub(super) new_table: Option<Oid>,
    /// The descriptors that the statement has added or replaced.
    pub(super) edited: BTreeSet<Oid>,
    /// The memory of the versions of tables that the statement has made and replaced again. The callers of
    /// [`Self::edit_table`] still refer to some of them.
    replaced: Vec<(Weak<Table>, Reservation)>,
    /// The storage that the statement has allocated since it last called `place_new_storage`.
    pub(super) unplaced: Vec<(Oid, StorageId)>,
    pub(super) result: DdlResult,
    /// Takes the descriptions of the changes to roles, and of those that the statement makes outside its transaction.
    pub(super) audit: Details,
    /// The session's `Login::password`.
    pub(super) password: Option<flotilla_system::auth::PasswordProof>,
    /// The session's `Login::is_insecure`.
    pub(super) is_insecure: bool,
}

impl<'a> Editor<'a> {
    pub(super) fn new(
        context: &ExecContext,
        services: &'a DdlServices,
        allocations: &'a mut Allocations,
        position: TxnPosition,
    ) -> Self {
        let mut context = context.clone();
        context.env.snapshot = context.catalog.snapshot();
        let (result, audit) = (DdlResult::default(), Details::default());
        Self {
            context,
            services,
            allocations,
            position,
            new_table: None,
            edited: BTreeSet::new(),
            replaced: Vec::new(),
            unplaced: Vec::new(),
            result,
            audit,
            password: None,
            is_insecure: false,
        }
    }

    pub(super) const fn env(&self) -> &Environment {
        &self.context.env
    }

    pub(super) fn snapshot(&self) -> &Snapshot {
        &self.context.env.snapshot
    }

    pub(super) fn txn(&self) -> &Transaction {
        self.context.txn()
    }

    pub(super) fn notice(&mut self, content: SqlError) {
        self.result.notices.push(Notice { severity: Severity::Notice, content });
    }

    /// Fails with `error`, or only reports it if the statement has `IF EXISTS` or `IF NOT EXISTS`.
    pub(super) fn skip_or_fail(&mut self, skips: bool, error: SqlError) -> Result<()> {
        if !skips {
            return Err(error);
        }
        let exists = error.message.ends_with("already exists");
        let state = if exists { error.state } else { SqlState::SUCCESSFUL_COMPLETION };
        self.notice(SqlError::new(state, format!("{}, skipping", error.message)));
        Ok(())
    }

    /// Fails unless the statement begins an implicit transaction, and makes that commit right after it, even in a
    /// pipeline. `statement` has effects that a rollback would not undo, or that PostgreSQL's would not.
    pub(super) fn require_own_transaction(&mut self, statement: &str) -> Result<()> {
        if self.position == TxnPosition::InBlock {
            return Err(error!(ACTIVE_SQL_TRANSACTION, "{statement} cannot run inside a transaction block"));
        }
        (self.position, self.result.commits_at_once) = (TxnPosition::Only, true);
        Ok(())
    }

    /// Locks a relation, or the table of an index, for the rest of the transaction. The caller checks the privileges.
    pub(super) async fn lock(&self, id: Oid, mode: LockMode) -> Result<()> {
        let id = self.snapshot().relation(id).map_or(id, |relation| relation.header().id);
        Box::pin(self.context.catalog.lock_relation(id, mode, self.txn().limits().lock_timeout)).await
    }

    pub(super) async fn allocate_oid(&self) -> Result<Oid> {
        self.context.catalog.catalog().allocate_ids_for(self.txn(), 1, IdUse::Object).await.map(Oid)
    }

    /// Allocates the OID of an object that belongs to `owner`, which is a schema or a table and may be temporary.
    pub(super) async fn allocate_oid_in(&self, owner: Oid) -> Result<Oid> {
        // One statement can create thousands of objects, each with a copy of the default privileges.
        self.context.catalog.charge_changes(&self.env().memory)?;
        match owner.is_temporary() {
            true => Box::pin(self.context.catalog.allocate_temporary_oid(&self.services.jobs)).await,
            false => self.allocate_oid().await,
        }
    }

    pub(super) async fn allocate_storage(&mut self, relation: Oid) -> Result<StorageId> {
        if relation.is_temporary() {
            return Box::pin(self.context.catalog.allocate_temporary_storage(relation, &self.services.jobs)).await;
        }
        let storage = StorageId(self.allocate_oid().await?.0.into());
        self.allocations.insert((relation, storage));
        self.unplaced.push((relation, storage));
        Ok(storage)
    }

    /// Returns whether the transaction has allocated `storage`, which therefore does not outlive a rollback.
    pub(super) fn has_allocated(&self, relation: Oid, storage: StorageId) -> bool {
        self.allocations.contains(&(relation, storage))
    }

    /// Returns the header of a new object that the user owns.
    pub(super) async fn new_header(&self, parent: Oid, name: &str) -> Result<Header> {
        Ok(Header::new(self.allocate_oid_in(parent).await?, parent, name, &*self.env().user))
    }

    /// Adds or replaces a descriptor. A new one gets the default privileges, unless it has some already.
    pub(super) fn put(&mut self, mut descriptor: Descriptor) {
        let header = descriptor.header();
        if header.grants.acl.is_none() && self.snapshot().get(header.id).is_none() {
            if let Some(acl) = super::access::default_privileges::for_new_object(&descriptor, self) {
                descriptor.header_mut().grants.acl = Some(acl);
            }
        } else if let Descriptor::Table(table) = &mut descriptor
            && !table.header.grants.columns.is_empty()
        {
            // The privileges on a dropped column would keep their grantees from being dropped.
            let visible: BTreeSet<_> = table.visible_columns().map(|(_, column)| column.id).collect();
            Arc::make_mut(table).header.grants.columns.retain(|id, _| visible.contains(id));
        }
        self.touch_dependencies(descriptor.header().id, Some(&descriptor));
        self.edited.insert(descriptor.header().id);
        self.context.catalog.put(descriptor);
        self.context.env.snapshot = self.context.catalog.snapshot();
    }

    pub(super) fn put_table(&mut self, table: Table) -> Arc<Table> {
        let table = Arc::new(table);
        self.put(Descriptor::Table(Arc::clone(&table)));
        self.snapshot().table(table.header.id).cloned().unwrap_or(table)
    }

    /// Removes a descriptor, with the stored defaults that apply in it.
    pub(super) fn remove(&mut self, id: Oid) {
        if matches!(self.snapshot().get(id), Some(Descriptor::Database(_) | Descriptor::Schema(_))) {
            flotilla_sql_types::schema::Defaults::ids_in(self.snapshot(), id)
                .into_iter()
                .for_each(|row| self.remove(row));
        }
        self.touch_dependencies(id, None);
        self.context.catalog.remove(id);
        self.context.env.snapshot = self.context.catalog.snapshot();
    }

    /// Touches the [`references`] that a descriptor gains or loses. Otherwise a concurrent transaction could delete
    /// rows without seeing a new foreign key, or move a table without its new sequence.
    fn touch_dependencies(&self, id: Oid, new: Option<&Descriptor>) {
        let [old, new] =
            [self.snapshot().get(id), new].map(|descriptor| descriptor.map(references).unwrap_or_default());
        for (target, _) in old.symmetric_difference(&new) {
            if *target != id && self.snapshot().get(*target).is_some() {
                self.context.catalog.touch(*target);
            }
        }
    }

    /// Returns a descriptor that is known to exist. Every loop over objects calls this or [`Self::table`], and may
    /// never wait, so both also fail if the statement has been interrupted.
    pub(super) fn descriptor(&self, id: Oid) -> Result<Descriptor> {
        self.env().check_canceled()?;
        self.snapshot().get(id).cloned().ok_or_else(|| SqlError::internal(format!("descriptor {id} does not exist")))
    }

    /// Returns a table that is known to exist.
    pub(super) fn table(&self, id: Oid) -> Result<Arc<Table>> {
        self.env().check_canceled()?;
        self.snapshot().table(id).cloned().ok_or_else(|| SqlError::internal(format!("table {id} does not exist")))
    }

    pub(super) fn edit_table(&mut self, id: Oid, edit: impl FnOnce(&mut Table)) -> Result<Arc<Table>> {
        let old = self.table(id)?;
        let memory = self.reserve_copy(&Descriptor::Table(Arc::clone(&old)))?;
        let replaced = self.edited.contains(&id).then(|| Arc::downgrade(&old));
        let mut table = Arc::unwrap_or_clone(old);
        edit(&mut table);
        let table = Arc::new(table);
        let descriptor = Descriptor::Table(Arc::clone(&table));
        if descriptor.size_bytes() > TABLE_BYTES_MAX {
            let name = &table.header.name;
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "the definition of \"{name}\" exceeds {TABLE_BYTES_MAX} bytes"));
        }
        self.put(descriptor);
        self.replaced.extend(replaced.zip(Some(memory)));
        self.charge_versions().map(|()| table)
    }

    /// Charges the changed descriptors, and releases the memory of the earlier versions that are no longer in use.
    fn charge_versions(&mut self) -> Result<()> {
        self.replaced.retain(|(table, _)| table.strong_count() > 0);
        self.context.catalog.charge_changes(&self.env().memory)
    }

    /// Reserves the memory for finding the locks that the changes need, which copies both versions of one descriptor at
    /// a time. `before` is the snapshot at the start of the statement.
    pub(super) fn reserve_for_comparison(&self, before: &Snapshot) -> Result<()> {
        let bytes = |id: &Oid| Some(before.get(*id)?.size_bytes() + self.snapshot().get(*id)?.size_bytes());
        self.env().reserve_temporary(self.edited.iter().filter_map(bytes).max().unwrap_or(0))
    }

    fn reserve_copy(&mut self, descriptor: &Descriptor) -> Result<Reservation> {
        self.charge_versions()?;
        self.env().memory.reserve_bytes(descriptor.size_bytes())
    }

    pub(super) fn edit_index(&mut self, table: Oid, id: Oid, edit: impl FnOnce(&mut Index)) -> Result<()> {
        self.edit_table(table, |table| table.indexes.iter_mut().find(|index| index.id == id).map_or((), edit)).map(drop)
    }

    pub(super) fn edit_header(&mut self, id: Oid, edit: impl FnOnce(&mut Header)) -> Result<()> {
        let mut descriptor = self.descriptor(id)?;
        let _memory = self.reserve_copy(&descriptor)?;
        edit(descriptor.header_mut());
        self.put(descriptor);
        Ok(())
    }

    pub(super) fn check_privilege(&self, id: Oid, privilege: Privilege) -> Result<()> {
        self.env().check_privilege(&self.env().user, &self.descriptor(id)?, privilege)
    }

    pub(super) fn is_member(&self, role: &str) -> bool {
        self.env().is_member(&self.env().user, role)
    }

    pub(super) fn check_admin(&self, action: &str) -> Result<()> {
        if self.is_member(ADMIN) {
            Ok(())
        } else {
            Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied to {action}"))
        }
    }

    /// Checks that the user owns a database, a schema or a relation.
    pub(super) fn check_owner(&self, id: Oid) -> Result<()> {
        let (kind, name, object) = match self.snapshot().relation(id) {
            Some(Relation::Index(table, index)) => ("index", index.name.clone(), Descriptor::Table(Arc::clone(table))),
            _ => self.descriptor(id).map(|it| (it.kind(), it.header().name.clone(), it))?,
        };
        if self.env().owns(&self.env().user, object.header()) {
            Ok(())
        } else {
            Err(error!(INSUFFICIENT_PRIVILEGE, "must be owner of {kind} {name}"))
        }
    }

    pub(super) fn database(&self, name: &str) -> Result<Oid> {
        let id = self.snapshot().lookup(Oid::NONE, name);
        id.ok_or_else(|| error!(INVALID_CATALOG_NAME, "database \"{name}\" does not exist"))
    }

    /// Resolves the name of a schema that has a descriptor.
    pub(super) fn schema(&self, name: &str) -> Result<Oid> {
        match self.env().schema_id(name) {
            Some(id) if self.snapshot().get(id).is_some() => Ok(id),
            Some(_) => Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied for schema {name}")),
            None => Err(error!(INVALID_SCHEMA_NAME, "schema \"{name}\" does not exist")),
        }
    }

    /// Returns the schema in which the relation `name` would be created, and checks that the user may do that.
    pub(super) fn creation_schema(&self, name: &RangeVar) -> Result<Oid> {
        let is_foreign = !name.catalogname.is_empty() && name.catalogname != self.env().database_name();
        tree::reject(&[(is_foreign, "a cross-database name")])?;
        if temporary::is_requested(self, name)? {
            return Ok(Oid::TEMPORARY_SCHEMA);
        }
        let path = self.env().search_path();
        let default = path.first().and_then(|id| self.env().schema_name(*id));
        let schema = Some(name.schemaname.as_str()).filter(|schema| !schema.is_empty()).or(default);
        let schema = schema.ok_or_else(|| error!(INVALID_SCHEMA_NAME, "no schema has been selected to create in"));
        let id = schema.and_then(|schema| self.schema(schema)).map_err(|error| error.at(name.location))?;
        self.check_privilege(id, Privilege::Create).map(|()| id)
    }

    /// Returns the header for a new relation, or `None` if `IF NOT EXISTS` skips it.
    pub(super) async fn new_relation(&mut self, name: &RangeVar, if_not_exists: bool) -> Result<Option<Header>> {
        let schema = self.creation_schema(name)?;
        if schema.is_temporary() {
            temporary::create_schema(self)?;
        }
        match names::check_relation_unused(self.snapshot(), schema, &name.relname) {
            Ok(()) => self.new_header(schema, &name.relname).await.map(Some),
            Err(error) => self.skip_or_fail(if_not_exists, error).map(|()| None),
        }
    }

    /// Resolves the name of a relation. If `kind` is given, it must be of that kind.
    pub(super) fn relation(&self, name: &RangeVar, kind: Option<ObjectType>) -> Result<Relation<'_>> {
        let relname = &name.relname;
        let Some(relation) = self.snapshot().relation(resolve_relation(name, self.env())?) else {
            return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied: \"{relname}\" is a system catalog"));
        };
        let expected = match (kind, relation) {
            (None, _)
            | (Some(ObjectType::ObjectTable), Relation::Table(_))
            | (Some(ObjectType::ObjectView), Relation::View(_))
            | (Some(ObjectType::ObjectSequence), Relation::Sequence(_))
            | (Some(ObjectType::ObjectIndex), Relation::Index(..)) => return Ok(relation),
            (Some(ObjectType::ObjectIndex), _) => "an index".to_owned(),
            (Some(kind), _) => format!("a {}", tree::object_keyword(kind).to_lowercase()),
        };
        Err(error!(WRONG_OBJECT_TYPE, "\"{relname}\" is not {expected}"))
    }

    pub(super) fn named_table(&self, name: &RangeVar) -> Result<Arc<Table>> {
        self.table(self.relation(name, Some(ObjectType::ObjectTable))?.id())
    }

    /// Resolves the relation that an `ALTER` statement names, and checks that the user owns it. Returns `None` if
    /// `IF EXISTS` skips it. As in PostgreSQL, `ALTER TABLE` accepts every kind of relation.
    pub(super) fn altered_relation(
        &mut self,
        name: &RangeVar,
        kind: ObjectType,
        if_exists: bool,
    ) -> Result<Option<Oid>> {
        if if_exists && find_relation(name, self.env())?.is_none() {
            self.notice(error!(SUCCESSFUL_COMPLETION, "relation \"{}\" does not exist, skipping", name.relname));
            return Ok(None);
        }
        let id = self.relation(name, Some(kind).filter(|kind| *kind != ObjectType::ObjectTable))?.id();
        self.check_owner(id).map(|()| Some(id))
    }
}

/// Returns the tables that `descriptor` refers to with a foreign key or as their sequence, each with a number that
/// distinguishes the references. The commit checks the parent and all other dependencies without touching them.
fn references(descriptor: &Descriptor) -> BTreeSet<(Oid, u32)> {
    match descriptor {
        Descriptor::Table(table) => table.foreign_keys.iter().map(|key| (key.referenced_table, key.id.0)).collect(),
        Descriptor::Sequence(sequence) => {
            sequence.owned_by.iter().map(|owner| (owner.table, u32::from(owner.column.0))).collect()
        }
        Descriptor::Database(_)
        | Descriptor::Schema(_)
        | Descriptor::Defaults(_)
        | Descriptor::Extension(_)
        | Descriptor::Publication(_)
        | Descriptor::View(_)
        | Descriptor::Type(_) => BTreeSet::new(),
    }
}
