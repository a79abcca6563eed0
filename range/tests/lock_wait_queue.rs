//! Lock wait queues: requests for a locked key are served in arrival order.

use flotilla_range::event::CallerId;
use flotilla_types::{
    Command, EndKind, Isolation, KeySpan, LockIf, LockOp, LockOptions, Outcome, RangeError, Reply, Row, Strength,
    TxnHeader, TxnMeta, TxnOp, TxnOpResult, TxnRejection, Wait,
};

use crate::world::txns::{end, exec, header, meta, new_request_id, now, resolve, txn, write};
use crate::world::{USER, World, get, put, user};

/// Builds a locking read of the key `k`.
fn lock(world: &World, txn: &TxnMeta, strength: Strength) -> Command {
    let op = TxnOp::Get { key: user("k"), lock: Some(strength) };
    Command::Txn { header: Box::new(header_of(world, txn)), op }
}

struct WaitQueue {
    world: World,
    /// The lock requests, in arrival order.
    submitted: Vec<(TxnMeta, CallerId)>,
}

impl WaitQueue {
    /// Creates a cluster in which transaction 0 holds the lock.
    fn new() -> Self {
        let mut world = World::new();
        world.write(1, put("k", "v")).unwrap();
        let mut queue = Self { world, submitted: Vec::new() };
        queue.request_lock(Strength::Exclusive);
        queue.assert_granted(&[0]);
        queue
    }

    fn request_lock(&mut self, strength: Strength) {
        let meta = meta(&self.world, 10 + self.submitted.len() as u32, "k");
        let (leader, command) = (self.world.leader(USER).unwrap(), lock(&self.world, &meta, strength));
        let caller = self.world.submit(leader, command);
        self.submitted.push((meta, caller));
    }

    /// Requests a lock as SQL does, for a new transaction or as an upgrade for that of an earlier request.
    fn request_row_lock(&mut self, strength: Strength, upgrades: Option<usize>) {
        let new = meta(&self.world, 10 + self.submitted.len() as u32, "k");
        let meta = upgrades.map_or(new, |n| self.submitted[n].0.clone());
        let locking = LockOptions { condition: LockIf::Present, ..LockOptions::default() };
        let header = Box::new(TxnHeader { locking, ..header_of(&self.world, &meta) });
        let (leader, op) = (self.world.leader(USER).unwrap(), TxnOp::Get { key: user("k"), lock: Some(strength) });
        let caller = self.world.submit(leader, Command::Txn { header, op });
        self.submitted.push((meta, caller));
    }

    /// Returns whether the range confirms that the transaction of request `waiter` waits for that of `holder`.
    fn is_waiting(&mut self, waiter: usize, holder: usize) -> bool {
        self.query_wait(waiter, holder) != TxnOpResult::Waiting(false)
    }

    fn query_wait(&mut self, waiter: usize, holder: usize) -> TxnOpResult {
        let op = TxnOp::Locks { keys: vec![user("k")], op: LockOp::QueryWait { holder: self.submitted[holder].0.id } };
        let query = txn(&self.submitted[waiter].0, now(&self.world), 0, op);
        let Reply::Txn { result, .. } = exec(&mut self.world, query) else { panic!("unexpected reply type") };
        result
    }

    fn cancel_wait(&mut self, waiter: usize, holder: usize, seq: u32) {
        let op = LockOp::CancelWait { holder: self.submitted[holder].0.id };
        let cancel = txn(&self.submitted[waiter].0, now(&self.world), seq, TxnOp::Locks { keys: vec![user("k")], op });
        exec(&mut self.world, cancel);
    }

    /// Asserts that, after a while, exactly these transactions have been granted the lock.
    fn assert_granted(&mut self, expected: &[usize]) {
        (0..50).for_each(|_| self.world.tick());
        let is_served = |(_, caller): &(TxnMeta, CallerId)| matches!(self.world.responses.get(caller), Some(Ok(_)));
        let served: Vec<usize> = (0..self.submitted.len()).filter(|n| is_served(&self.submitted[*n])).collect();
        assert_eq!(served, expected);
    }

    fn abort(&mut self, n: usize) {
        let meta = self.submitted[n].0.clone();
        exec(&mut self.world, resolve(&meta, Outcome::Aborted, "k", &[]));
    }

    fn waits(&self) -> u64 {
        self.world.counts.get("flotilla_txn_lock_waits_total").copied().unwrap_or_default()
    }
}

