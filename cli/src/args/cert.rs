//! The arguments of `flotilla cert`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};

/// The arguments of `flotilla cert`.
#[derive(Debug, Clone, Args)]
pub struct Cert {
    /// Print JSON, one document per line, instead of text.
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    pub command: CertCommand,
}

/// The subcommands of `flotilla cert`.
#[derive(Debug, Clone, Subcommand)]
pub enum CertCommand {
    /// Create the CA for nodes and the CA for clients. An existing CA is never overwritten.
    CreateCa {
        #[command(flatten)]
        ca: CaDir,
        /// How long the CAs are valid.
        #[arg(long, default_value = "10y", value_name = "TIME", value_parser = lifetime)]
        lifetime: Duration,
        /// Succeed without a change if the CAs exist and have not expired.
        #[arg(long)]
        if_missing: bool,
    },
    /// Create the certificate of a node or gateway, and copy the CA certificates next to it.
    CreateNode {
        #[command(flatten)]
        issue: Issue,
        /// Every DNS name and IP address through which clients and other nodes connect, including those of load
        /// balancers. Wildcards such as *.db.example.com are allowed. localhost, 127.0.0.1 and ::1 are always included.
        #[arg(value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Create the certificate of a user, and copy the node CA certificate next to it.
    CreateClient {
        #[command(flatten)]
        issue: Issue,
        /// The user name. Users other than root and metrics must also be created with `flotilla user create`.
        user: String,
    },
    /// Add a certificate to the revocation list of its CA. It is rejected once `trust` has copied the list.
    #[command(group = ArgGroup::new("certificate").args(["file", "node_serial", "client_serial"]).required(true))]
    Revoke {
        #[command(flatten)]
        ca: CaDir,
        /// The certificate of a node, gateway or user.
        file: Option<PathBuf>,
        /// Instead of a file, the serial number of a node's or gateway's certificate.
        #[arg(long, value_name = "HEX")]
        node_serial: Option<String>,
        /// Instead of a file, the serial number of a user's certificate, which the audit log has for each login.
        #[arg(long, value_name = "HEX")]
        client_serial: Option<String>,
    },
    /// List the certificates and revocation lists in a directory, with their expiry times.
    #[command(alias = "ls")]
    List {
        #[command(flatten)]
        certs: CertsDir,
    },
    /// Create new CAs that sign from now on. The old ones stay trusted until `retire-ca`.
    RotateCa {
        #[command(flatten)]
        ca: CaDir,
        /// How long the new CAs are valid.
        #[arg(long, default_value = "10y", value_name = "TIME", value_parser = lifetime)]
        lifetime: Duration,
    },
    /// Remove the old CAs from the CA directory, once all certificates have been issued again.
    RetireCa {
        #[command(flatten)]
        ca: CaDir,
    },
    /// Copy the current CA certificates and revocation lists to the certificate directory of a node or client.
    Trust {
        #[command(flatten)]
        ca: CaDir,
        #[command(flatten)]
        certs: CertsDir,
    },
}

/// The location of the CAs.
#[derive(Debug, Clone, Args)]
pub struct CaDir {
    /// Directory with the CA certificates and their keys. Keep it private, and away from the nodes.
    #[arg(long, env = "FLOTILLA_CA_DIR", value_name = "DIR")]
    pub ca_dir: PathBuf,
}

/// The location of the certificates of one node or client.
#[derive(Debug, Clone, Args)]
pub struct CertsDir {
    /// Certificate directory of a node or client.
    #[arg(long, env = "FLOTILLA_CERTS_DIR", value_name = "DIR")]
    pub certs_dir: PathBuf,
}

/// The options for issuing a certificate.
#[derive(Debug, Clone, Args)]
pub struct Issue {
    #[command(flatten)]
    pub ca: CaDir,
    #[command(flatten)]
    pub certs: CertsDir,
    /// How long the certificate is valid. It expires no later than its CA.
    #[arg(long, default_value = "1y", value_name = "TIME", value_parser = lifetime)]
    pub lifetime: Duration,
    /// Replace an existing certificate and key. A running node loads the new ones within seconds.
    #[arg(long, conflicts_with = "if_missing")]
    pub overwrite: bool,
    /// Succeed without a change if the certificate and its key exist. An expired certificate is replaced.
    #[arg(long)]
    pub if_missing: bool,
}

fn lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if lifetime.as_secs() == 0 { Err("must be at least one second".to_owned()) } else { Ok(lifetime) }
}
