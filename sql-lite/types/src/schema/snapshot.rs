//! All descriptors of the cluster at one point in time, with the indexes that spare DDL and catalog queries a pass
//! over all of them.

use std::any::Any;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use flotilla_system::auth::ADMIN;
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::reads::{Read, ReadLog};
use super::{
    Acl, AclKind, Check, ColumnDefault, Database, Descriptor, Domain, Extension, ForeignKey, Header, Index, Locale,
    Oid, Publication, Regions, Schema, Sequence, StoredExpr, Table, UserType, View, quote_identifier,
};

/// The database that a new cluster has.
pub const DEFAULT_DATABASE: &str = "flotilla";
/// The second one. `createuser`, `createdb`, `pg_dumpall` and the test runners of web frameworks connect to it by name.
const MAINTENANCE_DATABASE: &str = "postgres";
/// The third one. The output of `pg_dumpall` connects to it, and psql stops if that fails.
pub const TEMPLATE_DATABASE: &str = "template1";

/// The descriptors of all databases. A clone copies only a pointer, because every statement makes several.
#[derive(Debug, Clone, Default)]
pub struct Snapshot(Arc<Contents>, Option<ReadLog>);

/// The maps are persistent, so a snapshot that is changed still shares the rest with its clones.
#[derive(Debug, Clone, Default)]
struct Contents {
    descriptors: RedBlackTreeMapSync<Oid, Descriptor>,
    /// The id for each parent and [`entry_name`]. Indexes share the namespace of their table's schema.
    names: RedBlackTreeMapSync<(Oid, String), Oid>,
    /// The table or the domain of each visible index and of each constraint.
    part_tables: RedBlackTreeMapSync<Oid, Oid>,
    /// The schema, the name and the table or domain of each constraint.
    constraint_names: RedBlackTreeSetSync<(Oid, String, Oid)>,
    /// Pairs of a table and a table that has a foreign key to it.
    references: RedBlackTreeSetSync<(Oid, Oid)>,
    /// Pairs of a relation or a type and a descriptor that names it in another way. See [`Snapshot::dependents`].
    dependents: RedBlackTreeSetSync<(Oid, Oid)>,
    /// The version and the id of each descriptor.
    versions: RedBlackTreeSetSync<(u64, Oid)>,
    /// The reservations for the descriptors. Each is released with the last snapshot that has that version of its
    /// descriptor, so the old versions that transactions and cursors keep stay charged.
    memory: RedBlackTreeMapSync<Oid, DescriptorCharge>,
    bytes: usize,
    bytes_by_owner: RedBlackTreeMapSync<String, usize>,
    /// See [`Snapshot::replaced_bytes`].
    replaced_bytes: usize,
    identity: SnapshotIdentity,
}

impl Contents {
    /// Removes a name unless another object has taken it. That lets two objects that swapped their names be inserted in
    /// either order.
    fn remove_name(&mut self, parent: Oid, name: &str, id: Oid) {
        let key = (parent, name.to_owned());
        if self.names.get(&key) == Some(&id) {
            self.names.remove_mut(&key);
        }
    }

    /// Replaces the size of the descriptors of `owner` by the result of `change`.
    fn resize(&mut self, owner: &str, change: impl Fn(usize) -> usize) {
        self.bytes = change(self.bytes);
        let bytes = change(self.bytes_by_owner.get(owner).copied().unwrap_or(0));
        if bytes == 0 {
            self.bytes_by_owner.remove_mut(owner);
        } else {
            self.bytes_by_owner.insert_mut(owner.to_owned(), bytes);
        }
    }
}

/// Returns the id and the name of each constraint of `table`.
fn constraints(table: &Table) -> impl Iterator<Item = (Oid, &str)> {
    let indexes = table.indexes.iter().filter_map(|index| Some((index.constraint?, &*index.name)));
    let checks = table.checks.iter().map(|check| (check.id, &*check.name));
    indexes.chain(checks).chain(table.foreign_keys.iter().map(|key| (key.id, &*key.name)))
}

/// Follows the name of a type among the names in its schema, because an index or a sequence may have the same name.
const TYPE_SUFFIX: char = '\0';
/// Follows the name of an extension among the names in its database, because a schema may have the same name.
const EXTENSION_SUFFIX: &str = "\0extension";
/// Precedes the name of a publication among the names in its database. No name of a schema can start like this.
const PUBLICATION_PREFIX: &str = "\0publication ";

