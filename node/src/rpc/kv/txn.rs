//! Interactive transactions (`Kv.Txn`) and outcome queries (`Kv.Outcome`).
//!
//! One stream carries one transaction. Its steps run in order against the KV router's [`Txn`]. A failed step is
//! reported in its response and does not end the stream. If the stream ends before a commit, the transaction is rolled
//! back.
//!
//! Each step is authorized when it starts. If the user loses access to any key, the transaction is rolled back at once,
//! because it may hold locks or uncommitted writes there.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::{Action, CoordinationError, ScheduledTasks};
use flotilla_kv::{
    AsOf, Committed, GetManyRequest, KeyWrite, KvError, Savepoint, ScanRequest, Txn, TxnHandle, TxnOptions,
};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, txn_request::Step, txn_response::Reply};
use flotilla_types::{Key, Keyspace, Outcome, RecordReader, RecordWriter, RequestId, Row, TxnId, Wait, keys};
use futures::TryStreamExt as _;
use tokio::sync::mpsc;
use tonic::Status;
use tonic_types::StatusExt;

use super::scan::scan_response;
use super::stream::decode_error;
use crate::auth::Principal;
use crate::rpc::admission::{Admission, Admitted, Unauthorized, not_serving, redact};
use crate::rpc::buffers::{Decoded, Messages, Reservation, exhausted};
use crate::rpc::coordination::convert::{self, coordination_status, parse_fences};
use crate::rpc::status::{denial_status, error_status, kv_status, reason};
use crate::rpc::trace::{Traced, TracedError};

const HANDLE_VERSION: u8 = 1;
/// Maximum number of open savepoints per transaction.
const SAVEPOINTS_MAX: usize = 1024;
/// Maximum length of a savepoint name, in bytes. Names stay in memory while their savepoints are open.
const NAME_MAX: usize = 256;

/// Maximum memory of the pipelined steps buffered per stream, in bytes. Each step counts as at least `STEP_BYTES_MIN`,
/// so at most 1,024 are buffered.
const BUFFER_BYTES_MAX: usize = 256 << 10;
const STEP_BYTES_MIN: usize = 256;

/// A failed step, reported in the step's response.
enum StepError {
    /// The transaction returned an error.
    Txn(KvError),
    /// The step failed authorization, validation or admission, none of which depends on the state of the transaction.
    Rejected(Status),
}

impl From<KvError> for StepError {
    fn from(error: KvError) -> Self {
        Self::Txn(error)
    }
}

impl From<Status> for StepError {
    fn from(status: Status) -> Self {
        Self::Rejected(status)
    }
}

impl TracedError for StepError {
    fn error_type(&self) -> String {
        match self {
            Self::Txn(error) => reason(error).as_str().to_owned(),
            Self::Rejected(status) => status.error_type(),
        }
    }
}

impl StepError {
    /// Returns the failure as `principal` may see it.
    fn into_failure(self, principal: &Principal) -> v1::TxnFailure {
        let error = match self {
            Self::Txn(error) => redact(principal, error),
            Self::Rejected(status) => {
                let info = status.get_details_error_info();
                let reason = info.map_or_else(|| Reason::Invalid.as_str().to_owned(), |info| info.reason);
                return v1::TxnFailure { reason, message: status.message().to_owned(), key: None, other_txn_id: None };
            }
        };
        let (key, other) = match &error {
            KvError::RetryTxn { key, other, .. } => (key.clone(), *other),
            KvError::TxnAborted { other, .. } => (None, *other),
            KvError::Locked(by) => (Some(by.key.clone()), Some(by.holder)),
            KvError::KeyExists { key } => (Some(key.clone()), None),
            _ => (None, None),
        };
        v1::TxnFailure {
            reason: reason(&error).as_str().to_owned(),
            message: error.to_string(),
            key: key.and_then(|key| keys::user_body(&key)),
            other_txn_id: other.map(|other| Bytes::copy_from_slice(&other.0)),
        }
    }
}

/// Converts the error of an operation on a queue or a topic.
fn action_error(admitted: &Admitted, error: CoordinationError) -> StepError {
    match error {
        CoordinationError::Kv(error) => error.into(),
        error => coordination_status(&admitted.principal, error).into(),
    }
}

