//! The audit log of a real process, which logs at the highest level of detail.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use flotilla_client::{Client, NewUser, Options, Reason, WatchOptions};
use flotilla_proto::v1::{self, admin_client::AdminClient, auth_client::AuthClient};
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

use super::{PASSWORD, assert_rejected, password};
use crate::test_node::process::json_lines;
use crate::test_node::secure::Certs;
use crate::test_node::{Process, TIMEOUT, eventually, ports, reason};

async fn assert_throttled_logins_are_counted(root: &Client, address: &str, auth: AuthClient<Channel>) {
    eventually("a login to be throttled", || async {
        let guess = v1::LoginRequest { user: "mallory".to_owned(), password: PASSWORD.to_owned() };
        (reason(&auth.clone().login(guess).await.unwrap_err()) == Reason::LoginThrottled).then_some(())
    })
    .await;
    let mut metrics = String::new();
    root.diagnostics(address, |response| metrics.extend(response.process.map(|state| state.metrics))).await.unwrap();
    assert!(metrics.contains("flotilla_auth_failures_total{reason=\"login_throttled\"} 1\n"), "{metrics}");
}

async fn use_sql(certs: &Certs, address: SocketAddr, alice: &Client) {
    let connect = || async { certs.sql(address, "root", Some("root"), "").await.ok() };
    let (root, _connection) = eventually("a SQL connection", connect).await;
    root.batch_execute("CREATE USER eve SUPERUSER PASSWORD 'a SQL password'").await.unwrap();
    root.batch_execute("CREATE TABLE t (); GRANT SELECT ON t TO eve").await.unwrap();
    let (session, _connection) = certs.sql(address, "alice", None, PASSWORD).await.unwrap();
    session.batch_execute("TABLE t").await.unwrap_err();
    assert_rejected(alice.watch_table("", "t", WatchOptions::default()).await, Reason::PermissionDenied);
    certs.sql(address, "eve", Some("root"), "").await.unwrap_err();
}

#[tokio::test]
async fn logins_denials_and_actions_are_logged_without_secrets() {
    let (certs, dir) = (Certs::create(), tempfile::tempdir().unwrap());
    let sql_address = ports::reserve();
    let node = Process::node(dir.path())
        .certs(&certs)
        .option("sql-listen", sql_address)
        .env("RUST_LOG", "trace,h2::codec=trace")
        .start()
        .await;
    let address = node.client_address().to_string();
    let connect = |options| Client::connect([address.clone()], options);

    let root = connect(Options::secure(&certs.dir, "root")).await.unwrap();
    root.init().await.unwrap();
    root.create_user("alice", NewUser { password: Some(password(PASSWORD)), ..NewUser::default() }).await.unwrap();
    root.set_setting("gc.ttl", "2h").await.unwrap();
    assert_rejected(root.set_setting("gc.ttl", "never").await, Reason::Invalid);
    assert_rejected(root.backups("s3://bucket?key=s3-secret").await, Reason::Invalid);
    root.backups("/no/backups").await.unwrap();
    let wrong = connect(Options::with_password(&certs.dir, "alice", password("a mistyped password"))).await;
    assert_rejected(wrong, Reason::Unauthenticated);

    let connector = flotilla_client::Connector::new(&certs.security(None), TIMEOUT).await.unwrap();
    let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_with_connector_lazy(connector);
    let login = v1::LoginRequest { user: "alice".to_owned(), password: PASSWORD.to_owned() };
    let token = AuthClient::new(channel.clone()).login(login).await.unwrap().into_inner().token;
    for token in [token.clone(), format!("{token}A")] {
        let mut request = tonic::Request::new(v1::SplitRequest::default());
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        AdminClient::new(channel.clone()).split(request).await.unwrap_err();
    }

    assert_throttled_logins_are_counted(&root, &address, AuthClient::new(channel)).await;

    let alice = connect(Options::with_password(&certs.dir, "alice", password(PASSWORD))).await.unwrap();
    use_sql(&certs, sql_address, &alice).await;

    let request = v1::EventsRequest { kind: Some("setting".to_owned()), ..Default::default() };
    assert_eq!(root.events(request).await.unwrap()[0].user.as_deref(), Some("root"));

    let text = node.final_log().await;
    let summary = |line: Value| {
        let field = |name: &str| line["fields"][name].as_str().unwrap_or("-").to_owned();
        assert!(field("remote").starts_with("127.0.0.1:"), "{line}");
        ["user", "action", "result", "method", "details"].map(field).join(" ")
    };
    let audited: Vec<_> = json_lines(&text).filter(|line| line["target"] == "audit").map(summary).collect();
    for expected in [
        "root login ok certificate",
        "root /flotilla.v1.Admin/Init ok",
        "root /flotilla.v1.Auth/CreateRole ok - name=alice",
        "root /flotilla.v1.System/SetSetting ok - SetSettingRequest { name: \"gc.ttl\", value: Some(\"2h\") }",
        "root /flotilla.v1.System/SetSetting INVALID",
        "root /flotilla.v1.Backups/List INVALID",
        "root /flotilla.v1.Backups/List ok - ListBackupsRequest { url: \"/no/backups\", key_file: None }",
        "alice login login_failed",
        "alice login ok password",
        "alice /flotilla.v1.Admin/Split permission_denied",
        "- /flotilla.v1.Admin/Split token_invalid",
        "root CREATE ROLE ok - name=eve login=true member_of=admin",
        "root GRANT ok - object=table flotilla.public.t role=eve privileges=SELECT",
        "alice sql permission_denied - permission denied for table t",
        "alice /flotilla.v1.Watches/WatchTable permission_denied",
        "eve login login_failed - the client certificate is not for user",
    ] {
        assert!(audited.iter().any(|line| line.starts_with(expected)), "{expected} is not in {audited:#?}");
    }
    // The SDK opens a new connection whenever the node is not serving yet, so the number of logins varies.
    let is_root_login = |line: &Value| line["fields"]["user"] == "root" && line["fields"]["action"] == "login";
    let logins: Vec<_> =
        json_lines(&text).filter(is_root_login).map(|line| line["fields"]["remote"].to_string()).collect();
    let connections: BTreeSet<_> = logins.iter().collect();
    assert_eq!(logins.len(), connections.len(), "a login is logged per connection, not per request: {logins:?}");

    let signature = token.rsplit('.').next().unwrap();
    assert!(text.contains("\"DEBUG\""), "the log is not detailed");
    for secret in [
        PASSWORD,
        "a mistyped password",
        "a SQL password",
        signature,
        "SCRAM-SHA-256$",
        "s3-secret",
        "signing_key",
        "PRIVATE KEY",
        "\"target\":\"h2::",
    ] {
        assert!(!text.contains(secret), "the log contains {secret}");
    }
}
