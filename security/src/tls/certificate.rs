//! The fields of an X.509 certificate that authentication, monitoring and `flotilla cert list` need.

use std::net::IpAddr;
use std::path::Path;
use std::time::SystemTime;

use x509_parser::extensions::GeneralName;

use super::TlsError;
use super::files::{self, PemFile};

/// A description of one certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The name of the file that holds the certificate, without its directory.
    pub file: String,
    /// The common name of the subject, which is the user name in a client certificate. Empty unless the subject has
    /// exactly one common name.
    pub subject: String,
    /// The common name of the CA that signed the certificate.
    pub issuer: String,
    /// The serial number, by which its CA revokes it: lower-case hexadecimal without leading zeros.
    pub serial: String,
    /// The DNS names and IP addresses for which the certificate is valid.
    pub names: Vec<String>,
    /// The start of the validity period.
    pub not_before: SystemTime,
    /// The end of the validity period.
    pub not_after: SystemTime,
}

impl CertificateInfo {
    /// Parses a DER certificate without verifying it. `file` says where the certificate came from.
    ///
    /// # Errors
    /// Fails if the certificate is malformed.
    pub fn parse(file: &str, der: &[u8]) -> Result<Self, TlsError> {
        let malformed = |error| TlsError::invalid(Path::new(file), format!("malformed certificate: {error}"));
        let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|error| malformed(error.into()))?;
        let alternative = certificate.subject_alternative_name().map_err(malformed)?;
        let names = alternative.iter().flat_map(|extension| &extension.value.general_names).filter_map(host_name);
        Ok(Self {
            file: file.to_owned(),
            subject: common_name(certificate.subject()),
            issuer: common_name(certificate.issuer()),
            serial: certificate.serial.to_str_radix(16),
            names: names.collect(),
            not_before: certificate.validity().not_before.to_datetime().into(),
            not_after: certificate.validity().not_after.to_datetime().into(),
        })
    }

    /// Describes the certificates of all `*.crt` files in `dir`, ordered by file name. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the directory or one of these files cannot be read or parsed.
    pub fn list(dir: &Path) -> Result<Vec<Self>, TlsError> {
        let mut certificates = Vec::new();
        for path in files::with_extension(dir, "crt")? {
            certificates.extend(PemFile::read(path, "it may be a broken symbolic link")?.describe()?);
        }
        Ok(certificates)
    }
}

/// Returns the only common name in `name`. With several, it would be unclear which user a certificate stands for.
pub(super) fn common_name(name: &x509_parser::x509::X509Name<'_>) -> String {
    match name.iter_common_name().collect::<Vec<_>>()[..] {
        [only] => only.as_str().unwrap_or_default().to_owned(),
        _ => String::new(),
    }
}

fn host_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}
