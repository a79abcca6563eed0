//! `Range`: limits, filters, sorting and counts.

use std::cmp::Ordering;

use bytes::Bytes;

use super::read_ahead::{Found, ReadKind};
use super::{EvalError, Evaluator, KEY_OVERHEAD_BYTES};
use crate::protocol::range_request::{SortOrder, SortTarget};
use crate::protocol::{RangeRequest, RangeResponse};
use crate::records::{Record, Selection};
use crate::snapshot::{Rows, Snapshot};
use crate::{EtcdError, KeyRange, Result};

/// The number of keys from which the rest of a list is worth caching.
const CACHED_COUNT_MIN: i64 = 16;

/// The parts of a request that choose and order the keys.
struct Query<'a> {
    request: &'a RangeRequest,
    /// `usize::MAX` if there is none.
    limit: usize,
}

impl Query<'_> {
    const fn has_filter(&self) -> bool {
        let RangeRequest { min_mod_revision, max_mod_revision, min_create_revision, max_create_revision, .. } =
            *self.request;
        min_mod_revision != 0 || max_mod_revision != 0 || min_create_revision != 0 || max_create_revision != 0
    }

    fn is_in_key_order(&self) -> bool {
        self.request.sort_target() == SortTarget::Key && self.request.sort_order() != SortOrder::Descend
    }

    /// Returns how many of the range's first keys are candidates. Without a sort order, etcd applies the limit before
    /// it sorts by the target.
    fn candidates_max(&self) -> usize {
        let stops_early =
            !self.has_filter() && (self.is_in_key_order() || self.request.sort_order() == SortOrder::None);
        if stops_early { self.limit.saturating_add(1) } else { usize::MAX }
    }

    fn accepts(&self, record: &Record) -> bool {
        let within = |revision, min, max| (min == 0 || revision >= min) && (max == 0 || revision <= max);
        let request = self.request;
        within(record.mod_revision, request.min_mod_revision, request.max_mod_revision)
            && within(record.create_revision, request.min_create_revision, request.max_create_revision)
    }

    fn compare(&self, (left_key, left): &(Bytes, Record), (right_key, right): &(Bytes, Record)) -> Ordering {
        let ordering = match self.request.sort_target() {
            SortTarget::Key => left_key.cmp(right_key),
            SortTarget::Version => left.version.cmp(&right.version),
            SortTarget::Create => left.create_revision.cmp(&right.create_revision),
            SortTarget::Mod => left.mod_revision.cmp(&right.mod_revision),
            SortTarget::Value => left.value.cmp(&right.value),
        };
        if self.request.sort_order() == SortOrder::Descend { ordering.reverse() } else { ordering }
    }

    fn sorts_by_value(&self) -> bool {
        self.request.sort_target() == SortTarget::Value
    }

    /// Returns the memory of candidates. Their large values are loaded only if they are sorted by them.
    fn candidate_bytes(&self, rows: &[(Bytes, Record)]) -> usize {
        let value_bytes = |record: &Record| if self.is_loaded_late(record) { 0 } else { record.value_bytes as usize };
        rows.iter().map(|(key, record)| KEY_OVERHEAD_BYTES + key.len() + value_bytes(record)).sum()
    }

    fn is_loaded_late(&self, record: &Record) -> bool {
        record.has_large_value() && !self.sorts_by_value()
    }
}