/// The server-side state of one `Kv.Txn` stream.
struct Session {
    admission: Admission,
    txn: Option<Txn>,
    savepoints: Vec<(String, Savepoint)>,
    /// Covers the largest size that `savepoints` has had.
    savepoint_memory: Reservation,
    /// The ID from which the transaction's was derived. Taken when a response carries the handle for `Kv.Outcome`.
    unscoped_id: Option<RequestId>,
    /// Number of steps that failed. A commit must acknowledge them all, so that a pipelined commit cannot apply a
    /// partial transaction by accident.
    failures: u32,
    fenced: Option<FencedStep>,
    scheduled: ScheduledTasks,
}

/// A `complete` or `acknowledge` step that failed with `FENCED`. It prevents the commit, whose writes would otherwise
/// record the result of a task or message a second time.
struct FencedStep {
    message: String,
    /// The number of open savepoints that precede the step. A rollback to one of them allows the commit again.
    earlier_savepoints: usize,
}

/// The client's request stream. Pipelined steps are buffered here rather than in h2, which closes a connection that has
/// too many small unread frames.
struct Steps {
    stream: Messages<v1::TxnRequest>,
    /// Results read ahead from `stream`, each with the size that it counts towards `bytes`.
    buffered: VecDeque<(usize, NextStep)>,
    /// Total size of `buffered`, limited by `BUFFER_BYTES_MAX`.
    bytes: usize,
    /// Covers `bytes`, because tiny steps have no reservations of their own.
    memory: Reservation,
}

/// A step, or `None` at the end of the stream.
type NextStep = Result<Option<Decoded<v1::TxnRequest>>, Status>;

impl Steps {
    async fn next(&mut self) -> NextStep {
        let Some((bytes, next)) = self.buffered.pop_front() else { return self.stream.try_next().await };
        self.bytes -= bytes;
        self.memory.resize(self.bytes.min(self.memory.bytes()));
        next
    }

    /// Reads ahead until the buffer is full or the user has no memory. Never completes, so it can run in a `select!`
    /// beside any other future.
    async fn read_ahead<T>(&mut self) -> T {
        while self.bytes < BUFFER_BYTES_MAX && self.memory.try_hold(self.bytes) {
            let next = self.stream.try_next().await;
            // The end of the stream, or an error, counts as a full buffer so that nothing is read after it.
            let bytes = if let Ok(Some(step)) = &next { step.bytes.max(STEP_BYTES_MIN) } else { BUFFER_BYTES_MAX };
            self.bytes += bytes;
            self.buffered.push_back((bytes, next));
        }
        poll_fn(|context| {
            self.stream.pause(context);
            Poll::Pending
        })
        .await
    }
}

