//! Tests that run the `flotilla` binary with a low limit on open files.

use std::net::SocketAddr;
use std::path::Path;

use bytes::Bytes;
use flotilla_client::{Client, Options, Security};
use flotilla_security::authority::Validity;
use flotilla_security::tls::{ALPN_GRPC, ALPN_HTTP};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{HTTP2_HANDSHAKE, connect, health_client, read_until_closed, tls_config};
use crate::test_node::process::ProcessBuilder;
use crate::test_node::secure::{Certs, LIFETIME};
use crate::test_node::{Process, eventually};

const OPEN_FILES: usize = 1024;
/// The share of clients in `OPEN_FILES`.
const CLIENTS_MAX: usize = 192;

fn limited_node(store: &Path, certs: Option<&Certs>) -> ProcessBuilder {
    let node = Process::node(store)
        .open_files(OPEN_FILES)
        .option("support-duration", "10s")
        .option("http-advertise", "uncovered.example:1")
        // No idle connection times out, so only the limits protect the node.
        .option("handshake-timeout", "1h");
    if let Some(certs) = certs { node.certs(certs) } else { node }
}

/// Scrapes the metrics on a new connection, and returns the value of one series.
async fn metric(http: SocketAddr, certs: Option<&Certs>, series: &str) -> f64 {
    let tls = certs.map(|certs| tls_config(&certs.dir, Some(&certs.dir.join("client.metrics")), ALPN_HTTP));
    let mut socket = connect(http, tls).await.unwrap();
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    let text = read_until_closed(socket).await;
    let value = text.lines().find_map(|line| line.strip_prefix(series));
    value.unwrap_or_else(|| panic!("no {series} in: {text}")).trim().parse().unwrap()
}

async fn assert_survives_idle_connections(certs: Option<&Certs>) {
    let dir = tempfile::tempdir().unwrap();
    let node = limited_node(dir.path(), certs).start().await;
    let (clients, peers, http) = (node.client_address(), node.peer_address(), node.http_address());
    let wait_for_rejection = async |port: &str, reason: &str| {
        let series = format!("flotilla_connections_rejected_total{{port=\"{port}\",reason=\"{reason}\"}}");
        eventually(&series, async || (metric(http, certs, &series).await > 0.0).then_some(())).await;
    };

    // Each port alone gets more silent connections than the process has descriptors.
    let mut silent = Vec::new();
    for address in [clients, peers, http] {
        for _ in 0..OPEN_FILES + 10 {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
    }
    // A peer, a scrape and a client still get in.
    let tls = certs.map(|certs| tls_config(&certs.dir, Some(&certs.dir.join("node")), ALPN_GRPC));
    let mut peer = connect(peers, tls).await.unwrap();
    peer.write_all(HTTP2_HANDSHAKE).await.unwrap();
    peer.read_u8().await.unwrap();
    let options = || certs.map_or_else(Options::insecure, |certs| Options::secure(&certs.dir, "root"));
    let client = Client::connect([clients.to_string()], options()).await.unwrap();
    client.init().await.unwrap();
    eventually("the node to serve", || async { client.put(Bytes::from("first"), Bytes::new()).await.ok() }).await;
    for port in ["client", "peer", "http"] {
        wait_for_rejection(port, "evicted").await;
    }

    // Idle clients that have authenticated fill the port, and further ones are rejected.
    let security = certs.map_or(Security::Insecure, |certs| certs.security(Some("root")));
    let mut idle = Vec::new();
    while let Some(client) = health_client(clients, &security).await {
        idle.push(client);
        assert!(idle.len() < CLIENTS_MAX);
    }
    wait_for_rejection("client", "limit").await;
    assert_eq!(metric(http, certs, "flotilla_connections_limit{port=\"client\"}").await, CLIENTS_MAX as f64);

    // These writes need a new Raft log file and a new SST.
    let mut value = vec![0; 1 << 20];
    rand::fill(&mut value[..]);
    let value = Bytes::from(value);
    for n in 0..72 {
        client.put(Bytes::from(format!("key {n}")), value.clone()).await.unwrap();
    }
    drop(idle);
    eventually("a free slot", || health_client(clients, &security)).await;
    assert_eq!(node.status(), None);
    let log = node.final_log().await;
    assert_eq!(log.contains("running with --insecure"), certs.is_none(), "{log}");
    assert!(!log.contains("Too many open files"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_do_not_exhaust_the_descriptors() {
    // One after the other, because each needs more than 3,000 descriptors in this process.
    assert_survives_idle_connections(None).await;
    assert_survives_idle_connections(Some(&Certs::create())).await;
}

#[tokio::test]
async fn too_low_a_limit_is_a_startup_error() {
    let dir = tempfile::tempdir().unwrap();
    let log = Process::node(dir.path()).open_files(256).spawn().expect_exit(2).await;
    assert!(log.contains("ulimit -n"), "{log}");
}

#[tokio::test]
async fn invalid_new_file_keeps_the_previous_certificates() {
    let certs = Certs::create();
    let dir = tempfile::tempdir().unwrap();
    let node = limited_node(dir.path(), Some(&certs)).start().await;
    let http = node.http_address();
    let expiry = || metric(http, Some(&certs), "flotilla_certificate_expiry_timestamp_seconds{file=\"node.crt\"}");
    let first_expiry = expiry().await;
    let log = node.wait_for_text("does not cover").await;
    assert_eq!(log.matches("does not cover").count(), 1, "{log}");

    // Replace the file atomically, so that every reload finds the same contents.
    std::fs::write(certs.dir.join("new"), "not a certificate").unwrap();
    std::fs::rename(certs.dir.join("new"), certs.dir.join("node.crt")).unwrap();
    // Every scrape is a new handshake, so it shows that the previous certificate is still in use.
    let errors = || metric(http, Some(&certs), "flotilla_certificate_reload_errors_total");
    eventually("two failed reloads", || async { (errors().await >= 2.0).then_some(()) }).await;
    let log = node.wait_for_text("cannot reload the certificates").await;
    assert_eq!(log.matches("cannot reload the certificates").count(), 1, "{log}");

    certs.issue_node(&certs.dir, Validity::from_now(LIFETIME / 2));
    eventually("the new certificate", || async { (expiry().await < first_expiry).then_some(()) }).await;
}
