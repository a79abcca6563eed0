//! Sequences of events that once left the driver stuck, which the simulator found, and queries of the view.

use flotilla_types::{
    Generation, Key, RangeChanges, RangeDescriptor, RangeReport, ReplicaDescriptor, ReplicaKind, SplitExpiry,
    StoreHealth, Term, keys,
};

use super::*;
use crate::{Command, Member, Membership, Minimum, OperatorId, Policy};

/// A driver of six stores, two in each of the datacenters 1, 2 and 0, and of one range on stores 1 to 3.
struct Harness {
    driver: Driver,
    now: Duration,
    descriptor: RangeDescriptor,
    /// The store that reports the range, and its term.
    leader: (StoreId, Term),
    /// The stores that the leader reports as lagging.
    lagging: Vec<StoreId>,
    /// The stores whose polls fail.
    down: Vec<StoreId>,
    /// The stores whose polls stay in flight.
    silent: Vec<StoreId>,
}

impl Harness {
    /// Store 1 leads the range, and has the given membership.
    fn new(first: Membership, policy: Policy) -> Self {
        let member = |n: u64| Member {
            store: StoreId(n),
            locality: format!("dc={}", n % 3).parse().unwrap(),
            membership: if n == 1 { first } else { Membership::Active },
        };
        let mut config = Config { members: (1..=6).map(member).collect(), ..Config::default() };
        config.policies.default = policy;
        let voter = |n| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n), kind: ReplicaKind::Voter };
        let descriptor = RangeDescriptor {
            range: RangeId(9),
            span: KeySpan { start: keys::USER, end: Key::MAX },
            generation: Generation(1),
            replicas: (1..=3).map(voter).collect(),
            next_replica: ReplicaId(4),
            split_expiry: SplitExpiry::NONE,
        };
        let mut harness = Self {
            driver: Driver::new(0, Duration::ZERO),
            now: Duration::ZERO,
            descriptor,
            leader: (StoreId(1), Term(5)),
            lagging: Vec::new(),
            down: Vec::new(),
            silent: Vec::new(),
        };
        harness.step(vec![Event::Config(Box::new(config))]);
        harness
    }

    /// Steps the driver, and responds to everything but its commands, which are returned.
    fn step(&mut self, mut events: Vec<Event>) -> Vec<(OperatorId, Command)> {
        let mut commands = Vec::new();
        loop {
            for action in self.driver.step(std::mem::take(&mut events), self.now) {
                match action {
                    Action::ReadDescriptors => events.push(Event::Descriptors(Some(vec![self.descriptor.clone()]))),
                    Action::Poll { store, .. } if self.silent.contains(&store) => {}
                    Action::Poll { store, .. } if self.down.contains(&store) => events.push(Event::PollFailed(store)),
                    Action::Poll { store, .. } => events.push(Event::Report(Box::new(self.report(store)))),
                    Action::Send { operator, command, .. } => commands.push((operator, command)),
                    Action::Record(_) => {}
                }
            }
            if events.is_empty() {
                return commands;
            }
        }
    }

    fn report(&self, store: StoreId) -> StoreReport {
        let range = (store == self.leader.0).then(|| RangeReport {
            descriptor: self.descriptor.clone(),
            term: self.leader.1,
            size_bytes: Some(0),
            load: None,
            gateways: Vec::new(),
            successors: Vec::new(),
            read_lease_holders: Vec::new(),
            lagging: self.lagging.clone(),
            split: None,
            is_diverged: false,
            is_offline: false,
        });
        let changes = RangeChanges { ranges: range.into_iter().collect(), ..RangeChanges::default() };
        StoreReport { store, health: StoreHealth::default(), peers: Vec::new(), changes }
    }

    fn run_seconds(&mut self, seconds: u32) -> Vec<(OperatorId, Command)> {
        let second = |_| {
            self.now += Duration::from_secs(1);
            self.step(Vec::new())
        };
        (0..seconds).flat_map(second).collect()
    }

    fn believed_leader(&self) -> Option<StoreId> {
        self.driver.snapshot().ranges[0].leader
    }
}

