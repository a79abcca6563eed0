//! Scans of rows. A scan jumps over the spans that are known to be deleted, and reports the new ones that it finds.

use std::cell::{Cell, RefCell};

use flotilla_types::{Key, KeySpan, PackedRows, Row, RowPacker, ScanResult, Timestamp};

use super::deleted_spans::{DeletedSpan, DeletedSpans, Gap};
use super::key_cursor::KeyCursor;
use super::{Changed, MvccError, ReadWindow, ScanBounds, changed_in, first_change};
use crate::engine::{EngineError, Reader};
use crate::keys::{self, PhysicalSpan};

/// Maximum number of spans that one scanner reports.
const FOUND_MAX: usize = 64;

/// Runs the scans of one request.
#[derive(Debug)]
pub struct Scanner {
    known: DeletedSpans,
    run_keys_min: u64,
    found: RefCell<Vec<DeletedSpan>>,
    skipped: Cell<u64>,
}

impl Default for Scanner {
    /// Creates a scanner that neither knows nor finds deleted spans.
    fn default() -> Self {
        Self::new(DeletedSpans::default(), u64::MAX)
    }
}

/// The rows that a scan has read so far.
trait Output {
    fn count(&self) -> u64;

    /// Returns whether there is a row, and the rows have reached either limit.
    fn is_full(&self, bounds: ScanBounds) -> bool;

    /// Reads the next key, and adds its newest version at or below `upto` unless that is an MVCC tombstone. Returns the
    /// timestamp of that version, and whether it was added.
    fn read(&mut self, cursor: &mut KeyCursor<'_>, upto: Timestamp) -> Result<Option<(Timestamp, bool)>, EngineError>;
}

impl Output for RowPacker {
    #[inline]
    fn count(&self) -> u64 {
        Self::count(self)
    }

    #[inline]
    fn is_full(&self, bounds: ScanBounds) -> bool {
        Self::is_full(self, bounds.rows_max, bounds.bytes_max)
    }

    #[inline]
    fn read(&mut self, cursor: &mut KeyCursor<'_>, upto: Timestamp) -> Result<Option<(Timestamp, bool)>, EngineError> {
        cursor.pack(upto, self)
    }
}

/// Rows with their timestamps, and their size in bytes.
#[derive(Default)]
struct Rows(Vec<Row>, u64);

impl Output for Rows {
    fn count(&self) -> u64 {
        self.0.len() as u64
    }

    fn is_full(&self, ScanBounds { rows_max, bytes_max, .. }: ScanBounds) -> bool {
        !self.0.is_empty() && (self.1 >= bytes_max || (rows_max > 0 && self.count() >= rows_max))
    }

    fn read(&mut self, cursor: &mut KeyCursor<'_>, upto: Timestamp) -> Result<Option<(Timestamp, bool)>, EngineError> {
        let Some(version) = cursor.read(None, upto)? else { return Ok(None) };
        let Some(value) = version.value else { return Ok(Some((version.timestamp, false))) };
        let row = Row { key: cursor.key()?, value, timestamp: version.timestamp };
        self.1 += row.size_bytes();
        self.0.push(row);
        Ok(Some((version.timestamp, true)))
    }
}

impl Scanner {
    /// Creates a scanner that jumps over `known`, which must be true for the readers that it is given. It reports
    /// further spans that have at least `run_keys_min` deleted keys, or that touch a known one.
    #[must_use]
    pub const fn new(known: DeletedSpans, run_keys_min: u64) -> Self {
        Self { known, run_keys_min, found: RefCell::new(Vec::new()), skipped: Cell::new(0) }
    }

    /// Returns the number of keys that all scans have stepped over without finding a row.
    #[must_use]
    pub fn skipped(&self) -> u64 {
        self.skipped.get()
    }

    /// Returns the deleted spans that the scans have found, even if they failed afterwards.
    #[must_use]
    pub fn into_found(self) -> Vec<DeletedSpan> {
        self.found.into_inner()
    }

    /// Returns the rows in `span` that are visible in `window`, like [`super::scan`].
    ///
    /// # Errors
    /// Returns [`MvccError::Uncertain`] for the first uncertain key reached within the limits, or an engine error.
    pub fn scan(
        &self,
        reader: &dyn Reader,
        span: &KeySpan,
        window: ReadWindow,
        bounds: ScanBounds,
    ) -> Result<ScanResult, MvccError> {
        let (mut scan, skipped_before) = (Scan::new(self, window, bounds, Rows::default()), self.skipped());
        let resume = scan.run(reader, std::slice::from_ref(span), 0)?;
        Ok(ScanResult { rows: scan.rows.0, resume, skipped: self.skipped() - skipped_before })
    }

