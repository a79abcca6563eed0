//! The lead support that a sleeping leader depends on (docs/design/leases.md, 7.4).

use flotilla_types::StoreId;

/// One replica of a sleeping range, as its leader saw it when it fell asleep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Supporter {
    pub(crate) store: StoreId,
    /// Whether the replica counts towards the quorum.
    pub(crate) votes: bool,
    /// The support epoch in the replica's lead support, or 0 if it gave none.
    pub(crate) epoch: u64,
    /// The boot counter of the replica's store.
    pub(crate) boot: u64,
    /// Whether the replica is missing log entries because its store was not live.
    pub(crate) behind: bool,
}
