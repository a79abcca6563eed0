//! Signals, which cancel the statement of another session or end that session, anywhere in the cluster.

use flotilla_sql_functions::context::ActivityQuery;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_system::auth::{ADMIN, SIGNAL_BACKEND};
use futures::future::BoxFuture;

use super::ClusterActivity;
use super::engine::NodeState;

/// A request to interrupt a session, with the credential of its sender.
#[derive(Clone)]
pub enum Signal {
    /// The protocol's `CancelRequest`, which comes from an unauthenticated client.
    CancelRequest {
        /// Must equal the session's [`cancel_secret`](super::ConnectOptions::cancel_secret).
        secret: i32,
    },
    /// A call of `pg_cancel_backend` or `pg_terminate_backend`.
    Function {
        /// Whether the session ends, and not only its statement.
        terminate: bool,
        /// The calling user.
        user: String,
        /// Whether that user is an administrator, who may signal every session.
        is_admin: bool,
    },
}

/// The result of a [`Signal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignalOutcome {
    /// The session was interrupted, or had no statement to cancel.
    Delivered,
    /// No session has the process id.
    NotFound,
    /// The secret key is wrong, or the user may not signal the session.
    Denied,
}

/// The sessions of the other nodes and gateways.
pub trait RemoteSessions: Send + Sync + 'static {
    /// Sends `signal` to the engine that has the session, and waits for a bounded time. An error means that the outcome
    /// is unknown.
    fn signal(&self, process_id: i32, signal: Signal) -> BoxFuture<'_, Result<SignalOutcome, SqlError>>;
    /// Merges the activity of all engines, including the caller's, and the lock waits of all ranges. Waits for a
    /// bounded time.
    fn collect(&self, query: ActivityQuery) -> BoxFuture<'_, ClusterActivity>;
}

impl NodeState {
    pub(super) async fn signal(&self, process_id: i32, signal: Signal) -> Result<SignalOutcome> {
        match (self.signal_local(process_id, &signal), self.remote_sessions.get()) {
            (SignalOutcome::NotFound, Some(remote)) => remote.signal(process_id, signal).await,
            (outcome, _) => Ok(outcome),
        }
    }

    pub(super) fn signal_local(&self, process_id: i32, signal: &Signal) -> SignalOutcome {
        let Some(target) = self.session(process_id) else { return SignalOutcome::NotFound };
        let (is_permitted, terminate) = match signal {
            Signal::CancelRequest { secret } => (*secret == target.cancel_secret, false),
            Signal::Function { terminate, user, is_admin } => {
                let roles = self.roles.current();
                let is_member = roles.is_member(user, SIGNAL_BACKEND) || roles.is_member(user, &target.user);
                let signals_others = is_member && !roles.may_assume(&target.user, ADMIN);
                (*is_admin || **user == *target.user || signals_others, *terminate)
            }
        };
        if !is_permitted {
            return SignalOutcome::Denied;
        }
        if terminate {
            target.cancel.terminate(error!(ADMIN_SHUTDOWN, "terminating connection due to administrator command"));
        } else {
            target.cancel.cancel();
        }
        SignalOutcome::Delivered
    }
}
