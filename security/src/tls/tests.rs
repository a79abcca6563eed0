//! Tests of certificates and TLS configurations, with handshakes in memory.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::{CertificateError, ClientConfig, ClientConnection, Connection, Error, HandshakeKind, ServerConnection};
use tempfile::TempDir;

use super::*;
use crate::authority::{Authority, Existing, Holder, Validity};

const DAY: Duration = Duration::from_secs(86_400);

/// A CA, a node `n1.example`, and a client `alice`.
struct Cluster {
    root: TempDir,
    authority: Authority,
}

impl Cluster {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let cluster = Self { authority: Authority::create(&root.path().join("ca"), 10 * DAY).unwrap(), root };
        cluster.issue_node(Validity::from_now(DAY));
        cluster.issue_client(Validity::from_now(DAY));
        cluster
    }

    fn path(&self, relative: &str) -> PathBuf {
        self.root.path().join(relative)
    }

    fn issue_node(&self, validity: Validity) {
        let hosts = ["n1.example", "*.zone.example"];
        self.authority.issue_node(&self.path("node"), &hosts, validity, Existing::Replace).unwrap();
    }

    fn issue_client(&self, validity: Validity) {
        self.authority.issue_client(&self.path("client"), "alice", validity, Existing::Replace).unwrap();
    }

    fn node(&self) -> Arc<NodeTls> {
        NodeTls::load(&self.path("node")).unwrap()
    }

    fn load_error(&self) -> String {
        NodeTls::load(&self.path("node")).err().unwrap().to_string()
    }

    fn client(&self, user: Option<&str>) -> Arc<ClientConfig> {
        client_config(&self.path("client"), user, ALPN_GRPC).unwrap()
    }
}

fn expired() -> Validity {
    Validity { not_before: SystemTime::now() - 2 * DAY, not_after: SystemTime::now() - DAY }
}

/// Runs a handshake to `address`. Returns the server's end of the connection, or the first error of either side.
fn connect(address: &str, client: Arc<ClientConfig>, node: &NodeTls, port: Port) -> Result<Connection, Error> {
    let mut client = Connection::from(ClientConnection::new(client, server_name(address).unwrap())?);
    let mut server = Connection::from(ServerConnection::new(node.server_config(port))?);
    let transfer = |from: &mut Connection, to: &mut Connection| {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).unwrap();
        }
        let mut bytes = &bytes[..];
        while !bytes.is_empty() {
            to.read_tls(&mut bytes).unwrap();
            to.process_new_packets()?;
        }
        Ok::<_, Error>(())
    };
    while server.is_handshaking() {
        transfer(&mut client, &mut server)?;
        transfer(&mut server, &mut client)?;
    }
    Ok(server)
}

/// Runs a handshake to `address`. Returns the subject of the client's certificate, or the first error of either side.
fn handshake_to(address: &str, client: Arc<ClientConfig>, node: &NodeTls, port: Port) -> Result<Option<String>, Error> {
    let server = connect(address, client, node, port)?;
    Ok(server.peer_certificates().map(|chain| CertificateInfo::parse("", &chain[0]).unwrap().subject))
}

fn handshake(client: Arc<ClientConfig>, node: &NodeTls, port: Port) -> Result<Option<String>, Error> {
    handshake_to("n1.example:1", client, node, port)
}

const UNKNOWN_ISSUER: Result<Option<String>, Error> = Err(Error::InvalidCertificate(CertificateError::UnknownIssuer));

#[test]
fn handshakes_use_the_fast_curves() {
    let cluster = Cluster::new();
    let server = connect("n1.example:1", cluster.client(Some("alice")), &cluster.node(), Port::Client).unwrap();
    assert_eq!(server.negotiated_key_exchange_group().unwrap().name(), rustls::NamedGroup::X25519);
    for file in ["node/node.key", "client/client.alice.key", "ca/ca.key", "ca/client-ca.key"] {
        let key = files::PemFile::read(cluster.path(file), "").unwrap().key().unwrap();
        assert_eq!(rcgen::KeyPair::try_from(&key).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256, "{file}");
    }
}

#[test]
fn each_port_accepts_only_its_own_ca() {
    let cluster = Cluster::new();
    let node = cluster.node();
    let peer = || node.peer_config(PeerProtocol::Grpc);
    assert_eq!(handshake(cluster.client(Some("alice")), &node, Port::Client), Ok(Some("alice".to_owned())));
    assert_eq!(handshake(cluster.client(None), &node, Port::Client), Ok(None));
    assert_eq!(handshake(peer(), &node, Port::Peer), Ok(Some("node".to_owned())));
    assert_eq!(handshake(cluster.client(None), &node, Port::Peer), Err(Error::NoCertificatesPresented));
    assert_eq!(handshake(cluster.client(Some("alice")), &node, Port::Peer), UNKNOWN_ISSUER);
    assert_eq!(handshake(peer(), &node, Port::Client), UNKNOWN_ISSUER);
    assert_eq!(handshake(Cluster::new().client(None), &node, Port::Client), UNKNOWN_ISSUER);
}

