//! `flotilla-bench consistency`: checks the cluster's isolation guarantees in the style of Jepsen.
//!
//! Clients run random transactions at mixed isolation levels over append-only lists, registers, sets and counters. They
//! record every operation and its result, with start and end times from one shared clock. The history is checked after
//! the run. Faults can be injected from outside while it runs.
//!
//! ```text
//!  steps.rs, one_shots.rs ─► history.rs ─► checker.rs ─► dependency cycles, by isolation level (Adya, Elle)
//!                                                        real-time order of each list, register, set and counter
//! ```
//!
//! Short histories are easier to check and to read. The run is therefore divided into rounds of a few hundred
//! transactions. Each round uses fresh keys and is checked separately.

mod checker;
mod history;
mod objects;
mod one_shots;
mod steps;

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use flotilla_client::{Client, TxnOptions};
use flotilla_types::nanoseconds;
use parking_lot::Mutex;
use rand::RngExt;
use serde::Serialize;

use crate::args::{Consistency as Args, IsolationArg, RunArgs};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::findings::{ConsistencyFindings, Findings};
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure};
use crate::target::Target;
use crate::workload::sweep::each_load;
use checker::check_round;
use history::{HistoryEntry, TxnOutcome};
use objects::{Round, read_all};
use steps::{TxnGenerator, TxnResult};

/// Number of transactions per round.
const ROUND_SIZE: u64 = 500;
/// Timeout for the final read of a round. It is long because nodes may still be restarting.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of anomalies to print per round.
const PRINTED_ANOMALIES_MAX: usize = 5;

/// Runs the workload at each requested load level.
pub(crate) async fn run(run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    let client = Client::open(&run.cluster).await?;
    each_load(run, async |run, load| {
        let (measured, recorder) = measure(&client, HistoryRecorder::new(args), run, load).await?;
        let findings = recorder.finish(&client, load.clients).await?;
        Ok(Run::new(&measured, Some(Findings::Consistency(findings))))
    })
    .await
}

/// Runs random transactions and records their history.
struct HistoryRecorder {
    isolation: Vec<IsolationArg>,
    /// Included in every key, to separate this run from earlier ones.
    run_id: u64,
    epoch: Instant,
    /// Number of transactions started so far.
    started: AtomicU64,
    rounds: Mutex<BTreeMap<u64, Vec<HistoryEntry>>>,
}

impl Workload for HistoryRecorder {
    async fn operate(&self, client: &Client, context: OpContext<'_>) -> OpResult {
        let number = self.started.fetch_add(1, Ordering::Relaxed);
        let isolation = self.isolation[context.random.random_range(0..self.isolation.len())];
        let round = self.round(number / ROUND_SIZE);
        let began = self.now();
        let choice = context.random.random_range(0..100);
        let mut steps = TxnGenerator::new(round, number, isolation, context.random);
        let (kind, isolation, end) = match choice {
            0..65 => (OpKind::Interactive, isolation, steps.interactive(client).await),
            // One-shot transactions and single operations have no choice of isolation level.
            65..85 => (OpKind::Transact, IsolationArg::Serializable, steps.one_shot(client).await),
            85..91 => (OpKind::Get, IsolationArg::Serializable, steps.get(client).await),
            _ => (OpKind::Put, IsolationArg::Serializable, steps.put(client).await),
        };
        let ops = steps.ops;
        let TxnResult { outcome, commit_ts, settled, error } = end;
        let error_message = error.as_ref().map(ToString::to_string);
        self.record(
            round.number,
            HistoryEntry {
                client: context.client,
                isolation,
                began,
                ended: self.now(),
                outcome,
                commit_ts,
                settled,
                error_message,
                ops,
            },
        );
        OpResult::plain(kind, error.map_or(Ok(()), Err))
    }
}

impl HistoryRecorder {
    fn new(args: &Args) -> Self {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Self {
            isolation: args.isolation.clone(),
            run_id: since_epoch.as_secs(),
            epoch: Instant::now(),
            started: AtomicU64::new(0),
            rounds: Mutex::default(),
        }
    }

    const fn round(&self, number: u64) -> Round {
        Round { run: self.run_id, number }
    }

    /// Returns the nanoseconds since the start of the run.
    fn now(&self) -> u64 {
        nanoseconds(self.epoch.elapsed())
    }

    fn record(&self, round: u64, entry: HistoryEntry) {
        self.rounds.lock().entry(round).or_default().push(entry);
    }

    /// Reads all objects a final time, so that no lost write goes unnoticed, and then checks each round. Prints the
    /// anomalies and saves the affected histories in the temporary directory.
    async fn finish(self, client: &Client, clients: u32) -> Result<ConsistencyFindings, BenchError> {
        let client = client.with_timeout(FINAL_READ_TIMEOUT);
        for number in 0..self.started.load(Ordering::Relaxed).div_ceil(ROUND_SIZE) {
            let (round, began) = (self.round(number), self.now());
            let read = client.run(TxnOptions::default(), |txn| async move { read_all(&txn, round).await }).await?;
            let isolation = IsolationArg::Serializable;
            let (outcome, commit_ts, ended) = (TxnOutcome::Committed, Some(read.timestamp), self.now());
            let entry = HistoryEntry {
                client: clients,
                isolation,
                began,
                ended,
                outcome,
                commit_ts,
                settled: false,
                error_message: None,
                ops: read.value,
            };
            self.record(number, entry);
        }
        let mut findings = ConsistencyFindings::default();
        for (number, entries) in self.rounds.into_inner() {
            entries.iter().for_each(|entry| count_outcome(&mut findings, entry));
            let result = check_round(&entries);
            findings.undecided += result.undecided;
            if result.anomalies.is_empty() {
                continue;
            }
            findings.anomalies += result.anomalies.len() as u64;
            for anomaly in result.anomalies.iter().take(PRINTED_ANOMALIES_MAX) {
                note!("{}", anomaly.describe(&entries));
            }
            let path = std::env::temp_dir().join(format!("flotilla-history-{:x}-{number}.json", self.run_id));
            let saved = SavedRound { anomalies: &result.anomalies, transactions: &entries };
            serde_json::to_writer_pretty(File::create(&path)?, &saved).map_err(std::io::Error::from)?;
            note!("saved the history of round {number} to {}", path.display());
            findings.histories.push(path);
        }
        Ok(findings)
    }
}

/// The JSON file that is saved for a round with anomalies.
#[derive(Serialize)]
struct SavedRound<'a> {
    anomalies: &'a [checker::Anomaly],
    /// Anomalies refer to these transactions by zero-based index.
    transactions: &'a [HistoryEntry],
}

/// Adds the outcome of one transaction to the totals.
fn count_outcome(findings: &mut ConsistencyFindings, entry: &HistoryEntry) {
    findings.transactions += 1;
    match entry.outcome {
        TxnOutcome::Committed => findings.committed += 1,
        TxnOutcome::Aborted => findings.aborted += 1,
        TxnOutcome::Unknown => findings.unknown += 1,
    }
    findings.unknown_settled += u64::from(entry.settled && entry.outcome != TxnOutcome::Unknown);
}
