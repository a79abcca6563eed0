//! The options of `flotilla start-single-node`: those of `flotilla start`, with defaults for a developer's machine.

use std::net::SocketAddr;

use bytesize::ByteSize;
use clap::{Arg, Args};

use super::{ConfigError, NodeConfig, StartArgs};

/// The default memory budget. The node shares the machine with the developer's other programs.
const MEMORY: ByteSize = ByteSize::gib(2);

/// Options of `flotilla start-single-node`.
#[derive(Debug, Clone, Args)]
#[command(mut_args = change_default)]
pub struct SingleNodeArgs {
    /// The options of `flotilla start`.
    #[command(flatten)]
    pub start: StartArgs,
}

fn change_default(option: Arg) -> Arg {
    match option.get_id().as_str() {
        "store" => option.required(false).default_value("flotilla-data"),
        "sql_listen" => {
            option.default_value("127.0.0.1:5432").help("Address on which to serve SQL with the PostgreSQL protocol")
        }
        // The Raft log, and the free space below which writes are rejected, are each at most eight times the reserve.
        "disk_reserve" => option
            .default_value("64MiB")
            .help("Disk space reserved so that the Raft log stays writable when the disk fills up"),
        // A transaction that was left open in a shell must not delay Ctrl-C.
        "sql_drain_timeout" => option.default_value("0s"),
        "memory" => option.help(format!("Memory budget of the whole process. Default: {MEMORY}, if available")),
        "certs_dir" => option.help("Directory with the node's certificates; see `flotilla cert`. Default: no TLS"),
        "insecure" => option.help("Run without encryption or authentication even on addresses other than loopback"),
        "join" => option.hide(true),
        _ => option,
    }
}

impl TryFrom<SingleNodeArgs> for NodeConfig {
    type Error = ConfigError;

    fn try_from(SingleNodeArgs { mut start }: SingleNodeArgs) -> Result<Self, ConfigError> {
        let is_insecure_by_default = start.listener.certs_dir.is_none() && !start.listener.insecure;
        start.listener.insecure |= is_insecure_by_default;
        start.memory.limit_default(MEMORY);
        let config = Self { single_node: true, ..Self::try_from(start)? };
        if !config.gateway.join.is_empty() {
            return Err(ConfigError::SingleNodeJoin);
        }
        if is_insecure_by_default {
            check_loopback("listen", &config.gateway.listen)?;
            check_loopback("peer-listen", &config.peer_listen)?;
            config.gateway.http.iter().try_for_each(|given| check_loopback("http", given))?;
            config.gateway.sql_listen.iter().try_for_each(|given| check_loopback("sql-listen", given))?;
            config.gateway.etcd.iter().try_for_each(|port| check_loopback("etcd-listen", &port.listen))?;
        }
        Ok(config)
    }
}

fn check_loopback(option: &'static str, given: &str) -> Result<(), ConfigError> {
    if given.starts_with("localhost:") || given.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback()) {
        return Ok(());
    }
    Err(ConfigError::NotLoopback { option, given: given.to_owned() })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: SingleNodeArgs,
    }

    fn parse(line: &str) -> Result<NodeConfig, ConfigError> {
        Cli::try_parse_from(format!("flotilla {line}").split_whitespace()).unwrap().args.try_into()
    }

    #[test]
    fn no_option_is_required() {
        let config = parse("").unwrap();
        assert_eq!((config.store.to_str(), config.gateway.certs_dir), (Some("flotilla-data"), None));
        assert_eq!(
            (&*config.gateway.listen, config.gateway.sql_listen.as_deref()),
            ("127.0.0.1:26257", Some("127.0.0.1:5432"))
        );
        assert_eq!(config.reserve_bytes, Some(64 << 20));
        assert!(config.gateway.sql_drain_timeout.is_zero() && config.gateway.memory.total <= 2 << 30);
        assert_eq!(parse("--memory 512MiB").unwrap().gateway.memory.total, 512 << 20);
        assert_eq!(parse("--join a:1").unwrap_err(), ConfigError::SingleNodeJoin);
    }

    #[test]
    fn only_loopback_is_insecure_by_default() {
        for option in ["listen", "peer-listen", "http", "sql-listen", "etcd-listen"] {
            let listen = |rest: &str| parse(&format!("--advertise a:1 --peer-advertise a:2 --{option} {rest}"));
            for given in ["0.0.0.0:1", "[::]:1", "192.0.2.1:1", "localhost.example:1"] {
                assert_eq!(listen(given).unwrap_err(), ConfigError::NotLoopback { option, given: given.to_owned() });
            }
            for allowed in ["localhost:1", "[::1]:1", "0.0.0.0:1 --insecure", "0.0.0.0:1 --certs-dir certs"] {
                listen(allowed).unwrap();
            }
        }
    }
}
