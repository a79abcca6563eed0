//! Clients that hold a cursor, a token, a session, a claim or an offset from before a restore or a recovery.

use flotilla_backup::RestoreTarget;
use flotilla_coordination::{Action, ClaimedTask, CoordinationError, Message, NewTask, WriteConditions};
use flotilla_kv::{KvError, Watch, WatchCursor, WatchRequest};
use flotilla_types::{Fence, Key, KeySpan, RestorePhase, RestoreState, Timestamp, keys};

use super::harness::{BackupCluster, DATA, HOUR, SECOND, assert_contains, bytes, copy_to, key, name, span};
use super::repairs::find;
use crate::coordination::harness::puts;

/// Requests of clients.
impl BackupCluster {
    fn watch_prefix(&mut self, prefix: &str, after: Option<Timestamp>) -> Watch {
        let request = WatchRequest { span: span(prefix), after: after.map(WatchCursor::after), previous_values: false };
        self.ok(self.router().watch(request, self.deadline()))
    }

    /// Returns the key of the watch's next change.
    fn next_change(&mut self, watch: &mut Watch) -> Result<Key, KvError> {
        self.run(async {
            loop {
                if let Some(event) = watch.next().await?.events.into_iter().next() {
                    return Ok(event.change.key);
                }
            }
        })
    }

    #[track_caller]
    fn assert_reset(&mut self, watch: &mut Watch) {
        let next = self.next_change(watch);
        assert!(matches!(next, Err(KvError::HistoryReset { .. })), "{next:?}");
    }

    /// Asserts that a watch from a new read of `prefix` works.
    #[track_caller]
    fn assert_watchable(&mut self, prefix: &str) {
        let read = self.scan(key(prefix)).timestamp;
        let (mut watch, changed) = (self.watch_prefix(prefix, Some(read)), format!("{prefix}changed"));
        self.write(&[&changed], "value");
        assert_eq!(self.next_change(&mut watch), Ok(key(&changed)));
    }

    pub(super) fn claim_task(&mut self, queue: &str) -> ClaimedTask {
        let (coordinator, until) = (self.coordinator(), self.deadline());
        self.ok(coordinator.claim(self.id(), &name(queue), 1, 5 * SECOND, until, until + HOUR)).remove(0)
    }

    pub(super) fn pull_messages(&mut self, topic: &str) -> Vec<Message> {
        let (coordinator, until) = (self.coordinator(), self.now() + SECOND);
        self.ok(coordinator.pull(&name(topic), &name("reader"), 10, until, self.deadline()))
    }

    #[track_caller]
    fn assert_fenced(&mut self, action: Action) {
        let result = self.execute(&[action]);
        assert!(matches!(result, Err(CoordinationError::Fenced(_))), "{result:?}");
    }

    fn write_with_token(&mut self, token: Timestamp) -> Result<(), KvError> {
        let (write, fences) = (puts(&["fenced"], "value"), [Fence::of_lock("lock", token)]);
        let (router, id, deadline) = (self.router(), self.id(), self.deadline());
        self.run(router.transact_fenced(id, &write, &fences, deadline)).map(drop)
    }

    /// Creates the queue `q` with one task, and the topic `t` with one subscription.
    fn create_queue_and_topic(&mut self) {
        self.ok(self.coordinator().subscribe(self.id(), &name("t"), &name("reader"), self.deadline()));
        let task = NewTask { payload: bytes("task"), delay: Default::default(), attempts_max: 9 };
        self.execute(&[Action::Enqueue(name("q"), vec![task])]).unwrap();
    }

    /// Publishes a message to `t`, and returns the acknowledgement of the first one that is pulled.
    fn publish_and_pull(&mut self) -> Action {
        self.execute(&[Action::Publish(name("t"), vec![bytes("message")])]).unwrap();
        let offset = self.pull_messages("t")[0].offset;
        Action::Acknowledge(name("t"), name("reader"), offset..offset + 1)
    }

