//! Guarantees that `ROLLBACK` and `COMMIT` end either their transaction block or the session.
//!
//! Once these statements run, they end the block whatever happens. But their messages can fail before that, for example
//! without memory or a trusted clock. Pools often ignore such an error, and would pass the open block on.
//!
//! A silent rollback would not be safe instead. The failed message may only have prepared the statement, or have asked
//! for `AND CHAIN`, and the client's next statements would then commit one by one.

use flotilla_sql_functions::parse::may_end_transaction;
use flotilla_sql_types::error::{SqlError, SqlState};

use super::prepared::Prepared;
use super::{Session, TransactionStatus};

/// How a message names the statement that it prepares, describes or runs.
#[derive(Debug, Clone, Copy)]
pub enum StatementRef<'a> {
    /// A query string, or its start. Only its first statement counts, because an error skips the later ones.
    Text(&'a str),
    /// The name of a prepared statement.
    Prepared(&'a str),
    /// The name of a portal.
    Portal(&'a str),
}

/// Identifies a transaction block within its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockId(u64);

impl Session {
    /// Returns the open block if `statement` is meant to end it. Call this before the message is handled.
    #[must_use]
    pub fn block_ended_by(&self, statement: StatementRef<'_>) -> Option<BlockId> {
        let ends = |prepared: &Prepared| {
            prepared.query.as_ref().is_some_and(|it| it.ends_failure() && may_end_transaction(&it.parsed.text))
        };
        self.open_block().filter(|_| match statement {
            StatementRef::Text(sql) => may_end_transaction(sql),
            StatementRef::Prepared(name) => self.shared.prepared.get(name).is_ok_and(|prepared| ends(&prepared)),
            StatementRef::Portal(name) => self.runner.portals.get(name).is_some_and(|portal| ends(&portal.statement)),
        })
    }

    /// Fails the transaction after a message has failed with `error`, in the session or in the caller. `ending` is the
    /// message's [`Self::block_ended_by`]. If that block is still open, terminates the session with `error`.
    pub async fn fail(&mut self, error: &SqlError, ending: Option<BlockId>) {
        self.runner.fail().await;
        self.show_idle(None);
        // As in PostgreSQL, an invalid message only fails the block.
        let is_invalid = matches!(
            error.state,
            SqlState::SYNTAX_ERROR
                | SqlState::PROTOCOL_VIOLATION
                | SqlState::DUPLICATE_PREPARED_STATEMENT
                | SqlState::DUPLICATE_CURSOR
        );
        if ending.is_some() && ending == self.open_block() && !is_invalid {
            self.shared.cancel.terminate(error.clone());
        }
    }

    fn open_block(&self) -> Option<BlockId> {
        (self.status() != TransactionStatus::Idle).then(|| BlockId(self.shared.activity.lock().transactions))
    }
}
