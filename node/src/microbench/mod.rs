//! `flotilla microbench`: measures components of a node in isolation, which gives `flotilla-bench` lower bounds for the
//! cost of an operation.
//!
//! The measurements run in this binary, not in the harness, so that they use the same compiler flags, allocator and
//! runtime as a node.

mod disk;
mod grpc;

use std::future::pending;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use thiserror::Error;

use crate::listener::{ConnectionLimits, FileBudget, Port, Sockets, open_file_limit};
use crate::rpc;

/// Options of `flotilla microbench`.
#[derive(Debug, Args)]
pub struct MicrobenchArgs {
    #[command(subcommand)]
    part: Part,
}

#[derive(Debug, Subcommand)]
enum Part {
    /// Run a gRPC server that acknowledges unary and streamed puts without storing them.
    Grpc {
        /// Address to listen on for client connections.
        #[arg(long, value_name = "ADDR")]
        listen: String,
    },
    /// Measure writes to a plain file, the Raft log and RocksDB. Prints one line of JSON per measurement.
    Disk {
        /// Empty directory for the scratch files.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Comma-separated numbers of writes per batch. Each is measured separately.
        #[arg(long, value_delimiter = ',', default_value = "1,256")]
        #[arg(value_parser = clap::value_parser!(u16).range(1..=4096))]
        batch_sizes: Vec<u16>,
        /// Duration of each measurement.
        #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
        duration: Duration,
    },
}

/// A microbenchmark failed.
#[derive(Debug, Error)]
pub enum MicrobenchError {
    /// A socket or file operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The Raft log failed.
    #[error(transparent)]
    Log(#[from] flotilla_storage::log::LogFatal),
    /// RocksDB failed.
    #[error(transparent)]
    Engine(#[from] flotilla_storage::engine::EngineError),
}

/// Runs the selected microbenchmark. The gRPC server runs until the process is killed.
///
/// # Errors
/// Fails if the address cannot be bound or a write fails.
pub async fn run(args: MicrobenchArgs) -> Result<(), MicrobenchError> {
    match args.part {
        Part::Grpc { listen } => {
            let budget = FileBudget::for_gateway(open_file_limit()).map_err(io::Error::other)?;
            let sockets = Sockets::open(None, ConnectionLimits::default(), budget).await.map_err(io::Error::other)?;
            let buffers = rpc::AdmissionConfig::default().buffers(&flotilla_types::budget::MemoryTotal::default());
            rpc::serve(grpc::handle, sockets.bind(Port::Client, &listen).await?, buffers, pending()).await;
            Ok(())
        }
        // Blocking the runtime is harmless here, because it has no other tasks.
        Part::Disk { dir, batch_sizes, duration } => disk::measure(&dir, &batch_sizes, duration),
    }
}
