//! `flotilla etcd export`: copies one revision of a keyspace into an etcd cluster, through the etcd API of both.
//!
//! That API cannot set revisions, so the keys get new ones. The command renews the leases that it has granted until it
//! ends, or a short one would delete its keys during the copy.

use std::collections::HashSet;
use std::convert::Infallible;
use std::time::Duration;

use etcd_client::{LeaseGrantOptions, PutOptions, Txn, TxnOp};
use flotilla_proto::v1;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use serde_json::json;
use tokio::time::Instant;
use tonic::Code;

use super::connection::{CallError, Connection};
use super::source::{Cursor, Snapshot, Source, batches, size_bytes};
use crate::args::EtcdExportArgs;
use crate::commands::coordination::child::Signals;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted, print_stderr, size};
use crate::progress;

/// The default of etcd's `--max-txn-ops`.
const BATCH_KEYS_MAX: usize = 128;
const REQUESTS_IN_FLIGHT: usize = 16;
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn run(args: &EtcdExportArgs, timeout: Duration, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let source = Source(Connection::new(&args.from.access(), timeout)?);
    let target = Source(Connection::new(&args.to.access(), timeout)?);
    let (snapshot, before) = (source.snapshot().await?, target.snapshot().await?);
    if before.cluster_id == snapshot.cluster_id {
        return Err(Failure::Usage("--from and --to are the same cluster: give the URL of etcd as --to".to_owned()));
    }
    if before.keys > 0 {
        let keys = counted(before.keys, "key");
        return Err(Failure::Stopped(format!(
            "the target already has {keys}: use a new etcd cluster, or empty it with `etcdctl del --from-key ''`"
        )));
    }
    let (bar, mut signals) = (progress::percent_bar(output.json), Signals::install()?);
    let copied = signals.interruptible(copy(&source, &snapshot, &target, &bar)).await.and_then(|copied| copied);
    bar.finish_and_clear();
    let Copied { leases, bytes, revision: target_revision } = copied.inspect_err(|_| {
        print_stderr("the target may have a partial copy: empty it with `etcdctl del --from-key ''` before a retry");
    })?;
    let Snapshot { revision, keys, .. } = snapshot;
    if target_revision < revision {
        print_stderr(&format!(
            "warning: the target is at revision {target_revision}, below the source's {revision}: restart all clients, \
             and raise the revision if they store revisions (docs/guides/etcd.md, \"Move back to etcd\")"
        ));
    }
    let result = json!({
        "revision": revision, "target_revision": target_revision, "keys": keys, "leases": leases, "bytes": bytes,
    });
    output.result(&result, || {
        let (keys, leases, bytes) = (counted(keys, "key"), counted(leases, "lease"), size(bytes));
        format!("exported {keys} ({bytes}) and {leases} of revision {revision}")
    })?;
    Ok(Outcome::Done)
}

struct Copied {
    leases: u64,
    /// The size of the keys and values.
    bytes: u64,
    /// The target's revision afterwards.
    revision: i64,
}

/// Writes all leases and keys. Then checks that the source is still at `snapshot`, and that the target has as many keys.
async fn copy(source: &Source, snapshot: &Snapshot, target: &Source, bar: &ProgressBar) -> Result<Copied, Failure> {
    bar.set_message("copying leases");
    let mut leases = source.leases().await?;
    // Renewals begin after the last grant, so the shortest leases come last.
    leases.sort_by_key(|lease| std::cmp::Reverse(lease.ttl_seconds));
    let granted_at = Instant::now();
    let grants = stream::iter(&leases).map(|lease| grant(&target.0, lease));
    grants.buffer_unordered(REQUESTS_IN_FLIGHT).try_collect::<()>().await?;
    let ids = leases.iter().map(|lease| lease.id).collect();
    let bytes = tokio::select! {
        bytes = copy_keys(source, snapshot, &ids, &target.0, bar) => bytes?,
        Err(error) = renew(&target.0, &leases, granted_at) => return Err(error.into()),
    };
    source.check_unchanged(snapshot).await?;
    let Snapshot { keys, revision, .. } = target.snapshot().await?;
    if keys != snapshot.keys {
        let message = format!("the target has {keys} keys instead of {}: stop all its other clients", snapshot.keys);
        return Err(Failure::Stopped(message));
    }
    Ok(Copied { leases: leases.len() as u64, bytes, revision })
}

