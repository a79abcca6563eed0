//! The one-shot transaction workload: conditional transactions that are sent as a single request.
//!
//! They read and write registers and increment counters, in one range or several, with or without a comparison. A
//! client retries an ambiguous request with the same request id, and sometimes sends it through two gateways at once.
//! The transaction must take effect at most once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, TxnResult};
use flotilla_types::{Compare, ConditionalOp, ConditionalTxn, Isolation, Key, RequestId, Row};
use futures::future::join;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::growing::{self, COUNTERS, counter, number};
use crate::time::lock;
use crate::transactions::{Fate, Log, PATIENCE, Record, end, key, opened};

pub(crate) const REGISTERS: u8 = 8;
/// Number of attempts that a client makes before it leaves the outcome to `settle`.
const TRIES: u32 = 3;

/// Returns the split keys that spread the registers over three ranges.
pub(crate) fn cuts() -> Vec<Key> {
    vec![register(2), register(5)]
}

pub(crate) fn register(n: u8) -> Key {
    key(b'r', n)
}

/// Generates a random transaction. `seen` is a register and its recently read value, used for the comparison.
fn draw(random: &mut ChaCha8Rng, index: usize, seen: (Key, Option<Bytes>)) -> ConditionalTxn {
    let mut values = 0;
    let mut branch = |random: &mut ChaCha8Rng, steps: u8| -> Vec<ConditionalOp> {
        // Adjacent keys usually share a range, and a branch with more than two steps then uses a key twice.
        let from = random.random_range(0..REGISTERS);
        let close = random.random_bool(0.4);
        let step = |n| {
            let far = if close { n % 2 } else { n * 3 };
            let at = register((from + far) % REGISTERS);
            match random.random_range(0..12) {
                0..3 => ConditionalOp::Get(at),
                3..9 => {
                    values += 1;
                    ConditionalOp::Write(at, Some(format!("{index}.{values}").into()))
                }
                9 => ConditionalOp::Write(at, None),
                _ => ConditionalOp::Increment(counter(random.random_range(0..COUNTERS)), random.random_range(1..4)),
            }
        };
        (0..steps).map(step).collect()
    };
    let steps = random.random_range(1..5);
    let then = branch(random, steps);
    if !random.random_bool(0.3) {
        return ConditionalTxn { success: then, ..ConditionalTxn::default() };
    }
    let (key, expected) = seen;
    let steps = random.random_range(0..3);
    let otherwise = branch(random, steps);
    ConditionalTxn { compares: vec![Compare { key, expected }], success: then, failure: otherwise }
}

/// Runs one random one-shot transaction, determined by `seed`, and stores its record at `log[index]`. `other` is a
/// second gateway for duplicate requests.
pub(crate) async fn perform(router: Router, other: Router, client: u64, seed: u64, log: Log, index: usize) {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut record = opened(client, router.clock().mono(), Isolation::Serializable);
    let looked = register(random.random_range(0..REGISTERS));
    let seen = router.get(looked.clone(), router.clock().mono() + PATIENCE).await;
    let Ok(id) = router.request_id() else {
        return end(&log, index, &router, Record { fate: Fate::Aborted, ..record });
    };
    let value = seen.ok().and_then(|answer| answer.row).map(|row| row.value);
    let whole = draw(&mut random, index, (looked, value));
    record.whole = Some((id, whole.clone()));
    // Save the record before sending, in case the gateway crashes and this task is dropped.
    lock(&log)[index] = record.clone();
    for _ in 0..TRIES {
        let hurries = random.random_bool(0.03);
        let patience = if hurries { Duration::from_millis(random.random_range(1..100)) } else { PATIENCE };
        let deadline = router.clock().mono() + patience;
        let done = if random.random_bool(0.25) {
            let later = Duration::from_micros(random.random_range(0..10_000));
            let copy = async {
                other.clock().sleep(later).await;
                other.transact(id, &whole, deadline).await
            };
            let (first, second) = join(router.transact(id, &whole, deadline), copy).await;
            one_of(&mut record, &whole, first, second)
        } else {
            router.transact(id, &whole, deadline).await
        };
        // A branch that writes nothing leaves no dedup record, so an earlier ambiguous attempt may still take effect.
        let may_change = |done: &TxnResult| {
            !whole.compares.is_empty() && !whole.branch(done.succeeded).iter().any(ConditionalOp::writes)
        };
        if record.doubted && done.as_ref().is_ok_and(may_change) {
            continue;
        }
        if note(&mut record, &whole, done) {
            return end(&log, index, &router, record);
        }
    }
    end(&log, index, &router, Record { fate: Fate::Unknown, ..record });
}

