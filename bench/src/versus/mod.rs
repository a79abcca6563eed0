//! `flotilla-bench versus etcd`: the same work on both, in turns, on this machine.
//!
//! ```text
//!  start clusters ─► load all keys ─► round 1: each cell, each side ─► round 2 … ─► medians of the rounds' ratios
//! ```
//! The sides take turns within seconds of each other, because whatever else goes on at a machine changes slowly: so the
//! ratio of one turn is worth more than its figures, and the median of several more than one. So what is done on streams stands beside
//! the calls of as many clients. The order of the sides changes with each round. A side that is not measured idles, but for what its last
//! puts have left to be done: so a round begins with the gets, and puts begin when all are quiet.

mod etcd;
mod outcome;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use crate::Failure;
use crate::args::{ClusterArgs, Versus};
use crate::keys::Values;
use crate::kv::{SingleKeys, by_calls_or_streams, own_connections};
use crate::load::{Numbered, load_rows};
use crate::local::{self, Servers};
use crate::machine::Origin;
use crate::pace::Load;
use crate::report::Run;
use crate::target::{Etcd, Target};

/// What waiting for quiet, making connections, ending the last operations and reading figures take for each measurement, about.
const BETWEEN: Duration = Duration::from_secs(1);
/// Keys a second that a slow machine loads.
const LOADED: f64 = 20_000.0;

/// What one cell measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Operation {
    Put,
    /// Puts of all clients over one stream to each node.
    StreamPut,
    Get,
    StreamGet,
}

impl Operation {
    /// In the order of a round: each by calls, and then on streams.
    const ALL: [Self; 4] = [Self::Get, Self::StreamGet, Self::Put, Self::StreamPut];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::StreamPut => "stream-put",
            Self::Get => "get",
            Self::StreamGet => "stream-get",
        }
    }

    /// The same with a call for each operation: what etcd does, and is compared with.
    const fn unary(self) -> Self {
        match self {
            Self::Put | Self::StreamPut => Self::Put,
            Self::Get | Self::StreamGet => Self::Get,
        }
    }
}

/// Who takes part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Side {
    /// What the others are compared with.
    Etcd,
    /// Flotilla as it is by default: at normal scheduling priority, as etcd is.
    Flotilla,
    /// Flotilla with a log writer that goes before all other threads.
    Raised,
}

impl Side {
    pub(crate) const ALL: [Self; 3] = [Self::Etcd, Self::Flotilla, Self::Raised];

    /// Who takes part in a cell. Gets wait for no log writer.
    const fn of(operation: Operation) -> &'static [Self] {
        match operation {
            Operation::Put => &Self::ALL,
            Operation::StreamPut => &[Self::Flotilla, Self::Raised],
            Operation::Get => &[Self::Etcd, Self::Flotilla],
            Operation::StreamGet => &[Self::Flotilla],
        }
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Flotilla => "flotilla",
            Self::Raised => "raised",
        }
    }
}

/// One side's figures in one cell of one round.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Measurement {
    round: u32,
    pub(crate) operation: Operation,
    clients: u32,
    pub(crate) side: Side,
    pub(crate) run: Run,
}

/// Compares, and says whether every operation succeeded.
pub(crate) async fn run(args: &Versus) -> Result<bool, Failure> {
    tell_plan(args);
    let versions = [etcd::version(&args.etcd).await?, etcd::version(&args.timed.local.program()?).await?];
    let (origin, measurements) = local::within(&args.timed.local, async |dir| {
        let origin = Origin::here(args, Some(dir)).await?;
        let mut field = Field::start(args, dir).await?;
        Ok((origin, field.rounds(args).await?))
    })
    .await?;
    Ok(outcome::tell(args, origin, &versions, &measurements)?)
}

/// Says what will be done, and how long it takes.
fn tell_plan(args: &Versus) {
    let sides: usize = Operation::ALL.iter().map(|operation| Side::of(*operation).len()).sum();
    let measurements = args.rounds * u32::try_from(sides * args.clients.len()).unwrap_or(u32::MAX);
    let loading = Duration::from_secs_f64(args.keys as f64 / LOADED) * 3;
    let all = (args.timed.warm_up + args.timed.duration + BETWEEN) * measurements + loading;
    eprintln!(
        "plan: {} keys into each of three clusters; {} rounds of {} cells; {measurements} times {:?} after {:?} of \
         warm-up; about {} minutes",
        args.keys,
        args.rounds,
        Operation::ALL.len() * args.clients.len(),
        args.timed.duration,
        args.timed.warm_up,
        all.as_secs().div_ceil(60),
    );
}

