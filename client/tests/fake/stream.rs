//! Many operations over one stream: each is done as by the method of its name. One that loses its answer takes the stream with it.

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

/// Answers operations, in a task of its own.
pub(super) fn converse(
    node: Node,
    mut requests: Streaming<v1::StreamRequest>,
) -> ReceiverStream<Result<v1::StreamResponse, Status>> {
    let (to, answers) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut running = JoinSet::new();
        let mut open = true;
        while open || !running.is_empty() {
            tokio::select! {
                message = requests.message(), if open => {
                    let operations = message.ok().flatten().map(|message| message.operations);
                    open = operations.is_some();
                    let operations = operations.unwrap_or_default();
                    node.world.lock().unwrap().messages.push((node.number, operations.len()));
                    operations.into_iter().for_each(|operation| drop(running.spawn(one(node.clone(), operation))));
                }
                Some(done) = running.join_next() => match done.unwrap() {
                    Ok(answer) => {
                        let leaders = node.leaders();
                        drop(to.send(Ok(v1::StreamResponse { results: vec![answer], leaders })).await);
                    }
                    // Ended in good order, without an answer.
                    Err(status) if status.code() == Code::Ok => return,
                    Err(status) => return drop(to.send(Err(status)).await),
                },
                () = to.closed() => return,
            }
        }
    });
    ReceiverStream::new(answers)
}

async fn one(
    node: Node,
    StreamOperation { operation_id: number, operation, .. }: StreamOperation,
) -> Result<v1::StreamResult, Status> {
    let answered = match operation.unwrap() {
        Operation::Get(asked) => inner(node.get(Request::new(asked)).await, Reply::Get),
        Operation::Put(asked) => inner(node.put(Request::new(asked)).await, Reply::Put),
        Operation::Delete(asked) => inner(node.delete(Request::new(asked)).await, Reply::Delete),
        Operation::CompareAndSwap(asked) => {
            inner(node.compare_and_swap(Request::new(asked)).await, Reply::CompareAndSwap)
        }
        Operation::Batch(asked) => inner(node.batch(Request::new(asked)).await, Reply::Batch),
        Operation::Increment(asked) => inner(node.increment(Request::new(asked)).await, Reply::Increment),
        Operation::Transact(asked) => inner(node.transact(Request::new(asked)).await, Reply::Transact),
    };
    let answer = answered.or_else(|status| match status.get_details_error_info() {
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
    Ok(v1::StreamResult { operation_id: number, reply: Some(answer) })
}

fn inner<T>(answered: Result<Response<T>, Status>, answer: fn(T) -> Reply) -> Result<Reply, Status> {
    answered.map(|response| answer(response.into_inner()))
}
