//! TLS configuration of a node or gateway, which can be replaced while it runs.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use humantime::format_rfc3339_seconds;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};

use super::files::{self, PemFile};
use super::revocation::{CaBundle, RevocationList};
use super::{ALPN_GRPC, ALPN_HTTP, ALPN_RAFT, ALPN_SQL, CertificateInfo, TlsError, client, provider, server_name};

/// A port on which a node accepts connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// gRPC for applications. A certificate is optional, and must come from the client CA.
    Client,
    /// gRPC and Raft for other nodes. A certificate from the node CA is required.
    Peer,
    /// Metrics and probes. A certificate is optional, and must come from the client CA.
    Http,
    /// The PostgreSQL protocol. A certificate is optional, and must come from the client CA.
    Sql,
    /// The etcd API, as gRPC and as JSON. A certificate is optional, and must come from the client CA.
    Etcd,
}

/// A protocol of the peer port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerProtocol {
    /// Heartbeats, snapshots and other RPCs.
    Grpc,
    /// Raft messages and forwarded requests.
    Raft,
}

/// The certificates of a node. The files are validated and replaced together, so the configurations that this type
/// returns always come from a consistent set.
pub struct NodeTls {
    dir: PathBuf,
    current: ArcSwap<Configs>,
}

impl NodeTls {
    /// Loads `ca.crt`, `client-ca.crt`, `node.crt` and `node.key` from `dir`, and `ca.crl` and `client-ca.crl` if they
    /// exist. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if a file is missing or malformed, if the key is accessible to all users, if peers would reject the node
    /// certificate, if nodes and clients share a CA, or if a revocation list is not from a CA of its bundle.
    pub fn load(dir: &Path) -> Result<Arc<Self>, TlsError> {
        let configs = Configs::build(NodeFiles::read(dir)?)?;
        configs.check_own()?;
        Ok(Arc::new(Self { dir: dir.to_owned(), current: ArcSwap::from_pointee(configs) }))
    }

    /// Reads the files again, and returns whether they have changed. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails as [`NodeTls::load`] does, and if the files would undo a revocation, for example because a list was
    /// deleted. The previous certificates then stay in use. Valid revocation lists take effect even so, also one that
    /// revokes this node, because no mistake in another file may keep a stolen key working.
    pub fn reload(&self) -> Result<bool, TlsError> {
        self.reload_all().inspect_err(|_| {
            // A list that is invalid too is reported by `reload_all`, at the latest once the other files are valid.
            let _ = self.reload_lists(|files| &mut files.node_ca);
            let _ = self.reload_lists(|files| &mut files.client_ca);
        })
    }

    fn reload_lists(&self, bundle_of: fn(&mut NodeFiles) -> &mut CaBundle) -> Result<(), TlsError> {
        let current = self.current.load_full();
        let mut files = current.files.clone();
        let bundle = bundle_of(&mut files);
        *bundle = bundle.with_current_lists()?;
        if files != current.files {
            self.current.store(Arc::new(Configs::build(files)?));
        }
        Ok(())
    }

    fn reload_all(&self) -> Result<bool, TlsError> {
        let (files, current) = (NodeFiles::read(&self.dir)?, self.current.load_full());
        if files == current.files {
            return Ok(false);
        }
        files.node_ca.check_replaces(&current.files.node_ca)?;
        files.client_ca.check_replaces(&current.files.client_ca)?;
        let configs = Configs::build(files)?;
        configs.check_own()?;
        self.current.store(Arc::new(configs));
        Ok(true)
    }

    /// Returns the configuration for accepting a connection on `port`.
    #[must_use]
    pub fn server_config(&self, port: Port) -> Arc<ServerConfig> {
        let current = self.current.load();
        Arc::clone(match port {
            Port::Client => &current.client_port,
            Port::Peer => &current.peer_port,
            Port::Http => &current.http_port,
            Port::Sql => &current.sql_port,
            Port::Etcd => &current.etcd_port,
        })
    }

