//! At most one of the transactions from `Router::begin_once` commits for each request id, and so a delayed
//! duplicate of a coordination request does not undo a later one.

use std::time::Duration;

use flotilla_coordination::CoordinationError::{Fenced, Kv, MemberExists};
use flotilla_coordination::{Action, Member};
use flotilla_kv::KvError;
use flotilla_types::RequestId;
use futures::future::join_all;

use super::harness::{GATEWAY, HOUR, OTHER_GATEWAY, Scenario, bytes, commit_paths, key, name};

/// The anchor is in the range of `b` and `c`, so only the attempts that write those can commit in one phase.
#[test]
fn one_of_two_concurrent_attempts_commits_even_if_they_write_different_keys() {
    for config in commit_paths() {
        let sim = &mut Scenario::with_txn_config(config);
        for names in [["b", "c"], ["b", "x"], ["x", "y"]] {
            let (id, value) = (sim.id(), names.concat());
            let attempts = [(GATEWAY, names[0]), (OTHER_GATEWAY, names[1])].map(|(gateway, name)| {
                sim.gateway = gateway;
                let mut txn = sim.router().begin_once(id, key("a")).unwrap();
                sim.write_in(&mut txn, name, &value);
                txn.commit(sim.deadline())
            });
            assert_eq!(sim.ok(sim.router().committed_at(id, &key("a"), sim.deadline())), None);
            let results = sim.run(join_all(attempts));
            let at = sim.ok(sim.router().committed_at(id, &key("a"), sim.deadline())).unwrap();
            let duplicate = Err(KvError::AlreadyCommitted { at, succeeded: None });
            assert!(results.contains(&duplicate) && results.iter().any(Result::is_ok), "{results:?} with {config:?}");
            for (name, result) in names.into_iter().zip(results) {
                assert_eq!(sim.read(name) == Some(bytes(&value)), result.is_ok());
            }
        }
    }
}

#[test]
fn a_retry_after_a_split_and_a_failover_writes_nothing() {
    let sim = &mut Scenario::new();
    let (id, actions) = (sim.id(), ["k", "b"].map(|name| Action::Write(key(name), Some(bytes("request")))));
    let first = sim.execute_as(id, &actions).unwrap();
    sim.write(&["b", "k"], "later");
    assert!(sim.split(&key("f")));
    sim.read("k");
    sim.crash_leader(&key("k"), HOUR);
    assert_eq!(sim.execute_as(id, &actions), Ok(first));
    assert_eq!(["b", "k"].map(|name| sim.read(name).unwrap()), ["later", "later"]);
}

#[test]
fn a_request_whose_id_is_too_old_to_deduplicate_is_ambiguous() {
    let sim = &mut Scenario::new();
    for names in [["a", "b"], ["a", "x"]] {
        let actions = names.map(|name| Action::Write(key(name), Some(bytes(""))));
        assert_matches!(sim.execute_as(RequestId::new(0, 1, 1), &actions), Err(Kv(KvError::Ambiguous { .. })));
        assert_eq!(sim.read("a"), None);
    }
}

#[test]
fn a_delayed_duplicate_of_a_barrier_request_changes_nothing() {
    for config in commit_paths() {
        let sim = &mut Scenario::with_txn_config(config);
        let (coordinator, barrier, deadline) = (sim.coordinator(), name("b"), sim.deadline());
        let [raise, raise_again, lower, lower_again, last] = [(); 5].map(|()| sim.id());
        let is_lowered =
            |sim: &mut Scenario| sim.ok(coordinator.wait_for_barrier(&barrier, None, Duration::ZERO, deadline)).0;
        for _ in 0..2 {
            assert!(sim.ok(coordinator.raise_barrier(raise, &barrier, None, deadline)));
            assert!(!sim.ok(coordinator.raise_barrier(raise_again, &barrier, None, deadline)), "{config:?}");
            sim.ok(coordinator.lower_barrier(lower, &barrier, deadline));
            sim.ok(coordinator.lower_barrier(lower_again, &barrier, deadline));
        }
        assert!(is_lowered(sim) && sim.ok(coordinator.raise_barrier(last, &barrier, None, deadline)));
        sim.ok(coordinator.lower_barrier(lower_again, &barrier, deadline));
        assert!(!is_lowered(sim));

        let (session, [absent, enter, leave, last]) = (sim.session(HOUR), [(); 4].map(|()| sim.id()));
        let enter_as = |id| coordinator.enter_barrier(id, &barrier, session, 1, Duration::ZERO, deadline);
        let leave_as = |id| coordinator.leave_barrier(id, &barrier, session, Duration::ZERO, deadline);
        assert!(sim.ok(leave_as(absent)) && sim.ok(enter_as(enter)) && sim.ok(leave_as(leave)));
        assert_matches!(sim.run(enter_as(enter)), Err(Fenced(_)));
        assert!(sim.ok(enter_as(last)) && sim.ok(leave_as(absent)) && sim.ok(leave_as(leave)));
        assert!(sim.ok(enter_as(last)), "the session is still inside");
    }
}

