//! Cluster administration. The methods return the API's protobuf messages ([`crate::messages`]).
//!
//! Requests that change a range have no request id, so they are not retried after an ambiguous result. The caller
//! receives `Error::Ambiguous` and has to inspect the range.

mod backup;
mod diagnostics;
mod etcd;
mod nodes;
pub(crate) mod readiness;
mod recovery;
mod system;
mod users;

use std::time::Duration;

use flotilla_proto::v1;
use flotilla_types::{Key, KeySpan};
use tonic::Streaming;

pub use self::backup::{BackupKind, PromoteOptions, RestoreOptions, RestoreTarget, ScheduleOptions};
pub use self::etcd::EtcdImport;
pub use self::users::{Access, NewUser};
use crate::client::Client;
use crate::error::Error;
use crate::transport::failure::Failure;
use crate::transport::grpc::admin_client;
use crate::transport::retry::RetrySafety;

impl Client {
    /// Initializes a new cluster and returns its id.
    ///
    /// The request is sent once, and only to the first address passed to [`Client::connect`].
    ///
    /// # Errors
    /// `ALREADY_INITIALIZED` if the node already belongs to a cluster or is joining one. See also [`Error`].
    pub async fn init(&self) -> Result<bytes::Bytes, Error> {
        self.init_with(&[]).await
    }

    /// Initializes a new cluster like [`Client::init`], with cluster settings such as `("range.max_size", "64MiB")` in
    /// effect from the start.
    ///
    /// # Errors
    /// `INVALID` if a setting is unknown or its value is not allowed; no cluster is created. See also [`Client::init`].
    pub async fn init_with(&self, settings: &[(&str, &str)]) -> Result<bytes::Bytes, Error> {
        let settings = settings
            .iter()
            .map(|&(name, value)| v1::InitialSetting { name: name.into(), value: value.into() })
            .collect();
        let node = self.shared.pool.first();
        let mut admin = admin_client(node.channel(), self.shared.options.message_bytes_max);
        let mut request = self.shared.pool.request(v1::InitRequest { settings });
        request.set_timeout(self.timeout());
        match admin.init(request).await {
            Ok(response) => Ok(response.into_inner().cluster_id),
            Err(status) => {
                let failure = Failure::from_status(&status, &node.address);
                let ambiguous = failure.maybe_applied;
                Err(if ambiguous {
                    Error::Ambiguous { request_id: None, message: failure.error.to_string() }
                } else {
                    failure.error
                })
            }
        }
    }

