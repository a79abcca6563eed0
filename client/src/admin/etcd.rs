//! Lists, drops and imports etcd keyspaces (docs/guides/etcd.md). Every request can be repeated safely.

use bytes::Bytes;
use flotilla_proto::v1::{self, etcd_keyspaces_client::EtcdKeyspacesClient};
use flotilla_types::{KeySpan, keys};
use tonic::{Request, Response, Status};

use crate::client::Client;
use crate::error::Error;
use crate::scan::Span;
use crate::transport::progress::Channel;
use crate::transport::retry::RetrySafety;

type Stub = EtcdKeyspacesClient<Channel>;

impl Span {
    /// Returns the logical keys to which a grant on these keys of an etcd keyspace refers.
    #[must_use]
    pub fn in_etcd_keyspace(&self, keyspace: &str) -> KeySpan {
        let logical = |key: &[u8]| keys::etcd(keyspace, &[keys::ETCD_KEYS, key]);
        KeySpan {
            start: logical(&self.start),
            end: self.end.as_deref().map_or_else(|| logical(b"").prefix_end(), logical),
        }
    }
}

impl Client {
    /// Lists the etcd keyspaces, sorted by name.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn etcd_keyspaces(&self) -> Result<Vec<v1::EtcdKeyspace>, Error> {
        let call = |mut stub: Stub, r| async move { stub.list(r).await };
        Ok(self.etcd(RetrySafety::Idempotent, v1::ListEtcdKeyspacesRequest {}, call).await?.keyspaces)
    }

    /// Deletes the etcd keyspace `name` with all its keys, if it still has the `id` from [`Client::etcd_keyspaces`].
    /// Calls `on_progress` about once a second with the number of rows deleted so far, and returns their total.
    ///
    /// # Errors
    /// See [`Error`]. The keyspace may then remain unavailable until the call is repeated.
    pub async fn drop_etcd_keyspace(&self, name: &str, id: u64, on_progress: impl FnMut(u64)) -> Result<u64, Error> {
        let request = |resume| v1::DeleteEtcdKeyspaceRequest { keyspace: name.to_owned(), id, resume };
        self.delete_in_steps(request, |mut stub: Stub, r| async move { stub.delete(r).await }, on_progress).await
    }

    /// Returns the handle for a new import into the etcd keyspace `name`. Sends no request.
    #[must_use]
    pub fn etcd_import(&self, name: &str) -> EtcdImport {
        EtcdImport { client: self.clone(), keyspace: name.to_owned(), id: rand::random() }
    }

    async fn delete_in_steps<M, F, Fut>(
        &self,
        request: impl Fn(Option<Bytes>) -> M,
        method: F,
        mut on_progress: impl FnMut(u64),
    ) -> Result<u64, Error>
    where
        M: Clone + Sync,
        F: Fn(Stub, Request<M>) -> Fut + Sync + Copy,
        Fut: Future<Output = Result<Response<v1::EtcdDeletionStep>, Status>> + Send,
    {
        let (mut rows, mut resume) = (0, None);
        loop {
            let step = self.etcd(RetrySafety::IdempotentWrite, request(resume), method).await?;
            (rows, resume) = (rows + step.rows, step.resume);
            if resume.is_none() {
                return Ok(rows);
            }
            on_progress(rows);
        }
    }

    /// Calls an RPC of the EtcdKeyspaces service with retries.
    async fn etcd<M, T, F, Fut>(&self, safety: RetrySafety, message: M, method: F) -> Result<T, Error>
    where
        M: Clone + Sync,
        F: Fn(Stub, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        self.administer(safety, message, |channel, request| method(Stub::new(channel), request)).await
    }
}

/// One import of a revision of an etcd cluster into a keyspace, as `flotilla etcd import` performs it.
///
/// Call [`prepare`](Self::prepare), then [`write`](Self::write) for all leases and keys, and then
/// [`finish`](Self::finish) or [`abort`](Self::abort). The keyspace is unavailable until then, or until another import
/// or a drop replaces this one.
#[derive(Clone)]
pub struct EtcdImport {
    client: Client,
    keyspace: String,
    id: u64,
}

impl EtcdImport {
    /// Reserves the keyspace for the keys of the source's `revision`, and deletes what an unfinished import has left.
    /// `on_progress` is that of [`Client::drop_etcd_keyspace`].
    ///
    /// # Errors
    /// `WRONG_STATE` if the keyspace has been written or has a lease. See also [`Error`].
    pub async fn prepare(&self, revision: i64, raft_term: u64, on_progress: impl FnMut(u64)) -> Result<(), Error> {
        let (keyspace, id) = (&self.keyspace, self.id);
        let request =
            |resume| v1::PrepareEtcdImportRequest { keyspace: keyspace.clone(), id, revision, raft_term, resume };
        let call = |mut stub: Stub, r| async move { stub.prepare_import(r).await };
        self.client.delete_in_steps(request, call, on_progress).await.map(drop)
    }

    /// Stores up to 4,096 leases and keys. The keys must be in ascending order, and their leases must be stored first
    /// or with them. Calls may run concurrently.
    ///
    /// # Errors
    /// `INVALID` if a key cannot be stored, and `WRONG_STATE` if the import was replaced. See also [`Error`].
    pub async fn write(&self, leases: Vec<v1::EtcdLease>, keys: Vec<v1::EtcdKey>) -> Result<(), Error> {
        let request = v1::EtcdImportBatchRequest { keyspace: self.keyspace.clone(), id: self.id, leases, keys };
        let call = |mut stub: Stub, r| async move { stub.import_batch(r).await };
        self.client.etcd(RetrySafety::IdempotentWrite, request, call).await.map(drop)
    }

    /// Makes the keyspace serve what has been written.
    ///
    /// # Errors
    /// `WRONG_STATE` if the import was replaced. After [`Error::Ambiguous`], the keyspace may be serving.
    pub async fn finish(self) -> Result<(), Error> {
        let request = v1::FinishEtcdImportRequest { keyspace: self.keyspace, id: self.id };
        let call = |mut stub: Stub, r| async move { stub.finish_import(r).await };
        self.client.etcd(RetrySafety::IdempotentWrite, request, call).await.map(drop)
    }

    /// Drops the keyspace, unless this import has not reserved it or was replaced.
    ///
    /// # Errors
    /// See [`Client::drop_etcd_keyspace`].
    pub async fn abort(self, on_progress: impl FnMut(u64)) -> Result<(), Error> {
        self.client.drop_etcd_keyspace(&self.keyspace, self.id, on_progress).await.map(drop)
    }
}
