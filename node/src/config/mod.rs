//! Node configuration.
//!
//! [`StartArgs`] holds the raw options of `flotilla start`; its doc comments are the `--help` text. Converting it into
//! a [`NodeConfig`] validates the options, alone and in combination, before the node touches the disk or the network.
//! [`GatewayArgs`] and [`GatewayConfig`] do the same for `flotilla gateway`. A node's configuration contains a
//! gateway's. Their options are declared separately, because the help texts and their order differ.

mod etcd;
mod gateway;
mod listener;
mod memory;
mod process;
mod requests;
mod shutdown;
mod single_node;
mod spill;
mod summary;
mod traces;

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use flotilla_etcd::KeyspaceName;
use flotilla_proto::convert::port;
use flotilla_range::event::ShardId;
use flotilla_range::gc::GcConfig;
use flotilla_range::liveness::LivenessConfig;
use flotilla_storage::log::writer::LogPriority;
use flotilla_types::{Locality, VersionRange};
use humantime::parse_duration;
use thiserror::Error;

pub use self::etcd::{EtcdArgs, EtcdPortConfig, KeyspaceAddress};
pub use self::gateway::{GatewayArgs, GatewayConfig};
pub use self::listener::ListenerArgs;
pub(crate) use self::memory::publish_memory_usage;
pub use self::memory::{MemoryArgs, MemoryBudget, MemoryError};
pub use self::process::ProcessArgs;
use self::process::thread_count;
pub use self::requests::RequestArgs;
pub(crate) use self::shutdown::ROLLBACK_TIMEOUT;
pub use self::shutdown::{FaultArgs, ShutdownArgs};
pub use self::single_node::SingleNodeArgs;
pub use self::spill::SpillArgs;
pub use self::traces::TraceArgs;
use crate::store::{FaultMarkers, OnFailure, ReadPoolConfig};

/// Time that store liveness support must last beyond three heartbeat intervals plus the maximum clock offset. Covers
/// one network round trip and scheduling delays (docs/design/leases.md, section 2).
const SUPPORT_MARGIN: Duration = Duration::from_millis(200);
/// Allowed values of `--support-duration`. With less, every short pause expires leases. With more, failover is
/// needlessly slow.
const SUPPORT_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
/// Minimum of `--max-offset`. Clock readings jitter by a few milliseconds, and a change of half the maximum offset is
/// treated as a clock jump (docs/design/leases.md, 1.4).
const MAX_OFFSET_MIN: Duration = Duration::from_millis(10);

