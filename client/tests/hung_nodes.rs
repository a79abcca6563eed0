//! Tests that no single node can use up the deadline of a request.

use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, Discovery, Options, Reason, ScanOptions, Span, Swap, TxnOptions};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::fake::{Cluster, Fault};

/// Shorter than the default attempt timeout and the keepalive, so that neither can save a request.
const TIMEOUT: Duration = Duration::from_secs(3);

async fn connect(addresses: &[String]) -> Client {
    let mut options = Options::insecure();
    (options.timeout, options.discovery) = (TIMEOUT, Discovery::Never);
    Client::connect(addresses, options).await.unwrap()
}

/// Sends one request of the given kind.
async fn request(client: &Client, kind: &str) {
    match kind {
        "get" => drop(client.get("a").await.unwrap()),
        "put" => drop(client.put("a", "1").await.unwrap()),
        "large put" => drop(client.put("large", vec![0; 100 << 10]).await.unwrap()),
        "scan" => drop(client.scan(Span::prefix("a"), ScanOptions::default()).collect().await.unwrap()),
        "begin" => drop(client.begin(TxnOptions::default()).await.unwrap()),
        "nodes" => drop(client.nodes().await.unwrap()),
        "transfer" => client.transfer_leader(2, 3).await.unwrap(),
        "mismatch" => {
            let swap = client.compare_and_swap("none", Some(Bytes::from_static(b"x")), None).await;
            assert_eq!(swap.unwrap(), Swap::Mismatch(None));
        }
        _ => panic!("unknown kind {kind}"),
    }
}

/// Each client sends two requests, of which round-robin gives one to the stopped node.
#[tokio::test]
async fn every_kind_of_request_gets_past_a_stopped_node() {
    let cluster = Cluster::start(2).await;
    let kinds = ["get", "put", "large put", "scan", "begin", "nodes", "transfer"];
    let mut clients = Vec::new();
    for kind in kinds {
        let client = connect(&cluster.addresses).await;
        // Open the connections to both nodes.
        request(&client, "get").await;
        request(&client, "get").await;
        clients.push((Some(client), kind));
    }
    // On a new connection, a write is not even ambiguous.
    clients.extend(kinds.into_iter().chain(["mismatch"]).map(|kind| (None, kind)));
    let _stopped = cluster.stop(0);
    let mut requests = JoinSet::new();
    for (client, kind) in clients {
        let addresses = cluster.addresses.clone();
        requests.spawn(async move {
            let client = if let Some(client) = client { client } else { connect(&addresses).await };
            request(&client, kind).await;
            request(&client, kind).await;
        });
    }
    requests.join_all().await;
    assert_eq!(cluster.world().count("transfer"), 4);
}

#[tokio::test]
async fn transaction_is_rerun_if_its_gateway_stops() {
    let cluster = Cluster::start(2).await;
    let client = connect(&cluster.addresses).await;
    let mut stopped = None;
    let committed = client.run(TxnOptions::default(), |txn| {
        stopped.get_or_insert_with(|| {
            let gateway = cluster.world().requests.last().unwrap().0;
            cluster.stop(gateway)
        });
        async move { txn.get("a").await }
    });
    assert_eq!(committed.await.unwrap().attempts, 2);
}

/// The node responds to health checks, as one does that has just been cut off from its peers.
#[tokio::test]
async fn second_node_is_tried_after_half_of_the_timeout() {
    let cluster = Cluster::start(2).await;
    let client = connect(&cluster.addresses).await;
    cluster.inject([Fault::Hang]);
    client.put("a", "1").await.unwrap();
    let world = cluster.world();
    let [(first, _, id), (second, _, same_id)] = &world.requests[..] else { panic!("{:?}", world.requests) };
    assert!(first != second && id == same_id);
}

#[tokio::test]
async fn comparison_that_waits_on_a_working_node_is_sent_once() {
    let cluster = Cluster::start(2).await;
    let client = connect(&cluster.addresses).await;
    cluster.inject([Fault::Hang]);
    assert!(client.compare_and_swap("a", None, None).await.unwrap_err().is_ambiguous());
    assert_eq!(cluster.world().count("cas"), 1);
}

/// Runs `operation`, a request of the given `kind`. Its first attempt reaches its node only after the second has been
/// sent, and the second never gets a response.
async fn with_overdue_attempt<T>(
    cluster: &Cluster,
    client: &Client,
    kind: &'static str,
    operation: impl Future<Output = T>,
) -> T {
    cluster.world().leader = Some(0);
    request(client, "get").await;
    request(client, "get").await;
    let stopped = cluster.stop(0);
    cluster.inject([Fault::Hang]);
    let resume = async {
        while cluster.world().count(kind) == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(stopped);
    };
    tokio::join!(operation, resume).0
}

#[tokio::test]
async fn overdue_attempt_can_still_succeed() {
    let cluster = Cluster::start(2).await;
    let client = connect(&cluster.addresses).await;
    with_overdue_attempt(&cluster, &client, "put", request(&client, "put")).await;
    let nodes: Vec<_> = cluster.world().requests.iter().filter(|sent| sent.1 == "put").map(|sent| sent.0).collect();
    assert_eq!(nodes, [1, 0]);
}

#[tokio::test]
async fn failed_comparison_of_an_overdue_attempt_is_ambiguous_while_the_next_is_in_flight() {
    let cluster = Cluster::start(2).await;
    let client = connect(&cluster.addresses).await;
    let swap = client.compare_and_swap("a", Some(Bytes::from_static(b"x")), None);
    let swap = with_overdue_attempt(&cluster, &client, "cas", swap).await;
    assert!(swap.unwrap_err().is_ambiguous());
    assert_eq!(cluster.world().count("cas"), 2);
}

#[tokio::test]
async fn rejection_is_reported_if_the_deadline_cuts_off_the_last_attempt() {
    let cluster = Cluster::start(1).await;
    let client = connect(&cluster.addresses).await;
    cluster.inject([Fault::Reject(Reason::NodeNotServing), Fault::Hang]);
    let error = client.get("a").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::NodeNotServing), "{error}");
}

#[tokio::test]
async fn connection_that_was_merely_slow_stays_in_use() {
    let cluster = Cluster::start(1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, node) = (listener.local_addr().unwrap().to_string(), cluster.addresses[0].clone());
    // Only the first connection is served, and only after the client has opened a second.
    tokio::spawn(async move {
        let ((mut first, _), _second) = (listener.accept().await.unwrap(), listener.accept().await.unwrap());
        tokio::io::copy_bidirectional(&mut first, &mut TcpStream::connect(node).await.unwrap()).await
    });
    connect(&[address]).await.put("a", "1").await.unwrap();
}
