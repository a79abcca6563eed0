//! Executes a script step by step at one isolation level and reports whether the anomaly occurred. The cluster has
//! three stores, and the scripts' keys span four ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_kv::{KvError, RetryReason, TxnConfig, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{Isolation, Timestamp, Write, WriteResult};

use super::script::{Condition, Event, Op, Script, Step};
use super::session::{Session, StepOutput, StepRequest, StepResult, encoded, key};

/// A step that has not completed after this time counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(3);
/// Time allowed after each step for blocked steps to resume.
const RESUME_WITHIN: Duration = Duration::from_millis(500);
/// Time allowed at the end of a script for blocked steps to finish. It covers transaction expiry and deadlock
/// detection.
const LAST_WAIT: Duration = Duration::from_secs(30);
/// The seed of the recorded traces.
pub(crate) const FIRST_SEED: u64 = 1;
/// Pause between steps. It exceeds the maximum clock offset, so earlier writes fall outside the uncertainty interval of
/// later transactions.
const PAUSE: Duration = Duration::from_secs(1);

/// An isolation level under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Level {
    pub(crate) name: &'static str,
    isolation: Isolation,
    strict: bool,
    unbuffered: bool,
    /// Whether each step runs as its own transaction.
    autocommit: bool,
}

const fn level(name: &'static str, isolation: Isolation, strict: bool) -> Level {
    Level { name, isolation, strict, unbuffered: false, autocommit: false }
}

impl Level {
    /// Returns this level for transactions whose writes take their locks at once.
    pub(crate) const fn unbuffered(self) -> Self {
        Self { unbuffered: true, ..self }
    }
}

/// The levels that form the columns of the table.
pub(crate) const LEVELS: [Level; 5] = [
    level("READ COMMITTED", Isolation::ReadCommitted, false),
    level("SNAPSHOT", Isolation::Snapshot, false),
    SERIALIZABLE,
    UNBUFFERED,
    STRICT,
];
pub(crate) const SERIALIZABLE: Level = level("SERIALIZABLE", Isolation::Serializable, false);
pub(crate) const UNBUFFERED: Level = level("SERIALIZABLE unbuffered", Isolation::Serializable, false).unbuffered();
pub(crate) const STRICT: Level = level("strict", Isolation::Serializable, true);
/// The control case without isolation between steps. It shows that a script can detect its anomaly.
pub(crate) const AUTOCOMMIT: Level = Level { autocommit: true, ..level("autocommit", Isolation::Serializable, false) };

/// The timing of a script's steps. Without pauses, other transactions' writes fall into a reader's uncertainty interval
/// and move its read timestamp forward. With pauses they do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    NoPauses,
    WithPauses,
}

/// The result of one execution of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Execution {
    /// Whether the anomaly occurred.
    pub(crate) possible: bool,
    /// The mechanisms that intervened: `wait`, `restart`, `abort` or `error`.
    pub(crate) mechanisms: BTreeSet<&'static str>,
    /// The steps and their results, one per line.
    pub(crate) trace: String,
}

struct Runner<'a> {
    script: &'a Script,
    level: Level,
    pace: Pace,
    cluster: Cluster,
    sessions: BTreeMap<usize, Session>,
    /// Transactions whose current step is blocked.
    waiting: BTreeSet<usize>,
    /// Offset added to each transaction's gateway, so that different seeds use different gateways.
    shift: u64,
    /// All reads in order of completion, as (transaction, key or span, result).
    reads: Vec<(usize, String, String)>,
    /// Committed transactions in order of acknowledgement, with their commit timestamps.
    committed: Vec<(usize, Timestamp)>,
    mechanisms: BTreeSet<&'static str>,
    trace: String,
}

/// Executes a script on a new cluster.
pub(crate) fn play(script: &Script, level: Level, pace: Pace, seed: u64) -> Execution {
    let is_weaker = level.isolation != Isolation::Serializable;
    let level = if is_weaker && script.weaker_levels_unbuffered { level.unbuffered() } else { level };
    let mut play = Runner {
        script,
        level,
        pace,
        cluster: prepared(seed, &script.given),
        sessions: BTreeMap::new(),
        waiting: BTreeSet::new(),
        // Scripts that manipulate specific clocks and links need fixed gateways.
        shift: if script.no_pauses { 0 } else { seed - FIRST_SEED },
        reads: Vec::new(),
        committed: Vec::new(),
        mechanisms: BTreeSet::new(),
        trace: String::new(),
    };
    play.run();
    let rows = play.rows();
    play.note("finally", &rows);
    let possible = script.anomaly.iter().any(|all| all.iter().all(|condition| play.holds(condition, &rows)));
    assert_eq!(play.cluster.failures(), Vec::<String>::new(), "{} at {}:\n{}", script.name, level.name, play.trace);
    Execution { possible, mechanisms: play.mechanisms, trace: play.trace }
}

