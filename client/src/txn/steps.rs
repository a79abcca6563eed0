//! [`Txn`]: the reads, writes and savepoints of a transaction.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_proto::v1::{self, txn_request::Step, txn_response::Reply};
use tokio::sync::Mutex;

use super::options::Wait;
use super::session::Session;
use crate::client::timestamp;
use crate::error::Error;
use crate::kv::Value;
use crate::scan::Span;
use crate::txn_handle::TxnHandle;

/// The strength of a locking read. Locks are held until the transaction ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lock {
    /// A shared lock, like `SELECT FOR SHARE`. Other transactions can share the lock, but cannot write the key.
    Share,
    /// An exclusive lock, like `SELECT FOR UPDATE`. Other transactions can neither lock nor write the key.
    Update,
}

impl From<Lock> for v1::LockStrength {
    fn from(lock: Lock) -> Self {
        match lock {
            Lock::Share => Self::Share,
            Lock::Update => Self::Update,
        }
    }
}

/// Converts the result of reading one key.
pub(super) fn value(found: v1::TxnValue) -> Option<Value> {
    let written_at = timestamp(found.written_at.as_ref());
    found.value.map(|value| Value { value, written_at })
}

/// The result of [`Txn::compare_and_set`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Compared {
    /// The key had the expected value, and the transaction wrote the new one.
    Set,
    /// The key had this value instead (`None` if it did not exist). Nothing was written.
    Mismatch(Option<Bytes>),
}

/// The reads and writes ("steps") of an interactive transaction. Each step sees the transaction's earlier writes.
///
/// Clones refer to the same transaction, and concurrent steps run one after another.
///
/// Writes are buffered at the gateway until the commit; see [`TxnOptions::unbuffered`](crate::TxnOptions::unbuffered).
///
/// A step that fails with `LOCKED`, `KEY_EXISTS`, `INVALID` or `TOO_LARGE` writes nothing and leaves the transaction
/// usable. After any other error, the only options are [`Txn::rollback_to`] and ending the transaction.
/// [`Client::run`](crate::Client::run) reruns the transaction if the error is transient.
///
/// Steps are not cancel-safe: if a step's future is dropped before it completes, all later steps fail with
/// `TXN_FAILED`.
#[derive(Clone)]
pub struct Txn {
    pub(super) session: Arc<Mutex<Session>>,
    wait: Wait,
}

impl Txn {
    pub(super) fn new(session: Session) -> Self {
        Self { session: Arc::new(Mutex::new(session)), wait: Wait::default() }
    }

