//! Tests protected timestamps through the public API. To make old versions eligible for GC, the cluster has a short
//! `gc.ttl`, and the node is restarted with its clock one hour ahead.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::TxnOptions;
use flotilla_node::config::NodeConfig;
use flotilla_node::run::Node;
use flotilla_proto::v1::admin_client::AdminClient;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{self, KeySpan};
use flotilla_range::gc::GcConfig;
use flotilla_types::keys;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::test_node::{TIMEOUT, flotilla, single_node_client, stall_tolerant_config, start_initialized, start_node};

struct TestNode {
    node: Node,
    kv: KvClient<Channel>,
    admin: AdminClient<Channel>,
}

impl TestNode {
    async fn start(dir: &Path, ahead: Duration) -> Self {
        let gc = GcConfig { interval: Duration::from_millis(200), min_garbage_bytes: 1, ..GcConfig::default() };
        let mut config = NodeConfig { gc, ..stall_tolerant_config(dir.join("store")) };
        config.gateway.clock_skew_ms = i64::try_from(ahead.as_millis()).unwrap();
        let node = start_node(config).await;
        let channel = Channel::from_shared(format!("http://{}", node.client_address())).unwrap().connect_lazy();
        Self { node, kv: KvClient::new(channel.clone()), admin: AdminClient::new(channel) }
    }

    async fn put(&mut self, key: &str, value: &str) -> v1::Timestamp {
        let started = Instant::now();
        loop {
            let put = v1::PutRequest { key: name(key), value: Bytes::from(value.to_owned()), ..Default::default() };
            match self.kv.put(put).await {
                Ok(done) => return done.into_inner().timestamp.unwrap(),
                Err(error) if started.elapsed() > TIMEOUT => panic!("{error}"),
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    async fn get_at(&mut self, key: &str, at: v1::Timestamp) -> Result<Option<Bytes>, Status> {
        let get = v1::GetRequest { key: name(key), at: Some(at), ..Default::default() };
        Ok(self.kv.get(get).await?.into_inner().value)
    }

    /// Waits until the version of `key` at `at` is below the GC threshold. Keeps writing so that the range does not
    /// fall asleep.
    async fn wait_for_gc(&mut self, key: &str, at: v1::Timestamp) {
        let started = Instant::now();
        while !matches!(self.get_at(key, at).await, Err(error) if error.code() == Code::OutOfRange) {
            assert!(started.elapsed() < TIMEOUT, "old versions of {key} were not garbage-collected");
            self.put(&format!("{key}, busy"), "x").await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

fn name(key: &str) -> Bytes {
    format!("{key}/of a usual length").into()
}

fn protect(spans: Vec<KeySpan>, timestamp: Option<v1::Timestamp>) -> v1::ProtectRequest {
    v1::ProtectRequest { spans, timestamp, lifetime_ms: 2 * 3_600_000, owner: "a test".to_owned(), request_id: None }
}

#[tokio::test(flavor = "multi_thread")]
async fn protected_versions_survive_gc() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = TestNode::start(dir.path(), Duration::ZERO).await;
    server.node.init_with(&[("gc.ttl", "4m")]).await.unwrap();
    server.put("kept", "1").await;
    let first = server.put("other", "1").await;
    let split_key = keys::user(b"m").into_bytes();
    server.admin.split(v1::SplitRequest { key: split_key.clone(), lifetime_ms: None }).await.unwrap();
    let spans = vec![KeySpan { start: keys::user(b"a").into_bytes(), end: Some(split_key) }];
    let created =
        server.admin.protect(protect(spans.clone(), Some(first))).await.unwrap().into_inner().protection.unwrap();
    assert_eq!((created.timestamp, &created.spans), (Some(first), &spans));
    server.put("kept", "2").await;
    server.put("other", "2").await;
    server.node.stop().await.unwrap();

    let mut server = TestNode::start(dir.path(), Duration::from_secs(3600)).await;
    server.wait_for_gc("other", first).await;
    for _ in 0..20 {
        server.put("kept, busy", "x").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(server.get_at("kept", first).await.unwrap(), Some(Bytes::from_static(b"1")));
    let late = server.admin.protect(protect(Vec::new(), Some(first))).await.unwrap_err();
    assert_eq!(late.code(), Code::OutOfRange, "{late}");
    let listed = server.admin.protections(v1::ProtectionsRequest {}).await.unwrap().into_inner().protections;
    assert_eq!(listed, std::slice::from_ref(&created), "the rejected protection left no record");

    let id = created.protection_id;
    let renew = v1::RenewProtectionRequest { protection_id: id.clone(), lifetime_ms: 3 * 3_600_000 };
    let renewed = server.admin.renew_protection(renew.clone()).await.unwrap().into_inner().protection.unwrap();
    assert!(renewed.expires.unwrap().wall > created.expires.unwrap().wall);
    let release = v1::UnprotectRequest { protection_id: id };
    assert!(server.admin.unprotect(release).await.unwrap().into_inner().released);
    assert_eq!(server.admin.renew_protection(renew).await.unwrap_err().code(), Code::NotFound);
    server.wait_for_gc("kept", first).await;
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn export_behind_an_open_writer_returns_the_old_value_and_the_writer_commits() {
    let server = start_initialized(|_| {}).await;
    let (client, host) = (single_node_client(&server.node).await, server.node.client_address());
    client.put("a", "old").await.unwrap();
    // A buffered write would leave no intent for the export to meet.
    let writer = client.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).await.unwrap();
    writer.put("a", "new").await.unwrap();

    let (code, added) = flotilla(host, "protection add --for 1h --json").await;
    assert_eq!(code, 0, "{added}");
    let added: serde_json::Value = serde_json::from_str(&added).unwrap();
    let export = format!("kv export --format csv --at {}", added["timestamp"].as_str().unwrap());
    let old_rows = (0, "key,value\na,old\n".to_owned());
    assert_eq!(flotilla(host, &export).await, old_rows);

    writer.commit().await.unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "new");
    assert_eq!(flotilla(host, &export).await, old_rows, "the commit is above the protected timestamp");
    server.node.stop().await.unwrap();
}