    /// Returns the configuration for connecting to the peer port of another node.
    #[must_use]
    pub fn peer_config(&self, protocol: PeerProtocol) -> Arc<ClientConfig> {
        let current = self.current.load();
        Arc::clone(match protocol {
            PeerProtocol::Grpc => &current.to_grpc,
            PeerProtocol::Raft => &current.to_raft,
        })
    }

    /// Describes the certificates in use: the node's chain, then the node CAs, then the client CAs.
    #[must_use]
    pub fn certificates(&self) -> Vec<CertificateInfo> {
        self.current.load().certificates.clone()
    }

    /// Returns the revocation lists in use: those of the node CAs, then those of the client CAs. The result is
    /// the same `Arc` until a reload changes any file.
    #[must_use]
    pub fn revocation_lists(&self) -> Arc<[RevocationList]> {
        Arc::clone(&self.current.load().revocation_lists)
    }

    /// Returns whether the lists in use revoke the node's own certificate.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        let verified = self.verify(Port::Peer, &self.current.load().identity.cert);
        matches!(verified, Err(rustls::Error::InvalidCertificate(CertificateError::Revoked)))
    }

    /// Returns whether the node's certificate is valid for the host of `address` (`host:port`).
    #[must_use]
    pub fn is_valid_for(&self, address: &str) -> bool {
        let current = self.current.load();
        let certificate = current.identity.end_entity_cert().and_then(ParsedCertificate::try_from);
        let (Ok(certificate), Ok(name)) = (certificate, server_name(address)) else { return false };
        rustls::client::verify_server_name(&certificate, &name).is_ok()
    }

    /// Verifies the certificate `chain` as a handshake on `port` would now. An established connection can outlive its
    /// certificate or the trust in its CA.
    ///
    /// # Errors
    /// Returns the error of such a handshake.
    pub fn verify(&self, port: Port, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let current = self.current.load();
        let verifier = if port == Port::Peer { &current.nodes } else { &current.clients };
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).map(drop)
    }
}

#[derive(Clone, PartialEq, Eq)]
struct NodeFiles {
    node_ca: CaBundle,
    client_ca: CaBundle,
    certificate: PemFile,
    key: PemFile,
}

impl NodeFiles {
    fn read(dir: &Path) -> Result<Self, TlsError> {
        let advice = "create the node's certificates with `flotilla cert create-ca` and `flotilla cert create-node`";
        Ok(Self {
            node_ca: CaBundle::read(dir.join(files::NODE_CA), advice)?,
            client_ca: CaBundle::read(dir.join(files::CLIENT_CA), advice)?,
            certificate: PemFile::read(dir.join(files::NODE_CERTIFICATE), advice)?,
            key: PemFile::read_key(dir.join(files::NODE_KEY), advice)?,
        })
    }
}

/// Everything that is derived from one set of files.
struct Configs {
    files: NodeFiles,
    certificates: Vec<CertificateInfo>,
    revocation_lists: Arc<[RevocationList]>,
    identity: Arc<CertifiedKey>,
    nodes: Arc<dyn ClientCertVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
    client_port: Arc<ServerConfig>,
    peer_port: Arc<ServerConfig>,
    http_port: Arc<ServerConfig>,
    sql_port: Arc<ServerConfig>,
    etcd_port: Arc<ServerConfig>,
    to_grpc: Arc<ClientConfig>,
    to_raft: Arc<ClientConfig>,
}