/// Returns the name under which a descriptor is listed in its parent.
fn entry_name(descriptor: &Descriptor) -> String {
    let name = &descriptor.header().name;
    match descriptor {
        Descriptor::Type(_) => format!("{name}{TYPE_SUFFIX}"),
        Descriptor::Extension(_) => format!("{name}{EXTENSION_SUFFIX}"),
        Descriptor::Publication(_) => format!("{PUBLICATION_PREFIX}{name}"),
        _ => name.clone(),
    }
}

/// Returns the constraints of `descriptor`, if it is a domain.
fn domain_constraints(descriptor: &Descriptor) -> impl Iterator<Item = &Check> {
    let domain = if let Descriptor::Type(user_type) = descriptor { user_type.domain() } else { None };
    domain.into_iter().flat_map(|domain| &domain.checks)
}

/// Returns the relations of which `descriptor` is one of the [`Snapshot::dependents`].
fn named_relations(descriptor: &Descriptor) -> Vec<Oid> {
    match descriptor {
        Descriptor::Type(user_type) => {
            user_type.domain().into_iter().flat_map(Domain::expressions).flat_map(StoredExpr::relations).collect()
        }
        Descriptor::Table(table) => table.expressions().flat_map(StoredExpr::relations).collect(),
        Descriptor::Extension(extension) => vec![extension.schema],
        Descriptor::View(view) => view.sources.iter().map(|source| source.relation).collect(),
        Descriptor::Sequence(sequence) => sequence.owned_by.iter().map(|owner| owner.table).collect(),
        Descriptor::Database(_) | Descriptor::Schema(_) | Descriptor::Defaults(_) | Descriptor::Publication(_) => {
            Vec::new()
        }
    }
}

/// Keeps one version of a descriptor charged to a memory budget.
pub type DescriptorCharge = Arc<dyn Any + Send + Sync>;

/// Equal for the unchanged clones of one snapshot. Unlike a clone, it keeps no descriptor in memory.
#[derive(Debug, Clone, Default)]
pub struct SnapshotIdentity(Arc<()>);

impl PartialEq for SnapshotIdentity {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// An object that `pg_class` lists, other than a virtual table.
#[derive(Debug, Clone, Copy)]
pub enum Relation<'a> {
    Table(&'a Arc<Table>),
    View(&'a Arc<View>),
    Sequence(&'a Arc<Sequence>),
    Index(&'a Arc<Table>, &'a Index),
}

impl<'a> Relation<'a> {
    /// Returns the header of the descriptor. For an index, that is its table's.
    pub fn header(self) -> &'a Header {
        match self {
            Self::Table(table) | Self::Index(table, _) => &table.header,
            Self::View(view) => &view.header,
            Self::Sequence(sequence) => &sequence.header,
        }
    }

    pub fn id(self) -> Oid {
        if let Self::Index(_, index) = self { index.id } else { self.header().id }
    }

    pub fn name(self) -> &'a str {
        if let Self::Index(_, index) = self { &index.name } else { &self.header().name }
    }
}

impl Snapshot {
    /// Returns the catalog of a new cluster: three databases, each with its schema `public`.
    pub fn initial() -> Self {
        let mut snapshot = Self::default();
        for (id, name, schema) in
            [(5, DEFAULT_DATABASE, Oid::PUBLIC.0), (6, MAINTENANCE_DATABASE, 2201), (7, TEMPLATE_DATABASE, 2202)]
        {
            let mut header = Header::new(Oid(id), Oid::NONE, name, ADMIN);
            header.grants.acl = Some(Acl::initial(AclKind::Database, ADMIN));
            let schema = Schema { header: Header::of_public_schema(Oid(schema), header.id) };
            let database = Database { header, regions: None, locale: Locale::default() };
            snapshot.insert(Descriptor::Database(Arc::new(database)));
            snapshot.insert(Descriptor::Schema(Arc::new(schema)));
        }
        snapshot
    }

    /// Returns the OID under which the catalogs list the object `id`. Queries rely on that of the schema `public`, so
    /// it is the same in all databases, although ids are unique in the cluster.
    pub fn listed_oid(&self, id: Oid) -> Oid {
        let Some(Descriptor::Schema(schema)) = self.get(id) else { return id };
        // The first database may still have the schema with this id, under another name.
        let is_taken = || self.get(Oid::PUBLIC).is_some_and(|first| first.header().parent == schema.header.parent);
        if schema.header.name == "public" && !is_taken() { Oid::PUBLIC } else { id }
    }

