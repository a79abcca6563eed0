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
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::workload::grow_only::{self, COUNTERS, counter, number};
use crate::workload::transactions::{Log, Record, TIMEOUT, TxnStatus, end, key, new_record};

pub(crate) const REGISTERS: u8 = 8;
/// Number of attempts that a client makes before it leaves the outcome to `resolve`.
const ATTEMPTS: u32 = 3;

/// Returns the split keys that spread the registers over three ranges.
pub(crate) fn split_keys() -> Vec<Key> {
    vec![register(2), register(5)]
}

pub(crate) fn register(n: u8) -> Key {
    key(b'r', n)
}

/// Generates a random transaction. `seen` is a register and its recently read value, used for the comparison.
fn draw(random: &mut ChaCha8Rng, index: usize, seen: (Key, Option<Bytes>)) -> ConditionalTxn {
    let mut values = 0;
    let mut branch = |random: &mut ChaCha8Rng, steps: u8| -> Vec<ConditionalOp> {
        // The branch either alternates between two adjacent keys, which usually share a range, or spreads over the
        // registers.
        let from = random.random_range(0..REGISTERS);
        let adjacent = random.random_bool(0.4);
        let step = |n| {
            let offset = if adjacent { n % 2 } else { n * 3 };
            let at = register((from + offset) % REGISTERS);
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
    let success = branch(random, steps);
    if !random.random_bool(0.3) {
        return ConditionalTxn { success, ..ConditionalTxn::default() };
    }
    let (key, expected) = seen;
    let steps = random.random_range(0..3);
    let failure = branch(random, steps);
    ConditionalTxn { compares: vec![Compare { key, expected }], success, failure }
}

/// Runs one random one-shot transaction, determined by `seed`, and stores its record at `log[index]`. `other` is a
/// second gateway for duplicate requests.
pub(crate) async fn perform(router: Router, other: Router, client: u64, seed: u64, log: Log, index: usize) {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut record = new_record(client, router.clock().mono(), Isolation::Serializable);
    let compared = register(random.random_range(0..REGISTERS));
    let seen = router.get(compared.clone(), router.clock().mono() + TIMEOUT).await;
    let Ok(id) = router.request_id() else {
        return end(&log, index, &router, Record { status: TxnStatus::Aborted, ..record });
    };
    record.last_write_at = router.clock().physical();
    let value = seen.ok().and_then(|response| response.row).map(|row| row.value);
    let one_shot = draw(&mut random, index, (compared, value));
    record.one_shot = Some((id, one_shot.clone()));
    // Save the record before sending, in case the gateway crashes and this task is dropped.
    log.lock()[index] = record.clone();
    for _ in 0..ATTEMPTS {
        let short_timeout = random.random_bool(0.03);
        let timeout = if short_timeout { Duration::from_millis(random.random_range(1..100)) } else { TIMEOUT };
        let deadline = router.clock().mono() + timeout;
        let done = if random.random_bool(0.25) {
            let delay = Duration::from_micros(random.random_range(0..10_000));
            let copy = async {
                other.clock().sleep(delay).await;
                other.transact(id, &one_shot, deadline).await
            };
            let (first, second) = join(router.transact(id, &one_shot, deadline), copy).await;
            merge_results(&mut record, &one_shot, first, second)
        } else {
            router.transact(id, &one_shot, deadline).await
        };
        // A branch that writes nothing leaves no dedup record, so an earlier ambiguous attempt may still take effect.
        let may_change = |done: &TxnResult| {
            !one_shot.compares.is_empty() && !one_shot.branch(done.succeeded).iter().any(ConditionalOp::writes)
        };
        if record.was_ambiguous && done.as_ref().is_ok_and(may_change) {
            continue;
        }
        if record_result(&mut record, &one_shot, done) {
            return end(&log, index, &router, record);
        }
    }
    end(&log, index, &router, Record { status: TxnStatus::Unknown, ..record });
}

/// Combines the results of two concurrent copies of a request. Records a violation if both wrote and they disagree.
fn merge_results(
    record: &mut Record,
    one_shot: &ConditionalTxn,
    first: Result<TxnResult, KvError>,
    second: Result<TxnResult, KvError>,
) -> Result<TxnResult, KvError> {
    let wrote = |done: &TxnResult| one_shot.branch(done.succeeded).iter().any(ConditionalOp::writes);
    match (first, second) {
        (Ok(first), Ok(second)) => {
            if wrote(&first) && wrote(&second) && (first.at, first.succeeded) != (second.at, second.succeeded) {
                record.violation = Some(format!("duplicate requests returned {first:?} and {second:?}"));
            }
            // Prefer the copy that executed the writes, because only that copy returns the rows it read.
            Ok(if wrote(&first) && !first.rows.is_empty() || !wrote(&second) { first } else { second })
        }
        // A copy that wrote nothing does not prevent the ambiguous copy from taking effect.
        (Ok(done), Err(error @ KvError::Ambiguous { .. })) | (Err(error @ KvError::Ambiguous { .. }), Ok(done)) => {
            if wrote(&done) {
                Ok(done)
            } else {
                Err(error)
            }
        }
        (Ok(done), Err(_)) | (Err(_), Ok(done)) => Ok(done),
        (Err(error @ KvError::Ambiguous { .. }), _) | (_, Err(error)) => Err(error),
    }
}

/// Updates the record with an attempt's result. Returns whether the outcome is now known.
fn record_result(record: &mut Record, one_shot: &ConditionalTxn, done: Result<TxnResult, KvError>) -> bool {
    match done {
        Ok(TxnResult { succeeded, rows, at }) => {
            record.status = TxnStatus::Committed(at);
            record_commit(record, one_shot, succeeded, &rows);
        }
        Err(KvError::Ambiguous { .. }) => {
            record.was_ambiguous = true;
            return false;
        }
        // This attempt had no effect, but the earlier ambiguous attempt may have had one.
        Err(_) if record.was_ambiguous => return false,
        Err(_) => record.status = TxnStatus::Aborted,
    }
    true
}

/// Records the reads and writes of a committed one-shot transaction.
fn record_commit(record: &mut Record, one_shot: &ConditionalTxn, succeeded: bool, rows: &[Option<Row>]) {
    if succeeded {
        record.reads.extend(one_shot.compares.iter().map(|compare| (compare.key.clone(), compare.expected.clone())));
    }
    let branch = one_shot.branch(succeeded);
    for (position, step) in branch.iter().enumerate() {
        match step {
            ConditionalOp::Get(key) => {
                // A deduplicated retry does not return the rows that the original attempt read.
                let Some(row) = rows.get(position) else { continue };
                let value = row.as_ref().map(|row| row.value.clone());
                match record.writes.get(key) {
                    Some(own) if value.as_ref() != own.as_ref() => {
                        record.violation = Some(format!("wrote {own:?} to {key} but read back {value:?}"));
                    }
                    Some(_) => {}
                    None => record.reads.push((key.clone(), value)),
                }
            }
            ConditionalOp::Write(key, value) => {
                record.writes.insert(key.clone(), value.clone());
            }
            ConditionalOp::Increment(key, by) => {
                let to = rows.get(position).and_then(Option::as_ref).map(|row| number(Some(&row.value)));
                grow_only::added(record, key, *by, to);
            }
        }
    }
    // The response is from a deduplicated retry, whose comparison may have seen the original attempt's writes.
    if rows.is_empty() && branch.iter().any(|step| !step.writes()) {
        record.reads.retain(|(key, _)| !record.writes.contains_key(key));
    }
}

/// Resends an ambiguous one-shot transaction with the same request id to determine its outcome.
pub(crate) async fn resolve(router: Router, log: Log, index: usize, id: RequestId, one_shot: ConditionalTxn) {
    let mut record = log.lock()[index].clone();
    let done = router.transact(id, &one_shot, router.clock().mono() + TIMEOUT).await;
    record.was_ambiguous = true;
    // On a paused node, this task can start after another has recorded the increments, which must not count twice.
    if record.status == TxnStatus::Unknown && record_result(&mut record, &one_shot, done) {
        end(&log, index, &router, record);
    }
}

/// Returns the keys that one-shot transactions with an unknown outcome may have written. The serial replay cannot
/// predict their values.
pub(crate) fn ambiguous_keys(log: &[Record]) -> BTreeSet<Key> {
    let unknown = log.iter().filter(|record| matches!(record.status, TxnStatus::Unknown | TxnStatus::Open));
    let one_shots = unknown.filter_map(|record| record.one_shot.as_ref());
    let written = |one_shot: &ConditionalTxn| -> Vec<Key> {
        one_shot.accessed_keys().into_iter().filter(|(_, writes)| *writes).map(|(key, _)| key.clone()).collect()
    };
    one_shots.flat_map(|(_, one_shot)| written(one_shot)).collect()
}

/// Counts the one-shot transactions by outcome.
pub(crate) fn count(log: &[Record]) -> BTreeMap<&'static str, u64> {
    let mut counts = BTreeMap::new();
    for record in log.iter().filter(|record| record.one_shot.is_some()) {
        let name = match record.status {
            TxnStatus::Committed(_) if record.was_ambiguous => "one-shots committed after an ambiguous attempt",
            TxnStatus::Committed(_) => "one-shots committed",
            TxnStatus::Aborted => "one-shots rejected",
            TxnStatus::Open | TxnStatus::Unknown => "one-shots with unknown outcome",
        };
        *counts.entry(name).or_default() += 1;
    }
    counts
}
