//! The export of traces, to a collector in the test's process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use flotilla_client::{TraceParent, TxnOptions};
use flotilla_etcd::protocol::{PutRequest, RangeRequest};
use flotilla_node::config::EtcdPortConfig;
use flotilla_node::traces::TraceConfig;
use flotilla_types::TraceContext;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use prost::Message;
use tokio_postgres::NoTls;
use tokio_postgres::error::SqlState;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use crate::test_node::{Cluster, Process, TIMEOUT, enable_sql, eventually, ports, single_node_client, soon, text};

/// Every key, value and name that a test stores contains this.
const SECRET: &str = "s3cret";

/// Keeps the bodies of the export requests that it receives.
struct Collector {
    address: SocketAddr,
    bodies: Arc<Mutex<Vec<Bytes>>>,
}

#[derive(Clone, Debug)]
struct Exported {
    span: Span,
    resource: Vec<KeyValue>,
}

impl Exported {
    /// Returns an attribute of the span or of its resource, as text.
    fn get(&self, key: &str) -> Option<String> {
        let attribute = self.span.attributes.iter().chain(&self.resource).find(|attribute| attribute.key == key)?;
        match attribute.value.clone()?.value? {
            Value::StringValue(text) => Some(text),
            Value::IntValue(number) => Some(number.to_string()),
            other => panic!("{key} is {other:?}"),
        }
    }
}

impl Collector {
    async fn start() -> Self {
        let (listener, bodies) = (ports::listen().await, Arc::<Mutex<Vec<Bytes>>>::default());
        let (address, received) = (listener.local_addr().unwrap(), Arc::clone(&bodies));
        let receive = axum::routing::post(move |body: Bytes| async move { received.lock().push(body) });
        tokio::spawn(axum::serve(listener, axum::Router::new().route("/v1/traces", receive)).into_future());
        Self { address, bodies }
    }

    fn spans(&self) -> Vec<Exported> {
        let mut exported = Vec::new();
        for body in self.bodies.lock().iter() {
            for process in ExportTraceServiceRequest::decode(body.clone()).unwrap().resource_spans {
                let resource = process.resource.unwrap().attributes;
                let spans = process.scope_spans.into_iter().flat_map(|scope| scope.spans);
                exported.extend(spans.map(|span| Exported { span, resource: resource.clone() }));
            }
        }
        exported
    }

    /// Returns spans with `names` in the trace of `parent`, of which each is a child of the one before.
    #[track_caller]
    fn path(&self, parent: TraceParent, names: &[&str]) -> Vec<Exported> {
        fn find(spans: &[Exported], parent: &[u8], names: &[&str]) -> Option<Vec<Exported>> {
            let Some((name, rest)) = names.split_first() else { return Some(Vec::new()) };
            let mut children = spans.iter().filter(|it| it.span.parent_span_id == parent && it.span.name == *name);
            children.find_map(|child| Some([vec![child.clone()], find(spans, &child.span.span_id, rest)?].concat()))
        }
        let mut spans = self.spans();
        spans.retain(|it| it.span.trace_id == parent.context.trace_id());
        let Some(path) = find(&spans, &parent.context.span_id(), names) else { panic!("no {names:?} in {spans:#?}") };
        path
    }
}

/// Returns the context of a new sampled trace.
fn new_trace() -> TraceParent {
    static LAST: AtomicU8 = AtomicU8::new(0);
    let number = LAST.fetch_add(1, Ordering::Relaxed) + 1;
    TraceParent { context: TraceContext::new([number; 16], [number; 8]).unwrap(), is_sampled: true }
}

/// Calls a method of etcd's KV service with a header, for which etcd's client library has no option.
async fn call_etcd(address: SocketAddr, method: &str, parent: TraceParent, message: impl Message) {
    let message = message.encode_to_vec();
    let frame = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), &message].concat();
    let request = hyper::Request::post(format!("/etcdserverpb.KV/{method}"))
        .header("content-type", "application/grpc")
        .header(TraceParent::HEADER, parent.to_string());
    let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect_lazy();
    let response = channel.oneshot(request.body(Body::new(axum::body::Body::from(frame))).unwrap()).await.unwrap();
    // Only an error has its status in the headers.
    assert!(!response.headers().contains_key("grpc-status"), "{response:?}");
}

async fn start_cluster(collector: &Collector) -> Cluster {
    let url = format!("http://{}/v1/traces", collector.address);
    Cluster::of_three_with(|config| {
        enable_sql(config);
        let listen = ports::ANY_PORT.to_owned();
        config.gateway.etcd = vec![EtcdPortConfig { keyspace: "default".parse().unwrap(), listen, advertise: None }];
        config.gateway.traces = Some(TraceConfig { url: url.parse().unwrap(), ratio: 0.0, rate_max: 1000 });
    })
    .await
}