/// Executes steps until the transaction or the client's stream ends. If the node must end the stream, it sends an error
/// status with the reason.
pub(super) async fn serve(
    admission: Admission,
    unauthorized: Unauthorized,
    steps: Messages<v1::TxnRequest>,
    sender: mpsc::Sender<Result<(v1::TxnResponse, Reservation), Status>>,
) {
    let stop = admission.stop.clone();
    let client = steps.memory.clone();
    let mut steps = Steps { stream: steps, buffered: VecDeque::new(), bytes: 0, memory: client.reservation() };
    let mut revoked = pin!(unauthorized.principal().privilege_lost());
    let mut session = Session {
        admission,
        txn: None,
        savepoints: Vec::new(),
        savepoint_memory: client.reservation(),
        unscoped_id: None,
        failures: 0,
        fenced: None,
        scheduled: ScheduledTasks::default(),
    };
    let ended = loop {
        // Shutdown and revocation interrupt every step except a commit, so the node can still roll the transaction
        // back. Revocation is checked first, so that no commit starts after it.
        let step = tokio::select! {
            biased;
            denial = &mut revoked => break denial_status(&denial),
            () = sender.closed() => return,
            step = steps.next() => step,
            () = stop.cancelled() => break not_serving("node is shutting down"),
        };
        // A step runs even if its memory was not admitted. The requests that hold that memory may be waiting for the
        // locks of this transaction.
        let (request, request_memory) = match step {
            Ok(Some(Decoded { message, memory, .. })) => (message, memory),
            Ok(None) => return,
            Err(status) => break decode_error(&status),
        };
        let is_commit = matches!(request.step, Some(Step::Commit(_)));
        let reply = tokio::select! {
            reply = session.checked_step(&unauthorized, request) => reply,
            reply = steps.read_ahead() => reply,
            () = sender.closed() => return,
            () = stop.cancelled(), if !is_commit => break not_serving("node is shutting down"),
            denial = &mut revoked, if !is_commit => break denial_status(&denial),
        };
        drop(request_memory);
        // Only reads have large replies. They do not wait for memory, because the transaction may hold locks.
        let mut memory = client.reservation();
        let reply = reply
            .and_then(|reply| if memory.try_hold(reply.encoded_len()) { Ok(reply) } else { Err(exhausted().into()) });
        let reply = reply.unwrap_or_else(|error| {
            session.failures += 1;
            Reply::Failure(error.into_failure(unauthorized.principal()))
        });
        let handle = session.new_handle();
        let response = v1::TxnResponse { reply: Some(reply), handle };
        let sent = tokio::select! {
            sent = sender.send(Ok((response, memory))) => sent,
            sent = steps.read_ahead() => sent,
            denial = &mut revoked, if session.txn.is_some() => break denial_status(&denial),
        };
        // Stop if no transaction is open, after a commit, a rollback or a failed begin. Otherwise the next pipelined
        // step would implicitly begin a new one.
        if sent.is_err() || session.txn.is_none() {
            return;
        }
    };
    // Start the rollback and release the slot first, because sending may block on a slow client.
    drop((session, unauthorized));
    drop(sender.send(Err(ended)).await);
}

/// Returns the name of a step in spans and in the slow-request log.
const fn step_name(step: Option<&Step>) -> &'static str {
    match step {
        Some(Step::Begin(_)) => "txn.begin",
        Some(Step::Get(_)) => "txn.get",
        Some(Step::GetMany(_)) => "txn.get_many",
        Some(Step::WriteMany(_)) => "txn.write_many",
        Some(Step::Put(_)) => "txn.put",
        Some(Step::Delete(_)) => "txn.delete",
        Some(Step::Scan(_)) => "txn.scan",
        Some(Step::DeleteRange(_)) => "txn.delete_range",
        Some(Step::CompareAndSet(_)) => "txn.compare_and_set",
        Some(Step::Increment(_)) => "txn.increment",
        Some(Step::Savepoint(_) | Step::RollbackTo(_) | Step::Release(_)) => "txn.savepoint",
        Some(Step::Enqueue(_)) => "txn.enqueue",
        Some(Step::Complete(_)) => "txn.complete",
        Some(Step::Publish(_)) => "txn.publish",
        Some(Step::Acknowledge(_)) => "txn.acknowledge",
        Some(Step::Commit(_)) => "txn.commit",
        Some(Step::Rollback(_)) => "txn.rollback",
        None => "txn",
    }
}

/// Returns the first key that a step other than a scan names, if any, and whether the step writes or locks.
fn first_access(step: &Step) -> Option<(&Bytes, bool)> {
    Some(match step {
        Step::Get(get) => (&get.key, get.lock().strength().is_some()),
        Step::GetMany(get) => (get.keys.first()?, get.lock().strength().is_some()),
        Step::WriteMany(many) => (&many.writes.first()?.key, true),
        Step::Put(put) => (&put.key, true),
        Step::Delete(delete) => (&delete.key, true),
        Step::DeleteRange(delete) => (&delete.start, true),
        Step::CompareAndSet(compare) => (&compare.key, true),
        Step::Increment(increment) => (&increment.key, true),
        _ => return None,
    })
}

impl Session {
    /// Authorizes, traces and executes a step.
    async fn checked_step(&mut self, unauthorized: &Unauthorized, request: v1::TxnRequest) -> Result<Reply, StepError> {
        let (admitted, txn) = (unauthorized.authorize(&request).await?, self.txn.as_ref().map(Txn::id));
        let traced = Traced { txn, ..admitted.traced(step_name(request.step.as_ref())) };
        traced.run(pin!(self.step(admitted, request))).await
    }