    /// Like [`Self::scan`], for `spans` that are not empty, do not overlap, and are in the order of the scan. Skips the
    /// rest of a span after `span_rows_max` rows, unless that is 0. Returns the rows in one buffer, and the resume key.
    ///
    /// # Errors
    /// Returns [`MvccError::Uncertain`] for the first uncertain key reached within the limits, or an engine error.
    pub fn scan_packed(
        &self,
        reader: &dyn Reader,
        spans: &[KeySpan],
        window: ReadWindow,
        bounds: ScanBounds,
        span_rows_max: u64,
    ) -> Result<(PackedRows, Option<Key>), MvccError> {
        let mut scan = Scan::new(self, window, bounds, RowPacker::for_limit(bounds.bytes_max));
        let resume = scan.run(reader, spans, span_rows_max)?;
        Ok((scan.rows.finish(), resume))
    }

    /// Like [`super::changed_in`], but jumps over the known spans that have no version above `after`.
    ///
    /// # Errors
    /// Fails on a read error or a corrupt version.
    pub fn changed_in(
        &self,
        reader: &dyn Reader,
        span: &KeySpan,
        after: Timestamp,
        upto: Timestamp,
    ) -> Result<Changed, EngineError> {
        let Some(gaps) = self.known.gaps(span, after) else { return changed_in(reader, span, after, upto) };
        let mut earlier = None;
        for gap in &gaps {
            let mut cursor = open(earlier.take(), reader, &gap.span, false)?;
            match first_change(&mut cursor, after, upto)? {
                Changed::Nothing { resume: None } => earlier = Some(cursor),
                changed => return Ok(changed),
            }
        }
        Ok(Changed::Nothing { resume: None })
    }
}

/// Consecutive deleted keys that a scan is stepping over.
struct Run {
    /// The bound of the run on the side where the scan has entered it.
    from: Key,
    /// Whether a known span ends at `from`.
    follows_known: bool,
    keys: u64,
    newest: Timestamp,
}

/// Keys that a scan reads without a jump.
struct Piece<'a> {
    span: &'a KeySpan,
    /// The physical bounds of `span`, if the cursor extends beyond it.
    bounds: Option<PhysicalSpan>,
    /// Whether the start and the end of `span` touch a known span.
    at_known: (bool, bool),
    /// The engine's tombstones that the cursor had stepped over before it entered `span`.
    deleted_before: u64,
}

/// The state of one scan.
struct Scan<'a, R> {
    scanner: &'a Scanner,
    window: ReadWindow,
    bounds: ScanBounds,
    rows: R,
    /// The number of rows at which the current span ends.
    span_end: u64,
    run: Option<Run>,
}

impl<'a, R: Output> Scan<'a, R> {
    fn new(scanner: &'a Scanner, window: ReadWindow, bounds: ScanBounds, rows: R) -> Self {
        window.assert_valid();
        Self { scanner, window, bounds, rows, span_end: u64::MAX, run: None }
    }

