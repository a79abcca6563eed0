//! Tests that replication and small requests continue while the bulk connections between all nodes are blocked.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use flotilla_client::{Client, Discovery, Options, ScanOptions, Span};
use flotilla_proto::internal::RaftFrame;
use flotilla_types::{KeySpan, keys};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::test_node::{Cluster, TIMEOUT, eventually, ports, soon, start_node, wait_for_membership};

const LARGE_BYTES: usize = 256 << 10;

/// What the proxies in front of the peer ports share.
#[derive(Default)]
struct BulkPath {
    is_blocked: watch::Sender<bool>,
    /// The numbers of large requests and of large responses that have been held back.
    held: [AtomicUsize; 2],
}

/// Connects `from` to `target`. If it is a bulk connection, its large frames wait while the path is blocked.
async fn proxy(mut from: TcpStream, target: SocketAddr, path: Arc<BulkPath>) -> io::Result<()> {
    let mut to = TcpStream::connect(target).await?;
    from.set_nodelay(true).and(to.set_nodelay(true))?;
    let mut preface = [0; 8];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    if preface.starts_with(b"\x00raft") {
        let mut frame = vec![0; from.read_u32().await? as usize];
        from.read_exact(&mut frame).await?;
        to.write_u32(frame.len() as u32).await?;
        to.write_all(&frame).await?;
        if RaftFrame::decode(&frame[..]).unwrap().handshake.unwrap().bulk {
            let ((from_read, from_write), (to_read, to_write)) = (from.into_split(), to.into_split());
            let (requests, responses) = (copy(from_read, to_write, &path, 0), copy(to_read, from_write, &path, 1));
            return tokio::try_join!(requests, responses).map(drop);
        }
    }
    tokio::io::copy_bidirectional(&mut from, &mut to).await.map(drop)
}

async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, path: &BulkPath, direction: usize) -> io::Result<()> {
    let mut is_blocked = path.is_blocked.subscribe();
    loop {
        let mut frame = vec![0; from.read_u32().await? as usize];
        from.read_exact(&mut frame).await?;
        if frame.len() >= LARGE_BYTES && *is_blocked.borrow() {
            path.held[direction].fetch_add(1, Ordering::Relaxed);
            drop(is_blocked.wait_for(|is_blocked| !is_blocked).await);
        }
        to.write_u32(frame.len() as u32).await?;
        to.write_all(&frame).await?;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_commit_while_bulk_transfers_are_blocked() {
    let (path, mut proxies) = (Arc::new(BulkPath::default()), JoinSet::new());
    let (mut advertised, targets) = (Vec::new(), watch::Sender::new(Vec::<SocketAddr>::new()));
    for index in 0..3 {
        let (listener, path, mut targets) = (ports::listen().await, Arc::clone(&path), targets.subscribe());
        advertised.push(listener.local_addr().unwrap().to_string());
        proxies.spawn(async move {
            let target = targets.wait_for(|targets| targets.len() > index).await.unwrap()[index];
            let mut connections = JoinSet::new();
            while let Ok((from, _)) = listener.accept().await {
                connections.spawn(proxy(from, target, Arc::clone(&path)));
            }
        });
    }
    let mut cluster = Cluster::builder(1)
        .settings(&[("placement.balance_replicas", "false"), ("placement.balance_leaders", "false")])
        .configure(|_, config| config.peer_advertise = Some(advertised[0].clone()))
        .start()
        .await;
    targets.send_modify(|targets| targets.push(cluster.running[&1].peer_address()));
    for id in [2, 3] {
        cluster.dirs.push(tempfile::tempdir().unwrap());
        let mut config = cluster.config(id);
        config.peer_advertise = Some(advertised[id as usize - 1].clone());
        let node = start_node(config).await;
        targets.send_modify(|targets| targets.push(node.peer_address()));
        wait_for_membership(&node).await;
        cluster.running.insert(id, node);
    }
    cluster.wait_for_voters(&[1, 2, 3]).await;

    let admin = cluster.client().await;
    admin.put("row/large", vec![7; LARGE_BYTES]).await.unwrap();
    let range = KeySpan::point(keys::user(b"row/"));
    let leaseholder = eventually("a leaseholder", async || admin.ranges(&range, 0).await.ok()?[0].leaseholder).await;
    // Each follower gets a transfer, so every quorum of the range includes a node with a blocked bulk connection.
    let mut clients = Vec::new();
    for (_, node) in cluster.running.iter().filter(|(id, _)| **id != leaseholder) {
        let mut options = Options::insecure();
        (options.discovery, options.timeout) = (Discovery::Never, TIMEOUT);
        clients.push(Client::connect([node.client_address().to_string()], options).await.unwrap());
    }

    path.is_blocked.send_replace(true);
    let (uploader, scanner) = (clients[0].clone(), clients[1].clone());
    let upload = tokio::spawn(async move { uploader.put("upload", vec![7; LARGE_BYTES]).await });
    let scan = tokio::spawn(async move { scanner.scan(Span::prefix("row/"), ScanOptions::default()).collect().await });
    let are_held = async || path.held.iter().all(|held| held.load(Ordering::Relaxed) > 0).then_some(());
    eventually("a request and a response to be held back", are_held).await;
    for client in &clients {
        client.put("small", "1").await.unwrap();
        assert_eq!(client.get("small").await.unwrap().unwrap().value, "1");
    }
    assert!(!upload.is_finished() && !scan.is_finished());

    path.is_blocked.send_replace(false);
    soon("the upload", upload).await.unwrap().unwrap();
    assert_eq!(soon("the scan", scan).await.unwrap().unwrap().len(), 1);
    cluster.shut_down().await;
}
