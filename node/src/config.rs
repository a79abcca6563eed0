//! Settings of a node: what the command line gives, and what it becomes once it was found to make sense.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use flotilla_kv::TxnConfig;
use flotilla_range::gc::GcConfig;
use flotilla_range::liveness::LivenessConfig;
use flotilla_storage::writer::LogPriority;
use flotilla_types::{Limits, Locality};
use thiserror::Error;

use crate::peer::member::port;
use crate::rpc::DoorConfig;

/// What support must outlast beyond three heartbeats and the clocks' offset: a round trip and two slow syncs (leases,
/// section 2).
const SUPPORT_MARGIN: Duration = Duration::from_millis(200);
/// Support shorter than this costs leases at every pause; longer makes fail-over slow without need.
const SUPPORT_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
/// Readings of a clock are exact to some milliseconds, and a jump by half of the offset counts as a clock that was set (leases 1.4).
const MAX_OFFSET_MIN: Duration = Duration::from_millis(10);
/// Four times as long as a client may send a request again (docs/design/durability.md, "Requests take effect once").
const GC_TTL_MIN: Duration = Duration::from_secs(240);
/// The engine needs room for its indexes and one working set of blocks.
const CACHE_MIN: u64 = 8 << 20;

/// Options of `flotilla start`. Each may also be given as an environment variable FLOTILLA_<NAME>.
#[derive(Debug, Clone, Args)]
pub struct StartArgs {
    /// Directory of the store: an empty one, or the one that this node used before.
    #[arg(long, env = "FLOTILLA_STORE", value_name = "DIR")]
    pub store: PathBuf,
    /// Where clients connect.
    #[arg(long, env = "FLOTILLA_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:26257")]
    pub listen: String,
    /// How clients reach this node, if not by the address it listens on.
    #[arg(long, env = "FLOTILLA_ADVERTISE", value_name = "ADDR")]
    pub advertise: Option<String>,
    /// Where other nodes connect; loopback unless said otherwise, since nobody proves who they are until TLS is there.
    #[arg(long, env = "FLOTILLA_PEER_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:26258")]
    pub peer_listen: String,
    /// How other nodes reach this one, if not by the address it listens on.
    #[arg(long, env = "FLOTILLA_PEER_ADVERTISE", value_name = "ADDR")]
    pub peer_advertise: Option<String>,
    /// Where /metrics and /healthz are served.
    #[arg(long, env = "FLOTILLA_HTTP", value_name = "ADDR", default_value = "127.0.0.1:26280")]
    pub http: String,
    /// Serve /debug/pprof/profile there too: what the process spends its CPU time on, to anybody who asks.
    #[arg(long, env = "FLOTILLA_PROFILING")]
    pub profiling: bool,
    /// Peer addresses of some nodes, comma-separated; this one may be among them. Needed at the first start, and when all nodes have moved.
    #[arg(long, env = "FLOTILLA_JOIN", value_name = "ADDRS", value_delimiter = ',')]
    pub join: Vec<String>,
    /// Where this node stands, largest failure domain first: region=eu,dc=eu-1,rack=7.
    #[arg(long, env = "FLOTILLA_LOCALITY", value_name = "TIERS", default_value = "")]
    pub locality: Locality,
    /// Memory for the engine's blocks. Left out: an eighth of the machine's, or of what the container may have.
    #[arg(long, env = "FLOTILLA_CACHE", value_name = "SIZE")]
    pub cache: Option<ByteSize>,
    /// Disk space kept free for hard times. Left out: a share of the disk.
    #[arg(long, env = "FLOTILLA_DISK_RESERVE", value_name = "SIZE")]
    pub disk_reserve: Option<ByteSize>,
    /// For how long stores support each other without hearing from each other: fail-over takes about as long.
    #[arg(long, env = "FLOTILLA_SUPPORT_DURATION", value_name = "TIME", default_value = "3s", value_parser = humantime::parse_duration)]
    pub support_duration: Duration,
    /// How often stores tell each other that they live.
    #[arg(long, env = "FLOTILLA_HEARTBEAT_INTERVAL", value_name = "TIME", default_value = "800ms", value_parser = humantime::parse_duration)]
    pub heartbeat_interval: Duration,
    /// By how much clocks of the cluster may differ; the same on all nodes.
    #[arg(long, env = "FLOTILLA_MAX_OFFSET", value_name = "TIME", default_value = "250ms", value_parser = humantime::parse_duration)]
    pub max_offset: Duration,
    /// After how long without a word a node's replicas are replaced.
    #[arg(long, env = "FLOTILLA_DEAD_AFTER", value_name = "TIME", default_value = "5m", value_parser = humantime::parse_duration)]
    pub dead_after: Duration,
    /// How often the replicas of each range are compared with each other; 0s: never.
    #[arg(long, env = "FLOTILLA_CONSISTENCY_CHECK_INTERVAL", value_name = "TIME", default_value = "24h", value_parser = humantime::parse_duration)]
    pub consistency_check_interval: Duration,
    /// For how long a version can be read after it was overwritten or deleted; the same on all nodes.
    #[arg(long, env = "FLOTILLA_GC_TTL", value_name = "TIME", default_value = "4h", value_parser = humantime::parse_duration)]
    pub gc_ttl: Duration,
    /// How often a range's leader looks whether there are enough old versions to let them go.
    #[arg(long, env = "FLOTILLA_GC_INTERVAL", value_name = "TIME", default_value = "10m", value_parser = humantime::parse_duration)]
    pub gc_interval: Duration,
    /// Keys that one transaction may lock.
    #[arg(long, env = "FLOTILLA_TXN_LOCKS_MAX", value_name = "COUNT", default_value_t = TxnConfig::default().locks_max)]
    pub txn_locks_max: usize,
    /// Keys and values that one transaction may write.
    #[arg(long, env = "FLOTILLA_TXN_BYTES_MAX", value_name = "SIZE", default_value = "64MiB")]
    pub txn_bytes_max: ByteSize,
    /// How long one transaction may be open; never longer than half of --gc-ttl.
    #[arg(long, env = "FLOTILLA_TXN_AGE_MAX", value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    pub txn_age_max: Duration,
    /// Locks of large transactions that this node clears in a second after their end.
    #[arg(long, env = "FLOTILLA_TXN_RESOLVE_RATE", value_name = "COUNT", default_value_t = TxnConfig::default().resolved_per_second)]
    pub txn_resolve_rate: u32,
    /// How the threads of this node get a processor that others want, too.
    #[arg(long, env = "FLOTILLA_SCHED_POLICY", value_enum, default_value_t = SchedPolicy::Batch)]
    pub sched_policy: SchedPolicy,
    /// Whether the log writer goes before all other threads.
    #[arg(long, env = "FLOTILLA_RAFT_LOG_PRIORITY", value_enum, default_value_t = Priority::Normal)]
    pub raft_log_priority: Priority,
    /// Largest key of an application.
    #[arg(long, env = "FLOTILLA_KEY_MAX", value_name = "SIZE", default_value = "16KiB")]
    pub key_max: ByteSize,
    /// Largest value.
    #[arg(long, env = "FLOTILLA_VALUE_MAX", value_name = "SIZE", default_value = "8MiB")]
    pub value_max: ByteSize,
    /// Largest request, all its keys and values together.
    #[arg(long, env = "FLOTILLA_REQUEST_MAX", value_name = "SIZE", default_value = "16MiB")]
    pub request_max: ByteSize,
    /// Requests that may be in flight on this node; past it, clients are told to come again.
    #[arg(long, env = "FLOTILLA_REQUESTS_MAX", value_name = "N", default_value_t = 4096)]
    pub requests_max: usize,
    /// Memory that writes in flight may hold; past it, clients are told to come again.
    #[arg(long, env = "FLOTILLA_REQUEST_MEMORY", value_name = "SIZE", default_value = "256MiB")]
    pub request_memory: ByteSize,
    /// The deadline of a request that names none.
    #[arg(long, env = "FLOTILLA_REQUEST_TIMEOUT", value_name = "TIME", default_value = "10s", value_parser = humantime::parse_duration)]
    pub request_timeout: Duration,
    /// Neither encrypt nor ask who connects. Must be said as long as there is no TLS.
    #[arg(long, env = "FLOTILLA_INSECURE")]
    pub insecure: bool,
    /// How the log is written.
    #[arg(long, env = "FLOTILLA_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,
    /// For programs that start nodes: end when standard input closes, so that no node outlives who started it.
    #[arg(long, hide = true)]
    pub until_stdin_closes: bool,
    /// For tests: lets this node's wall clock be wrong by so many milliseconds.
    #[arg(long, env = "FLOTILLA_CLOCK_SKEW_MS", hide = true, allow_hyphen_values = true, default_value_t = 0)]
    pub clock_skew_ms: i64,
}

