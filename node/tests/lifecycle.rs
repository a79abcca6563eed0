//! Tests of drain, decommission, recommission and can-stop on real nodes in one process.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_client::{Client, Error, Options, Reason, TxnOptions};
use flotilla_node::config::NodeConfig;
use flotilla_node::run::{Node, NodeError};
use flotilla_proto::v1::{self, JobControl, JobState, Membership, ReplicaKind};
use flotilla_types::{KeySpan, keys};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::test_node::{single_node_client, wait_for_membership};

const TIMEOUT: Duration = Duration::from_secs(180);

pub(crate) async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

pub(crate) async fn eventually<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    soon(what, async {
        loop {
            if let Some(found) = poll().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await
}

pub(crate) fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, reason: Reason, text: &str) {
    let error = result.unwrap_err();
    assert!(error.reason() == Some(reason) && error.to_string().contains(text), "{error:?}");
}

/// Nodes by id. Replicas are not balanced, so they stay on the first three nodes until a test moves them.
pub(crate) struct Cluster {
    pub(crate) dirs: Vec<TempDir>,
    pub(crate) running: BTreeMap<u64, Node>,
    /// Sockets that keep the client ports of stopped nodes, and refuse connections. Clients still use these ports, so
    /// the kernel must not assign them to the nodes of another test.
    pub(crate) reserved_ports: Vec<TcpSocket>,
}

impl Cluster {
    /// Starts three nodes, and waits until each has a voter of every range.
    pub(crate) async fn of_three() -> Self {
        Self::of_three_with(|_| {}).await
    }

    pub(crate) async fn of_three_with(change: impl Fn(&mut NodeConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = NodeConfig::local(dir.path().to_owned());
        change(&mut config);
        let first = Node::start(config, None).await.unwrap();
        first.init_with(&[("placement.balance_replicas", "false")]).await.unwrap();
        let mut cluster = Self { dirs: vec![dir], running: BTreeMap::from([(1, first)]), reserved_ports: Vec::new() };
        for _ in 0..2 {
            cluster.add(&change).await;
        }
        cluster.wait_for_voters(&[1, 2, 3]).await;
        cluster
    }

    pub(crate) fn config(&self, id: u64) -> NodeConfig {
        let mut config = NodeConfig::local(self.dirs[id as usize - 1].path().to_owned());
        config.join = self.running.values().map(|node| node.peer_address().to_string()).collect();
        config.http = Some("127.0.0.1:0".to_owned());
        config
    }

    /// Adds a node with an empty directory, and waits until all running nodes reach it.
    pub(crate) async fn add(&mut self, change: impl FnOnce(&mut NodeConfig)) {
        self.dirs.push(tempfile::tempdir().unwrap());
        let id = self.dirs.len() as u64;
        let mut config = self.config(id);
        change(&mut config);
        self.start_with(id, config).await;
    }

    pub(crate) async fn restart(&mut self, id: u64) {
        self.start_with(id, self.config(id)).await;
    }

    pub(crate) async fn start_with(&mut self, id: u64, config: NodeConfig) {
        let node = Node::start(config, None).await.unwrap();
        wait_for_membership(&node).await;
        self.running.insert(id, node);
        for node in self.running.values() {
            let client = single_node_client(node).await;
            let is_live = async || client.nodes().await.ok()?.into_iter().find(|node| node.node_id == id && node.live);
            eventually("a live node", is_live).await;
        }
    }

    pub(crate) async fn stop(&mut self, id: u64) {
        let node = self.running.remove(&id).unwrap();
        let (address, socket) = (node.client_address(), TcpSocket::new_v4().unwrap());
        node.stop().await.unwrap();
        socket.set_reuseaddr(true).unwrap();
        if socket.bind(address).is_ok() {
            self.reserved_ports.push(socket);
        }
    }

    /// Stops the node as soon as it ends by itself, as the binary does. The task asserts that it ended by removal.
    fn expect_removal(&mut self, id: u64) -> tokio::task::JoinHandle<()> {
        tokio::spawn(assert_ends_as_removed(self.running.remove(&id).unwrap()))
    }

    pub(crate) async fn client(&self) -> Client {
        let client =
            Client::connect(self.running.values().map(|node| node.client_address().to_string()), Options::insecure())
                .await;
        client.unwrap().with_timeout(Duration::from_secs(60))
    }

    /// Waits until the replicas of every range are voters on exactly `stores`.
    async fn wait_for_voters(&self, stores: &[u64]) {
        let client = self.client().await;
        let is_placed = |range: &v1::Range| {
            let replicas = &range.descriptor.as_ref().unwrap().replicas;
            let is_wanted = |replica: &v1::ReplicaDescriptor| stores.contains(&replica.store_id);
            replicas.len() == stores.len() && replicas.iter().all(|r| is_wanted(r) && r.kind() == ReplicaKind::Voter)
        };
        let all_placed = async || client.ranges(&KeySpan::ALL, 0).await.ok()?.iter().all(is_placed).then_some(());
        eventually(&format!("all voters on {stores:?}"), all_placed).await;
    }

    pub(crate) async fn shut_down(self) {
        for node in self.running.into_values().rev() {
            node.stop().await.unwrap();
        }
    }
}

async fn assert_ends_as_removed(mut node: Node) {
    soon("the node to learn of its removal", node.ended()).await;
    let error = node.stop().await.unwrap_err();
    assert!(error.exit_code() == 7 && error.to_string().contains("empty directory"), "{error:?}");
}

/// Runs a client command against `host`. Returns the exit code, and standard error followed by standard output.
pub(crate) async fn flotilla(host: std::net::SocketAddr, line: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
    command.args(line.split(' ')).args(["--insecure", "--host", &host.to_string(), "--timeout=60s"]).kill_on_drop(true);
    let output = soon(line, command.output()).await.unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stderr, output.stdout].concat()).unwrap())
}