#[test]
fn a_delayed_duplicate_of_a_group_request_changes_nothing() {
    let sim = &mut Scenario::new();
    let [a, b] = [(); 2].map(|()| Member { name: name("m"), session: sim.session(HOUR), value: bytes("") });
    let (coordinator, group, deadline) = (sim.coordinator(), name("g"), sim.deadline());
    let members = |sim: &mut Scenario| sim.ok(coordinator.observe_group(&group, deadline)).members().unwrap().0;
    let [absent, join, rejected, leave, last] = [(); 5].map(|()| sim.id());
    let leave_as = |id| coordinator.leave_group(id, &group, &a.name, a.session, deadline);
    sim.ok(leave_as(absent));
    let joined_at = sim.ok(coordinator.join_group(join, &group, &a, deadline));
    assert_matches!(sim.run(coordinator.join_group(rejected, &group, &b, deadline)), Err(MemberExists { .. }));
    sim.ok(leave_as(leave));
    assert_eq!(sim.ok(coordinator.join_group(join, &group, &a, deadline)), joined_at);
    assert_matches!(sim.run(coordinator.join_group(rejected, &group, &b, deadline)), Err(MemberExists { .. }));
    assert_eq!(members(sim), []);
    sim.ok(coordinator.join_group(last, &group, &a, deadline));
    sim.ok(leave_as(absent));
    sim.ok(leave_as(leave));
    assert_eq!(members(sim), std::slice::from_ref(&a));
}

#[test]
fn a_delayed_duplicate_of_a_proclaim_or_a_subscription_request_changes_nothing() {
    let sim = &mut Scenario::new();
    let (coordinator, both, deadline, candidate) = (sim.coordinator(), name("n"), sim.deadline(), sim.candidate());
    let (token, [old, new]) = (sim.hold("n", candidate), ["old", "new"].map(bytes));
    let [first, second, subscribe, unsubscribe, last] = [(); 5].map(|()| sim.id());
    let proclaimed_at = sim.ok(coordinator.proclaim(first, &both, token, &old, deadline));
    sim.ok(coordinator.proclaim(second, &both, token, &new, deadline));
    assert_eq!(sim.ok(coordinator.proclaim(first, &both, token, &old, deadline)), proclaimed_at);
    assert_eq!(sim.ok(coordinator.observe_lock(&both, deadline)).state().unwrap().holder.unwrap().value, new);
    sim.release("n", candidate);
    assert_eq!(sim.ok(coordinator.proclaim(first, &both, token, &old, deadline)), proclaimed_at);

    let subscriptions = |sim: &mut Scenario| sim.ok(coordinator.topic_state(&both, deadline)).cursors.len();
    let cursor = sim.ok(coordinator.subscribe(subscribe, &both, &both, deadline));
    sim.execute(&[Action::Publish(both.clone(), vec![bytes("")])]).unwrap();
    sim.ok(coordinator.unsubscribe(unsubscribe, &both, &both, deadline));
    assert_eq!((sim.ok(coordinator.subscribe(subscribe, &both, &both, deadline)), subscriptions(sim)), (cursor, 0));
    assert_eq!(sim.ok(coordinator.subscribe(last, &both, &both, deadline)), cursor + 1);
    sim.ok(coordinator.unsubscribe(unsubscribe, &both, &both, deadline));
    assert_eq!(subscriptions(sim), 1);
}
