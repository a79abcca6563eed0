//! Compares the final data with the history of the workload.
//!
//! An acknowledged write must be present, a rejected one absent, and an ambiguous one either. Every transaction must
//! be present in both of its ranges or in neither. Each counter must equal the number of transactions that incremented
//! it and are present.

use std::collections::HashMap;

use bytes::Bytes;
use flotilla_client::{Client, ScanOptions, Span};
use serde::Serialize;

use super::workload::{Keyspace, Operation};
use crate::error::BenchError;
use crate::runner::record::OpKind;

type Rows = HashMap<Bytes, Bytes>;

/// The result of the check. In a correct run, every field except `acknowledged` is zero.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Verdict {
    /// Number of acknowledged puts and transactions.
    pub(super) acknowledged: u64,
    /// Acknowledged writes of which a record is missing or has a wrong value.
    pub(super) lost: u64,
    /// Transactions that are present in only one of their ranges.
    pub(super) partial: u64,
    /// Keys that no acknowledged or ambiguous write explains.
    pub(super) unexpected: u64,
    pub(super) wrong_counters: u64,
}

impl Verdict {
    pub(super) fn passed(&self) -> bool {
        *self == Self { acknowledged: self.acknowledged, ..Self::default() }
    }
}

/// Reads the workload's keys and checks them. If they are correct, tests the check itself: deletes an acknowledged
/// record from the cluster, and fails unless a second check reports the loss.
pub(super) async fn verify(client: &Client, keyspace: Keyspace, history: &[Operation]) -> Result<Verdict, BenchError> {
    let verdict = check(keyspace, history, read_rows(client, keyspace).await?);
    if verdict.passed() {
        let put = history.iter().find(|operation| operation.kind == OpKind::Put && operation.failure.is_none());
        let put = put.ok_or_else(|| BenchError::Check("no put was acknowledged during the run".to_owned()))?;
        client.delete(keyspace.record(put.ranges[0], put.id)).await?;
        let lost = check(keyspace, history, read_rows(client, keyspace).await?).lost;
        if lost != 1 {
            return Err(BenchError::Check(format!("one record was deleted, but the checker found {lost} missing")));
        }
        note!("the data is correct, and the checker detected a record that was then deleted on purpose");
    }
    Ok(verdict)
}

async fn read_rows(client: &Client, keyspace: Keyspace) -> Result<Rows, BenchError> {
    let mut rows = Rows::new();
    for range in 0..keyspace.ranges {
        let found = client.scan(Span::prefix(keyspace.prefix(range)), ScanOptions::default()).collect().await?;
        rows.extend(found.into_iter().map(|row| (row.key, row.value)));
    }
    Ok(rows)
}

fn check(keyspace: Keyspace, history: &[Operation], mut rows: Rows) -> Verdict {
    let (mut verdict, mut counters) = (Verdict::default(), HashMap::<Bytes, i64>::new());
    for Operation { id, kind, ranges, value, failure, .. } in history {
        if *kind == OpKind::Get || failure.as_ref().is_some_and(|failure| !failure.ambiguous) {
            continue;
        }
        let is_present = |range: &&u64| rows.remove(&keyspace.record(**range, *id)).as_ref() == Some(value);
        let present: Vec<&u64> = ranges.iter().filter(is_present).collect();
        let complete = present.len() == ranges.len();
        verdict.acknowledged += u64::from(failure.is_none());
        verdict.lost += u64::from(failure.is_none() && !complete);
        verdict.partial += u64::from(!present.is_empty() && !complete);
        if *kind == OpKind::Interactive {
            present.into_iter().for_each(|range| *counters.entry(keyspace.counter(*range, *id)).or_default() += 1);
        }
    }
    for (counter, expected) in counters {
        verdict.wrong_counters += u64::from(rows.remove(&counter).as_deref() != Some(&expected.to_be_bytes()[..]));
    }
    Verdict { unexpected: rows.len() as u64, ..verdict }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: Keyspace = Keyspace { keys: 100, ranges: 2 };

    /// Checks the correct result of a small history after `changes`, in which `None` deletes a key. Returns the numbers
    /// of lost writes, partial transactions, unexpected keys and wrong counters.
    fn anomalies(changes: &[(Bytes, Option<&[u8]>)]) -> [u64; 4] {
        let history = [
            Operation::at_second(0, OpKind::Put, &[0]),
            Operation::at_second(1, OpKind::Interactive, &[0, 1]),
            Operation::at_second(2, OpKind::Transact, &[0, 1]).failed(true),
            Operation::at_second(3, OpKind::Put, &[0]).failed(false),
            Operation::at_second(4, OpKind::Get, &[0]),
        ];
        let mut rows = Rows::from([(0, 0), (0, 1), (1, 1)].map(|(range, id)| (KEYS.record(range, id), "value".into())));
        rows.extend([0, 1].map(|range| (KEYS.counter(range, 1), Bytes::copy_from_slice(&1_i64.to_be_bytes()))));
        for (key, value) in changes {
            rows.remove(key);
            rows.extend(value.map(|value| (key.clone(), Bytes::copy_from_slice(value))));
        }
        let verdict = check(KEYS, &history, rows);
        let counts = [verdict.lost, verdict.partial, verdict.unexpected, verdict.wrong_counters];
        assert_eq!((verdict.acknowledged, verdict.passed()), (2, counts == [0; 4]));
        counts
    }

    #[test]
    fn ambiguous_transaction_may_be_absent_or_complete_but_not_partial() {
        let records = [0, 1].map(|range| (KEYS.record(range, 2), Some(&b"value"[..])));
        assert_eq!(anomalies(&[]), [0; 4]);
        assert_eq!(anomalies(&records), [0; 4]);
        assert_eq!(anomalies(&records[..1]), [0, 1, 0, 0]);
    }

    #[test]
    fn missing_or_changed_record_is_a_lost_write() {
        assert_eq!(anomalies(&[(KEYS.record(0, 0), None)]), [1, 0, 0, 0]);
        assert_eq!(anomalies(&[(KEYS.record(0, 0), Some(b"other"))]), [1, 0, 0, 0]);
        assert_eq!(anomalies(&[(KEYS.record(1, 1), None), (KEYS.counter(1, 1), None)]), [1, 1, 0, 0]);
    }

    #[test]
    fn rejected_write_must_be_absent() {
        assert_eq!(anomalies(&[(KEYS.record(0, 3), Some(b"value"))]), [0, 0, 1, 0]);
    }

    #[test]
    fn increment_must_be_applied_exactly_once() {
        assert_eq!(anomalies(&[(KEYS.counter(0, 1), None)]), [0, 0, 0, 1]);
        assert_eq!(anomalies(&[(KEYS.counter(0, 1), Some(&2_i64.to_be_bytes()))]), [0, 0, 0, 1]);
    }
}
