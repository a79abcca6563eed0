//! Removes everything in the list of what a session owns, after the session has ended.
//!
//! Each step removes some things together with their rows in the list, so any node can continue an interrupted cleanup,
//! and concurrent cleanups do no harm. Keys are deleted before locks are released: the next holder of a lock never sees
//! the keys of its predecessor.

use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_types::{Key, KeySpan, Row, Timestamp, Write};

use crate::owned::{Owned, list_key};
use crate::rows::Rows;
use crate::{CoordinationError, Coordinator, Result, SessionId, barrier, lock};

/// Maximum number of keys that one transaction deletes, and maximum size of their rows in the list.
const PAGE_LIMITS: (usize, u64) = (4096, 4 << 20);

impl Coordinator {
    /// Removes everything that belongs to a session that ended at `ended_at`, and then its lease row.
    pub(super) async fn clean_up(&self, session: SessionId, ended_at: Timestamp, deadline: Duration) -> Result<()> {
        let mut rest = KeySpan::prefix(list_key(session, &[]));
        let prefix_len = rest.start.as_bytes().len();
        while rest.start < rest.end {
            // Nothing is added to the list above the session's end.
            let page = self.scan(&rest, Some(self.now()?.max(ended_at)), PAGE_LIMITS, deadline).await?;
            rest.start = page.resume.unwrap_or_else(|| rest.end.clone());
            let (mut keys, mut others) = (Vec::new(), Vec::new());
            for row in page.rows {
                match Owned::parse(&row.key.as_bytes()[prefix_len..]) {
                    Some(Owned::Key(key)) => keys.push((key, row)),
                    Some(other) => others.push(other),
                    None => return Err(CoordinationError::Corrupt(row.key)),
                }
            }
            self.delete_owned_keys(&keys, deadline).await?;
            for owned in &others {
                self.withdraw(session, owned, deadline).await?;
            }
        }
        self.router.write(self.router.request_id()?, Write::Delete { key: session.lease_key() }, deadline).await?;
        Ok(())
    }

    /// Deletes keys, each given with its row in the list, in one transaction unless their values are very large.
    pub(super) async fn delete_owned_keys(&self, mut keys: &[(Key, Row)], deadline: Duration) -> Result<()> {
        let mut count = keys.len();
        while !keys.is_empty() {
            let (batch, rest) = keys.split_at(count.min(keys.len()));
            let deleted = self.transact(deadline, |mut txn| async move {
                let mut rows = Rows::new(&mut txn, deadline);
                let current = rows.lock_rows(batch.iter().map(|(key, _)| key.clone()).collect()).await?;
                for ((key, listed), current) in batch.iter().zip(current) {
                    if current.is_some_and(|current| current.timestamp == listed.timestamp) {
                        rows.delete(key.clone()).await?;
                    }
                    rows.delete(listed.key.clone()).await?;
                }
                Ok((txn, ()))
            });
            match deleted.await {
                Ok(_) => keys = rest,
                Err(CoordinationError::Kv(KvError::ResultTooLarge { .. } | KvError::TxnTooLarge { .. }))
                    if count > 1 =>
                {
                    count /= 2;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Takes an ended session out of a lock or a double barrier.
    async fn withdraw(&self, session: SessionId, owned: &Owned, deadline: Duration) -> Result<()> {
        let withdrawn = self.transact(deadline, |mut txn| async move {
            let rows = &mut Rows::new(&mut txn, deadline);
            match owned {
                Owned::Lock(name, _) => lock::remove_session(rows, name, session).await?,
                Owned::DoubleBarrier(name) => barrier::leave(rows, name, session).await?,
                Owned::Key(key) => unreachable!("{key} is deleted with the other keys"),
            }
            Ok((txn, ()))
        });
        withdrawn.await.map(drop)
    }
}
