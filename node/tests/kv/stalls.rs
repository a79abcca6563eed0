//! Tests of clients that stop reading responses or stop sending requests.

use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, ScanOptions, Span};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{self, stream_operation::Operation, txn_request::Step};
use futures::{StreamExt as _, stream};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use crate::test_node::slow_link::SlowLink;
use crate::test_node::{
    TestNode, eventually, final_reason, get, put, reason, single_node_client, start_initialized, text,
};

const MIB: usize = 1 << 20;
const LIMIT: usize = 8 * MIB;
const VALUE_BYTES: usize = 512 << 10;
const ROWS: usize = 16;

/// A node with little memory, and its metrics.
struct Fixture {
    server: TestNode,
    client: Client,
    metrics: PrometheusHandle,
}

impl Fixture {
    /// The test's runtime must have one thread, which has the recorder of `metrics`.
    async fn start(metrics: PrometheusHandle, stall_timeout: Duration) -> Self {
        let server = start_initialized(|config| {
            config.gateway.admission.limits.request_bytes = 2 * MIB;
            (config.gateway.admission.in_flight_bytes_max, config.gateway.admission.stall_timeout) =
                (LIMIT, stall_timeout);
        })
        .await;
        let client = single_node_client(&server.node).await;
        for n in 0..ROWS {
            client.put(format!("row/{n}"), vec![7; VALUE_BYTES]).await.unwrap();
        }
        Self { server, client, metrics }
    }

    /// Returns a connection on which each stream's window is full after a few bytes.
    async fn unread_channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.server.node.client_address())).unwrap();
        endpoint.initial_stream_window_size(20 << 10).initial_connection_window_size(1 << 30).connect().await.unwrap()
    }

    fn sample(&self, name: &str) -> usize {
        let page = self.metrics.render();
        page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap_or(0)
    }

    /// Returns the memory in use, which never exceeds the limit by more than a message.
    fn used(&self) -> usize {
        let used = self.sample("flotilla_network_buffers_bytes");
        assert!(used <= LIMIT + 2 * MIB, "{used}");
        used
    }

    fn stalled(&self) -> usize {
        self.sample(r#"flotilla_request_errors_total{reason="STALLED"}"#)
    }

    async fn wait_until(&self, what: &str, condition: impl Fn(usize) -> bool) {
        eventually(what, || async { condition(self.used()).then_some(()) }).await;
    }
}

fn scan() -> v1::ScanRequest {
    v1::ScanRequest { start: text("row/"), ..Default::default() }
}

/// Sends `data` as the start of a request to a `Kv` method, and returns when the response's headers have arrived.
async fn call(channel: Channel, method: &str, data: Vec<u8>, ends: bool) -> Response<Body> {
    let data = stream::iter([Ok::<_, std::io::Error>(Bytes::from(data))]);
    let data = data.chain(stream::pending().take(usize::from(!ends)));
    let request = Request::post(format!("/flotilla.v1.Kv/{method}")).header("content-type", "application/grpc");
    channel.oneshot(request.body(Body::new(axum::body::Body::from_stream(data))).unwrap()).await.unwrap()
}

fn prefix(length: usize) -> Vec<u8> {
    [&[0][..], &u32::try_from(length).unwrap().to_be_bytes()].concat()
}

fn framed(message: &impl prost::Message) -> Vec<u8> {
    [prefix(message.encoded_len()), message.encode_to_vec()].concat()
}

