//! `DECLARE`, `FETCH`, `MOVE` and `CLOSE`. Cursors move only forward.

use std::sync::Arc;

use flotilla_sql_types::error::{Result, SqlError, error};
use pg_query::NodeEnum;
use pg_query::protobuf::{DeclareCursorStmt, FetchDirection, FetchStmt};

use super::command::{Executor, Outcome, scope};
use super::portal::{Cursor, Portal, missing, not_runnable};
use super::prepared::Prepared;
use super::query::has_plan;
use super::rows::{Rows, Tag, describe};
use super::transaction::needs_block;
use super::{Format, Output};
use crate::ddl::TxnPosition;

// The bits of `DeclareCursorStmt::options`.
const BINARY: i32 = 0x01;
const SCROLL: i32 = 0x02;
const NO_SCROLL: i32 = 0x04;
const HOLD: i32 = 0x20;

pub(super) async fn declare(executor: &mut Executor<'_, '_>, statement: &DeclareCursorStmt) -> Result<Outcome> {
    let (session, query) = (executor.session, executor.call.query);
    let has = |option| statement.options & option != 0;
    if has(SCROLL) {
        return Err(SqlError::unsupported("DECLARE SCROLL CURSOR"));
    }
    if executor.position != TxnPosition::InBlock && !has(HOLD) {
        return Err(needs_block("DECLARE CURSOR"));
    }
    if query.plannable().is_some_and(modifies_in_with) {
        return Err(error!(FEATURE_NOT_SUPPORTED, "DECLARE CURSOR must not contain data-modifying statements in WITH"));
    }
    let context = executor.begin_statement().await?;
    let invocation = executor.plan(&context)?;
    let plan = &invocation.statement;
    if plan.writes && has(HOLD) {
        return Err(SqlError::unsupported("DECLARE CURSOR WITH HOLD ... FOR UPDATE"));
    }
    executor.before_plan(plan, &context).await?;
    let cursor = Arc::new(Cursor {
        name: statement.portalname.clone(),
        text: query.parsed.text.clone(),
        is_holdable: has(HOLD),
        is_binary: has(BINARY),
        is_forward_only: has(NO_SCROLL),
        time: context.env.statement_time,
    });
    let prepared = Prepared::of_plan(Arc::clone(query), plan);
    let mut rows = Rows::lazy(invocation, context).await?;
    rows.settle().await?;
    let portal = Portal {
        columns: prepared.columns.clone(),
        statement: Arc::new(prepared),
        parameters: Vec::new(),
        formats: [if has(BINARY) { Format::Binary } else { Format::Text }].into(),
        has_started: true,
        rows: Some(rows),
        cursor: Some(Arc::clone(&cursor)),
        number: executor.portals.next_number(),
        memory: session.memory.reserve_bytes(cursor.text.len())?,
    };
    executor.portals.insert(&cursor.name, portal)?;
    session.cursors.add(&cursor);
    Ok(Outcome::done("DECLARE CURSOR"))
}

pub(super) fn modifies_in_with(query: &NodeEnum) -> bool {
    let NodeEnum::SelectStmt(select) = query else { return false };
    select.with_clause.iter().flat_map(|with| &with.ctes).any(|item| {
        let Some(NodeEnum::CommonTableExpr(table)) = &item.node else { return false };
        !matches!(table.ctequery.as_ref().and_then(|query| query.node.as_ref()), Some(NodeEnum::SelectStmt(_)))
    })
}

