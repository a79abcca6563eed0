//! What one user can learn about, or do to, the requests of another.

use bytes::Bytes;
use flotilla_client::{Access, Outcome, Reason, Span, TxnHandle, TxnOptions};
use flotilla_proto::v1;
use flotilla_types::RequestId;

use super::{SecureNode, assert_rejected};
use crate::test_node::text;

#[tokio::test]
async fn request_ids_and_handles_belong_to_their_user() {
    let cluster = SecureNode::start(|_| {}).await;
    let grants = [(Access::ReadWrite, Span::prefix("shared/"))];
    let (alice, mallory) = (cluster.user("alice", &grants).await, cluster.user("mallory", &grants).await);

    let now = alice.put("shared/start", "").await.unwrap();
    let id = RequestId::new(now.wall / 1_000_000, 7, 7);
    for _ in 0..2 {
        // Each user's first attempt is applied, and the second returns the result of that user's first.
        for (client, expected) in [(&mallory, 1), (&alice, 2), (&cluster.root, 3)] {
            assert_eq!(client.resuming(id).increment("shared/counter", 1).await.unwrap(), expected);
        }
    }

    let txn = alice.begin(TxnOptions::default()).await.unwrap();
    txn.put("shared/key", "value").await.unwrap();
    let handle = txn.handle().await.unwrap();
    assert_rejected(mallory.outcome(&handle).await, Reason::PermissionDenied);
    // The last field of a handle is what ties it to its user. Mallory tries that of one of her own.
    let own = mallory.begin(TxnOptions::default()).await.unwrap();
    own.put("shared/own", "value").await.unwrap();
    let own = own.handle().await.unwrap();
    let split = |handle: &TxnHandle| handle.as_bytes().len() - 20;
    let forged = [&handle.as_bytes()[..split(&handle)], &own.as_bytes()[split(&own)..][..16]].concat();
    assert_rejected(mallory.outcome(&with_checksum(forged)).await, Reason::PermissionDenied);
    // She cannot create a transaction record outside her grants either.
    let mut moved = own.as_bytes()[..own.as_bytes().len() - 4].to_vec();
    let anchor = moved.windows(6).position(|bytes| bytes == b"shared").unwrap();
    moved[anchor] = b'x';
    assert_rejected(mallory.outcome(&with_checksum(moved)).await, Reason::PermissionDenied);

    let committed = txn.commit().await.unwrap();
    assert_eq!(alice.outcome(&handle).await.unwrap(), Outcome::Committed(committed));
}

fn with_checksum(mut handle: Vec<u8>) -> TxnHandle {
    handle.extend(crc32c::crc32c(&handle).to_be_bytes());
    TxnHandle::new(handle.into())
}

#[tokio::test]
async fn conflict_names_no_key_outside_the_grants() {
    let cluster = SecureNode::start(|_| {}).await;
    let prefixes = ["a/", "y/", "z/"];
    let grants = prefixes.map(|prefix| (Access::ReadWrite, Span::prefix(prefix)));
    let alice = cluster.user("alice", &grants).await;
    let txn = alice.begin(TxnOptions::default()).await.unwrap();
    // So many long keys that the transaction remembers them as one span. It has the memory for two.
    for n in 0..12 {
        txn.get(format!("{}{n}{}", prefixes[n % 3], "-".repeat(16_000))).await.unwrap();
    }
    cluster.root.put("m/secret", "").await.unwrap();
    cluster.root.put("z/key", "").await.unwrap();
    let error = match txn.put("z/key", "").await {
        Ok(()) => txn.commit().await.map(drop),
        failed => failed,
    };
    let details = format!("{error:?}");
    assert!(assert_rejected(error, Reason::RetryTxn).contains("a key between those that it read"), "{details}");
    assert!(!details.contains("secret"), "{details}");
}

#[tokio::test]
async fn forwarded_request_keeps_its_user_and_hints_stay_within_grants() {
    let cluster = SecureNode::start(|_| {}).await;
    let first = cluster.server.node.peer_address().to_string();
    let second = cluster.certs.start(|config| config.gateway.join = vec![first]).await;
    crate::test_node::wait_for_membership(&second.node).await;
    cluster.user("alice", &[(Access::Read, super::span("b", "d"))]).await;
    cluster.user("boss", &[]).await;
    cluster.root.grant_role("admin", "boss").await.unwrap();

    let hint = async |user| {
        let mut kv = v1::kv_client::KvClient::new(cluster.certs.channel(&second.node, Some(user)).await);
        let response = kv.get(crate::test_node::get("c")).await.ok()?;
        v1::RangeLeader::from_metadata(response.metadata()).map(|leader| (leader.start, leader.end))
    };
    let hint = async |user| crate::test_node::eventually("a leader hint", || hint(user)).await;
    assert_eq!(hint("boss").await, (Bytes::new(), None));
    assert_eq!(hint("alice").await, (text("b"), Some(text("d"))));

    // The first node leads the system range, so the second one forwards this.
    let mut nodes = v1::nodes_client::NodesClient::new(cluster.certs.channel(&second.node, Some("boss")).await);
    nodes.drain(v1::DrainRequest { node_id: 2, force: true }).await.unwrap();
    let request = v1::EventsRequest { kind: Some("node.draining".to_owned()), ..Default::default() };
    let event = cluster.root.events(request).await.unwrap().remove(0);
    assert_eq!((event.node_id, event.user.as_deref()), (1, Some("boss")));
}
