//! The in-memory KV engine, for tests and the simulator.
//!
//! The engine keeps two images of the data, live and flushed. A simulated crash resets the live image to the flushed
//! one. Images are persistent maps, so a snapshot or a flush copies nothing, and the next write only one path.
//!
//! The flushed image corresponds to RocksDB's SSTs and is the input of compactions. Compactions run only on request.

use std::collections::HashMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rpds::RedBlackTreeMapSync;

use crate::SstFile;
use crate::engine::{Change, Cursor, Engine, EngineError, EngineMemory, Reader, SstBuilder, WriteBatch};
use crate::gc::{GcThresholds, SnapshotGuard};
use crate::keys::{self, PhysicalSpan};

type Image = RedBlackTreeMapSync<Vec<u8>, Bytes>;

/// The value of a key that cannot be read. It is recognized by its address, so no written value is mistaken for it.
static UNREADABLE: [u8; 1] = [0];

fn is_unreadable(value: &Bytes) -> bool {
    std::ptr::eq(value.as_ptr(), UNREADABLE.as_ptr())
}

fn read(value: &Bytes) -> Result<Bytes, EngineError> {
    if is_unreadable(value) {
        return Err(EngineError::Corrupt { action: "read a key", cause: "injected checksum mismatch".to_owned() });
    }
    Ok(value.clone())
}

#[derive(Debug, Default)]
struct Inner {
    live: Image,
    flushed: Image,
    /// SSTs that were built but not yet ingested. Like real files, they survive a crash.
    files: HashMap<String, SstFile>,
}

/// An in-memory KV engine. Clones share the same data.
#[derive(Debug, Clone, Default)]
pub struct MemoryEngine {
    inner: Arc<Mutex<Inner>>,
    gc: Arc<GcThresholds>,
}

impl MemoryEngine {
    /// Creates an empty engine.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a crash: discards all unflushed writes and all published GC thresholds.
    pub fn crash(&self) {
        let mut inner = self.lock();
        inner.live = inner.flushed.clone();
        self.gc.crash();
    }

    /// Simulates a damaged block: makes up to `count` flushed keys of `span` unreadable, after skipping `skip` of them
    /// modulo their number. They stay so until they are overwritten or deleted. Returns the number of damaged keys.
    pub fn damage(&self, (start, end): &PhysicalSpan, skip: usize, count: usize) -> usize {
        let mut inner = self.lock();
        let Inner { live, flushed, .. } = &mut *inner;
        let stored = flushed.range(start.clone()..end.clone()).filter(|(key, value)| live.get(*key) == Some(value));
        let keys: Vec<_> = stored.map(|(key, _)| key.clone()).collect();
        let damaged = keys.iter().skip(skip % keys.len().max(1)).take(count);
        for key in damaged.clone() {
            live.insert_mut(key.clone(), Bytes::from_static(&UNREADABLE));
            flushed.insert_mut(key.clone(), Bytes::from_static(&UNREADABLE));
        }
        damaged.count()
    }

    /// Returns whether a key is unreadable, or would be after a crash.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.lock().flushed.values().any(is_unreadable)
    }

    /// Simulates a full compaction of all flushed data.
    pub fn compact_all(&self) {
        self.compact(true, &mut |_| true);
    }

    /// Simulates a partial compaction whose input is the physical keys for which `includes` returns true.
    pub fn compact_part(&self, includes: &mut dyn FnMut(&[u8]) -> bool) {
        self.compact(false, includes);
    }

    fn compact(&self, full: bool, includes: &mut dyn FnMut(&[u8]) -> bool) {
        let mut collector = self.gc.collector(full);
        let mut inner = self.lock();
        let is_garbage =
            |(key, value): &(&Vec<u8>, &Bytes)| includes(key) && !is_unreadable(value) && collector.drops(key, value);
        let removed: Vec<_> = inner.flushed.iter().filter(is_garbage).map(|(key, _)| key.clone()).collect();
        let Inner { live, flushed, .. } = &mut *inner;
        for image in [live, flushed] {
            for key in &removed {
                image.remove_mut(key);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn image(&self) -> MemoryView {
        MemoryView(self.lock().live.clone())
    }
}

/// A read-only reference to one image.
#[derive(Debug, Clone)]
struct MemoryView(Image);

impl Reader for MemoryView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get(key).map(read).transpose()
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        Box::new(MemoryCursor::new(self.0.clone(), lower, upper))
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        // Like RocksDB's prefix seek, do not return a key with a different prefix.
        let found =
            first(&self.0, seek, upper).filter(|(key, _)| keys::filter_prefix(key) == keys::filter_prefix(seek));
        found.map(|(key, value)| Ok((Bytes::copy_from_slice(key), read(value)?))).transpose()
    }
}

