//! The grants that each operation needs.
//!
//! An operation needs `write` on the keys that it may change or lock, and `read` on the keys about which its result
//! says anything: a value, the outcome of a comparison, or a count. The check covers everything that it could do, so
//! both branches of a conditional transaction are checked.
//!
//! Grants apply to the name of a lock, group, barrier, queue or topic as if it were a key. A session needs no grant,
//! because the coordinator accepts it only from the user who created it.
//!
//! The patterns here name every field and variant, so that a new one does not compile until somebody has decided what
//! it needs. An operation of an unknown type needs nothing, because its handler rejects it.

use bytes::Bytes;
use flotilla_kv::TxnHandle;
use flotilla_proto::v1::{self, batch_op, stream_operation, transact_op, txn_request::Step};
use flotilla_system::auth::{Privileges, SpanSet};
use flotilla_types::{KeySpan, Keyspace, keys};

use super::denial::Missing;

/// Longer keys are abbreviated in messages. They have not passed the size limit yet.
const SHOWN_KEY_BYTES: usize = 64;

type Checked = Result<(), Missing>;

/// A request whose keys can be checked against a user's grants.
pub(crate) trait Operation: Sync {
    /// Returns the first privilege that the operation needs and `user` lacks. `user` is not an administrator.
    fn check(&self, user: &Privileges) -> Checked;
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
    ReadWrite,
}

use Access::{Read, ReadWrite, Write};

impl Access {
    /// Checks one application key. Does not allocate unless it fails.
    fn on_key(self, key: &[u8], user: &Privileges) -> Checked {
        let missing = self.missing(user, |granted| granted.span_of_user_key(key).is_some());
        missing.map_or(Ok(()), |access| Err(Missing::Grant { access, keys: format!("the key {}", show(key)) }))
    }

    /// Checks the name of a lock, group, barrier, queue or topic.
    fn on_name(self, name: &str, user: &Privileges) -> Checked {
        let name = name.as_bytes();
        let missing = self.missing(user, |granted| granted.span_of_user_key(name).is_some());
        missing.map_or(Ok(()), |access| Err(Missing::Grant { access, keys: format!("the name {}", show(name)) }))
    }

    /// Checks a span of application keys, which without `end` extends to the last one.
    fn on_span(self, start: &[u8], end: Option<&Bytes>, user: &Privileges) -> Checked {
        let span = KeySpan { start: keys::user(start), end: end.map_or(keys::user_span().end, |end| keys::user(end)) };
        let Some(access) = self.missing(user, |granted| granted.covers(&span)) else { return Ok(()) };
        let end = end.map_or_else(|| "the last key".to_owned(), |end| show(end));
        Err(Missing::Grant { access, keys: format!("all keys from {} to {end}", show(start)) })
    }

    /// Returns the part of this access that `user` lacks, as `flotilla grant` names it.
    fn missing(self, user: &Privileges, covers: impl Fn(&SpanSet) -> bool) -> Option<&'static str> {
        match (self != Write && !covers(user.read_grants()), self != Read && !covers(user.write_grants())) {
            (false, false) => None,
            (true, false) => Some("read"),
            (false, true) => Some("write"),
            (true, true) => Some("read,write"),
        }
    }
}

pub(super) fn show(key: &[u8]) -> String {
    let ellipsis = if key.len() > SHOWN_KEY_BYTES { "..." } else { "" };
    format!("'{}{ellipsis}'", key[..key.len().min(SHOWN_KEY_BYTES)].escape_ascii())
}

/// Checks fences, whose outcome shows whether their locks are held.
fn check_fences(fences: &[v1::Fence], user: &Privileges) -> Checked {
    fences.iter().try_for_each(|v1::Fence { name, token: _ }| Read.on_name(name, user))
}

