//! The KV transaction of a session, through which all statements read, lock and write.

mod handle;
mod locks;
pub(crate) mod owners;
mod step;
mod task;

pub use self::handle::{TimeLimits, Transaction, lock_timed_out, statement_timeout};
pub(crate) use self::locks::{InOrder, KeyLock};
pub use self::task::OwnTask;
