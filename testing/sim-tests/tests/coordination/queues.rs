//! Work queues.

use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::CoordinationError::{Fenced, Kv};
use flotilla_coordination::{
    Action, Claim, ClaimedTask, DeadLetter, Name, NewTask, QueueStats, Result, Retry, ScheduledTasks, TaskId,
};
use flotilla_kv::{KvError, Txn, TxnOptions};
use flotilla_types::{Isolation, keys};
use futures::future::try_join_all;

use super::harness::{GATEWAY, HOUR, OTHER_GATEWAY, SECOND, Scenario, TIMEOUT, bytes, commit_paths, key, name};

fn queue() -> Name {
    name("jobs")
}

fn task(payload: &str) -> NewTask {
    NewTask { payload: bytes(payload), delay: Duration::ZERO, attempts_max: 5 }
}

fn enqueue(sim: &mut Scenario, tasks: &[NewTask]) -> Vec<TaskId> {
    sim.execute(&[Action::Enqueue(queue(), tasks.to_vec())]).unwrap().tasks
}

/// Returns an open transaction that has executed `action`.
fn begin_with(sim: &mut Scenario, options: TxnOptions, action: Action) -> (Txn, ScheduledTasks) {
    let (mut txn, mut scheduled) = (sim.router().begin(options).unwrap(), ScheduledTasks::default());
    sim.ok(sim.coordinator().execute_in(&mut txn, &mut scheduled, &[action], sim.deadline()));
    (txn, scheduled)
}

fn claim_request(
    sim: &Scenario,
    count: usize,
    lease: Duration,
    wait: Duration,
) -> impl Future<Output = Result<Vec<ClaimedTask>>> + use<> {
    let (coordinator, id, until) = (sim.coordinator(), sim.id(), sim.now() + wait);
    async move { coordinator.claim(id, &queue(), count, lease, until, until + TIMEOUT).await }
}

/// Waits for one task.
#[track_caller]
fn claim(sim: &mut Scenario, lease: Duration) -> ClaimedTask {
    sim.ok(claim_request(sim, 1, lease, TIMEOUT)).pop().expect("no task became due")
}

/// Claims up to `count` tasks without waiting, and returns their payloads.
#[track_caller]
fn claim_due(sim: &mut Scenario, count: usize) -> Vec<Bytes> {
    sim.ok(claim_request(sim, count, HOUR, Duration::ZERO)).into_iter().map(|task| task.payload).collect()
}

#[track_caller]
fn assert_nothing_due_for(sim: &mut Scenario, time: Duration) {
    assert_eq!(sim.ok(claim_request(sim, 1, HOUR, time)), []);
}

fn complete(claim: Claim, result: &str) -> [Action; 2] {
    [Action::Complete(queue(), vec![claim]), Action::Write(key("result"), Some(bytes(result)))]
}

fn fail(claim: Claim, retry: Retry) -> [Action; 1] {
    [Action::Fail(queue(), claim, "failed".to_owned(), retry)]
}

fn stats(sim: &mut Scenario) -> QueueStats {
    sim.ok(sim.coordinator().queue_stats(&queue(), sim.deadline()))
}

fn dead_letters(sim: &mut Scenario, after: Option<TaskId>, count: usize) -> Vec<DeadLetter> {
    sim.ok(sim.coordinator().dead_letters(&queue(), after, count, sim.deadline()))
}

#[test]
fn tasks_are_claimed_oldest_first_even_after_a_split_and_a_failover() {
    let sim = &mut Scenario::new();
    enqueue(sim, &["1", "2", "3"].map(task));
    sim.gateway = OTHER_GATEWAY;
    enqueue(sim, &["4", "5"].map(task));
    // The backlog is now older than the distance by which the low mark trails an empty queue.
    sim.run_for(7 * SECOND);
    assert_eq!(claim_due(sim, 2), ["1", "2"]);
    assert!(sim.split(&keys::coordination(&[b"queue/jobs\0head"])));
    sim.crash_leader(&keys::COORDINATION, HOUR);
    assert_eq!(claim_due(sim, 2), ["3", "4"]);
    assert_eq!(claim_due(sim, 2), ["5"]);
    assert_nothing_due_for(sim, Duration::ZERO);
}

