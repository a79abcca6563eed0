//! Random transactions, and what must be true of them: each serializable one, run alone in the order of the commit timestamps,
//! reads what it read; what was told to be committed is there, and what was told to be aborted is not; money is neither made
//! nor lost; and what the clients saw shows none of Adya's phenomena.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use flotilla_check::transactions::{Ended, Level, Transaction, TxnOp, violation_of_levels};
use flotilla_kv::{AsOf, KvError, Router, ScanRequest, Txn, TxnHandle, TxnOptions};
use flotilla_types::{
    ConditionalTxn, Isolation, Key, KeySpan, Outcome, Priority, RequestId, Strength, Timestamp, Wait, keys, nanoseconds,
};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::growing::{self, Added, number};
use crate::one_shots;
use crate::time::lock;

/// Lists and accounts of the workload.
const LISTS: u8 = 8;
const ACCOUNTS: u8 = 6;
/// What every account holds at first.
const OPENING: i64 = 100;
/// How long one step of a transaction may take, and its commit.
pub(crate) const PATIENCE: Duration = Duration::from_secs(6);

/// A key of the workload: lists, accounts and counters lie apart, so that cuts between them make several ranges.
pub(crate) fn key(kind: u8, n: u8) -> Key {
    keys::user(&[b't', kind, b'0' + n])
}

/// Where ranges are cut so that transactions meet several.
pub(crate) fn cuts() -> Vec<Key> {
    let mut cuts = vec![key(b'b', 0), key(b'b', 3), key(b'l', 4)];
    cuts.extend(one_shots::cuts());
    cuts.extend(growing::cuts());
    cuts
}

/// How far a transaction came, as its client was told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fate {
    /// Its client works on it, or has died.
    Open,
    Committed(Timestamp),
    Aborted,
    /// The answer to its commit was lost.
    Unknown,
}

/// One transaction, as its client saw it.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) client: u64,
    pub(crate) began: Duration,
    pub(crate) told: Duration,
    pub(crate) fate: Fate,
    pub(crate) handle: Option<TxnHandle>,
    pub(crate) isolation: Isolation,
    /// What it saw of others.
    pub(crate) reads: Vec<(Key, Option<Bytes>)>,
    /// What it saw of others in whole spans.
    pub(crate) scans: Vec<(KeySpan, BTreeMap<Key, Bytes>)>,
    /// What it wrote at last; `None`: it removed the key.
    pub(crate) writes: BTreeMap<Key, Option<Bytes>>,
    /// What it added to counters.
    pub(crate) added: BTreeMap<Key, Added>,
    pub(crate) acts: Vec<TxnOp>,
    pub(crate) wrong: Option<String>,
    /// If it was known as a whole: its id, and what it was.
    pub(crate) whole: Option<(RequestId, ConditionalTxn)>,
    /// An answer to it was lost.
    pub(crate) doubted: bool,
}

/// All transactions of a run, shared with their clients.
pub(crate) type Log = Arc<Mutex<Vec<Record>>>;

/// A transaction under way at its client.
pub(crate) struct Session {
    pub(crate) router: Router,
    pub(crate) txn: Txn,
    pub(crate) record: Record,
    pub(crate) random: ChaCha8Rng,
    pub(crate) log: Log,
    /// The last one that it put anywhere. They name their transaction, so that nobody else uses them.
    element: u64,
    /// It reads the past, wherever that is near.
    past: bool,
}

impl Session {
    /// How long the next step may take: now and then not long enough.
    pub(crate) fn deadline(&mut self) -> Duration {
        let hurries = self.random.random_bool(0.02);
        let patience = if hurries { Duration::from_millis(self.random.random_range(1..300)) } else { PATIENCE };
        self.router.clock().mono() + patience
    }

    pub(crate) const fn next_element(&mut self) -> u64 {
        self.element += 1;
        self.element
    }

