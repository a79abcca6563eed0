//! A transaction's uncommitted schema changes: which other transactions they affect, which locks they need, and how
//! they are merged with the changes that have committed meanwhile.
//!
//! All of this is derived by comparing descriptors, so it covers every statement and everything that it cascades to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_sql_functions::context::is_read_only;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{
    ColumnAnnotations, Descriptor, Epochs, Index, IndexAnnotations, IndexState, Oid, Snapshot, Table, TableAnnotations,
    is_pseudo_role,
};
use flotilla_system::auth;
use flotilla_types::Timestamp;

use super::cache::Version;
use super::locks::{Access, LockId, LockMode};
use super::transaction::conflict;
use super::{dependencies, placement};

#[derive(Clone)]
pub(super) struct Changes {
    /// The committed version to which the changes were applied.
    pub(super) base: Arc<Version>,
    /// All descriptors, with the changes applied.
    pub(super) snapshot: Snapshot,
    /// The descriptors that were added, replaced, removed or touched.
    pub(super) ids: BTreeSet<Oid>,
    /// The descriptors that count as changed even if they are the same, so that concurrent changes to them conflict.
    /// An example is the table that a new foreign key refers to.
    pub(super) touched: BTreeSet<Oid>,
    /// The descriptors whose latest changes are not locked yet. [`Self::take_needed_locks`] empties this set.
    pub(super) unlocked: BTreeSet<Oid>,
    /// The tables whose rows a schema change has scanned, for example to validate a constraint.
    pub(super) scanned: BTreeSet<Oid>,
    /// The descriptors whose latest versions are not charged to a memory budget yet.
    pub(super) uncharged: BTreeSet<Oid>,
    /// A timestamp below the entries that bulk operations have written, for each table. Empty before the commit.
    pub(super) loads: BTreeMap<Oid, Timestamp>,
    /// The foreign keys that were added or removed, each after the table that it refers to. Comparing all keys to a
    /// table instead would be slow if thousands of others refer to it.
    changed_keys: BTreeSet<(Oid, Oid)>,
}

/// The transactions that can no longer use the old version of a descriptor. Each value includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Impact {
    /// No transactions. At most the grants have changed, which each statement reads again.
    Nobody,
    /// Transactions that also change the object's definition, as after `COMMENT`.
    SchemaChanges,
    /// Also transactions that write rows, as after `CREATE INDEX`.
    Writers,
    /// Also transactions that only read, as after `DROP COLUMN`.
    Everyone,
}

impl Changes {
    pub(super) fn new(base: Arc<Version>) -> Self {
        let snapshot = base.snapshot.clone();
        let (ids, touched, unlocked, scanned, uncharged, loads, changed_keys) = Default::default();
        Self { base, snapshot, ids, touched, unlocked, scanned, uncharged, loads, changed_keys }
    }

    pub(super) fn with_loads(&self, loads: BTreeMap<Oid, Timestamp>) -> Self {
        Self { loads, ..self.clone() }
    }

    /// Adds or replaces the descriptor `id`, or removes it if `new` is `None`.
    pub(super) fn replace(&mut self, id: Oid, new: Option<Descriptor>) {
        let (before, after) = (foreign_keys(self.snapshot.get(id)), foreign_keys(new.as_ref()));
        for key in before.symmetric_difference(&after) {
            // Removing a key that the transaction has added leaves no change.
            if !self.changed_keys.remove(key) {
                self.changed_keys.insert(*key);
            }
        }
        self.uncharged.insert(id);
        match new {
            Some(descriptor) => self.snapshot.insert(descriptor),
            None => self.snapshot.remove(id),
        }
    }

    /// Returns the impact of the changes on the users of `old`, which is a descriptor of the base.
    fn impact(&self, old: &Descriptor) -> Impact {
        let id = old.header().id;
        let has_changed_keys = self.changed_keys.range((id, Oid::NONE)..=(id, Oid(u32::MAX))).next().is_some();
        // The writers of a table also enforce the foreign keys that refer to it.
        let min_impact = if self.scanned.contains(&id) || has_changed_keys {
            Impact::Writers
        } else if self.touched.contains(&id) {
            Impact::SchemaChanges
        } else {
            Impact::Nobody
        };
        // These have no readers to wait for, and a lock against readers keeps the window open.
        let of_removal = if matches!(old, Descriptor::Defaults(_) | Descriptor::Publication(_)) {
            Impact::SchemaChanges
        } else {
            Impact::Everyone
        };
        self.snapshot.get(id).map_or(of_removal, |new| impact_of_change(old, new.clone())).max(min_impact)
    }