#[test]
fn client_checks_the_name_that_it_dialled() {
    let cluster = Cluster::new();
    let node = cluster.node();
    for (address, valid) in [
        ("a.zone.example:1", true),
        ("localhost:1", true),
        ("127.0.0.1:1", true),
        ("[::1]:1", true),
        ("n2.example:1", false),
        ("a.b.zone.example:1", false),
    ] {
        assert_eq!(handshake_to(address, cluster.client(None), &node, Port::Client).is_ok(), valid, "{address}");
        assert_eq!(node.is_valid_for(address), valid, "{address}");
    }
}

#[test]
fn expired_certificates_are_rejected() {
    let cluster = Cluster::new();
    cluster.issue_client(expired());
    let error = handshake(cluster.client(Some("alice")), &cluster.node(), Port::Client).unwrap_err();
    assert!(error.to_string().contains("expired"), "{error}");
    cluster.issue_node(expired());
    assert!(cluster.load_error().contains("has expired"));
}

#[test]
fn cas_rotate_without_a_failed_handshake() {
    let mut cluster = Cluster::new();
    let (node, original) = (cluster.node(), cluster.client(Some("alice")));
    let works = |cluster: &Cluster| {
        node.reload().unwrap();
        assert!(handshake(cluster.client(Some("alice")), &node, Port::Client).is_ok());
    };
    let trust_all = |cluster: &Cluster| {
        for dir in ["node", "client"] {
            cluster.authority.trust(&cluster.path(dir)).unwrap();
            works(cluster);
        }
    };
    cluster.authority.rotate(10 * DAY).unwrap();
    trust_all(&cluster);
    let old_certificate = cluster.client(Some("alice"));
    cluster.issue_node(Validity::from_now(DAY));
    works(&cluster);
    cluster.issue_client(Validity::from_now(DAY));
    works(&cluster);
    assert!(handshake(Arc::clone(&old_certificate), &node, Port::Client).is_ok());
    assert_eq!(cluster.authority.retire().unwrap(), 2);
    trust_all(&cluster);
    assert_eq!(handshake(old_certificate, &node, Port::Client), UNKNOWN_ISSUER);
    assert_eq!(handshake(original, &node, Port::Client), UNKNOWN_ISSUER);
    assert!(!node.reload().unwrap());
}

#[test]
fn retired_bundle_is_not_copied_over_a_certificate_that_needs_the_old_ca() {
    let mut cluster = Cluster::new();
    cluster.authority.rotate(DAY).unwrap();
    cluster.authority.retire().unwrap();
    let error = cluster.authority.trust(&cluster.path("node")).unwrap_err();
    assert!(error.to_string().contains("create-node --overwrite"), "{error}");
    cluster.node();
}

#[test]
fn ca_of_another_cluster_does_not_replace_the_bundle_of_a_client() {
    let (cluster, other) = (Cluster::new(), Cluster::new());
    let issued = other.authority.issue_client(&cluster.path("client"), "bob", Validity::from_now(DAY), Existing::Fail);
    assert!(issued.unwrap_err().to_string().contains("check --ca-dir"));
    assert!(handshake(cluster.client(Some("alice")), &cluster.node(), Port::Client).is_ok());
}

#[test]
fn bad_files_are_explained_and_the_old_ones_stay_in_use() {
    let (cluster, other) = (Cluster::new(), Cluster::new());
    let node = cluster.node();
    let cases = [
        ("node.key", fs::read(other.path("node/node.key")).unwrap(), "not the key of"),
        ("node.key", b"secret".to_vec(), "expected an unencrypted private key"),
        ("node.crt", Vec::new(), "expected one or more certificates"),
        ("ca.crt", fs::read(other.path("node/ca.crt")).unwrap(), "which is not in ca.crt"),
        ("client-ca.crt", fs::read(cluster.path("node/ca.crt")).unwrap(), "could then act as a node"),
    ];
    for (file, contents, expected) in cases {
        let path = cluster.path("node").join(file);
        let good = fs::read(&path).unwrap();
        fs::write(&path, contents).unwrap();
        let error = node.reload().unwrap_err().to_string();
        assert!(error.contains(expected), "{file}: {error}");
        assert!(handshake(cluster.client(Some("alice")), &node, Port::Client).is_ok());
        fs::write(&path, good).unwrap();
    }
}

