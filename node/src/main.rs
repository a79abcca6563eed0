//! The `flotilla` binary: runs a node, a gateway, the demo, or a client command against a running cluster.
//!
//! This file parses the command line and sets up the process (allocator, scheduling policy, tokio runtime, logging,
//! signals). The node itself is [`flotilla_node::run::Node`], and the client commands are in [`flotilla_cli`].
//!
//! Exit codes of `flotilla start` and `start-single-node`, and of `flotilla gateway` where they apply:
//!
//! | code | meaning |
//! |---|---|
//! | 0 | clean shutdown |
//! | 1 | any failure not listed below |
//! | 2 | invalid command line or certificates, or a limit on open files that is too low |
//! | 3 | the store directory cannot be used |
//! | 4 | a disk operation failed, now or in an earlier run whose fault has not been cleared |
//! | 5 | the disk is full |
//! | 6 | the system clock is unusable |
//! | 7 | the node was removed from the cluster, by a decommission or a recovery |
//!
//! [`flotilla_cli::run`] documents the exit codes of the client commands.

use std::io::{ErrorKind, Read, Write};
use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use flotilla_cli::demo::{self, DemoArgs};
use flotilla_cli::shell::migrate::{self, MigrateArgs};
use flotilla_cli::shell::{self, SqlArgs};
use flotilla_node::config::{
    ConfigError, GatewayArgs, GatewayConfig, MemoryBudget, NodeConfig, ProcessArgs, SchedPolicy, SingleNodeArgs,
    StartArgs,
};
use flotilla_node::microbench::{self, MicrobenchArgs};
use flotilla_node::observability::http;
use flotilla_node::observability::logs::{self, LogFormat};
use flotilla_node::rpc::plan_topology;
use flotilla_node::run::{Gateway, Node, NodeError, ProcessMemory, Progress, replacement, single_node};
use flotilla_node::stderr;
use flotilla_node::store::{OnFailure, StoreCommand, restart_process};
use flotilla_storage::os::scheduling;
use metrics_exporter_prometheus::PrometheusHandle;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

/// jemalloc also serves RocksDB's allocations. It copes well with memory that one thread allocates and another frees,
/// and it returns unused memory to the operating system.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
/// Makes jemalloc's thread caches four times as large as the default. A busy node has hundreds of requests in flight,
/// and their memory is often freed by a thread other than the one that allocated it. Background threads return
/// unused memory even when the node is idle.
#[expect(unsafe_code, reason = "jemalloc reads its options from this symbol at startup")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_SETTINGS: &[u8; 75] = b"lg_tcache_nslots_mul:3,tcache_nslots_small_max:1000,background_thread:true\0";

/// Number of tasks that tokio polls between two checks for I/O and timer events. A high value lets a busy node collect
/// more events per check and process them as a batch.
const EVENT_INTERVAL: u32 = 400;
/// Maximum time that the runtime waits for remaining tasks when the process exits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
const UNOPTIMISED_NOTICE: &str =
    "this is an unoptimised build, several times slower than the one from `make build`; do not measure or deploy it";
/// The output of `--version`. flotilla-bench recognizes an unoptimised build by the suffix.
const VERSION: &str =
    if cfg!(unoptimised) { concat!(env!("CARGO_PKG_VERSION"), " (unoptimised)") } else { env!("CARGO_PKG_VERSION") };

/// Flotilla: a sharded, replicated, transactional key-value store.
#[derive(Debug, Parser)]
#[command(name = "flotilla", version = VERSION)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a node.
    Start(Box<StartArgs>),
    /// Start a one-node database for development. Needs no options and no init.
    StartSingleNode(Box<SingleNodeArgs>),
    /// Start a gateway, which serves clients like a node but stores no data.
    Gateway(Box<GatewayArgs>),
    /// Work on the store directory of a stopped node.
    #[command(subcommand)]
    Store(StoreCommand),
    /// Run a cluster on this machine, kill a datacenter under load, and verify that no write is lost.
    Demo(DemoArgs),
    /// Create, list and rotate TLS certificates.
    Cert(flotilla_cli::Cert),
    /// Measure single components of a node in isolation. Used by flotilla-bench.
    #[command(hide = true)]
    Microbench(MicrobenchArgs),
    /// Print a shell completion script.
    ///
    /// For example, add `source <(flotilla completion bash)` to ~/.bashrc.
    Completion {
        /// The shell to generate the script for.
        shell: Shell,
    },
    /// Run SQL statements, interactively or from arguments, files or standard input.
    Sql(Box<SqlArgs>),
    /// Move a running PostgreSQL database into the cluster, and back.
    Migrate(Box<MigrateArgs>),
    #[command(flatten)]
    Client(Box<flotilla_cli::Command>),
}

