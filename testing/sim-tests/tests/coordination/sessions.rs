//! Sessions: expiry, owned keys, and outages.

use flotilla_coordination::CoordinationError::SessionExpired;
use flotilla_coordination::{EXPIRY_GRACE, Result, SessionId, WriteConditions};
use flotilla_kv::WatchRequest;
use flotilla_types::{KeySpan, RequestId, Timestamp, keys};

use super::harness::{GATEWAY, HOUR, OTHER_GATEWAY, SECOND, Scenario, bytes, key, puts};

fn own(sim: &mut Scenario, id: RequestId, session: SessionId, keys: &[impl AsRef<str>]) -> Result<Timestamp> {
    let conditions = WriteConditions { session: Some(session), fences: Vec::new() };
    Ok(sim.run(sim.coordinator().transact_if(id, &puts(keys, "owned"), &conditions, sim.deadline()))?.at)
}

/// Creates a session that owns one key.
fn session_with_key(sim: &mut Scenario, ttl_seconds: u32, name: &str) -> SessionId {
    let session = sim.session(ttl_seconds * SECOND);
    own(sim, sim.id(), session, &[name]).unwrap();
    session
}

fn keep_alive(sim: &mut Scenario, session: SessionId) -> Result<()> {
    sim.run(sim.coordinator().keep_alive(session, sim.deadline())).map(drop)
}

/// Sends keepalives for the rest of the test, as a client with a TTL of two seconds would.
fn keep_alive_in_background(sim: &mut Scenario, session: SessionId) {
    let coordinator = sim.coordinator();
    sim.start(GATEWAY, HOUR, |router, deadline| async move {
        while coordinator.keep_alive(session, deadline).await != Err(SessionExpired(session)) {
            router.clock().sleep(2 * SECOND / 3).await;
        }
        Ok(())
    });
}

#[test]
fn a_session_expires_one_ttl_after_its_last_keepalive_and_leaves_no_rows() {
    let sim = &mut Scenario::new();
    let session = session_with_key(sim, 3, "a");
    for _ in 0..4 {
        keep_alive(sim, session).unwrap();
        sim.run_for(29 * SECOND / 10);
        assert!(sim.read("a").is_some());
    }
    sim.run_for(3 * SECOND / 2);
    assert_eq!(sim.read("a"), None);
    assert_eq!(keep_alive(sim, session), Err(SessionExpired(session)));
    assert_eq!(sim.scan(keys::COORDINATION).rows, []);
}

#[test]
fn a_duplicate_creation_does_not_revive_a_closed_session() {
    let sim = &mut Scenario::new();
    let session = sim.session(HOUR);
    sim.close(session);
    sim.ok(sim.coordinator().create_session(RequestId(session.0), HOUR, sim.deadline()));
    assert_eq!(keep_alive(sim, session), Err(SessionExpired(session)));
    sim.close(session);
}

#[test]
fn another_user_can_neither_renew_nor_close_a_session() {
    let sim = &mut Scenario::new();
    let [owner, other] = ["owner", "other"].map(|user| sim.coordinator().for_user(user));
    let session = sim.ok(owner.create_session(sim.id(), HOUR, sim.deadline())).session;
    assert_eq!(sim.run(other.keep_alive(session, sim.deadline())), Err(SessionExpired(session)));
    sim.ok(other.close_session(session, sim.deadline()));
    sim.ok(owner.keep_alive(session, sim.deadline()));
}

#[test]
fn a_user_with_too_many_sessions_is_rejected_until_it_closes_some() {
    let sim = &mut Scenario::new();
    let expiry = sim.coordinator().with_sessions_max(8);
    sim.start(GATEWAY, HOUR, |_, _| async move {
        futures::FutureExt::map(expiry.run_session_expiry(), drop).await;
        Ok(())
    });
    let [greedy, other] = ["greedy", "other"].map(|user| sim.coordinator().for_user(user));
    let sessions = [(); 7].map(|()| sim.ok(greedy.create_session(sim.id(), HOUR, sim.deadline())).session);
    sim.run_for(10 * SECOND);
    let rejected = sim.run(greedy.create_session(sim.id(), HOUR, sim.deadline())).unwrap_err();
    assert!(rejected.to_string().contains("share of the cluster's sessions"), "{rejected}");
    sim.ok(greedy.create_session(RequestId(sessions[0].0), HOUR, sim.deadline()));
    sim.ok(other.create_session(sim.id(), HOUR, sim.deadline()));
    sessions[..3].iter().for_each(|session| sim.close(*session));
    sim.run_for(5 * SECOND);
    sim.ok(greedy.create_session(sim.id(), HOUR, sim.deadline()));
}

