//! Backups in a directory, which only the node's user can read.
//!
//! This does not use the `LocalFileSystem` of `object_store`. That cannot set the mode of a file, and it hides its
//! temporary files from listings, so nothing would delete those that a crash leaves among the data files.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_backup::{FileSizes, Storage, StorageError, StorageFuture};
use rustix::io::Errno;
use tokio::sync::Semaphore;

use super::{Failure, bounded, check_file_count, check_file_size, on_disk_thread};
use crate::store::StoreDir;

/// The errors of a network file system that is unreachable, and of a temporary lack of resources.
const TRANSIENT_ERRORS: [Errno; 10] = [
    Errno::AGAIN,
    Errno::HOSTDOWN,
    Errno::HOSTUNREACH,
    Errno::MFILE,
    Errno::NETUNREACH,
    Errno::NFILE,
    Errno::NOMEM,
    Errno::NOTCONN,
    Errno::STALE,
    Errno::TIMEDOUT,
];

pub(super) struct Directory {
    root: PathBuf,
    url: String,
    threads: Arc<Semaphore>,
}

impl Directory {
    pub(super) async fn open(root: PathBuf, url: String, threads: Arc<Semaphore>) -> Result<Self, StorageError> {
        let directory = Self { root, url, threads };
        directory.run("keep backups".to_owned(), "", |root, _| reject_store(root)).await?;
        Ok(directory)
    }

    /// Calls `work` with the root and the absolute form of `path`, on a thread that may block.
    fn run<T: Send + 'static>(
        &self,
        action: String,
        path: &str,
        work: impl FnOnce(&Path, &Path) -> Result<T, Failure> + Send + 'static,
    ) -> StorageFuture<'_, T> {
        // Paths come from the files of a backup, which anybody may have written.
        let is_outside = path.starts_with('/') || path.split('/').any(|segment| segment == "..");
        let (root, path) = (self.root.clone(), self.root.join(path));
        let request = async move {
            if is_outside {
                return Err(Failure::permanent("the path is outside the directory"));
            }
            on_disk_thread(&self.threads, move || work(&root, &path)).await
        };
        Box::pin(async move { bounded(&action, &self.url, request).await })
    }

    fn write_file(&self, path: &str, content: Bytes, overwrite: bool) -> StorageFuture<'_, ()> {
        self.run(format!("write {path}"), path, move |root, path| {
            check_file_size(content.len() as u64)?;
            // The root is outside all stores, but one of its subdirectories may be a store.
            reject_store(path)?;
            // A concurrent deletion can remove a directory that is still empty.
            if found(write(root, path, &content, overwrite))?.is_none() {
                write(root, path, &content, overwrite)?;
            }
            Ok(())
        })
    }
}

impl Storage for Directory {
    fn url(&self) -> &str {
        &self.url
    }

    fn get<'a>(&'a self, path: &'a str) -> StorageFuture<'a, Option<Bytes>> {
        self.run(format!("read {path}"), path, |_, path| read(path))
    }

    fn put<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.write_file(path, content, true)
    }

    fn put_if_absent<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.write_file(path, content, false)
    }

    fn list<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, FileSizes> {
        self.run(format!("list {directory}"), directory, |_, directory| list(directory))
    }

    fn delete<'a>(&'a self, path: &'a str) -> StorageFuture<'a, ()> {
        self.run(format!("delete {path}"), path, |root, path| {
            found(fs::remove_file(path))?;
            // This stops with an error at the first directory that is not empty.
            let _ = path.ancestors().skip(1).take_while(|directory| *directory != root).try_for_each(fs::remove_dir);
            Ok(())
        })
    }
}

/// Fails if `path`, which need not exist, is inside the store of any node.
fn reject_store(path: &Path) -> Result<(), Failure> {
    let existing = path.ancestors().find_map(|path| found(path.canonicalize()).transpose()).transpose()?;
    let Some(store) = existing.iter().flat_map(|path| path.ancestors()).find(|dir| StoreDir::exists(dir)) else {
        return Ok(());
    };
    let store = store.display();
    Err(Failure::permanent(format!("it is inside the store {store} and would be lost with it; use another directory")))
}

fn read(path: &Path) -> Result<Option<Bytes>, Failure> {
    let Some(file) = found(File::open(path))? else { return Ok(None) };
    let bytes = file.metadata()?.len();
    check_file_size(bytes)?;
    let mut content = Vec::with_capacity(bytes as usize);
    file.take(bytes).read_to_end(&mut content)?;
    Ok(Some(content.into()))
}

