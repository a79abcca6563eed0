//! The options for TLS and connection limits, which every command that listens on ports has.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use humantime::parse_duration;

use super::{ConfigError, GatewayConfig, NodeConfig};
use crate::auth::AllowedHosts;
use crate::listener::ConnectionLimits;

// Not a doc comment, because clap would use it as the description of the command.
#[derive(Debug, Clone, Args)]
#[expect(missing_docs, reason = "see above")]
pub struct ListenerArgs {
    /// Directory with ca.crt, client-ca.crt, node.crt and node.key; see `flotilla cert`. Changed files take effect
    /// without a restart. Either this or --insecure is required.
    #[arg(long, env = "FLOTILLA_CERTS_DIR", value_name = "DIR")]
    pub certs_dir: Option<PathBuf>,
    /// Do not start unless --certs-dir has these comma-separated revocation lists. Set it after the first revocation,
    /// so that a lost file does not let a revoked certificate back in.
    #[arg(long, env = "FLOTILLA_REQUIRE_CRL", value_name = "FILES", value_delimiter = ',')]
    #[arg(value_parser = ["ca.crl", "client-ca.crl"])]
    pub require_crl: Vec<String>,
    /// Run without encryption or authentication: anyone who can reach a port can read and write all data. For trials.
    #[arg(long, env = "FLOTILLA_INSECURE")]
    pub insecure: bool,
    /// Maximum number of client connections, of which one user gets at most 3/4. Default: what the limit on open files
    /// allows, and at most one for each 512KiB of --memory.
    #[arg(long, env = "FLOTILLA_CONNECTIONS_MAX", value_name = "COUNT", help_heading = "Network")]
    pub connections_max: Option<usize>,
    /// Time in which a new connection must complete its TLS and protocol handshakes, on any port.
    #[arg(long, env = "FLOTILLA_HANDSHAKE_TIMEOUT", value_name = "TIME")]
    #[arg(default_value = "10s", value_parser = parse_duration, help_heading = "Network")]
    pub handshake_timeout: Duration,
    /// With --insecure, comma-separated host names under which the HTTP port responds, besides IP addresses, localhost,
    /// the machine's name and the advertised names. Others are rejected, to prevent DNS rebinding. *.example.com and *
    /// are allowed.
    #[arg(long, env = "FLOTILLA_HTTP_ALLOW_HOSTS", value_name = "NAMES", value_delimiter = ',')]
    #[arg(value_parser = host_pattern, help_heading = "Network")]
    pub http_allow_hosts: Vec<String>,
}

fn host_pattern(text: &str) -> Result<String, &'static str> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if text == "*" || text.strip_prefix("*.").unwrap_or(text).chars().all(is_valid) {
        return Ok(text.to_owned());
    }
    Err("expected a host name without a scheme or a port, *.DOMAIN, or *")
}

impl ListenerArgs {
    /// Returns the certificate directory, which is `None` with `--insecure`, and the limits.
    ///
    /// # Errors
    /// Fails unless exactly one of `--certs-dir` and `--insecure` is given, if a required revocation list is
    /// missing, or if a limit is zero.
    pub fn into_parts(self) -> Result<(Option<PathBuf>, ConnectionLimits), ConfigError> {
        let is_present = |file: &String| self.certs_dir.as_ref().is_some_and(|dir| dir.join(file).is_file());
        if let Some(file) = self.require_crl.iter().find(|file| !is_present(file)) {
            return Err(ConfigError::NoRevocationList(file.clone()));
        }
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

impl NodeConfig {
    /// Returns the names under which the HTTP server responds without TLS.
    pub(crate) fn http_hosts(&self) -> AllowedHosts {
        let own = [&self.gateway.http, &self.http_advertise, &self.gateway.advertise, &self.peer_advertise];
        AllowedHosts::new(own.into_iter().flatten().chain(&self.gateway.http_allow_hosts))
    }
}

impl GatewayConfig {
    /// Returns the names under which the HTTP server responds without TLS.
    pub(crate) fn http_hosts(&self) -> AllowedHosts {
        AllowedHosts::new(self.http.iter().chain(&self.advertise).chain(&self.http_allow_hosts))
    }
}
