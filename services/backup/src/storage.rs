//! The interface to the directory or bucket that holds backups. The node implements it for both.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_system::SystemError;
use futures::future::BoxFuture;
use thiserror::Error;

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

/// A set of files that all nodes can reach. Paths are relative to its URL, and use `/` as the separator.
pub trait Storage: Send + Sync + 'static {
    /// Returns the URL in canonical form. It appears in jobs and events, so it must contain no credentials.
    fn url(&self) -> &str;

    /// Reads a file, or returns `None` if it does not exist.
    fn get<'a>(&'a self, path: &'a str) -> StorageFuture<'a, Option<Bytes>>;

    /// Creates or replaces a file atomically. The file is durable when this returns.
    fn put<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()>;

    /// Returns the names of the files in `directory`, in any order. A directory that does not exist is empty.
    fn list<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, Vec<String>>;

    /// Deletes a file, if it exists.
    fn delete<'a>(&'a self, path: &'a str) -> StorageFuture<'a, ()>;
}

/// Resolves the URLs that operators give.
pub trait StorageProvider: Send + Sync + 'static {
    /// Returns the storage at `url`. Creates nothing there.
    fn open<'a>(&'a self, url: &'a str) -> StorageFuture<'a, Arc<dyn Storage>>;
}
