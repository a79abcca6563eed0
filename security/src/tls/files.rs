//! Reads and writes the PEM files of a certificate directory. All functions block on disk I/O.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::{CertificateInfo, TlsError, provider};
use crate::name::check_name;

pub(crate) const NODE_CA: &str = "ca.crt";
pub(crate) const CLIENT_CA: &str = "client-ca.crt";
pub(crate) const NODE_CERTIFICATE: &str = "node.crt";
pub(crate) const NODE_KEY: &str = "node.key";

const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the paths of the certificate and of the key of `user`.
pub(crate) fn client_paths(dir: &Path, user: &str) -> Result<(PathBuf, PathBuf), TlsError> {
    check_name(user).map_err(TlsError::Argument)?;
    Ok((dir.join(format!("client.{user}.crt")), dir.join(format!("client.{user}.key"))))
}

/// Returns the path of the revocation lists of the CA bundle at `bundle`.
pub(crate) fn revocation_path(bundle: &Path) -> PathBuf {
    bundle.with_extension("crl")
}

/// Returns the paths of the files in `dir` that have `extension`, sorted.
pub(super) fn with_extension(dir: &Path, extension: &str) -> Result<Vec<PathBuf>, TlsError> {
    let entries = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<_> = entries.map_err(TlsError::io("list", dir))?;
    paths.retain(|path| path.extension().is_some_and(|found| found == extension));
    paths.sort();
    Ok(paths)
}

/// The contents of a PEM file. It does not implement `Debug`, because it may hold a private key.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PemFile {
    pub(crate) path: PathBuf,
    pub(crate) bytes: Vec<u8>,
}

impl PemFile {
    /// Reads a file of certificates. `advice` says how to obtain the file if it is missing.
    pub(crate) fn read(path: PathBuf, advice: &'static str) -> Result<Self, TlsError> {
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(TlsError::Missing { path, advice }),
            file => file.map_err(TlsError::io("read", &path))?,
        };
        let mut bytes = Vec::new();
        file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(TlsError::io("read", &path))?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(TlsError::invalid(&path, "the file is larger than 1 MiB, which is the limit for PEM files"));
        }
        Ok(Self { path, bytes })
    }

    /// Reads a file that need not exist. A broken symbolic link is an error, because a file was meant to be there.
    pub(crate) fn read_optional(path: PathBuf) -> Result<Option<Self>, TlsError> {
        match Self::read(path, "it is a broken symbolic link") {
            Err(TlsError::Missing { path, .. }) if !path.is_symlink() => Ok(None),
            read => read.map(Some),
        }
    }

    /// Reads a private key, and rejects it if all users have access. Access for the group is allowed, because that is
    /// how Kubernetes mounts a Secret for a process that does not run as root.
    pub(crate) fn read_key(path: PathBuf, advice: &'static str) -> Result<Self, TlsError> {
        let file = Self::read(path, advice)?;
        let mode = fs::metadata(&file.path).map_err(TlsError::io("read", &file.path))?.permissions().mode() & 0o7777;
        if mode & 0o007 != 0 {
            return Err(TlsError::ExposedKey { path: file.path, mode });
        }
        Ok(file)
    }

    pub(crate) fn invalid(&self, problem: impl Into<String>) -> TlsError {
        TlsError::invalid(&self.path, problem)
    }

    /// Returns the certificates in the file, of which there is at least one.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        match CertificateDer::pem_slice_iter(&self.bytes).collect::<Result<Vec<_>, _>>() {
            Ok(certificates) if !certificates.is_empty() => Ok(certificates),
            _ => Err(self.invalid("expected one or more certificates in PEM format")),
        }
    }

    /// Describes the certificates in the file, of which there is at least one.
    pub(crate) fn describe(&self) -> Result<Vec<CertificateInfo>, TlsError> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        self.certificates()?.iter().map(|der| CertificateInfo::parse(&name, der)).collect()
    }

    /// Returns the certificates in the file as trust anchors.
    pub(crate) fn roots(&self) -> Result<RootCertStore, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in self.certificates()? {
            roots.add(certificate).map_err(|error| self.invalid(format!("not a usable CA certificate: {error}")))?;
        }
        Ok(roots)
    }

    /// Returns the first private key in the file. The parser's error is dropped, because it may quote the file.
    pub(crate) fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(&self.bytes)
            .map_err(|_| self.invalid("expected an unencrypted private key in PEM format"))
    }

    /// Combines the certificate chain in this file with its private key, and checks that they belong together.
    pub(crate) fn with_key(&self, key: &Self) -> Result<CertifiedKey, TlsError> {
        CertifiedKey::from_der(self.certificates()?, key.key()?, &provider()).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => key.invalid(format!("not the key of {}", self.path.display())),
            rustls::Error::InvalidCertificate(_) => self.invalid(error.to_string()),
            _ => key.invalid(error.to_string()),
        })
    }
}
