//! The job that deletes the temporary storage of processes whose lease has expired.
//!
//! One job serves all leases. Acquiring a lease creates the job if necessary, and the job ends when no lease is left.
//! A cluster without temporary tables therefore does no work for them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_kv::{KvError, Router, ScanRequest};
use flotilla_sql_types::codec::{storage_of, storage_span};
use flotilla_system::jobs::{JobContext, JobKind, JobState, JobUpdate, Jobs, NewJob};
use flotilla_system::{SystemError, records};
use flotilla_types::{KeySpan, Purpose};
use futures::future::BoxFuture;

use super::lease::{LeaseRecord, REQUEST_TIMEOUT, delete_part, slot_span};
use crate::catalog::keys;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Implements the kind of job [`Self::KIND`].
pub struct DeleteTemporaryStorage;

impl DeleteTemporaryStorage {
    pub const KIND: &str = "sql_delete_temporary_storage";
}

impl JobKind for DeleteTemporaryStorage {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(run(context))
    }

    /// Cancelling the job leaves the leases to the next one.
    fn clean_up<'a>(&'a self, _: &'a JobContext) -> BoxFuture<'a, Result<(), SystemError>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// Creates the job in `txn`, which stores a lease. A job ends only in a transaction that finds no lease, so an
/// unfinished job will see the new lease, and no second job is needed.
pub(super) async fn ensure_job(jobs: &Jobs, txn: &records::Transaction) -> Result<(), SystemError> {
    let (kind, unfinished) = (DeleteTemporaryStorage::KIND, jobs.unfinished_in(txn).await?);
    if !unfinished.iter().any(|job| job.kind == kind && job.state != JobState::Cancelling) {
        jobs.create_in(txn, NewJob::new(kind, "delete the temporary tables of nodes that fail", &())?).await?;
    }
    Ok(())
}

fn deadline(router: &Router) -> Duration {
    router.clock().mono() + REQUEST_TIMEOUT
}

async fn run(context: &JobContext) -> Result<(), SystemError> {
    let router = &context.router().for_purpose(Purpose::FreeSpace);
    loop {
        let leases = records::scan::<LeaseRecord>(router, keys::temporary_leases(), deadline(router)).await?;
        if leases.is_empty() && try_finish(context).await? {
            return Ok(());
        }
        // The revocation begins after this reading of the clock, and so commits above the expiry.
        let now = router.clock().now().map_err(KvError::from)?;
        for lease in leases.into_iter().filter(|lease| lease.expires < now) {
            let revoked = LeaseRecord { is_revoked: true, ..lease };
            if lease.is_revoked || replace(router, lease, Some(revoked)).await? {
                delete_keys(router, revoked).await?;
                replace(router, revoked, None).await?;
            }
        }
        router.clock().sleep(POLL_INTERVAL).await;
    }
}

/// Replaces or removes the record of a lease, and invalidates the guards of its process. Returns false if the record is
/// no longer `old`.
async fn replace(router: &Router, old: LeaseRecord, new: Option<LeaseRecord>) -> Result<bool, SystemError> {
    let key = &keys::temporary_lease(old.slot);
    let body = |txn: records::Transaction| async move {
        if txn.get_for_update(key).await? != Some(old) {
            return Ok(false);
        }
        match new {
            Some(new) => txn.put(key, &new).await?,
            None => txn.delete(key).await?,
        }
        txn.delete(&keys::temporary_revocation(old.slot)).await.map(|()| true)
    };
    records::transact(router, deadline(router), body).await
}

/// Deletes the keys in the slot of a revoked lease.
///
/// A former owner of the job may still run this after the slot has been leased again. The function therefore deletes
/// one storage id at a time, and only if the revoked lease still exists after the scan that has found that id. No later
/// lease uses the same id.
async fn delete_keys(router: &Router, lease: LeaseRecord) -> Result<(), SystemError> {
    let mut rest = slot_span(lease.slot);
    while rest.start < rest.end {
        let request = ScanRequest { span: rest.clone(), reverse: false, rows_max: 1, bytes_max: 1 << 20, at: None };
        let chunk = router.scan(request, deadline(router)).await?;
        let Some(key) = chunk.rows.first().map(|row| row.key.detached()) else {
            rest.start = chunk.resume.unwrap_or_else(|| rest.end.clone());
            continue;
        };
        if records::get(router, &keys::temporary_lease(lease.slot), deadline(router)).await? != Some(lease) {
            break;
        }
        let storage = storage_of(&key).map(|(relation, storage)| storage_span(relation, storage));
        let mut left = Some(storage.unwrap_or_else(|| KeySpan::point(key)));
        while let Some(span) = left {
            rest.start = span.end.clone();
            left = delete_part(router, span).await?;
        }
    }
    Ok(())
}

/// Finishes the job unless there is a lease, and returns whether it did.
async fn try_finish(context: &JobContext) -> Result<bool, SystemError> {
    let is_finished = &AtomicBool::new(false);
    let finish = |txn: records::Transaction| async move {
        let is_empty = txn.scan::<LeaseRecord>(keys::temporary_leases()).await?.is_empty();
        is_finished.store(is_empty, Ordering::Relaxed);
        Ok(if is_empty { JobUpdate::default().finish() } else { JobUpdate::default() })
    };
    context.transact(finish).await.map(|()| is_finished.load(Ordering::Relaxed))
}
