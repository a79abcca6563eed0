//! Runs one schedule.
//!
//! Each turn gives a session the next part of its script, and lasts until the session has run it or counts as blocked.
//! A blocked session keeps the parts that it is given, and runs them as soon as it can.

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_sim::{Recorder, SMALL_THRESHOLDS};
use flotilla_sql_lite::{Session, TransactionStatus};
use serde::{Deserialize, Serialize};

use crate::fixture::{Fixture, NODES, Query, TIMEOUT};
use crate::history::{Call, Effect, History, NAMES, Response, RowVersion, Step, Table, show};
use crate::invariants::{self, Invariant};
use crate::schedule::{Age, Batches, Event, Gateways, InitialRows, Layout, Moment, Schedule};
use crate::script::{SUM, Script, UNLOCK_ALL};

/// The time after which a step counts as blocked: without and with a WAN, and in addition if it may have to wait for a
/// schema change window. A wrong guess only changes the interleaving.
const STEP_TIME: Duration = Duration::from_millis(120);
const WAN_STEP_TIME: Duration = Duration::from_millis(400);
const WINDOW_LEAD: Duration = Duration::from_millis(1100);
/// The next turn follows a fault after this time, in which the other nodes notice it.
const FAILOVER: Duration = Duration::from_millis(1500);
const PAUSE: Duration = Duration::from_secs(2);
const LONG_PAUSE: Duration = Duration::from_secs(7);

/// The result of a schedule.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The violated invariants, each with the values that violate it.
    pub violations: Vec<(Invariant, String)>,
    /// The statements, their results and the event, in the order of time.
    pub transcript: Vec<String>,
    /// Whether each session has committed.
    pub committed: Vec<bool>,
    /// Whether a step was still running at the end of its turn.
    pub has_blocked: bool,
    /// Whether the cluster has rejected the split, merge or transfer.
    pub is_event_rejected: bool,
}

enum Action {
    Run(Step),
    /// Injects the event. With a number, first starts the next step and delivers that many messages.
    Inject(Option<u64>),
}

struct Client {
    script: Script,
    node: u64,
    /// `None` while a step runs, and after the connection has closed.
    session: Option<Session>,
    /// The running step, and when it started.
    running: Option<(Step, Duration, Query)>,
    /// The actions whose turn has come, and the parts whose turn has not.
    due: VecDeque<Action>,
    parts: VecDeque<Vec<Action>>,
    calls: Vec<Call>,
}

impl Client {
    fn last_success(&self, effect: &Effect) -> Option<&Vec<Vec<String>>> {
        self.calls.iter().rev().filter(|call| call.step.effect == *effect).find_map(Call::rows)
    }

    fn has_response(&self) -> bool {
        self.running.as_ref().is_some_and(|(_, _, query)| query.is_complete())
    }
}

struct Execution<'a> {
    fixture: &'a mut Fixture,
    schedule: &'a Schedule,
    clients: Vec<Client>,
    began: Duration,
    /// The node that was paused or has crashed, and when.
    fault: Option<(u64, Duration)>,
    report: Report,
    /// The session whose statement is the last line of the transcript, and has no result yet.
    open_line: Option<usize>,
}

/// Runs `schedule` on a fixture that was prepared for it, and checks the invariants. The fixture cannot be used again.
pub fn run(fixture: &mut Fixture, schedule: &Schedule) -> Report {
    let (history, mut report) = record(fixture, schedule);
    match history {
        Ok(history) => (report.committed, report.violations) = invariants::check(schedule, &history),
        Err(error) => report.violations.push((Invariant::StatementsEnd, error)),
    }
    report.violations.extend(fixture.cluster.failures().iter().map(|it| (Invariant::NodesAreSound, it.clone())));
    report
}

/// Runs `schedule`. Returns its history, or the statement that has not ended, and a report without the checks.
pub(crate) fn record(fixture: &mut Fixture, schedule: &Schedule) -> (Result<History, String>, Report) {
    let (began, report) = (fixture.cluster.now(), Report::default());
    let mut execution = Execution { fixture, schedule, clients: vec![], began, fault: None, report, open_line: None };
    (execution.record(), execution.report)
}