#[test]
fn concurrent_workers_on_two_gateways_get_different_tasks() {
    for config in commit_paths() {
        let sim = &mut Scenario::with_txn_config(config);
        let ids = enqueue(sim, &vec![task(""); 21]);
        let workers = [1, 2, 3, 4, 5, 6].map(|count| {
            sim.gateway = [GATEWAY, OTHER_GATEWAY][count % 2];
            claim_request(sim, count, HOUR, TIMEOUT)
        });
        let mut claimed: Vec<_> = sim.ok(try_join_all(workers)).concat().iter().map(|task| task.claim.task).collect();
        claimed.sort();
        assert_eq!(claimed, ids, "{config:?}");
    }
}

#[test]
fn a_gateway_with_a_slow_clock_does_not_report_a_queue_with_a_task_as_empty() {
    let sim = &mut Scenario::new();
    // Any response would advance the gateway's clock, so it must already know the range.
    assert_nothing_due_for(sim, Duration::ZERO);
    sim.step_clock(GATEWAY, -150);
    for _ in 0..3 {
        sim.run_for(13 * SECOND / 10);
        sim.gateway = OTHER_GATEWAY;
        enqueue(sim, &[task("1")]);
        sim.gateway = GATEWAY;
        assert_eq!(claim_due(sim, 1), ["1"]);
    }
}

#[test]
fn a_delayed_task_becomes_due_later_and_blocks_no_other() {
    let sim = &mut Scenario::new();
    enqueue(sim, &[NewTask { delay: 10 * SECOND, ..task("delayed") }, task("1"), task("2"), task("3")]);
    assert_eq!(claim_due(sim, 1), ["1"]);
    assert_eq!(stats(sim), QueueStats { ready: 2, claimed: 1, delayed: 1, ..QueueStats::default() });
    assert_eq!(claim_due(sim, 9), ["2", "3"]);
    assert_nothing_due_for(sim, 9 * SECOND);
    assert_eq!(claim(sim, HOUR).payload, "delayed");
}

#[test]
fn a_task_is_delivered_again_after_its_lease_and_only_the_last_claim_completes_it() {
    let sim = &mut Scenario::new();
    enqueue(sim, &[task("1")]);
    let first = claim(sim, 3 * SECOND).claim;
    assert_nothing_due_for(sim, 2 * SECOND);
    let second = claim(sim, SECOND);
    assert_eq!((second.claim.task, second.attempt), (first.task, 2));
    for stale in [&complete(first, "first")[..], &fail(first, Retry::Never), &[Action::Extend(queue(), first, HOUR)]] {
        assert_matches!(sim.execute(stale), Err(Fenced(_)));
    }
    // A claim outlasts its lease while no other worker takes the task.
    sim.run_for(2 * SECOND);
    sim.execute(&complete(second.claim, "second")).unwrap();
    assert_matches!(sim.execute(&complete(second.claim, "again")), Err(Fenced(_)));
    assert_eq!((sim.read("result"), stats(sim)), (Some(bytes("second")), QueueStats::default()));
}

#[test]
fn an_extension_replaces_the_lease() {
    let sim = &mut Scenario::new();
    enqueue(sim, &[task("1")]);
    let first = claim(sim, SECOND).claim;
    for lease in [HOUR, 4 * SECOND] {
        sim.execute(&[Action::Extend(queue(), first, lease)]).unwrap();
        assert_nothing_due_for(sim, 3 * SECOND);
    }
    assert_eq!(claim(sim, HOUR).attempt, 2);
}

#[test]
fn a_failed_task_is_retried_after_a_doubling_or_a_chosen_delay() {
    let sim = &mut Scenario::new();
    enqueue(sim, &[task("1")]);
    let mut current = claim(sim, HOUR).claim;
    for (retry, delay) in [(Retry::Backoff, 1), (Retry::Backoff, 2), (Retry::Backoff, 4), (Retry::After(SECOND), 1)] {
        sim.execute(&fail(current, retry)).unwrap();
        assert_matches!(sim.execute(&complete(current, "")), Err(Fenced(_)));
        assert_nothing_due_for(sim, delay * SECOND - SECOND / 2);
        current = sim.ok(claim_request(sim, 1, HOUR, SECOND))[0].claim;
    }
}

