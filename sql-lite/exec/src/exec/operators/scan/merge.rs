//! Merges the regions of a table that is homed by row into the order of its index.
//!
//! Each region has a cursor with one chunk of entries. An entry can be yielded only while every unfinished cursor has
//! one, so the cursors that have run out are refilled together, in one round trip. A `LIMIT` of n rows thus reads
//! about n entries from each region, and fetches n rows.
//!
//! With a program (`gather`), the leaseholders' nodes leave out most of the entries that the filters above the scan
//! reject. Those filters still check all entries that arrive.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use flotilla_sql_functions::context::Reservation;
use flotilla_sql_types::codec::{after_region, region_of};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_types::{Key, KeySpan, PackedRows, ScanOutput, Wait};

use crate::exec::operators::reader::{Entry, Source, SpanReader};
use crate::exec::operators::{BATCH_ROWS, Runtime};

pub(super) struct RegionMerge {
    cursors: Vec<Cursor>,
    reverse: bool,
}

struct Cursor {
    /// The unread spans of `SKIP LOCKED`, which has no readers.
    spans: VecDeque<KeySpan>,
    /// The reader of the region, and after it one for the next keys if a node has declined to run the program on them.
    readers: Vec<SpanReader>,
    entries: VecDeque<Entry>,
    memory: Reservation,
}

/// Returns whether a scan reaches the key `a` before `b`, whatever their regions are.
pub(in crate::exec::operators) fn precedes(a: &Key, b: &Key, reverse: bool) -> bool {
    if reverse { after_region(a) > after_region(b) } else { after_region(a) < after_region(b) }
}

impl RegionMerge {
    /// Prepares to read `spans`. Those of each region must be in the order of the scan.
    pub(super) fn new(
        spans: &VecDeque<KeySpan>,
        program: Option<&Bytes>,
        source: Source<'_>,
        runtime: &Runtime<'_>,
    ) -> Result<Self> {
        let mut by_region = BTreeMap::<_, VecDeque<KeySpan>>::new();
        for span in spans {
            by_region.entry(region_of(&span.start)).or_default().push_back(span.clone());
        }
        let (reverse, mut cursors) = (source.scan.reverse, Vec::new());
        for mut spans in by_region.into_values() {
            let readers = match source.scan.wait {
                Wait::Skip => Vec::new(),
                _ => vec![SpanReader::new(std::mem::take(&mut spans), reverse, program.cloned(), runtime)],
            };
            cursors.push(Cursor { spans, readers, entries: VecDeque::new(), memory: runtime.memory().reserve() });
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
            if let Some(reader) = cursor.reader() {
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
        !self.spans.is_empty() || self.readers.iter().any(|reader| !reader.is_done())
    }

    /// Returns the reader of the next keys.
    fn reader(&mut self) -> Option<&mut SpanReader> {
        self.readers.retain(|reader| !reader.is_done());
        self.readers.last_mut()
    }

    /// Returns whether the region's next entry is unknown.
    fn is_exhausted(&self) -> bool {
        self.entries.is_empty() && self.has_unread()
    }

    async fn refill(&mut self, source: Source<'_>, rows_max: Option<usize>, runtime: &mut Runtime<'_>) -> Result<()> {
        if let Some(reader) = self.reader() {
            match reader.next(source, rows_max, runtime).await? {
                Some(ScanOutput::Rows(rows)) => self.entries.extend(rows.entries()),
                Some(ScanOutput::Processed { output, rows_read }) => {
                    let rows = PackedRows::from_bytes(output);
                    let rows = rows.ok_or_else(|| SqlError::internal("a program's output is malformed"))?;
                    runtime.record(source.plan, |statistics| statistics.rows += rows_read.saturating_sub(rows.count()));
                    self.entries.extend(rows.entries());
                }
                Some(ScanOutput::Declined) => {
                    let declined = SpanReader::new(reader.take_declined(), source.scan.reverse, None, runtime);
                    self.readers.push(declined);
                }
                None => {}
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