fn check_writes(writes: &[v1::BatchOp], user: &Privileges) -> Checked {
    writes.iter().filter_map(|v1::BatchOp { op }| op.as_ref()).try_for_each(|op| match op {
        batch_op::Op::Put(v1::BatchPut { key, value: _ }) | batch_op::Op::Delete(v1::BatchDelete { key }) => {
            Write.on_key(key, user)
        }
    })
}

impl Operation for v1::GetRequest {
    fn check(&self, user: &Privileges) -> Checked {
        let Self { key, at: _, causality_token: _ } = self;
        Read.on_key(key, user)
    }
}

impl Operation for v1::ScanRequest {
    fn check(&self, user: &Privileges) -> Checked {
        let Self { start, end, reverse: _, rows_max: _, chunk_bytes: _, at: _, causality_token: _ } = self;
        Read.on_span(start, end.as_ref(), user)
    }
}

impl Operation for v1::PutRequest {
    fn check(&self, user: &Privileges) -> Checked {
        let Self { key, value: _, request_id: _, causality_token: _, fences, session: _ } = self;
        check_fences(fences, user)?;
        Write.on_key(key, user)
    }
}

impl Operation for v1::DeleteRequest {
    fn check(&self, user: &Privileges) -> Checked {
        let Self { key, request_id: _, causality_token: _, fences } = self;
        check_fences(fences, user)?;
        Write.on_key(key, user)
    }
}

impl Operation for v1::DeleteRangeRequest {
    fn check(&self, user: &Privileges) -> Checked {
        let Self { start, end, keys_max: _, request_id: _, causality_token: _, resumable: _, fences } = self;
        check_fences(fences, user)?;
        // The response has the number of deleted keys, and the next key that exists.
        ReadWrite.on_span(start, end.as_ref(), user)
    }
}

impl Operation for v1::CompareAndSwapRequest {
    fn check(&self, user: &Privileges) -> Checked {
        let Self { key, expected: _, new: _, request_id: _, causality_token: _, fences, session: _ } = self;
        check_fences(fences, user)?;
        ReadWrite.on_key(key, user)
    }
}

impl Operation for v1::IncrementRequest {
    fn check(&self, user: &Privileges) -> Checked {
        let Self { key, by: _, request_id: _, causality_token: _, fences } = self;
        check_fences(fences, user)?;
        ReadWrite.on_key(key, user)
    }
}

impl Operation for v1::BatchRequest {
    fn check(&self, user: &Privileges) -> Checked {
        let Self { ops, request_id: _, causality_token: _, fences, session: _ } = self;
        check_fences(fences, user)?;
        check_writes(ops, user)
    }
}

impl Operation for v1::TransactRequest {
    fn check(&self, user: &Privileges) -> Checked {
        use transact_op::Op;
        let Self { compare, success, failure, request_id: _, causality_token: _, fences, session: _ } = self;
        check_fences(fences, user)?;
        compare.iter().try_for_each(|v1::Compare { key, expected: _ }| Read.on_key(key, user))?;
        success.iter().chain(failure).filter_map(|v1::TransactOp { op }| op.as_ref()).try_for_each(|op| match op {
            Op::Get(key) => Read.on_key(key, user),
            Op::Put(v1::BatchPut { key, value: _ }) | Op::Delete(key) => Write.on_key(key, user),
            Op::Increment(v1::TransactIncrement { key, by: _ }) => ReadWrite.on_key(key, user),
        })
    }
}

impl Operation for stream_operation::Operation {
    fn check(&self, user: &Privileges) -> Checked {
        match self {
            Self::Get(get) => get.check(user),
            Self::Put(put) => put.check(user),
            Self::Delete(delete) => delete.check(user),
            Self::CompareAndSwap(swap) => swap.check(user),
            Self::Batch(batch) => batch.check(user),
            Self::Increment(increment) => increment.check(user),
            Self::Transact(transact) => transact.check(user),
        }
    }
}

