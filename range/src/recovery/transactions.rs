//! Finds the transactions whose atomicity a recovery may break, from their surviving intents and records.
//!
//! This only informs the operator. After the recovery, the ordinary protocol resolves every intent according to the
//! record that has survived, and aborts a transaction that has none. A transaction that has left neither an intent nor
//! a record on a surviving replica cannot be found.

use std::collections::BTreeMap;

use flotilla_storage::engine::Reader;
use flotilla_storage::{keys, locks};
use flotilla_types::{Key, KeySpan, LockRecord, RecordError, TxnId, TxnRecord, TxnStatus};

use super::RecoveryError;
use super::tail::scan;
use crate::codec::edit::Edit;

/// The state of a transaction's record on the surviving replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordState {
    /// There is no record: it was lost, never written, or removed when the transaction ended.
    Missing,
    /// The transaction was in progress.
    Pending,
    /// The transaction was committing, and may have been acknowledged.
    Staging,
    /// The transaction has committed.
    Committed,
}

/// Either the record of a transaction, or its intents on one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnFragment {
    /// The transaction.
    pub txn: TxnId,
    /// The key at which its record is stored.
    pub anchor: Key,
    /// The state of the record, or `Missing` if this fragment describes intents.
    pub record: RecordState,
    /// The spans that the record lists, or one span that covers the intents.
    pub spans: Vec<KeySpan>,
}

/// A transaction whose outcome is ambiguous, or of which only some writes may survive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AffectedTxn {
    /// The transaction.
    pub txn: TxnId,
    /// The key at which its record is stored.
    pub anchor: Key,
    /// The state of the surviving record.
    pub record: RecordState,
    /// Spans in which it is known to have locked or written keys, sorted by start key.
    pub spans: Vec<KeySpan>,
}

/// The intents and transaction records of one replica.
#[derive(Default)]
pub(super) struct OpenTxns {
    /// The anchor of each intent's transaction.
    intents: BTreeMap<(TxnId, Key), Key>,
    records: BTreeMap<TxnId, TxnRecord>,
}

impl OpenTxns {
    pub(super) fn load(&mut self, engine: &dyn Reader, span: &KeySpan) -> Result<(), RecoveryError> {
        locks::each(engine, span, |key, lock| {
            self.add_lock(key, lock);
            true
        })?;
        scan(engine, keys::dedup_record_span(span), |key, value| {
            if keys::decode_dedup_record(key).is_err() && keys::external_values_prefix(key).is_none() {
                self.add_record(TxnRecord::decode(value)?);
            }
            Ok(())
        })
    }

    pub(super) fn apply(&mut self, edit: Edit) -> Result<(), RecordError> {
        match edit {
            Edit::PutLock { key, lock, .. } => self.add_lock(key, LockRecord::decode(&lock)?),
            Edit::Release { key, txn, shared: false } => drop(self.intents.remove(&(txn, key))),
            Edit::Record { record, .. } => self.add_record(TxnRecord::decode(&record)?),
            Edit::DropRecord { txn, .. } => drop(self.records.remove(&txn)),
            Edit::Release { .. } | Edit::ExternalValue { .. } | Edit::Version { .. } | Edit::Finish { .. } => {}
        }
        Ok(())
    }

    fn add_lock(&mut self, key: Key, lock: LockRecord) {
        if lock.is_intent() {
            self.intents.insert((lock.txn.id, key), lock.txn.anchor);
        }
    }

    fn add_record(&mut self, record: TxnRecord) {
        self.records.insert(record.meta.id, record);
    }

    pub(super) fn into_fragments(self) -> Vec<TxnFragment> {
        let mut fragments: Vec<TxnFragment> = Vec::new();
        for ((txn, key), anchor) in self.intents {
            match fragments.last_mut().filter(|last| last.txn == txn) {
                Some(last) => last.spans[0].end = key.next(),
                None => {
                    let spans = vec![KeySpan::point(key)];
                    fragments.push(TxnFragment { txn, anchor, record: RecordState::Missing, spans });
                }
            }
        }
        fragments.extend(self.records.into_values().map(record_fragment));
        fragments
    }
}

fn record_fragment(TxnRecord { status, meta, lock_spans: mut spans, .. }: TxnRecord) -> TxnFragment {
    let record = match status {
        TxnStatus::Pending => RecordState::Pending,
        TxnStatus::Committed(_) => RecordState::Committed,
        TxnStatus::Staging(staged) => {
            spans.extend(staged.in_flight.into_iter().map(|write| KeySpan::point(write.key)));
            RecordState::Staging
        }
    };
    TxnFragment { txn: meta.id, anchor: meta.anchor, record, spans }
}

impl TxnFragment {
    /// Returns whether the record, or any of the intents, may be stored in `span`.
    pub(super) fn is_stored_in(&self, span: &KeySpan) -> bool {
        match self.record {
            RecordState::Missing => self.spans.iter().any(|intents| intents.overlaps(span)),
            _ => span.contains(&self.anchor),
        }
    }
}

/// Combines the fragments by transaction, and returns the transactions that touch a span for which `is_lost` holds.
pub(super) fn affected<'a>(
    fragments: impl Iterator<Item = &'a TxnFragment>,
    is_lost: impl Fn(&KeySpan) -> bool,
) -> Vec<AffectedTxn> {
    let mut all = BTreeMap::new();
    for TxnFragment { txn, anchor, record, spans } in fragments {
        let new = || AffectedTxn { txn: *txn, anchor: anchor.clone(), record: *record, spans: Vec::new() };
        let known = all.entry(*txn).or_insert_with(new);
        known.record = known.record.max(*record);
        known.spans.extend_from_slice(spans);
    }
    for txn in all.values_mut() {
        txn.spans.sort_unstable();
        txn.spans.dedup();
    }
    // A pending record in a range with a quorum proves that the transaction has not committed.
    let is_affected = |txn: &AffectedTxn| {
        is_lost(&KeySpan::point(txn.anchor.clone()))
            || (txn.record != RecordState::Pending && txn.spans.iter().any(&is_lost))
    };
    all.into_values().filter(is_affected).collect()
}
