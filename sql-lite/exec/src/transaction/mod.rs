//! The KV transaction of a session, through which all statements read, lock and write.

mod handle;
mod locks;
pub(crate) mod owners;
mod task;

pub(crate) use self::handle::lock_timed_out;
pub use self::handle::{TimeLimits, Transaction, statement_timeout};
pub(crate) use self::locks::{InOrder, KeyLock};
pub use self::task::OwnTask;