#[test]
fn a_task_becomes_a_dead_letter_after_its_last_attempt_or_a_permanent_failure() {
    let sim = &mut Scenario::new();
    let once = NewTask { attempts_max: 1, ..task("") };
    let ids = enqueue(sim, &[once.clone(), task(""), once]);
    for retry in [Retry::Backoff, Retry::Never] {
        let claimed = claim(sim, HOUR).claim;
        sim.execute(&fail(claimed, retry)).unwrap();
    }
    let expired = claim(sim, SECOND).claim;
    assert_nothing_due_for(sim, 3 * SECOND);
    assert_matches!(sim.execute(&complete(expired, "")), Err(Fenced(_)));
    assert_eq!(stats(sim), QueueStats { dead: 3, ..QueueStats::default() });
    let letters = [dead_letters(sim, None, 2), dead_letters(sim, Some(ids[1]), 2)].concat();
    let errors: Vec<_> = letters.iter().map(|letter| (letter.task, letter.error.as_str())).collect();
    assert_eq!(errors, [(ids[0], "failed"), (ids[1], "failed"), (ids[2], "the lease of the last attempt ran out")]);
}

#[test]
fn a_requeued_dead_letter_gets_its_attempts_back_but_not_its_old_claim() {
    let sim = &mut Scenario::new();
    let ids = enqueue(sim, &["deleted", "requeued"].map(task));
    let old = [(); 2].map(|()| claim(sim, HOUR).claim);
    sim.execute(&old.map(|claim| fail(claim, Retry::Never)).concat()).unwrap();
    sim.execute(&[Action::DeleteDead(queue(), vec![ids[0]])]).unwrap();
    sim.execute(&[Action::RequeueDead(queue(), ids)]).unwrap();
    let requeued = claim(sim, HOUR);
    assert_eq!((requeued.payload, requeued.attempt), (bytes("requeued"), 1));
    assert_matches!(sim.execute(&complete(old[1], "")), Err(Fenced(_)));
    assert_eq!(stats(sim), QueueStats { claimed: 1, ..QueueStats::default() });
}

#[test]
fn retries_of_an_enqueue_and_of_a_completion_take_effect_once() {
    for config in commit_paths() {
        let sim = &mut Scenario::with_txn_config(config);
        let (enqueue_id, complete_id, add) = (sim.id(), sim.id(), [Action::Enqueue(queue(), vec![task("1")])]);
        let enqueued = sim.execute_as(enqueue_id, &add).unwrap();
        let finish = complete(claim(sim, HOUR).claim, "done");
        let completed = sim.execute_as(complete_id, &finish).unwrap();
        sim.gateway = OTHER_GATEWAY;
        assert_eq!(sim.execute_as(enqueue_id, &add), Ok(enqueued));
        assert_eq!(sim.execute_as(complete_id, &finish), Ok(completed));
        assert_eq!(stats(sim), QueueStats::default());
    }
}

#[test]
fn a_retried_claim_returns_the_same_tasks_until_its_receipt_expires() {
    let sim = &mut Scenario::new();
    let large = "x".repeat(2000);
    enqueue(sim, &["1", large.as_str(), "3", "4"].map(task));
    let (id, queue) = (sim.id(), queue());
    let attempt = |sim: &Scenario| {
        let (coordinator, queue, deadline) = (sim.coordinator(), queue.clone(), sim.deadline());
        async move { coordinator.claim(id, &queue, 2, HOUR, Duration::ZERO, deadline).await }
    };
    let concurrent = [GATEWAY, GATEWAY, OTHER_GATEWAY].map(|gateway| {
        sim.gateway = gateway;
        attempt(sim)
    });
    let results = sim.ok(try_join_all(concurrent));
    let tasks = results[0].clone();
    assert!(results.iter().all(|result| *result == tasks) && tasks[1].payload == large, "{results:?}");
    sim.execute(&complete(tasks[0].claim, "")).unwrap();
    assert_eq!(sim.ok(attempt(sim)), tasks[1..]);

    sim.run_for(185 * SECOND);
    assert_eq!(claim_due(sim, 1), ["3"]);
    assert_eq!(sim.scan(keys::coordination(&[b"queue/jobs\0claim/"])).rows.len(), 1);
    assert_matches!(sim.run(attempt(sim)), Err(Kv(KvError::Ambiguous { .. })));
}

