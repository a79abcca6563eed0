//! Reads and writes the stored log.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{Backoff, KvError, Router, ScanRequest};
use flotilla_types::{Compare, ConditionalOp, ConditionalTxn, KeySpan, Row, SafetyRule, Timestamp, stable_hash};

use crate::records::{Entry, Head, State, decode, encode};
use crate::{EtcdError, KeyspaceName, Result};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// A head with the timestamp of its row, which orders all heads that a keyspace name ever has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoredHead {
    pub(crate) head: Head,
    pub(crate) timestamp: Timestamp,
}

impl StoredHead {
    pub(crate) fn from_row(row: &Row) -> Result<Self> {
        Ok(Self { head: decode(row)?, timestamp: row.timestamp })
    }
}

/// The log of one keyspace in the store. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct StoredLog {
    pub(crate) router: Router,
    pub(crate) name: KeyspaceName,
}

impl StoredLog {
    /// Returns a number that no other call in the cluster returns, with high probability.
    pub(crate) fn unique_number(&self) -> Result<u64> {
        Ok(self.router.request_id()?.0.iter().fold(0, |hash, byte| stable_hash(hash, (*byte).into())))
    }

    /// Performs a linearizable read of the head. Returns `None` if the keyspace does not exist.
    pub(crate) async fn read_head(&self, deadline: Duration) -> Result<Option<StoredHead>> {
        self.router.get(self.name.head_key(), deadline).await?.row.as_ref().map(StoredHead::from_row).transpose()
    }

    /// Returns the state of a keyspace whose head was just read. The head itself cannot show that a recovery has
    /// replaced it with an older one.
    pub(crate) async fn state(&self, head: &Head, deadline: Duration) -> Result<State> {
        let recovered_at = Box::pin(self.router.recovered_at(&self.name.head_key(), deadline)).await?;
        let was_recovered = recovered_at.wall > head.established_at;
        Ok(if was_recovered && head.state() == State::Serving { State::Recovered } else { head.state() })
    }

    /// Atomically replaces the head and applies `writes`, if the head is still `expected`. `new` must differ from every
    /// head that another writer can derive from `expected`. Returns the timestamp of the new head.
    ///
    /// # Errors
    /// After `Ambiguous` the write may take effect, even later. After any other error it does not.
    pub(crate) async fn replace_head(
        &self,
        expected: Option<&Head>,
        new: &Head,
        mut writes: Vec<ConditionalOp>,
        deadline: Duration,
    ) -> Result<Timestamp> {
        let key = self.name.head_key();
        writes.push(ConditionalOp::Write(key.clone(), Some(encode(new))));
        let compare = Compare { key, expected: expected.map(encode) };
        let compares = Vec::from_iter(self.router.follows(SafetyRule::EtcdCompareHead).then_some(compare));
        let txn = ConditionalTxn { compares, success: writes, failure: Vec::new() };
        let (mut backoff, mut may_have_committed) = (RETRY_BACKOFF, false);
        loop {
            let attempt = async { self.router.transact(self.router.request_id()?, &txn, deadline).await };
            let error = match attempt.await {
                Ok(result) if result.succeeded => return Ok(result.at),
                Ok(_) if may_have_committed => return self.find_outcome(new, deadline).await,
                Ok(_) => return Err(fenced()),
                Err(error) => error,
            };
            may_have_committed |= matches!(error, KvError::Ambiguous { .. });
            let is_lasting = matches!(
                error,
                KvError::DiskFull { .. }
                    | KvError::Offline { .. }
                    | KvError::ReadOnly { .. }
                    | KvError::DataLoss { .. }
            );
            if is_lasting || self.router.clock().mono() >= deadline {
                return Err(if may_have_committed { EtcdError::Ambiguous } else { error.into() });
            }
            self.router.back_off(&mut backoff).await;
        }
    }

    /// Finds out whether an attempt to write `new` has committed, after a later attempt has found another head.
    async fn find_outcome(&self, new: &Head, deadline: Duration) -> Result<Timestamp> {
        let Ok(Some(StoredHead { head, timestamp })) = self.read_head(deadline).await else {
            return Err(EtcdError::Ambiguous);
        };
        if head == *new {
            return Ok(timestamp);
        }
        let is_next_epoch = head.has_same_log(new) && head.epoch == new.epoch + 1 && head.state() == State::Serving;
        let is_aborted = is_next_epoch && head.previous_epoch_index < new.index;
        Err(if is_aborted { fenced() } else { EtcdError::Ambiguous })
    }

    /// Reads about `bytes_max` of the entries after the revision `after`, which must end an entry. The result starts
    /// later if entries were deleted, and is empty only if there are none up to `until`.
    pub(crate) async fn entries(
        &self,
        position: &LogPosition,
        (after, until): (i64, i64),
        bytes_max: usize,
        deadline: Duration,
    ) -> Result<Vec<Arc<Entry>>> {
        let span =
            KeySpan { start: self.name.entry_row(position.id, after), end: self.name.entry_row(position.id, until) };
        let request =
            ScanRequest { span, reverse: false, rows_max: 0, bytes_max: bytes_max as u64, at: Some(position.at) };
        self.first_rows(request, deadline).await?.iter().map(|row| decode(row).map(Arc::new)).collect()
    }

    /// Reads the entry that contains `revision`, if it exists.
    pub(crate) async fn entry_with(
        &self,
        position: &LogPosition,
        revision: i64,
        deadline: Duration,
    ) -> Result<Option<Arc<Entry>>> {
        let span =
            KeySpan { start: self.name.entry_row(position.id, 0), end: self.name.entry_row(position.id, revision) };
        let request = ScanRequest { span, reverse: true, rows_max: 1, bytes_max: 1, at: Some(position.at) };
        let entry: Option<Entry> = self.first_rows(request, deadline).await?.first().map(decode).transpose()?;
        Ok(entry.filter(|entry| entry.last_revision() >= revision).map(Arc::new))
    }

    /// Returns the first chunk of a scan that has any rows.
    pub(crate) async fn first_rows(&self, mut request: ScanRequest, deadline: Duration) -> Result<Vec<Row>> {
        while request.span.start < request.span.end {
            let chunk = self.router.scan(request.clone(), deadline).await;
            let chunk = chunk.map_err(|error| EtcdError::of_current_read(&error))?;
            match chunk.resume.filter(|_| chunk.rows.is_empty()) {
                Some(resume) if request.reverse => request.span.end = resume,
                Some(resume) => request.span.start = resume,
                None => return Ok(chunk.rows),
            }
            request.at = Some(chunk.timestamp);
        }
        Ok(Vec::new())
    }
}

/// Selects the entries of one keyspace as of one timestamp.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogPosition {
    /// See [`Head::id`].
    pub(crate) id: u64,
    pub(crate) at: Timestamp,
}

pub(crate) fn fenced() -> EtcdError {
    EtcdError::unavailable("another sequencer has taken over")
}
