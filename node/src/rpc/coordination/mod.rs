//! The services of coordination.proto and messaging.proto. Each method admits and authorizes its request, converts it
//! (convert.rs), and calls the [`Coordinator`], which checks the bounds of the arguments. The services keep no state.

mod barriers;
pub(super) mod convert;
mod groups;
mod locks;
mod queues;
mod sessions;
mod topics;

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::{Action, CoordinationError, Coordinator, Executed};
use flotilla_proto::v1;
use flotilla_types::BatchOp;
use futures::future::{BoxFuture, FutureExt as _, TryFutureExt as _, ready};
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use prost::Message;
use tonic::{Request, Response, Status};

use self::convert::{coordination_status, parse_fences, payload_bytes};
use super::admission::{Admission, Admitted, Method, Unauthorized};
use super::buffers::{Unbuffered, exhausted};
use crate::auth::Operation;

/// An observer's copy of the observed state is counted if its message is larger than this, in bytes.
const SMALL_STATE_BYTES: usize = 2 << 10;

type RpcResult<T> = Result<Response<T>, Status>;
/// A call of the coordinator. It is boxed, because a future that is passed by value takes up its size twice.
type Work<'a, T> = BoxFuture<'a, Result<T, CoordinationError>>;

/// Implements `Sessions`, `Locks`, `Groups`, `Barriers`, `Queues` and `Topics` of the package `flotilla.v1`.
pub(crate) struct CoordinationService {
    pub(crate) admission: Admission,
}

impl CoordinationService {
    /// Admits and authorizes a request that does not wait. `name` identifies it in spans and in the slow-request log.
    async fn admit<M: Operation>(&self, name: &'static str, request: Request<M>) -> Result<(Call<'_>, M), Status> {
        self.authorize(name, self.admission.admit_kv(Method::Coordination, &request)?, request).await
    }

    /// Admits and authorizes a request that has the field `wait_ms`.
    async fn admit_waiting<M: Operation>(
        &self,
        name: &'static str,
        wait_ms: u64,
        request: Request<M>,
    ) -> Result<(Call<'_>, M), Status> {
        if wait_ms == 0 {
            return self.admit(name, request).await;
        }
        let (unauthorized, wait_until) = self.admission.admit_waiting(&request, Duration::from_millis(wait_ms))?;
        let (call, request) = self.authorize(name, unauthorized, request).await?;
        Ok((Call { wait_until: Some(wait_until), ..call }, request))
    }

    async fn authorize<M: Operation>(
        &self,
        name: &'static str,
        unauthorized: Unauthorized,
        request: Request<M>,
    ) -> Result<(Call<'_>, M), Status> {
        let (admission, request) = (&self.admission, request.into_inner());
        let admitted = unauthorized.into_authorized(&request).await?;
        let coordinator = admission.coordinator(&admitted)?;
        Ok((Call { name, admission, coordinator, deadline: admitted.deadline, wait_until: None, admitted }, request))
    }
}

/// An admitted and authorized request. Its times are on the router's monotonic clock.
struct Call<'a> {
    name: &'static str,
    admission: &'a Admission,
    admitted: Admitted,
    coordinator: Coordinator,
    deadline: Duration,
    /// `None` if the request must not wait.
    wait_until: Option<Duration>,
}

impl Call<'_> {
    /// Returns the end of the wait, which is in the past for a request that must not wait.
    fn wait_end(&self) -> Duration {
        self.wait_until.unwrap_or_default()
    }

    fn status(&self, error: CoordinationError) -> Status {
        coordination_status(&self.admitted.principal, error)
    }

    /// Runs work that does not wait, and logs it if it is slow.
    async fn run<T>(&self, work: Work<'_, T>) -> Result<T, Status> {
        self.admitted.traced(self.name).run(pin!(work.map_err(|error| self.status(error)))).await
    }

    /// Runs the work of a request from `admit_waiting`. A shutdown or a revocation interrupts its wait.
    async fn wait<T>(&self, request: &impl Operation, work: Work<'_, T>) -> Result<T, Status> {
        if self.wait_until.is_none() {
            return self.run(work).await;
        }
        let wait = pin!(async {
            self.admission.wait(&self.admitted, request, work).await?.map_err(|error| self.status(error))
        });
        self.admitted.traced(self.name).run_unlogged(wait).await
    }

    /// Commits `action` and `writes` in one transaction under `fences`, at most once per request id.
    async fn execute(
        &self,
        request_id: Option<Bytes>,
        action: Action,
        writes: Vec<v1::BatchOp>,
        fences: &[v1::Fence],
    ) -> Result<Executed, Status> {
        let (id, fences) = (self.admitted.request_id(request_id.as_ref())?, parse_fences(fences)?);
        self.admission.check_request_size(payload_bytes(&action))?;
        let writes = self.admission.check_batch(writes)?;
        let mut actions = vec![action];
        actions.extend(writes.into_iter().map(|write| match write {
            BatchOp::Put { key, value } => Action::Write(key, Some(value)),
            BatchOp::Delete { key } => Action::Write(key, None),
        }));
        self.run(self.coordinator.execute(id, &actions, &fences, self.deadline).boxed()).await
    }

    /// Builds the response of an `Observe` request, which sends the state `first` and then each one of `later`.
    fn observe<M: Message + 'static>(
        self,
        request: impl Operation + Send + 'static,
        first: M,
        later: impl Stream<Item = Result<M, CoordinationError>> + Send + 'static,
    ) -> Response<Unbuffered<M>> {
        let principal = self.admitted.principal.clone();
        let later = later.map_err(move |error| coordination_status(&principal, error));
        // An observer keeps the rows of the latest state, and their decoded form.
        let (client, mut memory) = (self.admitted.memory.clone(), None);
        let charge = move |state: Result<M, Status>| {
            let bytes = state.as_ref().map_or(0, Message::encoded_len);
            drop(memory.take());
            if bytes > SMALL_STATE_BYTES {
                memory.replace(client.reserve_request(2 * bytes).ok_or_else(exhausted)?);
            }
            state
        };
        self.admission.stream(self.admitted, request, stream::once(ready(Ok(first))).chain(later).map(charge))
    }
}

fn commit_response(executed: Executed) -> Response<v1::CommitResponse> {
    Response::new(v1::CommitResponse { timestamp: Some(executed.at.into()) })
}