/// `--sched_policy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SchedPolicy {
    /// They wait for their turn, and do more in it: more is done with many clients.
    Batch,
    /// They interrupt others: few clients are answered sooner beside other busy programs.
    Normal,
}

/// `--log-priority`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Priority {
    /// Before all other threads.
    Raised,
    /// At the priority of the process.
    Normal,
}

/// `--log-format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

/// Settings that make sense together.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// Directory of the store.
    pub store: PathBuf,
    /// Where clients connect.
    pub listen: String,
    /// How clients reach it; `None`: where it listens.
    pub advertise: Option<String>,
    /// Where nodes connect.
    pub peer_listen: String,
    /// How nodes reach it; `None`: where it listens.
    pub peer_advertise: Option<String>,
    /// Where people and Prometheus look; `None`: nowhere.
    pub http: Option<String>,
    /// Whether CPU profiles may be taken there.
    pub profiling: bool,
    /// Peer addresses of some nodes.
    pub join: Vec<String>,
    /// Where it stands.
    pub locality: Locality,
    /// Memory for the engine's blocks.
    pub cache_bytes: u64,
    /// Disk space kept free; `None`: a share of the disk.
    pub reserve_bytes: Option<u64>,
    /// D and H.
    pub liveness: LivenessConfig,
    /// The bound on clocks.
    pub max_offset: Duration,
    /// When a silent node's replicas are replaced.
    pub dead_after: Duration,
    /// How often the replicas of each range are compared; zero: never.
    pub consistency_check_interval: Duration,
    /// When old versions go.
    pub gc: GcConfig,
    /// Bounds on transactions.
    pub txn: TxnConfig,
    /// Of the log writer.
    pub raft_log_priority: LogPriority,
    /// Sizes, room and the default deadline.
    pub door: DoorConfig,
    /// For tests: the wall clock is wrong by so much.
    pub clock_skew_ms: i64,
}