/// Implements `FETCH` and `MOVE`.
pub(super) async fn fetch(executor: &mut Executor<'_, '_>, statement: &FetchStmt) -> Result<Outcome> {
    let (session, call, name) = (executor.session, executor.call, &statement.portalname);
    if !start_portal(executor, name).await? {
        return Err(SqlError::unsupported("FETCH or MOVE as the first use of this kind of portal"));
    }
    let portal = executor.portals.get_mut(name).ok_or_else(|| missing("cursor", name))?;
    let rows = portal.rows.as_mut().ok_or_else(|| not_runnable(name))?;
    let Some((skipped, count)) = forward_distance(statement, rows.position()) else {
        return Err(match &portal.cursor {
            Some(cursor) if !cursor.is_forward_only => SqlError::unsupported("moving a cursor backward"),
            _ => error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "cursor can only scan forward"),
        });
    };
    rows.authorize_again(session).await?;
    session.note_side_effect();
    rows.resume(executor.request.limits(), session.current_settings());
    rows.skip(skipped).await?;
    if statement.ismove {
        return Ok(Outcome::Done(format!("MOVE {}", rows.skip(count).await?)));
    }
    if call.rows_max <= count {
        // The portal of this statement will be suspended, so it needs its own copy of the rows.
        let mut fetched = rows.empty_like(Tag::Counted("FETCH"), &session.statement_budget());
        let end = rows.position().saturating_add(count);
        while let Some(batch) = rows.next_batch(end - rows.position()).await? {
            fetched.store(batch).await?;
        }
        return Ok(Outcome::Rows(Box::new(fetched)));
    }
    let formats = if call.prepared.is_some() { call.formats } else { &portal.formats[..] };
    if call.prepared.is_none() {
        executor.request.outbox.push(Output::RowDescription(describe(&rows.columns, formats)));
    }
    Ok(Outcome::Done(format!("FETCH {}", rows.send(count, formats, executor.request).await?)))
}

/// Starts the queries that have been bound but not executed, so that they do not see what the next statement writes.
pub(super) async fn start_bound_queries(executor: &mut Executor<'_, '_>) -> Result<()> {
    for name in executor.portals.bound_queries() {
        // A retry of the transaction would not start the query again.
        executor.session.note_side_effect();
        executor.is_restartable = false;
        start_portal(executor, &name).await?;
    }
    Ok(())
}

/// Starts the query of a portal that a `Bind` message has created, if no `Execute` message has done so yet. Returns
/// false if only that message can, because the statement is not a query or locks rows.
async fn start_portal(executor: &mut Executor<'_, '_>, name: &str) -> Result<bool> {
    let Some(portal) = executor.portals.get_mut(name).filter(|portal| !portal.has_started) else { return Ok(true) };
    let (prepared, parameters) = (Arc::clone(&portal.statement), portal.parameters.clone());
    let query = prepared.query.as_ref();
    let Some(query) = query.filter(|query| query.node().is_some_and(has_plan) && query.parsed.as_of.is_none()) else {
        return Ok(false);
    };
    let context = executor.begin_statement().await?;
    let invocation = prepared.plan(query, &parameters, &scope(executor.session, &context))?;
    let plan = &invocation.statement;
    if plan.writes {
        return Ok(false);
    }
    let mut rows = Rows::lazy(invocation, context).await?;
    rows.settle().await?;
    let portal = executor.portals.get_mut(name).ok_or_else(|| missing("cursor", name))?;
    (portal.rows, portal.has_started) = (Some(rows), true);
    Ok(true)
}

/// Returns how many rows to skip and how many to return, or `None` if that needs a row before `position`.
fn forward_distance(statement: &FetchStmt, position: u64) -> Option<(u64, u64)> {
    let distance = statement.how_many.unsigned_abs();
    match statement.direction() {
        // A count of zero returns the current row again, if there is one.
        _ if distance == 0 => (position == 0).then_some((0, 0)),
        FetchDirection::FetchBackward => (statement.how_many < 0).then_some((0, distance)),
        _ if statement.how_many < 0 => None,
        FetchDirection::FetchAbsolute => Some((distance.checked_sub(position + 1)?, 1)),
        FetchDirection::FetchRelative => Some((distance - 1, 1)),
        FetchDirection::FetchForward | FetchDirection::Undefined => Some((0, distance)),
    }
}

/// Implements `CLOSE`. The name is empty for `ALL`.
pub(super) fn close(executor: &mut Executor<'_, '_>, name: &str) -> Result<Outcome> {
    executor.session.note_side_effect();
    if name.is_empty() {
        executor.portals.close_all();
        return Ok(Outcome::done("CLOSE CURSOR ALL"));
    }
    executor.portals.remove(name).map(|_| Outcome::done("CLOSE CURSOR")).ok_or_else(|| missing("cursor", name))
}
