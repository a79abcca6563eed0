//! Open transactions as JSON.

use flotilla_proto::v1;
use flotilla_types::{Key, TxnId};
use serde_json::{Value, json};

use super::field::key_text;
use crate::error::Error;

/// Converts an open transaction, and its entries in `waits`, to JSON.
///
/// # Errors
/// Fails if an id is malformed.
pub fn transaction(gateway: u64, open: &v1::OpenTransaction, waits: &[&v1::LockWait]) -> Result<Value, Error> {
    let mut waits: Vec<&v1::LockWait> = waits.iter().filter(|wait| wait.waiter == open.txn_id).copied().collect();
    // After a leader change, two nodes may report the same wait.
    waits.sort_by(|a, b| (&a.key, &a.holder, a.waiting_ms).cmp(&(&b.key, &b.holder, b.waiting_ms)));
    waits.dedup_by(|a, b| (&a.key, &a.holder) == (&b.key, &b.holder));
    let waits = waits
        .into_iter()
        .map(|wait| Ok(json!({ "key": key(&wait.key), "holder": id(&wait.holder)?, "waiting_ms": wait.waiting_ms })));
    Ok(json!({
        "txn": id(&open.txn_id)?,
        "age_ms": open.age_ms,
        "isolation": open.isolation().as_str_name().to_lowercase(),
        "priority": open.priority().as_str_name().to_lowercase(),
        "node": gateway,
        "locks": open.locks,
        "keys": open.first_locks.iter().map(key).collect::<Vec<_>>(),
        "anchor": open.anchor.as_ref().map(key),
        "aborted": open.aborted,
        "waits_for": waits.collect::<Result<Vec<_>, Error>>()?,
    }))
}

fn id(bytes: &bytes::Bytes) -> Result<String, Error> {
    let id = bytes[..].try_into().map_err(|_| Error::BadResponse { message: "the transaction id is malformed" })?;
    Ok(TxnId(id).to_string())
}

fn key(bytes: &bytes::Bytes) -> String {
    key_text(&Key::new(bytes.clone()))
}