/// Settings that make no sense. Exit code 2.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ConfigError {
    /// Nobody said that it may run without TLS.
    #[error(
        "there is no TLS yet: anybody who reaches the ports can read and write everything. Say --insecure if that is \
         right, and keep the peer port in a network of its own"
    )]
    Insecure,
    /// D is out of its bounds.
    #[error("--support-duration {0:?} makes no sense: give {min:?} to {max:?}", min = SUPPORT_RANGE.0, max = SUPPORT_RANGE.1)]
    SupportDuration(Duration),
    /// D is too short for H and the clocks.
    #[error(
        "--support-duration {support:?} is too short: it must be at least {least:?}, three times --heartbeat-interval \
         ({interval:?}), plus --max-offset ({max_offset:?}), plus {margin:?} for the network and the disk",
        margin = SUPPORT_MARGIN
    )]
    SupportTooShort {
        /// D.
        support: Duration,
        /// H.
        interval: Duration,
        /// Between clocks.
        max_offset: Duration,
        /// What would do.
        least: Duration,
    },
    /// Clocks are not that exact.
    #[error(
        "--max-offset {0:?} is too short: give at least {least:?}, or stores take every jitter for a clock that is wrong",
        least = MAX_OFFSET_MIN
    )]
    MaxOffset(Duration),
    /// Old versions would go too soon.
    #[error(
        "--gc-ttl {0:?} is too short: give at least {least:?}, since a version is also the record that a request was done, \
         and requests are sent again for a minute",
        least = GC_TTL_MIN
    )]
    GcTtl(Duration),
    /// An interval of nothing.
    #[error("--{0} must be more than nothing")]
    Zero(&'static str),
    /// A size that does not fit.
    #[error("--{option} {given} makes no sense: {why}")]
    Size {
        /// Which option.
        option: &'static str,
        /// What was given.
        given: ByteSize,
        /// What is wrong.
        why: &'static str,
    },
    /// An address that is none.
    #[error("--{option} '{given}' is not an address: write host:port, as in 127.0.0.1:26257")]
    Address {
        /// Which option.
        option: &'static str,
        /// What was given.
        given: String,
    },
    /// An address that others cannot use.
    #[error("--{option} {given} is every address of this machine: say with --{advertise} which one others shall use")]
    Unspecified {
        /// Which option.
        option: &'static str,
        /// Which option says more.
        advertise: &'static str,
        /// What was given.
        given: String,
    },
}

