//! Generates and runs random interactive transactions, and determines their outcomes.

use std::time::Duration;

use flotilla_client::{Client, Error, OpenTxn, Outcome, Timestamp, Txn, TxnHandle};
use rand::RngExt;
use rand::rngs::StdRng;

use super::history::{Op, TxnOutcome};
use super::objects::{
    COUNTERS, LISTS, REGISTERS, Round, SETS, elements, encode, read_all, read_counter, read_register, read_set,
};
use crate::args::IsolationArg;

/// Maximum number of attempts to resolve an ambiguous outcome. Each attempt has the full operation timeout.
pub(super) const OUTCOME_ATTEMPTS: u32 = 4;
/// Maximum time that a client waits before it deliberately abandons a commit, in microseconds.
const ABANDON_DELAY_MAX_US: u64 = 10_000;

/// The result of a transaction, as its client saw it.
pub(super) struct TxnResult {
    pub(super) outcome: TxnOutcome,
    pub(super) commit_ts: Option<Timestamp>,
    /// Whether the outcome was ambiguous at first, so that the client had to query it or retry.
    pub(super) settled: bool,
    pub(super) error: Option<Error>,
}

impl TxnResult {
    pub(super) const fn committed(commit_ts: Option<Timestamp>, settled: bool) -> Self {
        Self { outcome: TxnOutcome::Committed, commit_ts, settled, error: None }
    }

    pub(super) fn failed(error: Error, settled: bool) -> Self {
        let outcome = if error.is_ambiguous() { TxnOutcome::Unknown } else { TxnOutcome::Aborted };
        Self { outcome, commit_ts: None, settled, error: Some(error) }
    }
}

/// Generates one transaction and collects its operations for the history.
pub(super) struct TxnGenerator<'a> {
    pub(super) round: Round,
    isolation: IsolationArg,
    pub(super) random: &'a mut StdRng,
    /// The last element used. Each transaction owns a block of 256 elements, so elements are unique within the run.
    element: u64,
    pub(super) ops: Vec<Op>,
}

impl<'a> TxnGenerator<'a> {
    pub(super) const fn new(round: Round, number: u64, isolation: IsolationArg, random: &'a mut StdRng) -> Self {
        Self { round, isolation, random, element: (number + 1) << 8, ops: Vec::new() }
    }

    pub(super) const fn next_element(&mut self) -> u64 {
        self.element += 1;
        self.element
    }

    /// Runs an interactive transaction. It is rolled back in 5% of cases and abandoned during its commit in another 5%.
    pub(super) async fn interactive(&mut self, client: &Client) -> TxnResult {
        let txn = match client.begin(self.isolation.options()).await {
            Ok(txn) => txn,
            Err(error) => return TxnResult::failed(error, false),
        };
        // A transaction that fails before its commit is aborted, even if the failed step was ambiguous.
        let aborted = |error| TxnResult { outcome: TxnOutcome::Aborted, commit_ts: None, settled: false, error };
        if let Err(error) = self.steps(&txn).await {
            return aborted(Some(error));
        }
        match self.random.random_range(0..100) {
            0..5 => aborted(txn.rollback().await.err()),
            5..10 => self.abandon_commit(client, txn).await,
            _ => match txn.commit().await {
                Err(Error::CommitUnknown { handle, .. }) => query_outcome(client, &handle).await,
                done => done.map_or_else(
                    |error| TxnResult::failed(error, false),
                    |commit_ts| TxnResult::committed(Some(commit_ts), false),
                ),
            },
        }
    }

    /// Simulates a client that disappears during its commit, and then queries the outcome.
    async fn abandon_commit(&mut self, client: &Client, txn: OpenTxn) -> TxnResult {
        let handle = txn.handle().await;
        let delay = Duration::from_micros(self.random.random_range(0..ABANDON_DELAY_MAX_US));
        match (tokio::time::timeout(delay, txn.commit()).await, handle) {
            (Ok(Ok(commit_ts)), _) => TxnResult::committed(Some(commit_ts), false),
            (_, Some(handle)) => query_outcome(client, &handle).await,
            // Without a handle the transaction wrote nothing. Its reads may not have been validated, so record it as
            // aborted.
            (_, None) => TxnResult { outcome: TxnOutcome::Aborted, commit_ts: None, settled: false, error: None },
        }
    }