    /// Reverses [`Self::listed_oid`] for an object of `database`.
    pub fn id_of_listed(&self, database: Oid, listed: Oid) -> Oid {
        let public = (listed == Oid::PUBLIC).then(|| self.lookup(database, "public")).flatten();
        public.filter(|id| self.listed_oid(*id) == listed).unwrap_or(listed)
    }

    /// Adds a descriptor, or replaces the one with its id. The caller makes sure that its names are unused.
    pub fn insert(&mut self, descriptor: Descriptor) {
        let Header { id, version, parent, ref owner, .. } = *descriptor.header();
        self.remove(id);
        let contents = Arc::make_mut(&mut self.0);
        contents.names.insert_mut((parent, entry_name(&descriptor)), id);
        for check in domain_constraints(&descriptor) {
            contents.part_tables.insert_mut(check.id, id);
            contents.constraint_names.insert_mut((parent, check.name.clone(), id));
        }
        if let Descriptor::Table(table) = &descriptor {
            for index in table.visible_indexes() {
                contents.names.insert_mut((parent, index.name.clone()), index.id);
                contents.part_tables.insert_mut(index.id, id);
            }
            for (constraint, name) in constraints(table) {
                contents.part_tables.insert_mut(constraint, id);
                contents.constraint_names.insert_mut((parent, name.to_owned(), id));
            }
            for key in &table.foreign_keys {
                contents.references.insert_mut((key.referenced_table, id));
            }
        }
        for relation in
            named_relations(&descriptor).into_iter().chain(descriptor.used_types()).chain(descriptor.used_extensions())
        {
            contents.dependents.insert_mut((relation, id));
        }
        contents.versions.insert_mut((version, id));
        let size = descriptor.size_bytes();
        contents.resize(owner, |bytes| bytes + size);
        contents.identity = SnapshotIdentity::default();
        contents.descriptors.insert_mut(id, descriptor);
    }

    /// Calls `reserve` for a descriptor that has no reservation yet, and keeps the result with it.
    pub fn charge<R: Any + Send + Sync, E>(
        &mut self,
        id: Oid,
        reserve: impl FnOnce(&Descriptor) -> Result<R, E>,
    ) -> Result<(), E> {
        if let Some(descriptor) = self.0.descriptors.get(&id).filter(|_| !self.0.memory.contains_key(&id)) {
            let charge: DescriptorCharge = Arc::new(reserve(descriptor)?);
            Arc::make_mut(&mut self.0).memory.insert_mut(id, charge);
        }
        Ok(())
    }

    /// Returns the reservation of a descriptor, for a caller that keeps the descriptor without the snapshot.
    pub fn charge_of(&self, id: Oid) -> Option<DescriptorCharge> {
        self.0.memory.get(&id).cloned()
    }

    /// Shares the reservation that a descriptor has in `other`, if any.
    pub fn copy_charge(&mut self, id: Oid, other: &Self) {
        if let Some(charge) = other.charge_of(id) {
            Arc::make_mut(&mut self.0).memory.insert_mut(id, charge);
        }
    }

    /// Estimates the memory of all descriptors, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.0.bytes
    }

    /// Returns each owner's part of [`Self::size_bytes`].
    pub fn bytes_by_owner(&self) -> impl Iterator<Item = (&str, usize)> {
        self.0.bytes_by_owner.iter().map(|(owner, bytes)| (owner.as_str(), *bytes))
    }

    /// Returns the total size of the descriptors that were replaced or removed in this snapshot and in those that it
    /// was derived from, in bytes.
    pub fn replaced_bytes(&self) -> usize {
        self.0.replaced_bytes
    }

    /// Returns whether the snapshot has the temporary objects of a session. Planning must not depend on this.
    pub fn has_temporary_schema(&self) -> bool {
        self.0.descriptors.contains_key(&Oid::TEMPORARY_SCHEMA)
    }

    /// Returns the number of descriptors.
    pub fn count(&self) -> usize {
        self.0.descriptors.size()
    }

