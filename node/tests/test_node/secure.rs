//! Test helpers for nodes that use TLS.

use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_client::{Client, Connector, Options, Security};
use flotilla_node::config::NodeConfig;
use flotilla_node::run::Node;
use flotilla_proto::v1::admin_client::AdminClient;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_security::authority::{Authority, Existing, Validity};
use tonic::transport::{Channel, Endpoint};

use super::{TIMEOUT, TestNode, eventually, get};

pub const LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The CAs of a cluster, and one certificate directory that its nodes and clients share. It starts with a node
/// certificate for the loopback names, and client certificates for `root` and `metrics`.
pub struct Certs {
    pub authority: Authority,
    pub dir: PathBuf,
    _parent: tempfile::TempDir,
}

impl Certs {
    pub fn create() -> Self {
        let parent = tempfile::tempdir().unwrap();
        let authority = Authority::create(&parent.path().join("ca"), 2 * LIFETIME).unwrap();
        let certs = Self { authority, dir: parent.path().join("certs"), _parent: parent };
        certs.issue_node(&certs.dir, Validity::from_now(LIFETIME));
        ["root", "metrics"].into_iter().for_each(|user| certs.issue_client(user, Validity::from_now(LIFETIME)));
        certs
    }

    pub fn issue_node(&self, dir: &Path, validity: Validity) {
        self.authority.issue_node(dir, &[], validity, Existing::Replace).unwrap();
    }

    pub fn issue_client(&self, user: &str, validity: Validity) {
        self.authority.issue_client(&self.dir, user, validity, Existing::Replace).unwrap();
    }

    /// Returns the settings of a client with the certificate of `user`, or without a certificate.
    pub fn security(&self, user: Option<&str>) -> Security {
        Security::Tls { certs_dir: self.dir.clone(), user: user.map(str::to_owned) }
    }

    /// Returns a channel to the client port of `node`, which connects on its first RPC.
    pub async fn channel(&self, node: &Node, user: Option<&str>) -> Channel {
        let connector = Connector::new(&self.security(user), TIMEOUT).await.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{}", node.client_address())).unwrap();
        endpoint.connect_with_connector_lazy(connector)
    }

    /// Returns an SDK client with the certificate of `user`.
    pub async fn client(&self, node: &Node, user: &str) -> Client {
        Client::connect([node.client_address().to_string()], Options::secure(&self.dir, user)).await.unwrap()
    }

    /// Starts a node with these certificates. Its `kv` and `admin` clients act as `root`.
    pub async fn start(&self, change: impl FnOnce(&mut NodeConfig)) -> TestNode {
        let configure = |config: &mut NodeConfig| {
            config.certs_dir = Some(self.dir.clone());
            change(config);
        };
        let mut server = super::start(configure).await;
        let channel = self.channel(&server.node, Some("root")).await;
        server.kv = KvClient::new(channel.clone()).max_decoding_message_size(20 << 20);
        server.admin = AdminClient::new(channel);
        server
    }

    /// Starts a single-node cluster with these certificates, and waits until it serves requests.
    pub async fn cluster(&self, change: impl FnOnce(&mut NodeConfig)) -> TestNode {
        let server = self.start(change).await;
        server.node.init().await.unwrap();
        eventually("the node to serve", || async { server.kv.clone().get(get("is it there?")).await.ok() }).await;
        server
    }
}
