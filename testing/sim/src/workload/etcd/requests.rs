//! Random requests of the KV service.
//!
//! The keys `r/…` are few and contended. The keys `s/…` are put many at a time, so that deleting them takes a bulk
//! deletion.

use bytes::Bytes;
use flotilla_etcd::protocol::compare::{CompareResult, CompareTarget, TargetUnion};
use flotilla_etcd::protocol::range_request::{SortOrder, SortTarget};
use flotilla_etcd::protocol::request_op::Request;
use flotilla_etcd::protocol::response_op::Response;
use flotilla_etcd::protocol::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use flotilla_etcd::{EtcdError, Result};
use futures::future::join_all;

use super::Client;
use crate::checks::etcd::{Call, take_revision, visit_requests};

const HOT_KEYS: i64 = 6;
const BULK_KEYS: i64 = 30;

fn key(prefix: &str, number: i64) -> Bytes {
    format!("{prefix}/{number:02}").into()
}

fn ops(requests: impl IntoIterator<Item = Request>) -> Vec<RequestOp> {
    requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
}

impl Client {
    /// Sends a few requests, some of them at once so that they share a message and an append.
    pub(super) async fn use_keys(&self) {
        for _ in 0..self.draw(1..6) {
            if self.chance(0.1) {
                self.list_in_pages().await;
            } else {
                let count = if self.chance(0.2) { self.draw(2..6) } else { 1 };
                let requests: Vec<_> = (0..count).map(|_| self.draw_request()).collect();
                join_all(requests.into_iter().map(|request| self.send(request))).await;
            }
            self.pause(1..300).await;
        }
    }

    /// Compacts the keyspace at a recent revision.
    pub(super) async fn compact(&self) {
        self.pause(500..6000).await;
        let revision = self.floor().revision - self.draw(0..40);
        self.compact_at(revision.max(1)).await;
    }

    /// Reads all keys, and compacts the keyspace at their revision.
    pub(super) async fn compact_everything(&self) {
        let all =
            RangeRequest { key: Bytes::from_static(&[0]), range_end: Bytes::from_static(&[0]), ..Default::default() };
        if let Some((revision, _)) = self.send(Request::RequestRange(all)).await {
            self.compact_at(revision).await;
        }
        self.sleep(1000..1001).await;
    }

    async fn compact_at(&self, revision: i64) {
        self.with_history(|history| history.compactions.insert(revision));
        match self.session.compact(CompactionRequest { revision, physical: false }, self.deadline()).await {
            Ok(response) => {
                self.observe(response.header);
                self.with_history(|it| it.floor.compact_revision = it.floor.compact_revision.max(revision));
            }
            Err(error) => self.expect(&error, &[EtcdError::COMPACTED]),
        }
    }

    /// Sends a request and records it. Returns the response with its revision, or `None` after an error.
    pub(super) async fn send(&self, request: Request) -> Option<(i64, Response)> {
        let (began, floor) = (self.now(), self.floor());
        let index = self.with_history(|history| {
            history.calls.push(Call { request: request.clone(), began, floor, outcome: None });
            history.calls.len() - 1
        });
        let result = self.perform(request.clone()).await.map(|mut response| (take_revision(&mut response), response));
        if result == Err(EtcdError::LEASE_NOT_FOUND) {
            visit_requests(&request, &mut |request| {
                if let Request::RequestPut(put) = request {
                    self.observe_lease(put.lease, began, false);
                }
            });
        }
        self.note(&format!("call {index}: {:?}", result.as_ref().map(|(revision, _)| revision)));
        self.with_history(|history| {
            history.floor.revision = history.floor.revision.max(result.as_ref().map_or(0, |(revision, _)| *revision));
            history.calls[index].outcome = Some((self.now(), result.clone()));
        });
        result.ok()
    }

    async fn perform(&self, request: Request) -> Result<Response> {
        let (session, deadline) = (&self.session, self.deadline());
        Ok(match request {
            Request::RequestRange(range) => Response::ResponseRange(session.range(&range, deadline).await?),
            Request::RequestPut(put) => Response::ResponsePut(session.put(put, deadline).await?),
            Request::RequestDeleteRange(delete) => {
                Response::ResponseDeleteRange(session.delete_range(delete, deadline).await?)
            }
            Request::RequestTxn(txn) => Response::ResponseTxn(session.txn(txn, deadline).await?),
        })
    }

    /// Lists the keys as Kubernetes does: the first page fixes the revision of the others.
    async fn list_in_pages(&self) {
        let mut request =
            RangeRequest { key: key("r", 0), range_end: key("t", 0), limit: self.draw(2..9), ..Default::default() };
        while let Some((revision, Response::ResponseRange(page))) =
            self.send(Request::RequestRange(request.clone())).await
            && let Some(last) = page.kvs.last().filter(|_| page.more)
        {
            request.key = [&last.key[..], &[0]].concat().into();
            request.revision = if request.revision == 0 { revision } else { request.revision };
            self.pause(1..100).await;
        }
    }

    fn draw_request(&self) -> Request {
        // All puts of a request have the same lease, so that an error shows which one is missing.
        let lease = if self.chance(0.2) { self.with_shared(|keyspace| keyspace.recent_lease) } else { 0 };
        match self.draw(0..20) {
            0..6 => Request::RequestRange(RangeRequest { serializable: self.chance(0.2), ..self.draw_range() }),
            6..8 => self.put_many(lease),
            8..14 => Request::RequestTxn(self.draw_txn(lease, 2)),
            _ => self.draw_write(lease),
        }
    }

