//! The options that choose how a client connects, and the arguments of `flotilla cert`.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};
use flotilla_security::password::Password;

use super::password;
use crate::error::Error;
use crate::options::{Options, Security};

/// Whether and how a client uses TLS.
#[derive(Debug, Clone, Default, Args)]
pub struct SecurityArgs {
    /// Directory with the cluster's ca.crt, and the user's client.USER.crt and client.USER.key.
    #[arg(long, env = "FLOTILLA_CERTS_DIR", global = true, value_name = "DIR", help_heading = "Security")]
    pub certs_dir: Option<PathBuf>,
    /// The user to connect as.
    #[arg(long, env = "FLOTILLA_USER", global = true, default_value = "root", value_name = "NAME")]
    #[arg(help_heading = "Security")]
    pub user: String,
    /// Log in with the password in this file instead of a certificate. Default: the variable FLOTILLA_PASSWORD, the
    /// file in FLOTILLA_PASSWORD_FILE, or a prompt if the user has no certificate. For `user create` and
    /// `user set-password`, this file contains the new password instead.
    #[arg(long, global = true, value_name = "FILE", help_heading = "Security")]
    pub password_file: Option<PathBuf>,
    /// The password once it has been read, so that a program with many clients reads it or prompts only once.
    #[arg(skip)]
    pub password: Arc<OnceLock<Password>>,
    /// Connect without TLS, to nodes that run with --insecure.
    #[arg(long, env = "FLOTILLA_INSECURE", global = true, value_parser = BoolishValueParser::new())]
    #[arg(help_heading = "Security")]
    pub insecure: bool,
}

impl SecurityArgs {
    /// Returns the SDK's options for connecting as these options say. May block to read or prompt for a password.
    ///
    /// # Errors
    /// Fails if the password cannot be read, and like [`SecurityArgs::security`].
    pub fn options(&self) -> Result<Options, Error> {
        let security = self.security()?;
        let Some(password) = self.read_password().map_err(|message| Error::Tls { message })? else {
            return Ok(Options::new(security));
        };
        let password = self.password.get_or_init(|| password).clone();
        match security {
            Security::Tls { certs_dir, .. } => Ok(Options::with_password(certs_dir, &self.user, password)),
            Security::Insecure => {
                let message = "a password cannot be used with --insecure: remove --password-file, and unset \
                               FLOTILLA_PASSWORD and FLOTILLA_PASSWORD_FILE";
                Err(Error::Tls { message: message.to_owned() })
            }
        }
    }

    fn read_password(&self) -> Result<Option<Password>, String> {
        let given = match (self.password.get(), &self.password_file) {
            (Some(known), _) => Some(known.clone()),
            (None, Some(file)) => Some(password::from_file(file)?),
            (None, None) => password::from_environment()?,
        };
        let lacks_certificate = |dir: &PathBuf| dir.is_dir() && !dir.join(format!("client.{}.crt", self.user)).exists();
        if given.is_none() && self.certs_dir.as_ref().is_some_and(lacks_certificate) && std::io::stdin().is_terminal() {
            return password::prompt(&format!("Password for {}: ", self.user)).map(Some);
        }
        Ok(given)
    }

    /// Returns the TLS settings for connecting with the user's certificate.
    ///
    /// # Errors
    /// Fails unless exactly one of `--certs-dir` and `--insecure` was given.
    pub fn security(&self) -> Result<Security, Error> {
        let message = match (&self.certs_dir, self.insecure) {
            (Some(dir), false) => return Ok(Security::Tls { certs_dir: dir.clone(), user: Some(self.user.clone()) }),
            (None, true) => return Ok(Security::Insecure),
            (None, false) => {
                "no certificates given: set --certs-dir (FLOTILLA_CERTS_DIR), or pass --insecure \
                 (FLOTILLA_INSECURE=true) if the nodes run without TLS"
            }
            (Some(_), true) => {
                "--certs-dir (FLOTILLA_CERTS_DIR) and --insecure (FLOTILLA_INSECURE) cannot be used together"
            }
        };
        Err(Error::Tls { message: message.to_owned() })
    }
}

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
    /// List the certificates in a directory, with their expiry times.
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
    /// Copy the current CA certificates to the certificate directory of a node or client.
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
