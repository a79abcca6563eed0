//! The interactive transaction workload and the checks for all transactions.
//!
//! Clients append to lists, transfer money between accounts, and run the workloads of `one_shots`, `grow_only`,
//! `columns` and `statements`, with random isolation levels, priorities, locks, savepoints, batches and buffering.
//! [`check`] verifies:
//!
//! - each committed serializable transaction reads the same values when all transactions are replayed serially in
//!   commit timestamp order;
//! - at the weaker levels, the same holds for the values that were read under a lock;
//! - the writes of committed transactions are visible and those of aborted transactions are not;
//! - no commit timestamp is more than five seconds older than its transaction's last write;
//! - the total of all accounts is constant;
//! - the history shows none of the phenomena in Adya's thesis that its isolation levels forbid.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_check::transactions::{Ended, Level, Transaction, TxnOp, violation_of_levels};
use flotilla_kv::{
    AsOf, GetManyRequest, KeyWrite, KvError, RetryReason, Router, ScanRequest, Txn, TxnHandle, TxnOptions,
};
use flotilla_types::{
    ConditionalTxn, Isolation, Key, KeySpan, Outcome, Priority, RequestId, Row, Strength, Timestamp, Wait, keys,
    nanoseconds,
};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::workload::columns::column;
use crate::workload::grow_only::{self, Added, number};
use crate::workload::{one_shots, statements};

/// Number of transactional clients.
pub(crate) const TXN_CLIENTS: usize = 4;
/// Number of lists in the list-append workload.
pub(crate) const LISTS: u8 = 8;
const ACCOUNTS: u8 = 6;
/// Initial balance of every account.
const INITIAL_BALANCE: i64 = 100;
/// Timeout of one transaction step, including the commit.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum time by which a commit timestamp may precede the last write. `flotilla restore --before` relies on it.
const COMMIT_AGE_MAX: Duration = Duration::from_secs(5);

/// Returns the `n`th key of a workload. Each `kind` has its own prefix, so splits can separate the workloads.
pub(crate) fn key(kind: u8, n: u8) -> Key {
    keys::user(&[b't', kind, b'0' + n])
}

/// Returns the split keys that make transactions span several ranges.
pub(crate) fn split_keys() -> Vec<Key> {
    let mut split_keys = vec![key(b'b', 0), key(b'b', 3), key(b'l', 4)];
    split_keys.extend(one_shots::split_keys());
    split_keys.extend(grow_only::split_keys());
    split_keys.push(statements::split_key());
    split_keys
}

/// The status of a transaction, as far as its client knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TxnStatus {
    /// The transaction is still running.
    Open,
    Committed(Timestamp),
    Aborted,
    /// The commit was ambiguous, or the gateway crashed.
    Unknown,
}

/// One transaction as its client observed it. `began` and `ended_at` are true times.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) client: u64,
    pub(crate) began: Duration,
    pub(crate) ended_at: Duration,
    pub(crate) status: TxnStatus,
    /// Identifies the transaction, so that its outcome can be queried after an ambiguous commit.
    pub(crate) handle: Option<TxnHandle>,
    pub(crate) isolation: Isolation,
    /// Point reads, excluding reads of the transaction's own writes.
    pub(crate) reads: Vec<(Key, Option<Bytes>)>,
    /// The reads under locks that were held until the end, with the strengths of those locks.
    pub(crate) locked_reads: Vec<(Key, Option<Bytes>, Strength)>,
    /// Scanned spans and the rows found in them.
    pub(crate) scans: Vec<(KeySpan, BTreeMap<Key, Bytes>)>,
    /// Reads of one column: the key, the whole row and the column's position.
    pub(crate) columns: Vec<(Key, Option<Bytes>, u8)>,
    /// The last value written to each key. `None` is a deletion.
    pub(crate) writes: BTreeMap<Key, Option<Bytes>>,
    /// The gateway's physical clock when it received the last write that was not rolled back.
    pub(crate) last_write_at: Timestamp,
    /// The total increment of each counter.
    pub(crate) added: BTreeMap<Key, Added>,
    /// List reads and appends, for the isolation checker.
    pub(crate) ops: Vec<TxnOp>,
    /// An anomaly that the client noticed itself. It is reported only if the transaction commits.
    pub(crate) violation: Option<String>,
    /// For a one-shot transaction, its request id and contents.
    pub(crate) one_shot: Option<(RequestId, ConditionalTxn)>,
    /// Whether any attempt had an ambiguous result.
    pub(crate) was_ambiguous: bool,
}