    async fn step(&mut self, admitted: &Admitted, request: v1::TxnRequest) -> Result<Reply, StepError> {
        let wait = Wait::from(parse_enum::<v1::WaitPolicy>(request.wait, "wait")?);
        let timeout = match request.timeout_ms {
            0 => self.admission.config.timeout + self.txn.as_ref().map_or(Duration::ZERO, Txn::time_allowance),
            given => Duration::from_millis(given),
        };
        let deadline = admitted.router.clock().mono() + timeout;
        let Some(step) = request.step else {
            return Err(error_status(Reason::Invalid, "transaction step is empty or of an unknown type").into());
        };
        if let Step::Begin(begin) = step {
            return self.begin(admitted, &begin);
        }
        if self.txn.is_none() {
            self.begin(admitted, &v1::TxnBegin::default())?;
        }
        let Some(mut txn) = self.txn.take() else {
            return Err(error_status(Reason::Invalid, "transaction has already ended").into());
        };
        match step {
            Step::Commit(v1::TxnCommit { failures }) => {
                if let Some(FencedStep { message, .. }) = &self.fenced {
                    let text = format!("transaction was not committed: {message}");
                    return Err(error_status(Reason::Fenced, &text).into());
                }
                if failures < self.failures {
                    let text = format!(
                        "transaction was not committed: {} steps failed, but the commit acknowledges only {failures}; \
                         to commit despite failed steps, set `failures` to their number",
                        self.failures
                    );
                    return Err(error_status(Reason::TxnFailed, &text).into());
                }
                if !self.scheduled.is_empty() {
                    let coordinator = self.admission.coordinator(admitted)?;
                    let prepared = Box::pin(coordinator.prepare_commit(&mut txn, &self.scheduled, deadline)).await;
                    prepared.map_err(|error| action_error(admitted, error))?;
                }
                let Committed { at } = txn.commit(deadline).await?;
                Ok(Reply::Committed(v1::TxnCommitted { timestamp: Some(at.into()) }))
            }
            Step::Rollback(v1::TxnRollback {}) => {
                txn.rollback().await;
                Ok(Reply::Done(v1::TxnDone {}))
            }
            step => {
                let reply = self.execute(admitted, &mut txn, step, wait, deadline).await;
                self.txn = Some(txn);
                reply
            }
        }
    }

    fn begin(&mut self, admitted: &Admitted, begin: &v1::TxnBegin) -> Result<Reply, StepError> {
        if self.txn.is_some() {
            return Err(error_status(Reason::Invalid, "begin must be the first step of a transaction").into());
        }
        let options = TxnOptions {
            isolation: parse_enum::<v1::Isolation>(begin.isolation, "isolation")?.into(),
            priority: parse_enum::<v1::Priority>(begin.priority, "priority")?.into(),
            strict: begin.strict,
            causality_token: begin.causality_token.map(Into::into),
            as_of: read_time(begin)?,
            durable_locks: begin.durable_locks,
            unbuffered: begin.unbuffered,
            long_lived: false,
        };
        let id = admitted.router.request_id()?;
        let mut txn = admitted.router.begin_with_id(admitted.principal.scoped_id(id), options)?;
        txn.charge_to(admitted.memory.consumer());
        parse_fences(&begin.fences)?.into_iter().try_for_each(|fence| txn.fence(fence))?;
        self.unscoped_id = Some(id);
        let txn_id = Bytes::copy_from_slice(&txn.id().0);
        self.txn = Some(txn);
        Ok(Reply::Begun(v1::TxnBegun { txn_id }))
    }