    fn saw(&mut self, key: &Key, value: Option<&Bytes>) {
        if let Some(own) = self.record.writes.get(key) {
            if value != own.as_ref() {
                self.record.wrong = Some(format!("it wrote {own:?} to {key} and read {value:?}"));
            }
        } else {
            self.record.reads.push((key.clone(), value.cloned()));
        }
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
            Some(strength) => self.txn.get_and_lock(key.clone(), strength, wait, deadline).await?,
        };
        let value = row.map(|row| row.value);
        // A key that was skipped looks as if it were not there.
        if wait != Wait::Skip || value.is_some() {
            self.saw(key, value.as_ref());
        }
        Ok(value)
    }

    pub(crate) async fn write(&mut self, key: &Key, value: Bytes, wait: Wait) -> Result<(), KvError> {
        let deadline = self.deadline();
        self.txn.write(key.clone(), Some(value.clone()), wait, deadline).await?;
        self.record.writes.insert(key.clone(), Some(value));
        Ok(())
    }

    /// Reads a span in pieces of any size.
    pub(crate) async fn scan(&mut self, span: &KeySpan) -> Result<BTreeMap<Key, Bytes>, KvError> {
        let (deadline, reverse) = (self.deadline(), self.random.random_bool(0.3));
        let (mut rest, mut found) = (span.clone(), BTreeMap::new());
        let most = self.random.random_range(0..40);
        loop {
            let request = ScanRequest { span: rest.clone(), reverse, rows_max: most, bytes_max: 1 << 16, at: None };
            let chunk = self.txn.scan(request, Wait::Block, deadline).await?;
            found.extend(chunk.rows.into_iter().map(|row| (row.key, row.value)));
            match chunk.resume {
                Some(key) if reverse => rest.end = key,
                Some(key) => rest.start = key,
                None => return Ok(found),
            }
        }
    }

    /// How it locks what it reads before it writes, if it does. Under READ COMMITTED an update would be lost else.
    fn lock(&mut self) -> Option<Strength> {
        let locks = self.random.random_bool(0.4) || self.record.isolation == Isolation::ReadCommitted;
        let strength = if self.random.random_bool(0.3) { Strength::Shared } else { Strength::Exclusive };
        locks.then_some(strength)
    }

    /// Reads a list, and perhaps appends to it.
    async fn list(&mut self) -> Result<(), KvError> {
        let n = self.random.random_range(0..LISTS);
        let appends = self.random.random_bool(0.6) && !self.past;
        let lock = if appends { self.lock() } else { None };
        let wait = match self.random.random_range(0..10) {
            0 => Wait::Error,
            1 if lock.is_some() => Wait::Skip,
            _ => Wait::Block,
        };
        match self.list_with(n, appends, lock, wait).await {
            // Others hold it: the transaction is as it was before, and goes on without.
            Err(KvError::Locked(_)) => Ok(()),
            done => done,
        }
    }

    async fn list_with(&mut self, n: u8, appends: bool, lock: Option<Strength>, wait: Wait) -> Result<(), KvError> {
        let (key, name) = (key(b'l', n), u64::from(n));
        let value = self.read(&key, lock, wait).await?;
        if wait == Wait::Skip && value.is_none() {
            return Ok(());
        }
        let mut list = value.unwrap_or_default().to_vec();
        self.record.acts.push(TxnOp::Read { key: name, list: elements(&list), by_predicate: false });
        // Now and then in two steps, the second of which overwrites the first.
        let times = if appends { 1 + u32::from(self.random.random_bool(0.5)) } else { 0 };
        for _ in 0..times {
            let element = self.next_element();
            list.extend(element.to_be_bytes());
            self.write(&key, list.clone().into(), wait).await?;
            self.record.acts.push(TxnOp::Append { key: name, element });
        }
        Ok(())
    }

    async fn transfer(&mut self) -> Result<(), KvError> {
        let from = self.random.random_range(0..ACCOUNTS);
        let to = (from + self.random.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = self.random.random_range(1..30);
        let lock = self.lock();
        let (from, to) = (key(b'b', from), key(b'b', to));
        let has = money(self.read(&from, lock, Wait::Block).await?.as_ref());
        let gets = money(self.read(&to, lock, Wait::Block).await?.as_ref());
        if has >= amount {
            self.write(&from, (has - amount).to_string().into(), Wait::Block).await?;
            self.write(&to, (gets + amount).to_string().into(), Wait::Block).await?;
        }
        Ok(())
    }

    /// Reads all accounts and adds them up.
    async fn audit(&mut self) -> Result<(), KvError> {
        let span = KeySpan { start: key(b'b', 0), end: key(b'b', ACCOUNTS) };
        let mut found = BTreeMap::new();
        let scanned = if self.random.random_bool(0.5) { Some(self.scan(&span).await?) } else { None };
        for n in 0..ACCOUNTS {
            let key = key(b'b', n);
            let value = match &scanned {
                Some(rows) => {
                    self.saw(&key, rows.get(&key));
                    rows.get(&key).cloned()
                }
                None => self.read(&key, None, Wait::Block).await?,
            };
            found.insert(key, value);
        }
        let total: i64 = found.values().map(|value| money(value.as_ref())).sum();
        if total != OPENING * i64::from(ACCOUNTS) && self.record.isolation != Isolation::ReadCommitted {
            self.record.wrong = Some(format!("the accounts hold {total}: {found:?}"));
        }
        Ok(())
    }

    /// Reads and writes what one-shots use.
    async fn meddle(&mut self) -> Result<(), KvError> {
        for _ in 0..self.random.random_range(1..4) {
            let register = one_shots::register(self.random.random_range(0..one_shots::REGISTERS));
            if self.random.random_bool(0.4) {
                let lock = self.lock();
                self.read(&register, lock, Wait::Block).await?;
            } else {
                let value = format!("i{}", self.next_element());
                self.write(&register, value.into(), Wait::Block).await?;
            }
        }
        Ok(())
    }

    /// Does something and takes it back.
    async fn regret(&mut self) -> Result<(), KvError> {
        let savepoint = self.txn.savepoint()?;
        let (writes, acts) = (self.record.writes.clone(), self.record.acts.clone());
        let done = self.list().await;
        let done = if done.is_ok() { self.list().await } else { done };
        self.txn.rollback_to(savepoint)?;
        // What was read stays read, if it was not its own.
        self.record.writes = writes;
        self.record.acts = acts;
        done
    }

    /// Reads lists and accounts.
    async fn look_back(&mut self) -> Result<(), KvError> {
        for _ in 0..self.random.random_range(1..5) {
            if self.random.random_bool(0.7) { self.list().await? } else { self.audit().await? }
        }
        Ok(())
    }

    async fn steps(&mut self) -> Result<(), KvError> {
        if self.past {
            return self.look_back().await;
        }
        match self.random.random_range(0..100) {
            0..40 => {
                for _ in 0..self.random.random_range(1..5) {
                    self.list().await?;
                    if self.random.random_bool(0.1) {
                        self.regret().await?;
                    }
                    // Long enough now and then that its heartbeats matter.
                    if self.random.random_bool(0.04) {
                        let thinks = Duration::from_millis(self.random.random_range(1..1500));
                        self.router.clock().sleep(thinks).await;
                    }
                }
                Ok(())
            }
            40..52 => self.transfer().await,
            52..60 => self.audit().await,
            60..70 => self.meddle().await,
            70..80 => self.count().await,
            80..90 => self.grow().await,
            _ => self.fork().await,
        }
    }
}

