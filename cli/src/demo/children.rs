//! Runs the demo's nodes as child processes of the same binary.
//!
//! Each child exits when its standard input closes, and the demo holds the other end of that pipe. No node outlives the
//! demo, even if the demo is killed.

use std::fs::OpenOptions;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use flotilla_proxy::{Mesh, Proxies};
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::process::{Child, Command};

use super::{DemoError, POLL_INTERVAL};

/// Time allowed for a graceful shutdown before a node is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of log lines to show when a node exits unexpectedly.
const LOG_TAIL_LINES: usize = 5;
/// The localities of the nodes without `--regions`, which are assigned in turn.
pub(super) const DATACENTERS: [&str; 3] = ["dc=east", "dc=central", "dc=west"];

/// A node process could not be started, or exited unexpectedly.
#[derive(Debug, Error)]
pub enum ChildError {
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    System {
        /// The operation that failed.
        action: &'static str,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A node exited unexpectedly.
    #[error("node {name} exited unexpectedly ({status}); the end of its log:\n{log_tail}")]
    Exited {
        /// The node's datacenter and client port.
        name: String,
        /// Exit status of the process.
        status: std::process::ExitStatus,
        /// The last lines of the node's log, copied because the temporary directory is about to be removed.
        log_tail: String,
    },
}

fn system(action: &'static str) -> impl Fn(std::io::Error) -> ChildError {
    move |source| ChildError::System { action, source }
}

/// Returns the locality of node `n`.
pub(super) const fn datacenter(n: usize) -> &'static str {
    DATACENTERS[n % DATACENTERS.len()]
}

/// The client, peer, HTTP and SQL addresses of one node.
struct Ports {
    client: String,
    peer: String,
    http: String,
    sql: String,
    /// Sockets that are bound to these addresses but do not listen. They keep the kernel from assigning the ports to
    /// other sockets while the node is not running. The node can bind them too, because both set `SO_REUSEADDR`.
    _reservations: Vec<TcpSocket>,
}

/// The node processes of the demo.
pub(super) struct Children {
    dir: PathBuf,
    ports: Vec<Ports>,
    localities: Vec<String>,
    /// The address at which the other nodes reach each node.
    advertised: Vec<String>,
    _proxies: Proxies,
    /// The client address of each node.
    clients: Vec<String>,
    /// The process of each node, or `None` while the node is killed.
    children: Vec<Option<Child>>,
}

impl Children {
    /// Starts a node in each locality and waits until each accepts connections. With a `mesh`, the nodes reach each
    /// other through its links.
    pub(super) async fn start(dir: &Path, localities: Vec<String>, mesh: Option<&Mesh>) -> Result<Self, DemoError> {
        let count = localities.len();
        let ports: std::io::Result<Vec<_>> = (0..count).map(|_| reserve_ports()).collect();
        let ports = ports.map_err(system("find free ports"))?;
        let clients = ports.iter().map(|ports| ports.client.clone()).collect();
        let mut advertised: Vec<_> = ports.iter().map(|ports| ports.peer.clone()).collect();
        let mut proxies = Proxies::default();
        if let Some(mesh) = mesh {
            advertised = proxies.start_mesh(mesh, &advertised).await.map_err(system("start a proxy for a node"))?;
        }
        let dir = dir.to_owned();
        let mut nodes = Self { dir, ports, localities, advertised, _proxies: proxies, clients, children: Vec::new() };
        for n in 0..count {
            let child = nodes.spawn(n)?;
            nodes.children.push(Some(child));
        }
        for n in 0..count {
            nodes.wait_listening(n).await?;
        }
        Ok(nodes)
    }

    pub(super) fn client_addresses(&self) -> &[String] {
        &self.clients
    }

    pub(super) fn http_addresses(&self) -> Vec<&str> {
        self.ports.iter().map(|ports| ports.http.as_str()).collect()
    }

    /// Returns the console of the second node if there is one, because the demo kills the first.
    pub(super) fn console_url(&self) -> String {
        format!("http://{}/", self.ports.get(1).unwrap_or(&self.ports[0]).http)
    }

    pub(super) fn sql_addresses(&self) -> Vec<&str> {
        self.ports.iter().map(|ports| ports.sql.as_str()).collect()
    }

    /// Returns the name of a node's store and log, such as `east-40123`: its datacenter and client port, which
    /// `flotilla node ls` shows. A number would be mistaken for the node id, which depends on the order of joining.
    fn name(&self, n: usize) -> String {
        let datacenter = self.localities[n].rsplit('=').next().unwrap_or_default();
        format!("{datacenter}-{}", self.ports[n].client.rsplit(':').next().unwrap_or_default())
    }

    fn log(&self, n: usize) -> PathBuf {
        self.dir.join(format!("{}.log", self.name(n)))
    }

