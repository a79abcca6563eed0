//! Builders for the transactional commands that a gateway would send.

use bytes::Bytes;
use flotilla_types::{
    Command, EndKind, EndTxn, InFlightWrite, Isolation, KeySpan, Outcome, Priority, PushKind, PushTxn, RangeError,
    RangeReply, RecordOp, Reply, RequestId, Resolve, ResolveTarget, Seq, SeqRange, Staged, Timestamp, TxnHeader, TxnId,
    TxnMeta, TxnOp,
};

use super::{USER, World, user};

/// Returns a request id that is issued at the current time.
pub fn new_request_id(world: &World, n: u32) -> RequestId {
    RequestId::new(world.time.as_millis() as u64, 9, n)
}

pub fn now(world: &World) -> Timestamp {
    Timestamp::from_wall(world.time.as_nanos() as u64)
}

/// Returns the metadata of a new interactive transaction.
pub fn meta(world: &World, n: u32, anchor: &str) -> TxnMeta {
    let id = TxnId::from(new_request_id(world, n));
    TxnMeta {
        id,
        anchor: user(anchor),
        anchored_at: now(world),
        min_ts: now(world),
        isolation: Isolation::Serializable,
        priority: Priority::Normal,
        commit_id: id.into(),
        gateway: flotilla_types::GatewayId::UNKNOWN,
    }
}

pub fn header(meta: &TxnMeta, at: Timestamp, seq: u32) -> TxnHeader {
    TxnHeader::new(meta.clone(), at, Seq(seq))
}

/// Builds a transactional operation with sequence number `seq` at timestamp `at`.
pub fn txn(meta: &TxnMeta, at: Timestamp, seq: u32, op: TxnOp) -> Command {
    Command::Txn { header: Box::new(header(meta, at, seq)), op }
}

pub fn write(key: &str, value: &str) -> TxnOp {
    TxnOp::Write { key: user(key), value: Some(Bytes::copy_from_slice(value.as_bytes())), was_read: false }
}

pub fn query_intent(key: &str, seq: u32, at: Timestamp) -> TxnOp {
    TxnOp::QueryIntent { key: user(key), seq: Seq(seq), at }
}

pub fn record(op: RecordOp) -> Command {
    Command::Record(Box::new(op))
}

pub fn end(meta: &TxnMeta, kind: EndKind, keys: &[&str]) -> Command {
    let lock_spans = keys.iter().map(|key| KeySpan::point(user(key))).collect();
    record(RecordOp::End(EndTxn::new(meta.clone(), kind, lock_spans)))
}

/// Builds a command that stages the record. The transaction is committed if all the in-flight writes exist.
pub fn stage(meta: &TxnMeta, at: Timestamp, writes: &[(&str, u32)]) -> Command {
    let in_flight = writes.iter().map(|(key, seq)| InFlightWrite { key: user(key), seq: Seq(*seq) }).collect();
    let keys: Vec<_> = writes.iter().map(|(key, _)| *key).collect();
    end(meta, EndKind::Stage(Staged { at, in_flight }), &keys)
}

pub fn recover(meta: &TxnMeta, at: Timestamp, proven: bool) -> Command {
    record(RecordOp::Recover { meta: meta.clone(), at, all_intents_found: proven })
}

pub fn push(pushee: &TxnMeta, kind: PushKind) -> Command {
    let seen = pushee.anchored_at;
    let (pushee, priority) = (pushee.clone(), Priority::Normal);
    record(RecordOp::Push(PushTxn { pushee, kind, pusher: None, priority, lock_acquired_at: seen, force: false }))
}

pub fn resolve(meta: &TxnMeta, outcome: Outcome, key: &str, ignored: &[SeqRange]) -> Command {
    let target = ResolveTarget::Keys(vec![user(key)]);
    Command::Resolve(Box::new(Resolve { meta: meta.clone(), outcome, ignored: ignored.to_vec(), target }))
}

/// Sends a command to the leader once, without retries, and returns the result.
pub fn try_exec(world: &mut World, command: Command) -> Result<RangeReply, RangeError> {
    world.run_until("a usable leader", |world| world.leader(USER).is_some());
    let leader = world.leader(USER).unwrap();
    world.request(leader, command)
}

/// Like `try_exec`, but panics if the command is rejected.
pub fn exec(world: &mut World, command: Command) -> Reply {
    try_exec(world, command).unwrap().reply
}

/// Returns the timestamp of the lock that an operation acquired.
pub fn lock_timestamp(reply: &Reply) -> Timestamp {
    let Reply::Txn { locked: Some(locked), .. } = reply else { panic!("{reply:?}") };
    *locked
}
