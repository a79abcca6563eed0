//! The part of a configuration that `flotilla debug zip` collects.
//!
//! The summary is not redacted, so fields are listed one by one. Never list a field that can hold a credential.

use super::{GatewayConfig, NodeConfig};
use crate::rpc::ConfigSummary;

macro_rules! summary {
    ($config:ident: $($($field:ident).+)*) => {
        vec![$((stringify!($($field).+), format!("{:?}", $config.$($field).+))),*]
    };
}

impl NodeConfig {
    pub(crate) fn summary(&self) -> ConfigSummary {
        let mut summary = summary!(self: store peer_listen peer_advertise http_advertise single_node fault reserve_bytes
            liveness gc.interval read_pool raft_log_priority versions);
        summary.extend(self.gateway.summary());
        summary
    }
}

impl GatewayConfig {
    pub(crate) fn summary(&self) -> ConfigSummary {
        summary!(self: certs_dir connections listen advertise http sql_listen profiling join locality memory drain_wait
            drain_connection_wait sql_drain_timeout max_offset txn admission http_allow_hosts spill etcd)
    }
}
