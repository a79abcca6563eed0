//! The options of `flotilla gateway`, and the configuration that results from them.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use flotilla_kv::TxnConfig;
use flotilla_types::Locality;
use humantime::parse_duration;

use super::{
    ConfigError, EtcdArgs, EtcdPortConfig, ListenerArgs, MAX_OFFSET_MIN, MemoryArgs, MemoryBudget, MemoryError,
    ProcessArgs, RequestArgs, ShutdownArgs, SpillArgs, TraceArgs, check_address, etcd,
};
use crate::listener::ConnectionLimits;
use crate::rpc::AdmissionConfig;
use crate::traces::TraceConfig;

/// Options of `flotilla gateway`. Each can also be set through the environment variable `FLOTILLA_<NAME>`.
#[derive(Debug, Clone, Args)]
pub struct GatewayArgs {
    /// Comma-separated peer addresses of one or more nodes of the cluster.
    #[arg(long, env = "FLOTILLA_JOIN", value_name = "ADDRS", value_delimiter = ',', required = true)]
    pub join: Vec<String>,
    /// Location of this gateway, in the same terms as on the nodes, for example region=eu,dc=eu-1. Follower reads go to
    /// the nearest replica.
    #[arg(long, env = "FLOTILLA_LOCALITY", value_name = "TIERS", default_value = "")]
    pub locality: Locality,
    /// Maximum clock offset of the cluster. Must be the same as on the nodes.
    #[arg(long, env = "FLOTILLA_MAX_OFFSET", value_name = "TIME")]
    #[arg(default_value = "250ms", value_parser = parse_duration)]
    pub max_offset: Duration,
    /// TLS and connection limits.
    #[command(flatten)]
    pub listener: ListenerArgs,
    /// Address to listen on for client connections (gRPC).
    #[arg(long, env = "FLOTILLA_LISTEN", value_name = "ADDR")]
    #[arg(default_value = "127.0.0.1:26257", help_heading = "Network")]
    pub listen: String,
    /// Address under which clients know this gateway, as `flotilla status` reports it. Default: the --listen address.
    #[arg(long, env = "FLOTILLA_ADVERTISE", value_name = "ADDR", help_heading = "Network")]
    pub advertise: Option<String>,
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
    /// The memory budget.
    #[command(flatten)]
    pub memory: MemoryArgs,
    /// The temporary file of SQL statements.
    #[command(flatten)]
    pub spill: SpillArgs,
    /// The limits on requests and transactions.
    #[command(flatten)]
    pub requests: RequestArgs,
    /// The behaviour at shutdown.
    #[command(flatten)]
    pub shutdown: ShutdownArgs,
    /// Logging and profiling.
    #[command(flatten)]
    pub process: ProcessArgs,
    /// The export of traces.
    #[command(flatten)]
    pub traces: TraceArgs,
}

/// Configuration of a gateway, and the part of a node's configuration that needs no store.
#[derive(Debug, Clone)]
pub struct GatewayConfig {
    /// Peer addresses through which the process finds its cluster.
    pub join: Vec<String>,
    /// Directory with a node certificate. `None` disables TLS and authentication.
    pub certs_dir: Option<PathBuf>,
    /// Limits on the connections of all ports.
    pub connections: ConnectionLimits,
    /// Further names under which the HTTP server responds without TLS.
    pub http_allow_hosts: Vec<String>,
    /// Address to listen on for clients.
    pub listen: String,
    /// Address advertised to clients. `None` advertises the bound `listen` address.
    pub advertise: Option<String>,
    /// Address of the HTTP server for metrics and health checks. `None` disables the server.
    pub http: Option<String>,
    /// Address of the SQL server. `None` disables it.
    pub sql_listen: Option<String>,
    /// The ports of the etcd API, at most one for each keyspace.
    pub etcd: Vec<EtcdPortConfig>,
    /// Whether the HTTP server offers CPU profiles.
    pub profiling: bool,
    /// The export of traces. `None` disables it.
    pub traces: Option<TraceConfig>,
    /// Failure domains of this process, largest first.
    pub locality: Locality,
    /// The memory budget. Its share for requests takes effect through `admission`.
    pub memory: MemoryBudget,
    /// The temporary file of SQL statements.
    pub spill: SpillArgs,
    /// How long the process keeps serving at shutdown, after it has become not ready.
    pub drain_wait: Duration,
    /// How long the process then serves its SQL sessions while it rejects new ones.
    pub drain_connection_wait: Duration,
    /// How long open SQL transactions may continue at shutdown, or when a node is drained.
    pub sql_drain_timeout: Duration,
    /// Maximum clock offset of the cluster.
    pub max_offset: Duration,
    /// Limits on the transactions that this process coordinates.
    pub txn: TxnConfig,
    /// Request size limits, concurrency limits and the default timeout.
    pub admission: AdmissionConfig,
    /// For tests: offset added to the wall clock, in milliseconds.
    pub clock_skew_ms: i64,
}