#[test]
fn late_response_to_a_transfer_does_not_hide_a_newer_leader() {
    let mut harness = Harness::new(Membership::Draining, Policy::default());
    let [(operator, Command::TransferLeader(to))] = harness.run_seconds(3)[..] else { panic!("expected a transfer") };
    // The third voter wins the election instead, and reports that before the response arrives.
    let winner = StoreId(5 - to.0);
    harness.leader = (winner, Term(6));
    harness.run_seconds(3);
    harness.step(vec![Event::Response { operator, result: Ok(Vec::new()) }]);
    harness.run_seconds(3);
    assert_eq!(harness.believed_leader(), Some(winner));
}

#[test]
fn report_of_the_previous_term_does_not_reverse_a_transfer() {
    let mut harness = Harness::new(Membership::Draining, Policy::default());
    let [(operator, Command::TransferLeader(to))] = harness.run_seconds(3)[..] else { panic!("expected a transfer") };
    harness.step(vec![Event::Response { operator, result: Ok(Vec::new()) }]);
    harness.run_seconds(3);
    assert_eq!(harness.believed_leader(), Some(to));
    harness.leader.1 = Term(6);
    harness.run_seconds(3);
    assert_eq!(harness.believed_leader(), Some(StoreId(1)), "the transfer failed, and store 1 was elected again");
}

#[test]
fn balancing_pauses_after_an_election_until_the_previous_leader_responds() {
    let mut harness = Harness::new(Membership::Active, Policy::default());
    harness.run_seconds(3);
    let is_paused = |harness: &Harness| harness.driver.poller.saw_recent_failure(harness.now);
    harness.leader = (StoreId(2), Term(6));
    harness.run_seconds(2);
    assert_eq!((harness.believed_leader(), is_paused(&harness)), (Some(StoreId(2)), false));
    (harness.leader, harness.silent) = ((StoreId(3), Term(7)), vec![StoreId(2)]);
    harness.run_seconds(2);
    assert_eq!((harness.believed_leader(), is_paused(&harness)), (Some(StoreId(3)), true));
}

#[test]
fn decommission_lowers_fault_tolerance_if_the_policy_demands_it() {
    let voters_in = vec![Minimum { locality: "dc=2".parse().unwrap(), count: 2 }];
    let policy = Policy { voters_in, ..Policy::default() };
    let mut harness = Harness::new(Membership::Decommissioning { forced: false }, policy);
    harness.leader = (StoreId(2), Term(6));
    let commands = harness.run_seconds(3);
    let [(_, Command::ChangeReplicas { target, .. })] = &commands[..] else { panic!("no replacement: {commands:?}") };
    assert_eq!(target.voters[..], [5, 2, 3].map(StoreId));
}

#[test]
fn voter_progress_needs_reports_from_after_the_restart() {
    let mut harness = Harness::new(Membership::Active, Policy::default());
    harness.run_seconds(3);
    let started = harness.now + Duration::from_millis(1);
    // The numbers of ranges that are caught up and behind.
    let progress = |harness: &Harness, store| {
        let found = harness.driver.voter_progress(StoreId(store), harness.now - started, harness.now)?;
        Some((found.caught_up.len(), found.behind.len()))
    };
    (harness.now, harness.lagging) = (started, vec![StoreId(3)]);
    assert_eq!(progress(&harness, 3), None, "the last report shows the voter as up to date");
    harness.run_seconds(2);
    assert_eq!([2, 3, 4].map(|store| progress(&harness, store)), [Some((1, 0)), Some((0, 1)), Some((0, 0))]);
    harness.down = vec![StoreId(1)];
    harness.run_seconds(6);
    assert_eq!((progress(&harness, 1), progress(&harness, 2)), (None, Some((0, 1))), "the range has no leader");
    harness.down.push(StoreId(2));
    harness.run_seconds(6);
    assert_eq!(progress(&harness, 3), Some((0, 0)), "a range without a quorum is not waited for");
}
