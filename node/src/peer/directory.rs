//! This node's view of the cluster: its members and the newest known descriptor of meta1, called the *root*.
//!
//! A node needs both before it can read anything from the cluster. They are saved in a file in the store directory, so
//! that the nodes find each other after a restart of the whole cluster. The directory also records each peer's boot
//! count and log position, to detect a store directory that was copied or rolled back, and the stores
//! that were removed from the cluster, so that they are rejected from the moment this node starts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_storage::log::LogSeq;
use flotilla_types::{Contact, Generation, Locality, Member, RangeDescriptor, StoreId, StoreUuid, VersionRange};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::watch;

const FILE: &str = "peers.json";
const VERSION: u32 = 1;

/// The directory file cannot be read or parsed.
#[derive(Debug, Error)]
#[error("cannot read {path}: {reason}. Restore the file, or remove it and pass other nodes' peer addresses to --join")]
pub struct DirectoryError {
    path: PathBuf,
    reason: String,
}

/// The directory's record of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MemberRecord {
    member: Member,
    /// The highest boot count seen in the node's handshakes.
    boot: u32,
    /// The random number that identifies the process with that boot count, or 0 if there has been no handshake.
    nonce: u64,
    /// The highest log sequence number that the node has reported as synced.
    synced: LogSeq,
    /// Whether the node has sent a valid handshake to this process. If so, its addresses are first-hand and take
    /// precedence over other sources.
    verified: bool,
}

/// A store was decommissioned or removed by a recovery, and can never be a member again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "node {} was permanently removed from the cluster, and its store directory cannot be used again; to add \
     this machine as a new node, start it with an empty directory and --join",
    .0.0
)]
pub struct Removed(pub StoreId);

/// The reason why a node's handshake is rejected.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum HandshakeError {
    /// The store is not in the directory, possibly because it has only just joined.
    #[error("node {0} is not known to this node: if it has only just joined, it should retry")]
    Unknown(StoreId),
    /// The store was removed from the cluster.
    #[error(transparent)]
    Removed(#[from] Removed),
    /// The store id belongs to a store directory with a different UUID.
    #[error(
        "{store} is registered with UUID {known}, but the caller has UUID {presented}: a node that was set up \
         by hand or restored under another name must join as a new node, with an empty store directory"
    )]
    OtherDirectory {
        /// The store id.
        store: StoreId,
        /// The UUID registered for the store id.
        known: StoreUuid,
        /// The UUID in the handshake.
        presented: StoreUuid,
    },
    /// The store restarted with a shorter log than it had reported as synced.
    #[error(
        "the log of {store} ends at batch {recovered}, but it reported batch {synced} as synced: its disk was set \
         back to an older state (a restored image or snapshot), so it has lost votes and acknowledged writes. \
         Wipe the store directory and let the node join as a new one"
    )]
    Rewound {
        /// The store id.
        store: StoreId,
        /// The highest log sequence number that the store reported as synced.
        synced: u64,
        /// The log sequence number that the store recovered at startup.
        recovered: u64,
    },
    /// Another process has run on a copy of the store directory.
    #[error(
        "{store} has boot count {presented}, but another process already connected with boot count {known}: the store \
         directory was copied, or restored from a backup. Never start two copies of a store directory; wipe this \
         one and let the node join as a new one"
    )]
    Copy {
        /// The store id.
        store: StoreId,
        /// The highest boot count seen so far.
        known: u32,
        /// The boot count in the handshake.
        presented: u32,
    },
}

/// A thread-safe cache of the cluster's members and the meta1 descriptor, backed by a file.
pub struct Directory {
    state: Mutex<State>,
    /// Notified of every change that should be saved.
    changed: watch::Sender<u64>,
    /// Notified only of removals, for which several tasks per peer wait.
    removals: watch::Sender<()>,
    /// `None` on a gateway.
    file: Option<PathBuf>,
    /// Held while the file is replaced, so that an older state cannot overwrite a newer one.
    saving: Mutex<()>,
}

#[derive(Default)]
struct State {
    /// All nodes that have ever joined, including the removed ones.
    members: BTreeMap<StoreId, MemberRecord>,
    /// The stores that were removed from the cluster. The set only grows.
    removed: BTreeSet<StoreId>,
    root: Option<RangeDescriptor>,
}

