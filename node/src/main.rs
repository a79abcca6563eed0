//! The `flotilla` binary: a node, the demo, and the command line of a running cluster.
//!
//! Exit status of a node: 0 done; 1 failed; 2 the command line makes no sense; 3 the store's directory is refused; 4 the log could
//! not be written or synced; 5 the disk is full; 6 the clock is of no use. That of other commands: `flotilla_client::cli::run`.

use std::io::{Read, Write};
use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Parser, Subcommand};
use flotilla_node::config::{LogFormat, NodeConfig, SchedPolicy, StartArgs};
use flotilla_node::demo::{self, DemoArgs};
use flotilla_node::microbench::{self, MicrobenchArgs};
use flotilla_node::observability::{http, logs};
use flotilla_node::run::{Node, NodeError, Progress};
use flotilla_storage::scheduling;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

/// For the engine's allocations, too: many threads allocate what others free, and it gives memory back (docs/performance.md).
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
/// How much freed memory a thread keeps for itself: four times as many pieces of each size as by default. Requests under way are some
/// hundreds, and what one thread allocates for them others free.
#[expect(unsafe_code, reason = "the allocator looks for this name before anything runs")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_SETTINGS: &[u8; 52] = b"lg_tcache_nslots_mul:3,tcache_nslots_small_max:1000\0";

/// How many tasks have their turn between two looks at sockets and clocks. On a busy node more has come by then, and is taken together.
const TURNS_BETWEEN_LOOKS: u32 = 400;
/// How long tasks that are left may take at the very end.
const LAST: Duration = Duration::from_secs(2);

/// A key-value store that stays correct and reachable while machines, disks and datacenters fail.
#[derive(Debug, Parser)]
#[command(name = "flotilla", version)]
struct Line {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node.
    Start(Box<StartArgs>),
    /// Run a whole cluster on this machine, kill one of its nodes under load, and verify that nothing is lost.
    Demo(DemoArgs),
    /// For the load harness: do what parts of a node do, each alone.
    #[command(hide = true)]
    Microbench(MicrobenchArgs),
    #[command(flatten)]
    Client(flotilla_client::cli::Command),
}

fn main() -> ExitCode {
    let line = Line::parse();
    // Now, since threads inherit it.
    let takes_turns = match &line.command {
        Command::Start(args) => args.sched_policy == SchedPolicy::Batch,
        Command::Microbench(_) => true,
        _ => false,
    };
    let turns = if takes_turns { scheduling::use_batch_policy() } else { Ok(()) };
    let runtime = match runtime() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&format!("start the runtime: {error}"), 1),
    };
    let status = match line.command {
        Command::Start(args) => start(&runtime, *args, turns),
        Command::Demo(args) => {
            logs::start_quiet();
            runtime.block_on(demo::run(args))
        }
        Command::Microbench(args) => match runtime.block_on(microbench::run(args)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error.to_string(), 1),
        },
        Command::Client(command) => runtime.block_on(flotilla_client::cli::run(command)),
    };
    runtime.shutdown_timeout(LAST);
    status
}

fn fail(what: &str, status: u8) -> ExitCode {
    let _ = writeln!(std::io::stderr(), "error: {what}");
    ExitCode::from(status)
}

fn start(runtime: &Runtime, args: StartArgs, turns: std::io::Result<()>) -> ExitCode {
    let (format, until_stdin_closes) = (args.log_format, args.until_stdin_closes);
    let config = match NodeConfig::try_from(args) {
        Ok(config) => config,
        Err(error) => return fail(&error.to_string(), 2),
    };
    logs::start(format);
    allow_files();
    if let Err(error) = turns {
        tracing::warn!(%error, "the system does not allow SCHED_BATCH: this node does less where its processors are busy");
    }
    if until_stdin_closes && let Err(error) = end_with_stdin() {
        return fail(&format!("watch standard input: {error}"), 1);
    }
    let metrics = match http::install_metrics() {
        Ok(metrics) => metrics,
        Err(error) => return fail(&format!("keep metrics: {error}"), 1),
    };
    let (cache, joins) = (ByteSize(config.cache_bytes), !config.join.is_empty());
    let ended = runtime.block_on(async {
        let mut node = Node::start(config, Some(metrics)).await?;
        tracing::info!(
            clients = %node.client_address(),
            nodes = %node.peer_address(),
            pages = node.http_address().map(tracing::field::display),
            %cache,
            version = env!("CARGO_PKG_VERSION"),
            "the node listens"
        );
        tell_progress(&node, format, joins);
        tokio::select! {
            () = stop_asked() => tracing::info!("asked to stop: leaderships are handed over first"),
            () = node.ended() => {}
        }
        node.stop().await
    });
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error @ NodeError::Config(_)) => fail(&error.to_string(), 2),
        Err(error) => fail(&error.to_string(), error.exit_code()),
    }
}

/// Lets this process open as many files as the system allows: shells allow 1,024 by default, and each file of the engine stays open, as does
/// each client's connection.
fn allow_files() {
    let allowed = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: allowed.maximum, ..allowed }) {
        tracing::warn!(%error, allowed = allowed.current, "this node cannot open more files than its shell allows");
    }
}

/// Whoever started a node by hand wants to know what to do next.
fn tell_progress(node: &Node, format: LogFormat, joins: bool) {
    let mut progress = node.progress();
    if *progress.borrow() == Progress::Fresh && format == LogFormat::Text {
        if joins {
            tracing::info!(
                "the node joins the cluster of those that --join names; if none has one yet, run `flotilla init` once, \
                 on one of them"
            );
        } else {
            tracing::info!(
                "the node belongs to no cluster yet: run `flotilla init --host {}` for a new one, or give it --join",
                node.client_address()
            );
        }
    }
    tokio::spawn(async move {
        let member = progress.wait_for(|progress| matches!(progress, Progress::Member(_))).await;
        if let Ok(Progress::Member(cluster)) = member.as_deref() {
            tracing::info!(%cluster, "the node is a member");
        }
    });
}

/// Comes back at SIGTERM or SIGINT.
async fn stop_asked() {
    let (Ok(mut term), Ok(mut int)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) else {
        tracing::warn!("signals cannot be heard: the node stops only when it is killed");
        return std::future::pending().await;
    };
    tokio::select! {
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
}

/// Ends this process when standard input closes: who started it is gone.
fn end_with_stdin() -> std::io::Result<()> {
    let watch = || {
        let mut rest = [0; 64];
        while std::io::stdin().read(&mut rest).is_ok_and(|read| read > 0) {}
        std::process::exit(1);
    };
    std::thread::Builder::new().name("stdin".to_owned()).spawn(watch).map(drop)
}

/// Threads for sockets: half of the cores, since the others are for the store, its log and its compactions. A single one runs all
/// tasks in turn, so that answers which come together leave together (docs/performance.md).
fn runtime() -> std::io::Result<Runtime> {
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get() / 2);
    let mut builder = if threads > 1 { Builder::new_multi_thread() } else { Builder::new_current_thread() };
    if threads > 1 {
        builder.worker_threads(threads);
    }
    builder.event_interval(TURNS_BETWEEN_LOOKS).enable_all().thread_name("runtime").build()
}
