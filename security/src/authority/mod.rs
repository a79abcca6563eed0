//! The certificate authorities behind `flotilla cert`. All functions block on disk I/O.
//!
//! A CA directory holds two independent CAs: `ca.crt` and `ca.key` for nodes, and `client-ca.crt` and `client-ca.key`
//! for clients. No node needs the keys. All keys are ECDSA P-256.
//!
//! Each `.crt` file is a bundle. The certificate that belongs to the key signs, and the others are older CAs that are
//! still trusted. A CA is replaced without downtime in this order:
//!
//! 1. [`Authority::rotate`] adds a new CA to each bundle, and [`Authority::trust`] copies the bundles to every node and
//!    client.
//! 2. All certificates are issued again.
//! 3. [`Authority::retire`] removes the old CAs, and [`Authority::trust`] copies the bundles again.
//!
//! The first [`Authority::revoke`] of a CA creates `ca.crl` or `client-ca.crl`, which is then copied with its bundle.

mod revoke;

use std::fs::{self, DirBuilder, Permissions};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData,
};
use rustls::pki_types::{CertificateDer, DnsName};

pub use self::revoke::{Holder, Revocation};
use crate::atomic_file::AtomicFile;
use crate::tls::files::{self, PemFile};
use crate::tls::{CertificateInfo, TlsError};

/// Permissions of a new certificate file.
const PUBLIC: u32 = 0o644;
/// Permissions of a new key file.
const PRIVATE: u32 = 0o600;

/// How long before its creation a certificate becomes valid, so that a machine whose clock is behind accepts it.
const BACKDATE: Duration = Duration::from_secs(3600);
/// Longer lifetimes are shortened to this, which keeps dates within the range of X.509.
const LIFETIME_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);
/// Names that every node certificate contains, for commands that run on the node's own machine.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The period in which a certificate is valid. A certificate never outlives its CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The start of the period.
    pub not_before: SystemTime,
    /// The end of the period.
    pub not_after: SystemTime,
}

impl Validity {
    /// Returns the period from one hour ago until `lifetime` from now, which is capped at 100 years.
    #[must_use]
    pub fn from_now(lifetime: Duration) -> Self {
        let now = SystemTime::now();
        Self { not_before: now - BACKDATE, not_after: now + lifetime.min(LIFETIME_MAX) }
    }
}

/// What to do if the certificate to be issued exists already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    /// Return [`TlsError::Exists`].
    Fail,
    /// Succeed without changing any file, unless the certificate has expired or its key is missing. A revoked
    /// certificate is an error, so that a script does not replace it without anybody deciding to.
    Keep,
    /// Replace the certificate and its key.
    Replace,
}

/// The node CA and the client CA of a cluster.
pub struct Authority {
    nodes: Ca,
    clients: Ca,
}

impl Authority {
    /// Creates both CAs in `dir`, valid for `lifetime`.
    ///
    /// # Errors
    /// [`TlsError::Exists`] if `dir` has a file of a CA, which is never overwritten. Otherwise an I/O error.
    pub fn create(dir: &Path, lifetime: Duration) -> Result<Self, TlsError> {
        let (nodes, clients) = (CaFiles::nodes(dir), CaFiles::clients(dir));
        if let Some(path) = [&nodes.bundle, &nodes.key, &clients.bundle, &clients.key].into_iter().find(|p| p.exists())
        {
            let advice = "a CA is never overwritten; to replace it, use `flotilla cert rotate-ca`";
            return Err(TlsError::Exists { path: path.clone(), advice });
        }
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(TlsError::io("create", dir))?;
        nodes.add_ca(lifetime, &[])?;
        clients.add_ca(lifetime, &[])?;
        Self::open(dir)
    }

    /// Opens the CAs in `dir`.
    ///
    /// # Errors
    /// Fails if a file is missing or malformed, or if a key is accessible to all users.
    pub fn open(dir: &Path) -> Result<Self, TlsError> {
        Ok(Self { nodes: CaFiles::nodes(dir).open()?, clients: CaFiles::clients(dir).open()? })
    }

    /// Verifies that both CAs can still sign.
    ///
    /// # Errors
    /// Fails if a CA has expired.
    pub fn check_not_expired(&self) -> Result<(), TlsError> {
        self.nodes.valid_until().and_then(|_| self.clients.valid_until()).map(drop)
    }

