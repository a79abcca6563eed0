//! The KV, Watch and Lease services for one client: validation, authorization, and the choice of where a request runs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{FirstAccess, Permit, current_span};
use flotilla_types::{ClusterVersion, Key, KeySpan, TraceContext, stable_hash};
use futures::stream::BoxStream;

use super::Endpoint;
use crate::command::{Command, Operation, Outcome, Rights};
use crate::eval::{Context, EvalError, Evaluator, ResultMemory, operations, validate, visit_txns};
use crate::log::{Current, Log, Retries, ScanSlot};
use crate::protocol::request_op::Request;
use crate::protocol::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest,
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchRequest, WatchResponse,
};
use crate::watch::{self, StreamContext};
use crate::{Access, Caller, EtcdError, KeyRange, ResponseMemory, Result};

/// A `serializable` read first updates a view that is older than this, but waits only briefly for that.
const STALENESS_MAX: Duration = Duration::from_millis(50);
const STALE_READ_WAIT: Duration = Duration::from_millis(250);
/// The largest response that gRPC clients in Go accept, in bytes. The caller's share of memory is usually lower.
const RESULT_BYTES_MAX: usize = i32::MAX as usize;

/// The API of one endpoint for one client. Cloning is cheap.
///
/// The methods behave as etcd's. Each fails with etcd's error for an invalid request, with the caller's error if it
/// lacks a grant, and with `Unavailable` if the keyspace is not available until `deadline`. A write can also fail with
/// `Ambiguous`. Dropping the future of a write leaves its outcome unknown.
#[derive(Clone)]
pub struct Session {
    pub(super) endpoint: Endpoint,
    caller: Arc<dyn Caller>,
    /// See [`Self::queued`].
    queue: Option<(Arc<dyn ResponseMemory>, Duration)>,
}

/// Returns the response of a command, or its error.
macro_rules! run {
    ($session:expr, $kind:ident($request:expr), $deadline:expr) => {
        match $session.submit(Operation::$kind($request), $deadline).await? {
            Outcome::$kind(response) => Ok(response),
            other => Err(other.into_error()),
        }
    };
}

#[allow(clippy::missing_errors_doc, reason = "all methods have the errors that the type describes")]
impl Session {
    pub(super) fn new(endpoint: Endpoint, caller: Arc<dyn Caller>) -> Self {
        Self { endpoint, caller, queue: None }
    }

    /// Returns a session for one request. A write with a large result first waits for `memory`, because it cannot be
    /// repeated if its response does not fit. Waits for other requests may last until `until`, even if that is after
    /// the request's deadline.
    #[must_use]
    pub fn queued(self, memory: Arc<dyn ResponseMemory>, until: Duration) -> Self {
        Self { queue: Some((memory, until)), ..self }
    }

    /// Reads keys. Needs read access to the range.
    pub async fn range(&self, request: &RangeRequest, deadline: Duration) -> Result<RangeResponse> {
        validate::range(request)?;
        self.check(Access::Read, &request.key, &request.range_end)?;
        let mut read = Read::new(self, is_scan(request), deadline);
        loop {
            let attempt = async {
                let current = self.read_view(request.serializable, request.revision, read.deadline).await?;
                let (_scan, deadline) = read.begin().await?;
                let _permit = self.admit_read(&current, &request.key, !is_scan(request), deadline).await?;
                let response = self.evaluator(&current, deadline).range(request).await?;
                Ok::<_, EvalError>(RangeResponse { header: Some(self.endpoint.header_of(&current.head)), ..response })
            };
            match attempt.await {
                Ok(response) => return Ok(response),
                Err(error) => read.retry(error).await?,
            }
        }
    }

    /// Writes a key. Needs write access to it, and read access for `prev_kv`.
    pub async fn put(&self, request: PutRequest, deadline: Duration) -> Result<PutResponse> {
        validate::put(&request)?;
        self.check_write(&request.key, &Bytes::new(), request.prev_kv)?;
        run!(self, Put(request), deadline)
    }

    /// Deletes any number of keys in one revision. Needs write access to the range, and read access for `prev_kv`.
    pub async fn delete_range(&self, request: DeleteRangeRequest, deadline: Duration) -> Result<DeleteRangeResponse> {
        validate::delete(&request)?;
        self.check_write(&request.key, &request.range_end, request.prev_kv)?;
        run!(self, Delete(request), deadline)
    }