impl Command {
    /// Returns the options of the node that the command starts, if any.
    fn start_args(&self) -> Option<&StartArgs> {
        match self {
            Self::Start(args) => Some(args),
            Self::StartSingleNode(args) => Some(&args.start),
            _ => None,
        }
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    flotilla_node::count_thread_bytes_with(thread_bytes);
    flotilla_node::count_allocations_with(allocations);
    // Nodes and gateways log the notice, but the demo shows no log.
    if cfg!(unoptimised) && matches!(cli.command, Command::Demo(_)) {
        let _ = writeln!(std::io::stderr(), "note: {UNOPTIMISED_NOTICE}");
    }
    // Threads inherit the scheduling policy, so it must be set before the runtime starts any.
    let use_batch = cli.command.start_args().is_some_and(|args| args.sched_policy == SchedPolicy::Batch);
    let policy = if use_batch { scheduling::use_batch_policy() } else { Ok(()) };
    let runtime = match runtime(&cli.command) {
        Ok(runtime) => runtime,
        Err(error) => return fail(&format!("cannot start the async runtime: {error}"), 1),
    };
    let status = match cli.command {
        Command::Start(args) => start(&runtime, &args.process.clone(), (*args).try_into(), policy),
        Command::StartSingleNode(args) => start(&runtime, &args.start.process.clone(), (*args).try_into(), policy),
        Command::Gateway(args) => gateway(&runtime, *args),
        Command::Store(command) => match command.run() {
            Ok(text) => print(format!("{text}\n").as_bytes()),
            Err(error) => fail(&error.to_string(), 2),
        },
        Command::Demo(args) => match logs::start_quiet() {
            Ok(()) => runtime.block_on(demo::run(args)).unwrap_or_else(|message| fail(&message, 1)),
            Err(error) => fail(&format!("cannot start logging: {error}"), 1),
        },
        Command::Microbench(args) => match runtime.block_on(microbench::run(args)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error.to_string(), 1),
        },
        Command::Cert(command) => flotilla_cli::run_cert(command),
        Command::Completion { shell } => print_completion(shell),
        Command::Sql(args) => runtime.block_on(shell::run(*args)),
        Command::Migrate(args) => runtime.block_on(migrate::run(*args)),
        Command::Client(command) => {
            let status = runtime.block_on(flotilla_cli::run(*command, plan_topology));
            // Waiting for a DNS lookup that hangs would exceed the command's --timeout.
            runtime.shutdown_background();
            return status;
        }
    };
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    stderr::flush(stderr::EXIT_TIMEOUT);
    status
}

/// Makes jemalloc return the free pages of all arenas to the kernel now, and not over the next ten seconds.
#[expect(unsafe_code, reason = "jemalloc has only a C interface")]
fn purge_allocator() {
    use std::ptr::null_mut;
    // SAFETY: the name is a C string, and this command has no input and no output. 4096 is `MALLCTL_ARENAS_ALL`.
    let error =
        unsafe { tikv_jemalloc_sys::mallctl(c"arena.4096.purge".as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
    if error != 0 {
        tracing::debug!(error, "cannot purge the allocator");
    }
}

/// Returns the number of allocations of all threads, or zero if jemalloc does not count. A thread cache reports its
/// allocations only when it is next filled or flushed.
#[expect(unsafe_code, reason = "jemalloc has only a C interface")]
fn allocations() -> u64 {
    use std::ptr::null_mut;
    let mut epoch = 1_u64;
    // SAFETY: the name is a C string, and its value is one `u64`. Writing it makes jemalloc update its statistics.
    unsafe {
        tikv_jemalloc_sys::mallctl(c"epoch".as_ptr(), null_mut(), null_mut(), (&raw mut epoch).cast(), size_of::<u64>())
    };
    let read = |name: &std::ffi::CStr| {
        let (mut count, mut size) = (0_u64, size_of::<u64>());
        // SAFETY: the name is a C string, and its value is one `u64`. A failure leaves `count` zero.
        unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), (&raw mut count).cast(), &raw mut size, null_mut(), 0) };
        count
    };
    read(c"stats.arenas.4096.small.nrequests") + read(c"stats.arenas.4096.large.nrequests")
}

/// Returns the bytes that this thread has allocated less those that it has freed, or zero if jemalloc does not count.
#[expect(unsafe_code, reason = "jemalloc has only a C interface")]
fn thread_bytes() -> usize {
    fn counter(name: &std::ffi::CStr) -> *const u64 {
        let (mut address, mut size) = (std::ptr::null::<u64>(), size_of::<*const u64>());
        let output = (&raw mut address).cast();
        // SAFETY: the name is a C string, and its value is one pointer. A failure leaves `address` null.
        unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), output, &raw mut size, std::ptr::null_mut(), 0) };
        address
    }
    thread_local! {
        static COUNTERS: [*const u64; 2] = [counter(c"thread.allocatedp"), counter(c"thread.deallocatedp")];
    }
    // SAFETY: the counters exist for as long as this thread does, and no other thread writes them.
    let read = |address: *const u64| if address.is_null() { 0 } else { unsafe { address.read_volatile() } };
    let [allocated, freed] = COUNTERS.with(|counters| counters.map(read));
    allocated.wrapping_sub(freed) as usize
}

