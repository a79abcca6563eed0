//! The options for the ports of the etcd API, which nodes and gateways share.

use std::str::FromStr;

use clap::Args;
use flotilla_etcd::KeyspaceName;

use super::{ConfigError, check_address};

// Not a doc comment, because clap would use it as the description of the command.
#[derive(Debug, Clone, Args)]
#[expect(missing_docs, reason = "see above")]
pub struct EtcdArgs {
    /// Address on which to serve a keyspace with the etcd v3 API, such as 127.0.0.1:2379 or kube=127.0.0.1:2379. Repeat
    /// the option or use commas for several keyspaces. KEYSPACE is "default" if omitted. Default: no etcd API.
    #[arg(long, env = "FLOTILLA_ETCD_LISTEN", value_name = "[KEYSPACE=]ADDR", value_delimiter = ',')]
    #[arg(help_heading = "Network")]
    pub etcd_listen: Vec<KeyspaceAddress>,
    /// Address of an etcd port in the member list, to which some clients connect. Default: the --etcd-listen address,
    /// with the host of --advertise in place of a wildcard.
    #[arg(long, env = "FLOTILLA_ETCD_ADVERTISE", value_name = "[KEYSPACE=]ADDR", value_delimiter = ',')]
    #[arg(help_heading = "Network")]
    pub etcd_advertise: Vec<KeyspaceAddress>,
}

/// A value of `--etcd-listen` or `--etcd-advertise`.
#[derive(Debug, Clone)]
pub struct KeyspaceAddress {
    keyspace: KeyspaceName,
    address: String,
}

impl FromStr for KeyspaceAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (keyspace, address) = match text.trim().split_once('=') {
            Some((name, address)) => (name.parse()?, address),
            None => (KeyspaceName::default(), text.trim()),
        };
        if address.contains("://") {
            return Err("expected host:port without a scheme; the port uses TLS unless --insecure is given".to_owned());
        }
        Ok(Self { keyspace, address: address.to_owned() })
    }
}

/// Configuration of one port of the etcd API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdPortConfig {
    /// The keyspace that the port serves.
    pub keyspace: KeyspaceName,
    /// Address to listen on.
    pub listen: String,
    /// Address in the member list. `None` derives it from the bound `listen` address.
    pub advertise: Option<String>,
}

impl EtcdArgs {
    /// Pairs each listen address with the advertised address of its keyspace.
    pub(super) fn into_ports(self) -> Result<Vec<EtcdPortConfig>, ConfigError> {
        let port =
            |KeyspaceAddress { keyspace, address }| EtcdPortConfig { keyspace, listen: address, advertise: None };
        let mut ports: Vec<_> = self.etcd_listen.into_iter().map(port).collect();
        for KeyspaceAddress { keyspace, address } in self.etcd_advertise {
            let Some(port) = ports.iter_mut().find(|port| port.keyspace == keyspace) else {
                return Err(ConfigError::EtcdNotListening(keyspace));
            };
            if port.advertise.replace(address).is_some() {
                return Err(ConfigError::EtcdDuplicate { option: "etcd-advertise", keyspace });
            }
        }
        Ok(ports)
    }
}

pub(super) fn check_ports(ports: &[EtcdPortConfig]) -> Result<(), ConfigError> {
    for (index, EtcdPortConfig { keyspace, listen, advertise }) in ports.iter().enumerate() {
        check_address("etcd-listen", listen, 0)?;
        advertise.iter().try_for_each(|given| check_address("etcd-advertise", given, 1))?;
        if ports[..index].iter().any(|earlier| earlier.keyspace == *keyspace) {
            return Err(ConfigError::EtcdDuplicate { option: "etcd-listen", keyspace: keyspace.clone() });
        }
        if !listen.ends_with(":0") && ports[..index].iter().any(|earlier| earlier.listen == *listen) {
            return Err(ConfigError::EtcdSharedPort(listen.clone()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    fn parse(line: &str) -> Result<Vec<EtcdPortConfig>, String> {
        let command = EtcdArgs::augment_args(Command::new("flotilla")).no_binary_name(true);
        let matches = command.try_get_matches_from(line.split_whitespace()).map_err(|error| error.to_string())?;
        let args = EtcdArgs::from_arg_matches(&matches).unwrap();
        let ports = args.into_ports().and_then(|ports| check_ports(&ports).map(|()| ports));
        ports.map_err(|error| error.to_string())
    }

    #[test]
    fn advertised_addresses_are_matched_by_keyspace() {
        let ports = parse("--etcd-listen a:1,kube=a:2 --etcd-listen pg=[::1]:3 --etcd-advertise kube=b:4").unwrap();
        let ports: Vec<_> =
            ports.iter().map(|port| (port.keyspace.as_str(), &*port.listen, port.advertise.as_deref())).collect();
        assert_eq!(ports, [("default", "a:1", None), ("kube", "a:2", Some("b:4")), ("pg", "[::1]:3", None)]);
    }

    #[test]
    fn invalid_ports_are_rejected() {
        for (line, expected) in [
            ("--etcd-listen a:1,default=a:2", "--etcd-listen has two addresses"),
            ("--etcd-listen a:1 --etcd-advertise b:1,b:2", "--etcd-advertise has two addresses"),
            ("--etcd-listen a:1,kube=a:1", "for two keyspaces"),
            ("--etcd-listen a:1 --etcd-advertise kube=b:1", "has no --etcd-listen"),
            ("--etcd-listen Kube=a:1", "not the name of an etcd keyspace"),
            ("--etcd-listen http://a:1", "without a scheme"),
            ("--etcd-listen kube", "not a valid address"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
