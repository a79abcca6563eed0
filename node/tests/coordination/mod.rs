//! Tests of watches, sessions, locks, groups, barriers, queues and topics on real nodes, with generated gRPC clients.

#![allow(clippy::needless_update, reason = "`rpc!` fills in defaults whether or not any field is left")]

/// Returns the future of an RPC on a channel. The fields that are not listed get their defaults.
macro_rules! rpc {
    ($channel:expr, $client:ident.$method:ident, $request:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        let mut client = $crate::coordination::clients::$client::new($channel.clone());
        let request = flotilla_proto::v1::$request { $($field $(: $value)?,)* ..Default::default() };
        Box::pin(async move { client.$method(request).await.map(tonic::Response::into_inner) })
    }};
}

/// Executes an RPC that must succeed, and returns its response.
macro_rules! ok {
    ($($rpc:tt)*) => { rpc!($($rpc)*).await.unwrap() };
}

/// Executes an RPC that must fail with the given reason.
macro_rules! fails {
    ($reason:ident, $($rpc:tt)*) => {{
        let status = rpc!($($rpc)*).await.unwrap_err();
        assert_eq!($crate::test_node::reason(&status), flotilla_proto::reason::Reason::$reason, "{status}");
    }};
}

mod clients {
    pub(super) use flotilla_proto::v1::admin_client::AdminClient as Admin;
    pub(super) use flotilla_proto::v1::barriers_client::BarriersClient as Barriers;
    pub(super) use flotilla_proto::v1::groups_client::GroupsClient as Groups;
    pub(super) use flotilla_proto::v1::kv_client::KvClient as Kv;
    pub(super) use flotilla_proto::v1::locks_client::LocksClient as Locks;
    pub(super) use flotilla_proto::v1::nodes_client::NodesClient as Nodes;
    pub(super) use flotilla_proto::v1::queues_client::QueuesClient as Queues;
    pub(super) use flotilla_proto::v1::sessions_client::SessionsClient as Sessions;
    pub(super) use flotilla_proto::v1::topics_client::TopicsClient as Topics;
    pub(super) use flotilla_proto::v1::watches_client::WatchesClient as Watches;
}

mod grants;
mod limits;
mod locks;
mod messaging;
mod watch;

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use flotilla_node::config::NodeConfig;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, txn_request::Step, txn_response::Reply};
use flotilla_types::{RequestId, milliseconds};
use tonic::Streaming;
use tonic::transport::Channel;

use crate::test_node::{TestNode, eventually, final_reason, soon, start_initialized, text};

/// A `wait_ms` that a test never waits out.
const LONG: u64 = 60_000;

fn connect(address: SocketAddr) -> Channel {
    Channel::from_shared(format!("http://{address}")).unwrap().connect_lazy()
}

async fn start(change: impl FnOnce(&mut NodeConfig)) -> (TestNode, Channel) {
    let server = start_initialized(change).await;
    let channel = connect(server.node.client_address());
    (server, channel)
}

fn request_id() -> Option<Bytes> {
    let now = milliseconds(SystemTime::now().duration_since(UNIX_EPOCH).unwrap());
    Some(Bytes::copy_from_slice(&RequestId::new(now, rand::random::<u16>().into(), rand::random()).0))
}

async fn session(channel: &Channel) -> Bytes {
    ok!(channel, Sessions.create, CreateSessionRequest { ttl_ms: 3_600_000 }).session
}

/// Acquires a free lock.
async fn acquire(channel: &Channel, name: &str, session: &Bytes) -> v1::Fence {
    ok!(channel, Locks.acquire, AcquireRequest { name: name.into(), session: session.clone() }).fence.unwrap()
}

async fn wait_for_waiters(channel: &Channel, name: &str, count: u32) {
    let waiters = || async { ok!(channel, Locks.get, GetLockRequest { name: name.into() }).waiters };
    eventually("the lock's waiters", || async { (waiters().await == count).then_some(()) }).await;
}

async fn value(channel: &Channel, key: &str) -> Option<Bytes> {
    ok!(channel, Kv.get, GetRequest { key: text(key) }).value
}

fn pair(key: &str, value: &str) -> v1::BatchPut {
    v1::BatchPut { key: text(key), value: text(value) }
}

fn put_op(key: &str, value: &str) -> v1::BatchOp {
    v1::BatchOp { op: Some(v1::batch_op::Op::Put(pair(key, value))) }
}

fn task(payload: &str) -> v1::NewTask {
    v1::NewTask { payload: text(payload), ..Default::default() }
}

async fn next<T>(stream: &mut Streaming<T>) -> T {
    soon("a message", stream.message()).await.unwrap().unwrap()
}

/// Sends `steps` and a commit that acknowledges any number of failures. Returns all responses.
async fn txn(channel: &Channel, mut steps: Vec<Step>) -> Vec<v1::TxnResponse> {
    steps.push(Step::Commit(v1::TxnCommit { failures: u32::MAX }));
    let requests = steps.into_iter().map(|step| v1::TxnRequest { step: Some(step), ..Default::default() });
    let responses = clients::Kv::new(channel.clone()).txn(futures::stream::iter(requests)).await.unwrap();
    futures::TryStreamExt::try_collect(responses.into_inner()).await.unwrap()
}

/// Runs a transaction like [`txn`], and returns the reasons of the steps that failed.
async fn txn_failures(channel: &Channel, steps: Vec<Step>) -> Vec<Reason> {
    let failure = |response: v1::TxnResponse| match response.reply.unwrap() {
        Reply::Failure(failure) => Some(failure.reason.parse().unwrap()),
        _ => None,
    };
    txn(channel, steps).await.into_iter().filter_map(failure).collect()
}

fn begin_with(fence: &v1::Fence) -> Step {
    Step::Begin(v1::TxnBegin { fences: vec![fence.clone()], ..Default::default() })
}
