//! Who may connect to the SQL port of a secure node.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flotilla_client::{NewUser, Reason};
use flotilla_proto::v1::LoginRequest;
use flotilla_proto::v1::auth_client::AuthClient;
use flotilla_types::{Key, KeySpan};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, Error, NoTls};

use super::{PASSWORD, SecureNode, assert_rejected};
use crate::test_node::secure::SqlConnection;
use crate::test_node::{enable_sql, reason, soon};

type Connected = Result<SqlConnection, Error>;

async fn connect(cluster: &SecureNode, user: &str, certificate: Option<&str>, password: &str) -> Connected {
    cluster.certs.sql(cluster.server.node.sql_address().unwrap(), user, certificate, password).await
}

fn rejection(result: Connected) -> SqlState {
    result.expect_err("the connection must be rejected").code().unwrap().clone()
}

#[tokio::test]
async fn sql_clients_need_tls_and_their_own_certificate_or_password() {
    let cluster = SecureNode::start(enable_sql).await;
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

    range_bounds_show_rows_only_to_administrators(&cluster, &root).await;
    grpc_and_sql_have_the_same_rules_for_users(&cluster, &root).await;
    changes_of_a_user_reach_open_sessions(&cluster, &root).await;
    changes_of_the_own_password_are_limited(&cluster, &root).await;
    a_token_ends_with_its_password(&cluster, &root).await;
    the_exchange_does_not_reveal_which_users_exist(&cluster, &root).await;
    failed_grpc_logins_throttle_sql_logins(&cluster).await;
}

async fn range_bounds_show_rows_only_to_administrators(cluster: &SecureNode, root: &Client) {
    root.batch_execute("CREATE TABLE cards (number text PRIMARY KEY)").await.unwrap();
    root.batch_execute("ALTER TABLE cards SPLIT AT VALUES ('canary')").await.unwrap();
    let has_row = |key: &[u8]| key.windows(6).any(|part| part == b"canary");
    let bounds = async |client: &flotilla_client::Client, span: &KeySpan| {
        let ranges = client.ranges(span, 0).await.unwrap();
        let descriptors = ranges.into_iter().filter_map(|range| range.descriptor);
        Vec::from_iter(descriptors.flat_map(|range| [range.start, range.end]))
    };
    let bound = bounds(&cluster.root, &KeySpan::ALL).await.into_iter().find(|key| has_row(key)).unwrap();
    let monitor = cluster.certs.client(&cluster.server.node, "metrics").await;
    // The result does not tell on which side of the bound a key lies.
    let shown = bounds(&monitor, &KeySpan::point(Key::new(bound))).await;
    assert!(shown.len() == 4 && !shown.iter().any(|key| has_row(key)), "{shown:?}");
}

async fn grpc_and_sql_have_the_same_rules_for_users(cluster: &SecureNode, root: &Client) {
    let change = "ALTER USER ann PASSWORD 'a third password'";
    let (by_certificate, _connection) = connect(cluster, "ann", Some("ann"), "").await.unwrap();
    assert_eq!(by_certificate.batch_execute(change).await.unwrap_err().code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE));
    let (by_password, connection) = connect(cluster, "ann", None, "another password").await.unwrap();
    let (other, other_connection) = connect(cluster, "ann", None, "another password").await.unwrap();
    by_password.batch_execute("BEGIN; ALTER USER ann PASSWORD 'undone'; ROLLBACK").await.unwrap();
    by_password.batch_execute(&format!("ALTER USER ann PASSWORD 'replaced'; {change}")).await.unwrap();
    soon("the end of the other session", other_connection).await.unwrap().unwrap_err();
    by_password.batch_execute("SELECT 1").await.expect("the session that has changed the password continues");
    drop((other, connection));
    connect(cluster, "ann", None, "a third password").await.unwrap();

    let message = assert_rejected(cluster.root.drop_user("ann", false).await, Reason::WrongState);
    assert!(message.contains("privileges for table flotilla.public.secrets"), "{message}");
    root.batch_execute("DROP OWNED BY ann").await.unwrap();
    cluster.root.drop_user("ann", false).await.unwrap();
    cluster.root.create_user("ann", NewUser::default()).await.unwrap();
    let (successor, _connection) = connect(cluster, "ann", Some("ann"), "").await.unwrap();
    let denied = successor.query("SELECT * FROM secrets", &[]).await.unwrap_err();
    assert_eq!(denied.code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE));
}

