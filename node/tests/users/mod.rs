//! Tests of users, roles, passwords and logins, through the SDK and the CLI.

mod cli;

use std::time::Duration;

use flotilla_client::{
    Access, Client, Discovery, Error, NewUser, Options, Password, Reason, ScanOptions, Span, TxnOptions,
};
use flotilla_node::run::Node;
use flotilla_node::store::{RealSpace, SpaceProbe as _};
use flotilla_proto::v1;
use flotilla_proto::v1::auth_client::AuthClient;
use flotilla_security::authority::Validity;
use flotilla_types::RequestId;

use crate::test_node::secure::Certs;
use crate::test_node::{eventually, reason, single_node_client, start_initialized, text, wait_for_membership};

fn password(text: &str) -> Password {
    Password::new(text).unwrap()
}

fn with_password(text: &str) -> NewUser {
    NewUser { password: Some(password(text)), ..NewUser::default() }
}

fn login(user: &str, password: &str) -> v1::LoginRequest {
    v1::LoginRequest { user: user.to_owned(), password: password.to_owned() }
}

/// Returns a client that logs in at `node`, and talks to no other node.
async fn log_in(certs: &Certs, node: &Node, user: &str, text: &str) -> Result<Client, Error> {
    let mut options = Options::with_password(&certs.dir, user, password(text));
    options.discovery = Discovery::Never;
    Client::connect([node.client_address().to_string()], options).await
}

