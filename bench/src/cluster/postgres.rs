//! Starts a PostgreSQL primary with two synchronous standbys.
//!
//! A commit waits until the primary and either standby have synced it to disk. Like a Flotilla commit, it therefore
//! survives the loss of one of three servers.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::program::{Program, StopSignal};
use super::servers::{NODES, Ports, Servers, free_ports};
use super::sql::{self, DATABASE, USER};
use crate::error::ServerError;

/// The cluster's name in logs and error messages.
pub(crate) const NAME: &str = "postgres";
/// The settings of all three servers that affect performance or durability. All others have their defaults.
pub(crate) const SETTINGS: [&str; 6] = [
    "fsync=on",
    "synchronous_commit=on",
    "synchronous_standby_names=ANY 1 (server2, server3)",
    "shared_buffers=1GB",
    // With the default, sysbench fails at SERIALIZABLE with "out of shared memory".
    "max_pred_locks_per_transaction=4096",
    // With the default of 1 GB, the load could cause a checkpoint during a measurement.
    "max_wal_size=8GB",
];
/// The user and group id of `nobody`. PostgreSQL does not run as root.
const NOBODY: u32 = 65_534;
/// Debian installs each major version in `<version>/bin` below this directory, which is not in `PATH`.
const DEBIAN_VERSIONS: &str = "/usr/lib/postgresql";
/// The default of `max_connections`, to which the benchmark's clients are added.
const SPARE_CONNECTIONS: u32 = 100;
const SETUP_TIMEOUT: Duration = Duration::from_secs(300);

/// The location of PostgreSQL's programs.
pub(crate) struct Installation {
    /// Empty if the programs are in `PATH`.
    bin: PathBuf,
}

impl Installation {
    /// Uses `bin` if it is given, otherwise the newest server that Debian's packages have installed, and otherwise
    /// `PATH`. Does not check that the programs exist.
    pub(crate) fn find(bin: Option<&Path>) -> std::io::Result<Self> {
        let newest = || {
            let versions = fs::read_dir(DEBIAN_VERSIONS)
                .ok()?
                .flatten()
                .filter_map(|entry| Some((entry.file_name().to_str()?.parse::<u32>().ok()?, entry.path().join("bin"))));
            versions.filter(|(_, bin)| bin.join("postgres").exists()).max().map(|(_, bin)| bin)
        };
        Ok(Self { bin: bin.map(std::path::absolute).transpose()?.or_else(newest).unwrap_or_default() })
    }

    pub(crate) fn path(&self, program: &str) -> PathBuf {
        self.bin.join(program)
    }

    /// Starts the servers with their data in `dir`, and waits until both standbys take part in commits. The primary is
    /// the only server with a SQL address, and accepts at least `clients` connections.
    pub(crate) async fn start(&self, dir: &Path, clients: u32) -> Result<Servers, ServerError> {
        let user = rustix::process::geteuid().is_root().then_some(NOBODY);
        let data = self.create_data_directories(dir, user).await?;
        let ports = free_ports()?;
        let primary = ports[0].client.clone();
        let nodes = ports.into_iter().zip(&data).enumerate().map(|(n, (node, data))| {
            let arguments = server_arguments(n, data, &node.client, &primary, clients);
            (Ports { sql: (n == 0).then(|| primary.clone()), ..node }, arguments)
        });
        let postgres = Program { user, stop: StopSignal::Quit, ..Program::new(self.path("postgres")) };
        let mut servers = Servers::start(NAME, postgres, nodes, dir)?;
        wait_for_quorum(&mut servers).await?;
        let session = sql::connect(NAME, &primary, "postgres").await?;
        let create = format!("CREATE DATABASE {DATABASE}");
        sql::run(NAME, &create, session.script(&create)).await?;
        Ok(servers)
    }

    /// Creates the data directories, owned by `user`, and returns them with the primary's first.
    async fn create_data_directories(&self, dir: &Path, user: Option<u32>) -> Result<Vec<String>, ServerError> {
        let failed = |error| ServerError::System(format!("prepare {} for PostgreSQL", dir.display()), error);
        let data: Vec<String> = (1..=NODES).map(|n| dir.join(format!("{NAME}-{n}")).display().to_string()).collect();
        let primary = data[0].as_str();
        fs::set_permissions(dir, Permissions::from_mode(0o755)).map_err(failed)?;
        fs::create_dir(primary).and_then(|()| chown(primary, user, user)).map_err(failed)?;
        // The C locale compares text by bytes, as Flotilla does.
        let options = [primary, "--username", USER, "--auth=trust", "--encoding=UTF8", "--locale=C", "--no-sync"];
        Program { user, ..Program::new(self.path("initdb")) }.output(options, SETUP_TIMEOUT).await?;
        for standby in &data[1..] {
            // A copy of a server that was shut down cleanly is a valid base backup.
            Program::new("cp").output(["-a", primary, standby], SETUP_TIMEOUT).await?;
            fs::write(Path::new(standby).join("standby.signal"), "").map_err(failed)?;
        }
        Ok(data)
    }
}

/// Returns the command line of the server at position `n`. Position 0 is the primary.
fn server_arguments(n: usize, data: &str, address: &str, primary: &str, clients: u32) -> Vec<String> {
    let (host, port) = address.rsplit_once(':').expect("a socket address has a port");
    let own = [
        format!("listen_addresses={host}"),
        format!("port={port}"),
        "unix_socket_directories=".to_owned(),
        format!("max_connections={}", clients + SPARE_CONNECTIONS),
        // A standby reports this name to the primary, which looks for it in `synchronous_standby_names`.
        format!("cluster_name=server{}", n + 1),
        // The primary ignores the next two settings. The slot keeps the WAL that a lagging standby still needs.
        format!("primary_conninfo=postgresql://{USER}@{primary}"),
        "wal_receiver_create_temp_slot=on".to_owned(),
        // Flotilla does not log serialization failures either.
        "log_min_messages=log".to_owned(),
    ];
    let settings = SETTINGS.into_iter().map(str::to_owned).chain(own).map(|setting| format!("--{setting}"));
    ["-D".to_owned(), data.to_owned()].into_iter().chain(settings).collect()
}

/// Waits until both standbys are connected as candidates for a commit's quorum. Fails if that does not happen.
pub(crate) async fn wait_for_quorum(servers: &mut Servers) -> Result<(), ServerError> {
    const STANDBYS: &str =
        "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'";
    let primary = &servers.sql_addresses()[0];
    let standbys = || async {
        let session = sql::connect(NAME, primary, "postgres").await?;
        sql::run(NAME, STANDBYS, session.integer(STANDBYS)).await
    };
    let both = || async { standbys().await.is_ok_and(|count| count == 2) };
    servers.wait_until("pg_stat_replication reports `quorum` for both standbys", both).await
}
