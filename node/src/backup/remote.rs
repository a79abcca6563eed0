//! The client of the service `BackupStorage`: what other nodes see at a URL, the tasks of a job, and the files of a
//! `nodelocal://` URL.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_backup::{
    BackupLocation, BackupPeers, FileSizes, KeyId, Observation, Storage, StorageError, StorageFuture,
};
use flotilla_kv::FallibleStream;
use flotilla_proto::internal::{self as wire, backup_storage_client::BackupStorageClient};
use flotilla_types::NodeId;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::{MESSAGE_BYTES_MAX, REQUEST_TIMEOUT};
use crate::peer::Peers;

/// A node that takes longer to observe a URL counts as down. This is well below the default timeout of a request.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(5);
const OBSERVE_CONCURRENCY: usize = 128;

/// Runs a request to `node` with a time limit, and classifies its error.
async fn call<T>(
    node: NodeId,
    limit: Duration,
    request: impl Future<Output = Result<T, Status>>,
) -> Result<T, StorageError> {
    let timed_out = |_| Err(Status::deadline_exceeded(format!("no response within {limit:?}")));
    timeout(limit, request).await.unwrap_or_else(timed_out).map_err(|status| match status.code() {
        Code::FailedPrecondition | Code::OutOfRange => StorageError::Permanent(status.message().to_owned()),
        _ => StorageError::Transient(format!("cannot access the backups on node {}: {}", node.0, status.message())),
    })
}

/// Returns what each member other than `own` finds at `location` and `path`, ordered by node.
pub(super) async fn observe_on_peers(
    peers: &Peers,
    own: NodeId,
    location: &BackupLocation,
    path: &str,
) -> Vec<(NodeId, Result<Observation, StorageError>)> {
    let observe = |node: NodeId| async move {
        let request = async {
            let file = Some(wire::BackupPath { url: location.url.clone(), path: path.to_owned() });
            let mut client = BackupStorageClient::new(peers.channel(node.into()).await?);
            client.observe(wire::ObserveBackupsRequest { file, key_file: location.key_file.clone() }).await
        };
        let seen = call(node, OBSERVE_TIMEOUT, request).await.map(Response::into_inner);
        (node, seen.map(|seen| Observation { checksum: seen.checksum, key: seen.key_id.map(KeyId) }))
    };
    let mut nodes: Vec<NodeId> = peers.directory.members().into_iter().map(|member| member.store.into()).collect();
    nodes.retain(|node| *node != own);
    stream::iter(nodes).map(observe).buffered(OBSERVE_CONCURRENCY).collect().await
}

/// Sends the tasks of this node's jobs to the other members.
pub(super) struct TaskClient {
    pub(super) node: NodeId,
    pub(super) peers: Arc<Peers>,
}

impl BackupPeers for TaskClient {
    fn reachable(&self) -> Vec<NodeId> {
        let stores = self.peers.directory.members().into_iter().map(|member| member.store);
        stores.filter(|store| self.peers.is_up(*store)).map(NodeId::from).filter(|node| *node != self.node).collect()
    }

    fn call(&self, node: NodeId, request: Bytes) -> FallibleStream<'_, Bytes> {
        let responses = async move {
            // The task of a large restore lists many files.
            let mut client = BackupStorageClient::new(self.peers.bulk_channel(node.into()).await?);
            client.run_task(wire::BackupTaskMessage { json: request }).await.map(Response::into_inner)
        };
        let responses = responses.try_flatten_stream().map_ok(|response| response.json);
        responses.map_err(|status| status.message().to_owned()).boxed()
    }
}

/// A directory of another node.
pub(super) struct RemoteDirectory {
    node: NodeId,
    url: String,
    client: BackupStorageClient<Channel>,
}

impl RemoteDirectory {
    /// Connects to `node`. The error is transient while that node is down, and permanent once it has been removed.
    pub(super) async fn open(peers: &Peers, node: NodeId, url: String) -> Result<Self, StorageError> {
        if peers.directory.members().iter().all(|member| NodeId::from(member.store) != node) {
            let message = format!("cannot access {url}: this cluster has no node {}; see `flotilla node ls`", node.0);
            return Err(StorageError::Permanent(message));
        }
        let channel = call(node, REQUEST_TIMEOUT, peers.bulk_channel(node.into())).await?;
        Ok(Self { node, url, client: BackupStorageClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX) })
    }

    fn path(&self, path: &str) -> wire::BackupPath {
        wire::BackupPath { url: self.url.clone(), path: path.to_owned() }
    }

    fn write(&self, path: &str, content: Bytes, if_absent: bool) -> StorageFuture<'_, ()> {
        let request = wire::PutBackupFileRequest { file: Some(self.path(path)), content, if_absent };
        let mut client = self.client.clone();
        Box::pin(async move { call(self.node, REQUEST_TIMEOUT, client.put(request)).await.map(drop) })
    }
}

impl Storage for RemoteDirectory {
    fn url(&self) -> &str {
        &self.url
    }

    fn get<'a>(&'a self, path: &'a str) -> StorageFuture<'a, Option<Bytes>> {
        let (mut client, request) = (self.client.clone(), self.path(path));
        Box::pin(async move { Ok(call(self.node, REQUEST_TIMEOUT, client.get(request)).await?.into_inner().content) })
    }

    fn put<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.write(path, content, false)
    }

    fn put_if_absent<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.write(path, content, true)
    }

    fn list<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, FileSizes> {
        let (mut client, request) = (self.client.clone(), self.path(directory));
        Box::pin(async move {
            Ok(FileSizes::from_iter(call(self.node, REQUEST_TIMEOUT, client.list(request)).await?.into_inner().sizes))
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> StorageFuture<'a, ()> {
        let (mut client, request) = (self.client.clone(), self.path(path));
        Box::pin(async move { call(self.node, REQUEST_TIMEOUT, client.delete(request)).await.map(drop) })
    }
}