    /// Removes a descriptor, if it exists.
    pub fn remove(&mut self, id: Oid) {
        let Some(descriptor) = self.0.descriptors.get(&id).cloned() else { return };
        let Header { version, parent, ref owner, .. } = *descriptor.header();
        let contents = Arc::make_mut(&mut self.0);
        contents.descriptors.remove_mut(&id);
        contents.memory.remove_mut(&id);
        for relation in
            named_relations(&descriptor).into_iter().chain(descriptor.used_types()).chain(descriptor.used_extensions())
        {
            contents.dependents.remove_mut(&(relation, id));
        }
        contents.versions.remove_mut(&(version, id));
        let size = descriptor.size_bytes();
        contents.resize(owner, |bytes| bytes - size);
        contents.replaced_bytes += size;
        contents.identity = SnapshotIdentity::default();
        contents.remove_name(parent, &entry_name(&descriptor), id);
        for check in domain_constraints(&descriptor) {
            contents.part_tables.remove_mut(&check.id);
            contents.constraint_names.remove_mut(&(parent, check.name.clone(), id));
        }
        if let Descriptor::Table(table) = &descriptor {
            for index in table.visible_indexes() {
                contents.remove_name(parent, &index.name, index.id);
                contents.part_tables.remove_mut(&index.id);
            }
            for (constraint, name) in constraints(table) {
                contents.part_tables.remove_mut(&constraint);
                contents.constraint_names.remove_mut(&(parent, name.to_owned(), id));
            }
            for key in &table.foreign_keys {
                contents.references.remove_mut(&(key.referenced_table, id));
            }
        }
    }

    pub fn identity(&self) -> &SnapshotIdentity {
        &self.0.identity
    }

    /// Returns a clone that records the lookups in it.
    pub fn recording(&self) -> (Self, ReadLog) {
        let log = ReadLog::default();
        (Self(Arc::clone(&self.0), Some(log.clone())), log)
    }

    /// Every method that reads the contents must call this, or a cached plan could outlive what it was made from.
    fn record(&self, read: impl FnOnce() -> Read) {
        if let Some(log) = &self.1 {
            log.add(read());
        }
    }

    pub fn get(&self, id: Oid) -> Option<&Descriptor> {
        let found = self.0.descriptors.get(&id);
        self.record(|| Read::Descriptor(id, found.map(|descriptor| descriptor.header().version)));
        found
    }

    /// Returns all descriptors, in the order of their ids.
    pub fn descriptors(&self) -> impl Iterator<Item = &Descriptor> {
        self.record(|| Read::Listing);
        self.0.descriptors.values()
    }

    /// Returns the descriptors whose ids are in `ids`, in that order.
    pub fn descriptors_in(&self, ids: Range<Oid>) -> impl DoubleEndedIterator<Item = &Descriptor> {
        self.record(|| Read::Listing);
        self.0.descriptors.range(ids).map(|(_, descriptor)| descriptor)
    }

    /// Returns the descriptors that were last changed by a later catalog version than `version`.
    pub fn changed_after(&self, version: u64) -> impl Iterator<Item = &Descriptor> {
        self.record(|| Read::Listing);
        self.0.versions.range((version + 1, Oid::NONE)..).filter_map(|(_, id)| self.get(*id))
    }

    /// Returns the views that read `relation`, the sequences that it owns, and the tables and domains whose
    /// expressions name it, in the order of their ids. For a type or an extension, returns the descriptors that use
    /// it, and for a schema its extensions.
    pub fn dependents(&self, relation: Oid) -> impl Iterator<Item = &Descriptor> {
        self.record(|| Read::Listing);
        let pairs = self.0.dependents.range((relation, Oid::NONE)..=(relation, Oid(u32::MAX)));
        pairs.filter_map(|(_, id)| self.get(*id))
    }

    /// Returns the tables in `schema` that have a constraint called `name`.
    pub fn tables_with_constraint(&self, schema: Oid, name: &str) -> Vec<&Arc<Table>> {
        self.objects_with_constraint(schema, name).into_iter().filter_map(|id| self.table(id)).collect()
    }

    /// Like [`Self::tables_with_constraint`], but returns ids, and also those of domains.
    pub fn objects_with_constraint(&self, schema: Oid, name: &str) -> Vec<Oid> {
        self.record(|| Read::Listing);
        let with_table = |table| (schema, name.to_owned(), table);
        let entries = self.0.constraint_names.range(with_table(Oid::NONE)..=with_table(Oid(u32::MAX)));
        entries.map(|(_, _, id)| *id).collect()
    }

