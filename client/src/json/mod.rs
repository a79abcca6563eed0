//! The JSON documents that the commands print with `--json` and that the web console serves. Requires the feature
//! `json`.

mod cluster;
pub mod field;
mod placement;
mod prediction;
mod txn;

pub use cluster::{backup_schedule, descriptor, event, job, node, setting, standby};
pub use placement::{hot_range, placement_status};
pub use prediction::{layout, prediction};
pub use txn::transactions;