fn rejection<T>(result: Result<T, Error>) -> Option<Reason> {
    result.err().and_then(|error| error.reason())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_log_in_on_every_node() {
    let certs = Certs::create();
    let first = certs.start_initialized(|_| {}).await;
    let second = certs.start(|config| config.gateway.join = vec![first.node.peer_address().to_string()]).await;
    wait_for_membership(&second.node).await;
    let mut options = Options::secure(&certs.dir, "root");
    options.discovery = Discovery::Never;
    let root = Client::connect([first.node.client_address().to_string()], options).await.unwrap();

    changes_reach_the_other_node(&certs, &root, [&first.node, &second.node]).await;
    tokens_follow_the_password(&certs, &root, &first.node).await;
    revoked_tokens_end_on_the_other_node(&certs, &root, [&first.node, &second.node]).await;
    failed_logins_look_alike_and_are_throttled(&certs, &root, &first.node).await;
    repeated_changes_are_harmless(&root).await;
    secrets_cannot_be_read(&root).await;
    cli::commands_manage_users(&certs, &first.node).await;

    // The first node holds the system range, so the second one can no longer read it.
    root.create_user("eve", with_password("secret")).await.unwrap();
    assert!(second.node.catalog().refresh().await);
    let catalog = std::sync::Arc::clone(second.node.catalog());
    first.node.stop().await.unwrap();
    eventually("reads to fail", || async { (!catalog.refresh().await).then_some(()) }).await;
    let mut auth = AuthClient::new(certs.channel(&second.node, None).await);
    auth.login(login("eve", "secret")).await.expect("the cached users stay in effect");
    second.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_still_lets_users_log_in() {
    let certs = Certs::create();
    // The watermark is at least three times the reserve. A node below it does not create the reserve file.
    let reserve = RealSpace.space(&std::env::temp_dir()).unwrap().free;
    let server = certs.start_initialized(|config| config.reserve_bytes = Some(reserve)).await;
    let root = certs.client(&server.node, "root").await;
    let is_rejected = async || (rejection(root.put("k", "v").await) == Some(Reason::DiskFull)).then_some(());
    eventually("a put to be rejected", is_rejected).await;
    root.create_user("ann", with_password("secret")).await.unwrap();
    AuthClient::new(certs.channel(&server.node, None).await).login(login("ann", "secret")).await.unwrap();
    server.node.stop().await.unwrap();
}

async fn changes_reach_the_other_node(certs: &Certs, root: &Client, [first, second]: [&Node; 2]) {
    root.create_role("staff", false).await.unwrap();
    root.create_user("ann", NewUser { roles: vec!["staff".to_owned()], ..with_password("secret") }).await.unwrap();
    assert!(first.catalog().current().privileges("ann").is_some(), "the node that made the change has applied it");

    // Neither the new user nor the new grant waits for the other node's next poll.
    let ann = log_in(certs, second, "ann", "secret").await.unwrap();
    root.grant(Access::ReadWrite, &Span::prefix("app/"), "staff").await.unwrap();
    ann.put("app/a", "1").await.unwrap();
    assert!(ann.scan(Span::prefix("app/"), ScanOptions::default()).next().await.unwrap().is_some());
    ann.run(TxnOptions::default(), |txn| async move { txn.put("app/b", "2").await }).await.unwrap();
    let user = ann.whoami().await.unwrap();
    assert_eq!((user.name.as_str(), &user.member_of[..], user.write.len()), ("ann", &["staff".to_owned()][..], 1));

    assert!(root.revoke_role("staff", "ann").await.unwrap());
    let denied = || async { rejection(ann.get("app/a").await) };
    assert_eq!(eventually("the revocation to arrive", denied).await, Reason::PermissionDenied);

    let events = root.events(v1::EventsRequest { kind: Some("role".to_owned()), ..Default::default() }).await.unwrap();
    let messages: Vec<_> = events.iter().map(|event| event.message.as_str()).collect();
    assert_eq!(messages, ["role staff was created", "role staff was revoked from ann"]);
    assert!(events.iter().all(|event| event.user() == "root"), "{events:?}");
}

async fn revoked_tokens_end_on_the_other_node(certs: &Certs, root: &Client, [first, second]: [&Node; 2]) {
    fn request<M>(message: M, token: &str) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        request
    }
    let mut here = AuthClient::new(certs.channel(first, None).await);
    let there = AuthClient::new(certs.channel(second, None).await);
    let denial = async |token: &str| there.clone().who_am_i(request(v1::WhoAmIRequest {}, token)).await.err();
    for logs_out in [true, false] {
        let token = here.login(login("ann", "secret")).await.unwrap().into_inner().token;
        assert!(denial(&token).await.is_none());
        if logs_out {
            here.logout(request(v1::LogoutRequest {}, &token)).await.unwrap();
        } else {
            root.rotate_token_key(Some(Duration::ZERO)).await.unwrap();
        }
        eventually("a read of the users", || async { second.catalog().refresh().await.then_some(()) }).await;
        assert_eq!(denial(&token).await.as_ref().map(reason), Some(Reason::Unauthenticated), "{logs_out}");
    }
}

async fn tokens_follow_the_password(certs: &Certs, root: &Client, node: &Node) {
    root.create_user("bob", with_password("one")).await.unwrap();
    root.grant(Access::Read, &Span::all(), "bob").await.unwrap();
    let (bob, other) =
        (log_in(certs, node, "bob", "one").await.unwrap(), log_in(certs, node, "bob", "one").await.unwrap());
    bob.get("a").await.unwrap();

    // This revokes the token and ends the shared stream. The SDK logs in again without failing a request.
    root.set_password("bob", Some(&password("one"))).await.unwrap();
    bob.get("a").await.unwrap();

    // Somebody who has stolen a certificate or a token does not know the password.
    certs.issue_client("bob", Validity::from_now(Duration::from_secs(3600)));
    let mut thief = AuthClient::new(certs.channel(node, Some("bob")).await);
    for (guess, expected) in [("", Reason::PermissionDenied), ("wrong", Reason::Unauthenticated)] {
        let change =
            v1::ChangePasswordRequest { request_id: None, password: "mine".into(), current_password: guess.into() };
        assert_eq!(reason(&thief.change_password(change).await.unwrap_err()), expected);
    }

    bob.change_password(&password("two")).await.unwrap();
    bob.get("a").await.unwrap();
    assert_eq!(rejection(other.whoami().await), Some(Reason::Unauthenticated));
    assert_eq!(rejection(bob.set_password("ann", Some(&password("mine"))).await), Some(Reason::PermissionDenied));

    root.drop_user("bob", false).await.unwrap();
    root.create_user("bob", with_password("three")).await.unwrap();
    assert_eq!(rejection(bob.whoami().await), Some(Reason::Unauthenticated), "a new user inherits no token");
}

async fn failed_logins_look_alike_and_are_throttled(certs: &Certs, root: &Client, node: &Node) {
    root.create_user("cid", with_password("secret")).await.unwrap();
    let auth = AuthClient::new(certs.channel(node, None).await);
    let fail = async |user| auth.clone().login(login(user, "wrong")).await.unwrap_err();
    for user in ["cid", "nobody", "root", "staff"] {
        let status = fail(user).await;
        assert_eq!(
            (reason(&status), status.message()),
            (Reason::Unauthenticated, "login failed: wrong user name or password")
        );
    }
    for user in ["cid", "nobody"] {
        let throttled = || async { (reason(&fail(user).await) == Reason::LoginThrottled).then_some(()) };
        eventually("logins to be throttled", throttled).await;
    }
    let response = auth.clone().login(login("ann", "secret")).await.expect("other users are not affected");
    assert_eq!(
        format!("{:?} {:?}", login("ann", "secret"), response.get_ref()),
        "LoginRequest { .. } LoginResponse { .. }"
    );
}

async fn repeated_changes_are_harmless(root: &Client) {
    let (create, grant) = (root.resuming(RequestId([1; 16])), root.resuming(RequestId([2; 16])));
    for _ in 0..2 {
        assert!(create.create_user("dan", NewUser::default()).await.unwrap());
        assert!(grant.grant(Access::Read, &Span::all(), "dan").await.unwrap());
        root.revoke(Access::Read, &Span::all(), "dan").await.unwrap();
    }
    assert!(grant.grant(Access::Read, &Span::all(), "dan").await.unwrap());
    assert!(root.roles().await.unwrap().iter().any(|role| role.name == "dan" && role.read.is_empty()));
    assert_eq!(rejection(root.create_user("dan", NewUser::default()).await), Some(Reason::RoleExists));
    assert_eq!(rejection(root.drop_user("root", false).await), Some(Reason::WrongState));
}

/// The KV API maps every key into the user keyspace, so not even an administrator reaches the verifiers or the key.
async fn secrets_cannot_be_read(root: &Client) {
    assert!(root.get(text("\x03auth/catalog")).await.unwrap().is_none());
    let (mut rows, mut keys) = (root.scan(Span::all(), ScanOptions::default()), Vec::new());
    while let Some(row) = rows.next().await.unwrap() {
        keys.push(row.key);
    }
    assert_eq!(keys, ["app/a", "app/b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passwords_require_tls() {
    let server = start_initialized(|_| {}).await;
    let (address, client) = (server.node.client_address(), single_node_client(&server.node).await);
    client.create_user("ann", NewUser::default()).await.unwrap();
    assert!(matches!(client.create_user("bob", with_password("secret")).await, Err(Error::Tls { .. })));
    assert!(matches!(client.change_password(&password("secret")).await, Err(Error::Tls { .. })));
    let mut options = Options::insecure();
    options.credentials = Options::with_password("certs", "ann", password("secret")).credentials;
    assert!(matches!(Client::connect([address.to_string()], options).await, Err(Error::Tls { .. })));

    let mut auth = AuthClient::connect(format!("http://{address}")).await.unwrap();
    assert_eq!(reason(&auth.login(login("ann", "secret")).await.unwrap_err()), Reason::WrongState);
    let request = v1::SetPasswordRequest { user: "ann".into(), password: Some("secret".into()), request_id: None };
    assert_eq!(reason(&auth.set_password(request).await.unwrap_err()), Reason::WrongState);
    server.node.stop().await.unwrap();
}
