//! Interactive transactions (`Kv.Txn`) and outcome queries (`Kv.Outcome`).
//!
//! One stream carries one transaction. Its steps run in order against the KV router's [`Txn`]. A failed step is
//! reported in its response and does not end the stream. If the stream ends before a commit, the transaction is rolled
//! back.

use std::collections::VecDeque;
use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{AsOf, Committed, KvError, Savepoint, ScanRequest, Txn, TxnHandle, TxnOptions};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, txn_request::Step, txn_response::Reply};
use flotilla_types::{Key, Outcome, RecordReader, RecordWriter, RequestId, Strength, TxnId, Wait, keys};
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};
use tonic_types::StatusExt;

use super::admission::{Admission, Entered, not_serving};
use super::kv::message;
use super::status::{of_kv, reason, refusal};
use super::stream::unreadable;

const HANDLE_VERSION: u8 = 1;
/// Maximum number of open savepoints per transaction.
const SAVEPOINTS_MAX: usize = 1024;
/// Maximum length of a savepoint name, in bytes. Names stay in memory while their savepoints are open.
const NAME_MAX: usize = 256;

/// Maximum size of the pipelined steps buffered per stream, in bytes. Each step counts as at least `STEP_BYTES_MIN`, so
/// at most 1,024 are buffered.
const AHEAD_MAX: usize = 256 << 10;
const SMALL: usize = 256;

/// A failed step, reported in the step's response. Either the transaction returned an error or the step was invalid.
struct Failed(v1::TxnFailure);

impl From<KvError> for Failed {
    fn from(error: KvError) -> Self {
        let (key, other) = match &error {
            KvError::RetryTxn { key, other, .. } => (key.clone(), *other),
            KvError::TxnAborted { other, .. } => (None, *other),
            KvError::Locked(by) => (Some(by.key.clone()), Some(by.holder)),
            _ => (None, None),
        };
        Self(v1::TxnFailure {
            reason: reason(&error).as_str().to_owned(),
            message: error.to_string(),
            key: key.and_then(|key| keys::user_body(&key)),
            other_txn_id: other.map(|other| Bytes::copy_from_slice(&other.0)),
        })
    }
}

impl From<Status> for Failed {
    /// Converts a validation or admission error, which does not depend on the state of the transaction.
    fn from(status: Status) -> Self {
        let details = status.get_error_details();
        let reason = details.error_info().map_or(Reason::Invalid.as_str().to_owned(), |info| info.reason.clone());
        Self(v1::TxnFailure { reason, message: status.message().to_owned(), key: None, other_txn_id: None })
    }
}

/// The server-side state of one `Kv.Txn` stream.
struct Conversation {
    door: Admission,
    entered: Entered,
    txn: Option<Txn>,
    savepoints: Vec<(String, Savepoint)>,
    told_handle: bool,
    /// Number of steps that failed. A commit must acknowledge them all, so that a pipelined commit cannot apply a
    /// partial transaction by accident.
    failures: u32,
}

/// The client's request stream. Pipelined steps are buffered here rather than in h2, which closes a connection that has
/// too many small unread frames.
struct Steps {
    from: Streaming<v1::TxnRequest>,
    ahead: VecDeque<(usize, Result<Option<v1::TxnRequest>, Status>)>,
    bytes: usize,
}

impl Steps {
    /// Returns the next step, or `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<v1::TxnRequest>, Status> {
        let Some((bytes, next)) = self.ahead.pop_front() else { return self.from.message().await };
        self.bytes -= bytes;
        next
    }

    /// Reads ahead until the buffer is full. Never completes, so it can run in a `select!` beside any other future.
    async fn gather<T>(&mut self) -> T {
        while self.bytes < AHEAD_MAX {
            let next = self.from.message().await;
            // The end of the stream, or an error, counts as a full buffer so that nothing is read after it.
            let bytes = if let Ok(Some(step)) = &next { step.encoded_len().max(SMALL) } else { AHEAD_MAX };
            self.bytes += bytes;
            self.ahead.push_back((bytes, next));
        }
        pending().await
    }
}

