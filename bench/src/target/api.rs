//! The interface that all targets implement, and helpers that work with any target.

use std::future::Future;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};

use crate::args::ClusterArgs;
use crate::error::TargetError;

/// Maximum number of concurrent connection attempts. It is below the usual listen backlog.
const CONNECT_CONCURRENCY: usize = 64;

/// A client of a key-value store under test. Clones share their connections.
pub(crate) trait Target: Clone + Send + Sync + 'static {
    /// Creates a client with `args.connections` connections to each node, to be shared by all tasks.
    fn open(args: &ClusterArgs) -> impl Future<Output = Result<Self, TargetError>> + Send;

    /// Creates a client with a single connection that uses only the node at `address`.
    fn open_one(address: &str, args: &ClusterArgs) -> impl Future<Output = Result<Self, TargetError>> + Send;

    /// Reads a key with linearizable consistency and returns whether it exists.
    fn read(&self, key: Bytes) -> impl Future<Output = Result<bool, TargetError>> + Send;

    /// Reads up to `rows` rows from the span `[start, end)` and returns the number of rows found.
    fn scan(&self, start: Bytes, end: Bytes, rows: u32) -> impl Future<Output = Result<usize, TargetError>> + Send;

    /// Writes one key.
    fn write(&self, key: Bytes, value: Bytes) -> impl Future<Output = Result<(), TargetError>> + Send;

    /// Writes one key like [`Target::write`], and also returns the number of attempts that conflicts caused.
    fn write_with_attempts(
        &self,
        key: Bytes,
        value: Bytes,
    ) -> impl Future<Output = (u64, Result<(), TargetError>)> + Send {
        async move { (1, self.write(key, value).await) }
    }

    /// Writes several keys in one request. The keys must be distinct.
    fn write_all(&self, rows: Vec<(Bytes, Bytes)>) -> impl Future<Output = Result<(), TargetError>> + Send;

    /// Releases what the concurrent writes of a bulk load have acquired, so that it does not affect the measurement.
    fn finish_load(&self) {}
}

/// Creates `clients` single-connection clients, assigned to the nodes round-robin.
pub(crate) async fn open_each<T: Target>(args: &ClusterArgs, clients: u32) -> Result<Vec<T>, TargetError> {
    let addresses = args.host.iter().cycle().take(clients as usize);
    futures::stream::iter(addresses.map(|address| T::open_one(address, args)))
        .buffered(CONNECT_CONCURRENCY)
        .try_collect()
        .await
}

/// Converts the result of a read that found nothing into [`TargetError::Missing`].
pub(crate) fn require_found<E: Into<TargetError>>(found: Result<bool, E>) -> Result<(), TargetError> {
    match found {
        Ok(true) => Ok(()),
        Ok(false) => Err(TargetError::Missing),
        Err(error) => Err(error.into()),
    }
}