    /// Returns the table that has the index or the constraint `id`.
    pub fn table_of_part(&self, id: Oid) -> Option<&Arc<Table>> {
        let table = self.0.part_tables.get(&id).copied();
        self.record(|| Read::Part(id, table));
        self.table(table?)
    }

    /// Returns the id of the database, schema or relation called `name` in `parent`.
    pub fn lookup(&self, parent: Oid, name: &str) -> Option<Oid> {
        let key = (parent, name.to_owned());
        let id = self.0.names.get(&key).copied();
        self.record(|| Read::Name(parent, key.1, id));
        id
    }

    /// Returns the enum or the domain called `name` in `schema`.
    pub fn lookup_type(&self, schema: Oid, name: &str) -> Option<&Arc<UserType>> {
        self.user_type(self.lookup(schema, &format!("{name}{TYPE_SUFFIX}"))?)
    }

    /// Returns whether `schema` has a table or a view called `name`. PostgreSQL gives those a type of the same name.
    pub fn has_row_type(&self, schema: Oid, name: &str) -> bool {
        matches!(
            self.lookup(schema, name).and_then(|id| self.get(id)),
            Some(Descriptor::Table(_) | Descriptor::View(_))
        )
    }

    pub fn user_type(&self, id: Oid) -> Option<&Arc<UserType>> {
        if let Descriptor::Type(user_type) = self.get(id)? { Some(user_type) } else { None }
    }

    /// Returns the domain that has the constraint `id`.
    pub fn domain_of_constraint(&self, id: Oid) -> Option<&Arc<UserType>> {
        self.record(|| Read::Listing);
        self.user_type(*self.0.part_tables.get(&id)?)
    }

    /// Returns the enums and domains that `descriptor` uses, directly or through domains.
    pub fn types_used_by(&self, descriptor: &Descriptor) -> BTreeSet<Oid> {
        let mut found = descriptor.used_types();
        let mut pending: Vec<Oid> = found.iter().copied().collect();
        while let Some(id) = pending.pop() {
            pending.extend(self.get(id).into_iter().flat_map(Descriptor::used_types).filter(|id| found.insert(*id)));
        }
        found
    }

    /// Returns the ids of the databases, schemas, relations or types in `parent`, in the order of their names.
    pub fn children(&self, parent: Oid) -> impl Iterator<Item = Oid> {
        self.children_with_prefix(parent, "")
    }

