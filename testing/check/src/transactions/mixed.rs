//! Checks histories that mix isolation levels (Adya, 1999, section 5.5).
//!
//! Each level is checked separately. The check includes the writes of all transactions, but only the reads of
//! transactions that ran at that level or a stronger one.

use super::model::{Ended, Finding, Level, Malformed, Transaction, TxnOp};
use super::search::violation;

/// Returns the first finding that violates the isolation level of the transactions involved, or `None`.
///
/// Reads of aborted transactions are ignored: a transaction that has lost its locks may miss its own writes before it
/// learns of the abort.
///
/// # Errors
/// Returns [`Malformed`] if the history is invalid.
pub fn violation_of_levels(history: &[(Level, Transaction)]) -> Result<Option<Finding>, Malformed> {
    for level in [Level::ReadCommitted, Level::Snapshot, Level::Serializable, Level::Strict] {
        if history.iter().any(|(txn_level, _)| *txn_level == level) {
            let seen: Vec<Transaction> =
                history.iter().map(|(txn_level, transaction)| as_seen_at(level, *txn_level, transaction)).collect();
            if let Some(finding) = violation(&seen, level)? {
                return Ok(Some(finding));
            }
        }
    }
    Ok(None)
}

/// Reduces a transaction that ran at `txn_level` to the parts that matter when checking `level`.
fn as_seen_at(level: Level, txn_level: Level, transaction: &Transaction) -> Transaction {
    let reads_count = txn_level >= level && transaction.ended != Ended::Aborted;
    let counts = |op: &&TxnOp| reads_count || matches!(op, TxnOp::Append { .. });
    let ops = transaction.ops.iter().filter(counts).cloned().collect();
    // Only strict transactions are ordered in real time. All others are made to span the whole history.
    let (began, ended) = match transaction.ended {
        ended if txn_level == Level::Strict => (transaction.began, ended),
        Ended::Committed(_) => (0, Ended::Committed(u64::MAX)),
        ended => (0, ended),
    };
    Transaction { client: transaction.client, began, ended, ops }
}
