//! Publishes the changes of tables with PostgreSQL's logical replication (docs/design/logical-replication.md).
//!
//! ```text
//!  ranges ─► feed ─► collect ─► external sort ─► encode ─► stream ◄─► client
//!                      ▲                                      │
//!                   schemas                                 slots
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `command` | parses the commands of a replication connection |
//! | `slots` | who may create, read, advance and drop a slot |
//! | `tick` | the relation between timestamps and LSNs |
//! | `stream` | the exchange with one client: keepalives, feedback and confirmations |
//! | `publisher` | divides time into rounds, and checks the privileges |
//! | `schemas` | the published tables at each timestamp of a round, and what a schema change means for their rows |
//! | `feed` | reads the versions of a span, without affecting writers |
//! | `collect` | turns versions, and the contents of replaced storage, into records |
//! | `record` | the order in which changes are sent |
//! | `encode` | turns sorted records into messages |
//!
//! Like the other SQL crates, this one does no I/O of its own, and runs in the simulator.

#![recursion_limit = "512"]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod collect;
mod command;
mod encode;
mod feed;
mod publisher;
mod record;
mod schemas;
mod slots;
mod stream;
mod tick;

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_sql_exec::catalog::Catalog;
use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::{Result, error};
use flotilla_system::auth;
use flotilla_system::events::EventLog;
use flotilla_types::ClusterVersion;

pub use self::command::{Command, SnapshotAction};
pub use self::slots::{drop_slots_of_database, slot_rows};
pub use self::stream::{Connection, Stream, StreamStatus};
pub use self::tick::Tick;

/// Time limit for one request to the KV layer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A session, as the user of slots and streams.
#[derive(Clone)]
pub struct Consumer {
    /// The node's catalog.
    pub catalog: Catalog,
    /// Sends requests on behalf of the user.
    pub router: Router,
    /// Records the loss of a slot.
    pub events: EventLog,
    /// The user, the database, the formats of values, and the memory. Its descriptors and roles are not used.
    pub env: Environment,
    /// Returns the node's current users and roles.
    pub roles: Arc<dyn Fn() -> Arc<auth::Catalog> + Send + Sync>,
}

fn deadline(router: &Router) -> Duration {
    router.clock().mono() + REQUEST_TIMEOUT
}

/// Checks that the cluster version allows publications, slots and the role attribute `REPLICATION`.
///
/// # Errors
/// Fails with SQLSTATE 55000 before the upgrade from 0.1 is finalized.
pub fn check_version(router: &Router) -> Result<()> {
    if router.cluster_version() >= ClusterVersion::V0_2 {
        return Ok(());
    }
    Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "logical replication needs cluster version {}", ClusterVersion::V0_2)
        .with_hint("Upgrade all nodes, and run flotilla version finalize."))
}
