//! The crate's interfaces to its environment: the other nodes, and the identity of a client.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::SendError;
use flotilla_types::budget::Consumer;
use flotilla_types::{KeySpan, StoreId, Timestamp};
use futures::future::BoxFuture;

use crate::Result;

/// Maximum size of a request or a response of [`EtcdPeers::call`], in bytes.
pub const PEER_MESSAGE_BYTES_MAX: usize = 32 << 20;
/// The limit on the result of a command that shares its message with others, in bytes.
pub const SMALL_RESULT_BYTES_MAX: usize = 128 << 10;

/// The memory for the response to one request.
pub trait ResponseMemory: Send + Sync + 'static {
    /// Waits until there is memory for a response of `bytes`, and keeps it. Returns false if the request cannot wait.
    fn reserve(&self, bytes: usize) -> BoxFuture<'_, bool>;
}

/// Delivers commands to the node that runs a keyspace's sequencer.
pub trait EtcdPeers: Send + Sync + 'static {
    /// Returns the store of this process, or `None` on a dedicated gateway, which never runs a sequencer.
    fn local_store(&self) -> Option<StoreId>;

    /// Passes `request` to [`Etcd::serve_peer`](crate::Etcd::serve_peer) on another node, at most once, and returns its
    /// result. The caller drops the future after `timeout`. `NotSent` must mean that the request will never arrive.
    fn call(&self, to: StoreId, request: Bytes, timeout: Duration) -> BoxFuture<'static, Result<Bytes, SendError>>;
}

/// A kind of access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Reading, comparing or watching.
    Read,
    /// Putting or deleting.
    Write,
}

/// The authenticated client of a request or a stream. Its spans are those of [`crate::KeyspaceName::grant_span`].
pub trait Caller: Send + Sync + 'static {
    /// Returns the party to which memory is charged.
    fn consumer(&self) -> &Consumer;

    /// Returns when the user was first created, which tells users of the same name apart, and its grants that overlap
    /// `span`. Those are disjoint and in key order.
    ///
    /// # Errors
    /// Fails if the caller's credential is no longer valid.
    fn grants(&self, access: Access, span: &KeySpan) -> Result<(Timestamp, Vec<KeySpan>)>;

    /// Checks that the caller may currently access all of `span`, and records a denial.
    ///
    /// # Errors
    /// Returns the error for the client, normally `PERMISSION_DENIED`.
    fn check(&self, access: Access, span: &KeySpan) -> Result<()>;

    /// Checks like [`Self::check`] that the caller may access at least one key of `span`.
    ///
    /// # Errors
    /// See [`Self::check`].
    fn check_any(&self, access: Access, span: &KeySpan) -> Result<()>;

    /// Returns whether [`Self::check`] would succeed, and records nothing.
    fn allows(&self, access: Access, span: &KeySpan) -> bool;
}

/// A caller that may do everything.
#[derive(Debug, Clone)]
pub struct FullAccess(pub Consumer);

impl Caller for FullAccess {
    fn consumer(&self) -> &Consumer {
        &self.0
    }

    fn grants(&self, _: Access, span: &KeySpan) -> Result<(Timestamp, Vec<KeySpan>)> {
        Ok((Timestamp::ZERO, vec![span.clone()]))
    }

    fn check(&self, _: Access, _: &KeySpan) -> Result<()> {
        Ok(())
    }

    fn check_any(&self, _: Access, _: &KeySpan) -> Result<()> {
        Ok(())
    }

    fn allows(&self, _: Access, _: &KeySpan) -> bool {
        true
    }
}