impl TryFrom<StartArgs> for NodeConfig {
    type Error = ConfigError;

    fn try_from(args: StartArgs) -> Result<Self, ConfigError> {
        if !args.insecure {
            return Err(ConfigError::Insecure);
        }
        let join: Vec<String> =
            args.join.iter().map(|part| part.trim().to_owned()).filter(|part| !part.is_empty()).collect();
        let config = Self {
            store: args.store,
            listen: args.listen,
            advertise: args.advertise,
            peer_listen: args.peer_listen,
            peer_advertise: args.peer_advertise,
            http: Some(args.http),
            profiling: args.profiling,
            join,
            locality: args.locality,
            cache_bytes: args.cache.map_or_else(default_cache, |size| size.as_u64()),
            reserve_bytes: args.disk_reserve.map(|size| size.as_u64()),
            liveness: LivenessConfig { support: args.support_duration, interval: args.heartbeat_interval },
            max_offset: args.max_offset,
            dead_after: args.dead_after,
            consistency_check_interval: args.consistency_check_interval,
            gc: GcConfig { ttl: args.gc_ttl, interval: args.gc_interval, ..GcConfig::default() },
            txn: TxnConfig {
                locks_max: args.txn_locks_max,
                bytes_max: bytes(args.txn_bytes_max),
                age_max: args.txn_age_max,
                resolved_per_second: args.txn_resolve_rate,
                ..TxnConfig::default()
            },
            raft_log_priority: match args.raft_log_priority {
                Priority::Raised => LogPriority::Raised,
                Priority::Normal => LogPriority::Normal,
            },
            door: DoorConfig {
                limits: limits(args.key_max, args.value_max, args.request_max)?,
                in_flight_max: args.requests_max,
                in_flight_bytes_max: bytes(args.request_memory),
                timeout: args.request_timeout,
            },
            clock_skew_ms: args.clock_skew_ms,
        };
        config.validate()?;
        Ok(config)
    }
}

impl NodeConfig {
    /// A node on loopback with ports of the system's choice, for embedding and tests: many of them may share a disk.
    #[must_use]
    pub fn local(store: PathBuf) -> Self {
        let any = "127.0.0.1:0".to_owned();
        Self {
            store,
            listen: any.clone(),
            advertise: None,
            peer_listen: any.clone(),
            peer_advertise: None,
            http: Some(any),
            profiling: false,
            join: Vec::new(),
            locality: Locality::default(),
            cache_bytes: 64 << 20,
            reserve_bytes: Some(64 << 20),
            liveness: LivenessConfig::default(),
            max_offset: Duration::from_millis(250),
            dead_after: Duration::from_secs(300),
            consistency_check_interval: Duration::from_secs(24 * 3600),
            gc: GcConfig::default(),
            txn: TxnConfig::default(),
            raft_log_priority: LogPriority::Normal,
            door: DoorConfig::default(),
            clock_skew_ms: 0,
        }
    }

