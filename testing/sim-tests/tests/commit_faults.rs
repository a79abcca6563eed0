//! Injects a fault after every message of every commit path: a gateway crash, a leader crash, a leadership transfer,
//! a split or a merge.
//!
//! In every case the transaction must be atomic, the result reported to the client must be correct, and a retry with
//! the same request id must take effect exactly once.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, TxnConfig, TxnHandle, TxnOptions};
use flotilla_sim::{Cluster, Pending};
use flotilla_types::{ConditionalOp, ConditionalTxn, Key, Outcome, RequestId, Strength, Wait, keys};
use parking_lot::Mutex;

const LONG: Duration = Duration::from_secs(20);
/// Number of steps to keep testing after the client has its response, so that asynchronous cleanup is also disrupted.
const EXTRA_STEPS: u64 = 14;

/// A commit path (docs/design/transactions.md, "Ways to commit").
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Path {
    /// A one-shot transaction on a single range.
    OnePhase,
    /// An interactive transaction on a single range, with a locking read and buffered writes.
    BufferedOnePhase,
    /// An unbuffered transaction on a single range. Its locks are resolved together with its record.
    Local,
    /// A one-shot transaction on two ranges. Its record is staged in parallel with its writes.
    Parallel,
    /// An interactive transaction on two ranges. Its record is staged in parallel with its buffered writes.
    BufferedParallel,
    /// Like `BufferedParallel`, but the anchor is a third key that is only locked. A split at the first key separates
    /// the anchor from the write that carries the staging.
    LockedAnchor,
    /// Like `LockedAnchor`, but nothing is written in the anchor's range, so the staging is a request of its own.
    SeparateStaging,
    /// Like `BufferedParallel`, but the buffer holds only one write, so the earlier ones are already intents.
    Flushed,
    /// An unbuffered transaction whose record is committed after all its writes have been replicated.
    Explicit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    GatewayCrash,
    LeaderCrash,
    /// The leadership of the range containing the anchor key, or the other key, is transferred.
    Transfer(Side),
    /// A range is split at one of the two keys.
    Split(Side),
    /// The two ranges are merged. They are split again before the next transaction.
    Merge,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Anchor,
    Other,
}

impl Path {
    fn config(self) -> TxnConfig {
        let buffer_bytes_max = match self {
            Self::Local | Self::Explicit => 0,
            Self::Flushed => 250,
            _ => TxnConfig::default().buffer_bytes_max,
        };
        TxnConfig { buffer_bytes_max, ..TxnConfig::default() }
    }

    /// Returns the two keys for the `n`th transaction. Each transaction uses new keys.
    fn keys(self, n: u64) -> [Key; 2] {
        let other = if matches!(self, Self::OnePhase | Self::BufferedOnePhase | Self::Local) { "a" } else { "z" };
        let first = if self == Self::SeparateStaging { "z" } else { "a" };
        [format!("{first}{n:04}-1"), format!("{other}{n:04}-2")].map(|name| keys::user(name.as_bytes()))
    }

    /// Returns the anchor of the `n`th transaction.
    fn anchor(self, n: u64) -> Key {
        let suffix = if matches!(self, Self::LockedAnchor | Self::SeparateStaging) { "0" } else { "1" };
        keys::user(format!("a{n:04}-{suffix}").as_bytes())
    }

    const fn is_one_shot(self) -> bool {
        matches!(self, Self::OnePhase | Self::Parallel)
    }
}

/// Holds the transaction handle, with which the client can query the outcome after its gateway has crashed.
type Handle = Arc<Mutex<Option<TxnHandle>>>;

/// Returns the key that an interactive transaction writes and then rolls back to a savepoint.
fn rolled_back_key(keys: &[Key; 2]) -> Key {
    Key::new([keys[1].as_bytes(), b"-discarded"].concat())
}

/// Locks the anchor and writes both keys. Between them, writes another key and rolls that write back to a savepoint.
async fn interactive(
    router: Router,
    anchor: Key,
    keys: [Key; 2],
    deadline: Duration,
    handle: Handle,
) -> Result<(), KvError> {
    let mut txn = router.begin(TxnOptions::default())?;
    let value = Some(Bytes::from_static(b"1"));
    txn.get_and_lock(anchor, Strength::Exclusive, Wait::Block, deadline).await?;
    txn.write(keys[0].clone(), value.clone(), Wait::Block, deadline).await?;
    *handle.lock() = txn.handle();
    let savepoint = txn.savepoint()?;
    txn.write(rolled_back_key(&keys), value.clone(), Wait::Block, deadline).await?;
    txn.rollback_to(savepoint)?;
    txn.write(keys[1].clone(), value, Wait::Block, deadline).await?;
    txn.commit(deadline).await.map(drop)
}

struct Case {
    cluster: Cluster,
    path: Path,
    fault: Fault,
    leader: u64,
}