/// The records of all transactions in a run, shared between the run and its clients.
pub(crate) type Log = Arc<Mutex<Vec<Record>>>;

/// A client's running interactive transaction.
pub(crate) struct Session {
    pub(crate) router: Router,
    pub(crate) txn: Txn,
    pub(crate) record: Record,
    pub(crate) random: ChaCha8Rng,
    pub(crate) log: Log,
    /// The last element generated. Elements include the transaction's log index, so they are unique within the run.
    element: u64,
    /// Whether this is a read-only historical transaction, which followers may serve.
    historical: bool,
    /// The locking reads that were rolled back without a release. A later release of the same key removes their locks
    /// too, so each counts only until the next request that may lock its key.
    kept_locks: Vec<(Key, Option<Bytes>, Strength)>,
}

impl Session {
    /// Returns the deadline for the next step. In 2 % of the steps it is so short that the step may time out.
    pub(crate) fn deadline(&mut self) -> Duration {
        let short_timeout = self.random.random_bool(0.02);
        let timeout = if short_timeout { Duration::from_millis(self.random.random_range(1..300)) } else { TIMEOUT };
        self.router.clock().mono() + timeout
    }

    pub(crate) const fn next_element(&mut self) -> u64 {
        self.element += 1;
        self.element
    }

    pub(crate) fn record_read(&mut self, key: &Key, value: Option<&Bytes>) {
        if let Some(own) = self.record.writes.get(key) {
            if value != own.as_ref() {
                self.record.violation = Some(format!("wrote {own:?} to {key} but read back {value:?}"));
            }
        } else {
            self.record.reads.push((key.clone(), value.cloned()));
        }
    }

    pub(crate) fn record_lock(&mut self, key: &Key, value: Option<&Bytes>, lock: Option<Strength>) {
        let is_own = self.record.writes.contains_key(key) || self.record.added.contains_key(key);
        if let Some(strength) = lock.filter(|_| !is_own) {
            self.record.locked_reads.push((key.clone(), value.cloned(), strength));
        }
    }

    /// Locks a key, whether it exists or not. Sometimes tries first as SQL does, which locks only an existing key.
    async fn lock_key(&mut self, key: &Key, strength: Strength, wait: Wait) -> Result<Option<Row>, KvError> {
        let deadline = self.deadline();
        if self.random.random_bool(0.3) {
            let request = GetManyRequest { keys: vec![key.clone()], lock: Some(strength), bytes_max: 1 << 20 };
            if let Some(row) = self.txn.lock_rows(request, wait, deadline).await?.pop().flatten() {
                return Ok(Some(row));
            }
        }
        self.txn.get_and_lock(key.clone(), strength, wait, deadline).await
    }

    pub(crate) async fn read(
        &mut self,
        key: &Key,
        lock: Option<Strength>,
        wait: Wait,
    ) -> Result<Option<Bytes>, KvError> {
        let deadline = self.deadline();
        let row = match lock {
            None => self.txn.get(key.clone(), wait, deadline).await?,
            Some(strength) => self.lock_key(key, strength, wait).await?,
        };
        let value = row.map(|row| row.value);
        // `Wait::Skip` returns a locked key as absent, so an absent result is not recorded as a read.
        if wait != Wait::Skip || value.is_some() {
            self.record_read(key, value.as_ref());
            self.record_lock(key, value.as_ref(), lock);
        }
        Ok(value)
    }

    pub(crate) async fn write(&mut self, key: &Key, value: Bytes, wait: Wait) -> Result<(), KvError> {
        let (deadline, sent_at) = (self.deadline(), self.router.clock().physical());
        self.txn.write(key.clone(), Some(value.clone()), wait, deadline).await?;
        self.record.last_write_at = sent_at;
        self.record.writes.insert(key.clone(), Some(value));
        Ok(())
    }

