//! Gateways in front of a cluster whose nodes come and go.

use std::time::Duration;

use flotilla_client::{
    Batch, Branch, Client, HistoricalRead, Options, Protect, ScanOptions, Span, Transact, TxnOptions,
};
use flotilla_node::config::GatewayConfig;
use flotilla_node::run::Gateway;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{self, JobState};
use flotilla_types::{KeySpan, keys};
use tokio_util::sync::CancellationToken;

use crate::lifecycle::traffic;
use crate::test_node::{Cluster, Process, TIMEOUT, eventually, flotilla, get, ready_gateway, soon};

async fn connect(gateway: &Gateway) -> Client {
    Client::connect([gateway.client_address().to_string()], Options::insecure()).await.unwrap().with_timeout(TIMEOUT)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_serve_all_requests_while_nodes_come_and_go() {
    let mut cluster = Cluster::of_three().await;
    let join = cluster.running[&1].peer_address().to_string();
    let config = GatewayConfig::local(vec![join.clone()]);
    let (gateway, other) = tokio::join!(ready_gateway(config.clone()), ready_gateway(config));
    let client = connect(&gateway).await;
    let right = client.split(&keys::user(b"m")).await.unwrap().right.unwrap().range_id;
    every_operation_works(&client).await;
    administration_works(&client, &gateway).await;
    deadlock_between_gateways_is_broken(&client, &connect(&other).await).await;
    other.stop().await.unwrap();

    let stop = CancellationToken::new();
    let writer = tokio::spawn(traffic(client.clone(), "x".to_owned(), stop.clone()));
    let is_live =
        async |id| client.nodes().await.ok()?.iter().any(|node| node.node_id == id && node.live).then_some(());

    // A node joins, receives the leader of the range with the traffic, and is killed.
    let dir = tempfile::tempdir().unwrap();
    let fourth = Process::node(dir.path()).option("join", &join).start().await;
    eventually("the gateway to reach the new node", async || is_live(4).await).await;
    eventually("the new node to lead", async || {
        client.change_replicas(right, vec![1, 2, 4], Vec::new()).await.ok()?;
        client.transfer_leader(right, 4).await.ok()
    })
    .await;
    client.put("y", "before the kill").await.unwrap();
    fourth.kill().await;
    assert_eq!(client.get("y").await.unwrap().unwrap().value, "before the kill");

    // It is removed.
    let job = client.decommission_nodes(&[4], true).await.unwrap()[0].job_id.unwrap();
    assert_eq!(soon("the job", client.wait_for_job(job, |_| {})).await.unwrap().state(), JobState::Succeeded);
    assert_eq!(client.nodes().await.unwrap().len(), 3);

    // The only node in --join returns at another address.
    cluster.stop(1).await;
    eventually("the gateway to lose the node", async || is_live(1).await.is_none().then_some(())).await;
    cluster.restart(1).await;
    eventually("the gateway to find the new address", async || is_live(1).await).await;

    stop.cancel();
    assert!(writer.await.unwrap() > 0);
    gateway.stop().await.unwrap();
    cluster.shut_down().await;
}

async fn every_operation_works(client: &Client) {
    let written_at = client.put("a", "1").await.unwrap();
    client.compare_and_swap("a", Some("1".into()), Some("2".into())).await.unwrap();
    assert_eq!(client.get_at("a", written_at).await.unwrap().unwrap().value, "1");
    assert_eq!(client.increment("n", 5).await.unwrap(), 5);
    client.batch(Batch::new().put("b", "3").put("o", "4")).await.unwrap();
    let transact = Transact::new().compare("a", Some("2".into())).success(Branch::new().put("c", "5").delete("n"));
    assert!(client.transact(transact).await.unwrap().succeeded);
    client.delete("b").await.unwrap();
    let strict = TxnOptions { strict: true, causality_token: Some(written_at), ..TxnOptions::default() };
    let moved = client.run(strict, |txn| async move { txn.put("p", txn.get("a").await?.unwrap().value).await });
    let committed_at = moved.await.unwrap().timestamp;
    let rows = client.scan(Span::all(), ScanOptions::default()).collect().await.unwrap();
    assert_eq!(rows.into_iter().map(|row| row.key).collect::<Vec<_>>(), ["a", "c", "o", "p"]);
    assert_eq!(client.delete_range(Span::all()).await.unwrap(), 4);
    let historical = TxnOptions { historical: Some(HistoricalRead::At(committed_at)), ..TxnOptions::default() };
    let read = client.run(historical, |txn| async move { txn.get("p").await }).await.unwrap();
    assert_eq!(read.value.unwrap().value, "2");
}

async fn administration_works(client: &Client, gateway: &Gateway) {
    let address = gateway.client_address();
    let response = KvClient::connect(format!("http://{address}")).await.unwrap().get(get("a")).await.unwrap();
    assert_eq!(v1::RangeLeader::from_metadata(response.metadata()), None, "a gateway gives no leader hints");
    assert_eq!(client.nodes().await.unwrap().len(), 3, "gateways are not nodes");
    assert!(client.ranges(&KeySpan::ALL, 0).await.unwrap().iter().any(|range| range.leaseholder.is_some()));
    let mut agree = Vec::new();
    client.checksum(Some(1), |range| agree.push(range.agree)).await.unwrap();
    assert_eq!(agree, [true]);
    let protect = Protect { spans: Vec::new(), timestamp: None, lifetime: Duration::from_secs(60), owner: "t".into() };
    let protection = client.protect(protect).await.unwrap();
    assert_eq!(client.protections().await.unwrap(), [protection]);

    client.set_setting("gc.ttl", "2h").await.unwrap();
    let events = client.events(v1::EventsRequest { kind: Some("setting.changed".into()), ..Default::default() }).await;
    assert!(events.unwrap().iter().any(|event| event.node_id == 0 && event.message.contains("gc.ttl")));
    let span = KeySpan::point(keys::user(b"policy"));
    client.set_policy(Some(&span), v1::Policy { replicas: 3, ..Default::default() }, &["replicas"]).await.unwrap();
    assert_eq!(client.policies().await.unwrap().len(), 2);
    assert!(client.delete_policy(&span).await.unwrap());
    client.placement_status().await.unwrap();
    client.can_stop(&[1]).await.unwrap();

    let txn = client.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).await.unwrap();
    txn.put("listed", "value").await.unwrap();
    let (code, text) = flotilla(address, "txn ls").await;
    assert!(code == 0 && text.contains("/user/listed"), "{text}");
    txn.rollback().await.unwrap();
}

async fn deadlock_between_gateways_is_broken(one: &Client, other: &Client) {
    let (first, second) =
        tokio::try_join!(one.begin(TxnOptions::default()), other.begin(TxnOptions::default())).unwrap();
    first.get_for_update("d").await.unwrap();
    second.get_for_update("q").await.unwrap();
    let (first_result, second_result) = tokio::join!(first.get_for_update("q"), second.get_for_update("d"));
    assert_ne!(first_result.is_ok(), second_result.is_ok(), "{first_result:?}, {second_result:?}");
}