#[test]
fn key_may_be_shared_with_the_group_but_not_with_everybody() {
    let cluster = Cluster::new();
    let key = cluster.path("node/node.key");
    assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
    fs::set_permissions(&key, Permissions::from_mode(0o440)).unwrap();
    cluster.node();
    fs::set_permissions(&key, Permissions::from_mode(0o644)).unwrap();
    assert!(cluster.load_error().contains("chmod o="));
}

#[test]
fn nothing_is_overwritten_unless_requested() {
    let cluster = Cluster::new();
    let snapshot = || ["ca/ca.key", "node/node.key"].map(|file| fs::read(cluster.path(file)).unwrap());
    let issue = |existing| cluster.authority.issue_node(&cluster.path("node"), &[], Validity::from_now(DAY), existing);
    let before = snapshot();
    assert!(matches!(Authority::create(&cluster.path("ca"), DAY), Err(TlsError::Exists { .. })));
    assert!(matches!(issue(Existing::Fail), Err(TlsError::Exists { .. })));
    assert!(!issue(Existing::Keep).unwrap());
    assert_eq!(snapshot(), before);
}

#[test]
fn unusable_certificate_is_not_kept() {
    let cluster = Cluster::new();
    let issue = || cluster.authority.issue_node(&cluster.path("node"), &[], Validity::from_now(DAY), Existing::Keep);
    cluster.issue_node(expired());
    assert!(issue().unwrap(), "the certificate has expired");
    fs::remove_file(cluster.path("node/node.key")).unwrap();
    assert!(issue().unwrap(), "the key is missing");
    cluster.node();
    let expired_ca = Authority::create(&cluster.path("expired"), Duration::ZERO).unwrap();
    assert!(cluster.authority.check_not_expired().is_ok() && expired_ca.check_not_expired().is_err());
}

#[test]
fn certificate_does_not_outlive_its_ca() {
    let cluster = Cluster::new();
    cluster.issue_node(Validity::from_now(Duration::MAX));
    let [node, ca, _] = &cluster.node().certificates()[..] else { panic!("expected three certificates") };
    assert_eq!((node.not_after, &node.issuer), (ca.not_after, &ca.subject));
}

#[test]
fn names_are_validated() {
    let (cluster, day) = (Cluster::new(), Validity::from_now(DAY));
    for host in ["", "n1:26257", "two words", "*"] {
        let issued = cluster.authority.issue_node(&cluster.path("new"), &[host], day, Existing::Fail);
        assert!(matches!(issued, Err(TlsError::Argument(_))), "{host}");
    }
    for user in ["../root", "Root"] {
        let issued = cluster.authority.issue_client(&cluster.path("new"), user, day, Existing::Fail);
        assert!(matches!(issued, Err(TlsError::Argument(_))), "{user}");
    }
    for extension in ["crt", "key"] {
        let path = |user: &str| cluster.path(&format!("client/client.{user}.{extension}"));
        fs::rename(path("alice"), path("root")).unwrap();
    }
    let error = client_config(&cluster.path("client"), Some("root"), ALPN_GRPC).unwrap_err();
    assert!(error.to_string().contains("common name is \"alice\""), "{error}");
}

const REVOKED: Result<Option<String>, Error> = Err(Error::InvalidCertificate(CertificateError::Revoked));

impl Cluster {
    /// Revokes the certificate in a file, and returns whether that changed the list.
    fn revoke(&self, relative: &str) -> bool {
        self.authority.revoke(&self.path(relative)).unwrap().changed
    }

    fn update(&self, node: &NodeTls) {
        self.authority.trust(&self.path("node")).unwrap();
        assert!(node.reload().unwrap());
    }