    async fn execute(
        &mut self,
        admitted: &Admitted,
        txn: &mut Txn,
        step: Step,
        wait: Wait,
        deadline: Duration,
    ) -> Result<Reply, StepError> {
        let admission = &self.admission;
        if let Some((key, locks)) = first_access(&step).filter(|_| txn.needs_admission()) {
            txn.admit(&admission.user_key(key)?, locks, deadline).await?;
        }
        Ok(match step {
            Step::Get(get) => {
                let key = admission.user_key(&get.key)?;
                Reply::Value(txn_value(match parse_enum::<v1::LockStrength>(get.lock, "lock")?.strength() {
                    None => txn.get(key, wait, deadline).await?,
                    Some(strength) => txn.get_and_lock(key, strength, wait, deadline).await?,
                }))
            }
            Step::GetMany(get) => {
                let rows = txn.get_many(check_get_many(admission, &get)?, wait, deadline).await?;
                Reply::Values(v1::TxnValues { values: rows.into_iter().map(txn_value).collect() })
            }
            Step::WriteMany(v1::TxnWriteMany { writes }) => {
                let bytes =
                    writes.iter().map(|write| write.key.len() + write.value.as_ref().map_or(0, Bytes::len)).sum();
                let writes = check_write_many(admission, writes)?;
                admission.check_request_size(bytes)?;
                txn.write_many(writes, wait, deadline).await?;
                Reply::Done(v1::TxnDone {})
            }
            Step::Put(put) => {
                let key = admission.user_key(&put.key)?;
                admission.check_value(&put.value)?;
                admission.check_request_size(put.key.len() + put.value.len())?;
                txn.write(key, Some(put.value), wait, deadline).await?;
                Reply::Done(v1::TxnDone {})
            }
            Step::Delete(delete) => {
                txn.write(admission.user_key(&delete.key)?, None, wait, deadline).await?;
                Reply::Done(v1::TxnDone {})
            }
            Step::Scan(scan) => {
                let span = admission.user_span(&scan.start, scan.end.as_ref())?;
                let (reverse, rows_max) = (scan.reverse, scan.rows_max);
                txn.admit(&admitted.router.first_key_of_scan(&span, reverse), false, deadline).await?;
                let mut memory = admitted.memory.reservation();
                let bytes_max = memory.reserve_chunk(admission.chunk_bytes(scan.chunk_bytes), rows_max);
                let request = ScanRequest { span, reverse, rows_max, bytes_max, at: None };
                let chunk = txn.scan(request, wait, deadline).await?;
                Reply::Scan(scan_response(chunk)?)
            }
            Step::DeleteRange(delete) => {
                let span = admission.user_span(&delete.start, delete.end.as_ref())?;
                Reply::Deleted(txn.delete_range(span, 0, wait, deadline).await?.0)
            }
            Step::CompareAndSet(v1::TxnCompareAndSet { key: body, expected, new }) => {
                let key = admission.user_key(&body)?;
                expected.iter().chain(&new).try_for_each(|value| admission.check_value(value))?;
                let values: usize = expected.iter().chain(&new).map(Bytes::len).sum();
                admission.check_request_size(body.len() + values)?;
                let (swapped, actual) = txn.compare_and_set(key, expected, new, wait, deadline).await?;
                Reply::Compared(v1::TxnCompared { swapped, actual })
            }
            Step::Increment(v1::TransactIncrement { key, by }) => {
                Reply::Number(txn.increment(admission.user_key(&key)?, by, wait, deadline).await?)
            }
            Step::Enqueue(v1::TxnEnqueue { queue, tasks }) => {
                self.execute_action(admitted, txn, convert::enqueue(&queue, tasks)?, deadline).await?
            }
            Step::Complete(v1::TxnComplete { queue, claims }) => {
                self.execute_action(admitted, txn, convert::complete(&queue, &claims)?, deadline).await?
            }
            Step::Publish(v1::TxnPublish { topic, payloads }) => {
                self.execute_action(admitted, txn, convert::publish(&topic, payloads)?, deadline).await?
            }
            Step::Acknowledge(acknowledgement) => {
                self.execute_action(admitted, txn, convert::acknowledge(&acknowledgement)?, deadline).await?
            }
            Step::Savepoint(name) => {
                if self.savepoints.len() == SAVEPOINTS_MAX {
                    let text = format!("too many open savepoints: the limit is {SAVEPOINTS_MAX}; release some first");
                    return Err(error_status(Reason::Invalid, &text).into());
                }
                if name.len() > NAME_MAX {
                    let text = format!("savepoint name is too long: {} bytes, the limit is {NAME_MAX}", name.len());
                    return Err(error_status(Reason::Invalid, &text).into());
                }
                let names = self.savepoints.iter().map(|(name, _)| name).chain([&name]);
                let bytes = names.map(|name| name.len() + size_of::<(String, Savepoint)>()).sum();
                if !self.savepoint_memory.try_hold(bytes) {
                    return Err(exhausted().into());
                }
                self.savepoints.push((name, txn.savepoint()?));
                Reply::Done(v1::TxnDone {})
            }
            Step::RollbackTo(name) => {
                let at = self.savepoint(&name)?;
                txn.rollback_to(self.savepoints[at].1)?;
                self.savepoints.truncate(at + 1);
                self.fenced.take_if(|step| at < step.earlier_savepoints);
                Reply::Done(v1::TxnDone {})
            }
            Step::Release(name) => {
                let at = self.savepoint(&name)?;
                txn.release(self.savepoints[at].1);
                self.savepoints.truncate(at);
                if let Some(step) = &mut self.fenced {
                    step.earlier_savepoints = step.earlier_savepoints.min(at);
                }
                Reply::Done(v1::TxnDone {})
            }
            Step::Begin(_) | Step::Commit(_) | Step::Rollback(_) => {
                return Err(
                    error_status(Reason::Internal, "begin, commit or rollback was dispatched as a data step").into()
                );
            }
        })
    }

