//! Users, grants and keyspaces on a secure node.

use etcd_client::{Channel, Client, ConnectOptions, Error, PutOptions, WatchOptions};
use flotilla_client::{Connector, Password};
use flotilla_etcd::{KeyRange, KeyspaceName};
use flotilla_proto::v1::{self, auth_client::AuthClient};
use tonic::Code;
use tonic::transport::Endpoint;

use super::{assert_fails, keys, next_response, next_revisions, port, wait_until_serving};
use crate::test_node::secure::{PASSWORD, SecureNode};
use crate::test_node::{TIMEOUT, eventually};

const DENIED: &str = "etcdserver: permission denied";

/// Starts a node with the keyspaces `a` and `b`, and the user `alice`, who may read and write `app/` in `a`.
async fn start() -> SecureNode {
    let cluster = SecureNode::start(|config| config.gateway.etcd = vec![port("a"), port("b")]).await;
    cluster.user("alice", &[]).await;
    AuthClient::new(cluster.channel(Some("root")).await).grant(grant("alice", "app/")).await.unwrap();
    for keyspace in ["a", "b"] {
        wait_until_serving(&connect(&cluster, keyspace, None, None).await.unwrap()).await;
    }
    cluster
}

/// Describes read and write access to `prefix` in the keyspace `a`.
fn grant(user: &str, prefix: &str) -> v1::GrantRequest {
    let span = "a".parse::<KeyspaceName>().unwrap().grant_span(&KeyRange::prefix(prefix.as_bytes()));
    v1::GrantRequest { request_id: None, name: user.to_owned(), read: true, write: true, span: Some(span.into()) }
}

/// Connects with the certificate of a user, with a user's password, or without credentials.
async fn connect(
    cluster: &SecureNode,
    keyspace: &str,
    certificate: Option<&str>,
    login: Option<(&str, &str)>,
) -> Result<Client, Error> {
    let ports = cluster.server.node.etcd_addresses();
    let (_, address) = ports.iter().find(|(name, _)| name.as_str() == keyspace).unwrap();
    let connector = Connector::new(&cluster.certs.security(certificate), TIMEOUT).await.unwrap();
    let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_with_connector_lazy(connector);
    let options = login.map(|(user, password)| ConnectOptions::new().with_user(user, password));
    Client::from_channel(Channel::Tonic(channel), options).await
}

#[tokio::test]
async fn keyspaces_have_their_own_revisions_and_grants() {
    let cluster = start().await;
    let mut alice = connect(&cluster, "a", Some("alice"), None).await.unwrap();
    for revision in [2, 3] {
        assert_eq!(alice.put("app/key", "value", None).await.unwrap().header().unwrap().revision(), revision);
    }
    assert_eq!(keys(&mut alice, "app/").await.unwrap(), ["app/key"]);
    assert_fails(keys(&mut alice, "app").await, Code::PermissionDenied, DENIED);
    assert_fails(alice.put("other", "value", None).await, Code::PermissionDenied, DENIED);
    assert_fails(alice.compact(2, None).await, Code::PermissionDenied, DENIED);

    let mut alice_in_b = connect(&cluster, "b", Some("alice"), None).await.unwrap();
    assert_fails(alice_in_b.put("app/key", "value", None).await, Code::PermissionDenied, DENIED);
    assert_fails(alice_in_b.lease_grant(600, None).await, Code::PermissionDenied, DENIED);
    let mut root_in_b = connect(&cluster, "b", Some("root"), None).await.unwrap();
    assert_eq!(root_in_b.put("app/b", "value", None).await.unwrap().header().unwrap().revision(), 2);
    assert_eq!(keys(&mut root_in_b, "app/").await.unwrap(), ["app/b"]);

    // Revoking the lease would delete a key that the other user may not write.
    cluster.user("bob", &[]).await;
    AuthClient::new(cluster.channel(Some("root")).await).grant(grant("bob", "bob/")).await.unwrap();
    let lease = alice.lease_grant(600, None).await.unwrap().id();
    alice.put("app/leased", "value", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    let mut bob = connect(&cluster, "a", Some("bob"), None).await.unwrap();
    assert_fails(bob.lease_revoke(lease).await, Code::PermissionDenied, DENIED);
    alice.lease_revoke(lease).await.unwrap();
}

#[tokio::test]
async fn passwords_are_exchanged_for_tokens() {
    let cluster = start().await;
    let mut stranger = connect(&cluster, "a", None, None).await.unwrap();
    assert!(stranger.member_list().await.unwrap().members()[0].client_urls()[0].starts_with("https://127.0.0.1:"));
    assert_fails(stranger.get("app/key", None).await, Code::InvalidArgument, "etcdserver: user name is empty");

    cluster.log_in("alice").await;
    let failed = "etcdserver: authentication failed, invalid user ID or password";
    assert_fails(connect(&cluster, "a", None, Some(("alice", "wrong"))).await, Code::InvalidArgument, failed);
    // The token takes precedence over the certificate.
    let mut alice = connect(&cluster, "a", Some("root"), Some(("alice", PASSWORD))).await.unwrap();
    alice.put("app/key", "value", None).await.unwrap();
    assert_fails(alice.put("other", "value", None).await, Code::PermissionDenied, DENIED);

    cluster.root.set_password("alice", Some(&Password::new("another long password").unwrap())).await.unwrap();
    assert_fails(alice.get("app/key", None).await, Code::Unauthenticated, "etcdserver: invalid auth token");
}

#[tokio::test]
async fn use_does_not_extend_the_lifetime_of_a_token() {
    let cluster = start().await;
    cluster.log_in("alice").await;
    let mut earlier = connect(&cluster, "a", None, Some(("alice", PASSWORD))).await.unwrap();
    cluster.root.set_setting("etcd.token_lifetime", "2s").await.unwrap();
    let alice = connect(&cluster, "a", None, Some(("alice", PASSWORD))).await.unwrap();
    let error = eventually("the token to expire", async || alice.clone().get("app/key", None).await.err()).await;
    assert_fails(Err::<(), _>(error), Code::Unauthenticated, "etcdserver: invalid auth token");
    earlier.get("app/key", None).await.unwrap();
}

#[tokio::test]
async fn revocation_cancels_a_watcher() {
    let cluster = start().await;
    let mut root = connect(&cluster, "a", Some("root"), None).await.unwrap();
    let mut alice = connect(&cluster, "a", Some("alice"), None).await.unwrap();
    let mut watch = alice.watch("app/", Some(WatchOptions::new().with_prefix())).await.unwrap();
    assert!(next_response(&mut watch).await.created());
    root.put("app/key", "visible", None).await.unwrap();
    assert_eq!(next_revisions(&mut watch, 1).await, [2]);

    AuthClient::new(cluster.channel(Some("root")).await).revoke(grant("alice", "app/key")).await.unwrap();
    root.put("app/key", "secret", None).await.unwrap();
    let response = next_response(&mut watch).await;
    assert!(response.canceled() && response.cancel_reason().contains(DENIED), "{response:?}");
    assert!(response.events().is_empty());
}
