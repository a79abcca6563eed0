//! The queue of responses of one accepted connection, which carries the requests of all users.
//!
//! The large results of one user must neither fail nor hold up the small requests of another, so the queue counts its
//! bytes by account:
//!
//! - As in a [`Budget`], a user must leave a quarter as much free as it has queued. Beyond that, its requests are
//!   rejected and the results of its reads are discarded.
//! - The results of writes cannot be discarded, and may take the queue beyond its limit. A user with less than one
//!   frame queued is therefore always served, which adds at most a frame and one response for each user.
//! - The responses of users with a backlog wait in a second FIFO queue. The two queues take turns to fill a frame.
//!
//! [`Budget`]: flotilla_types::budget::Budget

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use flotilla_kv::SendError;
use flotilla_proto::internal as wire;
use flotilla_types::{Account, RangeError, RangeReply};
use parking_lot::Mutex;
use prost::Message as _;
use tonic::Status;

use super::is_read_only;
use super::link::RETRY_AFTER;
use crate::peer::connection::FRAME_BYTES;
use crate::peer::outbox::{ByteSize, Outbox};

/// A user may have queued this many times what it leaves free.
const QUEUED_PER_FREE: usize = 4;
/// A user with more than this queued has a backlog. Sending it takes about 8 ms at 1 Gbit/s.
const BACKLOG_BYTES: usize = 1 << 20;

/// What an item counts in addition to its encoded size.
const ITEM_BYTES: usize = 48;

/// An item queued for sending to the caller.
pub(super) enum Outgoing {
    /// An acknowledgement. `clock_ahead` reports that a frame was dropped because of its timestamp.
    Acknowledged {
        clock_ahead: bool,
    },
    /// A report that more of an incomplete frame has arrived.
    Receiving,
    Reply(Box<wire::ForwardedReply>, QueuedBytes),
}

/// The size of a queued response, which counts towards the total of all connections until it is dropped.
pub(super) struct QueuedBytes {
    bytes: usize,
    /// `None` if the request was not admitted.
    account: Option<Account>,
    total: Arc<AtomicUsize>,
}

impl QueuedBytes {
    pub(super) const fn encoded(&self) -> usize {
        self.bytes - ITEM_BYTES
    }
}

impl Drop for QueuedBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl ByteSize for Outgoing {
    fn byte_size(&self) -> usize {
        match self {
            Self::Reply(_, queued) => queued.bytes,
            Self::Acknowledged { .. } | Self::Receiving => ITEM_BYTES,
        }
    }
}

/// The acknowledgements and responses that wait to be sent on one connection.
pub(super) struct ResponseQueue {
    /// The second queue has the responses of users with a backlog, and the first has all other items.
    queues: [Outbox<Outgoing>; 2],
    incarnations: [u64; 2],
    /// The number of frames taken, which decides whose turn it is.
    takes: AtomicUsize,
    /// The bytes in both queues, for each account that has any.
    by_account: Mutex<BTreeMap<Account, usize>>,
    bytes_max: usize,
    /// The bytes that are queued on all connections.
    total: Arc<AtomicUsize>,
}

impl ResponseQueue {
    /// Creates a queue whose users share `bytes_max`. Each of its two FIFO queues accepts `items_max` items. `total`
    /// counts the bytes of all connections.
    pub(super) fn new(items_max: usize, bytes_max: usize, total: Arc<AtomicUsize>) -> Self {
        let queues: [Outbox<Outgoing>; 2] = std::array::from_fn(|_| Outbox::new(items_max, usize::MAX));
        let incarnations = queues.each_ref().map(Outbox::open);
        Self { queues, incarnations, takes: AtomicUsize::new(0), by_account: Mutex::default(), bytes_max, total }
    }

    /// Returns the number of queued items and their total size in bytes.
    pub(super) fn queued(&self) -> (usize, usize) {
        let [first, second] = self.queues.each_ref().map(Outbox::queued);
        (first.0 + second.0, first.1 + second.1)
    }

    /// Returns whether a further request of `account` may be executed. The queues of other connections do not count.
    pub(super) fn admits(&self, account: Account) -> bool {
        !self.is_share_used(self.bytes_of(account), 0)
    }

    /// Queues an item that belongs to no user. A response must not be dropped silently, because a request is waiting
    /// for it. If there are too many items, this returns an error that closes the connection, and the client fails its
    /// pending requests.
    pub(super) fn push(&self, item: Outgoing) -> Result<(), Status> {
        push_to(&self.queues[0], item)
    }

