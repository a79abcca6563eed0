//! The location of backups, which clients name and jobs store.

use serde::{Deserialize, Serialize};

/// Where the nodes find a collection of backups, and its key. It holds no secret, so it may be stored and logged.
/// A `&str` converts to the location of unencrypted backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupLocation {
    /// An absolute directory that all nodes share, `nodelocal://NODE_ID/DIRECTORY` for a directory of one node, or
    /// `s3://BUCKET/PREFIX[?endpoint=URL&region=REGION]`.
    pub url: String,
    /// The absolute path of a file on every node that holds the encryption key, as 64 hexadecimal digits. The first
    /// backup at a URL determines the key, or that there is none.
    pub key_file: Option<String>,
}

impl From<&str> for BackupLocation {
    fn from(url: &str) -> Self {
        Self { url: url.to_owned(), key_file: None }
    }
}
