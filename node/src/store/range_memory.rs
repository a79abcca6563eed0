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
//! Requests of [`Account::CLUSTER`], such as those of jobs, are not charged. Their senders limit their own concurrency.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::budget::{Budget, Consumer, Reservation};
use flotilla_types::{
    Account, Command, ConditionalOp, ConditionalTxn, RangeError, RangeReply, RangeRequest, Reply, Row, TxnOpResult,
    Write, WriteResult,
};

/// Requests and results of up to this size are not charged. The limits on the requests in flight bound their total.
const SMALL_BYTES: usize = 4 << 10;
/// The amount that a lone user must be able to reserve, or the largest result could never be returned. That result is a
/// conditional transaction's read limit, plus headroom for the one value that crosses the limit.
const SHARE_BYTES_MIN: usize = ConditionalTxn::READ_BYTES_MAX + (16 << 20);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The budgets for range requests and for their results. Clones share them.
#[derive(Debug, Clone)]
pub struct RangeMemory {
    requests: Budget,
    results: Budget,
}

/// The facts about a request that are needed to charge its result.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ResultOwner {
    account: Account,
    /// Whether the request is a conditional transaction with a write in either branch.
    may_write: bool,
}

impl ResultOwner {
    pub(crate) fn of(request: &RangeRequest) -> Self {
        let may_write = match &request.command {
            Command::Write { write: Write::ConditionalTxn(txn), .. } => {
                txn.success.iter().chain(&txn.failure).any(ConditionalOp::writes)
            }
            _ => false,
        };
        Self { account: request.origin.account, may_write }
    }
}

impl Default for RangeMemory {
    fn default() -> Self {
        Self::new(512 << 20)
    }
}

impl RangeMemory {
    /// Creates a budget of `bytes` for requests and another for results. Each is raised to at least 64 MiB, so that one
    /// user's share fits the largest result.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        let limit = bytes.max(Budget::limit_for(SHARE_BYTES_MIN));
        Self { requests: Budget::new(limit), results: Budget::new(limit) }
    }

    /// Reserves the memory of `request`. Returns `None` if it needs no reservation, and fails with `Overloaded` if its
    /// user's share is used up.
    pub(crate) fn reserve_request(&self, request: &RangeRequest) -> Result<Option<Reservation>, RangeError> {
        let (account, bytes) = (request.origin.account, request.approximate_bytes());
        if account == Account::CLUSTER || bytes <= SMALL_BYTES {
            return Ok(None);
        }
        reserve(&self.requests, account, bytes).map(Some).ok_or_else(|| overloaded("requests in the store"))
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
            let Some(memory) = reserve(&self.results, owner.account, bytes) else {
                let reason = "the result was discarded, because this user's share of memory is used up".to_owned();
                let has_effect = has_locked || owner.may_write;
                return Err(if has_effect { RangeError::Ambiguous { reason } } else { overloaded("results of reads") });
            };
            *largest = Bytes::from_owner(ChargedValue { value: std::mem::take(largest), _memory: memory });
        }
        Ok(reply)
    }
}

/// Reserves `bytes` for the user of `account`, or returns `None` if the share is used up. A request carries neither the
/// user's name nor roles, so the account number serves as the name, and nobody is treated as an administrator.
fn reserve(budget: &Budget, account: Account, bytes: usize) -> Option<Reservation> {
    budget.share(&Consumer::user(&account.0.to_string(), false)).try_reserve(bytes).ok()
}

fn overloaded(what: &str) -> RangeError {
    let queue = format!("this user's share of the memory for {what}").into();
    RangeError::Overloaded { queue, retry_after: RETRY_AFTER }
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
    use flotilla_types::{BatchOp, Origin, RangeId, RequestId, ScanResult, Timestamp, keys};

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
        let (memory, key, value) = (RangeMemory::new(0), keys::user(b"k"), Bytes::from(vec![7; VALUE_BYTES]));
        let charge = |owner, reply| memory.charge_result(owner, RangeReply { timestamp: Timestamp::ZERO, reply });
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
    fn keys_count_towards_the_share_for_requests() {
        let (memory, key) = (RangeMemory::new(0), keys::user(&[7; 10 << 10]));
        let reserve = |account| {
            let ops = vec![BatchOp::Delete { key: key.clone() }; 1024];
            memory.reserve_request(&request(account, Write::Batch { ops }))
        };
        let held = [Account::of_user("alice"); 5].map(reserve);
        assert_eq!(held.each_ref().map(Result::is_ok), [true, true, true, true, false]);
        assert!(matches!(reserve(Account::of_user("bob")), Ok(Some(_))));
        assert!(matches!(reserve(Account::CLUSTER), Ok(None)));
    }
}