    /// Queues the response to a request that was not admitted. Fails like [`Self::push`].
    pub(super) fn reject(&self, id: u64, error: RangeError) -> Result<(), Status> {
        self.push(self.reply(id, None, Err(error.into())))
    }

    /// Queues the result of a request of `account`. If the account's share is used up, the result of a read is replaced
    /// by a retryable error. Results of writes are always kept, because the writes have taken effect. Fails like
    /// [`Self::push`].
    pub(super) fn push_result(
        &self,
        id: u64,
        account: Account,
        mut result: Result<RangeReply, SendError>,
    ) -> Result<(), Status> {
        let own = self.bytes_of(account);
        if self.is_share_used(own, self.total.load(Ordering::Relaxed)) && result.as_ref().is_ok_and(is_read_only) {
            result = Err(share_used_error().into());
        }
        let item = self.reply(id, Some(account), result);
        *self.by_account.lock().entry(account).or_default() += item.byte_size();
        let has_backlog = own + item.byte_size() > BACKLOG_BYTES;
        push_to(&self.queues[usize::from(has_backlog)], item)
    }

    /// Takes the items for one frame, or returns `None` if there are none.
    pub(super) fn take(&self) -> Option<Vec<Outgoing>> {
        let take = |at: usize| self.queues[at].take_now(self.incarnations[at], FRAME_BYTES).filter(|it| !it.is_empty());
        let turn = self.takes.load(Ordering::Relaxed) % 2;
        let items = take(turn).or_else(|| take(1 - turn))?;
        self.takes.fetch_add(1, Ordering::Relaxed);
        items.iter().for_each(|item| self.release(item));
        Some(items)
    }

    /// Stops counting `item` towards the share of its account.
    fn release(&self, item: &Outgoing) {
        let Outgoing::Reply(_, queued) = item else { return };
        let Some(account) = queued.account else { return };
        let mut by_account = self.by_account.lock();
        if let Entry::Occupied(mut own) = by_account.entry(account) {
            *own.get_mut() -= queued.bytes;
            if *own.get() == 0 {
                own.remove();
            }
        }
    }

    fn bytes_of(&self, account: Account) -> usize {
        self.by_account.lock().get(&account).copied().unwrap_or(0)
    }

    /// Returns whether a user with `own` bytes in this queue may add no more, if all connections together hold `total`.
    /// The memory budget covers two full queues. Beyond that, a peer that keeps reading is still served.
    fn is_share_used(&self, own: usize, total: usize) -> bool {
        let kept_free = own / QUEUED_PER_FREE;
        own >= FRAME_BYTES
            && (self.queued().1 + kept_free >= self.bytes_max || total + kept_free >= self.bytes_max.saturating_mul(2))
    }

    /// Builds a response, and adds its size to the total of all connections until it is dropped.
    fn reply(&self, id: u64, account: Option<Account>, result: Result<RangeReply, SendError>) -> Outgoing {
        use wire::forwarded_reply::Result as R;
        let result = match result {
            Ok(reply) => R::Reply(reply.into()),
            Err(SendError::Range(error)) => R::Error(error.into()),
            Err(SendError::NotSent(reason)) => R::NotSent(reason),
            Err(SendError::Lost(reason)) => R::Lost(reason),
        };
        let reply = Box::new(wire::ForwardedReply { id, result: Some(result) });
        let (bytes, total) = (ITEM_BYTES + reply.encoded_len(), Arc::clone(&self.total));
        total.fetch_add(bytes, Ordering::Relaxed);
        Outgoing::Reply(reply, QueuedBytes { bytes, account, total })
    }
}

/// Returns the error for a request or a result of a user whose share of the queue is used up.
pub(super) fn share_used_error() -> RangeError {
    RangeError::Overloaded { queue: "this user's share of the node's response queue".into(), retry_after: RETRY_AFTER }
}

