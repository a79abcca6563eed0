//! The Lock and Election services.
//!
//! They use the same keys as the package `concurrency` of etcd's Go client, so both kinds of clients can share a lock.
//! Each candidate puts `<name>/<lease in hex>`, and the key with the lowest create revision holds the lock or leads.
//! Every other candidate waits for the deletion of the key before its own.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};

use super::Session;
use crate::log::Retries;
use crate::protocol::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::protocol::range_request::{SortOrder, SortTarget};
use crate::protocol::request_op::Request;
use crate::protocol::response_op::Response;
use crate::protocol::watch_request::RequestUnion;
use crate::protocol::{
    CampaignRequest, CampaignResponse, Compare, DeleteRangeRequest, EventType, KeyValue, LeaderKey, LeaderRequest,
    LeaderResponse, LeaseGrantRequest, LockRequest, LockResponse, ProclaimRequest, ProclaimResponse, PutRequest,
    RangeRequest, RangeResponse, RequestOp, ResignRequest, ResignResponse, ResponseHeader, TxnRequest, UnlockRequest,
    UnlockResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::{Code, EtcdError, KeyRange, REQUEST_TIMEOUT, Result};

/// The TTL of the lease that a request without one gets, in seconds. This is etcd's.
const DEFAULT_TTL: i64 = 60;

/// A candidate's key. Dropping it deletes the key, so that a client which has given up does not block the others.
struct Candidacy {
    session: Option<Session>,
    key: LeaderKey,
}

impl Drop for Candidacy {
    fn drop(&mut self) {
        let Some(session) = self.session.take() else { return };
        let (tasks, key) = (session.log().router().tasks().clone(), std::mem::take(&mut self.key));
        let withdraw = async move {
            // If this fails, the key ends with its lease.
            let _ = session.resign(ResignRequest { leader: Some(key) }, session.step_deadline()).await;
        };
        tasks.spawn(withdraw.boxed());
    }
}

#[allow(clippy::missing_errors_doc, reason = "all methods have the errors that the type describes")]
impl Session {
    /// Waits until the lock is acquired, without a time limit. Dropping the future leaves the queue.
    pub async fn lock(&self, request: LockRequest) -> Result<LockResponse> {
        let (leader, header) = Box::pin(self.wait_for_turn(request.name, request.lease, None)).await?;
        Ok(LockResponse { header, key: leader.key })
    }

    /// Releases a lock by deleting its key.
    pub async fn unlock(&self, request: UnlockRequest, deadline: Duration) -> Result<UnlockResponse> {
        let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
        Ok(UnlockResponse { header: self.delete_range(delete, deadline).await.map_err(without_code)?.header })
    }

    /// Waits until the caller leads, without a time limit. Dropping the future withdraws from the election.
    pub async fn campaign(&self, request: CampaignRequest) -> Result<CampaignResponse> {
        let (leader, header) = Box::pin(self.wait_for_turn(request.name, request.lease, Some(request.value))).await?;
        Ok(CampaignResponse { header, leader: Some(leader) })
    }

    /// Changes the value of a candidate. Fails if its key no longer exists.
    pub async fn proclaim(&self, request: ProclaimRequest, deadline: Duration) -> Result<ProclaimResponse> {
        let leader = request.leader.ok_or_else(missing_leader)?;
        let put =
            PutRequest { key: leader.key.clone(), value: request.value, lease: leader.lease, ..Default::default() };
        let txn = if_created_at(&leader.key, leader.rev, Request::RequestPut(put));
        let response = self.txn(txn, deadline).await.map_err(without_code)?;
        if response.succeeded {
            Ok(ProclaimResponse { header: response.header })
        } else {
            Err(failure("election: not leader"))
        }
    }

    /// Deletes the key of a candidate, if it still exists.
    pub async fn resign(&self, request: ResignRequest, deadline: Duration) -> Result<ResignResponse> {
        let leader = request.leader.ok_or_else(missing_leader)?;
        let delete = Request::RequestDeleteRange(DeleteRangeRequest { key: leader.key.clone(), ..Default::default() });
        let response = self.txn(if_created_at(&leader.key, leader.rev, delete), deadline).await;
        Ok(ResignResponse { header: response.map_err(without_code)?.header })
    }

    /// Returns the key of the leader. Fails if there is no candidate.
    pub async fn leader(&self, request: LeaderRequest, deadline: Duration) -> Result<LeaderResponse> {
        let RangeResponse { header, mut kvs, .. } =
            self.range(&by_creation(&request.name, SortOrder::Ascend), deadline).await?;
        Ok(LeaderResponse { header, kv: Some(kvs.pop().ok_or_else(|| failure("election: no leader"))?) })
    }

    /// Streams the key of the leader, whenever it or its value changes. An error ends the stream.
    pub fn observe(&self, request: LeaderRequest) -> BoxStream<'static, Result<LeaderResponse>> {
        // Each item covers the term of one leader, or a time without any.
        let terms = stream::repeat((self.clone(), request.name)).then(|(session, name)| async move {
            let first = by_creation(&name, SortOrder::Ascend);
            let RangeResponse { header, mut kvs, .. } = session.read_persistently(&first).await?;
            let Some(leader) = kvs.pop() else {
                session.events_after(first.key, first.range_end, header).try_next().await?;
                return Ok(stream::empty().boxed());
            };
            let changes = session.events_after(leader.key.clone(), Bytes::new(), header).map_ok(|response| {
                let is_put = |event: &crate::protocol::Event| event.r#type() == EventType::Put;
                let events = response.events.into_iter();
                stream::iter(events.map(move |event| {
                    Ok(is_put(&event).then_some(LeaderResponse { header: response.header, kv: event.kv }))
                }))
            });
            let values = changes.try_flatten().try_take_while(|value| std::future::ready(Ok(value.is_some())));
            let values = values.try_filter_map(|value| std::future::ready(Ok(value)));
            Ok::<_, EtcdError>(stream::iter([Ok(LeaderResponse { header, kv: Some(leader) })]).chain(values).boxed())
        });
        terms.try_flatten().boxed()
    }

    /// Becomes a candidate, and waits until all earlier ones are gone. A lock has no `value`.
    async fn wait_for_turn(
        &self,
        name: Bytes,
        mut lease: i64,
        value: Option<Bytes>,
    ) -> Result<(LeaderKey, Option<ResponseHeader>)> {
        if lease == 0 {
            lease = self.lease_grant(LeaseGrantRequest { ttl: DEFAULT_TTL, id: 0 }, self.step_deadline()).await?.id;
        }
        let sign = if lease < 0 { "-" } else { "" };
        let key = Bytes::from([&name[..], format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat());
        let own = self.put_candidate(&key, lease, value.clone().unwrap_or_default()).await?;
        let leader = LeaderKey { name, key, rev: own.create_revision, lease };
        let mut candidacy = Candidacy { session: Some(self.clone()), key: leader.clone() };
        if let Some(value) = value.clone().filter(|value| *value != own.value) {
            self.proclaim(ProclaimRequest { leader: Some(leader.clone()), value }, self.step_deadline()).await?;
        }
        // The last two keys up to the caller's own show in one read that it still exists, and which one precedes it.
        let last_two = RangeRequest {
            max_create_revision: leader.rev,
            limit: 2,
            keys_only: true,
            ..by_creation(&leader.name, SortOrder::Descend)
        };
        loop {
            let RangeResponse { header, kvs, .. } = self.read_persistently(&last_two).await?;
            if kvs.first().is_none_or(|last| last.key != leader.key || last.create_revision != leader.rev) {
                return Err(failure(if value.is_some() {
                    "election: not leader"
                } else {
                    "mutex: session is expired"
                }));
            }
            let Some(predecessor) = kvs.get(1) else {
                candidacy.session = None;
                return Ok((leader, header));
            };
            self.events_after(predecessor.key.clone(), Bytes::new(), header).try_next().await?;
        }
    }

    /// Puts a candidate's key unless it exists, and returns it. Repeats the request if its outcome is unknown.
    async fn put_candidate(&self, key: &Bytes, lease: i64, value: Bytes) -> Result<KeyValue> {
        let get =
            RequestOp { request: Some(Request::RequestRange(RangeRequest { key: key.clone(), ..Default::default() })) };
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let mut txn = if_created_at(key, 0, Request::RequestPut(put));
        txn.success.push(get.clone());
        txn.failure.push(get);
        let deadline = self.step_deadline();
        let mut result = self.txn(txn.clone(), deadline).await;
        while result == Err(EtcdError::Ambiguous) && self.log().mono() < deadline {
            result = self.txn(txn.clone(), deadline).await;
        }
        match result.map_err(without_code)?.responses.pop().and_then(|last| last.response) {
            Some(Response::ResponseRange(mut found)) => found.kvs.pop().ok_or(EtcdError::Ambiguous),
            _ => Err(EtcdError::Ambiguous),
        }
    }

    /// Reads through an outage of any length. A candidate that gave up would lose its place in the queue.
    async fn read_persistently(&self, request: &RangeRequest) -> Result<RangeResponse> {
        let mut retries = Retries::new(self.log(), Duration::MAX);
        loop {
            match self.range(request, self.step_deadline()).await {
                Err(error) => retries.wait(error).await?,
                found => return found,
            }
        }
    }

    /// Streams the responses with events after the revision of `header`. Ends if the caller must read the keys again.
    fn events_after(
        &self,
        key: Bytes,
        range_end: Bytes,
        header: Option<ResponseHeader>,
    ) -> BoxStream<'static, Result<WatchResponse>> {
        let start_revision = header.map_or(0, |header| header.revision + 1);
        let create =
            RequestUnion::CreateRequest(WatchCreateRequest { key, range_end, start_revision, ..Default::default() });
        let responses = self.watch(stream::iter([WatchRequest { request_union: Some(create) }]).boxed(), false);
        let classify = |response: Result<WatchResponse>| match response {
            Ok(response) if response.created && response.canceled => {
                Some(Err(EtcdError::rejected(Code::ResourceExhausted, response.cancel_reason)))
            }
            Ok(WatchResponse { canceled: true, .. }) | Err(EtcdError::Unavailable(_)) => None,
            other => Some(other),
        };
        let responses = responses.scan((), move |(), response| std::future::ready(classify(response)));
        responses.try_filter(|response| std::future::ready(!response.events.is_empty())).boxed()
    }

    fn step_deadline(&self) -> Duration {
        self.log().mono() + REQUEST_TIMEOUT
    }
}