#[test]
fn waiters_are_served_in_order_without_waking_the_rest() {
    let mut queue = WaitQueue::new();
    (0..8).for_each(|_| queue.request_lock(Strength::Exclusive));
    queue.assert_granted(&[0]);
    let waits = queue.waits();
    for n in 0..8 {
        queue.abort(n);
        // A new request joins the end of the queue.
        queue.request_lock(Strength::Exclusive);
        queue.assert_granted(&(0..=n + 1).collect::<Vec<_>>());
    }
    let more = queue.waits() - waits;
    assert!(more <= 3 * 8, "{more} waits for 8 releases: every release wakes all waiters");
}

#[test]
fn a_cancellation_fails_only_the_request_that_it_names() {
    let mut queue = WaitQueue::new();
    queue.request_row_lock(Strength::Exclusive, None);
    queue.request_lock(Strength::Exclusive);
    queue.assert_granted(&[0]);
    assert_eq!(queue.query_wait(2, 0), TxnOpResult::Waiting(true));
    let TxnOpResult::CancellableWait(seq) = queue.query_wait(1, 0) else { panic!("a row lock must be cancellable") };

    queue.cancel_wait(1, 0, seq.0 + 1);
    assert!(queue.is_waiting(1, 0));
    queue.cancel_wait(1, 0, seq.0);
    let response = queue.world.responses.get(&queue.submitted[1].1);
    assert!(matches!(response, Some(Err(RangeError::Txn(TxnRejection::Deadlock(_))))), "{response:?}");
    assert_eq!(queue.world.counts.get("flotilla_txn_deadlocks_total").copied(), Some(1));

    queue.abort(0);
    queue.assert_granted(&[0, 2]);
}

#[test]
fn waiters_push_only_a_holder_that_keeps_the_lock() {
    let mut world = World::new();
    world.write(1, put("k", "v")).unwrap();
    let mut queue = WaitQueue { world, submitted: Vec::new() };
    (0..40).for_each(|_| queue.request_lock(Strength::Exclusive));
    let pushes = |queue: &WaitQueue| queue.world.counts.get("flotilla_txn_pushes_total").copied().unwrap_or_default();
    queue.world.tick();
    // Each transaction holds the lock for one tick, so the last one waits for many times the first pause.
    (0..30).for_each(|n| queue.abort(n));
    assert_eq!(pushes(&queue), 0);
    (0..6).for_each(|_| queue.world.tick());
    assert_eq!(pushes(&queue), 4, "only the first of the remaining waiters push the last holder at once");
}

#[test]
fn row_lock_pushes_only_a_holder_that_keeps_the_lock_for_100_ms() {
    let mut queue = WaitQueue::new();
    let pushes = |queue: &WaitQueue| queue.world.counts.get("flotilla_txn_pushes_total").copied().unwrap_or_default();
    queue.request_row_lock(Strength::Exclusive, None);
    (0..19).for_each(|_| queue.world.tick());
    assert_eq!(pushes(&queue), 0);
    (0..4).for_each(|_| queue.world.tick());
    assert_eq!(pushes(&queue), 1);
}

#[test]
fn waiter_keeps_its_position_across_retries() {
    let mut queue = WaitQueue::new();
    (0..2).for_each(|_| queue.request_lock(Strength::Exclusive));
    let (first, second) = (queue.submitted[1].1, queue.submitted[2].1);
    queue.world.run_until("both attempts time out", |world| {
        [first, second].iter().all(|caller| matches!(world.responses.get(caller), Some(Err(_))))
    });
    // The second waiter retries before the first.
    for n in [2, 1] {
        let (leader, command) =
            (queue.world.leader(USER).unwrap(), lock(&queue.world, &queue.submitted[n].0, Strength::Exclusive));
        queue.submitted[n].1 = queue.world.submit(leader, command);
        queue.world.tick();
    }
    queue.abort(0);
    queue.assert_granted(&[0, 1]);
}

#[test]
fn non_transactional_write_keeps_its_position_across_retries() {
    let mut queue = WaitQueue::new();
    let leader = queue.world.leader(USER).unwrap();
    let write = Command::Write { id: new_request_id(&queue.world, 500), write: put("k", "w") };
    let first = queue.world.submit(leader, write.clone());
    queue.request_lock(Strength::Exclusive);
    let second = queue.submitted[1].1;
    queue.world.run_until("both attempts time out", |world| {
        [first, second].iter().all(|caller| matches!(world.responses.get(caller), Some(Err(_))))
    });
    let command = lock(&queue.world, &queue.submitted[1].0, Strength::Exclusive);
    queue.submitted[1].1 = queue.world.submit(leader, command);
    queue.world.tick();
    let again = queue.world.submit(leader, write);
    queue.world.tick();
    queue.abort(0);
    // The write completes before the key is locked again.
    queue.assert_granted(&[0, 1]);
    assert!(matches!(queue.world.responses.get(&again), Some(Ok(_))), "{:?}", queue.world.responses.get(&again));
}