fn fail(message: &str, status: u8) -> ExitCode {
    stderr::print_error(message);
    ExitCode::from(status)
}

fn print_completion(shell: Shell) -> ExitCode {
    // Generate into a buffer, because clap_complete panics if a write fails.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "flotilla", &mut script);
    print(&script)
}

/// Prints the result of a command. A closed pipe is not an error.
fn print(result: &[u8]) -> ExitCode {
    let mut stdout = std::io::stdout();
    match stdout.write_all(result).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => fail(&format!("cannot write the output: {error}"), 2),
        _ => ExitCode::SUCCESS,
    }
}

/// Runs a node until it fails or receives a shutdown signal. `policy` is the result of setting the scheduling policy,
/// which happened before there was a logger.
fn start(
    runtime: &Runtime,
    process: &ProcessArgs,
    config: Result<NodeConfig, ConfigError>,
    policy: std::io::Result<()>,
) -> ExitCode {
    let config = match config {
        Ok(config) => config,
        Err(error) => return fail(&error.to_string(), 2),
    };
    let for_remedy = config.clone();
    let on_failure =
        OnFailure::exit_with_markers(config.fault_markers(), move || replacement::instructions(&for_remedy));
    let config = NodeConfig { on_failure, ..config };
    let metrics = match set_up_process(process, &config.gateway.memory) {
        Ok(metrics) => metrics,
        Err(message) => return fail(&message, 1),
    };
    if let Err(error) = policy {
        tracing::warn!(%error, "cannot set SCHED_BATCH; keeping the inherited scheduling policy");
    }
    let result = runtime.block_on(async {
        let is_secure = config.gateway.certs_dir.is_some();
        let mut node = Node::start(config.clone(), Some(metrics)).await?;
        let _watchdog = node.watch_memory(ProcessMemory::resident(config.gateway.memory.total, purge_allocator))?;
        tracing::info!(
            clients = %node.client_address(),
            peers = %node.peer_address(),
            http = node.http_address().map(tracing::field::display),
            sql = node.sql_address().map(tracing::field::display),
            etcd = etcd_ports(&node.etcd_addresses()),
            console = node.http_address().map(|address| console_url(address, is_secure)),
            version = env!("CARGO_PKG_VERSION"),
            "node is listening"
        );
        log_progress(&node, process.log_format, &config);
        let serve = async {
            if config.single_node && single_node::wait_until_ready(&node).await {
                print_instructions(&node, &config);
            }
            node.ended().await;
        };
        tokio::select! {
            () = shutdown_signal() => tracing::info!("received a shutdown signal; transferring leaderships"),
            () = serve => {}
        }
        node.stop().await
    });
    match result {
        Err(NodeError::Restart) => restart(),
        Err(error) if error.is_damage() => {
            fail(&format!("{error}{}", replacement::instructions(&config)), error.exit_code())
        }
        result => exit_code(result),
    }
}

/// Prints how to connect to a single node.
fn print_instructions(node: &Node, config: &NodeConfig) {
    let program = std::env::args_os().next().unwrap_or_else(|| "flotilla".into());
    let text = single_node::instructions(node, config, program.as_ref());
    // A blocked standard output must not stall the runtime.
    tokio::task::spawn_blocking(move || print(text.as_bytes()));
}

/// Returns only on failure.
fn restart() -> ExitCode {
    let error = restart_process();
    fail(&format!("cannot restart: {error}; start the process again to complete the recovery"), 1)
}

/// Runs a gateway until it fails or receives a shutdown signal.
fn gateway(runtime: &Runtime, args: GatewayArgs) -> ExitCode {
    let process = args.process.clone();
    let config = match GatewayConfig::try_from(args) {
        Ok(config) => config,
        Err(error) => return fail(&error.to_string(), 2),
    };
    let metrics = match set_up_process(&process, &config.memory) {
        Ok(metrics) => metrics,
        Err(message) => return fail(&message, 1),
    };
    let result = runtime.block_on(async {
        let is_secure = config.certs_dir.is_some();
        let memory = ProcessMemory::resident(config.memory.total, purge_allocator);
        let gateway = Gateway::start(config, Some(metrics)).await?;
        let _watchdog = gateway.watch_memory(memory)?;
        tracing::info!(
            clients = %gateway.client_address(),
            http = gateway.http_address().map(tracing::field::display),
            sql = gateway.sql_address().map(tracing::field::display),
            etcd = etcd_ports(&gateway.etcd_addresses()),
            console = gateway.http_address().map(|address| console_url(address, is_secure)),
            version = env!("CARGO_PKG_VERSION"),
            "gateway is listening"
        );
        tokio::select! {
            () = shutdown_signal() => tracing::info!("received a shutdown signal; finishing the requests in flight"),
            () = gateway.ended() => {}
        }
        gateway.stop().await
    });
    if matches!(result, Err(NodeError::Restart)) { restart() } else { exit_code(result) }
}

