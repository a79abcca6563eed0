//! The Raft group of one replica: an unmodified raft-rs `RawNode`, plus leader leases, election timing and the handling
//! of durability.
//!
//! Guarantees:
//! - No message that could break a lease reaches raft-rs (docs/design/leases.md, section 4).
//! - No vote, acknowledgement or lead support is sent before it is durable.
//! - A panic in raft-rs quarantines the replica and does not stop the node.
//! - The same inputs give the same outputs.
//! - raft-rs is changed only through its public methods, except that a candidate queues copies of its vote requests.
//!
//! [`Group`] is passive. The raftstore passes in messages, the time and completed log writes, then takes a
//! [`GroupReady`] and carries it out in order.
//!
//! ```text
//!  receive ─► filter ─► RawNode ─► ready ─► log ops ─► persisted ─► held messages
//!              ▲  ▲                  └────► committed ─► advance_applied
//!   lead support  hold, own lease
//! ```
//!
//! Terms used in this module:
//! - *Lead support*: a follower's durable commitment to vote for no other candidate while its store supports the
//!   leader's store in a given epoch. A follower that has reported it to the leader is *fortified*.
//! - *`lead_support_until`*: the time until which a quorum's lead support is guaranteed. The lease ends there.
//! - *Hold*: a deposed leader neither votes nor campaigns until its own `lead_support_until` has passed.
//!
//! Not implemented: applying committed entries that are not yet durable locally (raft-rs 0.7 cannot), and asynchronous
//! log reads for slow followers. An entry that is not cached is read synchronously.

mod elections;
mod failover;
mod filter;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod group;
mod lease;
mod log;
mod propose;
mod ready;
mod receive;
mod support;
#[cfg(test)]
mod tests;
mod tick;
mod types;
pub(crate) mod wire;

pub use group::Group;
pub(crate) use lease::{majority_value, support_until};
pub(crate) use propose::CAUGHT_UP_LAG;
pub use support::{Ctx, GivenSupport, Support};
pub use types::{
    AfterEnd, GroupBoot, GroupConfig, GroupReady, LogRead, Outbox, Peer, ProposeError, QuarantineReason, Reader, Role,
    RoleState, SnapshotIn,
};
