//! Certificate revocation lists (RFC 5280, section 5). The lists of the CAs in `NAME.crt` are in the optional file
//! `NAME.crl`, at most one for each CA.
//!
//! rustls consults the lists in each handshake, but takes them on trust until then. It ignores a list that names an
//! unknown CA and every second list of a CA, and it rejects all certificates of a CA whose list has a bad signature.
//! This module turns each of these cases into an error when the file is loaded.
//!
//! A list stays in force after its `nextUpdate`. Rejecting all certificates then would stop the cluster at a time that
//! nobody has chosen, and ignoring the list would accept stolen keys again.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustls::CertificateError;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::{ClientCertVerifierBuilder, VerifierBuilderError, WebPkiClientVerifier};
use x509_parser::num_bigint::BigUint;

use super::certificate::common_name;
use super::files::{self, PemFile};
use super::{TlsError, provider};

/// The certificates that one CA has revoked.
#[derive(Debug, Clone)]
pub struct RevocationList {
    /// The name of the file that holds the list, without its directory.
    pub file: String,
    /// The common name of the CA.
    pub issuer: String,
    /// The time by which the CA meant to issue the next list.
    pub next_update: SystemTime,
    /// The time of each revocation, by [serial number](super::CertificateInfo::serial).
    pub revoked: BTreeMap<String, SystemTime>,
    /// Grows with each list that the CA issues. Zero if the list has no number.
    pub(crate) number: BigUint,
    pub(crate) der: CertificateRevocationListDer<'static>,
    /// The CA's distinguished name, in DER.
    issuer_name: Vec<u8>,
}

impl RevocationList {
    /// Describes the lists of all `*.crl` files in `dir`, ordered by file name. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if a file is malformed, or has a list that no CA in the `.crt` file of the same name has signed.
    pub fn list(dir: &Path) -> Result<Vec<Self>, TlsError> {
        let mut lists = Vec::new();
        for path in files::with_extension(dir, "crl")? {
            let advice = "it must have the CAs that signed the revocation lists";
            lists.extend(CaBundle::read(path.with_extension("crt"), advice)?.lists()?);
        }
        Ok(lists)
    }

    /// Returns the lists in `file`, of which there is at least one, without verifying them.
    pub(crate) fn parse_all(file: &PemFile) -> Result<Vec<Self>, TlsError> {
        match CertificateRevocationListDer::pem_slice_iter(&file.bytes).collect::<Result<Vec<_>, _>>() {
            Ok(lists) if !lists.is_empty() => lists.into_iter().map(|der| Self::parse(file, der)).collect(),
            _ => Err(file.invalid("expected one or more certificate revocation lists in PEM format")),
        }
    }

    fn parse(file: &PemFile, der: CertificateRevocationListDer<'static>) -> Result<Self, TlsError> {
        let malformed = |error| file.invalid(format!("malformed revocation list: {error}"));
        let (_, list) = x509_parser::parse_x509_crl(&der).map_err(malformed)?;
        let next_update = list.next_update().ok_or_else(|| file.invalid("a revocation list has no nextUpdate"))?;
        let mut revoked = BTreeMap::new();
        for entry in list.iter_revoked_certificates() {
            revoked.insert(entry.serial().to_str_radix(16), SystemTime::from(entry.revocation_date.to_datetime()));
        }
        Ok(Self {
            file: file.path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            issuer: common_name(list.issuer()),
            next_update: next_update.to_datetime().into(),
            revoked,
            number: list.crl_number().cloned().unwrap_or_default(),
            issuer_name: list.issuer().as_raw().to_vec(),
            der: der.clone(),
        })
    }

    /// Returns whether one of `cas` has signed the list. rustls selects a list by the name of its CA, so all of `cas`
    /// with that name must have the key that signed it.
    pub(crate) fn is_signed_by(&self, cas: &[CertificateDer<'_>]) -> bool {
        let Ok((_, list)) = x509_parser::parse_x509_crl(&self.der) else { return false };
        // x509-parser would also accept algorithms that rustls rejects in the handshake.
        let algorithms = provider().signature_verification_algorithms.all;
        let message: &[u8] = list.tbs_cert_list.as_ref();
        let signature: &[u8] = &list.signature_value.data;
        let mut is_signed = false;
        for (_, ca) in cas.iter().filter_map(|der| x509_parser::parse_x509_certificate(der).ok()) {
            if ca.subject().as_raw() == self.issuer_name {
                let key: &[u8] = &ca.public_key().subject_public_key.data;
                is_signed = algorithms.iter().any(|scheme| scheme.verify_signature(key, message, signature).is_ok());
                if !is_signed {
                    return false;
                }
            }
        }
        is_signed
    }

    /// Fails if replacing the lists `old` of the file at `path` by `new` would accept a revoked certificate of one of
    /// `cas` again. With `may_shrink`, a later list of its CA may do that: some CAs omit expired certificates.
    pub(crate) fn check_replacement(
        path: &Path,
        old: &[Self],
        new: &[Self],
        cas: &[CertificateDer<'_>],
        may_shrink: bool,
    ) -> Result<(), TlsError> {
        for old in old.iter().filter(|old| old.is_signed_by(cas)) {
            let new = new.iter().find(|new| new.issuer_name == old.issuer_name);
            if may_shrink && new.is_some_and(|new| new.number > old.number) {
                continue;
            }
            let is_lost = |serial: &&String| new.is_none_or(|new| !new.revoked.contains_key(*serial));
            if let Some(serial) = old.revoked.keys().find(is_lost) {
                let problem = format!(
                    "the change would undo the revocation of the certificate {serial} by {:?}; use the latest \
                     revocation list of that CA",
                    old.issuer
                );
                return Err(TlsError::invalid(path, problem));
            }
        }
        Ok(())
    }
}

/// The files that say which certificates are trusted: a bundle of CAs, and their revocation lists.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct CaBundle {
    pub(super) cas: PemFile,
    lists: Option<PemFile>,
}

impl CaBundle {
    /// Reads the bundle at `path`, and its lists if there are any. `advice` says how to obtain a missing bundle.
    pub(super) fn read(path: PathBuf, advice: &'static str) -> Result<Self, TlsError> {
        let lists = files::revocation_path(&path);
        Ok(Self { cas: PemFile::read(path, advice)?, lists: PemFile::read_optional(lists)? })
    }

