//! A gateway that reaches the leaseholder only through another node.

use std::io;
use std::net::SocketAddr;

use flotilla_client::{Client, Discovery, Options, TxnOptions};
use flotilla_node::config::GatewayConfig;
use flotilla_proto::internal::RaftFrame;
use flotilla_types::{KeySpan, keys};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::test_node::{Cluster, ports, ready_gateway};

/// Connects `from` to `target`, unless it is a Raft or bulk connection of a gateway, which carry its requests.
async fn proxy_unless_gateway(mut from: TcpStream, target: SocketAddr) -> io::Result<()> {
    let mut to = TcpStream::connect(target).await?;
    from.set_nodelay(true).and(to.set_nodelay(true))?;
    let mut preface = [0; 8];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    if preface.starts_with(b"\x00raft") {
        let length = from.read_u32().await?;
        let mut frame = vec![0; length as usize];
        from.read_exact(&mut frame).await?;
        if RaftFrame::decode(&frame[..]).unwrap().handshake.unwrap().gateway {
            return Ok(());
        }
        to.write_u32(length).await?;
        to.write_all(&frame).await?;
    }
    tokio::io::copy_bidirectional(&mut from, &mut to).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_reaches_the_leaseholder_through_another_node() {
    let proxy = ports::listen().await;
    let advertised = proxy.local_addr().unwrap();
    let mut cluster = Cluster::builder(1)
        .settings(&[("placement.balance_replicas", "false"), ("placement.balance_leaders", "false")])
        .configure(|_, config| config.peer_advertise = Some(advertised.to_string()))
        .start()
        .await;
    let target = cluster.running[&1].peer_address();
    tokio::spawn(async move {
        while let Ok((from, _)) = proxy.accept().await {
            tokio::spawn(proxy_unless_gateway(from, target));
        }
    });
    cluster.add(|_| {}).await;

    let gateway = ready_gateway(GatewayConfig::local(vec![cluster.running[&2].peer_address().to_string()])).await;
    let mut options = Options::insecure();
    options.discovery = Discovery::Never;
    let client = Client::connect([gateway.client_address().to_string()], options).await.unwrap();
    client.put("a", "1").await.unwrap();
    let copy =
        client.run(TxnOptions::default(), |txn| async move { txn.put("b", txn.get("a").await?.unwrap().value).await });
    copy.await.unwrap();
    assert_eq!(client.get("b").await.unwrap().unwrap().value, "1");

    let ranges = cluster.client().await.ranges(&KeySpan::point(keys::user(b"a")), 0).await.unwrap();
    assert_eq!(ranges[0].leaseholder, Some(1), "the requests needed a relay");
    gateway.stop().await.unwrap();
    cluster.shut_down().await;
}