    /// Executes a step on a queue or a topic.
    async fn execute_action(
        &mut self,
        admitted: &Admitted,
        txn: &mut Txn,
        action: Action,
        deadline: Duration,
    ) -> Result<Reply, StepError> {
        let coordinator = self.admission.coordinator(admitted)?;
        self.admission.check_request_size(convert::payload_bytes(&action))?;
        match Box::pin(coordinator.execute_in(txn, &mut self.scheduled, std::slice::from_ref(&action), deadline)).await
        {
            Ok(tasks) if matches!(action, Action::Enqueue(..)) => {
                Ok(Reply::Enqueued(v1::TxnEnqueued { task_ids: tasks.into_iter().map(convert::task_bytes).collect() }))
            }
            Ok(_) => Ok(Reply::Done(v1::TxnDone {})),
            Err(error) => {
                if let (CoordinationError::Fenced(message), None) = (&error, &self.fenced) {
                    self.fenced =
                        Some(FencedStep { message: message.clone(), earlier_savepoints: self.savepoints.len() });
                }
                Err(action_error(admitted, error))
            }
        }
    }

    /// Returns the index of the newest savepoint named `name`.
    fn savepoint(&self, name: &str) -> Result<usize, StepError> {
        let found = self.savepoints.iter().rposition(|(known, _)| known == name);
        found.ok_or_else(|| error_status(Reason::Invalid, &format!("savepoint '{name}' does not exist")).into())
    }

    /// Returns the encoded handle for `Kv.Outcome` the first time that the transaction has one, and `None` otherwise.
    fn new_handle(&mut self) -> Option<Bytes> {
        let unscoped_id = self.unscoped_id?;
        let handle = self.txn.as_ref()?.handle()?;
        self.unscoped_id = None;
        Some(encode_handle(&handle, unscoped_id))
    }
}

fn txn_value(row: Option<Row>) -> v1::TxnValue {
    let (value, written_at) = row.map(|row| (row.value, row.timestamp.into())).unzip();
    v1::TxnValue { value, written_at }
}

/// Validates a batched read. Its response may be as large as the largest request.
fn check_get_many(admission: &Admission, get: &v1::TxnGetMany) -> Result<GetManyRequest, Status> {
    admission.check_key_count(get.keys.len())?;
    let keys = get.keys.iter().map(|key| admission.user_key(key)).collect::<Result<_, _>>()?;
    let lock = parse_enum::<v1::LockStrength>(get.lock, "lock")?.strength();
    Ok(GetManyRequest { keys, lock, bytes_max: admission.config.limits.request_bytes as u64 })
}

/// Validates the writes of a batch.
fn check_write_many(admission: &Admission, writes: Vec<v1::TxnWrite>) -> Result<Vec<KeyWrite>, Status> {
    admission.check_key_count(writes.len())?;
    let check = |v1::TxnWrite { key, value, must_be_absent }| {
        value.iter().try_for_each(|value| admission.check_value(value))?;
        Ok(KeyWrite { key: admission.user_key(&key)?, value, must_be_absent })
    };
    writes.into_iter().map(check).collect()
}