    /// Returns a summary of the cluster, as seen by the node that responds.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn status(&self) -> Result<v1::StatusResponse, Error> {
        self.admin(RetrySafety::Idempotent, v1::StatusRequest {}, |mut admin, r| async move { admin.status(r).await })
            .await
    }

    /// Lists up to `ranges_max` ranges (0 for all) that overlap `span`, in key order. The span consists of logical
    /// keys, which include the keyspace prefix.
    ///
    /// # Errors
    /// See [`Error`]. An interrupted listing is not resumed, because ranges may have changed; call again.
    pub async fn ranges(&self, span: &KeySpan, ranges_max: u64) -> Result<Vec<v1::Range>, Error> {
        let end = (span.end != Key::MAX).then(|| span.end.clone().into_bytes());
        let request = v1::RangesRequest { start: span.start.clone().into_bytes(), end, ranges_max };
        let stream =
            self.admin(RetrySafety::Idempotent, request, |mut admin, r| async move { admin.ranges(r).await }).await?;
        let mut ranges = Vec::new();
        read_all(stream, self.timeout(), |page| ranges.extend(page.ranges)).await?;
        Ok(ranges)
    }

    /// Lists the open transactions that a node coordinates, oldest first, and the lock waits in the ranges it leads.
    ///
    /// `address` is the node's client address, as returned by [`Client::nodes`]. `transactions_max` limits the number
    /// of transactions; 0 selects the node's default.
    ///
    /// # Errors
    /// See [`Error`]. The request is not retried elsewhere, because only this node has the information.
    pub async fn transactions(&self, address: &str, transactions_max: u64) -> Result<v1::TransactionsResponse, Error> {
        let node = self.shared.pool.at(address)?;
        let timeout = self.timeout().min(self.shared.options.attempt_timeout);
        let mut admin = admin_client(node.channel(), self.shared.options.message_bytes_max);
        self.shared.pool.log_in(&node, timeout).await.map_err(|failure| failure.error)?;
        let mut request = self.shared.pool.request(v1::TransactionsRequest { transactions_max, whole_cluster: false });
        request.set_timeout(timeout);
        match tokio::time::timeout(timeout, admin.transactions(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(Failure::from_status(&status, address).error),
            Err(_) => Err(Failure::timed_out(address, timeout).error),
        }
    }

    /// Lists the open transactions of all nodes and gateways, oldest first, and all lock waits. `transactions_max`
    /// limits the number of transactions; 0 selects the default.
    ///
    /// # Errors
    /// See [`Error`]. Nodes that do not respond are listed in the response, and cause no error.
    pub async fn cluster_transactions(&self, transactions_max: u64) -> Result<v1::TransactionsResponse, Error> {
        let request = v1::TransactionsRequest { transactions_max, whole_cluster: true };
        self.admin(RetrySafety::Idempotent, request, |mut admin, r| async move { admin.transactions(r).await }).await
    }

    /// Formats up to 1,000 logical keys with the names of their SQL tables, and lists the tables in up to 100 spans.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn describe_keys(&self, keys: &[Key], spans: &[KeySpan]) -> Result<v1::DescribeKeysResponse, Error> {
        let keys = keys.iter().cloned().map(Key::into_bytes).collect();
        let request = v1::DescribeKeysRequest { keys, spans: spans.iter().cloned().map(Into::into).collect() };
        self.admin(RetrySafety::Idempotent, request, |mut admin, r| async move { admin.describe_keys(r).await }).await
    }

    /// Splits the range that contains the logical key `key`, which becomes the start key of the right-hand range. The
    /// cluster does not merge the two again until [`Client::unsplit`] is called.
    ///
    /// # Errors
    /// See [`Error`]. After [`Error::Ambiguous`], check the result with [`Client::ranges`].
    pub async fn split(&self, key: &Key) -> Result<v1::SplitResponse, Error> {
        self.split_for(key, None).await
    }

    /// Splits like [`Client::split`], but lets the cluster merge the two ranges again once `lifetime` has passed.
    ///
    /// # Errors
    /// See [`Client::split`].
    pub async fn split_for(&self, key: &Key, lifetime: Option<Duration>) -> Result<v1::SplitResponse, Error> {
        let lifetime_ms = lifetime.map(flotilla_types::milliseconds);
        let request = v1::SplitRequest { key: key.clone().into_bytes(), lifetime_ms };
        self.admin(RetrySafety::Unsafe, request, |mut admin, r| async move { admin.split(r).await }).await
    }

    /// Ends the splits at the logical keys in `span`, and returns their number. The cluster then merges the ranges once
    /// they are small and cold.
    ///
    /// # Errors
    /// See [`Error`]. The call is safe to repeat.
    pub async fn unsplit(&self, span: &KeySpan) -> Result<u64, Error> {
        let request = v1::UnsplitRequest { span: Some(span.clone().into()) };
        let response = self.admin(RetrySafety::Unsafe, request, |mut admin, r| async move { admin.unsplit(r).await });
        Ok(response.await?.splits)
    }

    /// Merges a range with its right neighbour now, whatever their size, and waits until that is complete.
    ///
    /// # Errors
    /// `INVALID` if the range ends where a policy changes, or at a boundary of the system ranges. After
    /// [`Error::Ambiguous`], check the result with [`Client::ranges`]: a repetition would merge the next neighbour.
    pub async fn merge(&self, range_id: u64) -> Result<v1::MergeResponse, Error> {
        let request = v1::MergeRequest { range_id };
        self.admin(RetrySafety::Unsafe, request, |mut admin, r| async move { admin.merge(r).await }).await
    }

    /// Transfers a range's Raft leadership, and with it the lease, to the replica on `to_store`.
    ///
    /// # Errors
    /// See [`Error`]. After [`Error::Ambiguous`], check the result with [`Client::ranges`].
    pub async fn transfer_leader(&self, range_id: u64, to_store: u64) -> Result<(), Error> {
        let request = v1::TransferLeaderRequest { range_id, to_store };
        self.admin(RetrySafety::Unsafe, request, |mut admin, r| async move { admin.transfer_leader(r).await }).await?;
        Ok(())
    }

    /// Moves a range's replicas to the stores with the given ids, and waits until the change is complete.
    ///
    /// # Errors
    /// See [`Error`]. After [`Error::Ambiguous`], check the result with [`Client::ranges`].
    pub async fn change_replicas(
        &self,
        range_id: u64,
        voters: Vec<u64>,
        learners: Vec<u64>,
    ) -> Result<v1::ChangeReplicasResponse, Error> {
        let request = v1::ChangeReplicasRequest { range_id, voters, learners };
        self.admin(RetrySafety::Unsafe, request, |mut admin, r| async move { admin.change_replicas(r).await }).await
    }

    /// Runs a consistency check on one range, or on all ranges if `range_id` is `None`. Calls `on_range` with the
    /// replicas' hashes as each range completes.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn checksum(
        &self,
        range_id: Option<u64>,
        on_range: impl FnMut(v1::ChecksumResponse),
    ) -> Result<(), Error> {
        let request = v1::ChecksumRequest { range_id };
        let stream =
            self.admin(RetrySafety::Idempotent, request, |mut admin, r| async move { admin.checksum(r).await }).await?;
        // Stores hash at a limited rate, so the server gives a range several minutes.
        read_all(stream, self.timeout().max(Duration::from_secs(600)), on_range).await
    }
}

/// Reads a response stream to its end. `timeout` applies to each message separately.
async fn read_all<T>(mut stream: Streaming<T>, timeout: Duration, mut each: impl FnMut(T)) -> Result<(), Error> {
    loop {
        match tokio::time::timeout(timeout, stream.message()).await {
            Ok(Ok(Some(message))) => each(message),
            Ok(Ok(None)) => return Ok(()),
            Ok(Err(status)) => return Err(Failure::from_status(&status, "the node").error),
            Err(_) => return Err(Failure::timed_out("the node", timeout).error),
        }
    }
}
