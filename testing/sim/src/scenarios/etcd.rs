//! The scenarios of the etcd API: its workload and its checks on three stores, while one fault occurs again and again.

use std::time::Duration;

use flotilla_etcd::{EtcdConfig, KeyspaceName};
use flotilla_types::StoreId;
use rand::RngExt;

use super::{TIMEOUT, millis};
use crate::cluster::Cluster;
use crate::setup::Setup;
use crate::workload::etcd::{EtcdWorkload, POLL_INTERVAL, draw_config};

const WORKLOAD_TIME: Duration = Duration::from_secs(24);
const SETTLED_WITHIN: Duration = Duration::from_secs(60);

pub(super) fn setup() -> Setup {
    Setup { checks_holder_reads: true, ..Setup::without_driver(3) }
}

/// Moves the leader of the head to the next store every second and a half, also while the last leases must expire. Each
/// time, some endpoints still use the previous sequencer.
pub(super) fn move_the_sequencer(cluster: &mut Cluster) -> Result<(), String> {
    let config = draw_config(&mut cluster.world.random);
    run(cluster, config, |cluster, workload, _| {
        let head = KeyspaceName::default().head_key();
        let to = cluster.leader(&head).unwrap_or_default() % 3 + 1;
        // The next round tries again after a failure.
        cluster.start(
            to,
            TIMEOUT,
            |router, deadline| async move { router.transfer(&head, StoreId(to), deadline).await },
        );
        run_for(cluster, workload, millis(1500))
    })
}

/// Cuts off a store for so long that its view of the log must start again from a checkpoint.
pub(super) fn cut_off_watchers(cluster: &mut Cluster) -> Result<(), String> {
    let drawn = draw_config(&mut cluster.world.random);
    let config = EtcdConfig { log_bytes: 0, page_bytes: 300, checkpoint_interval: millis(100), ..drawn };
    run(cluster, config, |cluster, workload, is_settling| {
        let leader = cluster.leader(&KeyspaceName::default().head_key()).unwrap_or_default();
        if !is_settling {
            let distance = cluster.world.random.random_range(0..2);
            cluster.isolate((leader + distance) % 3 + 1);
        }
        run_for(cluster, workload, millis(2000))?;
        cluster.world.network.cut.clear();
        run_for(cluster, workload, millis(1000))
    })
}

/// Repeats `round`, whose argument says whether the workload has stopped, until the keyspaces have settled.
fn run(
    cluster: &mut Cluster,
    config: EtcdConfig,
    round: fn(&mut Cluster, &mut EtcdWorkload, bool) -> Result<(), String>,
) -> Result<(), String> {
    let (mut workload, end) = (EtcdWorkload::new(&mut cluster.world, config, false), cluster.now() + WORKLOAD_TIME);
    while cluster.now() < end {
        round(cluster, &mut workload, false)?;
    }
    workload.stop();
    let mut settled = workload.settle(&cluster.world);
    while settled.is_err() && cluster.now() < end + SETTLED_WITHIN {
        round(cluster, &mut workload, true)?;
        settled = workload.settle(&cluster.world);
    }
    workload.finish(&mut cluster.world).and(settled)
}

/// Runs the workload. Stops as soon as the log has forked, before an assertion of the sequencer can fail.
fn run_for(cluster: &mut Cluster, workload: &mut EtcdWorkload, time: Duration) -> Result<(), String> {
    let end = cluster.now() + time;
    while cluster.now() < end {
        workload.poll(&mut cluster.world);
        cluster.run_for(POLL_INTERVAL);
        workload.check_heads(&cluster.world)?;
    }
    Ok(())
}