fn push_to(queue: &Outbox<Outgoing>, item: Outgoing) -> Result<(), Status> {
    if queue.push([item]).is_empty() {
        return Ok(());
    }
    Err(Status::resource_exhausted("the response queue is full: the caller is not reading"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_types::{Reply, Row, Timestamp, TxnOpResult, WriteResult, keys};

    use super::super::client::result_from_wire;
    use super::*;

    const LIMIT: usize = 8 << 20;
    const MALLORY: Account = Account(1);
    const ALICE: Account = Account(2);

    fn queue(total: &Arc<AtomicUsize>) -> ResponseQueue {
        ResponseQueue::new(1000, LIMIT, Arc::clone(total))
    }

    fn response(reply: Reply) -> RangeReply {
        RangeReply::new(Timestamp::ZERO, reply)
    }

    fn read(bytes: usize) -> RangeReply {
        let row = Row { key: keys::user(b"k"), value: Bytes::from(vec![7_u8; bytes]), timestamp: Timestamp::ZERO };
        response(Reply::Get(Some(row)))
    }

    fn failed_comparison(bytes: usize) -> RangeReply {
        response(Reply::Write(WriteResult::ConditionFailed { actual: Some(Bytes::from(vec![7_u8; bytes])) }))
    }

    /// Empties `queue`, and returns the ids and results in the order in which they would be sent.
    fn drain(queue: &ResponseQueue) -> Vec<(u64, Result<RangeReply, SendError>)> {
        let mut sent = Vec::new();
        while queue.queued().0 > 0 {
            for item in queue.take().unwrap() {
                let Outgoing::Reply(reply, _) = item else { panic!("not a reply") };
                let wire::ForwardedReply { id, result } = *reply;
                sent.push((id, result_from_wire(result)));
            }
        }
        sent
    }

    #[test]
    fn large_results_of_one_user_neither_fail_nor_hold_up_the_requests_of_another() {
        // The results of the writes take the queue beyond every limit.
        for large in [read(2 << 20), failed_comparison(2 << 20)] {
            let total = Arc::new(AtomicUsize::new(0));
            let queue = queue(&total);
            for id in 1..=20 {
                queue.push_result(id, MALLORY, Ok(large.clone())).unwrap();
            }
            assert!(!queue.admits(MALLORY) && queue.admits(ALICE));
            queue.push_result(0, ALICE, Ok(read(100_000))).unwrap();
            let sent = drain(&queue);
            assert!(sent[..2].iter().any(|(id, result)| *id == 0 && result.is_ok()));
            assert!(queue.admits(MALLORY) && queue.by_account.lock().is_empty());
            assert_eq!(total.load(Ordering::Relaxed), 0);
        }
    }

    #[test]
    fn each_user_leaves_a_part_of_the_queue_for_the_next() {
        let (queue, result) = (queue(&Arc::default()), read(32 << 10));
        for account in [MALLORY, ALICE] {
            while queue.admits(account) {
                queue.push_result(1, account, Ok(result.clone())).unwrap();
            }
        }
        assert!(queue.bytes_of(ALICE) > LIMIT / 8 && queue.queued().1 < LIMIT, "{:?}", queue.queued());
    }

    #[test]
    fn queues_of_stalled_peers_share_one_limit() {
        let (total, result) = (Arc::new(AtomicUsize::new(0)), read(32 << 10));
        let queues: Vec<_> = (0..100).map(|_| queue(&total)).collect();
        for queue in &queues {
            for id in 0..300 {
                queue.push_result(id, ALICE, Ok(result.clone())).unwrap();
            }
            assert!(queue.queued().1 >= FRAME_BYTES);
        }
        let total = total.load(Ordering::Relaxed);
        assert!(total < 2 * LIMIT + 100 * 2 * FRAME_BYTES, "{total}");
    }

    #[test]
    fn only_read_results_are_discarded_when_the_share_is_used_up() {
        let (queue, row) = (queue(&Arc::default()), TxnOpResult::Row(None));
        let replies = [
            failed_comparison(LIMIT),
            response(Reply::Get(None)),
            response(Reply::Txn { result: row.clone(), locked: None }),
            response(Reply::Write(WriteResult::Done)),
            response(Reply::Txn { result: row, locked: Some(Timestamp::ZERO) }),
        ];
        for reply in replies {
            queue.push_result(1, ALICE, Ok(reply)).unwrap();
        }
        let kept: Vec<_> = drain(&queue).iter().map(|(_, result)| result.is_ok()).collect();
        assert_eq!(kept, [true, false, false, true, true]);
    }

    #[test]
    fn gateway_learns_whether_its_relay_has_sent_a_request() {
        let queue = queue(&Arc::default());
        for error in [SendError::NotSent("down".to_owned()), SendError::Lost("reset".to_owned())] {
            queue.push_result(1, ALICE, Err(error.clone())).unwrap();
            assert_eq!(drain(&queue), [(1, Err(error))]);
        }
    }
}