async fn memberships(client: &Client) -> Vec<Membership> {
    client.all_nodes().await.unwrap().iter().map(v1::Node::membership).collect()
}

async fn final_state(client: &Client, job: u64) -> JobState {
    soon("the job to finish", client.wait_for_job(job, |_| {})).await.unwrap().state()
}

async fn start_decommission(client: &Client, node: u64, force: bool) -> u64 {
    client.decommission_nodes(&[node], force).await.unwrap()[0].job_id.unwrap()
}

async fn health(node: &Node) -> String {
    let mut stream = TcpStream::connect(node.http_address().unwrap()).await.unwrap();
    stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Increments a counter and writes a key in a transaction until `stop` is cancelled. No request may fail, and each must
/// take effect once.
pub(crate) async fn traffic(client: Client, key: String, stop: CancellationToken) -> i64 {
    let mut count = 0;
    while !stop.is_cancelled() {
        count += 1;
        assert_eq!(client.increment(key.clone(), 1).await.unwrap(), count);
        let (client, copy) = (&client, format!("z/{key}"));
        let write = |txn: flotilla_client::Txn| {
            let copy = copy.clone();
            async move { txn.put(copy, count.to_string()).await }
        };
        client.run(TxnOptions::default(), write).await.unwrap();
        assert_eq!(client.get(copy).await.unwrap().unwrap().value, count.to_string());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    count
}

/// The removed node runs the placement driver, and is the only address given to the CLI.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decommission_under_traffic_fails_no_request() {
    let mut cluster = Cluster::of_three().await;
    cluster.add(|_| {}).await;
    let client = cluster.client().await;
    for key in ["b", "c"] {
        client.split(&keys::user(key.as_bytes())).await.unwrap();
    }
    let (stop, mut writers) = (CancellationToken::new(), JoinSet::new());
    for key in ["a", "b", "c"] {
        writers.spawn(traffic(client.clone(), key.to_owned(), stop.clone()));
    }
    let id = client.placement_status().await.unwrap().driver_node_id;
    let (host, peer_address) = (cluster.running[&id].client_address(), cluster.running[&id].peer_address());
    let removal = cluster.expect_removal(id);
    let (code, text) = flotilla(host, &format!("node decommission {id}")).await;
    assert!(code == 0 && text.contains("succeeded"), "{text}");
    removal.await.unwrap();
    stop.cancel();
    assert!(writers.join_all().await.iter().all(|count| *count > 0));
    let others: Vec<u64> = cluster.running.keys().copied().collect();
    cluster.wait_for_voters(&others).await;

    assert_eq!(client.nodes().await.unwrap().iter().map(|node| node.node_id).collect::<Vec<_>>(), others);
    assert_eq!(memberships(&client).await[id as usize - 1], Membership::Removed);
    eventually("three nodes in the status", async || (client.status().await.unwrap().nodes == 3).then_some(())).await;
    assert_eq!(client.decommission_nodes(&[id], false).await.unwrap()[0].job_id, None, "a repetition succeeds");
    assert_refused(client.recommission_nodes(&[id]).await, Reason::WrongState, "was removed");
    assert_refused(client.drain_node(id, true).await, Reason::WrongState, "was removed");
    assert!(matches!(Node::start(cluster.config(id), None).await, Err(NodeError::Removed(_))));
    // The address can be reused by a new node, which gets the id 5.
    cluster.add(|config| config.peer_listen = peer_address.to_string()).await;
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decommission_that_lowers_fault_tolerance_must_be_forced() {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    assert_refused(client.decommission_nodes(&[3, 9], true).await, Reason::NodeNotFound, "node 9");
    assert_refused(client.decommission_nodes(&[3], false).await, Reason::WrongState, "--force");
    assert_refused(client.decommission_nodes(&[1, 2, 3], true).await, Reason::WrongState, "no node would remain");
    assert_eq!(memberships(&client).await, [Membership::Active; 3]);

    let removal = cluster.expect_removal(3);
    assert_eq!(final_state(&client, start_decommission(&client, 3, true).await).await, JobState::Succeeded);
    removal.await.unwrap();
    client.put("key", "value").await.unwrap();
    assert_refused(client.decommission_nodes(&[1, 2], true).await, Reason::WrongState, "no node would remain");
    cluster.shut_down().await;
}

/// While node 4 is down, the replicas of a decommissioning node have nowhere to go, so the job cannot finish early.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_decommission_can_be_paused_cancelled_and_resumed_elsewhere() {
    let mut cluster = Cluster::of_three().await;
    cluster.add(|_| {}).await;
    cluster.stop(4).await;
    let client = cluster.client().await;
    let driver_acts_on = async |node, membership| {
        let matches = async || (client.remaining_on_node(node).await.ok()?.membership() == membership).then_some(());
        eventually(&format!("the driver to see node {node} as {membership:?}"), matches).await;
    };

    let (second, third) = tokio::join!(client.decommission_nodes(&[2], false), client.decommission_nodes(&[3], false));
    assert!(second.is_ok() != third.is_ok(), "exactly one of four nodes may leave: {second:?}, {third:?}");
    let v1::NodeChange { node_id: node, job_id, .. } = second.or(third).unwrap()[0];
    let job = job_id.unwrap();
    assert_eq!(start_decommission(&client, node, false).await, job, "a repetition attaches to the job");
    assert_refused(client.drain_node(node, false).await, Reason::WrongState, "is being decommissioned");
    let is_blocked = |job: &v1::Job| job.status.contains("replicas left; blocked for");
    eventually("a blocked job", async || client.job(job).await.ok().filter(is_blocked)).await;

    client.control_job(job, JobControl::Pause).await.unwrap();
    driver_acts_on(node, Membership::Draining).await;
    client.control_job(job, JobControl::Resume).await.unwrap();
    driver_acts_on(node, Membership::Decommissioning).await;
    client.control_job(job, JobControl::Cancel).await.unwrap();
    assert_eq!(final_state(&client, job).await, JobState::Cancelled);
    assert_eq!(memberships(&client).await, [Membership::Active; 4]);

    let recommissioned = start_decommission(&client, 3, false).await;
    client.recommission_nodes(&[3]).await.unwrap();
    assert_eq!(memberships(&client).await, [Membership::Active; 4]);
    // The clean-up of the cancelled job may run after this request, and must not undo it.
    let job = start_decommission(&client, 3, false).await;
    assert_eq!(final_state(&client, recommissioned).await, JobState::Cancelled);
    assert_eq!(memberships(&client).await[2], Membership::Decommissioning);

    let owner = async |other_than| client.job(job).await.ok()?.node_id.filter(|owner| ![3, other_than].contains(owner));
    let first_owner = eventually("an active node to adopt the job", async || owner(0).await).await;
    cluster.stop(first_owner).await;
    eventually("another node to adopt the job", async || owner(first_owner).await).await;
    cluster.restart(first_owner).await;
    cluster.restart(4).await;
    let removal = cluster.expect_removal(3);
    assert_eq!(final_state(&client, job).await, JobState::Succeeded);
    removal.await.unwrap();
    cluster.wait_for_voters(&[1, 2, 4]).await;
    cluster.shut_down().await;
}

/// `placement.dead_after` is longer than the test's timeout, so only the decommission can replace the replicas.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_node_is_removed_and_its_store_cannot_return() {
    let mut cluster = Cluster::of_three().await;
    cluster.stop(3).await;
    cluster.add(|_| {}).await;
    let client = cluster.client().await;
    assert_eq!(final_state(&client, start_decommission(&client, 3, false).await).await, JobState::Succeeded);
    cluster.wait_for_voters(&[1, 2, 4]).await;
    for node in cluster.running.values() {
        assert_eq!(single_node_client(node).await.nodes().await.unwrap().len(), 3);
    }
    // Without a quorum of the system range, node 4 can know of the removal only from its own disk.
    for id in [4, 2, 1] {
        cluster.stop(id).await;
    }
    let fourth = Node::start(cluster.config(4), None).await.unwrap();
    wait_for_membership(&fourth).await;
    cluster.running.insert(4, fourth);
    let returned = Node::start(cluster.config(3), None).await.unwrap();
    assert!(returned.init().await.is_err());
    assert_ends_as_removed(returned).await;
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drained_node_can_be_restarted_but_no_second_one() {
    let mut cluster = Cluster::of_three().await;
    let (client, host) = (cluster.client().await, cluster.running[&1].client_address());
    // The driver does not know of this leader yet when the drain begins.
    eventually("a leader on node 3", async || client.transfer_leader(5, 3).await.ok()).await;
    let (code, text) = flotilla(host, "node drain 3").await;
    assert!(code == 0 && text.contains("succeeded"), "{text}");
    let third = client.nodes().await.unwrap().remove(2);
    assert_eq!((third.membership(), third.leaders), (Membership::Draining, Some(0)));
    let not_ready = async || Some(health(&cluster.running[&3]).await).filter(|response| response.contains(" 503 "));
    assert!(eventually("node 3 to report that it is not ready", not_ready).await.contains("draining"));
    single_node_client(&cluster.running[&3]).await.put("served", "while draining").await.unwrap();
    client.drain_node(2, false).await.unwrap();
    assert_refused(client.drain_node(1, false).await, Reason::WrongState, "no other live and active node");
    client.recommission_nodes(&[2]).await.unwrap();

    assert_eq!(flotilla(host, "node can-stop 3 --wait").await.0, 0);
    assert_eq!(flotilla(host, "node can-stop 2 3").await.0, 1);
    assert_refused(client.can_stop(&[9]).await, Reason::NodeNotFound, "node 9");
    cluster.stop(3).await;
    // The driver has had no time to notice.
    assert!(!client.can_stop(&[2]).await.unwrap().safe);
    let (code, text) = flotilla(host, "node can-stop 2").await;
    assert!(code == 1 && text.contains("5 ranges would have no quorum") && text.contains("node 3 is down"), "{text}");

    cluster.restart(3).await;
    assert_eq!(flotilla(host, "node can-stop 2 --wait").await.0, 0);
    eventually("the drain to end", async || (memberships(&client).await == [Membership::Active; 3]).then_some(()))
        .await;
    cluster.shut_down().await;
}
