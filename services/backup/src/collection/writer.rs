//! Divides a sequence of versions into data files.

use flotilla_kv::Router;

use super::{Collection, DataFile, Folder, Version};
use crate::Result;

/// Writes versions that arrive in key order.
pub(crate) struct DataWriter<'a> {
    collection: &'a Collection,
    router: &'a Router,
    folder: Folder,
    /// The size before compression at which a file ends.
    bytes_max: usize,
    versions: Vec<Version>,
    bytes: usize,
    files: Vec<DataFile>,
}

impl<'a> DataWriter<'a> {
    pub(crate) const fn new(collection: &'a Collection, router: &'a Router, folder: Folder, bytes_max: usize) -> Self {
        Self { collection, router, folder, bytes_max, versions: Vec::new(), bytes: 0, files: Vec::new() }
    }

    pub(crate) async fn push(&mut self, version: Version) -> Result<()> {
        self.bytes += version.encoded_bytes();
        self.versions.push(version);
        if self.bytes >= self.bytes_max { self.flush().await } else { Ok(()) }
    }

    /// Writes the last file, and returns all.
    pub(crate) async fn finish(mut self) -> Result<Vec<DataFile>> {
        self.flush().await.map(|()| self.files)
    }

    async fn flush(&mut self) -> Result<()> {
        self.files.extend(self.collection.write_data(self.folder, self.router.request_id()?, &self.versions).await?);
        self.versions.clear();
        self.bytes = 0;
        Ok(())
    }
}
