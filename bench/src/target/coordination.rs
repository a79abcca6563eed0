//! One interface to the watches and locks of Flotilla and etcd, so that the same code measures both.

use std::time::Duration;

use bytes::Bytes;
use etcd_client::{LockClient, LockOptions, WatchStream};
use flotilla_client::{Client, LockGuard, Session, Span, Watch, WatchOptions};

use super::api::Target;
use super::etcd::{self, Etcd};
use crate::args::ClusterArgs;
use crate::error::TargetError;

/// The TTL of sessions and etcd leases. It outlasts a measurement, so neither system processes keepalives.
const SESSION_TTL: Duration = Duration::from_secs(24 * 3600);

/// An open watch.
pub(crate) trait Watcher: Sized {
    /// The key-value client of the same system.
    type Writer: Target;

    /// Watches `prefix` through the node at `address`. The watch includes every write that begins after this returns.
    async fn open(address: &str, args: &ClusterArgs, prefix: &'static str) -> Result<Self, TargetError>;

    /// Waits for the next response that has events, and returns their values.
    async fn next_values(&mut self) -> Result<Vec<Bytes>, TargetError>;
}

/// A client that competes for locks, with a connection and a session of its own.
pub(crate) trait Contender: Sized {
    /// A lock that is held.
    type Guard;

    /// Connects to the node at `address` and creates a session.
    async fn open(address: &str, args: &ClusterArgs) -> Result<Self, TargetError>;

    /// Waits until this client holds the lock.
    async fn acquire(&mut self, name: &str) -> Result<Self::Guard, TargetError>;

    /// Releases a lock and waits for the acknowledgement.
    async fn release(&mut self, guard: Self::Guard) -> Result<(), TargetError>;
}

impl Watcher for Watch {
    type Writer = Client;

    async fn open(address: &str, args: &ClusterArgs, prefix: &'static str) -> Result<Self, TargetError> {
        Ok(Client::open_one(address, args).await?.watch(Span::prefix(prefix), WatchOptions::default()).await?)
    }

    async fn next_values(&mut self) -> Result<Vec<Bytes>, TargetError> {
        loop {
            let events = self.next().await?.events;
            if !events.is_empty() {
                return Ok(events.into_iter().map(|event| event.value.unwrap_or_default()).collect());
            }
        }
    }
}

impl Watcher for WatchStream {
    type Writer = Etcd;

    async fn open(address: &str, args: &ClusterArgs, prefix: &'static str) -> Result<Self, TargetError> {
        let options = etcd_client::WatchOptions::new().with_prefix();
        let mut stream = etcd::connect(address, args).await?.watch(prefix, Some(options)).await?;
        // The first response confirms that the watch is registered.
        stream.message().await?;
        Ok(stream)
    }

    async fn next_values(&mut self) -> Result<Vec<Bytes>, TargetError> {
        while let Some(response) = self.message().await?.filter(|response| !response.canceled()) {
            if !response.events().is_empty() {
                let rows = response.events().iter().filter_map(etcd_client::Event::kv);
                return Ok(rows.map(|row| Bytes::copy_from_slice(row.value())).collect());
            }
        }
        Err(etcd_client::Error::WatchError("etcd ended the watch".to_owned()).into())
    }
}

impl Contender for Session {
    type Guard = LockGuard;

    async fn open(address: &str, args: &ClusterArgs) -> Result<Self, TargetError> {
        Ok(Client::open_one(address, args).await?.session(SESSION_TTL).await?)
    }

    async fn acquire(&mut self, name: &str) -> Result<LockGuard, TargetError> {
        Ok(self.lock(name).await?)
    }

    async fn release(&mut self, guard: LockGuard) -> Result<(), TargetError> {
        Ok(guard.release().await?)
    }
}

/// A client of etcd's Lock service.
pub(crate) struct EtcdContender {
    locks: LockClient,
    lease: i64,
}

impl Contender for EtcdContender {
    /// The key that represents the holder.
    type Guard = Vec<u8>;

    async fn open(address: &str, args: &ClusterArgs) -> Result<Self, TargetError> {
        let mut client = etcd::connect(address, args).await?;
        let lease = client.lease_grant(SESSION_TTL.as_secs().cast_signed(), None).await?.id();
        Ok(Self { locks: client.lock_client(), lease })
    }

    async fn acquire(&mut self, name: &str) -> Result<Vec<u8>, TargetError> {
        Ok(self.locks.lock(name, Some(LockOptions::new().with_lease(self.lease))).await?.key().to_vec())
    }

    async fn release(&mut self, guard: Vec<u8>) -> Result<(), TargetError> {
        self.locks.unlock(guard).await?;
        Ok(())
    }
}
