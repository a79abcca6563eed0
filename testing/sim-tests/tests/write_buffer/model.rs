//! Compares transactions of random steps with a reference model: a map that is copied at every savepoint.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{GetManyRequest, KeyWrite, KvError, Router, Savepoint, ScanRequest, Txn, TxnConfig, TxnOptions};
use flotilla_types::{Isolation, Key, KeySpan, Row, Strength, Wait};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{key, run, two_ranges};

/// The keys, on both sides of the range boundary.
const NAMES: [&str; 10] = ["a", "b", "c", "d", "e", "f", "n", "o", "p", "q"];
const TRANSACTIONS: u64 = 60;

type Rows = BTreeMap<Key, Bytes>;

/// A transaction and the state that it must see.
struct Case {
    txn: Txn,
    rows: Rows,
    savepoints: Vec<(Savepoint, Rows)>,
    /// The keys that the transaction uses. Those of one range allow a one-phase commit.
    names: &'static [&'static str],
    random: ChaCha8Rng,
    deadline: Duration,
}

fn number(value: i64) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

fn set(rows: &mut Rows, key: Key, value: Option<Bytes>) {
    match value {
        Some(value) => rows.insert(key, value),
        None => rows.remove(&key),
    };
}

impl Case {
    fn key(&mut self) -> Key {
        key(self.names.choose(&mut self.random).unwrap())
    }

    fn value(&mut self) -> Option<Bytes> {
        self.random.random_bool(0.7).then(|| number(self.random.random_range(0..3)))
    }

    fn span(&mut self) -> KeySpan {
        let (one, other) = (self.key(), self.key());
        KeySpan { start: one.clone().min(other.clone()), end: one.max(other).next() }
    }

    async fn step(&mut self) -> Result<(), KvError> {
        let (key, value, deadline) = (self.key(), self.value(), self.deadline);
        let wait = if self.random.random_bool(0.1) { Wait::Error } else { Wait::Block };
        let lock = *[None, None, Some(Strength::Shared), Some(Strength::Exclusive)].choose(&mut self.random).unwrap();
        match self.random.random_range(0..23) {
            0..6 => {
                self.txn.write(key.clone(), value.clone(), wait, deadline).await?;
                set(&mut self.rows, key, value);
            }
            6 => {
                let row = match lock {
                    None => self.txn.get(key.clone(), Wait::Block, deadline).await?,
                    Some(strength) => self.txn.get_and_lock(key.clone(), strength, Wait::Block, deadline).await?,
                };
                assert_eq!(row.map(|row| row.value).as_ref(), self.rows.get(&key), "get {key}");
            }
            7 | 8 => {
                let keys: Vec<_> = (0..self.random.random_range(0..8)).map(|_| self.key()).collect();
                let expected: Vec<_> = keys.iter().map(|key| self.rows.get(key).cloned()).collect();
                // A limit that just fits makes ranges respond in several parts.
                let bytes_max = (expected.iter().flatten().count() * (key.as_bytes().len() + 8)) as u64;
                let rows = self.txn.get_many(GetManyRequest { keys, lock, bytes_max }, Wait::Block, deadline).await?;
                assert_eq!(rows.into_iter().map(|row| row.map(|row| row.value)).collect::<Vec<_>>(), expected);
            }
            9 | 10 => self.scan().await?,
            11 | 12 => self.write_many(wait).await?,
            13 => {
                let (expected, actual) = (self.value(), self.rows.get(&key).cloned());
                let result =
                    self.txn.compare_and_set(key.clone(), expected.clone(), value.clone(), wait, deadline).await?;
                assert_eq!(result, if expected == actual { (true, None) } else { (false, actual) }, "compare {key}");
                if result.0 {
                    set(&mut self.rows, key, value);
                }
            }
            14 => {
                let sum = self.rows.get(&key).map_or(0, |old| i64::from_be_bytes(old[..].try_into().unwrap())) + 1;
                assert_eq!(self.txn.increment(key.clone(), 1, wait, deadline).await?, sum, "increment {key}");
                self.rows.insert(key, number(sum));
            }
            15 => {
                let (span, before) = (self.span(), self.rows.len());
                self.rows.retain(|key, _| !span.contains(key));
                let (deleted, _) = self.txn.delete_range(span, 0, Wait::Block, deadline).await?;
                assert_eq!(deleted, (before - self.rows.len()) as u64);
            }
            16 | 17 => self.savepoints.push((self.txn.savepoint()?, self.rows.clone())),
            20..23 => self.stream().await?,
            _ if self.savepoints.is_empty() => {}
            _ => {
                let depth = self.random.random_range(0..self.savepoints.len());
                let (savepoint, rows) = self.savepoints[depth].clone();
                if self.random.random_bool(0.3) {
                    self.txn.release(savepoint);
                    self.savepoints.truncate(depth);
                } else {
                    if self.random.random_bool(0.5) {
                        self.txn.rollback_to(savepoint)?;
                    } else {
                        self.txn.rollback_and_unlock(savepoint, deadline).await?;
                    }
                    self.savepoints.truncate(depth + 1);
                    self.rows = rows;
                }
            }
        }
        Ok(())
    }

