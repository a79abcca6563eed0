//! The `flotilla.v1.Admin` service: cluster initialization and status, range operations, consistency checks, open
//! transactions and protected timestamps.

pub(super) mod backup;
pub(super) mod convert;
pub(super) mod diagnostics;
pub(super) mod etcd;
pub(super) mod nodes;
pub(super) mod protect;
pub(super) mod recovery;
pub(super) mod system;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::json::field::key_span;
use flotilla_kv::{KvError, Router};
use flotilla_placement::Membership;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, admin_server::Admin};
use flotilla_sql_lite::{ActivityQuery, Engine};
use flotilla_system::events::Event;
use flotilla_system::policies;
use flotilla_system::settings::Assignment;
use flotilla_types::{CheckId, ConfTarget, Key, KeySpan, NodeId, RangeDescriptor, RangeId, SplitExpiry, StoreId};
use futures::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::admission::{Admission, not_serving};
use super::context::{InitError, NodeContext, NodeView, ReplicaView};
use super::status::{error_status, internal, kv_status, system_status};
use crate::auth::audit;

/// Number of ranges per message of a listing, which is about 200 KiB.
const RANGES_PER_PAGE: usize = 500;
/// Number of ranges that are checksummed concurrently. A checksum reads all of the range's data on every replica.
const CHECK_CONCURRENCY: usize = 4;
/// Maximum number of checks of a range that keeps changing while its hashes are collected.
const CHECK_ATTEMPTS: usize = 4;
/// Time limit for the first hash of a range. A store hashes the concurrent ranges one after another and at a limited
/// rate, so each gets enough for 1 GiB on a busy store, even if periodic checks take half of that rate.
const HASH_TIMEOUT: Duration = Duration::from_secs(300 * CHECK_CONCURRENCY as u64);
/// Number of transactions listed if the client sets no limit.
const TRANSACTIONS_DEFAULT: usize = 1000;
const TRANSACTIONS_MAX: usize = 10_000;
/// The limits of `DescribeKeys`.
const DESCRIBED_KEYS_MAX: usize = 1000;
const DESCRIBED_SPANS_MAX: usize = 100;
const SPAN_OBJECTS_MAX: usize = 100;
/// Number of messages buffered in a response stream.
const STREAM_BUFFER: usize = 2;
/// Maximum wait for another node's statistics. They are omitted if the node does not respond in time.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for the current memberships in a list of nodes. It is short, because the list is needed most while the
/// system range is unavailable.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout of `ChangeReplicas` and `Merge` if the client sets no deadline. The usual one is too short to copy a range.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);

/// Implements `flotilla.v1.Admin`.
#[derive(Clone)]
pub(crate) struct AdminService {
    pub(crate) admission: Admission,
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Admin for AdminService {
    async fn init(&self, request: Request<v1::InitRequest>) -> RpcResult<v1::InitResponse> {
        audit::describe_message(&request);
        let timeout = self.admission.timeout(request.metadata());
        let settings = request.into_inner().settings;
        let settings: Result<_, _> = settings.iter().map(|one| Assignment::set(&one.name, &one.value)).collect();
        match self.admission.context.init(settings.map_err(|error| system_status(&error))?, timeout).await {
            Ok(cluster) => Ok(Response::new(v1::InitResponse { cluster_id: Bytes::copy_from_slice(&cluster.0) })),
            Err(InitError::Already(text)) => Err(error_status(Reason::AlreadyInitialized, &text)),
            Err(InitError::Gateway(text)) => Err(error_status(Reason::WrongState, &text)),
            Err(InitError::Failed(text)) => Err(error_status(Reason::NodeNotServing, &text)),
        }
    }

    async fn status(&self, _: Request<v1::StatusRequest>) -> RpcResult<v1::StatusResponse> {
        let context = &self.admission.context;
        let mut response = v1::StatusResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            timestamp: context.timestamp().map(Into::into),
            gateway_address: context.gateway_address().map(str::to_owned),
            ..Default::default()
        };
        let Some((cluster, node)) = context.identity() else { return Ok(Response::new(response)) };
        response.cluster_id = Bytes::copy_from_slice(&cluster.0);
        response.node_id = node.0;
        (response.replicas, response.leaders) = context.counts().await;
        // Every client calls this when it connects, so it must not contact other nodes.
        let mut nodes = context.members();
        nodes.retain(|node| node.membership != Membership::Removed);
        response.nodes = nodes.len() as u64;
        response.nodes_live = nodes.iter().filter(|node| node.live).count() as u64;
        Ok(Response::new(response))
    }