    /// Runs a transaction. Needs the access of all comparisons and of both branches.
    pub async fn txn(&self, request: TxnRequest, deadline: Duration) -> Result<TxnResponse> {
        validate::txn(&request)?;
        let TxnKind { writes, scans, is_serializable } = self.check_txn(&request)?;
        if writes {
            return run!(self, Txn(request), deadline);
        }
        let mut read = Read::new(self, scans, deadline);
        loop {
            let attempt = async {
                let current = self.read_view(is_serializable, 0, read.deadline).await?;
                let (_scan, deadline) = read.begin().await?;
                let _permit = match first_key(&request) {
                    Some(key) => self.admit_read(&current, key, !scans, deadline).await?,
                    None => None,
                };
                let response = self.evaluator(&current, deadline).txn(&request).await?;
                Ok::<_, EvalError>(TxnResponse { header: Some(self.endpoint.header_of(&current.head)), ..response })
            };
            match Box::pin(attempt).await {
                Ok(response) => return Ok(response),
                Err(error) => read.retry(error).await?,
            }
        }
    }

    /// Discards the history before a revision. Needs write access to all keys.
    pub async fn compact(&self, request: CompactionRequest, deadline: Duration) -> Result<CompactionResponse> {
        self.caller.check(Access::Write, &self.all_keys())?;
        run!(self, Compact(request), deadline)
    }

    /// Creates a lease. This and all other lease methods need write access to some key.
    pub async fn lease_grant(&self, request: LeaseGrantRequest, deadline: Duration) -> Result<LeaseGrantResponse> {
        self.caller.check_any(Access::Write, &self.all_keys())?;
        run!(self, Grant(request), deadline)
    }

    /// Ends a lease, and deletes its keys in one revision. Needs write access to them, as do a keepalive and a put
    /// with the lease. A lease without keys belongs to its creator.
    pub async fn lease_revoke(&self, request: LeaseRevokeRequest, deadline: Duration) -> Result<LeaseRevokeResponse> {
        self.caller.check_any(Access::Write, &self.all_keys())?;
        run!(self, Revoke(request), deadline)
    }

    /// Restarts the TTL of a lease. This is one message of etcd's stream.
    pub async fn lease_keep_alive(
        &self,
        request: LeaseKeepAliveRequest,
        deadline: Duration,
    ) -> Result<LeaseKeepAliveResponse> {
        self.caller.check_any(Access::Write, &self.all_keys())?;
        run!(self, KeepAlive(request), deadline)
    }