impl Execution<'_> {
    fn record(&mut self) -> Result<History, String> {
        let [parents, children] = Table::ALL.map(|table| format!("SELECT {} FROM {table}", table.columns()));
        let change = match self.schedule.rows {
            InitialRows::OneChild => "",
            InitialRows::TwoChildren => "INSERT INTO child VALUES (2, 2, 12, 'eu')",
            InitialRows::NoChildren => "DELETE FROM child",
            InitialRows::Empty => "DELETE FROM child; DELETE FROM parent",
        };
        let before = self.fixture.query(1, &[change, &parents, &children])?;
        self.note(format!("parent: {}; child: {}", show(&before[1]), show(&before[2])));
        if self.schedule.event == Event::Merge {
            let key = self.fixture.key(self.schedule.range);
            assert!(self.fixture.cluster.split(&key), "cannot split at {key}");
        }
        self.connect()?;
        self.take_turns()?;

        // One snapshot covers all tables, because a commit with an unknown outcome may still be in progress.
        let rest =
            ["TABLE commits", "SELECT sum(amount) FROM ledger", "COMMIT", "CHECK TABLE parent; CHECK TABLE child"];
        let node = if self.fault.is_some_and(|(node, _)| node == 1) { 2 } else { 1 };
        let after = self.fixture.query(node, &[&["BEGIN", &parents, &children][..], &rest].concat())?;
        let [_, parents, children, commits, sum, _, indexes] = &after[..] else { unreachable!("there are 7 queries") };
        self.note(format!("parent: {}; child: {}; ledger: {}", show(parents), show(children), show(sum)));
        Ok(History {
            before: [RowVersion::parse(&before[1]), RowVersion::parse(&before[2])],
            calls: self.clients.drain(..).map(|client| client.calls).collect(),
            after: [RowVersion::parse(parents), RowVersion::parse(children)],
            commits: commits.iter().map(|row| row[0].parse().expect("a session")).collect(),
            sum: sum[0][0].parse().expect("a sum"),
            indexes: indexes.clone(),
        })
    }

    fn connect(&mut self) -> Result<(), String> {
        let nodes = match self.schedule.gateways {
            Gateways::Separate => [1, 2, NODES],
            Gateways::Same => [1, 1, NODES],
            Gateways::Leader => [self.leader(), 2, NODES],
        };
        let mut settings = match self.schedule.batches {
            Batches::Normal => Vec::new(),
            Batches::Small => [&SMALL_THRESHOLDS[..], &[("write_batch_size", "64")]].concat(),
        };
        settings.push(("search_path", "public, pg_catalog"));
        for (script, node) in Script::all(self.schedule).into_iter().zip(nodes) {
            let parts = script.parts(self.schedule).map(|part| part.into_iter().map(Action::Run).collect()).into();
            let session = Some(self.fixture.connect(node, &settings)?);
            self.clients.push(Client { script, node, session, running: None, due: [].into(), parts, calls: vec![] });
        }
        let parts = &mut self.clients[0].parts;
        let (part, position, messages) = match self.schedule.moment {
            Moment::BeforeStatement => (1, 0, None),
            Moment::AfterStatement => (1, parts[1].len(), None),
            Moment::BeforeFinish => (2, 0, None),
            Moment::BeforeCommit => (3, 0, None),
            Moment::Commit1 => (3, 0, Some(1)),
            Moment::Commit2 => (3, 0, Some(2)),
            Moment::Commit4 => (3, 0, Some(4)),
            Moment::Commit8 => (3, 0, Some(8)),
            Moment::Commit16 => (3, 0, Some(16)),
        };
        parts[part].insert(position, Action::Inject(messages));
        Ok(())
    }

    fn take_turns(&mut self) -> Result<(), String> {
        let step_time = if self.schedule.layout == Layout::Wan { WAN_STEP_TIME } else { STEP_TIME };
        let mut idle_time = match self.schedule.age {
            Age::Fresh => None,
            Age::Certain => Some(Duration::from_millis(300)),
            Age::Closed => Some(Duration::from_millis(3500)),
        };
        for name in self.schedule.order.turns() {
            let session = usize::from(name - b'A');
            let Some(client) = self.clients.get_mut(session) else { continue };
            client.due.extend(client.parts.pop_front().expect("a part for each turn"));
            let may_open_window = client.script.locks_tables() && !self.has_waited_for_window();
            let limit = if may_open_window { step_time + WINDOW_LEAD } else { step_time };
            self.report.has_blocked |= !self.wait_for(session, limit);
            if let Some(time) = idle_time.take_if(|_| session == 0) {
                self.fixture.cluster.run_for(time);
            }
        }
        match (0..self.clients.len()).find(|session| !self.wait_for(*session, TIMEOUT)) {
            Some(session) => Err(format!("{} still waits after {TIMEOUT:?}", NAMES[session])),
            None => Ok(()),
        }
    }

    /// Returns whether a step has probably opened the schema change window, so that later ones need not wait for it.
    fn has_waited_for_window(&self) -> bool {
        self.clients.iter().filter(|client| client.script.locks_tables()).any(|client| {
            let running = client.running.iter().map(|(_, started, _)| self.fixture.cluster.now() - *started);
            client.calls.iter().map(|call| call.ended - call.started).chain(running).any(|time| time > WINDOW_LEAD / 2)
        })
    }

    /// Runs all sessions until `session` has nothing to do. Returns false if one of its steps takes more than `limit`.
    fn wait_for(&mut self, session: usize, limit: Duration) -> bool {
        loop {
            (0..self.clients.len()).for_each(|session| self.advance(session));
            let blocked_at = self.clients[session].running.as_ref().map(|(_, started, _)| *started + limit);
            let until = blocked_at.max(self.fault.map(|(_, at)| at + FAILOVER)).unwrap_or_default();
            let has_response = || self.clients.iter().any(Client::has_response);
            if until <= self.fixture.cluster.now() && !has_response() {
                return blocked_at.is_none();
            }
            self.fixture.cluster.run_until(until, has_response);
        }
    }

    /// Takes the response of a session, if it has one, and performs its due actions until a step is running.
    fn advance(&mut self, session: usize) {
        let client = &mut self.clients[session];
        if let Some(done) = client.running.as_ref().and_then(|(_, _, query)| query.take()) {
            let (returned, result) = done.result.expect("the task returns errors as values");
            // A client that cannot release its locks closes its connection, or others would rightly wait forever.
            let is_unlock = client.running.as_ref().is_some_and(|(step, ..)| step.sql == UNLOCK_ALL);
            client.session = (result.is_ok() || !is_unlock).then_some(returned);
            let complete = |it: Recorder| Response::Complete { tag: it.tag().unwrap_or("").into(), rows: it.rows() };
            self.end_step(session, done.at, result.map_or_else(Response::Error, complete));
        }
        // A server closes the connection of a terminated session, which releases its other locks.
        if let Some(reason) = self.clients[session].session.as_ref().and_then(|it| it.cancel_handle().termination()) {
            self.clients[session].session = None;
            let (step, now) = (Step::new("an idle session", Effect::None), self.fixture.cluster.now());
            self.note(format!("{} is disconnected: {reason}", NAMES[session]));
            self.clients[session].calls.push(Call {
                step,
                started: now,
                ended: now,
                response: Response::Error(reason),
            });
        }
        while self.clients[session].running.is_none() {
            match self.clients[session].due.pop_front() {
                None => break,
                Some(Action::Run(step)) => self.start_step(session, step),
                Some(Action::Inject(messages)) => {
                    if let Some(messages) = messages {
                        self.advance(session);
                        self.fixture.cluster.run_messages(messages);
                    }
                    self.inject();
                }
            }
        }
    }

    /// Starts a step, unless the connection is closed, or the transaction has failed and would reject it.
    fn start_step(&mut self, session: usize, mut step: Step) {
        let client = &mut self.clients[session];
        let ends_failure = step.effect == Effect::Commit
            || (step.effect == Effect::RollbackTo && client.last_success(&Effect::Savepoint).is_some());
        let accepts = |it: &mut Session| ends_failure || it.status() != TransactionStatus::Failed;
        let Some(connection) = client.session.take_if(accepts) else { return };
        if let Some(rows) = client.last_success(&Effect::ReadLedger) {
            step.sql = step.sql.replace(SUM, &rows[0][0]);
        }
        let recorder =
            Recorder { copy_data: step.copy_data.take().into_iter().map(Into::into).collect(), output: vec![] };
        let line = format!("{}: {}", NAMES[session], step.sql.split(" RETURNING").next().unwrap_or_default());
        let query = self.fixture.start(client.node, connection, step.sql.clone(), recorder);
        client.running = Some((step, self.fixture.cluster.now(), query));
        self.note(line);
        self.open_line = Some(session);
    }

    fn end_step(&mut self, session: usize, ended: Duration, response: Response) {
        let Some((step, started, _)) = self.clients[session].running.take() else { return };
        if self.open_line.take() != Some(session) {
            self.note(format!("{}: ...", NAMES[session]));
        }
        *self.report.transcript.last_mut().expect("the step has a line") += format!(" -> {response}").trim_end();
        self.clients[session].calls.push(Call { step, started, ended, response });
    }

    /// Returns the leader of the schedule's range, after waiting for an election if necessary.
    fn leader(&mut self) -> u64 {
        let (key, deadline) = (self.fixture.key(self.schedule.range), self.fixture.cluster.now() + TIMEOUT);
        loop {
            if let Some(leader) = self.fixture.cluster.leader(&key) {
                return leader;
            }
            assert!(self.fixture.cluster.now() < deadline, "the range of {key} has no leader");
            self.fixture.cluster.run_for(STEP_TIME);
        }
    }

    fn inject(&mut self) {
        let Schedule { event, range, .. } = *self.schedule;
        let (key, leader) = (self.fixture.key(range), self.leader());
        let (a, b, cluster) = (self.clients[0].node, self.clients[1].node, &mut self.fixture.cluster);
        let is_done = match event {
            Event::None => return,
            Event::PauseA => return self.pause(a, PAUSE),
            Event::LongPauseA => return self.pause(a, LONG_PAUSE),
            Event::PauseB => return self.pause(b, PAUSE),
            Event::PauseLeader => return self.pause(leader, PAUSE),
            Event::CrashA => return self.crash(a),
            Event::CrashLeader => return self.crash(leader),
            Event::Split => cluster.split(&key),
            Event::Merge => cluster.merge(&key),
            Event::Transfer => {
                let replicas = cluster.replicas(&key);
                let voters = replicas.iter().filter(|it| it.leads).flat_map(|it| it.descriptor.voters_incoming());
                let to = voters.map(|voter| voter.store.0).filter(|store| *store != leader).max();
                to.is_some_and(|to| cluster.transfer(&key, to))
            }
        };
        self.report.is_event_rejected = !is_done;
        self.note(format!("{event:?} of {range:?}: {}", if is_done { "done" } else { "rejected" }).to_lowercase());
    }

    fn pause(&mut self, node: u64, time: Duration) {
        self.note_fault(node, &format!("pauses for {time:?}"));
        self.fixture.cluster.pause(node, time);
    }

    fn crash(&mut self, node: u64) {
        self.note_fault(node, "crashes");
        self.fixture.cluster.crash(node, PAUSE);
        for session in 0..self.clients.len() {
            if self.clients[session].node == node {
                self.end_step(session, self.fixture.cluster.now(), Response::Lost);
                self.clients[session].session = None;
            }
        }
    }

    fn note_fault(&mut self, node: u64, what: &str) {
        self.fault = Some((node, self.fixture.cluster.now()));
        let sessions = self.clients.iter().filter(|client| client.node == node);
        let sessions: String = sessions.map(|client| format!(" ({})", NAMES[client.script.session])).collect();
        self.note(format!("node {node}{sessions} {what}"));
    }

    fn note(&mut self, line: String) {
        self.open_line = None;
        self.report.transcript.push(format!("{:7.3}  {line}", (self.fixture.cluster.now() - self.began).as_secs_f64()));
    }
}
