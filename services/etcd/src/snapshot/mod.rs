//! The keys of a keyspace as of one revision.
//!
//! A [`Snapshot`] consists of a checkpoint, whose rows are read from the store at a fixed timestamp, and an [`Overlay`]
//! of the later changes in memory. It never changes unless its owner applies more, so a long read needs no lock. The
//! sequencer evaluates a request on a clone, which it drops if the request fails.

mod cache;
mod data;
mod overlay;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::cache::RowCache;
pub(crate) use self::data::{CheckpointData, Rows};
pub(crate) use self::overlay::Overlay;
use crate::records::{Record, Selection};
use crate::{KeyRange, Result};

/// The number of keys in a page from which a scan lets other tasks run.
const YIELD_ROWS: usize = 128;

/// Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) revision: i64,
    pub(crate) data: Arc<CheckpointData>,
    pub(crate) overlay: Overlay,
}

impl Snapshot {
    /// Returns the record of `key`. A large value may be missing: see [`CheckpointData::load_values`].
    pub(crate) async fn get(&self, key: &Bytes, deadline: Duration) -> Result<Option<Record>> {
        if let Some(change) = self.overlay.get(key) {
            return Ok(change.current.clone());
        }
        let record = match self.data.cached(key) {
            Some(record) => record,
            None => Box::pin(self.data.get_many(std::slice::from_ref(key), deadline)).await?.pop().flatten(),
        };
        Ok(record.filter(|record| !self.overlay.hides(key, record)))
    }

    /// Returns whether `key` and its value can be read without a request.
    pub(crate) fn is_in_memory(&self, key: &Bytes) -> bool {
        let is_complete = |record: Option<Record>| record.is_none_or(|record| record.value.is_some());
        self.overlay.get(key).is_some() || self.data.cached(key).is_some_and(is_complete)
    }

    /// Starts a scan in key order. `expected_rows` sizes its first read, and is 0 if all keys are needed.
    pub(crate) fn scan(&self, selection: Selection, expected_rows: u64) -> Scan<'_> {
        Scan { snapshot: self, rest: Some(selection), rows_max: expected_rows }
    }

    /// Returns the number of keys in `range`.
    pub(crate) async fn count(&self, range: &KeyRange, deadline: Duration) -> Result<i64> {
        if !self.overlay.may_hide(range) {
            return Ok(self.data.count(range, deadline).await? + self.overlay.count_difference(range));
        }
        let (mut scan, mut count) = (self.scan(Selection::range(range.clone()), 0), 0);
        while let Some(rows) = scan.next_page(deadline).await? {
            count += rows.len() as i64;
        }
        Ok(count)
    }

    /// Caches the result of [`Self::count`] for `range`.
    pub(crate) fn remember_count(&self, range: &KeyRange, count: i64) {
        if !self.overlay.may_hide(range) {
            self.data.remember_count(range, count - self.overlay.count_difference(range));
        }
    }
}

pub(crate) struct Scan<'a> {
    snapshot: &'a Snapshot,
    rest: Option<Selection>,
    rows_max: u64,
}

impl Scan<'_> {
    pub(crate) const fn is_done(&self) -> bool {
        self.rest.is_none()
    }

    /// Returns the next keys, which may be none, or `None` at the end.
    pub(crate) async fn next_page(&mut self, deadline: Duration) -> Result<Option<Rows>> {
        let Some(Selection { range, lease }) = self.rest.take() else { return Ok(None) };
        if range.is_point() && lease == 0 {
            let record = self.snapshot.get(&range.start, deadline).await?;
            return Ok(Some(record.map(|record| (range.start, record)).into_iter().collect()));
        }
        let Snapshot { data, overlay, .. } = self.snapshot;
        let mut selection = Selection { range, lease };
        let mut page = Box::pin(data.page(&selection, self.rows_max, deadline)).await?;
        // Another page is needed only if the overlay has deleted keys of this one, and it may have deleted many.
        self.rows_max = self.rows_max.saturating_mul(8);
        if let Some(resume) = page.resume {
            let end = selection.range.end.replace(resume.clone());
            self.rest = Some(Selection { range: KeyRange { start: resume, end }, lease });
        }
        page.rows.retain(|(key, record)| overlay.get(key).is_none() && !overlay.hides(key, record));
        page.rows.extend(overlay.written(&selection).map(|(key, record)| (key.clone(), record.clone())));
        // The stable sort merges the two sorted runs in linear time.
        page.rows.sort_by(|(left, _), (right, _)| left.cmp(right));
        if page.rows.len() >= YIELD_ROWS {
            // A task that finds all its keys in memory would otherwise never wait.
            data.yield_to_io().await;
        }
        Ok(Some(page.rows))
    }
}