/// An engine snapshot. It delays GC thresholds that are published after it was taken.
struct MemorySnapshot {
    view: MemoryView,
    _guard: SnapshotGuard,
}

impl Reader for MemorySnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.view.get(key)
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        self.view.cursor(lower, upper)
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.view.first_in_prefix(seek, upper)
    }
}

impl Reader for MemoryEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.image().get(key)
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        Box::new(MemoryCursor::new(self.image().0, lower, upper))
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.image().first_in_prefix(seek, upper)
    }
}

impl Engine for MemoryEngine {
    fn snapshot(&self) -> Box<dyn Reader + Send> {
        let guard = self.gc.register_snapshot();
        Box::new(MemorySnapshot { view: self.image(), _guard: guard })
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), EngineError> {
        let mut inner = self.lock();
        for change in batch.changes() {
            apply(&mut inner.live, change);
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        let mut inner = self.lock();
        inner.flushed = inner.live.clone();
        Ok(())
    }

    fn get_flushed(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.lock().flushed.get(key).cloned())
    }

    fn reclaim(&self, _: &PhysicalSpan) {}

    fn gc(&self) -> &Arc<GcThresholds> {
        &self.gc
    }

    fn collect(&self, (start, end): &PhysicalSpan) {
        self.compact_part(&mut |key| &start[..] <= key && key < &end[..]);
    }

    fn approximate_bytes(&self, spans: &[PhysicalSpan]) -> Vec<u64> {
        let live = self.lock().live.clone();
        let span_bytes = |(start, end): &PhysicalSpan| {
            let pairs = live.range(start.clone()..end.clone());
            pairs.map(|(key, value)| (key.len() + value.len()) as u64).sum()
        };
        spans.iter().map(span_bytes).collect()
    }

    fn begin_sst(&self, name: &str) -> Result<Box<dyn SstBuilder>, EngineError> {
        Ok(Box::new(MemorySst { engine: self.clone(), name: name.to_owned(), pairs: Vec::new() }))
    }

    fn ingest(&self, names: &[String]) -> Result<(), EngineError> {
        let mut inner = self.lock();
        let mut files = Vec::new();
        for name in names {
            let missing = || EngineError::Io { action: "ingest an SST", cause: format!("{name} does not exist") };
            files.push(inner.files.get(name).ok_or_else(missing)?.clone());
        }
        let Inner { live, flushed, .. } = &mut *inner;
        // Ingested files are durable immediately, while unflushed writes stay volatile, so update both images.
        for image in [live, flushed] {
            for file in &files {
                apply(image, Change::DeleteRange(&file.start, &file.end));
                file.pairs.iter().for_each(|(key, value)| image.insert_mut(key.clone(), value.clone()));
            }
        }
        inner.files.retain(|name, _| !names.contains(name));
        Ok(())
    }

    fn discard_ssts(&self, prefix: &str) -> Result<(), EngineError> {
        self.lock().files.retain(|name, _| !name.starts_with(prefix));
        Ok(())
    }

    fn backlog(&self) -> u8 {
        0
    }

    fn set_low_write_load(&self, _: bool) -> Result<(), EngineError> {
        Ok(())
    }

