//! The fake `Kv.Stream`. Each operation runs through its unary handler. A transport fault fails the whole stream.

use flotilla_client::messages::kv_server::Kv;
use flotilla_client::messages::stream_operation::Operation;
use flotilla_client::messages::stream_result::Reply;
use flotilla_client::messages::{self as v1, StreamOperation};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::StatusExt;

use super::Node;

/// Spawns a task that serves one stream.
pub(super) fn serve(
    node: Node,
    mut requests: Streaming<v1::StreamRequest>,
) -> ReceiverStream<Result<v1::StreamResponse, Status>> {
    let (to, responses) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut running = JoinSet::new();
        let mut open = true;
        while open || !running.is_empty() {
            tokio::select! {
                message = requests.message(), if open => {
                    let operations = message.ok().flatten().map(|message| message.operations);
                    open = operations.is_some();
                    let operations = operations.unwrap_or_default();
                    node.world.lock().messages.push((node.number, operations.len()));
                    operations.into_iter().for_each(|operation| drop(running.spawn(one(node.clone(), operation))));
                }
                Some(done) = running.join_next() => match done.unwrap() {
                    Ok(response) => {
                        let leaders = node.leaders();
                        drop(to.send(Ok(v1::StreamResponse { results: vec![response], leaders })).await);
                    }
                    // End the stream with status OK and no result.
                    Err(status) if status.code() == Code::Ok => return,
                    Err(status) => return drop(to.send(Err(status)).await),
                },
                () = to.closed() => return,
            }
        }
    });
    ReceiverStream::new(responses)
}

async fn one(
    node: Node,
    StreamOperation { operation_id: number, operation, .. }: StreamOperation,
) -> Result<v1::StreamResult, Status> {
    let result = match operation.unwrap() {
        Operation::Get(request) => inner(node.get(Request::new(request)).await, Reply::Get),
        Operation::Put(request) => inner(node.put(Request::new(request)).await, Reply::Put),
        Operation::Delete(request) => inner(node.delete(Request::new(request)).await, Reply::Delete),
        Operation::CompareAndSwap(request) => {
            inner(node.compare_and_swap(Request::new(request)).await, Reply::CompareAndSwap)
        }
        Operation::Batch(request) => inner(node.batch(Request::new(request)).await, Reply::Batch),
        Operation::Increment(request) => inner(node.increment(Request::new(request)).await, Reply::Increment),
        Operation::Transact(request) => inner(node.transact(Request::new(request)).await, Reply::Transact),
    };
    let response = result.or_else(|status| match status.get_details_error_info() {
        Some(info) => Ok(Reply::Failure(v1::StreamFailure {
            code: status.code().into(),
            reason: info.reason,
            message: status.message().to_owned(),
            retry_after_ms: status
                .get_details_retry_info()
                .and_then(|info| info.retry_delay)
                .map(|after| after.as_millis() as u64),
            node_wide: info.metadata.contains_key("node_wide"),
        })),
        None => Err(status),
    })?;
    Ok(v1::StreamResult { operation_id: number, reply: Some(response) })
}

fn inner<T>(result: Result<Response<T>, Status>, wrap: fn(T) -> Reply) -> Result<Reply, Status> {
    result.map(|response| wrap(response.into_inner()))
}
