//! Tests that run the `flotilla` binary with a low limit on open files.

use std::net::SocketAddr;
use std::process::Stdio;

use bytes::Bytes;
use flotilla_client::{Client, Options, Security};
use flotilla_security::authority::Validity;
use flotilla_security::tls::{ALPN_GRPC, ALPN_HTTP};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use super::{HTTP2_HANDSHAKE, connect, health_client, read_until_closed, tls_config};
use crate::test_node::eventually;
use crate::test_node::secure::{Certs, LIFETIME};

const OPEN_FILES: usize = 1024;
/// The share of clients in `OPEN_FILES`.
const CLIENTS_MAX: usize = 192;

/// A node in a child process.
struct Process {
    child: Child,
    dir: tempfile::TempDir,
}

impl Process {
    fn start(open_files: usize, certs: Option<&Certs>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", &format!("ulimit -n {open_files} && exec \"$@\""), "sh", env!("CARGO_BIN_EXE_flotilla")]);
        command.args(["start", "--log-format=json", "--disk-reserve=64MiB", "--support-duration=10s"]);
        command.args(["--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0", "--http=127.0.0.1:0"]);
        command.arg("--http-advertise=uncovered.example:1");
        // No idle connection times out, so only the limits protect the node.
        command.args(["--handshake-timeout=1h", "--store"]).arg(dir.path().join("store"));
        match certs {
            Some(certs) => command.arg("--certs-dir").arg(&certs.dir),
            None => command.arg("--insecure"),
        };
        command.env_remove("FLOTILLA_INSECURE").env_remove("RUST_LOG").stdin(Stdio::null());
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        Self { child: command.stderr(log).kill_on_drop(true).spawn().unwrap(), dir }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    /// Returns the addresses of the client, peer and HTTP ports.
    async fn addresses(&self) -> [SocketAddr; 3] {
        let listening = || async {
            let log = self.log();
            serde_json::from_str(log.lines().find(|line| line.contains("node is listening"))?).ok()
        };
        let line: serde_json::Value = eventually("the node to listen", listening).await;
        ["clients", "peers", "http"].map(|port| line["fields"][port].as_str().unwrap().parse().unwrap())
    }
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
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let mut node = Process::start(OPEN_FILES, certs);
    let [clients, peers, http] = node.addresses().await;
    let rejected = async |port: &str, reason: &str| {
        let series = format!("flotilla_connections_rejected_total{{port=\"{port}\",reason=\"{reason}\"}}");
        metric(http, certs, &series).await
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
        assert!(rejected(port, "evicted").await > 0.0, "{port}");
    }

    // Idle clients that have authenticated fill the port, and further ones are rejected.
    let security = certs.map_or(Security::Insecure, |certs| certs.security(Some("root")));
    let mut idle = Vec::new();
    while let Some(client) = health_client(clients, &security).await {
        idle.push(client);
        assert!(idle.len() < CLIENTS_MAX);
    }
    assert!(rejected("client", "limit").await > 0.0);
    assert_eq!(metric(http, certs, "flotilla_connections_limit{port=\"client\"}").await, CLIENTS_MAX as f64);

    // These writes need a new Raft log file and a new SST.
    let mut value = vec![0; 1 << 20];
    rand::fill(&mut value[..]);
    let value = Bytes::from(value);
    for n in 0..72 {
        client.put(Bytes::from(format!("key {n}")), value.clone()).await.unwrap();
    }
    assert!(node.child.try_wait().unwrap().is_none(), "{}", node.log());
    assert_eq!(node.log().contains("running with --insecure"), certs.is_none(), "{}", node.log());
    assert!(!node.log().contains("Too many open files"), "{}", node.log());
    drop(idle);
    eventually("a free slot", || health_client(clients, &security)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_do_not_exhaust_the_descriptors() {
    // One after the other, because each needs more than 3,000 descriptors in this process.
    assert_survives_idle_connections(None).await;
    assert_survives_idle_connections(Some(&Certs::create())).await;
}

#[tokio::test]
async fn too_low_a_limit_is_a_startup_error() {
    let mut node = Process::start(256, None);
    assert_eq!(node.child.wait().await.unwrap().code(), Some(2));
    assert!(node.log().contains("ulimit -n"), "{}", node.log());
}

#[tokio::test]
async fn invalid_new_file_keeps_the_previous_certificates() {
    let certs = Certs::create();
    let node = Process::start(OPEN_FILES, Some(&certs));
    let [_, _, http] = node.addresses().await;
    let expiry = || metric(http, Some(&certs), "flotilla_certificate_expiry_timestamp_seconds{file=\"node.crt\"}");
    let first_expiry = expiry().await;
    assert_eq!(node.log().matches("does not cover").count(), 1, "{}", node.log());

    std::fs::write(certs.dir.join("node.crt"), "not a certificate").unwrap();
    // Every scrape is a new handshake, so it shows that the previous certificate is still in use.
    let errors = || metric(http, Some(&certs), "flotilla_certificate_reload_errors_total");
    eventually("two failed reloads", || async { (errors().await >= 2.0).then_some(()) }).await;
    assert_eq!(node.log().matches("cannot reload the certificates").count(), 1, "{}", node.log());

    certs.issue_node(&certs.dir, Validity::from_now(LIFETIME / 2));
    eventually("the new certificate", || async { (expiry().await < first_expiry).then_some(()) }).await;
}
