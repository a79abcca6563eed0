//! Sessions, locks and watches without state. They only log their requests and apply the injected faults.

use bytes::Bytes;
use flotilla_client::messages as v1;
use flotilla_client::messages::locks_server::Locks;
use flotilla_client::messages::sessions_server::Sessions;
use flotilla_client::messages::watches_server::Watches;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::Node;

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Sessions for Node {
    async fn create(&self, request: Request<v1::CreateSessionRequest>) -> Reply<v1::SessionLease> {
        Ok(Response::new(v1::SessionLease { session: Bytes::new(), ttl_ms: request.get_ref().ttl_ms }))
    }

    async fn keep_alive(&self, _: Request<v1::KeepAliveRequest>) -> Reply<v1::SessionLease> {
        self.serve("keep_alive", None, |_| v1::SessionLease::default()).await
    }

    async fn close(&self, _: Request<v1::CloseSessionRequest>) -> Reply<v1::CloseSessionResponse> {
        self.serve("close", None, |_| v1::CloseSessionResponse {}).await
    }
}

#[tonic::async_trait]
impl Locks for Node {
    /// Grants every lock except "busy".
    async fn acquire(&self, request: Request<v1::AcquireRequest>) -> Reply<v1::AcquireResponse> {
        let v1::AcquireRequest { name, request_id, .. } = request.into_inner();
        self.serve("acquire", request_id.as_ref(), |world| {
            let fence = (name != "busy").then(|| v1::Fence { name, token: Some(world.now()) });
            v1::AcquireResponse { fence, queued: false }
        })
        .await
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> Reply<v1::ReleaseResponse> {
        self.serve("release", request.get_ref().request_id.as_ref(), |_| v1::ReleaseResponse::default()).await
    }

    async fn proclaim(&self, request: Request<v1::ProclaimRequest>) -> Reply<v1::ProclaimResponse> {
        let id = request.get_ref().request_id.as_ref();
        self.serve("proclaim", id, |world| v1::ProclaimResponse { timestamp: Some(world.now()) }).await
    }

    async fn get(&self, _: Request<v1::GetLockRequest>) -> Reply<v1::LockState> {
        Err(Status::unimplemented("the fake cluster stores no locks"))
    }

    type ObserveStream = BoxStream<v1::LockState>;

    async fn observe(&self, _: Request<v1::GetLockRequest>) -> Reply<Self::ObserveStream> {
        Err(Status::unimplemented("the fake cluster stores no locks"))
    }
}

#[tonic::async_trait]
impl Watches for Node {
    type WatchStream = BoxStream<v1::WatchResponse>;

    /// Repeats the start cursor forever, as a node does that is cut off from its peers.
    async fn watch(&self, request: Request<v1::WatchRequest>) -> Reply<Self::WatchStream> {
        let response = v1::WatchResponse { events: Vec::new(), cursor: request.into_inner().after };
        let responses: Self::WatchStream = Box::pin(tokio_stream::iter(std::iter::repeat(response).map(Ok)));
        self.serve("watch", None, |_| responses).await
    }

    type WatchTableStream = BoxStream<v1::WatchTableResponse>;

    async fn watch_table(&self, _: Request<v1::WatchTableRequest>) -> Reply<Self::WatchTableStream> {
        Err(Status::unimplemented("the fake cluster has no tables"))
    }
}
