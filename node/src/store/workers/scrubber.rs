//! The thread that verifies all of a store's files, and the store's response to damage (docs/design/durability.md,
//! "Damaged data").
//!
//! The hashes of a consistency check read only the live data of replicas, and much of it from the block cache. A pass
//! of the scrubber reads from the disk whatever a compaction or the next start would read. It shares the rate limit of
//! the hashes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use crossbeam::select;
use flotilla_range::event::Event;
use flotilla_range::raftstore::boot;
use flotilla_storage::engine::EngineError;
use flotilla_storage::keys;
use flotilla_storage::log::{LogHead, LogStore, ReadLogError};
use flotilla_storage::os::open_files;
use flotilla_storage::rocks::RocksEngine;
use flotilla_types::{RangeId, ReplicaId};
use parking_lot::Mutex;

use super::throttle::Throttle;
use crate::ports::RangeTasks;
use crate::store::raftstore::mailbox::Mailbox;
use crate::store::startup::dir::read_description;

/// Maximum size of the log entries that are read at once.
const ENTRY_BYTES: usize = 1 << 20;
/// Time before an error of the log is confirmed, in which the write or the truncation that may have caused it ends.
const CONFIRM_DELAY: Duration = Duration::from_secs(1);

/// Whether the store is known to have a damaged file, for its reports and its metrics. Clones share the value.
#[derive(Clone, Default)]
pub(crate) struct DamageFlag(Arc<AtomicBool>);

impl DamageFlag {
    fn set(&self, is_damaged: bool) {
        self.0.store(is_damaged, Ordering::Relaxed);
        metrics::gauge!("flotilla_store_damaged").set(f64::from(is_damaged));
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Responds to the read errors of replicas.
pub(crate) struct DamageResponse {
    engine: Arc<RocksEngine>,
    passes: Sender<()>,
    flag: DamageFlag,
    /// The first replica of each range that has met a damaged SST since compactions were suspended.
    replicas: Mutex<BTreeMap<RangeId, ReplicaId>>,
}

impl DamageResponse {
    /// `passes` starts the scrubber. That happens at once if the engine is known to be damaged.
    pub(crate) fn new(engine: Arc<RocksEngine>, passes: Sender<()>, flag: DamageFlag) -> Self {
        let response = Self { engine, passes, flag, replicas: Mutex::default() };
        response.flag.set(response.engine.has_damaged_file());
        if response.engine.has_damaged_file() {
            response.start_pass();
        }
        response
    }

    fn start_pass(&self) {
        // If the channel is full, a pass is already pending.
        let _ = self.passes.try_send(());
    }

    /// Keeps compactions off the SST that `cause` names, and looks for other replicas in it. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the store cannot go on: `replica` has replaced a damaged one, and the file fails its reads too. A range
    /// tombstone does not hide a damaged index, or a block that also holds the keys of a neighbour.
    pub(crate) fn on_damaged(&self, range: RangeId, replica: ReplicaId, cause: String) -> Result<(), EngineError> {
        let was_known = self.engine.has_damaged_file();
        if !self.engine.contain_damage(&cause)? {
            return Ok(());
        }
        if !was_known {
            self.replicas.lock().clear();
            self.flag.set(true);
            self.start_pass();
        }
        if *self.replicas.lock().entry(range).or_insert(replica) == replica {
            return Ok(());
        }
        Err(EngineError::Corrupt { action: "read a replica that has replaced a damaged one", cause })
    }
}

/// The dependencies of the scrubber thread.
pub(crate) struct Scrubber {
    pub(crate) dir: PathBuf,
    pub(crate) engine: Arc<RocksEngine>,
    pub(crate) log: Arc<dyn LogStore>,
    pub(crate) limiter: Arc<Throttle>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) range_tasks: Arc<dyn RangeTasks>,
    pub(crate) passes: Receiver<()>,
    pub(crate) flag: DamageFlag,
    /// Disconnects when the store stops.
    pub(crate) stop: Receiver<()>,
}

impl Scrubber {
    /// Makes the requested passes until the store stops.
    ///
    /// # Errors
    /// Fails if the engine cannot record what was found.
    pub(crate) fn run(self) -> Result<(), EngineError> {
        let mut reported = Vec::new();
        while select! { recv(self.passes) -> pass => pass.is_ok(), recv(self.stop) -> _ => false } {
            let description = read_description(&self.dir).err().map(|error| error.to_string());
            let log = self.confirmed(|| self.log.verify_files(&mut |bytes| self.pace(bytes)));
            let mut found: Vec<_> = [description, log, self.verify_engine()?].into_iter().flatten().collect();
            let are_entries_intact = self.verify_entries();
            if !self.pace(0) {
                break;
            }
            if are_entries_intact && found.is_empty() && !self.engine.has_damaged_file() {
                self.mailbox.push_event(Event::FilesIntact);
            }
            found.retain(|cause| !open_files::is_exhausted(cause));
            found
                .iter()
                .filter(|cause| !reported.contains(*cause))
                .for_each(|cause| self.range_tasks.damaged(None, cause));
            self.flag.set(!found.is_empty() || self.engine.has_damaged_file());
            metrics::counter!("flotilla_file_checks_total").increment(1);
            reported = found;
        }
        Ok(())
    }

