//! What a statement runs in: its view of the catalog and the session, its KV transaction, and its memory budget.

mod environment;
mod large_values;
mod locks;
mod memory;
pub(crate) mod owners;
mod privileges;
mod progress;
mod reads;
mod settings;
mod spill;
mod task;
mod transaction;
mod work;

use std::task::Poll;

pub(crate) use self::environment::{CatalogRow, Environment, SessionState, SessionTable};
pub(crate) use self::locks::{InOrder, KeyLock};
pub(crate) use self::memory::{
    JobMemory, LARGE_ROW_BYTES, MemoryBudget, NodeMemory, Reservation, evicted, owner_consumer,
};
pub use self::privileges::Login;
pub(crate) use self::privileges::{LaterCatalog, Subject};
pub(crate) use self::progress::{Phase, Progress};
pub(crate) use self::reads::span_scan;
pub(crate) use self::settings::*;
pub use self::spill::SpillDisk;
pub(crate) use self::spill::{SpillAccount, SpillSpace, io_failed};
pub(crate) use self::task::OwnTask;
pub(crate) use self::transaction::{TimeLimits, Transaction, check_entry_size, lock_timed_out, statement_timeout};
pub use self::work::ReleaseThread;
pub(crate) use self::work::{Scheduler, TIME_SLICE, Turns, WorkMeter};

/// Lets other tasks run, and lets the session notice a cancellation or a timeout. This bypasses the user's [`Turns`],
/// so a loop that may not wait for anything else uses its [`WorkMeter`] instead.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
