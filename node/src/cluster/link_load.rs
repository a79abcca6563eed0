//! Exports how much replication needs of the links between datacenters, now and after the loss of a datacenter.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_placement::ClusterSnapshot;
use flotilla_placement::whatif::{self, Loss, Parameters};
use flotilla_system::placement::PlacementHandle;
use metrics::Gauge;

use crate::system::System;

const INTERVAL_MIN: Duration = Duration::from_secs(10);
/// The pause after a prediction, as a multiple of its duration. That grows with the number of ranges.
const PAUSE_FACTOR: u32 = 50;

/// The bytes per second, by the labels `from`, `to` and `lost`.
type Loads = BTreeMap<[String; 3], f64>;

/// Updates the gauges. They are zero unless this node runs the placement driver and a capacity is declared.
pub(super) async fn run(system: System, placement: PlacementHandle) {
    let (mut exported, mut pause) = (Vec::<Gauge>::new(), INTERVAL_MIN);
    loop {
        tokio::time::sleep(pause).await;
        let (began, deadline) = (Instant::now(), system.router.clock().mono() + INTERVAL_MIN);
        let declared = system.settings().borrow().map(|settings| settings.link_capacity.0).filter(|bytes| *bytes > 0);
        let predict = async {
            let (capacity, snapshot) = (declared?, placement.snapshot(deadline).await.ok()?);
            tokio::task::spawn_blocking(move || (capacity, loads(&snapshot))).await.ok()
        };
        let (capacity, loads) = predict.await.unwrap_or_default();
        exported.drain(..).for_each(|gauge| gauge.set(0.0));
        for ([from, to, lost], bytes) in loads {
            let gauge = metrics::gauge!("flotilla_link_load_ratio", "from" => from, "to" => to, "lost" => lost);
            gauge.set(bytes / capacity as f64);
            exported.push(gauge);
        }
        pause = if capacity > 0 { INTERVAL_MIN.max(began.elapsed() * PAUSE_FACTOR) } else { INTERVAL_MIN };
    }
}

/// Returns the load of each link now, and after the loss of the datacenter that raises it most, if any does.
fn loads(snapshot: &ClusterSnapshot) -> Loads {
    let datacenters: BTreeSet<_> = snapshot.stores.iter().map(|store| store.locality.datacenter()).collect();
    let (mut loads, mut worst) = (Loads::new(), BTreeMap::new());
    for lost in datacenters {
        let losses = [Loss::Locality(lost.clone())];
        let Ok(prediction) = whatif::predict(snapshot, &losses, &Parameters::default()) else { continue };
        for (before, after) in prediction.before.links.iter().zip(&prediction.after.links) {
            let ends = [&before.from, &before.to].map(ToString::to_string);
            let highest = worst.entry(ends).or_insert((before.bytes, "none".to_owned()));
            if after.bytes > highest.0 {
                *highest = (after.bytes, lost.to_string());
            }
            loads.insert([before.from.to_string(), before.to.to_string(), "none".to_owned()], before.bytes);
        }
    }
    loads.extend(worst.into_iter().map(|([from, to], (bytes, lost))| ([from, to, lost], bytes)));
    loads
}
