//! `LISTEN` and `NOTIFY` (docs/design/sql.md, "Notifications").
//!
//! A transaction stores its notifications under keys of its own, so they commit with it and conflict with nothing. Each
//! node that has listeners in a database watches these keys, and the watch supplies the order and the exactly-once
//! delivery.
//!
//! ```text
//!  Notifications ── commit ──► records ── one KV watch ──► feed ──► Queue ──► Notifications ──► client
//!  (the sender's)                 │       per node and              (one for   (the listener's)
//!                              cleanup    database                  each session)
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `state` | a session's channels, and what its transaction has yet to commit |
//! | `record` | the stored keys and values |
//! | `feed` | passes the committed records to the sessions of this node |
//! | `queue` | the records that one session has yet to send to its client |
//! | `cleanup` | deletes the records |

mod cleanup;
mod feed;
mod queue;
mod record;
mod state;

pub(crate) use self::feed::Notifier;
pub use self::record::Notification;
pub(crate) use self::state::{ChannelChange, Notifications, NotifySavepoint};