    /// Writes `node.crt`, `node.key` and both CA bundles to `certs_dir`, and returns whether it did. The certificate is
    /// valid for `hosts` (DNS names, wildcards such as `*.example.com`, or IP addresses) and for the loopback names.
    ///
    /// # Errors
    /// Fails if a host is invalid, the CA has expired, or a file exists or cannot be written.
    pub fn issue_node(
        &self,
        certs_dir: &Path,
        hosts: &[&str],
        validity: Validity,
        existing: Existing,
    ) -> Result<bool, TlsError> {
        let mut names: Vec<String> = Vec::new();
        for host in hosts.iter().chain(&LOCAL_NAMES) {
            check_host(host)?;
            if !names.iter().any(|name| name == host) {
                names.push((*host).to_owned());
            }
        }
        let mut params = parameters("node", names, validity)?;
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        let paths = (certs_dir.join(files::NODE_CERTIFICATE), certs_dir.join(files::NODE_KEY));
        if !should_issue(&self.nodes, &paths, existing)? {
            return Ok(false);
        }
        let issued = self.nodes.sign(params)?;
        // The bundles come first, so that a running node never sees a certificate whose CA it does not know.
        self.nodes.copy_bundle(certs_dir)?;
        self.clients.copy_bundle(certs_dir)?;
        issued.write(&paths).map(|()| true)
    }

    /// Writes `client.USER.crt`, `client.USER.key` and `ca.crt` to `certs_dir`, and returns whether it did.
    ///
    /// # Errors
    /// Fails if the user name is invalid, the CA has expired, or a file exists or cannot be written.
    pub fn issue_client(
        &self,
        certs_dir: &Path,
        user: &str,
        validity: Validity,
        existing: Existing,
    ) -> Result<bool, TlsError> {
        let paths = files::client_paths(certs_dir, user)?;
        let mut params = parameters(user, Vec::new(), validity)?;
        params.extended_key_usages = vec![ClientAuth];
        if !should_issue(&self.clients, &paths, existing)? {
            return Ok(false);
        }
        let issued = self.clients.sign(params)?;
        self.trust(certs_dir)?;
        issued.write(&paths).map(|()| true)
    }

    /// Copies the current CA bundles to `certs_dir`: `ca.crt`, and also `client-ca.crt` if the directory has one.
    /// Their revocation lists are copied too.
    ///
    /// # Errors
    /// Fails if a file cannot be written, or if the directory's owner would be locked out: because the new bundles do
    /// not trust its `node.crt`, or have no CA in common with its `ca.crt`. Also fails if the copy would undo a
    /// revocation.
    pub fn trust(&self, certs_dir: &Path) -> Result<(), TlsError> {
        self.nodes.check_trusts(&certs_dir.join(files::NODE_CERTIFICATE))?;
        let advice = "first run `flotilla cert create-node --overwrite`";
        self.nodes.check_not_revoked(&certs_dir.join(files::NODE_CERTIFICATE), advice)?;
        self.nodes.check_overlaps(&certs_dir.join(files::NODE_CA))?;
        self.nodes.copy_bundle(certs_dir)?;
        if certs_dir.join(files::CLIENT_CA).exists() {
            self.clients.copy_bundle(certs_dir)?;
        }
        Ok(())
    }

    /// Adds a new CA, valid for `lifetime`, to each bundle. The new CAs sign from now on, and the old keys are deleted.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn rotate(&mut self, lifetime: Duration) -> Result<(), TlsError> {
        for ca in [&mut self.nodes, &mut self.clients] {
            ca.files.add_ca(lifetime, &ca.bundle)?;
            *ca = ca.files.open()?;
        }
        Ok(())
    }

    /// Removes all but the signing CA from each bundle, and returns the number of CAs removed.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn retire(&mut self) -> Result<usize, TlsError> {
        let mut removed = 0;
        for ca in [&mut self.nodes, &mut self.clients] {
            removed += ca.bundle.len() - 1;
            ca.bundle = vec![ca.certificate.clone()];
            write_file(&ca.files.bundle, to_pem(&ca.bundle).as_bytes(), PUBLIC)?;
            // The lists of the removed CAs must go too. The file stays, with an empty list if need be, because copying
            // a directory would not remove it elsewhere.
            if files::revocation_path(&ca.files.bundle).exists() {
                ca.update_list(None)?;
            }
        }
        Ok(removed)
    }
}