#[tokio::test]
async fn unread_responses_are_bounded_and_do_not_starve_other_clients() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&recorder);
    // While memory is short, streams are ended after a second.
    let fixture = Fixture::start(recorder.handle(), Duration::from_secs(30)).await;
    let mut kv = KvClient::new(fixture.unread_channel().await);
    let mut scans = Vec::new();
    for _ in 0..20 {
        scans.push(kv.scan(scan()).await.unwrap().into_inner());
    }
    fixture.wait_until("the scans to fill their share", |used| used >= LIMIT / 2).await;
    kv.put(put("small", "1")).await.unwrap();
    kv.get(get("small")).await.unwrap();
    assert_eq!(fixture.client.get("row/1").await.unwrap().unwrap().value.len(), VALUE_BYTES);
    let rows = fixture.client.scan(Span::prefix("row/"), ScanOptions::default()).collect().await.unwrap();
    assert_eq!(rows.len(), ROWS);
    assert!(fixture.stalled() > 0 && fixture.sample("flotilla_network_buffers_shortages_total") > 0);
    assert_eq!(final_reason(scans.remove(0)).await, Reason::Stalled);
    drop(scans);
    fixture.wait_until("the scans to be freed", |used| used == 0).await;

    // One message requests four times the limit.
    let gets = (0..64).map(|operation_id| v1::StreamOperation {
        operation_id,
        timeout_ms: 60_000,
        operation: Some(Operation::Get(get("row/1"))),
    });
    let requests = stream::iter([v1::StreamRequest { operations: gets.collect() }]).chain(stream::pending());
    let (stalled, results) = (fixture.stalled(), kv.stream(requests).await.unwrap().into_inner());
    fixture.wait_until("the stream to be ended", |used| fixture.stalled() > stalled && used < MIB).await;
    assert_eq!(final_reason(results).await, Reason::Stalled);

    // Too many stalled streams to keep even their last pieces.
    let channel = fixture.unread_channel().await;
    let small_scan = framed(&v1::ScanRequest { chunk_bytes: 1, start: text("small"), ..scan() });
    fixture.client.put("small", vec![7; 60 << 10]).await.unwrap();
    let unread = (0..200).map(|_| call(channel.clone(), "Scan", small_scan.clone(), true));
    let _unread = futures::future::join_all(unread).await;
    fixture.wait_until("the connection to be closed", |used| used == 0).await;
    fixture.server.node.stop().await.unwrap();
}

#[tokio::test]
async fn every_kind_of_stalled_stream_ends() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let fixture = Fixture::start(recorder.handle(), Duration::from_secs(2)).await;
    let channel = fixture.unread_channel().await;
    let mut kv = KvClient::new(channel.clone());
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    let mut idle = kv.stream(tokio_stream::wrappers::ReceiverStream::new(receiver)).await.unwrap().into_inner();

    let lock = v1::TxnGet { key: text("row/0"), lock: v1::LockStrength::Update.into() };
    let step = v1::TxnRequest { step: Some(Step::Get(lock)), ..Default::default() };
    let txn = kv.txn(stream::iter([step]).chain(stream::pending())).await.unwrap().into_inner();
    let chunks = kv.scan(v1::ScanRequest { start: text("row/1"), ..scan() }).await.unwrap().into_inner();
    let read = v1::TransactOp { op: Some(v1::transact_op::Op::Get(text("row/2"))) };
    let transact = framed(&v1::TransactRequest { success: vec![read], ..Default::default() });
    let swap = framed(&v1::CompareAndSwapRequest { key: text("row/3"), ..Default::default() });
    let unread = [
        call(channel.clone(), "Get", framed(&get("row/1")), true).await,
        call(channel.clone(), "Transact", transact, true).await,
        call(channel.clone(), "CompareAndSwap", swap, true).await,
        call(channel.clone(), "Stream", prefix(MIB), false).await,
        call(channel.clone(), "Txn", prefix(MIB), false).await,
    ];
    let link = SlowLink::to(fixture.server.node.client_address()).await;
    let mut behind_link = KvClient::connect(format!("http://{}", link.address)).await.unwrap();
    let _unread_socket = behind_link.scan(v1::ScanRequest { start: text("row/1"), ..scan() }).await.unwrap();
    link.freeze();

    let uploads = [prefix(MIB), prefix(10), Vec::new()].map(|data| call(channel.clone(), "Put", data, false));
    for response in futures::future::join_all(uploads).await {
        assert_eq!(reason(&tonic::Status::from_header_map(response.headers()).unwrap()), Reason::Stalled);
    }
    fixture.wait_until("all streams to end", |used| fixture.stalled() == 11 && used < MIB / 2).await;
    fixture.client.put("row/0", "the transaction was rolled back").await.unwrap();
    assert_eq!([final_reason(txn).await, final_reason(chunks).await], [Reason::Stalled; 2]);

    let operation = v1::StreamOperation { operation: Some(Operation::Get(get("absent"))), ..Default::default() };
    requests.send(v1::StreamRequest { operations: vec![operation] }).await.unwrap();
    assert!(idle.message().await.unwrap().is_some(), "an idle stream has not stalled");
    drop((link, unread));
    fixture.server.node.stop().await.unwrap();
}
