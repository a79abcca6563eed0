//! The command line of `flotilla sql`. clap uses the doc comments as `--help` text.

use std::env;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use flotilla_client::Security;
use flotilla_client::args::SecurityArgs;
use flotilla_security::password::Password;
use flotilla_security::tls::{ALPN_SQL, client_config};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

use super::check::CheckArgs;
use super::connection::Target;
use super::error::{Error, with_causes};
use super::output::Format;

const DEFAULT_PORT: u16 = 5432;
pub(super) const DEFAULT_DATABASE: &str = "flotilla";

/// The arguments of `flotilla sql`.
#[derive(Debug, Clone, Args)]
pub struct SqlArgs {
    #[command(flatten)]
    pub(super) connection: ConnectionArgs,
    /// Run these statements as one query, or this backslash command, and exit. May be repeated.
    #[arg(short, long, value_name = "SQL", allow_hyphen_values = true, conflicts_with = "file")]
    pub(super) execute: Vec<String>,
    /// Run the script in this file, or in standard input for `-`, and exit. May be repeated.
    #[arg(short, long)]
    pub(super) file: Vec<PathBuf>,
    /// Output format. Default: table on a terminal, otherwise tsv.
    #[arg(long)]
    format: Option<Format>,
    /// The same as --format json.
    #[arg(long, conflicts_with = "format")]
    json: bool,
    /// Print the duration of each statement, as after \timing.
    #[arg(long)]
    pub(super) timing: bool,
    /// File for the history of interactive sessions. Default: ~/.flotilla_history.
    #[arg(long, env = "FLOTILLA_HISTORY_FILE", value_name = "FILE")]
    history_file: Option<PathBuf>,
    #[command(subcommand)]
    pub(super) command: Option<SqlCommand>,
}

/// The options that say how to connect to the SQL port.
#[derive(Debug, Clone, Args)]
pub(super) struct ConnectionArgs {
    /// SQL addresses (--sql-listen) of nodes or gateways, as comma-separated host[:port]. The first that accepts the
    /// connection is used. Default: the hosts in FLOTILLA_HOST, or else 127.0.0.1, with port 5432.
    #[arg(long, env = "FLOTILLA_SQL_HOST", value_delimiter = ',', value_name = "ADDRS")]
    host: Vec<String>,
    /// Connection URL, such as postgresql://ann@node1:5432/shop. Its parts override --host and --user.
    #[arg(long, env = "FLOTILLA_URL", hide_env_values = true)]
    url: Option<String>,
    /// The database. Default: the one in --url, or else flotilla, or for `migrate` the name of the source.
    #[arg(short, long, env = "FLOTILLA_DATABASE", value_name = "NAME")]
    database: Option<String>,
    /// Timeout for connecting to each address.
    #[arg(long, default_value = "10s", value_name = "TIME", value_parser = humantime::parse_duration)]
    connect_timeout: Duration,
    #[command(flatten)]
    security: SecurityArgs,
}

#[derive(Debug, Clone, Subcommand)]
pub(super) enum SqlCommand {
    /// List the statements of a PostgreSQL dump that Flotilla would reject. Needs no cluster.
    Check(CheckArgs),
}

impl SqlArgs {
    pub(super) fn format(&self) -> Format {
        match self.format {
            Some(format) => format,
            None if self.json => Format::Json,
            None if std::io::stdout().is_terminal() => Format::Table,
            None => Format::Tsv,
        }
    }

    pub(super) fn history_file(&self) -> Option<PathBuf> {
        let home = || env::home_dir().filter(|home| home.is_dir());
        self.history_file.clone().or_else(|| Some(home()?.join(".flotilla_history")))
    }
}

impl ConnectionArgs {
    /// Returns where and how to connect, and the name of the database. Reads the certificates, and may prompt for a
    /// password.
    pub(super) fn target(&self, default_database: &str, application: &str) -> Result<(Target, String), Error> {
        let mut config = self.url.as_deref().map_or_else(|| Ok(Config::new()), parse_url)?;
        let security = self.security_for(&config)?;
        let options = security.options().map_err(Error::usage)?;
        let tls = match &options.security {
            Security::Tls { certs_dir, user } => {
                Some(client_config(certs_dir, user.as_deref(), ALPN_SQL).map_err(Error::usage)?)
            }
            Security::Insecure => None,
        };
        if let Some(credentials) = &options.credentials {
            config.password(credentials.password.expose());
        }
        if config.get_application_name().is_none() {
            config.application_name(application);
        }
        config.user(&security.user);
        let database = self.database.as_deref().or(config.get_dbname()).unwrap_or(default_database).to_owned();
        let addresses = addresses(&config, &self.host, env::var("FLOTILLA_HOST").ok().as_deref(), "--url")?;
        let timeout = config.get_connect_timeout().copied().unwrap_or(self.connect_timeout);
        Ok((Target { addresses, config, tls, is_tls_optional: false, timeout }, database))
    }