impl GatewayArgs {
    /// Converts the options into a configuration that is not validated yet. `budget` divides the memory.
    pub(super) fn into_config(
        self,
        budget: impl FnOnce(&MemoryArgs) -> Result<MemoryBudget, MemoryError>,
    ) -> Result<GatewayConfig, ConfigError> {
        let http_allow_hosts = self.listener.http_allow_hosts.clone();
        let (certs_dir, connections) = self.listener.into_parts()?;
        let memory = budget(&self.memory)?;
        Ok(GatewayConfig {
            join: self.join.iter().map(|part| part.trim().to_owned()).filter(|part| !part.is_empty()).collect(),
            certs_dir,
            connections,
            http_allow_hosts,
            listen: self.listen,
            advertise: self.advertise,
            http: Some(self.http),
            sql_listen: self.sql_listen,
            etcd: self.etcd.into_ports()?,
            profiling: self.process.profiling,
            traces: self.traces.config()?,
            locality: self.locality,
            memory,
            spill: self.spill,
            drain_wait: self.shutdown.drain_wait,
            drain_connection_wait: self.shutdown.drain_connection_wait,
            sql_drain_timeout: self.shutdown.sql_drain_timeout,
            max_offset: self.max_offset,
            txn: self.requests.txn(&memory),
            admission: self.requests.admission(&memory)?,
            clock_skew_ms: self.process.clock_skew_ms,
        })
    }
}

impl TryFrom<GatewayArgs> for GatewayConfig {
    type Error = ConfigError;

    fn try_from(args: GatewayArgs) -> Result<Self, ConfigError> {
        let config = args.into_config(MemoryArgs::gateway_budget)?;
        config.validate()?;
        Ok(config)
    }
}

impl GatewayConfig {
    /// Returns a configuration for tests and embedded use, with ephemeral loopback ports and without TLS.
    #[must_use]
    pub fn local(join: Vec<String>) -> Self {
        let any = "127.0.0.1:0".to_owned();
        Self {
            join,
            certs_dir: None,
            connections: ConnectionLimits::default(),
            http_allow_hosts: Vec::new(),
            listen: any.clone(),
            advertise: None,
            http: Some(any),
            sql_listen: None,
            etcd: Vec::new(),
            profiling: false,
            traces: None,
            locality: Locality::default(),
            memory: MemoryBudget::for_gateway(4 << 30),
            spill: SpillArgs::default(),
            drain_wait: Duration::ZERO,
            drain_connection_wait: Duration::ZERO,
            sql_drain_timeout: Duration::from_secs(10),
            max_offset: Duration::from_millis(250),
            txn: TxnConfig::default(),
            admission: AdmissionConfig::default(),
            clock_skew_ms: 0,
        }
    }

    /// Checks each setting. Unlike a node, a gateway may listen on a wildcard address without advertising another one,
    /// because nobody is sent to its advertised address.
    ///
    /// # Errors
    /// Returns the first violated constraint.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.join.is_empty() {
            return Err(ConfigError::Address { option: "join", given: String::new() });
        }
        self.check_shared()
    }

    /// Checks the constraints that also apply to a node.
    pub(super) fn check_shared(&self) -> Result<(), ConfigError> {
        if self.max_offset < MAX_OFFSET_MIN {
            return Err(ConfigError::MaxOffset(self.max_offset));
        }
        let options = [
            ("request-timeout", self.admission.timeout.is_zero()),
            ("requests-max", self.admission.in_flight_max == 0),
            ("txn-age-max", self.txn.age_max.is_zero()),
        ];
        if let Some((option, _)) = options.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(ConfigError::Zero(option));
        }
        check_address("listen", &self.listen, 0)?;
        self.http.iter().try_for_each(|given| check_address("http", given, 0))?;
        self.sql_listen.iter().try_for_each(|given| check_address("sql-listen", given, 0))?;
        etcd::check_ports(&self.etcd)?;
        self.advertise.iter().try_for_each(|given| check_address("advertise", given, 1))?;
        self.join.iter().try_for_each(|given| check_address("join", given, 1))
    }
}
