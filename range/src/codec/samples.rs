//! A command of each kind, for the round-trip test and as seeds for fuzzing.

use bytes::Bytes;
use flotilla_types::{
    CheckId, Generation, KeySpan, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, ReplicaKind, RequestId,
    RestorePhase, RestoreState, Seq, StoreId, Timestamp, TxnId, keys,
};

use super::command::{Command, Versions};
use super::edit::Edit;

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

pub(crate) fn commands() -> Vec<Command> {
    let timestamp = Timestamp { wall: 7, logical: 1 };
    let changes = vec![(keys::user(b"a"), Some(Bytes::from_static(b"1"))), (keys::user(b"b"), None)];
    let voter = ReplicaDescriptor { replica: ReplicaId(1), store: StoreId(2), kind: ReplicaKind::Voter };
    let descriptor = RangeDescriptor {
        range: RangeId(7),
        span: KeySpan::ALL,
        generation: Generation(3),
        replicas: [voter].into_iter().collect(),
        next_replica: ReplicaId(2),
    };
    let dedup_record = Some((keys::user(b"a"), Bytes::from_static(b"answer")));
    vec![
        Command::LeaseStart { replica: ReplicaId(1), store: StoreId(2), start: timestamp },
        Command::Write(Versions { timestamp, changes: changes.clone(), dedup_record }),
        Command::Write(Versions { timestamp, changes, dedup_record: None }),
        Command::Edit(edits()),
        Command::Split { left: descriptor.clone(), right: descriptor.clone(), floor: timestamp },
        Command::ChangeReplicas { descriptor },
        Command::Check { check: CheckId(9) },
        Command::EndLease { floor: timestamp },
        Command::DedupGc { floor_ms: 7, records: vec![(keys::user(b"a"), RequestId([7; 16]))] },
        Command::Gc { threshold: timestamp, garbage: 7, tombstone_gc: true },
        Command::SetSuccessors { stores: [StoreId(3), StoreId(1)].into() },
        Command::SetRestoreState {
            state: RestoreState { job: 7, phase: RestorePhase::Clearing },
            at: Timestamp::from_wall(9),
        },
        Command::ClearVersions { span: KeySpan::prefix(keys::user(b"a")) },
        Command::Close { at: timestamp },
    ]
}
