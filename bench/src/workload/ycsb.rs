//! `flotilla-bench ycsb`: the core workloads of the Yahoo! Cloud Serving Benchmark (Cooper et al., "Benchmarking Cloud
//! Serving Systems with YCSB", 2010, section 4).
//!
//! Unlike in YCSB, a record is a single value instead of ten fields, so an update rewrites the whole record. Keys are
//! hashed record numbers, which spreads inserts over the keyspace like YCSB's hashed insert order.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use flotilla_client::{Client, Error, ScanOptions, Span};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::keys::{KeyChooser, ValueGenerator, hash};
use super::load::{Rows, load_rows};
use super::sweep::each_load;
use crate::args::{Distribution, Mix, RunArgs, Ycsb as Args};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::findings::{Findings, YcsbFindings};
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure};
use crate::target::{Target, require_found};

/// Maximum scan length, in records.
const SCAN_MAX: u64 = 100;
const PREFIX: &str = "ycsb/";

/// Runs the workload at each requested load level.
pub(crate) async fn run(run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    let client = Client::open(&run.cluster).await?;
    let values = Arc::new(ValueGenerator::new(args.value_size, &mut StdRng::seed_from_u64(run.seed)));
    if !args.skip_load {
        client.delete_range(Span::prefix(PREFIX)).await?;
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

impl Workload for Ycsb {
    async fn operate(&self, client: &Client, context: OpContext<'_>) -> OpResult {
        let random = context.random;
        let percent = random.random_range(0..100);
        match self.args.workload {
            Mix::A if percent < 50 => self.update(client, random).await,
            Mix::B if percent < 5 => self.update(client, random).await,
            Mix::D | Mix::E if percent < 5 => self.insert(client, random).await,
            Mix::E => self.scan(client, random).await,
            Mix::F if percent < 50 => self.modify(client, random).await,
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
        self.inserted.lock().unwrap_or_else(PoisonError::into_inner)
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

    async fn read(&self, client: &Client, random: &mut StdRng) -> OpResult {
        let found = client.get(self.choose(random)).await;
        OpResult::plain(OpKind::Get, require_found(found.map(|found| found.is_some())))
    }

    async fn update(&self, client: &Client, random: &mut StdRng) -> OpResult {
        OpResult::plain(OpKind::Put, client.put(self.choose(random), self.values.next(random)).await)
    }

    async fn insert(&self, client: &Client, random: &mut StdRng) -> OpResult {
        let number = self.inserted().begin();
        let done = client.put(record_key(number), self.values.next(random)).await;
        self.inserted().end(number, done.is_ok());
        OpResult::plain(OpKind::Insert, done)
    }

    async fn scan(&self, client: &Client, random: &mut StdRng) -> OpResult {
        let span = Span { start: self.choose(random), ..Span::prefix(PREFIX) };
        let rows_max = random.random_range(1..=SCAN_MAX);
        let rows = client.scan(span, ScanOptions { rows_max, ..ScanOptions::default() }).collect().await;
        OpResult::plain(OpKind::Scan, require_found(rows.map(|rows| !rows.is_empty())))
    }

    /// Reads and then overwrites a record in one transaction.
    async fn modify(&self, client: &Client, random: &mut StdRng) -> OpResult {
        let (key, value, mut attempts) = (&self.choose(random), &self.values.next(random), 0_u64);
        let modified = client.run(self.args.txn.isolation.options(), |txn| {
            attempts += 1;
            async move {
                let found = match self.args.txn.lock {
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
