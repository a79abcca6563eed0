//! `flotilla etcd`, and grants, policies and splits on keyspaces. The source of an import is another keyspace.

use std::net::SocketAddr;

use etcd_client::{Client, GetOptions, PutOptions, WatchOptions};
use flotilla_client::{Reason, ScanOptions, Span};
use flotilla_proto::v1;
use flotilla_types::{KeySpan, keys};
use serde_json::Value;

use super::{connect, next_response, next_revisions, port};
use crate::test_node::process::flotilla;
use crate::test_node::{TestNode, eventually, single_node_client, start_initialized};

async fn start() -> TestNode {
    start_initialized(|config| config.gateway.etcd = vec![port("source"), port("target")]).await
}

fn address(server: &TestNode, keyspace: &str) -> SocketAddr {
    server.node.etcd_addresses().into_iter().find(|(name, _)| name.as_str() == keyspace).unwrap().1
}

/// Runs a command, checks its exit status and a part of its output, and returns the output.
async fn run(server: &TestNode, line: &str, status: i32, text: &str) -> String {
    let (code, output) = flotilla(server.node.client_address(), line).await;
    assert!(code == status && output.contains(text), "`{line}` exited with {code}: {output}");
    output
}

/// Waits until the keyspace serves, and returns its revision and a description of each key.
async fn contents(client: &Client) -> (i64, Vec<String>) {
    let all = async || client.clone().get("", Some(GetOptions::new().with_all_keys())).await.ok();
    let response = eventually("the keyspace to serve", all).await;
    (response.header().unwrap().revision(), response.kvs().iter().map(|pair| format!("{pair:?}")).collect())
}

