//! `flotilla-bench overload`: offers more load than the cluster can handle, in an open loop.
//!
//! The scenario finds the knee, which is the highest put rate that three local nodes sustain, and then offers one, two
//! and four times that rate. It does so first with unary RPCs and then with streams. Rejected operations are not
//! retried.

use std::path::Path;

use flotilla_client::Client;

use crate::args::{ClusterArgs, Overload as Args, RunArgs};
use crate::cluster;
use crate::error::BenchError;
use crate::report::saved::{Report, Series, save};
use crate::report::{self, Run};
use crate::runner::run::measure;
use crate::target::Target;
use crate::workload::kv::SingleKeys;
use crate::workload::sweep::each_load;

const RANGES: u64 = 32;
/// More clients than the nodes admit, so that the excess is rejected by a node or by the SDK's concurrency limit.
const CLIENTS: u32 = 4_096;
/// Multiples of the knee rate to offer.
const KNEE_MULTIPLES: [u32; 3] = [1, 2, 4];
/// For each transport: its name, whether it uses unary RPCs, and the initial rate of the search.
const TRANSPORTS: [(&str, bool, u32); 2] = [("calls", true, 2_000), ("streams", false, 4_000)];

/// Runs the scenario. Returns `false` if an operation failed for a reason other than overload.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let report = cluster::with_temp_dir(&args.timed.local, async |dir| {
        let environment = args.timed.local.check_environment(args).await?;
        Ok(Report { workload: "overload", environment, series: puts(args, dir).await? })
    })
    .await?;
    for Series { name, runs } in &report.series {
        report::print(name, runs, &mut crate::output::tables(args.timed.local.json.as_deref()))?;
    }
    save(args.timed.local.json.as_deref(), &report)?;
    Ok(!report.series.iter().flat_map(|series| &series.runs).any(Run::failed))
}

async fn puts(args: &Args, dir: &Path) -> Result<Vec<Series>, BenchError> {
    let mut servers = args.timed.local.start_loaded(dir, args.keys, RANGES).await?;
    let (mut series, values) = (Vec::new(), cluster::values());
    for (name, unary, initial_rate) in TRANSPORTS {
        note!("measuring puts over {name}");
        cluster::wait_until_settled(&mut servers).await?;
        let cluster = ClusterArgs { unary, no_wait: true, ..servers.args() };
        let client = Client::open(&cluster).await?;
        let run = RunArgs {
            clients: vec![CLIENTS],
            rate: vec![initial_rate],
            ramp: true,
            knee_multiples: KNEE_MULTIPLES.to_vec(),
            ..args.timed.once(cluster, u64::from(initial_rate))
        };
        let runs = each_load(&run, async |run, load| {
            let work = SingleKeys::uniform(args.keys, &values, 0.0);
            cluster::wait_until_idle(&run.cluster.server_pids).await?;
            Ok(Run::new(&measure(&client, work, run, load).await?.0, None))
        });
        series.push(Series { name: format!("overload-{name}"), runs: runs.await? });
        servers.check_alive()?;
    }
    Ok(series)
}
