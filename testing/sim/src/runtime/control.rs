//! The RPCs between nodes that do not go to a range. They cross the simulated network like all other messages, but
//! carry no clock reading.
//!
//! A call carries the channel for its response. If the network drops the call or the response, the caller learns
//! nothing and must time out.

use bytes::Bytes;
use flotilla_sql_lite::ActivityQuery;
use flotilla_system::nodes::Remaining;
use flotilla_types::{ReportCursor, StoreId, StoreReport, Term};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{self, BoxFuture};

/// A request to a node.
pub(crate) enum Call {
    Ping(Responder<()>),
    /// Requests the term in which the store leads the system range, if it does.
    Leadership(Responder<Option<Term>>),
    /// A poll of the placement driver.
    Report(ReportCursor, Responder<StoreReport>),
    /// A poll that the receiver passes on to the given store.
    RelayReport(StoreId, ReportCursor, Responder<StoreReport>),
    /// Requests what is left on a store from the node's placement driver.
    Remaining(StoreId, Responder<Remaining>),
    /// Commands for the sequencer of an etcd keyspace.
    Etcd(Bytes, Responder<Bytes>),
    /// Requests the activity of the node's SQL engine and the lock waits of its ranges, as JSON.
    Activity(ActivityQuery, Responder<Bytes>),
}

impl Call {
    /// Returns the response of a machine on which no node is running.
    pub(crate) fn refuse(self) -> Response {
        let error = "connection refused".to_owned();
        match self {
            Self::Ping(responder) => responder.respond(Err(error)),
            Self::Leadership(responder) => responder.respond(Err(error)),
            Self::Report(_, responder) | Self::RelayReport(.., responder) => responder.respond(Err(error)),
            Self::Remaining(_, responder) => responder.respond(Err(error)),
            Self::Etcd(_, responder) | Self::Activity(_, responder) => responder.respond(Err(error)),
        }
    }
}

/// The way back to the caller of a [`Call`].
pub(crate) struct Responder<T>(oneshot::Sender<Result<T, String>>);

impl<T: Send + 'static> Responder<T> {
    /// Returns a responder and the future of its result, which never completes if the responder is dropped.
    pub(crate) fn new() -> (Self, BoxFuture<'static, Result<T, String>>) {
        let (sender, receiver) = oneshot::channel();
        let result = async move {
            match receiver.await {
                Ok(result) => result,
                Err(oneshot::Canceled) => future::pending().await,
            }
        };
        (Self(sender), result.boxed())
    }

    pub(crate) fn respond(self, result: Result<T, String>) -> Response {
        // The send fails if the caller has stopped waiting.
        Response(Box::new(move || _ = self.0.send(result)))
    }
}

/// A result on its way to the caller.
pub(crate) struct Response(Box<dyn FnOnce() + Send>);

impl Response {
    pub(crate) fn deliver(self) {
        (self.0)();
    }
}

/// A message of a control RPC.
pub(crate) enum Message {
    Call(Call),
    Response(Response),
}
