//! Tests that transfers over a slow link outlast every timeout and keepalive, and that dead peers are still detected.

use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Batch, Client, Discovery, Options, ScanOptions, Span, TxnOptions};
use flotilla_node::config::GatewayConfig;
use flotilla_proto::v1::{self, kv_client::KvClient};
use tokio::time::timeout;

use crate::test_node::slow_link::{SLOW_BYTES, SlowLink};
use crate::test_node::{TIMEOUT, TestNode, ready_gateway, single_node_client, start_initialized, text};

const ROWS: usize = 100;
/// The rate of a client's link, at which a transfer takes 16 s. It must exceed the 32 KiB/s that timeouts allow for.
const CLIENT_BYTES_PER_SECOND: u32 = 50_000;
/// Shorter than a client's transfer, but long enough for a request to survive a stall of the machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);

async fn client_link(server: &TestNode) -> SlowLink {
    let link = SlowLink::to(server.node.client_address()).await;
    link.set_rate(CLIENT_BYTES_PER_SECOND);
    link
}

fn large_value() -> Bytes {
    vec![7; SLOW_BYTES].into()
}

/// Writes one large value, and rows of the same total size.
async fn load(server: &TestNode) -> Client {
    let client = single_node_client(&server.node).await;
    let row = |batch: Batch, n| batch.put(format!("row/{n}"), vec![7; SLOW_BYTES / ROWS]);
    client.batch((0..ROWS).fold(Batch::new(), row)).await.unwrap();
    client.put("large", large_value()).await.unwrap();
    client
}

/// Returns a client on a slow link of its own, whose timeouts are shorter than a transfer.
async fn slow_client(server: &TestNode) -> (Client, SlowLink) {
    let (link, mut options) = (client_link(server).await, Options::insecure());
    (options.timeout, options.attempt_timeout) = (REQUEST_TIMEOUT, Duration::from_secs(8));
    options.silence_timeout = REQUEST_TIMEOUT / 4;
    options.discovery = Discovery::Never;
    (Client::connect([link.address.to_string()], options).await.unwrap(), link)
}

/// Runs `transfer` on a slow link, and asserts that it needs no new connection, as it would after a timeout.
async fn completes(
    server: &TestNode,
    name: &str,
    transfer: impl AsyncFnOnce(&Client) -> Result<(), flotilla_client::Error>,
) {
    let (client, link) = slow_client(server).await;
    // On a busy machine, the client may replace its first connections.
    client.get("absent").await.unwrap();
    let connections = link.connections();
    transfer(&client).await.unwrap_or_else(|error| panic!("{name}: {error}"));
    assert_eq!(link.connections(), connections, "{name}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_transfers_last_as_long_as_they_make_progress() {
    let server = start_initialized(|config| config.gateway.admission.timeout = REQUEST_TIMEOUT).await;
    let direct = load(&server).await;
    let plain_scan = async {
        let link = client_link(&server).await;
        let mut kv = KvClient::connect(format!("http://{}", link.address)).await.unwrap();
        let request = v1::ScanRequest { start: text("row/"), end: Some(text("row0")), ..Default::default() };
        let mut chunks = kv.scan(request).await.unwrap().into_inner();
        assert_eq!(chunks.message().await.unwrap().unwrap().rows.len(), ROWS);
        kv.get(crate::test_node::get("absent")).await.unwrap();
        assert_eq!(link.connections(), 1, "plain scan");
    };
    let scan = completes(&server, "scan", async |client| {
        let rows = client.scan(Span::prefix("row/"), ScanOptions::default()).collect().await?;
        assert_eq!(rows.len(), ROWS);
        Ok(())
    });
    let get = completes(&server, "get", async |client| client.get("large").await.map(drop));
    let put = completes(&server, "put", async |client| client.put("put", large_value()).await.map(drop));
    let import = completes(&server, "puts on the shared stream", async |client| {
        let puts = (0..ROWS).map(|n| client.put(format!("import/{n}"), vec![7; SLOW_BYTES / ROWS]));
        futures::future::try_join_all(puts).await.map(drop)
    });
    let txn_put = completes(&server, "transactional put", async |client| {
        client.run(TxnOptions::default(), |txn| async move { txn.put("txn", large_value()).await }).await.map(drop)
    });
    let txn_get = completes(&server, "transactional get", async |client| {
        client.run(TxnOptions::default(), |txn| async move { txn.get("large").await }).await.map(drop)
    });
    let explicit_timeout = async {
        let (client, _link) = slow_client(&server).await;
        let client = client.with_timeout(Duration::from_secs(1));
        let scan = client.scan(Span::prefix("row/"), ScanOptions::default()).collect();
        let (scan, get, put) = tokio::join!(scan, client.get("large"), client.put("late", large_value()));
        assert!(scan.is_err() && get.is_err() && put.is_err());
    };
    let dead_client = async {
        let (client, link) = slow_client(&server).await;
        let txn = client.begin(TxnOptions::default()).await.unwrap();
        txn.get_for_update("locked").await.unwrap();
        link.freeze();
        let (unlocked, stuck) = tokio::join!(direct.put("locked", "1"), client.put("unsent", "1"));
        unlocked.expect("the lock of a dead client is released");
        stuck.expect_err("a dead node is detected");
    };
    let all =
        async { tokio::join!(plain_scan, scan, get, put, import, txn_put, txn_get, explicit_timeout, dead_client) };
    timeout(TIMEOUT, Box::pin(all)).await.unwrap();
    server.node.stop().await.unwrap();
}

/// Runs `transfer` through a gateway whose link to the node is slow, and asserts that its connections hold.
async fn completes_through_gateway(options: Options, transfer: impl AsyncFnOnce(&Client, &SlowLink)) {
    let link = SlowLink::listen().await;
    let server = start_initialized(|config| config.peer_advertise = Some(link.address.to_string())).await;
    link.set_target(server.node.peer_address());
    load(&server).await;
    let gateway = ready_gateway(GatewayConfig::local(vec![link.address.to_string()])).await;
    let client = Client::connect([gateway.client_address().to_string()], options).await.unwrap();
    client.put("small", "1").await.unwrap();
    // A scan waits for the bulk connection.
    client.scan(Span::prefix("absent/"), ScanOptions::default()).collect().await.unwrap();
    let connections = link.raft_connections();
    transfer(&client, &link).await;
    assert_eq!(link.raft_connections(), connections);
    gateway.stop().await.unwrap();
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_messages_do_not_break_a_slow_raft_connection() {
    let scan = completes_through_gateway(Options::insecure(), async |client, _| {
        assert_eq!(client.scan(Span::prefix("row/"), ScanOptions::default()).collect().await.unwrap().len(), ROWS);
    });
    let put = completes_through_gateway(Options::insecure(), async |client, _| {
        client.put("put", large_value()).await.unwrap();
    });
    tokio::join!(Box::pin(scan), Box::pin(put));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_value_crosses_a_slow_link_once() {
    // This takes 2.5 s in each direction, which is longer than the router's attempt timeout.
    const BYTES: usize = 250_000;
    let mut options = Options::insecure();
    options.attempt_timeout = options.timeout;
    let transfers = completes_through_gateway(options, async |client, link| {
        let before = link.bytes();
        client.put("value", vec![7; BYTES]).await.unwrap();
        let after_put = link.bytes();
        assert_eq!((after_put - before) / BYTES, 1, "copies of the request");
        assert_eq!(client.get("value").await.unwrap().unwrap().value.len(), BYTES);
        assert_eq!((link.bytes() - after_put) / BYTES, 1, "copies of the response");
    });
    Box::pin(transfers).await;
}
