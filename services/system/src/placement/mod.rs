//! The I/O layer of the placement driver ([`flotilla_placement::Driver`]), shared by the node and the simulator.
//!
//! ```text
//!  PlacementHandle ── queries ──► Runner ── events ──► Driver
//!                                   │ ▲                  │
//!       Host (polls), Router ◄──────┘ └───── actions ────┘
//! ```
//!
//! Every node runs a [`Runner`]. It creates a driver when its store becomes the leader of the system range, and drops
//! the driver, with all requests in flight, when that term of leadership ends. The runner makes no decisions.
//!
//! - Leadership is checked before actions are executed. A deposed leader can still send commands until it learns of
//!   its successor. That is safe, because splits and replica changes name the generation on which they are based.
//! - Every request of the driver has a deadline and gets exactly one response.
//! - The driver of an idle cluster only reads. It writes nothing and wakes no range.
//! - On other nodes, the runner only asks its own store for the leadership every few seconds.

mod config;
mod execute;
mod handle;
mod runner;
mod telemetry;

use std::pin::pin;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::Notice;
use flotilla_types::{Locality, RangeDescriptor, ReportCursor, StoreId, StoreReport, Term};
use futures::future::{BoxFuture, Either, select};

pub use self::handle::{DriverError, PlacementHandle, Scattered};
pub use self::runner::Runner;

/// What a [`Runner`] needs from its node. The runner applies its own timeouts, by dropping the futures.
pub trait Host: Send + Sync + 'static {
    /// Returns the current term if this store leads the system range.
    fn leadership(&self) -> BoxFuture<'static, Option<Term>>;

    /// Returns the stores that have joined the cluster. Removed stores may be omitted.
    fn members(&self) -> Vec<(StoreId, Locality)>;

    /// Requests the report of `store`, which may be this one, directly or through the node `via`. The error describes
    /// the failure, for the log.
    fn poll(
        &self,
        store: StoreId,
        via: Option<StoreId>,
        cursor: ReportCursor,
    ) -> BoxFuture<'static, Result<StoreReport, String>>;

    /// Passes on a descriptor of the meta1 range that was seen in a report or a response. It may be outdated. That
    /// range has no addressing record, so the router could otherwise list it with replicas that have long moved.
    fn learn_root(&self, descriptor: RangeDescriptor);

    /// Observes something that the driver did. The runner has already passed it to the event log and the metrics.
    fn observe(&self, _notice: &Notice) {}
}

/// Runs `future` until `deadline`, and returns `None` if it has not finished by then.
async fn until<T>(router: &Router, deadline: Duration, future: impl Future<Output = T>) -> Option<T> {
    let timer = router.clock().sleep(deadline.saturating_sub(router.clock().mono()));
    match select(pin!(future), timer).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}