impl Operation for v1::TxnRequest {
    fn check(&self, user: &Privileges) -> Checked {
        let Self { step: Some(step), wait: _, timeout_ms: _ } = self else { return Ok(()) };
        match step {
            Step::Begin(begin) => begin.check(user),
            Step::Get(v1::TxnGet { key, lock }) => read_access(*lock).on_key(key, user),
            Step::GetMany(v1::TxnGetMany { keys, lock }) => {
                keys.iter().try_for_each(|key| read_access(*lock).on_key(key, user))
            }
            Step::WriteMany(v1::TxnWriteMany { writes }) => {
                writes.iter().try_for_each(|v1::TxnWrite { key, value: _, must_be_absent }| {
                    if *must_be_absent { ReadWrite.on_key(key, user) } else { Write.on_key(key, user) }
                })
            }
            Step::Scan(v1::TxnScan { start, end, reverse: _, rows_max: _, chunk_bytes: _ }) => {
                Read.on_span(start, end.as_ref(), user)
            }
            Step::Put(v1::BatchPut { key, value: _ }) | Step::Delete(v1::BatchDelete { key }) => {
                Write.on_key(key, user)
            }
            Step::DeleteRange(v1::TxnDeleteRange { start, end }) => ReadWrite.on_span(start, end.as_ref(), user),
            Step::CompareAndSet(v1::TxnCompareAndSet { key, expected: _, new: _ })
            | Step::Increment(v1::TransactIncrement { key, by: _ }) => ReadWrite.on_key(key, user),
            Step::Enqueue(v1::TxnEnqueue { queue, tasks: _ }) => Write.on_name(queue, user),
            Step::Complete(v1::TxnComplete { queue, claims: _ }) => ReadWrite.on_name(queue, user),
            Step::Publish(v1::TxnPublish { topic, payloads: _ }) => Write.on_name(topic, user),
            Step::Acknowledge(acknowledgement) => acknowledgement.check(user),
            Step::Savepoint(_)
            | Step::RollbackTo(_)
            | Step::Release(_)
            | Step::Commit(v1::TxnCommit { failures: _ })
            | Step::Rollback(v1::TxnRollback {}) => Ok(()),
        }
    }
}

/// Returns the access for a read with the given `LockStrength`. A lock blocks writers, so it needs `write`, as SELECT
/// FOR SHARE needs UPDATE in PostgreSQL.
fn read_access(lock: i32) -> Access {
    if lock == i32::from(v1::LockStrength::Unspecified) { Read } else { ReadWrite }
}

impl Operation for v1::TxnBegin {
    fn check(&self, user: &Privileges) -> Checked {
        let Self {
            priority,
            isolation: _,
            strict: _,
            causality_token: _,
            at: _,
            staleness_ms: _,
            durable_locks: _,
            unbuffered: _,
            fences,
        } = self;
        check_fences(fences, user)?;
        // Such a transaction aborts those of other users instead of waiting, and is exempt from load shedding.
        if *priority == i32::from(v1::Priority::High) { Err(Missing::HighPriority) } else { Ok(()) }
    }
}

/// `Kv.Outcome` may write an aborted transaction record at the anchor, a key that the transaction has written or
/// locked. The row of a queue or topic needs no grant: the record affects only the user's own transaction.
impl Operation for TxnHandle {
    fn check(&self, user: &Privileges) -> Checked {
        let Self { anchor, id: _, anchored_at: _, commit_id: _ } = self;
        if anchor.keyspace() == Keyspace::Coordination {
            return Ok(());
        }
        let Some(key) = keys::user_body(anchor) else { return Err(Missing::Admin) };
        Write.on_key(&key, user)
    }
}

/// Implements [`Operation`] for each listed message, from a pattern of its fields and the checks that it needs.
macro_rules! operations {
    ($user:ident; $($message:ident $fields:tt => [$($check:expr),*],)*) => {$(
        impl Operation for v1::$message {
            fn check(&self, $user: &Privileges) -> Checked {
                let Self $fields = self;
                $($check?;)*
                Ok(())
            }
        }
    )*};
}

