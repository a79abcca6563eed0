//! The key-value workload. Each client sends one random operation at a time through a random gateway and reports what
//! it observed for the linearizability check.
//!
//! Scans are also checked directly: rows must be sorted, batches must be atomic, and repeating a scan at its original
//! timestamp must return the same rows.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_check::Seen;
use flotilla_kv::{KvError, ProtectRequest, Router, ScanRequest};
use flotilla_types::{BatchOp, Key, KeySpan, RequestId, Row, Timestamp, Write, WriteResult, keys};
use parking_lot::Mutex;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::checks::history::Observation;

/// Number of keys. It is small so that clients contend.
pub(crate) const KEYS: u8 = 12;
/// Timeout of one attempt at an operation.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Number of retries, with the same request id, after an ambiguous result.
const RETRIES: u32 = 2;
/// Time between two bursts of operations on a hot key, in nanoseconds. It is about the longest pause of a client, so
/// that most clients take part in each burst.
const BURST_INTERVAL_NS: u32 = 330_000_000;

/// Byte limits for a scan's chunks. They fit all rows, or about one, two or three rows.
const CHUNKS: [u64; 4] = [1 << 16, 8, 16, 24];

/// Remark: a retry with the same request id resolved an ambiguous write.
pub(crate) const RESOLVED_BY_RETRY: &str = "resolved by a retry";
/// Remark: a repeated scan returned the original rows.
pub(crate) const SCAN_MATCHED: &str = "historical scan matched";
/// Remark: a repeated scan was rejected because its timestamp is below the GC threshold.
pub(crate) const SCAN_TOO_OLD: &str = "historical scan is below the GC threshold";
/// Remark: a repeated scan at a protected timestamp returned the original rows after more than `BEYOND_TTL`.
pub(crate) const SCAN_MATCHED_BEYOND_TTL: &str = "historical scan matched beyond the TTL";
/// Remark: a scan's timestamp was protected.
pub(crate) const PROTECTED: &str = "timestamp protected";
/// Lifetime of a protected timestamp. It covers most of a run.
const PROTECTED_FOR: Duration = Duration::from_secs(40);
/// An age that exceeds the GC TTL of every seed with a short TTL.
const BEYOND_TTL: Duration = Duration::from_secs(22);
/// Number of scans kept for repetition. It covers more than a minute of the workload.
const PAST_SCANS_MAX: usize = 256;

/// Returns the workload's `n`th key.
pub(crate) fn key(n: u8) -> Key {
    keys::user(&[b'k', b'a' + n])
}

/// A client operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Op {
    Get(Key),
    Write(Write),
    /// Scans a span, as (span, reverse, byte limit per chunk).
    Scan(KeySpan, bool, u64),
    DeleteRange(KeySpan),
    /// Repeats an earlier scan at its original timestamp.
    RepeatScan(PastScan),
    /// Protects the timestamp of an earlier scan from garbage collection.
    Protect(PastScan),
}

/// The result of a scan, in key order. Repeating the scan at `at` must return the same rows or fail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PastScan {
    span: KeySpan,
    at: Timestamp,
    rows: Vec<Row>,
    /// If the timestamp is protected, the expiry of the protection.
    pub(crate) protected_until: Option<Timestamp>,
}

/// Recent scans that clients may repeat.
pub(crate) type PastScans = Arc<Mutex<VecDeque<PastScan>>>;

/// A finished operation.
///
/// `known` is false if the outcome is ambiguous. `at` is the true time of completion. `remark` is an error message, one
/// of the remark constants, or a violation that starts with `VIOLATION`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Completion {
    pub(crate) client: usize,
    pub(crate) observation: Observation,
    pub(crate) known: bool,
    pub(crate) at: Duration,
    pub(crate) remark: Option<String>,
}

/// Finished operations that the run has not collected yet.
pub(crate) type Completions = Arc<Mutex<Vec<Completion>>>;

/// Returns the key that all clients use at time `now`, if there is one. Every third second has such a hot key.
fn hot_key(now: Duration) -> Option<u8> {
    let (period, second) = (now.as_secs() / 3, now.as_secs() % 3);
    (second == 0).then_some((period % u64::from(KEYS)) as u8)
}

/// Returns when a client that is ready at time `at` starts its next operation. Clients of a hot key start together, so
/// that their writes share Raft entries.
pub(crate) fn start_time(at: Duration) -> Duration {
    if hot_key(at).is_none() {
        return at;
    }
    Duration::new(at.as_secs(), at.subsec_nanos().next_multiple_of(BURST_INTERVAL_NS))
}