    async fn nodes(&self, request: Request<v1::NodesRequest>) -> RpcResult<v1::NodesResponse> {
        let admitted = self.admission.admit_admin(&request)?;
        let context = &self.admission.context;
        let mut nodes = match (request.get_ref().for_discovery, context.gateway_address()) {
            (true, Some(_)) => Vec::new(),
            (true, None) => context.members(),
            (false, _) => {
                let deadline = phase_deadline(&admitted.router, admitted.deadline, MEMBERSHIP_TIMEOUT);
                if let Some(lifecycle) = context.lifecycle() {
                    // After a failure, the list shows the memberships that were read last.
                    let _ = lifecycle.refresh(deadline).await;
                }
                context
                    .nodes(phase_deadline(&admitted.router, admitted.deadline, STATS_TIMEOUT))
                    .await
                    .map_err(|error| kv_status(&error))?
            }
        };
        let members = || nodes.iter().filter(|node| node.membership != Membership::Removed);
        let reaches_majority = members().filter(|node| node.live).count() * 2 > members().count();
        let cut_off_server = match (context.gateway_address(), context.identity()) {
            _ if reaches_majority || request.get_ref().for_discovery => None,
            (Some(address), _) => Some(format!("gateway {address}")),
            (None, identity) => identity.map(|(_, node)| format!("node {}", node.0)),
        };
        nodes.retain(|node| request.get_ref().include_removed || node.membership != Membership::Removed);
        Ok(Response::new(v1::NodesResponse { nodes: nodes.into_iter().map(convert::node).collect(), cut_off_server }))
    }

    type RangesStream = ReceiverStream<Result<v1::RangesResponse, Status>>;