/// Returns the read time of a historical transaction, or `None` for an ordinary one.
fn read_time(begin: &v1::TxnBegin) -> Result<Option<AsOf>, Status> {
    match (begin.at, begin.staleness_ms) {
        (Some(_), 1..) => Err(error_status(Reason::Invalid, "`at` and `staleness_ms` are mutually exclusive")),
        (Some(at), 0) => Ok(Some(AsOf::At(at.into()))),
        (None, 0) => Ok(None),
        (None, bound) => Ok(Some(AsOf::MaxStaleness(Duration::from_millis(bound)))),
    }
}

/// Decodes an enum field. Unknown values are rejected, because a fallback could drop a guarantee that a newer client
/// relies on.
fn parse_enum<E: TryFrom<i32>>(value: i32, name: &str) -> Result<E, Status> {
    E::try_from(value).map_err(|_| error_status(Reason::Invalid, &format!("unknown value {value} for `{name}`")))
}

/// Encodes a handle with a checksum. Without one, a corrupted handle would name a transaction that never existed, and
/// the client would wrongly learn that its transaction did not commit.
///
/// `unscoped_id` proves who began the transaction: only that user's [`Principal::scoped_id`] maps it to the
/// transaction's ID. The commit ID is omitted, because for an interactive transaction it equals the transaction's ID.
fn encode_handle(handle: &TxnHandle, unscoped_id: RequestId) -> Bytes {
    let record = RecordWriter::new(HANDLE_VERSION).bytes(&handle.id.0).bytes(handle.anchor.as_bytes());
    let mut bytes = record.timestamp(handle.anchored_at).bytes(&unscoped_id.0).finish();
    let checksum = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&checksum.to_be_bytes());
    bytes.into()
}

fn decode_handle(bytes: &[u8]) -> Result<(TxnHandle, RequestId), Status> {
    let read = || {
        let (bytes, checksum) = bytes.split_last_chunk::<4>()?;
        if crc32c::crc32c(bytes).to_be_bytes() != *checksum {
            return None;
        }
        let mut record = RecordReader::new("handle", HANDLE_VERSION, bytes).ok()?;
        let id = TxnId(record.bytes().ok()?.try_into().ok()?);
        let anchor = Key::new(record.bytes().ok()?.to_vec());
        let anchored_at = record.timestamp().ok()?;
        let unscoped_id = RequestId(record.bytes().ok()?.try_into().ok()?);
        record.end().ok()?;
        let is_valid = keys::user_body(&anchor).is_some() || anchor.keyspace() == Keyspace::Coordination;
        is_valid.then(|| (TxnHandle { id, anchor, anchored_at, commit_id: id.into() }, unscoped_id))
    };
    read()
        .ok_or_else(|| error_status(Reason::Invalid, "invalid transaction handle: pass the bytes exactly as received"))
}

/// Decodes a handle, and checks that `principal` began its transaction.
pub(super) fn own_handle(bytes: &[u8], principal: &Principal) -> Result<TxnHandle, Status> {
    let (handle, unscoped_id) = decode_handle(bytes)?;
    if TxnId::from(principal.scoped_id(unscoped_id)) != handle.id {
        return Err(denial_status(&principal.foreign_transaction()));
    }
    Ok(handle)
}

/// Looks up the outcome of the transaction that `handle` identifies.
pub(super) async fn outcome(admitted: &Admitted, handle: &TxnHandle) -> Result<v1::OutcomeResponse, Status> {
    let outcome = admitted.router.outcome(handle, admitted.deadline).await.map_err(|error| kv_status(&error))?;
    let (outcome, timestamp) = match outcome {
        Some(Outcome::Committed { at }) => (v1::outcome_response::Outcome::Committed, Some(at.into())),
        Some(Outcome::Aborted) => (v1::outcome_response::Outcome::Aborted, None),
        None => (v1::outcome_response::Outcome::Forgotten, None),
    };
    Ok(v1::OutcomeResponse { outcome: outcome.into(), timestamp })
}
