//! Tests of replication, restarts and membership changes.

use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType};

use super::*;

pub(super) fn change(changes: &[(ConfChangeType, u64)]) -> ConfChangeV2 {
    let mut out = ConfChangeV2::default();
    out.set_transition(if changes.len() > 1 { ConfChangeTransition::Explicit } else { ConfChangeTransition::Auto });
    for (kind, id) in changes {
        let mut one = ConfChangeSingle::default();
        one.set_change_type(*kind);
        one.node_id = *id;
        out.mut_changes().push(one);
    }
    out
}

#[test]
fn a_single_voter_elects_itself_and_commits() {
    let mut net = Net::voters(1);
    assert!(net.pass(Duration::from_secs(1), |net| net.usable() == Some(1)));
    net.put(1, "x").unwrap();
    net.settle();
    assert_eq!(net.nodes[&1].done, ["x"]);
    assert!(net.group(1).is_quiescent());
    assert_eq!(net.until(1), 60_000 * MS, "a single voter's lease ends at its HLC upper bound");
}

#[test]
fn a_single_voter_sends_nothing_to_learners_before_its_vote_is_durable() {
    let mut net = Net::new(&[ReplicaKind::Voter, ReplicaKind::Learner]);
    net.stalled = [1].into();
    let before = net.group(2).last();
    net.pass(Duration::from_secs(3), |_| false);
    assert_eq!(net.group(2).last(), before, "another leader of the same term may have other entries");
    net.stalled.clear();
    net.sync(1);
    assert!(net.pass(Duration::from_secs(3), |net| net.group(2).last() > before));
}

#[test]
fn three_groups_elect_replicate_and_apply_everywhere() {
    let mut net = Net::voters(3);
    assert!(net.pass(Duration::from_secs(10), |net| net.usable().is_some()));
    let leader = net.usable().unwrap();
    for text in ["a", "b", "c"] {
        net.put(leader, text).unwrap();
    }
    net.pass(Duration::from_secs(1), |_| false);
    for node in net.nodes.values() {
        assert_eq!(node.done, ["a", "b", "c"]);
    }
    let follower = net.nodes.keys().copied().find(|store| *store != leader).unwrap();
    assert_eq!(net.put(follower, "d"), Err(ProposeError::NotLeader));
    assert_eq!(net.nodes[&follower].lease, net.nodes[&leader].lease);
}

#[test]
fn follower_acknowledges_only_durable_entries() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.stalled = [2, 3].into();
    net.put(1, "x").unwrap();
    net.settle();
    assert!(net.nodes[&1].done.is_empty(), "the entry is not durable on a quorum");
    net.stalled = [3].into();
    net.sync(2);
    net.settle();
    assert_eq!(net.nodes[&1].done, ["x"]);
}

#[test]
fn deferred_log_sync_counts_towards_the_next_commit() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.stalled = [2, 3].into();
    let at = net.put(1, "x").unwrap();
    net.settle();
    assert!(net.group(1).persisted_index() < at.index, "raft-rs learns of the sync only with the next call");
    net.stalled = [3].into();
    net.sync(2);
    net.settle();
    assert_eq!(net.nodes[&1].done, ["x"]);
}

#[test]
fn followers_learn_commits_from_heartbeats_or_after_many_entries() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.pass(Duration::from_millis(600), |_| false);
    let behind = |net: &Net| net.nodes[&1].done.len() - net.nodes[&2].done.len();
    for _ in 0..300 {
        net.put(1, "x").unwrap();
        net.settle();
        assert!(behind(&net) <= 129, "{}", behind(&net));
    }
    assert!(behind(&net) > 1, "followers apply entries in batches");
    net.pass(Duration::from_millis(500), |_| false);
    assert_eq!(behind(&net), 0);
}

#[test]
fn new_leader_announces_the_commit_index_with_old_entries() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.partitioned = [3].into();
    net.put(1, "x").unwrap();
    net.settle();
    net.end(1, AfterEnd::SelfTransfer).unwrap();
    assert!(net.pass(Duration::from_secs(3), |net| net.usable() == Some(1)));
    net.partitioned.clear();
    // One heartbeat is enough for the leader to find out which entries are missing.
    net.pass(Duration::from_millis(300), |_| false);
    assert_eq!(net.nodes[&3].done, ["x"]);
}

