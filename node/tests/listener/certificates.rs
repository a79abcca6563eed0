//! Tests of which certificates a node accepts, and of their rotation.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use flotilla_client::Security;
use flotilla_node::config::NodeConfig;
use flotilla_node::listener::{ConnectionLimits, DialError, Dialer, FileBudget, Sockets};
use flotilla_node::run::Node;
use flotilla_proto::internal::JoinRequest;
use flotilla_proto::internal::peer_client::PeerClient;
use flotilla_security::authority::Validity;
use flotilla_security::rustls::AlertDescription::{CertificateExpired, CertificateRequired, UnknownCA};
use flotilla_security::rustls::{self, AlertDescription, ClientConfig};
use flotilla_security::tls::{ALPN_GRPC, ALPN_HTTP, ALPN_RAFT, PeerProtocol};
use futures::future::try_join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Streaming};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::{HTTP2_HANDSHAKE, connect, health_client, read_until_closed, tls_config};
use crate::test_node::secure::{Certs, LIFETIME};
use crate::test_node::{self, TIMEOUT, TestNode, eventually, text, try_start_node, wait_for_membership};

/// Returns `Ok` if the protocol behind TLS responds, if only with an error, and otherwise the node's TLS alert,
/// if it sent one.
async fn handshake(address: SocketAddr, config: Arc<ClientConfig>) -> Result<(), Option<AlertDescription>> {
    let is_http = config.alpn_protocols == [ALPN_HTTP];
    let exchange = async {
        let mut socket = connect(address, Some(config)).await?;
        socket.write_all(if is_http { b"GET /healthz HTTP/1.0\r\n\r\n" } else { HTTP2_HANDSHAKE }).await?;
        socket.read_u8().await
    };
    exchange.await.map(drop).map_err(|error| match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::AlertReceived(alert)) => Some(*alert),
        _ => None,
    })
}

async fn dialer(certs_dir: &Path) -> Dialer {
    let budget = FileBudget::for_node(1024).unwrap();
    Sockets::open(Some(certs_dir.to_owned()), ConnectionLimits::default(), budget).await.unwrap().dialer()
}

fn expired() -> Validity {
    Validity { not_before: SystemTime::now() - 2 * LIFETIME, not_after: SystemTime::now() - LIFETIME }
}

/// Opens a stream that stays open for as long as its connection.
async fn watch(node: &Node, security: &Security) -> Option<Streaming<HealthCheckResponse>> {
    let mut client = health_client(node.client_address(), security).await?;
    Some(client.watch(HealthCheckRequest::default()).await.ok()?.into_inner())
}

async fn wait_for_end(mut stream: Streaming<HealthCheckResponse>) {
    let ended = async { while let Ok(Some(_)) = stream.message().await {} };
    timeout(TIMEOUT, ended).await.expect("the connection is still open");
}

