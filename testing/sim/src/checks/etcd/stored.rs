//! Decodes the log of a keyspace from the true history, which also has the entries that were deleted later.
//!
//! The messages repeat the stored format, with only the fields that the checks need.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd::{KeyRange, KeyspaceName};
use flotilla_types::{Key, KeySpan, Timestamp, keys};
use prost::Message;

use crate::checks::versions::Versions;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    #[prost(int64, tag = "1")]
    pub(super) create_revision: i64,
    #[prost(int64, tag = "2")]
    pub(super) mod_revision: i64,
    #[prost(int64, tag = "3")]
    pub(super) version: i64,
    #[prost(int64, tag = "4")]
    pub(super) lease: i64,
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub(super) value: Option<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct LargeValue {
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(message, optional, tag = "2")]
    pub(super) current: Option<Record>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Selection {
    #[prost(message, required, tag = "1")]
    pub(super) range: KeyRange,
    #[prost(int64, tag = "2")]
    pub(super) lease: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct BulkDelete {
    #[prost(message, required, tag = "1")]
    pub(super) selection: Selection,
    #[prost(uint32, tag = "2")]
    pub(super) position: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Writes {
    #[prost(message, repeated, tag = "1")]
    pub(super) changes: Vec<Change>,
    #[prost(message, repeated, tag = "2")]
    pub(super) bulk_deletes: Vec<BulkDelete>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Checkpoint {
    #[prost(int64, tag = "1")]
    pub(super) revision: i64,
    #[prost(fixed64, tag = "2")]
    pub(super) wall: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(int64, tag = "1")]
    after: i64,
    #[prost(message, required, tag = "2")]
    checkpoint: Checkpoint,
    #[prost(message, repeated, tag = "3")]
    revisions: Vec<Writes>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Head {
    #[prost(uint64, tag = "3")]
    pub(super) epoch: u64,
    #[prost(uint64, tag = "4")]
    pub(super) index: u64,
    #[prost(int64, tag = "6")]
    pub(super) revision: i64,
    #[prost(sint64, tag = "7")]
    pub(super) compact_revision: i64,
    #[prost(message, required, tag = "11")]
    pub(super) checkpoint: Checkpoint,
}

/// A committed revision.
#[derive(Default)]
pub(super) struct Revision {
    pub(super) writes: Writes,
    /// The checkpoint and the timestamp of its entry.
    pub(super) checkpoint: Checkpoint,
    pub(super) timestamp: Timestamp,
    /// The true time at which the first store wrote the entry.
    pub(super) written_at: Duration,
    /// Whether the entry has been deleted.
    pub(super) is_trimmed: bool,
}

pub(super) struct StoredLog {
    /// Each with the true time at which the first store wrote it. There is at least one.
    pub(super) heads: BTreeMap<Timestamp, (Head, Duration)>,
    /// Indexed by number. Revisions 0 and 1 have no writes.
    pub(super) revisions: Vec<Revision>,
    /// For each lease that was ever stored, the timestamp and the true time of its deletion.
    pub(super) lease_ends: BTreeMap<i64, Option<(Timestamp, Duration)>>,
}

pub(super) fn decode<T: Message + Default>(key: &Key, value: &Bytes) -> Result<T, String> {
    T::decode(value.clone()).map_err(|error| format!("cannot decode {key}: {error}"))
}

pub(super) fn rows(name: &KeyspaceName, prefix: &[u8]) -> KeySpan {
    KeySpan::prefix(keys::etcd(name.as_str(), &[prefix]))
}

/// Returns the heads. Fails if one of them was not derived from its predecessor.
pub(super) fn heads(name: &KeyspaceName, versions: &Versions) -> Result<BTreeMap<Timestamp, (Head, Duration)>, String> {
    let mut heads: BTreeMap<Timestamp, (Head, Duration)> = BTreeMap::new();
    for (key, history) in versions.of_span(&KeySpan::point(name.head_key())) {
        for (timestamp, version) in history {
            let head: Head = decode(key, version.value.as_ref().ok_or("the head was deleted")?)?;
            let follows = |last: &Head| {
                let numbers = |head: &Head| [head.revision, head.compact_revision, head.checkpoint.revision];
                let has_not_decreased = numbers(&head).into_iter().zip(numbers(last)).all(|(new, old)| new >= old);
                head.index > last.index && head.epoch >= last.epoch && has_not_decreased
            };
            if let Some((last, _)) = heads.values().next_back().filter(|(last, _)| !follows(last)) {
                return Err(format!("E1: {head:?} has replaced {last:?} at {timestamp}"));
            }
            heads.insert(*timestamp, (head, version.written_at));
        }
    }
    Ok(heads)
}

impl StoredLog {
    /// Fails unless each entry continues its predecessor, and was written once, together with its head.
    pub(super) fn read(name: &KeyspaceName, versions: &Versions) -> Result<Self, String> {
        let heads = heads(name, versions)?;
        let mut revisions = vec![Revision::default(), Revision::default()];
        for (key, history) in versions.of_span(&rows(name, b"log/entry/")) {
            let is_trimmed = history.values().next_back().is_some_and(|version| version.value.is_none());
            for (timestamp, version) in history {
                let Some(value) = &version.value else { continue };
                let (Entry { after, checkpoint, revisions: all }, last) = (decode(key, value)?, revisions.len() - 1);
                let head = heads.get(timestamp).map(|(head, _)| head);
                if after != last as i64 || head.is_none_or(|head| head.revision != after + all.len() as i64) {
                    return Err(format!("E1: the entry after revision {after} follows {last}, with the head {head:?}"));
                }
                let (timestamp, written_at) = (*timestamp, version.written_at);
                let revision = |writes| Revision { writes, checkpoint, timestamp, written_at, is_trimmed };
                revisions.extend(all.into_iter().map(revision));
            }
        }
        let mut lease_ends = BTreeMap::new();
        for (key, _) in versions.of_span(&rows(name, b"log/lease/")) {
            let id = key.as_bytes().last_chunk().map(|id| i64::from_be_bytes(*id)).unwrap_or_default();
            let end = versions.deletion(key);
            if end.is_some() && versions.row_at(key, Timestamp::MAX).is_some() {
                return Err(format!("E6: lease {id} was stored again after its end"));
            }
            lease_ends.insert(id, end);
        }
        let last = heads.values().next_back().ok_or("the keyspace was not created")?.0;
        if last.revision != revisions.len() as i64 - 1 {
            return Err(format!("E1: the log ends at revision {}, and its head is {last:?}", revisions.len() - 1));
        }
        Ok(Self { heads, revisions, lease_ends })
    }

    /// Returns the newest head that a node can have known at the true time `at`. The sequencer may learn that an append
    /// has committed before any store applies it.
    pub(super) fn head_by(&self, at: Duration) -> Head {
        let later = self.heads.values().rev().take_while(|(_, written_at)| *written_at > at).last();
        later.or(self.heads.values().next_back()).expect("there is a head").0
    }
}