    async fn write_many(&mut self, wait: Wait) -> Result<(), KvError> {
        let (mut writes, mut after, mut existing) = (Vec::new(), self.rows.clone(), Vec::new());
        for _ in 0..self.random.random_range(0..5) {
            let write = KeyWrite { key: self.key(), value: self.value(), must_be_absent: self.random.random_bool(0.3) };
            if write.must_be_absent && after.contains_key(&write.key) {
                existing.push(write.key.clone());
            }
            set(&mut after, write.key.clone(), write.value.clone());
            writes.push(write);
        }
        match self.txn.write_many(writes, wait, self.deadline).await {
            Err(KvError::KeyExists { key }) => assert!(existing.contains(&key), "{key} is not among {existing:?}"),
            written => {
                written?;
                assert_eq!(existing, []);
                self.rows = after;
            }
        }
        Ok(())
    }

    /// Streams a few batches, between which reads must see the rows from before the first one.
    async fn stream(&mut self) -> Result<(), KvError> {
        let (before, deadline, inserts) = (self.rows.clone(), self.deadline, self.random.random_bool(0.5));
        let (mut written, mut expected, mut collisions) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..self.random.random_range(1..4) {
            let mut writes = Vec::new();
            for _ in 0..self.random.random_range(0..6) {
                let must_be_absent = inserts && self.random.random_bool(0.5);
                let write = KeyWrite { key: self.key(), value: self.value(), must_be_absent };
                if must_be_absent && self.rows.contains_key(&write.key) {
                    expected.push(write.clone());
                } else {
                    written.push(write.key.clone());
                    set(&mut self.rows, write.key.clone(), write.value.clone());
                }
                writes.push(write);
            }
            collisions.extend(self.txn.stream_writes(&writes, Wait::Block, deadline).await?);
            let key = self.key();
            if self.random.random_bool(0.3) {
                let request = GetManyRequest { keys: vec![key.clone()], lock: Some(Strength::Shared), bytes_max: 100 };
                let row = self.txn.lock_rows(request, Wait::Block, deadline).await?.pop().flatten();
                let expected = before.get(&key).filter(|_| !written.contains(&key));
                assert_eq!(row.map(|row| row.value).as_ref(), expected, "lock {key}");
            } else if self.random.random_bool(0.5) {
                let after = std::mem::replace(&mut self.rows, before.clone());
                self.scan().await?;
                self.rows = after;
            }
        }
        // Otherwise the next steps find the writes in flight.
        if inserts {
            collisions.extend(self.txn.finish_writes(Wait::Block, deadline).await?);
        }
        self.txn.show_writes();
        [&mut collisions, &mut expected].into_iter().for_each(|writes| writes.sort_by(|a, b| a.key.cmp(&b.key)));
        assert_eq!(collisions, expected);
        Ok(())
    }

