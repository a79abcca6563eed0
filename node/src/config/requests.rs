//! The limits on requests and transactions, which nodes and gateways share.

use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use flotilla_kv::TxnConfig;
use flotilla_types::Limits;
use humantime::parse_duration;

use super::ConfigError;
use super::memory::{MemoryBudget, bytes};
use crate::rpc::AdmissionConfig;

/// By default, a process accepts one watcher for this much of its memory budget. An idle one needs about a tenth of it.
const MEMORY_PER_WATCHER: usize = 128 << 10;

/// The options that limit the requests which a node or a gateway accepts from its clients.
#[derive(Debug, Clone, Args)]
pub struct RequestArgs {
    /// Maximum total size of the keys and values that one transaction may write or lock.
    #[arg(long, env = "FLOTILLA_TXN_BYTES_MAX", value_name = "SIZE")]
    #[arg(default_value = "64GiB", help_heading = "Transactions")]
    pub txn_bytes_max: ByteSize,
    /// Maximum size of the writes that one transaction buffers until its commit. 0 turns buffering off.
    #[arg(long, env = "FLOTILLA_TXN_BUFFER_MAX", value_name = "SIZE")]
    #[arg(default_value = "1MiB", help_heading = "Transactions")]
    pub txn_buffer_max: ByteSize,
    /// Maximum time that a transaction may stay open. Capped at half of the cluster setting gc.ttl.
    #[arg(long, env = "FLOTILLA_TXN_AGE_MAX", value_name = "TIME")]
    #[arg(default_value = "1h", value_parser = parse_duration, help_heading = "Transactions")]
    pub txn_age_max: Duration,
    /// Maximum number of locks per second that this process resolves for large transactions after they end.
    #[arg(long, env = "FLOTILLA_TXN_RESOLVE_RATE", value_name = "COUNT")]
    #[arg(default_value_t = TxnConfig::default().resolved_per_second, help_heading = "Transactions")]
    pub txn_resolve_rate: u32,
    /// Maximum size of a key (at most 64KiB).
    #[arg(long, env = "FLOTILLA_KEY_MAX", value_name = "SIZE")]
    #[arg(default_value = "16KiB", help_heading = "Request limits")]
    pub key_max: ByteSize,
    /// Maximum size of a value (at most --request-max).
    #[arg(long, env = "FLOTILLA_VALUE_MAX", value_name = "SIZE")]
    #[arg(default_value = "8MiB", help_heading = "Request limits")]
    pub value_max: ByteSize,
    /// Maximum total size of the keys and values in one request (at most 16MiB).
    #[arg(long, env = "FLOTILLA_REQUEST_MAX", value_name = "SIZE")]
    #[arg(default_value = "16MiB", help_heading = "Request limits")]
    pub request_max: ByteSize,
    /// Maximum number of requests in flight in this process, of which one user gets at most 3/4. Further requests are
    /// rejected with a retryable error.
    #[arg(long, env = "FLOTILLA_REQUESTS_MAX", value_name = "COUNT")]
    #[arg(default_value_t = 4096, help_heading = "Request limits")]
    pub requests_max: usize,
    /// Maximum number of watches, observers, and requests that wait for a lock, a barrier, a task or a message. They do
    /// not count against --requests-max. Default: one for each 128KiB of --memory, at most 32768.
    #[arg(long, env = "FLOTILLA_WATCHERS_MAX", value_name = "COUNT", help_heading = "Request limits")]
    pub watchers_max: Option<u32>,
    /// Timeout for requests that do not set a deadline.
    #[arg(long, env = "FLOTILLA_REQUEST_TIMEOUT", value_name = "TIME")]
    #[arg(default_value = "10s", value_parser = parse_duration, help_heading = "Request limits")]
    pub request_timeout: Duration,
    /// Time after which a stream is ended if its client stops sending a request or reading a response. While
    /// --request-memory is short, 1/30 of it applies.
    #[arg(long, env = "FLOTILLA_STALL_TIMEOUT", value_name = "TIME")]
    #[arg(default_value = "60s", value_parser = parse_duration, help_heading = "Request limits")]
    pub stall_timeout: Duration,
}

impl RequestArgs {
    pub(super) fn txn(&self, memory: &MemoryBudget) -> TxnConfig {
        TxnConfig {
            bytes_max: bytes(self.txn_bytes_max),
            buffer_bytes_max: bytes(self.txn_buffer_max),
            buffer_memory_max: memory.write_buffers,
            lock_memory_max: memory.lock_keys,
            read_memory_max: memory.read_spans,
            age_max: self.txn_age_max,
            resolved_per_second: self.txn_resolve_rate,
            ..TxnConfig::default()
        }
    }

    pub(super) fn admission(&self, memory: &MemoryBudget) -> Result<AdmissionConfig, ConfigError> {
        if self.stall_timeout.is_zero() {
            return Err(ConfigError::Zero("stall-timeout"));
        }
        let watchers_that_fit = u32::try_from(memory.total / MEMORY_PER_WATCHER).unwrap_or(u32::MAX);
        Ok(AdmissionConfig {
            limits: limits(self.key_max, self.value_max, self.request_max)?,
            in_flight_max: self.requests_max,
            watchers_max: self.watchers_max.unwrap_or(watchers_that_fit.min(AdmissionConfig::default().watchers_max)),
            in_flight_bytes_max: memory.requests,
            timeout: self.request_timeout,
            stall_timeout: self.stall_timeout,
        })
    }
}

fn limits(key: ByteSize, value: ByteSize, request: ByteSize) -> Result<Limits, ConfigError> {
    let reject = |option, given, reason| Err(ConfigError::Size { option, given, reason });
    // A Raft entry and its framing must fit into one message between nodes.
    if request.as_u64() > 16 << 20 || request.as_u64() == 0 {
        return reject("request-max", request, "it must be between 1 B and 16 MiB");
    }
    if value > request {
        return reject("value-max", value, "it must not exceed --request-max");
    }
    if key.as_u64() == 0 || key.as_u64() > 64 << 10 {
        return reject("key-max", key, "it must be between 1 B and 64 KiB");
    }
    Ok(Limits { key_bytes: bytes(key), value_bytes: bytes(value), request_bytes: bytes(request), ..Limits::default() })
}
