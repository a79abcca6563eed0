//! `flotilla-bench bank`: transfers between accounts, whose total balance must never change.
//!
//! Each client moves a random amount between two random accounts in an interactive transaction. One extra client
//! repeatedly sums all accounts in a single transaction. Whether transfers commit or abort, the total must stay
//! constant and no balance may become negative.

mod store;

use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_client::Client;
use parking_lot::Mutex;
use rand::RngExt;

use self::store::{AccountStore, Balances};
use super::sweep::each_load;
use crate::args::{Bank as Args, RunArgs};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::findings::{BankFindings, Findings};
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure};
use crate::target::{Postgres, Target};

/// Maximum amount of one transfer.
const AMOUNT_MAX: i64 = 100;
/// Maximum number of wrong totals to include in the report.
const WRONG_TOTALS_MAX: usize = 10;

/// Runs the workload at each requested load level.
pub(crate) async fn run(run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    match run.cluster.uses_sql() {
        true => run_on(Postgres::from_args(&run.cluster, args.txn.isolation)?, run, args).await,
        false => run_on(Client::open(&run.cluster).await?, run, args).await,
    }
}

async fn run_on(client: impl AccountStore, run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    each_load(run, async |run, load| {
        client.reset(args).await?;
        let (measured, bank) = measure(&client, Bank::new(args, load.clients), run, load).await?;
        let findings = bank.finish(&client.final_balances().await?);
        Ok(Run::new(&measured, Some(Findings::Bank(findings))))
    })
    .await
}

struct Bank {
    args: Args,
    total: i64,
    /// Number of clients that make transfers. The client with the next index runs the checks.
    transfer_clients: u32,
    checks: AtomicU64,
    checks_wrong: AtomicU64,
    wrong_totals: Mutex<Vec<Option<i64>>>,
}

impl<T: AccountStore> Workload<T> for Bank {
    fn checker_clients(&self) -> u32 {
        1
    }

    async fn operate(&self, client: &T, context: OpContext<'_>) -> OpResult {
        if context.client >= self.transfer_clients {
            let (attempts, balances) = client.balances().await;
            return OpResult::transaction(OpKind::Check, attempts, balances.map(|balances| self.verify(&balances)));
        }
        let accounts = self.args.accounts;
        let from = context.random.random_range(0..accounts);
        let to = (from + context.random.random_range(1..accounts)) % accounts;
        let limit = context.random.random_range(1..=AMOUNT_MAX);
        client.transfer(&self.args, [from, to], limit).await
    }
}

impl Bank {
    fn new(args: &Args, transfer_clients: u32) -> Self {
        Self {
            args: args.clone(),
            // Cannot overflow: the command line limits both factors.
            total: args.accounts as i64 * args.balance,
            transfer_clients,
            checks: AtomicU64::new(0),
            checks_wrong: AtomicU64::new(0),
            wrong_totals: Mutex::default(),
        }
    }

    /// Checks that all accounts exist, none is overdrawn, and their total is unchanged.
    fn verify(&self, balances: &Balances) {
        let complete = balances.len() as u64 == self.args.accounts;
        let valid = balances.iter().map(|balance| balance.filter(|balance| *balance >= 0));
        let total = valid.sum::<Option<i64>>().filter(|_| complete);
        self.checks.fetch_add(1, Ordering::Relaxed);
        if total != Some(self.total) {
            self.checks_wrong.fetch_add(1, Ordering::Relaxed);
            let mut wrong = self.wrong_totals.lock();
            if wrong.len() < WRONG_TOTALS_MAX {
                note!("invariant violated: the total balance is {total:?}, expected {}", self.total);
                wrong.push(total);
            }
        }
    }

    /// Runs the final check after all transfers have ended.
    fn finish(self, balances: &Balances) -> BankFindings {
        self.verify(balances);
        BankFindings {
            total: self.total,
            final_total: balances.iter().flatten().sum(),
            checks: self.checks.into_inner(),
            checks_wrong: self.checks_wrong.into_inner(),
            wrong_totals: self.wrong_totals.into_inner(),
        }
    }
}
