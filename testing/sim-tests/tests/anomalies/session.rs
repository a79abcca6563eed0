//! Executes the steps of one scripted transaction on its gateway, one at a time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, Savepoint, ScanRequest, Txn, TxnOptions};
use flotilla_sim::{Cluster, Pending};
use flotilla_types::{Key, KeySpan, Row, Strength, Timestamp, Wait, keys};

use super::script::{Op, Value};

/// Timeout of a step. It is long enough for a step to stay blocked for a whole script.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the user key for a key name in a script.
pub(crate) fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

/// Encodes a number in the format that `increment` uses.
pub(crate) fn encoded(number: i64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn display(value: Option<&Bytes>) -> String {
    let number = value.map(|value| <[u8; 8]>::try_from(&value[..]).map(i64::from_be_bytes));
    match number {
        None => "none".to_owned(),
        Some(Ok(number)) => number.to_string(),
        Some(Err(_)) => format!("{value:?}"),
    }
}

/// The result of a successful step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StepOutput {
    Done,
    /// A read, as (key or span, formatted result).
    Read(String, String),
    Committed(Timestamp),
    RolledBack,
}

impl StepOutput {
    /// Formats the result for a trace.
    pub(crate) fn display(&self) -> String {
        match self {
            Self::Done => "ok".to_owned(),
            Self::Read(_, value) => value.clone(),
            Self::Committed(_) => "committed".to_owned(),
            Self::RolledBack => "rolled back".to_owned(),
        }
    }
}

/// A step to execute, with its source text.
#[derive(Debug, Clone)]
pub(crate) struct StepRequest {
    pub(crate) op: Op,
    pub(crate) text: String,
}

/// A completed step and its result.
#[derive(Debug)]
pub(crate) struct StepResult {
    /// Virtual time of completion.
    pub(crate) at: Duration,
    pub(crate) request: StepRequest,
    pub(crate) output: Result<StepOutput, KvError>,
}

/// An open transaction.
struct Open {
    txn: Box<Txn>,
    /// The most recent savepoint.
    savepoint: Option<Savepoint>,
}

impl Open {
    fn begin(router: &Router, options: TxnOptions) -> Result<Self, KvError> {
        Ok(Self { txn: Box::new(router.begin(options)?), savepoint: None })
    }
}

/// The transaction, if it is still open after a step, and the step's result.
type Returned = (Option<Open>, Result<StepOutput, KvError>);

enum State {
    /// No step is running. The transaction is `None` before the first step.
    Idle(Option<Open>),
    Busy {
        request: StepRequest,
        pending: Pending<Returned>,
    },
    Ended,
}

/// The client of one scripted transaction.
pub(crate) struct Session {
    gateway: u64,
    pub(crate) options: TxnOptions,
    /// Whether each step runs as its own transaction.
    autocommit: bool,
    state: State,
    /// Steps queued behind the running step.
    pub(crate) queued: VecDeque<StepRequest>,
    /// The last value read from each key.
    last: BTreeMap<String, i64>,
}

impl Session {
    pub(crate) fn new(gateway: u64, options: TxnOptions, autocommit: bool) -> Self {
        let (queued, last) = (VecDeque::new(), BTreeMap::new());
        Self { gateway, options, autocommit, state: State::Idle(None), queued, last }
    }

    pub(crate) const fn has_ended(&self) -> bool {
        matches!(self.state, State::Ended)
    }

    pub(crate) const fn is_busy(&self) -> bool {
        matches!(self.state, State::Busy { .. })
    }

    pub(crate) fn is_complete(&self) -> bool {
        matches!(&self.state, State::Busy { pending, .. } if pending.is_complete())
    }

    /// Starts a step. Panics if a step is running or the transaction has ended.
    pub(crate) fn begin(&mut self, cluster: &mut Cluster, request: StepRequest) {
        let State::Idle(open) = std::mem::replace(&mut self.state, State::Ended) else {
            panic!("{}: the transaction is busy or has ended", request.text);
        };
        let op = self.resolved(&request.op);
        let (options, autocommit) = (self.options.clone(), self.autocommit);
        let pending = cluster.start(self.gateway, TIMEOUT, move |router, deadline| async move {
            let open = match open {
                Some(open) => open,
                None => Open::begin(&router, options)?,
            };
            Ok(if autocommit {
                perform_autocommit(router, open, op, deadline).await
            } else {
                perform(open, op, deadline).await
            })
        });
        self.state = State::Busy { request, pending: pending.expect("the gateway is down") };
    }

    /// Takes the result of the running step, if it has completed.
    pub(crate) fn take(&mut self) -> Option<StepResult> {
        let State::Busy { pending, .. } = &self.state else { return None };
        let completion = pending.take()?;
        let State::Busy { request, .. } = std::mem::replace(&mut self.state, State::Ended) else { return None };
        let (open, output) = completion.result.unwrap_or_else(|error| (None, Err(error)));
        if open.is_some() {
            self.state = State::Idle(open);
        }
        if let Ok(StepOutput::Read(key, value)) = &output
            && let Ok(number) = value.parse()
        {
            self.last.insert(key.clone(), number);
        }
        Some(StepResult { at: completion.at, request, output })
    }

