//! Calls of the etcd API on the default keyspace. Each opens the endpoint of its store if necessary.

use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd::protocol::request_op::Request;
use flotilla_etcd::protocol::watch_request::RequestUnion;
use flotilla_etcd::protocol::{
    LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use flotilla_etcd::{KeyRange, KeyspaceName, Result, Session};
use flotilla_sim::{Cluster, Pending};
use futures::StreamExt;
use futures::stream::{self, BoxStream};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) type Responses = BoxStream<'static, Result<WatchResponse>>;

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Starts `request` with a session on `store` and a deadline, without advancing time.
pub(crate) fn start<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    cluster: &mut Cluster,
    store: u64,
    request: impl FnOnce(Session, Duration) -> F,
) -> Pending<T> {
    let session = cluster.etcd_session(store, &KeyspaceName::default()).unwrap();
    let future = request(session, cluster.now() + TIMEOUT);
    cluster.start(store, TIMEOUT, |_, _| async move { Ok(future.await) }).unwrap()
}

/// Runs `request` like [`start`], and waits for its result.
pub(crate) fn call<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    cluster: &mut Cluster,
    store: u64,
    request: impl FnOnce(Session, Duration) -> F,
) -> T {
    let pending = start(cluster, store, request);
    cluster.wait(&pending, TIMEOUT).expect("the request does not return").result.unwrap()
}

/// Puts a key with a lease, or without one if that is 0. Returns the revision.
pub(crate) fn put_with_lease(cluster: &mut Cluster, store: u64, key: &str, value: &str, lease: i64) -> i64 {
    let request = PutRequest { key: bytes(key), value: bytes(value), lease, ..PutRequest::default() };
    let response = call(cluster, store, |session, deadline| async move { session.put(request, deadline).await });
    response.unwrap().header.unwrap().revision
}

pub(crate) fn put(cluster: &mut Cluster, store: u64, key: &str, value: &str) -> i64 {
    put_with_lease(cluster, store, key, value, 0)
}

/// Puts `count` keys that consist of `prefix` and five digits, with large values. Returns the last revision.
pub(crate) fn put_many(cluster: &mut Cluster, store: u64, prefix: &str, count: usize, lease: i64) -> i64 {
    let put = |number: usize| {
        let (key, value) = (bytes(&format!("{prefix}{number:05}")), bytes(&format!("{number:300}")));
        RequestOp { request: Some(Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })) }
    };
    let mut revision = 0;
    for first in (0..count).step_by(100) {
        let txn = TxnRequest { success: (first..count.min(first + 100)).map(put).collect(), ..TxnRequest::default() };
        let response = call(cluster, store, |session, deadline| async move { session.txn(txn, deadline).await });
        revision = response.unwrap().header.unwrap().revision;
    }
    revision
}

/// Returns a request for the keys that start with `prefix`, which must not be empty.
pub(crate) fn prefix(prefix: &str) -> RangeRequest {
    let KeyRange { start, end } = KeyRange::prefix(prefix.as_bytes());
    RangeRequest { key: start, range_end: end.unwrap(), ..RangeRequest::default() }
}

pub(crate) fn range(cluster: &mut Cluster, store: u64, request: RangeRequest) -> Result<RangeResponse> {
    call(cluster, store, |session, deadline| async move { session.range(&request, deadline).await })
}

pub(crate) fn get(cluster: &mut Cluster, store: u64, key: &str) -> Option<String> {
    let found = range(cluster, store, RangeRequest { key: bytes(key), ..RangeRequest::default() }).unwrap();
    found.kvs.first().map(|found| String::from_utf8_lossy(&found.value).into_owned())
}

/// Grants a lease, and returns its id.
pub(crate) fn grant(cluster: &mut Cluster, store: u64, ttl: i64) -> i64 {
    let request = LeaseGrantRequest { ttl, id: 0 };
    call(cluster, store, |session, deadline| async move { session.lease_grant(request, deadline).await }).unwrap().id
}

/// Creates a watcher of a prefix with previous values, and returns its responses after the first.
pub(crate) fn watch(cluster: &mut Cluster, store: u64, keys: &str, start_revision: i64) -> Responses {
    let RangeRequest { key, range_end, .. } = prefix(keys);
    let create = WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let session = cluster.etcd_session(store, &KeyspaceName::default()).unwrap();
    let mut responses = session.watch(stream::iter([request]).boxed(), false);
    assert!(next(cluster, store, &mut responses).created);
    responses
}

/// Waits for the next response of a stream that was opened on `store`.
pub(crate) fn next(cluster: &mut Cluster, store: u64, responses: &mut Responses) -> WatchResponse {
    let mut taken = std::mem::replace(responses, stream::empty().boxed());
    let (response, rest) = call(cluster, store, |_, _| async move { (taken.next().await, taken) });
    *responses = rest;
    response.unwrap().unwrap()
}
