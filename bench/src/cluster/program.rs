//! Runs external programs so that none outlives this process.
//!
//! Each program is started with a parent-death signal (`setpriv --pdeathsig`), so the kernel stops it when this process
//! exits, even after SIGKILL.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use tokio::process::Command;

use crate::error::ServerError;

/// Shell script that executes its arguments only if its parent's process id is still `$0`. This closes the race in
/// which the parent exits before the parent-death signal is set, which would leave the program running.
const UNLESS_ORPHANED: &str = r#"[ "$PPID" = "$0" ] && exec "$@""#;
/// Number of bytes from the end of a program's output to show when the program fails.
const TAIL_BYTES: usize = 2_000;

/// An executable, and how to start and stop it.
#[derive(Debug, Clone)]
pub(crate) struct Program {
    pub(super) path: PathBuf,
    /// The user and group id to run as, or `None` for those of this process.
    pub(super) user: Option<u32>,
    pub(super) stop: StopSignal,
    /// Variables to set in addition to those of this process.
    pub(super) environment: Vec<(&'static str, PathBuf)>,
}

/// The signal that stops a program at once.
#[derive(Debug, Clone, Copy)]
pub(super) enum StopSignal {
    Kill,
    /// PostgreSQL's immediate shutdown. SIGKILL would leave its child processes and shared memory behind.
    Quit,
}

impl StopSignal {
    pub(super) const fn signal(self) -> Signal {
        match self {
            Self::Kill => Signal::KILL,
            Self::Quit => Signal::QUIT,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Kill => "KILL",
            Self::Quit => "QUIT",
        }
    }
}

impl Program {
    /// Describes a program that runs as the current user and is stopped with SIGKILL.
    pub(crate) fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), user: None, stop: StopSignal::Kill, environment: Vec::new() }
    }

    /// Returns a command without arguments and without standard input. Dropping its child process kills the process.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", self.stop.name(), "--", "sh", "-c", UNLESS_ORPHANED]);
        command.arg(std::process::id().to_string()).arg(&self.path).stdin(Stdio::null()).kill_on_drop(true);
        command.envs(self.environment.iter().cloned());
        if let Some(user) = self.user {
            // The other user may have no access to the current directory.
            command.uid(user).gid(user).current_dir("/");
        }
        command
    }

    /// Runs the program to completion and returns its standard output. Fails with the end of its output if it exits
    /// with a nonzero status, and kills it after `timeout`.
    pub(crate) async fn output(
        &self,
        arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
        timeout: Duration,
    ) -> Result<String, ServerError> {
        let program = self.path.display().to_string();
        let output = tokio::time::timeout(timeout, self.command().args(arguments).output()).await;
        let output = output.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
        let output = output.map_err(|error| ServerError::System(format!("run {program}"), error))?;
        if !output.status.success() {
            // sysbench writes its errors to standard output.
            let text = if output.stderr.is_empty() { &output.stdout } else { &output.stderr };
            return Err(ServerError::Program { program, status: output.status, output: tail(text) });
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// Returns the end of a program's output, for an error message.
pub(super) fn tail(output: &[u8]) -> String {
    String::from_utf8_lossy(&output[output.len().saturating_sub(TAIL_BYTES)..]).into_owned()
}
