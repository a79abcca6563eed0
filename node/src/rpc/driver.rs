//! Runs requests on the node that hosts the placement driver.
//!
//! ```text
//!  client ─► client port of any node ─┬─► this node leads the system range: handle the request
//!                                     └─► peer port of the leader ─► handle it, or DRIVER_UNAVAILABLE
//! ```
//!
//! A service that needs the driver is registered on both ports. The instance on the peer port never forwards, so a
//! request takes at most one hop even while nodes disagree about the leader. The node that received the request from
//! the client retries until the deadline, which carries the request through a failover of the driver. It has
//! also authorized and audited the request, and passes on the user's name for the events that the request causes.

use std::time::Duration;

use flotilla_kv::Router;
use flotilla_proto::reason::{DOMAIN, Reason};
use flotilla_system::placement::{DriverError, PlacementHandle};
use flotilla_types::{NodeId, keys};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt as _;

use super::admission::{Admission, not_serving};
use super::status::{attempt_status, error_status, system_status};
use crate::auth::Principal;

/// Pause between attempts: a fraction of the time that an election takes.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Routes requests to the placement driver.
#[derive(Clone)]
pub(crate) struct DriverRouter {
    pub(crate) admission: Admission,
    /// Whether requests may be forwarded to another node. False on the peer port.
    pub(crate) forwards: bool,
}

/// What a handler can use on the driver's node.
pub(crate) struct OnDriver {
    /// The placement driver. Convert its errors with [`driver_status`], so that the request is retried if this node
    /// turns out not to be the driver.
    pub(crate) handle: PlacementHandle,
    pub(crate) router: Router,
    /// The request's deadline, on the router's monotonic clock.
    pub(crate) deadline: Duration,
    /// This node.
    pub(crate) node: NodeId,
    /// The user who sent the request, to this node or to the one that forwarded it.
    pub(crate) principal: Principal,
}

impl DriverRouter {
    /// Returns this node's placement handle and ID. They exist if a request was admitted.
    pub(crate) fn local(&self) -> Result<(PlacementHandle, NodeId), Status> {
        let context = &self.admission.context;
        let node = context.identity().map(|(_, node)| node);
        context.placement().zip(node).ok_or_else(|| not_serving("node is starting"))
    }

    /// Admits `request` and runs it on the driver's node. `local` handles it if that is this node. Otherwise `remote`
    /// must call the same RPC on the given channel. Either may be called several times, so the request must be
    /// idempotent.
    pub(crate) async fn run<M, T, L, R>(
        &self,
        request: Request<M>,
        local: impl Fn(OnDriver, M) -> L,
        remote: impl Fn(Channel, Request<M>) -> R,
    ) -> Result<Response<T>, Status>
    where
        M: Clone,
        L: Future<Output = Result<T, Status>>,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let admitted = self.admission.admit_admin(&request)?;
        let (router, deadline, message) = (&admitted.router, admitted.deadline, request.into_inner());
        let context = &self.admission.context;
        let (handle, node) = self.local()?;
        let here = || OnDriver {
            handle: handle.clone(),
            router: router.clone(),
            deadline,
            node,
            principal: admitted.principal.clone(),
        };
        if !self.forwards {
            return local(here(), message).await.map(Response::new);
        }
        let remaining = || deadline.saturating_sub(router.clock().mono());
        loop {
            let result = match locate(router, deadline).await {
                Ok(driver) if driver == node => local(here(), message.clone()).await,
                Ok(driver) => {
                    let mut request = Request::new(message.clone());
                    request.set_timeout(remaining());
                    admitted.principal.forward(request.metadata_mut());
                    let forward = async { remote(context.connect(driver).await?, request).await };
                    let response = tokio::select! {
                        response = forward => response,
                        () = replaced(router, driver, deadline) => Err(Status::unavailable("it was replaced")),
                        () = tokio::time::sleep(remaining()) => Err(Status::deadline_exceeded("no response")),
                    };
                    response.map(Response::into_inner).map_err(|status| forwarding_status(driver, status))
                }
                Err(status) => Err(status),
            };
            match result {
                Err(status) if reason(&status) == Some(Reason::DriverUnavailable) => {
                    if remaining() <= 2 * RETRY_DELAY {
                        return Err(error_status(Reason::DriverUnavailable, status.message()));
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                result => return result.map(Response::new),
            }
        }
    }
}

/// Returns the node that leads the system range.
pub(crate) async fn locate(router: &Router, deadline: Duration) -> Result<NodeId, Status> {
    let leader = router.leaseholder_by(&keys::SYSTEM, deadline).await;
    Ok(leader.map_err(|error| unavailable(&format!("the system range does not respond: {error}")))?.into())
}

/// Completes when another node than `driver` leads the system range. A hung node would otherwise hold the request until
/// its deadline, and a timeout cannot be used because some requests take long.
async fn replaced(router: &Router, driver: NodeId, deadline: Duration) {
    loop {
        tokio::time::sleep(RETRY_DELAY).await;
        if locate(router, deadline).await.is_ok_and(|current| current != driver) {
            return;
        }
    }
}

/// Converts the error of a forwarded request. The client would take an error about the connection or the state of the
/// driver's node to be about this node, so those become `DRIVER_UNAVAILABLE`.
fn forwarding_status(driver: NodeId, status: Status) -> Status {
    match reason(&status) {
        None if status.code() == Code::OutOfRange => error_status(Reason::TooLarge, status.message()),
        None | Some(Reason::NodeNotServing | Reason::NotInitialized | Reason::Overloaded) => {
            unavailable(&format!("node {}: {}", driver.0, status.message()))
        }
        Some(_) => status,
    }
}

/// Converts an error of the driver's handle.
pub(crate) fn driver_status(error: DriverError) -> Status {
    match error {
        DriverError::NotDriver | DriverError::NotReady | DriverError::Busy | DriverError::TimedOut => {
            unavailable(&error.to_string())
        }
        DriverError::Scattering { .. } => error_status(Reason::DeadlineExceeded, &error.to_string()),
        DriverError::Record(error) if error.is_transient() => unavailable(&error.to_string()),
        DriverError::Record(error) => system_status(&error),
    }
}

fn unavailable(cause: &str) -> Status {
    attempt_status(Reason::DriverUnavailable, &format!("the placement driver is unavailable: {cause}"))
}

fn reason(status: &Status) -> Option<Reason> {
    status.get_details_error_info().filter(|info| info.domain == DOMAIN)?.reason.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_about_the_request_pass_through_forwarding() {
        let forwarded = |status| reason(&forwarding_status(NodeId(2), status));
        assert_eq!(forwarded(Status::unavailable("connection refused")), Some(Reason::DriverUnavailable));
        assert_eq!(forwarded(error_status(Reason::NodeNotServing, "stopping")), Some(Reason::DriverUnavailable));
        assert_eq!(forwarded(error_status(Reason::Invalid, "no span")), Some(Reason::Invalid));
    }
}