    /// Reads `spans` up to the limits, and returns the resume key.
    fn run(&mut self, reader: &dyn Reader, spans: &[KeySpan], span_rows_max: u64) -> Result<Option<Key>, MvccError> {
        let reverse = self.bounds.reverse;
        // The cursor, and whether it extends to the end of the last span.
        let (mut slot, mut is_shared): (Option<KeyCursor<'_>>, bool) = (None, false);
        for (number, span) in spans.iter().enumerate() {
            if span_rows_max > 0 {
                self.span_end = self.rows.count().saturating_add(span_rows_max);
            }
            let Some(mut gaps) = self.scanner.known.gaps(span, self.window.at) else {
                let last = spans[number + 1..].last();
                let bounds = (is_shared || last.is_some()).then(|| keys::version_span(span));
                let deleted_before = slot.as_ref().map_or(0, KeyCursor::deleted_skipped);
                let mut cursor = match (slot.take(), last) {
                    (Some(cursor), _) if is_shared => cursor,
                    (earlier, Some(last)) => open(earlier, reader, &span.hull(last), reverse)?,
                    (earlier, None) => open(earlier, reader, span, reverse)?,
                };
                if let Some((lower, upper)) = &bounds {
                    cursor.skip_to(lower, upper)?;
                }
                let piece = Piece { span, bounds, at_known: (false, false), deleted_before };
                if let Some(resume) = self.read(&mut cursor, &piece)? {
                    return Ok(Some(resume));
                }
                (slot, is_shared) = (Some(cursor), true);
                continue;
            };
            if reverse {
                gaps.reverse();
            }
            // Each gap has a cursor with its own bounds. A seek would step over the engine's tombstones beyond them.
            is_shared = false;
            for Gap { span, starts_at_known, ends_at_known } in &gaps {
                if self.rows.count() >= self.span_end {
                    break;
                }
                let deleted_before = slot.as_ref().map_or(0, KeyCursor::deleted_skipped);
                let mut cursor = open(slot.take(), reader, span, reverse)?;
                let piece = Piece { span, bounds: None, at_known: (*starts_at_known, *ends_at_known), deleted_before };
                if let Some(resume) = self.read(&mut cursor, &piece)? {
                    return Ok(Some(resume));
                }
                slot = Some(cursor);
            }
        }
        Ok(None)
    }

    /// Reads a piece, on whose first key the cursor is. Returns a resume key if the scan has reached a limit.
    fn read(&mut self, cursor: &mut KeyCursor<'_>, piece: &Piece<'_>) -> Result<Option<Key>, MvccError> {
        let (reverse, KeySpan { start, end }, at_known) = (self.bounds.reverse, piece.span, piece.at_known);
        let (from, to) = if reverse { (end, start) } else { (start, end) };
        let (follows_known, precedes_known) = if reverse { (at_known.1, at_known.0) } else { at_known };
        let deleted_at_start = cursor.deleted_skipped();
        let keys = deleted_at_start - piece.deleted_before;
        if follows_known || (keys >= self.scanner.run_keys_min && piece.bounds.is_none()) {
            self.run = Some(Run { from: from.clone(), follows_known, keys, newest: Timestamp::ZERO });
        }
        let mut is_empty = true;
        while cursor.has_next() && piece.bounds.as_ref().is_none_or(|(lower, upper)| cursor.is_within(lower, upper)) {
            if self.rows.count() >= self.span_end {
                return Ok(None);
            }
            if self.rows.is_full(self.bounds) || cursor.is_exhausted() {
                let resume = cursor.resume_key()?;
                self.end_run(false, || Ok(resume.clone()))?;
                return Ok(Some(resume));
            }
            is_empty = false;
            match self.rows.read(cursor, self.window.limit)? {
                Some((existing, _)) if existing > self.window.at => {
                    return Err(MvccError::Uncertain { key: cursor.key()?, existing });
                }
                Some((_, true)) if self.run.is_none() => {}
                Some((_, true)) => self.end_run(false, || bound_before(cursor, reverse))?,
                tombstone => self.skip(cursor, tombstone.map(|(deleted_at, _)| deleted_at))?,
            }
        }
        // A run ends at its last key if possible, so that the keys that are appended later do not divide it.
        if precedes_known || is_empty || cursor.deleted_skipped() - deleted_at_start >= self.scanner.run_keys_min {
            self.end_run(precedes_known, || Ok(to.clone()))?;
        } else {
            self.end_run(false, || bound_before(cursor, !reverse))?;
        }
        Ok(None)
    }

    /// Accounts for the key that was read last, which has no row. `deleted_at` is the timestamp of its tombstone.
    fn skip(&mut self, cursor: &mut KeyCursor<'_>, deleted_at: Option<Timestamp>) -> Result<(), EngineError> {
        let reverse = self.bounds.reverse;
        cursor.count_skipped();
        self.scanner.skipped.set(self.scanner.skipped() + 1);
        let Some(newest) = deleted_at.filter(|_| !cursor.has_newer()) else {
            return self.end_run(false, || bound_before(cursor, reverse));
        };
        if let Some(run) = &mut self.run {
            (run.keys, run.newest) = (run.keys + 1, run.newest.max(newest));
        } else {
            self.run = Some(Run { from: bound_before(cursor, reverse)?, follows_known: false, keys: 1, newest });
        }
        Ok(())
    }

    /// Ends the current run, if there is one, at the bound that `to` returns. Reports it if it is long enough to be
    /// worth a jump, or if it extends or connects known spans, which costs no further jump.
    fn end_run(
        &mut self,
        precedes_known: bool,
        to: impl FnOnce() -> Result<Key, EngineError>,
    ) -> Result<(), EngineError> {
        let Some(Run { from, follows_known, keys, newest }) = self.run.take() else { return Ok(()) };
        let keys_min = match (follows_known, precedes_known) {
            (false, false) => self.scanner.run_keys_min,
            (true, true) => 0,
            _ => 1,
        };
        let mut found = self.scanner.found.borrow_mut();
        if keys >= keys_min && found.len() < FOUND_MAX {
            let (from, to) = (from.detached(), to()?.detached());
            let span = if self.bounds.reverse { KeySpan::new(to, from) } else { KeySpan::new(from, to) };
            found.extend(span.ok().map(|span| DeletedSpan { span, newest, keys: keys as f64 }));
        }
        Ok(())
    }
}

/// Returns a cursor over `span`, which continues with the budget of the `earlier` one.
fn open<'a>(
    earlier: Option<KeyCursor<'a>>,
    reader: &'a dyn Reader,
    span: &KeySpan,
    reverse: bool,
) -> Result<KeyCursor<'a>, EngineError> {
    let Some(mut cursor) = earlier else { return KeyCursor::new(reader, span, reverse) };
    cursor.continue_in(reader, span)?;
    Ok(cursor)
}

