//! A summary of `pg_stat_activity` that needs no session, and so works without a quorum.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use super::engine::NodeState;
use super::shared::Shared;

/// A session that runs a statement or has an open transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BusySession {
    /// The argument for `pg_cancel_backend`.
    pub process_id: i32,
    /// The session's user.
    pub user: Arc<str>,
    /// The `state` in `pg_stat_activity`.
    pub state: &'static str,
    /// The start of the running statement, or else of the last one. Passwords are hidden.
    pub statement: String,
    /// The time since that statement began.
    pub age: Duration,
}

/// Returns up to `limit` busy sessions, beginning with the oldest statement.
pub(super) fn busy_sessions(node: &NodeState, limit: usize) -> Vec<BusySession> {
    let now = node.wall_time();
    let mut busy: Vec<_> = node.sessions().iter().filter_map(|session| describe(session, now)).collect();
    busy.sort_by_key(|session| Reverse(session.age));
    busy.truncate(limit);
    busy
}

fn describe(session: &Shared, now: i64) -> Option<BusySession> {
    let activity = session.activity.lock();
    let query = activity.query.as_ref().filter(|_| activity.state != "idle")?;
    Some(BusySession {
        process_id: session.process_id,
        user: Arc::clone(&session.user),
        state: activity.state,
        statement: query.public_text(),
        age: Duration::from_micros(u64::try_from(now - activity.statement_time).unwrap_or(0)),
    })
}
