//! Tests of how the SDK classifies real connection failures, and of the lifetime of its connections.

use std::time::Duration;

use flotilla_client::{Client, Error};
use tokio::net::{TcpListener, TcpStream};

use crate::fake::{Cluster, Fault};

/// Connects a client that makes one attempt per request, so that each error describes exactly one attempt.
async fn single_attempt_client(cluster: &Cluster) -> Client {
    let mut options = cluster.options();
    options.attempt_timeout = options.timeout;
    options.backoff_min = options.timeout * 2;
    options.backoff_max = options.backoff_min;
    Client::connect(cluster.addresses.clone(), options).await.unwrap()
}

fn is_refused(error: &Error) -> bool {
    matches!(error, Error::Unreachable { message } if message.contains("refused"))
}

#[tokio::test]
async fn write_is_not_sent_if_connection_is_refused() {
    for streams in [false, true] {
        let mut cluster = Cluster::start_for(1, streams).await;
        let client = single_attempt_client(&cluster).await;
        cluster.kill(0);
        // Let the channel notice that its old connection is gone.
        for tries in 1.. {
            let error = client.get("a").await.unwrap_err();
            if is_refused(&error) {
                break;
            }
            assert!(tries < 100, "{error:?}");
        }
        let put = client.put("a", "1").await.unwrap_err();
        assert!(is_refused(&put), "streams: {streams}, {put:?}");
        let transfer = client.transfer_leader(2, 3).await.unwrap_err();
        assert!(is_refused(&transfer), "{transfer:?}");
    }
}

#[tokio::test]
async fn write_is_ambiguous_if_connection_drops_after_sending() {
    for (streams, method) in [(false, "put"), (true, "put"), (false, "transfer")] {
        let mut cluster = Cluster::start_for(1, streams).await;
        let client = single_attempt_client(&cluster).await;
        cluster.inject([Fault::Hang]);
        let write = async {
            if method == "put" { client.put("a", "1").await.map(drop) } else { client.transfer_leader(2, 3).await }
        };
        let kill_after_receipt = async {
            while cluster.world().count(method) == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            cluster.kill(0);
        };
        let (result, ()) = tokio::join!(write, kill_after_receipt);
        let Err(Error::Ambiguous { request_id, message }) = result else { panic!("{method}, {streams}: {result:?}") };
        assert_eq!(request_id.is_some(), method == "put");
        let timed_out = message.contains("did not respond within") || message.contains("Timeout expired");
        assert!(!timed_out, "expected a connection error, not a timeout: {message}");
    }
}

#[tokio::test]
async fn dropping_the_client_closes_its_connection() {
    let cluster = Cluster::start(1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, node) = (listener.local_addr().unwrap().to_string(), cluster.addresses[0].clone());
    let proxy = tokio::spawn(async move {
        let (mut inbound, _) = listener.accept().await.unwrap();
        let mut outbound = TcpStream::connect(node).await.unwrap();
        // A reset closes the connection just as well as a clean shutdown.
        let _ = tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await;
    });
    let client = Client::connect([address], cluster.options()).await.unwrap();
    client.put("a", "1").await.unwrap();
    drop(client);
    tokio::time::timeout(Duration::from_secs(30), proxy).await.expect("the connection is still open").unwrap();
}
