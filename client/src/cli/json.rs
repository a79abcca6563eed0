//! The JSON documents that the commands print with `--json`. The web console serves the same documents.

pub use super::cluster::descriptor_object as descriptor;
pub use super::node::node_object as node;
pub use super::placement::ranges::hot_object as hot_range;
pub use super::placement::status::object as placement_status;
pub use super::placement::whatif::json::prediction;
pub use super::system::events::event_object as event;
pub use super::system::jobs::job_object as job;
pub use super::system::settings::setting_object as setting;
pub use super::txn::object as transaction;
