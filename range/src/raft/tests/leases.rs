//! Tests of lead support, lease expiry, holds and leadership transfers.

use super::*;
use crate::util::max_by_replica::MaxByReplica;

fn led() -> Net {
    let mut net = Net::voters(3);
    net.lead(1);
    net.pass(Duration::from_millis(600), |_| false);
    net
}

#[test]
fn lease_lasts_as_long_as_a_quorum_supports_it() {
    let mut net = led();
    assert!(net.group(1).usable());
    assert_eq!(net.until(1), 10_000 * MS);
    assert!(net.group(1).is_fortified(ReplicaId(2)));
    net.world.borrow_mut().given.insert((2, 1), (1 << 32, true, 12_000 * MS));
    assert_eq!(net.until(1), 12_000 * MS, "one supporter and the leader are a quorum");
    net.world.borrow_mut().given.insert((2, 1), (1 << 32, true, 99_000 * MS));
    assert_eq!(net.until(1), 60_000 * MS, "the lease never exceeds the leader's HLC upper bound");
    net.world.borrow_mut().given.insert((2, 1), (2 << 32, true, 0));
    assert_eq!(net.until(1), 60_000 * MS, "the lease never shrinks");
}

#[test]
fn lead_support_is_not_reported_before_it_is_durable() {
    let mut net = Net::voters(3);
    net.stalled = [2, 3].into();
    net.with(1, |group, ctx| group.campaign_soon(ctx));
    net.with(1, |group, ctx| group.tick(ctx));
    net.settle();
    assert!(!net.group(1).is_fortified(ReplicaId(2)));
    assert_eq!(net.until(1), 0);
}

#[test]
fn lead_support_survives_a_crash() {
    let mut net = led();
    let before = net.group(2).lead_support();
    net.restart(2);
    assert_eq!(net.group(2).lead_support(), before);
    let blocked = net.pass(Duration::from_secs(8), |net| net.group(2).role().role != Role::Follower);
    assert!(!blocked, "a follower must not campaign while its lead support is active");
}

#[test]
fn lead_support_from_an_older_term_does_not_count() {
    let mut net = led();
    let term = net.group(1).role().term;
    let reply = RaftHeartbeatResponse {
        range: RANGE,
        from: ReplicaId(2),
        to: ReplicaId(1),
        term,
        commit: LogIndex(0),
        applied: LogIndex(0),
        checksum: 0,
        lead_epoch: 1 << 32,
        asleep: false,
        damaged: false,
    };
    net.end(1, AfterEnd::SelfTransfer).unwrap();
    net.partitioned = [2, 3].into();
    net.settle();
    net.partitioned.clear();
    net.pass(Duration::from_secs(5), |net| net.usable() == Some(1));
    net.nodes.get_mut(&1).unwrap().group.leader.as_mut().unwrap().fortified = MaxByReplica::NEW;
    net.with(1, |group, ctx| group.receive_heartbeat_response(ctx, StoreId(2), &reply));
    assert!(!net.group(1).is_fortified(ReplicaId(2)));
}

#[test]
fn deposed_leader_does_not_campaign_until_its_lease_expires() {
    let mut net = led();
    let until = net.until(1);
    net.partitioned = [2, 3].into();
    assert!(net.pass(Duration::from_secs(6), |net| !net.group(1).usable()), "check-quorum must depose the leader");
    assert_eq!(net.group(1).hold().unwrap().1.wall, until);
    assert!(net.nodes[&1].clock < until);
    net.partitioned.clear();
    let early = net.pass(Duration::from_millis(500), |net| net.group(1).role().role == Role::Candidate);
    assert!(!early && net.nodes[&1].clock < until);
    // The hold ends, and exception X1 lets the followers vote for their former leader.
    assert!(net.pass(Duration::from_secs(15), |net| net.usable() == Some(1)));
    assert!(net.nodes[&1].lease.start.wall >= until);
}

