//! The node registry: one record in the system keyspace that lists all nodes of the cluster, and holds the
//! cluster version.
//!
//! The record is updated by compare-and-swap, so each store ID is assigned exactly once and every reader sees a
//! consistent list.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router};
use flotilla_types::{
    ClusterVersion, Contact, Locality, Member, RecordError, RecordReader, RecordWriter, StoreId, StoreUuid,
    VersionRange, Write, WriteResult, keys,
};

use crate::SystemError;

const FORMAT: u8 = 1;

/// The nodes of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Registry {
    /// The members, sorted by store ID.
    pub members: Vec<Member>,
    /// The store ID for the next new node. IDs are never reused.
    pub next: u64,
    /// The cluster version.
    pub versions: VersionState,
}

/// The cluster version. `minimum` exceeds `active` only while an upgrade is being finalized. Neither ever decreases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VersionState {
    /// The version whose features and formats the nodes may use.
    pub active: ClusterVersion,
    /// The version that every member's binary must support.
    pub minimum: ClusterVersion,
}

impl VersionState {
    /// Returns the state of a cluster that is at `version`.
    #[must_use]
    pub const fn at(version: ClusterVersion) -> Self {
        Self { active: version, minimum: version }
    }

    /// Verifies that a node whose binary supports `supported` may join, or returns the reason why not.
    fn admit(self, supported: VersionRange) -> Result<(), String> {
        let problem = |version, advice| {
            Err(format!("the cluster is at version {version}, but the joining binary supports {supported}; {advice}"))
        };
        if supported.max < self.minimum {
            problem(self.minimum, "install a newer one")
        } else if supported.min > self.active {
            problem(self.active, "upgrade the cluster one release at a time, and finalize each")
        } else {
            Ok(())
        }
    }
}

impl Registry {
    fn encode(&self) -> Bytes {
        let VersionState { active, minimum } = self.versions;
        let record = RecordWriter::new(FORMAT).u32(active.0).u32(minimum.0);
        let mut record = record.u64(self.next).u32(self.members.len() as u32);
        for member in &self.members {
            record = write_member(record, member);
        }
        record.finish().into()
    }

