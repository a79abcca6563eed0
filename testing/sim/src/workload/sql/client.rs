//! A session of the workload. It runs transactions in all their forms, records their outcomes, and reports every error
//! that neither a fault nor a concurrent transaction explains.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_sql_lite::{ConnectOptions, Session, SqlError, SqlState, TransactionStatus, data_span};
use flotilla_types::{Key, KeySpan, StoreId};
use parking_lot::{Mutex, MutexGuard};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::Shared;
use super::model::{Outcome, TxnId};
use crate::services::Services;
use crate::sql::Recorder;

const READ_COMMITTED: &str = "read committed";
const LEVELS: [&str; 3] = [READ_COMMITTED, "repeatable read", "serializable"];
/// Time limit for a split or the leadership transfers of a step.
const RANGE_CHANGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The errors that any statement may have, with their counters. Some of them [need a fault](Attempt::needs_fault).
const TRANSIENT_ERRORS: [(SqlState, &str); 6] = [
    (SqlState::SERIALIZATION_FAILURE, "SQL errors 40001 (serialization failure)"),
    (SqlState::DEADLOCK_DETECTED, "SQL errors 40P01 (deadlock)"),
    (SqlState::INSUFFICIENT_RESOURCES, "SQL errors 53000 (overloaded)"),
    (SqlState::DISK_FULL, "SQL errors 53100 (disk full)"),
    (SqlState::SYSTEM_ERROR, "SQL errors 58000 (unavailable)"),
    (SqlState::SNAPSHOT_TOO_OLD, "SQL errors 72000 (snapshot too old)"),
];

/// The errors that a statement may have only if its caller expects them, with their counters.
const OTHER_ERRORS: [(SqlState, &str); 7] = [
    (SqlState::STATEMENT_COMPLETION_UNKNOWN, "SQL errors 40003 (unknown outcome)"),
    (SqlState::QUERY_CANCELED, "SQL errors 57014 (statement timeout)"),
    (SqlState::LOCK_NOT_AVAILABLE, "SQL errors 55P03 (lock timeout)"),
    (SqlState::NOT_NULL_VIOLATION, "SQL errors 23502 (not-null violation)"),
    (SqlState::FOREIGN_KEY_VIOLATION, "SQL errors 23503 (foreign key violation)"),
    (SqlState::UNIQUE_VIOLATION, "SQL errors 23505 (unique violation)"),
    (SqlState::CHECK_VIOLATION, "SQL errors 23514 (check violation)"),
];

pub(super) const CONSTRAINT_VIOLATIONS: &[SqlState] = &[
    SqlState::NOT_NULL_VIOLATION,
    SqlState::FOREIGN_KEY_VIOLATION,
    SqlState::UNIQUE_VIOLATION,
    SqlState::CHECK_VIOLATION,
];

/// A running node, and what a task on it needs from the workload.
pub(super) struct Gateway {
    pub(super) store: StoreId,
    pub(super) services: Services,
    pub(super) shared: Arc<Mutex<Shared>>,
    pub(super) seed: u64,
}

/// A part of a transaction.
pub(super) enum Step {
    Run(String),
    /// Runs a statement after a savepoint, and rolls back to that whether the statement fails or not.
    Undo(String),
    /// Reads a balance with `FOR UPDATE`, and writes the sum that the client has computed.
    LockAndAdd {
        account: i64,
        amount: i64,
    },
    /// Transfers the leadership of the ranges of the table with this oid, which drops their unreplicated locks.
    TransferLeaders(u32),
    /// Splits a range just before the first row of the table with this oid. The new range has no unreplicated locks.
    SplitBefore(u32),
    /// Waits for a random time.
    Pause {
        max_ms: u64,
    },
}

/// How the steps of a transaction are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// In one message, without `BEGIN`.
    Implicit,
    /// In one message, with `BEGIN` and `COMMIT`.
    Batched,
    /// In one message each, with pauses.
    Interactive,
    /// Like `Interactive`, but with `ROLLBACK` at the end.
    RolledBack,
}

impl Form {
    pub(super) fn draw(random: &mut ChaCha8Rng) -> Self {
        match random.random_range(0..10) {
            0..3 => Self::Implicit,
            3 => Self::Batched,
            4..9 => Self::Interactive,
            _ => Self::RolledBack,
        }
    }
}