/// Returns the bound that a scan in the given direction passes immediately before the key that was read last.
fn bound_before(cursor: &mut KeyCursor<'_>, reverse: bool) -> Result<Key, EngineError> {
    cursor.key().map(|key| if reverse { key.next() } else { key })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::engine::{Engine, WriteBatch};
    use crate::memory::MemoryEngine;
    use crate::mvcc;

    proptest! {
        #[test]
        fn a_packed_scan_returns_the_rows_of_a_scan_of_each_span(
            versions in prop::collection::vec((0..24_u8, 1..12_u64, any::<bool>()), 0..120),
            bounds in prop::collection::btree_set(0..26_u8, 2..10),
            reverse in any::<bool>(),
            rows_max in 0..4_u64,
            span_rows_max in 0..3_u64,
        ) {
            let key = |byte: u8| Key::new(vec![byte, 0]);
            let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
            for (byte, wall, exists) in versions {
                let value = [byte, wall as u8];
                mvcc::write(&mut batch, &key(byte), Timestamp::from_wall(wall), exists.then_some(&value[..]), None);
            }
            engine.write(&batch).unwrap();
            let bounds: Vec<_> = bounds.into_iter().collect();
            let span = |pair: &[u8]| KeySpan { start: key(pair[0]), end: key(pair[1]) };
            let mut spans: Vec<_> = bounds.windows(2).step_by(2).map(span).collect();
            if reverse {
                spans.reverse();
            }
            let window = ReadWindow::exactly(Timestamp::from_wall(8));
            let each = ScanBounds { reverse, rows_max: span_rows_max, bytes_max: u64::MAX };
            let expected = spans.iter().flat_map(|span| mvcc::scan(&engine, span, window, each).unwrap().rows);
            let mut expected: Vec<_> = expected.map(|row| (row.key, row.value)).collect();
            let count = if rows_max == 0 { expected.len() } else { expected.len().min(rows_max as usize) };
            let next = expected.split_off(count).first().map(|(key, _)| key.clone());

            let all = ScanBounds { rows_max, ..each };
            let (rows, resume) = Scanner::default().scan_packed(&engine, &spans, window, all, span_rows_max).unwrap();
            prop_assert_eq!(rows.entries().collect::<Vec<_>>(), expected);
            let is_unread = |key: &Key| resume.as_ref().is_some_and(|resume| (key >= resume) != reverse);
            prop_assert!(next.iter().all(is_unread) && !rows.entries().any(|(key, _)| is_unread(&key)));
        }

        /// A step writes some consecutive keys at a new timestamp, or scans them at a recent one.
        #[test]
        fn jumping_over_deleted_spans_changes_no_result(
            steps in prop::collection::vec((0..8_u8, 0..100_u8, 1..100_u8, 0..4_u64, any::<bool>()), 0..60),
        ) {
            let key = |byte: u8| Key::new(vec![byte, 0]);
            let (engine, mut known) = (MemoryEngine::new(), DeletedSpans::default());
            for ((kind, first, count, age, reverse), wall) in steps.into_iter().zip(10_u64..) {
                let at = |wall: u64| Timestamp::from_wall(wall * 1_000_000);
                if kind < 4 {
                    let (mut batch, count) = (WriteBatch::default(), if kind < 2 { count } else { 1 });
                    for key in (first..first + count).map(key) {
                        mvcc::write(&mut batch, &key, at(wall), (kind == 3).then_some(&b"row"[..]), None);
                        known.remove(&key);
                    }
                    engine.write(&batch).unwrap();
                    continue;
                }
                let span = KeySpan { start: key(first), end: key(first + count) };
                let scanner = Scanner::new(known.clone(), 3);
                let window = ReadWindow { at: at(wall - age), limit: at(wall - age + u64::from(kind % 2)) };
                let bounds = ScanBounds { reverse, rows_max: 0, bytes_max: u64::MAX };
                let expected = mvcc::scan(&engine, &span, window, bounds).map(|scan| scan.rows);
                prop_assert_eq!(scanner.scan(&engine, &span, window, bounds).map(|scan| scan.rows), expected);
                let changed = changed_in(&engine, &span, window.at, at(wall)).unwrap();
                prop_assert_eq!(scanner.changed_in(&engine, &span, window.at, at(wall)).unwrap(), changed);
                known.insert_found(scanner.into_found());
            }
        }
    }

    #[test]
    fn a_poll_skips_few_keys_once_the_head_of_a_queue_is_known() {
        const FINISHED: u32 = 20_000;
        for reverse in [false, true] {
            let key = |job: u32| Key::new((if reverse { 1_000_000 - job } else { job }).to_be_bytes().to_vec());
            let at = |millis: u32| Timestamp::from_wall(u64::from(millis) * 1_000_000);
            let (engine, mut known) = (MemoryEngine::new(), DeletedSpans::default());
            let write = |known: &mut DeletedSpans, job: u32, millis: u32, value: Option<&[u8]>| {
                let mut batch = WriteBatch::default();
                mvcc::write(&mut batch, &key(job), at(millis), value, None);
                engine.write(&batch).unwrap();
                known.remove(&key(job));
            };
            let poll = |known: &mut DeletedSpans, millis: u32| {
                let (mut rest, mut skipped) = (KeySpan::ALL, 0);
                loop {
                    let scanner = Scanner::new(known.clone(), 16);
                    let bounds = ScanBounds { reverse, rows_max: 1, bytes_max: u64::MAX };
                    let scan = scanner.scan(&engine, &rest, ReadWindow::exactly(at(millis)), bounds).unwrap();
                    known.insert_found(scanner.into_found());
                    skipped += scan.skipped;
                    match scan.resume.filter(|_| scan.rows.is_empty()) {
                        Some(next) if reverse => rest.end = next,
                        Some(next) => rest.start = next,
                        None => return (scan.rows.first().map(|row| row.key.clone()), skipped),
                    }
                }
            };
            (0..FINISHED).for_each(|job| write(&mut known, job, job + 1, None));
            assert_eq!(poll(&mut known, FINISHED), (None, u64::from(FINISHED)));
            // A refresh that stepped over the finished jobs would exhaust its budget.
            let refresh =
                Scanner::new(known.clone(), 16).changed_in(&engine, &KeySpan::ALL, at(FINISHED), Timestamp::MAX);
            assert_eq!(refresh, Ok(Changed::Nothing { resume: None }));
            for job in FINISHED..FINISHED + 500 {
                let millis = 2 * job;
                write(&mut known, job, millis, Some(b"job"));
                let (found, skipped) = poll(&mut known, millis);
                assert!(found == Some(key(job)) && skipped <= 1, "job {job}: {found:?} after {skipped} keys");
                write(&mut known, job, millis + 1, None);
                // Another worker's snapshot is a few jobs older.
                let (_, skipped) = poll(&mut known, millis - 9);
                assert!(skipped < 100, "job {job}: {skipped} keys");
            }
            // An old job is retried.
            write(&mut known, 7, 100_000, Some(b"job"));
            assert_eq!(poll(&mut known, 100_000), (Some(key(7)), 0));
            write(&mut known, 7, 100_001, None);
            known.shrink();
            assert!(matches!(poll(&mut known, 100_001), (None, 0..10)));
        }
    }
}