    /// Reads the lists again, but not the CAs. Fails if the new lists are invalid, or would undo a revocation.
    pub(super) fn with_current_lists(&self) -> Result<Self, TlsError> {
        let lists = PemFile::read_optional(files::revocation_path(&self.cas.path))?;
        let bundle = Self { cas: self.cas.clone(), lists };
        if bundle != *self {
            bundle.check_replaces(self)?;
        }
        Ok(bundle)
    }

    /// Returns the revocation lists, after verifying that each is the only one of a CA in the bundle.
    pub(super) fn lists(&self) -> Result<Vec<RevocationList>, TlsError> {
        let Some(file) = &self.lists else { return Ok(Vec::new()) };
        let (lists, cas) = (RevocationList::parse_all(file)?, self.cas.certificates()?);
        for (index, list) in lists.iter().enumerate() {
            if !list.is_signed_by(&cas) {
                return Err(file.invalid(format!(
                    "the revocation list of {:?} has no valid signature by a CA in {}; remove that list, or copy both \
                     files with `flotilla cert trust`",
                    list.issuer,
                    self.cas.path.display()
                )));
            }
            if lists[..index].iter().any(|earlier| earlier.issuer_name == list.issuer_name) {
                return Err(file.invalid(format!("{:?} has several revocation lists; keep the latest", list.issuer)));
            }
        }
        Ok(lists)
    }

    /// Fails if this bundle would undo a revocation of the `previous` one.
    pub(super) fn check_replaces(&self, previous: &Self) -> Result<(), TlsError> {
        let path = files::revocation_path(&self.cas.path);
        RevocationList::check_replacement(&path, &previous.lists()?, &self.lists()?, &self.cas.certificates()?, true)
    }

    /// Returns a verifier for the certificate of a server. A CA without a list has revoked nothing.
    pub(super) fn server_verifier(&self) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
        let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(self.cas.roots()?), provider());
        let builder = builder.with_crls(self.lists()?.into_iter().map(|list| list.der));
        builder.allow_unknown_revocation_status().build().map_err(|error| self.explain(&error))
    }

    /// Returns the builder of a verifier for the certificate of a caller. Pass its error to [`Self::explain`].
    pub(super) fn client_verifier(&self) -> Result<ClientCertVerifierBuilder, TlsError> {
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(self.cas.roots()?), provider());
        Ok(builder.with_crls(self.lists()?.into_iter().map(|list| list.der)).allow_unknown_revocation_status())
    }

    /// Attributes the failure to build a verifier to one of the two files.
    pub(super) fn explain(&self, error: &VerifierBuilderError) -> TlsError {
        match (error, &self.lists) {
            (VerifierBuilderError::InvalidCrl(problem), Some(file)) => file.invalid(format!(
                "unsupported revocation list ({problem:?}); it must be a complete, direct list of version 2"
            )),
            _ => self.cas.invalid(error.to_string()),
        }
    }
}

/// The node certificates that are revoked according to a client's directory, for checking established connections.
#[derive(Debug, Clone)]
pub struct RevokedNodes(Arc<WebPkiServerVerifier>);

impl RevokedNodes {
    /// Returns the path of the file in `dir` that lists them.
    #[must_use]
    pub fn path(dir: &Path) -> PathBuf {
        files::revocation_path(&dir.join(files::NODE_CA))
    }

    /// Loads `ca.crt` and `ca.crl` from `dir`. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if `ca.crt` is missing, if a file is malformed, or if a list is not from a CA in `ca.crt`.
    pub fn load(dir: &Path) -> Result<Self, TlsError> {
        super::client::node_bundle(dir)?.server_verifier().map(Self)
    }

    /// Returns whether a certificate of `chain` is revoked.
    #[must_use]
    pub fn contains(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else { return false };
        // rustls checks the name last, so it does not matter.
        let name = ServerName::from(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let verified = self.0.verify_server_cert(leaf, intermediates, &name, &[], UnixTime::now());
        matches!(verified, Err(rustls::Error::InvalidCertificate(CertificateError::Revoked)))
    }
}
