//! Open transactions as JSON.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_types::{Key, TxnId};
use serde_json::{Value, json};

use super::field::KeyFormat;

/// Converts each open transaction, with the locks that it waits for, to JSON.
#[must_use]
pub fn transactions(listed: &v1::TransactionsResponse, key_text: KeyFormat<'_>) -> Vec<Value> {
    let key = |bytes: &Bytes| key_text(&Key::new(bytes.clone()));
    let by_id: BTreeMap<_, _> = listed.transactions.iter().map(|open| (&open.txn_id, open)).collect();
    // After a leader change, two nodes may report the same wait.
    let mut waits = BTreeMap::<_, BTreeMap<_, _>>::new();
    for wait in &listed.waits {
        waits.entry(&wait.waiter).or_default().insert((&wait.key, &wait.holder), wait);
    }
    let wait_object = |wait: &&v1::LockWait| {
        let holder = by_id.get(&wait.holder);
        json!({
            "key": key(&wait.key),
            "holder": id(&wait.holder),
            "holder_pid": holder.and_then(|holder| holder.session.as_ref()).map(|session| session.pid),
            "holder_job": holder.and_then(|holder| holder.job_id),
            "waiting_ms": wait.waiting_ms,
        })
    };
    let object = |open: &v1::OpenTransaction| {
        let (session, waits) = (open.session.as_ref(), waits.get(&open.txn_id).into_iter().flat_map(BTreeMap::values));
        json!({
            "txn": id(&open.txn_id),
            "age_ms": open.age_ms,
            "isolation": open.isolation().as_str_name().to_lowercase(),
            "priority": open.priority().as_str_name().to_lowercase(),
            "node": if listed.whole_cluster { open.node_id } else { listed.node_id },
            "process": open.process,
            "user": Some(&open.user).filter(|user| !user.is_empty()),
            "pid": session.map(|session| session.pid),
            "application": session.map(|session| &session.application),
            "state": session.map(|session| &session.state),
            "statement": session.map(|session| &session.statement),
            "job": open.job_id,
            "locks": open.locks,
            "keys": open.first_locks.iter().map(key).collect::<Value>(),
            "anchor": open.anchor.as_ref().map(key),
            "aborted": open.aborted,
            "waits_for": waits.map(wait_object).collect::<Value>(),
        })
    };
    listed.transactions.iter().map(object).collect()
}

fn id(bytes: &Bytes) -> Option<String> {
    Some(TxnId(bytes[..].try_into().ok()?).to_string())
}
