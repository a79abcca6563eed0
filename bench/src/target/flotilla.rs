//! The Flotilla target, which uses the Rust SDK.

use bytes::Bytes;
use flotilla_client::{Batch, Client, Discovery, Options, ScanOptions, Span};

use super::api::Target;
use crate::args::ClusterArgs;
use crate::error::TargetError;

impl Target for Client {
    async fn open(args: &ClusterArgs) -> Result<Self, TargetError> {
        let mut options = options(args)?;
        options.connections_per_node = usize::from(args.connections);
        Ok(Self::connect(args.host.clone(), options).await?)
    }

    async fn open_one(address: &str, args: &ClusterArgs) -> Result<Self, TargetError> {
        let mut options = options(args)?;
        options.discovery = Discovery::Never;
        Ok(Self::connect([address], options).await?)
    }

    async fn read(&self, key: Bytes) -> Result<bool, TargetError> {
        Ok(self.get(key).await?.is_some())
    }

    async fn scan(&self, start: Bytes, end: Bytes, rows: u32) -> Result<usize, TargetError> {
        let span = Span { start, end: Some(end) };
        let options = ScanOptions { rows_max: rows.into(), ..ScanOptions::default() };
        Ok(self.scan(span, options).collect().await?.len())
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<(), TargetError> {
        self.put(key, value).await?;
        Ok(())
    }

    async fn write_all(&self, rows: Vec<(Bytes, Bytes)>) -> Result<(), TargetError> {
        self.batch(rows.into_iter().fold(Batch::new(), |batch, (key, value)| batch.put(key, value))).await?;
        Ok(())
    }
}

fn options(args: &ClusterArgs) -> Result<Options, TargetError> {
    let mut options = args.security.options()?;
    options.timeout = args.timeout;
    options.discovery = args.discovery;
    options.streams = !args.unary;
    options.wait_for_capacity = !args.no_wait;
    Ok(options)
}