/// Chooses a random operation at time `now`. `n` must be unique within the run; it makes the written values unique.
pub(crate) fn draw(random: &mut ChaCha8Rng, n: u64, now: Duration) -> Op {
    let hot = hot_key(now);
    let any = |random: &mut ChaCha8Rng| key(hot.unwrap_or_else(|| random.random_range(0..KEYS)));
    let value = |part: u64| Bytes::from(format!("{n}.{part}"));
    let span = |random: &mut ChaCha8Rng| {
        let start = random.random_range(0..KEYS);
        KeySpan { start: key(start), end: key(random.random_range(start..KEYS) + 1) }
    };
    // Most operations on a hot key are writes of that key alone.
    let kinds = if hot.is_some() && random.random_bool(0.8) { 25..78 } else { 0..100 };
    match random.random_range(kinds) {
        0..30 => Op::Get(any(random)),
        30..55 => Op::Write(Write::Put { key: any(random), value: value(0) }),
        55..63 => Op::Write(Write::Delete { key: any(random) }),
        63..78 => {
            // Expect either no value or one that a recent operation may have written.
            let recent = n.saturating_sub(random.random_range(1..if hot.is_some() { 6 } else { 40 }));
            let expected = random.random_bool(0.6).then(|| Bytes::from(format!("{recent}.0")));
            Op::Write(Write::CompareAndSwap { key: any(random), expected, new: Some(value(0)) })
        }
        78..86 => {
            let first = random.random_range(0..KEYS - 1);
            let ops = (first..KEYS.min(first + 3)).zip(0..);
            let ops = ops.map(|(at, part)| BatchOp::Put { key: key(at), value: value(part) });
            Op::Write(Write::Batch { ops: ops.collect() })
        }
        86..97 => Op::Scan(span(random), random.random_bool(0.4), CHUNKS[random.random_range(0..CHUNKS.len())]),
        _ => Op::DeleteRange(span(random)),
    }
}

/// Returns the writes that an operation performs if it takes effect. Used for ambiguous operations and `DeleteRange`.
pub(crate) fn possible_writes(op: &Op) -> Observation {
    let wrote = |keys: Vec<(Key, Option<Bytes>)>| {
        Observation::Keys(keys.into_iter().map(|(key, value)| (key, Seen::Wrote(value))).collect())
    };
    match op {
        Op::Get(_) | Op::Scan(..) | Op::RepeatScan(_) | Op::Protect(_) => Observation::Nothing,
        Op::Write(write) => written(write, None),
        Op::DeleteRange(span) => wrote(keys_of(span).into_iter().map(|key| (key, None)).collect()),
    }
}

fn keys_of(span: &KeySpan) -> Vec<Key> {
    (0..KEYS).map(key).filter(|key| span.contains(key)).collect()
}

/// Converts a write into history entries. `swapped` is the result of a compare-and-swap, or `None` if it is unknown.
fn written(write: &Write, swapped: Option<bool>) -> Observation {
    Observation::Keys(match write {
        Write::Put { key, value } => vec![(key.clone(), Seen::Wrote(Some(value.clone())))],
        Write::Delete { key } => vec![(key.clone(), Seen::Wrote(None))],
        Write::CompareAndSwap { key, expected, new } => {
            let (expected, new) = (expected.clone(), new.clone());
            vec![(key.clone(), Seen::CompareAndSwap { expected, new, swapped })]
        }
        Write::Batch { ops } => ops
            .iter()
            .map(|op| match op {
                BatchOp::Put { key, value } => (key.clone(), Seen::Wrote(Some(value.clone()))),
                BatchOp::Delete { key } => (key.clone(), Seen::Wrote(None)),
            })
            .collect(),
        Write::Increment(_)
        | Write::Sequence { .. }
        | Write::DeleteRange { .. }
        | Write::ConditionalTxn(_)
        | Write::PutMeta { .. } => Vec::new(),
    })
}

/// Executes one operation and appends its result to `completions`.
pub(crate) async fn perform(router: Router, client: usize, op: Op, completions: Completions, past_scans: PastScans) {
    let (observation, known, at, remark) = match &op {
        Op::Get(key) => get(&router, key).await,
        Op::Scan(span, reverse, bytes) => scan(&router, span, *reverse, *bytes, &past_scans).await,
        Op::RepeatScan(past) => repeat_scan(&router, past).await,
        Op::Protect(past) => protect(&router, past, &past_scans).await,
        Op::Write(write) => self::write(&router, write).await,
        Op::DeleteRange(span) => delete_range(&router, &op, span).await,
    };
    completions.lock().push(Completion { client, observation, known, at, remark });
}