    /// Waits until `bytes` fit the rate limit. Returns `false` if the store is stopping.
    fn pace(&self, bytes: usize) -> bool {
        self.sleep(self.limiter.reserve(bytes))
    }

    fn sleep(&self, time: Duration) -> bool {
        self.stop.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
    }

    /// Returns the error of `check`, if it fails twice in the same way.
    fn confirmed(&self, check: impl Fn() -> Result<(), String>) -> Option<String> {
        check().err().filter(|first| self.sleep(CONFIRM_DELAY) && check().as_ref() == Err(first))
    }

    fn report_replica(&self, range: RangeId, replica: ReplicaId, reason: String) {
        if !open_files::is_exhausted(&reason) {
            self.mailbox.push_event(Event::Damaged { range, replica, reason });
        }
    }

    /// Returns the first damage in the engine's files, after reporting the replicas that it affects.
    fn verify_engine(&self) -> Result<Option<String>, EngineError> {
        let pace = &mut |bytes| self.pace(bytes);
        let was_known = self.engine.has_damaged_file();
        let cause = match self.engine.verifier().verify_all(pace) {
            // Damage that a read has found in the meantime may lie behind this pass.
            Ok(true) if was_known => return self.engine.forget_damage().map(|()| None),
            Ok(_) => return Ok(None),
            Err(error) => error.to_string(),
        };
        // Without its manifest no replica can be verified, and the running engine does not need it.
        if self.engine.contain_damage(&cause)? {
            self.flag.set(true);
            // The list comes first, so that the verifier sees the snapshot of each replica in it.
            let (replicas, mut verifier) = (boot::replicas(self.engine.as_ref()), self.engine.verifier());
            for (descriptor, replica) in replicas {
                let spans = keys::spans(descriptor.range, &descriptor.span);
                match spans.iter().map(|span| verifier.verify_span(span, pace)).find(|result| *result != Ok(true)) {
                    Some(Err(error)) => self.report_replica(descriptor.range, replica, error.to_string()),
                    Some(Ok(_)) => break,
                    None => {}
                }
            }
        }
        Ok(Some(cause))
    }

    /// Reports the replicas whose logs have an unreadable entry, and returns whether there is none.
    fn verify_entries(&self) -> bool {
        let mut is_intact = true;
        for (range, head) in self.log.heads() {
            let Err(first) = self.read_entries(range, &head) else { continue };
            // The entry may have been truncated or overwritten since the heads were listed.
            let current = if self.sleep(CONFIRM_DELAY) { self.log.heads() } else { return false };
            if let Some((_, head)) = current.iter().find(|(other, _)| *other == range)
                && self.read_entries(range, head).as_ref() == Err(&first)
            {
                self.report_replica(range, head.replica, first);
                is_intact = false;
            }
        }
        is_intact
    }

    fn read_entries(&self, range: RangeId, head: &LogHead) -> Result<(), String> {
        let mut from = head.trunc.index.next();
        while from <= head.last.index {
            let entries = match self.log.entries(range, from, head.last.index.next(), ENTRY_BYTES) {
                Ok(entries) => entries,
                Err(ReadLogError::Truncated(_)) => break,
                Err(error) => return Err(format!("{error} (from index {from})")),
            };
            let bytes = entries.iter().map(|entry| entry.data.len()).sum();
            let Some(last) = entries.last().filter(|_| self.pace(bytes)) else { break };
            from = last.pos.index.next();
        }
        Ok(())
    }
}