    pub(super) fn put_many(&self, lease: i64) -> Request {
        let first = self.draw(0..BULK_KEYS);
        let put = |offset| Request::RequestPut(self.put(key("s", (first + offset) % BULK_KEYS), lease));
        Request::RequestTxn(TxnRequest { success: ops((0..self.draw(1..16)).map(put)), ..TxnRequest::default() })
    }

    fn put(&self, key: Bytes, lease: i64) -> PutRequest {
        let number = self.with_shared(|keyspace| {
            keyspace.values += 1;
            keyspace.values
        });
        let width = if self.chance(0.25) { self.draw(250..300) as usize } else { 0 };
        PutRequest {
            key,
            value: format!("{number:<width$}").into(),
            lease,
            prev_kv: self.chance(0.3),
            ..Default::default()
        }
    }

    fn draw_write(&self, lease: i64) -> Request {
        match self.draw(0..20) {
            0..5 => {
                let (key, range_end) = self.draw_keys();
                Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: self.chance(0.3) })
            }
            5 => Request::RequestPut(PutRequest { ignore_lease: true, ..self.put(self.draw_key(), 0) }),
            6 => Request::RequestPut(PutRequest {
                ignore_value: true,
                value: Bytes::new(),
                ..self.put(self.draw_key(), lease)
            }),
            _ => Request::RequestPut(self.put(self.draw_key(), lease)),
        }
    }

    fn draw_txn(&self, lease: i64, depth: u32) -> TxnRequest {
        let branch = || {
            ops((0..self.draw(0..4)).map(|_| match self.draw(0..10) {
                0 if depth > 0 => Request::RequestTxn(self.draw_txn(lease, depth - 1)),
                0..4 => Request::RequestRange(self.draw_range()),
                _ => self.draw_write(lease),
            }))
        };
        let compare = (0..self.draw(0..3)).map(|_| self.draw_compare()).collect();
        TxnRequest { compare, success: branch(), failure: branch() }
    }

    fn draw_compare(&self) -> Compare {
        let (target, operand) = match self.draw(0..5) {
            0 => (CompareTarget::Version, TargetUnion::Version(self.draw(0..3))),
            1 => (CompareTarget::Create, TargetUnion::CreateRevision(self.draw_revision())),
            2 => (CompareTarget::Mod, TargetUnion::ModRevision(self.draw_revision())),
            3 => (CompareTarget::Value, TargetUnion::Value(self.draw(1..10).to_string().into())),
            _ => (CompareTarget::Lease, TargetUnion::Lease(0)),
        };
        let results = [CompareResult::Equal, CompareResult::NotEqual, CompareResult::Greater, CompareResult::Less];
        let (result, (key, range_end)) = (results[self.draw(0..4) as usize].into(), self.draw_keys());
        Compare { result, target: target.into(), key, range_end, target_union: Some(operand) }
    }

    fn draw_range(&self) -> RangeRequest {
        let (key, range_end) = self.draw_keys();
        let sometimes = |probability, value: i64| if self.chance(probability) { value } else { 0 };
        let mut request = RangeRequest {
            key,
            range_end,
            limit: sometimes(0.4, self.draw(1..6)),
            revision: sometimes(0.3, self.draw_revision()),
            keys_only: self.chance(0.1),
            count_only: self.chance(0.15),
            min_mod_revision: sometimes(0.1, self.draw_revision()),
            max_create_revision: sometimes(0.1, self.draw_revision()),
            ..RangeRequest::default()
        };
        if self.chance(0.25) {
            let targets =
                [SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value];
            request.set_sort_target(targets[self.draw(0..5) as usize]);
            request.set_sort_order(if self.chance(0.5) { SortOrder::Ascend } else { SortOrder::Descend });
        }
        request
    }

    /// Chooses a revision around the compact revision, a recent one, or rarely a future one.
    pub(super) fn draw_revision(&self) -> i64 {
        let floor = self.floor();
        let revision = match self.draw(0..10) {
            0..3 => floor.compact_revision,
            3 => floor.compact_revision - 1,
            4..6 => self.draw(floor.compact_revision..floor.revision + 1),
            _ => floor.revision - self.draw(-3..20),
        };
        revision.max(1)
    }

    fn draw_key(&self) -> Bytes {
        if self.chance(0.7) { key("r", self.draw(0..HOT_KEYS)) } else { key("s", self.draw(0..BULK_KEYS)) }
    }

    /// Chooses the fields `key` and `range_end` of a request. They select no key of the lock.
    pub(super) fn draw_keys(&self) -> (Bytes, Bytes) {
        let first = self.draw(0..BULK_KEYS);
        match self.draw(0..10) {
            0..5 => (self.draw_key(), Bytes::new()),
            5 => (key("r", 0), key("s", 0)),
            6 => (key("r", self.draw(0..HOT_KEYS)), key("t", 0)),
            7 => (key("s", first), Bytes::from_static(&[0])),
            _ => (key("s", first), key("s", first + self.draw(1..12))),
        }
    }
}
