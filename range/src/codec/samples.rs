//! A command of each kind, for the round-trip test and as seeds for fuzzing.

use bytes::Bytes;
use flotilla_storage::state::{Applied, Replacements, Thresholds};
use flotilla_types::{
    CheckId, Generation, KeySpan, LogIndex, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, ReplicaKind,
    RequestId, RestorePhase, RestoreState, Seq, SplitExpiry, StoreId, Timestamp, TxnId, keys,
};

use super::command::{Command, Versions};
use super::edit::Edit;
use super::merge::{FrozenState, MergeCommand};
use crate::gc::{Garbage, GarbagePeriod};

fn edits() -> Vec<Edit> {
    let (key, txn, id) = (keys::user(b"k"), TxnId([3; 16]), RequestId([4; 16]));
    let (timestamp, bytes) = (Timestamp { wall: 7, logical: 1 }, Bytes::from_static(b"record"));
    let version = |value| Edit::Version { key: key.clone(), timestamp, value, request: id };
    vec![
        Edit::PutLock { key: key.clone(), txn, shared: true, lock: bytes.clone() },
        Edit::Release { key: key.clone(), txn, shared: false },
        Edit::ExternalValue { key: key.clone(), txn, seq: Seq(2), value: Some(bytes.clone()) },
        Edit::ExternalValue { key: key.clone(), txn, seq: Seq(2), value: None },
        version(Some(bytes.clone())),
        version(None),
        Edit::Record { anchor: key.clone(), txn, record: bytes.clone() },
        Edit::DropRecord { anchor: key.clone(), txn },
        Edit::Finish { anchor: key.clone(), id, record: bytes },
    ]
}

pub(crate) fn descriptor() -> RangeDescriptor {
    let voter = ReplicaDescriptor { replica: ReplicaId(1), store: StoreId(2), kind: ReplicaKind::Voter };
    RangeDescriptor {
        range: RangeId(7),
        span: KeySpan::ALL,
        generation: Generation(3),
        replicas: [voter].into_iter().collect(),
        next_replica: ReplicaId(2),
        split_expiry: SplitExpiry::NONE,
    }
}

pub(crate) fn frozen_state() -> FrozenState {
    let at = Timestamp::from_wall;
    FrozenState {
        garbage: Some(GarbagePeriod::at(Timestamp::from_wall(8), Garbage { bytes: 7, tombstones: 1 })),
        read_floor: at(9),
        applied: Applied { closed: at(8), ..Applied::default() },
        thresholds: Thresholds { gc: at(7), ..Thresholds::default() },
        replacements: Replacements { history_start: at(6), ..Replacements::default() },
    }
}

pub(crate) fn commands() -> Vec<Command> {
    let timestamp = Timestamp { wall: 7, logical: 1 };
    let changes = vec![(keys::user(b"a"), Some(Bytes::from_static(b"1"))), (keys::user(b"b"), None)];
    let descriptor = descriptor();
    let merge = |step| Command::Merge(Box::new(step));
    let (left, attempt, generation) = (RangeId(6), LogIndex(12), descriptor.generation);
    let dedup_record = Some((keys::user(b"a"), Bytes::from_static(b"answer")));
    vec![
        Command::LeaseStart { replica: ReplicaId(1), store: StoreId(2), start: timestamp },
        Command::Write(Versions { timestamp, changes: changes.clone(), dedup_record }),
        Command::Write(Versions { timestamp, changes, dedup_record: None }),
        Command::Edit(edits()),
        Command::Split { left: descriptor.clone(), right: descriptor.clone(), floor: timestamp },
        merge(MergeCommand::Begin { generation, right: descriptor.clone() }),
        merge(MergeCommand::Freeze { left, attempt, generation }),
        merge(MergeCommand::Commit { attempt, right: frozen_state() }),
        merge(MergeCommand::Abort { attempt }),
        merge(MergeCommand::Unfreeze { left, attempt, generation }),
        merge(MergeCommand::Finish { attempt }),
        Command::ChangeReplicas { descriptor },
        Command::Check { check: CheckId(9) },
        Command::EndLease { floor: timestamp },
        Command::DedupGc { floor_ms: 7, records: vec![(keys::user(b"a"), RequestId([7; 16]))] },
        Command::Gc { threshold: timestamp, scan: true },
        Command::AddGarbage(GarbagePeriod::at(timestamp, Garbage { bytes: 7, tombstones: 1 })),
        Command::SetSplitExpiry { generation, expiry: SplitExpiry::NEVER },
        Command::SetReadLeaseHolders { stores: [StoreId(1), StoreId(3)].into() },
        Command::SetSuccessors { stores: [StoreId(3), StoreId(1)].into() },
        Command::SetRestoreState { state: RestoreState::new(7, RestorePhase::Clearing), at: Timestamp::from_wall(9) },
        Command::ClearVersions { span: KeySpan::prefix(keys::user(b"a")) },
        Command::Close { at: timestamp },
    ]
}
