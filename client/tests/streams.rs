//! Tests of the shared operation stream, with injected faults.

use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, Error, Options, Reason, ScanOptions, Span};
use tokio::task::JoinSet;

use crate::fake::{Cluster, Fault};

/// Increments a counter from `times` concurrent tasks.
async fn count(client: &Client, times: usize) {
    let mut callers = JoinSet::new();
    for _ in 0..times {
        let client = client.clone();
        callers.spawn(async move { client.increment("n", 1).await.unwrap() });
    }
    callers.join_all().await;
}

async fn counted(client: &Client) -> i64 {
    i64::from_be_bytes(client.get("n").await.unwrap().unwrap().value[..].try_into().unwrap())
}

#[tokio::test]
async fn concurrent_operations_are_batched() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    count(&client, 200).await;
    assert_eq!(counted(&client).await, 200);
    let messages: Vec<usize> = cluster.world().messages.iter().map(|(_, operations)| *operations).collect();
    assert_eq!(messages, [200, 1]);
}

#[tokio::test]
async fn broken_stream_neither_loses_nor_duplicates_writes() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client().await;
    for fault in [Fault::LoseResponse, Fault::LoseRequest, Fault::EndStream, Fault::Hang] {
        cluster.inject([fault]);
        count(&client, 50).await;
    }
    assert_eq!(counted(&client).await, 200);
}

#[tokio::test]
async fn cleanly_ended_stream_is_not_ambiguous() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    for (fault, ambiguous) in [(Fault::EndStream, false), (Fault::LoseRequest, true)] {
        cluster.inject([fault, Fault::Reject(Reason::DiskFull)]);
        assert_eq!(client.put("a", "1").await.unwrap_err().is_ambiguous(), ambiguous, "{fault:?}");
    }
}

#[tokio::test]
async fn large_operations_bypass_the_stream() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    client.put("a", vec![0; 1 << 20]).await.unwrap();
    let world = cluster.world();
    assert_eq!((world.count("put"), world.messages.len()), (1, 0));
}

#[tokio::test]
async fn oversized_response_fails_only_its_own_operation() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    client.put("large", vec![0; 1 << 20]).await.unwrap();
    let mut options = Options::insecure();
    options.message_bytes_max = 64 << 10;
    let narrow = Client::connect(cluster.addresses.clone(), options).await.unwrap();
    for _ in 0..5 {
        let (read, ()) = tokio::join!(narrow.get("large"), count(&narrow, 50));
        assert!(matches!(read, Err(Error::Failed { .. })), "{read:?}");
    }
    assert_eq!(counted(&client).await, 250);
}

#[tokio::test]
async fn operations_go_to_the_leader_until_it_dies() {
    for streams in [true, false] {
        let mut cluster = Cluster::start_for(3, streams).await;
        cluster.world().leader = Some(2);
        let client = cluster.client().await;
        for _ in 0..20 {
            client.put("a", "1").await.unwrap();
        }
        let requests: Vec<usize> = cluster.world().requests.iter().map(|(node, ..)| *node).collect();
        assert!(requests[2..].iter().all(|node| *node == 2), "{requests:?}");
        cluster.kill(2);
        client.put("a", "2").await.unwrap();
        assert_eq!(client.get("a").await.unwrap().unwrap().value, Bytes::from_static(b"2"));
    }
}

#[tokio::test]
async fn scans_go_to_the_leader() {
    let cluster = Cluster::start(3).await;
    cluster.world().leader = Some(2);
    let client = cluster.client().await;
    for _ in 0..10 {
        client.scan(Span::all(), ScanOptions::default()).collect().await.unwrap();
    }
    let requests = cluster.world().requests.clone();
    let nodes: Vec<usize> = requests.iter().filter(|request| request.1 == "scan").map(|request| request.0).collect();
    assert!(nodes[2..].iter().all(|node| *node == 2), "{nodes:?}");
}

#[tokio::test]
async fn cancelled_operation_does_not_break_the_stream() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    cluster.inject([Fault::Hang]);
    let received = async {
        while cluster.world().count("put") == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        done = client.put("a", "1") => panic!("{done:?}"),
        () = received => {}
    }
    count(&client, 10).await;
    assert_eq!(counted(&client).await, 10);
}
