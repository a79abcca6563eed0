//! Manages the server processes of a local cluster.

use std::fs::OpenOptions;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_client::Discovery;
use flotilla_client::args::SecurityArgs;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpSocket;
use tokio::process::Child;

use super::program::{Program, tail};
use crate::args::ClusterArgs;
use crate::error::ServerError;

/// Timeout of one operation, including retries.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Number of datacenters per cluster, and of nodes unless a scenario chooses more.
pub(crate) const NODES: usize = 3;
/// Timeout for each setup step of [`NODES`] nodes, generous enough for a slow machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time to wait for a killed process to exit. A process that is blocked on disk I/O does not exit immediately.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The listen addresses of one node.
#[derive(Debug, Clone)]
pub(crate) struct Ports {
    pub(crate) client: String,
    pub(crate) peer: String,
    /// Address of the metrics endpoint.
    pub(crate) http: String,
    /// `None` if the node does not serve SQL.
    pub(crate) sql: Option<String>,
    /// Address of etcd's API, if the node is started with it.
    pub(crate) etcd: String,
    /// Sockets that are bound to these addresses but do not listen. They keep the kernel from assigning the ports to
    /// other sockets while the node is not running. The node can bind them too, because both set `SO_REUSEADDR`.
    pub(super) _reservations: Arc<[TcpSocket]>,
}

/// Returns unused addresses for all nodes of a cluster. They stay reserved until their [`Ports`] are dropped.
pub(crate) fn free_ports() -> Result<Vec<Ports>, ServerError> {
    Ok(free_ports_with_sql(NODES)?.into_iter().map(|node| Ports { sql: None, ..node }).collect())
}

/// Returns addresses like [`free_ports`] for `count` nodes, including one for SQL.
pub(super) fn free_ports_with_sql(count: usize) -> Result<Vec<Ports>, ServerError> {
    let nodes = (0..count).map(|_| reserve_ports());
    nodes.collect::<Result<_, _>>().map_err(|error| ServerError::System("find free ports".to_owned(), error))
}

fn reserve_ports() -> std::io::Result<Ports> {
    let mut sockets = Vec::new();
    let mut next = || -> std::io::Result<String> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?.to_string();
        sockets.push(socket);
        Ok(address)
    };
    Ok(Ports {
        client: next()?,
        peer: next()?,
        http: next()?,
        sql: Some(next()?),
        etcd: next()?,
        _reservations: sockets.into(),
    })
}

/// The processes of one cluster. Dropping the value kills them.
pub(crate) struct Servers {
    /// The cluster's name, for log file names and error messages.
    cluster: &'static str,
    program: Program,
    /// Directory of the nodes' log files.
    logs: PathBuf,
    nodes: Vec<Node>,
    /// The certificates of the user `root`, or `None` if the nodes do not use TLS.
    pub(super) certs_dir: Option<PathBuf>,
}

struct Node {
    ports: Ports,
    arguments: Vec<String>,
    /// `None` after [`Servers::kill`] or [`Servers::terminate`], until the node is started again.
    child: Option<Child>,
}

impl Servers {
    /// Starts one `program` process per element of `nodes`, with its output in a file in the directory `logs`.
    pub(crate) fn start(
        cluster: &'static str,
        program: Program,
        nodes: impl IntoIterator<Item = (Ports, Vec<String>)>,
        logs: &Path,
    ) -> Result<Self, ServerError> {
        let mut servers = Self { cluster, program, logs: logs.to_owned(), nodes: Vec::new(), certs_dir: None };
        for (ports, arguments) in nodes {
            servers.nodes.push(Node { ports, arguments, child: None });
            servers.start_node(servers.nodes.len() - 1)?;
        }
        Ok(servers)
    }

    /// Starts a node that is not running.
    pub(crate) fn start_node(&mut self, node: usize) -> Result<(), ServerError> {
        let started = OpenOptions::new().create(true).append(true).open(self.log(node)).and_then(|log| {
            let errors = log.try_clone()?;
            self.program.command().args(&self.nodes[node].arguments).stdout(log).stderr(errors).spawn()
        });
        let failed = |error| ServerError::System(format!("start {}", self.program.path.display()), error);
        self.nodes[node].child = Some(started.map_err(failed)?);
        Ok(())
    }

    /// Returns the number of nodes, including those that are not running.
    pub(crate) const fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Adds a command-line option to all nodes. It takes effect when they are started again.
    pub(crate) fn add_option(&mut self, option: &str) {
        self.nodes.iter_mut().for_each(|node| node.arguments.push(option.to_owned()));
    }

    /// Kills a node with SIGKILL and waits for it to exit.
    pub(crate) async fn kill(&mut self, node: usize) -> Result<(), ServerError> {
        let Some(mut child) = self.nodes[node].child.take() else { return Ok(()) };
        child.kill().await.map_err(|error| ServerError::System("kill a node".to_owned(), error))
    }

