//! JSON records in the system keyspace, and the transactions that change them.
//!
//! [`get`] and [`scan`] read outside a transaction. They are linearizable and do not wake a sleeping range, so they are
//! the right way to poll. [`transact`] runs a serializable transaction and restarts it after conflicts.
//!
//! Nodes of different versions share the records. A field that is added later needs `#[serde(default)]`, and older
//! versions drop it when they rewrite the record.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Backoff, KvError, Router, ScanRequest, Txn, TxnOptions};
use flotilla_types::{Key, KeySpan, Priority, Row, Strength, Timestamp, Wait, keys};
use futures::lock::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::SystemError;

const CHUNK_BYTES: u64 = 256 << 10;
const RESTART_DELAY_MIN: Duration = Duration::from_millis(5);
const RESTART_DELAY_MAX: Duration = Duration::from_millis(500);

/// Returns the system key that consists of `prefix` and `numbers`. Keys with the same prefix sort by their numbers.
#[must_use]
pub fn key(prefix: &str, numbers: &[u64]) -> Key {
    let mut bytes = Vec::from(keys::system(prefix));
    bytes.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
    Key::new(bytes)
}

/// Returns the span of all system keys that start with `prefix`.
#[must_use]
pub fn span(prefix: &str) -> KeySpan {
    let start = keys::system(prefix);
    KeySpan { end: start.prefix_end(), start }
}

/// Returns the time for a record, in nanoseconds since the Unix epoch. This is the hybrid logical clock, so that the
/// times of causally related records are in order, or the wall clock while the former is unavailable.
#[must_use]
pub fn now(router: &Router) -> u64 {
    let clock = router.clock();
    clock.now().unwrap_or_else(|_| clock.physical()).wall
}

/// Reads one record.
///
/// # Errors
/// Fails if the range is unavailable or the record is corrupt.
pub async fn get<T: DeserializeOwned>(
    router: &Router,
    key: &Key,
    deadline: Duration,
) -> Result<Option<T>, SystemError> {
    router.get(key.clone(), deadline).await?.row.as_ref().map(decode).transpose()
}

/// Reads all records in `span` from one snapshot, in key order.
///
/// # Errors
/// Fails if the range is unavailable or a record is corrupt.
pub async fn scan<T: DeserializeOwned>(
    router: &Router,
    span: KeySpan,
    deadline: Duration,
) -> Result<Vec<T>, SystemError> {
    let mut records = Vec::new();
    let collect = |row: &Row| {
        records.push(decode(row)?);
        Ok(ControlFlow::Continue(()))
    };
    visit(router, span, Order::Ascending, deadline, collect).await?;
    Ok(records)
}

/// The order in which keys are visited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Ascending,
    Descending,
}

/// Passes the rows of one snapshot of `span` to `visitor`, until it breaks or fails. Holds one chunk in memory.
pub(crate) async fn visit(
    router: &Router,
    span: KeySpan,
    order: Order,
    deadline: Duration,
    mut visitor: impl FnMut(&Row) -> Result<ControlFlow<()>, SystemError>,
) -> Result<(), SystemError> {
    let mut request = ScanRequest { reverse: order == Order::Descending, ..scan_request(span) };
    while request.span.start < request.span.end {
        let chunk = router.scan(request.clone(), deadline).await?;
        for row in &chunk.rows {
            if visitor(row)?.is_break() {
                return Ok(());
            }
        }
        request.at = Some(chunk.timestamp);
        match (chunk.resume, order) {
            (None, _) => break,
            (Some(next), Order::Ascending) => request.span.start = next,
            (Some(next), Order::Descending) => request.span.end = next,
        }
    }
    Ok(())
}

const fn scan_request(span: KeySpan) -> ScanRequest {
    ScanRequest { span, reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES, at: None }
}

pub(crate) fn decode<T: DeserializeOwned>(row: &Row) -> Result<T, SystemError> {
    decode_value(&row.key, &row.value)
}

pub(crate) fn decode_value<T: DeserializeOwned>(key: &Key, value: &[u8]) -> Result<T, SystemError> {
    serde_json::from_slice(value).map_err(|error| SystemError::Corrupt { key: key.clone(), message: error.to_string() })
}

pub(crate) fn encode<T: Serialize + ?Sized>(record: &T) -> Result<Bytes, SystemError> {
    let json = serde_json::to_vec(record);
    json.map(Bytes::from).map_err(|error| SystemError::Invalid(format!("cannot encode a system record: {error}")))
}