/// The `observation`, `known`, `at` and `remark` fields of a `Completion`.
type Outcome = (Observation, bool, Duration, Option<String>);

fn no_effect(router: &Router, error: &KvError) -> Outcome {
    (Observation::Nothing, true, router.clock().mono(), Some(error.to_string()))
}

async fn get(router: &Router, key: &Key) -> Outcome {
    match router.get(key.clone(), router.clock().mono() + TIMEOUT).await {
        Ok(result) => {
            let seen = Seen::Read(result.row.map(|row| row.value));
            (Observation::Keys(vec![(key.clone(), seen)]), true, router.clock().mono(), None)
        }
        Err(error) => no_effect(router, &error),
    }
}

/// Scans a span and checks that the rows are sorted and that no batch is partially visible.
///
/// All chunks read at one timestamp. The history uses the arrival of the last chunk as the scan's end, because a
/// leaseholder with a slow clock can still write below that timestamp until the scan reaches it.
async fn scan(router: &Router, span: &KeySpan, reverse: bool, bytes_max: u64, past_scans: &PastScans) -> Outcome {
    let (rows, at) = match chunks(router, span, reverse, bytes_max, None).await {
        Ok(scanned) => scanned,
        Err(error) => return no_effect(router, &error),
    };
    let sorted =
        rows.windows(2).all(|pair| if reverse { pair[0].key > pair[1].key } else { pair[0].key < pair[1].key });
    let seen = |key: Key| {
        let value = rows.iter().find(|row| row.key == key).map(|row| row.value.clone());
        (key, Seen::Read(value))
    };
    let invalid = !sorted || has_partial_batch(&rows);
    let remark = invalid.then(|| format!("VIOLATION: scan of {span} is unsorted or shows a partial batch: {rows:?}"));
    remember(past_scans, span, at, &rows);
    (Observation::Keys(keys_of(span).into_iter().map(seen).collect()), true, router.clock().mono(), remark)
}

/// Reads all chunks of a scan. Returns the rows and the read timestamp.
async fn chunks(
    router: &Router,
    span: &KeySpan,
    reverse: bool,
    bytes_max: u64,
    mut at: Option<Timestamp>,
) -> Result<(Vec<Row>, Timestamp), KvError> {
    let deadline = router.clock().mono() + TIMEOUT;
    let (mut rest, mut rows) = (span.clone(), Vec::new());
    loop {
        let request = ScanRequest { span: rest.clone(), reverse, rows_max: 0, bytes_max, at };
        let chunk = router.scan(request, deadline).await?;
        at = Some(chunk.timestamp);
        rows.extend(chunk.rows);
        match chunk.resume {
            Some(key) if reverse => rest.end = key,
            Some(key) => rest.start = key,
            None => return Ok((rows, chunk.timestamp)),
        }
    }
}

fn remember(past_scans: &PastScans, span: &KeySpan, at: Timestamp, rows: &[Row]) {
    let mut rows = rows.to_vec();
    rows.sort_by(|a, b| a.key.cmp(&b.key));
    let mut past_scans = past_scans.lock();
    past_scans.push_back(PastScan { span: span.clone(), at, rows, protected_until: None });
    if past_scans.len() > PAST_SCANS_MAX {
        past_scans.pop_front();
    }
}

/// Repeats a scan at its original timestamp. It must return the same rows, or be rejected as below the GC threshold if
/// it is not protected. The read is not added to the history.
async fn repeat_scan(router: &Router, past: &PastScan) -> Outcome {
    let result = chunks(router, &past.span, false, CHUNKS[0], Some(past.at)).await;
    let now = router.clock().now().unwrap_or(Timestamp::MAX);
    let remark = match result {
        Ok((rows, _)) if rows == past.rows && past.protected_until.is_some() && now.since(past.at) > BEYOND_TTL => {
            SCAN_MATCHED_BEYOND_TTL.to_owned()
        }
        Ok((rows, _)) if rows == past.rows => SCAN_MATCHED.to_owned(),
        Ok((rows, _)) => format!("VIOLATION: repeating {past:?} returned different rows: {rows:?}"),
        // Adding the maximum offset ensures that the protection has not expired on any node's clock.
        Err(KvError::BelowGcThreshold { threshold, .. })
            if past.protected_until.is_some_and(|until| now.plus(router.clock().max_offset()) < until) =>
        {
            format!("VIOLATION: {past:?} is protected but below the GC threshold {threshold}")
        }
        Err(KvError::BelowGcThreshold { timestamp, threshold }) if timestamp == past.at && timestamp <= threshold => {
            SCAN_TOO_OLD.to_owned()
        }
        Err(other) => other.to_string(),
    };
    (Observation::Nothing, true, router.clock().mono(), Some(remark))
}