    async fn steps(&mut self, txn: &Txn) -> Result<(), Error> {
        if self.random.random_ratio(1, 8) {
            self.ops = read_all(txn, self.round).await?;
            return Ok(());
        }
        for _ in 0..self.random.random_range(1..5) {
            match self.random.random_range(0..10) {
                0..5 => self.list(txn).await?,
                5..8 => self.register(txn).await?,
                8 => self.set(txn).await?,
                _ => self.counter(txn).await?,
            }
        }
        Ok(())
    }

    /// Reads a list and sometimes appends to it.
    async fn list(&mut self, txn: &Txn) -> Result<(), Error> {
        let list = self.random.random_range(0..LISTS);
        let appends = self.random.random_bool(0.6);
        // Under READ COMMITTED, a read-modify-write without a lock could lose an update.
        let locks = appends && (self.isolation == IsolationArg::ReadCommitted || self.random.random_bool(0.4));
        let key = self.round.list(list);
        let found = if locks { txn.get_for_update(key.clone()).await? } else { txn.get(key.clone()).await? };
        let value = found.map(|found| found.value).unwrap_or_default();
        self.ops.push(Op::ReadList { list, elements: elements(&value) });
        if appends {
            let element = self.next_element();
            self.ops.push(Op::Append { list, element });
            txn.put(key, [&value[..], &element.to_be_bytes()].concat()).await?;
        }
        Ok(())
    }

    /// Writes a register blindly, or reads one that this transaction has not written.
    async fn register(&mut self, txn: &Txn) -> Result<(), Error> {
        let register = self.random.random_range(0..REGISTERS);
        let own = self.ops.iter().any(|op| matches!(op, Op::Write { register: n, .. } if *n == register));
        if !own && self.random.random_bool(0.5) {
            self.ops.push(read_register(txn, self.round, register).await?);
            return Ok(());
        }
        let element = self.next_element();
        self.ops.push(Op::Write { register, element });
        txn.put(self.round.register(register), encode(element)).await
    }

    async fn set(&mut self, txn: &Txn) -> Result<(), Error> {
        let set = self.random.random_range(0..SETS);
        if self.random.random_bool(0.3) {
            self.ops.push(read_set(txn, self.round, set).await?);
            return Ok(());
        }
        let element = self.next_element();
        self.ops.push(Op::Add { set, element });
        txn.put(self.round.member(set, element), encode(element)).await
    }

    async fn counter(&mut self, txn: &Txn) -> Result<(), Error> {
        let counter = self.random.random_range(0..COUNTERS);
        if self.random.random_bool(0.3) {
            self.ops.push(read_counter(txn, self.round, counter).await?);
            return Ok(());
        }
        let to = Some(txn.increment(self.round.counter(counter), 1).await?);
        self.ops.push(Op::Increment { counter, to });
        Ok(())
    }
}

/// Queries the outcome of a transaction, up to [`OUTCOME_ATTEMPTS`] times.
async fn query_outcome(client: &Client, handle: &TxnHandle) -> TxnResult {
    let mut error = None;
    for _ in 0..OUTCOME_ATTEMPTS {
        match client.outcome(handle).await {
            Ok(Outcome::Committed(commit_ts)) => return TxnResult::committed(Some(commit_ts), true),
            Ok(Outcome::Aborted) => {
                return TxnResult { outcome: TxnOutcome::Aborted, commit_ts: None, settled: true, error: None };
            }
            Ok(Outcome::Forgotten) => break,
            Err(failure) => error = Some(failure),
        }
    }
    TxnResult { outcome: TxnOutcome::Unknown, commit_ts: None, settled: false, error }
}
