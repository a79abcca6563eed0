//! Test helpers for nodes that use TLS.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotilla_client::{Access, Client, Connector, NewUser, Options, Password, Security, Span};
use flotilla_node::config::NodeConfig;
use flotilla_node::run::Node;
use flotilla_proto::v1::admin_client::AdminClient;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_security::authority::{Authority, Existing, Validity};
use flotilla_security::tls::{ALPN_SQL, client_config, server_name};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_postgres::NoTls;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use super::{TIMEOUT, TestNode, wait_until_serving};

pub const PASSWORD: &str = "correct horse battery staple";
pub const LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// A SQL client, and the task that returns why its connection has ended.
pub type SqlConnection = (tokio_postgres::Client, JoinHandle<Result<(), tokio_postgres::Error>>);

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

    /// Connects to a SQL port with TLS, and with the certificate of the user `certificate` if there is one.
    pub async fn sql(
        &self,
        address: SocketAddr,
        user: &str,
        certificate: Option<&str>,
        password: &str,
    ) -> Result<SqlConnection, tokio_postgres::Error> {
        let stream = self.sql_stream(address, certificate).await;
        let mut config = tokio_postgres::Config::new();
        let (client, connection) =
            config.user(user).password(password).dbname("flotilla").connect_raw(stream, NoTls).await?;
        Ok((client, tokio::spawn(connection)))
    }

    /// Opens a TLS connection to the SQL port, on which the startup message comes next.
    pub async fn sql_stream(&self, address: SocketAddr, certificate: Option<&str>) -> TlsStream<TcpStream> {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(&[0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f]).await.unwrap();
        assert_eq!(socket.read_u8().await.unwrap(), b'S');
        let connector = TlsConnector::from(client_config(&self.dir, certificate, ALPN_SQL).unwrap());
        connector.connect(server_name(&address.to_string()).unwrap(), socket).await.unwrap()
    }

    /// Starts a node with these certificates. Its `kv` and `admin` clients act as `root`.
    pub async fn start(&self, change: impl FnOnce(&mut NodeConfig)) -> TestNode {
        let configure = |config: &mut NodeConfig| {
            config.gateway.certs_dir = Some(self.dir.clone());
            change(config);
        };
        let mut server = super::start(configure).await;
        let channel = self.channel(&server.node, Some("root")).await;
        server.kv = KvClient::new(channel.clone()).max_decoding_message_size(20 << 20);
        server.admin = AdminClient::new(channel);
        server
    }

    /// Starts a single-node cluster with these certificates, and waits until it serves requests.
    pub async fn start_initialized(&self, change: impl FnOnce(&mut NodeConfig)) -> TestNode {
        let server = self.start(change).await;
        server.node.init().await.unwrap();
        wait_until_serving(&server).await;
        server
    }
}

/// A secure cluster of one node.
pub struct SecureNode {
    pub certs: Certs,
    pub server: TestNode,
    pub root: Client,
}

impl SecureNode {
    pub async fn start(change: impl FnOnce(&mut NodeConfig)) -> Self {
        let certs = Certs::create();
        let server = certs.start_initialized(change).await;
        let root = certs.client(&server.node, "root").await;
        Self { certs, server, root }
    }

    /// Creates a user who has a certificate and `grants`.
    pub async fn user(&self, name: &str, grants: &[(Access, Span)]) -> Client {
        self.root.create_user(name, NewUser::default()).await.unwrap();
        for (access, span) in grants {
            self.root.grant(*access, span, name).await.unwrap();
        }
        self.certs.issue_client(name, Validity::from_now(LIFETIME));
        self.certs.client(&self.server.node, name).await
    }

    /// Sets the password of a user to [`PASSWORD`], and returns a client that logs in with it.
    pub async fn log_in(&self, name: &str) -> Client {
        self.root.set_password(name, Some(&Password::new(PASSWORD).unwrap())).await.unwrap();
        let options = Options::with_password(&self.certs.dir, name, Password::new(PASSWORD).unwrap());
        Client::connect([self.server.node.client_address().to_string()], options).await.unwrap()
    }

    pub async fn channel(&self, user: Option<&str>) -> Channel {
        self.certs.channel(&self.server.node, user).await
    }

    pub async fn kv(&self, user: &str) -> KvClient<Channel> {
        KvClient::new(self.channel(Some(user)).await)
    }
}