fn exit_code(result: Result<(), NodeError>) -> ExitCode {
    result.map_or_else(|error| fail(&error.to_string(), error.exit_code()), |()| ExitCode::SUCCESS)
}

/// Starts logging and metrics, and raises the limit on open files.
fn set_up_process(process: &ProcessArgs, memory: &MemoryBudget) -> Result<PrometheusHandle, String> {
    logs::start(process.log_format).map_err(|error| format!("cannot start logging: {error}"))?;
    if cfg!(unoptimised) {
        tracing::info!("{UNOPTIMISED_NOTICE}");
    }
    raise_open_file_limit();
    if process.until_stdin_closes {
        exit_when_stdin_closes().map_err(|error| format!("cannot watch standard input: {error}"))?;
    }
    let metrics = http::install_metrics().map_err(|error| format!("cannot install the metrics recorder: {error}"))?;
    memory.publish();
    Ok(metrics)
}

fn console_url(address: std::net::SocketAddr, is_secure: bool) -> String {
    format!("{}://{address}/", if is_secure { "https" } else { "http" })
}

/// Formats the etcd ports like the value of `--etcd-listen`, or returns `None` if there are none.
fn etcd_ports(ports: &[(flotilla_etcd::KeyspaceName, std::net::SocketAddr)]) -> Option<String> {
    let ports: Vec<_> = ports.iter().map(|(keyspace, address)| format!("{keyspace}={address}")).collect();
    (!ports.is_empty()).then(|| ports.join(","))
}

/// Raises the soft limit on open files to the hard limit. The usual soft limit of 1,024 is too low, because every SST
/// and every client connection holds a file descriptor.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, limit = limit.current, "cannot raise the limit on open files");
    }
}

/// Logs what the operator must do next if the node is not initialized, and logs again when it becomes a member.
fn log_progress(node: &Node, format: LogFormat, config: &NodeConfig) {
    let mut progress = node.progress();
    if !node.is_initialized() && !config.single_node && format == LogFormat::Text {
        let joins = !config.gateway.join.is_empty();
        if joins {
            tracing::info!(
                "waiting to join a cluster through the --join addresses; for a new cluster, run `flotilla init` once \
                 on one of its nodes"
            );
        } else {
            tracing::info!(
                "node is not initialized; run `flotilla init --host {}` to create a cluster, or restart with --join",
                node.client_address()
            );
        }
    }
    tokio::spawn(async move {
        let member = progress.wait_for(|progress| matches!(progress, Progress::Member(_))).await;
        if let Ok(Progress::Member(cluster)) = member.as_deref() {
            tracing::info!(%cluster, "node is a member of the cluster");
        }
    });
}

/// Waits for SIGTERM or SIGINT.
async fn shutdown_signal() {
    let (Ok(mut term), Ok(mut int)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) else {
        tracing::warn!("cannot install signal handlers; graceful shutdown is unavailable");
        return std::future::pending().await;
    };
    tokio::select! {
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
}

/// Spawns a thread that exits the process when standard input closes, which means that the parent process is gone.
fn exit_when_stdin_closes() -> std::io::Result<()> {
    let watch = || {
        let mut buffer = [0; 64];
        while std::io::stdin().read(&mut buffer).is_ok_and(|read| read > 0) {}
        stderr::flush(stderr::EXIT_TIMEOUT);
        std::process::exit(1);
    };
    std::thread::Builder::new().name("stdin".to_owned()).spawn(watch).map(drop)
}

/// Builds the tokio runtime. Unless `--runtime-threads` is set, it gets half of the CPUs, which leaves the rest
/// to the store's threads. A gateway has no store, and uses all CPUs. With a single thread, the current-thread
/// scheduler is used: it runs tasks in FIFO order, so responses that become ready together are sent together.
fn runtime(command: &Command) -> std::io::Result<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let threads = match command {
        Command::Gateway(args) => args.process.runtime_threads.map_or(cores, NonZeroUsize::get),
        _ => command.start_args().and_then(|args| args.process.runtime_threads).map_or(cores / 2, NonZeroUsize::get),
    };
    let mut builder = if threads > 1 { Builder::new_multi_thread() } else { Builder::new_current_thread() };
    if threads > 1 {
        builder.worker_threads(threads);
    }
    builder.event_interval(EVENT_INTERVAL).enable_all().thread_name("runtime").build()
}
