//! The `flotilla` binary in a child process: nodes, gateways and client commands.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};

use futures::future::BoxFuture;
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use serde_json::Value;
use tempfile::NamedTempFile;

use super::secure::Certs;
use super::{eventually, http_get, ports, soon};

pub const BINARY: &str = env!("CARGO_BIN_EXE_flotilla");
/// The number of log lines of each process that a failed test prints.
const LOG_TAIL_LINES: usize = 30;

/// Runs a client command against `host`. Returns the exit code, and standard error followed by standard output.
pub async fn flotilla(host: SocketAddr, line: &str) -> (i32, String) {
    let output = client_command(host, line).await;
    (output.status.code().unwrap(), String::from_utf8([output.stderr, output.stdout].concat()).unwrap())
}

/// Runs a client command against `host`, with a long timeout unless `line` sets one.
pub fn client_command(host: SocketAddr, line: &str) -> BoxFuture<'_, Output> {
    let mut command = tokio::process::Command::new(BINARY);
    command.args(line.split(' ')).args(["--insecure", "--host", &host.to_string()]).kill_on_drop(true);
    command.args((!line.contains("--timeout")).then_some("--timeout=60s"));
    Box::pin(async move { soon(line, command.output()).await.unwrap() })
}

/// The command line of a server. By default, it is insecure and logs JSON. All processes of one builder and its clones
/// have the same reserved ports, so a second start is a restart at the same addresses.
#[derive(Clone)]
pub struct ProcessBuilder {
    subcommand: &'static str,
    /// The options by name, without the dashes. A flag has no value.
    options: BTreeMap<&'static str, Option<String>>,
    variables: BTreeMap<&'static str, String>,
    open_files: Option<usize>,
}

impl ProcessBuilder {
    fn new(subcommand: &'static str) -> Self {
        // With `--until-stdin-closes`, the server exits even if the test program is killed.
        let options = BTreeMap::from([("insecure", None), ("until-stdin-closes", None)]);
        let builder = Self { subcommand, options, variables: BTreeMap::new(), open_files: None };
        builder.option("log-format", "json").option("listen", ports::reserve()).option("http", ports::reserve())
    }

    /// Sets `--name=value`, in place of any earlier value.
    pub fn option(mut self, name: &'static str, value: impl Display) -> Self {
        self.options.insert(name, Some(value.to_string()));
        self
    }

    pub fn without(mut self, name: &str) -> Self {
        self.options.remove(name);
        self
    }

    pub fn certs(self, certs: &Certs) -> Self {
        self.without("insecure").option("certs-dir", certs.dir.display())
    }

    pub fn env(mut self, name: &'static str, value: &str) -> Self {
        self.variables.insert(name, value.to_owned());
        self
    }

    /// Sets the soft and the hard limit on open files.
    pub fn open_files(self, limit: usize) -> Self {
        Self { open_files: Some(limit), ..self }
    }

    /// Starts the server, and waits until it listens on its ports.
    pub async fn start(&self) -> Process {
        let process = self.spawn();
        process.wait_for_text(" is listening").await;
        process
    }

    /// Starts the server without waiting for it.
    pub fn spawn(&self) -> Process {
        self.spawn_with_stderr(None)
    }

    /// Starts the server without waiting for it. If `stderr` is given, it receives the log instead of [`Process`].
    pub fn spawn_with_stderr(&self, stderr: Option<Stdio>) -> Process {
        let limit = self.open_files.map(|limit| format!("ulimit -n {limit} &&")).unwrap_or_default();
        let mut command = Command::new("sh");
        // Ignore SIGXFSZ, so that `Process::break_disk` makes a write fail instead of killing the process.
        command.args(["-c", &format!("trap '' XFSZ; {limit} exec \"$@\""), "sh", BINARY, self.subcommand]);
        for (name, value) in &self.options {
            command.arg(value.as_ref().map_or_else(|| format!("--{name}"), |value| format!("--{name}={value}")));
        }
        command.env_remove("FLOTILLA_INSECURE").env_remove("RUST_LOG").envs(&self.variables);
        let log = NamedTempFile::new().unwrap();
        let to_log = || Stdio::from(log.as_file().try_clone().unwrap());
        command.stdin(Stdio::piped()).stdout(to_log()).stderr(stderr.unwrap_or_else(to_log));
        Process { child: RefCell::new(command.spawn().unwrap()), log, builder: self.clone() }
    }
}

/// One run of a server, with its standard output and standard error in one log. Dropping the value kills the process.
///
/// A server writes its log in order but in the background, so a response can arrive before the request's log line. Wait
/// for a line that must appear, and use [`Self::final_log`] to show that one does not.
pub struct Process {
    child: RefCell<Child>,
    log: NamedTempFile,
    builder: ProcessBuilder,
}