async fn grant(target: &Connection, &v1::EtcdLease { id, ttl_seconds }: &v1::EtcdLease) -> Result<(), CallError> {
    let options = || Some(LeaseGrantOptions::new().with_id(id));
    let grant = || target.call(|mut client| async move { client.lease_grant(ttl_seconds, options()).await });
    match grant().await {
        // The lease exists, possibly with another TTL. It has no keys, because the target has none yet.
        Err(error) if error.code == Code::FailedPrecondition => {
            match target.call(|mut client| async move { client.lease_revoke(id).await }).await {
                Err(error) if error.code != Code::NotFound => Err(error),
                _ => grant().await.map(drop),
            }
        }
        result => result.map(drop),
    }
}

async fn keep_alive(target: &Connection, id: i64) -> Result<(), CallError> {
    target.call(|mut client| async move { client.lease_keep_alive(id).await }).await.map(drop)
}

/// Renews each lease whenever a third of its TTL has passed.
async fn renew(target: &Connection, leases: &[v1::EtcdLease], granted_at: Instant) -> Result<Infallible, CallError> {
    let mut renewed_at = vec![granted_at; leases.len()];
    loop {
        let mut due = Vec::new();
        for (lease, at) in leases.iter().zip(&mut renewed_at).rev() {
            if at.elapsed() >= Duration::from_secs(lease.ttl_seconds.unsigned_abs()) / 3 {
                *at = Instant::now();
                due.push(keep_alive(target, lease.id));
            }
        }
        stream::iter(due).buffer_unordered(REQUESTS_IN_FLIGHT).try_collect::<()>().await?;
        tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
    }
}

/// Returns the size of the keys and values.
async fn copy_keys(
    source: &Source,
    snapshot: &Snapshot,
    leases: &HashSet<i64>,
    target: &Connection,
    bar: &ProgressBar,
) -> Result<u64, Failure> {
    let (mut cursor, mut count, mut bytes) = (Some(Cursor::first()), 0, 0);
    while let Some(position) = cursor {
        let (keys, next) = source.page(snapshot, position).await?;
        // Without its lease, the key would never be deleted.
        if let Some(key) = keys.iter().find(|key| key.lease != 0 && !leases.contains(&key.lease)) {
            return Err(Failure::Stopped(format!(
                "the source does not list the lease {:x} of a key: export as an administrator, who sees all leases",
                key.lease
            )));
        }
        (count, bytes) = (count + keys.len() as u64, bytes + keys.iter().map(size_bytes).sum::<usize>() as u64);
        let writes = stream::iter(batches(keys, BATCH_KEYS_MAX)).map(|batch| write(target, batch));
        writes.buffer_unordered(REQUESTS_IN_FLIGHT).try_collect::<()>().await?;
        bar.set_position(count * 100 / snapshot.keys.max(1));
        bar.set_message(format!("{count} of {}, {}", counted(snapshot.keys, "key"), size(bytes)));
        cursor = next;
    }
    Ok(bytes)
}

async fn write(target: &Connection, batch: Vec<v1::EtcdKey>) -> Result<(), CallError> {
    let put = |key: &v1::EtcdKey| {
        TxnOp::put(key.key.to_vec(), key.value.to_vec(), Some(PutOptions::new().with_lease(key.lease)))
    };
    let txn = Txn::new().and_then(batch.iter().map(put).collect::<Vec<_>>());
    let send = |mut client: etcd_client::Client| {
        let txn = txn.clone();
        async move { client.txn(txn).await }
    };
    target.call(send).await.map(drop)
}
