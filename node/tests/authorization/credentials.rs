//! Tests of withdrawing certificates and tokens that are in use.

use std::time::Duration;

use flotilla_client::{Access, Client, Options, Reason, Span};
use flotilla_proto::v1::auth_client::AuthClient;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{EventsRequest, LoginRequest, LogoutRequest, WhoAmIRequest};
use tokio::process::Command;

use super::{OpenStream, PASSWORD, SecureNode};
use crate::test_node::{BINARY, enable_sql, eventually, reason, soon};

/// Runs `flotilla cert` on the directories of `cluster`, and returns its output.
async fn cert(cluster: &SecureNode, line: &str) -> String {
    let mut command = Command::new(BINARY);
    command.arg("cert").args(line.split(' ')).current_dir(&cluster.certs.dir);
    let output = command.env("FLOTILLA_CA_DIR", "../ca").env("FLOTILLA_CERTS_DIR", ".").output().await.unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

async fn wait_for_end(stream: &mut OpenStream) {
    soon("the stream to end", async { while let Ok(Some(_)) = stream.responses.message().await {} }).await;
}

fn with_token<M>(message: M, token: &str) -> tonic::Request<M> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

#[tokio::test]
async fn revoked_certificate_loses_its_open_connections() {
    let cluster = SecureNode::start(enable_sql).await;
    let thief = cluster.user("ann", &[(Access::ReadWrite, Span::all())]).await;
    let mut stream = OpenStream::open(cluster.kv("ann").await, None).await.unwrap();
    let address = cluster.server.node.sql_address().unwrap();
    let (root, _root_connection) = cluster.certs.sql(address, "root", Some("root"), "").await.unwrap();
    let (sql, _connection) = cluster.certs.sql(address, "ann", Some("ann"), "").await.unwrap();
    // With statements queued behind a long one, the node no longer reads from the connection.
    let mut statements = Vec::new();
    for _ in 0..5 {
        let mut statement = Box::pin(sql.batch_execute("SELECT pg_sleep(3600)"));
        assert!(futures::poll!(&mut statement).is_pending());
        statements.push(statement);
        root.batch_execute("SELECT 1").await.unwrap();
    }

    assert!(cert(&cluster, "revoke client.ann.crt").await.starts_with("revoked the client certificate"));
    cert(&cluster, "trust").await;
    let listed = cert(&cluster, "list").await;
    assert!(listed.matches("(revoked)").count() == 1 && listed.contains("client-ca.crl"), "{listed}");
    wait_for_end(&mut stream).await;
    for statement in statements {
        soon("the SQL session to end", statement).await.unwrap_err();
    }
    let names_the_cause = async || thief.whoami().await.err().filter(|error| error.to_string().contains("is revoked"));
    eventually("the SDK to report the revocation", names_the_cause).await;
    assert!(cluster.certs.sql(address, "ann", Some("ann"), "").await.is_err());
    for (arguments, host) in [("user whoami", cluster.server.node.client_address()), ("sql -e TABLE", address)] {
        let mut command = Command::new(BINARY);
        command.args(arguments.split(' ')).args(["--certs-dir=.", "--user=ann", "--host", &host.to_string()]);
        let output = command.current_dir(&cluster.certs.dir).env_remove("FLOTILLA_INSECURE").output().await.unwrap();
        assert_eq!(output.status.code(), Some(3), "{arguments}: {output:?}");
    }
    root.batch_execute("SELECT 1").await.unwrap();
    cluster.root.whoami().await.unwrap();
}

#[tokio::test]
async fn sdk_leaves_a_node_whose_certificate_is_revoked() {
    let cluster = SecureNode::start(|_| {}).await;
    cert(&cluster, "create-client --certs-dir ../app root").await;
    let options = Options::secure(cluster.certs.dir.join("../app"), "root");
    let client = Client::connect([cluster.server.node.client_address().to_string()], options).await.unwrap();
    client.whoami().await.unwrap();
    // The node keeps its files, as one in the hands of an attacker would.
    cert(&cluster, "revoke node.crt").await;
    cert(&cluster, "trust --certs-dir ../app").await;
    let names_the_cause = async || client.whoami().await.err().filter(|error| error.to_string().contains("is revoked"));
    eventually("the SDK to reject the node", names_the_cause).await;
    cluster.root.whoami().await.unwrap();
}

#[tokio::test]
async fn logout_and_key_rotation_end_tokens_and_their_streams() {
    let cluster = SecureNode::start(enable_sql).await;
    cluster.user("ann", &[(Access::ReadWrite, Span::all())]).await;
    let sdk = cluster.log_in("ann").await;
    let address = cluster.server.node.sql_address().unwrap();
    let (sql, _connection) = cluster.certs.sql(address, "ann", None, PASSWORD).await.unwrap();
    let channel = cluster.channel(None).await;
    let auth = || AuthClient::new(channel.clone());
    let open = async || {
        let login = LoginRequest { user: "ann".to_owned(), password: PASSWORD.to_owned() };
        let token = auth().login(login).await.unwrap().into_inner().token;
        (OpenStream::open(KvClient::new(channel.clone()), Some(token.as_str())).await.unwrap(), token)
    };
    let rejection =
        async |token: &str| auth().who_am_i(with_token(WhoAmIRequest {}, token)).await.as_ref().err().map(reason);
    let ((mut first_stream, first), (mut second_stream, second)) = (open().await, open().await);

    assert!(auth().logout(with_token(LogoutRequest {}, &first)).await.unwrap().into_inner().changed);
    assert_eq!([rejection(&first).await, rejection(&second).await], [Some(Reason::Unauthenticated), None]);
    wait_for_end(&mut first_stream).await;

    cluster.root.rotate_token_key(None).await.unwrap();
    assert_eq!(rejection(&second).await, None);
    cluster.root.rotate_token_key(Some(Duration::ZERO)).await.unwrap();
    assert_eq!(rejection(&second).await, Some(Reason::Unauthenticated));
    wait_for_end(&mut second_stream).await;

    sdk.put("key", "the SDK logs in again").await.unwrap();
    sql.batch_execute("SELECT 'a SQL session has no token'").await.unwrap();
    let events = cluster.root.events(EventsRequest { kind: Some("token".to_owned()), ..Default::default() }).await;
    assert_eq!(Vec::from_iter(events.unwrap().iter().map(|event| event.user())), ["root", "root"]);
}
