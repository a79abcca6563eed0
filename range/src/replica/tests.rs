//! Checks that the engine never receives data without the matching applied index, even when a replica fails.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_storage::log::{LogPos, LogStore as _};

use flotilla_types::{Term, Timestamp};

use super::*;
use crate::liveness::SupportView;
use crate::raft::{GroupBoot, GroupConfig};
use crate::raftstore::boot;
use crate::raftstore::boot::tests::{NoLog, new_store};

/// Returns the replica of the first range of a new cluster.
fn replica() -> Replica {
    let (engine, log) = new_store();
    let (range, found) = boot::find(&engine, &NoLog, &log.heads()).unwrap().into_iter().next().unwrap();
    let boot = GroupBoot {
        range,
        me: found.me,
        store: StoreId(1),
        descriptor: Some(&found.state.descriptor),
        successors: &[],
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
    Ctx { now: Timestamp::from_wall(1), mono: Duration::ZERO, support, may_campaign: true, has_many_requests: false }
}

fn entry(index: u64, data: &'static [u8]) -> LogEntry {
    let pos = LogPos { index: LogIndex(index), term: RangeDescriptor::INITIAL_TERM };
    LogEntry { pos, kind: 0, data: Bytes::from_static(data), context: Bytes::new() }
}

#[test]
fn corrupt_entry_discards_the_writes_of_earlier_entries() {
    let (mut replica, support, mut out) = (replica(), SupportView::default(), IterationOutput::default());
    let ctx = ctx(&support);
    assert!(replica.apply_committed(&ctx, &[entry(11, b""), entry(12, b"damaged")], false, &mut out).is_err());
    assert!(out.batch.is_empty());
}

#[test]
fn entry_out_of_order_is_an_error() {
    let support = SupportView::default();
    let earlier_term = LogEntry { pos: LogPos { index: LogIndex(11), term: Term(1) }, ..entry(11, b"") };
    for entry in [entry(10, b""), entry(12, b""), earlier_term] {
        let error =
            replica().apply_committed(&ctx(&support), &[entry], false, &mut IterationOutput::default()).unwrap_err();
        assert!(error.contains("does not follow"), "{error}");
    }
}

#[test]
fn applied_index_is_written_even_if_raft_rs_has_panicked() {
    let (mut replica, support, mut out) = (replica(), SupportView::default(), IterationOutput::default());
    let ctx = ctx(&support);
    replica.group_mut().quarantine(&ctx, QuarantineReason::Panic("injected by the test".to_owned()));
    replica.apply_committed(&ctx, &[entry(11, b"")], false, &mut out).unwrap();
    let mut expected = flotilla_storage::engine::WriteBatch::default();
    replica.core.state.write_applied(&mut expected);
    assert_eq!(replica.state().applied.pos.index, LogIndex(11));
    assert_eq!(out.batch, expected);
}