/// Options of `flotilla start`. Each can also be set through the environment variable `FLOTILLA_<NAME>`.
#[derive(Debug, Clone, Args)]
pub struct StartArgs {
    /// Data directory. Must be empty, or the directory that this node used before.
    #[arg(long, env = "FLOTILLA_STORE", value_name = "DIR")]
    pub store: PathBuf,
    /// TLS and connection limits.
    #[command(flatten)]
    pub listener: ListenerArgs,
    /// Address to listen on for client connections (gRPC).
    #[arg(long, env = "FLOTILLA_LISTEN", value_name = "ADDR")]
    #[arg(default_value = "127.0.0.1:26257", help_heading = "Network")]
    pub listen: String,
    /// Address that clients should use to reach this node. Default: the --listen address.
    #[arg(long, env = "FLOTILLA_ADVERTISE", value_name = "ADDR", help_heading = "Network")]
    pub advertise: Option<String>,
    /// Address to listen on for connections from other nodes.
    #[arg(long, env = "FLOTILLA_PEER_LISTEN", value_name = "ADDR")]
    #[arg(default_value = "127.0.0.1:26258", help_heading = "Network")]
    pub peer_listen: String,
    /// Address that other nodes should use to reach this node. Default: the --peer-listen address.
    #[arg(long, env = "FLOTILLA_PEER_ADVERTISE", value_name = "ADDR", help_heading = "Network")]
    pub peer_advertise: Option<String>,
    /// Address on which to serve SQL with the PostgreSQL protocol, such as 127.0.0.1:5432. Default: no SQL.
    #[arg(long, env = "FLOTILLA_SQL_LISTEN", value_name = "ADDR", help_heading = "Network")]
    pub sql_listen: Option<String>,
    /// The ports of the etcd API.
    #[command(flatten)]
    pub etcd: EtcdArgs,
    /// Address of the HTTP server for /metrics, /healthz and /readyz.
    #[arg(long, env = "FLOTILLA_HTTP", value_name = "ADDR")]
    #[arg(default_value = "127.0.0.1:26280", help_heading = "Network")]
    pub http: String,
    /// Address that others should use to reach this node's HTTP server. Default: the --http address.
    #[arg(long, env = "FLOTILLA_HTTP_ADVERTISE", value_name = "ADDR", help_heading = "Network")]
    pub http_advertise: Option<String>,
    /// Comma-separated peer addresses of one or more nodes of the cluster; may include this node. Needed to join a
    /// cluster, and to find it again if the addresses of all nodes have changed.
    #[arg(long, env = "FLOTILLA_JOIN", value_name = "ADDRS", value_delimiter = ',')]
    pub join: Vec<String>,
    /// Location of this node, largest failure domain first, for example region=eu,dc=eu-1,rack=7. Replicas are spread
    /// across localities.
    #[arg(long, env = "FLOTILLA_LOCALITY", value_name = "TIERS", default_value = "")]
    pub locality: Locality,
    /// The memory budget.
    #[command(flatten)]
    pub memory: MemoryArgs,
    /// Size of the RocksDB block cache. Default: 1/8 of --memory.
    #[arg(long, env = "FLOTILLA_CACHE", value_name = "SIZE", help_heading = "Memory")]
    pub cache: Option<ByteSize>,
    /// Disk space reserved so that the Raft log stays writable when the disk fills up. Default: derived from the disk
    /// size.
    #[arg(long, env = "FLOTILLA_DISK_RESERVE", value_name = "SIZE", help_heading = "Storage")]
    pub disk_reserve: Option<ByteSize>,
    /// The temporary file of SQL statements.
    #[command(flatten)]
    pub spill: SpillArgs,
    /// How long a store's leases stay valid after its last acknowledged heartbeat while clients are active (1s to
    /// 10s). Failover takes about this long. An idle cluster requests slightly more.
    #[arg(long, env = "FLOTILLA_SUPPORT_DURATION", value_name = "TIME")]
    #[arg(default_value = "1s", value_parser = parse_duration, help_heading = "Replication")]
    pub support_duration: Duration,
    /// Interval between liveness heartbeats from one store to another while clients are active. An idle cluster uses
    /// three times as much.
    #[arg(long, env = "FLOTILLA_HEARTBEAT_INTERVAL", value_name = "TIME")]
    #[arg(default_value = "150ms", value_parser = parse_duration, help_heading = "Replication")]
    pub heartbeat_interval: Duration,
    /// Maximum clock offset between any two nodes. Must be the same on all nodes.
    #[arg(long, env = "FLOTILLA_MAX_OFFSET", value_name = "TIME")]
    #[arg(default_value = "250ms", value_parser = parse_duration, help_heading = "Replication")]
    pub max_offset: Duration,
    /// The shortest time between two garbage collections of the old MVCC versions of a range.
    #[arg(long, env = "FLOTILLA_GC_INTERVAL", value_name = "TIME")]
    #[arg(default_value = "1m", value_parser = parse_duration, help_heading = "Storage")]
    pub gc_interval: Duration,
    /// The limits on requests and transactions.
    #[command(flatten)]
    pub requests: RequestArgs,
    /// Number of threads that run Raft, evaluate writes and apply entries, each for a part of the store's ranges.
    /// From 1 to 32. Default: a quarter of the CPUs, but no more than 16.
    #[arg(long, env = "FLOTILLA_RAFTSTORE_THREADS", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=i64::from(ShardId::COUNT_MAX)), help_heading = "Process")]
    pub raftstore_threads: Option<u8>,
    /// Number of threads that read individual keys from the disk. Default: the number of CPUs, and at least 4.
    #[arg(long, env = "FLOTILLA_READ_THREADS", value_name = "N")]
    #[arg(value_parser = thread_count(), help_heading = "Process")]
    pub read_threads: Option<NonZeroUsize>,
    /// Number of threads that run short scans. As many again run large scans and those of jobs, at a lower CPU
    /// priority. Default: half of the CPUs, and at least 2.
    #[arg(long, env = "FLOTILLA_SCAN_THREADS", value_name = "N")]
    #[arg(value_parser = thread_count(), help_heading = "Process")]
    pub scan_threads: Option<NonZeroUsize>,
    /// Linux scheduling policy for the node's threads.
    #[arg(long, env = "FLOTILLA_SCHED_POLICY", value_enum)]
    #[arg(default_value_t = SchedPolicy::Normal, help_heading = "Process")]
    pub sched_policy: SchedPolicy,
    /// CPU priority of the thread that writes the Raft log.
    #[arg(long, env = "FLOTILLA_RAFT_LOG_PRIORITY", value_enum)]
    #[arg(default_value_t = RaftLogPriority::Normal, help_heading = "Process")]
    pub raft_log_priority: RaftLogPriority,
    /// For benchmarks: the time for which each request and each written key occupies a raftstore thread.
    #[arg(long, hide = true, default_value = "0s", value_parser = parse_duration)]
    pub service_time: Duration,
    /// The behaviour at shutdown.
    #[command(flatten)]
    pub shutdown: ShutdownArgs,
    /// The disk fault marker.
    #[command(flatten)]
    pub fault: FaultArgs,
    /// Logging and profiling.
    #[command(flatten)]
    pub process: ProcessArgs,
    /// The export of traces.
    #[command(flatten)]
    pub traces: TraceArgs,
}

