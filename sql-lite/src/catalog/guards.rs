//! The guards that keep a transaction from working with a descriptor that a schema change has made invalid.
//!
//! Each epoch of a relation's readers and of its writers has a key, which never has a value. A transaction guards the
//! key of the epoch that it uses, and the schema change that ends the epoch deletes that key. A compatible change
//! writes none of these keys, so it leaves all guards valid.

use flotilla_types::{Key, KeySpan};

use super::keys;
use crate::schema::{Epochs, Header, Oid, Snapshot};

/// The use of a relation in one of its epochs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Guard {
    relation: Oid,
    writes: bool,
    epoch: u64,
}

impl Guard {
    pub(super) const fn new(relation: &Header, writes: bool) -> Self {
        let epoch = if writes { relation.epochs.writers } else { relation.epochs.readers };
        Self { relation: relation.id, writes, epoch }
    }

    fn key(self) -> Key {
        keys::epoch(self.relation, self.writes, self.epoch)
    }

    pub(super) fn span(self) -> KeySpan {
        KeySpan::point(self.key())
    }

    /// Returns whether the epoch has not ended in `snapshot`.
    pub(super) fn holds_in(self, snapshot: &Snapshot) -> bool {
        let epochs = snapshot.get(self.relation).map(|descriptor| descriptor.header().epochs);
        epochs.is_some_and(|epochs| self.epoch >= if self.writes { epochs.writers_min } else { epochs.readers })
    }
}

/// Returns the keys of the epochs that a change of `relation` from `old` to `new` ends.
pub(super) fn ended_epochs(relation: Oid, old: Epochs, new: Epochs) -> impl Iterator<Item = Key> {
    let readers = (old.readers..new.readers).map(move |epoch| Guard { relation, writes: false, epoch });
    let writers = (old.writers_min..new.writers_min).map(move |epoch| Guard { relation, writes: true, epoch });
    readers.chain(writers).map(Guard::key)
}