/// A transaction that is ready to run.
pub(super) struct Script {
    pub(super) id: TxnId,
    pub(super) steps: Vec<Step>,
    /// Becomes `Interactive` unless every step is a `Run`.
    pub(super) form: Form,
    /// The isolation level of `BEGIN`. An implicit transaction has the session's level.
    pub(super) level: &'static str,
    /// The errors that the steps may have, besides the transient ones.
    pub(super) expected: Vec<SqlState>,
}

impl Script {
    /// Returns the text of the transaction if it is sent in one message.
    fn as_message(&self, begin: &str) -> Option<String> {
        let texts = self.steps.iter().map(|step| if let Step::Run(sql) = step { Some(sql.as_str()) } else { None });
        let body = texts.collect::<Option<Vec<_>>>()?.join("; ");
        match self.form {
            Form::Implicit => Some(body),
            Form::Batched => Some(format!("{begin}; {body}; COMMIT")),
            Form::Interactive | Form::RolledBack => None,
        }
    }

    /// Returns whether a job does the work, which then continues after a statement timeout.
    fn is_online_index_build(&self) -> bool {
        let builds_index = |sql: &str| sql.starts_with("CREATE INDEX") || sql.starts_with("CREATE UNIQUE INDEX");
        self.form == Form::Implicit && matches!(&self.steps[..], [Step::Run(sql)] if builds_index(sql))
    }
}

/// A transaction or a login, as far as it determines which errors are acceptable.
#[derive(Clone, Copy)]
struct Attempt {
    began: Duration,
    is_read_committed: bool,
}

impl Attempt {
    /// Returns whether concurrent transactions alone must never cause `error`.
    fn needs_fault(self, error: &SqlError) -> bool {
        match error.state {
            SqlState::SYSTEM_ERROR | SqlState::STATEMENT_COMPLETION_UNKNOWN | SqlState::DISK_FULL => true,
            SqlState::SERIALIZATION_FAILURE => self.is_read_committed,
            _ => false,
        }
    }
}

/// A client with its session.
pub(super) struct Client {
    id: usize,
    gateway: Gateway,
    session: Session,
    default_level: &'static str,
    attempt: Attempt,
    /// The errors that the session's time limits can cause.
    timeouts: Vec<SqlState>,
    pub(super) random: ChaCha8Rng,
}

impl Client {
    /// Opens a session with a random isolation level and batch sizes and, if `may_time_out`, sometimes with time limits.
    pub(super) async fn connect(gateway: Gateway, id: usize, may_time_out: bool) -> Result<Self, SqlError> {
        let mut random = ChaCha8Rng::seed_from_u64(gateway.seed);
        let default_level = draw_level(&mut random);
        let mut settings = vec![("default_transaction_isolation".to_owned(), default_level.to_owned())];
        let mut timeouts = Vec::new();
        for (name, state) in
            [("statement_timeout", SqlState::QUERY_CANCELED), ("lock_timeout", SqlState::LOCK_NOT_AVAILABLE)]
        {
            if may_time_out && random.random_bool(0.15) {
                settings.push((name.to_owned(), (8 << random.random_range(0..9)).to_string()));
                timeouts.push(state);
            }
        }
        // A batch then has one row, or a few.
        if random.random_bool(0.5) {
            settings.push(("write_batch_size".to_owned(), (1 << random.random_range(0..11)).to_string()));
        }
        if random.random_bool(0.5) {
            settings.push(("flotilla.bulk_batch_rows".to_owned(), (1 << random.random_range(0..4)).to_string()));
        }
        if random.random_bool(0.5) {
            settings.push(("flotilla.pushdown".to_owned(), "always".to_owned()));
        }
        // A response to a scan then covers from one row to about a hundred.
        if random.random_bool(0.5) {
            settings.push(("flotilla.scan_chunk_size".to_owned(), (32 << random.random_range(0..8)).to_string()));
        }
        let (user, database, process_id) = ("root".to_owned(), "flotilla".to_owned(), id as i32 + 1);
        let line = format!("connect {settings:?}");
        let options = ConnectOptions { user, database, settings, process_id, ..ConnectOptions::default() };
        let attempt = Attempt { began: gateway.services.router.clock().mono(), is_read_committed: true };
        let session = gateway.services.sql.connect(options).await;
        gateway.report(id, attempt, &line, session.as_ref().err(), &[]);
        Ok(Self { id, gateway, session: session?, default_level, attempt, timeouts, random })
    }