#[test]
fn a_delayed_duplicate_of_a_claim_that_found_no_task_claims_none() {
    let sim = &mut Scenario::new();
    let (coordinator, id) = (sim.coordinator(), sim.id());
    for _ in 0..2 {
        assert_eq!(sim.ok(coordinator.claim(id, &queue(), 1, HOUR, Duration::ZERO, sim.deadline())), []);
        enqueue(sim, &[task("1")]);
    }
    assert_eq!(claim_due(sim, 9), ["1", "1"]);
}

#[test]
fn a_waiting_duplicate_of_a_claim_that_found_no_task_costs_no_attempt() {
    for config in commit_paths() {
        let sim = &mut Scenario::with_txn_config(config);
        // The queue has no head row in the first round.
        for _ in 0..2 {
            let (id, queue, deadline) = (sim.id(), queue(), sim.deadline());
            let [second, first] = [OTHER_GATEWAY, GATEWAY].map(|gateway| {
                sim.gateway = gateway;
                sim.coordinator()
            });
            let duplicate = sim.waiting(first.claim(id, &queue, 1, HOUR, deadline, deadline + TIMEOUT));
            let worker = sim.waiting(claim_request(sim, 1, HOUR, TIMEOUT));
            assert_eq!(sim.ok(second.claim(id, &queue, 1, HOUR, Duration::ZERO, deadline)), []);
            enqueue(sim, &[task("1")]);
            assert_eq!(sim.ok(duplicate), []);
            assert_eq!(sim.ok(worker).iter().map(|task| task.attempt).collect::<Vec<_>>(), [1], "{config:?}");
        }
    }
}

#[test]
fn a_large_payload_follows_its_task_and_is_deleted_with_it() {
    let sim = &mut Scenario::new();
    let large = "x".repeat(2000);
    let ids = enqueue(sim, &[task(&large), task(&large)]);
    for _ in &ids {
        let claimed = claim(sim, HOUR).claim;
        sim.execute(&fail(claimed, Retry::Never)).unwrap();
    }
    assert_eq!(dead_letters(sim, None, 9).iter().filter(|letter| letter.payload == large).count(), 2);
    sim.execute(&[Action::DeleteDead(queue(), vec![ids[0]]), Action::RequeueDead(queue(), vec![ids[1]])]).unwrap();
    let requeued = claim(sim, HOUR);
    assert_eq!(requeued.payload, large);
    sim.execute(&complete(requeued.claim, "")).unwrap();
    assert_eq!(sim.scan(keys::coordination(&[b"queue/jobs\0payload/"])).rows, []);
}

#[test]
fn a_step_with_one_invalid_claim_writes_nothing() {
    let sim = &mut Scenario::new();
    enqueue(sim, &["1", "2"].map(task));
    let claims = vec![claim(sim, HOUR).claim, Claim { number: 9, ..claim(sim, HOUR).claim }];
    let (mut txn, mut scheduled) = begin_with(sim, TxnOptions::default(), Action::Enqueue(queue(), vec![task("3")]));
    let complete = [Action::Complete(queue(), claims)];
    let step = sim.run(sim.coordinator().execute_in(&mut txn, &mut scheduled, &complete, sim.deadline()));
    assert_matches!(step, Err(Fenced(_)));
    sim.ok(txn.commit(sim.deadline()));
    assert_eq!(stats(sim), QueueStats { ready: 1, claimed: 2, ..QueueStats::default() });
}

/// Enqueues and claims other tasks, which moves the start of the scans forward.
fn serve_other_tasks(sim: &mut Scenario, seconds: u32) {
    let until = sim.now() + seconds * SECOND;
    while sim.now() < until {
        sim.run_for(SECOND / 4);
        enqueue(sim, &[task("fast")]);
        assert_eq!(claim_due(sim, 9), ["fast"]);
    }
}