impl Case {
    fn new(path: Path, fault: Fault) -> Self {
        let mut cluster = Cluster::with_txn_config(3, 3, path.config());
        assert!(cluster.split(&keys::user(b"m")));
        Self { cluster, path, fault, leader: 1 }
    }

    /// Runs a call on the first gateway that is up.
    fn call_any<T: Send + 'static, F>(
        &mut self,
        call: impl Fn(Router, Duration) -> F + Clone,
    ) -> Option<Result<T, KvError>>
    where
        F: Future<Output = Result<T, KvError>> + Send + 'static,
    {
        let pending = [3, 1, 2].into_iter().find_map(|store| self.cluster.start(store, LONG, call.clone()));
        self.wait(&pending.unwrap())
    }

    fn wait<T>(&mut self, pending: &Pending<T>) -> Option<Result<T, KvError>> {
        self.cluster.wait(pending, LONG).map(|response| response.result)
    }

    /// Waits until `self.leader` (store 1 or 3) leads the ranges of `keys`, and the gateway, store 2, knows that.
    fn prepare(&mut self, keys: &[Key]) {
        for key in keys {
            let limit = self.cluster.now() + Duration::from_secs(60);
            while self.cluster.leader(key) != Some(self.leader) || self.cluster.get(2, key, LONG).is_none() {
                assert!(self.cluster.now() < limit, "{:?}: {key} is not led by {}", self.fault, self.leader);
                self.cluster.transfer(key, self.leader);
                self.cluster.run_for(Duration::from_millis(200));
            }
        }
    }

    fn inject(&mut self, anchor: &Key, keys: &[Key; 2]) {
        let next_leader = 4 - self.leader;
        match self.fault {
            Fault::GatewayCrash => self.cluster.crash(2, Duration::from_millis(300)),
            Fault::LeaderCrash => {
                self.cluster.crash(self.leader, Duration::from_millis(300));
                self.leader = next_leader;
            }
            Fault::Transfer(side) => {
                self.cluster.transfer(if side == Side::Anchor { anchor } else { &keys[1] }, next_leader);
                self.leader = next_leader;
            }
            Fault::Split(side) => assert!(self.cluster.split(&keys[side as usize])),
            Fault::Merge => assert!(self.cluster.merge(&keys::user(b"m"))),
        }
    }

    /// Starts a transaction, injects the fault after `step` messages, and checks the outcome. Returns whether the
    /// client had its response before the fault.
    fn run(&mut self, step: u64) -> bool {
        let (anchor, keys) = (self.path.anchor(step), self.path.keys(step));
        assert!(self.fault != Fault::Merge || self.cluster.split(&keys::user(b"m")));
        self.prepare(&keys);
        if anchor != keys[0] {
            self.prepare(std::slice::from_ref(&anchor));
        }
        let handle = Handle::default();
        let (id, one_shot) = self.one_shot(&keys);
        let (first, client_handle, is_one_shot) = (keys.clone(), Arc::clone(&handle), self.path.is_one_shot());
        let pending = self.cluster.start(2, LONG, {
            let (one_shot, anchor) = (one_shot.clone(), anchor.clone());
            move |router, deadline| async move {
                match is_one_shot {
                    true => router.transact(id, &one_shot, deadline).await.map(drop),
                    false => interactive(router, anchor, first, deadline, client_handle).await,
                }
            }
        });
        let pending = pending.unwrap();
        self.cluster.run_messages(step);
        let responded = pending.is_complete();
        self.inject(&anchor, &keys);
        let result = if self.fault == Fault::GatewayCrash {
            pending.take().map(|response| response.result)
        } else {
            self.wait(&pending)
        };
        if !is_one_shot {
            // Read the rolled-back key first, so that this read is the one that recovers the transaction.
            let rolled_back = self.exist(&[rolled_back_key(&keys)]);
            assert_eq!(
                rolled_back,
                [false],
                "{:?}, {:?} at step {step}: rolled-back write is visible",
                self.path,
                self.fault
            );
        }
        let found = self.exist(&keys);
        let expected = if is_one_shot { found[0] } else { self.committed(&result, &handle) };
        assert_eq!(found, [expected; 2], "{:?}, {:?} at step {step}: client got {result:?}", self.path, self.fault);
        if is_one_shot {
            // Retry with the same request id, through another gateway.
            let done = self.call_any(|router, deadline| {
                let one_shot = one_shot.clone();
                async move { router.transact(id, &one_shot, deadline).await }
            });
            assert!(matches!(done, Some(Ok(_))), "{:?} at {step}: {done:?}", self.fault);
            assert_eq!(self.exist(&keys), [true; 2], "{:?} at step {step}", self.fault);
        }
        assert_eq!(self.cluster.failures(), Vec::<String>::new());
        responded
    }

    fn one_shot(&mut self, keys: &[Key; 2]) -> (RequestId, ConditionalTxn) {
        let id = self.call_until_ok(|router, _| async move { router.request_id() });
        let success = keys.iter().map(|key| ConditionalOp::Increment(key.clone(), 1)).collect();
        (id, ConditionalTxn { success, ..ConditionalTxn::default() })
    }

    /// Retries a call until it succeeds. A restarted node rejects calls until its clock is usable.
    fn call_until_ok<T: Send + 'static, F>(&mut self, call: impl Fn(Router, Duration) -> F + Clone) -> T
    where
        F: Future<Output = Result<T, KvError>> + Send + 'static,
    {
        let limit = self.cluster.now() + LONG;
        loop {
            match self.call_any(call.clone()) {
                Some(Ok(response)) => return response,
                other => assert!(self.cluster.now() < limit, "{:?}", other.map(|response| response.err())),
            }
            self.cluster.run_for(Duration::from_millis(50));
        }
    }

    /// Returns whether the transaction committed, according to the client's result or, if that is ambiguous, the
    /// transaction record.
    fn committed(&mut self, result: &Option<Result<(), KvError>>, handle: &Handle) -> bool {
        let handle = match result {
            Some(Ok(())) => return true,
            None => handle.lock().clone(),
            Some(Err(KvError::CommitUnknown { handle, .. })) => Some((**handle).clone()),
            Some(Err(_)) => None,
        };
        let Some(handle) = handle else { return false };
        let outcome = self.call_any(|router, deadline| {
            let handle = handle.clone();
            async move { router.outcome(&handle, deadline).await }
        });
        matches!(outcome, Some(Ok(Some(Outcome::Committed { .. }))))
    }

    /// Returns whether each key exists, and asserts that none was incremented twice. The keys are read in one
    /// transaction because the transaction under test may still be in flight.
    fn exist<const N: usize>(&mut self, keys: &[Key; N]) -> [bool; N] {
        let rows = self.call_until_ok(|router, deadline| {
            let keys = keys.clone();
            async move {
                let success = keys.into_iter().map(ConditionalOp::Get).collect();
                let one_shot = ConditionalTxn { success, ..ConditionalTxn::default() };
                Ok(router.transact(router.request_id()?, &one_shot, deadline).await?.rows)
            }
        });
        let rows = rows.into_iter().map(|row| {
            row.is_some_and(|row| {
                assert!(*row.value == *b"1" || *row.value == 1i64.to_be_bytes(), "{row:?}");
                true
            })
        });
        rows.collect::<Vec<_>>().try_into().unwrap()
    }
}