/// Returns a request for the first candidate of `name` in the order of creation, or in the reverse order.
fn by_creation(name: &[u8], order: SortOrder) -> RangeRequest {
    let KeyRange { start, end } = KeyRange::prefix(&[name, b"/"].concat());
    let (sort_target, sort_order) = (SortTarget::Create.into(), order.into());
    RangeRequest {
        key: start,
        range_end: end.unwrap_or_default(),
        limit: 1,
        sort_target,
        sort_order,
        ..Default::default()
    }
}

fn if_created_at(key: &Bytes, revision: i64, then: Request) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        range_end: Bytes::new(),
    };
    TxnRequest { compare: vec![compare], success: vec![RequestOp { request: Some(then) }], failure: Vec::new() }
}

fn failure(message: &'static str) -> EtcdError {
    EtcdError::rejected(Code::Unknown, message)
}

/// Converts the error of an invalid write. etcd's Lock and Election services pass on its text, but not its code.
fn without_code(error: EtcdError) -> EtcdError {
    match error {
        EtcdError::Rejected { code: Code::InvalidArgument | Code::NotFound, message } => {
            EtcdError::rejected(Code::Unknown, message)
        }
        other => other,
    }
}

fn missing_leader() -> EtcdError {
    failure("\"leader\" field must be provided")
}
