//! The accounts of the bank, as keys through the SDK or as rows of the table `bench_bank` through SQL.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_client::{Client, Error, Lock, Row, ScanOptions, Span, Txn, TxnOptions, Value, Writes};

use crate::args::Bank as Args;
use crate::error::{BenchError, TargetError};
use crate::runner::record::{OpKind, OpResult};
use crate::target::{Access, Postgres, Session};
use crate::workload::load::{Rows, load_rows};

/// The balances of all accounts. `None` stands for a value that is not a number.
pub(super) type Balances = Vec<Option<i64>>;

/// A database that stores the accounts, which are numbered from 0.
pub(super) trait AccountStore: Clone + Send + Sync + 'static {
    /// Replaces all accounts with the initial ones.
    async fn reset(&self, args: &Args) -> Result<(), BenchError>;

    /// Moves up to `limit` from the first account to the second without overdrawing it.
    fn transfer(&self, args: &Args, accounts: [u64; 2], limit: i64) -> impl Future<Output = OpResult> + Send;

    /// Reads all accounts in one transaction. Also returns the number of attempts.
    fn balances(&self) -> impl Future<Output = (u64, Result<Balances, TargetError>)> + Send;

    /// Reads all accounts after the transfers have ended.
    async fn final_balances(&self) -> Result<Balances, TargetError>;
}

const PREFIX: &str = "bank/";

impl AccountStore for Client {
    async fn reset(&self, args: &Args) -> Result<(), BenchError> {
        self.delete_range(Span::prefix(PREFIX)).await?;
        load_rows(self, Arc::new(InitialAccounts(args.balance)), args.accounts).await
    }

    async fn transfer(&self, args: &Args, accounts: [u64; 2], limit: i64) -> OpResult {
        let (mut attempts, [first, second]) = (0_u64, &accounts.map(account));
        let moved = self.run(args.txn.isolation.options(), |txn| {
            attempts += 1;
            async move {
                let found = read_keys(&txn, args, [first.clone(), second.clone()]).await?;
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

    async fn balances(&self) -> (u64, Result<Balances, TargetError>) {
        let mut attempts = 0_u64;
        let read = self.run(TxnOptions::default(), |txn| {
            attempts += 1;
            async move { txn.scan(Span::prefix(PREFIX)).collect().await }
        });
        // The reads of a transaction are guaranteed to be consistent only if it commits.
        let read = read.await;
        (attempts, read.map(|rows| amounts(&rows.value)).map_err(Into::into))
    }

    async fn final_balances(&self) -> Result<Balances, TargetError> {
        Ok(amounts(&self.scan(Span::prefix(PREFIX), ScanOptions::default()).collect().await?))
    }
}

async fn read_keys(txn: &Txn, args: &Args, [first, second]: [Bytes; 2]) -> Result<Vec<Option<Value>>, Error> {
    match (args.txn.lock, args.random_order) {
        (false, _) => txn.get_many([first, second]).await,
        (true, false) => txn.get_many_with_lock([first, second], Lock::Update).await,
        // A batch has no order, and this mode is meant to cause deadlocks.
        (true, true) => Ok(vec![txn.get_for_update(first).await?, txn.get_for_update(second).await?]),
    }
}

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

fn amounts(rows: &[Row]) -> Balances {
    rows.iter().map(|row| amount(&row.value)).collect()
}

fn balance(account: Option<&Value>) -> Result<i64, Error> {
    let balance = account.and_then(|found| amount(&found.value));
    balance.ok_or(Error::BadResponse { message: "an account with a missing or invalid balance" })
}

const CREATE: &str = "
    DROP TABLE IF EXISTS bench_bank;
    CREATE TABLE bench_bank (id bigint PRIMARY KEY, balance bigint NOT NULL)";
const READ_BOTH: &str = "SELECT id, balance FROM bench_bank WHERE id IN ($1, $2)";
const LOCK_BOTH: &str = "SELECT id, balance FROM bench_bank WHERE id IN ($1, $2) ORDER BY id FOR UPDATE";
const LOCK_ONE: &str = "SELECT id, balance FROM bench_bank WHERE id = $1 FOR UPDATE";
const WRITE_BOTH: &str =
    "UPDATE bench_bank SET balance = CASE WHEN id = $1 THEN $3::bigint ELSE $4::bigint END WHERE id IN ($1, $2)";
const READ_ALL: &str = "SELECT balance FROM bench_bank";

impl AccountStore for Postgres {
    async fn reset(&self, args: &Args) -> Result<(), BenchError> {
        self.setup(CREATE).await?;
        let (last, balance) = (args.accounts - 1, args.balance);
        Ok(self
            .setup(&format!("INSERT INTO bench_bank SELECT id, {balance} FROM generate_series(0, {last}) id"))
            .await?)
    }

    async fn transfer(&self, args: &Args, accounts: [u64; 2], limit: i64) -> OpResult {
        let [first, second] = accounts.map(u64::cast_signed);
        let moved = self.transaction(Access::ReadWrite, |session| async move {
            let [first_balance, second_balance] = read_rows(&session, args, first, second).await?;
            let delta = limit.min(first_balance);
            // Write absolute values. With `balance + delta`, a lost update would not change the total.
            session.change(WRITE_BOTH, &[&first, &second, &(first_balance - delta), &(second_balance + delta)]).await
        });
        let (attempts, result) = moved.await;
        OpResult::transaction(OpKind::Transfer, attempts, result)
    }

    async fn balances(&self) -> (u64, Result<Balances, TargetError>) {
        self.run(|session| async move {
            let rows = session.query(READ_ALL, &[]).await?;
            Ok(rows.iter().map(|row| row.try_get(0).ok()).collect())
        })
        .await
    }

    async fn final_balances(&self) -> Result<Balances, TargetError> {
        self.for_setup().balances().await.1
    }
}

async fn read_rows(session: &Session, args: &Args, first: i64, second: i64) -> Result<[i64; 2], TargetError> {
    let rows = match (args.txn.lock, args.random_order) {
        (false, _) => session.query(READ_BOTH, &[&first, &second]).await?,
        (true, false) => session.query(LOCK_BOTH, &[&first, &second]).await?,
        (true, true) => vec![session.row(LOCK_ONE, &[&first]).await?, session.row(LOCK_ONE, &[&second]).await?],
    };
    let balance = |id: i64| {
        let row = rows.iter().find(|row| row.try_get(0).ok() == Some(id)).ok_or(TargetError::Missing)?;
        Ok::<i64, TargetError>(row.try_get(1)?)
    };
    Ok([balance(first)?, balance(second)?])
}
