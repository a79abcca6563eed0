//! The etcd target, which uses the v3 gRPC API.

use bytes::Bytes;
use etcd_client::{Channel, Client, GetOptions, KvClient, Txn, TxnOp};

use super::api::Target;
use super::channel::{RoundRobin, addresses, channel};
use crate::args::ClusterArgs;
use crate::error::TargetError;

/// An etcd client.
pub(crate) type Etcd = RoundRobin<KvClient>;

/// Creates a client of all of etcd's services on the node at `address`.
pub(super) async fn connect(address: &str, args: &ClusterArgs) -> Result<Client, TargetError> {
    // Use a plain channel, as the Flotilla SDK does. The default channel of `etcd-client` adds a load balancer, which
    // costs extra client CPU.
    Ok(Client::from_channel(Channel::Tonic(channel(address, args)?), None).await?)
}

impl Etcd {
    async fn connect(addresses: impl Iterator<Item = &str>, args: &ClusterArgs) -> Result<Self, TargetError> {
        let mut connections = Vec::new();
        for address in addresses {
            connections.push(connect(address, args).await?.kv_client());
        }
        Ok(Self::new(connections))
    }
}

impl Target for Etcd {
    async fn open(args: &ClusterArgs) -> Result<Self, TargetError> {
        Self::connect(addresses(args), args).await
    }

    async fn open_one(address: &str, args: &ClusterArgs) -> Result<Self, TargetError> {
        Self::connect(std::iter::once(address), args).await
    }

    async fn read(&self, key: Bytes) -> Result<bool, TargetError> {
        // etcd reads are linearizable by default.
        Ok(!self.connection().get(key, None).await?.kvs().is_empty())
    }

    async fn scan(&self, start: Bytes, end: Bytes, rows: u32) -> Result<usize, TargetError> {
        let options = GetOptions::new().with_range(end).with_limit(rows.into());
        Ok(self.connection().get(start, Some(options)).await?.kvs().len())
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<(), TargetError> {
        self.connection().put(key, value, None).await?;
        Ok(())
    }

    async fn write_all(&self, rows: Vec<(Bytes, Bytes)>) -> Result<(), TargetError> {
        let puts: Vec<TxnOp> = rows.into_iter().map(|(key, value)| TxnOp::put(key, value, None)).collect();
        self.connection().txn(Txn::new().and_then(puts)).await?;
        Ok(())
    }
}
