//! Cluster tests of buffered writes, batched reads and writes, and the one-phase commit.

mod batches;
mod commits;
mod model;

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, TxnConfig};
use flotilla_sim::Cluster;
use flotilla_types::{Key, keys};

const LONG: Duration = Duration::from_secs(30);

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

fn value(text: &str) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(text.as_bytes()))
}

/// Starts three stores with a range boundary at `m`.
fn two_ranges(config: TxnConfig) -> Cluster {
    let mut cluster = Cluster::with_txn_config(1, 3, config);
    assert!(cluster.split(&key("m")));
    cluster
}

/// Runs a call on store 1 and returns its result. Panics if it fails.
fn run<T: Send + 'static, F>(cluster: &mut Cluster, call: impl FnOnce(Router, Duration) -> F) -> T
where
    F: Future<Output = Result<T, KvError>> + Send + 'static,
{
    let result = cluster.call(1, LONG, call).unwrap().result.unwrap();
    assert_eq!(cluster.failures(), Vec::<String>::new());
    result
}

fn stored(cluster: &mut Cluster, name: &str) -> Option<String> {
    cluster.get(1, &key(name), LONG).unwrap().result.unwrap()
}