/// Starts three stores, splits at `b`, `p` and `p5`, spreads the leaders over the stores, and writes the initial
/// values.
fn prepared(seed: u64, given: &[(String, i64)]) -> Cluster {
    // The recorded traces show the default configuration. Other seeds use random ones.
    let txn = (seed == FIRST_SEED).then(TxnConfig::default);
    // Some scripts read from a leader that has been cut off for about a second.
    let mut cluster = Cluster::with_long_leases(seed, 3, txn);
    for name in ["b", "p", "p5"] {
        assert!(cluster.split(&key(name)), "failed to split at {name}");
    }
    for (of, store) in [("a", 1), ("b", 2), ("p", 3), ("p5", 1)] {
        lead(&mut cluster, of, store);
    }
    for (name, number) in given {
        let write = Write::Put { key: key(name), value: encoded(*number) };
        let written = call(&mut cluster, move |router, deadline| async move {
            let id = router.request_id()?;
            router.write(id, write, deadline).await.map(|(result, _)| result)
        });
        assert_eq!(written, WriteResult::Done);
    }
    // Warm every gateway's range cache, so that a partition does not also block range lookups.
    for gateway in 1..=3 {
        for name in ["a", "b", "p", "p5"] {
            let read = cluster.get(gateway, &key(name), BLOCKED_AFTER);
            assert!(
                read.is_some_and(|outcome| outcome.result.is_ok()),
                "failed to read {name} through store {gateway}"
            );
        }
    }
    cluster.run_for(PAUSE);
    cluster
}

/// Makes `store` the leader of the range containing the named key.
fn lead(cluster: &mut Cluster, name: &str, store: u64) {
    // A newly elected leader may reject a transfer, so retry.
    for _ in 0..5 {
        if cluster.leader(&key(name)) != Some(store) {
            cluster.transfer(&key(name), store);
            cluster.run_for(Duration::from_millis(500));
        }
    }
    assert_eq!(cluster.leader(&key(name)), Some(store), "failed to transfer the leadership of {name}");
}

/// Runs a setup call on store 1. Panics if it fails.
fn call<T: Send + 'static, F>(cluster: &mut Cluster, request: impl FnOnce(flotilla_kv::Router, Duration) -> F) -> T
where
    F: Future<Output = Result<T, KvError>> + Send + 'static,
{
    cluster.call(1, Duration::from_secs(20), request).expect("no response").result.expect("setup call failed")
}

