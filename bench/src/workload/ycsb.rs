//! `flotilla-bench ycsb`: the core workloads of the Yahoo! Cloud Serving Benchmark (Cooper et al., "Benchmarking Cloud
//! Serving Systems with YCSB", 2010, section 4).
//!
//! Unlike in YCSB, a record is a single value instead of ten fields, so an update rewrites the whole record. Keys are
//! hashed record numbers, which spreads inserts over the keyspace like YCSB's hashed insert order.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_client::{Client, Error, Span};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::keys::{KeyChooser, ValueGenerator, hash};
use super::load::{Rows, load_rows};
use super::sweep::each_load;
use crate::args::{Distribution, Mix, RunArgs, TxnArgs, Ycsb as Args};
use crate::error::{BenchError, TargetError};
use crate::report::Run;
use crate::report::findings::{Findings, YcsbFindings};
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure};
use crate::target::{Postgres, Target, require_found};

/// Maximum scan length, in records.
const SCAN_MAX: u32 = 100;
const PREFIX: &str = "ycsb/";
/// The first key after all keys with [`PREFIX`].
const PREFIX_END: &str = "ycsb0";

/// Runs the workload at each requested load level.
pub(crate) async fn run(run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    match run.cluster.uses_sql() {
        true => run_on(Postgres::open_kv(&run.cluster, args.txn.isolation).await?, run, args).await,
        false => run_on(Client::open(&run.cluster).await?, run, args).await,
    }
}

async fn run_on(client: impl RecordStore, run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    let values = Arc::new(ValueGenerator::new(args.value_size, &mut StdRng::seed_from_u64(run.seed)));
    if !args.skip_load {
        client.delete_records().await?;
        load_rows(&client, Arc::new(Records(Arc::clone(&values))), args.records).await?;
    }
    let mut records = args.records;
    each_load(run, async |run, load| {
        let work = Ycsb::new(args, records, &values);
        let (measured, work) = measure(&client, work, run, load).await?;
        records = work.inserted().confirmed;
        Ok(Run::new(&measured, Some(Findings::Ycsb(YcsbFindings { final_records: records }))))
    })
    .await
}

fn record_key(number: u64) -> Bytes {
    format!("{PREFIX}{:016x}", hash(number)).into()
}

/// The initial records.
struct Records(Arc<ValueGenerator>);

impl Rows for Records {
    fn row(&self, number: u64) -> (Bytes, Bytes) {
        (record_key(number), self.0.next(&mut StdRng::seed_from_u64(number)))
    }

    fn value_size(&self) -> u32 {
        self.0.size()
    }
}

/// Tracks concurrent inserts. All records below `confirmed` exist, and `next` is the first unallocated record number.
struct Inserted {
    next: u64,
    confirmed: u64,
    /// Completed inserts above `confirmed`.
    out_of_order: BTreeSet<u64>,
    /// Numbers whose inserts failed. They are reused first, so that `confirmed` can advance without leaving gaps.
    failed: Vec<u64>,
}

impl Inserted {
    const fn new(records: u64) -> Self {
        Self { next: records, confirmed: records, out_of_order: BTreeSet::new(), failed: Vec::new() }
    }

    /// Allocates the number for an insert.
    fn begin(&mut self) -> u64 {
        self.failed.pop().unwrap_or_else(|| {
            self.next += 1;
            self.next - 1
        })
    }

    fn end(&mut self, number: u64, inserted: bool) {
        if !inserted {
            return self.failed.push(number);
        }
        self.out_of_order.insert(number);
        while self.out_of_order.remove(&self.confirmed) {
            self.confirmed += 1;
        }
    }
}

struct Ycsb {
    args: Args,
    chooser: KeyChooser,
    values: Arc<ValueGenerator>,
    inserted: Mutex<Inserted>,
}

impl<T: RecordStore> Workload<T> for Ycsb {
    async fn operate(&self, client: &T, context: OpContext<'_>) -> OpResult {
        let random = context.random;
        let percent = random.random_range(0..100);
        match self.args.workload {
            Mix::A if percent < 50 => self.update(client, random).await,
            Mix::B if percent < 5 => self.update(client, random).await,
            Mix::D | Mix::E if percent < 5 => self.insert(client, random).await,
            Mix::E => self.scan(client, random).await,
            Mix::F if percent < 50 => client.modify(self.choose(random), self.values.next(random), self.args.txn).await,
            Mix::A | Mix::B | Mix::C | Mix::D | Mix::F => self.read(client, random).await,
        }
    }
}

