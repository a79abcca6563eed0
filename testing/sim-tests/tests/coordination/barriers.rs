//! Barriers and double barriers.

use std::time::Duration;

use flotilla_coordination::CoordinationError::{Invalid, SessionExpired};
use flotilla_coordination::{Result, SessionId};
use flotilla_types::keys;

use super::harness::{HOUR, SECOND, Scenario, TIMEOUT, name};

const BARRIER: &str = "barrier";

fn raise(sim: &mut Scenario, session: Option<SessionId>) -> bool {
    sim.ok(sim.coordinator().raise_barrier(sim.id(), &name(BARRIER), session, sim.deadline()))
}

fn lower(sim: &mut Scenario) {
    sim.ok(sim.coordinator().lower_barrier(sim.id(), &name(BARRIER), sim.deadline()));
}

fn wait(sim: &Scenario, time: Duration) -> impl Future<Output = Result<bool>> + use<> {
    let (coordinator, until) = (sim.coordinator(), sim.now() + time);
    async move { coordinator.wait_for_barrier(&name(BARRIER), None, until, until + TIMEOUT).await.map(|done| done.0) }
}

fn enter(sim: &Scenario, session: SessionId, size: u32) -> impl Future<Output = Result<bool>> + use<> {
    let (coordinator, id, until) = (sim.coordinator(), sim.id(), sim.deadline());
    async move { coordinator.enter_barrier(id, &name(BARRIER), session, size, until, until + TIMEOUT).await }
}

fn leave(sim: &Scenario, session: SessionId) -> impl Future<Output = Result<bool>> + use<> {
    let (coordinator, id, until) = (sim.coordinator(), sim.id(), sim.deadline());
    async move { coordinator.leave_barrier(id, &name(BARRIER), session, until, until + TIMEOUT).await }
}

#[test]
fn a_barrier_blocks_until_it_is_lowered_however_briefly() {
    let sim = &mut Scenario::new();
    assert!(sim.ok(wait(sim, Duration::ZERO)));
    assert!(raise(sim, None));
    let waiter = sim.waiting(wait(sim, TIMEOUT));
    assert!(!raise(sim, None));
    let waiter = sim.waiting(waiter);
    lower(sim);
    assert!(raise(sim, None));
    assert!(!sim.ok(wait(sim, SECOND)));
    assert!(sim.ok(waiter));
}

#[test]
fn a_continued_wait_notices_a_barrier_that_was_lowered_between_its_requests() {
    let sim = &mut Scenario::new();
    let poll = |sim: &mut Scenario, since| {
        sim.ok(sim.coordinator().wait_for_barrier(&name(BARRIER), since, Duration::ZERO, sim.deadline()))
    };
    assert!(raise(sim, None));
    let (passed, since) = poll(sim, None);
    assert!(!passed && !raise(sim, None));
    assert_eq!(poll(sim, Some(since)), (false, since));
    lower(sim);
    assert!(raise(sim, None));
    assert!(poll(sim, Some(since)).0 && !poll(sim, None).0);
}

#[test]
fn a_barrier_is_lowered_when_the_session_that_raised_it_last_ends() {
    let sim = &mut Scenario::new();
    let (earlier, last) = (sim.session(HOUR), sim.session(3 * SECOND));
    raise(sim, Some(earlier));
    lower(sim);
    raise(sim, Some(last));
    sim.close(earlier);
    let waiter = sim.waiting(wait(sim, TIMEOUT));
    assert!(sim.ok(waiter));
}

#[test]
fn participants_enter_and_leave_a_double_barrier_together_in_each_round() {
    let sim = &mut Scenario::new();
    let [a, b, c] = [(); 3].map(|()| sim.session(HOUR));
    for _ in 0..2 {
        // A repeated request does not count as another participant.
        let entering = [a, a, b].map(|session| sim.waiting(enter(sim, session, 3)));
        assert_matches!(sim.run(enter(sim, c, 2)), Err(Invalid(_)));
        assert!(sim.ok(enter(sim, c, 3)));
        assert_eq!(entering.map(|request| sim.ok(request)), [true; 3]);
        let leaving = [c, c, a].map(|session| sim.waiting(leave(sim, session)));
        assert!(sim.ok(leave(sim, b)));
        assert_eq!(leaving.map(|request| sim.ok(request)), [true; 3]);
    }
    assert_eq!(sim.scan(keys::coordination(&[b"session/owns/"])).rows, []);
}

#[test]
fn a_slow_participant_and_a_latecomer_do_not_mix_rounds() {
    let sim = &mut Scenario::new();
    let [slow, fast, late] = [(); 3].map(|()| sim.session(HOUR));
    let slow_enters = sim.waiting(enter(sim, slow, 2));
    assert!(sim.ok(enter(sim, fast, 2)));
    let fast_leaves = sim.waiting(leave(sim, fast));
    let late_enters = sim.waiting(enter(sim, late, 2));
    assert!(sim.ok(slow_enters) && sim.ok(leave(sim, slow)));
    let late_enters = sim.waiting(late_enters);
    assert!(sim.ok(enter(sim, slow, 2)) && sim.ok(late_enters));
    assert!(sim.ok(fast_leaves), "the first round has ended, although the second one is running");
}

#[test]
fn a_participant_that_dies_or_gives_up_before_the_start_is_not_counted() {
    let sim = &mut Scenario::new();
    let [dead, impatient, a, b, c] = [(); 5].map(|()| sim.session(HOUR));
    let [first, ended] = [a, dead].map(|session| sim.waiting(enter(sim, session, 3)));
    sim.close(dead);
    assert_eq!(sim.run(ended), Err(SessionExpired(dead)));
    drop(sim.waiting(enter(sim, impatient, 3)));
    assert!(sim.ok(leave(sim, impatient)));
    let second = sim.waiting(enter(sim, b, 3));
    assert!(sim.ok(enter(sim, c, 3)) && sim.ok(first) && sim.ok(second));
}

#[test]
fn a_participant_that_dies_during_a_round_counts_as_having_left() {
    let sim = &mut Scenario::new();
    let (dead, live) = (sim.session(3 * SECOND), sim.session(HOUR));
    drop(sim.waiting(enter(sim, dead, 2)));
    assert!(sim.ok(enter(sim, live, 2)));
    let leaving = sim.waiting(leave(sim, live));
    assert!(sim.ok(leaving));
}

#[test]
fn latecomers_to_a_double_barrier_are_queued_for_the_next_rounds_in_order() {
    let sim = &mut Scenario::new();
    let [running, gives_up, first, second] = [(); 4].map(|()| sim.session(HOUR));
    assert!(sim.ok(enter(sim, running, 1)));
    let [_, first_enters, second_enters] = [gives_up, first, second].map(|session| sim.waiting(enter(sim, session, 1)));
    assert!(sim.ok(leave(sim, gives_up)) && sim.ok(leave(sim, running)) && sim.ok(first_enters));
    let second_enters = sim.waiting(second_enters);
    sim.close(first);
    assert!(sim.ok(second_enters));
}
