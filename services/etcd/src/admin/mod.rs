//! Lists, drops and imports keyspaces.
//!
//! A drop and an import consist of short steps, which a client sends to any nodes. Their state is in the head:
//!
//! ```text
//!  any state ──────────────────────────────────► Dropping ── delete the rows ──► no head
//!  no head, never written, Importing, Dropping ► Importing, revision 0 ── delete the rows ─┐
//!                                                Importing, revision R ◄───────────────────┘
//!                                                        └── batches ──► Serving
//! ```
//!
//! The transaction that leaves `Serving` starts an epoch, which fences the sequencer, and deletes the row `applied`,
//! which fences checkpoints. Every later transaction reads the head and checks it, so a delayed one cannot affect a
//! later state or a later keyspace of the same name.
//!
//! An import gives the keyspace a new id. That identifies the import, and makes all processes discard their views.

mod delete;
mod import;
mod list;

use std::time::Duration;

use flotilla_kv::{Backoff, KeyWrite, KvError, Router, Txn, TxnOptions};
use flotilla_system::SystemError;
use flotilla_types::{Key, Priority, Row, Strength, Timestamp, Wait};
use futures::future::BoxFuture;
use prost::Message;

pub use self::delete::DeletionStep;
pub use self::import::{ImportBatch, ImportSource};
pub use self::list::{KeyspaceStatus, keyspaces, list, log_tails};
use crate::log::StoredLog;
use crate::records::{Applied, Head, encode};
use crate::{Code, EtcdError, KeyspaceName};

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

type Result<T> = std::result::Result<T, SystemError>;

/// Drops or imports the keyspace that has one name and one id. Every method is safe to repeat.
pub struct KeyspaceAdmin {
    stored: StoredLog,
    id: u64,
}

impl KeyspaceAdmin {
    /// Selects a keyspace. For an import, `id` is a random number that becomes its id.
    #[must_use]
    pub const fn new(router: Router, name: KeyspaceName, id: u64) -> Self {
        Self { stored: StoredLog { router, name }, id }
    }

    /// Runs a transaction, and again after a conflict.
    async fn restarting<'a, T>(&self, deadline: Duration, attempt: impl Fn() -> BoxFuture<'a, Result<T>>) -> Result<T> {
        let (router, mut backoff) = (&self.stored.router, RESTART_BACKOFF);
        loop {
            match attempt().await {
                Err(SystemError::Kv(KvError::RetryTxn { .. } | KvError::TxnAborted { .. }))
                    if router.clock().mono() < deadline => {}
                result => return result,
            }
            router.back_off(&mut backoff).await;
        }
    }

    /// Begins a transaction that has locked the head. A compare-and-swap could keep losing to a busy sequencer.
    async fn lock_head(&self, router: &Router, deadline: Duration) -> Result<(Txn, Option<Head>)> {
        let mut txn = router.begin(TxnOptions { priority: Priority::High, ..TxnOptions::default() })?;
        let row = txn.get_and_lock(self.stored.name.head_key(), Strength::Exclusive, Wait::Block, deadline).await?;
        Ok((txn, decode_head(row)?))
    }

    /// Begins a transaction that commits only at a timestamp at which the head is still the one that is returned.
    async fn read_head(&self, router: &Router, deadline: Duration) -> Result<(Txn, Option<Head>)> {
        let mut txn = router.begin(TxnOptions::default())?;
        let row = txn.get(self.stored.name.head_key(), Wait::Block, deadline).await?;
        Ok((txn, decode_head(row)?))
    }

    /// Replaces or deletes the head and the row `applied`, and returns the commit timestamp.
    async fn commit_head(
        &self,
        txn: Txn,
        head: Option<Head>,
        applied: Option<Applied>,
        deadline: Duration,
    ) -> Result<Timestamp> {
        let name = &self.stored.name;
        let writes = vec![write(name.head_key(), head.as_ref()), write(name.applied_key(), applied.as_ref())];
        commit(txn, writes, deadline).await
    }

    /// Returns the head that fences the writer of `head`.
    fn next_epoch(&self, head: &Head) -> Result<Head> {
        Ok(head.next_epoch(self.stored.unique_number().map_err(|error| etcd_failure(&error))?))
    }
}

async fn commit(mut txn: Txn, writes: Vec<KeyWrite>, deadline: Duration) -> Result<Timestamp> {
    Box::pin(txn.write_many(writes, Wait::Block, deadline)).await?;
    Ok(Box::pin(txn.commit_and_confirm(deadline)).await?.at)
}

fn write(key: Key, record: Option<&impl Message>) -> KeyWrite {
    KeyWrite { key, value: record.map(encode), must_be_absent: false }
}

fn decode_head(row: Option<Row>) -> Result<Option<Head>> {
    let Some(Row { key, value, .. }) = row else { return Ok(None) };
    Head::decode(value).map(Some).map_err(|error| SystemError::Corrupt { key, message: error.to_string() })
}

/// Converts the failure of a request to the store.
fn etcd_failure(error: &EtcdError) -> SystemError {
    if error.code() == Code::DataLoss {
        return SystemError::Rejected(error.to_string());
    }
    let message = if let EtcdError::Unavailable(reason) = error { reason.clone() } else { error.to_string() };
    SystemError::Kv(KvError::Unavailable { range: None, message })
}
