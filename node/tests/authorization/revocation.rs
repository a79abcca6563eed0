//! Revocations reach requests that are already open.

use std::time::{Duration, SystemTime};

use flotilla_client::{Access, Batch, Reason, Span, TxnOptions};
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::{self, auth_client::AuthClient, kv_client::KvClient};
use flotilla_security::authority::Validity;

use super::{OpenStream, PASSWORD, SecureNode, assert_rejected, password};
use crate::test_node::secure::LIFETIME;
use crate::test_node::{TIMEOUT, eventually, get, put, reason, text};

/// Waits until the node ends an idle stream, which it must do without an error.
async fn assert_ends(mut stream: OpenStream) {
    assert_eq!(tokio::time::timeout(TIMEOUT, stream.responses.message()).await.unwrap().unwrap(), None);
}

#[tokio::test]
async fn revoked_grant_reaches_streams_transactions_and_scans() {
    let cluster = SecureNode::start(|_| {}).await;
    let (root, data) = (&cluster.root, Span::prefix("data/"));
    let alice = cluster.user("alice", &[(Access::ReadWrite, data.clone()), (Access::Read, Span::prefix("x"))]).await;
    let mut stream = OpenStream::open(cluster.kv("alice").await, None).await.unwrap();
    assert_eq!(stream.execute(Operation::Put(put("data/a", "1"))).await, Ok(()));
    let txn = alice.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).await.unwrap();
    txn.put("data/locked", "uncommitted").await.unwrap();
    // A new grant does not disturb the transaction.
    root.grant(Access::Read, &Span::prefix("y"), "alice").await.unwrap();
    txn.get("y").await.unwrap();

    root.revoke(Access::Write, &data, "alice").await.unwrap();
    assert_eq!(stream.execute(Operation::Put(put("data/a", "2"))).await, Err(Reason::PermissionDenied));
    assert_eq!(stream.execute(Operation::Get(get("data/a"))).await, Ok(()));
    // The idle transaction has released its lock.
    root.put("data/locked", "by root").await.unwrap();
    assert_rejected(txn.commit().await, Reason::TxnAborted);

    // Far more data than fits into the buffers between the node and this client.
    let (rows, value) = (24, vec![0; 1 << 19]);
    for half in [0..rows / 2, rows / 2..rows] {
        root.batch(half.fold(Batch::new(), |batch, n| batch.put(format!("data/big/{n}"), value.clone())))
            .await
            .unwrap();
    }
    let scan =
        v1::ScanRequest { start: text("data/big/"), end: Some(text("data/c")), chunk_bytes: 1, ..Default::default() };
    let mut chunks = cluster.kv("alice").await.scan(scan).await.unwrap().into_inner();
    chunks.message().await.unwrap().unwrap();
    root.revoke(Access::Read, &data, "alice").await.unwrap();
    let status = loop {
        match chunks.message().await {
            Ok(chunk) => assert!(chunk.is_some(), "the scan was completed"),
            Err(status) => break status,
        }
    };
    assert_eq!(reason(&status), Reason::PermissionDenied);
}

#[tokio::test]
async fn ended_credential_ends_streams_and_transactions() {
    let cluster = SecureNode::start(|_| {}).await;
    let (root, all) = (&cluster.root, [(Access::ReadWrite, Span::all())]);

    // This certificate expires while the other cases run. Its client has a renewed one on disk. The lifetime must
    // cover the two connections and the put below, even if the machine stalls.
    cluster.user("brief", &all).await;
    let not_after = SystemTime::now() + Duration::from_secs(20);
    cluster.certs.issue_client("brief", Validity { not_after, ..Validity::from_now(LIFETIME) });
    let (brief, brief_kv) = (cluster.certs.client(&cluster.server.node, "brief").await, cluster.kv("brief").await);
    let mut expiring = OpenStream::open(brief_kv.clone(), None).await.unwrap();
    brief.put("key", "before").await.unwrap();
    cluster.certs.issue_client("brief", Validity::from_now(LIFETIME));

    let dropped = cluster.user("dropped", &all).await;
    let stream = OpenStream::open(cluster.kv("dropped").await, None).await.unwrap();
    let txn = dropped.begin(TxnOptions::default()).await.unwrap();
    txn.put("key", "uncommitted").await.unwrap();
    root.drop_user("dropped", false).await.unwrap();
    assert_ends(stream).await;
    assert_rejected(txn.commit().await, Reason::Unauthenticated);
    assert_rejected(dropped.put("key", "value").await, Reason::Unauthenticated);

    cluster.user("changed", &all).await;
    let changed = cluster.log_in("changed").await;
    changed.put("key", "value").await.unwrap();
    let anonymous = cluster.channel(None).await;
    let login = v1::LoginRequest { user: "changed".to_owned(), password: PASSWORD.to_owned() };
    let token = AuthClient::new(anonymous.clone()).login(login).await.unwrap().into_inner().token;
    let open = || OpenStream::open(KvClient::new(anonymous.clone()), Some(&token));
    let stream = open().await.unwrap();
    root.set_password("changed", Some(&password("another long password"))).await.unwrap();
    assert_ends(stream).await;
    assert_eq!(reason(&open().await.err().unwrap()), Reason::Unauthenticated);
    assert_rejected(changed.put("key", "value").await, Reason::Unauthenticated);

    // The listener also closes a connection whose certificate has expired, and may do so before the stream has ended.
    let end = tokio::time::timeout(TIMEOUT, expiring.responses.message()).await.unwrap();
    assert!(matches!(end, Ok(None) | Err(_)), "{end:?}");
    assert!(SystemTime::now() + Duration::from_secs(1) >= not_after, "the stream ended before its certificate expired");
    let expired = || async { (SystemTime::now() > not_after + Duration::from_secs(1)).then_some(()) };
    eventually("the certificate to expire", expired).await;
    brief.put("key", "with the renewed certificate").await.unwrap();
}