    /// Returns a clone whose steps use the given wait policy. The default is [`Wait::Block`].
    ///
    /// ```no_run
    /// # async fn example(txn: flotilla_client::Txn) -> Result<(), flotilla_client::Error> {
    /// use flotilla_client::Wait;
    /// let seat = txn.with_wait(Wait::Skip).get_for_update("seat/12").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_wait(&self, wait: Wait) -> Self {
        Self { session: Arc::clone(&self.session), wait }
    }

    /// Returns the transaction's handle, or `None` if the transaction has not written or locked a key yet.
    ///
    /// Store the handle before committing to be able to call [`Client::outcome`](crate::Client::outcome) after a crash.
    pub async fn handle(&self) -> Option<TxnHandle> {
        self.session.lock().await.handle.clone()
    }

    /// Reads a key, or returns `None` if it does not exist.
    ///
    /// The read takes no lock, so a concurrent write to the key may fail this transaction with `RETRY_TXN`. When
    /// [`Client::run`](crate::Client::run) retries after such a conflict, the read does lock the key.
    ///
    /// # Errors
    /// See [`Txn`] and [`Error`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        let key = key.into();
        let is_contended = !self.contended_among(std::slice::from_ref(&key)).await.is_empty();
        self.read(key, if is_contended { v1::LockStrength::Update } else { v1::LockStrength::Unspecified }).await
    }

    /// Returns those of `keys` that a plain read should lock, because they caused conflicts in earlier attempts.
    pub(super) async fn contended_among(&self, keys: &[Bytes]) -> Vec<Bytes> {
        if !matches!(self.wait, Wait::Block | Wait::BlockFor(_)) {
            return Vec::new();
        }
        let session = self.session.lock().await;
        keys.iter().filter(|key| session.contended.contains(*key)).cloned().collect()
    }

    /// Reads a key and locks it exclusively. Use this for a key that the transaction will write: under contention,
    /// waiting for the lock is cheaper than retrying the transaction.
    ///
    /// # Errors
    /// `LOCKED`, depending on the [`Wait`] policy. See also [`Txn`] and [`Error`].
    pub async fn get_for_update(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        self.get_with_lock(key, Lock::Update).await
    }

    /// Reads a key and takes a shared lock, which blocks writers.
    ///
    /// # Errors
    /// `LOCKED`, depending on the [`Wait`] policy. See also [`Txn`] and [`Error`].
    pub async fn get_for_share(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        self.get_with_lock(key, Lock::Share).await
    }

    /// Reads a key and locks it with the given strength.
    ///
    /// # Errors
    /// `LOCKED`, depending on the [`Wait`] policy. See also [`Txn`] and [`Error`].
    pub async fn get_with_lock(&self, key: impl Into<Bytes>, lock: Lock) -> Result<Option<Value>, Error> {
        self.read(key.into(), lock.into()).await
    }

    async fn read(&self, key: Bytes, lock: v1::LockStrength) -> Result<Option<Value>, Error> {
        let extract = |reply| match reply {
            Reply::Value(found) => Some(value(found)),
            _ => None,
        };
        self.execute(Step::Get(v1::TxnGet { key, lock: lock.into() }), extract).await
    }

    /// Writes a value.
    ///
    /// # Errors
    /// See [`Txn`] and [`Error`].
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), Error> {
        self.execute_unit(Step::Put(v1::BatchPut { key: key.into(), value: value.into() })).await
    }

    /// Deletes a key. Deleting a key that does not exist succeeds.
    ///
    /// # Errors
    /// See [`Txn`] and [`Error`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<(), Error> {
        self.execute_unit(Step::Delete(v1::BatchDelete { key: key.into() })).await
    }

    /// Deletes all keys in a span and returns their number.
    ///
    /// # Errors
    /// `TXN_TOO_LARGE` if the span has more keys than `--txn-bytes-max` allows. See also [`Txn`] and [`Error`].
    pub async fn delete_range(&self, span: Span) -> Result<u64, Error> {
        let delete = v1::TxnDeleteRange { start: span.start, end: span.end };
        let extract = |reply| match reply {
            Reply::Deleted(keys) => Some(keys),
            _ => None,
        };
        self.execute(Step::DeleteRange(delete), extract).await
    }

    /// Replaces a key's value with `new` if it equals `expected`.
    ///
    /// An `expected` of `None` requires that the key does not exist. A `new` of `None` deletes the key. The key may be
    /// locked even if the comparison fails.
    ///
    /// # Errors
    /// See [`Txn`] and [`Error`]. A failed comparison is not an error; it returns [`Compared::Mismatch`].
    pub async fn compare_and_set(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Result<Compared, Error> {
        let set = v1::TxnCompareAndSet { key: key.into(), expected, new };
        let extract = |reply| match reply {
            Reply::Compared(v1::TxnCompared { swapped: true, .. }) => Some(Compared::Set),
            Reply::Compared(v1::TxnCompared { swapped: false, actual }) => Some(Compared::Mismatch(actual)),
            _ => None,
        };
        self.execute(Step::CompareAndSet(set), extract).await
    }

    /// Adds `by` to a counter and returns the new value. See [`Client::increment`](crate::Client::increment) for the
    /// counter format.
    ///
    /// # Errors
    /// `INVALID` if the value is not 8 bytes long or the sum overflows. See also [`Txn`] and [`Error`].
    pub async fn increment(&self, key: impl Into<Bytes>, by: i64) -> Result<i64, Error> {
        let extract = |reply| match reply {
            Reply::Number(value) => Some(value),
            _ => None,
        };
        self.execute(Step::Increment(v1::TransactIncrement { key: key.into(), by }), extract).await
    }

    /// Creates a savepoint. It shadows an older savepoint of the same name until it is released.
    ///
    /// # Errors
    /// See [`Txn`] and [`Error`].
    pub async fn savepoint(&self, name: impl Into<String>) -> Result<(), Error> {
        self.execute_unit(Step::Savepoint(name.into())).await
    }

    /// Undoes all writes since a savepoint, and makes the transaction usable again after a failed step. The savepoint
    /// remains valid.
    ///
    /// # Errors
    /// `INVALID` if no savepoint has this name. See also [`Txn`] and [`Error`].
    pub async fn rollback_to(&self, savepoint: impl Into<String>) -> Result<(), Error> {
        self.execute_unit(Step::RollbackTo(savepoint.into())).await?;
        // The failed step has been undone, so it is no longer a reason to retry the transaction.
        self.session.lock().await.retryable = false;
        Ok(())
    }

    /// Releases a savepoint and keeps the writes made since.
    ///
    /// # Errors
    /// `INVALID` if no savepoint has this name. See also [`Txn`] and [`Error`].
    pub async fn release(&self, savepoint: impl Into<String>) -> Result<(), Error> {
        self.execute_unit(Step::Release(savepoint.into())).await
    }

    /// Executes a step and converts its reply with `extract`, which returns `None` for a reply of the wrong type.
    pub(crate) async fn execute<T>(&self, step: Step, extract: impl FnOnce(Reply) -> Option<T>) -> Result<T, Error> {
        let mut session = self.session.lock().await;
        let timeout = session.time_left();
        let reply = session.execute(step, self.wait, timeout).await?;
        extract(reply).ok_or_else(|| session.unexpected_reply())
    }

    /// Executes a step that returns no value.
    pub(crate) async fn execute_unit(&self, step: Step) -> Result<(), Error> {
        let extract = |reply| match reply {
            Reply::Done(v1::TxnDone {}) => Some(()),
            _ => None,
        };
        self.execute(step, extract).await
    }
}