#[test]
fn transfer_ends_the_lease_through_the_log() {
    let mut net = led();
    let floor = net.until(1);
    net.end(1, AfterEnd::Transfer(ReplicaId(2))).unwrap();
    assert!(!net.group(1).usable(), "nothing is served after EndLease was appended");
    assert_eq!(net.put(1, "late"), Err(ProposeError::NotUsable));
    net.settle();
    assert_eq!(net.usable(), Some(2));
    assert!(net.nodes[&2].lease.start > Timestamp::from_wall(floor), "the successor starts above all that was served");
    assert_eq!(net.group(1).hold(), None, "an applied end leaves no hold");
}

#[test]
fn old_leader_takes_the_next_term_if_the_transferee_is_dead() {
    let mut net = led();
    net.end(1, AfterEnd::Transfer(ReplicaId(2))).unwrap();
    net.partitioned = [2].into();
    assert!(net.pass(Duration::from_secs(3), |net| net.usable() == Some(1)));
    assert_eq!(net.group(1).role().term, Term(7));
}

#[test]
fn timeout_now_from_an_earlier_term_is_ignored() {
    use raft::eraftpb::{Message, MessageType};
    let mut net = led();
    net.end(1, AfterEnd::SelfTransfer).unwrap();
    assert!(net.pass(Duration::from_secs(2), |net| net.usable() == Some(1) && net.group(1).term() == Term(7)));
    net.pass(Duration::from_millis(600), |_| false);
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgTimeoutNow);
    (message.from, message.to, message.term) = (1, 2, 6);
    let message = wire::write(message);
    let late = Envelope { range: RANGE, from: ReplicaId(1), to: ReplicaId(2), lead_epoch: 0, message };
    net.with(2, |group, ctx| group.receive(ctx, StoreId(1), &late));
    assert_eq!(net.group(2).role().role, Role::Follower);
    assert_eq!(net.group(2).role().term, Term(7));
}

#[test]
fn ineligible_transferee_is_rejected_and_the_term_continues() {
    let mut net = led();
    let gone = ReplicaId(9);
    assert_eq!(net.end(1, AfterEnd::Transfer(gone)), Err(ProposeError::IneligibleTransferee));
    net.world.borrow_mut().given.insert((1, 2), (2 << 32, false, 0));
    assert_eq!(net.end(1, AfterEnd::Transfer(ReplicaId(2))), Err(ProposeError::IneligibleTransferee));
    assert!(net.group(1).usable());
}

#[test]
fn transfer_succeeds_with_many_unacknowledged_writes() {
    let mut net = led();
    net.stalled = [2].into();
    for _ in 0..500 {
        net.put(1, "x").unwrap();
    }
    net.settle();
    net.end(1, AfterEnd::Transfer(ReplicaId(2))).unwrap();
    net.stalled.clear();
    net.settle();
    assert_eq!(net.usable(), Some(2));
}

#[test]
fn caught_up_replica_in_probe_state_is_an_eligible_transferee() {
    let mut net = led();
    net.with(1, |group, ctx| group.unreachable(ctx, StoreId(2)));
    net.pass(Duration::from_secs(1), |_| false);
    net.end(1, AfterEnd::Transfer(ReplicaId(2))).unwrap();
    net.settle();
    assert_eq!(net.usable(), Some(2));
}

#[test]
fn stuck_leader_steps_down_after_its_lease_expires() {
    let mut net = Net::voters(2);
    net.lead(1);
    // Heartbeats still flow, but the leader's log is stalled. With two voters, nothing can commit.
    net.stalled = [1].into();
    net.put(1, "x").unwrap();
    let until = net.until(1);
    assert!(net.pass(Duration::from_secs(20), |net| net.group(1).role().role == Role::Follower));
    assert!(net.nodes[&1].clock >= until);
}

#[test]
fn quarantined_leader_releases_its_followers() {
    let mut net = led();
    net.with(1, |group, ctx| group.quarantine(ctx, QuarantineReason::Contradiction("test".to_owned())));
    assert_eq!(net.group(1).hold().unwrap().1.wall, 60_000 * MS, "the hold lasts until the store's HLC upper bound");
    net.nodes.get_mut(&1).unwrap().clock = 60_000 * MS;
    assert!(net.pass(Duration::from_secs(8), |net| net.usable().is_some_and(|leader| leader != 1)));
}