    /// Whether the settings make sense together.
    ///
    /// # Errors
    /// Says which does not, and what would.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let LivenessConfig { support, interval } = self.liveness;
        if interval.is_zero() {
            return Err(ConfigError::Zero("heartbeat-interval"));
        }
        if support < SUPPORT_RANGE.0 || support > SUPPORT_RANGE.1 {
            return Err(ConfigError::SupportDuration(support));
        }
        let least = interval.saturating_mul(3).saturating_add(self.max_offset).saturating_add(SUPPORT_MARGIN);
        if support < least {
            return Err(ConfigError::SupportTooShort { support, interval, max_offset: self.max_offset, least });
        }
        if self.max_offset < MAX_OFFSET_MIN {
            return Err(ConfigError::MaxOffset(self.max_offset));
        }
        if self.gc.ttl < GC_TTL_MIN {
            return Err(ConfigError::GcTtl(self.gc.ttl));
        }
        let times = [
            ("dead-after", self.dead_after),
            ("request-timeout", self.door.timeout),
            ("gc-interval", self.gc.interval),
            ("txn-age-max", self.txn.age_max),
        ];
        for (option, time) in times {
            if time.is_zero() {
                return Err(ConfigError::Zero(option));
            }
        }
        if self.door.in_flight_max == 0 {
            return Err(ConfigError::Zero("requests-max"));
        }
        if self.cache_bytes < CACHE_MIN {
            let why = "the engine needs at least 8 MiB";
            return Err(ConfigError::Size { option: "cache", given: ByteSize(self.cache_bytes), why });
        }
        // Where a node listens, the system may choose the port.
        address("listen", &self.listen, 0)?;
        address("peer-listen", &self.peer_listen, 0)?;
        self.http.iter().try_for_each(|given| address("http", given, 0))?;
        self.advertise.iter().try_for_each(|given| address("advertise", given, 1))?;
        self.peer_advertise.iter().try_for_each(|given| address("peer-advertise", given, 1))?;
        self.join.iter().try_for_each(|given| address("join", given, 1))?;
        reachable("listen", &self.listen, "advertise", self.advertise.as_ref())?;
        reachable("peer-listen", &self.peer_listen, "peer-advertise", self.peer_advertise.as_ref())
    }
}

fn limits(key: ByteSize, value: ByteSize, request: ByteSize) -> Result<Limits, ConfigError> {
    let refuse = |option, given, why| Err(ConfigError::Size { option, given, why });
    // A command of the log must fit into one message between nodes, with its envelope.
    if request.as_u64() > 16 << 20 || request.as_u64() == 0 {
        return refuse("request-max", request, "give 1 B to 16 MiB: a larger one does not fit between nodes");
    }
    if value > request {
        return refuse("value-max", value, "a value must fit into a request (--request-max)");
    }
    if key.as_u64() == 0 || key.as_u64() > 64 << 10 {
        return refuse("key-max", key, "give 1 B to 64 KiB");
    }
    Ok(Limits { key_bytes: bytes(key), value_bytes: bytes(value), request_bytes: bytes(request), ..Limits::default() })
}

/// An eighth of the memory that this process may use: others may live on the machine, and more than one node.
fn default_cache() -> u64 {
    let machine = rustix::system::sysinfo();
    let machine = u64::from(machine.mem_unit).saturating_mul(machine.totalram);
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    // Where there is no limit the file says "max", or an enormous number.
    let limits = limit_files(&groups).filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    (limits.fold(machine, u64::min) / 8).max(CACHE_MIN)
}

/// The files that may limit the memory of a process in these control groups, written as in `/proc/self/cgroup` (cgroups(7)): those of its
/// group and of all above. A container may be told its group's name on the machine and yet see that group's files at the top.
fn limit_files(groups: &str) -> impl Iterator<Item = PathBuf> {
    let of_line = |line: &str| {
        let (_, controllers_and_group) = line.split_once(':')?;
        let (controllers, group) = controllers_and_group.split_once(':')?;
        let (top, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => return None,
        };
        let above = Path::new(group.trim_start_matches('/')).ancestors();
        Some(above.map(|group| Path::new(top).join(group).join(file)).collect::<Vec<_>>())
    };
    groups.lines().filter_map(of_line).flatten()
}

