//! Issues and copies the revocation lists of a CA directory.

use std::fs::File;
use std::path::Path;
use std::time::SystemTime;

use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber};
use rustls::pki_types::CertificateDer;
use x509_parser::num_bigint::BigUint;

use super::{Authority, Ca, PUBLIC, to_pem_blocks, write_file};
use crate::tls::files::{self, PemFile};
use crate::tls::{CertificateInfo, RevocationList, TlsError};

/// The limit of RFC 5280, section 4.1.2.2.
const SERIAL_BYTES_MAX: usize = 20;

/// The kind of a certificate, which determines its CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    /// A node or gateway.
    Node,
    /// A user.
    Client,
}

/// The result of a revocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revocation {
    /// The kind of the certificate.
    pub holder: Holder,
    /// The [serial number](CertificateInfo::serial) of the certificate.
    pub serial: String,
    /// False if the certificate was revoked before.
    pub changed: bool,
}

impl Authority {
    /// Adds the first certificate in the file at `path` to the revocation list of its CA. [`Authority::trust`] copies
    /// the lists to nodes and clients.
    ///
    /// # Errors
    /// Fails if neither of the two signing CAs has issued the certificate, or if a file cannot be read or written.
    pub fn revoke(&self, path: &Path) -> Result<Revocation, TlsError> {
        let file = PemFile::read(path.to_owned(), "pass the certificate to revoke, or its serial number")?;
        let (der, certificate) = (file.certificates()?.swap_remove(0), file.describe()?.swap_remove(0));
        for holder in [Holder::Node, Holder::Client] {
            let ca = self.ca(holder);
            if ca.bundle.contains(&der) {
                return Err(file.invalid("a CA cannot be revoked; replace it with `flotilla cert rotate-ca`"));
            }
            if has_signed(&ca.certificate, &der) {
                return self.revoke_serial(holder, &certificate.serial);
            }
            if ca.bundle.iter().any(|older| has_signed(older, &der)) {
                return Err(file.invalid(format!(
                    "the certificate is from the old CA {:?}, whose key was deleted by `flotilla cert rotate-ca`; \
                     finish the rotation, and `flotilla cert retire-ca` withdraws all certificates of that CA",
                    certificate.issuer
                )));
            }
        }
        Err(file.invalid(format!("the certificate is from the unknown CA {:?}; check --ca-dir", certificate.issuer)))
    }

    /// Like [`Authority::revoke`], for the certificate of the signing CA that has the hexadecimal number `serial`. The
    /// CA keeps no record of what it has issued, so it cannot tell whether there is such a certificate.
    ///
    /// # Errors
    /// Fails if `serial` is malformed, or if a file cannot be read or written.
    pub fn revoke_serial(&self, holder: Holder, serial: &str) -> Result<Revocation, TlsError> {
        let (ca, serial) = (self.ca(holder), parse_serial(serial)?.to_str_radix(16));
        let changed = ca.update_list(Some(&serial))?;
        Ok(Revocation { holder, serial, changed })
    }

    const fn ca(&self, holder: Holder) -> &Ca {
        match holder {
            Holder::Node => &self.nodes,
            Holder::Client => &self.clients,
        }
    }
}

impl Ca {
    /// Returns the revocation lists of the CAs in the bundle. The file also has those of retired CAs if
    /// [`Authority::retire`] was interrupted.
    pub(super) fn lists(&self) -> Result<Vec<RevocationList>, TlsError> {
        let Some(file) = PemFile::read_optional(files::revocation_path(&self.files.bundle))? else {
            return Ok(Vec::new());
        };
        let mut lists = RevocationList::parse_all(&file)?;
        lists.retain(|list| list.is_signed_by(&self.bundle));
        Ok(lists)
    }

