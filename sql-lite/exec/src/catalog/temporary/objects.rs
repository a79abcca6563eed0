//! One version of the temporary objects of a session.

use flotilla_sql_functions::context::MemoryBudget;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{ColumnId, Descriptor, Oid, Snapshot, Statistics};
use rpds::RedBlackTreeMapSync;

use crate::catalog::dependencies;

/// What each commit does to a temporary table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnCommit {
    DeleteRows,
    Drop,
}

/// The descriptors and statistics of a session's temporary objects. Cloning is cheap.
#[derive(Clone, Default)]
pub(in crate::catalog) struct TemporaryObjects {
    /// Only the temporary descriptors, without the shared catalog.
    temporary: Snapshot,
    /// The last argument and result of [`Self::merged_into`]. Statements get the same snapshot while nothing changes,
    /// which keeps the plans of prepared statements valid.
    merged: Option<(Snapshot, Snapshot)>,
    on_commit: RedBlackTreeMapSync<Oid, OnCommit>,
    pub(super) statistics: Statistics,
    /// The descriptors whose latest versions are not charged to the session yet.
    uncharged: Vec<Oid>,
}

impl TemporaryObjects {
    pub(super) fn get(&self, id: Oid) -> Option<&Descriptor> {
        self.temporary.get(id)
    }

    pub(super) fn descriptors(&self) -> impl Iterator<Item = &Descriptor> {
        self.temporary.descriptors()
    }

    /// Returns whether a descriptor, an index or a constraint has the OID `id`.
    pub(super) fn has_id(&self, id: Oid) -> bool {
        self.temporary.get(id).is_some() || self.temporary.table_of_part(id).is_some()
    }

    /// Returns the number of tables, views and sequences.
    pub(super) fn relations(&self) -> usize {
        self.temporary.count() - usize::from(self.temporary.has_temporary_schema())
    }

    pub(super) fn replace(&mut self, id: Oid, new: Option<Descriptor>) {
        if new.is_none() {
            self.on_commit.remove_mut(&id);
            self.statistics.remove(id);
        } else if self.uncharged.last() != Some(&id) {
            self.uncharged.push(id);
        }
        for snapshot in
            [Some(&mut self.temporary), self.merged.as_mut().map(|(_, merged)| merged)].into_iter().flatten()
        {
            match &new {
                Some(descriptor) => snapshot.insert(descriptor.clone()),
                None => snapshot.remove(id),
            }
        }
    }

    pub(super) fn set_on_commit(&mut self, table: Oid, action: OnCommit) {
        self.on_commit.insert_mut(table, action);
    }

    pub(super) fn on_commit(&self) -> Vec<(Oid, OnCommit)> {
        self.on_commit.iter().map(|(table, action)| (*table, *action)).collect()
    }

    pub(super) fn charge(&mut self, budget: &MemoryBudget) -> Result<()> {
        for id in std::mem::take(&mut self.uncharged) {
            self.temporary.charge(id, |descriptor| budget.reserve_bytes(descriptor.size_bytes()))?;
            if let Some((_, merged)) = &mut self.merged {
                merged.copy_charge(id, &self.temporary);
            }
        }
        Ok(())
    }

    /// Returns `shared` with the objects, and remembers the result.
    pub(super) fn merged_into(&mut self, shared: Snapshot) -> Snapshot {
        if self.temporary.count() == 0 {
            self.merged = None;
            return shared;
        }
        match &self.merged {
            Some((last, merged)) if last.identity() == shared.identity() => merged.clone(),
            _ => self.merged.insert((shared.clone(), self.added_to(shared))).1.clone(),
        }
    }

    /// Returns `shared` with the objects, without remembering the result.
    pub(super) fn added_to(&self, mut shared: Snapshot) -> Snapshot {
        for descriptor in self.temporary.descriptors() {
            shared.insert(descriptor.clone());
            shared.copy_charge(descriptor.header().id, &self.temporary);
        }
        shared
    }

    /// Returns the views that use something which `shared` no longer has, or a column that has changed its type since
    /// the last call of [`Self::merged_into`]. The session that made such a change could not see these views.
    pub(super) fn broken_views(&self, shared: &Snapshot) -> Vec<Oid> {
        let Some((last, _)) = self.merged.as_ref().filter(|(last, _)| last.identity() != shared.identity()) else {
            return Vec::new();
        };
        let is_broken = |(id, column): (Oid, Option<ColumnId>)| {
            let type_in = |snapshot: &Snapshot| Some(snapshot.table(id)?.column(column?).ok()?.ty);
            match id.is_temporary() {
                true => self.temporary.get(id).is_none(),
                false => last.get(id).is_some() && (shared.get(id).is_none() || type_in(last) != type_in(shared)),
            }
        };
        let views = self.temporary.descriptors().filter(|descriptor| matches!(descriptor, Descriptor::View(_)));
        let broken = views.filter(|view| dependencies::added(None, view).into_iter().any(is_broken));
        broken.map(|view| view.header().id).collect()
    }
}
