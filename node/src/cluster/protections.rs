//! The protected timestamps, read now and then for the leaders of this store: they raise no GC threshold above what they know
//! (docs/design/durability.md, "Protected timestamps"). While they cannot be read, old versions stay.

use std::time::Duration;

use flotilla_kv::Router;
use tokio::time::MissedTickBehavior;

use crate::store::StoreHandle;

/// A threshold lags behind the present by the TTL and this.
const READ_EVERY: Duration = Duration::from_secs(30);
const READ_TIME: Duration = Duration::from_secs(10);

/// Reads, until it is dropped. `looks`: how often leaders look at their garbage.
pub(super) async fn follow(router: Router, store: StoreHandle, looks: Duration) {
    let mut ticks = tokio::time::interval(READ_EVERY.min(looks));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        match router.protections(router.clock().mono() + READ_TIME).await {
            Ok(protections) => {
                metrics::gauge!("flotilla_protections").set(protections.list.len() as f64);
                store.protections(protections);
            }
            Err(error) => {
                metrics::counter!("flotilla_protection_read_errors_total").increment(1);
                tracing::info!(%error, "what is protected cannot be read: old versions stay until it can");
            }
        }
    }
}