    /// Describes a lease. The caller must have created it, or be able to read its keys.
    pub async fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
        deadline: Duration,
    ) -> Result<LeaseTimeToLiveResponse> {
        self.caller.check_any(Access::Write, &self.all_keys())?;
        if request.keys {
            self.caller.check_any(Access::Read, &self.all_keys())?;
        }
        let mut response: LeaseTimeToLiveResponse = run!(self, TimeToLive(request), deadline)?;
        response.keys.retain(|key| self.caller.allows(Access::Read, &KeySpan::point(self.log().name().key_row(key))));
        Ok(response)
    }

    /// Lists the ids of the caller's leases, or of all if it may write all keys.
    pub async fn lease_leases(&self, deadline: Duration) -> Result<LeaseLeasesResponse> {
        self.caller.check_any(Access::Write, &self.all_keys())?;
        run!(self, Leases(LeaseLeasesRequest {}), deadline)
    }

    /// Opens a watch stream. Each watcher needs read access to its range, and is cancelled within a second of losing
    /// it.
    ///
    /// The watchers continue after `requests` has ended. With `requires_leader`, the stream fails with `NO_LEADER` when
    /// this process has been unable to read the log for five seconds. An error ends the stream.
    pub fn watch(
        &self,
        requests: BoxStream<'static, WatchRequest>,
        requires_leader: bool,
    ) -> BoxStream<'static, Result<WatchResponse>> {
        let (state, caller) = (&self.endpoint.0, Arc::clone(&self.caller));
        let (log, budget, member_id) = (self.log().clone(), state.budget.clone(), state.member.id);
        watch::open(StreamContext { log, caller, budget, member_id, requires_leader }, requests)
    }

    pub(super) fn log(&self) -> &Log {
        self.endpoint.log()
    }

    fn all_keys(&self) -> KeySpan {
        self.log().name().grant_span(&KeyRange::ALL)
    }

    fn check(&self, access: Access, key: &Bytes, range_end: &Bytes) -> Result<()> {
        let range = Some(KeyRange::of(key, range_end)).filter(|range| !range.is_empty());
        self.caller
            .check(access, &self.log().name().grant_span(&range.unwrap_or_else(|| KeyRange::of(key, &Bytes::new()))))
    }

    fn check_write(&self, key: &Bytes, range_end: &Bytes, also_reads: bool) -> Result<()> {
        self.check(Access::Write, key, range_end)?;
        if also_reads { self.check(Access::Read, key, range_end) } else { Ok(()) }
    }

    fn check_txn(&self, request: &TxnRequest) -> Result<TxnKind> {
        let mut txns = Vec::new();
        visit_txns(request, &mut |txn| txns.push(txn));
        let (writes, mut scans, mut reads, mut stale_reads) = (!request.is_read_only(), false, 0, 0);
        for txn in txns {
            txn.compare.iter().try_for_each(|compare| self.check(Access::Read, &compare.key, &compare.range_end))?;
            scans |= txn.compare.iter().any(|compare| !compare.range_end.is_empty());
            for operation in operations(txn) {
                match operation {
                    Request::RequestRange(range) => {
                        self.check(Access::Read, &range.key, &range.range_end)?;
                        scans |= is_scan(range);
                        (reads, stale_reads) = (reads + 1, stale_reads + u32::from(range.serializable));
                    }
                    Request::RequestPut(put) => self.check_write(&put.key, &Bytes::new(), put.prev_kv)?,
                    Request::RequestDeleteRange(delete) => {
                        self.check_write(&delete.key, &delete.range_end, delete.prev_kv)?
                    }
                    Request::RequestTxn(_) => {}
                }
            }
        }
        // A transaction without keys still reveals the revision, and makes this process read the head.
        if !writes && reads == 0 && request.compare.is_empty() {
            self.caller.check_any(Access::Read, &self.all_keys())?;
        }
        Ok(TxnKind { writes, scans, is_serializable: reads > 0 && stale_reads == reads })
    }

    /// Returns the view for a read of `revision`, which is 0 for the current one.
    async fn read_view(&self, is_serializable: bool, revision: i64, deadline: Duration) -> Result<Current> {
        let log = self.log();
        let required = revision.max(self.endpoint.0.acknowledged_revision.load(Ordering::Relaxed));
        let stale =
            is_serializable.then(|| log.current().ok()).flatten().filter(|stale| stale.head.revision >= required);
        match stale {
            None => log.sync(deadline).await,
            Some(stale) if log.staleness() <= STALENESS_MAX => Ok(stale),
            Some(stale) => Ok(log.sync(deadline.min(log.mono() + STALE_READ_WAIT)).await.unwrap_or(stale)),
        }
    }

    /// Returns until when a request with `deadline` may wait for other requests.
    fn queue_deadline(&self, deadline: Duration) -> Duration {
        self.queue.as_ref().map_or(deadline, |(_, until)| deadline.max(*until))
    }

    /// Waits for memory for the result of a large command. Returns its deadline, postponed by that wait.
    async fn reserve_result(&self, command: &Command, deadline: Duration) -> Result<Duration> {
        let bytes = command.operation.as_ref().map_or(0, Operation::result_bytes_max);
        let Some((memory, _)) = self.queue.as_ref().filter(|_| bytes > 0) else { return Ok(deadline) };
        let (log, began, until) = (self.log(), self.log().mono(), self.queue_deadline(deadline));
        if log.router().before(until, memory.reserve(bytes)).await != Some(true) {
            return Err(EtcdError::TOO_MANY_REQUESTS);
        }
        Ok(until.min(deadline.saturating_add(log.mono() - began)))
    }

    /// Waits while the store of `key` is overloaded, if a read of single keys needs that store. Scans have their own
    /// limit, and writes share the requests of the sequencer.
    async fn admit_read(
        &self,
        current: &Current,
        key: &Bytes,
        is_point: bool,
        deadline: Duration,
    ) -> Result<Option<Permit>> {
        if !is_point || current.snapshot.is_in_memory(key) {
            return Ok(None);
        }
        let router = self.log().router().for_user(self.caller.consumer().name().unwrap_or_default());
        let access = FirstAccess::Read(Some(current.snapshot.data.checkpoint().timestamp()));
        Ok(Some(router.admit(&self.log().name().key_row(key), access, deadline).await?))
    }

    fn evaluator<'a>(&'a self, current: &'a Current, deadline: Duration) -> Evaluator<'a> {
        let memory =
            ResultMemory::new(self.endpoint.0.budget.clone(), self.caller.consumer().clone(), RESULT_BYTES_MAX);
        Evaluator::new(&Context::for_read(self.log(), current), memory, deadline)
    }

    fn rights(&self, access: Access) -> Result<Rights> {
        let all = self.all_keys();
        let (origin, granted) = self.caller.grants(access, &all)?;
        let key_of = |row: &Key| row.as_bytes().strip_prefix(all.start.as_bytes()).map(Bytes::copy_from_slice);
        // A bound outside the keyspace's keys stands for their start or their end.
        let (mut denied, mut next) = (Vec::<KeyRange>::new(), Some(Bytes::new()));
        for span in granted {
            denied.extend(next.map(|start| KeyRange { start, end: Some(key_of(&span.start).unwrap_or_default()) }));
            next = key_of(&span.end);
        }
        denied.extend(next.map(|start| KeyRange { start, end: None }));
        denied.retain(|range| !range.is_empty());
        Ok(Rights { user_id: stable_hash(origin.wall, origin.logical.into()), denied })
    }

    async fn submit(&self, operation: Operation, mut deadline: Duration) -> Result<Outcome> {
        let state = &self.endpoint.0;
        let _slot =
            state.commands.share(self.caller.consumer()).try_reserve(1).or(Err(EtcdError::TOO_MANY_REQUESTS))?;
        let concerns_leases =
            matches!(operation, Operation::Grant(_) | Operation::Leases(_)) || !operation.used_leases().is_empty();
        let has_rights = concerns_leases && self.log().router().cluster_version() >= ClusterVersion::V0_2;
        let access = if matches!(operation, Operation::TimeToLive(_)) { Access::Read } else { Access::Write };
        let mut command = Command {
            operation: Some(operation),
            user: self.caller.consumer().name().unwrap_or_default().to_owned(),
            rights: has_rights.then(|| self.rights(access)).transpose()?,
            writes_all_keys: concerns_leases && self.caller.allows(Access::Write, &self.all_keys()),
            trace: TraceContext::encode(current_span().map(|span| span.context())),
            ..Command::default()
        };
        let mut outcome = loop {
            match state.forwarder.submit(&command, deadline).await? {
                Outcome::Large(()) if !command.is_large => command.is_large = true,
                outcome => break outcome,
            }
            deadline = Box::pin(self.reserve_result(&command, deadline)).await?;
        };
        if let Some(Some(header)) = outcome.header_mut() {
            header.member_id = state.member.id;
            state.acknowledged_revision.fetch_max(header.revision, Ordering::Relaxed);
        }
        Ok(outcome)
    }
}