    fn spawn(&self, n: usize) -> Result<Child, ChildError> {
        let program = std::env::current_exe().map_err(system("locate the flotilla binary"))?;
        let log =
            OpenOptions::new().create(true).append(true).open(self.log(n)).map_err(system("open a node's log"))?;
        let errors = log.try_clone().map_err(system("open a node's log"))?;
        let ports = &self.ports[n];
        let mut command = Command::new(program);
        // The user's environment may name the certificates of another cluster, which conflict with `--insecure`.
        command
            .env_remove("FLOTILLA_CERTS_DIR")
            .arg("start")
            .args(["--insecure", "--until-stdin-closes", "--cache", "64MiB", "--disk-reserve", "256MiB"])
            .arg("--store")
            .arg(self.dir.join(self.name(n)))
            .args(["--listen", &ports.client, "--peer-listen", &ports.peer, "--http", &ports.http])
            .args(["--sql-listen", &ports.sql, "--peer-advertise", &self.advertised[n]])
            .args(["--join", &self.advertised.join(","), "--locality", &self.localities[n]])
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(errors)
            // A separate process group keeps Ctrl-C from reaching the nodes. The demo stops them itself.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(system("start a node"))
    }

    /// Waits until node `n` accepts connections on its client port.
    async fn wait_listening(&mut self, n: usize) -> Result<(), DemoError> {
        let started = Instant::now();
        while TcpStream::connect(&self.ports[n].client).await.is_err() {
            self.check(n)?;
            if started.elapsed() > super::STEP_TIMEOUT {
                return Err(DemoError::Timeout(format!("node {} to listen", self.name(n))));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Fails if node `n` has exited without being killed by the demo.
    fn check(&mut self, n: usize) -> Result<(), ChildError> {
        let Some(child) = &mut self.children[n] else { return Ok(()) };
        let Some(status) = child.try_wait().map_err(system("check a node's process"))? else { return Ok(()) };
        let log = std::fs::read_to_string(self.log(n)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let log_tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
        Err(ChildError::Exited { name: self.name(n), status, log_tail })
    }

    /// Fails if any node has exited without being killed by the demo.
    pub(super) fn check_all(&mut self) -> Result<(), ChildError> {
        (0..self.children.len()).try_for_each(|n| self.check(n))
    }

    /// Waits until node `n` passes its health check.
    async fn wait_healthy(&mut self, n: usize, timeout: Duration) -> Result<(), DemoError> {
        let started = Instant::now();
        while !healthy(&self.ports[n].http).await {
            self.check(n)?;
            if started.elapsed() > timeout {
                return Err(DemoError::Timeout(format!("node {} to pass its health check", self.name(n))));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until all nodes pass their health checks.
    pub(super) async fn wait_all_healthy(&mut self, timeout: Duration) -> Result<(), DemoError> {
        for n in 0..self.ports.len() {
            self.wait_healthy(n, timeout).await?;
        }
        Ok(())
    }

    /// Returns the nodes whose locality has `tier`, such as `dc=east`.
    fn select(&self, tier: &str) -> Vec<usize> {
        (0..self.localities.len()).filter(|&n| self.localities[n].split(',').any(|own| own == tier)).collect()
    }

    /// Kills the nodes whose locality has `tier` with SIGKILL, and waits until they have exited. Returns their number.
    pub(super) async fn kill(&mut self, tier: &str) -> Result<usize, ChildError> {
        let mut victims: Vec<Child> = self.select(tier).into_iter().filter_map(|n| self.children[n].take()).collect();
        // Signal all of them first, so that none takes over from another.
        victims.iter_mut().try_for_each(Child::start_kill).map_err(system("kill a node"))?;
        for child in &mut victims {
            child.wait().await.map_err(system("kill a node"))?;
        }
        Ok(victims.len())
    }

    /// Restarts the killed nodes whose locality has `tier` on their stores, and waits until they accept connections.
    pub(super) async fn restart(&mut self, tier: &str) -> Result<(), DemoError> {
        for n in self.select(tier) {
            if self.children[n].is_none() {
                self.children[n] = Some(self.spawn(n)?);
            }
        }
        for n in self.select(tier) {
            self.wait_listening(n).await?;
        }
        Ok(())
    }

    /// Stops all nodes with SIGTERM, and kills those that do not exit within `STOP_TIMEOUT`.
    pub(super) async fn stop(&mut self) {
        for child in self.children.iter().flatten() {
            let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(rustix::process::Pid::from_raw);
            if let Some(pid) = pid {
                // The process may have exited already.
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            }
        }
        for child in self.children.iter_mut().flatten() {
            if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
                let _ = child.kill().await;
            }
        }
    }
}

/// Picks free ports for one node, which stay reserved until the result is dropped.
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
    Ok(Ports { client: next()?, peer: next()?, http: next()?, sql: next()?, _reservations: sockets })
}

/// Returns whether `/readyz` responds with status 200.
async fn healthy(address: &str) -> bool {
    let poll = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        stream.take(4096).read_to_string(&mut response).await?;
        std::io::Result::Ok(response)
    };
    match tokio::time::timeout(Duration::from_secs(2), poll).await {
        Ok(Ok(response)) => response.split_whitespace().nth(1) == Some("200"),
        _ => false,
    }
}