    /// Returns the indexes that the transaction has built on `old`, if that is all that it has done to the definition.
    fn only_added_indexes(&self, old: &Descriptor) -> Option<Vec<Index>> {
        let id = old.header().id;
        added_indexes(old, self.snapshot.get(id)?).filter(|added| !added.is_empty() && !self.touched.contains(&id))
    }

    /// Returns the epochs that the commit gives to `old`, which is a descriptor of the base, even if it is dropped.
    /// Ending an epoch invalidates the transactions that still use it (see [`super::guards`]).
    pub(super) fn next_epochs(&self, old: &Descriptor) -> Epochs {
        let impact = self.impact(old);
        let mut epochs = self.snapshot.get(old.header().id).unwrap_or(old).header().epochs;
        epochs.definition += u64::from(impact >= Impact::SchemaChanges);
        if impact >= Impact::Writers {
            // Unlike a step of an online index build, this change lets no writer of an earlier epoch commit.
            epochs.writers += 1;
            epochs.writers_min = epochs.writers;
        }
        epochs.readers += u64::from(impact == Impact::Everyone);
        epochs
    }

    /// Returns the owners and grantees that the descriptor `id` has gained, which must not be dropped concurrently.
    /// Omits `PUBLIC` and the built-in roles, because they cannot be dropped.
    pub(super) fn added_roles(&self, id: Oid) -> Vec<String> {
        let roles = |snapshot: &Snapshot| -> BTreeSet<String> {
            let header = snapshot.get(id).map(Descriptor::header);
            header.into_iter().flat_map(|header| header.grants.grantees().chain([&header.owner])).cloned().collect()
        };
        let added = &roles(&self.snapshot) - &roles(&self.base.snapshot);
        added.into_iter().filter(|name| !is_pseudo_role(name) && !auth::is_builtin(name)).collect()
    }

    /// Returns the locks that the changes since the last call need.
    pub(super) fn take_needed_locks(&mut self) -> BTreeMap<LockId, Access> {
        let (ids, mut locks) = (std::mem::take(&mut self.unlocked), BTreeMap::new());
        for (id, access) in ids.into_iter().flat_map(|id| self.locks_for(id)) {
            let needed = locks.entry(id).or_insert(access);
            *needed = access.max(*needed);
        }
        locks
    }

    /// Returns the locks for the change of descriptor `id`: exclusive ones against the transactions that it affects and
    /// on the names that it adds, and shared ones that keep its new parent, dependencies and roles from being dropped.
    fn locks_for(&self, id: Oid) -> Vec<(LockId, Access)> {
        let base = &self.base.snapshot;
        let (old, new, mut locks) = (base.get(id), self.snapshot.get(id), Vec::new());
        if let Some(old) = old {
            match self.impact(old) {
                Impact::Nobody => {}
                Impact::SchemaChanges => locks.extend(LockMode::ShareUpdateExclusive.locks(id)),
                Impact::Writers if self.only_added_indexes(old).is_some() => locks.extend(LockMode::Share.locks(id)),
                Impact::Writers => locks.extend(LockMode::ShareRowExclusive.locks(id)),
                Impact::Everyone => locks.extend(LockMode::AccessExclusive.locks(id)),
            }
            if new.is_none_or(|new| !has_same_privileges(old, new)) {
                locks.push((LockId::Grants(id), Access::Exclusive));
            }
        }
        let Some(new) = new else { return locks };
        let parent = new.header().parent;
        let mut needed: Vec<Oid> = dependencies::added(old, new).into_iter().map(|(relation, _)| relation).collect();
        // No other transaction can add to a schema or a database that this one has created.
        if parent.is_root() || base.get(parent).is_some() {
            let old_names = old.filter(|old| old.header().parent == parent).map(names).unwrap_or_default();
            for name in names(new).difference(&old_names) {
                locks.push((LockId::Name(parent, (*name).to_owned()), Access::Exclusive));
                needed.push(parent);
            }
        }
        needed.retain(|other| base.get(*other).is_some());
        locks.extend(needed.into_iter().flat_map(|other| LockMode::AccessShare.locks(other)));
        locks.extend(self.added_roles(id).into_iter().map(|name| (LockId::Role(name), Access::Shared)));
        locks
    }

