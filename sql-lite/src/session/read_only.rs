//! Keeps concurrent writes from failing a transaction that only reads (ADR 0103).
//!
//! Above READ COMMITTED, a read of an uncertain version fails the transaction if an earlier read has changed too. A
//! transaction avoids that by waiting for a clock poll before its first read. That costs a round trip, so only these
//! do:
//!
//! - A transaction that is declared `READ ONLY`. A single query does not, because the session can repeat it.
//! - A transaction that resembles one which has failed before its first write: it has the same session, or the same
//!   user and first query. This ends when such a transaction writes. A wrong guess changes no result.
//!
//! None of them waits if the poll would cross a WAN or a store is down, unless it has a fixed snapshot (`snapshots`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotilla_sql_types::error::{Result, SqlError, SqlState};
use flotilla_types::Isolation;
use parking_lot::Mutex;

use super::command::Executor;
use super::query::has_plan;
use super::shared::Shared;
use super::transaction::SqlTransaction;
use crate::ddl::TxnPosition;

/// Maximum number of [`FirstQueries`]. A full set starts again, which costs each query one more failure.
const QUERIES_MAX: usize = 256;

/// A user, and the start of a statement without its constants.
type FirstQuery = (Arc<str>, Arc<str>);

/// The first queries of a node's transactions that a conflict has failed before their first write.
#[derive(Default)]
pub(super) struct FirstQueries(Mutex<BTreeSet<FirstQuery>>);

impl FirstQueries {
    fn insert(&self, query: FirstQuery) {
        let mut queries = self.0.lock();
        if queries.len() == QUERIES_MAX {
            queries.clear();
        }
        queries.insert(query);
    }
}

/// The state of a transaction that has only read so far.
#[derive(Default)]
pub(super) struct Reader {
    /// Set if the transaction is not declared `READ ONLY`, and may have several statements.
    first_query: Option<FirstQuery>,
    awaits_poll: bool,
}

impl Reader {
    /// Returns whether the transaction waits for a clock poll before its first read.
    pub(super) const fn awaits_poll(&self) -> bool {
        self.awaits_poll
    }
}

impl Executor<'_, '_> {
    /// Decides [`Reader::awaits_poll`] for the statement that is about to begin.
    pub(super) fn prepare_reader(&mut self) {
        let (session, query, modes) = (self.session, self.call.query, self.session.modes());
        let Some(reader) = self.txn.reader.as_mut().filter(|_| modes.isolation != Isolation::ReadCommitted) else {
            return;
        };
        let is_only = self.position == TxnPosition::Only;
        if modes.is_read_only {
            reader.awaits_poll = !(is_only && self.is_restartable && query.node().is_some_and(has_plan));
        } else if self.txn.work.is_none() && !is_only {
            let first = reader.first_query.insert((Arc::clone(&session.user), Arc::clone(&query.summary().normalized)));
            reader.awaits_poll = session.is_failed_reader.load(Ordering::Relaxed)
                || session.node.failed_readers.0.lock().contains(first);
        }
    }
}

impl SqlTransaction {
    /// Records that the transaction does not only read, so that those which resemble it stop waiting for polls.
    pub(super) fn note_write(&mut self, session: &Shared) {
        if let Some(Reader { first_query: Some(first), awaits_poll: true }) = self.reader.take() {
            session.is_failed_reader.store(false, Ordering::Relaxed);
            session.node.failed_readers.0.lock().remove(&first);
        }
    }

    /// Records that a statement has failed with `error`. Returns that, with a hint if a declaration would have helped.
    pub(super) fn note_failure(&self, error: SqlError, session: &Shared) -> SqlError {
        let modes = session.modes();
        let is_conflict = error.state == SqlState::SERIALIZATION_FAILURE && error.conflict_key.is_some();
        let is_avoidable = self.work.as_ref().is_some_and(|work| !work.is_read_committed() && !work.has_fixed_snapshot);
        let Some(reader) = self.reader.as_ref().filter(|_| is_conflict && is_avoidable) else { return error };
        if let Some(first) = &reader.first_query {
            session.is_failed_reader.store(true, Ordering::Relaxed);
            session.node.failed_readers.insert(first.clone());
        }
        let declaration = if modes.is_read_only { "READ ONLY, DEFERRABLE" } else { "READ ONLY" };
        error.with_hint(format!(
            "The transaction might succeed if retried. If it only reads, start it with BEGIN {declaration}."
        ))
    }

    /// Prepares the commit. A `READ ONLY` transaction may write temporary tables and notifications. No other
    /// transaction reads those, so they are no reason to validate its reads.
    pub(super) async fn end_declared_reads(&mut self, session: &Shared) -> Result<()> {
        let is_declared = self.reader.is_some() && session.modes().is_read_only;
        let Some(work) = self.work.as_ref().filter(|_| is_declared) else { return Ok(()) };
        work.catalog.txn().serialize_at_snapshot().await
    }
}
