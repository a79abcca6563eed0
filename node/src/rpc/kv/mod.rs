//! The `flotilla.v1.Kv` service. Each method admits, authorizes and validates the request, calls the KV router, and
//! converts the result into a response.

mod operations;
mod stream;
mod txn;

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{ScanChunk, ScanRequest};
use flotilla_proto::v1::{self, kv_server::Kv};
use flotilla_types::{Key, KeySpan, keys};
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::admission::{Admission, Admitted, Method, Unauthorized};
use super::status::{internal, kv_status};
use crate::auth::{Operation, Principal};

/// Number of scan chunks or transaction responses buffered for a slow client.
const STREAM_BUFFER: usize = 2;

/// Implements `flotilla.v1.Kv`.
#[derive(Clone)]
pub(crate) struct KvService {
    pub(crate) admission: Admission,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl KvService {
    /// Admits and executes a unary RPC. If another node leads the range, adds a leader hint to the response metadata.
    async fn unary<M: Operation, T>(
        &self,
        method: Method,
        request: Request<M>,
        key: fn(&M) -> Option<&Bytes>,
        execute: impl AsyncFnOnce(&Admission, &Admitted, M) -> Result<T, Status>,
    ) -> RpcResult<T> {
        let unauthorized = self.admission.admit_kv(method, &request)?;
        let request = request.into_inner();
        let admitted = unauthorized.authorize(&request).await?;
        let leader = self.admission.leader_hint(&admitted.router, &admitted.principal, key(&request));
        let work = pin!(execute(&self.admission, admitted, request));
        let mut response = Response::new(admitted.traced(method.name()).run(work).await?);
        if let Some(leader) = leader {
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
        let work = pin!(async {
            let id = admitted.request_id(delete.request_id.as_ref())?;
            let deleted = if delete.resumable {
                admitted.router.delete_range(id, span, delete.keys_max, admitted.deadline).await
            } else {
                admitted.router.delete_range_atomically(id, span, delete.keys_max, admitted.deadline).await
            };
            deleted.map_err(|error| kv_status(&error))
        });
        let deleted = admitted.traced(Method::DeleteRange.name()).run(work).await?;
        let resume = deleted.resume.as_ref().map(user_body).transpose()?;
        let timestamp = Some(deleted.timestamp.into());
        Ok(Response::new(v1::DeleteRangeResponse { keys: deleted.keys, resume, timestamp }))
    }

    type ScanStream = ReceiverStream<Result<v1::ScanResponse, Status>>;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> RpcResult<Self::ScanStream> {
        let unauthorized = self.admission.admit_kv(Method::Scan, &request)?;
        let scan = request.into_inner();
        let admitted = unauthorized.authorize(&scan).await?;
        admitted.wait_for_token(scan.causality_token).await?;
        let span = self.admission.user_span(&scan.start, scan.end.as_ref())?;
        let (bytes_max, at) = (self.admission.chunk_bytes(scan.chunk_bytes), scan.at.map(Into::into));
        let first = ScanRequest { span, reverse: scan.reverse, rows_max: scan.rows_max, bytes_max, at };
        let timeout = admitted.deadline.saturating_sub(admitted.router.clock().mono());
        let (sender, chunks) = mpsc::channel(STREAM_BUFFER);
        // The task ends when the scan completes or the client disconnects.
        tokio::spawn(send_chunks(unauthorized, scan, first, timeout, sender));
        Ok(Response::new(ReceiverStream::new(chunks)))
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

    type StreamStream = BoxStream<'static, Result<v1::StreamResponse, Status>>;

    async fn stream(&self, request: Request<tonic::Streaming<v1::StreamRequest>>) -> RpcResult<Self::StreamStream> {
        Ok(Response::new(stream::serve(self.admission.clone(), Principal::of(&request)?, request.into_inner())))
    }

    type TxnStream = ReceiverStream<Result<v1::TxnResponse, Status>>;

    async fn txn(&self, request: Request<tonic::Streaming<v1::TxnRequest>>) -> RpcResult<Self::TxnStream> {
        let unauthorized = self.admission.admit_kv(Method::Txn, &request)?;
        let (sender, responses) = mpsc::channel(STREAM_BUFFER);
        // The task ends when the transaction or the client's stream ends.
        tokio::spawn(txn::serve(self.admission.clone(), unauthorized, request.into_inner(), sender));
        Ok(Response::new(ReceiverStream::new(responses)))
    }

    async fn outcome(&self, request: Request<v1::OutcomeRequest>) -> RpcResult<v1::OutcomeResponse> {
        let unauthorized = self.admission.admit_kv(Method::Outcome, &request)?;
        let handle = txn::own_handle(&request.get_ref().handle, unauthorized.principal())?;
        let admitted = unauthorized.authorize(&handle).await?;
        let work = pin!(txn::outcome(admitted, &handle));
        admitted.traced(Method::Outcome.name()).run(work).await.map(Response::new)
    }
}

/// Streams a scan chunk by chunk, all at the timestamp of the first chunk. Each chunk gets the full timeout of the
/// request, so that a long scan does not time out while it makes progress. Stops if the client disconnects, or is no
/// longer allowed to read the span of `scan`.
async fn send_chunks(
    unauthorized: Unauthorized,
    scan: v1::ScanRequest,
    mut next: ScanRequest,
    timeout: Duration,
    sender: mpsc::Sender<Result<v1::ScanResponse, Status>>,
) {
    let rows_max = next.rows_max;
    let mut rows: u64 = 0;
    loop {
        let admitted = match unauthorized.authorize(&scan).await {
            Ok(admitted) => admitted,
            Err(status) => return drop(sender.send(Err(status)).await),
        };
        let deadline = admitted.router.clock().mono() + timeout;
        let scan = pin!(admitted.router.scan(next.clone(), deadline));
        let chunk = tokio::select! {
            chunk = admitted.traced(Method::Scan.name()).run(scan) => chunk,
            () = sender.closed() => return,
        };
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => return drop(sender.send(Err(kv_status(&error))).await),
        };
        rows += chunk.rows.len() as u64;
        let ended = rows_max > 0 && rows >= rows_max;
        let rest = chunk.resume.clone().filter(|_| !ended);
        next.at = Some(chunk.timestamp);
        next.rows_max = if rows_max == 0 { 0 } else { rows_max - rows.min(rows_max) };
        if sender.send(scan_response(chunk)).await.is_err() {
            return;
        }
        match rest {
            Some(key) if next.reverse => next.span = KeySpan { end: key, ..next.span },
            Some(key) => next.span = KeySpan { start: key, ..next.span },
            None => return,
        }
    }
}

pub(super) fn scan_response(chunk: ScanChunk) -> Result<v1::ScanResponse, Status> {
    let row = |row: flotilla_types::Row| {
        Ok(v1::Row { key: user_body(&row.key)?, value: row.value, timestamp: Some(row.timestamp.into()) })
    };
    let rows = chunk.rows.into_iter().map(row).collect::<Result<_, Status>>()?;
    let resume = chunk.resume.as_ref().map(user_body).transpose()?;
    Ok(v1::ScanResponse { rows, resume, timestamp: Some(chunk.timestamp.into()) })
}

/// Strips the user keyspace prefix from `key`.
fn user_body(key: &Key) -> Result<Bytes, Status> {
    keys::user_body(key).ok_or_else(|| internal("response contains a key outside the user keyspace"))
}
