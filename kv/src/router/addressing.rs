//! Writes the addressing records (meta1 and meta2), and retires those that a merge has made obsolete.
//!
//! A record is stored under the end key of its range. After a merge, the record of the former left range therefore lies
//! in front of that of the merged one. Deleting it would let a delayed `PutMeta` bring it back. It is replaced by a
//! *marker* instead: the merged descriptor, under a key that is not its own. Lookups skip a marker, and its generation
//! rejects every older write, while a new split at the same key overwrites it.
//!
//! The example shows the records under the keys `m` and `z`, each with its range, span and generation:
//!
//! ```text
//!   before   m ─► r1 [a, m) g5       z ─► r2 [m, z) g6
//!   after    m ─► r1 [a, z) g7       z ─► r1 [a, z) g7
//!                 (marker)
//! ```

use std::time::Duration;

use flotilla_types::{Key, KeySpan, RangeDescriptor, Timestamp, Write, keys};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};

use super::lookup::{PAGE_RECORDS, Records, is_marker};
use crate::{KvError, Router};

/// The number of records that are written at a time.
const CONCURRENT_WRITES: usize = 16;

impl Router {
    /// Writes a range's addressing record, unless a newer generation is already stored, and replaces the older records
    /// inside its span by markers. Called when a range gets a new descriptor or a new leader, so the next leader
    /// completes what a failed one has left undone.
    ///
    /// # Errors
    /// See [`KvError`]. The call is idempotent and can be retried.
    pub fn update_meta_record(
        &self,
        descriptor: RangeDescriptor,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            let KeySpan { start, end } = &descriptor.span;
            let (Some(key), Some(lookup)) = (keys::meta_record(start, end), keys::meta_lookup(start)) else {
                return Ok(());
            };
            // The record comes first, because a lookup that skips a marker must find it.
            self.put_meta(key.clone(), &descriptor, deadline).await?;
            let mut inside = KeySpan { start: lookup.start, end: key };
            while inside.start < inside.end {
                for (row, other) in self.next_records(&mut inside, PAGE_RECORDS, Records::Current, deadline).await? {
                    if other.generation < descriptor.generation && !is_marker(&row, &other) {
                        self.put_meta(row.key, &descriptor, deadline).await?;
                    }
                }
            }
            Ok(())
        })
    }

    /// Deletes the markers that were written at or before `written_by`, when no older `PutMeta` can still be on its
    /// way. Also retires any record that a newer one covers. Returns whether markers remain.
    ///
    /// # Errors
    /// See [`KvError`]. The call is idempotent and can be retried.
    pub fn prune_meta_records(
        &self,
        written_by: Timestamp,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<bool, KvError>> {
        Box::pin(async move {
            let mut rest = KeySpan { start: keys::META2, end: keys::SYSTEM };
            let (mut previous, mut has_markers) = (None::<RangeDescriptor>, false);
            while rest.start < rest.end {
                let mut deletions = Vec::new();
                for (row, descriptor) in self.next_records(&mut rest, PAGE_RECORDS, Records::Current, deadline).await? {
                    if !is_marker(&row, &descriptor) {
                        let is_covered = |other: RangeDescriptor| {
                            other.span.overlaps(&descriptor.span) && other.generation < descriptor.generation
                        };
                        if previous.replace(descriptor.clone()).is_some_and(is_covered) {
                            self.update_meta_record(descriptor, deadline).await?;
                            has_markers = true;
                        }
                    } else if row.timestamp > written_by {
                        has_markers = true;
                    } else {
                        // A split may have put a record in the marker's place since the scan.
                        let delete = Write::CompareAndSwap { key: row.key, expected: Some(row.value), new: None };
                        deletions.push(self.write(self.request_id()?, delete, deadline));
                    }
                }
                stream::iter(deletions).buffer_unordered(CONCURRENT_WRITES).try_collect::<Vec<_>>().await?;
            }
            Ok(has_markers)
        })
    }

    async fn put_meta(&self, key: Key, descriptor: &RangeDescriptor, deadline: Duration) -> Result<(), KvError> {
        let write = Write::PutMeta { key, descriptor: descriptor.clone() };
        self.write(self.request_id()?, write, deadline).await.map(drop)
    }
}
