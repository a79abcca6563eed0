//! Merges the regions of a table that is homed by row into the order of its index.
//!
//! Each region has a cursor with one chunk of entries. An entry can be yielded only while every unfinished cursor has
//! one, so the cursors that have run out are refilled together, in one round trip. A `LIMIT` of n rows thus reads
//! about n entries from each region, and fetches n rows.

use std::collections::{BTreeMap, VecDeque};

use flotilla_types::{Key, KeySpan, ScanOutput, Wait};

use crate::codec::{after_region, region_of};
use crate::context::Reservation;
use crate::error::Result;
use crate::exec::operators::reader::{Entry, Source, SpanReader};
use crate::exec::operators::{BATCH_ROWS, Runtime};

pub(super) struct RegionMerge {
    cursors: Vec<Cursor>,
    reverse: bool,
}

struct Cursor {
    /// The unread spans, until `reader` takes them over. `SKIP LOCKED` has no reader.
    spans: VecDeque<KeySpan>,
    reader: Option<SpanReader>,
    entries: VecDeque<Entry>,
    memory: Reservation,
}

/// Returns whether a scan reaches the key `a` before `b`, whatever their regions are.
pub(in crate::exec::operators) fn precedes(a: &Key, b: &Key, reverse: bool) -> bool {
    if reverse { after_region(a) > after_region(b) } else { after_region(a) < after_region(b) }
}

impl RegionMerge {
    /// Prepares to read `spans`. Those of each region must be in the order of the scan.
    pub(super) fn new(spans: &VecDeque<KeySpan>, source: Source<'_>, runtime: &Runtime<'_>) -> Result<Self> {
        let mut by_region = BTreeMap::<_, VecDeque<KeySpan>>::new();
        for span in spans {
            by_region.entry(region_of(&span.start)).or_default().push_back(span.clone());
        }
        let (reverse, mut cursors) = (source.scan.reverse, Vec::new());
        for mut spans in by_region.into_values() {
            let reader = match source.scan.wait {
                Wait::Skip => None,
                _ => Some(SpanReader::new(std::mem::take(&mut spans), reverse, None, runtime)?),
            };
            cursors.push(Cursor { spans, reader, entries: VecDeque::new(), memory: runtime.memory().reserve() });
        }
        Ok(Self { cursors, reverse })
    }

    pub(super) fn is_done(&self) -> bool {
        self.cursors.iter().all(|cursor| cursor.entries.is_empty() && !cursor.has_unread())
    }

    /// Returns the next entries, of which there may be none. `rows_max` limits them, and the requests.
    pub(super) async fn next(
        &mut self,
        source: Source<'_>,
        rows_max: Option<usize>,
        runtime: &mut Runtime<'_>,
    ) -> Result<Vec<Entry>> {
        for cursor in self.cursors.iter_mut().filter(|cursor| cursor.is_exhausted()).skip(1) {
            if let Some(reader) = &mut cursor.reader {
                reader.request(source, rows_max, runtime).await?;
            }
        }
        for cursor in self.cursors.iter_mut().filter(|cursor| cursor.is_exhausted()) {
            cursor.refill(source, rows_max, runtime).await?;
        }
        let (mut merged, reverse) = (Vec::new(), self.reverse);
        while merged.len() < rows_max.unwrap_or(BATCH_ROWS) && !self.cursors.iter().any(Cursor::is_exhausted) {
            let queues = self.cursors.iter_mut().map(|cursor| &mut cursor.entries).filter(|it| !it.is_empty());
            let first = queues.reduce(|a, b| if precedes(&b[0].0, &a[0].0, reverse) { b } else { a });
            let Some(entry) = first.and_then(VecDeque::pop_front) else { break };
            merged.push(entry);
        }
        Ok(merged)
    }
}

impl Cursor {
    fn has_unread(&self) -> bool {
        !self.spans.is_empty() || self.reader.as_ref().is_some_and(|reader| !reader.is_done())
    }

    /// Returns whether the region's next entry is unknown.
    fn is_exhausted(&self) -> bool {
        self.entries.is_empty() && self.has_unread()
    }

    async fn refill(&mut self, source: Source<'_>, rows_max: Option<usize>, runtime: &mut Runtime<'_>) -> Result<()> {
        if let Some(reader) = &mut self.reader {
            if let Some(ScanOutput::Rows(rows)) = reader.next(source, rows_max, runtime).await? {
                self.entries.extend(rows.entries());
            }
            return self.memory.resize(self.entries.len() * size_of::<Entry>());
        }
        let Some(mut span) = self.spans.pop_front() else { return Ok(()) };
        let (reverse, rows_max) = (source.scan.reverse, rows_max.unwrap_or(BATCH_ROWS) as u64);
        let request = Box::pin(source.txn.scan(span.clone(), reverse, rows_max, Wait::Skip));
        let chunk = runtime.request(source.plan, &source.scan.table, request).await?;
        if let Some(resume) = chunk.resume {
            *(if reverse { &mut span.end } else { &mut span.start }) = resume;
            self.spans.push_front(span);
        }
        chunk.rows.iter().for_each(|row| runtime.memory().allow_for_row(row.value.len()));
        self.entries.extend(chunk.rows.into_iter().map(|row| (row.key, row.value)));
        self.memory.resize(self.entries.iter().map(super::entry_bytes).sum())
    }
}
