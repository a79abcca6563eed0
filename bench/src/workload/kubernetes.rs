//! The requests of kube-apiserver, for any server of etcd's API: conditional updates, and watches with previous values.
//!
//! Each client owns [`OBJECTS_PER_CLIENT`] consecutive keys that no other client writes, so no update conflicts and a
//! watch receives only the events of its own client.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Mutex;

use super::keys::ValueGenerator;
use super::load::Rows;
use crate::args::ClusterArgs;
use crate::error::TargetError;
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload};
use crate::target::{Etcd, EtcdWatch, Target};

pub(crate) const OBJECTS_PER_CLIENT: u64 = 100;

fn key(object: u64) -> Bytes {
    format!("/registry/pods/default/pod-{object:012}").into()
}

fn objects_of(client: u32) -> Range<u64> {
    u64::from(client) * OBJECTS_PER_CLIENT..u64::from(client + 1) * OBJECTS_PER_CLIENT
}

fn span_of(client: u32) -> Range<Bytes> {
    key(objects_of(client).start)..key(objects_of(client).end)
}

/// The objects, which must be loaded before either workload runs.
pub(crate) struct Objects(pub(crate) Arc<ValueGenerator>);

impl Rows for Objects {
    fn row(&self, number: u64) -> (Bytes, Bytes) {
        (key(number), self.0.next(&mut StdRng::seed_from_u64(number)))
    }

    fn value_size(&self) -> u32 {
        self.0.size()
    }
}

/// Updates of objects on condition that their revision is the one that the client has last seen.
pub(crate) struct Updates {
    values: Arc<ValueGenerator>,
    /// For each client, the mod revisions of its objects.
    revisions: Vec<Mutex<Vec<i64>>>,
}

impl Updates {
    /// Reads the current revisions of the objects of `clients` clients.
    pub(crate) async fn new(etcd: &Etcd, clients: u32, values: &Arc<ValueGenerator>) -> Result<Self, TargetError> {
        let mut revisions = Vec::new();
        for client in 0..clients {
            let own = etcd.mod_revisions(span_of(client)).await?;
            if own.len() as u64 != OBJECTS_PER_CLIENT {
                return Err(TargetError::Missing);
            }
            revisions.push(Mutex::new(own));
        }
        Ok(Self { values: Arc::clone(values), revisions })
    }

    async fn update(&self, etcd: &Etcd, context: OpContext<'_>) -> Result<(), TargetError> {
        let mut revisions = self.revisions[context.client as usize].lock().await;
        let index = context.random.random_range(0..revisions.len());
        let key = key(objects_of(context.client).start + index as u64);
        let (succeeded, revision) = etcd.update(key, revisions[index], self.values.next(context.random)).await?;
        revisions[index] = revision;
        if succeeded { Ok(()) } else { Err(TargetError::Changed) }
    }
}

impl Workload<Etcd> for Updates {
    async fn operate(&self, etcd: &Etcd, context: OpContext<'_>) -> OpResult {
        OpResult::plain(OpKind::Transact, self.update(etcd, context).await)
    }
}

/// Puts of objects that each client watches through every node. An operation lasts from the start of a put until its
/// event arrives from one of the nodes, chosen at random. The put may be acknowledged before or after that.
pub(crate) struct WatchedPuts {
    values: Arc<ValueGenerator>,
    clients: Vec<Mutex<Watches>>,
    timeout: Duration,
}

/// The watches of one client, one for each node.
struct Watches {
    streams: Vec<EtcdWatch>,
    /// The number of puts so far. Each value starts with the number of its put.
    puts: u64,
}

impl WatchedPuts {
    /// Opens the watches of `clients` clients. Values must have at least 8 bytes.
    pub(crate) async fn new(
        args: &ClusterArgs,
        clients: u32,
        values: &Arc<ValueGenerator>,
    ) -> Result<Self, TargetError> {
        let mut all = Vec::new();
        for client in 0..clients {
            let open = try_join_all(args.host.iter().map(|address| EtcdWatch::open(address, args, span_of(client))));
            let streams = tokio::time::timeout(args.timeout, open).await.map_err(|_| TargetError::NoEvent)??;
            all.push(Mutex::new(Watches { streams, puts: 0 }));
        }
        Ok(Self { values: Arc::clone(values), clients: all, timeout: args.timeout })
    }

    async fn put_and_receive(&self, etcd: &Etcd, context: OpContext<'_>) -> Result<(), TargetError> {
        let mut watches = self.clients[context.client as usize].lock().await;
        watches.puts += 1;
        let number = watches.puts.to_be_bytes();
        let value = Bytes::from([&number[..], &self.values.next(context.random)[number.len()..]].concat());
        let key = key(context.random.random_range(objects_of(context.client)));
        let node = context.random.random_range(0..watches.streams.len());
        // A task of its own completes the put if the event arrives first. The channel's timeout bounds it.
        let etcd = etcd.clone();
        let put = tokio::spawn(async move { etcd.write(key, value).await });
        let event = tokio::time::timeout(self.timeout, watches.streams[node].skip_until(&number));
        tokio::select! {
            Ok(Err(error)) = put => Err(error),
            received = event => received.map_err(|_| TargetError::NoEvent)?,
        }
    }
}

impl Workload<Etcd> for WatchedPuts {
    async fn operate(&self, etcd: &Etcd, context: OpContext<'_>) -> OpResult {
        OpResult::plain(OpKind::Event, self.put_and_receive(etcd, context).await)
    }
}