    /// Issues the next list of the signing CA, with `serial` added. Returns false if the list has it already.
    pub(super) fn update_list(&self, serial: Option<&str>) -> Result<bool, TlsError> {
        // Without the lock, one of two concurrent revocations could be lost.
        let lock = File::open(&self.files.key).map_err(TlsError::io("read", &self.files.key))?;
        lock.lock().map_err(TlsError::io("lock", &self.files.key))?;
        let is_own = |list: &RevocationList| list.is_signed_by(std::slice::from_ref(&self.certificate));
        let (mut own, others): (Vec<_>, Vec<_>) = self.lists()?.into_iter().partition(is_own);
        let (number, mut revoked) = own.pop().map(|list| (list.number, list.revoked)).unwrap_or_default();
        let now = SystemTime::now();
        if serial.is_some_and(|serial| revoked.insert(serial.to_owned(), now).is_some()) {
            return Ok(false);
        }
        let mut revoked_certs = Vec::new();
        for (serial, time) in revoked {
            revoked_certs.push(RevokedCertParams {
                serial_number: SerialNumber::from(parse_serial(&serial)?.to_bytes_be()),
                revocation_time: time.into(),
                reason_code: None,
                invalidity_date: None,
            });
        }
        let parameters = CertificateRevocationListParams {
            this_update: now.into(),
            // A list needs no periodic renewal, because it is copied to the nodes whenever it changes.
            next_update: self.valid_until()?.into(),
            crl_number: SerialNumber::from((number + 1_u32).to_bytes_be()),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let text = parameters.signed_by(&self.issuer)?.pem()? + &to_pem(&others);
        write_file(&files::revocation_path(&self.files.bundle), text.as_bytes(), PUBLIC).map(|()| true)
    }

    /// Returns the new contents of the copy of the lists at `path`, or `None` if there are no lists. Fails if the copy
    /// has a revocation that this directory lacks, as after restoring the directory from an old backup.
    pub(super) fn lists_for(&self, path: &Path) -> Result<Option<String>, TlsError> {
        let lists = self.lists()?;
        // A malformed copy revokes nothing, and replacing it repairs it.
        let copy = PemFile::read_optional(path.to_owned())?.and_then(|file| RevocationList::parse_all(&file).ok());
        RevocationList::check_replacement(path, &copy.unwrap_or_default(), &lists, &self.bundle, false)?;
        Ok((!lists.is_empty()).then(|| to_pem(&lists)))
    }

    /// Fails if a certificate exists at `path` and is revoked. `advice` says how to replace it.
    pub(super) fn check_not_revoked(&self, path: &Path, advice: &str) -> Result<(), TlsError> {
        let Some(file) = PemFile::read_optional(path.to_owned())? else { return Ok(()) };
        let CertificateInfo { issuer, serial, .. } = file.describe()?.swap_remove(0);
        if self.lists()?.iter().any(|list| list.issuer == issuer && list.revoked.contains_key(&serial)) {
            return Err(file.invalid(format!("the certificate is revoked; {advice}")));
        }
        Ok(())
    }
}

fn has_signed(ca: &CertificateDer<'_>, certificate: &CertificateDer<'_>) -> bool {
    match (x509_parser::parse_x509_certificate(ca), x509_parser::parse_x509_certificate(certificate)) {
        (Ok((_, ca)), Ok((_, certificate))) => certificate.verify_signature(Some(ca.public_key())).is_ok(),
        _ => false,
    }
}

/// Parses a serial number as Flotilla or OpenSSL prints it.
fn parse_serial(text: &str) -> Result<BigUint, TlsError> {
    let serial = BigUint::parse_bytes(text.replace(':', "").as_bytes(), 16);
    serial.filter(|serial| serial.to_bytes_be().len() <= SERIAL_BYTES_MAX).ok_or_else(|| {
        let digits = 2 * SERIAL_BYTES_MAX;
        TlsError::Argument(format!("invalid serial number {text:?}: expected up to {digits} hexadecimal digits"))
    })
}

fn to_pem(lists: &[RevocationList]) -> String {
    to_pem_blocks("X509 CRL", lists.iter().map(|list| list.der.to_vec()))
}
