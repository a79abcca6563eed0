//! Tests of reads that begin in the durable log and continue in the entry cache.

use raft::eraftpb::{ConfChangeType, ConfState, Entry, EntryType, MessageType};
use raft::{GetEntriesContext, Storage};

use super::filter::post;
use super::groups::change;
use super::*;
use crate::raft::log::{LogView, to_log};

/// Returns a log of six entries of 1,000 bytes after `INIT`. The first three are only on disk, the rest only cached.
fn half_cached_log() -> LogView {
    let entry =
        |n| Entry { index: INIT.index.0 + n, term: INIT.term.0, data: vec![0; 1000].into(), ..Entry::default() };
    let disk = SharedDisk::default();
    disk.create(ReplicaId(1), INIT);
    disk.write(&[LogOp::Append { range: RANGE, entries: (1..=3).map(entry).map(to_log).collect() }]);
    let head = disk.0.lock().head.unwrap();
    let mut log = LogView::new(RANGE, Arc::new(disk), head.hard, ConfState::default(), INIT, head.last, INIT);
    log.append((4..=6).map(entry).collect());
    log
}

/// Reads the entries in `[low, high)` and returns their indexes. All indexes are relative to `INIT`.
fn read(log: &LogView, low: u64, high: u64, max_size: Option<u64>) -> Vec<u64> {
    let base = INIT.index.0;
    let entries = log.entries(base + low, base + high, max_size, GetEntriesContext::empty(false)).unwrap();
    entries.iter().map(|entry| entry.index - base).collect()
}

#[test]
fn read_without_size_limit_returns_all_requested_entries() {
    let log = half_cached_log();
    for low in 1..=6 {
        for high in low + 1..=7 {
            for max_size in [None, Some(raft::NO_LIMIT)] {
                assert_eq!(read(&log, low, high, max_size), Vec::from_iter(low..high), "[{low}, {high})");
            }
        }
    }
}

#[test]
fn size_limit_covers_disk_and_cache_together() {
    let log = half_cached_log();
    assert_eq!(read(&log, 2, 7, Some(3500)), [2, 3, 4]);
    assert_eq!(read(&log, 3, 7, Some(0)), [3], "a read returns at least one entry");
    assert_eq!(read(&log, 4, 7, Some(0)), [4], "a read returns at least one entry");
}

#[test]
fn follower_does_not_campaign_with_an_unapplied_conf_change_beyond_the_cache_edge() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.put(1, "x").unwrap();
    net.settle();
    // After the restart, the follower's unapplied entry is only on disk.
    net.restart(2);
    let (last, term) = (net.group(2).last(), net.group(2).term());

    // The configuration change goes into the cache. It is then committed, but not applied.
    let data = change(&[(ConfChangeType::AddLearnerNode, 4)]).write_to_bytes().unwrap().into();
    let mut entry = Entry { index: last.index.0 + 1, term: term.0, data, ..Entry::default() };
    entry.set_entry_type(EntryType::EntryConfChangeV2);
    post(&mut net, 1, 2, MessageType::MsgAppend, term.0, |m| {
        (m.index, m.log_term) = (last.index.0, last.term.0);
        m.set_entries(vec![entry].into());
    });
    net.drain(2);
    post(&mut net, 1, 2, MessageType::MsgHeartbeat, term.0, |m| m.commit = last.index.0 + 1);
    assert_eq!(net.group(2).committed(), last.index.next());
    assert!(net.group(2).applied().index < last.index, "precondition: unapplied entries begin below the cache");

    post(&mut net, 1, 2, MessageType::MsgTimeoutNow, term.0, |_| ());
    assert_eq!((net.group(2).role().role, net.group(2).term()), (Role::Follower, term));

    net.drain(2);
    post(&mut net, 1, 2, MessageType::MsgTimeoutNow, term.0, |_| ());
    assert_eq!(net.group(2).role().role, Role::Candidate, "the follower campaigns once the change is applied");
}