impl Configs {
    fn build(files: NodeFiles) -> Result<Self, TlsError> {
        let NodeFiles { node_ca, client_ca, .. } = &files;
        let nodes = node_ca.client_verifier()?.build().map_err(|error| node_ca.explain(&error))?;
        let clients = client_ca.client_verifier()?.allow_unauthenticated();
        let clients = clients.build().map_err(|error| client_ca.explain(&error))?;
        let servers = node_ca.server_verifier()?;
        check_separate(&client_ca.cas, &node_ca.cas)?;
        let identity = Arc::new(files.certificate.with_key(&files.key)?);
        let certificates = [files.certificate.describe()?, node_ca.cas.describe()?, client_ca.cas.describe()?];
        Ok(Self {
            client_port: server_config(&identity, &clients, &[ALPN_GRPC])?,
            peer_port: server_config(&identity, &nodes, &[ALPN_GRPC, ALPN_RAFT])?,
            http_port: server_config(&identity, &clients, &[ALPN_HTTP])?,
            sql_port: server_config(&identity, &clients, &[ALPN_SQL])?,
            etcd_port: server_config(&identity, &clients, &[ALPN_GRPC, ALPN_HTTP])?,
            to_grpc: client::build(Arc::clone(&servers), Some(Arc::clone(&identity)), ALPN_GRPC)?,
            to_raft: client::build(servers, Some(Arc::clone(&identity)), ALPN_RAFT)?,
            certificates: certificates.concat(),
            revocation_lists: [node_ca.lists()?, client_ca.lists()?].concat().into(),
            files,
            identity,
            nodes,
            clients,
        })
    }

    /// Fails if peers would reject the node's certificate.
    fn check_own(&self) -> Result<(), TlsError> {
        verify_own(&self.identity, &self.files.node_ca.cas.roots()?, self.nodes.as_ref())
            .map_err(|error| self.files.certificate.invalid(explain(&error, &self.certificates[0])))
    }
}

/// Rejects a client CA that is a node CA, or was signed by one. Its certificates would open the peer port.
fn check_separate(client_ca: &PemFile, node_ca: &PemFile) -> Result<(), TlsError> {
    let (node_cas, client_cas) = (node_ca.certificates()?, client_ca.certificates()?);
    let parse = |der| x509_parser::parse_x509_certificate(der).ok().map(|(_, certificate)| certificate);
    for node in node_cas.iter().filter_map(|der| parse(der)) {
        for client in client_cas.iter().filter_map(|der| parse(der)) {
            let same_key = client.public_key().raw == node.public_key().raw;
            if same_key || client.verify_signature(Some(node.public_key())).is_ok() {
                return Err(client_ca.invalid(format!(
                    "the client CA must not be, or be signed by, a CA in {}: every client could then act as a node",
                    node_ca.path.display()
                )));
            }
        }
    }
    Ok(())
}

/// Verifies the node's certificate as its peers will, both as a server and as a client.
fn verify_own(
    identity: &CertifiedKey,
    roots: &RootCertStore,
    nodes: &dyn ClientCertVerifier,
) -> Result<(), rustls::Error> {
    let (leaf, intermediates, now) = (identity.end_entity_cert()?, &identity.cert[1..], UnixTime::now());
    let algorithms = provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&leaf.try_into()?, roots, intermediates, now, algorithms)?;
    nodes.verify_client_cert(leaf, intermediates, now).map(drop)
}

fn explain(error: &rustls::Error, certificate: &CertificateInfo) -> String {
    use CertificateError as Problem;
    let rustls::Error::InvalidCertificate(problem) = error else { return error.to_string() };
    match problem {
        Problem::Expired | Problem::ExpiredContext { .. } => {
            "the certificate has expired; renew it with `flotilla cert create-node --overwrite`".to_owned()
        }
        Problem::Revoked => {
            "ca.crl revokes the certificate; replace it with `flotilla cert create-node --overwrite`".to_owned()
        }
        Problem::NotValidYet | Problem::NotValidYetContext { .. } => format!(
            "the certificate is not valid before {}; check this machine's clock",
            format_rfc3339_seconds(certificate.not_before.max(std::time::UNIX_EPOCH))
        ),
        Problem::UnknownIssuer | Problem::BadSignature => {
            format!("the certificate was signed by {:?}, which is not in {}", certificate.issuer, files::NODE_CA)
        }
        Problem::InvalidPurpose | Problem::InvalidPurposeContext { .. } => {
            "a node certificate must allow both server authentication and client authentication".to_owned()
        }
        _ => error.to_string(),
    }
}

fn server_config(
    identity: &Arc<CertifiedKey>,
    verifier: &Arc<dyn ClientCertVerifier>,
    protocols: &[&[u8]],
) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::clone(verifier))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(identity))));
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}