impl Ycsb {
    fn new(args: &Args, records: u64, values: &Arc<ValueGenerator>) -> Self {
        Self {
            args: args.clone(),
            chooser: KeyChooser::new(Distribution::Zipf, records),
            values: Arc::clone(values),
            inserted: Mutex::new(Inserted::new(records)),
        }
    }

    fn inserted(&self) -> MutexGuard<'_, Inserted> {
        self.inserted.lock()
    }

    /// Chooses the key of an existing record: a recent one in workload D, and a popular one otherwise.
    fn choose(&self, random: &mut StdRng) -> Bytes {
        let number = match self.args.workload {
            Mix::D => {
                let newest = self.inserted().confirmed - 1;
                newest.saturating_sub(self.chooser.rank(random))
            }
            _ => self.chooser.choose(random),
        };
        record_key(number)
    }

    async fn read(&self, client: &impl Target, random: &mut StdRng) -> OpResult {
        OpResult::plain(OpKind::Get, require_found(client.read(self.choose(random)).await))
    }

    async fn update(&self, client: &impl Target, random: &mut StdRng) -> OpResult {
        let (attempts, result) = client.write_with_attempts(self.choose(random), self.values.next(random)).await;
        OpResult::transaction(OpKind::Put, attempts, result)
    }

    async fn insert(&self, client: &impl Target, random: &mut StdRng) -> OpResult {
        let number = self.inserted().begin();
        let (attempts, result) = client.write_with_attempts(record_key(number), self.values.next(random)).await;
        self.inserted().end(number, result.is_ok());
        OpResult::transaction(OpKind::Insert, attempts, result)
    }

    async fn scan(&self, client: &impl Target, random: &mut StdRng) -> OpResult {
        let rows = client.scan(self.choose(random), PREFIX_END.into(), random.random_range(1..=SCAN_MAX)).await;
        OpResult::plain(OpKind::Scan, require_found(rows.map(|rows| rows > 0)))
    }
}

/// The operations that YCSB needs beyond those of [`Target`].
trait RecordStore: Target {
    /// Deletes the records of earlier runs.
    async fn delete_records(&self) -> Result<(), TargetError>;

    /// Reads and then overwrites a record in one transaction.
    fn modify(&self, key: Bytes, value: Bytes, args: TxnArgs) -> impl Future<Output = OpResult> + Send;
}

impl RecordStore for Client {
    async fn delete_records(&self) -> Result<(), TargetError> {
        self.delete_range(Span::prefix(PREFIX)).await?;
        Ok(())
    }

    async fn modify(&self, key: Bytes, value: Bytes, args: TxnArgs) -> OpResult {
        let (key, value, mut attempts) = (&key, &value, 0_u64);
        let modified = self.run(args.isolation.options(), |txn| {
            attempts += 1;
            async move {
                let found = match args.lock {
                    true => txn.get_for_update(key.clone()).await?,
                    false => txn.get(key.clone()).await?,
                };
                txn.put(key.clone(), value.clone()).await?;
                Ok::<_, Error>(found.is_some())
            }
        });
        let result = require_found(modified.await.map(|committed| committed.value));
        OpResult::transaction(OpKind::Modify, attempts, result)
    }
}

impl RecordStore for Postgres {
    async fn delete_records(&self) -> Result<(), TargetError> {
        self.delete_keys(PREFIX.as_bytes(), PREFIX_END.as_bytes()).await
    }

    async fn modify(&self, key: Bytes, value: Bytes, args: TxnArgs) -> OpResult {
        let (attempts, result) = self.overwrite(&key, &value, args.lock).await;
        OpResult::transaction(OpKind::Modify, attempts, result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_confirmed_after_all_earlier_ones() {
        let mut inserted = Inserted::new(10);
        let (first, second) = (inserted.begin(), inserted.begin());
        assert_eq!((first, second), (10, 11));
        inserted.end(second, true);
        inserted.end(first, false);
        assert_eq!((inserted.confirmed, inserted.begin()), (10, first), "a failed insert is retried first");
        inserted.end(first, true);
        assert_eq!((inserted.confirmed, inserted.next), (12, 12));
        assert!(inserted.out_of_order.is_empty());
    }
}
