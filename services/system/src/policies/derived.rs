//! Stores the policies that SQL derives from the localities of its tables.
//!
//! There are few distinct policies, and a span for every region of every index. One record, the *dictionary*, therefore
//! holds each policy once. Each *owner*, such as a table, has a record that lists its spans and names their policies by
//! id. A change rewrites the dictionary and the records of its owners, however many others there are.
//!
//! Backups omit these records. A restore derives the policies again, for the ids that the tables then have.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{GetManyRequest, KeyWrite, Router, Txn};
use flotilla_placement::{DerivedPolicies, Policy};
use flotilla_types::{Key, KeySpan, Row, Strength, Wait, keys};
use serde::{Deserialize, Serialize};

use super::RECORD_BYTES_MAX;
use crate::SystemError;
use crate::records::{self, Order};

/// The key of the dictionary, and the prefix of the owners' keys.
const PREFIX: &str = "derived_policies/";
/// The number of owners whose records are read and written together, and the limit of their size. One schema change can
/// replace the records of thousands of tables, and has only a few seconds to commit.
const BATCH_OWNERS: usize = 2048;
const BATCH_BYTES: u64 = 16 << 20;

/// All spans of one owner, with their policies. An empty list removes the owner.
pub type OwnerSpans = (u64, Vec<(KeySpan, Policy)>);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Dictionary {
    /// Incremented by every change of any record, so that a poll needs to read only this one.
    revision: u64,
    policies: BTreeMap<u32, Entry>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    policy: Policy,
    /// The number of spans that name the policy. An entry without any is removed.
    spans: u64,
}

/// The record of an owner.
type StoredSpans = Vec<(KeySpan, u32)>;

impl Dictionary {
    /// Counts the references of `new` in place of those of `old`, and returns the record for `new`.
    fn replace(&mut self, old: &StoredSpans, new: &[(KeySpan, Policy)]) -> StoredSpans {
        let stored = new.iter().map(|(span, policy)| (span.clone(), self.add(policy))).collect();
        for (_, id) in old {
            self.policies.entry(*id).and_modify(|entry| entry.spans = entry.spans.saturating_sub(1));
        }
        self.policies.retain(|_, entry| entry.spans > 0);
        stored
    }

    fn add(&mut self, policy: &Policy) -> u32 {
        let known = self.policies.iter().find(|(_, entry)| entry.policy == *policy).map(|(id, _)| *id);
        let id = known.or_else(|| (0..u32::MAX).find(|id| !self.policies.contains_key(id))).unwrap_or_default();
        self.policies.entry(id).or_insert_with(|| Entry { policy: policy.clone(), spans: 0 }).spans += 1;
        id
    }
}

fn dictionary_key() -> Key {
    records::key(PREFIX, &[])
}

/// Replaces the spans of each of the `owners`, as part of `txn`. Writes nothing if they are stored already.
///
/// The spans of different owners may be nested, and the innermost one applies. The policies are not checked against the
/// members: see [`flotilla_placement::Home::check`]. Concurrent changes queue on a lock until `txn` ends.
///
/// # Errors
/// Fails if a step fails, a record is corrupt, a span includes system keys, or a record would become too large. `txn`
/// must then be rolled back, at least to a savepoint.
pub async fn set_in(txn: &mut Txn, owners: &[OwnerSpans], deadline: Duration) -> Result<(), SystemError> {
    let mut spans = owners.iter().flat_map(|(_, spans)| spans).map(|(span, _)| span);
    if let Some(span) = spans.find(|span| span.start < keys::SQL_TABLES || span.start >= span.end) {
        return Err(SystemError::Invalid(format!("the span {span} is empty or includes system keys")));
    }
    if owners.is_empty() {
        return Ok(());
    }
    let row = txn.get_and_lock(dictionary_key(), Strength::Exclusive, Wait::Block, deadline).await?;
    let mut dictionary: Dictionary = row.as_ref().map(records::decode).transpose()?.unwrap_or_default();
    let mut is_changed = false;
    // An owner that is listed twice must not release the references of its stored spans twice. Its last entry counts.
    let distinct: BTreeMap<_, _> = owners.iter().map(|(owner, spans)| (*owner, spans)).collect();
    for batch in Vec::from_iter(distinct).chunks(BATCH_OWNERS) {
        let keys: Vec<_> = batch.iter().map(|(owner, _)| records::key(PREFIX, &[*owner])).collect();
        let request = GetManyRequest { keys: keys.clone(), lock: Some(Strength::Exclusive), bytes_max: BATCH_BYTES };
        let (rows, mut writes) = (txn.get_many(request, Wait::Block, deadline).await?, Vec::new());
        for ((key, row), (_, spans)) in keys.into_iter().zip(rows).zip(batch) {
            let old: StoredSpans = row.as_ref().map(records::decode).transpose()?.unwrap_or_default();
            let new = dictionary.replace(&old, spans);
            if new != old {
                let value = (!new.is_empty()).then(|| encode(&new, "regions and indexes in one table")).transpose()?;
                writes.push(KeyWrite { key, value, must_be_absent: false });
            }
        }
        if !writes.is_empty() {
            is_changed = true;
            txn.write_many(writes, Wait::Block, deadline).await?;
        }
    }
    if is_changed {
        dictionary.revision += 1;
        txn.write(dictionary_key(), Some(encode(&dictionary, "distinct localities")?), Wait::Block, deadline).await?;
    }
    Ok(())
}

