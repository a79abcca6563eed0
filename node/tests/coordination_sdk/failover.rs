//! Watches, sessions and waiting requests when their node stops or hangs.

use std::net::SocketAddr;
use std::time::Duration;

use flotilla_client::{Client, Discovery, Options, SessionState, Span, WatchOptions};
use flotilla_node::config::GatewayConfig;
use flotilla_node::run::Node;
use flotilla_proto::v1;
use flotilla_proto::v1::locks_client::LocksClient;
use flotilla_proto::v1::sessions_client::SessionsClient;
use tonic::transport::Channel;

use super::{LONG_TTL, events, wait_for_waiters};
use crate::test_node::slow_link::SlowLink;
use crate::test_node::{ready_gateway, single_node_client, soon, start_initialized};

/// Long enough that a session survives a failover and a stall of the machine.
const TTL_MS: u64 = 10_000;

/// Returns a client that has to use `first`, because its other address hangs until that link gets a target.
async fn client_with_spare(first: SocketAddr) -> (Client, SlowLink) {
    let (spare, mut options) = (SlowLink::listen().await, Options::insecure());
    options.discovery = Discovery::Never;
    (Client::connect([first.to_string(), spare.address.to_string()], options).await.unwrap(), spare)
}

fn channel(address: SocketAddr) -> Channel {
    Channel::from_shared(format!("http://{address}")).unwrap().connect_lazy()
}

/// Waits until the cluster has expired a new session without keepalives. An older session with the same TTL can only
/// outlast it by being renewed.
async fn outlast_a_session(client: &Client, address: SocketAddr) {
    let create = v1::CreateSessionRequest { ttl_ms: TTL_MS, request_id: None };
    let session = SessionsClient::new(channel(address)).create(create).await.unwrap().into_inner().session;
    let acquire = v1::AcquireRequest { name: "expiry".to_owned(), session, ..Default::default() };
    assert!(LocksClient::new(channel(address)).acquire(acquire).await.unwrap().into_inner().fence.is_some());
    drop(soon("a session to expire", client.session(LONG_TTL).await.unwrap().lock("expiry")).await.unwrap());
}

/// Starts a watch, an observer, a session and a wait for a lock through `first`, and checks that all of them continue
/// through `survivor` after `fault`.
async fn continues_after(first: SocketAddr, survivor: &Node, fault: impl Future<Output = ()>) {
    let ((client, spare), other) = (client_with_spare(first).await, single_node_client(survivor).await);
    let holder = other.session(LONG_TTL).await.unwrap().campaign("leader", "old").await.unwrap();
    let mut watch = client.watch(Span::prefix("k"), WatchOptions::default()).await.unwrap();
    let mut observer = client.observe_lock("leader");
    assert_eq!(observer.next().await.unwrap().holder.unwrap().value, "old");
    let session = client.session(Duration::from_millis(TTL_MS)).await.unwrap();
    let waiter = tokio::spawn(async move { session.campaign("leader", "new").await.unwrap() });
    wait_for_waiters(&other, "leader", 1).await;
    other.put("k1", "").await.unwrap();
    let mut seen = events(&mut watch, 1).await;
    other.put("k2", "").await.unwrap();

    spare.set_target(survivor.client_address());
    fault.await;
    other.put("k3", "").await.unwrap();
    let hand_over = async {
        outlast_a_session(&other, survivor.client_address()).await;
        holder.release().await.unwrap();
        soon("the lock", waiter).await.unwrap()
    };
    let (rest, state, guard) = tokio::join!(events(&mut watch, 2), soon("a leader", observer.next()), hand_over);
    seen.extend(rest);
    assert_eq!(seen.iter().map(|event| &event.key).collect::<Vec<_>>(), ["k1", "k2", "k3"]);
    assert_eq!(state.unwrap().holder.unwrap().token, guard.fence().token);
    client.fenced(guard.fence()).put("k4", "").await.unwrap();
    assert_eq!(events(&mut watch, 1).await[0].key, "k4");
}

/// The cases run concurrently, because they mostly wait for TTLs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_fail_over() {
    tokio::join!(
        Box::pin(client_continues_when_its_gateway_stops()),
        Box::pin(client_continues_when_its_node_hangs()),
        Box::pin(session_ends_only_when_the_cluster_says_so()),
    );
}

async fn client_continues_when_its_gateway_stops() {
    let server = start_initialized(|_| {}).await;
    let gateway = ready_gateway(GatewayConfig::local(vec![server.node.peer_address().to_string()])).await;
    continues_after(gateway.client_address(), &server.node, async { gateway.stop().await.unwrap() }).await;
    server.node.stop().await.unwrap();
}

async fn client_continues_when_its_node_hangs() {
    let server = start_initialized(|_| {}).await;
    let link = SlowLink::to(server.node.client_address()).await;
    continues_after(link.address, &server.node, async { link.freeze() }).await;
    drop(link);
    server.node.stop().await.unwrap();
}

async fn session_ends_only_when_the_cluster_says_so() {
    let server = start_initialized(|_| {}).await;
    let address = server.node.client_address();
    let link = SlowLink::to(address).await;
    let (client, spare) = client_with_spare(link.address).await;
    let session = client.session(Duration::from_millis(TTL_MS)).await.unwrap();
    link.freeze();
    SessionsClient::new(channel(address)).close(v1::CloseSessionRequest { session: session.id() }).await.unwrap();
    soon("the TTL to run out", session.unconfirmed()).await;
    assert_eq!(session.state(), SessionState::Unconfirmed);

    spare.set_target(address);
    soon("the end of the session", session.ended()).await;
    assert_eq!((session.state(), session.confirmed().await), (SessionState::Ended, false));
    drop(link);
    server.node.stop().await.unwrap();
}
