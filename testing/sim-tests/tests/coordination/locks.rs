//! Locks and elections.

use std::time::Duration;

use flotilla_coordination::CoordinationError::{Fenced, Kv, SessionExpired};
use flotilla_coordination::{Acquired, Candidate, Holder, SessionId, WriteConditions};
use flotilla_kv::KvError;
use flotilla_types::{RequestId, keys};

use super::harness::{HOUR, SECOND, Scenario, TIMEOUT, bytes, commit_paths, key, name, puts};

const LOCK: &str = "lock";

#[track_caller]
fn join_queue(sim: &mut Scenario, candidate: Candidate) {
    assert_eq!(sim.ok(sim.acquire(LOCK, candidate, Some(Duration::ZERO))), Acquired::Waiting);
}

/// Returns the holder's session and the number of waiters.
fn state(sim: &mut Scenario) -> (Option<SessionId>, usize) {
    let state = sim.ok(sim.coordinator().observe_lock(&name(LOCK), sim.deadline())).state().unwrap();
    (state.holder.map(|holder| holder.session), state.waiters)
}

#[test]
fn a_lock_is_granted_in_request_order_with_increasing_tokens() {
    for config in commit_paths() {
        let sim = &mut Scenario::with_txn_config(config);
        let [mut holder, a, b, c] = [(); 4].map(|()| sim.candidate());
        let mut token = sim.hold(LOCK, holder);
        let waiters = [c, a, b].map(|waiter| (waiter, sim.waiting(sim.acquire(LOCK, waiter, Some(TIMEOUT)))));
        assert_eq!(sim.hold(LOCK, holder), token, "waiters must not change the token");
        for (waiter, request) in waiters {
            let request = sim.waiting(request);
            assert!(sim.release(LOCK, holder));
            let Acquired::Held(next) = sim.ok(request) else { panic!("the first waiter did not get the lock") };
            assert!(next > token);
            (holder, token) = (waiter, next);
        }
        assert!(sim.release(LOCK, holder));
        for prefix in [&b"lock/"[..], b"session/owns/"] {
            assert_eq!(sim.scan(keys::coordination(&[prefix])).rows, []);
        }
    }
}

#[test]
fn a_waiter_keeps_its_position_after_the_loss_of_its_gateway_and_of_the_leader() {
    let sim = &mut Scenario::new();
    let [holder, first, second] = [(); 3].map(|()| sim.candidate());
    sim.hold(LOCK, holder);
    let _interrupted = sim.waiting(sim.acquire(LOCK, first, Some(TIMEOUT)));
    sim.lose_gateway();
    join_queue(sim, second);
    let repeated = sim.waiting(sim.acquire(LOCK, first, Some(TIMEOUT)));
    sim.crash_leader(&keys::COORDINATION, HOUR);
    sim.release(LOCK, holder);
    assert_matches!(sim.ok(repeated), Acquired::Held(_));
    assert_eq!(state(sim), (Some(first.session), 1));
}

#[test]
fn an_attempt_without_a_wait_leaves_nothing_behind() {
    let sim = &mut Scenario::new();
    let [holder, other] = [(); 2].map(|()| sim.candidate());
    assert_matches!(sim.ok(sim.acquire(LOCK, holder, None)), Acquired::Held(_));
    assert_eq!(sim.ok(sim.acquire(LOCK, other, None)), Acquired::Busy);
    sim.release(LOCK, holder);
    assert_eq!(state(sim), (None, 0));
    assert_eq!(sim.count("pushes completed"), 0, "the release had to remove the row locks of the attempt");
}

#[test]
fn candidates_of_one_session_exclude_each_other_only_with_ids() {
    let sim = &mut Scenario::new();
    let first = sim.candidate();
    sim.hold(LOCK, first);
    join_queue(sim, Candidate { id: Some(sim.id()), ..first });
    let whole_session = Candidate { id: None, ..first };
    let token = sim.hold("other", whole_session);
    assert_eq!(sim.hold("other", whole_session), token);
    assert!(sim.release("other", whole_session));
    assert!(sim.hold("other", whole_session) > token);
    sim.close(first.session);
    assert_eq!(sim.scan(keys::COORDINATION).rows, []);
}