fn at_every_step(fault: Fault) {
    let paths = [
        Path::OnePhase,
        Path::BufferedOnePhase,
        Path::Local,
        Path::Parallel,
        Path::BufferedParallel,
        Path::LockedAnchor,
        Path::SeparateStaging,
        Path::Flushed,
        Path::Explicit,
    ];
    for path in paths {
        let (mut case, mut step, mut responded) = (Case::new(path, fault), 0, 0);
        while responded < EXTRA_STEPS {
            responded += u64::from(case.run(step));
            step += 1;
        }
        // The shortest commit takes four messages: the request, an append, its acknowledgement and the response.
        assert!(step >= EXTRA_STEPS + 4, "{path:?} took {step} steps: too few to test faults during the commit");
    }
}

#[test]
fn commit_is_atomic_under_gateway_crash() {
    at_every_step(Fault::GatewayCrash);
}

#[test]
fn commit_is_atomic_under_leader_crash() {
    at_every_step(Fault::LeaderCrash);
}

#[test]
fn commit_is_atomic_under_anchor_range_transfer() {
    at_every_step(Fault::Transfer(Side::Anchor));
}

#[test]
fn commit_is_atomic_under_other_range_transfer() {
    at_every_step(Fault::Transfer(Side::Other));
}

#[test]
fn commit_is_atomic_under_split_at_anchor() {
    at_every_step(Fault::Split(Side::Anchor));
}

#[test]
fn commit_is_atomic_under_split_at_other_key() {
    at_every_step(Fault::Split(Side::Other));
}

#[test]
fn commit_is_atomic_under_merge() {
    at_every_step(Fault::Merge);
}

#[test]
fn parallel_commit_cleanup_retries_rejected_commit() {
    let path = Path::Parallel;
    let (mut case, keys) = (Case::new(path, Fault::GatewayCrash), path.keys(0));
    case.prepare(&keys);
    let (id, one_shot) = case.one_shot(&keys);
    // Reject more attempts than the router makes for a single request.
    case.cluster.reject_commits(6);
    let done = case.call_any(|router, deadline| {
        let one_shot = one_shot.clone();
        async move { router.transact(id, &one_shot, deadline).await }
    });
    assert!(matches!(done, Some(Ok(_))), "{done:?}");
    // The locks must be released well before the 5 s after which the transaction would count as abandoned.
    for key in &keys {
        let written = case.cluster.put(1, key, "1", Duration::from_secs(3));
        assert_eq!(written.unwrap().result, Ok(()), "{key}");
    }
}