fn elements(list: &[u8]) -> Vec<u64> {
    list.chunks_exact(8).map(|chunk| u64::from_be_bytes(chunk.try_into().unwrap_or_default())).collect()
}

fn money(value: Option<&Bytes>) -> i64 {
    value.map_or(OPENING, |value| String::from_utf8_lossy(value).parse().unwrap_or(i64::MIN / 1000))
}

/// Runs one transaction; its place in the log is `index`, and `seed` decides all that it does. `other`: a second gateway, for
/// copies of a request. `strict`: all of the run are.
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
    // The past has no place in an order of real time.
    let past = (!strict && random.random_bool(0.15)).then(|| Duration::from_millis(random.random_range(2000..20_000)));
    let oldest = past.and_then(|ago| Some(router.clock().now().ok()?.minus(ago)));
    let isolation = if oldest.is_some() { Isolation::Serializable } else { isolation };
    let past =
        oldest.zip(past).map(|(at, ago)| if random.random_bool(0.5) { AsOf::At(at) } else { AsOf::MaxStaleness(ago) });
    let priority = match random.random_range(0..10) {
        0 => Priority::Low,
        1..4 => Priority::High,
        _ => Priority::Normal,
    };
    let strict = strict || random.random_bool(0.05);
    let durable_locks = random.random_bool(0.3);
    let options = TxnOptions { isolation, strict, priority, durable_locks, as_of: past, ..TxnOptions::default() };
    let record = opened(client, router.clock().mono(), isolation);
    let Ok(txn) = router.begin(options) else {
        return end(&log, index, &router, Record { fate: Fate::Aborted, ..record });
    };
    let (element, all, past) = ((index as u64 + 1) << 8, Arc::clone(&log), past.is_some());
    let mut session = Session { router: router.clone(), txn, record, random, log: all, element, past };
    let done = session.steps().await;
    let gives_up = session.random.random_bool(0.05);
    let deadline = session.deadline();
    let Session { txn, mut record, .. } = session;
    record.handle = txn.handle();
    if done.is_err() || gives_up {
        record.fate = Fate::Aborted;
        txn.rollback().await;
        return end(&log, index, &router, record);
    }
    // What the client will not hear of is in the log already.
    lock(&log)[index] = Record { fate: Fate::Open, ..record.clone() };
    record.fate = match txn.commit(deadline).await {
        Ok(committed) => {
            if oldest.is_some_and(|oldest| committed.at < oldest) {
                record.wrong = Some(format!("it reads {past:?} and read at {}", committed.at));
            }
            Fate::Committed(committed.at)
        }
        Err(KvError::CommitUnknown { .. }) => Fate::Unknown,
        Err(_) => Fate::Aborted,
    };
    end(&log, index, &router, record);
}

