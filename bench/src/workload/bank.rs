//! `flotilla-bench bank`: transfers between accounts, whose total balance must never change.
//!
//! Each client moves a random amount between two random accounts in an interactive transaction. One extra client
//! repeatedly sums all accounts in a serializable transaction. Whether transfers commit or abort, the total must stay
//! constant and no balance may become negative.

use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_client::{Client, Error, Lock, Span, Txn, TxnOptions, Value, Writes};
use rand::Rng;

use super::load::{Rows, load_rows};
use super::sweep::each_load;
use crate::args::{Bank as Args, RunArgs};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::findings::{BankFindings, Findings};
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure};
use crate::target::Target;

/// Maximum amount of one transfer.
const AMOUNT_MAX: i64 = 100;
/// Maximum number of wrong totals to include in the report.
const WRONG_TOTALS_MAX: usize = 10;

/// Runs the workload at each requested load level.
pub(crate) async fn run(run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    let client = Client::open(&run.cluster).await?;
    each_load(run, async |run, load| {
        client.delete_range(Span::prefix(PREFIX)).await?;
        load_rows(&client, std::sync::Arc::new(InitialAccounts(args.balance)), args.accounts).await?;
        let bank = Bank::new(args, load.clients);
        let (measured, bank) = measure(&client, bank, run, load).await?;
        let findings = bank.finish(&client).await?;
        Ok(Run::new(&measured, Some(Findings::Bank(findings))))
    })
    .await
}

const PREFIX: &str = "bank/";

fn account(number: u64) -> Bytes {
    format!("{PREFIX}{number:06}").into()
}

/// The initial accounts, which all have the given balance.
struct InitialAccounts(i64);

impl Rows for InitialAccounts {
    fn row(&self, number: u64) -> (Bytes, Bytes) {
        (account(number), self.0.to_string().into())
    }

    fn value_size(&self) -> u32 {
        20
    }
}

/// Parses a balance, which is stored as a decimal string.
fn amount(value: &Bytes) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

fn balance(account: Option<&Value>) -> Result<i64, Error> {
    let balance = account.and_then(|found| amount(&found.value));
    balance.ok_or(Error::BadResponse { message: "an account with a missing or invalid balance" })
}

struct Bank {
    options: TxnOptions,
    lock: bool,
    random_order: bool,
    accounts: u64,
    total: i64,
    /// Number of clients that make transfers. The client with the next index runs the checks.
    transfer_clients: u32,
    checks: AtomicU64,
    checks_wrong: AtomicU64,
    wrong_totals: Mutex<Vec<Option<i64>>>,
}

impl Workload for Bank {
    fn checker_clients(&self) -> u32 {
        1
    }

    async fn operate(&self, client: &Client, context: OpContext<'_>) -> OpResult {
        if context.client >= self.transfer_clients {
            return self.check(client).await;
        }
        let from = context.random.random_range(0..self.accounts);
        let to = (from + context.random.random_range(1..self.accounts)) % self.accounts;
        let limit = context.random.random_range(1..=AMOUNT_MAX);
        self.transfer(client, (account(from), account(to)), limit).await
    }
}

impl Bank {
    fn new(args: &Args, transfer_clients: u32) -> Self {
        Self {
            options: args.txn.isolation.options(),
            lock: args.txn.lock,
            random_order: args.random_order,
            accounts: args.accounts,
            // Cannot overflow: the command line limits both factors.
            total: args.accounts as i64 * args.balance,
            transfer_clients,
            checks: AtomicU64::new(0),
            checks_wrong: AtomicU64::new(0),
            wrong_totals: Mutex::default(),
        }
    }

    /// Moves up to `limit` from the first account to the second without overdrawing it.
    async fn transfer(&self, client: &Client, (first, second): (Bytes, Bytes), limit: i64) -> OpResult {
        let (mut attempts, first, second) = (0_u64, &first, &second);
        let moved = client.run(self.options, |txn| {
            attempts += 1;
            async move {
                let found = self.read(&txn, [first.clone(), second.clone()]).await?;
                let (first_balance, second_balance) = (balance(found[0].as_ref())?, balance(found[1].as_ref())?);
                let delta = limit.min(first_balance);
                let writes = Writes::new()
                    .put(first.clone(), (first_balance - delta).to_string())
                    .put(second.clone(), (second_balance + delta).to_string());
                txn.write_many(writes).await
            }
        });
        let moved = moved.await;
        OpResult::transaction(OpKind::Transfer, attempts, moved)
    }

    async fn read(&self, txn: &Txn, [first, second]: [Bytes; 2]) -> Result<Vec<Option<Value>>, Error> {
        match (self.lock, self.random_order) {
            (false, _) => txn.get_many([first, second]).await,
            (true, false) => txn.get_many_with_lock([first, second], Lock::Update).await,
            // A batch has no order, and this mode is meant to cause deadlocks.
            (true, true) => Ok(vec![txn.get_for_update(first).await?, txn.get_for_update(second).await?]),
        }
    }

    /// Sums all accounts in one transaction and checks the total.
    async fn check(&self, client: &Client) -> OpResult {
        let mut attempts = 0_u64;
        let checked = client.run(TxnOptions::default(), |txn| {
            attempts += 1;
            async move { txn.scan(Span::prefix(PREFIX)).collect().await }
        });
        let checked = checked.await;
        // The reads of a transaction are guaranteed to be consistent only if it commits.
        let result = checked.map(|rows| {
            let balances = rows.value.iter().map(|row| amount(&row.value).filter(|balance| *balance >= 0));
            let complete = rows.value.len() as u64 == self.accounts;
            self.verify_total(balances.sum::<Option<i64>>().filter(|_| complete));
        });
        OpResult::transaction(OpKind::Check, attempts, result)
    }

    fn verify_total(&self, total: Option<i64>) {
        self.checks.fetch_add(1, Ordering::Relaxed);
        if total != Some(self.total) {
            self.checks_wrong.fetch_add(1, Ordering::Relaxed);
            let mut wrong = self.wrong_totals.lock().unwrap_or_else(PoisonError::into_inner);
            if wrong.len() < WRONG_TOTALS_MAX {
                note!("invariant violated: the total balance is {total:?}, expected {}", self.total);
                wrong.push(total);
            }
        }
    }

    /// Runs the final check after all transfers have ended.
    async fn finish(self, client: &Client) -> Result<BankFindings, BenchError> {
        let rows = client.scan(Span::prefix(PREFIX), flotilla_client::ScanOptions::default()).collect().await?;
        let final_total = rows.iter().filter_map(|row| amount(&row.value)).sum();
        self.verify_total((rows.len() as u64 == self.accounts).then_some(final_total));
        Ok(BankFindings {
            total: self.total,
            final_total,
            checks: self.checks.into_inner(),
            checks_wrong: self.checks_wrong.into_inner(),
            wrong_totals: self.wrong_totals.into_inner().unwrap_or_else(PoisonError::into_inner),
        })
    }
}
