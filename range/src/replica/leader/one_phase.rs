//! Applies the rules of the lease to a one-phase commit, which is a write, a refresh and a commit at once.

use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{KeySpan, OnePhaseCommit, Outcome, RangeError, RangeReply, Reply, TxnHeader, TxnRejection};

use super::evaluator::Evaluator;
use super::metered_reader::MeteredReader;
use crate::codec::command::Command;
use crate::eval::txn::one_phase;
use crate::eval::{self, EvalError, Evaluated};
use crate::replica::request::LeadershipProof;

impl Evaluator<'_> {
    /// Evaluates the one-phase commit of an interactive transaction.
    pub(super) fn one_phase_commit(
        &mut self,
        header: &TxnHeader,
        commit: &OnePhaseCommit,
        proof: Option<LeadershipProof>,
    ) -> Result<Evaluated, EvalError> {
        let (ctx, txn) = (self.ctx, header.meta.id);
        self.check_not_in_future(header.read)?;
        if header.meta.is_one_shot() {
            eval::check_issue_time(header.meta.commit_id, ctx.now)?;
        }
        if !commit.read_spans().is_empty() {
            self.core.state.check_gc_threshold(header.read)?;
        }
        commit.writes.iter().for_each(|(key, _)| self.caches.refreshing_writers.record(header, key, ctx.now));
        let written = commit.writes.iter().map(|(key, _)| KeySpan::point(key.clone()));
        let floor = written.map(|span| self.min_past_write_timestamp(&span, Some(txn))).max().unwrap_or_default();
        let (engine, may_have_locks) = (MeteredReader::new(self.engine), self.core.may_have_locks(ctx, self.engine)?);
        let locks = self.caches.txns.locks(&engine, may_have_locks);
        let evaluated = one_phase::evaluate(&self.record_context(txn), locks, header, commit, floor);
        if matches!(evaluated, Err(EvalError::Rejected(RangeError::Txn(TxnRejection::WriteTooOld { .. })))) {
            // Reporting that a key exists is a read. A later leader may have deleted the key.
            let window = ReadWindow { at: header.read, limit: header.limit.max(header.read).max(ctx.now) };
            if !self.core.can_serve(ctx, window, proof) {
                return Ok(Evaluated::NeedsReadIndex(window));
            }
        }
        let evaluated = evaluated?;
        let Evaluated::Propose(Command::Edit(edits), RangeReply { reply, .. }) = &evaluated else {
            return Ok(evaluated);
        };
        let Reply::Ended(Outcome::Committed { at }) = reply else { unreachable!("a commit was proposed as {reply:?}") };
        let minimum = floor.max(self.caches.txns.min_commit_ts.get(txn, ctx.now).next());
        assert!(*at >= minimum, "{txn} commits in one phase at {at}, below the minimum {minimum}");
        if *at > header.read && header.may_have_lost_locks(self.core.state.lease.start) {
            // The coordinator's refresh acquires the locks again.
            return Err(RangeError::Txn(TxnRejection::Pushed { above: *at }).into());
        }
        self.check_held(header, commit.keys())?;
        // An unreplicated lock leaves no edit, so the commit timestamp is recorded on its key like a refreshed read.
        let held = commit.locks.iter().filter(|key| header.held.contains_key(*key)).cloned().map(KeySpan::point);
        let reads = if *at > header.read { commit.read_spans() } else { &[] };
        let (refreshed, window) = (held.chain(reads.iter().cloned()).collect::<Vec<_>>(), ReadWindow::exactly(*at));
        // A timestamp at or below the current time needs no lease: committing the proposal carries this store's clock
        // to a quorum, so any later lease starts above it.
        if !refreshed.is_empty() && *at > ctx.now && !self.core.can_serve(ctx, window, proof) {
            return Ok(Evaluated::NeedsReadIndex(window));
        }
        if let Some(window) = self.record_released_locks(header.meta.isolation, *at, edits, proof) {
            return Ok(Evaluated::NeedsReadIndex(window));
        }
        refreshed.iter().for_each(|span| self.record_read(span, *at, Some(txn)));
        self.garbage.record_txn_writes(&engine, edits, ctx.now);
        Ok(evaluated)
    }
}