#[test]
fn transferee_learns_the_commit_index_with_end_lease() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.put(1, "x").unwrap();
    net.settle();
    assert!(net.nodes[&2].done.is_empty());
    // The `EndLease` itself cannot commit.
    net.stalled = [1, 3].into();
    net.end(1, AfterEnd::Transfer(ReplicaId(2))).unwrap();
    net.settle();
    assert_eq!(net.nodes[&2].done, ["x"]);
}

#[test]
fn group_awaits_the_log_only_if_a_sync_enables_progress() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.stalled = [1, 2, 3].into();
    net.put(1, "x").unwrap();
    net.settle();
    for store in 1..=3 {
        assert!(
            !net.group(store).awaits_log(),
            "{store}: the leader needs a follower's sync, and followers acknowledge from the log writer"
        );
    }
    // Any other response of a follower is held in the group until the log is durable.
    net.with(1, |group, ctx| group.read_index(ctx, 42)).unwrap();
    net.settle();
    assert!(net.group(2).awaits_log());
    net.stalled = [1, 3].into();
    net.settle();
    assert!(!net.group(2).awaits_log());
    assert!(net.group(1).awaits_log(), "one more log makes a quorum");
    net.stalled = [3].into();
    net.sync(1);
    net.settle();
    assert_eq!(net.nodes[&1].done, ["x"]);
    assert!(!net.group(1).awaits_log());
    let waits = net.pass(Duration::from_secs(1), |net| net.group(3).awaits_log());
    assert!(waits, "a heartbeat response waits for the follower's earlier appends");
    net.stalled.clear();
    assert!(net.pass(Duration::from_secs(1), |net| net.nodes[&3].done == ["x"]));
    assert!(!net.group(3).awaits_log());
}

#[test]
fn follower_does_not_acknowledge_a_resent_entry_before_it_is_durable() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.stalled = [2, 3].into();
    net.put(1, "x").unwrap();
    let again = net.post.clone();
    net.settle();
    net.post.extend(again);
    net.settle();
    assert!(net.nodes[&1].done.is_empty());
    net.stalled = [3].into();
    net.settle();
    assert_eq!(net.nodes[&1].done, ["x"]);
}

#[test]
fn held_response_is_sent_after_earlier_readies_without_messages() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.stalled = [3].into();
    // A large append announces the commit index.
    for text in ["x", "y".repeat(16 << 10).leak(), "z"] {
        net.put(1, text).unwrap();
        net.settle();
    }
    net.sync_next(3);
    net.sync_next(3);
    net.settle();
    assert_eq!(net.nodes[&3].done, ["x"]);
    assert!(net.pass(Duration::from_secs(1), |net| net.group(3).awaits_log()), "a heartbeat arrives");
    net.sync_next(3);
    assert!(net.post.iter().any(|(from, _, post)| *from == 3 && matches!(post, Packet::Reply(_))), "{:?}", net.post);
}

#[test]
fn a_restarted_follower_catches_up_from_its_log() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.put(1, "x").unwrap();
    net.settle();
    net.restart(2);
    net.put(1, "y").unwrap();
    net.pass(Duration::from_secs(1), |_| false);
    assert_eq!(net.nodes[&2].applied, net.nodes[&1].applied);
    assert_eq!(net.group(2).last(), net.group(1).last());
}

