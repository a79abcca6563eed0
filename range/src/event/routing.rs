//! Determines which shard of a store must handle an event (docs/design/architecture.md, "Shards").

use std::fmt;

use flotilla_types::RangeId;

use super::{Event, Waiter};
use crate::message::PeerMessage;

/// Identifies one shard of a store's raftstore. Shards are numbered from zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ShardId(pub u8);

impl ShardId {
    /// The maximum number of shards of a store.
    pub const COUNT_MAX: u8 = 32;

    /// Returns the id as an index.
    #[must_use]
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The shards that must handle an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    /// The shard that owns the range.
    Owner(RangeId),
    /// The shard that started the work.
    Shard(ShardId),
    /// Every shard. Each ignores the ranges and transfers of the others.
    All,
    /// The shard whose log append or flush has completed. Each shard numbers these itself, so the event does not
    /// identify the shard, and the I/O layer must deliver it directly.
    Addressee,
}

impl Event {
    /// Returns the destination of any event but a batch of heartbeats, which must be divided by range.
    pub(crate) fn destination(&self) -> Destination {
        match self {
            Self::Message { message, .. } => message.range().map_or(Destination::All, Destination::Owner),
            Self::Request { request, .. } => Destination::Owner(request.range),
            Self::SnapshotReceived { header, .. } => Destination::Owner(header.descriptor.range),
            Self::ReadFinished(read) => match read.waiter {
                Waiter::FollowerRead(shard, _) => Destination::Shard(shard),
                _ => Destination::Owner(read.range),
            },
            Self::Measured { range, .. }
            | Self::Damaged { range, .. }
            | Self::Inconsistent { range, .. }
            | Self::Diverged { range, .. }
            | Self::DescriptorFound { range, .. }
            | Self::Pushed { range, .. }
            | Self::HandOver { range, .. } => Destination::Owner(*range),
            Self::Persisted(_) | Self::Flushed(_) => Destination::Addressee,
            Self::Pinned(_)
            | Self::SupportWithdrawn { .. }
            | Self::SupportChanged
            | Self::Unreachable(_)
            | Self::SnapshotSent { .. }
            | Self::Ingested(_)
            | Self::Protections(_)
            | Self::GcTtls(_)
            | Self::Settings(_)
            | Self::DiskHeadroom(_)
            | Self::Backlog(_)
            | Self::FilesIntact
            | Self::Busy(_)
            | Self::Suspended(_)
            | Self::Drain => Destination::All,
        }
    }
}

impl PeerMessage {
    /// Returns the range of the receiving replica, or `None` for a batch of heartbeats or of their responses.
    pub(crate) fn range(&self) -> Option<RangeId> {
        match self {
            Self::Raft(envelope) => Some(envelope.range),
            Self::Release { range, .. } | Self::Removed { range, .. } => Some(*range),
            Self::Merge(message) => Some(message.range()),
            Self::ReadLease(message) => message.range(),
            Self::Closed(_) => None,
            Self::RaftHeartbeats(_) | Self::RaftHeartbeatResponses(_) => None,
        }
    }
}