async fn changes_of_a_user_reach_open_sessions(cluster: &SecureNode, root: &Client) {
    cluster.user("bob", &[]).await;
    root.batch_execute("GRANT admin TO bob").await.unwrap();
    let (bob, connection) = connect(cluster, "bob", Some("bob"), "").await.unwrap();
    bob.batch_execute("BEGIN").await.unwrap();
    let prepared = bob.prepare("SELECT * FROM secrets").await.unwrap();
    bob.query(&prepared, &[]).await.unwrap();
    root.batch_execute("REVOKE admin FROM bob").await.unwrap();
    assert_eq!(bob.query(&prepared, &[]).await.unwrap_err().code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE));
    root.batch_execute("DROP USER bob").await.unwrap();
    let ended = soon("the end of the session", connection).await.unwrap();
    assert_eq!(ended.unwrap_err().code(), Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION));
}

async fn changes_of_the_own_password_are_limited(cluster: &SecureNode, root: &Client) {
    root.batch_execute("CREATE USER carl PASSWORD 'a password'").await.unwrap();
    let (carl, _connection) = connect(cluster, "carl", None, "a password").await.unwrap();
    for _ in 0..100 {
        // This change fails after it has been counted.
        let error = carl.batch_execute("ALTER USER carl PASSWORD 'SCRAM-SHA-256$'").await.unwrap_err();
        if error.code() == Some(&SqlState::INSUFFICIENT_RESOURCES) {
            return;
        }
    }
    panic!("the SQL port does not limit changes of a user's own password");
}

async fn a_token_ends_with_its_password(cluster: &SecureNode, root: &Client) {
    let end = SystemTime::now() + Duration::from_secs(600);
    let seconds = end.duration_since(UNIX_EPOCH).unwrap().as_secs();
    let until: String = root.query_one(&format!("SELECT to_timestamp({seconds})::text"), &[]).await.unwrap().get(0);
    root.batch_execute(&format!("CREATE USER dora PASSWORD '{PASSWORD}' VALID UNTIL '{until}'")).await.unwrap();
    let login = LoginRequest { user: "dora".to_owned(), password: PASSWORD.to_owned() };
    let response = AuthClient::new(cluster.channel(None).await).login(login).await.unwrap().into_inner();
    assert!((1..=600_000).contains(&response.lifetime_ms), "{}", response.lifetime_ms);
}

/// The server must examine the last SCRAM message even if no proof could be right.
async fn the_exchange_does_not_reveal_which_users_exist(cluster: &SecureNode, root: &Client) {
    root.batch_execute("CREATE USER expired PASSWORD 'a password' VALID UNTIL '2001-01-01'").await.unwrap();
    let frame = |tag: &[u8], body: &[u8]| [tag, &u32::try_from(body.len() + 4).unwrap().to_be_bytes(), body].concat();
    for user in ["dora", "expired", "unknown"] {
        let mut stream = cluster.certs.sql_stream(cluster.server.node.sql_address().unwrap(), None).await;
        let mut response = Vec::new();
        for message in [
            frame(b"", format!("\0\x03\0\0user\0{user}\0\0").as_bytes()),
            frame(b"p", b"SCRAM-SHA-256\0\0\0\0\x09n,,n=,r=x"),
            frame(b"p", b"malformed"),
        ] {
            stream.write_all(&message).await.unwrap();
            stream.flush().await.unwrap();
            soon("a response", stream.read_u8()).await.unwrap();
            response.resize(stream.read_u32().await.unwrap() as usize - 4, 0);
            stream.read_exact(&mut response).await.unwrap();
        }
        let error = String::from_utf8_lossy(&response);
        assert!(error.contains("malformed SCRAM message"), "{user}: {error}");
    }
}

async fn failed_grpc_logins_throttle_sql_logins(cluster: &SecureNode) {
    let mut auth = AuthClient::new(cluster.channel(None).await);
    let login = LoginRequest { user: "eve".to_owned(), password: "wrong".to_owned() };
    // A delay may pass before the SQL login is checked. Four failures on the SQL port alone would cause no delay.
    for _ in 0..4 {
        while reason(&auth.login(login.clone()).await.unwrap_err()) != Reason::LoginThrottled {}
        if rejection(connect(cluster, "eve", None, "wrong").await) == SqlState::INVALID_AUTHORIZATION_SPECIFICATION {
            return;
        }
    }
    panic!("the SQL port does not count the failed logins of the client port");
}
