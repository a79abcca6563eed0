//! Reads that find the candidate rows for SQL's `SKIP LOCKED` (docs/design/transactions.md, "Skipping locked keys").
//!
//! They omit each key whose writer is committing, and no refresh validates them. The workers of a queue all
//! read its first rows, so validating those reads would make each worker conflict with all others. The results are
//! therefore only hints: before the caller relies on a row, it must lock the row and compare the value.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_types::{Command, Key, RangeDescriptor, Reply, Row, Strength, TxnOp, TxnOpResult, Wait};

use super::get_many::GetManyRequest;
use crate::router::send::{Action, Target};
use crate::txn::Txn;
use crate::{KvError, ScanChunk, ScanRequest};

impl Txn {
    /// Returns those of `keys` on which another open transaction has a lock that conflicts with `strength`, with one
    /// request for each range. Takes no lock. Both lists are sorted and distinct. The result lacks the keys from a
    /// failed request on, which the caller then finds out about by trying to lock them.
    ///
    /// # Errors
    /// Fails if the transaction is no longer usable.
    pub async fn find_locked(
        &mut self,
        keys: &[Key],
        strength: Strength,
        deadline: Duration,
    ) -> Result<Vec<Key>, KvError> {
        self.check_usable(false)?;
        let (mut locked, mut rest) = (Vec::new(), keys);
        while let Some(first) = rest.first() {
            let (header, mut sent) = (self.header(first, self.writes.seq(), Wait::Skip)?, 1);
            let build = |owner: &RangeDescriptor| {
                sent = rest.iter().take_while(|key| owner.span.contains(key)).count().max(1);
                let op = TxnOp::GetMany { keys: rest[..sent].to_vec(), lock: Some(strength), bytes_max: u64::MAX };
                Action::Send(Command::Txn { header: Box::new(header.clone()), op })
            };
            let response = self.router.send(&Target::Key(first.clone()), deadline, build).await;
            let Ok((response, _)) = response else { break };
            let Reply::Txn { result: TxnOpResult::Rows(found), .. } = response.reply else { break };
            locked.extend(found.rows.into_iter().map(|row| row.key));
            rest = &rest[sent..];
        }
        Ok(locked)
    }

    /// Reads the next chunk of a scan without waiting for intents, and without adding it to the transaction's read
    /// set. The chunk ends at the first key that is skipped, so it may be empty although it has a resume key.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn scan_candidates(
        &mut self,
        mut request: ScanRequest,
        deadline: Duration,
    ) -> Result<ScanChunk, KvError> {
        let mut past_skipped = None;
        while request.span.start < request.span.end {
            let reads = self.reads.save();
            let result = self.scan(request.clone(), Wait::Error, deadline).await;
            self.reads.restore(reads);
            let locked = match result {
                Err(KvError::Locked(by)) if request.span.contains(&by.key) => by.key,
                result => return result.map(|chunk| ScanChunk { resume: chunk.resume.or(past_skipped), ..chunk }),
            };
            if request.reverse {
                (request.span.start, past_skipped) = (locked.next(), Some(locked));
            } else {
                (past_skipped, request.span.end) = (Some(locked.next()), locked);
            }
        }
        Ok(ScanChunk { rows: Vec::new(), resume: past_skipped, timestamp: self.timestamps()?.read })
    }

    /// Reads several keys without waiting for intents, and without adding them to the transaction's read set. Returns
    /// one entry for each key of the request, which is `None` if the key is absent or skipped. Takes no locks.
    /// With a `set_size` above one, this works like [`Txn::get_any`], and skips whole sets.
    ///
    /// # Errors
    /// See [`Txn::get_many`].
    pub async fn get_candidates(
        &mut self,
        request: &GetManyRequest,
        set_size: usize,
        deadline: Duration,
    ) -> Result<Vec<Option<Row>>, KvError> {
        let mut skipped = BTreeSet::new();
        loop {
            let keys = request.keys.iter().filter(|key| !skipped.contains(*key)).cloned().collect();
            let (rest, reads) = (GetManyRequest { keys, lock: None, ..*request }, self.reads.save());
            let result = match set_size {
                1 => self.get_many(rest, Wait::Error, deadline).await,
                _ => self.get_any(rest, set_size, Wait::Error, deadline).await,
            };
            self.reads.restore(reads);
            match result {
                Err(KvError::Locked(by)) if request.keys.contains(&by.key) && !skipped.contains(&by.key) => {
                    skipped.extend(request.keys.chunks(set_size).filter(|set| set.contains(&by.key)).flatten());
                }
                result => {
                    let mut rows = result?.into_iter();
                    let row = |key| if skipped.contains(key) { None } else { rows.next().flatten() };
                    return Ok(request.keys.iter().map(row).collect());
                }
            }
        }
    }
}