/// Runs `body` in a serializable transaction and commits it, unless `body` fails.
///
/// After a conflict, `body` runs again in a new transaction, so it must have no effects outside the transaction (see
/// [`Transaction::on_commit`]). At most one of the attempts commits. The transaction has high priority, so that an
/// overloaded cluster can still be administered.
///
/// ```no_run
/// # use flotilla_system::{SystemError, records};
/// # async fn example(router: &flotilla_kv::Router, deadline: std::time::Duration) -> Result<u64, SystemError> {
/// let key = &records::key("counter", &[]);
/// records::transact(router, deadline, |txn| async move {
///     let count = txn.get_for_update::<u64>(key).await?.unwrap_or(0) + 1;
///     txn.put(key, &count).await?;
///     Ok(count)
/// })
/// .await
/// # }
/// ```
///
/// # Errors
/// Returns the error of `body` or of the commit. If the response to the commit is lost, the outcome is looked up. Only
/// if that fails too is the error [`KvError::Ambiguous`], and the transaction may have committed.
pub async fn transact<T, F>(
    router: &Router,
    deadline: Duration,
    mut body: impl FnMut(Transaction) -> F,
) -> Result<T, SystemError>
where
    F: Future<Output = Result<T, SystemError>>,
{
    let mut backoff = Backoff::new(RESTART_DELAY_MIN, RESTART_DELAY_MAX);
    loop {
        let txn = router.begin(TxnOptions { priority: Priority::High, ..TxnOptions::default() })?;
        let attempt = Arc::new(Mutex::new(Attempt { txn, on_commit: Vec::new() }));
        let result = match body(Transaction { attempt: Arc::clone(&attempt), deadline }).await {
            Ok(value) => {
                let attempt = Arc::into_inner(attempt).expect("a transaction must not outlive its body");
                attempt.into_inner().commit(deadline).await.map(|()| value).map_err(SystemError::Kv)
            }
            Err(error) => {
                // Roll back now, so that the locks are not held during the backoff.
                drop(attempt);
                Err(error)
            }
        };
        let conflicted = matches!(result, Err(SystemError::Kv(KvError::RetryTxn { .. } | KvError::TxnAborted { .. })));
        if !conflicted || router.clock().mono() >= deadline {
            return result;
        }
        router.back_off(&mut backoff).await;
    }
}

/// One attempt of a transaction.
pub(crate) struct Attempt {
    pub(crate) txn: Txn,
    on_commit: Vec<Box<dyn FnOnce() + Send>>,
}

impl Attempt {
    async fn commit(self, deadline: Duration) -> Result<(), KvError> {
        self.txn.commit_and_confirm(deadline).await?;
        self.on_commit.into_iter().for_each(|action| action());
        Ok(())
    }
}

/// The open transaction that [`transact`] passes to its body. Every method fails with the errors of a transaction
/// step, which the body must return.
pub struct Transaction {
    /// Shared with `transact`, which commits after the body has dropped this handle. Lending a `&mut` instead would
    /// need an `AsyncFnMut` bound, and that cannot require the future to be `Send`.
    attempt: Arc<Mutex<Attempt>>,
    deadline: Duration,
}

impl Transaction {
    /// Reads a record.
    ///
    /// # Errors
    /// Fails if the step fails or the record is corrupt.
    pub async fn get<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>, SystemError> {
        let row = self.attempt.lock().await.txn.get(key.clone(), Wait::Block, self.deadline).await?;
        row.as_ref().map(decode).transpose()
    }

    /// Reads a record and locks its key, so that concurrent updates queue instead of restarting each other.
    ///
    /// # Errors
    /// Fails if the step fails or the record is corrupt.
    pub async fn get_for_update<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>, SystemError> {
        let txn = &mut self.attempt.lock().await.txn;
        let row = txn.get_and_lock(key.clone(), Strength::Exclusive, Wait::Block, self.deadline).await?;
        row.as_ref().map(decode).transpose()
    }

    /// Reads all records in `span`, in key order.
    ///
    /// # Errors
    /// Fails if the step fails or a record is corrupt.
    pub async fn scan<T: DeserializeOwned>(&self, mut span: KeySpan) -> Result<Vec<T>, SystemError> {
        let txn = &mut self.attempt.lock().await.txn;
        let mut rows = Vec::new();
        while span.start < span.end {
            let chunk = txn.scan(scan_request(span.clone()), Wait::Block, self.deadline).await?;
            rows.extend(chunk.rows);
            span.start = chunk.resume.unwrap_or_else(|| span.end.clone());
        }
        rows.iter().map(decode).collect()
    }

    /// Writes a record.
    ///
    /// # Errors
    /// Fails if the step fails or the record has no JSON representation.
    pub async fn put<T: Serialize + ?Sized>(&self, key: &Key, record: &T) -> Result<(), SystemError> {
        self.write(key, Some(encode(record)?)).await
    }

    /// Deletes a record, if it exists.
    ///
    /// # Errors
    /// Fails if the step fails.
    pub async fn delete(&self, key: &Key) -> Result<(), SystemError> {
        self.write(key, None).await
    }

    /// Runs `action` once this attempt is known to have committed. It does not run if the outcome stays unknown or the
    /// node stops, so use it only for metrics and to speed up work that would happen anyway.
    pub async fn on_commit(&self, action: impl FnOnce() + Send + 'static) {
        self.attempt.lock().await.on_commit.push(Box::new(action));
    }

    /// Returns the read timestamp, which is zero before the first step. The transaction commits at or above it.
    pub(crate) async fn read_timestamp(&self) -> Timestamp {
        self.attempt.lock().await.txn.read_timestamp().unwrap_or_default()
    }

    /// Lends out the KV transaction, and returns its deadline.
    pub(crate) async fn lock(&self) -> (MutexGuard<'_, Attempt>, Duration) {
        (self.attempt.lock().await, self.deadline)
    }

    /// Returns a second handle, for a nested body.
    pub(crate) fn share(&self) -> Self {
        Self { attempt: Arc::clone(&self.attempt), deadline: self.deadline }
    }

    async fn write(&self, key: &Key, value: Option<Bytes>) -> Result<(), SystemError> {
        Ok(self.attempt.lock().await.txn.write(key.clone(), value, Wait::Block, self.deadline).await?)
    }
}
