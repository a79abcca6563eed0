//! What the disk, the log and the engine cost: syncs of a file that grows, appends that share a sync, and writes without a log.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_storage::engine::{Engine, WriteBatch};
use flotilla_storage::keys;
use flotilla_storage::log::{HardState, LogBatch, LogEntry, LogOp, LogPos, LogStore};
use flotilla_storage::raft_log::EngineLog;
use flotilla_storage::rocks::RocksEngine;
use flotilla_types::{Key, LogIndex, RangeId, ReplicaId, StoreUuid, Term, Timestamp};
use serde::Serialize;

use super::MicrobenchError;
use crate::observability::http::cpu_seconds;
use crate::store::StoreConfig;

/// A put of 256 bytes, with its key, request id and timestamp.
const BYTES: usize = 320;
/// As many as the harness cuts its keys into.
const RANGES: u64 = 32;
/// Keys of the engine; they come in no order.
const KEYS: u64 = 1_000_000;

/// What one part did.
#[derive(Serialize)]
struct Done {
    part: &'static str,
    /// Writes that shared a batch.
    at_once: u16,
    writes: u64,
    seconds: f64,
    /// Of the whole process, so that what the engine does behind its writers' backs counts too.
    cpu_seconds: f64,
}

pub(super) fn measure(dir: &Path, at_once: &[u16], duration: Duration) -> Result<(), MicrobenchError> {
    std::fs::create_dir_all(dir)?;
    let mut file = File::create(dir.join("file"))?;
    for at_once in at_once {
        let bytes = noise(BYTES * usize::from(*at_once));
        tell(&repeat("sync", *at_once, duration, || {
            file.write_all(&bytes)?;
            Ok(file.sync_data()?)
        })?)?;
    }
    let mut log = Log::open(&dir.join("log"))?;
    for at_once in at_once {
        tell(&repeat("log", *at_once, duration, || log.append(*at_once))?)?;
    }
    let engine = RocksEngine::open(&dir.join("engine"), StoreConfig::default().engine)?;
    let mut number = 0;
    for at_once in at_once {
        tell(&repeat("engine", *at_once, duration, || write(&engine, *at_once, &mut number))?)?;
    }
    Ok(())
}

fn tell(done: &Done) -> Result<(), std::io::Error> {
    writeln!(std::io::stdout(), "{}", serde_json::to_string(done)?)
}

/// Writes batch after batch.
fn repeat(
    part: &'static str,
    at_once: u16,
    duration: Duration,
    mut write: impl FnMut() -> Result<(), MicrobenchError>,
) -> Result<Done, MicrobenchError> {
    let (began, cpu, mut writes) = (Instant::now(), cpu_seconds(), 0);
    while began.elapsed() < duration {
        write()?;
        writes += u64::from(at_once);
    }
    Ok(Done { part, at_once, writes, seconds: began.elapsed().as_secs_f64(), cpu_seconds: cpu_seconds() - cpu })
}

/// A log of some ranges, each with as many entries.
struct Log {
    log: EngineLog,
    turn: u64,
    data: Bytes,
}

impl Log {
    fn open(dir: &Path) -> Result<Self, MicrobenchError> {
        let (log, _) = EngineLog::open(dir, StoreUuid(rand::random()))?;
        let create = |range| LogOp::Create {
            range: RangeId(range),
            replica: ReplicaId(1),
            split_origin: None,
            trunc: LogPos::default(),
            hard: HardState::default(),
        };
        log.write(&LogBatch { ops: (1..=RANGES).map(create).collect() })?;
        Ok(Self { log, turn: 0, data: noise(BYTES) })
    }

    /// Appends so many entries, to one range after the other, and syncs them together.
    fn append(&mut self, count: u16) -> Result<(), MicrobenchError> {
        let entry = |turn: u64| {
            let pos = LogPos { index: LogIndex(turn / RANGES + 1), term: Term(1) };
            let entry = LogEntry { pos, kind: 0, data: self.data.clone(), context: Bytes::new() };
            LogOp::Append { range: RangeId(turn % RANGES + 1), entries: vec![entry] }
        };
        let turns = self.turn..self.turn + u64::from(count);
        self.turn = turns.end;
        self.log.write(&LogBatch { ops: turns.map(entry).collect() })?;
        Ok(())
    }
}

/// Writes so many versions in one batch.
fn write(engine: &RocksEngine, count: u16, number: &mut u64) -> Result<(), MicrobenchError> {
    let mut batch = WriteBatch::default();
    let value = noise(BYTES);
    for _ in 0..count {
        *number += 1;
        let key = Key::new(format!("limits/{:012}", rand::random_range(0..KEYS)).into_bytes());
        batch.put(keys::version(&key, Timestamp { wall: *number, logical: 0 }), value.clone());
    }
    Ok(engine.write(&batch)?)
}

/// Bytes that do not compress.
fn noise(length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    rand::fill(&mut bytes[..]);
    bytes.into()
}