/// Writes a file atomically and durably. The file gets the mode 0600, and new directories get 0700.
fn write(root: &Path, path: &Path, content: &[u8], overwrite: bool) -> io::Result<()> {
    let directory = path.parent().unwrap_or(root);
    // Directories below the root are synced even if they exist: a concurrent write may have only just created them.
    let unsynced = directory.ancestors().take_while(|dir| (dir.starts_with(root) && *dir != root) || !dir.exists());
    let unsynced = unsynced.count();
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    // Unlike `NamedTempFile::new_in`, this keeps the error number.
    let create = |path: &Path| File::options().write(true).create_new(true).mode(0o600).open(path);
    let temporary = tempfile::Builder::new().make_in(directory, create)?;
    temporary.as_file().write_all(content)?;
    temporary.as_file().sync_all()?;
    if overwrite {
        temporary.persist(path)?;
    } else if let Err(failed) = temporary.persist_noclobber(path) {
        match Errno::from_io_error(&failed.error) {
            Some(Errno::EXIST) => {}
            // The file system has neither an exclusive rename nor hard links. A backup checks again before it commits.
            Some(Errno::PERM | Errno::NOTSUP | Errno::NOSYS) if path.exists() => {}
            Some(Errno::PERM | Errno::NOTSUP | Errno::NOSYS) => drop(failed.file.persist(path)?),
            _ => return Err(failed.error),
        }
    }
    directory.ancestors().take(unsynced + 1).try_for_each(|directory| File::open(directory)?.sync_all())
}

fn list(directory: &Path) -> Result<FileSizes, Failure> {
    let mut files = FileSizes::new();
    for entry in found(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        // This follows symbolic links, as reading the file does.
        if let Some(metadata) = found(fs::metadata(entry.path()))?.filter(|metadata| !metadata.is_dir()) {
            files.extend(entry.file_name().into_string().map(|name| (name, metadata.len())));
            check_file_count(files.len())?;
        }
    }
    Ok(files)
}

/// Converts the error for a missing file to `None`.
fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let advice = match Errno::from_io_error(&error) {
            Some(errno) if TRANSIENT_ERRORS.contains(&errno) => return Self::transient(error.to_string()),
            Some(Errno::NOSPC | Errno::DQUOT) => "free some space there, or use another directory",
            Some(Errno::ROFS) => "mount the directory writable; under systemd, add it to ReadWritePaths",
            _ => "check that the directory is mounted on every node, and that the node's user can read and write it",
        };
        Self::permanent(format!("{error}; {advice}"))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::backup::FILE_BYTES_MAX;

    async fn open(root: &Path) -> Directory {
        Directory::open(root.to_owned(), String::new(), Arc::new(Semaphore::new(1))).await.unwrap()
    }

    #[tokio::test]
    async fn files_are_private_and_leave_no_empty_directories() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("new/backups");
        let storage = open(&root).await;
        assert_eq!((storage.get("a/b/c").await, storage.list("a/b").await), (Ok(None), Ok(FileSizes::new())));
        assert!(!root.exists());
        for content in ["first", "2nd"] {
            storage.put("a/b/c", content.into()).await.unwrap();
            assert_eq!(storage.get("a/b/c").await, Ok(Some(content.into())));
        }
        assert_eq!(storage.list("a").await, Ok(FileSizes::new()));
        assert_eq!(storage.list("a/b").await, Ok(FileSizes::from([("c".to_owned(), 3)])));
        let modes = ["", "a/b", "a/b/c"].map(|path| root.join(path).metadata().unwrap().mode() & 0o777);
        assert_eq!(modes, [0o700, 0o700, 0o600]);
        for _ in 0..2 {
            storage.delete("a/b/c").await.unwrap();
            assert_eq!(root.read_dir().unwrap().count(), 0);
        }
    }

    #[tokio::test]
    async fn only_the_first_conditional_write_takes_effect() {
        let root = tempfile::tempdir().unwrap();
        let storage = open(root.path()).await;
        for content in ["first", "second"] {
            storage.put_if_absent("a", content.into()).await.unwrap();
        }
        assert_eq!(storage.get("a").await, Ok(Some("first".into())));
        assert_eq!(root.path().read_dir().unwrap().count(), 1, "a temporary file remains");
    }

    #[tokio::test]
    async fn foreign_files_are_not_read() {
        let root = tempfile::tempdir().unwrap();
        File::create(root.path().join("huge")).unwrap().set_len(FILE_BYTES_MAX + 1).unwrap();
        let storage = open(root.path()).await;
        for (path, cause) in [("huge", "the limit is"), ("a/../../b", "outside"), ("/etc/passwd", "outside")] {
            let error = storage.get(path).await.unwrap_err();
            assert!(matches!(&error, StorageError::Permanent(message) if message.contains(cause)), "{error:?}");
        }
    }
}
