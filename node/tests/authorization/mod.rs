//! Tests of who may do what on a secure node, and of the audit log.

mod audit;
mod isolation;
mod operations;
mod paths;
mod revocation;
mod sql;

use flotilla_client::{Access, Client, Error, NewUser, Options, Password, Reason, Span};
use flotilla_node::config::NodeConfig;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{self, stream_operation::Operation, stream_result::Reply};
use flotilla_security::authority::Validity;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::test_node::secure::{Certs, LIFETIME};
use crate::test_node::{TestNode, text};

const PASSWORD: &str = "correct horse battery staple";

/// A secure cluster of one node.
struct Cluster {
    certs: Certs,
    server: TestNode,
    root: Client,
}

impl Cluster {
    async fn start(change: impl FnOnce(&mut NodeConfig)) -> Self {
        let certs = Certs::create();
        let server = certs.cluster(change).await;
        let root = certs.client(&server.node, "root").await;
        Self { certs, server, root }
    }

    /// Creates a user who has a certificate and `grants`.
    async fn user(&self, name: &str, grants: &[(Access, Span)]) -> Client {
        self.root.create_user(name, NewUser::default()).await.unwrap();
        for (access, span) in grants {
            self.root.grant(*access, span, name).await.unwrap();
        }
        self.certs.issue_client(name, Validity::from_now(LIFETIME));
        self.certs.client(&self.server.node, name).await
    }

    /// Sets the password of a user, and returns a client that logs in with it.
    async fn log_in(&self, name: &str) -> Client {
        self.root.set_password(name, Some(&password(PASSWORD))).await.unwrap();
        let options = Options::with_password(&self.certs.dir, name, password(PASSWORD));
        Client::connect([self.server.node.client_address().to_string()], options).await.unwrap()
    }

    async fn channel(&self, user: Option<&str>) -> Channel {
        self.certs.channel(&self.server.node, user).await
    }

    async fn kv(&self, user: &str) -> KvClient<Channel> {
        KvClient::new(self.channel(Some(user)).await)
    }
}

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
