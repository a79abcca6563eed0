//! What a statement runs in: its view of the catalog and the session, and its memory budget.

mod activity;
mod buffer;
mod caller;
mod environment;
#[cfg(any(test, feature = "testing"))]
mod fixture;
mod large_values;
mod memory;
mod privileges;
mod progress;
mod read_only;
mod settings;
mod spill;
mod work;

pub use self::activity::{ActivityQuery, ScanCount};
pub use self::buffer::ChargedBytes;
pub use self::caller::{Caller, CatalogRow, SessionState, SessionTable};
pub use self::environment::{Environment, EnvironmentFields};
pub use self::large_values::LARGE_BYTES;
pub use self::memory::{
    JobMemory, LARGE_ROW_BYTES, MemoryBudget, NodeMemory, Reservation, evicted, grow_for_job, owner_consumer,
};
pub use self::privileges::Login;
pub use self::privileges::{LaterCatalog, Subject};
pub use self::progress::{Phase, Progress};
pub use self::read_only::{READ_ONLY, is_read_only};
pub use self::settings::*;
pub use self::spill::SpillDisk;
pub use self::spill::{SpillAccount, SpillSpace, io_failed};
pub use self::work::ReleaseThread;
pub use self::work::{Scheduler, TIME_SLICE, Turns, WorkMeter};
