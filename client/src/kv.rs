//! Keys and values.

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_types::Timestamp;

use crate::call::{Answer, Repeat};
use crate::{Client, Error, Span};

/// How many keys one request of a range delete removes, so that each ends within its deadline.
const DELETE_PAGE: u64 = 10_000;

/// A value and when it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The value.
    pub value: Bytes,
    /// When it was written.
    pub written: Timestamp,
}

/// What a compare-and-swap did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Swap {
    /// The key had the expected value and has the new one now.
    Swapped(Timestamp),
    /// The key had another value, or none; nothing was written.
    Met(Option<Bytes>),
}

/// Several writes, done all or not at all. Their keys must differ. Those of one range are written at the price of one
/// write, those of several as a transaction.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    ops: Vec<v1::BatchOp>,
}

impl Batch {
    /// No writes yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a key.
    #[must_use]
    pub fn put(mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        let put = v1::BatchPut { key: key.into(), value: value.into() };
        self.ops.push(v1::BatchOp { op: Some(v1::batch_op::Op::Put(put)) });
        self
    }

    /// Removes a key.
    #[must_use]
    pub fn delete(mut self, key: impl Into<Bytes>) -> Self {
        let delete = v1::BatchDelete { key: key.into() };
        self.ops.push(v1::BatchOp { op: Some(v1::batch_op::Op::Delete(delete)) });
        self
    }
}

impl Client {
    /// Reads a key; linearizable.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        self.read(key.into(), None).await
    }

    /// Reads a key as it was at a timestamp.
    ///
    /// # Errors
    /// `BELOW_GC_THRESHOLD` if its versions were collected, `FUTURE_TIMESTAMP` for one ahead of the cluster's clocks;
    /// else see [`Error`].
    pub async fn get_at(&self, key: impl Into<Bytes>, at: Timestamp) -> Result<Option<Value>, Error> {
        self.read(key.into(), Some(at)).await
    }

    async fn read(&self, key: Bytes, at: Option<Timestamp>) -> Result<Option<Value>, Error> {
        let request = v1::GetRequest { key, at: at.map(Into::into), causality_token: None };
        let answer = self.operate(Repeat::Read, &Operation::Get(request)).await?.answer;
        let Reply::Get(answer) = answer else { return Err(strange()) };
        if at.is_none() {
            self.learnt(answer.timestamp.as_ref());
        }
        let written = timestamp(answer.written_at.as_ref());
        Ok(answer.value.map(|value| Value { value, written }))
    }

    /// Sets a key, and says when.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Timestamp, Error> {
        let request = v1::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        let (_, Answer { answer, .. }) = self.write(Operation::Put(request)).await?;
        let Reply::Put(answer) = answer else { return Err(strange()) };
        Ok(self.learnt(answer.timestamp.as_ref()))
    }

    /// Removes a key, and says when. Removing an absent key succeeds.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Timestamp, Error> {
        let request = v1::DeleteRequest { key: key.into(), ..Default::default() };
        let (_, Answer { answer, .. }) = self.write(Operation::Delete(request)).await?;
        let Reply::Delete(answer) = answer else { return Err(strange()) };
        Ok(self.learnt(answer.timestamp.as_ref()))
    }

    /// Removes all keys of a span, and says how many. Not atomic: an error leaves some removed, and another call removes
    /// the rest.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_range(&self, span: Span) -> Result<u64, Error> {
        let (mut start, end) = (span.start, span.end);
        let (mut removed, mut renewed) = (0, false);
        loop {
            let id = self.request_id().await?;
            let request = v1::DeleteRangeRequest {
                start: start.clone(),
                end: end.clone(),
                keys_max: DELETE_PAGE,
                request_id: Some(Bytes::copy_from_slice(&id.0)),
                causality_token: None,
                resumable: true,
            };
            let outcome =
                self.kv(Repeat::SameId(id), request, |mut kv, r| async move { kv.delete_range(r).await }).await;
            if self.wants_fresh_id(&outcome, &mut renewed) {
                continue;
            }
            let answer = outcome?;
            self.learnt(answer.timestamp.as_ref());
            removed += answer.keys.unwrap_or_default();
            match answer.resume {
                Some(resume) if resume >= start => start = resume,
                Some(_) => return Err(Error::BadAnswer { what: "a range delete that goes on where it has been" }),
                None => return Ok(removed),
            }
        }
    }

    /// Sets a key, or with `new` absent removes it, if its value is the expected one (`None`: if it has none).
    ///
    /// # Errors
    /// See [`Error`]. That another value was met is an answer, not an error.
    pub async fn compare_and_swap(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Result<Swap, Error> {
        let request = v1::CompareAndSwapRequest { key: key.into(), expected, new, ..Default::default() };
        let (id, Answer { answer, doubtful, .. }) = self.write(Operation::CompareAndSwap(request)).await?;
        let Reply::CompareAndSwap(answer) = answer else { return Err(strange()) };
        let when = self.learnt(answer.timestamp.as_ref());
        match answer.swapped {
            true => Ok(Swap::Swapped(when)),
            // A failed condition leaves no record of the id: a former copy of the request that is still on its way may
            // meet another value, and swap.
            false if doubtful => Err(Error::Ambiguous {
                request_id: Some(id),
                why: "an attempt was lost, and a later one met another value".to_owned(),
            }),
            false => Ok(Swap::Met(answer.actual)),
        }
    }

    /// Does all writes of a batch, or none, and says when.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn batch(&self, batch: Batch) -> Result<Timestamp, Error> {
        let request = v1::BatchRequest { ops: batch.ops, ..Default::default() };
        let (_, Answer { answer, .. }) = self.write(Operation::Batch(request)).await?;
        let Reply::Batch(answer) = answer else { return Err(strange()) };
        Ok(self.learnt(answer.timestamp.as_ref()))
    }

    /// Adds to a counter, and says what it holds then. A counter is a value of 8 bytes, signed, big-endian; an absent key
    /// counts as 0.
    ///
    /// # Errors
    /// `INVALID` if the value is no counter, or would not fit; else see [`Error`].
    pub async fn increment(&self, key: impl Into<Bytes>, by: i64) -> Result<i64, Error> {
        let request = v1::IncrementRequest { key: key.into(), by, ..Default::default() };
        let (_, Answer { answer, .. }) = self.write(Operation::Increment(request)).await?;
        let Reply::Increment(answer) = answer else { return Err(strange()) };
        self.learnt(answer.timestamp.as_ref());
        Ok(answer.value)
    }

    /// A timestamp of an answer, from which cluster time is learnt too.
    pub(crate) fn learnt(&self, answer: Option<&v1::Timestamp>) -> Timestamp {
        // A write that is resumed may have been done long ago, and tells when.
        if !self.resumes() {
            self.shared.births.learn(answer);
        }
        timestamp(answer)
    }
}

/// An operation was answered as another one.
pub(crate) const fn strange() -> Error {
    Error::BadAnswer { what: "an operation was answered by something else" }
}

/// A timestamp as the nouns have it; zero if it is absent.
pub(crate) fn timestamp(wire: Option<&v1::Timestamp>) -> Timestamp {
    wire.copied().map(Timestamp::from).unwrap_or_default()
}
