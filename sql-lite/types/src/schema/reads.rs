//! Records the catalog lookups that planning makes. A cached plan stays valid in every catalog version in which they
//! have the same results.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Oid, Snapshot};

/// One lookup in a snapshot, with its result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Read {
    /// The version of a descriptor.
    Descriptor(Oid, Option<u64>),
    /// The object that has a name in a parent.
    Name(Oid, String, Option<Oid>),
    /// The table of an index or a constraint.
    Part(Oid, Option<Oid>),
    /// An enumeration of objects. Binding makes none, so the result is not recorded, and never counts as unchanged.
    Listing,
}

/// Collects the lookups that are made through the snapshot that [`Snapshot::recording`] returns, or through its clones.
#[derive(Debug, Clone, Default)]
pub struct ReadLog(Arc<Mutex<BTreeSet<Read>>>);

impl ReadLog {
    pub(super) fn add(&self, read: Read) {
        self.0.lock().insert(read);
    }

    pub fn finish(self) -> Reads {
        Reads(std::mem::take(&mut *self.0.lock()).into_iter().collect())
    }
}

/// The lookups of a finished computation.
#[derive(Debug)]
pub struct Reads(Vec<Read>);

impl Reads {
    /// Returns whether each lookup has the same result in `snapshot`. Descriptors are compared by their versions, which
    /// uncommitted changes do not advance.
    pub fn hold_in(&self, snapshot: &Snapshot) -> bool {
        self.0.iter().all(|read| match read {
            Read::Descriptor(id, version) => snapshot.get(*id).map(|it| it.header().version) == *version,
            Read::Name(parent, name, id) => snapshot.lookup(*parent, name) == *id,
            Read::Part(id, table) => snapshot.table_of_part(*id).map(|it| it.header.id) == *table,
            Read::Listing => false,
        })
    }

    /// Returns whether a lookup has found a temporary object, whose descriptor has no version.
    pub fn has_temporary_objects(&self) -> bool {
        let is_temporary = |read: &Read| match read {
            Read::Descriptor(id, Some(_)) | Read::Name(_, _, Some(id)) | Read::Part(id, Some(_)) => id.is_temporary(),
            _ => false,
        };
        self.0.iter().any(is_temporary)
    }

    /// Estimates the memory, in bytes.
    pub fn size_bytes(&self) -> usize {
        let name_bytes = |read: &Read| if let Read::Name(_, name, _) = read { name.len() } else { 0 };
        size_of_val(&self.0[..]) + self.0.iter().map(name_bytes).sum::<usize>()
    }
}
