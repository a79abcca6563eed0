//! Conversions from domain types to the messages of the `Admin` service.

use std::cmp::Reverse;

use bytes::Bytes;
use flotilla_kv::TxnOwner;
use flotilla_placement::Membership;
use flotilla_proto::v1;
use flotilla_sql_lite::{ClusterActivity, ListedTransaction};
use flotilla_types::{Key, LockWait, NodeId, RangeDescriptor, ReplicaDescriptor, ReplicaHash, milliseconds};

use crate::rpc::context::{NodeView, ReplicaView};

/// Maximum size of each list in a `TransactionsResponse`, so that both fit into gRPC's default limit of 4 MiB.
const LIST_BYTES_MAX: usize = 1900 << 10;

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

/// Lists the `max` oldest transactions and the longest lock waits of `activity`, as far as they fit into a message.
pub(crate) fn transactions(activity: &ClusterActivity, max: usize) -> v1::TransactionsResponse {
    let mut waits = Vec::from_iter(&activity.waits);
    waits.sort_by_key(|wait| Reverse(wait.time));
    v1::TransactionsResponse {
        transactions: within_size(activity.transactions.iter().take(max).map(|listed| transaction(listed, activity))),
        waits: within_size(waits.into_iter().map(lock_wait)),
        open: activity.open as u64,
        missing: activity.missing.clone(),
        ..v1::TransactionsResponse::default()
    }
}

fn within_size<M: prost::Message>(messages: impl Iterator<Item = M>) -> Vec<M> {
    let mut bytes = 0;
    let fits = |message: &M| {
        bytes += message.encoded_len();
        bytes <= LIST_BYTES_MAX
    };
    messages.take_while(fits).collect()
}

fn transaction(listed: &ListedTransaction, activity: &ClusterActivity) -> v1::OpenTransaction {
    let ListedTransaction { node, process, user, txn } = listed;
    let (session, job_id) = match txn.owner {
        Some(TxnOwner::Session(process_id)) => (activity.session(process_id), None),
        Some(TxnOwner::Job(id)) => (None, Some(id)),
        None => (None, None),
    };
    v1::OpenTransaction {
        txn_id: Bytes::copy_from_slice(&txn.id.0),
        age_ms: milliseconds(txn.age),
        isolation: v1::Isolation::from(txn.isolation).into(),
        priority: v1::Priority::from(txn.priority).into(),
        locks: txn.locks as u64,
        first_locks: txn.first_locks.iter().cloned().map(Key::into_bytes).collect(),
        anchor: txn.anchor.clone().map(Key::into_bytes),
        aborted: txn.aborted,
        node_id: node.0,
        process: process.clone(),
        user: session.map_or(user, |session| &session.user).clone(),
        session: session.map(|session| v1::TransactionSession {
            pid: session.process_id,
            application: session.application.clone(),
            state: session.state.clone(),
            statement: session.statement.clone(),
        }),
        job_id,
    }
}

fn lock_wait(wait: &LockWait) -> v1::LockWait {
    v1::LockWait {
        waiter: Bytes::copy_from_slice(&wait.waiter.0),
        holder: Bytes::copy_from_slice(&wait.holder.0),
        key: wait.key.clone().into_bytes(),
        waiting_ms: milliseconds(wait.time),
    }
}