    /// Asserts that neither of two earlier claims of the task is valid, before or after it is claimed again.
    fn assert_claims_are_void(&mut self, claims: [ClaimedTask; 2]) {
        let complete = |task: &ClaimedTask| Action::Complete(name("q"), vec![task.claim]);
        claims.iter().for_each(|task| self.assert_fenced(complete(task)));
        let new = self.claim_task("q");
        claims.iter().for_each(|task| self.assert_fenced(complete(task)));
        self.execute(&[complete(&new)]).unwrap();
    }
}

#[test]
fn restore_ends_the_watches_of_its_destination_and_no_others() {
    let (sim, _) = &mut BackupCluster::with_backup(10);
    let (mut inside, mut around) = (sim.watch_prefix("new/0", None), sim.watch_prefix("", None));
    let (mut outside, before) = (sim.watch_prefix("other/", None), inside.cursor().resolved());
    sim.restore(copy_to("new/"), None);
    sim.assert_reset(&mut inside);
    sim.assert_reset(&mut around);
    // The new start of the history is stored, and survives splits.
    sim.split_at("new/5").unwrap();
    (1..=3).for_each(|store| sim.kill(store, SECOND));
    sim.advance(10 * SECOND);
    let mut resumed = sim.watch_prefix("new/7", Some(before));
    sim.assert_reset(&mut resumed);
    sim.assert_watchable("new/");
    sim.write(&["other/key"], "value");
    assert_eq!(sim.next_change(&mut outside), Ok(key("other/key")));
}

#[test]
fn restored_cluster_accepts_nothing_from_the_original() {
    let source = &mut BackupCluster::new(1);
    // The other cluster's clock starts behind this one.
    source.advance(20 * SECOND);
    source.fill(5, 0);
    source.create_queue_and_topic();
    let (holder, in_backup) = (source.candidate(), source.claim_task("q"));
    let token = source.hold("lock", holder);
    let cursor = source.full_backup().id.timestamp();
    let (acknowledgement, after_backup) = (source.publish_and_pull(), source.claim_task("q"));

    let sim = &mut source.another();
    sim.restore(RestoreTarget::Cluster, None);
    let mut resumed = sim.watch_prefix(DATA, Some(cursor));
    sim.assert_reset(&mut resumed);
    sim.assert_watchable(DATA);
    assert!(matches!(sim.write_with_token(token), Err(KvError::Fenced(_))));
    let next = sim.candidate();
    assert!(sim.hold("lock", next) > token);
    sim.assert_claims_are_void([in_backup, after_backup]);
    let new = sim.publish_and_pull();
    sim.assert_fenced(acknowledgement);
    sim.execute(&[new]).unwrap();
    assert!(sim.ok(sim.coordinator().subscribe(sim.id(), &name("later"), &name("reader"), sim.deadline())) > 0);
}

#[test]
fn restore_fails_if_the_clock_is_far_behind_the_backup() {
    let source = &mut BackupCluster::new(1);
    source.advance(310 * SECOND);
    source.full_backup();
    let sim = &mut source.another();
    let started = sim.start_restore(RestoreTarget::Cluster, None);
    assert_contains(sim.failure(started), "behind the end of the backup");
}