    /// Reads several keys, either with one batched read or one by one.
    pub(crate) async fn read_all(
        &mut self,
        keys: &[Key],
        lock: Option<Strength>,
    ) -> Result<Vec<Option<Bytes>>, KvError> {
        let mut values = Vec::new();
        if self.random.random_bool(0.4) {
            for key in keys {
                values.push(self.read(key, lock, Wait::Block).await?);
            }
            return Ok(values);
        }
        // No row has more than 17 bytes. A limit that just fits makes ranges respond in several parts.
        let bytes_max = if self.random.random_bool(0.3) { 17 * keys.len() as u64 } else { 1 << 20 };
        let (request, deadline) = (GetManyRequest { keys: keys.to_vec(), lock, bytes_max }, self.deadline());
        for (key, row) in keys.iter().zip(self.txn.get_many(request, Wait::Block, deadline).await?) {
            self.record_read(key, row.as_ref().map(|row| &row.value));
            self.record_lock(key, row.as_ref().map(|row| &row.value), lock);
            values.push(row.map(|row| row.value));
        }
        Ok(values)
    }

    /// Writes several keys in one step. If `must_be_absent` is set, returns `KeyExists` unless they are new.
    pub(crate) async fn write_many(
        &mut self,
        rows: Vec<(Key, Bytes)>,
        must_be_absent: bool,
        wait: Wait,
    ) -> Result<(), KvError> {
        let write = |(key, value)| KeyWrite { key, value: Some(value), must_be_absent };
        let (writes, deadline) = (rows.iter().cloned().map(write).collect(), self.deadline());
        let sent_at = self.router.clock().physical();
        self.txn.write_many(writes, wait, deadline).await?;
        for (key, value) in rows {
            self.record.last_write_at = sent_at;
            if must_be_absent {
                self.record_read(&key, None);
            }
            self.record.writes.insert(key, Some(value));
        }
        Ok(())
    }

    /// Scans a span in a random direction, with a random chunk size.
    pub(crate) async fn scan(&mut self, span: &KeySpan) -> Result<BTreeMap<Key, Bytes>, KvError> {
        let (deadline, reverse) = (self.deadline(), self.random.random_bool(0.3));
        let (mut rest, mut found) = (span.clone(), BTreeMap::new());
        let rows_max = self.random.random_range(0..40);
        // A first read of several chunks needs a local limit.
        let bytes_max = if rows_max % 2 == 0 && self.txn.uses_local_limits() { 256 } else { 1 << 16 };
        loop {
            let request = ScanRequest { span: rest.clone(), reverse, rows_max, bytes_max, at: None };
            let chunk = self.txn.scan(request, Wait::Block, deadline).await?;
            found.extend(chunk.rows.into_iter().map(|row| (row.key, row.value)));
            match chunk.resume {
                Some(key) if reverse => rest.end = key,
                Some(key) => rest.start = key,
                None => return Ok(found),
            }
        }
    }

    /// Chooses the lock, if any, for the read of a read-modify-write. READ COMMITTED always locks, because it would
    /// otherwise lose updates.
    pub(crate) fn lock(&mut self) -> Option<Strength> {
        let locks = self.random.random_bool(0.4) || self.record.isolation == Isolation::ReadCommitted;
        let strength = Strength::ALL[self.random.random_range(1..Strength::ALL.len())];
        locks.then_some(strength)
    }

    /// Chooses the lock, if any, for a read that no write depends on.
    fn lock_without_write(&mut self) -> Option<Strength> {
        let strength = if self.random.random_bool(0.6) { Strength::KeyShared } else { Strength::Shared };
        (self.random.random_bool(0.3) && !self.historical).then_some(strength)
    }

    /// Reads a random list and may append to it.
    async fn list(&mut self) -> Result<(), KvError> {
        let n = self.random.random_range(0..LISTS);
        let appends = self.random.random_bool(0.6) && !self.historical;
        let lock = if appends { self.lock() } else { self.lock_without_write() };
        let wait = match self.random.random_range(0..10) {
            0 => Wait::Error,
            1 if lock.is_some() => Wait::Skip,
            _ => Wait::Block,
        };
        match self.list_with(n, appends, lock, wait).await {
            // Another transaction holds the lock. The step had no effect, so the transaction can continue.
            Err(KvError::Locked(_)) => Ok(()),
            done => done,
        }
    }

