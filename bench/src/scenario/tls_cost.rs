//! `flotilla-bench tls-cost`: runs the same put load on an insecure cluster and on a secure one.
//!
//! The secure cluster uses TLS on all ports and authorizes every operation. Each round measures both clusters, in the
//! reverse order of the previous round, and they are compared within each round (see [`crate::report::rounds`]).

use std::io::Write;
use std::path::Path;

use crate::args::{ClusterArgs, TlsCost as Args};
use crate::cluster::{self, Servers};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::rounds::{Ratio, median};
use crate::report::saved::{Report, Series, save};
use crate::runner::pace::Load;
use crate::table::{or_dash, table};
use crate::workload::kv::{SingleKeys, shared_client};

const RANGES: u64 = 12;
/// The name of each transport, and whether it uses unary RPCs.
const TRANSPORTS: [(&str, bool); 2] = [("streams", false), ("unary", true)];

/// The runs with one transport: on the insecure cluster, and on the secure one.
type Comparison = [Series; 2];

/// Runs the scenario. Returns `false` if a run failed.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let (environment, comparisons) = cluster::with_temp_dir(&args.timed.local, async |dir| {
        Ok((args.timed.local.check_environment(args).await?, measure(args, dir).await?))
    })
    .await?;
    print(&comparisons, &mut crate::output::tables(args.timed.local.json.as_deref()))?;
    let report = Report { workload: "tls-cost", environment, series: comparisons.into_iter().flatten().collect() };
    save(args.timed.local.json.as_deref(), &report)?;
    Ok(report.series.iter().all(succeeded))
}

fn succeeded(series: &Series) -> bool {
    !series.runs.iter().any(Run::failed)
}

async fn measure(args: &Args, dir: &Path) -> Result<Vec<Comparison>, BenchError> {
    let (local, values) = (&args.timed.local, cluster::values());
    let mut clusters: [Servers; 2] = [local.start("insecure", dir, &[]).await?, local.start_secure("tls", dir).await?];
    for servers in &mut clusters {
        cluster::fill(servers, &values, args.keys, RANGES).await?;
    }
    let nodes: Vec<u32> = clusters.iter().flat_map(|servers| servers.args().server_pids).collect();
    let (mut comparisons, mut seed) = (Vec::new(), 0);
    for (transport, unary) in TRANSPORTS {
        let mut sides =
            ["insecure", "tls"].map(|side| Series { name: format!("{side}-{transport}"), runs: Vec::new() });
        for round in 1..=args.rounds {
            seed += 1;
            for side in if round % 2 == 1 { [0, 1] } else { [1, 0] } {
                let run = args.timed.once(ClusterArgs { unary, ..clusters[side].args() }, seed);
                let work = SingleKeys::uniform(args.keys, &values, 0.0);
                cluster::wait_until_idle(&nodes).await?;
                let run = shared_client(work, &run, Load { clients: args.clients, rate: None }).await?;
                note!("round {round}, {}: {:.0} puts/s", sides[side].name, run.operations_per_second);
                sides[side].runs.push(run);
                clusters[side].check_alive()?;
            }
        }
        comparisons.push(sides);
    }
    Ok(comparisons)
}

fn print(comparisons: &[Comparison], to: &mut impl Write) -> std::io::Result<()> {
    let rates = |side: &Series| side.runs.iter().map(|run| run.operations_per_second).collect::<Vec<_>>();
    let (mut rows, mut results) = (Vec::new(), Vec::new());
    for ((transport, _), sides) in TRANSPORTS.iter().zip(comparisons) {
        let [insecure, tls] = sides.each_ref().map(rates);
        let ratios: Vec<f64> = tls.iter().zip(&insecure).map(|(tls, insecure)| tls / insecure.max(1.0)).collect();
        let [insecure, tls] = [insecure, tls].map(|rates| or_dash(median(rates), 0));
        results.push(format!(
            "result workload=tls-cost ok={} transport={transport} insecure_puts_per_second={insecure} \
             tls_puts_per_second={tls} ratio={}",
            sides.iter().all(succeeded),
            or_dash(median(ratios.clone()), 2),
        ));
        let ratio = Ratio::new(ratios).map(|ratio| ratio.to_string()).unwrap_or_default();
        rows.push(vec![(*transport).to_owned(), insecure, tls, ratio]);
    }
    let header = ["transport", "insecure puts/s", "TLS puts/s", "TLS relative to insecure"];
    writeln!(to, "{}\n\n{}", table(&header, rows.into_iter()), results.join("\n"))
}
