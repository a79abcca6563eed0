//! A cluster whose nodes run in the test's process, and can be added, stopped and restarted.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use flotilla_client::{Client, Discovery, Options};
use flotilla_node::config::NodeConfig;
use flotilla_node::run::Node;
use flotilla_proto::v1::{self, ReplicaKind};
use flotilla_types::KeySpan;
use futures::future::LocalBoxFuture;
use tempfile::TempDir;

use super::secure::Certs;
use super::{eventually, start_node, stop_all, wait_for_membership};

type Configure<'a> = Box<dyn Fn(u64, &mut NodeConfig) + 'a>;

pub struct ClusterBuilder<'a> {
    nodes: u64,
    settings: &'a [(&'a str, &'a str)],
    certs_dir: Option<PathBuf>,
    configure: Configure<'a>,
}

impl<'a> ClusterBuilder<'a> {
    /// Sets the cluster settings that are in effect from the start.
    pub fn settings(self, settings: &'a [(&'a str, &'a str)]) -> Self {
        Self { settings, ..self }
    }

    /// Makes all nodes use TLS. The cluster's clients act as `root`.
    pub fn certs(self, certs: &Certs) -> Self {
        Self { certs_dir: Some(certs.dir.clone()), ..self }
    }

    /// Changes the configuration of each initial node, given its id. A restart does not repeat the change.
    pub fn configure(self, change: impl Fn(u64, &mut NodeConfig) + 'a) -> Self {
        Self { configure: Box::new(change), ..self }
    }

    /// Initializes the cluster on node 1, and adds the other nodes in the order of their ids.
    pub fn start(self) -> LocalBoxFuture<'a, Cluster> {
        Box::pin(async move {
            let dirs = vec![tempfile::tempdir().unwrap()];
            let mut cluster = Cluster { running: BTreeMap::new(), dirs, certs_dir: self.certs_dir };
            let mut config = cluster.config(1);
            (self.configure)(1, &mut config);
            let first = start_node(config).await;
            first.init_with(self.settings).await.unwrap();
            wait_for_membership(&first).await;
            cluster.running.insert(1, first);
            for id in 2..=self.nodes {
                cluster.add(|config| (self.configure)(id, config)).await;
            }
            cluster
        })
    }
}

pub struct Cluster {
    /// The running nodes by id.
    pub running: BTreeMap<u64, Node>,
    /// The store directories of all nodes, in the order of their ids.
    pub dirs: Vec<TempDir>,
    certs_dir: Option<PathBuf>,
}

impl Cluster {
    pub fn builder<'a>(nodes: u64) -> ClusterBuilder<'a> {
        ClusterBuilder { nodes, settings: &[], certs_dir: None, configure: Box::new(|_, _| {}) }
    }

    /// Starts three nodes, and waits until each has a voter of every range. Replicas are not balanced, so they stay on
    /// these nodes until a test moves them.
    pub async fn of_three() -> Self {
        Self::of_three_with(|_| {}).await
    }

    pub async fn of_three_with(change: impl Fn(&mut NodeConfig)) -> Self {
        let builder = Self::builder(3).settings(&[("placement.balance_replicas", "false")]);
        let cluster = builder.configure(|_, config| change(config)).start().await;
        cluster.wait_for_voters(&[1, 2, 3]).await;
        cluster
    }

    /// Returns a configuration with which node `id` gets new ports and joins the running nodes.
    pub fn config(&self, id: u64) -> NodeConfig {
        let mut config = NodeConfig::local(self.dirs[id as usize - 1].path().to_owned());
        config.gateway.join = self.running.values().map(|node| node.peer_address().to_string()).collect();
        config.gateway.certs_dir.clone_from(&self.certs_dir);
        config
    }

    /// Adds a node with an empty directory, and waits until all running nodes reach it.
    pub async fn add(&mut self, change: impl FnOnce(&mut NodeConfig)) {
        self.dirs.push(tempfile::tempdir().unwrap());
        let id = self.dirs.len() as u64;
        let mut config = self.config(id);
        change(&mut config);
        self.start_with(id, config).await;
    }

    pub async fn restart(&mut self, id: u64) {
        self.start_with(id, self.config(id)).await;
    }

    /// Starts node `id`, and waits until all running nodes reach it.
    pub fn start_with(&mut self, id: u64, config: NodeConfig) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let node = start_node(config).await;
            wait_for_membership(&node).await;
            self.running.insert(id, node);
            for node in self.running.values() {
                let mut options = self.client_options();
                options.discovery = Discovery::Never;
                let client = Client::connect([node.client_address().to_string()], options).await.unwrap();
                let is_live = |node: &v1::Node| node.node_id == id && node.live;
                eventually("a live node", async || client.nodes().await.ok()?.into_iter().find(is_live)).await;
            }
        })
    }

    pub async fn stop(&mut self, id: u64) {
        stop_all(vec![self.running.remove(&id).unwrap()]).await;
    }

    fn client_options(&self) -> Options {
        self.certs_dir.as_ref().map_or_else(Options::insecure, |dir| Options::secure(dir, "root"))
    }

    /// Returns a client of all running nodes.
    pub fn client(&self) -> LocalBoxFuture<'_, Client> {
        Box::pin(async move {
            let addresses = self.running.values().map(|node| node.client_address().to_string());
            Client::connect(addresses, self.client_options()).await.unwrap().with_timeout(Duration::from_secs(60))
        })
    }

    /// Waits until the replicas of every range are voters on exactly `stores`.
    pub fn wait_for_voters<'a>(&'a self, stores: &'a [u64]) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let client = self.client().await;
            let is_wanted = |replica: &v1::ReplicaDescriptor| {
                stores.contains(&replica.store_id) && replica.kind() == ReplicaKind::Voter
            };
            let is_placed = |range: &v1::Range| {
                let replicas = &range.descriptor.as_ref().unwrap().replicas;
                replicas.len() == stores.len() && replicas.iter().all(is_wanted)
            };
            let all_placed = async || client.ranges(&KeySpan::ALL, 0).await.ok()?.iter().all(is_placed).then_some(());
            eventually(&format!("all voters on {stores:?}"), all_placed).await;
        })
    }

    pub async fn shut_down(self) {
        stop_all(self.running.into_values().rev().collect()).await;
    }
}
