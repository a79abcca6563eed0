//! Tests of a client whose only address is that of a TCP load balancer.

use std::collections::BTreeSet;

use flotilla_client::{Client, Discovery, Reason, TxnOptions};
use tokio::net::{TcpListener, TcpStream};

use crate::fake::{Cluster, Fault};

/// Connects through a load balancer that passes its first connection to node 0, its second to node 1, and so on.
async fn connect(cluster: &Cluster, discovery: Discovery) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, nodes) = (listener.local_addr().unwrap().to_string(), cluster.addresses.clone());
    tokio::spawn(async move {
        for node in nodes.iter().cycle() {
            let (mut inbound, _) = listener.accept().await.unwrap();
            let mut outbound = TcpStream::connect(node).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await });
        }
    });
    let mut options = cluster.options();
    options.discovery = discovery;
    Client::connect([address], options).await.unwrap()
}

/// Writes a few times, and returns the nodes that received the requests.
async fn nodes_used(cluster: &Cluster, client: &Client) -> BTreeSet<usize> {
    cluster.world().requests.clear();
    for _ in 0..5 {
        client.put("a", "1").await.unwrap();
    }
    cluster.world().requests.iter().map(|(node, ..)| *node).collect()
}

#[tokio::test]
async fn client_bypasses_a_load_balancer_only_if_told_to() {
    for streams in [false, true] {
        let cluster = Cluster::start_for(3, streams).await;
        cluster.world().leader = Some(2);
        let client = connect(&cluster, Discovery::Auto).await;
        assert_eq!(nodes_used(&cluster, &client).await, [0].into(), "streams: {streams}");
        let client = connect(&cluster, Discovery::Always).await;
        assert!(nodes_used(&cluster, &client).await.contains(&2), "streams: {streams}");
    }
}

#[tokio::test]
async fn retry_opens_a_new_connection_and_leaves_the_old_one_to_its_requests() {
    for streams in [false, true] {
        let cluster = Cluster::start_for(2, streams).await;
        let client = connect(&cluster, Discovery::Auto).await;
        let txn = client.begin(TxnOptions::default()).await.unwrap();
        txn.put("b", "1").await.unwrap();
        // The node rejects the request and keeps the connection open, as it does while it distrusts its clock.
        cluster.inject([Fault::Reject(Reason::NodeNotServing)]);
        client.put("a", "1").await.unwrap();
        assert_eq!(nodes_used(&cluster, &client).await, [1].into(), "streams: {streams}");
        txn.commit().await.unwrap();
    }
}
