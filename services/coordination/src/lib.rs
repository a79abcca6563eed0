//! Sessions, locks, elections, groups, barriers, queues and topics, built from transactions and watches
//! (docs/design/coordination.md).
//!
//! [`Coordinator`] is the entry point. All state is in ordinary rows of the coordination keyspace, so any gateway can
//! serve any request, and a client can continue on another gateway at any time.
//!
//! | module | responsibility |
//! |---|---|
//! | `session`, `owned` | sessions, their expiry, and the list and removal of what they own |
//! | `write` | key-value writes with fences, and keys that belong to a session |
//! | `lock` | fair locks with fencing tokens; an election is a lock with a value |
//! | `group`, `barrier` | group membership, barriers and double barriers |
//! | `queue`, `topic` | work queues, and publish-subscribe |
//! | `action` | the operations on queues and topics that can be part of a client's transaction |
//! | `repair` | what a restore and a recovery from a lost quorum change in the rows |
//! | `rows`, `mirror` | transactions on encoded rows, and copies of a span that a watch keeps current |
//!
//! Like `flotilla_kv`, the crate depends on no async runtime and runs in the simulator. Every `deadline` and
//! `wait_until` is an instant on the router's monotonic clock. A call that waits returns normally at `wait_until`, and
//! fails at `deadline`, which should be later. The caller checks grants.
//!
//! # Invariants
//!
//! - Safety never depends on a timeout. An expired session or claim only allows a transaction to take the lock or the
//!   task away, and the former holder's writes then fail.
//! - Whatever a session owns is listed under its id, by a transaction that commits while the session is alive.
//! - An operation that changes something takes effect at most once per request id, even if a duplicate arrives after a
//!   later request. Keepalives and the end of a session need no id.
//! - Only an operation that adds no live data has a purpose other than `Purpose::Data`.

mod action;
mod barrier;
mod error;
mod group;
mod limits;
mod lock;
mod mirror;
mod name;
mod owned;
mod queue;
mod repair;
mod rows;
mod scheduled_tasks;
mod session;
mod session_id;
mod topic;
mod write;

use std::sync::Arc;

use flotilla_kv::Router;
use flotilla_types::{KeySpan, Purpose, keys};

pub use action::{Action, Executed};
pub use error::CoordinationError;
pub use group::{GroupObserver, Member};
pub use lock::{Acquired, Candidate, Holder, LockObserver, LockState};
pub use name::Name;
pub use owned::{owned_version, ownership_span};
pub use queue::{Claim, ClaimedTask, DeadLetter, NewTask, QueueStats, Retry, TaskId};
pub use repair::{RepairStep, restored_value};
pub use scheduled_tasks::ScheduledTasks;
pub use session::{EXPIRY_GRACE, SessionLease, TTL_DEFAULT};
pub use session_id::SessionId;
pub use topic::{Message, TopicState};
pub use write::WriteConditions;

/// The result of a coordination request.
pub type Result<T> = std::result::Result<T, CoordinationError>;

/// A gateway's access to the coordination services. Create one per gateway. Cloning is cheap.
#[derive(Clone)]
pub struct Coordinator {
    router: Router,
    /// The user whose sessions this handle may use, or `None` for all sessions.
    user: Option<Arc<str>>,
    dispatchers: Arc<queue::Dispatchers>,
    /// The number of sessions that the expiry task divides among the users.
    sessions_max: usize,
}

impl Coordinator {
    /// Creates a coordinator that may use all sessions.
    #[must_use]
    pub fn new(router: Router) -> Self {
        Self { router, user: None, dispatchers: Arc::default(), sessions_max: session::SESSIONS_MAX }
    }

    /// Returns a handle that creates sessions for `user`, and treats all other sessions as expired.
    #[must_use]
    pub fn for_user(&self, user: &str) -> Self {
        Self { user: Some(user.into()), ..self.clone() }
    }

    /// Returns a handle that sends its requests through `router`, a handle of the same gateway's router.
    #[must_use]
    pub fn with_router(self, router: Router) -> Self {
        Self { router, ..self }
    }

    /// Returns a handle whose writes have `purpose`, which decides whether a nearly full disk admits them.
    fn for_purpose(&self, purpose: Purpose) -> Self {
        self.clone().with_router(self.router.for_purpose(purpose))
    }
}

/// Returns the spans of all queues and topics, in key order. Their rows refer to no session, so they can be restored
/// into another cluster.
#[must_use]
pub fn message_spans() -> [KeySpan; 2] {
    [b"queue/", b"topic/"].map(|kind| KeySpan::prefix(keys::coordination(&[kind])))
}
