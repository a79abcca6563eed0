//! The parts of the `flotilla` binary that are clients of a cluster: the client commands, the SQL shell and the demo.
//!
//! They reach a cluster only through its public gRPC and SQL ports. `node/src/main.rs` embeds their arguments in its
//! parser, and is the only part of the server that may import this crate.
//!
//! ```text
//!  args ─► commands ─► flotilla-client ─► cluster
//!              └─► output, progress, failure ─► terminal
//! ```
//!
//! - [`Command`] lists the client commands, and [`run`] runs one.
//! - [`shell`] is `flotilla sql` and `flotilla migrate`.
//! - [`demo`] is `flotilla demo`, which starts its nodes as child processes.

#![warn(clippy::print_stderr)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod args;
mod commands;
pub mod demo;
mod encoding;
mod failure;
mod output;
mod progress;
pub mod shell;

pub use args::{Cert, Command, Common};
#[cfg(any(test, feature = "fuzzing"))]
pub use commands::fuzz;
pub use commands::{Planner, execute, run, run_cert};
pub use failure::{Failure, Outcome};