#[derive(Serialize, Deserialize)]
struct File {
    version: u32,
    /// The encoded meta1 descriptor, in hexadecimal.
    root: Option<String>,
    nodes: Vec<Row>,
    removed: BTreeSet<StoreId>,
}

#[derive(Serialize, Deserialize)]
struct Row {
    store: u64,
    uuid: String,
    boot: u32,
    nonce: u64,
    synced: u64,
    peer_address: String,
    client_address: String,
    http_address: String,
    locality: String,
    version: String,
    versions: (u32, u32),
}

impl Directory {
    /// Loads the directory from its file in `dir`, or starts empty if the file does not exist.
    ///
    /// # Errors
    /// The file exists but cannot be read or parsed.
    pub fn open(dir: &Path) -> Result<Arc<Self>, DirectoryError> {
        let file = dir.join(FILE);
        let failed = |reason: String| DirectoryError { path: file.clone(), reason };
        let state = match fs::read(&file) {
            Ok(bytes) => parse(&bytes).map_err(failed)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => State::default(),
            Err(error) => return Err(failed(error.to_string())),
        };
        Ok(Self::new(state, Some(file)))
    }

    /// Returns an empty directory without a file, for a gateway.
    #[must_use]
    pub fn in_memory() -> Arc<Self> {
        Self::new(State::default(), None)
    }

    fn new(state: State, file: Option<PathBuf>) -> Arc<Self> {
        let (changed, removals) = (watch::Sender::new(0), watch::Sender::new(()));
        Arc::new(Self { state: Mutex::new(state), changed, removals, file, saving: Mutex::default() })
    }

    /// Merges members reported by the node registry or by a peer.
    ///
    /// Addresses from a handshake with this process take precedence. Addresses loaded from the file do not, because two
    /// nodes that both moved while they were down cannot reach each other to correct them.
    pub fn learn(&self, members: Vec<Member>) {
        let mut state = self.state.lock();
        let mut any_changed = false;
        for member in members {
            any_changed |= match state.members.get_mut(&member.store) {
                Some(known) if known.member.uuid == member.uuid => {
                    let changed = !known.verified && known.member != member;
                    if changed {
                        known.member = member;
                    }
                    changed
                }
                _ => {
                    let known = MemberRecord { member, boot: 0, nonce: 0, synced: LogSeq(0), verified: false };
                    state.members.insert(known.member.store, known);
                    true
                }
            };
        }
        drop(state);
        if any_changed {
            self.notify();
        }
    }

    /// Records that `stores` were removed from the cluster. This cannot be undone.
    pub fn learn_removed(&self, stores: impl IntoIterator<Item = StoreId>) {
        let mut state = self.state.lock();
        let before = state.removed.len();
        state.removed.extend(stores);
        let changed = state.removed.len() > before;
        drop(state);
        if changed {
            self.removals.send_replace(());
            self.notify();
        }
    }

    /// Returns whether `store` is known to have been removed from the cluster.
    #[must_use]
    pub fn is_removed(&self, store: StoreId) -> bool {
        self.state.lock().removed.contains(&store)
    }

    /// Verifies that the store directory with this UUID does not belong to a removed store.
    ///
    /// # Errors
    /// The store was removed.
    pub fn check_not_removed(&self, uuid: StoreUuid) -> Result<(), Removed> {
        let state = self.state.lock();
        let has_uuid = |store: &&StoreId| state.members.get(store).is_some_and(|known| known.member.uuid == uuid);
        state.removed.iter().find(has_uuid).map_or(Ok(()), |store| Err(Removed(*store)))
    }

    /// Waits until `store` is known to have been removed from the cluster.
    pub async fn wait_for_removal(&self, store: StoreId) -> Removed {
        let mut removals = self.removals.subscribe();
        while !self.is_removed(store) {
            // Cannot fail, because `self` owns the sender.
            let _ = removals.changed().await;
        }
        Removed(store)
    }

