//! `LISTEN` and `NOTIFY` (docs/design/sql.md, "Notifications").
//!
//! A transaction stores its notifications under keys of its own, so they commit with it and conflict with nothing. Each
//! node that has listeners in a database watches these keys, and the watch supplies the order and the exactly-once
//! delivery.
//!
//! ```text
//!  Notifications ── commit ──► records ── KV watch ──► Dispatcher ──► Queue ──► Notifications ──► client
//!  (the sender's)                 │                    (per node      (per      (the listener's)
//!                              cleanup                 and database)  session)
//! ```
//!
//! Mutexes are locked in this order: the session's state, the node's dispatchers, a dispatcher's listeners, a queue.
//!
//! | module | responsibility |
//! |---|---|
//! | `state` | a session's channels, and the uncommitted commands of its transaction |
//! | `record` | the stored keys and values |
//! | `dispatcher` | passes the committed records to the sessions of this node |
//! | `queue` | the records that one session has yet to send to its client |
//! | `cleanup` | deletes the records |

mod cleanup;
mod dispatcher;
mod queue;
mod record;
mod state;

pub(crate) use self::dispatcher::Notifier;
pub use self::record::Notification;
pub(crate) use self::state::{ChannelChange, Notifications, NotifySavepoint};
