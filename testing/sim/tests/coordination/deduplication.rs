//! At most one of the transactions from `Router::begin_once` commits for each request id.

use flotilla_coordination::Action;
use flotilla_coordination::CoordinationError::Kv;
use flotilla_kv::KvError;
use flotilla_types::RequestId;
use futures::future::join_all;

use super::harness::{GATEWAY, HOUR, OTHER_GATEWAY, Scenario, bytes, commit_paths, key};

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