/// Protects a scan's timestamp. On success, records that the scan must stay repeatable until the protection expires.
async fn protect(router: &Router, past: &PastScan, past_scans: &PastScans) -> Outcome {
    let id = match router.request_id() {
        Ok(id) => id,
        Err(error) => return no_effect(router, &error),
    };
    let (spans, owner) = (vec![past.span.clone()], String::new());
    let request = ProtectRequest { id, spans, timestamp: Some(past.at), lifetime: PROTECTED_FOR, owner };
    let mut remark = String::new();
    for _ in 0..=RETRIES {
        match router.protect(request.clone(), router.clock().mono() + TIMEOUT).await {
            Ok(protection) => {
                past_scans.lock().push_back(PastScan { protected_until: Some(protection.expires), ..past.clone() });
                remark = PROTECTED.to_owned();
                break;
            }
            Err(error) => remark = error.to_string(),
        }
    }
    (Observation::Nothing, true, router.clock().mono(), Some(remark))
}

/// Returns whether a scan shows a partial batch: one of the batch's writes, and an older version of the batch's
/// preceding key.
fn has_partial_batch(rows: &[Row]) -> bool {
    rows.iter().any(|row| {
        let text = String::from_utf8_lossy(&row.value);
        // Values have the form `n.part`. Only batches write parts above 0, and they write consecutive keys.
        let is_later_part = text.split_once('.').is_some_and(|(_, part)| part != "0");
        let before = (1..KEYS).find(|n| key(*n) == row.key).map(|n| key(n - 1));
        let neighbour = rows.iter().find(|other| Some(&other.key) == before.as_ref());
        is_later_part && neighbour.is_some_and(|neighbour| neighbour.timestamp < row.timestamp)
    })
}

async fn write(router: &Router, write: &Write) -> Outcome {
    let id = match router.request_id() {
        Ok(id) => id,
        Err(error) => return no_effect(router, &error),
    };
    let (mut ambiguous, mut remark) = (false, None);
    for _ in 0..=RETRIES {
        let result = router.write(id, write.clone(), router.clock().mono() + TIMEOUT).await;
        let now = router.clock().mono();
        match result {
            Ok((WriteResult::Done, _)) => {
                return (written(write, Some(true)), true, now, ambiguous.then(|| RESOLVED_BY_RETRY.to_owned()));
            }
            Ok((WriteResult::ConditionFailed { actual }, _)) if !ambiguous => {
                return (failed(write, actual), true, now, None);
            }
            // The outcome stays unknown. A failed condition leaves no dedup record, so the earlier attempt may still
            // take effect.
            Ok(_) => break,
            Err(error @ KvError::Ambiguous { .. }) => (ambiguous, remark) = (true, Some(error.to_string())),
            Err(error) if !ambiguous => return no_effect(router, &error),
            Err(error) => {
                remark = Some(error.to_string());
                break;
            }
        }
    }
    (written(write, None), false, router.clock().mono(), remark)
}

/// Converts a failed compare-and-swap into a read of the value that it found.
fn failed(write: &Write, actual: Option<Bytes>) -> Observation {
    match write {
        Write::CompareAndSwap { key, expected, .. } if *expected != actual => {
            Observation::Keys(vec![(key.clone(), Seen::Read(actual))])
        }
        // The condition failed on the expected value. Record a failed swap, which the checker will reject.
        other => written(other, Some(false)),
    }
}

async fn delete_range(router: &Router, op: &Op, span: &KeySpan) -> Outcome {
    let id: RequestId = match router.request_id() {
        Ok(id) => id,
        Err(error) => return no_effect(router, &error),
    };
    let deadline = router.clock().mono() + TIMEOUT * 2;
    if id.0[15].is_multiple_of(2) {
        return match router.delete_range_atomically(id, span.clone(), 0, &[], deadline).await {
            Ok(_) => (possible_writes(op), true, router.clock().mono(), None),
            Err(error @ KvError::Ambiguous { .. }) => {
                (possible_writes(op), false, router.clock().mono(), Some(error.to_string()))
            }
            Err(error) => no_effect(router, &error),
        };
    }
    match router.delete_range(id, span.clone(), 0, deadline).await {
        Ok(result) if result.resume.is_none() => (possible_writes(op), true, router.clock().mono(), None),
        Ok(_) => (possible_writes(op), false, router.clock().mono(), None),
        // The error applies only to the range that failed. The delete may have taken effect on earlier ranges.
        Err(error) => (possible_writes(op), false, router.clock().mono(), Some(error.to_string())),
    }
}