    fn used_bytes(&self) -> u64 {
        self.lock().flushed.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    fn memory(&self) -> EngineMemory {
        EngineMemory::default()
    }
}

struct MemorySst {
    engine: MemoryEngine,
    name: String,
    pairs: Vec<(Vec<u8>, Bytes)>,
}

impl SstBuilder for MemorySst {
    fn add(&mut self, pairs: &[(Vec<u8>, Bytes)]) -> Result<(), EngineError> {
        self.pairs.extend_from_slice(pairs);
        Ok(())
    }

    fn finish(self: Box<Self>, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        let Self { engine, name, pairs } = *self;
        let ascending = pairs.windows(2).all(|pair| pair[0].0 < pair[1].0);
        let inside = pairs.iter().all(|(key, _)| start <= &key[..] && &key[..] < end);
        if !ascending || !inside {
            let cause = "keys are out of order or outside the file's span".to_owned();
            return Err(EngineError::Corrupt { action: "write an SST", cause });
        }
        engine.lock().files.insert(name, SstFile { start: start.to_vec(), end: end.to_vec(), pairs });
        Ok(())
    }
}

fn apply(image: &mut Image, change: Change<'_>) {
    match change {
        Change::Put(key, value) => image.insert_mut(key.to_vec(), Bytes::copy_from_slice(value)),
        Change::Delete(key) => {
            image.remove_mut(key);
        }
        Change::DeleteRange(start, end) if start < end => {
            let removed: Vec<_> = image.range(start.to_vec()..end.to_vec()).map(|(key, _)| key.clone()).collect();
            for key in removed {
                image.remove_mut(&key);
            }
        }
        Change::DeleteRange(..) => {}
    }
}

/// Returns the first pair in [from, to). Unlike `Image::range`, this does not panic on reversed bounds.
fn first<'a>(image: &'a Image, from: &[u8], to: &[u8]) -> Option<(&'a Vec<u8>, &'a Bytes)> {
    if from >= to {
        return None;
    }
    image.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))).next()
}

fn last<'a>(image: &'a Image, from: &[u8], to: &[u8]) -> Option<(&'a Vec<u8>, &'a Bytes)> {
    if from >= to {
        return None;
    }
    image.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))).next_back()
}

struct MemoryCursor {
    image: Image,
    lower: Vec<u8>,
    upper: Vec<u8>,
    current: Option<(Vec<u8>, Bytes)>,
}

impl MemoryCursor {
    fn new(image: Image, lower: &[u8], upper: &[u8]) -> Self {
        Self { image, lower: lower.to_vec(), upper: upper.to_vec(), current: None }
    }

    fn move_to(&mut self, at: Option<(Vec<u8>, Bytes)>) -> Result<bool, EngineError> {
        self.current = at.map(|(key, value)| read(&value).map(|value| (key, value))).transpose()?;
        Ok(self.current.is_some())
    }
}

fn owned((key, value): (&Vec<u8>, &Bytes)) -> (Vec<u8>, Bytes) {
    (key.clone(), value.clone())
}

impl Cursor for MemoryCursor {
    fn seek(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        let found = first(&self.image, key.max(&self.lower), &self.upper).map(owned);
        self.move_to(found)
    }

    fn seek_before(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        let found = last(&self.image, &self.lower, key.min(&self.upper)).map(owned);
        self.move_to(found)
    }

    fn next(&mut self) -> Result<bool, EngineError> {
        let Some((mut key, _)) = self.current.take() else { return Ok(false) };
        key.push(0);
        self.seek(&key)
    }

    fn prev(&mut self) -> Result<bool, EngineError> {
        let Some((key, _)) = self.current.take() else { return Ok(false) };
        self.seek_before(&key)
    }

    fn key(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], |(key, _)| key)
    }

    fn value(&self) -> &[u8] {
        self.current.as_ref().map_or(&[], |(_, value)| value)
    }
}
