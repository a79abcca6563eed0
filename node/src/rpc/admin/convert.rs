//! Conversions from domain types to the messages of the `Admin` service.

use bytes::Bytes;
use flotilla_kv::{LockWait, OpenTxn, Router};
use flotilla_placement::Membership;
use flotilla_proto::v1;
use flotilla_types::{Key, NodeId, RangeDescriptor, ReplicaDescriptor, ReplicaHash, milliseconds};

use crate::rpc::context::{NodeView, ReplicaView};

pub(crate) fn node(node: NodeView) -> v1::Node {
    v1::Node {
        node_id: node.node.0,
        address: node.address,
        locality: node.locality.to_string(),
        live: node.live,
        membership: membership(node.membership).into(),
        version: node.version,
        replicas: node.counts.map(|(replicas, _)| replicas),
        leaders: node.counts.map(|(_, leaders)| leaders),
    }
}

pub(crate) const fn membership(membership: Membership) -> v1::Membership {
    match membership {
        Membership::Active => v1::Membership::Active,
        Membership::Draining => v1::Membership::Draining,
        Membership::Decommissioning { .. } => v1::Membership::Decommissioning,
        Membership::Removed => v1::Membership::Removed,
    }
}

pub(crate) fn range(range: &RangeDescriptor, leader: Option<&(NodeId, ReplicaView)>) -> v1::Range {
    let store = leader.map(|(node, _)| node.0);
    let stats = leader.map(|(_, replica)| v1::RangeStats {
        applied_index: replica.applied.0,
        term: replica.term.0,
        bytes: replica.bytes,
        read_lease_holders: replica.read_lease_holders.iter().map(|store| store.0).collect(),
    });
    v1::Range { descriptor: Some(range.into()), leaseholder: store, stats }
}

pub(crate) fn hash(replica: &ReplicaDescriptor, hash: Result<ReplicaHash, String>) -> v1::ReplicaHash {
    let (replica_id, store_id) = (replica.replica.0, replica.store.0);
    match hash {
        Ok(hash) => v1::ReplicaHash {
            replica_id,
            store_id,
            applied_index: hash.applied.0,
            hash: hash.hash,
            pairs: hash.pairs,
            error: None,
        },
        Err(message) => v1::ReplicaHash { replica_id, store_id, error: Some(message), ..Default::default() },
    }
}

/// Lists the `max` oldest transactions that `router` coordinates, and the lock waits that it knows of.
pub(crate) fn transactions(router: &Router, node_id: u64, max: usize) -> v1::TransactionsResponse {
    let (open, transactions) = router.open_transactions(max);
    v1::TransactionsResponse {
        node_id,
        transactions: transactions.into_iter().map(transaction).collect(),
        waits: router.lock_waits().into_iter().map(lock_wait).collect(),
        open: open as u64,
    }
}

pub(crate) fn transaction(txn: OpenTxn) -> v1::OpenTransaction {
    v1::OpenTransaction {
        txn_id: Bytes::copy_from_slice(&txn.id.0),
        age_ms: milliseconds(txn.age),
        isolation: v1::Isolation::from(txn.isolation).into(),
        priority: v1::Priority::from(txn.priority).into(),
        locks: txn.locks as u64,
        first_locks: txn.first_locks.into_iter().map(Key::into_bytes).collect(),
        anchor: txn.anchor.map(Key::into_bytes),
        aborted: txn.aborted,
    }
}

pub(crate) fn lock_wait(wait: LockWait) -> v1::LockWait {
    v1::LockWait {
        waiter: Bytes::copy_from_slice(&wait.waiter.0),
        holder: Bytes::copy_from_slice(&wait.holder.0),
        key: wait.key.into_bytes(),
        waiting_ms: milliseconds(wait.time),
    }
}
