//! Tests of which replica campaigns, and when.

use super::*;

#[test]
fn new_lease_starts_after_the_crashed_leaders_lease() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.pass(Duration::from_millis(600), |_| false);
    let until = net.until(1);
    net.partitioned = [1].into();
    assert!(!net.pass(Duration::from_secs(6), |net| net.usable().is_some()), "lead support still binds the followers");
    net.withdraw(2, 1);
    assert!(!net.pass(Duration::from_secs(1), |net| net.usable().is_some()), "one free store is not a quorum");
    net.withdraw(3, 1);
    assert!(net.pass(Duration::from_secs(1), |net| net.usable().is_some()));
    let leader = net.usable().unwrap();
    assert!(net.nodes[&leader].lease.start.wall >= until);
}

#[test]
fn lease_starts_three_round_trips_after_the_campaign_begins() {
    let mut net = Net::voters(3);
    net.with(1, |group, ctx| group.campaign_soon(ctx));
    net.with(1, |group, ctx| group.tick(ctx));
    net.drain(1);
    let mut message_delays = 0;
    while net.usable().is_none() && !net.post.is_empty() {
        for (from, to, post) in std::mem::take(&mut net.post) {
            net.deliver(from, to, &post);
            net.drain(to);
        }
        message_delays += 1;
    }
    assert_eq!((net.usable(), message_delays), (Some(1), 6), "the pre-vote, the vote, and `LeaseStart`");
}

/// Returns a group of `voters` in which the stores in `withdrawn` have just withdrawn their support for leader 1.
fn failed_over(voters: usize, successors: &[u64], withdrawn: &[u64]) -> Net {
    let mut net = Net::voters(voters);
    net.lead(1);
    net.pass(Duration::from_millis(600), |_| false);
    net.partitioned = [1].into();
    let successors: Vec<_> = successors.iter().copied().map(StoreId).collect();
    let descriptor = descriptor(&vec![ReplicaKind::Voter; voters]);
    for store in 1..=voters as u64 {
        net.with(store, |group, _| group.set_descriptor(&descriptor, &successors));
    }
    withdrawn.iter().for_each(|store| net.withdraw(*store, 1));
    net
}

fn campaigns_in(net: &Net, store: u64) -> Duration {
    net.group(store).next_wake().unwrap() - net.mono
}

#[test]
fn first_successor_campaigns_first() {
    for (first, second) in [(2, 3), (3, 2)] {
        let net = failed_over(3, &[1, first, second], &[2, 3]);
        assert!(campaigns_in(&net, first) < Duration::from_millis(50), "the old leader is skipped");
        assert!(campaigns_in(&net, second) >= GroupConfig::default().rank_delay);
    }
}

#[test]
fn successor_moves_up_when_the_one_before_it_fails_too() {
    let mut net = failed_over(5, &[2, 3, 4, 5], &[3, 4, 5]);
    assert!(campaigns_in(&net, 3) >= GroupConfig::default().rank_delay);
    net.withdraw(3, 2);
    assert!(campaigns_in(&net, 3) < Duration::from_millis(50));
}

#[test]
fn voter_that_grants_a_pre_vote_postpones_its_own_campaign() {
    let mut net = failed_over(3, &[2, 3], &[2, 3]);
    let planned = campaigns_in(&net, 3);
    net.with(2, |group, ctx| group.campaign_soon(ctx));
    net.with(2, |group, ctx| group.tick(ctx));
    net.drain(2);
    for (from, to, post) in std::mem::take(&mut net.post) {
        net.deliver(from, to, &post);
    }
    net.with(3, |group, ctx| group.support_changed(ctx));
    assert!(campaigns_in(&net, 3) > planned + Duration::from_millis(400));
    net.partitioned = [1, 2].into();
    assert!(net.pass(Duration::from_secs(1), |net| net.group(3).role().role == Role::Candidate));
}

#[test]
fn candidate_waits_for_late_votes_and_repeats_lost_requests() {
    let mut net = Net::voters(3);
    // No vote is sent before it is durable.
    net.stalled = [2, 3].into();
    net.with(1, |group, ctx| group.campaign_soon(ctx));
    net.with(1, |group, ctx| group.tick(ctx));
    net.settle();
    let term = net.group(1).hard().term;
    assert!(term > INIT.term, "the pre-vote has succeeded");
    let campaigns = |net: &Net| [2, 3].iter().any(|store| net.group(*store).role().role != Role::Follower);
    assert!(!net.pass(Duration::from_secs(4), campaigns), "the voters wait for their candidate");
    net.stalled.clear();
    [2, 3].into_iter().for_each(|store| net.sync(store));
    net.post.clear();
    assert!(net.pass(Duration::from_millis(300), |net| net.usable() == Some(1)));
    assert_eq!(net.group(1).hard().term, term);
}

#[test]
fn the_same_seed_gives_the_same_delays() {
    let wakes = || {
        let net = Net::voters(3);
        [1, 2, 3].map(|store| net.group(store).next_wake())
    };
    assert_eq!(wakes(), wakes());
    assert_ne!(wakes()[0], wakes()[1]);
}

#[test]
fn a_learner_and_an_unsupported_store_do_not_campaign() {
    let mut net = Net::new(&[ReplicaKind::Voter, ReplicaKind::Voter, ReplicaKind::Learner]);
    assert_eq!(net.group(3).next_wake(), None);
    net.world.borrow_mut().given.clear();
    net.with(1, |group, ctx| group.campaign_soon(ctx));
    net.with(1, |group, ctx| group.tick(ctx));
    assert_eq!(net.group(1).role().role, Role::Follower);
    assert!(net.group(1).next_wake().is_some(), "a retry is scheduled");
}

#[test]
fn voters_elect_another_leader_if_their_candidate_dies() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.pass(Duration::from_millis(600), |_| false);
    net.end(1, AfterEnd::SelfTransfer).unwrap();
    net.settle();
    net.with(1, |group, ctx| group.tick(ctx));
    net.drain(1);
    for (from, to, post) in std::mem::take(&mut net.post) {
        net.deliver(from, to, &post);
        net.drain(to);
    }
    net.partitioned = [1].into();
    let voted = |store| (net.group(store).hard().term, net.group(store).lead_support());
    assert_eq!([2, 3].map(voted), [(Term(7), None); 2]);
    net.withdraw(2, 1);
    net.withdraw(3, 1);
    assert!(net.pass(Duration::from_secs(10), |net| net.usable().is_some()));
}

#[test]
fn waking_follower_forgets_its_leader_without_active_lead_support() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.pass(Duration::from_millis(600), |_| false);
    net.with(2, |group, ctx| group.wake(ctx));
    assert_eq!(net.group(2).role().leader, Some(ReplicaId(1)), "lead support is still active");
    net.world.borrow_mut().given.insert((2, 1), (2 << 32, false, 0));
    net.with(2, |group, ctx| group.wake(ctx));
    assert_eq!(net.group(2).role().leader, None);
}
