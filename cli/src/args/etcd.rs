//! The arguments of `flotilla etcd`.

use std::path::{Path, PathBuf};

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
    /// Copy the keys and leases of a keyspace, from its etcd port, into an empty etcd cluster.
    ///
    /// Keeps lease ids, but the keys get new revisions and versions. Stop all writers first: the export fails if the
    /// source's revision changes.
    Export(EtcdExportArgs),
}

/// The arguments of `flotilla etcd import`.
#[derive(Debug, Clone, Args)]
pub struct EtcdImportArgs {
    /// The keyspace to fill.
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub keyspace: String,
    #[command(flatten)]
    pub from: EtcdSource,
}

/// The arguments of `flotilla etcd export`.
#[derive(Debug, Clone, Args)]
pub struct EtcdExportArgs {
    #[command(flatten)]
    pub from: EtcdSource,
    #[command(flatten)]
    pub to: EtcdTarget,
}

/// The etcd API that a copy reads.
#[derive(Debug, Clone, Args)]
pub struct EtcdSource {
    /// Comma-separated client URLs of the source's members, such as https://etcd-1:2379.
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
    pub from: Vec<String>,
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

/// The etcd cluster that an export fills.
#[derive(Debug, Clone, Args)]
pub struct EtcdTarget {
    /// Comma-separated client URLs of the target's members.
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
    pub to: Vec<String>,
    /// A PEM file with the CA certificates of the target. Required for https.
    #[arg(long, value_name = "FILE")]
    pub to_cacert: Option<PathBuf>,
    /// A PEM file with a client certificate for the target.
    #[arg(long, value_name = "FILE", requires_all = ["to_key", "to_cacert"])]
    pub to_cert: Option<PathBuf>,
    /// A PEM file with the key of --to-cert.
    #[arg(long, value_name = "FILE", requires = "to_cert")]
    pub to_key: Option<PathBuf>,
    /// A user of the target who may read and write all keys.
    #[arg(long, value_name = "NAME")]
    pub to_user: Option<String>,
    /// A file with the password of --to-user. Default: prompt for it.
    #[arg(long, value_name = "FILE", requires = "to_user")]
    pub to_password_file: Option<PathBuf>,
}

/// The options of an [`EtcdSource`] or an [`EtcdTarget`].
pub(crate) struct EtcdAccess<'a> {
    /// The word for this end of the copy in messages.
    pub(crate) role: &'static str,
    /// The flag with the URLs, which is also the prefix of the other flags.
    pub(crate) flag: &'static str,
    pub(crate) urls: &'a [String],
    pub(crate) cacert: Option<&'a Path>,
    /// A client certificate and its key.
    pub(crate) identity: Option<(&'a Path, &'a Path)>,
    pub(crate) user: Option<&'a str>,
    pub(crate) password_file: Option<&'a Path>,
}

impl EtcdSource {
    pub(crate) fn access(&self) -> EtcdAccess<'_> {
        EtcdAccess {
            role: "source",
            flag: "--from",
            urls: &self.from,
            cacert: self.from_cacert.as_deref(),
            identity: self.from_cert.as_deref().zip(self.from_key.as_deref()),
            user: self.from_user.as_deref(),
            password_file: self.from_password_file.as_deref(),
        }
    }
}

impl EtcdTarget {
    pub(crate) fn access(&self) -> EtcdAccess<'_> {
        EtcdAccess {
            role: "target",
            flag: "--to",
            urls: &self.to,
            cacert: self.to_cacert.as_deref(),
            identity: self.to_cert.as_deref().zip(self.to_key.as_deref()),
            user: self.to_user.as_deref(),
            password_file: self.to_password_file.as_deref(),
        }
    }
}
