//! A transaction's uncommitted schema changes: whom they affect, which locks they need, and how they combine with the
//! changes that other transactions have committed meanwhile.
//!
//! All of this is derived by comparing descriptors, so it covers every statement and everything that it cascades to.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_system::auth;
use flotilla_types::KeySpan;

use super::cache::Version;
use super::dependencies;
use super::locks::{Access, LockId, LockMode};
use super::transaction::conflict;
use crate::error::Result;
use crate::schema::{Descriptor, Epochs, IndexState, Oid, PUBLIC_ROLE, Snapshot, Table};

#[derive(Clone)]
pub(super) struct Changes {
    /// The committed version to which the changes were applied.
    pub(super) base: Version,
    /// All descriptors, with the changes applied.
    pub(super) snapshot: Snapshot,
    /// The descriptors that were added, replaced, removed or touched.
    pub(super) ids: BTreeSet<Oid>,
    /// The descriptors whose definitions count as changed even if they are the same.
    pub(super) touched: BTreeSet<Oid>,
    /// The descriptors that have changed since the last call of [`Self::take_needed_locks`].
    pub(super) unlocked: BTreeSet<Oid>,
    /// The tables that were locked for a scan, each with the span of its committed rows.
    pub(super) scanned: BTreeMap<Oid, KeySpan>,
}

/// Who can no longer work with the old version of a descriptor. Each value includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Impact {
    /// At most the grants have changed, which each statement reads again.
    Nobody,
    /// Other changes of the object, as after `COMMENT`.
    SchemaChanges,
    /// Also the writers, as after `CREATE INDEX`.
    Writers,
    /// Also the readers.
    Everyone,
}

impl Changes {
    pub(super) fn new(base: Version) -> Self {
        let (snapshot, scanned) = (base.snapshot.clone(), BTreeMap::new());
        Self { base, snapshot, ids: BTreeSet::new(), touched: BTreeSet::new(), unlocked: BTreeSet::new(), scanned }
    }

    /// Returns the impact of the changes on the users of `old`, which is a descriptor of the base.
    fn impact(&self, old: &Descriptor) -> Impact {
        let id = old.header().id;
        let keys_to = |snapshot: &Snapshot| snapshot.foreign_keys_to(id).map(|(_, key)| key.id).collect::<Vec<_>>();
        // The writers of a table also enforce the foreign keys that refer to it.
        let least = if self.scanned.contains_key(&id) || keys_to(&self.base.snapshot) != keys_to(&self.snapshot) {
            Impact::Writers
        } else if self.touched.contains(&id) {
            Impact::SchemaChanges
        } else {
            Impact::Nobody
        };
        self.snapshot.get(id).map_or(Impact::Everyone, |new| impact_of_change(old, new.clone())).max(least)
    }

    /// Returns the epochs that the commit gives to `old`, which is a descriptor of the base, even if it is dropped.
    pub(super) fn next_epochs(&self, old: &Descriptor) -> Epochs {
        let impact = self.impact(old);
        let mut epochs = self.snapshot.get(old.header().id).unwrap_or(old).header().epochs;
        epochs.definition += u64::from(impact >= Impact::SchemaChanges);
        if impact >= Impact::Writers {
            epochs.writers += 1;
            epochs.writers_min = epochs.writers;
        }
        epochs.readers += u64::from(impact == Impact::Everyone);
        epochs
    }

    /// Returns the owners and grantees that the descriptor `id` has gained, except those that cannot be dropped.
    pub(super) fn added_roles(&self, id: Oid) -> Vec<String> {
        let roles = |snapshot: &Snapshot| -> BTreeSet<String> {
            let header = snapshot.get(id).map(Descriptor::header);
            header.into_iter().flat_map(|header| header.grants.keys().chain([&header.owner])).cloned().collect()
        };
        let added = &roles(&self.snapshot) - &roles(&self.base.snapshot);
        added.into_iter().filter(|name| name != PUBLIC_ROLE && !auth::is_builtin(name)).collect()
    }

    /// Returns the locks that the changes since the last call need.
    pub(super) fn take_needed_locks(&mut self) -> BTreeMap<LockId, Access> {
        let (ids, mut locks) = (std::mem::take(&mut self.unlocked), BTreeMap::new());
        let is_dropped_database = |id: &Oid| {
            matches!((self.base.snapshot.get(*id), self.snapshot.get(*id)), (Some(Descriptor::Database(_)), None))
        };
        // Like `WITH (FORCE)` in PostgreSQL, this does not wait for the sessions that use the database.
        if ids.iter().any(is_dropped_database) {
            return locks;
        }
        for (id, access) in ids.into_iter().flat_map(|id| self.locks_for(id)) {
            let needed = locks.entry(id).or_insert(access);
            *needed = access.max(*needed);
        }
        locks
    }