/// The location of one CA.
#[derive(Clone)]
struct CaFiles {
    /// The start of the CA's common name.
    title: &'static str,
    bundle: PathBuf,
    key: PathBuf,
}

impl CaFiles {
    fn nodes(dir: &Path) -> Self {
        Self { title: "Flotilla node CA", bundle: dir.join(files::NODE_CA), key: dir.join("ca.key") }
    }

    fn clients(dir: &Path) -> Self {
        Self { title: "Flotilla client CA", bundle: dir.join(files::CLIENT_CA), key: dir.join("client-ca.key") }
    }

    /// Generates a CA, and writes it in front of the `older` ones.
    fn add_ca(&self, lifetime: Duration, older: &[CertificateDer<'static>]) -> Result<(), TlsError> {
        let key = generate_key()?;
        // Some TLS libraries look up an issuer by name alone, so two CAs in a bundle need different names.
        let suffix: String = key.der_bytes().iter().rev().take(4).map(|byte| format!("{byte:02x}")).collect();
        let mut params = parameters(&format!("{} {suffix}", self.title), Vec::new(), Validity::from_now(lifetime))?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let bundle = params.self_signed(&key)?.pem() + &to_pem(older);
        // After a crash between these writes, the old key still finds its certificate in the bundle.
        write_file(&self.bundle, bundle.as_bytes(), PUBLIC)?;
        write_file(&self.key, key.serialize_pem().as_bytes(), PRIVATE)
    }

    fn open(&self) -> Result<Ca, TlsError> {
        let advice = "check --ca-dir, or create the CAs with `flotilla cert create-ca`";
        let bundle = PemFile::read(self.bundle.clone(), advice)?.certificates()?;
        let key_file = PemFile::read_key(self.key.clone(), advice)?;
        let key = KeyPair::try_from(&key_file.key()?).map_err(|_| key_file.invalid("expected a PKCS #8 key"))?;
        let belongs_to_key = |der: &&CertificateDer<'_>| {
            x509_parser::parse_x509_certificate(der)
                .is_ok_and(|(_, parsed)| parsed.public_key().subject_public_key.as_ref() == key.der_bytes())
        };
        let certificate = bundle.iter().find(belongs_to_key).cloned();
        let certificate = certificate
            .ok_or_else(|| key_file.invalid(format!("not the key of any certificate in {}", self.bundle.display())))?;
        Ok(Ca { files: self.clone(), issuer: Issuer::from_ca_cert_der(&certificate, key)?, certificate, bundle })
    }
}

/// One CA, ready to sign.
struct Ca {
    files: CaFiles,
    issuer: Issuer<'static, KeyPair>,
    /// The certificate of `issuer`.
    certificate: CertificateDer<'static>,
    /// All trusted certificates, including `certificate`.
    bundle: Vec<CertificateDer<'static>>,
}

impl Ca {
    /// Returns when the CA expires, and fails if it has.
    fn valid_until(&self) -> Result<SystemTime, TlsError> {
        let expiry = CertificateInfo::parse(&self.files.bundle.to_string_lossy(), &self.certificate)?.not_after;
        if expiry <= SystemTime::now() {
            return Err(TlsError::invalid(&self.files.bundle, "the CA has expired; run `flotilla cert rotate-ca`"));
        }
        Ok(expiry)
    }

    fn sign(&self, mut params: CertificateParams) -> Result<Issued, TlsError> {
        params.not_after = params.not_after.min(self.valid_until()?.into());
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let key = generate_key()?;
        Ok(Issued { certificate: params.signed_by(&key, &self.issuer)?.pem(), key: key.serialize_pem() })
    }

    /// Fails if a certificate exists at `path` and was not signed by a CA in the bundle.
    fn check_trusts(&self, path: &Path) -> Result<(), TlsError> {
        if !path.exists() {
            return Ok(());
        }
        let issuer = PemFile::read(path.to_owned(), "retry")?.describe()?.swap_remove(0).issuer;
        if self.bundle.iter().any(|der| CertificateInfo::parse("", der).is_ok_and(|ca| ca.subject == issuer)) {
            return Ok(());
        }
        let problem = format!(
            "the certificate was signed by {issuer:?}, which is not in {}; check --ca-dir, or first run `flotilla cert \
             create-node --overwrite`",
            self.files.bundle.display()
        );
        Err(TlsError::invalid(path, problem))
    }

