//! Gateways in front of one secure node, whose advertised addresses lead through proxies that count connections.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_client::{Access, Client, Error, NewUser, Options, Outcome, Password, Reason, Span, TxnOptions};
use flotilla_node::config::GatewayConfig;
use flotilla_node::run::Gateway;
use tokio::net::TcpStream;

use crate::test_node::secure::Certs;
use crate::test_node::{Process, TIMEOUT, eventually, ports, ready_gateway, start_gateway, wait_for_gateway};

/// A TCP proxy that counts its connections.
struct Proxy {
    address: SocketAddr,
    target: OnceLock<SocketAddr>,
    accepted: AtomicUsize,
    open: AtomicUsize,
}

impl Proxy {
    async fn start() -> Arc<Self> {
        let listener = ports::listen().await;
        let (address, target) = (listener.local_addr().unwrap(), OnceLock::new());
        let proxy = Arc::new(Self { address, target, accepted: AtomicUsize::new(0), open: AtomicUsize::new(0) });
        let shared = Arc::clone(&proxy);
        tokio::spawn(async move {
            while let Ok((from, _)) = listener.accept().await {
                shared.accepted.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(Arc::clone(&shared).relay(from));
            }
        });
        proxy
    }

    async fn relay(self: Arc<Self>, mut from: TcpStream) -> Option<()> {
        let mut to = TcpStream::connect(*self.target.get()?).await.ok()?;
        from.set_nodelay(true).and(to.set_nodelay(true)).ok()?;
        self.open.fetch_add(1, Ordering::Relaxed);
        let result = tokio::io::copy_bidirectional(&mut from, &mut to).await;
        self.open.fetch_sub(1, Ordering::Relaxed);
        result.ok().map(drop)
    }

    fn accepted(&self) -> usize {
        self.accepted.load(Ordering::Relaxed)
    }
}

async fn connect(addresses: &[SocketAddr], mut options: Options) -> Client {
    options.discovery_interval = Duration::from_millis(200);
    Client::connect(addresses.iter().map(ToString::to_string), options).await.unwrap().with_timeout(TIMEOUT)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_shield_a_secure_node_from_connections_crashes_and_bad_clocks() {
    let (certs, peer_port, client_port) = (Certs::create(), Proxy::start().await, Proxy::start().await);
    let advertise = |config: &mut flotilla_node::config::NodeConfig| {
        config.peer_advertise = Some(peer_port.address.to_string());
        config.gateway.advertise = Some(client_port.address.to_string());
    };
    let node = certs.start(advertise).await;
    peer_port.target.set(node.node.peer_address()).unwrap();
    client_port.target.set(node.node.client_address()).unwrap();
    let join = vec![peer_port.address.to_string()];
    let config = GatewayConfig { certs_dir: Some(certs.dir.clone()), ..GatewayConfig::local(join) };
    let root = Options::secure(&certs.dir, "root");

    // The gateway starts before the cluster exists.
    let gateway = start_gateway(config.clone()).await;
    let client = connect(&[gateway.client_address()], root.clone()).await;
    assert!(gateway.not_ready().unwrap().contains("has not found a cluster"));
    assert_eq!(client.init().await.unwrap_err().reason(), Some(Reason::WrongState));
    let cluster = node.node.init().await.unwrap();
    wait_for_gateway(&gateway).await;
    assert_eq!(client.init().await.unwrap_err().reason(), Some(Reason::AlreadyInitialized));
    let status = client.status().await.unwrap();
    assert_eq!((&status.cluster_id[..], status.node_id, status.nodes), (&cluster.0[..], 0, 1));
    assert_eq!(status.gateway_address, Some(gateway.client_address().to_string()));

    clients_cause_no_connections_to_the_node(&gateway, &root, &peer_port).await;
    let balancer = Proxy::start().await;
    balancer.target.set(node.node.client_address()).unwrap();
    let balanced = connect(&[balancer.address], root.clone()).await;
    users_are_checked(&client, &gateway, &certs).await;
    eventually("the node to be ready", async || node.node.not_ready().is_none().then_some(())).await;
    wrong_clocks_are_rejected(&config, &root).await;
    assert_eq!(node.node.not_ready(), None, "the node still trusts its clock");
    transaction_of_a_killed_gateway_is_aborted(&gateway, &config.join[0], &certs, &root).await;

    // Both clients have had time for many rounds of discovery.
    for client in [&client, &balanced].repeat(3) {
        client.put("key", "value").await.unwrap();
    }
    assert_eq!((client_port.accepted(), balancer.accepted() > 0), (0, true), "no client bypassed its address");

    let txn = client.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).await.unwrap();
    txn.put("key", "rolled back at shutdown").await.unwrap();
    gateway.stop().await.unwrap();
    assert_eq!(balanced.get("key").await.unwrap().unwrap().value, "value");
    node.node.stop().await.unwrap();
}