/// Executes steps until the transaction or the client's stream ends. If the node must end the stream, it sends an error
/// status with the reason.
pub(super) async fn converse(
    door: Admission,
    entered: Entered,
    steps: Streaming<v1::TxnRequest>,
    to: mpsc::Sender<Result<v1::TxnResponse, Status>>,
) {
    let stop = door.stop.clone();
    let mut steps = Steps { from: steps, ahead: VecDeque::new(), bytes: 0 };
    let mut conversation =
        Conversation { door, entered, txn: None, savepoints: Vec::new(), told_handle: false, failures: 0 };
    let ended = loop {
        // Shutdown interrupts every step except a commit. The node can still roll the transaction back, and the client
        // retries on another node.
        let step = tokio::select! {
            step = steps.next() => step,
            () = to.closed() => return,
            () = stop.cancelled() => break not_serving("it stops"),
        };
        let request = match step {
            Ok(Some(request)) => request,
            Ok(None) => return,
            Err(status) => break unreadable(&status),
        };
        let commits = matches!(request.step, Some(Step::Commit(_)));
        let answer = tokio::select! {
            answer = conversation.step(request) => answer,
            answer = steps.gather() => answer,
            () = to.closed() => return,
            () = stop.cancelled(), if !commits => break not_serving("it stops"),
        };
        let answer = answer.unwrap_or_else(|Failed(failure)| {
            conversation.failures += 1;
            Reply::Failure(failure)
        });
        let handle = conversation.new_handle();
        let response = v1::TxnResponse { reply: Some(answer), handle };
        let sent = tokio::select! {
            sent = to.send(Ok(response)) => sent,
            sent = steps.gather() => sent,
        };
        // Stop if no transaction is open, after a commit, a rollback or a failed begin. Otherwise the next pipelined
        // step would implicitly begin a new one.
        if sent.is_err() || conversation.txn.is_none() {
            return;
        }
    };
    // Start the rollback first, because sending may block on a slow client.
    drop(conversation);
    drop(to.send(Err(ended)).await);
}

impl Conversation {
    async fn step(&mut self, request: v1::TxnRequest) -> Result<Reply, Failed> {
        let wait = Wait::from(known::<v1::WaitPolicy>(request.wait, "wait")?);
        let patience = match request.timeout_ms {
            0 => self.door.config.timeout,
            given => Duration::from_millis(given),
        };
        let deadline = self.entered.router.clock().mono() + patience;
        let Some(step) = request.step else {
            return Err(refusal(Reason::Invalid, "a step of a transaction says nothing").into());
        };
        if let Step::Begin(begin) = step {
            return self.begin(&begin);
        }
        if self.txn.is_none() {
            self.begin(&v1::TxnBegin::default())?;
        }
        let Some(mut txn) = self.txn.take() else {
            return Err(refusal(Reason::Invalid, "the transaction has ended").into());
        };
        match step {
            Step::Commit(v1::TxnCommit { failures }) => {
                if failures < self.failures {
                    let what = format!(
                        "steps that failed: {}, and the commit's `failures` says {failures}: nothing was done. Who goes on after a \
                         failure counts it there",
                        self.failures
                    );
                    return Err(refusal(Reason::TxnFailed, &what).into());
                }
                let Committed { at } = txn.commit(deadline).await?;
                Ok(Reply::Committed(v1::TxnCommitted { timestamp: Some(at.into()) }))
            }
            Step::Rollback(v1::TxnRollback {}) => {
                txn.rollback().await;
                Ok(Reply::Done(v1::TxnDone {}))
            }
            step => {
                let answer = self.work(&mut txn, step, wait, deadline).await;
                self.txn = Some(txn);
                answer
            }
        }
    }