    async fn list_with(&mut self, n: u8, appends: bool, lock: Option<Strength>, wait: Wait) -> Result<(), KvError> {
        let (key, name) = (key(b'l', n), u64::from(n));
        if appends || lock.is_some() {
            self.kept_locks.retain(|(kept, ..)| *kept != key);
        }
        let value = self.read(&key, lock, wait).await?;
        if wait == Wait::Skip && value.is_none() {
            return Ok(());
        }
        let mut list = value.unwrap_or_default().to_vec();
        self.record.ops.push(TxnOp::Read { key: name, list: elements(&list), by_predicate: false });
        // Sometimes append twice, so that the first write is an intermediate version.
        let times = if appends { 1 + u32::from(self.random.random_bool(0.5)) } else { 0 };
        for _ in 0..times {
            let element = self.next_element();
            list.extend(element.to_be_bytes());
            self.write(&key, list.clone().into(), wait).await?;
            self.record.ops.push(TxnOp::Append { key: name, element });
        }
        Ok(())
    }

    async fn transfer(&mut self) -> Result<(), KvError> {
        let from = self.random.random_range(0..ACCOUNTS);
        let to = (from + self.random.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = self.random.random_range(1..30);
        let lock = self.lock();
        let (from, to) = (key(b'b', from), key(b'b', to));
        let found = self.read_all(&[from.clone(), to.clone()], lock).await?;
        let (from_balance, to_balance) = (balance(found[0].as_ref()), balance(found[1].as_ref()));
        if from_balance >= amount {
            let rows = [(from, from_balance - amount), (to, to_balance + amount)];
            let rows = rows.map(|(key, balance)| (key, Bytes::from(balance.to_string())));
            if self.random.random_bool(0.5) {
                return self.write_many(rows.into(), false, Wait::Block).await;
            }
            for (key, value) in rows {
                self.write(&key, value, Wait::Block).await?;
            }
        }
        Ok(())
    }

    /// Reads all accounts and checks their total, except under READ COMMITTED.
    async fn audit(&mut self) -> Result<(), KvError> {
        let span = KeySpan { start: key(b'b', 0), end: key(b'b', ACCOUNTS) };
        let accounts: Vec<Key> = (0..ACCOUNTS).map(|n| key(b'b', n)).collect();
        let found = if self.random.random_bool(0.5) {
            let rows = self.scan(&span).await?;
            accounts.iter().for_each(|key| self.record_read(key, rows.get(key)));
            accounts.iter().map(|key| rows.get(key).cloned()).collect()
        } else {
            self.read_all(&accounts, None).await?
        };
        let total: i64 = found.iter().map(|value| balance(value.as_ref())).sum();
        if total != INITIAL_BALANCE * i64::from(ACCOUNTS) && self.record.isolation != Isolation::ReadCommitted {
            self.record.violation = Some(format!("read a wrong account total of {total}: {found:?}"));
        }
        Ok(())
    }

    /// Reads and writes the registers of the one-shot workload, to contend with one-shot transactions.
    async fn use_registers(&mut self) -> Result<(), KvError> {
        for _ in 0..self.random.random_range(1..4) {
            let register = one_shots::register(self.random.random_range(0..one_shots::REGISTERS));
            if self.random.random_bool(0.4) {
                let lock = self.lock_without_write().or_else(|| self.lock());
                self.read(&register, lock, Wait::Block).await?;
            } else if self.random.random_bool(0.4) {
                self.write_registers().await?;
            } else {
                let value = format!("i{}", self.next_element());
                self.write(&register, value.into(), Wait::Block).await?;
            }
        }
        Ok(())
    }

    /// Writes several registers in one step, and continues without them if that meets a lock and must not wait.
    async fn write_registers(&mut self) -> Result<(), KvError> {
        let value = Bytes::from(format!("i{}", self.next_element()));
        let chosen = (0..one_shots::REGISTERS).filter(|_| self.random.random_bool(0.5));
        let rows = chosen.map(|n| (one_shots::register(n), value.clone())).collect();
        let wait = if self.random.random_bool(0.4) { Wait::Error } else { Wait::Block };
        match self.write_many(rows, false, wait).await {
            Err(KvError::Locked(_)) => Ok(()),
            done => done,
        }
    }

    /// Performs two list operations and rolls them back to a savepoint, with or without their locks.
    async fn roll_back_to_savepoint(&mut self) -> Result<(), KvError> {
        let savepoint = self.txn.savepoint()?;
        let (writes, ops) = (self.record.writes.clone(), self.record.ops.clone());
        let (locks, last_write_at) = (self.record.locked_reads.len(), self.record.last_write_at);
        let done = self.list().await;
        let done = if done.is_ok() { self.list().await } else { done };
        if self.random.random_bool(0.6) {
            let deadline = self.deadline();
            self.txn.rollback_and_unlock(savepoint, deadline).await?;
            self.record.locked_reads.truncate(locks);
        } else {
            self.txn.rollback_to(savepoint)?;
            self.kept_locks.extend(self.record.locked_reads.drain(locks..));
        }
        // The rollback undoes only the writes. Reads of other transactions' values must still be serializable.
        self.record.writes = writes;
        self.record.ops = ops;
        self.record.last_write_at = last_write_at;
        match done {
            // The rollback has undone whatever the step did.
            Err(KvError::RetryTxn { reason: RetryReason::ResponseLost, .. }) => Ok(()),
            done => done,
        }
    }

    /// Runs a read-only transaction body over the lists and accounts.
    async fn read_only_steps(&mut self) -> Result<(), KvError> {
        for _ in 0..self.random.random_range(1..5) {
            if self.random.random_bool(0.7) { self.list().await? } else { self.audit().await? }
        }
        Ok(())
    }

    async fn steps(&mut self) -> Result<(), KvError> {
        if self.historical {
            return self.read_only_steps().await;
        }
        match self.random.random_range(0..115) {
            0..10 => self.use_columns().await,
            10..40 => {
                for _ in 0..self.random.random_range(1..5) {
                    self.list().await?;
                    if self.random.random_bool(0.1) {
                        self.roll_back_to_savepoint().await?;
                    }
                    // Sometimes pause for long enough that the transaction sends heartbeats, or must commit above its
                    // snapshot because of its age.
                    if self.random.random_bool(0.04) {
                        let think_time = Duration::from_millis(self.random.random_range(1..1500));
                        let extra = if think_time.as_millis() < 200 { COMMIT_AGE_MAX } else { Duration::ZERO };
                        self.router.clock().sleep(think_time + extra).await;
                    }
                }
                Ok(())
            }
            40..52 => self.transfer().await,
            52..60 => self.audit().await,
            60..70 => self.use_registers().await,
            70..80 => self.count().await,
            80..90 => self.grow().await,
            90..100 => self.fork().await,
            _ => Box::pin(self.run_statements()).await,
        }
    }
}

fn elements(list: &[u8]) -> Vec<u64> {
    list.as_chunks::<8>().0.iter().copied().map(u64::from_be_bytes).collect()
}

fn balance(value: Option<&Bytes>) -> i64 {
    value.map_or(INITIAL_BALANCE, |value| String::from_utf8_lossy(value).parse().unwrap_or(i64::MIN / 1000))
}

/// Runs one random transaction, determined by `seed`, and stores its record at `log[index]`.
///
/// `other` is a second gateway, through which a one-shot may send a duplicate request. `strict` forces strict
/// serializability.
pub(crate) async fn perform(
    router: Router,
    other: Router,
    client: u64,
    seed: u64,
    strict: bool,
    log: Log,
    index: usize,
) {
    if seed.is_multiple_of(4) {
        return one_shots::perform(router, other, client, seed, log, index).await;
    }
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let isolation = match random.random_range(0..10) {
        _ if strict => Isolation::Serializable,
        0 => Isolation::ReadCommitted,
        1 => Isolation::Snapshot,
        _ => Isolation::Serializable,
    };
    // Historical reads are stale by design, so they are excluded from runs that check real-time order.
    let historical =
        (!strict && random.random_bool(0.15)).then(|| Duration::from_millis(random.random_range(2000..20_000)));
    let oldest = historical.and_then(|ago| Some(router.clock().now().ok()?.minus(ago)));
    let isolation = if oldest.is_some() { Isolation::Serializable } else { isolation };
    let historical = oldest
        .zip(historical)
        .map(|(at, ago)| if random.random_bool(0.5) { AsOf::At(at) } else { AsOf::MaxStaleness(ago) });
    let priority = match random.random_range(0..10) {
        0 => Priority::Low,
        1..4 => Priority::High,
        _ => Priority::Normal,
    };
    let strict = strict || random.random_bool(0.05);
    let (durable_locks, unbuffered) = (random.random_bool(0.3), random.random_bool(0.2));
    let options = TxnOptions {
        isolation,
        strict,
        priority,
        durable_locks,
        unbuffered,
        as_of: historical,
        ..TxnOptions::default()
    };
    let record = new_record(client, router.clock().mono(), isolation);
    let Ok(txn) = router.begin(options) else {
        return end(&log, index, &router, Record { status: TxnStatus::Aborted, ..record });
    };
    let mut session = Session {
        router: router.clone(),
        txn,
        record,
        random,
        log: Arc::clone(&log),
        element: (index as u64 + 1) << 8,
        historical: historical.is_some(),
        kept_locks: Vec::new(),
    };
    let done = session.steps().await;
    let gives_up = session.random.random_bool(0.05);
    let deadline = session.deadline();
    let Session { txn, mut record, kept_locks, .. } = session;
    record.locked_reads.extend(kept_locks);
    record.handle = txn.handle();
    if done.is_err() || gives_up {
        record.status = TxnStatus::Aborted;
        txn.rollback().await;
        return end(&log, index, &router, record);
    }
    // Save the record before committing, in case the gateway crashes and this task is dropped.
    log.lock()[index] = Record { status: TxnStatus::Open, ..record.clone() };
    record.status = match txn.commit(deadline).await {
        Ok(committed) => {
            if oldest.is_some_and(|oldest| committed.at < oldest) {
                record.violation =
                    Some(format!("read at {}, before the oldest allowed timestamp {oldest:?}", committed.at));
            }
            TxnStatus::Committed(committed.at)
        }
        Err(KvError::CommitUnknown { .. }) => TxnStatus::Unknown,
        Err(_) => TxnStatus::Aborted,
    };
    end(&log, index, &router, record);
}

/// Returns an empty record for a transaction that has just begun.
pub(crate) fn new_record(client: u64, began: Duration, isolation: Isolation) -> Record {
    Record {
        client,
        began,
        ended_at: began,
        status: TxnStatus::Open,
        handle: None,
        isolation,
        reads: Vec::new(),
        locked_reads: Vec::new(),
        scans: Vec::new(),
        columns: Vec::new(),
        writes: BTreeMap::new(),
        last_write_at: Timestamp::ZERO,
        added: BTreeMap::new(),
        ops: Vec::new(),
        violation: None,
        one_shot: None,
        was_ambiguous: false,
    }
}

pub(crate) fn end(log: &Log, index: usize, router: &Router, record: Record) {
    log.lock()[index] = Record { ended_at: router.clock().mono(), ..record };
}

/// Returns whether a transaction's outcome is unknown and can now be determined.
///
/// A one-shot with comparisons must wait 15 s. Its original request may still be in flight, and a retry that writes
/// nothing would not prevent that request from taking effect later. Like the SDK, the workload retries a request id for
/// only a minute. Later retries would take locks and then be rejected, for the rest of the run.
pub(crate) fn may_resolve(record: &Record, now: Duration) -> bool {
    let may_retry = |(_, one_shot): &(RequestId, ConditionalTxn)| {
        let has_settled = one_shot.compares.is_empty() || now > record.ended_at + Duration::from_secs(15);
        has_settled && now < record.began + Duration::from_secs(60)
    };
    record.status == TxnStatus::Unknown && record.one_shot.as_ref().is_none_or(may_retry)
}

/// Determines the outcome of an ambiguous transaction and updates its record. Leaves the record unchanged on failure.
pub(crate) async fn resolve(router: Router, log: Log, index: usize) {
    let one_shot = log.lock()[index].one_shot.clone();
    if let Some((id, one_shot)) = one_shot {
        return one_shots::resolve(router, log, index, id, one_shot).await;
    }
    let Some(handle) = log.lock()[index].handle.clone() else {
        // Without a handle, the transaction either wrote nothing or never started to commit.
        log.lock()[index].status = TxnStatus::Aborted;
        return;
    };
    let deadline = router.clock().mono() + TIMEOUT;
    if let Ok(Some(outcome)) = router.outcome(&handle, deadline).await {
        let status = match outcome {
            Outcome::Committed { at } => TxnStatus::Committed(at),
            Outcome::Aborted => TxnStatus::Aborted,
        };
        // The transaction's end time is now, because it may have committed after its client gave up.
        let record = log.lock()[index].clone();
        end(&log, index, &router, Record { status, ..record });
    }
}

/// Checks all transactions of a run. Returns the violations and the number of committed transactions.
///
/// `strict` adds real-time order to the isolation check. `skewed` means that clock skew may have exceeded the maximum
/// offset, and disables the real-time checks of the set, the counters and the age of commit timestamps.
pub(crate) fn check(log: &[Record], strict: bool, skewed: bool) -> (Vec<String>, u64) {
    let mut violations: Vec<String> = Vec::new();
    let committed = log.iter().filter_map(|record| match record.status {
        TxnStatus::Committed(at) => Some((at, record)),
        _ => None,
    });
    let mut in_order: Vec<_> = committed.collect();
    in_order.sort_by_key(|(at, record)| (*at, record.writes.is_empty()));
    for (at, record) in &in_order {
        let has_written = !record.writes.is_empty() || !record.added.is_empty();
        if has_written && !skewed && at.plus(COMMIT_AGE_MAX) < record.last_write_at {
            let Record { client, last_write_at, .. } = record;
            violations.push(format!("client {client} committed at {at}, long before its write at {last_write_at}"));
        }
        violations.extend(
            record.violation.iter().map(|violation| format!("transaction of client {}: {violation}", record.client)),
        );
    }
    violations.extend(replay_serially(&in_order, &one_shots::ambiguous_keys(log)));
    violations.extend(aborted_reads(log));
    violations.extend(grow_only::check(log, skewed));
    let history: Vec<_> = log.iter().map(|record| (level(record, strict), to_checker_txn(record))).collect();
    match violation_of_levels(&history) {
        Ok(None) => {}
        Ok(Some(finding)) => violations.push(format!("isolation violation: {finding}")),
        Err(error) => violations.push(format!("malformed transaction history: {error}")),
    }
    (violations, in_order.len() as u64)
}

/// Replays the committed transactions serially and compares each serializable transaction's reads with the replayed
/// state, and the locking reads of the others. Keys in `ambiguous_keys` are skipped.
fn replay_serially(in_order: &[(Timestamp, &Record)], ambiguous_keys: &BTreeSet<Key>) -> Vec<String> {
    let mut values: BTreeMap<&Key, Option<Bytes>> = BTreeMap::new();
    let written: BTreeSet<&Key> = in_order.iter().flat_map(|(_, record)| record.writes.keys()).collect();
    let mut violations = Vec::new();
    for (position, (at, record)) in in_order.iter().enumerate() {
        let mut differs = |key: &Key, seen: Option<&Bytes>, expected: Option<&Bytes>| {
            let (client, began) = (record.client, record.began);
            violations.push(format!(
                "client {client}, began {began:?}, committed at {at}: read {seen:?} of {key}, but a serial replay \
                 gives {expected:?}"
            ));
        };
        if record.isolation == Isolation::Serializable {
            let scanned = record.scans.iter().flat_map(|(span, rows)| {
                written.range::<&Key, _>(&span.start..&span.end).map(|key| (*key, rows.get(*key)))
            });
            let read = record.reads.iter().map(|(key, seen)| (key, seen.as_ref()));
            let whole = read.chain(scanned).map(|(key, seen)| (key, seen, None));
            let columns = record.columns.iter().map(|(key, seen, part)| (key, seen.as_ref(), Some(*part)));
            for (key, seen, part) in whole.chain(columns).filter(|(key, ..)| !ambiguous_keys.contains(key)) {
                let was_seen = |value: Option<&Bytes>| match (value, seen, part) {
                    (Some(value), Some(seen), Some(part)) => column(value, part) == column(seen, part),
                    _ => value == seen,
                };
                let expected = values.get(key).and_then(Option::as_ref);
                // Transactions with the same commit timestamp have no known order, so accept any of their writes.
                let concurrent =
                    in_order.iter().enumerate().filter(|(other, (when, _))| when == at && *other != position);
                let mut concurrent = concurrent.map(|(_, (_, other))| other);
                let by_another = |other: &&Record| {
                    other.added.contains_key(key) || other.writes.get(key).is_some_and(|value| was_seen(value.as_ref()))
                };
                if !was_seen(expected) && !concurrent.any(by_another) {
                    differs(key, seen, expected);
                }
            }
        }
        for (key, seen, strength) in record.locked_reads.iter().filter(|(key, ..)| !ambiguous_keys.contains(key)) {
            let (seen, expected) = (seen.as_ref(), values.get(key).and_then(Option::as_ref));
            let is_valid =
                if *strength == Strength::KeyShared { seen.is_none() || expected.is_some() } else { seen == expected };
            // A lock may be granted at the timestamp of the version that it reads.
            let is_tied = |(when, other): &(Timestamp, &Record)| {
                when == at && !std::ptr::eq(*other, *record) && other.writes.contains_key(key)
            };
            if !is_valid && record.isolation != Isolation::Serializable && !in_order.iter().any(is_tied) {
                differs(key, seen, expected);
            }
        }
        values.extend(record.writes.iter().map(|(key, value)| (key, value.clone())));
        for (key, added) in &record.added {
            let sum = number(values.get(key).and_then(Option::as_ref)) + added.by;
            let sum = Bytes::copy_from_slice(&added.to.unwrap_or(sum).to_be_bytes());
            values.insert(key, Some(sum));
        }
    }
    violations.truncate(5);
    violations
}

/// Finds list elements that an aborted transaction wrote and a committed transaction read.
fn aborted_reads(log: &[Record]) -> Vec<String> {
    let appended = |record: &Record| -> Vec<u64> {
        record
            .ops
            .iter()
            .filter_map(|op| if let TxnOp::Append { element, .. } = op { Some(*element) } else { None })
            .collect()
    };
    let aborted: BTreeSet<u64> =
        log.iter().filter(|record| record.status == TxnStatus::Aborted).flat_map(appended).collect();
    let seen =
        log.iter().filter(|record| matches!(record.status, TxnStatus::Committed(_))).flat_map(|record| &record.ops);
    seen.filter_map(|op| match op {
        TxnOp::Read { list, .. } => list.iter().find(|element| aborted.contains(element)),
        TxnOp::Append { .. } => None,
    })
    .map(|element| format!("aborted read: element {element} was written by an aborted transaction"))
    .take(3)
    .collect()
}

/// Returns the isolation level that the checker must enforce for a transaction.
const fn level(record: &Record, strict: bool) -> Level {
    match record.isolation {
        Isolation::ReadCommitted => Level::ReadCommitted,
        Isolation::Snapshot => Level::Snapshot,
        Isolation::Serializable if strict => Level::Strict,
        Isolation::Serializable => Level::Serializable,
    }
}

/// Converts a record into the input of the isolation checker.
fn to_checker_txn(record: &Record) -> Transaction {
    let ended = match record.status {
        TxnStatus::Committed(_) => Ended::Committed(nanoseconds(record.ended_at.max(record.began))),
        TxnStatus::Aborted => Ended::Aborted,
        TxnStatus::Open | TxnStatus::Unknown => Ended::Unknown,
    };
    Transaction { client: record.client, began: nanoseconds(record.began), ended, ops: record.ops.clone() }
}
