//! Tests that a node rejects invalid peers and malformed traffic with a helpful message, and keeps serving.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, Options};
use flotilla_node::config::NodeConfig;
use flotilla_node::run::{Node, NodeError};
use flotilla_proto::internal::{self as wire, peer_client::PeerClient};
use flotilla_types::VersionRange;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::{Code, Status};

use crate::test_node::{
    TIMEOUT, eventually, single_node_client, stall_tolerant_config, start_node, wait_for_membership,
};

async fn first(dir: &Path) -> (Node, Bytes) {
    let node = start_node(stall_tolerant_config(dir.to_owned())).await;
    let cluster = node.init().await.unwrap();
    (node, Bytes::copy_from_slice(&cluster.0))
}

async fn assert_serves(node: &Node) -> Client {
    let client = Client::connect([node.client_address().to_string()], Options::insecure()).await.unwrap();
    client.put(Bytes::from_static(b"k"), Bytes::from_static(b"v")).await.unwrap();
    client
}

fn handshake(cluster: &Bytes, uuid: [u8; 16], store_id: u64, boot: u32) -> wire::Handshake {
    let address = "127.0.0.1:9".to_owned();
    let contact = wire::Contact {
        peer_address: address.clone(),
        client_address: address.clone(),
        http_address: address,
        locality: String::new(),
        version: "test".to_owned(),
        version_min: VersionRange::BINARY.min.0,
        version_max: VersionRange::BINARY.max.0,
    };
    wire::Handshake {
        gateway: false,
        bulk: false,
        cluster_id: cluster.clone(),
        store_uuid: uuid.to_vec().into(),
        store_id,
        boot,
        contact: Some(contact),
        max_offset_ns: 250_000_000,
        nonce: 1,
        called_store_id: 1,
        recovered: 100,
    }
}

