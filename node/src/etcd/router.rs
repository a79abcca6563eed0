//! Checks each gRPC request on an etcd port against its rule, and passes it to its handler.

use std::convert::Infallible;
use std::sync::Arc;

use flotilla_etcd::protocol::{
    AuthStatusRequest, AuthStatusResponse, CampaignRequest, CompactionRequest, DefragmentRequest, DefragmentResponse,
    DeleteRangeRequest, LeaderRequest, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, LockRequest, MemberListRequest, ProclaimRequest, PutRequest, RangeRequest, ResignRequest,
    StatusRequest, TxnRequest, UnlockRequest,
};
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use hyper::body::Incoming;
use hyper::{Request, Response};
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic_health::pb::health_server::HealthServer;

use super::call::{Call, CallResult};
use super::status::{etcd_status, unavailable, unimplemented};
use super::{EtcdPort, streams};
use crate::auth::Denial;
use crate::rpc::{HealthService, Method, RequestBody, Rpc, begin_rpc};

impl EtcdPort {
    /// Authenticates a request and runs its handler.
    pub(crate) fn dispatch(
        self: &Arc<Self>,
        mut request: Request<Incoming>,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        let (port, uri) = (Arc::clone(self), request.uri().clone());
        let check = self.authenticator.check_etcd(&mut request);
        let response = async move {
            // No rule of this port is audited.
            check.complete(request.extensions_mut()).await.map_err(|denial| match denial {
                Denial::UnknownPath => unimplemented(uri.path()),
                denial => etcd_status(denial.for_etcd()),
            })?;
            let rpc = begin_rpc(&mut request, port.admission.context.catalog()).map_err(unavailable)?;
            let mut response = route(port, uri.path(), RequestBody::wrap(request, Arc::clone(&rpc)), &rpc).await?;
            response.extensions_mut().insert(rpc);
            CallResult::Ok(response)
        };
        response.map(|response| Ok(response.unwrap_or_else(tonic::Status::into_http))).boxed()
    }
}

/// Starts the handler of `path`. Each is boxed, so that a small request does not pay for the size of the largest.
fn route(
    port: Arc<EtcdPort>,
    path: &str,
    request: Request<RequestBody>,
    rpc: &Arc<Rpc>,
) -> BoxFuture<'static, CallResult> {
    if path.starts_with("/grpc.health.") {
        let health = HealthService { context: Arc::clone(&port.admission.context), stop: port.admission.stop.clone() };
        return HealthServer::new(health).call(request).map(|Ok(response)| Ok(response)).boxed();
    }
    let call = Call::new(port, request, Arc::clone(rpc));
    macro_rules! unary {
        ($method:ident, $handler:ident($request:ty)) => {
            unary!($method, $handler($request), |_| false)
        };
        ($method:ident, $handler:ident($request:ty), $is_read:expr) => {
            call.unary(Method::$method, $is_read, |session, request: $request, deadline| async move {
                session.$handler(request, deadline).await
            })
            .boxed()
        };
    }
    match path {
        "/etcdserverpb.KV/Range" => call
            .unary(
                Method::EtcdRange,
                |_| true,
                |session, request: RangeRequest, deadline| async move { session.range(&request, deadline).await },
            )
            .boxed(),
        "/etcdserverpb.KV/Put" => unary!(EtcdPut, put(PutRequest)),
        "/etcdserverpb.KV/DeleteRange" => unary!(EtcdDelete, delete_range(DeleteRangeRequest)),
        "/etcdserverpb.KV/Txn" => unary!(EtcdTxn, txn(TxnRequest), TxnRequest::is_read_only),
        "/etcdserverpb.KV/Compact" => unary!(EtcdOther, compact(CompactionRequest)),

        "/etcdserverpb.Watch/Watch" => streams::watch(call).boxed(),

        "/etcdserverpb.Lease/LeaseGrant" => unary!(EtcdOther, lease_grant(LeaseGrantRequest)),
        "/etcdserverpb.Lease/LeaseRevoke" => unary!(EtcdOther, lease_revoke(LeaseRevokeRequest)),
        "/etcdserverpb.Lease/LeaseKeepAlive" => streams::keep_alive(call).boxed(),
        "/etcdserverpb.Lease/LeaseTimeToLive" => unary!(EtcdOther, lease_time_to_live(LeaseTimeToLiveRequest)),
        "/etcdserverpb.Lease/LeaseLeases" => call
            .unary(
                Method::EtcdOther,
                |_| false,
                |session, _: LeaseLeasesRequest, deadline| async move { session.lease_leases(deadline).await },
            )
            .boxed(),

        "/v3lockpb.Lock/Lock" => {
            call.waiting(|session, request: LockRequest| async move { session.lock(request).await }).boxed()
        }
        "/v3lockpb.Lock/Unlock" => unary!(EtcdOther, unlock(UnlockRequest)),

        "/v3electionpb.Election/Campaign" => {
            call.waiting(|session, request: CampaignRequest| async move { session.campaign(request).await }).boxed()
        }
        "/v3electionpb.Election/Proclaim" => unary!(EtcdOther, proclaim(ProclaimRequest)),
        "/v3electionpb.Election/Leader" => unary!(EtcdOther, leader(LeaderRequest), |_| true),
        "/v3electionpb.Election/Observe" => streams::observe(call).boxed(),
        "/v3electionpb.Election/Resign" => unary!(EtcdOther, resign(ResignRequest)),

        "/etcdserverpb.Cluster/MemberList" => {
            call.local(|endpoint, _: MemberListRequest| Ok(endpoint.member_list())).boxed()
        }
        "/etcdserverpb.Maintenance/Status" => {
            let port = Arc::clone(&call.port);
            call.local(move |endpoint, _: StatusRequest| Ok(port.status(endpoint))).boxed()
        }
        "/etcdserverpb.Maintenance/Alarm" => call.alarm().boxed(),
        "/etcdserverpb.Maintenance/Defragment" => {
            call.local(|_, _: DefragmentRequest| Ok(DefragmentResponse::default())).boxed()
        }
        "/etcdserverpb.Auth/AuthStatus" => {
            let enabled = call.is_secure();
            call.local(move |endpoint, _: AuthStatusRequest| {
                Ok(AuthStatusResponse { header: Some(endpoint.header()), enabled, auth_revision: 1 })
            })
            .boxed()
        }
        "/etcdserverpb.Auth/Authenticate" => call.authenticate().boxed(),
        _ => ready(Err(unimplemented(path))).boxed(),
    }
}
