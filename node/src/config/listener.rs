//! The options for TLS and connection limits, which every command that listens on ports has.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use humantime::parse_duration;

use super::ConfigError;
use crate::listener::ConnectionLimits;

// Not a doc comment, because clap would use it as the description of the command.
#[derive(Debug, Clone, Args)]
#[expect(missing_docs, reason = "see above")]
pub struct ListenerArgs {
    /// Directory with ca.crt, client-ca.crt, node.crt and node.key; see `flotilla cert`. Changed files take effect
    /// without a restart. Either this or --insecure is required.
    #[arg(long, env = "FLOTILLA_CERTS_DIR", value_name = "DIR")]
    pub certs_dir: Option<PathBuf>,
    /// Run without encryption or authentication: anyone who can reach a port can read and write all data. For trials.
    #[arg(long, env = "FLOTILLA_INSECURE")]
    pub insecure: bool,
    /// Maximum number of client connections. Default: what the limit on open files allows.
    #[arg(long, env = "FLOTILLA_CONNECTIONS_MAX", value_name = "COUNT", help_heading = "Network")]
    pub connections_max: Option<usize>,
    /// Time in which a new connection must complete its TLS and protocol handshakes, on any port.
    #[arg(long, env = "FLOTILLA_HANDSHAKE_TIMEOUT", value_name = "TIME")]
    #[arg(default_value = "10s", value_parser = parse_duration, help_heading = "Network")]
    pub handshake_timeout: Duration,
}

impl ListenerArgs {
    /// Returns the certificate directory, which is `None` with `--insecure`, and the limits.
    ///
    /// # Errors
    /// Fails unless exactly one of `--certs-dir` and `--insecure` is given, or if a limit is zero.
    pub fn into_parts(self) -> Result<(Option<PathBuf>, ConnectionLimits), ConfigError> {
        let limits = ConnectionLimits { clients_max: self.connections_max, handshake_timeout: self.handshake_timeout };
        match (&self.certs_dir, self.insecure) {
            (None, false) => Err(ConfigError::NoCertificates),
            (Some(_), true) => Err(ConfigError::InsecureWithCertificates),
            _ if limits.clients_max == Some(0) => Err(ConfigError::Zero("connections-max")),
            _ if limits.handshake_timeout.is_zero() => Err(ConfigError::Zero("handshake-timeout")),
            _ => Ok((self.certs_dir, limits)),
        }
    }
}
