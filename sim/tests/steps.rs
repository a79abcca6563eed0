//! Injects a fault after every message of every commit path: a gateway crash, a leader crash, a leadership transfer or
//! a split.
//!
//! In every case the transaction must be atomic, the result reported to the client must be correct, and a retry with
//! the same request id must take effect exactly once.

#![allow(clippy::unwrap_used, missing_docs)]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, TxnConfig, TxnHandle, TxnOptions};
use flotilla_sim::{Cluster, Pending};
use flotilla_types::{ConditionalOp, ConditionalTxn, Key, Outcome, RequestId, Wait, keys};

const LONG: Duration = Duration::from_secs(20);
/// Number of steps to keep testing after the client has its response, so that asynchronous cleanup is also disrupted.
const AFTERWARDS: u64 = 12;

/// A commit path (docs/design/transactions.md, "Ways to commit").
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Path {
    /// A one-shot transaction on a single range.
    OnePhase,
    /// An interactive transaction on a single range. Its locks are resolved together with its record.
    Local,
    /// A one-shot transaction on two ranges. Its record is staged in parallel with its writes.
    Parallel,
    /// An interactive transaction with pipelined writes, which are verified in parallel with staging the record.
    Pipelined,
    /// An interactive transaction whose record is committed after all its writes have been replicated.
    Explicit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    GatewayDies,
    LeaderDies,
    /// The leadership of the range containing the anchor key, or the other key, is transferred.
    Moves(Side),
    /// A range is split at one of the two keys.
    IsCut(Side),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Anchor,
    Other,
}

impl Path {
    fn config(self) -> TxnConfig {
        let fast = matches!(self, Self::Parallel | Self::Pipelined);
        TxnConfig { parallel_commit: fast, pipelining: self == Self::Pipelined, ..TxnConfig::default() }
    }

    /// Returns the two keys for the `n`th transaction. Each transaction uses new keys.
    fn keys(self, n: u64) -> [Key; 2] {
        let other = if matches!(self, Self::OnePhase | Self::Local) { "a" } else { "z" };
        [format!("a{n:04}-1"), format!("{other}{n:04}-2")].map(|name| keys::user(name.as_bytes()))
    }

    const fn is_whole(self) -> bool {
        matches!(self, Self::OnePhase | Self::Parallel)
    }
}

/// Holds the transaction handle, with which the client can query the outcome after its gateway has crashed.
type Handle = Arc<Mutex<Option<TxnHandle>>>;

/// Returns the key that an interactive transaction writes and then rolls back to a savepoint.
fn regretted(keys: &[Key; 2]) -> Key {
    Key::new([keys[1].as_bytes(), b"-regretted"].concat())
}

/// Writes both keys. Between them, writes a third key and rolls that write back to a savepoint.
async fn interactive(router: Router, keys: [Key; 2], deadline: Duration, handle: Handle) -> Result<(), KvError> {
    let mut txn = router.begin(TxnOptions::default())?;
    let value = Some(Bytes::from_static(b"1"));
    txn.write(keys[0].clone(), value.clone(), Wait::Block, deadline).await?;
    *handle.lock().unwrap() = txn.handle();
    let savepoint = txn.savepoint()?;
    txn.write(regretted(&keys), value.clone(), Wait::Block, deadline).await?;
    txn.rollback_to(savepoint)?;
    txn.write(keys[1].clone(), value, Wait::Block, deadline).await?;
    txn.commit(deadline).await.map(drop)
}

struct Case {
    cluster: Cluster,
    path: Path,
    event: Event,
    leader: u64,
}

impl Case {
    fn new(path: Path, event: Event) -> Self {
        let mut cluster = Cluster::committing(3, 3, path.config());
        assert!(cluster.split(&keys::user(b"m")));
        Self { cluster, path, event, leader: 1 }
    }

