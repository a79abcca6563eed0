//! Publish-subscribe.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::CoordinationError::{Fenced, Invalid, SubscriptionNotFound};
use flotilla_coordination::{Action, Result, ScheduledTasks};
use flotilla_kv::TxnOptions;
use flotilla_types::keys;

use super::harness::{HOUR, OTHER_GATEWAY, SECOND, Scenario, TIMEOUT, bytes, key, name};

const TOPIC: &str = "news";

fn subscribe(sim: &mut Scenario, subscription: &str) -> u64 {
    sim.ok(sim.coordinator().subscribe(sim.id(), &name(TOPIC), &name(subscription), sim.deadline()))
}

fn unsubscribe(sim: &mut Scenario, subscription: &str) {
    sim.ok(sim.coordinator().unsubscribe(sim.id(), &name(TOPIC), &name(subscription), sim.deadline()));
}

fn publish(payloads: &[&str]) -> Action {
    Action::Publish(name(TOPIC), payloads.iter().copied().map(bytes).collect())
}

fn acknowledge(subscription: &str, offsets: Range<u64>) -> Action {
    Action::Acknowledge(name(TOPIC), name(subscription), offsets)
}

/// Returns a request for the offsets and payloads of up to three messages.
fn pull(sim: &Scenario, subscription: &str, wait: Duration) -> impl Future<Output = Result<Vec<(u64, Bytes)>>> + use<> {
    let (coordinator, subscription, until) = (sim.coordinator(), name(subscription), sim.now() + wait);
    async move {
        let messages = coordinator.pull(&name(TOPIC), &subscription, 3, until, until + TIMEOUT).await?;
        Ok(messages.into_iter().map(|message| (message.offset, message.payload)).collect())
    }
}

#[track_caller]
fn assert_pulls(sim: &mut Scenario, subscription: &str, first_offset: u64, payloads: &[&str]) {
    let expected: Vec<_> = (first_offset..).zip(payloads.iter().copied().map(bytes)).collect();
    assert_eq!(sim.ok(pull(sim, subscription, Duration::ZERO)), expected);
}

fn stored_messages(sim: &mut Scenario) -> usize {
    sim.scan(keys::coordination(&[b"topic/news\0message/"])).rows.len()
}

#[test]
fn each_subscription_receives_the_messages_after_its_creation_in_order() {
    let sim = &mut Scenario::new();
    sim.execute(&[publish(&["discarded"])]).unwrap();
    assert_matches!(sim.run(pull(sim, "early", SECOND)), Err(SubscriptionNotFound { .. }));
    assert_eq!((subscribe(sim, "early"), stored_messages(sim)), (0, 0));
    sim.execute(&[publish(&["a", "b"])]).unwrap();
    assert_eq!((subscribe(sim, "early"), subscribe(sim, "late")), (0, 2));
    sim.execute(&[publish(&["c"]), publish(&["d"])]).unwrap();
    assert_pulls(sim, "early", 0, &["a", "b", "c"]);
    assert_pulls(sim, "early", 0, &["a", "b", "c"]);
    sim.execute(&[acknowledge("early", 0..3)]).unwrap();
    assert_pulls(sim, "early", 3, &["d"]);
    assert_pulls(sim, "late", 2, &["c", "d"]);
    let state = sim.ok(sim.coordinator().topic_state(&name(TOPIC), sim.deadline()));
    assert_eq!((state.next_offset, state.cursors["early"], state.cursors["late"]), (4, 3, 2));
}

#[test]
fn a_message_is_published_once_and_its_result_commits_once() {
    let sim = &mut Scenario::new();
    subscribe(sim, "s");
    let process = |result| [acknowledge("s", 0..1), Action::Write(key("result"), Some(bytes(result)))];
    for actions in [&[publish(&["a", "b"])][..], &process("first")] {
        let id = sim.id();
        let first = sim.execute_as(id, actions).unwrap();
        assert_eq!(sim.execute_as(id, actions), Ok(first));
    }
    assert_matches!(sim.execute(&process("second")), Err(Fenced(_)));
    assert_matches!(sim.execute(&[acknowledge("s", 1..3)]), Err(Invalid(_)));
    assert_eq!(sim.read("result"), Some(bytes("first")));
    assert_pulls(sim, "s", 1, &["b"]);
}

#[test]
fn a_waiting_pull_receives_only_committed_messages_without_a_gap() {
    let sim = &mut Scenario::new();
    subscribe(sim, "s");
    let waiting = sim.waiting(pull(sim, "s", TIMEOUT));
    sim.gateway = OTHER_GATEWAY;
    let (coordinator, second) = (sim.coordinator(), [publish(&["committed"])]);
    let mut txn = sim.router().begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).unwrap();
    sim.ok(coordinator.execute_in(
        &mut txn,
        &mut ScheduledTasks::default(),
        &[publish(&["rolled back"])],
        sim.deadline(),
    ));
    let blocked = sim.waiting(coordinator.execute(sim.id(), &second, &[], sim.deadline()));
    let waiting = sim.waiting(waiting);
    sim.run(txn.rollback());
    sim.ok(blocked);
    assert_eq!(sim.ok(waiting), [(0, bytes("committed"))]);
}

#[test]
fn a_cursor_outlasts_the_gc_ttl_its_gateway_and_the_leader() {
    let sim = &mut Scenario::with_short_gc_ttl();
    subscribe(sim, "s");
    let published_at = sim.execute(&[publish(&["a", "b", "c"])]).unwrap().at;
    sim.execute(&[acknowledge("s", 0..1)]).unwrap();
    sim.wait_for_gc(&keys::COORDINATION, published_at);
    sim.lose_gateway();
    sim.crash_leader(&keys::COORDINATION, HOUR);
    assert_pulls(sim, "s", 1, &["b", "c"]);
}

#[test]
fn a_message_is_deleted_when_no_subscription_needs_it() {
    let sim = &mut Scenario::new();
    assert_eq!(["fast", "slow"].map(|subscription| subscribe(sim, subscription)), [0, 0]);
    // The slow subscription holds back more messages than one transaction deletes.
    for _ in 0..3 {
        sim.execute(&[publish(&[""; 700])]).unwrap();
    }
    sim.execute(&[acknowledge("fast", 0..2090)]).unwrap();
    assert_eq!(stored_messages(sim), 2100);
    sim.execute(&[acknowledge("slow", 0..5)]).unwrap();
    assert_eq!(stored_messages(sim), 2095);
    unsubscribe(sim, "slow");
    assert_eq!(stored_messages(sim), 10);
    unsubscribe(sim, "fast");
    sim.execute(&[publish(&["discarded"])]).unwrap();
    assert_eq!((stored_messages(sim), subscribe(sim, "fast")), (0, 2100));
}
