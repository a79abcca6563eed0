//! Flotilla through a generated gRPC client: one unary RPC per operation, with no retries or client-side throttling.

use bytes::Bytes;
use flotilla_client::messages::kv_client::KvClient;
use flotilla_client::messages::{BatchOp, BatchPut, BatchRequest, GetRequest, PutRequest, ScanRequest, batch_op::Op};
use tonic::transport::Channel;

use super::api::Target;
use super::channel::{RoundRobin, addresses, channel};
use crate::args::ClusterArgs;
use crate::error::TargetError;

/// A Flotilla client that bypasses the SDK.
pub(crate) type Plain = RoundRobin<KvClient<Channel>>;

impl Plain {
    fn connect<'a>(addresses: impl Iterator<Item = &'a str>, args: &ClusterArgs) -> Result<Self, TargetError> {
        let connections = addresses.map(|address| Ok(KvClient::new(channel(address, args)?)));
        Ok(Self::new(connections.collect::<Result<_, TargetError>>()?))
    }
}

impl Target for Plain {
    async fn open(args: &ClusterArgs) -> Result<Self, TargetError> {
        Self::connect(addresses(args), args)
    }

    async fn open_one(address: &str, args: &ClusterArgs) -> Result<Self, TargetError> {
        Self::connect(std::iter::once(address), args)
    }

    async fn read(&self, key: Bytes) -> Result<bool, TargetError> {
        let request = GetRequest { key, ..GetRequest::default() };
        Ok(self.connection().get(request).await?.get_ref().value.is_some())
    }

    async fn scan(&self, start: Bytes, end: Bytes, rows: u32) -> Result<usize, TargetError> {
        let request = ScanRequest { start, end: Some(end), rows_max: rows.into(), ..ScanRequest::default() };
        let mut chunks = self.connection().scan(request).await?.into_inner();
        let mut found = 0;
        while let Some(chunk) = chunks.message().await? {
            found += chunk.rows.len();
        }
        Ok(found)
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<(), TargetError> {
        self.connection().put(PutRequest { key, value, ..PutRequest::default() }).await?;
        Ok(())
    }

    async fn write_all(&self, rows: Vec<(Bytes, Bytes)>) -> Result<(), TargetError> {
        let put = |(key, value)| BatchOp { op: Some(Op::Put(BatchPut { key, value })) };
        let ops = rows.into_iter().map(put).collect();
        self.connection().batch(BatchRequest { ops, ..BatchRequest::default() }).await?;
        Ok(())
    }
}