    /// Returns the security options, with the user, the password and the `sslmode` of the URL.
    fn security_for(&self, url: &Config) -> Result<SecurityArgs, Error> {
        let mut security = self.security.clone();
        if let Some(user) = url.get_user() {
            user.clone_into(&mut security.user);
        }
        if let Some(password) = url.get_password() {
            let password = Password::new(str::from_utf8(password).map_err(Error::usage)?).map_err(Error::usage)?;
            security.password.get_or_init(|| password);
        }
        match url.get_ssl_mode() {
            SslMode::Disable => (security.insecure, security.certs_dir) = (true, None),
            SslMode::Require if security.insecure => {
                return Err(Error::usage("the sslmode of --url requires TLS: use --certs-dir instead of --insecure"));
            }
            _ => {}
        }
        Ok(security)
    }
}

fn parse_url(url: &str) -> Result<Config, Error> {
    // tokio-postgres does not know these modes. The shell verifies the certificate and the host name in every mode.
    let url = url.replace("sslmode=verify-full", "sslmode=require").replace("sslmode=verify-ca", "sslmode=require");
    url.parse().map_err(|error| {
        let reason = with_causes(&error);
        let advice = if reason.contains("option `ssl") { "; give certificates with --certs-dir" } else { "" };
        Error::usage(format!("--url: {reason}{advice}"))
    })
}

/// Returns the `host:port` pairs of the URL, or else of `hosts`, or else derives them from the client addresses.
/// `option` names the URL in errors.
pub(super) fn addresses(
    url: &Config,
    hosts: &[String],
    client_addresses: Option<&str>,
    option: &str,
) -> Result<Vec<String>, Error> {
    if !url.get_hostaddrs().is_empty() {
        return Err(Error::usage(format!("{option}: hostaddr is not supported")));
    }
    let port = |index: usize| url.get_ports().get(index).or(url.get_ports().first()).unwrap_or(&DEFAULT_PORT);
    if !url.get_hosts().is_empty() {
        let address = |(index, host): (usize, &Host)| match host {
            Host::Tcp(host) if host.contains(':') => Ok(format!("[{host}]:{}", port(index))),
            Host::Tcp(host) => Ok(format!("{host}:{}", port(index))),
            Host::Unix(_) => Err(Error::usage(format!("{option}: Unix sockets are not supported"))),
        };
        return url.get_hosts().iter().enumerate().map(address).collect();
    }
    let with_default_port = |address: &str| format!("{}:{}", without_port(address), port(0));
    if hosts.is_empty() {
        let client_addresses = client_addresses.filter(|list| !list.is_empty()).unwrap_or("127.0.0.1");
        let mut addresses: Vec<_> = client_addresses.split(',').map(with_default_port).collect();
        addresses.dedup();
        return Ok(addresses);
    }
    Ok(hosts
        .iter()
        .map(|host| if without_port(host) == host { with_default_port(host) } else { host.clone() })
        .collect())
}

fn without_port(address: &str) -> &str {
    address.rsplit_once(':').filter(|_| !address.ends_with(']')).map_or(address, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_come_from_the_url_the_option_or_the_client_addresses() {
        let find = |url: &str, hosts: &[&str], clients| {
            let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
            addresses(&parse_url(url).unwrap(), &hosts, clients, "--url").unwrap().join(" ")
        };
        assert_eq!(find("", &[], None), "127.0.0.1:5432");
        assert_eq!(find("", &[], Some("a:26257,a:26357,[::1]:26257")), "a:5432 [::1]:5432");
        assert_eq!(find("", &["b", "c:1", "[::1]"], Some("a:26257")), "b:5432 c:1 [::1]:5432");
        assert_eq!(find("postgresql://ann@d:2,[::1]/shop?sslmode=verify-full", &["b"], None), "d:2 [::1]:5432");
        assert!(parse_url("postgresql://d?sslrootcert=ca.crt").unwrap_err().to_string().contains("--certs-dir"));
    }
}