    fn begin(&mut self, begin: &v1::TxnBegin) -> Result<Reply, Failed> {
        if self.txn.is_some() {
            return Err(refusal(Reason::Invalid, "begin comes first, and once").into());
        }
        let options = TxnOptions {
            isolation: known::<v1::Isolation>(begin.isolation, "isolation")?.into(),
            priority: known::<v1::Priority>(begin.priority, "priority")?.into(),
            strict: begin.strict,
            causality_token: begin.causality_token.map(Into::into),
            as_of: past(begin)?,
            durable_locks: begin.durable_locks,
        };
        self.door.begins(options.priority)?;
        let txn = self.entered.router.begin(options)?;
        let txn_id = Bytes::copy_from_slice(&txn.id().0);
        self.txn = Some(txn);
        Ok(Reply::Begun(v1::TxnBegun { txn_id }))
    }

    async fn work(&mut self, txn: &mut Txn, step: Step, wait: Wait, deadline: Duration) -> Result<Reply, Failed> {
        let door = &self.door;
        let time = deadline.saturating_sub(self.entered.router.clock().mono());
        Ok(match step {
            Step::Get(get) => {
                let key = door.key(&get.key)?;
                let row = match known::<v1::LockStrength>(get.lock, "lock")? {
                    v1::LockStrength::Unspecified => txn.get(key, wait, deadline).await?,
                    v1::LockStrength::Share => txn.get_and_lock(key, Strength::Shared, wait, deadline).await?,
                    v1::LockStrength::Update => txn.get_and_lock(key, Strength::Exclusive, wait, deadline).await?,
                };
                let (value, written) = row.map(|row| (row.value, row.timestamp.into())).unzip();
                Reply::Value(v1::TxnValue { value, written_at: written })
            }
            Step::Put(put) => {
                let key = door.key(&put.key)?;
                door.value(&put.value)?;
                let _room = door.step(put.key.len() + put.value.len(), time).await?;
                txn.write(key, Some(put.value), wait, deadline).await?;
                Reply::Done(v1::TxnDone {})
            }
            Step::Delete(delete) => {
                txn.write(door.key(&delete.key)?, None, wait, deadline).await?;
                Reply::Done(v1::TxnDone {})
            }
            Step::Scan(scan) => {
                let span = door.span(&scan.start, scan.end.as_ref())?;
                let (reverse, rows_max) = (scan.reverse, scan.rows_max);
                let bytes_max = door.chunk_bytes(scan.chunk_bytes);
                let request = ScanRequest { span, reverse, rows_max, bytes_max, at: None };
                let chunk = txn.scan(request, wait, deadline).await?;
                Reply::Scan(message(chunk)?)
            }
            Step::DeleteRange(delete) => {
                let span = door.span(&delete.start, delete.end.as_ref())?;
                Reply::Deleted(txn.delete_range(span, 0, wait, deadline).await?.0)
            }
            Step::CompareAndSet(v1::TxnCompareAndSet { key: body, expected, new }) => {
                let key = door.key(&body)?;
                expected.iter().chain(&new).try_for_each(|value| door.value(value))?;
                let values: usize = expected.iter().chain(&new).map(Bytes::len).sum();
                let _room = door.step(body.len() + values, time).await?;
                let (swapped, actual) = txn.compare_and_set(key, expected, new, wait, deadline).await?;
                Reply::Compared(v1::TxnCompared { swapped, actual })
            }
            Step::Increment(v1::TransactIncrement { key, by }) => {
                Reply::Number(txn.increment(door.key(&key)?, by, wait, deadline).await?)
            }
            Step::Savepoint(name) => {
                if self.savepoints.len() == SAVEPOINTS_MAX {
                    let what = format!("{SAVEPOINTS_MAX} savepoints are open: release some");
                    return Err(refusal(Reason::Invalid, &what).into());
                }
                if name.len() > NAME_MAX {
                    let what = format!("a savepoint's name has at most {NAME_MAX} bytes, not {}", name.len());
                    return Err(refusal(Reason::Invalid, &what).into());
                }
                self.savepoints.push((name, txn.savepoint()?));
                Reply::Done(v1::TxnDone {})
            }
            Step::RollbackTo(name) => {
                let at = self.savepoint(&name)?;
                txn.rollback_to(self.savepoints[at].1)?;
                self.savepoints.truncate(at + 1);
                Reply::Done(v1::TxnDone {})
            }
            Step::Release(name) => {
                let at = self.savepoint(&name)?;
                txn.release(self.savepoints[at].1);
                self.savepoints.truncate(at);
                Reply::Done(v1::TxnDone {})
            }
            Step::Begin(_) | Step::Commit(_) | Step::Rollback(_) => {
                return Err(refusal(Reason::Internal, "a step was taken for another").into());
            }
        })
    }

