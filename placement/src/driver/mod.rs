//! The placement driver.

mod protocol;
mod status;

pub use self::protocol::{Action, Command, CommandError, Event, Notice, NoticeKind, OperatorId, Reason};
pub use self::status::{
    Blocked, DatacenterStatus, HotRange, OperatorStatus, RangeCounts, Status, StoreStatus, Totals, UnsatisfiablePolicy,
};
