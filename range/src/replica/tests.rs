//! What a replica that is lost tells the engine.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_storage::log::{LogPos, LogStore as _};

use super::*;
use crate::liveness::SupportView;
use crate::raft::{GroupBoot, GroupConfig};
use crate::raftstore::boot;
use crate::raftstore::boot::tests::{NoLog, new_store};

/// Of the first range of a new cluster.
fn replica() -> Replica {
    let (engine, log) = new_store();
    let (range, found) = boot::find(&engine, &NoLog, &log.heads()).unwrap().into_iter().next().unwrap();
    let boot = GroupBoot {
        range,
        me: found.me,
        store: StoreId(1),
        descriptor: Some(&found.state.descriptor),
        head: found.head.unwrap(),
        applied: found.state.applied.pos,
        lease: found.state.lease,
        commit_at_least: LogIndex(0),
        mono: Duration::ZERO,
    };
    let group = Group::start(&boot, &Arc::new(GroupConfig::default()), Arc::new(NoLog)).unwrap();
    Replica::new(group, found.state)
}

fn ctx(support: &SupportView) -> Ctx<'_> {
    Ctx { now: Timestamp::from_wall(1), mono: Duration::ZERO, support, may_campaign: true, busy: false }
}

fn entry(index: u64, data: &'static [u8]) -> LogEntry {
    let pos = LogPos { index: LogIndex(index), term: RangeDescriptor::INITIAL_TERM };
    LogEntry { pos, kind: 0, data: Bytes::from_static(data), context: Bytes::new() }
}

#[test]
fn what_came_before_a_damaged_entry_is_not_told_as_applied() {
    let (mut replica, support, mut turn) = (replica(), SupportView::default(), IterationOutput::default());
    let ctx = ctx(&support);
    assert!(replica.apply_committed(&ctx, &[entry(11, b""), entry(12, b"damaged")], &mut turn).is_err());
    assert!(turn.batch.is_empty());
}

#[test]
fn what_needs_the_state_beside_it_gets_it_although_the_library_has_failed_meanwhile() {
    let (mut replica, support, mut turn) = (replica(), SupportView::default(), IterationOutput::default());
    let ctx = ctx(&support);
    replica.group.quarantine(&ctx, QuarantineReason::Panic("on purpose".to_owned()));
    replica.apply_committed(&ctx, &[entry(11, b"")], &mut turn).unwrap();
    let mut expected = flotilla_storage::engine::WriteBatch::default();
    replica.state.write_applied(&mut expected);
    assert_eq!(replica.state.applied.pos.index, LogIndex(11));
    assert_eq!(turn.batch, expected);
}