/// Values of `--sched-policy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SchedPolicy {
    /// SCHED_BATCH: threads do not preempt others on wake-up. Favours throughput with many clients.
    Batch,
    /// Keep the inherited policy, usually SCHED_OTHER. Favours latency on a busy host.
    Normal,
}

/// Values of `--raft-log-priority`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RaftLogPriority {
    /// Higher than the node's other threads. Needs CAP_SYS_NICE, or LimitNICE in the systemd unit.
    Raised,
    /// The same as the node's other threads.
    Normal,
}

/// Configuration of a node. [`NodeConfig::validate`] checks that the settings are consistent.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// The settings that need no store. Every node is also the gateway of its own clients.
    pub gateway: GatewayConfig,
    /// Data directory of the store.
    pub store: PathBuf,
    /// Address to listen on for other nodes.
    pub peer_listen: String,
    /// Address advertised to other nodes. `None` advertises the bound `peer_listen` address.
    pub peer_advertise: Option<String>,
    /// Advertised address of the HTTP server. `None` advertises the bound address.
    pub http_advertise: Option<String>,
    /// Whether the node creates its own cluster, and refuses the store of a cluster that has other nodes.
    pub single_node: bool,
    /// How long shutdown waits for interrupted transactions to be rolled back. Only tests change it.
    pub rollback_timeout: Duration,
    /// The second directory for the disk fault marker, and the fault to clear.
    pub fault: FaultArgs,
    /// Handles a fatal failure of the store.
    pub on_failure: OnFailure,
    /// Disk space reserved for the Raft log, in bytes. `None` derives it from the disk size.
    pub reserve_bytes: Option<u64>,
    /// Support duration and heartbeat interval of store liveness.
    pub liveness: LivenessConfig,
    /// Settings of MVCC garbage collection. The TTL is ignored: it comes from the cluster setting `gc.ttl`.
    pub gc: GcConfig,
    /// The number of raftstore threads.
    pub raftstore_threads: u8,
    /// The threads of the read pool, and its share of the memory budget.
    pub read_pool: ReadPoolConfig,
    /// CPU priority of the log writer thread.
    pub raft_log_priority: LogPriority,
    /// The injected time for each unit of work, or zero. See `store::ServiceTime`.
    pub service_time: Duration,
    /// The cluster versions that the node supports. Only tests change them, to act as another release.
    pub versions: VersionRange,
}

