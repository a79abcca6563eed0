//! The net effect of the revisions after a checkpoint.

use std::sync::Arc;

use bytes::Bytes;
use rpds::RedBlackTreeMapSync;

use crate::KeyRange;
use crate::records::{Change, Record, Revision, Selection};

/// What some revisions have done to one key.
#[derive(Debug, Clone)]
pub(crate) struct NetChange {
    /// The key before the first of them, without its value.
    pub(crate) original: Option<Record>,
    /// The key after the last of them, with its value.
    pub(crate) current: Option<Record>,
}

/// The changes that turn a checkpoint into a later revision. Clones share their memory, so cloning is cheap.
#[derive(Debug, Clone, Default)]
pub(crate) struct Overlay {
    changes: RedBlackTreeMapSync<Bytes, NetChange>,
    /// These apply to the checkpoint only. A key in `changes` is not affected.
    bulk_deletes: Arc<Vec<Selection>>,
    memory_bytes: usize,
}

impl Overlay {
    pub(crate) fn of<'a>(revisions: impl IntoIterator<Item = &'a Revision>) -> Self {
        let mut overlay = Self::default();
        revisions.into_iter().for_each(|revision| overlay.apply(revision));
        overlay
    }

    pub(crate) fn apply(&mut self, revision: &Revision) {
        revision.changes.iter().for_each(|change| self.apply_change(change));
        revision.bulk_deletes.iter().for_each(|delete| self.apply_bulk_delete(delete.selection.clone()));
    }

    pub(crate) fn apply_change(&mut self, change: &Change) {
        let original = match self.changes.get(&change.key) {
            Some(earlier) => earlier.original.clone(),
            None => change.previous.as_ref().map(|previous| Record { value: None, ..*previous }),
        };
        self.changes.insert_mut(change.key.clone(), NetChange { original, current: change.current.clone() });
        self.memory_bytes += change.memory_bytes();
    }

    pub(crate) fn apply_bulk_delete(&mut self, selection: Selection) {
        Arc::make_mut(&mut self.bulk_deletes).push(selection);
    }

    pub(crate) fn get(&self, key: &Bytes) -> Option<&NetChange> {
        self.changes.get(key)
    }

    /// Returns the changed keys of `range` in ascending order.
    pub(crate) fn range(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &NetChange)> + use<'_> {
        self.changes.range(range.bounds())
    }

    /// Returns the changed keys that exist and belong to `selection`, in ascending order.
    pub(crate) fn written<'a>(&'a self, selection: &'a Selection) -> impl Iterator<Item = (&'a Bytes, &'a Record)> {
        let live = self.range(&selection.range).filter_map(|(key, change)| Some((key, change.current.as_ref()?)));
        live.filter(move |(key, record)| selection.matches(key, record))
    }

    /// Returns whether a bulk deletion has removed a key of the checkpoint.
    pub(crate) fn hides(&self, key: &[u8], record: &Record) -> bool {
        self.bulk_deletes.iter().any(|selection| selection.matches(key, record))
    }

    /// Returns whether a bulk deletion may have removed keys of `range`.
    pub(crate) fn may_hide(&self, range: &KeyRange) -> bool {
        self.bulk_deletes.iter().any(|selection| !selection.range.intersection(range).is_empty())
    }

    /// Returns whether the changes may have added, changed or removed a key of `selection`.
    pub(crate) fn affects(&self, selection: &Selection) -> bool {
        let is_selected = |(key, change): (&Bytes, &NetChange)| {
            change.original.iter().chain(&change.current).any(|record| selection.matches(key, record))
        };
        !selection.range.is_empty()
            && (self.may_hide(&selection.range) || self.range(&selection.range).any(is_selected))
    }

    pub(crate) fn bulk_deletes(&self) -> &[Selection] {
        &self.bulk_deletes
    }

    /// Returns the number of created keys less that of deleted ones, without bulk deletions.
    pub(crate) fn count_difference(&self, range: &KeyRange) -> i64 {
        let difference =
            |change: &NetChange| i64::from(change.current.is_some()) - i64::from(change.original.is_some());
        self.range(range).map(|(_, change)| difference(change)).sum()
    }

    /// Returns the memory of all changes that were applied, including those that later ones have replaced.
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }
}
