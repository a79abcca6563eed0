//! Tests of clients that stall, or send more than an unauthenticated client may.

use std::time::Duration;

use flotilla_client::Connector;
use flotilla_node::config::NodeConfig;
use flotilla_node::run::Node;
use flotilla_security::tls::{ALPN_GRPC, ALPN_HTTP, ALPN_RAFT};
use futures::future::join_all;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use super::{HTTP2_HANDSHAKE, connect, health_client, read_until_closed, tls_config};
use crate::test_node::secure::Certs;
use crate::test_node::{self, TIMEOUT, eventually};

/// The beginnings of handshakes and requests. Every port must close a connection that stops after any of them.
const BEGINNINGS: [&[u8]; 8] = [
    b"",
    b"P",
    HTTP2_HANDSHAKE.split_at(24).0,
    b"\x16\x03\x01\x02\x00",
    b"\x00raft/",
    b"GET /healthz HTTP/1.1\r\nhost:",
    b"GET /healthz HTTP/1.1\r\n\r\n",
    b"POST /healthz HTTP/1.1\r\ncontent-length: 10\r\n\r\nslow",
];

fn impatient(config: &mut NodeConfig) {
    config.gateway.connections.handshake_timeout = Duration::from_millis(500);
}

/// Sends each beginning to each port, on a bare socket and, if there are certificates, after a TLS handshake.
async fn assert_closes_stalled_connections(node: &Node, certs: Option<&Certs>) {
    let ports = [
        (node.client_address(), ALPN_GRPC, "client.root"),
        (node.peer_address(), ALPN_GRPC, "node"),
        (node.peer_address(), ALPN_RAFT, "node"),
        (node.http_address().unwrap(), ALPN_HTTP, "client.root"),
    ];
    let mut stalled = Vec::new();
    for (address, protocol, identity) in ports {
        let tls = certs.map(|certs| tls_config(&certs.dir, Some(&certs.dir.join(identity)), protocol));
        for tls in std::iter::once(None).chain(tls.map(Some)) {
            for beginning in BEGINNINGS {
                // On a busy machine, the timeout may strike before the test has sent everything.
                let mut socket =
                    eventually("a connection", || async { connect(address, tls.clone()).await.ok() }).await;
                let _ = socket.write_all(beginning).await;
                stalled.push(read_until_closed(socket));
            }
        }
    }
    join_all(stalled).await;
}

#[tokio::test]
async fn stalled_connections_are_closed_on_every_port() {
    let certs = Certs::create();
    let (secure, insecure) = (certs.start(impatient).await, test_node::start(impatient).await);
    let never_reads = async {
        let mut socket = connect(insecure.node.http_address().unwrap(), None).await.unwrap();
        let requests = b"GET /healthz HTTP/1.1\r\n\r\n".repeat(1000);
        while socket.write_all(&requests).await.is_ok() {}
    };
    let (closed, ..) = tokio::join!(
        timeout(TIMEOUT, never_reads),
        assert_closes_stalled_connections(&secure.node, Some(&certs)),
        assert_closes_stalled_connections(&insecure.node, None),
    );
    closed.expect("a client that never reads is still connected");
    secure.node.stop().await.unwrap();
    insecure.node.stop().await.unwrap();
}

#[tokio::test]
async fn unauthenticated_connection_has_few_requests_in_flight() {
    let certs = Certs::create();
    let server = certs.start(|_| {}).await;
    let address = server.node.client_address();
    for (user, expected) in [(None, 32), (Some("root"), 100)] {
        let mut client = health_client(address, &certs.security(user)).await.unwrap();
        // Requests that finish do not add up, even if together they exceed the limit on unauthenticated input.
        for _ in 0..100 {
            let unknown = client.check(HealthCheckRequest { service: "x".repeat(1000) }).await;
            assert_eq!(unknown.unwrap_err().code(), Code::NotFound);
        }
        let mut open = Vec::new();
        for _ in 0..100 {
            open.extend(client.watch(HealthCheckRequest::default()).await);
        }
        assert_eq!(open.len(), expected, "{user:?}");
    }
    // A burst closes the connection.
    let client = health_client(address, &certs.security(None)).await.unwrap();
    let burst = (0..1000).map(|_| async { client.clone().watch(HealthCheckRequest::default()).await });
    let closed = |status: &Status| !status.message().contains("too many requests");
    assert!(join_all(burst).await.iter().any(|result| result.as_ref().is_err_and(closed)));
    // The node stops reading a large request, so it never arrives, and the keepalive closes the connection.
    let mut client = health_client(address, &certs.security(None)).await.unwrap();
    let large = client.check(HealthCheckRequest { service: "x".repeat(1 << 20) });
    assert_ne!(timeout(TIMEOUT, large).await.unwrap().unwrap_err().code(), Code::NotFound);
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn unsent_responses_count_as_requests_in_flight() {
    let certs = Certs::create();
    let server = certs.start(|_| {}).await;
    let connector = Connector::new(&certs.security(None), TIMEOUT).await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", server.node.client_address())).unwrap();
    let channel = endpoint.initial_stream_window_size(1).connect_with_connector(connector).await.unwrap();
    let mut client = ServerReflectionClient::new(channel);
    let list = MessageRequest::ListServices(String::new());
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(list) };
    let mut unread = Vec::new();
    for _ in 0..100 {
        unread.extend(client.server_reflection_info(futures::stream::iter([request.clone()])).await);
    }
    assert_eq!(unread.len(), 32);
    drop(unread);
    server.node.stop().await.unwrap();
}
