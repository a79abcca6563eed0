//! The lock that makes the writers of a table wait while a schema change scans it.
//!
//! The schema change holds the lock exclusively, and each writer shares it. A shared lock would cost every writer a
//! write to the catalog's range, so writers take it only after a schema change has stored a request for that table.
//! The commit of the table's next change deletes the request.
//!
//! The lock only ensures progress. Guards ensure correctness: a writer that has not taken the lock guards its key, and
//! the schema change guards the rows.

use bytes::Bytes;
use flotilla_kv::KeyWrite;
use flotilla_types::{KeySpan, Strength, Wait, Write};

use super::keys;
use crate::context::Transaction;
use crate::error::Result;
use crate::schema::Oid;

/// Makes the writers of a table take its lock from now on. This is not transactional.
pub(super) async fn request(txn: &Transaction, table: Oid) -> Result<()> {
    let put = Write::Put { key: keys::table_lock_request(table), value: Bytes::from_static(b"requested") };
    // After a failure, writers may restart instead of waiting. The next step reports an unavailable range.
    let _ = txn.router().write(txn.router().request_id()?, put, txn.deadline()).await;
    Ok(())
}

/// Returns the write that deletes the request for a table.
pub(super) fn withdraw_request(table: Oid) -> KeyWrite {
    KeyWrite { key: keys::table_lock_request(table), value: None, must_be_absent: false }
}

/// Takes the lock for a writer, if it has been requested. A plain read would not do: it does not wait for a transaction
/// that is not SERIALIZABLE, but pushes it.
pub(super) async fn share_if_requested(txn: &Transaction, table: Oid) -> Result<()> {
    if txn.router().get(keys::table_lock_request(table), txn.deadline()).await?.row.is_some() {
        txn.get_many(vec![keys::table_lock(table)], Some(Strength::Shared), Wait::Block).await?;
    }
    Ok(())
}

/// Takes the lock for a schema change, after the writers that share it have ended.
pub(super) async fn acquire(txn: &Transaction, table: Oid) -> Result<()> {
    // Unlike a flush, a locking read of one key queues, so later writers cannot overtake it.
    txn.get_many(vec![keys::table_lock(table)], Some(Strength::Exclusive), Wait::Block).await?;
    // The intent fails the guards of the writers that do not share the lock.
    txn.write_many(vec![KeyWrite { key: keys::table_lock(table), value: None, must_be_absent: false }]).await?;
    txn.flush().await
}

/// Waits for the transactions that have written to `rows` without the lock. Their guards let them commit only below the
/// lock's timestamp, where the scan sees their rows. Their intents would fail the schema change's guard.
pub(super) async fn wait_for_intents(txn: &Transaction, mut rows: KeySpan) -> Result<()> {
    while let Some(key) = txn.find_intent(rows.clone()).await? {
        rows.start = KeySpan::point(key.clone()).end;
        txn.get_many(vec![key], Some(Strength::Shared), Wait::Block).await?;
    }
    Ok(())
}