#[test]
fn an_enqueue_is_delivered_however_late_its_transaction_commits() {
    for isolation in [Isolation::ReadCommitted, Isolation::Snapshot, Isolation::Serializable] {
        let sim = &mut Scenario::new();
        for (unbuffered, seconds) in [(false, 2), (true, 2), (false, 12), (true, 12)] {
            let options = TxnOptions { isolation, unbuffered, ..TxnOptions::default() };
            let (mut slow, scheduled) = begin_with(sim, options, Action::Enqueue(queue(), vec![task("slow")]));
            serve_other_tasks(sim, seconds);
            sim.write_in(&mut slow, "k", "v");
            sim.ok(sim.coordinator().prepare_commit(&mut slow, &scheduled, sim.deadline()));
            sim.ok(slow.commit(sim.deadline()));
            assert_eq!(claim_due(sim, 9), ["slow"], "{isolation:?} after {seconds} s");
        }
    }
}

#[test]
fn an_enqueue_fails_if_the_scans_pass_it_during_its_commit() {
    for unbuffered in [false, true] {
        let (sim, options) = (&mut Scenario::new(), TxnOptions { unbuffered, ..TxnOptions::default() });
        let (mut slow, scheduled) = begin_with(sim, options, Action::Enqueue(queue(), vec![task("slow")]));
        sim.ok(sim.coordinator().prepare_commit(&mut slow, &scheduled, sim.deadline()));
        serve_other_tasks(sim, 8);
        assert_matches!(sim.run(slow.commit(sim.deadline())), Err(KvError::RetryTxn { .. }));
    }
}

#[test]
fn a_worker_that_pauses_while_it_completes_a_task_blocks_only_that_task() {
    for unbuffered in [false, true] {
        let sim = &mut Scenario::new();
        enqueue(sim, &[task("paused")]);
        let completion = Action::Complete(queue(), vec![claim(sim, SECOND).claim]);
        let (paused, _) = begin_with(sim, TxnOptions { unbuffered, ..TxnOptions::default() }, completion);
        for _ in 0..4 {
            sim.run_for(2 * SECOND);
            enqueue(sim, &[task("other")]);
            assert_eq!(claim_due(sim, 1), ["other"]);
        }
        assert_nothing_due_for(sim, Duration::ZERO);
        sim.run(paused.rollback());
        assert_eq!(claim(sim, HOUR).payload, "paused");
    }
}

#[test]
fn an_enqueue_wakes_waiting_workers_in_arrival_order() {
    let sim = &mut Scenario::new();
    let [cancelled, workers @ ..] = [(); 4].map(|()| sim.waiting(claim_request(sim, 1, HOUR, TIMEOUT)));
    drop(cancelled);
    sim.gateway = OTHER_GATEWAY;
    for worker in workers {
        sim.run_for(SECOND / 10);
        let ids = enqueue(sim, &[task("")]);
        // Polling would find the task only a second after the previous claim.
        assert_eq!(sim.within(SECOND / 2, worker).unwrap().unwrap()[0].claim.task, ids[0]);
    }
}

/// Processes 100 tasks in each of 40 seconds. The first ten seconds fill the interval that a claim scans.
#[test]
fn the_engine_reads_of_a_claim_do_not_grow_with_the_number_of_finished_tasks() {
    let sim = &mut Scenario::new();
    let reads = [(); 40].map(|()| {
        enqueue(sim, &vec![task(""); 100]);
        let before = sim.engine_reads();
        let claimed = sim.ok(claim_request(sim, 100, 2 * SECOND, Duration::ZERO));
        assert_nothing_due_for(sim, Duration::ZERO);
        let reads = sim.engine_reads() - before;
        assert_eq!(claimed.len(), 100);
        sim.execute(&[Action::Complete(queue(), claimed.iter().map(|task| task.claim).collect())]).unwrap();
        sim.run_for(SECOND);
        reads
    });
    let (early, late): (u64, u64) = (reads[10..15].iter().sum(), reads[35..].iter().sum());
    assert!(early >= 500 && late <= early + early / 4, "engine reads per second: {reads:?}");
    assert_eq!(sim.count("versions garbage-collected"), 0, "the tombstones must still exist");
}