    /// Returns the index of the newest savepoint named `name`.
    fn savepoint(&self, name: &str) -> Result<usize, Failed> {
        let found = self.savepoints.iter().rposition(|(known, _)| known == name);
        found.ok_or_else(|| refusal(Reason::Invalid, &format!("there is no savepoint '{name}'")).into())
    }

    /// Returns the encoded handle for `Kv.Outcome` the first time that the transaction has one, and `None` otherwise.
    fn new_handle(&mut self) -> Option<Bytes> {
        if self.told_handle {
            return None;
        }
        let handle = self.txn.as_ref()?.handle()?;
        self.told_handle = true;
        Some(encode(&handle))
    }
}

/// Returns the read time of a historical transaction, or `None` for an ordinary one.
fn past(begin: &v1::TxnBegin) -> Result<Option<AsOf>, Status> {
    match (begin.at, begin.staleness_ms) {
        (Some(_), 1..) => Err(refusal(Reason::Invalid, "at and staleness_ms exclude each other")),
        (Some(at), 0) => Ok(Some(AsOf::At(at.into()))),
        (None, 0) => Ok(None),
        (None, bound) => Ok(Some(AsOf::MaxStaleness(Duration::from_millis(bound)))),
    }
}

/// Decodes an enum field. Unknown values are rejected, because a fallback could drop a guarantee that a newer client
/// relies on.
fn known<E: TryFrom<i32>>(value: i32, name: &str) -> Result<E, Status> {
    E::try_from(value).map_err(|_| refusal(Reason::Invalid, &format!("{name} {value} is none that this node knows")))
}

/// Encodes a handle with a checksum. Without one, a corrupted handle would name a transaction that never existed, and
/// the client would wrongly learn that its transaction did not commit.
fn encode(handle: &TxnHandle) -> Bytes {
    let record = RecordWriter::new(HANDLE_VERSION).bytes(&handle.id.0).bytes(handle.anchor.as_bytes());
    let mut bytes = record.timestamp(handle.anchored).bytes(&handle.commit_id.0).finish();
    let sum = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&sum.to_be_bytes());
    bytes.into()
}

fn decode(bytes: &[u8]) -> Result<TxnHandle, Status> {
    let read = || {
        let (bytes, sum) = bytes.split_last_chunk::<4>()?;
        if crc32c::crc32c(bytes).to_be_bytes() != *sum {
            return None;
        }
        let mut record = RecordReader::new("handle", HANDLE_VERSION, bytes).ok()?;
        let id = TxnId(record.bytes().ok()?.try_into().ok()?);
        let anchor = Key::new(record.bytes().ok()?.to_vec());
        let anchored = record.timestamp().ok()?;
        let commit_id = RequestId(record.bytes().ok()?.try_into().ok()?);
        record.end().ok()?;
        keys::user_body(&anchor).map(|_| TxnHandle { id, anchor, anchored, commit_id })
    };
    read().ok_or_else(|| refusal(Reason::Invalid, "this is no handle of a transaction: send it as it came"))
}

/// Looks up the outcome of the transaction that `handle` identifies.
pub(super) async fn outcome(entered: &Entered, handle: &[u8]) -> Result<v1::OutcomeResponse, Status> {
    let handle = decode(handle)?;
    let outcome = entered.router.outcome(&handle, entered.deadline).await.map_err(|error| of_kv(&error))?;
    let (outcome, timestamp) = match outcome {
        Some(Outcome::Committed { at }) => (v1::outcome_response::Outcome::Committed, Some(at.into())),
        Some(Outcome::Aborted) => (v1::outcome_response::Outcome::Aborted, None),
        None => (v1::outcome_response::Outcome::Forgotten, None),
    };
    Ok(v1::OutcomeResponse { outcome: outcome.into(), timestamp })
}
