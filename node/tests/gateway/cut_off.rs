//! SQL clients of a node and a gateway that reach only a minority of the nodes.

use std::net::SocketAddr;
use std::time::Duration;

use flotilla_client::{NewUser, Password};
use flotilla_node::config::GatewayConfig;
use flotilla_node::run::Gateway;
use flotilla_types::{Key, keys};
use tokio_postgres::error::SqlState;

use crate::test_node::secure::{Certs, PASSWORD, SqlConnection};
use crate::test_node::{Cluster, TIMEOUT, enable_sql, eventually, ports, ready_gateway, soon};

/// A secure cluster of three nodes and a gateway, with a user `ann` who has a password.
struct Setup {
    certs: Certs,
    cluster: Cluster,
    gateway: Gateway,
}

impl Setup {
    async fn start(cut_off_period: &str) -> Self {
        let (certs, settings) = (Certs::create(), [("sql.cut_off_period", cut_off_period)]);
        let builder = Cluster::builder(3).certs(&certs).settings(&settings);
        let cluster = builder.configure(|_, config| enable_sql(config)).start().await;
        cluster.wait_for_voters(&[1, 2, 3]).await;
        let root = cluster.client().await;
        root.create_user("ann", NewUser::default()).await.unwrap();
        root.set_password("ann", Some(&Password::new(PASSWORD).unwrap())).await.unwrap();
        let config = GatewayConfig {
            certs_dir: Some(certs.dir.clone()),
            sql_listen: Some(ports::ANY_PORT.to_owned()),
            ..GatewayConfig::local(vec![cluster.running[&1].peer_address().to_string()])
        };
        Self { certs, cluster, gateway: ready_gateway(config).await }
    }

    /// Returns the SQL addresses of node 1 and of the gateway.
    fn addresses(&self) -> [SocketAddr; 2] {
        [self.cluster.running[&1].sql_address().unwrap(), self.gateway.sql_address().unwrap()]
    }

    /// Logs in with the password, and runs a statement.
    async fn log_in(&self, address: SocketAddr) -> Result<SqlConnection, tokio_postgres::Error> {
        let (client, connection) = self.certs.sql(address, "ann", None, PASSWORD).await?;
        client.batch_execute("SELECT 1").await?;
        Ok((client, connection))
    }

    /// Opens a session on node 1 and one on the gateway, and then stops the other nodes.
    async fn cut_off(&mut self) -> Vec<SqlConnection> {
        eventually("the node to be ready", async || self.cluster.running[&1].not_ready().is_none().then_some(())).await;
        let mut sessions = Vec::new();
        for address in self.addresses() {
            sessions.push(eventually("a login", async || self.log_in(address).await.ok()).await);
        }
        self.cluster.stop(3).await;
        self.cluster.stop(2).await;
        sessions
    }

    async fn stop(self) {
        self.gateway.stop().await.unwrap();
        self.cluster.shut_down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_clients_of_a_minority_are_sent_elsewhere() {
    let mut setup = Setup::start("0s").await;
    let sessions = setup.cut_off().await;
    for ((client, connection), address) in sessions.into_iter().zip(setup.addresses()) {
        let error = eventually("the catalog to expire", async || client.batch_execute("SELECT 1").await.err()).await;
        assert_eq!(error.code(), Some(&SqlState::CANNOT_CONNECT_NOW), "{error:?}");
        drop(soon("the end of the session", connection).await.unwrap());
        // The rejection comes before the password is checked.
        let rejected = setup.certs.sql(address, "ann", None, "wrong").await.unwrap_err();
        assert_eq!(rejected.code(), Some(&SqlState::CANNOT_CONNECT_NOW), "{rejected:?}");
    }
    eventually("the gateway to leave the load balancer", async || setup.gateway.not_ready()).await;
    eventually("the node to leave the load balancer", async || setup.cluster.running[&1].not_ready()).await;
    setup.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_accepts_passwords_and_stays_ready_during_the_cut_off_period() {
    let mut setup = Setup::start("30m").await;
    let router = setup.cluster.running[&1].system().unwrap().router.clone();
    // The catalog has no state record until the period is stored in it. Earlier copies expire a second later.
    let state = Key::new([keys::SQL_CATALOG.as_bytes(), b"s"].concat());
    let deadline = router.clock().mono() + TIMEOUT;
    eventually("the period to take effect", async || router.get(state.clone(), deadline).await.ok()?.row).await;
    tokio::time::sleep(Duration::from_secs(1)).await;

    let sessions = setup.cut_off().await;
    // Without the period, the gateway's next read of the registry would fail in this time, and end its readiness.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(router.is_cut_off());
    assert_eq!((setup.gateway.not_ready(), setup.cluster.running[&1].not_ready()), (None, None));
    for ((client, _), address) in sessions.into_iter().zip(setup.addresses()) {
        client.batch_execute("SELECT 1").await.unwrap();
        setup.log_in(address).await.unwrap();
        let rejected = setup.certs.sql(address, "ann", None, "wrong").await.unwrap_err();
        assert_eq!(rejected.code(), Some(&SqlState::INVALID_PASSWORD), "{rejected:?}");
    }
    setup.stop().await;
}
