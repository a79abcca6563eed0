//! The `flotilla.v1.Kv` service. Each method admits and validates the request, calls the KV router, and converts the
//! result into a response.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{ScanChunk, ScanRequest};
use flotilla_proto::v1::{self, kv_server::Kv};
use flotilla_types::{Key, KeySpan, keys};
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::admission::{Admission, Entered, Method};
use super::status::{internal, of_kv};
use super::{operations, stream, txn};

/// Number of scan chunks or transaction responses buffered for a slow client.
const CHUNKS_AHEAD: usize = 2;

/// Implements `flotilla.v1.Kv`.
#[derive(Clone)]
pub(crate) struct KvService {
    pub(crate) door: Admission,
}

type Answer<T> = Result<Response<T>, Status>;

impl KvService {
    /// Admits and executes a unary RPC. If another node leads the range, adds a leader hint to the response metadata.
    async fn answer<M, T>(
        &self,
        method: Method,
        request: Request<M>,
        key: fn(&M) -> Option<&Bytes>,
        operate: impl AsyncFnOnce(&Admission, &Entered, M) -> Result<T, Status>,
    ) -> Answer<T> {
        let entered = self.door.enter(method, request.metadata())?;
        let asked = request.into_inner();
        let leader = self.door.other_leader(&entered.router, key(&asked));
        let mut response = Response::new(operate(&self.door, &entered, asked).await?);
        if let Some(leader) = leader {
            leader.write_to(response.metadata_mut());
        }
        Ok(response)
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<v1::GetRequest>) -> Answer<v1::GetResponse> {
        self.answer(Method::Get, request, |get| Some(&get.key), operations::get).await
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Answer<v1::PutResponse> {
        self.answer(Method::Put, request, |put| Some(&put.key), operations::put).await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Answer<v1::DeleteResponse> {
        self.answer(Method::Delete, request, |delete| Some(&delete.key), operations::delete).await
    }

    async fn delete_range(&self, request: Request<v1::DeleteRangeRequest>) -> Answer<v1::DeleteRangeResponse> {
        let entered = self.door.enter(Method::DeleteRange, request.metadata())?;
        let delete = request.into_inner();
        entered.after(delete.causality_token).await?;
        let span = self.door.span(&delete.start, delete.end.as_ref())?;
        let id = entered.request_id(delete.request_id.as_ref())?;
        let deleted = if delete.resumable {
            entered.router.delete_range(id, span, delete.keys_max, entered.deadline).await
        } else {
            entered.router.delete_range_atomically(id, span, delete.keys_max, entered.deadline).await
        };
        let deleted = deleted.map_err(|error| of_kv(&error))?;
        let resume = deleted.resume.as_ref().map(body).transpose()?;
        let timestamp = Some(deleted.timestamp.into());
        Ok(Response::new(v1::DeleteRangeResponse { keys: deleted.keys, resume, timestamp }))
    }

    type ScanStream = ReceiverStream<Result<v1::ScanResponse, Status>>;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Answer<Self::ScanStream> {
        let entered = self.door.enter(Method::Scan, request.metadata())?;
        let scan = request.into_inner();
        entered.after(scan.causality_token).await?;
        let span = self.door.span(&scan.start, scan.end.as_ref())?;
        let (bytes_max, at) = (self.door.chunk_bytes(scan.chunk_bytes), scan.at.map(Into::into));
        let first = ScanRequest { span, reverse: scan.reverse, rows_max: scan.rows_max, bytes_max, at };
        let (to, chunks) = mpsc::channel(CHUNKS_AHEAD);
        // The task ends when the scan completes or the client disconnects.
        tokio::spawn(send_chunks(entered, first, to));
        Ok(Response::new(ReceiverStream::new(chunks)))
    }

    async fn compare_and_swap(
        &self,
        request: Request<v1::CompareAndSwapRequest>,
    ) -> Answer<v1::CompareAndSwapResponse> {
        self.answer(Method::CompareAndSwap, request, |swap| Some(&swap.key), operations::compare_and_swap).await
    }

    async fn batch(&self, request: Request<v1::BatchRequest>) -> Answer<v1::BatchResponse> {
        self.answer(Method::Batch, request, v1::BatchRequest::first_key, operations::batch).await
    }

    async fn increment(&self, request: Request<v1::IncrementRequest>) -> Answer<v1::IncrementResponse> {
        self.answer(Method::Increment, request, |increment| Some(&increment.key), operations::increment).await
    }

    async fn transact(&self, request: Request<v1::TransactRequest>) -> Answer<v1::TransactResponse> {
        self.answer(Method::Transact, request, v1::TransactRequest::first_key, operations::transact).await
    }

    type StreamStream = BoxStream<'static, Result<v1::StreamResponse, Status>>;

    async fn stream(&self, request: Request<tonic::Streaming<v1::StreamRequest>>) -> Answer<Self::StreamStream> {
        Ok(Response::new(stream::answers(self.door.clone(), request.into_inner())))
    }

    type TxnStream = ReceiverStream<Result<v1::TxnResponse, Status>>;

    async fn txn(&self, request: Request<tonic::Streaming<v1::TxnRequest>>) -> Answer<Self::TxnStream> {
        let entered = self.door.enter(Method::Txn, request.metadata())?;
        let (to, answers) = mpsc::channel(CHUNKS_AHEAD);
        // The task ends when the transaction or the client's stream ends.
        tokio::spawn(txn::converse(self.door.clone(), entered, request.into_inner(), to));
        Ok(Response::new(ReceiverStream::new(answers)))
    }

    async fn outcome(&self, request: Request<v1::OutcomeRequest>) -> Answer<v1::OutcomeResponse> {
        let entered = self.door.enter(Method::Outcome, request.metadata())?;
        txn::outcome(&entered, &request.get_ref().handle).await.map(Response::new)
    }
}

/// Streams a scan chunk by chunk, all at the timestamp of the first chunk. Each chunk gets the full timeout of the
/// request, so that a long scan does not time out while it makes progress. Stops if the client disconnects.
async fn send_chunks(entered: Entered, mut next: ScanRequest, to: mpsc::Sender<Result<v1::ScanResponse, Status>>) {
    let rows_max = next.rows_max;
    let patience: Duration = entered.deadline.saturating_sub(entered.router.clock().mono());
    let mut rows: u64 = 0;
    loop {
        let deadline = entered.router.clock().mono() + patience;
        let chunk = tokio::select! {
            chunk = entered.router.scan(next.clone(), deadline) => chunk,
            () = to.closed() => return,
        };
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => return drop(to.send(Err(of_kv(&error))).await),
        };
        rows += chunk.rows.len() as u64;
        let ended = rows_max > 0 && rows >= rows_max;
        let rest = chunk.resume.clone().filter(|_| !ended);
        next.at = Some(chunk.timestamp);
        next.rows_max = if rows_max == 0 { 0 } else { rows_max - rows.min(rows_max) };
        if to.send(message(chunk)).await.is_err() {
            return;
        }
        match rest {
            Some(key) if next.reverse => next.span = KeySpan { end: key, ..next.span },
            Some(key) => next.span = KeySpan { start: key, ..next.span },
            None => return,
        }
    }
}

pub(super) fn message(chunk: ScanChunk) -> Result<v1::ScanResponse, Status> {
    let row = |row: flotilla_types::Row| {
        Ok(v1::Row { key: body(&row.key)?, value: row.value, timestamp: Some(row.timestamp.into()) })
    };
    let rows = chunk.rows.into_iter().map(row).collect::<Result<_, Status>>()?;
    let resume = chunk.resume.as_ref().map(body).transpose()?;
    Ok(v1::ScanResponse { rows, resume, timestamp: Some(chunk.timestamp.into()) })
}

/// Strips the user keyspace prefix from `key`.
fn body(key: &Key) -> Result<Bytes, Status> {
    keys::user_body(key).ok_or_else(|| internal("a key of another keyspace in an application's answer"))
}