/// Makes a traced transaction wait for the lock of another.
async fn wait_for_a_lock(cluster: &Cluster, parent: TraceParent) {
    let (client, key) = (cluster.client().await, text(&format!("{SECRET}-locked")));
    let holder = client.begin(TxnOptions { durable_locks: true, ..TxnOptions::default() }).await.unwrap();
    holder.get_for_update(key.clone()).await.unwrap();
    let waiter = client.with_traceparent(parent).begin(TxnOptions::default()).await.unwrap();
    let is_waiting = async || {
        for node in cluster.running.values() {
            if !client.transactions(&node.client_address().to_string(), 10).await.ok()?.waits.is_empty() {
                return Some(());
            }
        }
        None
    };
    let release = async {
        eventually("the lock wait", is_waiting).await;
        holder.rollback().await.unwrap();
    };
    tokio::join!(waiter.get_for_update(key.clone()), release).0.unwrap();
    waiter.put(key, SECRET).await.unwrap();
    waiter.commit().await.unwrap();
}

/// Runs an insert, a failing insert, and a transaction with a prepared statement, each in its own trace.
async fn run_sql(address: SocketAddr, [inserted, failed, committed]: [TraceParent; 3]) {
    let (sql, connection) =
        tokio_postgres::connect(&format!("postgresql://root@{address}/flotilla"), NoTls).await.unwrap();
    tokio::spawn(connection);
    sql.batch_execute("CREATE TABLE t (k text PRIMARY KEY, v text)").await.unwrap();
    let insert =
        |parent| format!("INSERT INTO t VALUES ('{SECRET}', '{SECRET}') /*a='{SECRET}',traceparent='{parent}'*/");
    sql.batch_execute(&insert(inserted)).await.unwrap();
    let duplicate = sql.batch_execute(&insert(failed)).await.unwrap_err();
    assert_eq!(duplicate.code(), Some(&SqlState::UNIQUE_VIOLATION));

    sql.batch_execute("BEGIN").await.unwrap();
    let update = format!("/*traceparent='{committed}'*/ UPDATE t SET v = v || $1 WHERE k = $1");
    assert_eq!(sql.execute(update.as_str(), &[&SECRET]).await.unwrap(), 1);
    sql.batch_execute("COMMIT").await.unwrap();
    sql.batch_execute("SELECT 'after the transaction' FROM t").await.unwrap();
}