fn bytes(size: ByteSize) -> usize {
    usize::try_from(size.as_u64()).unwrap_or(usize::MAX)
}

fn address(option: &'static str, given: &str, port_min: u16) -> Result<(), ConfigError> {
    if port(given).is_none_or(|port| port < port_min) {
        return Err(ConfigError::Address { option, given: given.to_owned() });
    }
    Ok(())
}

fn reachable(
    listen: &'static str,
    given: &str,
    advertise: &'static str,
    advertised: Option<&String>,
) -> Result<(), ConfigError> {
    let (option, said) = advertised.map_or((listen, given), |said| (advertise, said.as_str()));
    if said.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
        return Err(ConfigError::Unspecified { option, advertise, given: said.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        start: StartArgs,
    }

    fn parse(line: &str) -> Result<NodeConfig, ConfigError> {
        let words = format!("flotilla --store /tmp/x {line}");
        Line::parse_from(words.split_whitespace()).start.try_into()
    }

    #[test]
    fn the_defaults_make_sense_once_insecure_is_said() {
        assert!(parse("--insecure").is_ok());
        assert_eq!(parse("").unwrap_err(), ConfigError::Insecure);
        let joined = parse("--insecure --join a:1,b:2 --locality region=eu,dc=1").unwrap();
        assert_eq!(joined.join, ["a:1", "b:2"]);
        assert_eq!(joined.locality.to_string(), "region=eu,dc=1");
    }

    #[test]
    fn the_memory_of_a_control_group_is_limited_by_all_above_it_too() {
        let files = |groups| limit_files(groups).map(|file| file.display().to_string()).collect::<Vec<_>>();
        let unified = [
            "/sys/fs/cgroup/a.slice/b.service/memory.max",
            "/sys/fs/cgroup/a.slice/memory.max",
            "/sys/fs/cgroup/memory.max",
        ];
        assert_eq!(files("0::/a.slice/b.service\n"), unified);
        let first = ["/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
        assert_eq!(files("5:memory:/a\n4:cpu,cpuacct:/a\n"), first);
        assert!(files("").is_empty());
        assert!(default_cache() >= CACHE_MIN);
    }

    #[test]
    fn settings_that_contradict_each_other_are_refused_with_what_would_do() {
        let error = parse("--insecure --support-duration 1s").unwrap_err();
        assert!(matches!(error, ConfigError::SupportTooShort { .. }));
        assert!(error.to_string().contains("at least 2.85s"), "{error}");
        assert!(matches!(parse("--insecure --support-duration 20s").unwrap_err(), ConfigError::SupportDuration(_)));
        assert!(matches!(parse("--insecure --cache 1KiB").unwrap_err(), ConfigError::Size { option: "cache", .. }));
        assert!(matches!(parse("--insecure --request-max 1GiB").unwrap_err(), ConfigError::Size { .. }));
        assert!(matches!(parse("--insecure --gc-ttl 3m").unwrap_err(), ConfigError::GcTtl(_)));
        assert_eq!(parse("--insecure --gc-interval 0s").unwrap_err(), ConfigError::Zero("gc-interval"));
        assert_eq!(parse("--insecure --gc-ttl 25h").unwrap().gc.ttl, Duration::from_secs(25 * 3600));
        assert_eq!(parse("--insecure --max-offset 0s").unwrap_err(), ConfigError::MaxOffset(Duration::ZERO));
        assert!(matches!(parse("--insecure --listen nowhere").unwrap_err(), ConfigError::Address { .. }));
        let advertised = parse("--insecure --advertise n1.example:0").unwrap_err();
        assert!(matches!(advertised, ConfigError::Address { option: "advertise", .. }));
        assert!(matches!(parse("--insecure --listen 0.0.0.0:1").unwrap_err(), ConfigError::Unspecified { .. }));
        assert!(parse("--insecure --listen 0.0.0.0:1 --advertise n1.example:1").is_ok());
        let everywhere = parse("--insecure --advertise 0.0.0.0:1").unwrap_err();
        assert!(matches!(everywhere, ConfigError::Unspecified { option: "advertise", .. }));
    }
}