    /// Applies the changes to a later catalog version. Fails with a retryable error if this transaction and a committed
    /// one have changed the same part of a descriptor, if two objects would have the same name, or if an object would
    /// lose its parent or a relation that it depends on.
    pub(super) fn rebased(&self, latest: Arc<Version>) -> Result<Self> {
        if latest.number == self.base.number {
            return Ok(Self { base: latest, ..self.clone() });
        }
        let base = &self.base.snapshot;
        // Either side may have dropped or changed a relation on which the other side has added a dependency.
        dependencies::check(self.ids.iter().filter_map(|id| self.snapshot.get(*id)), base, &latest.snapshot)?;
        dependencies::check(latest.snapshot.changed_after(self.base.number), base, &self.snapshot)?;
        // Either side may also have changed the regions of a database in which the other side has placed a table.
        let (ours, theirs) = (&self.snapshot, &latest.snapshot);
        placement::check_concurrent(self.ids.iter().filter_map(|id| ours.get(*id)), base, ours, theirs)?;
        placement::check_concurrent(theirs.changed_after(self.base.number), base, theirs, ours)?;
        check_read_only(self.ids.iter().filter_map(|id| ours.get(*id)), base, ours, theirs)?;
        check_read_only(theirs.changed_after(self.base.number), base, theirs, ours)?;
        let mut snapshot = latest.snapshot.clone();
        // Remove all old versions first, so that one changed object can take the former name of another.
        self.ids.iter().for_each(|id| snapshot.remove(*id));
        for id in &self.ids {
            let Some(descriptor) = self.merged(*id, latest.snapshot.get(*id))? else { continue };
            if has_taken_name(&descriptor, &snapshot) {
                return Err(descriptor.conflict());
            }
            snapshot.insert(descriptor);
            // Keep the descriptor's memory reservation.
            snapshot.copy_charge(*id, &self.snapshot);
        }
        for id in &self.ids {
            let is_consistent = match snapshot.get(*id).map(|descriptor| descriptor.header().parent) {
                Some(parent) => parent.is_root() || snapshot.get(parent).is_some(),
                None => snapshot.children(*id).next().is_none(),
            };
            if !is_consistent {
                return Err(conflict(self.snapshot.get(*id).or(base.get(*id))));
            }
        }
        Ok(Self { base: latest, snapshot, ..self.clone() })
    }

    /// Merges this transaction's version of descriptor `id` with `theirs`, the latest committed version. Returns `None`
    /// if this transaction drops the object. One side may change the grants while the other changes the definition,
    /// and both may add indexes.
    fn merged(&self, id: Oid, theirs: Option<&Descriptor>) -> Result<Option<Descriptor>> {
        let (old, ours) = (self.base.snapshot.get(id), self.snapshot.get(id));
        if old.map(version_of) == theirs.map(version_of) {
            return Ok(ours.cloned());
        }
        let Some((old, theirs)) = old.zip(theirs) else { return Err(conflict(old.or(theirs))) };
        let redefines = self.impact(old) > Impact::Nobody;
        let regrants = ours.is_some_and(|ours| !has_same_privileges(old, ours));
        if regrants && !has_same_privileges(old, theirs) {
            return Err(old.conflict());
        }
        let with_all_indexes;
        let definition = if !redefines {
            Some(theirs)
        } else if theirs.header().epochs == old.header().epochs {
            ours
        } else {
            with_all_indexes = self.merged_indexes(old, theirs).ok_or_else(|| old.conflict())?;
            Some(&with_all_indexes)
        };
        let Some((ours, definition)) = ours.zip(definition) else { return Ok(None) };
        let privileges = if regrants { ours } else { theirs };
        // The owner is taken from `definition`, because a change of the owner also counts as one of the definition.
        let mut merged = definition.clone();
        let header = merged.header_mut();
        header.grants.clone_from(&privileges.header().grants);
        header.version = version_of(theirs);
        Ok(Some(merged))
    }