    /// Like [`Self::children`], for those whose names start with `prefix`.
    pub fn children_with_prefix<'a>(&'a self, parent: Oid, prefix: &'a str) -> impl Iterator<Item = Oid> {
        self.record(|| Read::Listing);
        let from = self.0.names.range((parent, prefix.to_owned())..);
        let entries = from.take_while(move |((other, name), _)| *other == parent && name.starts_with(prefix));
        let is_child = |name: &str| !name.ends_with(EXTENSION_SUFFIX) && !name.starts_with(PUBLICATION_PREFIX);
        entries.filter(move |((_, name), _)| is_child(name)).map(|(_, id)| *id)
    }

    /// Returns the extension called `name`, if it is installed in `database`.
    pub fn lookup_extension(&self, database: Oid, name: &str) -> Option<&Arc<Extension>> {
        self.extension(self.lookup(database, &format!("{name}{EXTENSION_SUFFIX}"))?)
    }

    pub fn extension(&self, id: Oid) -> Option<&Arc<Extension>> {
        if let Descriptor::Extension(extension) = self.get(id)? { Some(extension) } else { None }
    }

    /// Returns the extensions of `database` in the order of their names. They are not among its [`Self::children`].
    pub fn extensions(&self, database: Oid) -> impl Iterator<Item = &Arc<Extension>> {
        self.record(|| Read::Listing);
        let entries = self.0.names.range((database, String::new())..).take_while(move |((it, _), _)| *it == database);
        entries.filter_map(|(_, id)| self.extension(*id))
    }

    /// Returns the publication called `name` in `database`.
    pub fn lookup_publication(&self, database: Oid, name: &str) -> Option<&Arc<Publication>> {
        self.publication(self.lookup(database, &format!("{PUBLICATION_PREFIX}{name}"))?)
    }

    fn publication(&self, id: Oid) -> Option<&Arc<Publication>> {
        if let Descriptor::Publication(publication) = self.get(id)? { Some(publication) } else { None }
    }

    /// Returns the publications of `database` in the order of their names. They are not among its [`Self::children`].
    pub fn publications(&self, database: Oid) -> impl Iterator<Item = &Arc<Publication>> {
        self.record(|| Read::Listing);
        let from = self.0.names.range((database, PUBLICATION_PREFIX.to_owned())..);
        let entries = from.take_while(move |((it, name), _)| *it == database && name.starts_with(PUBLICATION_PREFIX));
        entries.filter_map(|(_, id)| self.publication(*id))
    }

    /// Returns the name of the schema that has the functions of the extension `id`.
    pub fn schema_of_extension(&self, id: Oid) -> &str {
        let schema = self.extension(id).and_then(|extension| self.get(extension.schema));
        schema.map_or("pg_catalog", |schema| &schema.header().name)
    }

    /// Returns the qualified and quoted name of a descriptor, or its OID if there is no such descriptor.
    pub fn qualified_name(&self, id: Oid) -> String {
        let path = std::iter::successors(self.get(id), |child| self.get(child.header().parent));
        let mut parts: Vec<_> = path.take(3).map(|descriptor| quote_identifier(&descriptor.header().name)).collect();
        parts.reverse();
        if parts.is_empty() { id.to_string() } else { parts.join(".") }
    }

    /// Returns the database that is, or contains, the descriptor `id`.
    pub fn database_of(&self, id: Oid) -> Option<&Arc<Database>> {
        let path = std::iter::successors(self.get(id), |child| self.get(child.header().parent));
        path.take(3).find_map(|found| if let Descriptor::Database(database) = found { Some(database) } else { None })
    }

    /// Returns the regions of [`Self::database_of`], if it has any.
    pub fn regions_of(&self, id: Oid) -> Option<&Regions> {
        self.database_of(id)?.regions.as_ref()
    }

    pub fn table(&self, id: Oid) -> Option<&Arc<Table>> {
        if let Descriptor::Table(table) = self.get(id)? { Some(table) } else { None }
    }

    pub fn relation(&self, id: Oid) -> Option<Relation<'_>> {
        match self.get(id) {
            Some(Descriptor::Table(table)) => Some(Relation::Table(table)),
            Some(Descriptor::View(view)) => Some(Relation::View(view)),
            Some(Descriptor::Sequence(sequence)) => Some(Relation::Sequence(sequence)),
            Some(
                Descriptor::Database(_)
                | Descriptor::Schema(_)
                | Descriptor::Defaults(_)
                | Descriptor::Extension(_)
                | Descriptor::Publication(_)
                | Descriptor::Type(_),
            ) => None,
            None => {
                let table = self.table_of_part(id)?;
                Some(Relation::Index(table, table.index(id)?))
            }
        }
    }

    /// Returns whether `sequence` generates the values of an identity column.
    pub fn is_identity(&self, sequence: &Sequence) -> bool {
        let column = sequence.owned_by.and_then(|owner| self.table(owner.table)?.column(owner.column).ok());
        let default = column.and_then(|column| column.default.as_ref());
        matches!(default, Some(ColumnDefault::Identity { sequence: id, .. }) if *id == sequence.header.id)
    }

    /// Returns the foreign keys that refer to `table`, each with the table that has it.
    pub fn foreign_keys_to(&self, table: Oid) -> impl Iterator<Item = (&Arc<Table>, &ForeignKey)> {
        self.record(|| Read::Listing);
        let pairs = self.0.references.range((table, Oid::NONE)..=(table, Oid(u32::MAX)));
        pairs.filter_map(|(_, child)| self.table(*child)).flat_map(move |child| {
            child.foreign_keys.iter().filter(move |key| key.referenced_table == table).map(move |key| (child, key))
        })
    }

    /// Returns the ids of the foreign keys from and to `table`.
    pub fn foreign_keys_around(&self, table: &Table) -> BTreeSet<Oid> {
        let incoming = self.foreign_keys_to(table.header.id).map(|(_, key)| key.id);
        table.foreign_keys.iter().map(|key| key.id).chain(incoming).collect()
    }
}