#[tokio::test]
async fn each_port_accepts_only_valid_certificates_of_its_ca() {
    let (certs, foreign) = (Certs::create(), Certs::create());
    certs.issue_client("expired", expired());
    certs.issue_node(&certs.dir.join("expired"), expired());
    let server = certs.start(|_| {}).await;
    let (node, own) = (&server.node, |name: &str| Some(certs.dir.join(name)));

    let peer_cases = [
        (own("node"), Ok(())),
        (None, Err(CertificateRequired)),
        (own("client.root"), Err(UnknownCA)),
        (Some(foreign.dir.join("node")), Err(UnknownCA)),
        (own("expired/node"), Err(CertificateExpired)),
    ];
    // Requests without a certificate need a password instead, so the handshake succeeds.
    let client_cases = [
        (own("client.root"), Ok(())),
        (None, Ok(())),
        (own("node"), Err(UnknownCA)),
        (Some(foreign.dir.join("client.root")), Err(UnknownCA)),
        (own("client.expired"), Err(CertificateExpired)),
    ];
    for (address, protocol, cases) in [
        (node.peer_address(), ALPN_GRPC, &peer_cases),
        (node.peer_address(), ALPN_RAFT, &peer_cases),
        (node.client_address(), ALPN_GRPC, &client_cases),
        (node.http_address().unwrap(), ALPN_HTTP, &client_cases),
    ] {
        for (identity, expected) in cases {
            let result = handshake(address, tls_config(&certs.dir, identity.as_deref(), protocol)).await;
            assert_eq!(result, expected.map_err(Some), "{identity:?} with {}", String::from_utf8_lossy(protocol));
        }
    }

    let store = tempfile::tempdir().unwrap();
    let mut config = NodeConfig::local(store.path().to_owned());
    config.gateway.certs_dir = own("expired");
    let error = try_start_node(config, None).await.err().unwrap();
    assert!(error.exit_code() == 2 && error.to_string().contains("expired"), "{error}");
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn dialer_verifies_the_ca_and_the_name() {
    let (certs, foreign) = (Certs::create(), Certs::create());
    let named = certs.start(|_| {}).await;
    let unnamed = certs.start(|config| config.peer_listen = "127.0.0.2:0".to_owned()).await;
    let dial = async |certs: &Certs, node: &Node| {
        let dialled = dialer(&certs.dir).await.dial(&node.peer_address().to_string(), PeerProtocol::Raft).await;
        dialled.map(drop).map_err(|error| error.to_string())
    };
    dial(&certs, &named.node).await.unwrap();
    for (result, expected) in
        [(dial(&foreign, &named.node).await, "UnknownIssuer"), (dial(&certs, &unnamed.node).await, "name")]
    {
        assert!(result.as_ref().unwrap_err().contains(expected), "{result:?}");
    }
    named.node.stop().await.unwrap();
    unnamed.node.stop().await.unwrap();
}

#[tokio::test]
async fn mixing_tls_and_plaintext_is_explained() {
    let certs = Certs::create();
    let (secure, insecure) = (certs.start(|_| {}).await, test_node::start(|_| {}).await);
    for address in [secure.node.peer_address(), secure.node.client_address()] {
        let plaintext = Channel::from_shared(format!("http://{address}")).unwrap().connect_lazy();
        let status = PeerClient::new(plaintext).join(JoinRequest::default()).await.unwrap_err();
        assert!(status.code() == Code::Unauthenticated && status.message().contains("--certs-dir"), "{status}");
    }
    let mut http = connect(secure.node.http_address().unwrap(), None).await.unwrap();
    http.write_all(b"GET /healthz HTTP/1.1\r\n\r\n").await.unwrap();
    assert!(read_until_closed(http).await.ends_with("use https://\n"));
    let dialled = dialer(&certs.dir).await.dial(&insecure.node.peer_address().to_string(), PeerProtocol::Grpc).await;
    assert!(matches!(dialled, Err(DialError::Plaintext)));
    secure.node.stop().await.unwrap();
    insecure.node.stop().await.unwrap();
}

#[tokio::test]
async fn connection_is_closed_when_its_certificate_expires() {
    let certs = Certs::create();
    let server = certs.start(|_| {}).await;
    certs.issue_client("metrics", Validity::from_now(LIFETIME / 4));
    let stream = watch(&server.node, &certs.security(Some("metrics"))).await.unwrap();
    server.node.skew_certificate_clock(LIFETIME / 2);
    wait_for_end(stream).await;
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_replicates_and_replaces_its_cas_without_a_restart() {
    let mut certs = Certs::create();
    let mut servers = vec![certs.start_initialized(|_| {}).await];
    let join = servers[0].node.peer_address().to_string();
    for _ in 0..2 {
        let server = certs.start(|config| config.gateway.join = vec![join.clone()]).await;
        wait_for_membership(&server.node).await;
        servers.push(server);
    }
    let client = certs.client(&servers[0].node, "root").await;
    client.put(text("before"), text("old CA")).await.unwrap();
    let is_replicated =
        || async { client.nodes().await.ok()?.iter().all(|node| node.replicas > Some(0)).then_some(()) };
    eventually("replicas on every node", is_replicated).await;
    let old_stream = watch(&servers[0].node, &certs.security(Some("root"))).await.unwrap();
    let old_node = tls_config(&certs.dir, Some(&certs.dir.join("node")), ALPN_GRPC);
    let until_all_nodes = async |config: &Arc<ClientConfig>, expected| {
        for server in &servers {
            let has_reloaded = || async {
                (handshake(server.node.peer_address(), Arc::clone(config)).await == expected).then_some(())
            };
            eventually("the node to reload its certificates", has_reloaded).await;
        }
    };

    // First every node trusts both CAs.
    certs.authority.rotate(2 * LIFETIME).unwrap();
    certs.authority.trust(&certs.dir).unwrap();
    let other = certs.dir.join("other");
    certs.issue_node(&other, Validity::from_now(LIFETIME));
    until_all_nodes(&tls_config(&other, Some(&other.join("node")), ALPN_GRPC), Ok(())).await;

    // Then every node gets a certificate from the new CA. A client that trusts only the old CA notices that.
    certs.issue_node(&certs.dir, Validity::from_now(LIFETIME));
    certs.issue_client("root", Validity::from_now(LIFETIME));
    for server in &servers {
        let is_renewed = || async { connect(server.node.peer_address(), Some(Arc::clone(&old_node))).await.err() };
        eventually("the node to present its new certificate", is_renewed).await;
    }
    client.put(text("during"), text("both CAs")).await.unwrap();

    // Finally the old CAs are removed, which also closes the connections that they had verified.
    certs.authority.retire().unwrap();
    certs.authority.trust(&certs.dir).unwrap();
    let mut outdated = Arc::unwrap_or_clone(tls_config(&certs.dir, None, ALPN_GRPC));
    outdated.client_auth_cert_resolver = Arc::clone(&old_node.client_auth_cert_resolver);
    until_all_nodes(&Arc::new(outdated), Err(Some(UnknownCA))).await;
    wait_for_end(old_stream).await;

    client.put(text("after"), text("new CA")).await.unwrap();
    for server in &servers {
        for key in ["before", "during", "after"] {
            let read = || async { server.kv.clone().get(test_node::get(key)).await.ok() };
            assert!(eventually("a read through every node", read).await.into_inner().value.is_some(), "{key}");
        }
    }
    let stop = |server: TestNode| async move { server.node.stop().await };
    try_join_all(servers.into_iter().map(stop)).await.unwrap();
}

#[tokio::test]
async fn node_is_not_ready_while_its_own_certificate_has_expired() {
    let certs = Certs::create();
    let server = certs.start(|_| {}).await;
    let has_expired = || server.node.not_ready().is_some_and(|reason| reason.contains("node.crt has expired"));
    assert!(!has_expired());
    server.node.skew_certificate_clock(LIFETIME + Duration::from_secs(60));
    eventually("the node to notice the expiry", || async { has_expired().then_some(()) }).await;
    certs.issue_node(&certs.dir, Validity::from_now(2 * LIFETIME));
    eventually("the node to load the new certificate", || async { (!has_expired()).then_some(()) }).await;
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_not_ready_while_a_peer_rejects_its_certificate_as_revoked() {
    let certs = Certs::create();
    let (first, own) = (certs.start_initialized(|_| {}).await, certs.dir.join("second"));
    certs.issue_node(&own, Validity::from_now(LIFETIME));
    let join = vec![first.node.peer_address().to_string()];
    let second =
        certs.start(|config| (config.gateway.certs_dir, config.gateway.join) = (Some(own.clone()), join)).await;
    wait_for_membership(&second.node).await;

    // Only the first node gets the list.
    certs.authority.revoke(&own.join("node.crt")).unwrap();
    certs.authority.trust(&certs.dir).unwrap();
    let is_revoked = |node: &Node| node.not_ready().is_some_and(|reason| reason.contains("as revoked"));
    eventually("the node to learn of the revocation", || async { is_revoked(&second.node).then_some(()) }).await;
    assert!(!is_revoked(&first.node));
    certs.issue_node(&own, Validity::from_now(LIFETIME));
    eventually("the node to be ready again", || async { second.node.not_ready().is_none().then_some(()) }).await;
    try_join_all([first.node.stop(), second.node.stop()]).await.unwrap();
}
