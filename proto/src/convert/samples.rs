//! Sample commands, replies and errors of every kind, for the round-trip tests and as seeds for fuzzing.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    Admin, BatchOp, BulkOp, BulkReply, Change, ChangesPage, ChangesRequest, CheckId, Command, ConfTarget, FeedMessage,
    FeedReply, FeedRequest, FeedUpdate, Generation, Key, KeySpan, RangeDescriptor, RangeError, RangeId, Read, ReadAt,
    ReplicaDescriptor, ReplicaId, ReplicaKind, Reply, RequestId, RestoreOp, RestorePhase, Row, ScanResult, SegmentId,
    SequenceOp, SkipReason, SplitExpiry, StoreId, SubscriptionId, Term, Timestamp, Write, WriteResult, keys,
};

use super::txn_samples;

fn key(n: u8) -> Key {
    keys::user(&[n])
}

pub(super) fn descriptor() -> RangeDescriptor {
    let replica = |n: u64, kind| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n + 10), kind };
    RangeDescriptor {
        range: RangeId(42),
        span: KeySpan { start: key(1), end: Key::MAX },
        generation: Generation(9),
        replicas: [
            replica(1, ReplicaKind::Voter),
            replica(2, ReplicaKind::VoterIncoming),
            replica(3, ReplicaKind::VoterOutgoing),
            replica(4, ReplicaKind::Learner),
            replica(5, ReplicaKind::VoterDemoting),
        ]
        .into_iter()
        .collect(),
        next_replica: ReplicaId(6),
        split_expiry: SplitExpiry(7),
    }
}

pub(super) fn at(n: u64) -> Timestamp {
    Timestamp { wall: n, logical: n as u32 }
}

pub(super) fn commands() -> impl Iterator<Item = Command> {
    let (id, value) = (RequestId([7; 16]), Bytes::from_static(b"value"));
    let span = KeySpan { start: key(1), end: key(9) };
    let write = |write| Command::Write { id, write };
    let gateway = ReadAt::Timestamp { timestamp: at(5), limit: at(9) };
    let ops = vec![BatchOp::Put { key: key(1), value: value.clone() }, BatchOp::Delete { key: key(2) }];
    [
        Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: key(1) } },
        Command::Read {
            at: gateway,
            read: Read::Scan { span: span.clone(), reverse: true, rows_max: 3, bytes_max: 4 },
        },
        Command::Read { at: gateway, read: Read::Protect { span: span.clone(), timestamp: at(4) } },
        Command::Read {
            at: ReadAt::Leaseholder,
            read: Read::LocalLimit { span: span.clone(), reader: Some(id.into()) },
        },
        write(Write::Put { key: key(1), value: value.clone() }),
        write(Write::Put { key: key(1), value: Bytes::new() }),
        write(Write::Delete { key: key(1) }),
        write(Write::CompareAndSwap { key: key(1), expected: None, new: Some(value.clone()) }),
        write(Write::CompareAndSwap { key: key(1), expected: Some(Bytes::new()), new: None }),
        write(Write::Sequence {
            key: key(1),
            op: SequenceOp::Advance { by: -1, ahead: -32, always_reserves: true, not_before: Some(at(3)) },
        }),
        write(Write::Sequence { key: key(1), op: SequenceOp::Swap { expected: 7, new: 3 } }),
        write(Write::Batch { ops }),
        write(Write::DeleteRange { span, keys_max: 7 }),
        write(Write::PutMeta { key: key(1), descriptor: descriptor() }),
        Command::Admin(Admin::Split {
            generation: Generation(3),
            key: key(4),
            right: RangeId(8),
            expiry: SplitExpiry(5),
        }),
        Command::Admin(Admin::SetSplitExpiry { generation: Generation(3), expiry: SplitExpiry::NEVER }),
        Command::Admin(Admin::TransferLeader { to: StoreId(2) }),
        Command::Admin(Admin::ChangeReplicas {
            generation: Generation(3),
            target: ConfTarget {
                voters: [StoreId(1), StoreId(2)].into_iter().collect(),
                learners: [StoreId(3)].into_iter().collect(),
            },
        }),
        Command::Admin(Admin::Merge { generation: Generation(3), right: Box::new(descriptor()) }),
        Command::Admin(Admin::Check { check: CheckId(77) }),
        Command::Admin(Admin::SetReadLeaseHolders { stores: vec![StoreId(1), StoreId(3)] }),
        Command::Admin(Admin::SetSuccessors { stores: vec![StoreId(3), StoreId(1)] }),
    ]
    .into_iter()
    .chain(txn_samples::commands())
    .chain(feed_requests().map(|request| Command::Feed(Box::new(request))))
    .chain(restore_ops().map(|op| Command::Restore { job: 7, op }))
    .chain(bulk_ops().map(Command::Bulk))
}

fn bulk_ops() -> [BulkOp; 2] {
    let rows = [(key(1), Bytes::new()), (key(2), Bytes::from_static(b"value"))].into();
    let span = KeySpan { start: key(1), end: key(9) };
    [BulkOp::Load { rows, as_of: at(3) }, BulkOp::Clear { span, unused_since: at(4) }]
}

fn bulk_replies() -> [BulkReply; 3] {
    let reasons = [SkipReason::Locked, SkipReason::Superseded, SkipReason::SameValue, SkipReason::OtherValue];
    let loaded = BulkReply::Loaded { skipped: (0..).zip(reasons).collect(), should_yield: true };
    [loaded, BulkReply::Cleared, BulkReply::NotCleared { due: at(5) }]
}

