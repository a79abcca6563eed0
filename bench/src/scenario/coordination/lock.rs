//! Measures the handover of a lock: the time from sending its release until the next holder's request returns.
//!
//! The contenders are spread over the nodes. Each releases the lock as soon as it holds it, and then requests it again.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::Instant;

use flotilla_client::Session;
use futures::future::try_join_all;

use super::comparison::Clusters;
use super::delivery::wait_for;
use super::outcome::{Case, Figures, quantile_ms};
use crate::args::{ClusterArgs, Coordination as Args};
use crate::error::BenchError;
use crate::report::versus::Side;
use crate::runner::record::histogram;
use crate::target::{Contender, EtcdContender};

/// Compares Flotilla's locks with etcd's Lock service.
pub(super) async fn measure(args: &Args, dir: &Path) -> Result<Vec<Case>, BenchError> {
    let measure = async |side, cluster: &ClusterArgs| match side {
        Side::Etcd => handovers::<EtcdContender>(args, cluster).await,
        Side::Flotilla | Side::Raised | Side::Previous => handovers::<Session>(args, cluster).await,
    };
    Ok(Clusters::start(args, dir).await?.compare(args.rounds, "", measure).await?.into())
}

async fn handovers<C: Contender>(args: &Args, cluster: &ClusterArgs) -> Result<Figures, BenchError> {
    let addresses = cluster.host.iter().cycle().take(args.contenders as usize);
    let mut contenders = try_join_all(addresses.map(|address| C::open(address, cluster))).await?;
    let start = Instant::now() + args.warm_up;
    let window = start..start + args.round_duration;
    let (last_release, micros) = (Cell::new(None), RefCell::new(histogram(3)));
    let contend = async |contender: &mut C| {
        while Instant::now() < window.end {
            let guard = wait_for(|| "the lock".to_owned(), contender.acquire("bench")).await?;
            let now = Instant::now();
            if let Some(released) = last_release.replace(Some(now)).filter(|released| window.contains(released)) {
                micros.borrow_mut().saturating_record((now - released).as_micros() as u64);
            }
            contender.release(guard).await?;
        }
        Ok::<_, BenchError>(())
    };
    try_join_all(contenders.iter_mut().map(&contend)).await?;
    let micros = micros.into_inner();
    Ok(vec![("handover_p50_ms", quantile_ms(&micros, 0.5)), ("handover_p99_ms", quantile_ms(&micros, 0.99))])
}
