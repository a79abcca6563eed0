//! Limits the memory of the range requests and results that one process holds for its users
//! (docs/design/adr/0044-shares-and-message-memory.md).
//!
//! The size of a result is unknown until it has been read, and the request may then keep it for a long time: while it
//! waits for a lock, for another range, or for a slow peer. A result is therefore charged to its user's share where it
//! enters a process, which is when the raftstore replies or a peer's response arrives. The reservation for the whole
//! result is attached to the `Bytes` of its largest value, and is released when the last clone of that value is
//! dropped. Code that passes results on thus needs no accounting of its own.
//!
//! A request is charged while it is in the raftstore. The limit on its gateway is not enough, because many gateways can
//! send to one store, and a request stays in the raftstore after its client has cancelled it.
//!
//! An open transaction keeps its memory until its requests have succeeded, so they must not wait for that memory. All
//! but plain reads can use a reserve outside the total, which only requests in the raftstore hold. Rollbacks,
//! heartbeats and the resolution of locks count as small, and need no reservation.
//!
//! Requests of [`Account::CLUSTER`], such as those of jobs, are not charged. Their senders limit their own concurrency.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::budget::{Budget, Consumer, Exhausted, MemoryTotal, Reservation};
use flotilla_types::{
    Account, Command, ConditionalOp, ConditionalTxn, RangeError, RangeReply, RangeRequest, Reply, Row, TxnOp,
    TxnOpResult, TxnRejection, Wait, Write, WriteResult,
};

/// Requests and results of up to this size are not charged. The limits on the requests in flight bound their total.
const SMALL_BYTES: usize = 4 << 10;
/// The amount that a lone user must be able to reserve, or the largest result could never be returned. That result is a
/// conditional transaction's read limit, plus headroom for the one value that crosses the limit.
const SHARE_BYTES_MIN: usize = ConditionalTxn::READ_BYTES_MAX + (16 << 20);
/// A user's results may hold this much when the total is used up. That replaces the reserve for administrators, because
/// a request does not carry its user's roles.
const EXEMPT_RESULT_BYTES: usize = 256 << 10;
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The budgets for range requests and for their results. Clones share them.
#[derive(Debug, Clone)]
pub struct RangeMemory {
    total: MemoryTotal,
    requests: Budget,
    commits: Budget,
    results: Budget,
}

/// The facts about a request that are needed to charge its result.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ResultOwner {
    account: Account,
    /// Whether the request is a conditional transaction with a write in either branch.
    may_write: bool,
    /// Whether the request would wait for locks if it did not use the reserve.
    must_not_wait: bool,
}

impl ResultOwner {
    pub(crate) fn of(request: &RangeRequest) -> Self {
        let may_write = match &request.command {
            Command::Write { write: Write::ConditionalTxn(txn), .. } => {
                txn.success.iter().chain(&txn.failure).any(ConditionalOp::writes)
            }
            _ => false,
        };
        Self { account: request.origin.account, may_write, must_not_wait: false }
    }

    /// Reports a lock that the request had no memory to wait for as an overload, which the gateway retries.
    pub(crate) fn translate(self, error: RangeError) -> RangeError {
        let is_locked = matches!(error, RangeError::Txn(TxnRejection::LockHeld(_)));
        if self.must_not_wait && is_locked { overloaded(RangeError::MEMORY_QUEUE) } else { error }
    }
}

impl Default for RangeMemory {
    fn default() -> Self {
        Self::new(MemoryTotal::default(), 512 << 20, 32 << 20)
    }
}

impl RangeMemory {
    /// Creates a budget of `bytes` for requests and another for results. Each is raised to at least 64 MiB, so that one
    /// user's share fits the largest result. `commit_bytes` is the size of the reserve for open transactions.
    #[must_use]
    pub fn new(total: MemoryTotal, bytes: usize, commit_bytes: usize) -> Self {
        let limit = bytes.max(Budget::limit_for(SHARE_BYTES_MIN));
        let (requests, results) = (total.child("range_requests", limit), total.child("range_results", limit));
        Self { total, requests, commits: Budget::with_reserve(commit_bytes, 0), results }
    }

    pub(crate) const fn total(&self) -> &MemoryTotal {
        &self.total
    }