    /// Runs a call on the first gateway that is up.
    fn ask<T: Send + 'static, F>(&mut self, call: impl Fn(Router, Duration) -> F + Clone) -> Option<Result<T, KvError>>
    where
        F: Future<Output = Result<T, KvError>> + Send + 'static,
    {
        let asked = [3, 1, 2].into_iter().find_map(|store| self.cluster.start(store, LONG, call.clone()));
        self.wait(&asked.unwrap())
    }

    fn wait<T>(&mut self, pending: &Pending<T>) -> Option<Result<T, KvError>> {
        self.cluster.wait(pending, LONG).map(|answer| answer.result)
    }

    /// Waits until `self.leader` (store 1 or 3) leads both ranges and the gateway, store 2, has cached their locations.
    fn prepare(&mut self, keys: &[Key; 2]) {
        for key in keys {
            let limit = self.cluster.now() + Duration::from_secs(60);
            while self.cluster.leader(key) != Some(self.leader) || self.cluster.get(2, key, LONG).is_none() {
                assert!(self.cluster.now() < limit, "{:?}: {key} is not led by {}", self.event, self.leader);
                self.cluster.transfer(key, self.leader);
                self.cluster.run_for(Duration::from_millis(200));
            }
        }
    }

    fn strike(&mut self, keys: &[Key; 2]) {
        let heir = 4 - self.leader;
        match self.event {
            Event::GatewayDies => self.cluster.crash(2, Duration::from_millis(300)),
            Event::LeaderDies => {
                self.cluster.crash(self.leader, Duration::from_millis(300));
                self.leader = heir;
            }
            Event::Moves(side) => {
                self.cluster.transfer(&keys[side as usize], heir);
                self.leader = heir;
            }
            Event::IsCut(side) => assert!(self.cluster.split(&keys[side as usize])),
        }
    }

    /// Starts a transaction, injects the fault after `step` messages, and checks the outcome. Returns whether the
    /// client had its response before the fault.
    fn run(&mut self, step: u64) -> bool {
        let keys = self.path.keys(step);
        self.prepare(&keys);
        let handle = Handle::default();
        let (id, whole) = self.whole(&keys);
        let (first, of_client, is_whole) = (keys.clone(), Arc::clone(&handle), self.path.is_whole());
        let asked = self.cluster.start(2, LONG, {
            let whole = whole.clone();
            move |router, deadline| async move {
                match is_whole {
                    true => router.transact(id, &whole, deadline).await.map(drop),
                    false => interactive(router, first, deadline, of_client).await,
                }
            }
        });
        let asked = asked.unwrap();
        self.cluster.run_messages(step);
        let answered = asked.is_answered();
        self.strike(&keys);
        let told =
            if self.event == Event::GatewayDies { asked.take().map(|answer| answer.result) } else { self.wait(&asked) };
        if !is_whole {
            // Read the rolled-back key first, so that this read is the one that recovers the transaction.
            let taken_back = self.hold(&[regretted(&keys)]);
            assert_eq!(taken_back, [false], "{:?}, {:?} at step {step}: taken back", self.path, self.event);
        }
        let there = self.hold(&keys);
        let expected = if is_whole { there[0] } else { self.committed(&told, &handle) };
        assert_eq!(there, [expected; 2], "{:?}, {:?} at step {step}: told {told:?}", self.path, self.event);
        if is_whole {
            // Retry with the same request id, through another gateway.
            let done = self.ask(|router, deadline| {
                let whole = whole.clone();
                async move { router.transact(id, &whole, deadline).await }
            });
            assert!(matches!(done, Some(Ok(_))), "{:?} at {step}: {done:?}", self.event);
            assert_eq!(self.hold(&keys), [true; 2], "{:?} at step {step}", self.event);
        }
        assert_eq!(self.cluster.failures(), Vec::<String>::new());
        answered
    }

    fn whole(&mut self, keys: &[Key; 2]) -> (RequestId, ConditionalTxn) {
        let id = self.ask_on(|router, _| async move { router.request_id() });
        let then = keys.iter().map(|key| ConditionalOp::Increment(key.clone(), 1)).collect();
        (id, ConditionalTxn { success: then, ..ConditionalTxn::default() })
    }

