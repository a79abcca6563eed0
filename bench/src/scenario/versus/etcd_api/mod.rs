//! `flotilla-bench versus etcd-api`: sends the same requests to etcd and to Flotilla's etcd port, with one etcd client.
//!
//! The rounds follow the rules of [`super::etcd`]. The client uses about one connection per concurrent request and
//! sends successive requests to successive nodes, as etcd's Go client does. The result of a single client therefore
//! does not depend on which node leads.

mod outcome;

use std::path::Path;
use std::sync::Arc;

use clap::ValueEnum as _;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::{round_order, version};
use crate::args::{ApiWorkload, EtcdServer, VersusEtcdApi};
use crate::cluster::{self, Servers};
use crate::error::BenchError;
use crate::report::Run;
use crate::runner::pace::Load;
use crate::runner::record::OpResult;
use crate::runner::run::{OpContext, Workload, measure};
use crate::target::{Etcd, Target};
use crate::workload::keys::ValueGenerator;
use crate::workload::kubernetes::{OBJECTS_PER_CLIENT, Objects, Updates, WatchedPuts};
use crate::workload::kv::SingleKeys;
use crate::workload::load::{NumberedRows, load_rows};
use outcome::Measurement;

/// Number of clients that read for each client that writes in [`ApiWorkload::GetDuringPuts`].
const READERS_PER_WRITER: u32 = 4;

/// Runs the comparison. Returns `false` if a run failed.
pub(super) async fn run(args: &VersusEtcdApi) -> Result<bool, BenchError> {
    let (environment, measurements) = cluster::with_temp_dir(&args.timed.local, async |dir| {
        let environment = args.timed.local.check_environment(args).await?;
        Ok((environment, Clusters::start(args, dir).await?.rounds(args).await?))
    })
    .await?;
    Ok(outcome::publish(args, environment, &measurements)?)
}

/// The clusters under comparison, loaded with the same keys.
struct Clusters {
    servers: Vec<(EtcdServer, Servers)>,
    values: Arc<ValueGenerator>,
    objects: Arc<ValueGenerator>,
}

impl Clusters {
    async fn start(args: &VersusEtcdApi, dir: &Path) -> Result<Self, BenchError> {
        let generator = |size| Arc::new(ValueGenerator::new(size, &mut StdRng::seed_from_u64(args.common.seed)));
        let (values, objects) = (generator(args.common.value_size), generator(args.object_size));
        let object_count = OBJECTS_PER_CLIENT * u64::from(args.clients.iter().copied().max().unwrap_or_default());
        let mut all = Vec::new();
        for &system in EtcdServer::value_variants().iter().filter(|system| args.systems.contains(system)) {
            let (version, mut servers) = match system {
                EtcdServer::Etcd => {
                    (version(&args.common.etcd, "--etcd").await?, cluster::etcd::start(&args.common.etcd, dir).await?)
                }
                EtcdServer::Flotilla => {
                    let local = &args.timed.local;
                    (version(&local.program()?, "--flotilla").await?, local.start_with_etcd_port(dir).await?)
                }
            };
            let client = Etcd::open(&servers.etcd_args()).await?;
            load_rows(&client, Arc::new(NumberedRows(Arc::clone(&values))), args.keys).await?;
            load_rows(&client, Arc::new(Objects(Arc::clone(&objects))), object_count).await?;
            if system == EtcdServer::Etcd {
                cluster::etcd::restart(&mut servers).await?;
            }
            let nodes = servers.args();
            note!(
                "{} {version}: processes {:?}, metrics at {}",
                system.name(),
                nodes.server_pids,
                nodes.http.join(" ")
            );
            all.push((system, servers));
        }
        Ok(Self { servers: all, values, objects })
    }

    async fn rounds(mut self, args: &VersusEtcdApi) -> Result<Vec<Measurement>, BenchError> {
        let nodes: Vec<u32> = self.servers.iter().flat_map(|(_, servers)| servers.args().server_pids).collect();
        let sides: Vec<usize> = (0..self.servers.len()).collect();
        let (mut measurements, mut seed) = (Vec::new(), args.common.seed);
        for round in 0..args.rounds {
            // The load splits ranges, and the moves that follow must not fall into a measurement of either system.
            for (_, servers) in self.servers.iter_mut().filter(|(system, _)| *system == EtcdServer::Flotilla) {
                cluster::wait_until_settled(servers).await?;
            }
            for (workload, clients) in args.cells() {
                // Use a new seed for each cell and round (see `TimedArgs::once`), but the same seed for both sides.
                seed = seed.wrapping_add(1);
                for side in round_order(&sides, round as usize) {
                    cluster::wait_until_idle(&nodes).await?;
                    let measured = self.measure(args, &self.servers[side].1, workload, clients, seed).await;
                    self.servers.iter_mut().try_for_each(|(_, servers)| servers.check_alive())?;
                    let measurement = Measurement { system: self.servers[side].0, workload, run: measured? };
                    note!("round {}, {measurement}", round + 1);
                    measurements.push(measurement);
                }
            }
        }
        Ok(measurements)
    }

    async fn measure(
        &self,
        args: &VersusEtcdApi,
        servers: &Servers,
        workload: ApiWorkload,
        clients: u32,
        seed: u64,
    ) -> Result<Run, BenchError> {
        let run = args.timed.once(servers.etcd_args(), seed);
        let client = Etcd::open(&run.cluster.for_clients(clients)).await?;
        let load = Load { clients, rate: None };
        let [gets, puts] = [1.0, 0.0].map(|read_share| SingleKeys::uniform(args.keys, &self.values, read_share));
        let measured = match workload {
            ApiWorkload::Get => measure(&client, gets, &run, load).await?.0,
            ApiWorkload::Put => measure(&client, puts, &run, load).await?.0,
            ApiWorkload::GetDuringPuts => {
                measure(&client, GetsDuringPuts { gets, puts, readers: clients }, &run, load).await?.0
            }
            ApiWorkload::Update => {
                measure(&client, Updates::new(&client, clients, &self.objects).await?, &run, load).await?.0
            }
            ApiWorkload::Watch => {
                let work = WatchedPuts::new(&run.cluster, clients, &self.objects).await?;
                measure(&client, work, &run, Load { clients, rate: Some(args.watch_rate) }).await?.0
            }
        };
        Ok(Run::new(&measured, None))
    }
}

/// Clients that only read, beside additional clients that only write.
struct GetsDuringPuts {
    gets: SingleKeys,
    puts: SingleKeys,
    readers: u32,
}

impl Workload<Etcd> for GetsDuringPuts {
    fn checker_clients(&self) -> u32 {
        self.readers.div_ceil(READERS_PER_WRITER)
    }

    async fn operate(&self, client: &Etcd, context: OpContext<'_>) -> OpResult {
        let work = if context.client < self.readers { &self.gets } else { &self.puts };
        work.operate(client, context).await
    }
}