/// The attempts of a read.
struct Read<'a> {
    session: &'a Session,
    retries: Retries<'a>,
    deadline: Duration,
    is_scan: bool,
    /// Set once an attempt has run out of memory.
    is_exclusive: bool,
}

impl<'a> Read<'a> {
    fn new(session: &'a Session, is_scan: bool, deadline: Duration) -> Self {
        Self { session, retries: Retries::new(session.log(), deadline), deadline, is_scan, is_exclusive: false }
    }

    /// Waits for a scan slot if the attempt needs one, and returns the deadline of its evaluation.
    async fn begin(&self) -> Result<(Option<ScanSlot>, Duration)> {
        if !self.is_scan && !self.is_exclusive {
            return Ok((None, self.deadline));
        }
        let (session, deadline) = (self.session, self.session.queue_deadline(self.deadline));
        Ok((Some(session.log().begin_scan(session.caller.consumer(), self.is_exclusive, deadline).await?), deadline))
    }

    /// Waits before the next attempt, or returns `error` if there should be none.
    async fn retry(&mut self, error: EvalError) -> Result<()> {
        if matches!(error, EvalError::NoMemory) && !std::mem::replace(&mut self.is_exclusive, true) {
            self.deadline = self.session.queue_deadline(self.deadline);
            self.retries = Retries::new(self.session.log(), self.deadline);
        }
        self.retries.wait(error.into()).await
    }
}

impl TxnRequest {
    /// Returns whether no branch of the transaction writes.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        let mut writes = false;
        let is_write =
            |operation: &Request| matches!(operation, Request::RequestPut(_) | Request::RequestDeleteRange(_));
        visit_txns(self, &mut |txn| writes |= operations(txn).any(is_write));
        !writes
    }
}

/// Returns whether a read may need pages of rows, or of the log for an old revision.
fn is_scan(request: &RangeRequest) -> bool {
    !request.range_end.is_empty() || request.revision > 0
}

/// Returns the first key that a read-only transaction compares or reads.
fn first_key(txn: &TxnRequest) -> Option<&Bytes> {
    txn.compare.first().map(|compare| &compare.key).or_else(|| match txn.success.first()?.request.as_ref()? {
        Request::RequestRange(range) => Some(&range.key),
        _ => None,
    })
}

struct TxnKind {
    writes: bool,
    scans: bool,
    is_serializable: bool,
}