/// An invalid configuration. The process exits with code 2.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ConfigError {
    /// Neither `--certs-dir` nor `--insecure` was given.
    #[error(
        "--certs-dir is required: create certificates with `flotilla cert create-ca` and `flotilla cert create-node`; \
         for a trial, pass --insecure instead, which lets anyone who can reach a port read and write all data"
    )]
    NoCertificates,
    /// Both `--certs-dir` and `--insecure` were given.
    #[error("--certs-dir and --insecure exclude each other; also check FLOTILLA_CERTS_DIR and FLOTILLA_INSECURE")]
    InsecureWithCertificates,
    /// The address of the collector is not an HTTP URL.
    #[error("{origin} is '{given}', but must be an http or https URL, such as http://127.0.0.1:4318")]
    OtlpEndpoint {
        /// The option or the environment variable.
        origin: &'static str,
        /// Its value.
        given: String,
    },
    /// A file in `--require-crl` does not exist.
    #[error("--certs-dir lacks {0}, which --require-crl names: copy it there with `flotilla cert trust`")]
    NoRevocationList(String),
    /// A single node would be reachable from other machines, and neither `--certs-dir` nor `--insecure` was given.
    #[error(
        "--{option} {given} is not a loopback address: pass --certs-dir, or pass --insecure to let anyone who can \
         reach the port read and write all data"
    )]
    NotLoopback {
        /// Name of the option, without the leading dashes.
        option: &'static str,
        /// The rejected address.
        given: String,
    },
    /// A single node was given `--join`.
    #[error("a single node cannot join a cluster: remove --join (FLOTILLA_JOIN), or use `flotilla start`")]
    SingleNodeJoin,
    /// The support duration is outside the allowed range.
    #[error(
        "--support-duration {0:?} is out of range: it must be between {min:?} and {max:?}",
        min = SUPPORT_RANGE.0,
        max = SUPPORT_RANGE.1
    )]
    SupportDuration(Duration),
    /// The support duration is too short for the heartbeat interval and the maximum clock offset.
    #[error(
        "--support-duration {support:?} is too short: it must be at least {minimum:?}, which is 3 x \
         --heartbeat-interval ({interval:?}) + --max-offset ({max_offset:?}) + {margin:?} for network latency",
        margin = SUPPORT_MARGIN
    )]
    SupportTooShort {
        /// The configured support duration.
        support: Duration,
        /// The configured heartbeat interval.
        interval: Duration,
        /// The configured maximum clock offset.
        max_offset: Duration,
        /// The shortest support duration that these settings allow.
        minimum: Duration,
    },
    /// The maximum clock offset is below the precision of clock readings.
    #[error(
        "--max-offset {0:?} is too short: it must be at least {minimum:?}, or normal jitter looks like a clock jump",
        minimum = MAX_OFFSET_MIN
    )]
    MaxOffset(Duration),
    /// The memory options cannot be satisfied.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The second copy of the disk fault marker would be in the store directory.
    #[error("--fault-marker-dir must be outside the --store directory, and should be on another disk")]
    FaultMarkerDir,
    /// The path of the store is not UTF-8. raft-engine would keep the log under a different path.
    #[error("the path of --store must be valid UTF-8")]
    StorePath,
    /// The named option is zero.
    #[error("--{0} must be greater than zero")]
    Zero(&'static str),
    /// A size is outside the allowed range.
    #[error("--{option} {given} is out of range: {reason}")]
    Size {
        /// Name of the option, without the leading dashes.
        option: &'static str,
        /// The rejected size.
        given: ByteSize,
        /// The constraint that the size violates.
        reason: &'static str,
    },
    /// An address is not of the form `host:port`.
    #[error("--{option} '{given}' is not a valid address: expected host:port")]
    Address {
        /// Name of the option, without the leading dashes.
        option: &'static str,
        /// The rejected address.
        given: String,
    },
    /// An option has two addresses for one etcd keyspace.
    #[error("--{option} has two addresses for the keyspace {keyspace}: remove one, or write it as KEYSPACE=ADDR")]
    EtcdDuplicate {
        /// Name of the option, without the leading dashes.
        option: &'static str,
        /// The keyspace.
        keyspace: KeyspaceName,
    },
    /// Two etcd keyspaces have this listen address.
    #[error("--etcd-listen has the address {0} for two keyspaces: give each a port of its own")]
    EtcdSharedPort(String),
    /// This etcd keyspace has an advertised address but no port.
    #[error("--etcd-advertise names the keyspace {0}, which has no --etcd-listen: use the same KEYSPACE= in both")]
    EtcdNotListening(KeyspaceName),
    /// The node would advertise a wildcard address such as `0.0.0.0`, to which other machines cannot connect.
    #[error("--{option} {given} is a wildcard address: set --{advertise} to an address that others can reach")]
    Unspecified {
        /// Name of the option that holds the wildcard address.
        option: &'static str,
        /// Name of the option that sets the advertised address.
        advertise: &'static str,
        /// The wildcard address.
        given: String,
    },
}

impl TryFrom<StartArgs> for NodeConfig {
    type Error = ConfigError;

