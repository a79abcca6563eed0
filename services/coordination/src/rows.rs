//! Reads and transactions on the rows of the coordination keyspace.
//!
//! Values are protobuf messages, so that later versions can add fields. Field numbers never change their meaning.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{AsOf, Backoff, GetManyRequest, KvError, ScanRequest, Txn, TxnOptions};
use flotilla_types::{Key, KeySpan, RequestId, Row, Strength, Timestamp, Wait};
use prost::Message;

use crate::{CoordinationError, Coordinator, Result, ScheduledTasks};

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(200));
/// Maximum size of the rows that one batched read returns.
const READ_BYTES_MAX: u64 = 32 << 20;

pub(crate) fn decode<T: Message + Default>(row: &Row) -> Result<T> {
    T::decode(row.value.clone()).map_err(|_| CoordinationError::Corrupt(row.key.clone()))
}

pub(crate) fn encode(record: &impl Message) -> Bytes {
    record.encode_to_vec().into()
}

/// Returns the error for a request that committed at `at`, but whose result cannot be read because of `cause`.
pub(crate) fn result_unknown(at: Timestamp, cause: impl Display) -> CoordinationError {
    KvError::Ambiguous { message: format!("the request committed at {at}, but its result cannot be read: {cause}") }
        .into()
}

/// The steps of a transaction, all of which wait for locks until one deadline.
pub(crate) struct Rows<'a> {
    pub(crate) txn: &'a mut Txn,
    pub(crate) deadline: Duration,
    /// Set if a client decides when the transaction commits.
    pub(crate) scheduled: Option<&'a mut ScheduledTasks>,
}

impl<'a> Rows<'a> {
    pub(crate) const fn new(txn: &'a mut Txn, deadline: Duration) -> Self {
        Self { txn, deadline, scheduled: None }
    }

    pub(crate) async fn get_row(&mut self, key: &Key) -> Result<Option<Row>> {
        Ok(self.txn.get(key.clone(), Wait::Block, self.deadline).await?)
    }

    /// Reads several rows without locking them, and returns one entry per key.
    pub(crate) async fn get_rows(&mut self, keys: Vec<Key>) -> Result<Vec<Option<Row>>> {
        let request = GetManyRequest { keys, lock: None, bytes_max: READ_BYTES_MAX };
        Ok(self.txn.get_many(request, Wait::Block, self.deadline).await?)
    }

    /// Reads a row and locks its key, so that concurrent updates queue instead of restarting each other.
    pub(crate) async fn lock_row(&mut self, key: &Key) -> Result<Option<Row>> {
        Ok(self.txn.get_and_lock(key.clone(), Strength::Exclusive, Wait::Block, self.deadline).await?)
    }

    /// Reads and locks a row, and decodes it.
    pub(crate) async fn lock<T: Message + Default>(&mut self, key: &Key) -> Result<Option<T>> {
        self.lock_row(key).await?.as_ref().map(decode).transpose()
    }

    /// Reads and locks several rows, and returns one entry per key.
    pub(crate) async fn lock_rows(&mut self, keys: Vec<Key>) -> Result<Vec<Option<Row>>> {
        self.lock_rows_with(keys, Wait::Block).await
    }

    /// Locks rows like `lock_rows`. With `Wait::Skip`, reports those that another transaction has locked as absent.
    pub(crate) async fn lock_rows_with(&mut self, keys: Vec<Key>, wait: Wait) -> Result<Vec<Option<Row>>> {
        let bytes_max = if keys.len() == 1 { u64::MAX } else { READ_BYTES_MAX };
        let request = GetManyRequest { keys, lock: Some(Strength::Exclusive), bytes_max };
        Ok(self.txn.get_many(request, wait, self.deadline).await?)
    }

    pub(crate) async fn put(&mut self, key: Key, record: &impl Message) -> Result<()> {
        self.write(key, Some(encode(record))).await
    }

    pub(crate) async fn delete(&mut self, key: Key) -> Result<()> {
        self.write(key, None).await
    }

    pub(crate) async fn write(&mut self, key: Key, value: Option<Bytes>) -> Result<()> {
        Ok(self.txn.write(key, value, Wait::Block, self.deadline).await?)
    }
}

/// The rows of a span up to some limit, from one snapshot.
pub(crate) struct Page {
    pub(crate) rows: Vec<Row>,
    /// The start of the part of the span that was not read.
    pub(crate) resume: Option<Key>,
    pub(crate) timestamp: Timestamp,
}

impl Coordinator {
    pub(crate) fn now(&self) -> Result<Timestamp> {
        Ok(self.router.clock().now().map_err(KvError::from)?)
    }

    pub(crate) fn mono(&self) -> Duration {
        self.router.clock().mono()
    }

    /// Reads one row outside a transaction. The read is linearizable.
    pub(crate) async fn get<T: Message + Default>(&self, key: Key, deadline: Duration) -> Result<Option<T>> {
        self.router.get(key, deadline).await?.row.as_ref().map(decode).transpose()
    }

    /// Reads the first rows of `span` outside a transaction, at `at` or else at the present. Stops after `rows_max`
    /// rows, or once they have at least `bytes_max`.
    pub(crate) async fn scan(
        &self,
        span: &KeySpan,
        mut at: Option<Timestamp>,
        (rows_max, bytes_max): (usize, u64),
        deadline: Duration,
    ) -> Result<Page> {
        let (mut rows, mut bytes, mut start) = (Vec::new(), 0, span.start.clone());
        loop {
            let (span, left) = (KeySpan { start, end: span.end.clone() }, (rows_max - rows.len()) as u64);
            let request = ScanRequest { span, reverse: false, rows_max: left, bytes_max: bytes_max.min(1 << 20), at };
            let chunk = self.router.scan(request, deadline).await?;
            bytes += chunk.rows.iter().map(Row::size_bytes).sum::<u64>();
            rows.extend(chunk.rows);
            match chunk.resume {
                Some(resume) if rows.len() < rows_max && bytes < bytes_max => {
                    (start, at) = (resume, Some(chunk.timestamp))
                }
                resume => return Ok(Page { rows, resume, timestamp: chunk.timestamp }),
            }
        }
    }