#[tokio::test]
async fn sampled_requests_continue_their_traces_and_reveal_no_data() {
    let collector = Collector::start().await;
    let cluster = start_cluster(&collector).await;
    // These go through each node in turn, so most of them have a gateway that is not the leaseholder.
    let [puts, etcd_puts, etcd_ranges, sql] = [(); 4].map(|()| [(); 3].map(|()| new_trace()));
    let [waited, rejected, locked, unsampled] = [(); 4].map(|()| new_trace());
    for (position, node) in cluster.running.values().enumerate() {
        single_node_client(node).await.with_traceparent(puts[position]).put(SECRET, SECRET).await.unwrap();
        let etcd = node.etcd_addresses()[0].1;
        let status = etcd_client::Client::connect([etcd.to_string()], None).await.unwrap();
        eventually("a sequencer", async || (status.clone().status().await.ok()?.leader() != 0).then_some(())).await;
        let put = PutRequest { key: text(SECRET), value: text(SECRET), ..PutRequest::default() };
        call_etcd(etcd, "Put", etcd_puts[position], put).await;
        call_etcd(etcd, "Range", etcd_ranges[position], RangeRequest { key: text(SECRET), ..Default::default() }).await;
    }
    let client = cluster.client().await;
    client.with_traceparent(rejected).increment(SECRET, 1).await.unwrap_err();
    let session = client.session(TIMEOUT).await.unwrap();
    session.with_traceparent(locked).lock(SECRET).await.unwrap().release().await.unwrap();
    session.close().await.unwrap();
    client.with_traceparent(TraceParent { is_sampled: false, ..unsampled }).lock_state(SECRET).await.unwrap();
    wait_for_a_lock(&cluster, waited).await;
    run_sql(cluster.running[&1].sql_address().unwrap(), sql).await;

    // The spans of a trace arrive in any order, so wait for a later one of each node.
    let last = new_trace();
    let addresses: Vec<_> = cluster.running.values().map(|node| node.client_address().to_string()).collect();
    for node in cluster.running.values() {
        single_node_client(node).await.with_traceparent(last).get(SECRET).await.unwrap();
    }
    let is_last = |it: &&Exported| it.span.trace_id == last.context.trace_id() && it.span.name == "get";
    eventually("the last spans", async || (collector.spans().iter().filter(is_last).count() >= 3).then_some(())).await;
    cluster.shut_down().await;

    let writes = puts.map(|parent| collector.path(parent, &["put", "kv.attempt", "range.request", "consensus"]));
    for (path, gateway) in writes.iter().zip(&addresses) {
        let [put, attempt, request, consensus] = &path[..] else { unreachable!() };
        assert_eq!(put.get("service.instance.id").as_ref(), Some(gateway));
        assert_eq!(put.get("service.name").unwrap(), "flotilla");
        assert_eq!(attempt.get("flotilla.range.id").unwrap(), request.get("flotilla.range.id").unwrap());
        let leaseholder: usize = request.get("flotilla.node.id").unwrap().parse().unwrap();
        assert_eq!(attempt.get("flotilla.store.id").unwrap(), leaseholder.to_string());
        assert_eq!(consensus.get("service.instance.id").unwrap(), addresses[leaseholder - 1]);
        assert_eq!(put.get("error.type"), None);
        assert!(request.span.start_time_unix_nano <= consensus.span.start_time_unix_nano);
        assert!(consensus.span.end_time_unix_nano <= request.span.end_time_unix_nano);
    }
    assert!(writes.iter().any(|path| path[0].get("flotilla.node.id") != path[2].get("flotilla.node.id")));

    let wait = collector.path(waited, &["txn.get", "kv.attempt", "range.request", "lock_wait"]);
    assert_ne!(Some(wait[3].get("flotilla.blocker.txn.id").unwrap()), wait[0].get("flotilla.txn.id"));
    collector.path(waited, &["txn.commit", "kv.attempt", "range.request", "consensus"]);
    assert_eq!(collector.path(rejected, &["increment"])[0].get("error.type").unwrap(), "INVALID");
    collector.path(locked, &["lock.acquire", "kv.attempt", "range.request", "consensus"]);
    for (put, range) in etcd_puts.into_iter().zip(etcd_ranges) {
        collector.path(put, &["etcd_put", "etcd.sequencer", "kv.attempt", "range.request", "consensus"]);
        collector.path(range, &["etcd_range", "etcd.read_head", "kv.attempt", "range.request"]);
    }

    let [inserted, failed, committed] = sql;
    let statement_that_writes = ["sql.query", "kv.attempt", "range.request", "consensus"];
    let insert = collector.path(inserted, &statement_that_writes);
    assert_eq!(insert[0].get("db.query.text").unwrap(), "INSERT INTO t VALUES ($1, $2)");
    assert_eq!(collector.path(failed, &["sql.query"])[0].get("error.type").unwrap(), "23505");
    collector.path(committed, &["sql.execute", "kv.attempt", "range.request"]);
    assert_eq!(collector.path(committed, &statement_that_writes)[0].get("db.query.text").unwrap(), "COMMIT");

    let spans = collector.spans();
    assert!(spans.iter().all(|it| it.span.trace_id != unsampled.context.trace_id()));
    assert!(spans.iter().all(|it| !it.span.parent_span_id.is_empty()), "a request without a parent was sampled");
    assert!(spans.iter().all(|it| it.get("db.query.text").is_none_or(|text| !text.starts_with("SELECT"))));
    let exported = collector.bodies.lock().concat();
    assert!(!exported.windows(SECRET.len()).any(|bytes| bytes == SECRET.as_bytes()), "the export contains data");
}

#[tokio::test]
async fn a_collector_that_never_responds_delays_neither_requests_nor_shutdown() {
    let (dir, collector) = (tempfile::tempdir().unwrap(), ports::listen().await);
    let node = Process::single_node(dir.path())
        .option("otlp-endpoint", format!("http://{}", collector.local_addr().unwrap()))
        .option("trace-ratio", 1)
        .option("trace-rate-max", 1_000_000)
        // An export takes longer than any wait of this test may, so nothing can pass by waiting for its timeout.
        .env("OTEL_EXPORTER_OTLP_TIMEOUT", "3600000")
        .env("OTEL_BSP_MAX_QUEUE_SIZE", "8")
        .spawn();
    node.wait_for_text("Press Ctrl-C").await;
    let options = flotilla_client::Options::insecure();
    let client = flotilla_client::Client::connect([node.client_address().to_string()], options).await.unwrap();
    client.put("first", "value").await.unwrap();
    let _unanswered = soon("an export", collector.accept()).await.unwrap();

    for number in 0..100 {
        client.put(format!("key {number}"), "value").await.unwrap();
    }
    // Each put has four spans, and the queue and the batch in flight hold eight each.
    node.wait_for_metric("flotilla_trace_spans_dropped_total{reason=\"queue_full\"}", |spans| spans >= 400 - 16).await;
    assert_eq!(node.metric("flotilla_trace_spans_exported_total").await, Some(0));
    node.stop().await;
    assert!(node.log_so_far().contains("stopping without exporting the last spans"));
}
