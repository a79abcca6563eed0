//! Polls the protected timestamps and the GC TTLs of spans, and passes them to this store's leaders.
//!
//! A leader raises its GC threshold only as far as the last successful read allows (docs/design/durability.md,
//! "Protected timestamps"). While the protections cannot be read, old MVCC versions are therefore kept.

use std::time::Duration;

use flotilla_kv::Router;
use flotilla_system::policies;
use tokio::time::MissedTickBehavior;

use crate::store::StoreHandle;

/// Maximum interval between reads. A GC threshold lags behind the present by the TTL plus up to this interval.
const READ_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum pause after a read, which bounds the reads that leaders can request.
const READ_GAP: Duration = Duration::from_millis(200);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Polls until the task is aborted, at least once per `gc_interval`, and whenever a leader requests it.
pub(super) async fn poll(router: Router, store: StoreHandle, gc_interval: Duration) {
    let mut ticks = tokio::time::interval(READ_INTERVAL.min(gc_interval));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = store.protections_wanted() => {}
        }
        match policies::read_gc_limits(&router, router.clock().mono() + READ_TIMEOUT).await {
            Ok((protections, ttls)) => {
                metrics::gauge!("flotilla_protections").set(protections.list.len() as f64);
                store.protections(protections, ttls);
            }
            Err(error) => {
                metrics::counter!("flotilla_protection_read_errors_total").increment(1);
                tracing::info!(%error, "cannot read protected timestamps; MVCC garbage collection is held back");
            }
        }
        tokio::time::sleep(READ_GAP.min(gc_interval)).await;
    }
}