    /// Runs `body` in a serializable transaction and commits it, restarting after conflicts. Returns the body's result
    /// and the commit timestamp. The body takes the transaction by value and returns it, because a closure that borrows
    /// its argument cannot yet be required to return a `Send` future.
    pub(crate) async fn transact<T, F>(&self, deadline: Duration, body: impl FnMut(Txn) -> F) -> Result<(T, Timestamp)>
    where
        F: Future<Output = Result<(Txn, T)>>,
    {
        self.transact_once(None, deadline, body).await
    }

    /// Runs `body` like `transact`, but commits at most once per `id` and `anchor`. If an earlier attempt has
    /// committed, returns `None` and that attempt's commit timestamp.
    ///
    /// The body must lock or write a key even if it changes nothing. Only then does the commit leave a dedup record,
    /// without which a delayed duplicate could take effect after the caller's next request.
    pub(crate) async fn apply_once<T, F>(
        &self,
        id: RequestId,
        anchor: &Key,
        deadline: Duration,
        body: impl FnMut(Txn) -> F,
    ) -> Result<(Option<T>, Timestamp)>
    where
        F: Future<Output = Result<(Txn, T)>>,
    {
        match self.transact_once(Some((id, anchor)), deadline, body).await {
            Ok((value, at)) => Ok((Some(value), at)),
            Err(CoordinationError::Kv(KvError::AlreadyCommitted { at, .. })) => {
                self.router.await_commit(at, deadline).await?;
                Ok((None, at))
            }
            Err(CoordinationError::Kv(error)) if !matches!(error, KvError::Fenced(_)) => Err(error.into()),
            // The state that made this attempt fail may be later than the commit of an earlier attempt.
            Err(error) => Ok((None, self.router.committed_at(id, anchor, deadline).await?.ok_or(error)?)),
        }
    }

    /// Works like `apply_once` for a body that returns whether its condition held, and writes nothing otherwise. Every
    /// attempt returns the result of the one that committed.
    pub(crate) async fn apply_once_if<F>(
        &self,
        id: RequestId,
        anchor: &Key,
        deadline: Duration,
        mut body: impl FnMut(Txn) -> F,
    ) -> Result<(bool, Timestamp)>
    where
        F: Future<Output = Result<(Txn, bool)>>,
    {
        let recording = |txn| {
            let attempt = body(txn);
            async move {
                let (mut txn, succeeded) = attempt.await?;
                if !succeeded {
                    txn.fail_condition();
                }
                Ok((txn, succeeded))
            }
        };
        let at = match self.apply_once(id, anchor, deadline, recording).await? {
            (Some(succeeded), at) => return Ok((succeeded, at)),
            (None, at) => at,
        };
        match self.router.committed_result(id, anchor, deadline).await {
            Ok(Some((_, succeeded))) => Ok((succeeded, at)),
            Ok(None) => Err(result_unknown(at, "it is no longer recorded")),
            Err(error) => Err(result_unknown(at, error)),
        }
    }

    /// Reads several rows as they were at `at`, and returns one entry per key.
    pub(crate) async fn rows_at(&self, keys: Vec<Key>, at: Timestamp, deadline: Duration) -> Result<Vec<Option<Row>>> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let mut txn = self.router.begin(TxnOptions { as_of: Some(AsOf::At(at)), ..TxnOptions::default() })?;
        let rows = Rows::new(&mut txn, deadline).get_rows(keys).await?;
        txn.commit(deadline).await?;
        Ok(rows)
    }

    /// Runs a transaction like `transact`. With a request id and an anchor key, fails with `AlreadyCommitted` instead
    /// of committing that request a second time.
    pub(crate) async fn transact_once<T, F>(
        &self,
        request: Option<(RequestId, &Key)>,
        deadline: Duration,
        mut body: impl FnMut(Txn) -> F,
    ) -> Result<(T, Timestamp)>
    where
        F: Future<Output = Result<(Txn, T)>>,
    {
        let mut backoff = RESTART_BACKOFF;
        loop {
            let txn = match request {
                Some((id, anchor)) => self.router.begin_once(id, anchor.clone())?,
                None => self.router.begin(TxnOptions::default())?,
            };
            // Boxed, so that the futures of requests that mostly wait stay small.
            let error = match Box::pin(body(txn)).await {
                Ok((txn, value)) => match Box::pin(txn.commit_and_confirm(deadline)).await {
                    Ok(committed) => return Ok((value, committed.at)),
                    Err(error) => error,
                },
                Err(CoordinationError::Kv(error)) => error,
                Err(error) => return Err(error),
            };
            if !matches!(error, KvError::RetryTxn { .. } | KvError::TxnAborted { .. }) || self.mono() >= deadline {
                return Err(error.into());
            }
            // An id that is too old to deduplicate aborts every attempt. This lookup then fails with `Ambiguous`.
            if let (KvError::TxnAborted { .. }, Some((id, anchor))) = (error, request)
                && let Some(at) = self.router.committed_at(id, anchor, deadline).await?
            {
                return Err(KvError::AlreadyCommitted { at, succeeded: None }.into());
            }
            self.router.back_off(&mut backoff).await;
        }
    }
}