    fn try_from(args: StartArgs) -> Result<Self, ConfigError> {
        let gateway = GatewayArgs {
            join: args.join,
            locality: args.locality,
            max_offset: args.max_offset,
            listener: args.listener,
            listen: args.listen,
            advertise: args.advertise,
            sql_listen: args.sql_listen,
            etcd: args.etcd,
            http: args.http,
            memory: args.memory,
            spill: args.spill,
            requests: args.requests,
            shutdown: args.shutdown,
            process: args.process,
            traces: args.traces,
        };
        let gateway = gateway.into_config(|memory| memory.node_budget(args.cache))?;
        let pool = ReadPoolConfig::default();
        let config = Self {
            store: args.store,
            peer_listen: args.peer_listen,
            peer_advertise: args.peer_advertise,
            http_advertise: args.http_advertise,
            single_node: false,
            rollback_timeout: ROLLBACK_TIMEOUT,
            fault: args.fault,
            on_failure: OnFailure::default(),
            reserve_bytes: args.disk_reserve.map(|size| size.as_u64()),
            liveness: LivenessConfig::with_fast_pace(args.support_duration, args.heartbeat_interval),
            gc: GcConfig { interval: args.gc_interval, ..GcConfig::default() },
            raftstore_threads: args.raftstore_threads.unwrap_or_else(process::default_raftstore_threads),
            read_pool: ReadPoolConfig {
                point_threads: args.read_threads.unwrap_or(pool.point_threads),
                scan_threads: args.scan_threads.unwrap_or(pool.scan_threads),
                result_bytes: gateway.memory.read_results,
            },
            service_time: args.service_time,
            raft_log_priority: match args.raft_log_priority {
                RaftLogPriority::Raised => LogPriority::Raised,
                RaftLogPriority::Normal => LogPriority::Normal,
            },
            versions: VersionRange::BINARY,
            gateway,
        };
        config.validate()?;
        Ok(config)
    }
}

impl NodeConfig {
    /// Returns a configuration for tests: ephemeral loopback ports, and a small cache and disk reserve so that many
    /// nodes can share one machine. A failure of the store does not end the process.
    #[must_use]
    pub fn local(store: PathBuf) -> Self {
        let memory = MemoryBudget { block_cache: 64 << 20, ..MemoryBudget::for_node(4 << 30) };
        Self {
            gateway: GatewayConfig { memory, ..GatewayConfig::local(Vec::new()) },
            store,
            peer_listen: "127.0.0.1:0".to_owned(),
            peer_advertise: None,
            http_advertise: None,
            single_node: false,
            rollback_timeout: ROLLBACK_TIMEOUT,
            fault: FaultArgs::default(),
            on_failure: OnFailure::print_only(),
            reserve_bytes: Some(64 << 20),
            liveness: LivenessConfig::default(),
            gc: GcConfig::default(),
            raftstore_threads: 1,
            read_pool: ReadPoolConfig::default(),
            raft_log_priority: LogPriority::Normal,
            service_time: Duration::ZERO,
            versions: VersionRange::BINARY,
        }
    }

    /// Returns the directories of this node's disk fault markers.
    #[must_use]
    pub fn fault_markers(&self) -> FaultMarkers {
        FaultMarkers::new(self.store.clone(), self.fault.fault_marker_dir.clone())
    }

    /// Checks each setting, and the constraints between settings.
    ///
    /// # Errors
    /// Returns the first violated constraint.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let LivenessConfig { support_duration: support, heartbeat_interval: interval, .. } = self.liveness;
        if interval.is_zero() {
            return Err(ConfigError::Zero("heartbeat-interval"));
        }
        if support < SUPPORT_RANGE.0 || support > SUPPORT_RANGE.1 {
            return Err(ConfigError::SupportDuration(support));
        }
        let max_offset = self.gateway.max_offset;
        let minimum = interval.saturating_mul(3).saturating_add(max_offset).saturating_add(SUPPORT_MARGIN);
        if support < minimum {
            return Err(ConfigError::SupportTooShort { support, interval, max_offset, minimum });
        }
        self.gateway.check_shared()?;
        if self.gc.interval.is_zero() {
            return Err(ConfigError::Zero("gc-interval"));
        }
        if self.store.to_str().is_none() {
            return Err(ConfigError::StorePath);
        }
        if self.fault.fault_marker_dir.as_ref().is_some_and(|dir| dir.starts_with(&self.store)) {
            return Err(ConfigError::FaultMarkerDir);
        }
        check_address("peer-listen", &self.peer_listen, 0)?;
        self.peer_advertise.iter().try_for_each(|given| check_address("peer-advertise", given, 1))?;
        self.http_advertise.iter().try_for_each(|given| check_address("http-advertise", given, 1))?;
        check_reachable("listen", &self.gateway.listen, "advertise", self.gateway.advertise.as_ref())?;
        check_reachable("peer-listen", &self.peer_listen, "peer-advertise", self.peer_advertise.as_ref())
    }
}

