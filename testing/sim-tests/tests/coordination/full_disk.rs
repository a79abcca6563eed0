//! What clients can and cannot do while all disks are below the watermark.

use std::time::Duration;

use flotilla_coordination::CoordinationError::Kv;
use flotilla_coordination::{Action, Member, NewTask, QueueStats, Retry, ScheduledTasks};
use flotilla_kv::{KvError, ProtectRequest, TxnOptions};
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{Control, JobState, Jobs, NewJob};
use flotilla_system::records;
use flotilla_system::settings::{self, Assignment};
use flotilla_types::{Purpose, StoreId, Write, keys};

use super::harness::{GATEWAY, HOUR, SECOND, Scenario, bytes, key, name};

const PLENTY: Option<u64> = Some(1 << 30);

macro_rules! assert_disk_full {
    ($result:expr) => {
        assert_matches!($result, Err(Kv(KvError::DiskFull { over_quota: false, .. })))
    };
}

#[test]
fn full_disk_keeps_sessions_alive_and_hands_locks_over() {
    let sim = &mut Scenario::new();
    let (coordinator, [leader, second, third]) = (sim.coordinator(), [(); 3].map(|()| sim.candidate()));
    let (brief, abandoned) = (sim.session(3 * SECOND), sim.session(3 * SECOND));
    sim.hold("l", leader);
    let waiters = [second, third].map(|candidate| sim.waiting(sim.acquire("l", candidate, Some(HOUR))));
    let member = Member { name: name("m"), session: brief, value: bytes("") };
    sim.ok(coordinator.join_group(sim.id(), &name("g"), &member, sim.deadline()));
    sim.ok(coordinator.raise_barrier(sim.id(), &name("b"), Some(abandoned), sim.deadline()));
    for session in [brief, second.session] {
        sim.ok(coordinator.enter_barrier(sim.id(), &name("d"), session, 2, Duration::ZERO, sim.deadline()));
    }
    drop(waiters);

    sim.fill_disks(PLENTY);
    for _ in 0..12 {
        sim.ok(coordinator.keep_alive(brief, sim.deadline()));
        sim.run_for(SECOND);
    }
    let (passed, _) = sim.ok(coordinator.wait_for_barrier(&name("b"), None, Duration::ZERO, sim.deadline()));
    assert!(passed, "its session expires");
    sim.ok(coordinator.leave_barrier(sim.id(), &name("d"), brief, Duration::ZERO, sim.deadline()));
    sim.ok(coordinator.leave_group(sim.id(), &name("g"), &member.name, brief, sim.deadline()));
    assert!(sim.release("l", leader));
    sim.hold("l", second);
    sim.close(second.session);
    sim.hold("l", third);
    assert_disk_full!(sim.run(coordinator.create_session(sim.id(), HOUR, sim.deadline())));
    assert_disk_full!(sim.run(sim.acquire("new", third, None)));
}

#[test]
fn full_disk_lets_queues_and_topics_drain_but_not_grow() {
    let sim = &mut Scenario::new();
    let (coordinator, both) = (sim.coordinator(), name("n"));
    let task = NewTask { payload: vec![7; 100_000].into(), delay: Duration::ZERO, attempts_max: 1 };
    let add = [Action::Enqueue(both.clone(), vec![task; 2]), Action::Publish(both.clone(), vec![bytes(""); 3])];
    let first = sim.ok(coordinator.subscribe(sim.id(), &both, &both, sim.deadline()));
    sim.execute(&add).unwrap();

    // The quota is smaller than one payload.
    sim.fill_disks(Some(8 * 50_000));
    for action in add {
        assert_disk_full!(sim.execute(&[action]));
    }
    let tasks = sim.ok(coordinator.claim(sim.id(), &both, 2, HOUR, Duration::ZERO, sim.deadline()));
    let (complete, result) = (Action::Complete(both.clone(), vec![tasks[0].claim]), Some(bytes("result")));
    assert_disk_full!(sim.execute(&[complete.clone(), Action::Write(key("k"), result)]));
    for action in [
        Action::Extend(both.clone(), tasks[0].claim, HOUR),
        complete,
        Action::Fail(both.clone(), tasks[1].claim, "failed".to_owned(), Retry::Never),
        Action::DeleteDead(both.clone(), vec![tasks[1].claim.task]),
        Action::Acknowledge(both.clone(), both.clone(), first..first + 1),
    ] {
        sim.execute(&[action]).unwrap();
    }
    assert_eq!(sim.ok(coordinator.queue_stats(&both, sim.deadline())), QueueStats::default());

    // An acknowledgement does not take the other writes of its transaction with it, before or after the step.
    let acknowledge = [Action::Acknowledge(both.clone(), both.clone(), first + 1..first + 2)];
    for steps in [&["put", "acknowledge"][..], &["acknowledge", "put"], &["acknowledge"]] {
        let mut txn = sim.router().begin(TxnOptions::default()).unwrap();
        for step in steps {
            match *step {
                "put" => sim.write_in(&mut txn, "k", "v"),
                _ => drop(sim.ok(coordinator.execute_in(
                    &mut txn,
                    &mut ScheduledTasks::default(),
                    &acknowledge,
                    sim.deadline(),
                ))),
            }
        }
        assert_eq!(sim.run(txn.commit(sim.deadline())).is_ok(), steps.len() == 1, "{steps:?}");
    }

    assert_eq!(sim.ok(coordinator.subscribe(sim.id(), &both, &both, sim.deadline())), first + 2);
    assert_disk_full!(sim.run(coordinator.subscribe(sim.id(), &both, &name("new"), sim.deadline())));
    for topic in [&both, &name("unknown")] {
        sim.ok(coordinator.unsubscribe(sim.id(), topic, &both, sim.deadline()));
    }
    for prefix in [&b"topic/n\0message/"[..], b"topic/unknown"] {
        assert_eq!(sim.scan(keys::coordination(&[prefix])).rows, []);
    }
}