#[test]
fn owned_keys_in_several_ranges_are_deleted_in_one_transaction() {
    let sim = &mut Scenario::new();
    let session = session_with_key(sim, 2, "a");
    own(sim, sim.id(), session, &["b", "x"]).unwrap();
    let request = WatchRequest { span: KeySpan::prefix(key("")), after: None, previous_values: false };
    let (mut watch, mut events) = (sim.ok(sim.router().watch(request, sim.deadline())), Vec::new());
    sim.eventually(|sim| {
        events = sim.ok(watch.next()).events;
        !events.is_empty()
    });
    let at = events[0].change.timestamp;
    let changes = events.into_iter().map(|event| (event.change.key, event.change.value, event.change.timestamp));
    assert_eq!(changes.collect::<Vec<_>>(), ["a", "b", "x"].map(|name| (key(name), None, at)));
}

#[test]
fn a_key_belongs_to_the_session_of_its_last_write() {
    let sim = &mut Scenario::new();
    let (first, second, names) = (sim.session(HOUR), sim.session(HOUR), ["detached", "moved", "rewritten"]);
    own(sim, sim.id(), first, &names).unwrap();
    sim.write(&["detached"], "owned");
    own(sim, sim.id(), second, &["moved"]).unwrap();
    own(sim, sim.id(), first, &["rewritten"]).unwrap();
    sim.close(first);
    assert_eq!(names.map(|name| sim.read(name).is_some()), [true, true, false]);
    sim.close(second);
    assert_eq!(names.map(|name| sim.read(name).is_some()), [true, false, false]);
}

#[test]
fn more_owned_keys_than_fit_into_one_transaction_are_deleted() {
    let sim = &mut Scenario::new();
    let (session, names): (_, Vec<_>) = (sim.session(HOUR), (0..4200).map(|n| format!("k{n}")).collect());
    for names in names.chunks(600) {
        own(sim, sim.id(), session, names).unwrap();
    }
    assert_eq!(sim.scan(key("k")).rows.len(), names.len());
    sim.close(session);
    assert_eq!((sim.scan(key("k")).rows.len(), sim.scan(keys::COORDINATION).rows.len()), (0, 0));
}

#[test]
fn an_ended_session_rejects_new_writes_but_confirms_a_retry() {
    let sim = &mut Scenario::new();
    let (session, id) = (sim.session(HOUR), sim.id());
    let at = own(sim, id, session, &["a"]).unwrap();
    sim.close(session);
    assert_eq!(own(sim, id, session, &["a"]), Ok(at));
    assert_eq!(own(sim, sim.id(), session, &["a"]), Err(SessionExpired(session)));
    assert_eq!(sim.read("a"), None);
}

#[test]
fn no_key_outlives_a_session_that_ends_during_its_write() {
    let sim = &mut Scenario::new();
    let (coordinator, txn) = (sim.coordinator(), puts(&["a"], "owned"));
    for steps in 0.. {
        let session = sim.session(HOUR);
        let conditions = WriteConditions { session: Some(session), fences: Vec::new() };
        let mut write = Box::pin(coordinator.transact_if(sim.id(), &txn, &conditions, sim.deadline()));
        if let Some(result) = (0..steps).find_map(|_| sim.step(&mut write, sim.deadline())) {
            return assert_matches!(result, Ok(_));
        }
        sim.close(session);
        assert_matches!(sim.run(write), Ok(_) | Err(SessionExpired(_)));
        assert_eq!(sim.read("a"), None, "after {steps} steps");
    }
}

#[test]
fn the_cluster_finishes_the_cleanup_of_a_gateway_that_died() {
    let sim = &mut Scenario::new();
    let (session, coordinator) = (session_with_key(sim, 3600, "a"), sim.coordinator());
    let _blocker = sim.intent("a", "never committed");
    let _closing = sim.waiting(coordinator.close_session(session, sim.deadline()));
    sim.lose_gateway();
    sim.eventually(|sim| sim.scan(keys::COORDINATION).rows.is_empty());
    assert_eq!(sim.read("a"), None);
}

