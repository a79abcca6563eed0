//! Errors in reading, checking and creating certificates.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// A certificate or key cannot be read, used or created. The message says what to do.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A required file does not exist.
    #[error("{} does not exist; {advice}", path.display())]
    Missing {
        /// The missing file.
        path: PathBuf,
        /// How to obtain the file.
        advice: &'static str,
    },
    /// A file cannot be read or written.
    #[error("cannot {action} {}: {error}", path.display())]
    Io {
        /// The attempted operation, such as `read`.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// Every user of the machine has access to a private key.
    #[error(
        "private key {path} is accessible to all users (mode {mode:04o}); run `chmod o= {path}`",
        path = path.display()
    )]
    ExposedKey {
        /// The key file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The contents of a file are malformed, or do not fit the other files.
    #[error("{}: {problem}", path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
    /// A file that would be created exists already.
    #[error("{} already exists; {advice}", path.display())]
    Exists {
        /// The existing file.
        path: PathBuf,
        /// What to do instead.
        advice: &'static str,
    },
    /// A host name, user name or lifetime is not acceptable.
    #[error("{0}")]
    Argument(String),
    /// rcgen failed to generate a key or to sign a certificate.
    #[error("cannot generate a certificate: {0}")]
    #[cfg(any(test, feature = "authority"))]
    Generate(#[from] rcgen::Error),
    /// rustls rejected a configuration for a reason that concerns no single file.
    #[error("cannot configure TLS: {0}")]
    Config(#[from] rustls::Error),
}

impl TlsError {
    pub(crate) fn invalid(path: &Path, problem: impl Into<String>) -> Self {
        Self::Invalid { path: path.to_owned(), problem: problem.into() }
    }

    pub(crate) fn io(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| Self::Io { action, path: path.to_owned(), error }
    }
}
