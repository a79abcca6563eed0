//! The etcd target, which uses the v3 gRPC API.

use std::ops::Range;

use bytes::Bytes;
use etcd_client::{
    Channel, Client, Compare, CompareOp, GetOptions, KeyValue, KvClient, ResponseHeader, Txn, TxnOp, TxnOpResponse,
    WatchOptions, WatchStream,
};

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

    /// Returns the mod revisions of the keys in `span`, in key order.
    pub(crate) async fn mod_revisions(&self, span: Range<Bytes>) -> Result<Vec<i64>, TargetError> {
        let options = GetOptions::new().with_range(span.end).with_keys_only();
        Ok(self.connection().get(span.start, Some(options)).await?.kvs().iter().map(KeyValue::mod_revision).collect())
    }

    /// Writes `key` if its mod revision is `expected`, and reads it otherwise, as kube-apiserver does. Returns whether
    /// it was written, and its mod revision afterwards.
    pub(crate) async fn update(&self, key: Bytes, expected: i64, value: Bytes) -> Result<(bool, i64), TargetError> {
        let txn = Txn::new()
            .when([Compare::mod_revision(key.clone(), CompareOp::Equal, expected)])
            .and_then([TxnOp::put(key.clone(), value, None)])
            .or_else([TxnOp::get(key, None)]);
        let response = self.connection().txn(txn).await?;
        let revision = if response.succeeded() {
            response.header().map(ResponseHeader::revision)
        } else if let Some(TxnOpResponse::Get(found)) = response.op_responses().first() {
            found.kvs().first().map(KeyValue::mod_revision)
        } else {
            None
        };
        Ok((response.succeeded(), revision.ok_or(TargetError::Missing)?))
    }
}

/// A watch of existing keys whose events include the previous values, on a connection of its own.
pub(crate) struct EtcdWatch(WatchStream);

impl EtcdWatch {
    /// Watches `span` through the node at `address`. The watch includes every write that begins after this returns.
    pub(crate) async fn open(address: &str, args: &ClusterArgs, span: Range<Bytes>) -> Result<Self, TargetError> {
        let options = WatchOptions::new().with_range(span.end).with_prev_key();
        let mut stream = connect(address, args).await?.watch(span.start, Some(options)).await?;
        // The first response confirms that the watch is registered.
        stream.message().await?;
        Ok(Self(stream))
    }

    /// Receives events until one has a value that starts with `prefix`. Fails if an event lacks its previous value.
    pub(crate) async fn skip_until(&mut self, prefix: &[u8]) -> Result<(), TargetError> {
        while let Some(response) = self.0.message().await?.filter(|response| !response.canceled()) {
            if response.events().iter().any(|event| event.prev_kv().is_none()) {
                return Err(TargetError::Missing);
            }
            if response.events().iter().filter_map(etcd_client::Event::kv).any(|row| row.value().starts_with(prefix)) {
                return Ok(());
            }
        }
        Err(etcd_client::Error::WatchError("the server ended the watch".to_owned()).into())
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