#[test]
fn shared_waiters_are_granted_together_up_to_first_exclusive() {
    let mut queue = WaitQueue::new();
    for strength in [Strength::Shared, Strength::Shared, Strength::Exclusive, Strength::Shared] {
        queue.request_lock(strength);
    }
    queue.abort(0);
    queue.assert_granted(&[0, 1, 2]);
    queue.abort(1);
    queue.assert_granted(&[0, 1, 2]);
    queue.abort(2);
    queue.assert_granted(&[0, 1, 2, 3]);
    queue.abort(3);
    queue.assert_granted(&[0, 1, 2, 3, 4]);
}

#[test]
fn row_lock_waits_only_for_the_holders_that_it_conflicts_with() {
    let mut queue = WaitQueue::new();
    queue.abort(0);
    for strength in [Strength::KeyShared, Strength::Exclusive, Strength::NoKeyExclusive, Strength::NoKeyExclusive] {
        queue.request_row_lock(strength, None);
        queue.world.tick();
    }
    queue.request_row_lock(Strength::KeyShared, None);
    queue.assert_granted(&[0, 1, 3, 5]);
    assert!(queue.is_waiting(4, 3) && !queue.is_waiting(4, 1) && !queue.is_waiting(3, 1));
    queue.abort(3);
    queue.assert_granted(&[0, 1, 3, 4, 5]);
    assert!(!queue.is_waiting(4, 3));
}

#[test]
fn upgrade_is_granted_before_the_waiters_that_it_blocks() {
    let mut queue = WaitQueue::new();
    queue.abort(0);
    for strength in [Strength::Shared, Strength::Shared, Strength::Exclusive] {
        queue.request_lock(strength);
        queue.world.tick();
    }
    queue.request_row_lock(Strength::Exclusive, Some(1));
    queue.assert_granted(&[0, 1, 2]);
    queue.abort(2);
    queue.assert_granted(&[0, 1, 2, 4]);
}

#[test]
fn lock_holder_bypasses_its_waiters() {
    let mut queue = WaitQueue::new();
    queue.request_lock(Strength::Exclusive);
    queue.assert_granted(&[0]);
    let (holder, at) = (queue.submitted[0].0.clone(), now(&queue.world));
    exec(&mut queue.world, txn(&holder, at, 2, write("k", "w")));
    queue.assert_granted(&[0]);
}

#[test]
fn rejected_first_waiter_unblocks_the_next() {
    let mut queue = WaitQueue::new();
    // This transaction reads at an old timestamp, so it must not lock a key that has been written since.
    let stale = meta(&queue.world, 500, "k");
    let old =
        txn(&stale, queue.submitted[0].0.min_ts, 1, TxnOp::Get { key: user("k"), lock: Some(Strength::Exclusive) });
    let leader = queue.world.leader(USER).unwrap();
    let rejected = queue.world.submit(leader, old);
    queue.request_lock(Strength::Exclusive);
    queue.assert_granted(&[0]);
    let (holder, at) = (queue.submitted[0].0.clone(), now(&queue.world));
    exec(&mut queue.world, txn(&holder, at, 2, write("k", "w")));
    let at = now(&queue.world);
    exec(&mut queue.world, resolve(&holder, Outcome::Committed { at }, "k", &[]));
    queue.assert_granted(&[0, 1]);
    let response = &queue.world.responses[&rejected];
    assert!(matches!(response, Err(RangeError::Txn(TxnRejection::WriteTooOld { .. }))), "{response:?}");
}

#[test]
fn full_wait_queue_blocks_neither_holder_nor_other_keys() {
    let mut queue = WaitQueue::new();
    // Spread the requests over several iterations, so that they do not fill the latch queue.
    for _ in 0..64 {
        (0..64).for_each(|_| queue.request_lock(Strength::Exclusive));
        queue.world.tick();
    }
    queue.request_lock(Strength::Exclusive);
    queue.world.tick();
    let last = queue.world.responses.get(&queue.submitted[4097].1);
    assert!(matches!(last, Some(Err(RangeError::Overloaded { .. }))), "{last:?}");
    let other = Command::Write { id: new_request_id(&queue.world, 5000), write: put("other", "v") };
    exec(&mut queue.world, other);
    let holder = queue.submitted[0].0.clone();
    exec(&mut queue.world, end(&holder, EndKind::Abort, &["k"]));
    queue.abort(0);
    queue.assert_granted(&[0, 1]);
}