    /// Fails if a bundle exists at `path` and has no CA in common with this one. It then belongs to another cluster.
    fn check_overlaps(&self, path: &Path) -> Result<(), TlsError> {
        if !path.exists() {
            return Ok(());
        }
        if PemFile::read(path.to_owned(), "retry")?.certificates()?.iter().any(|ca| self.bundle.contains(ca)) {
            return Ok(());
        }
        let bundle = self.files.bundle.display();
        let problem = format!("none of its CAs is in {bundle}; check --ca-dir, or remove this file to replace it");
        Err(TlsError::invalid(path, problem))
    }

    fn copy_bundle(&self, dir: &Path) -> Result<(), TlsError> {
        fs::create_dir_all(dir).map_err(TlsError::io("create", dir))?;
        let bundle = dir.join(self.files.bundle.file_name().unwrap_or_default());
        let lists_path = files::revocation_path(&bundle);
        let lists = self.lists_for(&lists_path)?;
        write_file(&bundle, to_pem(&self.bundle).as_bytes(), PUBLIC)?;
        lists.map_or(Ok(()), |lists| write_file(&lists_path, lists.as_bytes(), PUBLIC))
    }
}

/// A new certificate and its key, in PEM format.
struct Issued {
    certificate: String,
    key: String,
}

impl Issued {
    /// Writes the key and then the certificate. A node that polls in between sees that they do not match, and keeps its
    /// previous certificate until the next poll.
    fn write(&self, (certificate, key): &(PathBuf, PathBuf)) -> Result<(), TlsError> {
        write_file(key, self.key.as_bytes(), PRIVATE)?;
        write_file(certificate, self.certificate.as_bytes(), PUBLIC)
    }
}

/// Applies `existing`. The certificate is written last, so a key without it is left from an interrupted attempt.
fn should_issue(ca: &Ca, (certificate, key): &(PathBuf, PathBuf), existing: Existing) -> Result<bool, TlsError> {
    match existing {
        Existing::Fail if certificate.exists() => {
            Err(TlsError::Exists { path: certificate.clone(), advice: "pass --overwrite to replace it" })
        }
        Existing::Keep if certificate.exists() && key.exists() => {
            ca.check_not_revoked(certificate, "pass --overwrite to replace it")?;
            let found = PemFile::read(certificate.clone(), "retry")?.describe()?;
            Ok(found[0].not_after <= SystemTime::now())
        }
        Existing::Fail | Existing::Keep | Existing::Replace => Ok(true),
    }
}

fn parameters(common_name: &str, names: Vec<String>, validity: Validity) -> Result<CertificateParams, TlsError> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = validity.not_before.into();
    params.not_after = validity.not_after.into();
    Ok(params)
}

fn check_host(host: &str) -> Result<(), TlsError> {
    if host.parse::<IpAddr>().is_ok() || DnsName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_ok() {
        return Ok(());
    }
    Err(TlsError::Argument(format!("invalid host {host:?}: expected a DNS name or an IP address, without a port")))
}

fn to_pem(certificates: &[CertificateDer<'_>]) -> String {
    to_pem_blocks("CERTIFICATE", certificates.iter().map(|der| der.to_vec()))
}

fn to_pem_blocks(label: &str, contents: impl Iterator<Item = Vec<u8>>) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    let blocks: Vec<_> = contents.map(|der| pem::Pem::new(label, der)).collect();
    pem::encode_many_config(&blocks, config)
}

/// Replaces the file at `path` atomically and durably, so that a node that polls it never reads a part of it. An
/// existing file keeps its owner, group and mode, which may be what lets the node read it. A key never stays accessible
/// to all users.
fn write_file(path: &Path, contents: &[u8], mode: u32) -> Result<(), TlsError> {
    let replace = || {
        let replacement = AtomicFile::create(path, mode)?;
        let mut file = replacement.file();
        if mode == PRIVATE {
            file.set_permissions(Permissions::from_mode(file.metadata()?.permissions().mode() & 0o770))?;
        }
        file.write_all(contents)?;
        replacement.commit()
    };
    replace().map_err(TlsError::io("write", path))
}

/// Generates an ECDSA P-256 key. rcgen's default is P-384, which makes every handshake many times as expensive.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}