    /// Replaces a value such as `=a+1` with the number that it denotes.
    fn resolved(&self, op: &Op) -> Op {
        match op {
            Op::Put(key, Value::Read(of, more)) => {
                let read = self.last.get(of).copied().unwrap_or_default();
                Op::Put(key.clone(), Value::Number(read + more))
            }
            other => other.clone(),
        }
    }
}

/// Executes a step as its own transaction. Commit, rollback and savepoint steps have no effect on the data.
async fn perform_autocommit(router: Router, open: Open, op: Op, deadline: Duration) -> Returned {
    match op {
        Op::Commit => (None, router.clock().now().map(StepOutput::Committed).map_err(KvError::from)),
        Op::Rollback => (None, Ok(StepOutput::RolledBack)),
        Op::Savepoint | Op::RollbackTo => (Some(open), Ok(StepOutput::Done)),
        op => {
            let (open, output) = perform(open, op, deadline).await;
            if let Some(open) = open
                && let Err(error) = open.txn.commit(deadline).await
            {
                return (None, Err(error));
            }
            match Open::begin(&router, TxnOptions::default()) {
                Ok(next) => (Some(next), output),
                Err(error) => (None, Err(error)),
            }
        }
    }
}

/// Executes a step. On an error, rolls the transaction back, as a client would.
async fn perform(mut open: Open, op: Op, deadline: Duration) -> Returned {
    let output = match op {
        Op::Commit => {
            return (None, open.txn.commit(deadline).await.map(|committed| StepOutput::Committed(committed.at)));
        }
        Op::Rollback => {
            open.txn.rollback().await;
            return (None, Ok(StepOutput::RolledBack));
        }
        Op::Savepoint => open.txn.savepoint().map(|savepoint| {
            open.savepoint = Some(savepoint);
            StepOutput::Done
        }),
        Op::RollbackTo => {
            let savepoint = open.savepoint.expect("the script has set a savepoint");
            open.txn.rollback_to(savepoint).map(|()| StepOutput::Done)
        }
        op => operate(&mut open.txn, op, deadline).await,
    };
    match output {
        Ok(output) => (Some(open), Ok(output)),
        Err(error) => {
            open.txn.rollback().await;
            (None, Err(error))
        }
    }
}

async fn operate(txn: &mut Txn, op: Op, deadline: Duration) -> Result<StepOutput, KvError> {
    let row = |row: Option<Row>| display(row.map(|row| row.value).as_ref());
    Ok(match op {
        Op::Get(name) => {
            let value = row(txn.get(key(&name), Wait::Block, deadline).await?);
            StepOutput::Read(name, value)
        }
        Op::Lock { key: name, exclusive } => {
            let strength = if exclusive { Strength::Exclusive } else { Strength::Shared };
            let value = row(txn.get_and_lock(key(&name), strength, Wait::Block, deadline).await?);
            StepOutput::Read(name, value)
        }
        Op::Put(name, Value::Number(number)) => {
            txn.write(key(&name), Some(encoded(number)), Wait::Block, deadline).await?;
            StepOutput::Done
        }
        Op::Delete(name) => {
            txn.write(key(&name), None, Wait::Block, deadline).await?;
            StepOutput::Done
        }
        Op::Increment(name, by) => {
            let sum = txn.increment(key(&name), by, Wait::Block, deadline).await?;
            StepOutput::Read(name, sum.to_string())
        }
        Op::CompareAndSet { key: name, expected, new } => {
            let (expected, new) = (Some(encoded(expected)), Some(encoded(new)));
            let (swapped, actual) = txn.compare_and_set(key(&name), expected, new, Wait::Block, deadline).await?;
            let value = if swapped { "swapped".to_owned() } else { format!("found {}", display(actual.as_ref())) };
            StepOutput::Read(name, value)
        }
        Op::Scan(from, to) => {
            let value = scan(txn, &from, &to, deadline).await?;
            StepOutput::Read(format!("{from}..{to}"), value)
        }
        Op::DeleteRange(from, to) => {
            let span = KeySpan { start: key(&from), end: key(&to) };
            let (removed, _) = txn.delete_range(span, 0, Wait::Block, deadline).await?;
            StepOutput::Read(format!("{from}..{to}"), format!("{removed} deleted"))
        }
        Op::Put(_, Value::Read(..)) | Op::Savepoint | Op::RollbackTo | Op::Commit | Op::Rollback => {
            unreachable!("handled by the callers")
        }
    })
}

async fn scan(txn: &mut Txn, from: &str, to: &str, deadline: Duration) -> Result<String, KvError> {
    let span = KeySpan { start: key(from), end: key(to) };
    let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let rows = txn.scan(request, Wait::Block, deadline).await?.rows;
    let name = |row: &Row| String::from_utf8_lossy(&keys::user_body(&row.key).unwrap_or_default()).into_owned();
    let display: Vec<_> = rows.iter().map(|row| format!("{}={}", name(row), display(Some(&row.value)))).collect();
    Ok(format!("{{{}}}", display.join(" ")))
}