#[test]
fn start_fails_if_log_and_state_contradict_each_other() {
    let disk = SharedDisk::default();
    disk.create(ReplicaId(1), INIT);
    let good = disk.0.lock().head.unwrap();
    let d = descriptor(&[ReplicaKind::Voter]);
    let start = |head: LogHead, applied: LogPos, commit: u64| {
        let boot = GroupBoot {
            range: RANGE,
            me: ReplicaId(1),
            store: StoreId(1),
            descriptor: Some(&d),
            successors: &[],
            head,
            applied,
            lease: LeaseState::default(),
            commit_at_least: LogIndex(commit),
            mono: Duration::ZERO,
        };
        Group::start(&boot, &Arc::default(), Arc::new(disk.clone())).map(|_| ())
    };
    let at = |index| LogPos { index: LogIndex(index), term: Term(5) };
    assert_eq!(start(good, INIT, 0), Ok(()));
    assert!(start(LogHead { replica: ReplicaId(2), ..good }, INIT, 0).is_err(), "the log of another replica");
    assert!(start(LogHead { trunc: at(12), last: at(12), ..good }, INIT, 0).is_err(), "a gap");
    assert!(start(good, at(11), 0).is_err(), "state ahead of the log");
    assert!(start(good, INIT, 12).is_err(), "a split beyond the end of the log");
    assert!(start(LogHead { hard_last: at(14), ..good }, INIT, 0).is_err(), "the log has lost its tail");
    let empty = HardState::default();
    assert_eq!(start(LogHead { hard: empty, ..good }, INIT, 0), Ok(()), "a child has no HardState yet");
}

#[test]
fn start_fails_if_the_lease_is_newer_than_the_applied_position() {
    let disk = SharedDisk::default();
    disk.create(ReplicaId(1), INIT);
    let head = disk.0.lock().head.unwrap();
    let d = descriptor(&[ReplicaKind::Voter]);
    let start = |term: Term| {
        let boot = GroupBoot {
            range: RANGE,
            me: ReplicaId(1),
            store: StoreId(1),
            descriptor: Some(&d),
            successors: &[],
            head,
            applied: INIT,
            lease: LeaseState { term, ..LeaseState::default() },
            commit_at_least: LogIndex(0),
            mono: Duration::ZERO,
        };
        Group::start(&boot, &Arc::default(), Arc::new(disk.clone())).map(|_| ())
    };
    assert_eq!(start(INIT.term), Ok(()));
    let result = start(Term(INIT.term.0 + 1));
    assert!(matches!(&result, Err(QuarantineReason::Contradiction(reason)) if reason.contains("lease")), "{result:?}");
}

#[test]
fn a_learner_gets_a_snapshot_and_is_promoted() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.put(1, "x").unwrap();
    net.settle();
    let through = net.nodes[&1].applied.index;
    net.with(1, |group, _| group.truncate(through)).unwrap();
    let mut d = net.nodes[&1].descriptor.clone();
    d.replicas.push(ReplicaDescriptor { replica: ReplicaId(4), store: StoreId(4), kind: ReplicaKind::Learner });
    net.world.borrow_mut().bound.insert(4, 60_000 * MS);
    let disk = SharedDisk::default();
    disk.create(ReplicaId(4), LogPos::default());
    net.boot(4, &d, disk, LogPos::default(), LeaseState::default());
    for store in 1..=3 {
        net.with(store, |group, _| group.set_descriptor(&d, &[]));
    }
    let add = change(&[(ConfChangeType::AddLearnerNode, 4)]);
    net.with(1, |group, ctx| group.propose_conf_change(ctx, &add, Bytes::new())).unwrap();
    assert!(net.pass(Duration::from_secs(5), |net| !net.nodes[&1].snapshots_wanted.is_empty()));
    let (at, envelope) = net.with(1, |group, _| group.snapshot_envelope(ReplicaId(4))).unwrap();
    let lease = net.nodes[&1].lease;
    net.nodes.get_mut(&4).unwrap().lease = lease;
    net.post.push_back((1, 4, Packet::Raft(envelope)));
    net.settle();
    net.with(1, |group, ctx| group.report_snapshot(ctx, ReplicaId(4), true));
    net.pass(Duration::from_secs(1), |_| false);
    assert!(net.nodes[&4].applied >= at);
    net.put(1, "y").unwrap();
    net.pass(Duration::from_secs(1), |_| false);
    assert_eq!(net.nodes[&4].done, ["y"]);
    let promote = change(&[(ConfChangeType::AddNode, 4)]);
    net.with(1, |group, ctx| group.propose_conf_change(ctx, &promote, Bytes::new())).unwrap();
    net.pass(Duration::from_secs(1), |_| false);
    assert!(net.group(4).promotable());
}