async fn clients_cause_no_connections_to_the_node(gateway: &Gateway, root: &Options, peer_port: &Proxy) {
    const CLIENTS: usize = 20;
    // One for each class of traffic, and one for the reports of activity.
    let four_are_open = async || (peer_port.open.load(Ordering::Relaxed) == 4).then_some(());
    eventually("four connections to the node", four_are_open).await;
    let (before, mut clients) = (peer_port.accepted(), Vec::new());
    for number in 0..CLIENTS {
        let client = connect(&[gateway.client_address()], root.clone()).await;
        client.put(format!("client {number}"), "value").await.unwrap();
        // These RPCs are executed with RPCs of the gateway's own, and not with forwarded requests.
        assert!(client.nodes().await.unwrap()[0].live);
        client.hot_ranges(1).await.unwrap();
        clients.push(client);
    }
    eventually("four connections to the node", four_are_open).await;
    // A stall of the machine may have caused a reconnection.
    let opened = peer_port.accepted() - before;
    assert!(opened < CLIENTS / 2, "{CLIENTS} clients caused {opened} connections to the node");
}

async fn users_are_checked(admin: &Client, gateway: &Gateway, certs: &Certs) {
    let password = Password::new("correct horse battery").unwrap();
    admin.create_user("app", NewUser { password: Some(password.clone()), ..NewUser::default() }).await.unwrap();
    admin.grant(Access::ReadWrite, &Span::prefix("app/"), "app").await.unwrap();
    let app = connect(&[gateway.client_address()], Options::with_password(&certs.dir, "app", password)).await;
    app.put("app/key", "value").await.unwrap();
    assert_eq!(app.put("other", "value").await.unwrap_err().reason(), Some(Reason::PermissionDenied));
    // The node does not check requests on its peer port, so the gateway must do so before it forwards one.
    assert_eq!(app.drain_node(1, true).await.unwrap_err().reason(), Some(Reason::PermissionDenied));
}

async fn wrong_clocks_are_rejected(config: &GatewayConfig, root: &Options) {
    // The first two are within the maximum offset, but would not be within it of each other.
    let check = async |clock_skew_ms| {
        let gateway = start_gateway(GatewayConfig { clock_skew_ms, ..config.clone() }).await;
        let has_noticed = async || gateway.not_ready().unwrap().contains("clock differs").then_some(());
        eventually("the gateway to notice its clock", has_noticed).await;
        let mut options = root.clone();
        // Make a single attempt.
        (options.backoff_min, options.backoff_max) = (TIMEOUT * 2, TIMEOUT * 2);
        let error = connect(&[gateway.client_address()], options).await.get("key").await.unwrap_err();
        assert!(error.reason() == Some(Reason::NodeNotServing) && error.to_string().contains("clock"), "{error:?}");
        gateway.stop().await.unwrap();
    };
    futures::future::join_all([-200, 200, 3_600_000].map(check)).await;

    // A clock within the tolerance works, and its writes are visible through a gateway that is as far behind.
    let with_skew = |clock_skew_ms| ready_gateway(GatewayConfig { clock_skew_ms, ..config.clone() });
    let (fast, slow) = tokio::join!(with_skew(60), with_skew(-60));
    let writer = connect(&[fast.client_address()], root.clone()).await;
    let reader = connect(&[slow.client_address()], root.clone()).await;
    writer.run(TxnOptions::default(), |txn| async move { txn.put("skewed", "value").await }).await.unwrap();
    let read = reader.run(TxnOptions::default(), |txn| async move { txn.get("skewed").await }).await.unwrap();
    assert_eq!(read.value.unwrap().value, "value");
    for gateway in [fast, slow] {
        gateway.stop().await.unwrap();
    }
}

async fn transaction_of_a_killed_gateway_is_aborted(survivor: &Gateway, join: &str, certs: &Certs, root: &Options) {
    let process = Process::gateway(join).certs(certs).start().await;
    let address = process.client_address();
    let doomed = connect(&[address], root.clone()).await;
    let both = connect(&[address, survivor.client_address()], root.clone()).await;
    doomed.put("account", "old").await.unwrap();
    let txn = doomed.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).await.unwrap();
    txn.get_for_update("account").await.unwrap();
    txn.put("account", "uncommitted").await.unwrap();
    let handle = txn.handle().await.unwrap();
    process.kill().await;
    let swap = both.run(TxnOptions::default(), |txn| async move {
        let old = txn.get_for_update("account").await?;
        txn.put("account", "new").await?;
        Ok::<_, Error>(old)
    });
    assert_eq!(swap.await.unwrap().value.unwrap().value, "old");
    assert_eq!(both.outcome(&handle).await.unwrap(), Outcome::Aborted);
}