    /// Returns `theirs` with this transaction's new indexes, if both have only added indexes with distinct names.
    fn merged_indexes(&self, old: &Descriptor, theirs: &Descriptor) -> Option<Descriptor> {
        let (added, added_by_them) = (self.only_added_indexes(old)?, added_indexes(old, theirs)?);
        if added.iter().any(|index| added_by_them.iter().any(|other| other.name == index.name)) {
            return None;
        }
        let Descriptor::Table(theirs) = theirs else { return None };
        let mut table = Table::clone(theirs);
        table.indexes.extend(added);
        Some(Descriptor::Table(Arc::new(table)))
    }
}

/// Fails if one side has created a table or changed a sequence or a type, among `changed` of `creator`, while the
/// `other` has made the database read-only. That side has waited only for the writers of existing tables.
fn check_read_only<'a>(
    changed: impl Iterator<Item = &'a Descriptor>,
    base: &Snapshot,
    creator: &Snapshot,
    other: &Snapshot,
) -> Result<()> {
    let is_unlocked = |it: &&Descriptor| match it {
        Descriptor::Table(table) => base.get(table.header.id).is_none(),
        _ => matches!(it, Descriptor::Sequence(_) | Descriptor::Type(_)),
    };
    for object in changed.filter(is_unlocked) {
        let database = creator.get(object.header().parent).map_or(Oid::NONE, |schema| schema.header().parent);
        if is_read_only(other, database) && !is_read_only(base, database) {
            return Err(object.conflict());
        }
    }
    Ok(())
}

/// Returns the indexes that the table `new` has gained, if they are public and its definition is otherwise unchanged.
fn added_indexes(old: &Descriptor, new: &Descriptor) -> Option<Vec<Index>> {
    let (Descriptor::Table(old), Descriptor::Table(new)) = (old, new) else { return None };
    let mut rest = Table::clone(new);
    let (kept, added): (Vec<Index>, Vec<Index>) =
        std::mem::take(&mut rest.indexes).into_iter().partition(|index| old.index(index.id).is_some());
    (rest.indexes, rest.header.version, rest.header.epochs) = (kept, old.header.version, old.header.epochs);
    rest.header.grants.clone_from(&old.header.grants);
    (rest == **old && added.iter().all(|index| index.state == IndexState::Public)).then_some(added)
}

/// Returns the referenced table and the id of each foreign key of `descriptor`.
fn foreign_keys(descriptor: Option<&Descriptor>) -> BTreeSet<(Oid, Oid)> {
    let Some(Descriptor::Table(table)) = descriptor else { return BTreeSet::new() };
    table.foreign_keys.iter().map(|key| (key.referenced_table, key.id)).collect()
}

fn version_of(descriptor: &Descriptor) -> u64 {
    descriptor.header().version
}

fn has_same_privileges(a: &Descriptor, b: &Descriptor) -> bool {
    (&a.header().owner, &a.header().grants) == (&b.header().owner, &b.header().grants)
}

/// Returns the names that a descriptor occupies in its parent. Indexes share the namespace of their table's schema.
fn names(descriptor: &Descriptor) -> BTreeSet<&str> {
    let mut names = BTreeSet::from([descriptor.header().name.as_str()]);
    if let Descriptor::Table(table) = descriptor {
        names.extend(table.visible_indexes().map(|index| index.name.as_str()));
    }
    names
}

/// Returns whether an object of `snapshot` has one of the [`names`] of `descriptor`. A type shares its namespace only
/// with tables and views.
fn has_taken_name(descriptor: &Descriptor, snapshot: &Snapshot) -> bool {
    let (parent, name) = (descriptor.header().parent, &descriptor.header().name);
    match descriptor {
        Descriptor::Extension(_) => snapshot.lookup_extension(parent, name).is_some(),
        Descriptor::Publication(_) => snapshot.lookup_publication(parent, name).is_some(),
        Descriptor::Type(_) => snapshot.lookup_type(parent, name).is_some() || snapshot.has_row_type(parent, name),
        Descriptor::Table(_) | Descriptor::View(_) if snapshot.lookup_type(parent, name).is_some() => true,
        _ => names(descriptor).iter().any(|name| snapshot.lookup(parent, name).is_some()),
    }
}