    /// Reserves the memory of `request`. Returns `None` if it needs no reservation, and fails with `Overloaded` if its
    /// user's share is used up. A request that gets the reserve loses its wait policy, which `owner` records.
    pub(crate) fn reserve_request(
        &self,
        request: &mut RangeRequest,
        owner: &mut ResultOwner,
    ) -> Result<Option<Reservation>, RangeError> {
        let (account, bytes) = (request.origin.account, request.approximate_bytes());
        if account == Account::CLUSTER || bytes <= SMALL_BYTES {
            return Ok(None);
        }
        let consumer = Consumer::Account(account);
        match self.requests.share(&consumer).try_reserve(bytes) {
            Ok(memory) => return Ok(Some(memory)),
            Err(_) if may_use_reserve(&request.command) => {}
            Err(Exhausted::Parent) => return Err(overloaded(RangeError::MEMORY_QUEUE)),
            Err(_) => return Err(overloaded("this user's share of the memory for requests in the store")),
        }
        // Waiters could fill the reserve, and keep the holder of their lock from committing. A refresh only pushes.
        if let Command::Txn { header, op } = &mut request.command
            && header.wait == Wait::Block
            && !matches!(op, TxnOp::Refresh { .. })
        {
            (header.wait, owner.must_not_wait) = (Wait::Error, true);
        }
        // A user gets half of the reserve, and a request counts as at most a third. Whatever one user holds, another
        // one's request of any size therefore fits.
        let (share, limit) = (self.commits.share(&consumer), self.commits.limit());
        let memory = share.try_reserve(bytes.min(limit / 3)).ok().filter(|_| share.held() <= limit / 2);
        memory.map(Some).ok_or_else(|| overloaded(RangeError::COMMIT_QUEUE))
    }

    /// The total never rejects the result of a request that `has_effects`. That would make a successful write
    /// ambiguous, and a locking read would be repeated until its deadline while its statement keeps its memory.
    fn reserve_result(&self, account: Account, bytes: usize, has_effects: bool) -> Result<Reservation, RangeError> {
        let mut memory = self.results.share(&Consumer::Account(account)).reservation();
        let is_exempt = has_effects || memory.share().held() + bytes <= EXEMPT_RESULT_BYTES;
        match memory.try_grow(bytes) {
            Ok(()) => {}
            Err(Exhausted::Parent) if is_exempt => memory.resize(bytes),
            Err(Exhausted::Parent) => return Err(overloaded(RangeError::MEMORY_QUEUE)),
            Err(_) => return Err(overloaded("this user's share of the memory for results of reads")),
        }
        Ok(memory)
    }

    /// Charges `reply` to its owner, or discards it if the owner's share is used up. The error is then `Ambiguous` if
    /// the request may have written or locked a key, as for any lost response. Otherwise it is `Overloaded`, which
    /// tells the caller that the request had no effect.
    pub(crate) fn charge_result(&self, owner: ResultOwner, mut reply: RangeReply) -> Result<RangeReply, RangeError> {
        if owner.account == Account::CLUSTER {
            return Ok(reply);
        }
        let has_locked =
            matches!(reply.reply, Reply::Txn { result: TxnOpResult::Row(_) | TxnOpResult::Rows(_), locked: Some(_) });
        if let Some((bytes, largest)) = measure(&mut reply.reply).filter(|(bytes, _)| *bytes > SMALL_BYTES) {
            let has_effects = has_locked || owner.may_write;
            let memory = self.reserve_result(owner.account, bytes, has_effects).map_err(|overloaded| {
                let reason = "the result was discarded, because this user's share of memory is used up".to_owned();
                if has_effects { RangeError::Ambiguous { reason } } else { overloaded }
            })?;
            *largest = Bytes::from_owner(ChargedValue { value: std::mem::take(largest), _memory: memory });
        }
        Ok(reply)
    }
}

/// The last writes of a commit look like any others of its transaction. A load retries for as long as it is rejected,
/// and keeps its memory meanwhile. A plain read can fail, and could hold the reserve for long.
const fn may_use_reserve(command: &Command) -> bool {
    match command {
        Command::Txn { op: TxnOp::Get { lock, .. } | TxnOp::GetMany { lock, .. }, .. } => lock.is_some(),
        Command::Txn { op, .. } => !matches!(op, TxnOp::Scan { .. } | TxnOp::ScanMany(_)),
        Command::Record(_) | Command::Bulk(_) => true,
        _ => false,
    }
}

fn overloaded(queue: &'static str) -> RangeError {
    RangeError::Overloaded { queue: queue.into(), retry_after: RETRY_AFTER }
}

