//! The pages of transactions and of SQL statements, which show the activity of all nodes and gateways.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flotilla_client::json;
use flotilla_kv::WaitTimes;
use flotilla_sql_lite::{ActivityQuery, Collection, Engine, StatementTotals};
use futures::future::join;
use serde_json::{Value, json};

use super::history::wall_time;
use crate::rpc::{NodeContext, messages};

/// Maximum length of each list.
const ROWS_MAX: usize = 100;

pub(super) fn process_name(context: &dyn NodeContext) -> String {
    match (context.gateway_address(), context.identity()) {
        (Some(address), _) => format!("gateway {address}"),
        (None, Some((_, node))) => format!("node {}", node.0),
        (None, None) => "a new node".to_owned(),
    }
}

/// Returns the number of open transactions, and the oldest ones with their waits.
pub(super) async fn transactions(engine: &Engine) -> Value {
    let query = ActivityQuery { transactions: ROWS_MAX, ..ActivityQuery::SESSIONS };
    let (all, names) = join(engine.collect_activity(query), engine.key_names()).await;
    let mut listed = messages::transactions(&all.activity, ROWS_MAX);
    listed.whole_cluster = true;
    let transactions = json::transactions(&listed, &|key| names.key(key));
    json!({ "open": listed.open, "transactions": transactions, "missing": listed.missing })
}

/// Returns the sessions that are not idle, and the statements with the highest total time.
pub(super) async fn statements(engine: &Engine) -> Value {
    let all = engine.collect_activity(ActivityQuery { statements: true, ..ActivityQuery::SESSIONS }).await;
    json!({ "sessions": sessions(&all), "statements": totals(&all.activity.statements), "missing": all.activity.missing })
}

fn sessions(all: &Collection) -> Value {
    let busy = all.activity.sessions.iter().filter(|session| session.state != "idle");
    let mut busy = Vec::from_iter(busy.filter_map(|session| Some((session.statement_time?, session))));
    busy.sort_by_key(|(began, _)| *began);
    let now = wall_time().as_micros() as i64;
    let rows = busy.into_iter().take(ROWS_MAX).map(|(began, session)| {
        json!({
            "process": session.process,
            "pid": session.process_id,
            "user": session.user,
            "application": session.application,
            "state": session.state,
            "statement": session.statement,
            "age_ms": (now - began).max(0) / 1000,
            "blocked_by": all.blockers(session.process_id),
        })
    });
    rows.collect()
}

/// Sums each statement over all processes, users and databases.
fn totals(parts: &[StatementTotals]) -> Value {
    let mut merged = BTreeMap::<&str, StatementTotals>::new();
    for part in parts {
        let sum = merged.entry(&part.statement).or_default();
        sum.calls += part.calls;
        sum.errors += part.errors;
        sum.retries += part.retries;
        sum.rows += part.rows;
        sum.time += part.time;
        sum.time_max = sum.time_max.max(part.time_max);
        sum.waits.iter_mut().zip(part.waits).for_each(|(sum, time)| *sum += time);
    }
    let mut merged = Vec::from_iter(merged);
    merged.sort_by_key(|(_, sum)| Reverse(sum.time));
    let rows = merged.into_iter().take(ROWS_MAX).map(|(statement, sum)| {
        let waits = WaitTimes::NAMES.into_iter().zip(sum.waits.map(|time| time.as_secs_f64() * 1e3));
        json!({
            "statement": statement,
            "calls": sum.calls,
            "errors": sum.errors,
            "retries": sum.retries,
            "rows": sum.rows,
            "total_ms": sum.time.as_secs_f64() * 1e3,
            "max_ms": sum.time_max.as_secs_f64() * 1e3,
            "waits_ms": BTreeMap::from_iter(waits),
        })
    });
    rows.collect()
}
