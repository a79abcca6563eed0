//! Runs a replica's GC scan in the read pool, one page at a time. `gc::scan` describes what a page does, and the store
//! decides when one is read (`raftstore::mvcc_gc`).
//!
//! The scan needs neither the Raft log nor a lease, and does not wake the range. It uses the applied threshold without
//! waiting for a flush: its deletes are written after the threshold, so no crash keeps them and loses the threshold
//! (docs/design/durability.md, law 1). The progress is stored in the batch of the deletes for the same reason.

use flotilla_storage::engine::EngineError;
use flotilla_storage::keys;
use flotilla_types::Generation;

use super::Replica;
use crate::event::{Effect, ReadHandle, ReadTask};
use crate::flush::PostFlushAction;
use crate::gc::scan::{Page, ScanProgress};
use crate::gc::{COMPACT_DELETED_MIN, COMPACT_GARBAGE_MIN, is_dense};
use crate::iteration::IterationOutput;

/// A page in the read pool, with the generation of the descriptor whose span it reads.
pub(super) type PendingPage = ReadHandle<Result<(Generation, Page), EngineError>>;

/// The state of the page that a replica has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageStatus {
    /// The read pool has not finished it.
    Reading,
    /// It was not read or cannot be used. The next page starts at the same key.
    Failed,
    /// Its changes are in the iteration's batch. It counts as `cost` bytes against the rate limit.
    Written { cost: u64, is_last: bool },
}

impl Replica {
    /// Returns whether the replica has a GC scan to run.
    pub(crate) fn needs_gc_scan(&self) -> bool {
        self.core.state.gc.scan().is_some() && self.group().quarantine_reason().is_none() && !self.is_damaged()
    }

    /// Returns whether the next GC scan was requested before the running one has finished.
    pub(crate) fn is_gc_scan_behind(&self) -> bool {
        self.core.state.gc.scan().is_some_and(|scan| scan.repeats)
    }

    /// Starts to read the next page. The engine must reflect all entries that this replica has applied.
    pub(crate) fn start_gc_page(&mut self, effects: &mut Vec<Effect>) {
        let state = &mut self.core.state;
        let Some(progress) = state.gc.scan().cloned() else { return };
        if progress.is_at_start() {
            state.gc.begin_pass();
        }
        let (span, generation) = (state.descriptor.span.clone(), state.descriptor.generation);
        let threshold = state.thresholds.gc;
        let (task, page) = ReadTask::background(state.descriptor.range, move |snapshot| {
            progress.read_page(snapshot, &span, threshold).map(|page| (generation, page))
        });
        self.gc_page = Some(page);
        effects.push(Effect::Read(task));
    }

    /// Drops the page that is being read, which will be read again. This is essential if a Raft snapshot replaces the
    /// data. The snapshot may hold older versions that the page has not seen, and the page would delete the tombstones
    /// that hide them.
    pub(crate) fn cancel_gc_page(&mut self) {
        self.gc_page = None;
    }

    /// Adds the changes of the started page to the iteration's batch if it has been read. Returns `None` if no page was
    /// started. A read error marks the replica as damaged.
    pub(crate) fn poll_gc_page(&mut self, out: &mut IterationOutput) -> Option<PageStatus> {
        self.gc_page.as_ref()?;
        let mut page = match ReadHandle::take_from(&mut self.gc_page) {
            None => return Some(PageStatus::Reading),
            Some(Ok(Ok((generation, page)))) if generation == self.descriptor().generation => page,
            Some(Ok(Err(error))) => {
                self.core.health.mark_damaged(error.to_string());
                return Some(PageStatus::Failed);
            }
            // The pool was full, or a split may have given some of the keys to another range.
            Some(Err(_) | Ok(Ok(_))) => return Some(PageStatus::Failed),
        };
        out.effects.push(Effect::Count("flotilla_gc_scanned_bytes_total", page.bytes));
        let deleted = page.move_changes(&mut out.batch);
        if deleted > 0 {
            out.effects.push(Effect::Count("flotilla_gc_versions_swept_total", deleted));
        }
        let (cost, is_last, repeats) = (page.cost, page.is_last(), self.is_gc_scan_behind());
        let next = if is_last {
            self.finish_gc_pass(&page.progress, out);
            repeats.then(ScanProgress::default)
        } else {
            page.progress.repeats = repeats;
            Some(page.progress)
        };
        let range = self.core.range();
        self.core.state.gc.set_scan(range, next, &mut out.batch);
        Some(PageStatus::Written { cost, is_last })
    }

    /// Returns the request to compact what an unfinished pass has found. No later scan sees the versions that it has
    /// deleted.
    pub(crate) fn collect_scanned_garbage(&self) -> Option<Effect> {
        self.collect_garbage(self.core.state.gc.scan().filter(|_| self.needs_gc_scan())?)
    }

    fn collect_garbage(&self, found: &ScanProgress) -> Option<Effect> {
        let (threshold, bytes) = (self.core.state.thresholds.gc, found.collectable);
        (bytes > 0).then(|| Effect::CollectGarbage { span: self.core.span().clone(), threshold, bytes })
    }

    /// Requests the compaction of what a pass has `found`, and corrects the estimates of the size and the garbage.
    fn finish_gc_pass(&mut self, found: &ScanProgress, out: &mut IterationOutput) {
        let (range, threshold, garbage) = (self.core.range(), self.core.state.thresholds.gc, found.collectable);
        out.effects.push(Effect::Count("flotilla_gc_scans_total", 1));
        // The threshold has not been published if it came with a snapshot.
        out.post_flush.push(PostFlushAction::PublishGc { range, threshold });
        out.effects.extend(self.collect_garbage(found));
        let is_compacted_anyway = garbage >= COMPACT_GARBAGE_MIN && is_dense(garbage, found.scanned, false);
        if found.deleted >= COMPACT_DELETED_MIN && !is_compacted_anyway {
            out.effects.push(Effect::Compact(keys::version_span(self.core.span())));
        }
        self.core.size.on_scanned(found.scanned - garbage);
        if let (Some(recent), Some((leader, core))) = (found.recent, self.leading()) {
            leader.garbage.on_scanned(core, recent);
        }
    }
}
