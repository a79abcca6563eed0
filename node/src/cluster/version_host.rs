//! Connects [`flotilla_system::versions`] to the store directory and the peer port.

use std::path::PathBuf;
use std::sync::Arc;

use flotilla_proto::internal::{self as wire, peer_client::PeerClient};
use flotilla_system::versions::{REPORT_TIMEOUT, VersionHost, VersionReport};
use flotilla_types::{ClusterVersion, Member, StoreId, VersionRange};
use futures::future::BoxFuture;

use crate::peer::Peers;
use crate::store::save_version;

/// The [`VersionHost`] of a node or a gateway.
pub(super) struct NodeVersionHost {
    pub(super) peers: Arc<Peers>,
    /// The id and directory of this node's store, or `None` on a gateway.
    pub(super) store: Option<(StoreId, PathBuf)>,
}

impl VersionHost for NodeVersionHost {
    fn store(&self) -> Option<StoreId> {
        self.store.as_ref().map(|(store, _)| *store)
    }

    fn supported(&self) -> VersionRange {
        self.peers.supported_versions()
    }

    fn minimum(&self) -> ClusterVersion {
        self.peers.minimum_version()
    }

    fn raise_minimum(&self, minimum: ClusterVersion) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            if let Some((_, dir)) = self.store.clone() {
                let saved = tokio::task::spawn_blocking(move || save_version(&dir, minimum)).await;
                saved.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
            }
            self.peers.require_version(minimum);
            Ok(())
        })
    }

    fn is_removed(&self, store: StoreId) -> bool {
        self.peers.directory.is_removed(store)
    }

    fn learn(&self, members: Vec<Member>) -> Vec<Member> {
        let directory = &self.peers.directory;
        directory.learn(members.clone());
        let refresh =
            |member: Member| Member { contact: directory.contact(member.store).unwrap_or(member.contact), ..member };
        members.into_iter().map(refresh).collect()
    }

    fn request_report(&self, store: StoreId) -> BoxFuture<'_, Result<VersionReport, String>> {
        Box::pin(async move {
            // The RPC does not verify which store responds. Only a live heartbeat connection, whose handshake does,
            // shows that the address still belongs to this member.
            if !self.peers.is_up(store) {
                return Err("not connected".to_owned());
            }
            let call = |mut client: PeerClient<_>| async move { client.version(wire::VersionRequest {}).await };
            let response = self.peers.call(store, REPORT_TIMEOUT, call).await;
            let response = response.map_err(|status| status.message().to_owned())?.into_inner();
            let supported = VersionRange::new(response.version_min, response.version_max);
            Ok(VersionReport { supported, saved: ClusterVersion(response.saved) })
        })
    }
}
