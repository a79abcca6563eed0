//! Writes and transactions that commit only while a lock is held.

use flotilla_coordination::CoordinationError::Kv;
use flotilla_coordination::{Action, Candidate, Result, WriteConditions};
use flotilla_kv::{KvError, Router, TxnOptions};
use flotilla_types::{BatchOp, Fence, Increment, Isolation, KeySpan, RequestId, Timestamp, Wait, Write, WriteResult};

use super::harness::{HOUR, Scenario, TIMEOUT, bytes, commit_paths, key, puts};

const LOCK: &str = "lock";
const LEVELS: [Isolation; 3] = [Isolation::Serializable, Isolation::Snapshot, Isolation::ReadCommitted];

fn hold(sim: &mut Scenario, lock: &'static str) -> (Candidate, Fence) {
    let holder = sim.candidate();
    (holder, Fence::of_lock(lock, sim.hold(lock, holder)))
}

fn write_if(sim: &mut Scenario, id: RequestId, write: &Write, fences: &[Fence]) -> Result<(WriteResult, Timestamp)> {
    let conditions = WriteConditions { fences: fences.to_vec(), session: None };
    sim.run(sim.coordinator().write_if(id, write.clone(), &conditions, sim.deadline()))
}

/// Writes the fence's token to `a`, in a transaction with the given isolation level or else in a one-shot.
async fn write_token(router: Router, isolation: Option<Isolation>, fence: Fence) -> Result<Timestamp> {
    let (deadline, value) = (router.clock().mono() + TIMEOUT, fence.token.to_string());
    let Some(isolation) = isolation else {
        return Ok(router.transact_fenced(router.request_id()?, &puts(&["a"], &value), &[fence], deadline).await?.at);
    };
    let mut txn = router.begin(TxnOptions { isolation, ..TxnOptions::default() })?;
    txn.fence(fence)?;
    txn.write(key("a"), Some(bytes(&value)), Wait::Block, deadline).await?;
    Ok(txn.commit(deadline).await?.at)
}

#[test]
fn every_kind_of_write_is_fenced_unless_it_repeats_a_committed_request() {
    let sim = &mut Scenario::new();
    let swap =
        |expected| Write::CompareAndSwap { key: key("a"), expected: Some(bytes(expected)), new: Some(bytes("2")) };
    let batch = ["b", "x"].map(|name| BatchOp::Put { key: key(name), value: bytes("1") });
    for (write, expected) in [
        (Write::Put { key: key("a"), value: bytes("1") }, WriteResult::Done),
        (swap("0"), WriteResult::ConditionFailed { actual: Some(bytes("1")) }),
        (swap("1"), WriteResult::Done),
        (Write::Delete { key: key("a") }, WriteResult::Done),
        (Write::Increment(Increment { key: key("n"), by: 5 }), WriteResult::Number(5)),
        (Write::Batch { ops: batch.into() }, WriteResult::Done),
    ] {
        let ((holder, fence), id) = (hold(sim, LOCK), sim.id());
        let fences = [fence.clone()];
        let first = write_if(sim, id, &write, &fences).unwrap();
        assert_eq!(first.0, expected);
        let rows = sim.scan(key("")).rows;
        assert_eq!(write_if(sim, id, &write, &fences).unwrap(), first, "{write:?}");
        sim.release(LOCK, holder);
        assert_eq!(write_if(sim, id, &write, &fences).unwrap(), first, "{write:?}");
        assert_eq!(write_if(sim, sim.id(), &write, &fences), Err(Kv(KvError::Fenced(fence))), "{write:?}");
        assert_eq!(sim.scan(key("")).rows, rows, "{write:?}");
    }
}