#[test]
fn full_disk_limits_each_user_and_stops_all_at_the_floor() {
    let sim = &mut Scenario::new();
    let (session, long_key) = (sim.session(HOUR), key(&"k".repeat(1000)));
    let delete = |sim: &mut Scenario, user| {
        let (router, write) = (sim.router().for_user(user), Write::Delete { key: long_key.clone() });
        sim.run(router.write(sim.id(), write, sim.deadline())).map(drop)
    };
    let keep_alive = |sim: &mut Scenario| {
        let coordinator = sim.coordinator().with_router(sim.router().for_user("eve"));
        sim.run(coordinator.keep_alive(session, sim.deadline())).map(drop)
    };
    sim.fill_disks(Some(8 * 10_000));
    assert_eq!((0..30).filter(|_| delete(sim, "eve").is_ok()).count(), 9);
    let error = delete(sim, "eve").unwrap_err();
    assert!(error.to_string().contains("quota"), "{error}");
    assert_eq!((delete(sim, "ann"), keep_alive(sim)), (Ok(()), Ok(())));
    // `DROP` writes the catalog with a purpose, and its job to a system key.
    for (purpose, key) in [(Purpose::FreeSpace, long_key.clone()), (Purpose::Data, keys::system("test"))] {
        let router = sim.router().for_user("eve").for_purpose(purpose);
        sim.ok(router.write(sim.id(), Write::Put { key, value: vec![0; 2000].into() }, sim.deadline()));
    }
    assert!((0..200).any(|_| keep_alive(sim).is_err()), "keepalives have a quota too");

    sim.fill_disks(Some(0));
    assert_matches!(delete(sim, "bob"), Err(KvError::DiskFull { over_quota: true, .. }));
    let (router, lower_ttl) = (sim.router(), [Assignment::set("gc.ttl", "4m").unwrap()]);
    let (events, _writer) = EventLog::new(router.clone(), StoreId(GATEWAY).into());
    sim.ok(settings::set(&router, &events, &lower_ttl, sim.deadline()));
    assert!(sim.split(&key("t")));

    sim.fill_disks(None);
    assert_eq!(delete(sim, "eve"), Ok(()));
}

#[test]
fn full_disk_lets_an_operator_stop_a_job_and_release_a_protection_at_the_floor() {
    let sim = &mut Scenario::new();
    let (router, id) = (sim.router(), sim.id());
    let (events, _writer) = EventLog::new(router.clone(), StoreId(GATEWAY).into());
    let (jobs, new) = (&Jobs::new(router.clone(), events), &NewJob::new("test", "a job", &()).unwrap());
    let create = |txn: records::Transaction| async move { jobs.create_in(&txn, new.clone()).await };
    let job = sim.ok(records::transact(&router, sim.deadline(), create)).id;
    let (spans, owner) = (vec![keys::user_span()], "test".to_owned());
    sim.ok(router.protect(ProtectRequest { id, spans, timestamp: None, lifetime: HOUR, owner }, sim.deadline()));

    sim.fill_disks(Some(0));
    for (control, state) in [(Control::Pause, JobState::Paused), (Control::Cancel, JobState::Cancelling)] {
        assert_eq!(sim.ok(jobs.control(job, control, sim.deadline())).state, state);
    }
    assert!(sim.ok(router.unprotect(id, sim.deadline())));
}