/// Starts and loads Flotilla. All settings are its defaults, but for the priority of the log writer, and how much each
/// node leaves free of the disk that all share.
async fn start(side: Side, args: &Versus, values: &Arc<Values>, dir: &Path) -> Result<Servers, Failure> {
    let log_priority = if side == Side::Raised { "raised" } else { "normal" };
    let mut cluster = args.timed.local.start(side.name(), dir, &["--raft-log-priority", log_priority]).await?;
    local::fill(&mut cluster, values, args.keys, args.ranges).await?;
    Ok(cluster)
}

/// The order of a round: each comes first in its turn, and the others behind it in either order.
fn in_turn(sides: &[Side], round: usize) -> Vec<Side> {
    let mut order = sides.to_vec();
    order.rotate_left(round % sides.len());
    if round / sides.len() % 2 == 1 {
        order[1..].reverse();
    }
    order
}

/// The clusters that compete, with the same rows in each.
struct Field {
    etcd: Servers,
    flotilla: Servers,
    raised: Servers,
    values: Arc<Values>,
}

impl Field {
    async fn start(args: &Versus, dir: &Path) -> Result<Self, Failure> {
        let values = Arc::new(Values::new(args.value_size, &mut StdRng::seed_from_u64(args.seed)));
        eprintln!("starting and loading etcd, flotilla, and flotilla with a raised log writer");
        let mut etcd = etcd::start(args, dir).await?;
        load_rows(&Etcd::open(&etcd.args()).await?, Arc::new(Numbered(Arc::clone(&values))), args.keys).await?;
        etcd::restart(&mut etcd).await?;
        let flotilla = start(Side::Flotilla, args, &values, dir).await?;
        let raised = start(Side::Raised, args, &values, dir).await?;
        Ok(Self { etcd, flotilla, raised, values })
    }

    async fn rounds(&mut self, args: &Versus) -> Result<Vec<Measurement>, Failure> {
        let (mut measurements, mut seed) = (Vec::new(), args.seed);
        for round in 0..args.rounds {
            local::spread(&mut self.flotilla).await?;
            local::spread(&mut self.raised).await?;
            self.quiet().await?;
            // Calls and streams of as many clients, one after the other.
            let cells = Operation::ALL.chunks(2).flat_map(|both| {
                args.clients.iter().flat_map(move |clients| both.iter().map(move |operation| (*operation, *clients)))
            });
            for (operation, clients) in cells {
                // Another one for each cell of each round, as `Timed::once` wants it; all sides of a cell do the same.
                seed = seed.wrapping_add(1);
                for side in in_turn(Side::of(operation), round as usize) {
                    if operation.unary() == Operation::Put {
                        self.quiet().await?;
                    }
                    let run = self.measure(args, side, operation, clients, (round, seed)).await?;
                    let measurement = Measurement { round: round + 1, operation, clients, side, run };
                    eprintln!("{measurement}");
                    measurements.push(measurement);
                }
            }
        }
        for side in [&mut self.etcd, &mut self.flotilla, &mut self.raised] {
            side.look_after()?;
        }
        Ok(measurements)
    }

    /// Waits until nobody works.
    async fn quiet(&self) -> Result<(), Failure> {
        let nodes: Vec<u32> =
            [&self.etcd, &self.flotilla, &self.raised].into_iter().flat_map(|side| side.args().server_pids).collect();
        local::quiet(&nodes).await
    }

    async fn measure(
        &mut self,
        args: &Versus,
        side: Side,
        operation: Operation,
        clients: u32,
        (round, seed): (u32, u64),
    ) -> Result<Run, Failure> {
        let cluster = match side {
            Side::Etcd => &mut self.etcd,
            Side::Flotilla => &mut self.flotilla,
            Side::Raised => &mut self.raised,
        };
        cluster.look_after()?;
        let streams = operation != operation.unary();
        let mut cluster = ClusterArgs { unary: !streams, ..cluster.args() };
        // The node that leads answers sooner: with one client, who asks it is a matter of luck.
        let first = round as usize % cluster.host.len();
        cluster.host.rotate_left(first);
        let run = args.timed.once(cluster, seed);
        let read_share = if operation.unary() == Operation::Get { 1.0 } else { 0.0 };
        let work = SingleKeys::uniform(args.keys, &self.values, read_share);
        let load = Load { clients, rate: None };
        match side {
            Side::Etcd => own_connections::<Etcd, _>(work, &run, load).await,
            Side::Flotilla | Side::Raised => by_calls_or_streams(work, &run, load).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_side_comes_first_equally_often_and_no_order_comes_twice_in_a_row() {
        for sides in [Side::of(Operation::Get), Side::of(Operation::Put)] {
            let orders: Vec<Vec<Side>> = (0..2 * sides.len()).map(|round| in_turn(sides, round)).collect();
            let first = |side: &Side| orders.iter().filter(|order| order[0] == *side).count();
            assert!(sides.iter().all(|side| first(side) == 2), "{orders:?}");
            assert!(orders.windows(2).all(|rounds| rounds[0] != rounds[1]), "{orders:?}");
        }
    }
}