/// Returns the impact of replacing `old` with `new`. Resets the fields that are known to be compatible and compares the
/// rest, so a field that is added to a relation later has the highest impact by default.
fn impact_of_change(old: &Descriptor, mut new: Descriptor) -> Impact {
    let before = old.header();
    new.header_mut().grants.clone_from(&before.grants);
    if new == *old {
        return Impact::Nobody;
    }
    let header = new.header_mut();
    let is_online_step = header.epochs.writers != before.epochs.writers;
    (header.comment, header.epochs) = (before.comment.clone(), before.epochs);
    // A new owner affects the readers only of a view, because a view reads with the privileges of its owner.
    if !matches!(old, Descriptor::View(_)) {
        header.owner.clone_from(&before.owner);
    }
    match (old, new) {
        (Descriptor::Table(old), Descriptor::Table(new)) => {
            impact_on_table(old, Arc::unwrap_or_clone(new), is_online_step)
        }
        // These descriptors determine how names are resolved, but not how rows are read or written.
        (Descriptor::Database(_) | Descriptor::Schema(_) | Descriptor::Defaults(_) | Descriptor::Extension(_), _) => {
            Impact::SchemaChanges
        }
        (Descriptor::Publication(_), _) => Impact::SchemaChanges,
        // A value of an enum carries what its readers need. A new constraint of a domain scans the tables concerned.
        (Descriptor::Type(_), _) => Impact::SchemaChanges,
        (_, new) if new == *old => Impact::SchemaChanges,
        _ => Impact::Everyone,
    }
}

/// Returns the impact of a change to a table, which is at least [`Impact::SchemaChanges`].
///
/// `is_online_step` marks a step of an online index build, which begins a new writer epoch without ending the previous
/// one. Indexes that are not public are then ignored: the build itself ensures that their states in the two epochs are
/// compatible (see `ddl::jobs::index_build`).
fn impact_on_table(old: &Table, new: Table, is_online_step: bool) -> Impact {
    let (mut old, mut new) = (without_annotations(old.clone()), without_annotations(new));
    for index in &mut new.indexes {
        // Writers maintain a write-only index completely, so it can become public at any time.
        let was_write_only = old.index(index.id).is_some_and(|it| it.state == IndexState::WriteOnly);
        if was_write_only && index.state == IndexState::Public {
            index.state = IndexState::WriteOnly;
        }
    }
    if is_online_step {
        old.indexes.retain(|index| index.state == IndexState::Public);
        new.indexes.retain(|index| index.state == IndexState::Public);
    }
    if old == new {
        return Impact::SchemaChanges;
    }
    // Writers must maintain a new index and enforce a new or enabled foreign key, but readers can ignore both.
    new.indexes.retain(|index| old.index(index.id).is_some());
    new.foreign_keys.retain(|key| old.foreign_keys.iter().any(|known| known.id == key.id));
    new.disabled_keys.clone_from(&old.disabled_keys);
    if old == new { Impact::Writers } else { Impact::Everyone }
}

/// Clears the fields that do not affect how rows are read or written: comments, annotations, the names of indexes,
/// whether constraints have been validated, and the home region.
fn without_annotations(mut table: Table) -> Table {
    table.annotations = TableAnnotations::default();
    for column in &mut table.columns {
        let collation = column.annotations.collation.take();
        (column.comment, column.annotations) = (None, ColumnAnnotations { collation, ..ColumnAnnotations::default() });
    }
    for index in &mut table.indexes {
        (index.name, index.comment, index.annotations) = (String::new(), None, IndexAnnotations::default());
        index.keys.iter_mut().for_each(|key| key.annotations.statistics_target = None);
    }
    table.locality.home = None;
    table.checks.iter_mut().for_each(|check| (check.validated, check.comment) = (false, None));
    table.foreign_keys.iter_mut().for_each(|key| (key.validated, key.comment) = (false, None));
    table
}