impl Runner<'_> {
    fn run(&mut self) {
        for step in &self.script.steps {
            match step {
                Step::Txn { txn, op, text } => self.submit(*txn, StepRequest { op: op.clone(), text: text.clone() }),
                Step::Cluster(event, text) => {
                    self.note(text, "");
                    self.apply_event(event);
                }
            }
            if self.pace == Pace::WithPauses {
                self.cluster.run_for(PAUSE);
            }
            self.resume(RESUME_WITHIN);
        }
        self.resume(LAST_WAIT);
        assert!(
            self.sessions.values().all(|session| !session.is_busy()),
            "{} at {}: a step is still blocked\n{}",
            self.script.name,
            self.level.name,
            self.trace
        );
    }

    fn apply_event(&mut self, event: &Event) {
        match event {
            Event::Cut(from, to) => self.cluster.cut(*from, *to),
            Event::Reconnect(from, to) => self.cluster.reconnect(*from, *to),
            Event::Clock(store, by_ms) => self.cluster.step_clock(*store, *by_ms),
            Event::Lead(name, store) => lead(&mut self.cluster, name, *store),
            Event::Split(name) => assert!(self.cluster.split(&key(name)), "failed to split at {name}"),
            Event::Pause(ms) => self.cluster.run_for(Duration::from_millis(*ms)),
        }
    }

    /// Starts a step and runs until it completes or counts as blocked. If the transaction is already blocked, queues
    /// the step.
    fn submit(&mut self, txn: usize, request: StepRequest) {
        let options = self.options(txn);
        let (autocommit, gateway) = (self.level.autocommit, (txn as u64 - 1 + self.shift) % 3 + 1);
        let session = self.sessions.entry(txn).or_insert_with(|| Session::new(gateway, options, autocommit));
        if session.has_ended() {
            return self.note(&request.text, "skipped (transaction has ended)");
        }
        if session.is_busy() {
            session.queued.push_back(request);
            return;
        }
        let text = request.text.clone();
        session.begin(&mut self.cluster, request);
        let limit = self.cluster.now() + BLOCKED_AFTER;
        self.cluster.run_until(limit, || session.is_complete());
        if !session.is_complete() {
            self.waiting.insert(txn);
            self.mechanisms.insert("wait");
            self.note(&text, "blocks");
        }
        self.collect_results();
    }

    fn options(&self, txn: usize) -> TxnOptions {
        let source = self.script.tokens.get(&txn);
        let token = source.and_then(|source| self.committed.iter().find(|(of, _)| of == source)).map(|(_, at)| *at);
        TxnOptions {
            isolation: self.level.isolation,
            strict: self.level.strict,
            unbuffered: self.level.unbuffered,
            causality_token: token,
            ..TxnOptions::default()
        }
    }

    /// Runs for at most `within`, so that blocked steps can complete.
    fn resume(&mut self, within: Duration) {
        let limit = self.cluster.now() + within;
        while self.sessions.values().any(Session::is_busy) && self.cluster.now() < limit {
            let sessions = &self.sessions;
            self.cluster.run_until(limit, || sessions.values().any(Session::is_complete));
            self.collect_results();
        }
    }

    /// Records the completed steps in order of completion, and starts the steps that were queued behind them.
    fn collect_results(&mut self) {
        let completed =
            self.sessions.iter_mut().filter_map(|(txn, session)| session.take().map(|result| (*txn, result)));
        let mut completed: Vec<_> = completed.collect();
        completed.sort_by_key(|(_, result)| result.at);
        for (txn, result) in completed {
            self.record_result(txn, &result);
            let queued = self.sessions.get_mut(&txn).map(|session| std::mem::take(&mut session.queued));
            for request in queued.unwrap_or_default() {
                self.submit(txn, request);
            }
        }
    }

    fn record_result(&mut self, txn: usize, result: &StepResult) {
        let mut outcome = match &result.output {
            Ok(output) => output.display(),
            Err(error) => self.describe_error(error),
        };
        match &result.output {
            Ok(StepOutput::Read(name, value)) => self.reads.push((txn, name.clone(), value.clone())),
            Ok(StepOutput::Committed(at)) => self.committed.push((txn, *at)),
            _ => {}
        }
        if self.waiting.remove(&txn) {
            outcome.push_str(" (unblocked)");
        }
        self.note(&result.request.text, &outcome);
    }

    fn describe_error(&mut self, error: &KvError) -> String {
        let (word, display) = match error {
            // Spans are refreshed in parallel and the error names the first to fail. Omit it to keep the trace stable.
            KvError::RetryTxn { reason: RetryReason::RefreshFailed, .. } => {
                ("restart", "RESTART: refresh failed".to_owned())
            }
            KvError::RetryTxn { message, .. } => ("restart", format!("RESTART: {message}")),
            KvError::TxnAborted { .. } => ("abort", "ABORTED".to_owned()),
            other => ("error", format!("ERROR: {other}")),
        };
        self.mechanisms.insert(word);
        display
    }

    fn note(&mut self, step: &str, outcome: &str) {
        let line = format!("  {step:<22} {outcome}");
        self.trace.push_str(line.trim_end());
        self.trace.push('\n');
    }

    /// Scans and formats the final contents of the database.
    fn rows(&mut self) -> String {
        let mut last = Session::new(1, TxnOptions::default(), true);
        let op = Op::Scan("a".to_owned(), "z".to_owned());
        last.begin(&mut self.cluster, StepRequest { op, text: "final scan".to_owned() });
        let limit = self.cluster.now() + LAST_WAIT;
        self.cluster.run_until(limit, || last.is_complete());
        match last.take().map(|result| result.output) {
            Some(Ok(StepOutput::Read(_, rows))) => rows,
            other => panic!("{}: final scan failed: {other:?}", self.script.name),
        }
    }

    fn holds(&self, condition: &Condition, rows: &str) -> bool {
        let position = |txn: &usize| self.committed.iter().position(|(committed, _)| committed == txn);
        match condition {
            Condition::Committed(txn) => position(txn).is_some(),
            Condition::CommittedBefore(txn, other) => {
                position(txn).is_some_and(|first| position(other).is_some_and(|second| first < second))
            }
            Condition::Read(txn, wanted) => {
                let mut seen = self.reads.iter().filter(|(of, _, _)| of == txn);
                wanted.iter().all(|(name, value)| seen.any(|(_, at, saw)| (at, saw) == (name, value)))
            }
            Condition::Finally(name, value) => {
                let row = |row: &&str| row.split_once('=').is_some_and(|(at, _)| at == name);
                let found = rows.trim_matches(['{', '}']).split(' ').find(row).and_then(|row| row.split_once('='));
                found.map_or("none", |(_, found)| found) == value
            }
        }
    }
}
