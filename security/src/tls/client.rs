//! TLS configuration of the side that opens a connection.

use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::ServerName;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;

use super::files::{self, PemFile};
use super::revocation::CaBundle;
use super::{TlsError, provider};

/// Loads the configuration of a client that trusts `ca.crt` in `dir` and speaks the ALPN `protocol`. The client
/// presents the certificate of `user`, or no certificate if `user` is `None`. If `dir` has a `ca.crl`, the client
/// rejects the nodes that it lists. Blocks on disk I/O.
///
/// # Errors
/// Fails if a file is missing or malformed, if the key does not match the certificate or is accessible to all users, or
/// if the certificate was issued to another user.
pub fn client_config(dir: &Path, user: Option<&str>, protocol: &[u8]) -> Result<Arc<ClientConfig>, TlsError> {
    let verifier = node_bundle(dir)?.server_verifier()?;
    let identity = user.map(|user| user_certificate(dir, user)).transpose()?;
    build(verifier, identity.map(Arc::new), protocol)
}

pub(super) fn node_bundle(dir: &Path) -> Result<CaBundle, TlsError> {
    CaBundle::read(dir.join(files::NODE_CA), "copy it from the cluster's CA directory")
}

fn user_certificate(dir: &Path, user: &str) -> Result<CertifiedKey, TlsError> {
    let advice = "create it with `flotilla cert create-client`, or connect as another user";
    let (certificate, key) = files::client_paths(dir, user)?;
    let (certificate, key) = (PemFile::read(certificate, advice)?, PemFile::read_key(key, advice)?);
    // The node takes the user from the certificate, so a renamed file would silently act as somebody else.
    let subject = certificate.describe()?.swap_remove(0).subject;
    if subject != user {
        return Err(certificate.invalid(format!("the certificate's common name is {subject:?}, but must be {user:?}")));
    }
    certificate.with_key(&key)
}

pub(super) fn build(
    verifier: Arc<WebPkiServerVerifier>,
    identity: Option<Arc<CertifiedKey>>,
    protocol: &[u8],
) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_webpki_verifier(verifier);
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Returns the name that the certificate of the node at `address` (`host:port`) must contain.
///
/// # Errors
/// Fails if the host is neither a DNS name nor an IP address.
pub fn server_name(address: &str) -> Result<ServerName<'static>, TlsError> {
    let host = address.rsplit_once(':').map_or(address, |(host, _port)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned())
        .map_err(|_| TlsError::Argument(format!("{host:?} is neither a DNS name nor an IP address")))
}
