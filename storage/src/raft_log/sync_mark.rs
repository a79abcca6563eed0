//! The sync mark: a small file next to the Raft log that records the last synced batch (docs/design/durability.md,
//! "Log").
//!
//! If recovery finds fewer batches than the mark records, the log has lost a synced tail. The mark is written after
//! every log sync and before the batch is acknowledged. Writes alternate between two 512-byte slots, so that a torn
//! write leaves one slot intact.
//!
//! The mark itself is synced at most once a second. A process crash loses nothing of it. A machine crash may lose the
//! unsynced updates, which only makes the check less strict.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_types::StoreUuid;

use crate::log::LogSeq;

const SLOT_BYTES: u64 = 512;
const RECORD_BYTES: usize = 28;
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// An open sync mark file.
pub(super) struct SyncMark {
    file: File,
    store: StoreUuid,
    synced_at: Instant,
}

impl SyncMark {
    /// Opens or creates the mark and returns it with the last recorded batch. Slots of another store are ignored.
    pub(super) fn open(path: &Path, store: StoreUuid) -> io::Result<(Self, LogSeq)> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let newest = (0..2).filter_map(|slot| read_slot(&file, slot, store)).max().unwrap_or_default();
        Ok((Self { file, store, synced_at: Instant::now() }, newest))
    }

    /// Records that batch `seq` has been synced.
    pub(super) fn record(&mut self, seq: LogSeq) -> io::Result<()> {
        let mut bytes = [0; RECORD_BYTES];
        bytes[..16].copy_from_slice(&self.store.0);
        bytes[16..24].copy_from_slice(&seq.0.to_be_bytes());
        let crc = crc32c::crc32c(&bytes[..24]);
        bytes[24..].copy_from_slice(&crc.to_be_bytes());
        self.file.write_all_at(&bytes, (seq.0 % 2) * SLOT_BYTES)?;
        if self.synced_at.elapsed() >= SYNC_INTERVAL {
            self.file.sync_data()?;
            self.synced_at = Instant::now();
        }
        Ok(())
    }
}

/// Reads one slot. Returns `None` if the slot is torn, was never written, or belongs to another store.
fn read_slot(file: &File, slot: u64, store: StoreUuid) -> Option<LogSeq> {
    let mut bytes = [0; RECORD_BYTES];
    file.read_exact_at(&mut bytes, slot * SLOT_BYTES).ok()?;
    let (body, crc) = bytes.split_at(24);
    let valid = crc32c::crc32c(body).to_be_bytes() == crc && body[..16] == store.0;
    valid.then(|| LogSeq(body[16..].iter().fold(0, |seq, byte| seq << 8 | u64::from(*byte))))
}
