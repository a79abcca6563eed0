//! The service `BackupStorage` on the peer port. It reaches only paths that a collection of backups can have, so a
//! caller cannot use it to read or replace the node's other files.

use std::sync::Arc;

use flotilla_backup::{BackupLocation, Storage, StorageError, StorageProvider, is_collection_path, observe};
use flotilla_proto::internal as wire;
use flotilla_proto::internal::backup_storage_server::{BackupStorage, BackupStorageServer};
use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::{Location, MESSAGE_BYTES_MAX, NodeBackups};

type RpcResult<T> = Result<Response<T>, Status>;

/// Returns the service. `backups` returns `None` on a gateway, and until the node has started.
pub(crate) fn peer_service(
    backups: impl Fn() -> Option<NodeBackups> + Send + Sync + 'static,
) -> BackupStorageServer<PeerService> {
    BackupStorageServer::new(PeerService { backups: Box::new(backups) }).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Implements `flotilla.internal.v1.BackupStorage`.
pub(crate) struct PeerService {
    backups: Box<dyn Fn() -> Option<NodeBackups> + Send + Sync>,
}

fn status(error: StorageError) -> Status {
    match error {
        StorageError::Transient(message) => Status::unavailable(message),
        StorageError::InvalidUrl(message) | StorageError::Permanent(message) => Status::failed_precondition(message),
    }
}

impl PeerService {
    fn admit(&self, file: &wire::BackupPath) -> Result<NodeBackups, Status> {
        if !is_collection_path(&file.path) {
            return Err(Status::failed_precondition("the path is not that of a backup file"));
        }
        self.backups()
    }

    fn backups(&self) -> Result<NodeBackups, Status> {
        (self.backups)().ok_or_else(|| Status::unavailable("node is starting"))
    }

    /// Opens the directory of `file`, which must be on this node.
    async fn open(&self, file: &wire::BackupPath) -> Result<Arc<dyn Storage>, Status> {
        let provider = self.admit(file)?.provider;
        if !matches!(Location::parse(&file.url), Ok(Location::NodeLocal(node, _)) if node == provider.node) {
            return Err(Status::failed_precondition("the URL is not that of a directory of this node"));
        }
        provider.open(&file.url).await.map_err(status)
    }
}

#[tonic::async_trait]
impl BackupStorage for PeerService {
    type RunTaskStream = BoxStream<'static, Result<wire::BackupTaskMessage, Status>>;

    async fn run_task(&self, request: Request<wire::BackupTaskMessage>) -> RpcResult<Self::RunTaskStream> {
        let (NodeBackups { service, job_runtime, .. }, request) = (self.backups()?, request.into_inner().json);
        let (sender, receiver) = mpsc::channel(1);
        // The task compresses and encrypts files, so it runs on the thread of the jobs.
        let task = AbortOnDropHandle::new(job_runtime.spawn(async move {
            let mut reports = service.serve(request);
            while let Some(report) = reports.next().await {
                let report = report.map(|json| wire::BackupTaskMessage { json }).map_err(Status::aborted);
                if sender.send(report).await.is_err() {
                    return;
                }
            }
        }));
        // The stream owns the task, which therefore ends when the caller cancels it or disconnects.
        let reports = stream::unfold((receiver, task), |(mut receiver, task)| async move {
            receiver.recv().await.map(|report| (report, (receiver, task)))
        });
        Ok(Response::new(reports.boxed()))
    }

    async fn observe(&self, request: Request<wire::ObserveBackupsRequest>) -> RpcResult<wire::BackupObservation> {
        let wire::ObserveBackupsRequest { file, key_file } = request.into_inner();
        let file = file.unwrap_or_default();
        let backups = self.admit(&file)?;
        let provider: Arc<dyn StorageProvider> = backups.provider.clone();
        let (location, path) = (BackupLocation { url: file.url, key_file }, file.path);
        let seen = backups.run(async move { observe(&provider, &location, &path).await }).await;
        let seen = seen.map_err(|error| Status::unavailable(error.to_string()))?.map_err(status)?;
        Ok(Response::new(wire::BackupObservation { checksum: seen.checksum, key_id: seen.key.map(|key| key.0) }))
    }

    async fn get(&self, request: Request<wire::BackupPath>) -> RpcResult<wire::BackupFileContent> {
        let file = request.into_inner();
        let content = self.open(&file).await?.get(&file.path).await.map_err(status)?;
        Ok(Response::new(wire::BackupFileContent { content }))
    }

    async fn put(&self, request: Request<wire::PutBackupFileRequest>) -> RpcResult<wire::Empty> {
        let wire::PutBackupFileRequest { file, content, if_absent } = request.into_inner();
        let file = file.unwrap_or_default();
        let (storage, path) = (self.open(&file).await?, file.path.as_str());
        let write = if if_absent { storage.put_if_absent(path, content) } else { storage.put(path, content) };
        write.await.map_err(status)?;
        Ok(Response::new(wire::Empty {}))
    }

    async fn list(&self, request: Request<wire::BackupPath>) -> RpcResult<wire::BackupFileSizes> {
        let directory = request.into_inner();
        let sizes = self.open(&directory).await?.list(&directory.path).await.map_err(status)?;
        Ok(Response::new(wire::BackupFileSizes { sizes: sizes.into_iter().collect() }))
    }

    async fn delete(&self, request: Request<wire::BackupPath>) -> RpcResult<wire::Empty> {
        let file = request.into_inner();
        self.open(&file).await?.delete(&file.path).await.map_err(status)?;
        Ok(Response::new(wire::Empty {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_paths_of_a_collection_are_served() {
        let service = PeerService { backups: Box::new(|| None) };
        let is_served = |path: &str| {
            let file = wire::BackupPath { url: "nodelocal://1/".to_owned(), path: path.to_owned() };
            service.admit(&file).err().unwrap().code() == tonic::Code::Unavailable
        };
        for path in ["LATEST", "manifests", "data/2026-03-01T12-00-00.250Z", "data/2026-03-01T12-00-00.250Z/1.data"] {
            assert!(is_served(path), "{path}");
        }
        for path in ["", "node.key", "data/certs/node.key", "manifests/../node.key", "probes/node.key", "/LATEST"] {
            assert!(!is_served(path), "{path}");
        }
    }
}