/// Checks the form of an address. Only a listen address may have port 0, which lets the kernel choose.
fn check_address(option: &'static str, given: &str, port_min: u16) -> Result<(), ConfigError> {
    if port(given).is_none_or(|port| port < port_min) {
        return Err(ConfigError::Address { option, given: given.to_owned() });
    }
    Ok(())
}

/// Rejects a wildcard as the address that the node would advertise. `listen` and `advertise` are option names, and
/// `given` and `advertised` are their values.
fn check_reachable(
    listen: &'static str,
    given: &str,
    advertise: &'static str,
    advertised: Option<&String>,
) -> Result<(), ConfigError> {
    let (option, value) = advertised.map_or((listen, given), |value| (advertise, value.as_str()));
    if value.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
        return Err(ConfigError::Unspecified { option, advertise, given: value.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::listener::ConnectionLimits;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        start: StartArgs,
    }

    fn parse(line: &str) -> Result<NodeConfig, ConfigError> {
        let words = format!("flotilla --store /tmp/x {line}");
        Cli::parse_from(words.split_whitespace()).start.try_into()
    }

    #[test]
    fn defaults_are_valid_with_insecure_flag() {
        assert!(parse("--insecure").is_ok());
        assert_eq!(parse("").unwrap_err(), ConfigError::NoCertificates);
        assert_eq!(parse("--insecure --certs-dir certs").unwrap_err(), ConfigError::InsecureWithCertificates);
        let missing = parse("--certs-dir certs --require-crl ca.crl").unwrap_err();
        assert_eq!(missing, ConfigError::NoRevocationList("ca.crl".to_owned()));
        assert_eq!(parse("--certs-dir certs").unwrap().gateway.connections, ConnectionLimits::default());
        let joined = parse("--insecure --join a:1,b:2 --locality region=eu,dc=1").unwrap().gateway;
        assert_eq!(joined.join, ["a:1", "b:2"]);
        assert_eq!(joined.locality.to_string(), "region=eu,dc=1");
    }

    #[test]
    fn batch_scheduling_is_opt_in() {
        let policy =
            |flags: &[&str]| Cli::parse_from([&["flotilla", "--store", "x"], flags].concat()).start.sched_policy;
        assert_eq!(policy(&[]), SchedPolicy::Normal);
        assert_eq!(policy(&["--sched-policy", "batch"]), SchedPolicy::Batch);
    }

    #[test]
    fn invalid_settings_are_rejected() {
        let error = parse("--insecure --heartbeat-interval 800ms").unwrap_err();
        assert!(matches!(error, ConfigError::SupportTooShort { .. }));
        assert!(error.to_string().contains("at least 2.85s"), "{error}");
        assert!(matches!(parse("--insecure --support-duration 20s").unwrap_err(), ConfigError::SupportDuration(_)));
        assert!(matches!(parse("--insecure --cache 1KiB").unwrap_err(), ConfigError::Memory(_)));
        assert_eq!(parse("--insecure --fault-marker-dir /tmp/x/y").unwrap_err(), ConfigError::FaultMarkerDir);
        assert!(matches!(parse("--insecure --request-max 1GiB").unwrap_err(), ConfigError::Size { .. }));
        assert_eq!(parse("--insecure --gc-interval 0s").unwrap_err(), ConfigError::Zero("gc-interval"));
        assert_eq!(parse("--insecure --max-offset 0s").unwrap_err(), ConfigError::MaxOffset(Duration::ZERO));
        assert!(matches!(parse("--insecure --listen nowhere").unwrap_err(), ConfigError::Address { .. }));
        let advertised = parse("--insecure --advertise n1.example:0").unwrap_err();
        assert!(matches!(advertised, ConfigError::Address { option: "advertise", .. }));
        assert!(matches!(parse("--insecure --listen 0.0.0.0:1").unwrap_err(), ConfigError::Unspecified { .. }));
        assert!(parse("--insecure --listen 0.0.0.0:1 --advertise n1.example:1").is_ok());
        let wildcard = parse("--insecure --advertise 0.0.0.0:1").unwrap_err();
        assert!(matches!(wildcard, ConfigError::Unspecified { option: "advertise", .. }));
    }
}
