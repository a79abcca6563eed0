//! Reads sets of keys of which at most one exists, such as the places where a row can be. The read of a set ends at its
//! first hit, so it does not wait for the ranges of the other keys, which may be distant or unavailable.
//!
//! Only the hit joins the read set. While it is unchanged, the caller's guarantee keeps the other keys absent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Key, KeySpan, Row, Timestamp, TxnHeader, Wait};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use super::get_many::{Batch, CONCURRENT_READS, GetManyRequest, KeyRead, read_group};
use crate::KvError;
use crate::txn::Txn;
use crate::txn::retry::Retries;
use crate::txn::step::{leaves_usable, more_severe};
use crate::txn::write::parallel::GROUP_MAX;

/// The stored row of each key that has been read, and the timestamp at which that is valid.
type Known = BTreeMap<Key, (Timestamp, Option<Row>)>;

impl Txn {
    /// Like [`Self::get_many`] without locks, for keys that form consecutive sets of `set_size`. At most one key of a
    /// set may exist at any timestamp. Once that is found, the others are reported as absent without being read.
    ///
    /// # Errors
    /// See [`Self::get_many`]. The failure of a range matters only if a set has a key there, and no hit elsewhere.
    pub fn get_any(
        &mut self,
        GetManyRequest { keys, lock, bytes_max }: GetManyRequest,
        set_size: usize,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Vec<Option<Row>>, KvError>> {
        assert!(lock.is_none() && keys.len() % set_size == 0, "{} keys in sets of {set_size}, {lock:?}", keys.len());
        Box::pin(async move {
            let rows = self.read_sets(&keys, set_size, Batch::new(None, bytes_max, wait, deadline)).await;
            self.end_step(rows).await
        })
    }

    async fn read_sets(&mut self, keys: &[Key], set_size: usize, batch: Batch) -> Result<Vec<Option<Row>>, KvError> {
        let sorted = sorted(keys.iter());
        self.check_usable(false)?;
        self.prepare_for_keys(&sorted, false, batch.wait, batch.deadline).await?;
        self.start_statement()?;
        self.writes.next_seq();
        let (mut known, mut retries, mut is_first_round) = (Known::new(), Retries::new(false), true);
        loop {
            let read = self.timestamps()?.read;
            known.retain(|_, (at, _)| *at == read);
            let bytes: u64 = known.values().filter_map(|(_, row)| row.as_ref()).map(Row::size_bytes).sum();
            let bytes_max =
                batch.bytes_max.checked_sub(bytes).ok_or(KvError::ResultTooLarge { max: batch.bytes_max })?;
            let open: Vec<&[Key]> = keys.chunks(set_size).filter(|set| self.is_open(set, &known)).collect();
            if open.is_empty() {
                break;
            }
            let header = self.batch_header(&sorted, &batch, std::mem::take(&mut is_first_round))?;
            self.read_round(&header, open, Batch { bytes_max, ..batch }, &mut known, &mut retries).await?;
            if retries.must_move_from(header.read) {
                let spans = || sorted.iter().cloned().map(KeySpan::point).collect();
                retries.begin_next(self, spans, batch.deadline).await?;
            }
        }
        let mut rows = Vec::with_capacity(keys.len());
        for set in keys.chunks(set_size) {
            let hit = set.iter().find_map(|key| self.known_row(key, &known).flatten());
            for key in set {
                let is_used = hit.as_ref().is_none_or(|row| row.key == *key);
                if is_used && !self.writes.buffer().contains(key) {
                    self.reads.record(KeySpan::point(key.clone()));
                }
                rows.push(hit.clone().filter(|_| is_used));
            }
        }
        Ok(rows)
    }

    /// Returns the row of `key` as the transaction sees it, or `None` if it has to be read.
    fn known_row(&self, key: &Key, known: &Known) -> Option<Option<Row>> {
        let write = self.timestamps.get().map_or(Timestamp::ZERO, |timestamps| timestamps.write);
        self.writes.buffer().row(key, write).or_else(|| Some(known.get(key)?.1.clone()))
    }

    /// Returns whether `set` has no hit yet, and a key that has not been read.
    fn is_open(&self, set: &[Key], known: &Known) -> bool {
        let rows = || set.iter().map(|key| self.known_row(key, known));
        !rows().any(|row| row.flatten().is_some()) && rows().any(|row| row.is_none())
    }

    /// Requests the unread keys of the first `open` sets concurrently, and adds the responses to `known`. Drops the
    /// remaining requests once those sets are decided, or a key has to be requested again.
    async fn read_round(
        &mut self,
        header: &TxnHeader,
        mut open: Vec<&[Key]>,
        batch: Batch,
        known: &mut Known,
        retries: &mut Retries,
    ) -> Result<(), KvError> {
        let (router, heartbeat) = (self.router.clone(), Arc::clone(self.record.heartbeat()));
        // A round has all unread keys of a set or none. Otherwise it could wait for a range that a hit makes needless.
        let (keys, groups) = loop {
            let keys = sorted(open.iter().copied().flatten().filter(|key| self.known_row(key, known).is_none()));
            let sizes: Vec<_> = keys.iter().map(|key| (key, key.as_bytes().len())).collect();
            let groups = router.group_by_range(header, &sizes, GROUP_MAX, batch.deadline).await;
            if groups.len() <= CONCURRENT_READS || open.len() == 1 {
                break (keys, groups);
            }
            open.truncate(open.len() / 2);
        };
        let (each, mut requests) = (batch.share(groups.len()), FuturesUnordered::new());
        for group in groups {
            let (router, keys) = (&router, &keys[group]);
            requests.push(async move { (keys, read_group(router, header, keys, each).await) });
        }
        let mut failure = None;
        loop {
            let Some(next) = heartbeat.unless_aborted(requests.next()).await else { return Err(self.aborted()) };
            let Some((keys, response)) = next else { return failure.map_or(Ok(()), Err) };
            let mut unread = keys.iter();
            match response {
                Ok((reply, sent)) => {
                    let at = reply.timestamp.max(header.read);
                    retries.record_response(at);
                    self.handle_rows(reply, &keys[..sent], batch, |read| {
                        let row = if let KeyRead::Row(row) = read { Some(row) } else { None };
                        known.extend(unread.next().map(|key| (key.clone(), (at, row))));
                    })?;
                }
                Err(failed) => match retries.record_failure(self, failed, &keys[0]) {
                    Ok(()) => {}
                    Err(error) if leaves_usable(&error) => return Err(error),
                    Err(error) => {
                        failure = Some(more_severe(failure, error));
                        continue;
                    }
                },
            }
            open.retain(|set| self.is_open(set, known));
            if open.is_empty() || unread.len() > 0 || retries.must_move_from(header.read) {
                return Ok(());
            }
        }
    }
}

fn sorted<'a>(keys: impl Iterator<Item = &'a Key>) -> Vec<Key> {
    let mut keys: Vec<Key> = keys.cloned().collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}
