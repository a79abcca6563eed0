//! Tests of the web console's HTTP API. `make e2e-console` tests the pages in a browser.

use std::net::SocketAddr;

use flotilla_client::{NewUser, Password};
use flotilla_security::tls::{ALPN_HTTP, client_config, server_name};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::test_node::secure::Certs;
use crate::test_node::{Cluster, eventually, soon, start};

const SAME_ORIGIN: &str = "x-flotilla-console: 1\r\n";
const PASSWORD: &str = "correct-horse-battery-staple";

struct Response {
    status: u16,
    head: String,
    body: String,
}

impl Response {
    fn header(&self, name: &str) -> &str {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
    }
}

/// Sends one request. `target` is the method and the path.
async fn send(mut stream: impl AsyncRead + AsyncWrite + Unpin, target: &str, headers: &str, body: &str) -> Response {
    let host = if headers.contains("host: ") { "" } else { "host: localhost\r\n" };
    let head = format!("{target} HTTP/1.1\r\n{host}connection: close\r\ncontent-length: {}", body.len());
    stream.write_all(format!("{head}\r\n{headers}\r\n{body}").as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut text = String::new();
    soon("a response", stream.read_to_string(&mut text)).await.unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    Response { status: head[9..12].parse().unwrap(), head: head.to_owned(), body: body.to_owned() }
}

async fn get(address: SocketAddr, name: &str) -> Value {
    let response = send(TcpStream::connect(address).await.unwrap(), &format!("GET /api/{name}"), SAME_ORIGIN, "").await;
    assert_eq!(response.status, 200, "{name}: {}", response.body);
    serde_json::from_str(&response.body).unwrap()
}

pub(crate) async fn get_when(address: SocketAddr, name: &str, condition: impl Fn(&Value) -> bool) -> Value {
    eventually(name, async || Some(get(address, name).await).filter(&condition)).await
}

#[tokio::test]
async fn cookie_has_the_roles_of_its_user_and_works_only_for_the_console() {
    let certs = Certs::create();
    let server = certs.start_initialized(|_| {}).await;
    let (root, address) = (certs.client(&server.node, "root").await, server.node.http_address().unwrap());
    root.create_user("ann", NewUser::default()).await.unwrap();
    root.set_password("ann", Some(&Password::new(PASSWORD).unwrap())).await.unwrap();
    let connector = TlsConnector::from(client_config(&certs.dir, None, ALPN_HTTP).unwrap());
    let https = async |target: &str, headers: &str, body: &str| {
        let (name, socket) = (server_name(&address.to_string()).unwrap(), TcpStream::connect(address).await.unwrap());
        send(connector.connect(name, socket).await.unwrap(), target, headers, body).await
    };

    assert!(https("GET /", "", "").await.header("content-security-policy").starts_with("default-src 'none'"));
    assert_eq!(https("GET /assets/main.js", "", "").await.status, 200);
    assert_eq!(https("GET /assets/../api/jobs", SAME_ORIGIN, "").await.status, 404);
    assert_eq!(https("GET /api/jobs", SAME_ORIGIN, "").await.status, 401);

    let form = format!("user=ann&password={PASSWORD}");
    assert_eq!(https("POST /api/login", "", &form).await.status, 403);
    assert_eq!(https("POST /api/login", SAME_ORIGIN, &format!("{form}x")).await.status, 401);
    let login = https("POST /api/login", SAME_ORIGIN, &form).await;
    let (cookie, attributes) = login.header("set-cookie").split_once("; ").unwrap();
    assert_eq!(attributes, "Max-Age=3600; Path=/; Secure; HttpOnly; SameSite=Strict");

    let cookie = format!("cookie: other=1; {cookie}\r\n");
    let status = async |path: &str| https(&format!("GET {path}"), &format!("{SAME_ORIGIN}{cookie}"), "").await.status;
    assert_eq!(status("/api/jobs").await, 403);
    root.grant_role("monitor", "ann").await.unwrap();
    assert_eq!([status("/api/jobs").await, status("/api/ranges?node=x").await], [200, 400]);
    assert_eq!([status("/api/transactions").await, status("/api/statements").await], [403, 403]);
    assert_eq!([status("/metrics").await, https("GET /api/jobs", &cookie, "").await.status], [401, 403]);
    root.grant_role("admin", "ann").await.unwrap();
    assert_eq!(status("/api/statements").await, 200);

    let other = https("POST /api/login", SAME_ORIGIN, &form).await;
    let other = format!("cookie: {}\r\n", other.header("set-cookie").split_once("; ").unwrap().0);
    assert_eq!(https("POST /api/logout", &other, "").await.status, 403);
    let other = format!("{SAME_ORIGIN}{other}");
    assert_eq!(https("GET /api/jobs", &other, "").await.status, 200);
    let logout = https("POST /api/logout", &other, "").await;
    assert!(logout.status == 204 && logout.header("set-cookie").contains("=; Max-Age=0"), "{}", logout.head);
    assert_eq!([https("GET /api/jobs", &other, "").await.status, status("/api/jobs").await], [401, 200]);

    root.set_password("ann", None).await.unwrap();
    assert_eq!(status("/api/jobs").await, 401);
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn insecure_console_rejects_a_foreign_host() {
    let server = start(|config| config.gateway.http_allow_hosts = vec!["db.example".to_owned()]).await;
    let address = server.node.http_address().unwrap();
    for (path, host, expected) in [
        ("/", "evil.example:26280", 403),
        ("/api/cluster", "evil.example", 403),
        ("/metrics", "evil.example", 403),
        ("/healthz", "evil.example", 200),
        ("/", "db.example:443", 200),
        ("/api/cluster", "127.0.0.1:26280", 200),
    ] {
        let (socket, headers) = (TcpStream::connect(address).await.unwrap(), format!("{SAME_ORIGIN}host: {host}\r\n"));
        let Response { status, body, .. } = send(socket, &format!("GET {path}"), &headers, "").await;
        assert_eq!((status, body.contains("--http-allow-hosts")), (expected, expected == 403), "{host}{path}: {body}");
    }
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_quorum_serves_what_it_knows() {
    let mut cluster = Cluster::of_three().await;
    let address = cluster.running[&3].http_address().unwrap();
    get_when(address, "cluster", |cluster| cluster["health"]["level"] == "ok").await;
    get_when(address, "transactions", |list| list["missing"][0].is_null()).await;
    let ranges = get_when(address, "ranges", |page| page["error"].is_null()).await;
    let settings = get_when(address, "settings", |settings| settings["error"].is_null()).await;
    get_when(address, "backups", |page| page["schedules"]["data"].is_array()).await;

    cluster.stop(1).await;
    cluster.stop(2).await;
    let (_, stale) = tokio::join!(
        get_when(address, "cluster", |cluster| cluster["health"]["title"] == "Quorum lost"),
        get_when(address, "settings", |settings| settings["error"].is_string()),
    );
    assert_eq!(stale["data"], settings["data"]);
    let local = get_when(address, "ranges", |page| page["data"]["ranges"][0]["problems"][0] == "unavailable").await;
    assert_eq!(local["data"]["matching"], ranges["data"]["matching"]);
    let tables = get(address, "tables?name=catalog").await;
    assert_eq!(tables["data"]["keyspaces"][0]["ranges_with_problems"], 1, "{tables}");
    assert_eq!(get(address, "transactions").await["missing"].as_array().unwrap().len(), 2);
    cluster.shut_down().await;
}