fn key(name: &'static str, lease: i64) -> v1::EtcdKey {
    v1::EtcdKey { key: name.into(), value: "v".into(), create_revision: 2, mod_revision: 3, version: 2, lease }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_imported_keyspace_continues_above_its_source_until_it_is_dropped() {
    let server = start().await;
    let (mut source, mut target) =
        (connect(address(&server, "source")).await, connect(address(&server, "target")).await);
    let lease = source.lease_grant(600, None).await.unwrap().id();
    for index in 0..30 {
        let options = (index % 7 == 0).then(|| PutOptions::new().with_lease(lease));
        source.put(format!("k/{}", index % 20), vec![b'v'; index * 20], options).await.unwrap();
    }
    let import = format!("etcd import --from http://{} --keyspace target", address(&server, "source"));
    run(&server, &import, 0, "and 1 lease into the etcd keyspace target at revision 31").await;
    assert_eq!(contents(&target).await, contents(&source).await);
    assert_eq!(target.lease_time_to_live(lease, None).await.unwrap().granted_ttl(), 600);
    run(&server, &import, 2, "is in use").await;
    run(&server, &import.replace("target", "source"), 2, "is the etcd keyspace source itself").await;

    assert_eq!(target.put("k/new", "v", None).await.unwrap().header().unwrap().revision(), 32);
    let mut watch = target.watch("k/new", Some(WatchOptions::new().with_start_revision(32))).await.unwrap();
    assert!(next_response(&mut watch).await.created());
    assert_eq!(next_revisions(&mut watch, 1).await, [32]);
    let listed = run(&server, "etcd ls --json", 0, "target").await;
    let listed: Value = serde_json::from_str(listed.lines().last().unwrap()).unwrap();
    assert_eq!((listed["state"].as_str(), listed["revision"].as_i64()), (Some("serving"), Some(32)));

    // The native API sees none of the rows.
    let client = single_node_client(&server.node).await;
    assert!(client.scan(Span::all(), ScanOptions::default()).collect().await.unwrap().is_empty());

    run(&server, "etcd drop target", 2, "--yes").await;
    run(&server, "etcd drop target --yes", 0, "an empty keyspace takes its place").await;
    assert_eq!(contents(&target).await, (1, Vec::new()));
    assert_eq!(contents(&source).await.1.len(), 20);
    run(&server, "etcd drop unknown --yes", 1, "does not exist").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_import_can_neither_write_nor_drop() {
    let server = start().await;
    let (target, client) = (connect(address(&server, "target")).await, single_node_client(&server.node).await);
    let (old, new) = (client.etcd_import("target"), client.etcd_import("target"));
    old.prepare(5, 1, drop).await.unwrap();
    old.write(vec![v1::EtcdLease { id: 7, ttl_seconds: 600 }], vec![key("old", 7)]).await.unwrap();
    new.prepare(9, 40, drop).await.unwrap();
    assert_eq!(old.write(Vec::new(), vec![key("late", 0)]).await.unwrap_err().reason(), Some(Reason::WrongState));
    assert_eq!(old.clone().finish().await.unwrap_err().reason(), Some(Reason::WrongState));
    old.abort(drop).await.unwrap();

    assert_eq!(new.write(Vec::new(), vec![key("leased", 7)]).await.unwrap_err().reason(), Some(Reason::Invalid));
    new.write(Vec::new(), vec![key("new", 0)]).await.unwrap();
    // A repeated request must not delete what was written since.
    new.prepare(9, 40, drop).await.unwrap();
    new.clone().finish().await.unwrap();
    new.finish().await.unwrap();
    let (revision, pairs) = contents(&target).await;
    assert_eq!((revision, pairs.len()), (9, 1));
    let response = target.clone().get("new", None).await.unwrap();
    assert!(response.count() == 1 && response.header().unwrap().raft_term() > 40, "{response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keyspace_with_a_lease_is_in_use() {
    let server = start().await;
    connect(address(&server, "target")).await.lease_grant(600, None).await.unwrap();
    let error = single_node_client(&server.node).await.etcd_import("target").prepare(5, 1, drop).await.unwrap_err();
    assert!(error.to_string().contains("it has leases"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_and_policies_name_their_keyspace() {
    let server = start_initialized(|_| ()).await;
    run(&server, "user create ann", 0, "created").await;
    run(&server, "grant read --etcd k8s --to ann", 0, "granted read on etcd:k8s to ann").await;
    run(&server, "revoke read --etcd k8s --prefix /secrets/ --from ann", 0, "etcd:k8s[/secrets/, /secrets0)").await;
    run(&server, "user show ann", 0, "etcd:k8s[, /secrets/),etcd:k8s[/secrets0, Max)").await;
    run(&server, "grant write --etcd k8s --to ann", 0, "the etcd keyspace k8s does not exist yet").await;
    run(&server, "grant read --etcd K8s --to ann", 2, "not the name of an etcd keyspace").await;

    run(&server, "policy set --etcd k8s --gc-ttl 12h", 0, "etcd:k8s").await;
    run(&server, "policy get --etcd k8s", 0, "12h").await;
    run(&server, "policy get --etcd k8", 0, "default").await;
    run(&server, "policy rm --etcd k8s", 0, "removed the policy of etcd:k8s").await;
    let (client, log) = (single_node_client(&server.node).await, KeySpan::prefix(keys::etcd("k8s", &[keys::ETCD_LOG])));
    let policy = v1::Policy { replicas: 1, ..v1::Policy::default() };
    assert_eq!(client.set_policy(Some(&log), policy, &["replicas"]).await.unwrap_err().reason(), Some(Reason::Invalid));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_data_rows_of_a_keyspace_can_be_split_by_hand() {
    let server = start_initialized(|_| ()).await;
    run(&server, "range split --etcd k8s data/key//pods/", 0, "/etcd/k8s/data/key//pods/").await;
    run(&server, "range scatter --etcd k8s", 0, "scattered").await;
    run(&server, "range unsplit --etcd k8s data/key//pods/", 0, "ended 1 split").await;
    run(&server, "range split --etcd k8s /pods/", 2, "not a data row").await;
    run(&server, "range split --etcd K8s data/key/a", 2, "not the name of an etcd keyspace").await;

    let client = single_node_client(&server.node).await;
    for row in ["log/entry/z", "log/head", "log/lease/", "z"] {
        let error = client.split(&keys::etcd("k8s", &[row.as_bytes()])).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::Invalid), "{row}");
    }
}
