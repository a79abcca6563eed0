//! The file that `kv export` writes. It ends up as it would after the shell's `> FILE`.
//!
//! Where that is possible, the file is replaced atomically, so that a failed export leaves the previous one intact.
//! Everything else is written in place: devices, pipes, open descriptors, files with several hard links, and files
//! that the user may write but not replace.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use flotilla_security::atomic_file::AtomicFile;

/// The mode of a new file, before the umask.
const MODE: u32 = 0o666;

/// An open output file.
pub(super) enum Destination {
    Replaced(AtomicFile),
    InPlace(File),
}

impl Destination {
    /// Opens `path`, which blocks if it is a FIFO without a reader. Returns `None` if it is standard output, under any
    /// name. Opening that again would truncate a file to which the shell appends.
    pub(super) fn open(path: &Path) -> io::Result<Option<Self>> {
        use ErrorKind::{PermissionDenied, ReadOnlyFilesystem, Unsupported};
        let existing = fs::metadata(path).ok();
        if path == Path::new("-") || existing.as_ref().is_some_and(is_stdout) {
            return Ok(None);
        }
        if existing.as_ref().is_some_and(Metadata::is_file) {
            // Replacing a file needs no permission on the file itself.
            File::options().write(true).open(path)?;
        }
        if existing.is_none_or(|existing| existing.nlink() == 1) {
            match AtomicFile::create(path, MODE) {
                Err(error) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem | Unsupported) => {}
                created => return created.map(|file| Some(Self::Replaced(file))),
            }
        }
        File::create(path).map(|file| Some(Self::InPlace(file)))
    }

    pub(super) const fn file(&self) -> &File {
        match self {
            Self::Replaced(replacement) => replacement.file(),
            Self::InPlace(file) => file,
        }
    }

    /// Makes the contents of a regular file durable.
    pub(super) fn finish(self) -> io::Result<()> {
        match self {
            Self::Replaced(replacement) => replacement.commit(),
            Self::InPlace(file) if file.metadata()?.is_file() => file.sync_all(),
            Self::InPlace(_) => Ok(()),
        }
    }
}

fn is_stdout(file: &Metadata) -> bool {
    let stdout = io::stdout().as_fd().try_clone_to_owned().and_then(|stdout| File::from(stdout).metadata());
    stdout.is_ok_and(|stdout| (stdout.dev(), stdout.ino()) == (file.dev(), file.ino()))
}