    /// Validates a node's handshake, and records its boot count, nonce, log position and addresses.
    ///
    /// # Errors
    /// The node is unknown or removed, or its store directory is a different one, a copy, or rolled back.
    pub fn record_handshake(
        &self,
        member: Member,
        boot: u32,
        nonce: u64,
        recovered: LogSeq,
    ) -> Result<(), HandshakeError> {
        let (store, presented) = (member.store, member.uuid);
        let mut state = self.state.lock();
        if state.removed.contains(&store) {
            return Err(Removed(store).into());
        }
        let known = state.members.get_mut(&store).ok_or(HandshakeError::Unknown(store))?;
        if known.member.uuid != presented {
            return Err(HandshakeError::OtherDirectory { store, known: known.member.uuid, presented });
        }
        let other_process = boot == known.boot && known.nonce != 0 && known.nonce != nonce;
        if boot < known.boot || other_process {
            return Err(HandshakeError::Copy { store, known: known.boot, presented: boot });
        }
        // Compare only across boots. Within one boot, `recovered` stays fixed while the synced position advances.
        if boot > known.boot && recovered < known.synced {
            return Err(HandshakeError::Rewound { store, synced: known.synced.0, recovered: recovered.0 });
        }
        let new = MemberRecord { member, boot, nonce, synced: known.synced.max(recovered), verified: true };
        let changed = *known != new;
        *known = new;
        drop(state);
        if changed {
            self.notify();
        }
        Ok(())
    }

    /// Records the log position that a node reported as synced. This does not trigger a save; the value is written with
    /// the next one.
    pub fn record_synced(&self, store: StoreId, boot: u32, synced: LogSeq) {
        if let Some(known) = self.state.lock().members.get_mut(&store).filter(|known| known.boot == boot) {
            known.synced = known.synced.max(synced);
        }
    }

    /// Returns the highest boot count seen for `store`, or 0 if there has been no handshake.
    #[must_use]
    pub fn boot(&self, store: StoreId) -> u32 {
        self.state.lock().members.get(&store).map_or(0, |known| known.boot)
    }

    /// Returns whether the node with this UUID has ever sent a handshake, which proves that it has created its store.
    #[must_use]
    pub fn has_started(&self, uuid: StoreUuid) -> bool {
        self.state.lock().members.values().any(|known| known.member.uuid == uuid && known.boot > 0)
    }

    /// Returns the current members, ordered by store id.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let state = self.state.lock();
        let all = state.members.values().map(|known| &known.member);
        all.filter(|member| !state.removed.contains(&member.store)).cloned().collect()
    }

    /// Returns the current and the removed members, ordered by store id.
    #[must_use]
    pub fn all_members(&self) -> Vec<Member> {
        self.state.lock().members.values().map(|known| known.member.clone()).collect()
    }

    /// Returns the stores that are known to have been removed from the cluster.
    #[must_use]
    pub fn removed(&self) -> BTreeSet<StoreId> {
        self.state.lock().removed.clone()
    }

    /// Returns the stores that have sent a valid handshake to this process.
    #[must_use]
    pub fn verified(&self) -> Vec<StoreId> {
        self.state.lock().members.values().filter(|known| known.verified).map(|known| known.member.store).collect()
    }

    /// Returns the addresses and locality of `store`, if it is a current member.
    #[must_use]
    pub fn contact(&self, store: StoreId) -> Option<Contact> {
        let state = self.state.lock();
        let known = state.members.get(&store).filter(|_| !state.removed.contains(&store));
        known.map(|known| known.member.contact.clone())
    }

    /// Returns how much the locality of `store` differs from `from` (see [`Locality::diversity`]), if the store is
    /// known.
    #[must_use]
    pub fn diversity(&self, store: StoreId, from: &Locality) -> Option<usize> {
        self.state.lock().members.get(&store).map(|known| known.member.contact.locality.diversity(from))
    }

    /// Returns whether `store` is known, and is in another datacenter than `from`.
    #[must_use]
    pub fn is_remote(&self, store: StoreId, from: &Locality) -> bool {
        self.state
            .lock()
            .members
            .get(&store)
            .is_some_and(|known| !known.member.contact.locality.shares_datacenter(from))
    }

    /// Returns the newest known meta1 descriptor.
    #[must_use]
    pub fn root(&self) -> Option<RangeDescriptor> {
        self.state.lock().root.clone()
    }

    /// Records a meta1 descriptor if it is newer than the known one.
    pub fn learn_root(&self, descriptor: RangeDescriptor) {
        let mut state = self.state.lock();
        let known = state.root.as_ref().map_or(Generation(0), |root| root.generation);
        if descriptor.generation <= known {
            return;
        }
        state.root = Some(descriptor);
        drop(state);
        self.notify();
    }

    /// Subscribes to changes of the directory.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Replaces the file atomically. This function blocks on disk I/O, so do not call it on a tokio thread.
    ///
    /// # Errors
    /// A disk operation failed. The file holds either the old or the new contents.
    pub fn save(&self) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let _saving = self.saving.lock();
        let bytes = serde_json::to_vec_pretty(&self.to_file()).map_err(io::Error::other)?;
        let temporary = file.with_extension("tmp");
        fs::write(&temporary, bytes)?;
        fs::File::open(&temporary)?.sync_all()?;
        fs::rename(&temporary, file)?;
        let dir = file.parent().unwrap_or_else(|| Path::new("."));
        fs::File::open(dir)?.sync_all()
    }

    fn to_file(&self) -> File {
        let state = self.state.lock();
        let row = |known: &MemberRecord| {
            let Member { store, uuid, contact } = &known.member;
            Row {
                store: store.0,
                uuid: uuid.to_string(),
                boot: known.boot,
                nonce: known.nonce,
                synced: known.synced.0,
                peer_address: contact.peer_address.clone(),
                client_address: contact.client_address.clone(),
                http_address: contact.http_address.clone(),
                locality: contact.locality.to_string(),
                version: contact.version.clone(),
                versions: (contact.versions.min.0, contact.versions.max.0),
            }
        };
        let hex = |root: &RangeDescriptor| root.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        File {
            version: VERSION,
            root: state.root.as_ref().map(hex),
            nodes: state.members.values().map(row).collect(),
            removed: state.removed.clone(),
        }
    }

    fn notify(&self) {
        self.changed.send_modify(|count| *count += 1);
    }
}