/// A transaction of which nothing is known yet.
pub(crate) fn opened(client: u64, began: Duration, isolation: Isolation) -> Record {
    Record {
        client,
        began,
        told: began,
        fate: Fate::Open,
        handle: None,
        isolation,
        reads: Vec::new(),
        scans: Vec::new(),
        writes: BTreeMap::new(),
        added: BTreeMap::new(),
        acts: Vec::new(),
        wrong: None,
        whole: None,
        doubted: false,
    }
}

pub(crate) fn end(log: &Log, index: usize, router: &Router, record: Record) {
    lock(log)[index] = Record { told: router.clock().mono(), ..record };
}

/// Whether it is time to ask what became of a transaction. A conditional one may still be on its way, and a repetition that finds
/// nothing to do would not stop it.
pub(crate) fn may_settle(record: &Record, now: Duration) -> bool {
    let conditional = record.whole.as_ref().is_some_and(|(_, whole)| !whole.compares.is_empty());
    record.fate == Fate::Unknown && (!conditional || now > record.told + Duration::from_secs(15))
}

/// Asks what became of a transaction whose client was not told.
pub(crate) async fn settle(router: Router, log: Log, index: usize) {
    let whole = lock(&log)[index].whole.clone();
    if let Some((id, whole)) = whole {
        return one_shots::settle(router, log, index, id, whole).await;
    }
    let Some(handle) = lock(&log)[index].handle.clone() else {
        // It locked nothing before its gateway died, so nothing of it is anywhere.
        lock(&log)[index].fate = Fate::Aborted;
        return;
    };
    let deadline = router.clock().mono() + PATIENCE;
    if let Ok(Some(outcome)) = router.outcome(&handle, deadline).await {
        let fate = match outcome {
            Outcome::Committed { at } => Fate::Committed(at),
            Outcome::Aborted => Fate::Aborted,
        };
        // Told now, and not when its client gave up.
        let record = lock(&log)[index].clone();
        end(&log, index, &router, Record { fate, ..record });
    }
}

/// Judges all transactions of a run; in `strict` ones also the order in real time; where clocks differ by more than the bound
/// (`timeless`) nothing has one. Says what is wrong, and how many committed.
pub(crate) fn judge(log: &[Record], strict: bool, timeless: bool) -> (Vec<String>, u64) {
    let mut wrong: Vec<String> = Vec::new();
    let committed = log.iter().filter_map(|record| match record.fate {
        Fate::Committed(at) => Some((at, record)),
        _ => None,
    });
    let mut in_order: Vec<_> = committed.collect();
    in_order.sort_by_key(|(at, record)| (*at, record.writes.is_empty()));
    for (_, record) in &in_order {
        wrong.extend(record.wrong.iter().map(|why| format!("a transaction of client {}: {why}", record.client)));
    }
    wrong.extend(run_alone(&in_order, &one_shots::doubtful(log)));
    wrong.extend(outcomes(log));
    wrong.extend(growing::judge(log, timeless));
    let history: Vec<_> = log.iter().map(|record| (level(record, strict), told(record))).collect();
    match violation_of_levels(&history) {
        Ok(None) => {}
        Ok(Some(finding)) => wrong.push(format!("the clients saw {finding}")),
        Err(why) => wrong.push(format!("the history is none: {why}")),
    }
    (wrong, in_order.len() as u64)
}

