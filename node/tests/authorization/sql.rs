//! Who may connect to the SQL port of a secure node.

use flotilla_security::tls::{ALPN_SQL, client_config, server_name};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, Error, NoTls};
use tokio_rustls::TlsConnector;

use super::{Cluster, PASSWORD};
use crate::sql::enable_sql;

type Connected = Result<(Client, JoinHandle<Result<(), Error>>), Error>;

/// Connects with TLS, and with the certificate of the user `certificate` if there is one.
async fn connect(cluster: &Cluster, user: &str, certificate: Option<&str>, password: &str) -> Connected {
    let address = cluster.server.node.sql_address().unwrap();
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(&[0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f]).await.unwrap();
    assert_eq!(socket.read_u8().await.unwrap(), b'S');
    let connector = TlsConnector::from(client_config(&cluster.certs.dir, certificate, ALPN_SQL).unwrap());
    let stream = connector.connect(server_name(&address.to_string()).unwrap(), socket).await.unwrap();
    let (client, connection) =
        Config::new().user(user).password(password).dbname("flotilla").connect_raw(stream, NoTls).await?;
    Ok((client, tokio::spawn(connection)))
}

fn rejection(result: Connected) -> SqlState {
    result.expect_err("the connection must be rejected").code().unwrap().clone()
}

#[tokio::test]
async fn sql_clients_need_tls_and_their_own_certificate_or_password() {
    let cluster = Cluster::start(enable_sql).await;
    cluster.user("ann", &[]).await;
    cluster.log_in("ann").await;

    let port = cluster.server.node.sql_address().unwrap().port();
    let plaintext = Config::new().host("127.0.0.1").port(port).user("root").connect(NoTls).await.err().unwrap();
    assert_eq!(plaintext.code(), Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION));
    let other_certificate = connect(&cluster, "root", Some("ann"), "").await;
    assert_eq!(rejection(other_certificate), SqlState::INVALID_AUTHORIZATION_SPECIFICATION);
    for (user, password) in [("ann", "wrong"), ("root", ""), ("nobody", PASSWORD)] {
        assert_eq!(rejection(connect(&cluster, user, None, password).await), SqlState::INVALID_PASSWORD, "{user}");
    }

    let (root, _) = connect(&cluster, "root", Some("root"), "").await.unwrap();
    root.batch_execute("CREATE TABLE secrets (s text); INSERT INTO secrets VALUES ('x')").await.unwrap();
    let (ann, connection) = connect(&cluster, "ann", None, PASSWORD).await.unwrap();
    let denied = ann.query("SELECT * FROM secrets", &[]).await.unwrap_err();
    assert_eq!(denied.code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE));
    root.batch_execute("GRANT SELECT ON secrets TO ann").await.unwrap();
    assert_eq!(ann.query("SELECT * FROM secrets", &[]).await.unwrap().len(), 1);

    root.batch_execute("ALTER USER ann PASSWORD 'another password'").await.unwrap();
    assert_eq!(connection.await.unwrap().unwrap_err().code(), Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION));
    connect(&cluster, "ann", None, "another password").await.unwrap();
}