    /// Shuts a node down with SIGTERM. Fails unless it exits with status 0 in time.
    pub(crate) async fn terminate(&mut self, node: usize) -> Result<(), ServerError> {
        self.signal(node, Signal::TERM)?;
        let Some(mut child) = self.nodes[node].child.take() else { return Ok(()) };
        match tokio::time::timeout(self.step_timeout(), child.wait()).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(self.exited(node, status)),
            Ok(Err(error)) => Err(ServerError::System("wait for a node to exit".to_owned(), error)),
            Err(_) => Err(self.timed_out("a node has shut down")),
        }
    }

    /// Suspends a node with SIGSTOP, or resumes it if `pause` is false.
    pub(crate) fn pause(&self, node: usize, pause: bool) -> Result<(), ServerError> {
        self.signal(node, if pause { Signal::STOP } else { Signal::CONT })
    }

    fn signal(&self, node: usize, signal: Signal) -> Result<(), ServerError> {
        let id = self.nodes[node].child.as_ref().and_then(pid);
        let signalled = id.map_or(Ok(()), |id| kill_process(id, signal));
        signalled.map_err(|error| ServerError::System("signal a node".to_owned(), error.into()))
    }

    /// Returns the connection options for the running nodes, set to use unary RPCs.
    pub(crate) fn args(&self) -> ClusterArgs {
        let running = || self.nodes.iter().filter(|node| node.child.is_some());
        ClusterArgs {
            discovery: Discovery::Auto,
            url: Vec::new(),
            host: running().map(|node| node.ports.client.clone()).collect(),
            http: running().map(|node| node.ports.http.clone()).collect(),
            server_pids: running().filter_map(|node| node.child.as_ref()?.id()).collect(),
            security: SecurityArgs {
                certs_dir: self.certs_dir.clone(),
                user: "root".to_owned(),
                insecure: self.certs_dir.is_none(),
                ..SecurityArgs::default()
            },
            connections: 1,
            unary: true,
            no_wait: false,
            timeout: TIMEOUT,
            disk: None,
        }
    }

    /// Returns the options like [`Servers::args`], with the addresses of etcd's API.
    pub(crate) fn etcd_args(&self) -> ClusterArgs {
        let running = self.nodes.iter().filter(|node| node.child.is_some());
        ClusterArgs { host: running.map(|node| node.ports.etcd.clone()).collect(), ..self.args() }
    }

    /// Returns the SQL addresses of the nodes that have one.
    pub(crate) fn sql_addresses(&self) -> Vec<String> {
        self.nodes.iter().filter_map(|node| node.ports.sql.clone()).collect()
    }

    /// Polls until `condition` returns true. Fails if a node exits or the step times out. `description` completes
    /// the error message "timed out waiting until ...".
    pub(crate) async fn wait_until<F: Future<Output = bool>>(
        &mut self,
        description: &'static str,
        condition: impl Fn() -> F,
    ) -> Result<(), ServerError> {
        self.wait_for(description, || async { condition().await.then_some(()) }).await
    }

    /// Polls like [`Servers::wait_until`] until `poll` returns a value, and returns that value.
    pub(crate) async fn wait_for<T, F: Future<Output = Option<T>>>(
        &mut self,
        description: &'static str,
        poll: impl Fn() -> F,
    ) -> Result<T, ServerError> {
        let began = Instant::now();
        loop {
            if let Some(value) = poll().await {
                return Ok(value);
            }
            self.check_alive()?;
            if began.elapsed() > self.step_timeout() {
                return Err(self.timed_out(description));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a node has exited without being killed. Call this after each measurement too: the SDK fails over to
    /// other nodes, so a crash need not cause any failed operation.
    pub(crate) fn check_alive(&mut self) -> Result<(), ServerError> {
        for node in 0..self.nodes.len() {
            let Some(child) = &mut self.nodes[node].child else { continue };
            let failed = |error| ServerError::System("check the status of a node".to_owned(), error);
            if let Some(status) = child.try_wait().map_err(failed)? {
                return Err(self.exited(node, status));
            }
        }
        Ok(())
    }

    fn exited(&self, node: usize, status: ExitStatus) -> ServerError {
        let log = tail(&std::fs::read(self.log(node)).unwrap_or_default());
        ServerError::Exited { cluster: self.cluster, number: node + 1, status, log }
    }

    const fn timed_out(&self, condition: &'static str) -> ServerError {
        ServerError::Timeout { cluster: self.cluster, condition, timeout: self.step_timeout() }
    }

    /// Returns the timeout for a setup step. More nodes on the same machine take longer.
    const fn step_timeout(&self) -> Duration {
        STEP_TIMEOUT.saturating_mul(self.nodes.len().div_ceil(NODES) as u32)
    }

    fn log(&self, node: usize) -> PathBuf {
        self.logs.join(format!("{}-{}.log", self.cluster, node + 1))
    }
}

/// Returns the process id of `child`, or `None` if it has exited and been reaped.
fn pid(child: &Child) -> Option<Pid> {
    Pid::from_raw(child.id()?.cast_signed())
}

/// Kills all nodes and waits for them to exit, so that they do not write to the directory while it is being removed.
impl Drop for Servers {
    fn drop(&mut self) {
        let mut children: Vec<Child> = self.nodes.iter_mut().filter_map(|node| node.child.take()).collect();
        for id in children.iter().filter_map(pid) {
            // The process may already have exited.
            let _ = kill_process(id, self.program.stop.signal());
        }
        let killed = Instant::now();
        for child in &mut children {
            while matches!(child.try_wait(), Ok(None)) && killed.elapsed() < EXIT_TIMEOUT {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }
}