fn restore_ops() -> [RestoreOp; 8] {
    let span = KeySpan { start: key(1), end: key(9) };
    let set = |phase| RestoreOp::SetPhase { key: key(2), span: span.clone(), phase, step: 0 };
    [
        set(RestorePhase::Loading),
        set(RestorePhase::Clearing),
        set(RestorePhase::Ended),
        set(RestorePhase::ReadOnly),
        RestoreOp::SetPhase { key: key(2), span: span.clone(), phase: RestorePhase::Loading, step: 3 },
        RestoreOp::Load {
            rows: vec![(key(1), Some(Bytes::new())), (key(2), Some(Bytes::from_static(b"value"))), (key(3), None)],
            step: 3,
        },
        RestoreOp::FirstRow(span.clone()),
        RestoreOp::Clear(span),
    ]
}

fn feed_requests() -> [FeedRequest; 3] {
    let (feed, span) = (RequestId([7; 16]), KeySpan { start: key(1), end: key(9) });
    let add = FeedUpdate::Add { segment: SegmentId(2), range: RangeId(3), span: span.clone(), is_passive: true };
    let updates = [add, FeedUpdate::Resolve(at(4)), FeedUpdate::Remove].map(|update| (SubscriptionId(1), update));
    [
        FeedRequest::Changes(ChangesRequest { span, after: at(1), up_to: at(3), start_up_to: at(2), bytes_max: 9 }),
        FeedRequest::Update { feed, sequence: 5, updates: updates.into() },
        FeedRequest::Poll { feed, sequence: 6 },
    ]
}

fn feed_replies() -> [FeedReply; 3] {
    let change = |value| Change { key: key(1), value, timestamp: at(2), writer: RequestId([7; 16]) };
    let messages = [
        FeedMessage::Started { segment: SegmentId(2), complete_above: at(3), history_start: at(1) },
        FeedMessage::Change(change(Some(Bytes::new()))),
        FeedMessage::Resolved(at(4)),
        FeedMessage::Ended(SegmentId(5)),
    ];
    [
        FeedReply::Changes(ChangesPage::default()),
        FeedReply::Changes(ChangesPage {
            changes: vec![change(None)],
            resume: Some((key(2), at(6))),
            history_start: at(2),
            recovered_at: at(1),
        }),
        FeedReply::Messages {
            created_at: at(1),
            messages: messages.map(|message| (SubscriptionId(1), message)).into(),
        },
    ]
}

pub(super) fn replies() -> impl Iterator<Item = Reply> {
    let row = Row { key: key(1), value: Bytes::from_static(b"v"), timestamp: at(3) };
    [
        Reply::Get(None),
        Reply::Get(Some(row.clone())),
        Reply::Scan(ScanResult { rows: vec![row], resume: Some(key(2)), skipped: 7 }),
        Reply::Scan(ScanResult::default()),
        Reply::Protected,
        Reply::LocalLimit { limit: at(3), resume: Some(key(2)) },
        Reply::Write(WriteResult::Done),
        Reply::Write(WriteResult::ConditionFailed { actual: None }),
        Reply::Write(WriteResult::ConditionFailed { actual: Some(Bytes::new()) }),
        Reply::Write(WriteResult::Deleted { keys: 4, resume: Some(key(5)) }),
        Reply::Admin(vec![descriptor()]),
    ]
    .into_iter()
    .chain(txn_samples::replies())
    .chain(feed_replies().map(|reply| Reply::Feed(Box::new(reply))))
    .chain(bulk_replies().map(Reply::Bulk))
}

pub(super) fn errors() -> impl Iterator<Item = RangeError> {
    let (range, store, reason) = (RangeId(1), StoreId(2), "reason".to_owned());
    let span = KeySpan { start: key(1), end: key(2) };
    [
        RangeError::NotLeaseholder { range, leader: Some(store), term: Term(3) },
        RangeError::NotLeaseholder { range, leader: None, term: Term(3) },
        RangeError::RangeNotFound { range, store },
        RangeError::RangeMismatch { range, span, known: vec![descriptor()] },
        RangeError::RangeUnavailable { range, reason: reason.clone() },
        RangeError::StoreNotServing { store, reason: reason.clone() },
        RangeError::Overloaded { queue: "the range's latches".into(), retry_after: Duration::from_millis(3) },
        RangeError::DiskFull { store, over_quota: false },
        RangeError::DiskFull { store, over_quota: true },
        RangeError::Uncertain { key: key(1), read: at(1), existing: at(2) },
        RangeError::FutureTimestamp { timestamp: at(1) },
        RangeError::BelowGcThreshold { timestamp: at(1), threshold: at(2) },
        RangeError::GenerationMismatch { current: Box::new(descriptor()) },
        RangeError::DeadlineExceeded { range },
        RangeError::Ambiguous { reason: reason.clone() },
        RangeError::TooOld { range, floor: at(1) },
        RangeError::Diverged { range },
        RangeError::DataLoss { range, store, cause: "a checksum does not match".to_owned() },
        RangeError::NoReadLease { range, leader: Some(StoreId(2)), term: Term(7), holders: vec![StoreId(3)] },
        RangeError::NotReady { range, reason: "a merge is in progress".into() },
        RangeError::Offline { range, job: 7 },
        RangeError::ReadOnly { job: 7 },
        RangeError::Invalid { message: reason },
    ]
    .into_iter()
    .chain(txn_samples::errors())
}