#[test]
fn recovered_ranges_accept_nothing_from_before_even_until_they_are_repaired() {
    let sim = &mut BackupCluster::new(1);
    sim.create_queue_and_topic();
    let (first, second) = (sim.candidate(), sim.candidate());
    let (old_token, old_claim) = (sim.hold("lock", first), sim.claim_task("q"));
    sim.stop_replicating(&[KeySpan { start: keys::COORDINATION, end: keys::USER }, span(DATA)]);
    sim.release("lock", first);
    let (lost_token, lost_claim) = (sim.hold("lock", second), sim.claim_task("q"));
    let (acknowledgement, cursor) = (sim.publish_and_pull(), sim.fill(5, 0));

    let repair = sim.lose_quorum();
    let (mut lost, mut intact) = (sim.watch_prefix(DATA, Some(cursor)), sim.watch_prefix("other/", Some(cursor)));
    sim.assert_reset(&mut lost);
    sim.assert_watchable(DATA);
    sim.write(&["other/key"], "value");
    assert_eq!(sim.next_change(&mut intact), Ok(key("other/key")));
    for (candidate, token) in [(first, old_token), (second, lost_token)] {
        assert!(matches!(sim.write_with_token(token), Err(KvError::Fenced(_))));
        let (coordinator, deadline) = (sim.coordinator(), sim.deadline());
        let renewed = sim.run(coordinator.keep_alive(candidate.session, deadline));
        assert_eq!(renewed, Err(CoordinationError::SessionExpired(candidate.session)));
    }
    sim.assert_claims_are_void([old_claim, lost_claim]);
    let new = sim.publish_and_pull();
    sim.assert_fenced(acknowledgement);
    sim.execute(&[new]).unwrap();

    // A session that begins before the repair is not affected by it.
    let next = sim.candidate();
    find(&repair(sim).made, "ended 2 sessions");
    let token = sim.hold("lock", next);
    assert!(token > lost_token);
    assert_eq!(sim.write_with_token(token), Ok(()));
}

#[test]
fn recovery_of_application_keys_ends_only_the_sessions_that_own_one() {
    let sim = &mut BackupCluster::new(1);
    let (owner, holder) = (sim.session(HOUR), sim.candidate());
    let token = sim.hold("lock", holder);
    sim.stop_replicating(&[span(DATA)]);
    let owned = WriteConditions { session: Some(owner), fences: Vec::new() };
    sim.ok(sim.coordinator().transact_if(sim.id(), &puts(&["data/address"], "host"), &owned, sim.deadline()));
    find(&sim.lose_quorum()(sim).made, "ended 1 session");
    let (coordinator, deadline) = (sim.coordinator(), sim.deadline());
    assert_eq!(sim.run(coordinator.keep_alive(owner, deadline)), Err(CoordinationError::SessionExpired(owner)));
    assert_eq!(sim.write_with_token(token), Ok(()));
}

#[test]
fn recovery_brings_back_no_key_of_an_ended_session() {
    let sim = &mut BackupCluster::new(1);
    let put = |sim: &mut BackupCluster, session, names: &[&str]| {
        let owned = WriteConditions { session: Some(session), fences: Vec::new() };
        sim.ok(sim.coordinator().transact_if(sim.id(), &puts(names, "host"), &owned, sim.deadline()));
    };
    let (closed, open, later) = (sim.session(HOUR), sim.session(HOUR), sim.session(HOUR));
    put(sim, closed, &["data/deleted", "data/detached"]);
    put(sim, open, &["data/rewritten"]);
    sim.write(&["data/detached", "data/plain"], "value");
    sim.stop_replicating(&[span(DATA)]);
    put(sim, open, &["data/rewritten", "data/plain"]);
    sim.ok(sim.coordinator().close_session(closed, sim.deadline()));
    let repair = sim.lose_quorum();
    put(sim, later, &["data/new"]);
    find(&repair(sim).made, "deleted 2 keys of ended sessions");
    assert_eq!(Vec::from_iter(sim.content(DATA).into_keys()), ["detached", "new", "plain"]);
}

#[test]
fn observer_reads_again_when_the_history_of_its_rows_is_reset() {
    let sim = &mut BackupCluster::new(1);
    let holder = sim.candidate();
    let mut observer = sim.ok(sim.coordinator().observe_lock(&name("lock"), sim.deadline()));
    let locks = KeySpan::prefix(keys::coordination(&[b"lock/"]));
    assert!(sim.split(&locks.start) && sim.split(&locks.end));
    for phase in [RestorePhase::Loading, RestorePhase::Ended] {
        sim.ok(sim.router().set_restore_state(&locks, &locks.start, RestoreState::new(1, phase), sim.deadline()));
    }
    let token = sim.hold("lock", holder);
    assert_eq!(sim.ok(observer.next()).holder.map(|holder| holder.token), Some(token));
}
