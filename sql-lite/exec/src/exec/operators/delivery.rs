//! The operators' side of [`Output`]: sends the rows of a plan, and limits what a plan does before they are wanted.
//!
//! A plan that runs ahead of its client must not do anything that the client could notice. It pauses before it locks a
//! row or calls a function with an effect, and it keeps an error in its data until the client reaches it.

use flotilla_sql_planner::plan::{Node, OutputColumn, Plan};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_types::{Isolation, KeySpan};
use futures::future::BoxFuture;

use super::Runtime;
use super::spans::statement_spans;
use crate::exec::output::{AfterRow, Mode, Output};

pub(super) struct Delivery<'p> {
    output: &'p Output,
    root: &'p Plan,
    /// The remaining calls of operators, while the plan runs ahead of its client.
    steps_ahead: Option<usize>,
}

/// Returns the `Lock` node at the top of `root`, if there is one. Each of its rows is a row of the result.
fn top_lock(root: &Plan) -> Option<&Plan> {
    match root {
        Plan::Compute { input, .. } | Plan::Limit { input, .. } | Plan::With { input, .. } => top_lock(input),
        Plan::Lock { .. } => Some(root),
        _ => None,
    }
}

/// Returns whether a plan can become [`Mode::Detached`]. A subquery might read tables for each row that is locked.
pub(in crate::exec) fn is_detachable(root: &Plan) -> bool {
    top_lock(root).is_some() && !Node::Plan(root).has_subquery()
}

fn reads_tables(root: &Plan) -> bool {
    Node::Plan(root).descendants().any(|node| matches!(node, Node::Plan(Plan::Scan(_))))
}

impl<'p> Runtime<'p> {
    /// Makes [`Self::send`] pass the rows of `root` to `output`.
    pub(in crate::exec) fn deliver_to(&mut self, output: &'p Output, root: &'p Plan) {
        self.delivery = Some(Delivery { output, root, steps_ahead: output.steps_ahead() });
    }

    /// Adds the current row to the output. If that fills a batch, pauses until the next one is requested.
    pub(in crate::exec) async fn send(&mut self, columns: &[OutputColumn]) -> Result<()> {
        let Some(Delivery { output, .. }) = self.delivery else {
            return Err(SqlError::internal("a plan has no output"));
        };
        let next = output.push(columns.iter().map(|column| self.read(column.var)));
        let steps_ahead = match next {
            AfterRow::Continue(steps_ahead) => steps_ahead,
            AfterRow::Wait => {
                output.wait().await;
                output.steps_ahead()
            }
            AfterRow::Release => return self.pause(Mode::Open).await,
        };
        if let Some(delivery) = &mut self.delivery {
            delivery.steps_ahead = delivery.steps_ahead.or(steps_ahead);
        }
        Ok(())
    }

    /// Returns `error`, once the client has asked for the row at which the plan has failed.
    pub(in crate::exec) async fn fail(&mut self, error: SqlError) -> SqlError {
        // Classes 21 and 22 are the errors of expressions. Any other error concerns the current statement.
        let is_in_data = matches!(&error.state.code()[..2], "21" | "22");
        if let Some(delivery) = self.delivery.as_ref().filter(|_| is_in_data && self.is_ahead()) {
            delivery.output.set_mode(Mode::Open);
            delivery.output.wait().await;
        }
        error
    }

    /// Returns whether the plan is computing a row that the client has not asked for.
    pub(super) fn is_ahead(&self) -> bool {
        self.delivery.as_ref().is_some_and(|delivery| delivery.steps_ahead.is_some())
    }

    /// Counts a call of an operator. Returns whether the plan has run as far ahead as it may, and must pause.
    #[inline]
    pub(super) fn step_ahead(&mut self) -> bool {
        let Some(left) = self.delivery.as_mut().and_then(|delivery| delivery.steps_ahead.as_mut()) else {
            return false;
        };
        *left = left.saturating_sub(1);
        *left == 0
    }

    /// Pauses until the client wants another row, if the plan runs ahead. Call this before anything that has an effect.
    pub(super) async fn before_effect(&mut self) -> Result<()> {
        while self.is_ahead() {
            self.pause(Mode::Open).await?;
        }
        Ok(())
    }

    /// Makes the snapshot certain if the statement relies on being repeated. Call this before an effect after which it
    /// cannot be repeated.
    pub(super) async fn before_lasting_effect(&mut self) -> Result<()> {
        let txn = self.context.txn();
        let is_released = self.delivery.as_ref().is_some_and(|delivery| delivery.output.mode() != Mode::Held);
        let is_uncertain = txn.isolation() == Isolation::ReadCommitted || self.has_deferred_limit;
        if is_uncertain && !is_released && reads_tables(self.root) {
            self.end_uncertainty().await?;
        }
        self.is_restartable = false;
        Ok(())
    }

    /// Call this before a wait outside the transaction. The commits during it would otherwise be uncertain for the
    /// statement's remaining reads.
    pub(super) async fn before_wait(&mut self) {
        let txn = self.context.txn();
        if txn.isolation() == Isolation::ReadCommitted {
            txn.start_clock_poll().await;
        }
    }

    /// Waits until no concurrent write can make the remaining reads of the statement fail.
    fn end_uncertainty(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let txn = self.context.txn();
            let spans = if txn.uses_local_limits().await { statement_spans(self).await } else { vec![KeySpan::ALL] };
            txn.end_uncertainty(spans).await
        })
    }

    /// Returns whether the session can still repeat the statement.
    pub(super) fn can_restart(&self) -> bool {
        self.is_restartable && self.delivery.as_ref().is_none_or(|delivery| !delivery.output.has_left())
    }

    /// Records that a read has not waited for the uncertainty limit. No rows may leave before the snapshot is certain.
    pub(in crate::exec) fn defer_limit(&mut self) {
        self.has_deferred_limit = true;
        if let Some(delivery) = self.delivery.as_ref().filter(|delivery| delivery.output.mode() == Mode::Open) {
            delivery.output.set_mode(Mode::Held);
        }
    }

    /// Stops holding the output, which gets `mode`, and pauses if it has enough rows.
    pub(super) fn pause(&mut self, mode: Mode) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let is_held = self.delivery.as_ref().is_some_and(|delivery| delivery.output.mode() == Mode::Held);
            if mode != Mode::Detached && is_held && reads_tables(self.root) {
                self.end_uncertainty().await?;
            }
            let Some(delivery) = &mut self.delivery else { return Ok(()) };
            delivery.output.set_mode(mode);
            delivery.output.wait().await;
            delivery.steps_ahead = delivery.output.steps_ahead();
            Ok(())
        })
    }

    /// Returns whether the plan becomes detached when the node `lock` has read all its input.
    pub(super) fn is_detached_by(&self, lock: &Plan) -> bool {
        self.delivery_of(lock).is_some_and(|delivery| is_detachable(delivery.root))
    }

    /// Returns how many rows the node `lock` may lock, so that a cursor locks only the rows that are fetched.
    pub(super) fn rows_to_lock(&self, lock: &Plan) -> usize {
        self.delivery_of(lock).map_or(usize::MAX, |delivery| delivery.output.rows_wanted().max(1))
    }

    fn delivery_of(&self, lock: &Plan) -> Option<&Delivery<'p>> {
        self.delivery.as_ref().filter(|delivery| top_lock(delivery.root).is_some_and(|top| std::ptr::eq(top, lock)))
    }
}
