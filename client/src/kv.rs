//! Key-value operations outside interactive transactions.

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_types::Timestamp;

use crate::client::{Client, WriteConditions, timestamp, unexpected_reply};
use crate::error::Error;
use crate::scan::Span;
use crate::transport::retry::{Completed, RetrySafety};

/// Maximum number of keys that one `DeleteRange` request deletes, so that each request meets its deadline.
const DELETE_PAGE: u64 = 10_000;

/// A value with its write timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The stored bytes.
    pub value: Bytes,
    /// The commit timestamp of the write. Provisional if a transaction reads its own write.
    pub written_at: Timestamp,
}

/// The result of [`Client::compare_and_swap`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Swap {
    /// The key had the expected value, and the new value was written at this timestamp.
    Swapped(Timestamp),
    /// The key had this value instead (`None` if it did not exist). Nothing was written.
    Mismatch(Option<Bytes>),
}

/// A set of writes that [`Client::batch`] applies atomically.
///
/// The keys must be distinct. A batch within one range costs as much as a single write. A batch that spans ranges runs
/// as a transaction.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    pub(crate) ops: Vec<v1::BatchOp>,
}

impl Batch {
    /// Creates an empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a write of `value` to `key`.
    #[must_use]
    pub fn put(mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        let put = v1::BatchPut { key: key.into(), value: value.into() };
        self.ops.push(v1::BatchOp { op: Some(v1::batch_op::Op::Put(put)) });
        self
    }

    /// Adds a deletion of `key`.
    #[must_use]
    pub fn delete(mut self, key: impl Into<Bytes>) -> Self {
        let delete = v1::BatchDelete { key: key.into() };
        self.ops.push(v1::BatchOp { op: Some(v1::batch_op::Op::Delete(delete)) });
        self
    }
}