operations! {
    _user;
    WatchTableRequest { database: _, table: _, after: _, previous_values: _, progress_interval_ms: _ } => [],
    CreateSessionRequest { ttl_ms: _, request_id: _ } => [],
    KeepAliveRequest { session: _ } => [],
    CloseSessionRequest { session: _ } => [],
}

operations! {
    user;
    WatchRequest { start, end, after: _, previous_values: _, progress_interval_ms: _ } => [
        Read.on_span(start, end.as_ref(), user)
    ],

    AcquireRequest { name, session: _, request_id: _, value: _, wait_ms: _ } => [ReadWrite.on_name(name, user)],
    ReleaseRequest { name, session: _, request_id: _ } => [ReadWrite.on_name(name, user)],
    ProclaimRequest { fence, value: _, request_id: _ } => [
        fence.iter().try_for_each(|fence| ReadWrite.on_name(&fence.name, user))
    ],
    GetLockRequest { name } => [Read.on_name(name, user)],

    JoinGroupRequest { group, member: _, request_id: _ } => [ReadWrite.on_name(group, user)],
    LeaveGroupRequest { group, member: _, session: _, request_id: _ } => [ReadWrite.on_name(group, user)],
    GetGroupRequest { group } => [Read.on_name(group, user)],

    RaiseBarrierRequest { name, session: _, request_id: _ } => [ReadWrite.on_name(name, user)],
    LowerBarrierRequest { name, request_id: _ } => [ReadWrite.on_name(name, user)],
    WaitBarrierRequest { name, wait_ms: _, since: _ } => [Read.on_name(name, user)],
    EnterBarrierRequest { name, session: _, participants: _, wait_ms: _, request_id: _ } => [
        ReadWrite.on_name(name, user)
    ],
    LeaveBarrierRequest { name, session: _, wait_ms: _, request_id: _ } => [ReadWrite.on_name(name, user)],

    EnqueueRequest { queue, tasks: _, request_id: _, fences } => [
        Write.on_name(queue, user),
        check_fences(fences, user)
    ],
    ClaimRequest { queue, tasks_max: _, lease_ms: _, wait_ms: _, request_id: _ } => [ReadWrite.on_name(queue, user)],
    CompleteRequest { queue, claims: _, writes, request_id: _, fences } => [
        ReadWrite.on_name(queue, user),
        check_writes(writes, user),
        check_fences(fences, user)
    ],
    FailRequest { queue, claim: _, error: _, retry_after_ms: _, permanent: _, request_id: _ } => [
        ReadWrite.on_name(queue, user)
    ],
    ExtendRequest { queue, claim: _, lease_ms: _, request_id: _ } => [ReadWrite.on_name(queue, user)],
    QueueStatsRequest { queue } => [Read.on_name(queue, user)],
    DeadLettersRequest { queue, after_task_id: _, tasks_max: _ } => [Read.on_name(queue, user)],
    ChangeDeadLettersRequest { queue, task_ids: _, request_id: _ } => [ReadWrite.on_name(queue, user)],

    PublishRequest { topic, payloads: _, request_id: _, fences } => [
        Write.on_name(topic, user),
        check_fences(fences, user)
    ],
    SubscriptionRequest { topic, subscription: _, request_id: _ } => [ReadWrite.on_name(topic, user)],
    PullRequest { topic, subscription: _, messages_max: _, wait_ms: _ } => [Read.on_name(topic, user)],
    Acknowledgement { topic, subscription: _, first_offset: _, last_offset: _ } => [ReadWrite.on_name(topic, user)],
    AcknowledgeRequest { acknowledgement, writes, request_id: _, fences } => [
        acknowledgement.iter().try_for_each(|acknowledgement| acknowledgement.check(user)),
        check_writes(writes, user),
        check_fences(fences, user)
    ],
    GetTopicRequest { topic } => [Read.on_name(topic, user)],
}
