//! Measures the three storage costs of a write: fdatasync of a growing file, batched appends to the Raft log, and
//! RocksDB writes without a WAL.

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
use crate::observability::process::cpu_seconds;
use crate::store::StoreConfig;

/// Size of one write, in bytes: a 256-byte value plus its key, request ID and timestamp.
const WRITE_BYTES: usize = 320;
/// Number of ranges in the Raft log. Matches the number into which `flotilla-bench` splits its keys.
const RANGES: u64 = 32;
/// Number of distinct RocksDB keys, which are written in random order.
const KEYS: u64 = 1_000_000;

/// The result of one measurement, printed as a line of JSON.
#[derive(Serialize)]
struct Measurement {
    /// The component measured: `sync` (a plain file), `log` (the Raft log) or `engine` (RocksDB).
    part: &'static str,
    /// Number of writes per batch.
    #[serde(rename = "at_once")]
    batch_size: u16,
    writes: u64,
    seconds: f64,
    /// CPU time of the whole process, which includes background flushes and compactions.
    cpu_seconds: f64,
}

pub(super) fn measure(dir: &Path, batch_sizes: &[u16], duration: Duration) -> Result<(), MicrobenchError> {
    std::fs::create_dir_all(dir)?;
    let mut file = File::create(dir.join("file"))?;
    for batch_size in batch_sizes {
        let bytes = random_bytes(WRITE_BYTES * usize::from(*batch_size));
        print(&repeat("sync", *batch_size, duration, || {
            file.write_all(&bytes)?;
            Ok(file.sync_data()?)
        })?)?;
    }
    let mut log = Log::open(&dir.join("log"))?;
    for batch_size in batch_sizes {
        print(&repeat("log", *batch_size, duration, || log.append(*batch_size))?)?;
    }
    let engine = RocksEngine::open(&dir.join("engine"), StoreConfig::default().engine)?;
    let mut last_wall = 0;
    for batch_size in batch_sizes {
        print(&repeat("engine", *batch_size, duration, || write(&engine, *batch_size, &mut last_wall))?)?;
    }
    Ok(())
}

fn print(measurement: &Measurement) -> Result<(), std::io::Error> {
    writeln!(std::io::stdout(), "{}", serde_json::to_string(measurement)?)
}

/// Calls `write` repeatedly for `duration`. Each call must write one batch.
fn repeat(
    part: &'static str,
    batch_size: u16,
    duration: Duration,
    mut write: impl FnMut() -> Result<(), MicrobenchError>,
) -> Result<Measurement, MicrobenchError> {
    let (started, cpu, mut writes) = (Instant::now(), cpu_seconds(), 0);
    while started.elapsed() < duration {
        write()?;
        writes += u64::from(batch_size);
    }
    Ok(Measurement {
        part,
        batch_size,
        writes,
        seconds: started.elapsed().as_secs_f64(),
        cpu_seconds: cpu_seconds() - cpu,
    })
}

/// A Raft log whose entries are spread evenly over `RANGES` ranges.
struct Log {
    log: EngineLog,
    /// Number of entries appended so far, over all ranges.
    seq: u64,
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
        Ok(Self { log, seq: 0, data: random_bytes(WRITE_BYTES) })
    }

    /// Appends `count` entries to the ranges in round-robin order, with a single fsync.
    fn append(&mut self, count: u16) -> Result<(), MicrobenchError> {
        let entry = |seq: u64| {
            let pos = LogPos { index: LogIndex(seq / RANGES + 1), term: Term(1) };
            let entry = LogEntry { pos, kind: 0, data: self.data.clone(), context: Bytes::new() };
            LogOp::Append { range: RangeId(seq % RANGES + 1), entries: vec![entry] }
        };
        let seqs = self.seq..self.seq + u64::from(count);
        self.seq = seqs.end;
        self.log.write(&LogBatch { ops: seqs.map(entry).collect() })?;
        Ok(())
    }
}

/// Writes `count` MVCC versions in one batch. `last_wall` is a counter that gives each version a new timestamp.
fn write(engine: &RocksEngine, count: u16, last_wall: &mut u64) -> Result<(), MicrobenchError> {
    let mut batch = WriteBatch::default();
    let value = random_bytes(WRITE_BYTES);
    for _ in 0..count {
        *last_wall += 1;
        let key = Key::new(format!("sample/{:012}", rand::random_range(0..KEYS)).into_bytes());
        batch.put(keys::version(&key, Timestamp { wall: *last_wall, logical: 0 }), value.clone());
    }
    Ok(engine.write(&batch)?)
}

/// Returns random, incompressible bytes.
fn random_bytes(length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    rand::fill(&mut bytes[..]);
    bytes.into()
}