fn parse(bytes: &[u8]) -> Result<State, String> {
    let file: File = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
    if file.version != VERSION {
        return Err(format!("unsupported version {} (expected {VERSION})", file.version));
    }
    let mut state = State { removed: file.removed, ..State::default() };
    for row in file.nodes {
        let locality = if row.locality.is_empty() { Ok(Locality::default()) } else { row.locality.parse() };
        let contact = Contact {
            peer_address: row.peer_address,
            client_address: row.client_address,
            http_address: row.http_address,
            locality: locality.map_err(|error: flotilla_types::LocalityError| error.to_string())?,
            version: row.version,
            versions: VersionRange::new(row.versions.0, row.versions.1),
        };
        let uuid = row.uuid.parse().map_err(|error: flotilla_types::IdError| error.to_string())?;
        let store = StoreId(row.store);
        state.members.insert(
            store,
            MemberRecord {
                member: Member { store, uuid, contact },
                boot: row.boot,
                nonce: row.nonce,
                synced: LogSeq(row.synced),
                verified: false,
            },
        );
    }
    if let Some(hex) = file.root {
        let bytes = unhex(&hex).ok_or("the root descriptor is not hexadecimal")?;
        state.root = Some(RangeDescriptor::decode(&bytes).map_err(|error| error.to_string())?);
    }
    Ok(state)
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digits = text.is_ascii() && text.len().is_multiple_of(2);
    digits.then(|| (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok()).collect())?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::range_on;
    use crate::peer::samples::local_contact;

    fn member(store: u16, uuid: u8) -> Member {
        Member { store: StoreId(store.into()), uuid: StoreUuid([uuid; 16]), contact: local_contact(store) }
    }

    fn root(generation: u64) -> RangeDescriptor {
        RangeDescriptor { generation: Generation(generation), ..range_on(1) }
    }

    #[test]
    fn directory_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        directory.learn(vec![member(1, 1), member(2, 2)]);
        directory.record_handshake(member(2, 2), 7, 70, LogSeq(10)).unwrap();
        directory.learn_root(root(3));
        directory.learn_root(root(2));
        directory.save().unwrap();
        let again = Directory::open(dir.path()).unwrap();
        assert_eq!(again.members(), [member(1, 1), member(2, 2)]);
        assert_eq!((again.boot(StoreId(2)), again.root()), (7, Some(root(3))));
        assert!(again.has_started(StoreUuid([2; 16])) && !again.has_started(StoreUuid([1; 16])));
    }

    #[test]
    fn store_id_is_bound_to_one_uuid_and_its_latest_boot() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        assert!(matches!(directory.record_handshake(member(2, 2), 1, 10, LogSeq(10)), Err(HandshakeError::Unknown(_))));
        directory.learn(vec![member(2, 2)]);
        directory.record_handshake(member(2, 2), 5, 50, LogSeq(10)).unwrap();
        directory.record_handshake(member(2, 2), 5, 50, LogSeq(10)).unwrap();
        assert!(matches!(
            directory.record_handshake(member(2, 9), 6, 60, LogSeq(10)),
            Err(HandshakeError::OtherDirectory { .. })
        ));
        assert!(matches!(
            directory.record_handshake(member(2, 2), 4, 40, LogSeq(10)),
            Err(HandshakeError::Copy { .. })
        ));
        assert!(
            matches!(directory.record_handshake(member(2, 2), 5, 51, LogSeq(10)), Err(HandshakeError::Copy { .. })),
            "two processes with the same boot count"
        );
        directory.learn(vec![member(2, 2)]);
        assert_eq!(directory.boot(StoreId(2)), 5, "the registry does not reset boot counts");
    }

    #[test]
    fn handshake_address_takes_precedence_over_the_registry() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        let at = |port: u16| {
            let mut moved = member(2, 2);
            moved.contact.peer_address = format!("127.0.0.1:{port}");
            moved
        };
        directory.learn(vec![at(1)]);
        directory.record_handshake(at(2), 1, 10, LogSeq(0)).unwrap();
        directory.learn(vec![at(1)]);
        assert_eq!(directory.members(), [at(2)], "the registry lags behind");
        directory.save().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        directory.learn(vec![at(3)]);
        assert_eq!(directory.members(), [at(3)], "the peer moved while this node was down");
    }

    #[test]
    fn restart_with_a_shorter_log_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        directory.learn(vec![member(2, 2)]);
        let start = |directory: &Directory, boot, recovered| {
            directory.record_handshake(member(2, 2), boot, 10 * u64::from(boot), LogSeq(recovered))
        };
        start(&directory, 1, 5).unwrap();
        directory.record_synced(StoreId(2), 1, LogSeq(40));
        directory.record_synced(StoreId(2), 1, LogSeq(30));
        start(&directory, 1, 5).unwrap();
        directory.save().unwrap();
        for directory in [directory, Directory::open(dir.path()).unwrap()] {
            assert_eq!(
                start(&directory, 2, 39),
                Err(HandshakeError::Rewound { store: StoreId(2), synced: 40, recovered: 39 })
            );
            start(&directory, 2, 41).unwrap();
            directory.record_synced(StoreId(2), 1, LogSeq(1000));
            start(&directory, 3, 41).unwrap();
        }
    }

    #[test]
    fn removed_store_stays_rejected_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        directory.learn(vec![member(1, 1), member(2, 2)]);
        directory.learn_removed([StoreId(2)]);
        directory.save().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        // The registry still lists removed nodes.
        directory.learn(vec![member(1, 1), member(2, 2)]);
        let removed = Removed(StoreId(2));
        assert_eq!(directory.record_handshake(member(2, 2), 1, 10, LogSeq(0)), Err(removed.into()));
        assert_eq!(directory.check_not_removed(StoreUuid([2; 16])), Err(removed));
        assert_eq!(directory.check_not_removed(StoreUuid([1; 16])), Ok(()));
        assert_eq!((directory.members(), directory.all_members().len()), (vec![member(1, 1)], 2));
        assert_eq!(directory.contact(StoreId(2)), None);
    }

    #[test]
    fn corrupt_file_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), b"{").unwrap();
        let error = Directory::open(dir.path()).err().unwrap().to_string();
        assert!(error.contains("--join"), "{error}");
        fs::write(dir.path().join(FILE), br#"{"version":9,"root":null,"nodes":[]}"#).unwrap();
        assert!(Directory::open(dir.path()).is_err());
    }
}
