//! The rules of all RPCs and HTTP paths.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_client::{Access, Reason, Span};
use flotilla_proto::v1::{self, admin_client::AdminClient, auth_client::AuthClient};
use flotilla_security::authority::Validity;
use flotilla_security::rustls::pki_types::pem::PemObject;
use flotilla_security::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use flotilla_security::rustls::{ClientConfig, RootCertStore, crypto};
use futures::future::{join_all, poll_fn};
use futures::{Stream, stream};
use prost::Message;
use prost_types::FileDescriptorSet;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{PASSWORD, SecureNode, assert_rejected};
use crate::test_node::secure::{Certs, LIFETIME};
use crate::test_node::{TIMEOUT, reason};

/// What any user may call: what the SDK needs in order to connect, what concerns the user's own account, and what
/// is subject to SQL privileges.
const FOR_ANY_USER: [&str; 6] =
    ["Admin/Nodes", "Admin/Status", "Auth/ChangePassword", "Auth/Logout", "Auth/WhoAmI", "Watches/WatchTable"];

/// Returns every RPC of the public API except `Login`, in the form `Kv/Get`.
fn rpcs() -> BTreeSet<String> {
    let files = FileDescriptorSet::decode(v1::DESCRIPTOR_SET).unwrap().file;
    let services = files.into_iter().flat_map(|file| file.service);
    let mut rpcs = BTreeSet::new();
    for service in services {
        rpcs.extend(service.method.iter().map(|method| format!("{}/{}", service.name(), method.name())));
    }
    assert!(rpcs.remove("Auth/Login"));
    rpcs
}

/// Starts an RPC, and returns the status if the node responds with nothing else.
async fn call(
    mut channel: Channel,
    rpc: &str,
    authorization: Option<&str>,
    body: impl Stream<Item = Result<Bytes, Infallible>> + Send + 'static,
) -> Option<Status> {
    let mut request = hyper::Request::post(format!("/flotilla.v1.{rpc}")).header("content-type", "application/grpc");
    if let Some(authorization) = authorization {
        request = request.header("authorization", authorization);
    }
    let request = request.body(tonic::body::Body::new(axum::body::Body::from_stream(body))).unwrap();
    poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let response = tokio::time::timeout(TIMEOUT, channel.call(request)).await;
    Status::from_header_map(response.unwrap_or_else(|_| panic!("{rpc} waits for its message")).unwrap().headers())
}

/// Returns the RPCs that get past their rule, given an empty message.
async fn permitted(cluster: &SecureNode, user: &str) -> BTreeSet<String> {
    let channel = cluster.channel(Some(user)).await;
    let calls = rpcs().into_iter().map(async |rpc| {
        let status = call(channel.clone(), &rpc, None, stream::iter([Ok(Bytes::from_static(&[0; 5]))])).await;
        assert!(status.as_ref().is_none_or(|status| status.code() != Code::Unauthenticated), "{rpc}: {status:?}");
        status.is_none_or(|status| status.code() != Code::PermissionDenied).then_some(rpc)
    });
    join_all(calls).await.into_iter().flatten().collect()
}

#[tokio::test]
async fn every_rpc_is_rejected_before_its_message_arrives() {
    let cluster = SecureNode::start(|_| {}).await;
    cluster.user("nobody", &[]).await;
    cluster.certs.issue_client("stranger", Validity::from_now(LIFETIME));
    cluster.certs.issue_client("admin", Validity::from_now(LIFETIME));
    let cases = [
        (None, None, Reason::Unauthenticated),
        (None, Some("Bearer v1.99999999999.1.root.AAAA"), Reason::Unauthenticated),
        (Some("root"), Some("Basic cm9vdDo="), Reason::Unauthenticated),
        (Some("stranger"), None, Reason::Unauthenticated),
        // A role is not a user.
        (Some("admin"), None, Reason::Unauthenticated),
        (Some("nobody"), None, Reason::PermissionDenied),
    ];
    let mut rpcs = Vec::from_iter(rpcs());
    for (user, authorization, expected) in cases {
        if user == Some("nobody") {
            rpcs.retain(|rpc| !FOR_ANY_USER.contains(&rpc.as_str()));
        }
        let channel = cluster.channel(user).await;
        // A connection that has not authenticated may have only a few requests in flight.
        for some in rpcs.chunks(12) {
            let calls = some.iter().map(|rpc| call(channel.clone(), rpc, authorization, stream::pending()));
            for (rpc, status) in some.iter().zip(join_all(calls).await) {
                assert_eq!(status.as_ref().map(reason), Some(expected), "{rpc} by {user:?} with {authorization:?}");
            }
        }
    }
    let unknown = call(cluster.channel(Some("root")).await, "Kv/Steal", None, stream::pending()).await;
    assert_eq!(unknown.unwrap().code(), Code::Unimplemented);
}

