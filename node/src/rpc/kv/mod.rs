//! The `flotilla.v1.Kv` service. Each method admits, authorizes and validates the request, calls the KV router, and
//! converts the result into a response.

mod operations;
mod scan;
mod stream;
mod txn;

use std::pin::pin;

use bytes::Bytes;
use flotilla_kv::{FirstAccess, ScanMeter, ScanRequest, Trace};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, kv_server::Kv};
use futures::stream::{BoxStream, TryStreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use self::scan::Scan;
pub(super) use self::scan::user_body;
use super::admission::{Admission, Admitted, Method};
use super::buffers::{Messages, Reserved, SMALL_BYTES, Unbuffered, unbuffered_response};
use super::coordination::convert::parse_fences;
use super::status::{error_status, kv_status};
use crate::auth::{Operation, Principal};

/// Number of response messages that the task of a stream may produce ahead of the connection.
const STREAM_BUFFER: usize = 2;

/// Implements `flotilla.v1.Kv`.
#[derive(Clone)]
pub(crate) struct KvService {
    pub(crate) admission: Admission,
}

type RpcResult<T> = Result<Response<T>, Status>;

/// Builds a response whose handler reserves the memory of its messages.
fn response<T>(message: T, reserved: Reserved) -> Response<T> {
    let mut response = Response::new(message);
    response.extensions_mut().insert(reserved);
    response
}

impl KvService {
    /// Admits and executes a unary RPC. If another node leads the range, adds a leader hint to the response metadata.
    async fn unary<M: Operation, T: prost::Message>(
        &self,
        method: Method,
        request: Request<M>,
        key: fn(&M) -> Option<&Bytes>,
        execute: impl AsyncFnOnce(&Admission, &Admitted, M) -> Result<T, Status>,
    ) -> RpcResult<T> {
        let unauthorized = self.admission.admit_kv(method, &request)?;
        let request = request.into_inner();
        let admitted = unauthorized.authorize(&request).await?;
        let (key, mut trace) = (key(&request).cloned(), Trace::default());
        let work = pin!(execute(&self.admission, admitted, request));
        let message = admitted.traced(method.name()).run_into(&mut trace, work).await?;
        // The extension takes three allocations, and has no effect on a small message.
        let is_small = message.encoded_len() < SMALL_BYTES / 2;
        let mut response = if is_small { Response::new(message) } else { response(message, Reserved::UntilEncoded) };
        if !self.admission.was_local(&trace)
            && let Some(leader) = self.admission.leader_hint(&admitted.router, &admitted.principal, key.as_ref())
        {
            leader.write_to(response.metadata_mut());
        }
        Ok(response)
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<v1::GetRequest>) -> RpcResult<v1::GetResponse> {
        self.unary(Method::Get, request, |get| Some(&get.key), operations::get).await
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> RpcResult<v1::PutResponse> {
        self.unary(Method::Put, request, |put| Some(&put.key), operations::put).await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> RpcResult<v1::DeleteResponse> {
        self.unary(Method::Delete, request, |delete| Some(&delete.key), operations::delete).await
    }

    async fn delete_range(&self, request: Request<v1::DeleteRangeRequest>) -> RpcResult<v1::DeleteRangeResponse> {
        let unauthorized = self.admission.admit_kv(Method::DeleteRange, &request)?;
        let delete = request.into_inner();
        let admitted = unauthorized.authorize(&delete).await?;
        admitted.wait_for_token(delete.causality_token).await?;
        let span = self.admission.user_span(&delete.start, delete.end.as_ref())?;
        let fences = parse_fences(&delete.fences)?;
        if delete.resumable && !fences.is_empty() {
            return Err(error_status(Reason::Invalid, "a resumable deletion cannot have fences: omit `resumable`"));
        }
        let work = pin!(async {
            let _permit = admitted.admit(&span.start, FirstAccess::Write).await?;
            let id = admitted.request_id(delete.request_id.as_ref())?;
            // Unlike other requests, a deletion can lock many more keys than its message has.
            let router = admitted.router.charged_to(admitted.memory.consumer());
            let deleted = if delete.resumable {
                router.delete_range(id, span, delete.keys_max, admitted.deadline).await
            } else {
                router.delete_range_atomically(id, span, delete.keys_max, &fences, admitted.deadline).await
            };
            deleted.map_err(|error| kv_status(&error))
        });
        let deleted = admitted.traced(Method::DeleteRange.name()).run(work).await?;
        let resume = deleted.resume.as_ref().map(user_body).transpose()?;
        let timestamp = Some(deleted.timestamp.into());
        Ok(Response::new(v1::DeleteRangeResponse { keys: deleted.keys, resume, timestamp }))
    }

    type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> RpcResult<Self::ScanStream> {
        let unauthorized = self.admission.admit_kv(Method::Scan, &request)?;
        let scan = request.into_inner();
        let admitted = unauthorized.authorize(&scan).await?;
        admitted.wait_for_token(scan.causality_token).await?;
        let span = self.admission.user_span(&scan.start, scan.end.as_ref())?;
        let (bytes_max, at) = (self.admission.chunk_bytes(scan.chunk_bytes), scan.at.map(Into::into));
        let first = ScanRequest { span, reverse: scan.reverse, rows_max: scan.rows_max, bytes_max, at };
        let timeout = admitted.deadline.saturating_sub(admitted.router.clock().mono());
        let memory = admitted.memory.reservation();
        let leader = self.admission.leader_hint(&admitted.router, &admitted.principal, Some(&scan.start));
        let scan =
            Scan { unauthorized, request: scan, next: Some(first), timeout, memory, meter: ScanMeter::default() };
        let mut response = response(scan.start().await, Reserved::UntilDropped);
        if let Some(leader) = leader {
            leader.write_to(response.metadata_mut());
        }
        Ok(response)
    }

    async fn compare_and_swap(
        &self,
        request: Request<v1::CompareAndSwapRequest>,
    ) -> RpcResult<v1::CompareAndSwapResponse> {
        self.unary(Method::CompareAndSwap, request, |swap| Some(&swap.key), operations::compare_and_swap).await
    }

    async fn batch(&self, request: Request<v1::BatchRequest>) -> RpcResult<v1::BatchResponse> {
        self.unary(Method::Batch, request, v1::BatchRequest::first_key, operations::batch).await
    }

    async fn increment(&self, request: Request<v1::IncrementRequest>) -> RpcResult<v1::IncrementResponse> {
        self.unary(Method::Increment, request, |increment| Some(&increment.key), operations::increment).await
    }

    async fn transact(&self, request: Request<v1::TransactRequest>) -> RpcResult<v1::TransactResponse> {
        self.unary(Method::Transact, request, v1::TransactRequest::first_key, operations::transact).await
    }

    type StreamStream = Unbuffered<v1::StreamResponse>;

    async fn stream(&self, request: Request<tonic::Streaming<v1::StreamRequest>>) -> RpcResult<Self::StreamStream> {
        let (sender, responses) = mpsc::channel(STREAM_BUFFER);
        // The task ends when the stream ends, or when the response is dropped.
        tokio::spawn(stream::serve(self.admission.clone(), Principal::of(&request)?, Messages::of(&request)?, sender));
        Ok(unbuffered_response(ReceiverStream::new(responses).map_ok(|(response, _memory)| response)))
    }

    type TxnStream = Unbuffered<v1::TxnResponse>;

    async fn txn(&self, request: Request<tonic::Streaming<v1::TxnRequest>>) -> RpcResult<Self::TxnStream> {
        let unauthorized = self.admission.admit_kv(Method::Txn, &request)?;
        let (sender, responses) = mpsc::channel(STREAM_BUFFER);
        // The task ends when the transaction or the client's stream ends.
        tokio::spawn(txn::serve(self.admission.clone(), unauthorized, Messages::of(&request)?, sender));
        Ok(unbuffered_response(ReceiverStream::new(responses).map_ok(|(response, _memory)| response)))
    }

    async fn outcome(&self, request: Request<v1::OutcomeRequest>) -> RpcResult<v1::OutcomeResponse> {
        let unauthorized = self.admission.admit_kv(Method::Outcome, &request)?;
        let handle = txn::own_handle(&request.get_ref().handle, unauthorized.principal())?;
        let admitted = unauthorized.authorize(&handle).await?;
        let work = pin!(txn::outcome(admitted, &handle));
        admitted.traced(Method::Outcome.name()).run(work).await.map(Response::new)
    }
}