    pub(super) fn shared(&self) -> MutexGuard<'_, Shared> {
        self.gateway.shared.lock()
    }

    pub(super) const fn router(&self) -> &Router {
        &self.gateway.services.router
    }

    pub(super) fn now(&self) -> Duration {
        self.router().clock().mono()
    }

    pub(super) fn is_ending(&self) -> bool {
        self.shared().is_ending
    }

    pub(super) fn count(&self, name: &'static str) {
        self.shared().counts.push(name);
    }

    /// Reports the violation that a check has found, if any.
    pub(super) fn verify(&self, checked: Result<(), String>) {
        let (id, store) = (self.id, self.gateway.store);
        self.shared().violations.extend(checked.err().map(|violation| format!("client {id} on {store}: {violation}")));
    }

    /// Sleeps for a random time below `max_ms` milliseconds.
    pub(super) async fn pause(&mut self, max_ms: u64) {
        let time = Duration::from_millis(self.random.random_range(0..max_ms));
        self.router().clock().sleep(time).await;
    }

    /// Sends one message. An error that is neither transient nor `expected` is reported as a violation.
    pub(super) async fn query(&mut self, sql: &str, expected: &[SqlState]) -> Result<Recorder, SqlError> {
        if self.session.status() == TransactionStatus::Idle {
            let level = sql.strip_prefix("BEGIN ISOLATION LEVEL ").unwrap_or(self.default_level);
            self.attempt = Attempt { began: self.now(), is_read_committed: level.starts_with(READ_COMMITTED) };
        }
        let mut recorder = Recorder::default();
        let result = self.session.simple_query(sql, &mut recorder).await;
        self.gateway.report(self.id, self.attempt, sql, result.as_ref().err(), &[expected, &self.timeouts].concat());
        result.map(|()| recorder)
    }

    /// Registers a transaction, and returns its script without steps.
    pub(super) fn new_script(&mut self, expected: &[SqlState]) -> Script {
        let id = self.shared().model.begin(self.now());
        let (form, level) = (Form::draw(&mut self.random), draw_level(&mut self.random));
        Script { id, steps: Vec::new(), form, level, expected: expected.to_vec() }
    }

    /// Runs a transaction, and records its outcome. Returns whether it committed, or the error that ended it.
    pub(super) async fn run(&mut self, script: &Script) -> Result<bool, SqlError> {
        let begin = format!("BEGIN ISOLATION LEVEL {}", script.level);
        let result = match script.as_message(&begin) {
            Some(message) => self.commit(&message, script).await.map(|()| true),
            None => self.run_interactively(&begin, script).await,
        };
        let outcome = match result.as_ref().map_err(|error| error.state) {
            Ok(true) => Outcome::Committed { by: self.now() },
            Err(SqlState::STATEMENT_COMPLETION_UNKNOWN) => Outcome::Unknown,
            Err(SqlState::QUERY_CANCELED) if script.is_online_index_build() => Outcome::Unknown,
            Ok(false) | Err(_) => Outcome::Rejected,
        };
        self.shared().model.end(script.id, outcome);
        if self.session.status() != TransactionStatus::Idle {
            self.query("ROLLBACK", &[]).await?;
        }
        result
    }

    /// Sends a message that commits. No other message may have an unknown outcome.
    async fn commit(&mut self, message: &str, script: &Script) -> Result<(), SqlError> {
        let expected = [&script.expected[..], &[SqlState::STATEMENT_COMPLETION_UNKNOWN]].concat();
        self.query(message, &expected).await.map(drop)
    }

    async fn run_interactively(&mut self, begin: &str, script: &Script) -> Result<bool, SqlError> {
        self.query(begin, &[]).await?;
        // Some transactions are slow, so that a whole schema change fits between two of their statements.
        let pause_max_ms = if self.random.random_bool(0.1) { 1000 } else { 30 };
        for step in &script.steps {
            self.run_step(step, &script.expected).await?;
            self.pause(pause_max_ms).await;
        }
        if script.form == Form::RolledBack {
            return Ok(false);
        }
        self.shared().committing = Some(self.id);
        self.commit("COMMIT", script).await.map(|()| true)
    }

    async fn run_step(&mut self, step: &Step, expected: &[SqlState]) -> Result<(), SqlError> {
        match step {
            Step::Run(sql) => self.query(sql, expected).await.map(drop),
            Step::Undo(sql) => {
                self.query("SAVEPOINT s", &[]).await?;
                let result = self.query(sql, expected).await;
                // A rollback to a savepoint cannot recover from every error.
                let failed = result.is_err().then_some(SqlState::IN_FAILED_SQL_TRANSACTION);
                self.query("ROLLBACK TO s", failed.as_slice()).await?;
                self.count("SQL rollbacks to a savepoint");
                Ok(())
            }
            Step::LockAndAdd { account, amount } => {
                let select = format!("SELECT balance FROM accounts WHERE id = {account} FOR UPDATE");
                let rows = self.query(&select, expected).await?.rows();
                let balance = rows.first().and_then(|row| row[0].parse::<i64>().ok());
                self.verify(balance.map(drop).ok_or_else(|| format!("{select} returned {rows:?}")));
                let sum = balance.unwrap_or_default() + amount;
                self.query(&format!("UPDATE accounts SET balance = {sum} WHERE id = {account}"), expected)
                    .await
                    .map(drop)
            }
            Step::TransferLeaders(table) => {
                self.transfer_leaders(*table).await;
                Ok(())
            }
            Step::SplitBefore(table) => {
                self.split_before(*table).await;
                Ok(())
            }
            Step::Pause { max_ms } => {
                self.pause(*max_ms).await;
                Ok(())
            }
        }
    }

    pub(super) async fn transfer_leaders(&mut self, table: u32) {
        // This leaves out the empty ranges that `split_before` has created.
        let rows = KeySpan { start: data_span(&[table, 0]).start, end: data_span(&[table]).end };
        let (router, deadline) = (self.router().clone(), self.now() + RANGE_CHANGE_TIMEOUT);
        for range in router.ranges(&rows, deadline).await.unwrap_or_default() {
            let to = range.replicas[self.random.random_range(0..range.replicas.len())].store;
            let key = range.span.start.clone().max(rows.start.clone());
            if router.transfer(&key, to, deadline).await.is_ok() {
                self.count("SQL leadership transfers in a transaction");
            }
        }
    }

    pub(super) async fn split_before(&mut self, table: u32) {
        // The zero sorts before every storage id, and the time puts the key after those of earlier splits.
        let time = self.now().as_micros().to_be_bytes();
        let key = Key::new([data_span(&[table]).start.as_bytes(), &[0][..], &time[..]].concat());
        let (router, ids) = (self.router().clone(), Arc::clone(&self.gateway.services.ids));
        let deadline = self.now() + RANGE_CHANGE_TIMEOUT;
        let Ok(right) = ids.next(&router, deadline).await else { return };
        if router.split(&key, right, deadline).await.is_ok() {
            self.count("SQL splits in a transaction");
        }
    }
}

impl Gateway {
    /// Traces a response, and counts or reports its error.
    fn report(&self, client: usize, attempt: Attempt, request: &str, error: Option<&SqlError>, expected: &[SqlState]) {
        let response = error.map_or_else(|| "ok".to_owned(), SqlError::to_string);
        let line = format!("client {client} on {}: {request}: {response}", self.store);
        let mut shared = self.shared.lock();
        if let Some(state) = error.map(|error| error.state) {
            let counter = |errors: &[(SqlState, &'static str)]| errors.iter().find(|it| it.0 == state).map(|it| it.1);
            shared.counts.extend(counter(&TRANSIENT_ERRORS).or_else(|| counter(&OTHER_ERRORS)));
            if counter(&TRANSIENT_ERRORS).is_none() && !expected.contains(&state) {
                shared.violations.push(format!("unexpected error of {line}"));
            }
        }
        if error.is_some_and(|error| attempt.needs_fault(error)) {
            shared.fault_errors.push((attempt.began, line.clone()));
        }
        shared.notes.push(format!("SQL {line}"));
    }
}

fn draw_level(random: &mut ChaCha8Rng) -> &'static str {
    LEVELS.choose(random).expect("there are levels")
}
