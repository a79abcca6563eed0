//! The JSON gateway, over HTTP/1.1 and with the framing visible, because clients depend on it.

use std::net::SocketAddr;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::{connect, keys, port};
use crate::test_node::{eventually, soon, start_initialized};

struct Http(BufReader<TcpStream>);

impl Http {
    async fn open(address: SocketAddr) -> Self {
        Self(BufReader::new(TcpStream::connect(address).await.unwrap()))
    }

    /// Sends a request. `head` is its first line without the version, and `headers` are complete lines.
    async fn send(&mut self, head: &str, headers: &str, body: &str) {
        let request = format!("{head} HTTP/1.1\r\nhost: a\r\n{headers}content-length: {}\r\n\r\n{body}", body.len());
        self.0.write_all(request.as_bytes()).await.unwrap();
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(soon("a line of a response", self.0.read_line(&mut line)).await.unwrap(), 0);
        line.trim_end().to_owned()
    }

    async fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        soon("the body of a response", self.0.read_exact(&mut bytes)).await.unwrap();
        bytes
    }

    /// Returns the status of a response, and its length unless it is chunked.
    async fn head(&mut self) -> (u16, Option<usize>) {
        let (status, mut length) = (self.line().await[9..12].parse().unwrap(), None);
        loop {
            let line = self.line().await;
            if line.is_empty() {
                return (status, length);
            }
            length = length.or(line.strip_prefix("content-length: ").map(|value| value.parse().unwrap()));
        }
    }

    async fn chunk(&mut self) -> Vec<u8> {
        let length = usize::from_str_radix(&self.line().await, 16).unwrap();
        let chunk = self.bytes(length).await;
        assert_eq!(self.line().await, "");
        chunk
    }

    async fn response(&mut self) -> (u16, Value) {
        let (status, length) = self.head().await;
        let mut body = self.bytes(length.unwrap_or(0)).await;
        let mut has_chunks = length.is_none();
        while has_chunks {
            let chunk = self.chunk().await;
            has_chunks = !chunk.is_empty();
            body.extend(chunk);
        }
        (status, serde_json::from_slice(&body).unwrap())
    }

    async fn post(&mut self, path: &str, body: Value) -> (u16, Value) {
        self.send(&format!("POST /v3/{path}"), "", &body.to_string()).await;
        self.response().await
    }
}

#[tokio::test]
async fn json_shares_the_port_and_the_keys_with_grpc() {
    let server = start_initialized(|config| config.gateway.etcd = vec![port("default")]).await;
    let address = server.node.etcd_addresses()[0].1;
    let (mut grpc, mut http) = (connect(address).await, Http::open(address).await);
    let health = async || {
        let mut probe = Http::open(address).await;
        probe.send("GET /health", "", "").await;
        Some(probe.response().await).filter(|(status, _)| *status != 503)
    };
    assert_eq!(eventually("the node to be ready", health).await, (200, json!({"health": "true", "reason": ""})));

    let mut watch = Http::open(address).await;
    watch.send("POST /v3/watch", "", r#"{"create_request":{"key":"YQ=="}}"#).await;
    assert_eq!(watch.head().await, (200, None));
    assert_eq!(serde_json::from_slice::<Value>(&watch.chunk().await).unwrap()["result"]["created"], true);

    let value = "YWJj".repeat(100_000);
    assert_eq!(http.post("kv/put", json!({"key": "YQ==", "value": value})).await.1["header"]["revision"], "2");
    assert!(grpc.get("a", None).await.unwrap().kvs()[0].value() == "abc".repeat(100_000).as_bytes());
    let kv = json!({"key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1", "value": value});
    assert!(http.post("kv/range", json!({"key": "YQ=="})).await.1["kvs"] == json!([kv]));
    // etcd3gw needs each message in one chunk.
    assert!(serde_json::from_slice::<Value>(&watch.chunk().await).unwrap()["result"]["events"] == json!([{"kv": kv}]));

    let text = "etcdserver: requested lease not found";
    let expected = (404, json!({"error": text, "code": 5, "message": text}));
    assert_eq!(http.post("kv/lease/revoke", json!({"ID": 1})).await, expected);
    assert_eq!(Http::open(address).await.post("auth/user/add", json!({})).await.0, 501);

    http.send("POST /v3/kv/put", "origin: http://evil.example\r\n", r#"{"key":"YWI="}"#).await;
    assert_eq!(http.response().await.0, 403);
    assert_eq!(keys(&mut grpc, "a").await.unwrap(), ["a"]);

    drop((grpc, http));
    server.node.stop().await.unwrap();
    let last = serde_json::from_slice::<Value>(&watch.chunk().await).unwrap();
    assert_eq!((&last["error"]["grpc_code"], &last["error"]["http_code"]), (&json!(14), &json!(503)));
}

#[tokio::test]
async fn a_client_that_disconnects_stops_waiting_for_its_lock() {
    let server = start_initialized(|config| config.gateway.etcd = vec![port("default")]).await;
    let address = server.node.etcd_addresses()[0].1;
    let (grpc, mut holder, mut waiter) = (connect(address).await, Http::open(address).await, Http::open(address).await);
    for lease in [1, 2] {
        assert_eq!(holder.post("lease/grant", json!({"ID": lease, "TTL": 3600})).await.0, 200);
    }
    assert_eq!(holder.post("lock/lock", json!({"name": "bA==", "lease": 1})).await.0, 200);
    waiter.send("POST /v3/lock/lock", "", r#"{"name":"bA==","lease":2}"#).await;
    let has_keys = async |count: usize| (keys(&mut grpc.clone(), "l/").await.unwrap().len() == count).then_some(());
    eventually("the second client to wait", async || has_keys(2).await).await;
    drop(waiter);
    eventually("its key to be deleted", async || has_keys(1).await).await;
}
