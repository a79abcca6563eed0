//! Tests of clients that try to take all of a node's memory, or of another resource that clients share.

use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Access, Span};
use flotilla_node::config::NodeConfig;
use flotilla_node::run::ProcessMemory;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_proto::v1::watches_client::WatchesClient;
use flotilla_security::tls::{ALPN_SQL, client_config, server_name};
use futures::{StreamExt as _, stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_postgres::error::SqlState;
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use crate::sql::connect;
use crate::test_node::secure::{Certs, SecureNode};
use crate::test_node::{TestNode, enable_sql, eventually, get, put, reason, soon, start_initialized};

const MIB: usize = 1 << 20;

/// Sends the first `sent` bytes of a message of `length` bytes, and returns the error that ends the RPC.
async fn send_unfinished(channel: Channel, path: &str, length: usize, sent: usize) -> Status {
    let data = [&[0][..], &u32::try_from(length).unwrap().to_be_bytes(), &vec![0; sent]].concat();
    let data = stream::iter([Ok::<_, std::io::Error>(Bytes::from(data))]).chain(stream::pending());
    let request = Request::post(path).header("content-type", "application/grpc");
    match channel.oneshot(request.body(Body::new(axum::body::Body::from_stream(data))).unwrap()).await {
        Ok(response) => Status::from_header_map(response.headers()).unwrap(),
        Err(error) => Status::unavailable(error.to_string()),
    }
}

#[tokio::test]
async fn message_of_empty_elements_is_rejected_before_it_is_decoded() {
    let mut server = start_initialized(|_| {}).await;
    let operations = vec![v1::StreamOperation::default(); 60_000];
    let mut results = server.kv.stream(stream::iter([v1::StreamRequest { operations }])).await.unwrap().into_inner();
    assert_eq!(results.message().await.unwrap_err().code(), Code::ResourceExhausted);
    let batch = v1::BatchRequest { ops: vec![v1::BatchOp::default(); 150_000], ..Default::default() };
    assert_eq!(server.kv.batch(batch).await.unwrap_err().code(), Code::ResourceExhausted);
    server.kv.put(put("a", "1")).await.unwrap();
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn one_user_leaves_requests_watches_and_connections_for_the_others() {
    let node = SecureNode::start(|config| {
        enable_sql(config);
        (config.gateway.admission.in_flight_max, config.gateway.admission.watchers_max) = (15, 15);
        config.gateway.connections.clients_max = Some(24);
    })
    .await;
    for user in ["alice", "bob"] {
        node.user(user, &[(Access::Read, Span::prefix("")), (Access::Write, Span::prefix(""))]).await;
    }
    let anonymous = send_unfinished(node.channel(None).await, "/grpc.health.v1.Health/Check", 4 * MIB, 0);
    assert_eq!(soon("an anonymous message to be rejected", anonymous).await.code(), Code::OutOfRange);

    let (mut alice, mut bob) = (node.kv("alice").await, node.kv("bob").await);
    let mut watches = [node.channel(Some("alice")).await, node.channel(Some("bob")).await].map(WatchesClient::new);
    let mut open_watches = Vec::new();
    let rejected = loop {
        match watches[0].watch(v1::WatchRequest::default()).await {
            Ok(watch) => open_watches.push(watch),
            Err(status) => break status,
        }
    };
    assert_eq!((open_watches.len(), reason(&rejected)), (12, Reason::Overloaded), "{rejected}");
    watches[1].watch(v1::WatchRequest::default()).await.unwrap();

    let mut txns = Vec::new();
    while let Ok(txn) = alice.txn(stream::pending()).await {
        txns.push(txn);
    }
    assert_eq!((txns.len(), reason(&alice.get(get("a")).await.unwrap_err())), (12, Reason::Overloaded));
    bob.put(put("a", "1")).await.unwrap();

    let address = node.server.node.sql_address().unwrap();
    let mut sessions = Vec::new();
    let rejected = loop {
        match node.certs.sql(address, "alice", Some("alice"), "").await {
            Ok(session) => sessions.push(session),
            Err(error) => break error,
        }
    };
    assert_eq!(rejected.code(), Some(&SqlState::TOO_MANY_CONNECTIONS), "{rejected:?} after {}", sessions.len());
    assert_eq!(reason(&node.kv("alice").await.get(get("a")).await.unwrap_err()), Reason::Overloaded);
    for user in ["bob", "root"] {
        let session = node.certs.sql(address, user, Some(user), "").await.unwrap();
        session.0.batch_execute("SELECT 1").await.unwrap();
        sessions.push(session);
    }
    drop((open_watches, txns, sessions));
    node.server.node.stop().await.unwrap();
}

#[tokio::test]
async fn cancel_request_over_tls_ends_with_a_close_notify() {
    let certs = Certs::create();
    let server = certs.start(enable_sql).await;
    let address = server.node.sql_address().unwrap();
    let connector = TlsConnector::from(client_config(&certs.dir, None, ALPN_SQL).unwrap());
    let socket = TcpStream::connect(address).await.unwrap();
    let mut stream = connector.connect(server_name(&address.to_string()).unwrap(), socket).await.unwrap();
    stream.write_all(b"\0\0\0\x10\x04\xd2\x16\x2e\0\0\0\x01\0\0\0\x02").await.unwrap();
    stream.flush().await.unwrap();
    assert_eq!(soon("the end of the connection", stream.read_to_end(&mut Vec::new())).await.unwrap(), 0);
    server.node.stop().await.unwrap();
}

/// Starts a node on which one user may hold about 2.25 MiB of messages.
async fn small_node(change: impl FnOnce(&mut NodeConfig)) -> TestNode {
    start_initialized(|config| {
        enable_sql(config);
        (config.gateway.admission.limits.request_bytes, config.gateway.admission.in_flight_bytes_max) = (MIB, MIB);
        change(config);
    })
    .await
}

#[tokio::test]
async fn sql_message_that_exceeds_the_share_fails_alone() {
    let server = small_node(|_| {}).await;
    let client = connect(&server).await;
    let (fits, too_large) = ("x".repeat(MIB), "x".repeat(3 * MIB));
    let errors = [
        client.batch_execute(&format!("SELECT '{too_large}'")).await.unwrap_err(),
        client.execute("SELECT $1::text", &[&too_large]).await.unwrap_err(),
        client.execute("SELECT repeat('x', 3000000)", &[]).await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.code(), Some(&SqlState::OUT_OF_MEMORY), "{error:?}");
    }
    for _ in 0..3 {
        assert!(client.query_one("SELECT $1::text", &[&fits]).await.unwrap().get::<_, &str>(0) == fits);
    }
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn sql_connection_with_an_unfinished_large_message_is_closed() {
    let server = small_node(|config| config.gateway.admission.stall_timeout = Duration::from_millis(300)).await;
    let mut stream = TcpStream::connect(server.node.sql_address().unwrap()).await.unwrap();
    let startup = b"\0\0\0\x25\0\x03\0\0user\0root\0database\0flotilla\0\0";
    stream.write_all(&[&startup[..], b"Q\0\x10\0\0", &[b' '; 10_000]].concat()).await.unwrap();
    let mut output = Vec::new();
    soon("the end of the connection", stream.read_to_end(&mut output)).await.unwrap();
    let output = String::from_utf8_lossy(&output);
    assert!(output.contains("53200") && output.contains("incomplete"), "{output:?}");
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn watchdog_cancels_the_largest_consumers_and_spares_the_others() {
    let mut server = start_initialized(|config| {
        enable_sql(config);
        config.gateway.admission.stall_timeout = Duration::from_secs(3600);
    })
    .await;
    let (small, large) = (connect(&server).await, connect(&server).await);
    let cursor = "DECLARE c CURSOR WITH HOLD FOR SELECT repeat('x', 100000) || n FROM generate_series(1, 40) n";
    large.batch_execute(cursor).await.unwrap();
    let memory = ProcessMemory { limit: 1024 * MIB, used: Box::new(|| 1000 * MIB), purge: || {} };
    let _watchdog = server.node.watch_memory(memory).unwrap();
    eventually("the large session to end", async || large.is_closed().then_some(())).await;

    let channel = Channel::from_shared(format!("http://{}", server.node.client_address())).unwrap().connect_lazy();
    let status = soon("the upload to end", send_unfinished(channel, "/flotilla.v1.Kv/Put", 8 * MIB, 2 * MIB)).await;
    // On a stalled machine, the connection may close before the error has been sent.
    assert!(matches!(status.code(), Code::ResourceExhausted | Code::Unavailable), "{status}");
    small.batch_execute("SELECT 1").await.unwrap();
    server.kv.put(put("a", "1")).await.unwrap();
    server.node.stop().await.unwrap();
}
