//! `flotilla-bench kv`: gets, puts and scans against any [`Target`].

use std::sync::Arc;

use flotilla_client::Client;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::keys::{KeyChooser, ValueGenerator, key};
use super::load::{NumberedRows, load_rows};
use super::sweep::each_load;
use crate::args::{Distribution, Kv, RunArgs, TargetArg};
use crate::error::BenchError;
use crate::report::Run;
use crate::runner::pace::Load;
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure, measure_each};
use crate::target::{Etcd, Plain, Postgres, Target, open_each, require_found};

/// Runs the workload at each requested load level.
pub(crate) async fn run(run: &RunArgs, args: &Kv) -> Result<Vec<Run>, BenchError> {
    match args.target {
        _ if run.cluster.uses_sql() => run_on::<Postgres>(run, args).await,
        TargetArg::Flotilla => run_on::<Client>(run, args).await,
        TargetArg::Plain => run_on::<Plain>(run, args).await,
        TargetArg::Etcd => run_on::<Etcd>(run, args).await,
    }
}

async fn run_on<T: Target>(run: &RunArgs, args: &Kv) -> Result<Vec<Run>, BenchError> {
    let client = T::open(&run.cluster).await?;
    let values = Arc::new(ValueGenerator::new(args.value_size, &mut StdRng::seed_from_u64(run.seed)));
    if args.load {
        load_rows(&client, Arc::new(NumberedRows(Arc::clone(&values))), args.keys).await?;
    } else if args.read_share > 0.0 && matches!(client.read(key(args.keys - 1)).await, Ok(false)) {
        note!("warning: the last key does not exist, so gets may find nothing; use --load to write all keys first");
    }
    each_load(run, async |run, load| {
        let chooser = KeyChooser::new(args.distribution, args.keys);
        let scan_share = (1.0 - args.read_share) * args.scan_share;
        let work = SingleKeys {
            chooser,
            values: Arc::clone(&values),
            read_share: args.read_share,
            scans: (scan_share, args.scan_rows),
            loaded: args.load,
        };
        match args.connection_per_client {
            true => connection_per_client::<T, _>(work, run, load).await,
            false => Ok(Run::new(&measure(&client, work, run, load).await?.0, None)),
        }
    })
    .await
}

/// Measures one run in which each client has its own connection.
pub(crate) async fn connection_per_client<T: Target, W: Workload<T>>(
    work: W,
    run: &RunArgs,
    load: Load,
) -> Result<Run, BenchError> {
    let connected = open_each::<T>(&run.cluster, load.clients).await?;
    Ok(Run::new(&measure_each(&connected, work, run, load).await?.0, None))
}

/// Measures one run against Flotilla in which all clients share one SDK client, as in an application. Unary RPCs use
/// about one connection per client, and streams use one per node.
pub(crate) async fn shared_client<W: Workload<Client>>(work: W, run: &RunArgs, load: Load) -> Result<Run, BenchError> {
    let client = Client::open(&run.cluster.for_clients(load.clients)).await?;
    Ok(Run::new(&measure(&client, work, run, load).await?.0, None))
}

/// A random mix of gets, puts and scans.
pub(crate) struct SingleKeys {
    chooser: KeyChooser,
    values: Arc<ValueGenerator>,
    /// Fraction of all operations that are gets.
    read_share: f64,
    /// Fraction of all operations that are scans, and the number of rows per scan.
    scans: (f64, u32),
    /// Whether all keys were loaded. If so, a read that finds nothing is an error.
    loaded: bool,
}

impl SingleKeys {
    /// Creates a mix of gets and puts, uniformly distributed over `keys` keys that are already loaded.
    pub(crate) fn uniform(keys: u64, values: &Arc<ValueGenerator>, read_share: f64) -> Self {
        Self::new(KeyChooser::new(Distribution::Uniform, keys), values, read_share)
    }

    /// Creates a mix of gets and puts of keys that are already loaded.
    pub(crate) fn new(chooser: KeyChooser, values: &Arc<ValueGenerator>, read_share: f64) -> Self {
        Self { chooser, values: Arc::clone(values), read_share, scans: (0.0, 0), loaded: true }
    }

    /// Creates scans of `rows` rows, uniformly distributed over `keys` keys that are already loaded.
    pub(crate) fn scans(keys: u64, values: &Arc<ValueGenerator>, rows: u32) -> Self {
        Self { scans: (1.0, rows), ..Self::uniform(keys, values, 0.0) }
    }
}

impl<T: Target> Workload<T> for SingleKeys {
    async fn operate(&self, client: &T, context: OpContext<'_>) -> OpResult {
        let number = self.chooser.choose(context.random);
        let (draw, (scan_share, rows)) = (context.random.random::<f64>(), self.scans);
        if draw >= self.read_share && draw < self.read_share + scan_share {
            // End the span after the last row. etcd counts all keys of the span, even those beyond the limit.
            let end = number.saturating_add(rows.into()).min(self.chooser.keys());
            let found = client.scan(key(number), key(end), rows).await;
            let complete = found.map(|found| found as u64 == end - number || !self.loaded);
            OpResult::plain(OpKind::Scan, require_found(complete))
        } else if draw < self.read_share {
            let found = client.read(key(number)).await;
            OpResult::plain(OpKind::Get, require_found(found.map(|found| found || !self.loaded)))
        } else {
            let (attempts, result) = client.write_with_attempts(key(number), self.values.next(context.random)).await;
            OpResult::transaction(OpKind::Put, attempts, result)
        }
    }
}