    async fn ranges(&self, request: Request<v1::RangesRequest>) -> RpcResult<Self::RangesStream> {
        let admitted = self.admission.admit_admin(&request)?;
        let request = request.into_inner();
        // The span of the request is widened too, because a series of requests could otherwise search for a bound.
        let is_admin = admitted.principal.is_admin();
        let visible = move |span: KeySpan| if is_admin { span } else { span.without_row_values() };
        let span = visible(protect::parse_span(v1::KeySpan { start: request.start, end: request.end })?);
        let mut ranges = admitted.router.ranges(&span, admitted.deadline).await.map_err(|error| kv_status(&error))?;
        ranges.iter_mut().for_each(|range| range.span = visible(range.span.clone()));
        if request.ranges_max > 0 {
            ranges.truncate(usize::try_from(request.ranges_max).unwrap_or(usize::MAX));
        }
        let leaders = leaders(&self.admission.context, &admitted.router, admitted.deadline).await;
        let (sender, pages) = mpsc::channel(STREAM_BUFFER);
        tokio::spawn(async move {
            let _admitted = admitted;
            for page in ranges.chunks(RANGES_PER_PAGE) {
                let page = page.iter().map(|range| convert::range(range, leaders.get(&range.range))).collect();
                if sender.send(Ok(v1::RangesResponse { ranges: page })).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(pages)))
    }

    async fn split(&self, request: Request<v1::SplitRequest>) -> RpcResult<v1::SplitResponse> {
        audit::describe_message(&request);
        let admitted = self.admission.admit_admin(&request)?;
        let v1::SplitRequest { key, lifetime_ms } = request.into_inner();
        let key = Key::new(key);
        self.admission.check_logical_key(&key)?;
        if key <= flotilla_types::keys::META2 || key >= Key::MAX {
            return Err(error_status(
                Reason::Invalid,
                "invalid split key: it must be a logical key above 0x02 and below the maximum key",
            ));
        }
        etcd::check_split_key(&key)?;
        let right = self.admission.context.next_range_id(admitted.deadline).await.map_err(|error| kv_status(&error))?;
        let now = admitted.router.clock().now().map_err(|error| kv_status(&KvError::from(error)))?;
        let expiry = lifetime_ms.map_or(SplitExpiry::NEVER, |ms| SplitExpiry::after(now, Duration::from_millis(ms)));
        let halves = admitted.router.split_until(&key, right, expiry, admitted.deadline).await;
        let halves = halves.map_err(|error| kv_status(&error))?;
        let (left, right) = ((&halves.left).into(), (&halves.right).into());
        Ok(Response::new(v1::SplitResponse { left: Some(left), right: Some(right) }))
    }

    async fn unsplit(&self, request: Request<v1::UnsplitRequest>) -> RpcResult<v1::UnsplitResponse> {
        audit::describe_message(&request);
        let admitted = self.admission.admit_admin(&request)?;
        let span = request.into_inner().span.ok_or_else(|| error_status(Reason::Invalid, "the request has no span"))?;
        let span = protect::parse_span(span)?;
        let splits = admitted.router.unsplit(&span, admitted.deadline).await.map_err(|error| kv_status(&error))?;
        Ok(Response::new(v1::UnsplitResponse { splits }))
    }

    async fn merge(&self, request: Request<v1::MergeRequest>) -> RpcResult<v1::MergeResponse> {
        audit::describe_message(&request);
        let mut admitted = self.admission.admit_admin(&request)?;
        if !request.metadata().contains_key("grpc-timeout") {
            admitted.deadline = admitted.router.clock().mono() + MOVE_TIMEOUT;
        }
        let (router, deadline) = (&admitted.router, admitted.deadline);
        let left = router.range(RangeId(request.get_ref().range_id), deadline).await;
        let left = left.map_err(|error| kv_status(&error))?;
        let boundary = &left.span.end;
        let policies = policies::read(router, deadline).await.map_err(|error| system_status(&error))?;
        if policies.spans().iter().any(|entry| entry.span.start == *boundary || entry.span.end == *boundary) {
            let message = format!("{} ends where a policy starts or ends: remove the policy first", left.range);
            return Err(error_status(Reason::Invalid, &message));
        }
        let derived = policies::derived::read(router, deadline).await.map_err(|error| system_status(&error))?;
        if derived.policies.is_boundary(boundary) {
            let message = format!("{} ends where the locality of SQL data changes", left.range);
            return Err(error_status(Reason::Invalid, &message));
        }
        if flotilla_types::keys::is_mergeable(boundary) {
            let right = router.owner(boundary, deadline).await.map_err(|error| kv_status(&error))?;
            self.check_not_leaving(&right, &left.conf_target())?;
        }
        let merged = router.merge(boundary, deadline).await.map_err(|error| kv_status(&error))?;
        if let Some(system) = self.admission.context.system() {
            let event = Event::new("range.merged", format!("merge at {boundary} (manual)")).with_range(merged.range);
            system.events.for_user(admitted.principal.authenticated_user()).record(event);
        }
        Ok(Response::new(v1::MergeResponse { descriptor: Some((&merged).into()) }))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> RpcResult<v1::TransferLeaderResponse> {
        audit::describe_message(&request);
        let admitted = self.admission.admit_admin(&request)?;
        let request = request.into_inner();
        let range = admitted.router.range(RangeId(request.range_id), admitted.deadline).await;
        let range = range.map_err(|error| kv_status(&error))?;
        let done = admitted.router.transfer(&range.span.start, StoreId(request.to_store), admitted.deadline).await;
        done.map_err(|error| kv_status(&error))?;
        Ok(Response::new(v1::TransferLeaderResponse {}))
    }

    async fn change_replicas(
        &self,
        request: Request<v1::ChangeReplicasRequest>,
    ) -> RpcResult<v1::ChangeReplicasResponse> {
        audit::describe_message(&request);
        let mut admitted = self.admission.admit_admin(&request)?;
        if !request.metadata().contains_key("grpc-timeout") {
            admitted.deadline = admitted.router.clock().mono() + MOVE_TIMEOUT;
        }
        let request = request.into_inner();
        let stores = |ids: Vec<u64>| ids.into_iter().map(StoreId).collect();
        let target = ConfTarget { voters: stores(request.voters), learners: stores(request.learners) };
        self.check_target(&target)?;
        let range = admitted.router.range(RangeId(request.range_id), admitted.deadline).await;
        let range = range.map_err(|error| kv_status(&error))?;
        self.check_not_leaving(&range, &target)?;
        let changed = admitted.router.change_replicas(&range.span.start, target, admitted.deadline).await;
        let changed = changed.map_err(|error| kv_status(&error))?;
        Ok(Response::new(v1::ChangeReplicasResponse { descriptor: Some((&changed).into()) }))
    }

    type ChecksumStream = ReceiverStream<Result<v1::ChecksumResponse, Status>>;

    async fn checksum(&self, request: Request<v1::ChecksumRequest>) -> RpcResult<Self::ChecksumStream> {
        audit::describe_message(&request);
        let admitted = self.admission.admit_admin(&request)?;
        let timeout = self.admission.timeout(request.metadata()).max(Duration::from_secs(30));
        let ranges = match request.into_inner().range_id {
            Some(range) => admitted.router.range(RangeId(range), admitted.deadline).await.map(|range| vec![range]),
            None => admitted.router.ranges(&KeySpan::ALL, admitted.deadline).await,
        };
        let ranges = ranges.map_err(|error| kv_status(&error))?;
        let (sender, responses) = mpsc::channel(STREAM_BUFFER);
        let context = Arc::clone(&self.admission.context);
        tokio::spawn(async move {
            let check = |range| check(Arc::clone(&context), admitted.router.clone(), range, timeout);
            let mut checks = stream::iter(ranges).map(check).buffered(CHECK_CONCURRENCY);
            while let Some(response) = checks.next().await {
                if sender.send(Ok(response)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(responses)))
    }

    async fn transactions(&self, request: Request<v1::TransactionsRequest>) -> RpcResult<v1::TransactionsResponse> {
        let _admitted = self.admission.admit_admin(&request)?;
        let (v1::TransactionsRequest { transactions_max, whole_cluster }, context) =
            (request.into_inner(), &self.admission.context);
        let max = match transactions_max {
            0 => TRANSACTIONS_DEFAULT,
            limit => usize::try_from(limit).unwrap_or(usize::MAX).min(TRANSACTIONS_MAX),
        };
        let query = ActivityQuery { transactions: max, ..ActivityQuery::SESSIONS };
        let listed = match whole_cluster {
            true => convert::transactions(&self.sql_engine()?.collect_activity(query).await.activity, max),
            false => convert::transactions(&context.own_activity(query).await, max),
        };
        let node_id = context.identity().map_or(0, |(_, node)| node.0);
        Ok(Response::new(v1::TransactionsResponse { node_id, whole_cluster, ..listed }))
    }

    async fn describe_keys(&self, request: Request<v1::DescribeKeysRequest>) -> RpcResult<v1::DescribeKeysResponse> {
        let _admitted = self.admission.admit_admin(&request)?;
        let v1::DescribeKeysRequest { keys, spans } = request.into_inner();
        if keys.len() > DESCRIBED_KEYS_MAX || spans.len() > DESCRIBED_SPANS_MAX {
            let text = format!("a request may have up to {DESCRIBED_KEYS_MAX} keys and {DESCRIBED_SPANS_MAX} spans");
            return Err(error_status(Reason::Invalid, &text));
        }
        let names = self.sql_engine()?.key_names().await;
        let describe = move || {
            let contents = |span| {
                let span = key_span(span);
                let mut all = names.contents(&span);
                let objects = Vec::from_iter(all.by_ref().take(SPAN_OBJECTS_MAX));
                v1::SpanContents { total: (objects.len() + all.count()) as u64, objects }
            };
            let keys = keys.into_iter().map(|key| names.key(&Key::new(key))).collect();
            v1::DescribeKeysResponse { keys, spans: spans.iter().map(contents).collect() }
        };
        tokio::task::spawn_blocking(describe).await.map(Response::new).map_err(|error| internal(&error.to_string()))
    }

    async fn protect(&self, request: Request<v1::ProtectRequest>) -> RpcResult<v1::ProtectResponse> {
        audit::describe_message(&request);
        let admitted = self.admission.admit_admin(&request)?;
        protect::protect(&self.admission, &admitted, request.into_inner()).await.map(Response::new)
    }

    async fn renew_protection(
        &self,
        request: Request<v1::RenewProtectionRequest>,
    ) -> RpcResult<v1::RenewProtectionResponse> {
        audit::describe_message(&request);
        let admitted = self.admission.admit_admin(&request)?;
        protect::renew(&admitted, request.into_inner()).await.map(Response::new)
    }

    async fn unprotect(&self, request: Request<v1::UnprotectRequest>) -> RpcResult<v1::UnprotectResponse> {
        audit::describe_message(&request);
        let admitted = self.admission.admit_admin(&request)?;
        protect::unprotect(&admitted, request.into_inner()).await.map(Response::new)
    }

    async fn protections(&self, request: Request<v1::ProtectionsRequest>) -> RpcResult<v1::ProtectionsResponse> {
        let admitted = self.admission.admit_admin(&request)?;
        protect::list(&admitted).await.map(Response::new)
    }
}

impl AdminService {
    fn sql_engine(&self) -> Result<Engine, Status> {
        self.admission.context.sql_engine().ok_or_else(|| not_serving("node is starting"))
    }

    /// Checks that `target` adds no replica to a decommissioning node, which may be removed at any moment.
    fn check_not_leaving(&self, range: &RangeDescriptor, target: &ConfTarget) -> Result<(), Status> {
        let Some(lifecycle) = self.admission.context.lifecycle() else { return Ok(()) };
        let mut added = target.voters.iter().chain(&target.learners).filter(|store| range.on_store(**store).is_none());
        match added.find(|store| !lifecycle.membership(**store).stays()) {
            Some(store) => Err(error_status(
                Reason::WrongState,
                &format!("node {} is being decommissioned and cannot receive replicas; recommission it first", store.0),
            )),
            None => Ok(()),
        }
    }

    /// Checks that `target` has at least one voter, and names only known stores, each once. Uses the local peer
    /// directory instead of contacting nodes, because one of them may hang.
    fn check_target(&self, target: &ConfTarget) -> Result<(), Status> {
        let mut stores: Vec<StoreId> = target.voters.iter().chain(&target.learners).copied().collect();
        stores.sort_unstable();
        if target.voters.is_empty() || stores.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(error_status(
                Reason::Invalid,
                "the target must have at least one voter and must not list a store twice",
            ));
        }
        let context = &self.admission.context;
        match stores.into_iter().find(|store| context.client_address(NodeId::from(*store)).is_none()) {
            Some(unknown) => Err(error_status(
                Reason::NodeNotFound,
                &format!("store {unknown} is not in the cluster; see `flotilla node ls`"),
            )),
            None => Ok(()),
        }
    }
}

/// Returns the deadline of an optional part of a request: after `timeout`, or half of the remaining time.
fn phase_deadline(router: &Router, deadline: Duration, timeout: Duration) -> Duration {
    let mono = router.clock().mono();
    mono + timeout.min(deadline.saturating_sub(mono) / 2)
}

/// Returns the leader of each range, as reported by the nodes that respond in time.
async fn leaders(
    context: &Arc<dyn NodeContext>,
    router: &Router,
    deadline: Duration,
) -> BTreeMap<RangeId, (NodeId, ReplicaView)> {
    // Each of the two phases gets its own timeout, because a hung node exhausts both.
    let stats_deadline = || phase_deadline(router, deadline, STATS_TIMEOUT);
    let nodes = context.nodes(stats_deadline()).await.unwrap_or_default();
    let live = nodes.into_iter().filter(|node| node.live);
    let fetches = live.map(|NodeView { node, .. }| {
        let response = context.replicas(node, stats_deadline());
        async move { (node, response.await.unwrap_or_default()) }
    });
    let mut leaders: BTreeMap<RangeId, (NodeId, ReplicaView)> = BTreeMap::new();
    for (node, replicas) in futures::future::join_all(fetches).await {
        for replica in replicas.into_iter().filter(|replica| replica.leads) {
            // If two replicas claim leadership, the one with the higher term wins.
            let superseded = leaders.get(&replica.range).is_some_and(|(_, known)| known.term > replica.term);
            if !superseded {
                leaders.insert(replica.range, (node, replica));
            }
        }
    }
    leaders
}

/// Compares the checksums of one range's replicas. Errors are reported in the response, so that the remaining ranges
/// are still checked.
async fn check(
    context: Arc<dyn NodeContext>,
    router: Router,
    range: RangeDescriptor,
    timeout: Duration,
) -> v1::ChecksumResponse {
    let (mut checked, mut response) = check_once(&*context, &router, range, timeout).await;
    for _ in 1..CHECK_ATTEMPTS {
        if response.hashes.iter().all(|hash| hash.error.is_none()) {
            break;
        }
        // A merge or a move destroys replicas together with their hashes, which is no sign of damage.
        let current = router.owner(&checked.span.start, router.clock().mono() + timeout).await;
        let Some(current) = current.ok().filter(|current| current.generation > checked.generation) else { break };
        (checked, response) = check_once(&*context, &router, current, timeout).await;
    }
    if !response.agree {
        tracing::warn!(range = %checked.range, hashes = ?response.hashes, "replica checksums differ or are missing");
    }
    response
}

/// Checks the range that now contains the start key of `range`, and returns its descriptor with the result.
async fn check_once(
    context: &dyn NodeContext,
    router: &Router,
    range: RangeDescriptor,
    timeout: Duration,
) -> (RangeDescriptor, v1::ChecksumResponse) {
    let check = CheckId(rand::random());
    let deadline = router.clock().mono() + timeout;
    let (range, failed) = match router.check(&range.span.start, check, deadline).await {
        Ok(checked) => (checked, None),
        Err(error) => (range, Some(error.to_string())),
    };
    let deadline = router.clock().mono() + timeout.max(HASH_TIMEOUT);
    let mut fetches = Vec::new();
    for replica in &range.replicas {
        let response = match &failed {
            Some(message) => Box::pin(futures::future::ready(Err(message.clone()))),
            None => context.hash(replica.store, range.range, check, deadline),
        };
        fetches.push(response);
    }
    let responses = wait_for_hashes(fetches, timeout).await;
    let hashes: Vec<_> = range.replicas.iter().zip(responses).map(|(replica, it)| convert::hash(replica, it)).collect();
    let states: Vec<_> = hashes.iter().map(|hash| (hash.applied_index, hash.hash, hash.pairs)).collect();
    let agree = hashes.iter().all(|hash| hash.error.is_none()) && states.windows(2).all(|pair| pair[0] == pair[1]);
    let response = v1::ChecksumResponse { range_id: range.range.0, hashes, agree };
    (range, response)
}

/// Returns the results of `fetches`, in their order. A replica that has skipped the check never responds, so once a
/// hash has arrived, the others get only twice as long in total as that one took, but at least `timeout`.
async fn wait_for_hashes<T, F>(fetches: Vec<F>, timeout: Duration) -> Vec<Result<T, String>>
where
    F: Future<Output = Result<T, String>>,
{
    let (mut results, mut pending) = (Vec::new(), stream::FuturesUnordered::new());
    for (position, fetch) in fetches.into_iter().enumerate() {
        results.push(Err("timed out waiting for the replica's hash".to_owned()));
        pending.push(async move { (position, fetch.await) });
    }
    let started = tokio::time::Instant::now();
    let mut until = started + timeout.max(HASH_TIMEOUT);
    while let Ok(Some((position, result))) = tokio::time::timeout_at(until, pending.next()).await {
        if result.is_ok() {
            until = started + timeout.max(started.elapsed() * 2);
        }
        results[position] = result;
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_hashes_are_awaited_but_a_missing_one_is_not() {
        let hash_after = |ms: u64| async move {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            Ok::<_, String>(ms)
        };
        let fetches = Vec::from([60, 3_600_000, 50].map(hash_after));
        let results = wait_for_hashes(fetches, Duration::from_millis(10)).await;
        assert_eq!(results.into_iter().map(Result::ok).collect::<Vec<_>>(), [Some(60), None, Some(50)]);
    }
}