/// Runs the committed transactions one after the other.
fn run_alone(in_order: &[(Timestamp, &Record)], doubtful: &BTreeSet<Key>) -> Vec<String> {
    let mut values: BTreeMap<&Key, Option<Bytes>> = BTreeMap::new();
    let written: BTreeSet<&Key> = in_order.iter().flat_map(|(_, record)| record.writes.keys()).collect();
    let mut wrong = Vec::new();
    for (place, (at, record)) in in_order.iter().enumerate() {
        let mut differs = |key: &Key, seen: Option<&Bytes>, expected: Option<&Bytes>| {
            let (client, began) = (record.client, record.began);
            wrong.push(format!(
                "client {client}, began {began:?}, committed at {at}: read {seen:?} of {key}, but the transactions before \
                 leave {expected:?}"
            ));
        };
        if record.isolation == Isolation::Serializable {
            let scanned = record.scans.iter().flat_map(|(span, rows)| {
                written.range::<&Key, _>(&span.start..&span.end).map(|key| (*key, rows.get(*key)))
            });
            let read = record.reads.iter().map(|(key, seen)| (key, seen.as_ref()));
            for (key, seen) in read.chain(scanned).filter(|(key, _)| !doubtful.contains(key)) {
                let expected = values.get(key).and_then(Option::as_ref);
                // Others may have committed at the same timestamp, and their order is not known.
                let beside = in_order.iter().enumerate().filter(|(other, (when, _))| when == at && *other != place);
                let mut beside = beside.map(|(_, (_, other))| other);
                let by_another = |other: &&Record| {
                    other.added.contains_key(key) || other.writes.get(key).is_some_and(|value| value.as_ref() == seen)
                };
                if expected != seen && !beside.any(by_another) {
                    differs(key, seen, expected);
                }
            }
        }
        values.extend(record.writes.iter().map(|(key, value)| (key, value.clone())));
        for (key, added) in &record.added {
            let sum = number(values.get(key).and_then(Option::as_ref)) + added.by;
            let sum = Bytes::copy_from_slice(&added.to.unwrap_or(sum).to_be_bytes());
            values.insert(key, Some(sum));
        }
    }
    wrong.truncate(5);
    wrong
}

/// Nothing of an aborted transaction was seen.
fn outcomes(log: &[Record]) -> Vec<String> {
    let appended = |record: &Record| -> Vec<u64> {
        record
            .acts
            .iter()
            .filter_map(|act| if let TxnOp::Append { element, .. } = act { Some(*element) } else { None })
            .collect()
    };
    let aborted: BTreeSet<u64> = log.iter().filter(|record| record.fate == Fate::Aborted).flat_map(appended).collect();
    let seen = log.iter().filter(|record| matches!(record.fate, Fate::Committed(_))).flat_map(|record| &record.acts);
    seen.filter_map(|act| match act {
        TxnOp::Read { list, .. } => list.iter().find(|element| aborted.contains(element)),
        TxnOp::Append { .. } => None,
    })
    .map(|element| format!("the element {element} of an aborted transaction was read"))
    .take(3)
    .collect()
}

/// What a transaction was promised.
const fn level(record: &Record, strict: bool) -> Level {
    match record.isolation {
        Isolation::ReadCommitted => Level::ReadCommitted,
        Isolation::Snapshot => Level::Snapshot,
        Isolation::Serializable if strict => Level::Strict,
        Isolation::Serializable => Level::Serializable,
    }
}

/// A transaction as the judge of phenomena takes it.
fn told(record: &Record) -> Transaction {
    let ended = match record.fate {
        Fate::Committed(_) => Ended::Committed(nanoseconds(record.told.max(record.began))),
        Fate::Aborted => Ended::Aborted,
        Fate::Open | Fate::Unknown => Ended::Unknown,
    };
    Transaction { client: record.client, began: nanoseconds(record.began), ended, ops: record.acts.clone() }
}