    fn locks_for(&self, id: Oid) -> Vec<(LockId, Access)> {
        let base = &self.base.snapshot;
        let (old, new, mut locks) = (base.get(id), self.snapshot.get(id), Vec::new());
        if let Some(old) = old {
            match self.impact(old) {
                Impact::Nobody => {}
                Impact::SchemaChanges => locks.extend(LockMode::ShareUpdateExclusive.locks(id)),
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
        if parent == Oid::NONE || base.get(parent).is_some() {
            let had = old.filter(|old| old.header().parent == parent).map(names).unwrap_or_default();
            for name in names(new).difference(&had) {
                locks.push((LockId::Name(parent, (*name).to_owned()), Access::Exclusive));
                needed.push(parent);
            }
        }
        needed.retain(|other| base.get(*other).is_some());
        locks.extend(needed.into_iter().flat_map(|other| LockMode::AccessShare.locks(other)));
        locks.extend(self.added_roles(id).into_iter().map(|name| (LockId::Role(name), Access::Shared)));
        locks
    }

    /// Applies the changes to a later version. Fails with a retryable error if both have changed the same part of a
    /// descriptor, if a name is taken twice, or if an object loses its parent or a relation that it depends on.
    pub(super) fn rebased(&self, latest: Version) -> Result<Self> {
        if latest.number == self.base.number {
            return Ok(Self { base: latest, ..self.clone() });
        }
        let base = &self.base.snapshot;
        dependencies::check(self.ids.iter().filter_map(|id| self.snapshot.get(*id)), base, &latest.snapshot)?;
        let is_newer = |it: &&Descriptor| base.get(it.header().id).map(version_of) != Some(version_of(it));
        dependencies::check(latest.snapshot.descriptors().filter(is_newer), base, &self.snapshot)?;
        let mut snapshot = latest.snapshot.clone();
        self.ids.iter().for_each(|id| snapshot.remove(*id));
        for id in &self.ids {
            let Some(descriptor) = self.merged(*id, latest.snapshot.get(*id))? else { continue };
            if names(&descriptor).iter().any(|name| snapshot.lookup(descriptor.header().parent, name).is_some()) {
                return Err(descriptor.conflict());
            }
            snapshot.insert(descriptor);
            snapshot.copy_charge(*id, &self.snapshot);
        }
        for id in &self.ids {
            let is_consistent = match snapshot.get(*id).map(|descriptor| descriptor.header().parent) {
                Some(parent) => parent == Oid::NONE || snapshot.get(parent).is_some(),
                None => snapshot.children(*id).next().is_none(),
            };
            if !is_consistent {
                return Err(conflict(self.snapshot.get(*id).or(base.get(*id))));
            }
        }
        Ok(Self { base: latest, snapshot, ..self.clone() })
    }

    /// Returns the descriptor `id` with this transaction's changes and those that have led to `theirs`. One side may
    /// change the grants while the other changes the definition.
    fn merged(&self, id: Oid, theirs: Option<&Descriptor>) -> Result<Option<Descriptor>> {
        let (old, ours) = (self.base.snapshot.get(id), self.snapshot.get(id));
        if old.map(version_of) == theirs.map(version_of) {
            return Ok(ours.cloned());
        }
        let Some((old, theirs)) = old.zip(theirs) else { return Err(conflict(old.or(theirs))) };
        let redefines = self.impact(old) > Impact::Nobody;
        let regrants = ours.is_some_and(|ours| !has_same_privileges(old, ours));
        if (redefines && theirs.header().epochs != old.header().epochs)
            || (regrants && !has_same_privileges(old, theirs))
        {
            return Err(old.conflict());
        }
        let Some(ours) = ours else { return Ok(None) };
        let (definition, privileges) = (if redefines { ours } else { theirs }, if regrants { ours } else { theirs });
        let mut merged = definition.clone();
        let header = merged.header_mut();
        header.grants.clone_from(&privileges.header().grants);
        header.version = version_of(theirs);
        Ok(Some(merged))
    }
}

fn version_of(descriptor: &Descriptor) -> u64 {
    descriptor.header().version
}

fn has_same_privileges(a: &Descriptor, b: &Descriptor) -> bool {
    (&a.header().owner, &a.header().grants) == (&b.header().owner, &b.header().grants)
}

/// Returns the names that a descriptor takes in its parent.
fn names(descriptor: &Descriptor) -> BTreeSet<&str> {
    let mut names = BTreeSet::from([descriptor.header().name.as_str()]);
    if let Descriptor::Table(table) = descriptor {
        names.extend(table.visible_indexes().map(|index| index.name.as_str()));
    }
    names
}

/// Undoes the harmless parts of a change in `new`, and judges what is left. An unknown difference affects everyone.
fn impact_of_change(old: &Descriptor, mut new: Descriptor) -> Impact {
    let before = old.header();
    new.header_mut().grants.clone_from(&before.grants);
    if new == *old {
        return Impact::Nobody;
    }
    let header = new.header_mut();
    let is_online_step = header.epochs.writers != before.epochs.writers;
    (header.comment, header.epochs) = (before.comment.clone(), before.epochs);
    // A view reads with the privileges of its owner.
    if !matches!(old, Descriptor::View(_)) {
        header.owner.clone_from(&before.owner);
    }
    match (old, &new) {
        (Descriptor::Table(old), Descriptor::Table(new)) => impact_on_table(old, new, is_online_step),
        (Descriptor::Database(_) | Descriptor::Schema(_), _) => Impact::SchemaChanges,
        _ if new == *old => Impact::SchemaChanges,
        _ => Impact::Everyone,
    }
}

/// `is_online_step` says that the change has begun a new epoch of writers, beside which the earlier ones may go on. Its
/// author has then made sure that the states of the unfinished indexes allow that (see `ddl::jobs::index_build`).
fn impact_on_table(old: &Table, new: &Table, is_online_step: bool) -> Impact {
    let (mut old, mut new) = (without_annotations(old), without_annotations(new));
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
    new.indexes.retain(|index| old.index(index.id).is_some());
    new.foreign_keys.retain(|key| old.foreign_keys.iter().any(|known| known.id == key.id));
    if old == new { Impact::Writers } else { Impact::Everyone }
}

/// Returns a table without the fields on which no read and no write of its rows depends.
fn without_annotations(table: &Table) -> Table {
    let mut table = table.clone();
    table.columns.iter_mut().for_each(|column| column.comment = None);
    table.indexes.iter_mut().for_each(|index| (index.name, index.comment) = (String::new(), None));
    table.checks.iter_mut().for_each(|check| check.validated = false);
    table.foreign_keys.iter_mut().for_each(|key| key.validated = false);
    table
}
