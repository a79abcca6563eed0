//! Open transactions and SQL statements. Each process knows only its own, so a page merges the reports of all.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_client::json::transaction;
use flotilla_proto::internal::{self as wire, ProcessActivity};
use flotilla_sql_lite::{BusySession, StatementTotals};
use flotilla_types::milliseconds;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::rpc::{NodeContext, messages};

/// Maximum length of each list, in the report of one process and on a page.
const ROWS_MAX: usize = 100;
const WAITS_MAX: usize = 1000;
const GATEWAYS_MAX: usize = 128;
/// How long the report of a gateway is used. This tolerates one failed exchange.
const GATEWAY_REPORT_LIFETIME: Duration = Duration::from_secs(12);

/// Reports the activity of this process, and holds the reports that gateways have sent to it.
pub(super) struct Activity {
    context: Arc<dyn NodeContext>,
    instance: u64,
    gateways: Mutex<Vec<(Instant, ProcessActivity)>>,
}

impl Activity {
    pub(super) fn new(context: Arc<dyn NodeContext>) -> Self {
        Self { context, instance: rand::random(), gateways: Mutex::default() }
    }

    pub(super) fn own(&self) -> ProcessActivity {
        let name = process_name(self.context.as_ref());
        let mut report = ProcessActivity { name, instance: self.instance, ..ProcessActivity::default() };
        if let Some((system, (_, node))) = self.context.system().zip(self.context.identity()) {
            let waits = &mut report.transactions.insert(messages::transactions(&system.router, node.0, ROWS_MAX)).waits;
            waits.sort_by_key(|wait| Reverse(wait.waiting_ms));
            waits.truncate(WAITS_MAX);
        }
        if let Some(engine) = self.context.sql_engine() {
            report.sessions = engine.busy_sessions(ROWS_MAX).into_iter().map(session_message).collect();
            report.statements = engine.top_statements(ROWS_MAX).into_iter().map(statement_message).collect();
        }
        report
    }

    pub(super) fn record_gateway(&self, report: ProcessActivity) {
        let mut gateways = self.gateways.lock();
        gateways
            .retain(|(received, old)| old.instance != report.instance && received.elapsed() < GATEWAY_REPORT_LIFETIME);
        if gateways.len() < GATEWAYS_MAX {
            gateways.push((Instant::now(), report));
        }
    }

    /// Returns the report of this process, and the recent ones of gateways.
    pub(super) fn known(&self) -> Vec<ProcessActivity> {
        let (own, gateways) = (self.own(), self.gateways.lock());
        let recent = gateways.iter().filter(|(received, _)| received.elapsed() < GATEWAY_REPORT_LIFETIME);
        [own].into_iter().chain(recent.map(|(_, report)| report.clone())).collect()
    }
}

pub(super) fn process_name(context: &dyn NodeContext) -> String {
    match (context.gateway_address(), context.identity()) {
        (Some(address), _) => format!("gateway {address}"),
        (None, Some((_, node))) => format!("node {}", node.0),
        (None, None) => "a new node".to_owned(),
    }
}

fn session_message(BusySession { process_id, user, state, statement, age }: BusySession) -> wire::BusySession {
    let (user, state) = (user.to_string(), state.to_owned());
    wire::BusySession { process_id, user, state, statement, age_ms: milliseconds(age) }
}

fn statement_message(totals: StatementTotals) -> wire::StatementTotals {
    let StatementTotals { statement, calls, errors, retries, rows, time, time_max } = totals;
    let [total_ms, max_ms] = [time, time_max].map(|time| time.as_secs_f64() * 1e3);
    wire::StatementTotals { statement: statement.to_string(), calls, errors, retries, rows, total_ms, max_ms }
}

/// Returns the number of open transactions, and the oldest ones with their waits.
pub(super) fn transactions(reports: &[ProcessActivity]) -> (u64, Value) {
    let lists = || reports.iter().filter_map(|report| Some((&report.name, report.transactions.as_ref()?)));
    let waits: Vec<_> = lists().flat_map(|(_, list)| &list.waits).collect();
    let open = lists().flat_map(|(name, list)| list.transactions.iter().map(move |txn| (name, list.node_id, txn)));
    let mut open: Vec<_> = open.collect();
    // An id starts with the begin time. Ages are not comparable, because they were measured at different moments.
    open.sort_by_key(|&(_, _, txn)| &txn.txn_id);
    let rows = open.into_iter().take(ROWS_MAX).filter_map(|(name, node, txn)| {
        let mut object = transaction(node, txn, &waits).ok()?;
        object["process"] = name.as_str().into();
        Some(object)
    });
    (lists().map(|(_, list)| list.open).sum(), rows.collect())
}

/// Returns the busy sessions with the oldest statements.
pub(super) fn sessions(reports: &[ProcessActivity]) -> Value {
    let sessions = reports.iter().flat_map(|report| report.sessions.iter().map(|session| (&report.name, session)));
    let mut sessions: Vec<_> = sessions.collect();
    sessions.sort_by_key(|(_, session)| Reverse(session.age_ms));
    let rows = sessions.into_iter().take(ROWS_MAX).map(|(process, session)| {
        json!({
            "process": process,
            "pid": session.process_id,
            "user": session.user,
            "state": session.state,
            "statement": session.statement,
            "age_ms": session.age_ms,
        })
    });
    rows.collect()
}

/// Returns the statements with the highest total time, summed over all processes, users and databases.
pub(super) fn statements(reports: &[ProcessActivity]) -> Value {
    let mut merged = BTreeMap::<&str, wire::StatementTotals>::new();
    for part in reports.iter().flat_map(|report| &report.statements) {
        let sum = merged.entry(&part.statement).or_default();
        sum.calls += part.calls;
        sum.errors += part.errors;
        sum.retries += part.retries;
        sum.rows += part.rows;
        sum.total_ms += part.total_ms;
        sum.max_ms = sum.max_ms.max(part.max_ms);
    }
    let mut merged = Vec::from_iter(merged);
    merged.sort_by(|(_, a), (_, b)| b.total_ms.total_cmp(&a.total_ms));
    let rows = merged.into_iter().take(ROWS_MAX).map(|(statement, sum)| {
        json!({
            "statement": statement,
            "calls": sum.calls,
            "errors": sum.errors,
            "retries": sum.retries,
            "rows": sum.rows,
            "total_ms": sum.total_ms,
            "max_ms": sum.max_ms,
        })
    });
    rows.collect()
}