    /// Scans a span to its end, with random limits on each chunk.
    async fn scan(&mut self) -> Result<(), KvError> {
        let (span, reverse) = (self.span(), self.random.random_bool(0.5));
        let rows_max = self.random.random_range(0..4);
        let bytes_max = *[1, 30, 1 << 20].choose(&mut self.random).unwrap();
        let mut expected: Vec<_> = self.rows.clone().into_iter().filter(|(key, _)| span.contains(key)).collect();
        if reverse {
            expected.reverse();
        }
        let (mut request, mut found) = (ScanRequest { span, reverse, rows_max, bytes_max, at: None }, Vec::new());
        loop {
            let chunk = self.txn.scan(request.clone(), Wait::Block, self.deadline).await?;
            let (rows, bytes) = (chunk.rows.len() as u64, chunk.rows.iter().map(Row::size_bytes).sum::<u64>());
            assert!((rows_max == 0 || rows <= rows_max) && (rows <= 1 || bytes <= bytes_max), "{request:?}: {chunk:?}");
            assert!(
                chunk.resume.is_none() || rows == rows_max || bytes_max < 100,
                "{request:?} stopped early: {chunk:?}"
            );
            found.extend(chunk.rows.into_iter().map(|row| (row.key, row.value)));
            match chunk.resume {
                Some(next) if reverse => request.span.end = next,
                Some(next) => request.span.start = next,
                None => break,
            }
        }
        assert_eq!(found, expected, "{request:?}");
        Ok(())
    }
}

/// Runs one random transaction on the committed state `rows`, and returns the state after it.
async fn transaction(router: Router, deadline: Duration, seed: u64, rows: Rows) -> Result<Rows, KvError> {
    use Isolation::{ReadCommitted, Serializable, Snapshot};
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let isolation = *[ReadCommitted, Snapshot, Serializable, Serializable, Serializable].choose(&mut random).unwrap();
    let options = TxnOptions { isolation, durable_locks: random.random_bool(0.2), ..TxnOptions::default() };
    let names = if random.random_bool(0.5) { &NAMES[..] } else { &NAMES[..6] };
    let (txn, savepoints) = (router.begin(options)?, Vec::new());
    let mut case = Case { txn, rows: rows.clone(), savepoints, names, random, deadline };
    for _ in 0..case.random.random_range(1..40) {
        case.step().await?;
    }
    if case.random.random_bool(0.9) { case.txn.commit(deadline).await.map(|_| case.rows) } else { Ok(rows) }
}

async fn committed_rows(router: Router, deadline: Duration) -> Result<Rows, KvError> {
    let span = KeySpan { start: key("a"), end: key("z") };
    let chunk = router.scan(ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None }, deadline);
    Ok(chunk.await?.rows.into_iter().map(|row| (row.key, row.value)).collect())
}

#[test]
fn transactions_agree_with_the_reference_model() {
    // Buffering is off, or the buffer holds two writes, five, or all of them.
    // With the small limit for locks, they are condensed after the first two.
    for (buffer_bytes_max, exact_locks_bytes_max) in [(0, 300), (400, 1 << 20), (1000, 300), (1 << 20, 1 << 20)] {
        let config = TxnConfig { buffer_bytes_max, exact_locks_bytes_max, ..TxnConfig::default() };
        let (mut cluster, mut rows) = (two_ranges(config), Rows::new());
        for seed in (0..TRANSACTIONS).map(|n| n + buffer_bytes_max as u64) {
            rows = run(&mut cluster, |router, deadline| transaction(router, deadline, seed, rows));
            // Let the cleanup finish, because some steps do not wait for locks.
            cluster.run_for(Duration::from_millis(300));
            assert_eq!(run(&mut cluster, committed_rows), rows, "seed {seed}");
        }
    }
}