/// Combines the results of two concurrent copies of a request. Records a violation if both wrote and they disagree.
fn one_of(
    record: &mut Record,
    whole: &ConditionalTxn,
    first: Result<TxnResult, KvError>,
    second: Result<TxnResult, KvError>,
) -> Result<TxnResult, KvError> {
    let wrote = |done: &TxnResult| whole.branch(done.succeeded).iter().any(ConditionalOp::writes);
    match (first, second) {
        (Ok(first), Ok(second)) => {
            if wrote(&first) && wrote(&second) && (first.at, first.succeeded) != (second.at, second.succeeded) {
                record.wrong = Some(format!("two copies were told {first:?} and {second:?}"));
            }
            // Prefer the copy that executed the writes, because only that copy returns the rows it read.
            Ok(if wrote(&first) && !first.rows.is_empty() || !wrote(&second) { first } else { second })
        }
        // A copy that wrote nothing does not prevent the ambiguous copy from taking effect.
        (Ok(done), Err(doubt @ KvError::Ambiguous { .. })) | (Err(doubt @ KvError::Ambiguous { .. }), Ok(done)) => {
            if wrote(&done) {
                Ok(done)
            } else {
                Err(doubt)
            }
        }
        (Ok(done), Err(_)) | (Err(_), Ok(done)) => Ok(done),
        (Err(doubt @ KvError::Ambiguous { .. }), _) | (_, Err(doubt)) => Err(doubt),
    }
}

/// Updates the record with an attempt's result. Returns whether the outcome is now known.
fn note(record: &mut Record, whole: &ConditionalTxn, done: Result<TxnResult, KvError>) -> bool {
    match done {
        Ok(TxnResult { succeeded: held, rows, at }) => {
            record.fate = Fate::Committed(at);
            tell(record, whole, held, &rows);
        }
        Err(KvError::Ambiguous { .. }) => {
            record.doubted = true;
            return false;
        }
        // This attempt had no effect, but the earlier ambiguous attempt may have had one.
        Err(_) if record.doubted => return false,
        Err(_) => record.fate = Fate::Aborted,
    }
    true
}

/// Records the reads and writes of a committed one-shot transaction.
fn tell(record: &mut Record, whole: &ConditionalTxn, held: bool, rows: &[Option<Row>]) {
    if held {
        record.reads.extend(whole.compares.iter().map(|compare| (compare.key.clone(), compare.expected.clone())));
    }
    let branch = whole.branch(held);
    for (place, step) in branch.iter().enumerate() {
        match step {
            ConditionalOp::Get(key) => {
                // A deduplicated retry does not return the rows that the original attempt read.
                let Some(row) = rows.get(place) else { continue };
                let value = row.as_ref().map(|row| row.value.clone());
                match record.writes.get(key) {
                    Some(own) if value.as_ref() != own.as_ref() => {
                        record.wrong = Some(format!("it wrote {own:?} to {key} and read {value:?}"));
                    }
                    Some(_) => {}
                    None => record.reads.push((key.clone(), value)),
                }
            }
            ConditionalOp::Write(key, value) => {
                record.writes.insert(key.clone(), value.clone());
            }
            ConditionalOp::Increment(key, by) => {
                let to = rows.get(place).and_then(Option::as_ref).map(|row| number(Some(&row.value)));
                growing::added(record, key, *by, to);
            }
        }
    }
    // The response is from a deduplicated retry, whose comparison may have seen the original attempt's writes.
    if rows.is_empty() && branch.iter().any(|step| !step.writes()) {
        record.reads.retain(|(key, _)| !record.writes.contains_key(key));
    }
}

/// Resends an ambiguous one-shot transaction with the same request id to determine its outcome.
pub(crate) async fn settle(router: Router, log: Log, index: usize, id: RequestId, whole: ConditionalTxn) {
    let mut record = lock(&log)[index].clone();
    let done = router.transact(id, &whole, router.clock().mono() + PATIENCE).await;
    record.doubted = true;
    if note(&mut record, &whole, done) {
        end(&log, index, &router, record);
    }
}

/// Returns the keys that one-shot transactions with an unknown outcome may have written. The serial replay cannot
/// predict their values.
pub(crate) fn doubtful(log: &[Record]) -> BTreeSet<Key> {
    let unknown = log.iter().filter(|record| matches!(record.fate, Fate::Unknown | Fate::Open));
    let wholes = unknown.filter_map(|record| record.whole.as_ref());
    let written = |whole: &ConditionalTxn| -> Vec<Key> {
        whole.accessed_keys().into_iter().filter(|(_, writes)| *writes).map(|(key, _)| key.clone()).collect()
    };
    wholes.flat_map(|(_, whole)| written(whole)).collect()
}

/// Counts the one-shot transactions by outcome.
pub(crate) fn count(log: &[Record]) -> BTreeMap<&'static str, u64> {
    let mut counts = BTreeMap::new();
    for record in log.iter().filter(|record| record.whole.is_some()) {
        let what = match record.fate {
            Fate::Committed(_) if record.doubted => "one-shots settled by a retry with the same id",
            Fate::Committed(_) => "one-shots committed",
            Fate::Aborted => "one-shots refused",
            Fate::Open | Fate::Unknown => "one-shots of unknown outcome",
        };
        *counts.entry(what).or_default() += 1;
    }
    counts
}
