//! `flotilla limits`, for the load harness: parts of a node, each alone. What a node does cannot cost less than they do.
//!
//! They run in this program, and not in the harness, so that compiler, allocator, threads and settings are those of a node.

mod disk;
mod grpc;

use std::future::pending;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use thiserror::Error;
use tokio::net::TcpListener;

use crate::rpc;

/// Options of `flotilla limits`.
#[derive(Debug, Args)]
pub struct MicrobenchArgs {
    #[command(subcommand)]
    part: Part,
}

#[derive(Debug, Subcommand)]
enum Part {
    /// Answer puts, by calls and on streams, and do nothing else for them.
    Grpc {
        /// Where clients connect.
        #[arg(long, value_name = "ADDR")]
        listen: String,
    },
    /// Write to a file, a log and an engine of their own, and tell on a line of JSON each what was done.
    Disk {
        /// An empty directory.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// How many writes share one batch; several numbers are tried one after the other.
        #[arg(long, value_delimiter = ',', default_value = "1,256", value_parser = clap::value_parser!(u16).range(1..=4096))]
        batch_sizes: Vec<u16>,
        /// How long to write, each time.
        #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
        duration: Duration,
    },
}

/// There is nothing to compare with.
#[derive(Debug, Error)]
pub enum MicrobenchError {
    /// A socket or a file failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The log failed.
    #[error(transparent)]
    Log(#[from] flotilla_storage::log::LogFatal),
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] flotilla_storage::engine::EngineError),
}

/// Does what was asked for. Answers calls until the process is ended.
///
/// # Errors
/// See [`MicrobenchError`].
pub async fn run(args: MicrobenchArgs) -> Result<(), MicrobenchError> {
    match args.part {
        Part::Grpc { listen } => {
            rpc::serve(grpc::answer, TcpListener::bind(listen).await?, pending()).await;
            Ok(())
        }
        // Nothing else runs here that a busy thread could hold up.
        Part::Disk { dir, batch_sizes, duration } => disk::measure(&dir, &batch_sizes, duration),
    }
}