/// Runs [`set_in`] as part of a transaction on system records, such as that of a job.
///
/// # Errors
/// See [`set_in`].
pub async fn set_in_system(txn: &records::Transaction, owners: &[OwnerSpans]) -> Result<(), SystemError> {
    let (mut attempt, deadline) = txn.lock().await;
    set_in(&mut attempt.txn, owners, deadline).await
}

/// Runs [`set_in`] in a transaction of its own. It can be repeated after an ambiguous error.
///
/// # Errors
/// See [`set_in`].
pub async fn set(router: &Router, owners: &[OwnerSpans], deadline: Duration) -> Result<(), SystemError> {
    records::transact(router, deadline, |txn| async move { set_in_system(&txn, owners).await }).await
}

/// Reads the policies of the spans of one owner. An owner that does not exist has none.
///
/// # Errors
/// Fails if the system range is unavailable or a record is corrupt.
pub async fn of_owner(router: &Router, owner: u64, deadline: Duration) -> Result<Vec<Policy>, SystemError> {
    let Some(spans) = records::get::<StoredSpans>(router, &records::key(PREFIX, &[owner]), deadline).await? else {
        return Ok(Vec::new());
    };
    let dictionary: Dictionary = records::get(router, &dictionary_key(), deadline).await?.unwrap_or_default();
    Ok(spans.iter().filter_map(|(_, id)| dictionary.policies.get(id)).map(|entry| entry.policy.clone()).collect())
}

/// Lists all owners.
///
/// # Errors
/// Fails if the system range is unavailable.
pub async fn owners(router: &Router, deadline: Duration) -> Result<Vec<u64>, SystemError> {
    let (mut owners, prefix) = (Vec::new(), dictionary_key());
    let collect = |row: &Row| {
        let suffix = row.key.as_bytes().strip_prefix(prefix.as_bytes()).and_then(<[u8]>::first_chunk);
        owners.extend(suffix.map(|bytes| u64::from_be_bytes(*bytes)));
        Ok(ControlFlow::Continue(()))
    };
    records::visit(router, records::span(PREFIX), Order::Ascending, deadline, collect).await?;
    Ok(owners)
}

fn encode<T: Serialize>(record: &T, what: &str) -> Result<bytes::Bytes, SystemError> {
    let value = records::encode(record)?;
    if value.len() > RECORD_BYTES_MAX {
        let bytes = value.len();
        return Err(SystemError::Rejected(format!(
            "the placement policies would take {bytes} bytes, and the limit is {RECORD_BYTES_MAX}: use fewer {what}"
        )));
    }
    Ok(value)
}

/// The derived policies as of one revision. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    revision: u64,
    /// The policies.
    pub policies: Arc<DerivedPolicies>,
}

impl Snapshot {
    /// Reads the current policies. Costs one point read if they have not changed.
    ///
    /// # Errors
    /// Fails if the system range is unavailable or a record is corrupt.
    pub async fn refreshed(&self, router: &Router, deadline: Duration) -> Result<Self, SystemError> {
        let dictionary: Option<Dictionary> = records::get(router, &dictionary_key(), deadline).await?;
        if dictionary.unwrap_or_default().revision == self.revision {
            return Ok(self.clone());
        }
        read(router, deadline).await
    }
}

/// Reads all derived policies from one snapshot.
///
/// # Errors
/// Fails if the system range is unavailable or a record is corrupt.
pub async fn read(router: &Router, deadline: Duration) -> Result<Snapshot, SystemError> {
    let (mut dictionary, mut spans, first) = (Dictionary::default(), Vec::new(), dictionary_key());
    let mut positions = BTreeMap::new();
    let collect = |row: &Row| {
        if row.key == first {
            dictionary = records::decode(row)?;
            positions = dictionary.policies.keys().copied().zip(0..).collect();
            return Ok(ControlFlow::Continue(()));
        }
        for (span, id) in records::decode::<StoredSpans>(row)? {
            let unknown = || SystemError::Corrupt { key: row.key.clone(), message: format!("there is no policy {id}") };
            spans.push((span, *positions.get(&id).ok_or_else(unknown)?));
        }
        Ok(ControlFlow::Continue(()))
    };
    records::visit(router, records::span(PREFIX), Order::Ascending, deadline, collect).await?;
    let policies = dictionary.policies.into_values().map(|entry| entry.policy).collect();
    Ok(Snapshot { revision: dictionary.revision, policies: Arc::new(DerivedPolicies::new(policies, spans)) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dictionary_holds_each_policy_once_and_only_while_it_is_used() {
        let spans = |replicas: &[u8]| -> Vec<_> {
            let entry = |n: &u8| (KeySpan::prefix(keys::user(&[*n])), Policy { replicas: *n, ..Policy::default() });
            replicas.iter().map(entry).collect()
        };
        let mut dictionary = Dictionary::default();
        let first = dictionary.replace(&Vec::new(), &spans(&[3, 5]));
        let second = dictionary.replace(&Vec::new(), &spans(&[5, 7]));
        assert_eq!((dictionary.policies.len(), first[1].1), (3, second[0].1));
        assert_eq!(dictionary.replace(&first, &spans(&[3, 5])), first, "a repeated change must write nothing");
        dictionary.replace(&first, &[]);
        let left: Vec<_> = dictionary.policies.values().map(|entry| (entry.policy.replicas, entry.spans)).collect();
        assert_eq!(left, [(5, 1), (7, 1)]);
    }
}