impl Client {
    /// Reads the current value of a key, or `None` if the key does not exist. The read is linearizable.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        self.read(key.into(), None).await
    }

    /// Reads the value that a key had at timestamp `at`, or `None` if the key did not exist then.
    ///
    /// # Errors
    /// `BELOW_GC_THRESHOLD` if `at` is older than the garbage collection threshold. `FUTURE_TIMESTAMP` if it is ahead
    /// of the cluster's clocks. See also [`Error`].
    pub async fn get_at(&self, key: impl Into<Bytes>, at: Timestamp) -> Result<Option<Value>, Error> {
        self.read(key.into(), Some(at)).await
    }

    async fn read(&self, key: Bytes, at: Option<Timestamp>) -> Result<Option<Value>, Error> {
        let request = v1::GetRequest { key, at: at.map(Into::into), causality_token: None };
        let response = self.execute(RetrySafety::Idempotent, &Operation::Get(request)).await?.response;
        let Reply::Get(response) = response else { return Err(unexpected_reply()) };
        if at.is_none() {
            self.observe_timestamp(response.timestamp.as_ref());
        }
        let written_at = timestamp(response.written_at.as_ref());
        Ok(response.value.map(|value| Value { value, written_at }))
    }

    /// Writes a value and returns the commit timestamp.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Timestamp, Error> {
        let WriteConditions { fences, session } = self.conditions();
        let request = v1::PutRequest { key: key.into(), value: value.into(), fences, session, ..Default::default() };
        let (_, Completed { response, .. }) = self.write(Operation::Put(request)).await?;
        let Reply::Put(response) = response else { return Err(unexpected_reply()) };
        Ok(self.observe_timestamp(response.timestamp.as_ref()))
    }

    /// Deletes a key and returns the commit timestamp. Deleting a key that does not exist succeeds.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Timestamp, Error> {
        let request = v1::DeleteRequest { key: key.into(), fences: self.conditions().fences, ..Default::default() };
        let (_, Completed { response, .. }) = self.write(Operation::Delete(request)).await?;
        let Reply::Delete(response) = response else { return Err(unexpected_reply()) };
        Ok(self.observe_timestamp(response.timestamp.as_ref()))
    }

    /// Deletes all keys in a span and returns their number.
    ///
    /// The deletion is not atomic. For an atomic one, use [`Txn::delete_range`](crate::Txn::delete_range).
    ///
    /// # Errors
    /// See [`Error`]. After any error, some keys may have been deleted. Call again to delete the rest.
    pub async fn delete_range(&self, span: Span) -> Result<u64, Error> {
        self.delete_range_with_progress(span, |_| ()).await
    }

    /// Like [`Self::delete_range`], and calls `progress` with the number of keys deleted so far after each request.
    ///
    /// # Errors
    /// See [`Self::delete_range`].
    pub async fn delete_range_with_progress(&self, span: Span, mut progress: impl FnMut(u64)) -> Result<u64, Error> {
        let (mut start, end) = (span.start, span.end);
        let (mut removed, mut renewed) = (0, false);
        loop {
            let (id, fences) = (self.request_id().await?, self.conditions().fences);
            let request = v1::DeleteRangeRequest {
                start: start.clone(),
                end: end.clone(),
                keys_max: DELETE_PAGE,
                request_id: Some(Bytes::copy_from_slice(&id.0)),
                causality_token: None,
                resumable: fences.is_empty(),
                fences,
            };
            let outcome = self
                .kv(RetrySafety::Deduplicated(id), request, |mut kv, r| async move { kv.delete_range(r).await })
                .await;
            if self.should_renew_id(&outcome, &mut renewed) {
                continue;
            }
            let response = outcome?;
            self.observe_timestamp(response.timestamp.as_ref());
            removed += response.keys.unwrap_or_default();
            progress(removed);
            match response.resume {
                Some(resume) if resume >= start => start = resume,
                Some(_) => {
                    return Err(Error::BadResponse {
                        message: "the resume key of a DeleteRange request moved backwards",
                    });
                }
                None => return Ok(removed),
            }
        }
    }

    /// Atomically replaces a key's value with `new` if it equals `expected`.
    ///
    /// An `expected` of `None` requires that the key does not exist. A `new` of `None` deletes the key.
    ///
    /// # Errors
    /// See [`Error`]. A failed comparison is not an error; it returns [`Swap::Mismatch`].
    pub async fn compare_and_swap(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Result<Swap, Error> {
        let WriteConditions { fences, session } = self.conditions();
        let request =
            v1::CompareAndSwapRequest { key: key.into(), expected, new, fences, session, ..Default::default() };
        let (id, Completed { response, ambiguous, .. }) = self.write(Operation::CompareAndSwap(request)).await?;
        let Reply::CompareAndSwap(response) = response else { return Err(unexpected_reply()) };
        let written_at = self.observe_timestamp(response.timestamp.as_ref());
        match response.swapped {
            true => Ok(Swap::Swapped(written_at)),
            // A failed comparison leaves no dedup record. An earlier attempt that is still in flight could find the
            // expected value later, and swap.
            false if ambiguous => Err(Error::Ambiguous {
                request_id: Some(id),
                message: "the comparison failed on a retry, but an earlier attempt may still succeed".to_owned(),
            }),
            false => Ok(Swap::Mismatch(response.actual)),
        }
    }

    /// Applies a batch atomically and returns the commit timestamp.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn batch(&self, batch: Batch) -> Result<Timestamp, Error> {
        let WriteConditions { fences, session } = self.conditions();
        let request = v1::BatchRequest { ops: batch.ops, fences, session, ..Default::default() };
        let (_, Completed { response, .. }) = self.write(Operation::Batch(request)).await?;
        let Reply::Batch(response) = response else { return Err(unexpected_reply()) };
        Ok(self.observe_timestamp(response.timestamp.as_ref()))
    }

    /// Atomically adds `by` to a counter and returns the new value.
    ///
    /// A counter is an 8-byte, big-endian signed integer. A key that does not exist counts as 0.
    ///
    /// # Errors
    /// `INVALID` if the value is not 8 bytes long or the sum overflows. See also [`Error`].
    pub async fn increment(&self, key: impl Into<Bytes>, by: i64) -> Result<i64, Error> {
        let fences = self.fences_without_session()?;
        let request = v1::IncrementRequest { key: key.into(), by, fences, ..Default::default() };
        let (_, Completed { response, .. }) = self.write(Operation::Increment(request)).await?;
        let Reply::Increment(response) = response else { return Err(unexpected_reply()) };
        self.observe_timestamp(response.timestamp.as_ref());
        Ok(response.value)
    }
}
