//! The scenario of local limits (docs/design/transactions.md, "Local limits").
//!
//! The writer's clock is ahead, and the reader receives no message during a commit. Each statement of the reader thus
//! begins after an acknowledged commit, but below its timestamp, and only its uncertainty limit makes it see the write.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Txn, TxnOptions};
use flotilla_types::{Isolation, Key, KeySpan, PeerStatus, StoreId, Timestamp, Wait, keys};

use super::{call, key, millis, require};
use crate::cluster::Cluster;
use crate::setup::Setup;

/// The gateway of the writer, which also leads all ranges, and that of the reader.
const WRITER: u64 = 1;
const READER: u64 = 3;
const OTHERS: [u64; 2] = [WRITER, 2];

const ONE_WAY: Duration = millis(10);
/// A commit takes one round trip, which is much less.
const SKEW_MS: i64 = 60;

/// Two keys, and the boundary between their ranges.
const LEFT: &str = "a";
const RIGHT: &str = "x";
const BOUNDARY: &str = "m";

pub(super) fn setup() -> Setup {
    Setup { wan: Some(ONE_WAY), has_regions: true, ..Setup::without_driver(3) }
}

/// Fails with a violation of L2 if a limit is below an acknowledged write.
pub(super) fn read_after_commits(cluster: &mut Cluster) -> Result<(), String> {
    let mut txn = prepare(cluster)?;
    // Either range may respond first.
    txn = read_after_commit(cluster, txn, &[LEFT], &[LEFT, RIGHT], LEFT)?;
    txn = read_after_commit(cluster, txn, &[RIGHT], &[LEFT, RIGHT], RIGHT)?;
    // The reader has not asked for the key that it reads.
    txn = read_after_commit(cluster, txn, &[RIGHT], &[LEFT], RIGHT)?;
    // The write is still an intent when the request arrives.
    cluster.delay_resolution(&key(RIGHT), millis(50));
    read_after_commit(cluster, txn, &[LEFT, RIGHT], &[RIGHT], RIGHT).map(drop)
}

/// Creates the ranges, fills the caches of both gateways, and returns the reader's transaction.
fn prepare(cluster: &mut Cluster) -> Result<Txn, String> {
    // Without services, no pings measure the round trips.
    let peer = |store| PeerStatus { store: StoreId(store), unreachable_for: None, round_trip: Some(2 * ONE_WAY) };
    cluster.world.outbox.set_peers(StoreId(READER), OTHERS.map(peer).to_vec());
    require(cluster.split(&key(BOUNDARY)), "split the range")?;
    for start in [Key::MIN, keys::META2, keys::USER, key(BOUNDARY)] {
        require(cluster.transfer(&start, WRITER), "move a leader to the writer")?;
    }
    cluster.step_clock(WRITER, SKEW_MS);
    commit(cluster, &[LEFT, RIGHT])?;
    cluster.run_for(Duration::from_secs(2));
    call(cluster, READER, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions { isolation: Isolation::ReadCommitted, ..TxnOptions::default() })?;
        for name in [LEFT, RIGHT] {
            txn.get(key(name), Wait::Block, deadline).await?;
        }
        Ok(txn)
    })
}

/// Writes the keys in one transaction, and returns its commit timestamp.
fn commit(cluster: &mut Cluster, names: &'static [&'static str]) -> Result<Timestamp, String> {
    call(cluster, WRITER, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        for name in names {
            txn.write(key(name), Some(Bytes::from_static(b"value")), Wait::Block, deadline).await?;
        }
        Ok(txn.commit(deadline).await?.at)
    })
}

/// Commits the keys `written`. Then begins a statement of `txn`, which asks for a local limit of the keys `asked`, and
/// must find the new version of the key `read`.
fn read_after_commit(
    cluster: &mut Cluster,
    mut txn: Txn,
    written: &'static [&'static str],
    asked: &[&str],
    read: &'static str,
) -> Result<Txn, String> {
    OTHERS.iter().for_each(|store| cluster.cut(*store, READER));
    let written_at = commit(cluster, written)?;
    txn.begin_statement().map_err(|error| error.to_string())?;
    OTHERS.iter().for_each(|store| cluster.reconnect(*store, READER));
    require(txn.read_timestamp() < Some(written_at), "begin a statement below the commit")?;
    require(txn.uses_local_limits(), "make the reader use local limits")?;

    let spans = asked.iter().map(|name| KeySpan::point(key(name))).collect();
    let (txn, row) = call(cluster, READER, |_, deadline| async move {
        txn.end_uncertainty(spans, deadline).await?;
        let row = txn.get(key(read), Wait::Block, deadline).await?;
        Ok((txn, row))
    })?;
    if row.is_none_or(|row| row.timestamp < written_at) {
        return Err(format!("L2: a read of {} has missed the acknowledged write at {written_at}", key(read)));
    }
    cluster.run_for(millis(300));
    Ok(txn)
}