/// Returns the total size in bytes of the rows or the value in `reply`, and the largest value, to which the caller
/// attaches the reservation. Returns `None` if `reply` contains no value.
fn measure(reply: &mut Reply) -> Option<(usize, &mut Bytes)> {
    match reply {
        Reply::Get(row) | Reply::Txn { result: TxnOpResult::Row(row), .. } => measure_rows(row.iter_mut()),
        Reply::Scan(found) | Reply::Txn { result: TxnOpResult::Rows(found), .. } => measure_rows(found.rows.iter_mut()),
        Reply::Txn { result: TxnOpResult::Scanned(scanned), .. } => {
            scanned.output.buffer_mut().map(|buffer| (buffer.len(), buffer))
        }
        Reply::Write(WriteResult::ConditionalTxn { rows, .. }) => measure_rows(rows.iter_mut().flatten().flatten()),
        Reply::Write(WriteResult::ConditionFailed { actual })
        | Reply::Txn { result: TxnOpResult::Compared { actual, .. }, .. } => {
            actual.as_mut().map(|value| (value.len(), value))
        }
        _ => None,
    }
}

fn measure_rows<'a>(rows: impl Iterator<Item = &'a mut Row>) -> Option<(usize, &'a mut Bytes)> {
    let (mut bytes, mut largest) = (0, None::<&'a mut Bytes>);
    for row in rows {
        bytes += size_of::<Row>() + row.size_bytes() as usize;
        if largest.as_ref().is_none_or(|value| value.len() <= row.value.len()) {
            largest = Some(&mut row.value);
        }
    }
    largest.map(|value| (bytes, value))
}

/// The owner behind the `Bytes` of a result's largest value. Dropping it releases the whole result's reservation.
struct ChargedValue {
    value: Bytes,
    _memory: Reservation,
}

impl AsRef<[u8]> for ChargedValue {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{
        BatchOp, GatewayId, Isolation, Origin, Priority, RangeId, RequestId, ScanResult, Seq, Timestamp, TxnHeader,
        TxnId, TxnMeta, keys,
    };

    use super::*;

    const VALUE_BYTES: usize = 10 << 20;

    fn request(account: Account, write: Write) -> RangeRequest {
        let origin = Origin { account, ..Origin::default() };
        let command = Command::Write { id: RequestId([1; 16]), write };
        RangeRequest { range: RangeId(1), timeout: Duration::from_secs(1), origin, command }
    }

    /// Returns the owner of a conditional transaction of `user` that consists of `op`.
    fn owner(user: &str, op: ConditionalOp) -> ResultOwner {
        let txn = ConditionalTxn { success: vec![op], ..ConditionalTxn::default() };
        ResultOwner::of(&request(Account::of_user(user), Write::ConditionalTxn(Box::new(txn))))
    }

    #[test]
    fn result_is_charged_until_its_value_is_dropped() {
        let (memory, key, value) =
            (RangeMemory::new(MemoryTotal::default(), 0, 0), keys::user(b"k"), Bytes::from(vec![7; VALUE_BYTES]));
        let charge = |owner, reply| memory.charge_result(owner, RangeReply::new(Timestamp::ZERO, reply));
        let row = || Row { key: key.clone(), value: value.clone(), timestamp: Timestamp::ZERO };
        let transacted =
            || Reply::Write(WriteResult::ConditionalTxn { succeeded: None, rows: Some(vec![Some(row())]) });
        let large = || {
            [
                Reply::Get(Some(row())),
                Reply::Scan(ScanResult { rows: vec![row()], ..ScanResult::default() }),
                Reply::Write(WriteResult::ConditionFailed { actual: Some(value.clone()) }),
                transacted(),
            ]
        };
        let reader = owner("alice", ConditionalOp::Get(key.clone()));
        let held = large().map(|reply| charge(reader, reply).unwrap().reply);
        assert!(held == large(), "charging changed a result");
        for reply in large() {
            assert!(matches!(charge(reader, reply), Err(RangeError::Overloaded { .. })));
        }

        let writer = owner("alice", ConditionalOp::Write(key.clone(), None));
        assert!(matches!(charge(writer, transacted()), Err(RangeError::Ambiguous { .. })));
        let locked = Reply::Txn { result: TxnOpResult::Row(Some(row())), locked: Some(Timestamp::ZERO) };
        assert!(matches!(charge(reader, locked), Err(RangeError::Ambiguous { .. })));
        assert!(charge(reader, Reply::Get(Some(Row { value: Bytes::from_static(b"small"), ..row() }))).is_ok());
        assert!(charge(owner("bob", ConditionalOp::Get(key.clone())), transacted()).is_ok());
        assert!(charge(ResultOwner::default(), transacted()).is_ok());

        drop(held);
        assert_eq!(memory.results.used(), 0);
    }

    #[test]
    fn a_full_total_discards_only_results_without_effects() {
        let (total, key) = (MemoryTotal::new(64 << 20), keys::user(b"k"));
        let _held =
            total.child("other", 64 << 20).share(&Consumer::user("alice", false)).try_reserve(48 << 20).unwrap();
        let memory = RangeMemory::new(total, 0, 0);
        let charge = |op, reply| memory.charge_result(owner("alice", op), RangeReply::new(Timestamp::ZERO, reply));
        let row = Some(Row { key: key.clone(), value: Bytes::from(vec![7; VALUE_BYTES]), timestamp: Timestamp::ZERO });
        let read = |locked| {
            charge(ConditionalOp::Get(key.clone()), Reply::Txn { result: TxnOpResult::Row(row.clone()), locked })
        };
        assert!(matches!(read(None), Err(RangeError::Overloaded { queue, .. }) if queue == RangeError::MEMORY_QUEUE));
        let transacted = Reply::Write(WriteResult::ConditionalTxn { succeeded: None, rows: Some(vec![row.clone()]) });
        assert!(charge(ConditionalOp::Write(key.clone(), None), transacted).is_ok());
        let locked = [Some(Timestamp::ZERO); 5].map(read);
        assert_eq!(
            locked.each_ref().map(Result::is_ok),
            [true, true, true, true, false],
            "the child still limits them"
        );
    }

    #[test]
    fn neither_reads_nor_one_user_can_fill_the_reserve() {
        let memory = RangeMemory::new(MemoryTotal::new(0), 0, 2 << 20);
        let reserve = |(user, bytes): (&str, usize)| {
            let (key, value, mut owner) = (keys::user(b"k"), Bytes::from(vec![7; bytes]), ResultOwner::default());
            let mut request = request(Account::of_user(user), Write::Put { key: key.clone(), value: value.clone() });
            assert!(memory.reserve_request(&mut request, &mut owner).is_err());
            let meta = TxnMeta {
                id: TxnId([1; 16]),
                anchor: key.clone(),
                anchored_at: Timestamp::ZERO,
                min_ts: Timestamp::ZERO,
                isolation: Isolation::Serializable,
                priority: Priority::Normal,
                commit_id: RequestId([1; 16]),
                gateway: GatewayId::UNKNOWN,
            };
            let header = Box::new(TxnHeader::new(meta, Timestamp::ZERO, Seq(1)));
            let op = TxnOp::GetMany { keys: vec![keys::user(&[7; 10 << 10])], lock: None, bytes_max: 0 };
            request.command = Command::Txn { header: header.clone(), op };
            assert!(memory.reserve_request(&mut request, &mut owner).is_err());
            request.command = Command::Txn { header, op: TxnOp::Batch { writes: vec![(key, Some(value))] } };
            memory.reserve_request(&mut request, &mut owner).inspect(|_| assert!(owner.must_not_wait))
        };
        let held = [("alice", VALUE_BYTES), ("alice", 340_000), ("alice", 20_000), ("bob", VALUE_BYTES)].map(reserve);
        assert_eq!(held.each_ref().map(Result::is_ok), [true, true, false, true]);
    }

    #[test]
    fn keys_count_towards_the_share_for_requests() {
        let (memory, key) = (RangeMemory::new(MemoryTotal::default(), 0, 0), keys::user(&[7; 10 << 10]));
        let reserve = |account| {
            let ops = vec![BatchOp::Delete { key: key.clone() }; 1024];
            memory.reserve_request(&mut request(account, Write::Batch { ops }), &mut ResultOwner::default())
        };
        let held = [Account::of_user("alice"); 5].map(reserve);
        assert_eq!(held.each_ref().map(Result::is_ok), [true, true, true, true, false]);
        assert!(matches!(reserve(Account::of_user("bob")), Ok(Some(_))));
        assert!(matches!(reserve(Account::CLUSTER), Ok(None)));
    }
}
