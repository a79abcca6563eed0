//! The rows that a restore reads and writes (docs/design/backup.md, "etcd keyspaces").
//!
//! A backup holds all versions of the data rows, but the log only as of its end, and only from the last checkpoint on.
//! A restore to an earlier time therefore usually finds no head, and continues from the checkpoint of that time.

use bytes::Bytes;
use flotilla_types::{Key, Row, Timestamp};
use prost::Message;

use crate::KeyspaceName;
use crate::records::{Applied, Checkpoint, Head, State, encode};

/// Returns whether `key` is the row of a lease.
#[must_use]
pub fn is_lease_row(key: &Key) -> bool {
    KeyspaceName::of_row(key).is_some_and(|name| name.lease_rows().contains(key))
}

/// Returns whether a keyspace has `row` although no client has written to it. An endpoint creates its keyspace, and
/// does so again after a drop, so a restore must be able to replace one that has only such rows.
#[must_use]
pub fn is_row_of_unused_keyspace(row: &Row) -> bool {
    let Some(name) = KeyspaceName::of_row(&row.key) else { return false };
    if row.key == name.head_key() {
        return Head::decode(row.value.clone()).is_ok_and(|head| head.state() == State::Serving);
    }
    row.key == name.applied_key() || row.key == name.reset_key()
}

/// The head that a restore writes in place of the one in the backup. It keeps the keyspace from serving before a reset.
#[derive(Debug, Clone, Copy)]
pub struct RestoredHead(Head);

impl RestoredHead {
    /// Returns the keys of the two rows that [`Self::new`] needs.
    #[must_use]
    pub fn source_keys(name: &KeyspaceName) -> [Key; 2] {
        [name.applied_key(), name.head_key()]
    }

    /// Takes the values of [`Self::source_keys`] at the restore time.
    ///
    /// # Errors
    /// Returns the reason why the rows of that time are not a whole keyspace.
    pub fn new([applied, head]: [Option<Bytes>; 2]) -> Result<Self, &'static str> {
        const DAMAGED: &str = "its rows cannot be decoded";
        let applied = applied.map(Applied::decode).transpose().map_err(|_| DAMAGED)?;
        let head = head.map(Head::decode).transpose().map_err(|_| DAMAGED)?;
        let head = match (applied, head) {
            (Some(_), Some(head)) if head.state() == State::Recovered => return Ok(Self(head)),
            // The head has not changed until the end of the backup, which therefore has all entries that lead to it.
            (Some(_), Some(head)) => head,
            (Some(Applied { id, revision, is_partial: false }), None) => {
                Head { id, revision, checkpoint: Checkpoint::new(revision, Timestamp::ZERO), ..Head::default() }
            }
            // A drop and an import begin by deleting the row.
            (None, _) => return Err("it was being dropped or imported at that time"),
            (Some(_), None) => return Err("a large deletion or a repair was in progress at that time"),
        };
        Ok(Self(Head { state: State::Restored.into(), ..head }))
    }

    /// Returns the value of the row, for a restore that began at `began`.
    #[must_use]
    pub fn value(&self, began: Timestamp) -> Bytes {
        encode(&Head { established_at: began.wall, ..self.0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_checkpoint_is_restored_only_with_the_log_that_completes_it() {
        let applied = |is_partial| Some(encode(&Applied { id: 7, revision: 5, is_partial }));
        let head = |state: State| Some(encode(&Head { state: state.into(), ..Head::initial(7, Timestamp::ZERO) }));
        let restored = |values| RestoredHead::new(values).ok().map(|RestoredHead(head)| (head.id, head.state()));
        assert_eq!(restored([applied(false), None]), Some((7, State::Restored)));
        assert_eq!(restored([applied(true), head(State::Serving)]), Some((7, State::Restored)));
        assert_eq!(restored([applied(true), head(State::Recovered)]), Some((7, State::Recovered)));
        assert_eq!(restored([applied(true), None]), None);
        assert_eq!(restored([None, head(State::Importing)]), None);
    }
}