#[test]
fn no_wait_request_does_not_join_queue() {
    let mut queue = WaitQueue::new();
    queue.request_lock(Strength::Exclusive);
    let meta = meta(&queue.world, 500, "k");
    let mut no_wait = header(&meta, now(&queue.world), 1);
    no_wait.wait = Wait::Error;
    let op = TxnOp::Get { key: user("k"), lock: Some(Strength::Exclusive) };
    let leader = queue.world.leader(USER).unwrap();
    queue.world.submit(leader, Command::Txn { header: Box::new(no_wait), op });
    queue.abort(0);
    queue.assert_granted(&[0, 1]);
}

#[test]
fn reads_pass_unresolved_locks_of_aborted_txn() {
    let mut world = World::new();
    world.write(1, put("b", "old")).unwrap();
    let (dead, at) = (meta(&world, 10, "a"), now(&world));
    for (seq, key) in [(1, "a"), (2, "b"), (3, "c")] {
        exec(&mut world, txn(&dead, at, seq, write(key, "never")));
    }
    let leader = world.leader(USER).unwrap();
    let reader = meta(&world, 11, "b");
    let span = KeySpan { start: user("a"), end: user("d") };
    let scan = TxnOp::Scan { span, reverse: false, rows_max: 10, bytes_max: 1 << 20 };
    let scan = world.submit(leader, txn(&reader, now(&world), 1, scan));
    let get = world.submit(leader, get("b"));
    let writer = world.submit(leader, Command::Write { id: new_request_id(&world, 12), write: put("b", "new") });
    (0..10).for_each(|_| world.tick());
    assert!(
        [scan, get, writer].iter().all(|caller| !world.responses.contains_key(caller)),
        "all three requests are blocked"
    );
    exec(&mut world, resolve(&dead, Outcome::Aborted, "a", &[]));
    (0..10).for_each(|_| world.tick());
    let old = |row: &Row| row.value == "old";
    let seen = world.responses[&scan].clone().unwrap().reply;
    assert!(
        matches!(&seen, Reply::Txn { result: TxnOpResult::Rows(found), .. } if found.rows.iter().all(old)),
        "{seen:?}"
    );
    let seen = world.responses[&get].clone().unwrap().reply;
    assert!(matches!(&seen, Reply::Get(Some(row)) if old(row)), "{seen:?}");
    assert!(!world.responses.contains_key(&writer), "a key has one intent");
    exec(&mut world, resolve(&dead, Outcome::Aborted, "b", &[]));
    world.run_until("the write", |world| matches!(world.responses.get(&writer), Some(Ok(_))));
}

/// Locks the key. Returns whether that needed a Raft proposal, and whether the lock survives the leader's crash.
fn grants(isolation: Isolation, durable: bool) -> (bool, bool) {
    let mut world = World::new();
    world.write(1, put("k", "v")).unwrap();
    let meta = TxnMeta { isolation, ..meta(&world, 2, "k") };
    let Command::Txn { header, op } = lock(&world, &meta, Strength::Exclusive) else { unreachable!() };
    let before = world.counts["flotilla_proposals_total"];
    exec(&mut world, Command::Txn { header: Box::new(TxnHeader { durable, ..*header }), op });
    let proposed = world.counts["flotilla_proposals_total"] > before;
    let leader = world.leader(USER).unwrap();
    world.kill(leader);
    world.run_until("another leader", |world| world.leader(USER).is_some_and(|other| other != leader));
    let other = self::meta(&world, 3, "k");
    let mut no_wait = header_of(&world, &other);
    no_wait.wait = Wait::Error;
    let op = TxnOp::Get { key: user("k"), lock: Some(Strength::Exclusive) };
    let leader = world.leader(USER).unwrap();
    let caller = world.submit(leader, Command::Txn { header: Box::new(no_wait), op });
    (0..50).for_each(|_| world.tick());
    // The harness never answers pushes, so a request that encounters the lock stays pending.
    (proposed, !matches!(world.responses.get(&caller), Some(Ok(_))))
}

fn header_of(world: &World, meta: &TxnMeta) -> TxnHeader {
    TxnHeader { can_forward: true, ..header(meta, now(world), 1) }
}

#[test]
fn unreplicated_lock_needs_no_proposal_and_dies_with_leader() {
    assert_eq!(grants(Isolation::Serializable, false), (false, false));
    assert_eq!(grants(Isolation::Serializable, true), (true, true));
    assert_eq!(grants(Isolation::Snapshot, false), (false, false));
    assert_eq!(grants(Isolation::ReadCommitted, false), (false, false));
    assert_eq!(grants(Isolation::ReadCommitted, true), (true, true));
}
