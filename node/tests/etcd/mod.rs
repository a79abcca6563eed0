//! Tests of the etcd ports, with a client library that was written for etcd.

mod admin;
mod api;
mod json;
mod security;

use std::fmt::Debug;
use std::net::SocketAddr;

use etcd_client::{Client, Error, GetOptions, WatchResponse, WatchStream};
use flotilla_node::config::EtcdPortConfig;
use tonic::Code;

use crate::test_node::{eventually, ports, soon};

fn port(keyspace: &str) -> EtcdPortConfig {
    EtcdPortConfig { keyspace: keyspace.parse().unwrap(), listen: ports::ANY_PORT.to_owned(), advertise: None }
}

/// Connects to a port without TLS, and waits until it serves.
async fn connect(address: SocketAddr) -> Client {
    let client = Client::connect([address.to_string()], None).await.unwrap();
    wait_until_serving(&client).await;
    client
}

async fn wait_until_serving(client: &Client) {
    let has_leader = async || (client.clone().status().await.ok()?.leader() != 0).then_some(());
    eventually("the keyspace to have a sequencer", has_leader).await;
}

async fn keys(client: &mut Client, prefix: &str) -> Result<Vec<String>, Error> {
    let response = client.get(prefix, Some(GetOptions::new().with_prefix())).await?;
    Ok(response.kvs().iter().map(|kv| kv.key_str().unwrap().to_owned()).collect())
}

async fn next_response(watch: &mut WatchStream) -> WatchResponse {
    soon("a watch response", watch.message()).await.unwrap().unwrap()
}

/// Returns the revisions of the next `count` events.
async fn next_revisions(watch: &mut WatchStream, count: usize) -> Vec<i64> {
    let mut revisions = Vec::new();
    while revisions.len() < count {
        let response = next_response(watch).await;
        assert!(!response.canceled(), "{}", response.cancel_reason());
        revisions.extend(response.events().iter().map(|event| event.kv().unwrap().mod_revision()));
    }
    revisions
}

#[track_caller]
fn assert_fails<T>(result: Result<T, Error>, code: Code, text: impl AsRef<str> + Debug) {
    let Err(Error::GRpcStatus(status)) = result else { panic!("did not fail with {code:?} and {text:?}") };
    assert!(status.code() == code && status.message().contains(text.as_ref()), "{status:?} lacks {text:?}");
}
