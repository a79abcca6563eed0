//! The arguments of `flotilla etcd`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::Common;

/// The arguments of `flotilla etcd`.
#[derive(Debug, Clone, Args)]
pub struct Etcd {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: EtcdCommand,
}

/// The subcommands of `flotilla etcd`.
#[derive(Debug, Clone, Subcommand)]
pub enum EtcdCommand {
    /// List the keyspaces.
    Ls,
    /// Delete a keyspace with all its keys and leases. Exits with status 1 if it does not exist.
    ///
    /// Repeating the command continues an interrupted drop. If a node or gateway still has the keyspace in
    /// --etcd-listen, an empty keyspace takes its place.
    Drop {
        /// The name of the keyspace.
        keyspace: String,
        /// Confirm that the data is to be deleted.
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Copy the keys and leases of an etcd cluster into a keyspace that has never been written.
    ///
    /// Keeps revisions, versions and lease ids, but no history. Stop all writers first: the import fails if the
    /// source's revision changes.
    Import(EtcdImportArgs),
}

/// The arguments of `flotilla etcd import`.
#[derive(Debug, Clone, Args)]
pub struct EtcdImportArgs {
    /// Comma-separated client URLs of the source's members, such as https://etcd-1:2379.
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
    pub from: Vec<String>,
    /// The keyspace to fill.
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub keyspace: String,
    /// A PEM file with the CA certificates of the source. Required for https.
    #[arg(long, value_name = "FILE")]
    pub from_cacert: Option<PathBuf>,
    /// A PEM file with a client certificate for the source.
    #[arg(long, value_name = "FILE", requires_all = ["from_key", "from_cacert"])]
    pub from_cert: Option<PathBuf>,
    /// A PEM file with the key of --from-cert.
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    pub from_key: Option<PathBuf>,
    /// A user of the source who may read all keys and leases.
    #[arg(long, value_name = "NAME")]
    pub from_user: Option<String>,
    /// A file with the password of --from-user. Default: prompt for it.
    #[arg(long, value_name = "FILE", requires = "from_user")]
    pub from_password_file: Option<PathBuf>,
}