impl Process {
    /// Returns a builder for `flotilla start`.
    pub fn node(store: &Path) -> ProcessBuilder {
        let builder = ProcessBuilder::new("start").option("store", store.display());
        builder.option("peer-listen", ports::reserve()).option("disk-reserve", "16MiB")
    }

    /// Returns a builder for `flotilla start-single-node`, with its defaults for security and disk space.
    pub fn single_node(store: &Path) -> ProcessBuilder {
        let builder = ProcessBuilder::new("start-single-node").without("insecure").option("store", store.display());
        builder.option("peer-listen", ports::reserve()).option("sql-listen", ports::reserve())
    }

    /// Returns a builder for `flotilla gateway`.
    pub fn gateway(join: &str) -> ProcessBuilder {
        ProcessBuilder::new("gateway").option("join", join)
    }

    pub fn client_address(&self) -> SocketAddr {
        self.address("listen")
    }

    pub fn peer_address(&self) -> SocketAddr {
        self.address("peer-listen")
    }

    pub fn http_address(&self) -> SocketAddr {
        self.address("http")
    }

    fn address(&self, option: &str) -> SocketAddr {
        self.builder.options[option].as_ref().unwrap().parse().unwrap()
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.child.borrow())
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    /// Makes the node's next write to its Raft log fail. The limit still allows writing a fault marker.
    pub fn break_disk(&self) {
        prlimit(Some(self.pid()), Resource::Fsize, Rlimit { current: Some(512), maximum: Some(512) }).unwrap();
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn status(&self) -> Option<ExitStatus> {
        self.child.borrow_mut().try_wait().unwrap()
    }

    async fn exited(&self) -> ExitStatus {
        eventually("the process to exit", async || self.status()).await
    }

    /// Waits until the process exits, checks its exit code, and returns its complete log.
    pub async fn expect_exit(&self, code: i32) -> String {
        assert_eq!(self.exited().await.code(), Some(code));
        self.log_so_far()
    }

    /// Shuts the server down gracefully.
    pub async fn stop(&self) {
        self.signal(Signal::TERM);
        self.expect_exit(0).await;
    }

    pub async fn kill(&self) {
        self.signal(Signal::KILL);
        self.exited().await;
    }

    /// Makes the process flush its log and exit without a shutdown. Returns the complete log.
    pub async fn final_log(&self) -> String {
        self.child.borrow_mut().stdin = None;
        self.exited().await;
        self.log_so_far()
    }

    /// Returns the log, which is complete only up to the last line that the test has waited for.
    pub fn log_so_far(&self) -> String {
        // The last character may be incomplete.
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap()).into_owned()
    }

    /// Waits until the log contains `text`, and returns the log.
    pub async fn wait_for_text(&self, text: &str) -> String {
        self.wait_for_log(text, &|log| log.contains(text).then_some(log)).await
    }

    /// Waits for the first JSON line that satisfies `condition`.
    pub async fn wait_for_line(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        self.wait_for_log(what, &|log| json_lines(&log).find(&condition)).await
    }

    /// Waits for the first JSON line whose message starts with `start`.
    pub async fn wait_for_message(&self, start: &str) -> Value {
        self.wait_for_line(start, |line| message(line).starts_with(start)).await
    }

    async fn wait_for_log<T>(&self, what: &str, find: &dyn Fn(String) -> Option<T>) -> T {
        let poll = async || {
            // Read the status first, because the process may write the line just before it exits.
            let (status, found) = (self.status(), find(self.log_so_far()));
            assert!(found.is_some() || status.is_none(), "the process exited ({status:?}) without logging: {what}");
            found
        };
        eventually(what, poll).await
    }

    /// Scrapes the metrics of an insecure server.
    pub async fn metrics(&self) -> String {
        http_get(self.http_address(), "/metrics").await.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    /// Returns the current value of a counter or an integer gauge, if the server exports it.
    pub async fn metric(&self, series: &str) -> Option<u64> {
        self.metrics().await.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
    }

    /// Waits until the value of a counter or an integer gauge satisfies `condition`.
    pub async fn wait_for_metric(&self, series: &str, condition: fn(u64) -> bool) {
        eventually(series, async || self.metric(series).await.filter(|value| condition(*value))).await;
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Wait for the exit, because the test is about to remove the store's directory.
        let _ = self.child.get_mut().kill();
        let _ = self.child.get_mut().wait();
        if std::thread::panicking() {
            let log = self.log_so_far();
            let tail: Vec<_> = log.lines().skip(log.lines().count().saturating_sub(LOG_TAIL_LINES)).collect();
            eprintln!("the end of the log of {:?}:\n{}", self.builder.options, tail.join("\n"));
        }
    }
}

/// Parses the lines of a log that are complete JSON documents.
pub fn json_lines(log: &str) -> impl Iterator<Item = Value> {
    log.lines().filter_map(|line| serde_json::from_str(line).ok())
}

pub fn message(line: &Value) -> &str {
    line["fields"]["message"].as_str().unwrap_or_default()
}
