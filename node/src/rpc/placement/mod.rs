//! The `flotilla.v1.Placement` service: the status of the placement driver, hot ranges, scattering, policies and
//! predictions.

mod policy;
pub(super) mod status;
pub(super) mod whatif;

use flotilla_placement::Policy;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::placement_client::PlacementClient;
use flotilla_proto::v1::set_policy_request::Target;
use flotilla_proto::v1::{self, placement_server::Placement};
use flotilla_system::events::EventLog;
use flotilla_system::policies::{self, SetError, derived};
use flotilla_types::KeySpan;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use self::policy::PolicyChange;
use super::admin::protect::parse_span;
use super::admission::{Admitted, not_serving};
use super::driver::{DriverRouter, OnDriver, driver_status};
use super::status::{error_status, system_status};
use crate::auth::{Principal, audit};

/// Number of hot ranges listed if the client sets no limit, and the highest limit that it may set.
const HOT_RANGES_DEFAULT: usize = 10;
const HOT_RANGES_MAX: usize = 1000;

/// Implements `flotilla.v1.Placement`.
#[derive(Clone)]
pub(crate) struct PlacementService {
    pub(crate) driver: DriverRouter,
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Placement for PlacementService {
    async fn status(&self, request: Request<v1::PlacementStatusRequest>) -> RpcResult<v1::PlacementStatusResponse> {
        let local = |on: OnDriver, _: v1::PlacementStatusRequest| async move {
            // Otherwise a status that follows a change of policy could report that the cluster has settled.
            on.handle.reload(on.deadline).await.map_err(driver_status)?;
            let current = on.handle.status(on.deadline).await.map_err(driver_status)?;
            Ok(status::response(on.node, current))
        };
        self.driver.run(request, local, |channel, r| async move { self.client(channel).status(r).await }).await
    }

    async fn hot_ranges(&self, request: Request<v1::HotRangesRequest>) -> RpcResult<v1::HotRangesResponse> {
        let local = |on: OnDriver, request: v1::HotRangesRequest| async move {
            let limit = match request.ranges_max {
                0 => HOT_RANGES_DEFAULT,
                limit => usize::try_from(limit).unwrap_or(usize::MAX).min(HOT_RANGES_MAX),
            };
            let ranges = on.handle.hot_ranges(limit, on.deadline).await.map_err(driver_status)?;
            Ok(v1::HotRangesResponse { ranges: ranges.into_iter().map(status::hot_range).collect() })
        };
        let principal = Principal::of(&request)?;
        let remote = |channel, r| async move { self.client(channel).hot_ranges(r).await };
        let mut response = self.driver.run(request, local, remote).await?;
        if !principal.is_admin() {
            response.get_mut().ranges.iter_mut().for_each(status::hide_row_values);
        }
        Ok(response)
    }

    async fn scatter(&self, request: Request<v1::ScatterRequest>) -> RpcResult<v1::ScatterResponse> {
        audit::describe_message(&request);
        self.driver.admission.check_logical_span(&required_span(request.get_ref().span.clone())?)?;
        let local = |on: OnDriver, request: v1::ScatterRequest| async move {
            let done = on.handle.scatter(required_span(request.span)?, on.deadline).await.map_err(driver_status)?;
            Ok(v1::ScatterResponse { ranges: done.ranges as u64, skipped: done.skipped as u64 })
        };
        self.driver.run(request, local, |channel, r| async move { self.client(channel).scatter(r).await }).await
    }

    async fn set_policy(&self, request: Request<v1::SetPolicyRequest>) -> RpcResult<v1::SetPolicyResponse> {
        audit::describe_message(&request);
        let admitted = self.driver.admission.admit_admin(&request)?;
        let v1::SetPolicyRequest { target, policy, fields } = request.into_inner();
        let span = match target {
            Some(Target::Span(span)) => Some(parse_span(span)?),
            Some(Target::DefaultPolicy(true)) => None,
            Some(Target::DefaultPolicy(false)) | None => {
                return Err(error_status(Reason::Invalid, "the target is missing: set span or default_policy"));
            }
        };
        span.iter().try_for_each(|span| self.driver.admission.check_logical_span(span))?;
        span.iter().try_for_each(super::admin::etcd::check_policy_span)?;
        let change = PolicyChange::parse(policy, &fields).map_err(|text| error_status(Reason::Invalid, &text))?;
        let (handle, _) = self.driver.local()?;
        let members = handle.members(admitted.deadline).await.map_err(|error| system_status(&error))?;
        let events = self.events(&admitted)?;
        let apply = |policy: &mut Policy| change.apply(policy);
        let stored = policies::set(&admitted.router, &events, &members, span.as_ref(), apply, admitted.deadline).await;
        let (policy, warnings) = stored.map_err(|error| match error {
            SetError::Rejected(_) => error_status(Reason::PolicyRejected, &error.to_string()),
            SetError::Record(error) => system_status(&error),
        })?;
        handle.wake();
        Ok(Response::new(v1::SetPolicyResponse { policy: Some(policy::message(span, &policy, None)), warnings }))
    }

    async fn delete_policy(&self, request: Request<v1::DeletePolicyRequest>) -> RpcResult<v1::DeletePolicyResponse> {
        audit::describe_message(&request);
        let admitted = self.driver.admission.admit_admin(&request)?;
        // The key size limit does not apply: the policy may have been stored under a higher one.
        let span = required_span(request.into_inner().span)?;
        let deleted = policies::remove(&admitted.router, &self.events(&admitted)?, &span, admitted.deadline).await;
        Ok(Response::new(v1::DeletePolicyResponse { deleted: deleted.map_err(|error| system_status(&error))? }))
    }

    async fn policies(&self, request: Request<v1::PoliciesRequest>) -> RpcResult<v1::PoliciesResponse> {
        let local = |on: OnDriver, _: v1::PoliciesRequest| async move {
            on.handle.reload(on.deadline).await.map_err(driver_status)?;
            let problems = on.handle.status(on.deadline).await.map_err(driver_status)?.unsatisfiable;
            let set = policies::read(&on.router, on.deadline).await.map_err(|error| system_status(&error))?;
            let spans = set.spans().iter().map(|entry| (Some(entry.span.clone()), &entry.policy));
            let message = |(span, policy): (Option<KeySpan>, &Policy)| {
                let problem = problems.iter().find(|problem| problem.span == span);
                policy::message(span, policy, problem.map(|problem| problem.reason.clone()))
            };
            let mut policies: Vec<_> = [(None, &set.default)].into_iter().chain(spans).map(message).collect();
            let derived = derived::read(&on.router, on.deadline).await.map_err(|error| system_status(&error))?;
            let members = on.handle.members(on.deadline).await.map_err(|error| system_status(&error))?;
            for (policy, first, derived_spans) in derived.policies.sized_for(&members).summary() {
                policies.push(v1::SpanPolicy { derived_spans, ..message((Some(first), policy)) });
            }
            Ok(v1::PoliciesResponse { policies })
        };
        self.driver.run(request, local, |channel, r| async move { self.client(channel).policies(r).await }).await
    }

    async fn what_if(&self, request: Request<v1::WhatIfRequest>) -> RpcResult<v1::WhatIfResponse> {
        let remote = |channel, r| async move { self.client(channel).what_if(r).await };
        let local = |on, request| whatif::predict(on, request, whatif::configured(&*self.driver.admission.context));
        self.driver.run(request, local, remote).await
    }
}

impl PlacementService {
    /// Returns the event log for the changes that `admitted` makes.
    fn events(&self, admitted: &Admitted) -> Result<EventLog, Status> {
        let system = self.driver.admission.context.system().ok_or_else(|| not_serving("node is starting"))?;
        Ok(system.events.for_user(admitted.principal.authenticated_user()))
    }

    /// Returns a stub for forwarding a request to the driver's node.
    fn client(&self, channel: Channel) -> PlacementClient<Channel> {
        PlacementClient::new(channel).max_decoding_message_size(self.driver.admission.config.limits.message_bytes())
    }
}

fn required_span(span: Option<v1::KeySpan>) -> Result<KeySpan, Status> {
    parse_span(span.ok_or_else(|| error_status(Reason::Invalid, "the span is missing"))?)
}