#[test]
fn membership_changes_are_checked_before_they_are_proposed() {
    let mut net = Net::voters(3);
    net.lead(1);
    let propose =
        |net: &mut Net, cc: &ConfChangeV2| net.with(1, |group, ctx| group.propose_conf_change(ctx, cc, Bytes::new()));
    let remove_self = change(&[(ConfChangeType::RemoveNode, 1)]);
    assert_eq!(propose(&mut net, &remove_self), Err(ProposeError::BadConf));
    assert_eq!(propose(&mut net, &change(&[])), Err(ProposeError::BadConf), "not joint: nothing to leave");
    let swap = change(&[(ConfChangeType::AddNode, 4), (ConfChangeType::RemoveNode, 3)]);
    propose(&mut net, &swap).unwrap();
    assert_eq!(propose(&mut net, &swap), Err(ProposeError::PendingConf));
    net.settle();
    assert_eq!(net.group(1).conf().voters_outgoing.len(), 3);
    assert_eq!(propose(&mut net, &swap), Err(ProposeError::BadConf), "the joint configuration must be left first");
    propose(&mut net, &change(&[])).unwrap();
    net.settle();
    assert!(net.group(1).conf().voters_outgoing.is_empty());
    assert!(!net.group(1).conf().voters.contains(&3));
}

#[test]
fn membership_change_needs_support_that_covers_the_lease() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.pass(Duration::from_millis(600), |_| false);
    assert!(net.until(1) > 0);
    for giver in [2, 3] {
        net.world.borrow_mut().given.insert((giver, 1), (2 << 32, false, 0));
    }
    let remove = change(&[(ConfChangeType::RemoveNode, 3)]);
    let result = net.with(1, |group, ctx| group.propose_conf_change(ctx, &remove, Bytes::new()));
    assert_eq!(result, Err(ProposeError::Unsupported));
}

#[test]
fn a_removed_leader_steps_down() {
    let mut net = Net::voters(3);
    net.lead(1);
    let remove = change(&[(ConfChangeType::RemoveNode, 1)]);
    net.with(1, |group, ctx| group.apply_conf_change(ctx, &remove)).unwrap();
    assert_eq!(net.group(1).role().role, Role::Follower);
    assert!(net.group(1).hold().is_some() || net.until(1) == 0);
}

#[test]
fn read_index_is_confirmed_by_a_quorum() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.with(1, |group, ctx| group.read_index(ctx, 42)).unwrap();
    net.settle();
    assert_eq!(net.nodes[&1].reads, [(42, net.group(1).committed())]);
}

#[test]
fn overwritten_proposal_is_detected_when_its_index_is_applied() {
    let mut net = Net::voters(3);
    net.lead(1);
    net.pass(Duration::from_millis(600), |_| false);
    net.partitioned = [2, 3].into();
    let lost = net.put(1, "x").unwrap();
    net.settle();
    net.partitioned = [1].into();
    net.withdraw(2, 1);
    net.withdraw(3, 1);
    assert!(net.pass(Duration::from_secs(2), |net| net.usable().is_some()));
    net.partitioned.clear();
    net.pass(Duration::from_secs(1), |_| false);
    assert_eq!(net.nodes[&1].rejected, [lost.index]);
    assert!(net.nodes.values().all(|node| node.done.is_empty() && node.applied == net.nodes[&1].applied));
}

#[test]
fn snapshot_preserves_lead_support() {
    use raft::eraftpb::{Message, MessageType};
    let mut net = Net::voters(3);
    net.lead(1);
    net.pass(Duration::from_millis(600), |_| false);
    let lead_support = net.group(2).lead_support();
    assert!(lead_support.is_some());
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgSnapshot);
    (message.from, message.to, message.term) = (1, 2, 6);
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (40, 6);
    metadata.set_conf_state(net.group(1).conf().clone());
    let message = wire::write(message);
    let envelope = Envelope { range: RANGE, from: ReplicaId(1), to: ReplicaId(2), lead_epoch: 0, message };
    net.post.push_back((1, 2, Packet::Raft(envelope)));
    net.partitioned = [3].into();
    let post = net.post.pop_front().unwrap();
    net.deliver(post.0, post.1, &post.2);
    net.drain(2);
    assert_eq!(net.group(2).applied().index, LogIndex(40));
    net.restart(2);
    assert_eq!(net.group(2).lead_support(), lead_support, "lead support is durable and is not part of the snapshot");
}
