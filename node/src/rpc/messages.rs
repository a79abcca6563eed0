//! The conversions from domain types to API messages that the web console shares with the gRPC services.

pub(crate) use super::admin::backup::{schedule_message as schedule, standby_message as standby};
pub(crate) use super::admin::convert::{node, transactions};
pub(crate) use super::admin::system::{event_message as event, job_message as job, setting_message as setting};
pub(crate) use super::placement::status::{hide_row_values, hot_range, response as placement_status};