    /// Decodes the value of the key [`keys::registry`].
    ///
    /// # Errors
    /// Fails if the record is corrupt.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("registry", FORMAT, bytes)?;
        let versions = VersionState { active: ClusterVersion(record.u32()?), minimum: ClusterVersion(record.u32()?) };
        let next = record.u64()?;
        let mut members = Vec::new();
        for _ in 0..record.u32()? {
            members.push(read_member(&mut record)?);
        }
        record.end()?;
        Ok(Self { members, next, versions })
    }

    /// Adds a node, or updates its addresses, and returns its store ID. The same `uuid` always gets the same ID.
    pub fn register(&mut self, uuid: StoreUuid, contact: &Contact) -> StoreId {
        if let Some(member) = self.members.iter_mut().find(|member| member.uuid == uuid) {
            member.contact = contact.clone();
            return member.store;
        }
        let store = StoreId(self.next.max(1));
        self.next = store.0 + 1;
        self.members.push(Member { store, uuid, contact: contact.clone() });
        store
    }

    /// Registers a node that asks to join. Its versions are checked in the same update of the record, so that an old
    /// binary cannot join during a finalization.
    ///
    /// # Errors
    /// Returns the reason if the node's binary is too old or too new.
    pub fn join(&mut self, uuid: StoreUuid, contact: &Contact) -> Result<StoreId, String> {
        self.versions.admit(contact.versions)?;
        Ok(self.register(uuid, contact))
    }

    /// Adds the `known` members that are missing, and skips their IDs and those in `removed`. Also raises the minimum
    /// version. This changes the stored registry only if a recovery from a lost quorum has rolled it back.
    pub fn restore(&mut self, known: Vec<Member>, removed: &BTreeSet<StoreId>, minimum: ClusterVersion) {
        for member in known {
            if let Err(at) = self.members.binary_search_by_key(&member.store, |member| member.store) {
                self.members.insert(at, member);
            }
        }
        let used = self.members.iter().map(|member| &member.store).chain(removed);
        self.next = used.map(|store| store.0 + 1).fold(self.next, u64::max);
        self.versions.minimum = self.versions.minimum.max(minimum);
    }

    /// Reads the registry, which is empty if no node has registered yet.
    ///
    /// # Errors
    /// Fails if the system range is unavailable or the record is corrupt.
    pub async fn read(router: &Router, deadline: Duration) -> Result<Self, SystemError> {
        Ok(read(router, deadline).await?.0)
    }

    /// Applies `change` in a compare-and-swap loop, and returns the new registry with the result of `change`. `change`
    /// must be idempotent, because it may be applied more than once.
    ///
    /// # Errors
    /// Fails if the system range is unavailable, the record is corrupt, or conflicts persist until `deadline`.
    pub async fn update<T>(
        router: &Router,
        deadline: Duration,
        mut change: impl FnMut(&mut Self) -> T,
    ) -> Result<(Self, T), SystemError> {
        loop {
            let (mut registry, expected) = read(router, deadline).await?;
            let before = registry.clone();
            let outcome = change(&mut registry);
            if registry == before {
                return Ok((registry, outcome));
            }
            let write = Write::CompareAndSwap { key: keys::registry(), expected, new: Some(registry.encode()) };
            // An ambiguous result is safe to retry: the next read shows whether the write took effect.
            match router.write(router.request_id()?, write, deadline).await {
                Ok((WriteResult::Done, _)) => return Ok((registry, outcome)),
                Ok(_) | Err(KvError::Ambiguous { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            if router.clock().mono() >= deadline {
                let message = "concurrent updates of the node registry kept conflicting".to_owned();
                return Err(KvError::DeadlineExceeded { message }.into());
            }
        }
    }
}

async fn read(router: &Router, deadline: Duration) -> Result<(Registry, Option<Bytes>), SystemError> {
    let row = router.get(keys::registry(), deadline).await?.row;
    match row {
        Some(row) => {
            let corrupt =
                |error: RecordError| SystemError::Corrupt { key: keys::registry(), message: error.to_string() };
            Ok((Registry::decode(&row.value).map_err(corrupt)?, Some(row.value)))
        }
        None => Ok((Registry::default(), None)),
    }
}

fn write_member(record: RecordWriter, Member { store, uuid, contact }: &Member) -> RecordWriter {
    let Contact { peer_address, client_address, http_address, locality, version, versions } = contact;
    let mut record = record.u64(store.0).bytes(&uuid.0);
    for text in [peer_address, client_address, http_address, &locality.to_string(), version] {
        record = record.bytes(text.as_bytes());
    }
    record.u32(versions.min.0).u32(versions.max.0)
}

fn read_member(record: &mut RecordReader<'_>) -> Result<Member, RecordError> {
    let store = StoreId(record.u64()?);
    let uuid = StoreUuid::try_from(record.bytes()?).or_else(|_| record.reject("invalid store UUID"))?;
    let contact = Contact {
        peer_address: read_text(record)?,
        client_address: read_text(record)?,
        http_address: read_text(record)?,
        locality: match read_text(record)?.as_str() {
            "" => Locality::default(),
            text => text.parse().or_else(|_| record.reject("invalid locality"))?,
        },
        version: read_text(record)?,
        versions: VersionRange::new(record.u32()?, record.u32()?),
    };
    Ok(Member { store, uuid, contact })
}

fn read_text(record: &mut RecordReader<'_>) -> Result<String, RecordError> {
    String::from_utf8(record.bytes()?.to_vec()).or_else(|_| record.reject("invalid UTF-8"))
}

#[cfg(test)]
pub(crate) mod tests {

    use super::*;

    pub(crate) fn contact(node: u8) -> Contact {
        Contact {
            peer_address: format!("node{node}:1"),
            client_address: format!("node{node}:2"),
            http_address: format!("node{node}:3"),
            locality: "region=eu,dc=eu-1".parse().unwrap(),
            version: "0.1.0".to_owned(),
            versions: VersionRange::new(1, 2),
        }
    }

    #[test]
    fn rolled_back_registry_reuses_no_store_id() {
        let (contact, uuid) = (contact(1), |n| StoreUuid([n; 16]));
        let mut registry = Registry::default();
        registry.register(uuid(1), &contact);
        let known = vec![Member { store: StoreId(3), uuid: uuid(3), contact: contact.clone() }];
        registry.restore(known, &[StoreId(4)].into(), ClusterVersion::INITIAL);
        assert_eq!([1, 3, 9].map(|n| registry.register(uuid(n), &contact).0), [1, 3, 5]);
    }

    #[test]
    fn store_ids_are_stable_and_never_reused() {
        let mut registry = Registry::default();
        let first = registry.register(StoreUuid([1; 16]), &contact(1));
        let second = registry.register(StoreUuid([2; 16]), &contact(2));
        assert_eq!((first, second), (StoreId(1), StoreId(2)));
        assert_eq!(registry.register(StoreUuid([1; 16]), &contact(9)), first);
        registry.members.retain(|member| member.store != second);
        let third = registry.register(StoreUuid([3; 16]), &contact(3));
        assert_eq!(third, StoreId(3), "the ID of a removed node is not reused");
        assert_eq!(Registry::decode(&registry.encode()).unwrap(), registry);
    }

    #[test]
    fn joining_binary_must_support_the_active_and_the_minimum_version() {
        let finalizing = VersionState { active: ClusterVersion(2), minimum: ClusterVersion(3) };
        let admits = |min, max| finalizing.admit(VersionRange::new(min, max)).is_ok();
        assert!(admits(2, 3) && admits(1, 4));
        assert!(!admits(1, 2) && !admits(3, 4));
    }

    #[test]
    fn truncated_record_is_rejected() {
        let mut registry = Registry::default();
        registry.register(StoreUuid([1; 16]), &contact(1));
        let bytes = registry.encode();
        assert!((0..bytes.len()).all(|length| Registry::decode(&bytes[..length]).is_err()));
    }
}