impl Evaluator<'_> {
    /// Rejects a revision that does not exist yet or is compacted.
    pub(super) fn check_revision(&self, revision: i64) -> Result<()> {
        match revision {
            0 => Ok(()),
            _ if revision > self.start_revision => Err(EtcdError::FUTURE_REVISION),
            _ if revision < self.compact_revision => Err(EtcdError::COMPACTED),
            _ => Ok(()),
        }
    }

    pub(crate) async fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, EvalError> {
        self.check_revision(request.revision.max(0))?;
        let range = KeyRange::of(&request.key, &request.range_end);
        self.begin_read(&range).await?;
        // No change affects an earlier revision.
        let none = KeyRange { start: Bytes::new(), end: Some(Bytes::new()) };
        let selection = Selection::range(if request.revision > 0 { none } else { range.clone() });
        if let Some(Found::Keys(response)) = self.recall(ReadKind::Range, request, &selection)? {
            return Ok(RangeResponse { header: self.header(), ..response });
        }
        let response = self.read_range(request, range).await?;
        self.remember(ReadKind::Range, request, &selection, || Found::Keys(response.clone()))?;
        Ok(response)
    }

    /// Returns whether `selection` has a key.
    pub(crate) async fn exists(&mut self, selection: &Selection) -> Result<bool, EvalError> {
        self.begin_read(&selection.range).await?;
        if let Some(Found::Bool(exists)) = self.recall(ReadKind::Exists, selection, selection)? {
            return Ok(exists);
        }
        let (mut scan, mut exists) = (self.snapshot.scan(selection.clone(), 1), false);
        while !exists && let Some(page) = scan.next_page(self.deadline).await? {
            exists = !page.is_empty();
        }
        self.remember(ReadKind::Exists, selection, selection, || Found::Bool(exists))?;
        Ok(exists)
    }

    async fn read_range(&mut self, request: &RangeRequest, range: KeyRange) -> Result<RangeResponse, EvalError> {
        let snapshot = self.snapshot_at(request.revision).await?;
        let header = self.header();
        if request.count_only && !range.is_point() {
            let count = self.count_for(request, &snapshot, &range).await?;
            return Ok(RangeResponse { header, count, ..RangeResponse::default() });
        }
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let query = Query { request, limit };
        let (mut rows, count) = self.candidates(&snapshot, &range, &query).await?;
        if request.count_only {
            rows.clear();
        }
        let more = rows.len() > limit;
        self.keep_first(&mut rows, limit, &query);
        let is_page = more && query.is_in_key_order() && !query.has_filter();
        if let Some((last, _)) = rows.last().filter(|_| is_page && count >= CACHED_COUNT_MIN) {
            // Kubernetes requests the rest next, at the same revision.
            snapshot.remember_count(&range.after(last), count - rows.len() as i64);
            if snapshot.revision <= self.current.head.revision && self.written.is_empty() {
                self.log.retain(self.current, &snapshot);
            }
        }
        if request.keys_only {
            rows.iter_mut().for_each(|(_, record)| record.value = None);
        } else {
            let late = rows.iter().filter(|(_, record)| query.is_loaded_late(record));
            self.memory.grow(late.map(|(_, record)| record.value_bytes as usize).sum())?;
            self.load_values(&snapshot, &mut rows).await?;
        }
        // `collect` reuses the allocation that held all candidates, but only the remaining rows are charged.
        rows.shrink_to_fit();
        let kvs = rows.into_iter().map(|(key, record)| record.into_key_value(key)).collect();
        Ok(RangeResponse { header, kvs, more, count })
    }

    async fn count_for(&mut self, request: &RangeRequest, snapshot: &Snapshot, range: &KeyRange) -> Result<i64> {
        if request.revision > 0 {
            Box::pin(snapshot.count(range, self.deadline)).await
        } else {
            self.count(range).await
        }
    }

    async fn snapshot_at(&self, revision: i64) -> Result<Snapshot> {
        if revision <= 0 {
            return Ok(self.snapshot.clone());
        }
        if revision > self.current.head.revision {
            return Err(EtcdError::unavailable("the revision that a transaction reads is not committed yet"));
        }
        self.snapshot.data.check_deadline(self.deadline)?;
        if revision < self.current.head.revision {
            // Building the snapshot may take long without a request.
            self.snapshot.data.yield_to_io().await;
        }
        Box::pin(self.log.snapshot_at(self.current, revision, self.deadline)).await
    }

    /// Returns keys that include the result and, if there is one, the key after it. Also returns the range's count.
    async fn candidates(
        &mut self,
        snapshot: &Snapshot,
        range: &KeyRange,
        query: &Query<'_>,
    ) -> Result<(Rows, i64), EvalError> {
        let (candidates_max, kept_max) = (query.candidates_max(), query.limit.saturating_add(1));
        let expected_rows = if candidates_max == usize::MAX { 0 } else { candidates_max as u64 };
        let mut scan = snapshot.scan(Selection::range(range.clone()), expected_rows);
        let (mut rows, mut seen) = (Rows::new(), 0);
        while seen < candidates_max
            && let Some(mut page) = scan.next_page(self.deadline).await?
        {
            let page_rows = page.len();
            page.truncate(candidates_max - seen);
            seen += page_rows;
            if query.has_filter() || !query.is_in_key_order() {
                page.retain(|(_, record)| query.accepts(record));
                if !query.sorts_by_value() {
                    page.sort_by(|left, right| query.compare(left, right));
                    page.truncate(kept_max);
                }
                page.iter_mut().for_each(detach);
            }
            self.memory.grow(query.candidate_bytes(&page))?;
            if query.sorts_by_value() {
                self.load_values(snapshot, &mut page).await?;
            }
            rows.append(&mut page);
            if rows.len() / 2 > kept_max {
                self.keep_first(&mut rows, kept_max, query);
            }
        }
        let count = if scan.is_done() { seen as i64 } else { self.count_for(query.request, snapshot, range).await? };
        Ok((rows, count))
    }

    /// Sorts `rows`, and drops all but the first `count`. Equal rows stay in key order.
    fn keep_first(&mut self, rows: &mut Rows, count: usize, query: &Query<'_>) {
        rows.sort_by(|left, right| query.compare(left, right));
        self.memory.shrink(query.candidate_bytes(rows.get(count..).unwrap_or_default()));
        rows.truncate(count);
    }
}

/// Copies a row out of its page, most of which is not kept.
pub(super) fn detach((key, record): &mut (Bytes, Record)) {
    *key = Bytes::copy_from_slice(key);
    if !record.has_large_value() {
        record.value = record.value.as_deref().map(Bytes::copy_from_slice);
    }
}