async fn send_handshake(node: &Node, handshake: wire::Handshake) -> Result<(), Status> {
    let mut client = PeerClient::connect(format!("http://{}", node.peer_address())).await.unwrap();
    let frame = wire::HeartbeatFrame { handshake: Some(handshake), ..wire::HeartbeatFrame::default() };
    client.heartbeats(tokio_stream::iter([frame])).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_peers_are_rejected_with_explanation() {
    let dir = tempfile::tempdir().unwrap();
    let (node, cluster) = first(dir.path()).await;
    assert_serves(&node).await;
    let mut peer = PeerClient::connect(format!("http://{}", node.peer_address())).await.unwrap();
    let join = |uuid: u8, max_offset_ns| wire::JoinRequest {
        store_uuid: vec![uuid; 16].into(),
        contact: handshake(&cluster, [1; 16], 2, 1).contact,
        max_offset_ns,
    };
    let joined = peer.join(join(7, 250_000_000)).await.unwrap().into_inner();
    assert_eq!((joined.store_id, joined.cluster_id, joined.members.len()), (2, cluster.clone(), 2));
    assert_eq!(
        peer.join(join(7, 250_000_000)).await.unwrap().into_inner().store_id,
        2,
        "a repeated join returns the same store ID"
    );

    let assert_rejected = |result: Result<(), Status>, code: Code, text: &str| {
        let status = result.unwrap_err();
        assert_eq!(status.code(), code, "{status}");
        assert!(status.message().contains(text), "'{}' does not contain '{text}'", status.message());
    };
    let other = peer.join(join(8, 1_000_000)).await.map(drop);
    assert_rejected(other, Code::FailedPrecondition, "--max-offset");
    assert_rejected(
        send_handshake(&node, handshake(&Bytes::from(vec![9; 16]), [7; 16], 2, 1)).await,
        Code::FailedPrecondition,
        "--join",
    );
    assert_rejected(
        send_handshake(&node, handshake(&cluster, [8; 16], 2, 1)).await,
        Code::FailedPrecondition,
        "join as a new node",
    );
    assert_rejected(send_handshake(&node, handshake(&cluster, [9; 16], 99, 1)).await, Code::Unavailable, "not known");
    send_handshake(&node, handshake(&cluster, [7; 16], 2, 5)).await.unwrap();
    let as_first_node = wire::JoinRequest { store_uuid: joined.members[0].store_uuid.clone(), ..join(7, 250_000_000) };
    for image in [join(7, 250_000_000), as_first_node] {
        assert_rejected(peer.join(image).await.map(drop), Code::FailedPrecondition, "empty directory");
    }
    assert_rejected(
        send_handshake(&node, handshake(&cluster, [7; 16], 2, 4)).await,
        Code::FailedPrecondition,
        "copies",
    );
    let misaddressed = wire::Handshake { called_store_id: 3, ..handshake(&cluster, [7; 16], 2, 5) };
    assert_rejected(send_handshake(&node, misaddressed).await, Code::NotFound, "tried to reach s3");
    let duplicate = wire::Handshake { nonce: 2, ..handshake(&cluster, [7; 16], 2, 5) };
    assert_rejected(send_handshake(&node, duplicate).await, Code::FailedPrecondition, "copies");
    // The peer reports its synced log position. A later boot that recovered less must be running on an older disk
    // image.
    let mut client = PeerClient::connect(format!("http://{}", node.peer_address())).await.unwrap();
    let first = wire::HeartbeatFrame { handshake: Some(handshake(&cluster, [7; 16], 2, 5)), ..Default::default() };
    let now = Some(flotilla_proto::v1::Timestamp { wall: 1, logical: 0 });
    let second = wire::HeartbeatFrame { now, synced: 500, ..Default::default() };
    let mut responses = client.heartbeats(tokio_stream::iter([first, second])).await.unwrap().into_inner();
    while responses.message().await.unwrap().is_some() {}
    let rewound = wire::Handshake { recovered: 499, nonce: 3, ..handshake(&cluster, [7; 16], 2, 6) };
    assert_rejected(
        send_handshake(&node, rewound.clone()).await,
        Code::FailedPrecondition,
        "set back to an older state",
    );
    send_handshake(&node, wire::Handshake { recovered: 500, ..rewound }).await.unwrap();
    send_handshake(&node, handshake(&cluster, [7; 16], 2, 7)).await.unwrap_err();
    let duplicate = wire::Handshake { nonce: 2, recovered: 500, ..handshake(&cluster, [7; 16], 2, 7) };
    send_handshake(&node, duplicate).await.unwrap();
    let malformed = wire::Handshake { cluster_id: Bytes::from_static(b"short"), ..handshake(&cluster, [7; 16], 2, 7) };
    assert_rejected(send_handshake(&node, malformed).await, Code::InvalidArgument, "16 bytes");
    node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_any_port_does_not_affect_clients() {
    let server = crate::test_node::start_initialized(|config| {
        config.gateway.connections.handshake_timeout = Duration::from_secs(3)
    })
    .await;
    let node = server.node;
    let client = assert_serves(&node).await;
    let ports = [node.client_address(), node.peer_address(), node.http_address().unwrap()];
    let mut silent = tokio::net::TcpStream::connect(node.client_address()).await.unwrap();
    for round in 0..20u8 {
        for port in ports {
            let mut stream = tokio::net::TcpStream::connect(port).await.unwrap();
            // Send the HTTP/2 preface in every other round, so that the garbage reaches the frame parser.
            let mut bytes = if round % 2 == 0 { b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec() } else { Vec::new() };
            bytes.extend((0..4096u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8 ^ round));
            // The node may close the connection at any point.
            let _ = stream.write_all(&bytes).await;
            let _ = tokio::time::timeout(Duration::from_millis(20), stream.read_to_end(&mut Vec::new())).await;
        }
    }
    let hung_up = tokio::time::timeout(TIMEOUT, silent.read(&mut [0])).await;
    assert!(matches!(hung_up, Ok(Ok(0))), "the silent connection was not closed: {hung_up:?}");
    let value = client.get(Bytes::from_static(b"k")).await.unwrap().unwrap().value;
    assert_eq!(value, Bytes::from_static(b"v"));
    node.stop().await.unwrap();
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Waits until `node` reaches all known peers, which have then seen its current boot counter.
async fn wait_for_all_live(node: &Node) {
    let client = single_node_client(node).await;
    eventually("all nodes to be live", async || client.nodes().await.ok()?.iter().all(|node| node.live).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_node_restored_from_old_image_is_fenced() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let mut config = NodeConfig::local(dirs[0].path().to_owned());
    let one = start_node(config.clone()).await;
    one.init().await.unwrap();
    config.peer_listen = one.peer_address().to_string();
    one.stop().await.unwrap();
    copy(dirs[0].path(), dirs[1].path());
    let one = start_node(config.clone()).await;
    let mut joining = NodeConfig::local(dirs[2].path().to_owned());
    joining.gateway.join = vec![config.peer_listen.clone()];
    let two = start_node(joining).await;
    wait_for_membership(&two).await;
    wait_for_all_live(&one).await;
    one.stop().await.unwrap();
    let mut image = start_node(NodeConfig { store: dirs[1].path().to_owned(), ..config }).await;
    tokio::time::timeout(TIMEOUT, image.ended()).await.expect("the restored node must stop itself");
    let error = image.stop().await.unwrap_err();
    assert!(matches!(error, NodeError::Fenced(_)), "{error}");
    two.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_node_with_same_identity_is_fenced() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let (one, _) = first(dirs[0].path()).await;
    assert_serves(&one).await;
    let mut config = NodeConfig::local(dirs[1].path().to_owned());
    config.gateway.join = vec![one.peer_address().to_string()];
    let two = start_node(config.clone()).await;
    wait_for_membership(&two).await;
    two.stop().await.unwrap();
    copy(dirs[1].path(), dirs[2].path());
    let two = start_node(config.clone()).await;
    // Make sure that the first node sees the original before the copy.
    assert_serves(&one).await;
    wait_for_all_live(&one).await;
    let mut duplicate = start_node(NodeConfig { store: dirs[2].path().to_owned(), ..config }).await;
    tokio::time::timeout(TIMEOUT, duplicate.ended()).await.expect("the copy must stop itself");
    let error = duplicate.stop().await.unwrap_err();
    assert!(matches!(error, NodeError::Fenced(_)), "{error}");
    assert!(error.to_string().contains("copies of a store directory"), "{error}");
    assert_serves(&one).await;
    two.stop().await.unwrap();
    one.stop().await.unwrap();
}