#[tokio::test]
async fn roles_permit_exactly_their_rpcs() {
    let cluster = SecureNode::start(|_| {}).await;
    let app = cluster.user("app", &[(Access::ReadWrite, Span::all())]).await;
    let (watcher, _) = (cluster.user("watcher", &[]).await, cluster.user("boss", &[]).await);
    cluster.root.grant_role("monitor", "watcher").await.unwrap();
    cluster.root.grant_role("admin", "boss").await.unwrap();

    let services = ["Kv/", "Watches/", "Sessions/", "Locks/", "Groups/", "Barriers/", "Queues/", "Topics/"];
    let mut for_app: BTreeSet<_> =
        rpcs().into_iter().filter(|rpc| services.iter().any(|service| rpc.starts_with(service))).collect();
    for_app.extend(FOR_ANY_USER.map(str::to_owned));
    assert_eq!(permitted(&cluster, "app").await, for_app);

    let status = "Admin/Protections Admin/Ranges Nodes/CanStop Nodes/Remaining Placement/HotRanges Placement/Policies \
                  Placement/Status Placement/WhatIf System/Events System/GetJob System/Jobs System/Settings \
                  System/SettingsHistory System/VersionStatus Backups/Schedules EtcdKeyspaces/List \
                  Backups/GetStandby \
                  Admin/DescribeKeys";
    let for_monitor: BTreeSet<_> = status.split(' ').chain(FOR_ANY_USER).map(str::to_owned).collect();
    assert_eq!(permitted(&cluster, "watcher").await, for_monitor);
    assert_eq!(permitted(&cluster, "metrics").await, for_monitor);

    assert_eq!(Vec::from_iter(rpcs().difference(&permitted(&cluster, "boss").await)), ["Admin/Init"]);
    assert_eq!(permitted(&cluster, "root").await, rpcs());

    // The SDK reports a definite failure, although it sends writes on a stream.
    let message = assert_rejected(watcher.put("key", "value").await, Reason::PermissionDenied);
    assert!(message.contains("`flotilla grant read,write --prefix PREFIX --to watcher`"), "{message}");
    let message = assert_rejected(app.roles().await, Reason::PermissionDenied);
    assert!(message.contains("`flotilla role grant admin --to app`"), "{message}");

    cluster.log_in("root").await;
    let anonymous = cluster.channel(None).await;
    let login = v1::LoginRequest { user: "root".to_owned(), password: PASSWORD.to_owned() };
    let token = AuthClient::new(anonymous.clone()).login(login).await.unwrap().into_inner().token;
    let init = call(anonymous, "Admin/Init", Some(&format!("bearer {token}")), stream::pending()).await;
    assert_eq!(reason(&init.unwrap()), Reason::PermissionDenied);
}

#[tokio::test]
async fn only_built_in_users_are_known_before_init() {
    let certs = Certs::create();
    certs.issue_client("alice", Validity::from_now(LIFETIME));
    let server = certs.start(|_| {}).await;
    let init =
        async |user| AdminClient::new(certs.channel(&server.node, user).await).init(v1::InitRequest::default()).await;
    assert_eq!(reason(&init(None).await.unwrap_err()), Reason::Unauthenticated);
    assert_eq!(reason(&init(Some("metrics")).await.unwrap_err()), Reason::PermissionDenied);
    assert_eq!(reason(&init(Some("alice")).await.unwrap_err()), Reason::NodeNotServing);
    assert!(!server.node.is_initialized());
    init(Some("root")).await.unwrap();
}

/// Returns the status code of a request to the HTTP port.
async fn https_get(cluster: &SecureNode, user: Option<&str>, headers: &str, path: &str) -> u16 {
    let file = |name: String| cluster.certs.dir.join(name);
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(file("ca.crt".to_owned())).unwrap()).unwrap();
    #[expect(deprecated, reason = "it is the only provider in this build")]
    let config = ClientConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = match user {
        None => config.with_no_client_auth(),
        Some(user) => {
            let certificate = CertificateDer::from_pem_file(file(format!("client.{user}.crt"))).unwrap();
            let key = PrivateKeyDer::from_pem_file(file(format!("client.{user}.key"))).unwrap();
            config.with_client_auth_cert(vec![certificate], key).unwrap()
        }
    };
    let socket = TcpStream::connect(cluster.server.node.http_address().unwrap()).await.unwrap();
    let connector = TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect("localhost".try_into().unwrap(), socket).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: test\r\n{headers}\r\n").as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut start = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut start).await.unwrap();
    std::str::from_utf8(&start[9..]).unwrap().parse().unwrap()
}

#[tokio::test]
async fn http_paths_need_their_roles() {
    let cluster = SecureNode::start(|config| config.gateway.profiling = true).await;
    cluster.user("app", &[(Access::ReadWrite, Span::all())]).await;
    // The handlers respond with 404, because this process records no metrics, and with 400 for the duration.
    let paths = ["/healthz", "/metrics", "/debug/pprof/profile?seconds=0"];
    let cases = [
        (None, [200, 401, 401]),
        (Some("app"), [200, 403, 403]),
        (Some("metrics"), [200, 404, 403]),
        (Some("root"), [200, 404, 400]),
    ];
    for (user, expected) in cases {
        assert_eq!(join_all(paths.map(|path| https_get(&cluster, user, "", path))).await, expected, "{user:?}");
    }
    cluster.log_in("app").await;
    let login = v1::LoginRequest { user: "app".to_owned(), password: PASSWORD.to_owned() };
    let token = AuthClient::new(cluster.channel(None).await).login(login).await.unwrap().into_inner().token;
    assert_eq!(https_get(&cluster, None, &format!("authorization: Bearer {token}\r\n"), "/metrics").await, 403);
}
