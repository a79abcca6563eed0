//! The records through which a transaction has the nodes transfer their shared locks.
//!
//! A *request* lists the locks that a transaction is about to take exclusively. An *acknowledgement* belongs to a node,
//! and says for which requests the node has transferred the locks ([`Progress`]). A node stores one right after
//! it first reads the requests of a window. No statement waits for that write, which may cross regions. A later request
//! waits instead, for a few times as long as its own write has taken, before it relies on having found all nodes.
//!
//! Both kinds of record belong to one window. The announcement of the next one deletes those that are left.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::{Condition, Router, ScanRequest};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_types::budget::Consumer;
use flotilla_types::{KeySpan, Purpose, RequestId, Row, StoreId, Timestamp, Write};
use serde::{Deserialize, Serialize};

use super::LockId;
use crate::catalog::{Catalog, keys, window};
use crate::transaction::Transaction;

/// Time after which a node that has not acknowledged a request is assumed to have failed.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for a node that has lost its store liveness support. It may still reach the catalog in a partial partition.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a request allows for the first acknowledgement of a node, in multiples of the time for its own write.
const REGISTRATION_WRITES: u32 = 3;
const REGISTRATION_TIME_MAX: Duration = Duration::from_secs(2);
/// Bounds of the interval at which a request checks the acknowledgements.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(10);
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_BYTES: u64 = 1 << 20;
/// Maximum number of requests that a user other than an administrator can have at once on a node.
const REQUESTS_PER_USER_MAX: usize = 1000;

/// The timestamp and the locks of each request in a window.
pub(super) type Requests = Vec<(Timestamp, Vec<LockId>)>;

/// The value of an acknowledgement. Requests are identified by their timestamps.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The newest request that the node has seen.
    pub(super) newest: Timestamp,
    /// The requests up to that one for which the node still has locks to transfer.
    pub(super) incomplete: Vec<Timestamp>,
    /// The id of the node's store, or 0 for a dedicated gateway.
    pub(super) store: u32,
}

/// The ids in the keys of a node's requests. They are used again, so that the polls meet few deleted keys. Each user
/// has their own, because the write of a cancelled request can arrive late.
#[derive(Default)]
pub(super) struct RequestIds(BTreeMap<Consumer, UserIds>);

#[derive(Default)]
struct UserIds {
    in_use: usize,
    free: Vec<RequestId>,
}

impl RequestIds {
    /// Returns a free id, or else `unused`. Fails with SQLSTATE 54000 if the user has too many requests.
    fn take(&mut self, user: &Consumer, unused: RequestId) -> Result<RequestId> {
        let ids = self.0.entry(user.clone()).or_default();
        if ids.in_use >= REQUESTS_PER_USER_MAX && !user.is_privileged() {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "the user has too many exclusive table locks on this node"));
        }
        ids.in_use += 1;
        Ok(ids.free.pop().unwrap_or(unused))
    }

    /// Ends a request. `free` is its id, if its key is known to be deleted.
    fn give_back(&mut self, user: &Consumer, free: Option<RequestId>) {
        if let Some(ids) = self.0.get_mut(user) {
            ids.in_use -= 1;
            ids.free.extend(free);
        }
    }
}

/// A stored request. Dropping it withdraws the request.
pub(super) struct Request {
    catalog: Catalog,
    router: Router,
    user: Consumer,
    id: RequestId,
    /// The start of the window.
    window: Timestamp,
    stored_at: Timestamp,
    /// The monotonic time by which every node that has read the requests without this one has an acknowledgement.
    registered_by: Duration,
}

impl Request {
    /// Waits for the schema change window, and stores a request in it. The caller must keep the window open.
    pub(super) async fn store(catalog: &Catalog, txn: &Transaction, locks: &[LockId]) -> Result<Self> {
        let window = window::open(txn.router(), txn.deadline()).await?;
        let (deadline, user, began) = (txn.deadline(), txn.consumer(), txn.router().clock().mono());
        let (router, unused) = (txn.router().for_purpose(Purpose::FreeSpace), txn.router().request_id()?);
        let id = catalog.locks().request_ids.lock().take(&user, unused)?;
        // This comes before the write, which may take effect even if it fails or is dropped.
        let (stored_at, registered_by) = (Timestamp::ZERO, began);
        let mut request = Self { catalog: catalog.clone(), router, user, id, window, stored_at, registered_by };
        let put = Write::Put { key: keys::lock_request(window, id), value: keys::encode(&locks)? };
        request.stored_at = write(&request.router, put, deadline).await?;
        let now = txn.router().clock().mono();
        request.registered_by = now + (now.saturating_sub(began) * REGISTRATION_WRITES).min(REGISTRATION_TIME_MAX);
        catalog.locks().poll_now();
        Ok(request)
    }

    pub(super) const fn window(&self) -> Timestamp {
        self.window
    }