#[test]
fn span_deletions_and_actions_are_fenced_unless_they_repeat_a_committed_request() {
    type Request = fn(&mut Scenario, RequestId, &[Fence]) -> Result<Timestamp>;
    let delete_span: Request = |sim, id, fences| {
        let span = KeySpan::prefix(key(""));
        Ok(sim.run(sim.router().delete_range_atomically(id, span, 0, fences, sim.deadline()))?.timestamp)
    };
    let execute: Request = |sim, id, fences| {
        Ok(sim.run(sim.coordinator().execute(id, &[Action::Write(key("a"), None)], fences, sim.deadline()))?.at)
    };
    let sim = &mut Scenario::new();
    sim.write(&["a", "x"], "");
    for delete in [delete_span, execute] {
        let ((holder, fence), id) = (hold(sim, LOCK), sim.id());
        let fences = [fence];
        let at = delete(sim, id, &fences).unwrap();
        assert_eq!(sim.read("a"), None);
        sim.release(LOCK, holder);
        sim.write(&["a"], "kept");
        assert_eq!(delete(sim, id, &fences), Ok(at));
        assert_matches!(delete(sim, sim.id(), &fences), Err(Kv(KvError::Fenced(_))));
        assert_eq!(sim.read("a"), Some(bytes("kept")));
    }
}

#[test]
fn each_fence_of_a_write_needs_the_exact_token() {
    let sim = &mut Scenario::new();
    let ((_, first), (_, second), write) = (hold(sim, "first"), hold(sim, "second"), Write::Delete { key: key("a") });
    for token in [second.token.prev(), second.token.next(), second.token.plus(HOUR)] {
        let wrong = Fence::of_lock("second", token);
        assert_eq!(write_if(sim, sim.id(), &write, &[first.clone(), wrong.clone()]), Err(Kv(KvError::Fenced(wrong))));
    }
    write_if(sim, sim.id(), &write, &[first, second]).unwrap();
}

#[test]
fn an_open_transaction_is_fenced_at_every_isolation_level_even_if_it_only_reads() {
    let sim = &mut Scenario::new();
    for (isolation, writes) in LEVELS.into_iter().flat_map(|level| [(level, true), (level, false)]) {
        let (holder, fence) = hold(sim, LOCK);
        let mut txn = sim.router().begin(TxnOptions { isolation, ..TxnOptions::default() }).unwrap();
        txn.fence(fence.clone()).unwrap();
        sim.ok(txn.get(key("a"), Wait::Block, sim.deadline()));
        if writes {
            sim.write_in(&mut txn, "a", "stale");
        }
        sim.close(holder.session);
        assert_eq!(sim.run(txn.commit(sim.deadline())), Err(KvError::Fenced(fence)), "{isolation:?}");
        assert_eq!(sim.read("a"), None);
    }
}

/// Pauses a fenced write after each of its steps, which includes the time between its check and its commit.
#[test]
fn a_paused_write_is_either_visible_to_the_next_holder_or_fenced() {
    for config in commit_paths() {
        let sim = &mut Scenario::with_txn_config(config);
        let (mut holder, mut fence) = hold(sim, LOCK);
        for isolation in LEVELS.map(Some).into_iter().chain([None]) {
            for steps in 0.. {
                let mut write = Box::pin(write_token(sim.router(), isolation, fence.clone()));
                if let Some(result) = (0..steps).find_map(|_| sim.step(&mut write, sim.deadline())) {
                    result.unwrap();
                    sim.write(&["a"], "");
                    break;
                }
                let written = Some(bytes(&fence.token.to_string()));
                sim.release(LOCK, holder);
                (holder, fence) = hold(sim, LOCK);
                let seen = sim.ok(sim.router().get_at(key("a"), fence.token, sim.deadline())).row.map(|row| row.value);
                let case = format!("{isolation:?} after {steps} steps with {config:?}");
                match sim.run(write) {
                    Ok(at) => assert!(at < fence.token && seen == written, "{case}"),
                    Err(Kv(KvError::Fenced(_))) => assert_ne!(seen, written, "{case}"),
                    Err(error) => panic!("{case}: {error}"),
                }
                assert_eq!(sim.read("a"), seen, "{case}");
            }
        }
    }
}
