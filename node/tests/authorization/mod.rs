//! Tests of who may do what on a secure node, and of the audit log.

mod audit;
mod credentials;
mod isolation;
mod operations;
mod paths;
mod revocation;
mod sql;

use flotilla_client::{Error, Password, Reason, Span};
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{self, stream_operation::Operation, stream_result::Reply};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::test_node::secure::{PASSWORD, SecureNode};
use crate::test_node::text;

fn password(text: &str) -> Password {
    Password::new(text).unwrap()
}

fn span(start: &str, end: &str) -> Span {
    Span { start: text(start), end: Some(text(end)) }
}

#[track_caller]
fn assert_rejected<T>(result: Result<T, Error>, reason: Reason) -> String {
    let Err(error) = result else { panic!("succeeded instead of failing with {reason}") };
    assert_eq!(error.reason(), Some(reason), "{error}");
    error.to_string()
}

/// An open `Kv.Stream`.
struct OpenStream {
    requests: mpsc::Sender<v1::StreamRequest>,
    responses: Streaming<v1::StreamResponse>,
}

impl OpenStream {
    async fn open(mut kv: KvClient<Channel>, token: Option<&str>) -> Result<Self, Status> {
        let (requests, receiver) = mpsc::channel(1);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        if let Some(token) = token {
            request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        }
        Ok(Self { requests, responses: kv.stream(request).await?.into_inner() })
    }

    /// Executes one operation, and returns the reason if it fails.
    async fn execute(&mut self, operation: Operation) -> Result<(), Reason> {
        let operations = vec![v1::StreamOperation { operation: Some(operation), ..Default::default() }];
        self.requests.send(v1::StreamRequest { operations }).await.unwrap();
        match self.responses.message().await.unwrap().unwrap().results.remove(0).reply.unwrap() {
            Reply::Failure(failure) => Err(failure.reason.parse().unwrap()),
            _ => Ok(()),
        }
    }
}