    /// Returns a list of the client CA that revokes `serial`, and was due to be replaced a day ago.
    fn expired_list(&self, serial: &str) -> String {
        let key = rcgen::KeyPair::from_pem(&fs::read_to_string(self.path("ca/client-ca.key")).unwrap()).unwrap();
        let ca = fs::read_to_string(self.path("ca/client-ca.crt")).unwrap();
        let serial = x509_parser::num_bigint::BigUint::parse_bytes(serial.as_bytes(), 16).unwrap();
        let entry = rcgen::RevokedCertParams {
            serial_number: serial.to_bytes_be().into(),
            revocation_time: expired().not_before.into(),
            reason_code: Some(rcgen::RevocationReason::KeyCompromise),
            invalidity_date: None,
        };
        let list = rcgen::CertificateRevocationListParams {
            this_update: expired().not_before.into(),
            next_update: expired().not_after.into(),
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![entry],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        list.signed_by(&rcgen::Issuer::from_ca_cert_pem(&ca, key).unwrap()).unwrap().pem().unwrap()
    }

    fn alices_serial(&self) -> String {
        let certificates = CertificateInfo::list(&self.path("client")).unwrap();
        certificates.into_iter().find(|certificate| certificate.subject == "alice").unwrap().serial
    }
}

#[test]
fn revoked_client_is_rejected_on_every_port_and_cannot_resume() {
    let cluster = Cluster::new();
    let node = cluster.node();
    // A thief would not turn resumption off.
    let thief = |protocol: &[u8]| {
        let config = client_config(&cluster.path("client"), Some("alice"), protocol).unwrap();
        let mut config = Arc::unwrap_or_clone(config);
        config.resumption = rustls::client::Resumption::default();
        Arc::new(config)
    };
    let ports = [(Port::Client, thief(ALPN_GRPC)), (Port::Http, thief(ALPN_HTTP)), (Port::Sql, thief(ALPN_SQL))];
    for (port, config) in ports.iter().chain(&ports) {
        let server = connect("n1.example:1", Arc::clone(config), &node, *port).unwrap();
        assert_eq!(server.handshake_kind(), Some(HandshakeKind::Full), "{port:?}");
    }
    assert!(cluster.revoke("client/client.alice.crt") && !cluster.revoke("client/client.alice.crt"));
    cluster.update(&node);
    for (port, config) in ports {
        assert_eq!(handshake(config, &node, port), REVOKED, "{port:?}");
    }
    assert_eq!(handshake(cluster.client(None), &node, Port::Client), Ok(None));

    let day = Validity::from_now(DAY);
    let kept = cluster.authority.issue_client(&cluster.path("client"), "alice", day, Existing::Keep);
    assert!(kept.unwrap_err().to_string().contains("is revoked"));
    cluster.issue_client(day);
    assert_eq!(handshake(cluster.client(Some("alice")), &node, Port::Client), Ok(Some("alice".to_owned())));
}

#[test]
fn revoked_node_is_rejected_as_a_caller_and_as_a_server() {
    let cluster = Cluster::new();
    let (stolen, node) = (cluster.node(), cluster.node());
    let chain = files::PemFile::read(cluster.path("node/node.crt"), "").unwrap().certificates().unwrap();
    cluster.revoke("node/node.crt");
    let error = cluster.authority.trust(&cluster.path("node")).unwrap_err().to_string();
    assert!(error.contains("is revoked; first run"), "{error}");
    fs::copy(cluster.path("ca/ca.crl"), cluster.path("node/ca.crl")).unwrap();
    assert!(cluster.load_error().contains("ca.crl revokes the certificate"), "{}", cluster.load_error());

    cluster.issue_node(Validity::from_now(DAY));
    assert!(node.reload().unwrap());
    for protocol in [PeerProtocol::Grpc, PeerProtocol::Raft] {
        assert_eq!(handshake(stolen.peer_config(protocol), &node, Port::Peer), REVOKED);
        assert_eq!(handshake(node.peer_config(protocol), &stolen, Port::Peer), REVOKED);
        assert_eq!(handshake(node.peer_config(protocol), &node, Port::Peer), Ok(Some("node".to_owned())));
    }
    assert!(!RevokedNodes::load(&cluster.path("client")).unwrap().contains(&chain));
    cluster.authority.trust(&cluster.path("client")).unwrap();
    assert!(RevokedNodes::load(&cluster.path("client")).unwrap().contains(&chain));
    assert_eq!(handshake(cluster.client(None), &stolen, Port::Client), REVOKED);
    assert_eq!(handshake(cluster.client(None), &node, Port::Client), Ok(None));
}

#[test]
fn bad_revocation_lists_are_explained_and_undo_no_revocation() {
    let (cluster, other) = (Cluster::new(), Cluster::new());
    let (node, path) = (cluster.node(), cluster.path("node/client-ca.crl"));
    cluster.authority.revoke_serial(Holder::Client, "0A:bc").unwrap();
    cluster.authority.revoke_serial(Holder::Node, "1").unwrap();
    other.revoke("client/client.alice.crt");
    let older = fs::read(cluster.path("ca/client-ca.crl")).unwrap();
    cluster.revoke("client/client.alice.crt");
    cluster.update(&node);
    let good = fs::read(&path).unwrap();
    let mut forged = pem::parse(&good).unwrap().into_contents();
    *forged.last_mut().unwrap() ^= 1;
    let list = |der: Vec<u8>| pem::encode(&pem::Pem::new("X509 CRL", der)).into_bytes();
    let cases = [
        (Vec::new(), "expected one or more certificate revocation lists"),
        (good[..good.len() / 2].to_vec(), "expected one or more certificate revocation lists"),
        (list(b"junk".to_vec()), "malformed revocation list"),
        (list(forged), "no valid signature"),
        (fs::read(other.path("ca/client-ca.crl")).unwrap(), "no valid signature"),
        (fs::read(cluster.path("ca/ca.crl")).unwrap(), "no valid signature"),
        ([older.clone(), good].concat(), "several revocation lists"),
        (older.clone(), "would undo the revocation"),
    ];
    let check = |expected: &str| {
        let error = node.reload().unwrap_err().to_string();
        assert!(error.contains("client-ca.crl") && error.contains(expected), "{expected}: {error}");
        assert_eq!(handshake(cluster.client(Some("alice")), &node, Port::Client), REVOKED, "{expected}");
    };
    for (contents, expected) in cases {
        fs::write(&path, contents).unwrap();
        check(expected);
    }
    fs::remove_file(&path).unwrap();
    check("would undo the revocation");

    cluster.authority.trust(&cluster.path("node")).unwrap();
    fs::write(cluster.path("ca/client-ca.crl"), older).unwrap();
    let error = cluster.authority.trust(&cluster.path("node")).unwrap_err().to_string();
    assert!(error.contains("would undo the revocation"), "{error}");
}

#[test]
fn expired_revocation_list_stays_in_force() {
    let cluster = Cluster::new();
    fs::write(cluster.path("node/client-ca.crl"), cluster.expired_list(&cluster.alices_serial())).unwrap();
    let node = cluster.node();
    assert!(node.revocation_lists()[0].next_update < SystemTime::now());
    assert_eq!(handshake(cluster.client(Some("alice")), &node, Port::Client), REVOKED);
    cluster.issue_client(Validity::from_now(DAY));
    assert!(handshake(cluster.client(Some("alice")), &node, Port::Client).is_ok());
}

#[test]
fn revocations_last_until_their_ca_is_retired() {
    let mut cluster = Cluster::new();
    let (node, stolen) = (cluster.node(), cluster.client(Some("alice")));
    cluster.authority.revoke_serial(Holder::Client, &cluster.alices_serial().to_uppercase()).unwrap();
    cluster.authority.rotate(10 * DAY).unwrap();
    cluster.update(&node);
    assert_eq!(handshake(stolen, &node, Port::Client), REVOKED);
    let other = Cluster::new();
    for (path, expected) in [
        (cluster.path("node/node.crt"), "finish the rotation"),
        (cluster.path("ca/ca.crt"), "a CA cannot be revoked"),
        (other.path("node/node.crt"), "unknown CA"),
    ] {
        let error = cluster.authority.revoke(&path).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    for serial in ["", "xyz", "1".repeat(41).as_str()] {
        assert!(matches!(cluster.authority.revoke_serial(Holder::Node, serial), Err(TlsError::Argument(_))));
    }

    cluster.issue_node(Validity::from_now(DAY));
    cluster.issue_client(Validity::from_now(DAY));
    cluster.authority.retire().unwrap();
    cluster.update(&node);
    assert!(handshake(cluster.client(Some("alice")), &node, Port::Client).is_ok());
    let lists = RevocationList::list(&cluster.path("node")).unwrap();
    assert!(matches!(&lists[..], [only] if only.revoked.is_empty()), "{lists:?}");
}

#[test]
fn revocations_take_effect_although_the_reload_fails() {
    let cluster = Cluster::new();
    let (node, peer) = (cluster.node(), cluster.node());
    let install = |file: &str| fs::copy(cluster.path("ca").join(file), cluster.path("node").join(file)).unwrap();
    cluster.revoke("node/node.crt");
    install("ca.crl");
    assert!(node.reload().unwrap_err().to_string().contains("ca.crl revokes the certificate"));
    assert!(node.is_revoked() && !peer.is_revoked());
    assert_eq!(handshake(peer.peer_config(PeerProtocol::Raft), &node, Port::Peer), REVOKED);

    fs::remove_file(cluster.path("node/node.key")).unwrap();
    fs::write(cluster.path("node/ca.crl"), "junk").unwrap();
    cluster.revoke("client/client.alice.crt");
    install("client-ca.crl");
    node.reload().unwrap_err();
    assert_eq!(handshake(cluster.client(Some("alice")), &node, Port::Client), REVOKED);

    cluster.issue_node(Validity::from_now(DAY));
    assert!(node.reload().unwrap() && !node.is_revoked());
}
