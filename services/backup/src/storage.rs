//! The interface to the directory or bucket that holds backups. The node implements it for both.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_system::SystemError;
use flotilla_types::{BackupLocation, NodeId};
use futures::future::BoxFuture;
use thiserror::Error;

use crate::{BackupKey, KeyId};

/// What one node finds at a [`BackupLocation`]. Nodes that use the same storage and key find the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Observation {
    /// The CRC-32C of the requested file, or `None` if it does not exist.
    pub checksum: Option<u32>,
    /// The key in the key file, if the location has one.
    pub key: Option<KeyId>,
}

/// The sizes of files in bytes, by name.
pub type FileSizes = BTreeMap<String, u64>;

/// A failed request to a [`Storage`]. The message names the file, and contains no credentials.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum StorageError {
    /// The URL is malformed or not supported.
    #[error("{0}")]
    InvalidUrl(String),
    /// The request may succeed later, as after a timeout. A job retries it. A write may still take effect.
    #[error("{0}")]
    Transient(String),
    /// An operator must act, as after a denied permission. A job fails.
    #[error("{0}")]
    Permanent(String),
}

impl From<StorageError> for SystemError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::InvalidUrl(message) => Self::Invalid(message),
            StorageError::Transient(message) => Self::StorageUnavailable(message),
            StorageError::Permanent(message) => Self::Rejected(message),
        }
    }
}

/// The pending result of a request to a [`Storage`]. It completes in bounded time.
pub type StorageFuture<'a, T> = BoxFuture<'a, Result<T, StorageError>>;

/// A set of files. Paths are relative to its URL, and use `/` as the separator.
pub trait Storage: Send + Sync + 'static {
    /// Returns the URL in canonical form. It appears in jobs and events, so it must contain no credentials.
    fn url(&self) -> &str;

    /// Reads a file, or returns `None` if it does not exist.
    fn get<'a>(&'a self, path: &'a str) -> StorageFuture<'a, Option<Bytes>>;

    /// Creates or replaces a file atomically. The file is durable when this returns.
    fn put<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()>;

    /// Like [`Self::put`], but leaves an existing file as it is. Of several concurrent calls, one takes effect.
    fn put_if_absent<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()>;

    /// Returns the files in `directory`. A directory that does not exist is empty.
    fn list<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, FileSizes>;

    /// Deletes a file, if it exists.
    fn delete<'a>(&'a self, path: &'a str) -> StorageFuture<'a, ()>;
}

/// Resolves the URLs and key files that operators give.
pub trait StorageProvider: Send + Sync + 'static {
    /// Returns the storage at `url`. Creates nothing there.
    fn open<'a>(&'a self, url: &'a str) -> StorageFuture<'a, Arc<dyn Storage>>;

    /// Reads the key file at `path` on this node, for the backups at `url`. No error quotes its content.
    fn read_key<'a>(&'a self, path: &'a str, url: &'a str) -> StorageFuture<'a, BackupKey>;

    /// Returns bytes from a cryptographically secure random number generator.
    fn random(&self) -> [u8; 32];

    /// Calls [`observe`](crate::observe) on every other node of the cluster, and completes within a few seconds. A node
    /// that does not respond has a transient error. It may be left out if the URL is not that of a directory.
    fn observe_on_peers<'a>(
        &'a self,
        location: &'a BackupLocation,
        path: &'a str,
    ) -> BoxFuture<'a, Vec<(NodeId, Result<Observation, StorageError>)>>;
}
