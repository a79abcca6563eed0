//! `flotilla etcd import`: copies one revision of an etcd cluster into a keyspace.
//!
//! ```text
//!  leases, then pages of keys at one revision ─► batches ─► up to BATCHES_IN_FLIGHT concurrent writes
//! ```
//!
//! Every page shows the source's current revision, so a writer is noticed early. After a failure or a signal the
//! command drops the keyspace, which an endpoint then creates again empty.

use std::collections::HashSet;
use std::time::Duration;

use flotilla_client::{Client, Error, EtcdImport, Reason};
use flotilla_proto::v1;
use indicatif::ProgressBar;
use serde_json::json;
use tokio::task::JoinSet;

use super::connection::Connection;
use super::source::{Cursor, Snapshot, Source, batches, size_bytes};
use super::{deleted, is_denial};
use crate::args::EtcdImportArgs;
use crate::commands::coordination::child::Signals;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted, print_stderr, size};
use crate::progress;

const BATCH_ITEMS_MAX: usize = 1000;
const BATCHES_IN_FLIGHT: usize = 8;

pub(super) async fn run(
    client: &Client,
    args: &EtcdImportArgs,
    timeout: Duration,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let (source, name) = (Source(Connection::new(&args.from.access(), timeout)?), &args.keyspace);
    let snapshot = source.snapshot().await?;
    if super::find(client, name).await?.is_some_and(|keyspace| keyspace.id == snapshot.cluster_id) {
        return Err(Failure::Usage(format!("--from is the etcd keyspace {name} itself: give the URL of the source")));
    }
    let (import, mut signals) = (client.etcd_import(name), Signals::install()?);
    let bar = progress::percent_bar(output.json);
    let prepare = import.prepare(snapshot.revision, snapshot.raft_term, |rows| {
        bar.set_message(format!("removing an unfinished import: {}", deleted(rows)));
    });
    let copied = match signals.interruptible(prepare).await {
        Ok(Ok(())) => signals.interruptible(copy(&source, &snapshot, &import, &bar)).await.and_then(|copied| copied),
        Ok(Err(error)) if is_denial(&error) || matches!(error.reason(), Some(Reason::WrongState | Reason::Invalid)) => {
            bar.finish_and_clear();
            return Err(error.into());
        }
        Ok(Err(error)) => Err(error.into()),
        Err(interrupted) => Err(interrupted),
    };
    bar.finish_and_clear();
    let Totals { keys, leases, bytes, detached } = match copied {
        Ok(totals) => totals,
        Err(failure) => {
            abort(import, name, &mut signals, output.json).await;
            return Err(failure);
        }
    };
    // There is no abort from here on, because clients may already be writing to the keyspace.
    let finished = signals.interruptible(import.finish()).await.and_then(|finished| Ok(finished?));
    finished.inspect_err(|_| print_stderr("check with `flotilla etcd ls` whether the keyspace is serving"))?;
    if detached > 0 {
        let keys = counted(detached, "key");
        print_stderr(&format!("warning: imported {keys} without a lease, because the source no longer has it"));
    }
    let revision = snapshot.revision;
    let result = json!({ "keyspace": name, "revision": revision, "keys": keys, "leases": leases, "bytes": bytes });
    output.result(&result, || {
        let (keys, leases, bytes) = (counted(keys, "key"), counted(leases, "lease"), size(bytes));
        format!("imported {keys} ({bytes}) and {leases} into the etcd keyspace {name} at revision {revision}")
    })?;
    Ok(Outcome::Done)
}

/// Deletes what the import has written, unless another signal arrives.
async fn abort(import: EtcdImport, name: &str, signals: &mut Signals, hide_progress: bool) {
    let bar = progress::bar(None, hide_progress);
    let aborted = signals.interruptible(import.abort(|rows| bar.set_message(format!("aborting: {}", deleted(rows)))));
    let is_aborted = matches!(aborted.await, Ok(Ok(())));
    bar.finish_and_clear();
    print_stderr(&match is_aborted {
        true => format!("the import was aborted, and has left nothing in the etcd keyspace {name}"),
        false => format!("the etcd keyspace {name} may be unavailable until you import again or drop it"),
    });
}

#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    keys: u64,
    leases: u64,
    /// The size of the keys and values.
    bytes: u64,
    /// The keys whose lease does not exist.
    detached: u64,
}

/// Writes all leases and keys, and checks that the source is still at `snapshot` afterwards.
async fn copy(source: &Source, snapshot: &Snapshot, import: &EtcdImport, bar: &ProgressBar) -> Result<Totals, Failure> {
    let mut writes = Writes { import, tasks: JoinSet::new(), keys: 0, bytes: 0, keys_total: snapshot.keys, bar };
    bar.set_message("reading leases");
    let leases = source.leases().await?;
    for batch in leases.chunks(BATCH_ITEMS_MAX) {
        writes.start(batch.to_vec(), Vec::new()).await?;
    }
    writes.wait_until_at_most(0).await?;
    let leases: HashSet<i64> = leases.iter().map(|lease| lease.id).collect();
    let (mut cursor, mut detached) = (Some(Cursor::first()), 0);
    while let Some(position) = cursor {
        let (mut keys, next) = source.page(snapshot, position).await?;
        // The end of a lease deletes its keys, which fails the import. Otherwise the source is inconsistent, and would
        // never delete the key either.
        for key in keys.iter_mut().filter(|key| key.lease != 0 && !leases.contains(&key.lease)) {
            (key.lease, detached) = (0, detached + 1);
        }
        for batch in batches(keys, BATCH_ITEMS_MAX) {
            writes.start(Vec::new(), batch).await?;
        }
        cursor = next;
    }
    writes.wait_until_at_most(0).await?;
    source.check_unchanged(snapshot).await?;
    if writes.keys != snapshot.keys {
        let (found, expected) = (writes.keys, snapshot.keys);
        return Err(Failure::Stopped(format!(
            "the source has returned {found} of its {expected} keys; check its health"
        )));
    }
    Ok(Totals { keys: writes.keys, leases: leases.len() as u64, bytes: writes.bytes, detached })
}

/// The batches in flight. They are tasks, so that they continue while the next page is read.
struct Writes<'a> {
    import: &'a EtcdImport,
    /// Each returns the number and the size of its keys.
    tasks: JoinSet<Result<(usize, usize), Error>>,
    /// What has been acknowledged.
    keys: u64,
    bytes: u64,
    keys_total: u64,
    bar: &'a ProgressBar,
}

impl Writes<'_> {
    async fn start(&mut self, leases: Vec<v1::EtcdLease>, keys: Vec<v1::EtcdKey>) -> Result<(), Failure> {
        self.wait_until_at_most(BATCHES_IN_FLIGHT - 1).await?;
        let (import, written) = (self.import.clone(), (keys.len(), keys.iter().map(size_bytes).sum::<usize>()));
        self.tasks.spawn(async move { import.write(leases, keys).await.map(|()| written) });
        Ok(())
    }

    async fn wait_until_at_most(&mut self, in_flight: usize) -> Result<(), Failure> {
        while self.tasks.len() > in_flight
            && let Some(joined) = self.tasks.join_next().await
        {
            let (keys, bytes) = joined.map_err(|panic| Failure::Stopped(panic.to_string()))??;
            (self.keys, self.bytes) = (self.keys + keys as u64, self.bytes + bytes as u64);
            self.bar.set_position(self.keys * 100 / self.keys_total.max(1));
            let total = counted(self.keys_total, "key");
            self.bar.set_message(format!("{} of {total}, {}", self.keys, size(self.bytes)));
        }
        Ok(())
    }
}