/// Checks that a fault which outlasts the TTL ends only the session without keepalives. Store 1 leads the sessions'
/// range, and `expiring_store` runs their expiry.
fn assert_only_the_dead_session_ends(expiring_store: u64, fault: impl FnOnce(&mut Scenario)) {
    let sim = &mut Scenario::new();
    assert!(sim.transfer(&keys::COORDINATION, 1) && sim.transfer(&keys::SYSTEM, expiring_store));
    let live = session_with_key(sim, 2, "live");
    keep_alive_in_background(sim, live);
    sim.run_for(2 * SECOND);
    session_with_key(sim, 2, "dead");
    fault(sim);
    sim.run_for(12 * SECOND);
    sim.eventually(|sim| sim.read("dead").is_none());
    sim.run_for(EXPIRY_GRACE);
    assert_eq!(sim.read("live"), Some(bytes("owned")));
}

#[test]
fn a_failover_ends_only_dead_sessions() {
    for expiring_store in [1, 2] {
        assert_only_the_dead_session_ends(expiring_store, |sim| sim.crash(1, HOUR));
    }
}

#[test]
fn a_loss_of_quorum_ends_only_dead_sessions() {
    assert_only_the_dead_session_ends(1, |sim| (2..=3).for_each(|store| sim.crash(store, 10 * SECOND)));
}

#[test]
fn a_restart_of_all_stores_ends_only_dead_sessions() {
    assert_only_the_dead_session_ends(2, |sim| (1..=3).for_each(|store| sim.crash(store, 10 * SECOND)));
}

#[test]
fn stalled_disks_end_only_dead_sessions() {
    assert_only_the_dead_session_ends(2, |sim| (1..=3).for_each(|store| sim.stall_disk(store, 4 * SECOND)));
}

/// The expiry task keeps running, and the session is far from its expiry when the outage begins.
#[test]
fn a_session_whose_ttl_ran_out_during_an_outage_gets_a_grace_period() {
    let sim = &mut Scenario::new();
    sim.move_range(&keys::COORDINATION, &[OTHER_GATEWAY]);
    let session = sim.session(12 * SECOND);
    sim.run_for(3 * SECOND);
    sim.crash(OTHER_GATEWAY, 15 * SECOND);
    sim.eventually(|sim| sim.leader(&keys::COORDINATION).is_some());
    sim.run_for(EXPIRY_GRACE - SECOND / 2);
    assert_eq!(keep_alive(sim, session), Ok(()));
}

/// A request that is retried through an outage stores an expiry time from before the outage.
#[test]
fn a_lease_that_commits_late_still_lasts_for_its_ttl() {
    let sim = &mut Scenario::new();
    let coordinator = sim.coordinator();
    (1..=5).for_each(|store| sim.cut(GATEWAY, store));
    let mut create = Box::pin(coordinator.create_session(sim.id(), 2 * SECOND, sim.deadline()));
    assert_matches!(sim.within(3 * SECOND, &mut create), None);
    sim.heal();
    let session = sim.ok(create).session;
    sim.run_for(SECOND);
    assert_eq!(keep_alive(sim, session), Ok(()));
}

#[test]
fn blocked_cleanups_of_one_user_do_not_delay_the_expiry_of_another() {
    let sim = &mut Scenario::new();
    let (mallory, mut holders) = (sim.coordinator().for_user("mallory"), Vec::new());
    let (expiry, deadline) = (sim.now() + 20 * SECOND, sim.deadline());
    for number in 0..130 {
        let session = sim.ok(mallory.create_session(sim.id(), expiry - sim.now(), deadline)).session;
        own(sim, sim.id(), session, &[format!("locked{number}")]).unwrap();
        holders.push(sim.intent(&format!("locked{number}"), "locked"));
    }
    let remaining = expiry - sim.now();
    sim.run_for(remaining);
    session_with_key(sim, 2, "a");
    sim.run_for(4 * SECOND);
    assert_eq!(sim.read("a"), None);
}