    /// Returns the condition that the request is still stored. The late write of a cancelled one could replace it.
    pub(super) fn condition(&self) -> (Condition, Timestamp) {
        (Condition::NotRevoked(KeySpan::point(keys::lock_request(self.window, self.id))), self.stored_at)
    }

    /// Waits until every node has transferred its locks, or has failed to do so in time.
    pub(super) async fn wait_for_nodes(&self, deadline: Duration) -> Result<()> {
        let clock = self.router.clock();
        let (began, mut interval) = (clock.mono(), CHECK_INTERVAL_MIN);
        clock.sleep(self.registered_by.saturating_sub(clock.mono())).await;
        loop {
            let (mut late, mut is_complete, mut timeout) = (Vec::new(), true, UNREACHABLE_TIMEOUT);
            for row in scan(&self.router, keys::acknowledgements(self.window), deadline).await?.0 {
                let progress: Progress = keys::decode(&row.value)?;
                let is_late = progress.newest < self.stored_at;
                let is_busy = progress.incomplete.contains(&self.stored_at);
                is_complete &= !is_busy;
                if (is_late || is_busy) && !self.router.is_out_of_reach(StoreId(progress.store.into())) {
                    timeout = ACKNOWLEDGEMENT_TIMEOUT;
                }
                if is_late {
                    late.push(row.key);
                }
            }
            if late.is_empty() && is_complete {
                return Ok(());
            }
            if clock.mono() >= began + timeout {
                // Later requests do not wait for these nodes again. One that is alive stores a new acknowledgement.
                ::metrics::counter!("flotilla_sql_table_lock_unresponsive_total").increment(late.len() as u64);
                for key in late {
                    write(&self.router, Write::Delete { key }, deadline).await?;
                }
                return Ok(());
            }
            clock.sleep(interval).await;
            interval = (interval * 2).min(CHECK_INTERVAL_MAX);
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        let (catalog, router, user, id) = (self.catalog.clone(), self.router.clone(), self.user.clone(), self.id);
        let key = keys::lock_request(self.window, id);
        self.router.tasks().spawn(Box::pin(async move {
            // After a failure, the users of the table take KV locks until the window ends.
            let deleted = write(&router, Write::Delete { key }, router.clock().mono() + WITHDRAWAL_TIMEOUT).await;
            catalog.locks().request_ids.lock().give_back(&user, deleted.is_ok().then_some(id));
        }));
    }
}

/// Returns the requests of a window, and a timestamp at which it had no others that are still stored.
pub(super) async fn read_all(router: &Router, window: Timestamp, deadline: Duration) -> Result<(Requests, Timestamp)> {
    let (rows, read_at) = scan(router, keys::lock_requests(window), deadline).await?;
    let requests = rows.iter().map(|row| Ok((row.timestamp, keys::decode(&row.value)?)));
    Ok((requests.collect::<Result<_>>()?, read_at))
}

/// Stores the acknowledgement of `node`.
pub(super) async fn acknowledge(
    router: &Router,
    window: Timestamp,
    node: RequestId,
    progress: &Progress,
    deadline: Duration,
) -> Result<()> {
    let put = Write::Put { key: keys::acknowledgement(window, node), value: keys::encode(progress)? };
    write(&router.for_purpose(Purpose::FreeSpace), put, deadline).await.map(drop)
}

async fn write(router: &Router, write: Write, deadline: Duration) -> Result<Timestamp> {
    let written = router.write(router.request_id()?, write, deadline).await;
    written.map(|(_, at)| at).map_err(|error| SqlError::from(error).of_auxiliary_transaction())
}

/// Returns the rows of `span`, and the timestamp of the first chunk.
async fn scan(router: &Router, mut span: KeySpan, deadline: Duration) -> Result<(Vec<Row>, Timestamp)> {
    let (mut rows, mut first) = (Vec::new(), None);
    while span.start < span.end {
        let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES, at: None };
        let chunk = router.scan(request, deadline).await?;
        first.get_or_insert(chunk.timestamp);
        rows.extend(chunk.rows);
        span.start = chunk.resume.unwrap_or_else(|| span.end.clone());
    }
    Ok((rows, first.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_has_a_limited_number_of_ids_which_are_used_again() {
        let (ann, bob) = (Consumer::user("ann", false), Consumer::user("bob", false));
        let (old, new) = (RequestId([1; 16]), RequestId([2; 16]));
        let mut ids = RequestIds::default();
        assert!((0..REQUESTS_PER_USER_MAX).all(|_| ids.take(&ann, old).is_ok()));
        assert!(ids.take(&ann, new).is_err());
        ids.give_back(&ann, Some(old));
        assert_eq!(ids.take(&bob, new).ok(), Some(new));
        assert_eq!(ids.take(&ann, new).ok(), Some(old));
    }
}