#[test]
fn a_request_that_arrives_after_its_release_does_not_acquire_the_lock() {
    for config in commit_paths() {
        let sim = &mut Scenario::with_txn_config(config);
        for is_duplicate in [true, false] {
            let candidate = sim.candidate();
            if is_duplicate {
                sim.hold(LOCK, candidate);
            }
            assert_eq!(sim.release(LOCK, candidate), is_duplicate);
            assert_matches!(sim.run(sim.acquire(LOCK, candidate, Some(SECOND))), Err(Fenced(_)));
            assert_eq!(state(sim), (None, 0));
            assert!(!sim.release(LOCK, candidate));
        }
    }
}

/// A lock may be held for longer than request ids are deduplicated, and its release may then be repeated.
#[test]
fn a_release_accepts_an_id_that_is_too_old_to_deduplicate() {
    let sim = &mut Scenario::new();
    let candidate = Candidate { id: Some(RequestId::new(0, 1, 1)), ..sim.candidate() };
    assert!(!sim.release(LOCK, candidate));
}

#[test]
fn a_waiter_leaves_the_queue_when_it_releases_or_its_session_ends() {
    let sim = &mut Scenario::new();
    let [holder, released, closed, last] = [(); 4].map(|()| sim.candidate());
    sim.hold(LOCK, holder);
    let [first, second] = [released, closed].map(|waiter| sim.waiting(sim.acquire(LOCK, waiter, Some(TIMEOUT))));
    join_queue(sim, last);
    assert!(sim.release(LOCK, released));
    assert_matches!(sim.run(first), Err(Fenced(_)));
    sim.close(closed.session);
    assert_matches!(sim.run(second), Err(SessionExpired(_)));
    assert_matches!(sim.run(sim.acquire("free", closed, None)), Err(SessionExpired(_)));
    sim.release(LOCK, holder);
    assert_eq!(state(sim), (Some(last.session), 0));
}

#[test]
fn a_closed_session_does_not_pass_its_lock_to_its_own_waiters() {
    let sim = &mut Scenario::new();
    let [holder, other] = [(); 2].map(|()| sim.candidate());
    sim.hold(LOCK, holder);
    let siblings = [(); 2].map(|()| Candidate { id: Some(sim.id()), ..holder });
    let waits = siblings.map(|waiter| sim.waiting(sim.acquire(LOCK, waiter, Some(TIMEOUT))));
    join_queue(sim, other);
    sim.close(holder.session);
    for wait in waits {
        assert_matches!(sim.run(wait), Err(SessionExpired(_)));
    }
    assert_eq!(state(sim), (Some(other.session), 0));
}

#[test]
fn an_expired_holder_loses_its_keys_before_the_next_one_gets_the_lock() {
    let sim = &mut Scenario::new();
    let (session, next) = (sim.session(2 * SECOND), sim.candidate());
    sim.hold(LOCK, Candidate { session, id: None });
    let owned = WriteConditions { session: Some(session), fences: Vec::new() };
    sim.ok(sim.coordinator().transact_if(sim.id(), &puts(&["a"], ""), &owned, sim.deadline()));
    let token = sim.hold(LOCK, next);
    assert_eq!(sim.ok(sim.router().get_at(key("a"), token, sim.deadline())).row, None);
}

#[test]
fn an_observer_follows_the_leader_of_an_election_and_its_value() {
    let sim = &mut Scenario::new();
    let (coordinator, election, [first, second]) = (sim.coordinator(), name(LOCK), [(); 2].map(|()| sim.candidate()));
    let leader = |candidate: Candidate, token, value| Holder { session: candidate.session, token, value: bytes(value) };
    let mut observer = sim.ok(coordinator.observe_lock(&election, sim.deadline()));
    let token = sim.hold(LOCK, first);
    assert_eq!(sim.ok(observer.next()).holder, Some(leader(first, token, "initial")));
    join_queue(sim, second);
    let change = sim.waiting(observer.next());
    sim.ok(coordinator.proclaim(sim.id(), &election, token, &bytes("moved"), sim.deadline()));
    assert_eq!(sim.ok(change).holder, Some(leader(first, token, "moved")));

    sim.close(first.session);
    let stale = sim.run(coordinator.proclaim(sim.id(), &election, token, &bytes("stale"), sim.deadline()));
    assert_matches!(stale, Err(Kv(KvError::Fenced(_))));
    assert_eq!(sim.ok(observer.next()).holder, Some(leader(second, sim.hold(LOCK, second), "initial")));
    sim.release(LOCK, second);
    assert_eq!(sim.ok(observer.next()).holder, None);
}