    /// Retries a call until it succeeds. A restarted node rejects calls until its clock is usable.
    fn ask_on<T: Send + 'static, F>(&mut self, call: impl Fn(Router, Duration) -> F + Clone) -> T
    where
        F: Future<Output = Result<T, KvError>> + Send + 'static,
    {
        let limit = self.cluster.now() + LONG;
        loop {
            match self.ask(call.clone()) {
                Some(Ok(answer)) => return answer,
                other => assert!(self.cluster.now() < limit, "{:?}", other.map(|answer| answer.err())),
            }
            self.cluster.run_for(Duration::from_millis(50));
        }
    }

    /// Returns whether the transaction committed, according to the client's result or, if that is ambiguous, the
    /// transaction record.
    fn committed(&mut self, told: &Option<Result<(), KvError>>, handle: &Handle) -> bool {
        let handle = match told {
            Some(Ok(())) => return true,
            None => handle.lock().unwrap().clone(),
            Some(Err(KvError::CommitUnknown { handle, .. })) => Some((**handle).clone()),
            Some(Err(_)) => None,
        };
        let Some(handle) = handle else { return false };
        let outcome = self.ask(|router, deadline| {
            let handle = handle.clone();
            async move { router.outcome(&handle, deadline).await }
        });
        matches!(outcome, Some(Ok(Some(Outcome::Committed { .. }))))
    }

    /// Returns whether each key exists, and asserts that none was incremented twice. The keys are read in one
    /// transaction because the transaction under test may still be in flight.
    fn hold<const N: usize>(&mut self, keys: &[Key; N]) -> [bool; N] {
        let rows = self.ask_on(|router, deadline| {
            let keys = keys.clone();
            async move {
                let then = keys.into_iter().map(ConditionalOp::Get).collect();
                let whole = ConditionalTxn { success: then, ..ConditionalTxn::default() };
                Ok(router.transact(router.request_id()?, &whole, deadline).await?.rows)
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

fn at_every_step(event: Event) {
    for path in [Path::OnePhase, Path::Local, Path::Parallel, Path::Pipelined, Path::Explicit] {
        let (mut case, mut step, mut answered) = (Case::new(path, event), 0, 0);
        while answered < AFTERWARDS {
            answered += u64::from(case.run(step));
            step += 1;
        }
        assert!(step > AFTERWARDS + 4, "{path:?} took {step} steps: nothing was disturbed");
    }
}

#[test]
fn its_gateway_dies() {
    at_every_step(Event::GatewayDies);
}

#[test]
fn its_leader_dies() {
    at_every_step(Event::LeaderDies);
}

#[test]
fn the_leadership_of_its_record_moves() {
    at_every_step(Event::Moves(Side::Anchor));
}

#[test]
fn the_leadership_of_its_other_key_moves() {
    at_every_step(Event::Moves(Side::Other));
}

#[test]
fn a_range_is_cut_before_its_record() {
    at_every_step(Event::IsCut(Side::Anchor));
}

#[test]
fn a_range_is_cut_before_its_other_key() {
    at_every_step(Event::IsCut(Side::Other));
}

#[test]
fn a_parallel_commit_is_finished_at_once_although_its_record_is_refused_for_a_while() {
    let path = Path::Parallel;
    let (mut case, keys) = (Case::new(path, Event::GatewayDies), path.keys(0));
    case.prepare(&keys);
    let (id, whole) = case.whole(&keys);
    // Reject more attempts than the router makes for a single request.
    case.cluster.refuse_commits(6);
    let done = case.ask(|router, deadline| {
        let whole = whole.clone();
        async move { router.transact(id, &whole, deadline).await }
    });
    assert!(matches!(done, Some(Ok(_))), "{done:?}");
    // The locks must be released well before the 5 s after which the transaction would count as abandoned.
    for key in &keys {
        let written = case.cluster.put(1, key, "1", Duration::from_secs(3));
        assert_eq!(written.unwrap().result, Ok(()), "{key}");
    }
}
