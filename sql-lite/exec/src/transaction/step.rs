//! The requests of a transaction that may have to wait for a lock, as values that can be sent again.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{ChunkLimits, GetManyRequest, KeyWrite, KvError, ScanChunk, ScanRequest, SpanScan, Txn};
use flotilla_sql_types::error::Result;
use flotilla_types::{Key, Row, ScanOutput, Strength, Wait};

use super::KeyLock;
use super::handle::CHUNK_BYTES;

/// The limit of a step that reads one key, in bytes. No stored value reaches it.
const SINGLE_ROW_BYTES: u64 = 64 << 20;

/// A step that may have to wait for a lock.
pub(super) enum Step<'a> {
    Get(&'a [Key], Option<Strength>, Option<KeyLock>),
    /// Sets of keys, and their size.
    GetAny(&'a [Key], usize),
    FindLocked(&'a [Key], Strength),
    /// The flag says whether the statement can be restarted.
    Scan(ScanRequest, bool),
    /// Keeps the result that it has taken from the scan, in case the check of the guards has to be repeated.
    NextChunk(&'a mut SpanScan, ChunkLimits, Option<ScanOutput>),
    Write(&'a [KeyWrite]),
    WriteCovered(&'a [(Key, Option<Bytes>)]),
    Flush,
    Stream(Vec<KeyWrite>),
    FinishStream,
}

pub(super) enum Response {
    Rows(Vec<Option<Row>>),
    Locked(Vec<Key>),
    /// The values exceed the limit of the request, which can be repeated with fewer keys.
    TooLarge,
    /// The flag says whether the scan has relied on being restartable.
    Chunk(ScanChunk, bool),
    Output(Option<ScanOutput>),
    /// The key that had to be absent but exists, if any.
    Written(Option<Key>),
    Collisions(Vec<KeyWrite>),
}

impl Step<'_> {
    /// Returns the first key of the step, if it has one, and whether the step writes or locks.
    pub(super) fn first_access(&self) -> Option<(&Key, bool)> {
        Some(match self {
            Self::Get(keys, lock, _) => (keys.first()?, lock.is_some()),
            Self::GetAny(keys, _) => (keys.first()?, false),
            Self::FindLocked(keys, _) => (keys.first()?, true),
            Self::Scan(request, _) => (&request.span.start, false),
            Self::NextChunk(scan, ..) => (scan.next_start()?, false),
            Self::Write(writes) => (&writes.first()?.key, true),
            Self::WriteCovered(writes) => (&writes.first()?.0, true),
            Self::Stream(writes) => (&writes.first()?.key, true),
            Self::Flush | Self::FinishStream => return None,
        })
    }

    /// Sends the step. Only the futures of gets and writes are embedded, which keeps this one small.
    pub(super) async fn send(&mut self, txn: &mut Txn, wait: Wait, deadline: Duration) -> Result<Response, KvError> {
        let response = match self {
            Self::Get(keys, lock, only) => {
                let bytes_max = if keys.len() > 1 { CHUNK_BYTES } else { SINGLE_ROW_BYTES };
                let request = GetManyRequest { keys: keys.to_vec(), lock: *lock, bytes_max };
                let rows = match (*only, *lock, wait) {
                    (Some(KeyLock::Present(_)), ..) => txn.lock_rows(request, wait, deadline).await,
                    (Some(KeyLock::AbsentBestEffort), ..) => txn.lock_absent_best_effort(request, wait, deadline).await,
                    (Some(KeyLock::AbsentBeforeRows), ..) => txn.lock_absent_before_rows(request, wait, deadline).await,
                    (Some(_), ..) => txn.lock_absent(request, wait, deadline).await,
                    (None, None, Wait::Skip) => Box::pin(txn.get_candidates(&request, 1, deadline)).await,
                    _ => txn.get_many(request, wait, deadline).await,
                };
                match rows {
                    Err(KvError::ResultTooLarge { .. }) if keys.len() > 1 => Response::TooLarge,
                    rows => Response::Rows(rows?),
                }
            }
            Self::GetAny(keys, set_size) => {
                let bytes_max = if keys.len() > *set_size { CHUNK_BYTES } else { SINGLE_ROW_BYTES };
                let request = GetManyRequest { keys: keys.to_vec(), lock: None, bytes_max };
                let rows = match wait {
                    Wait::Skip => Box::pin(txn.get_candidates(&request, *set_size, deadline)).await,
                    _ => txn.get_any(request, *set_size, wait, deadline).await,
                };
                match rows {
                    Err(KvError::ResultTooLarge { .. }) if keys.len() > *set_size => Response::TooLarge,
                    rows => Response::Rows(rows?),
                }
            }
            Self::FindLocked(keys, strength) => {
                return Box::pin(txn.find_locked(keys, *strength, deadline)).await.map(Response::Locked);
            }
            Self::Scan(request, _) if wait == Wait::Skip => {
                Response::Chunk(Box::pin(txn.scan_candidates(request.clone(), deadline)).await?, false)
            }
            Self::Scan(request, is_restartable) => {
                let chunk = Box::pin(txn.scan_in_statement(request.clone(), *is_restartable, wait, deadline)).await?;
                Response::Chunk(chunk, *is_restartable && txn.has_deferred_limit())
            }
            Self::NextChunk(scan, limits, output) => {
                if output.is_none() {
                    *output = txn.next_chunk(scan, *limits, wait, deadline).await?;
                }
                return txn.check_guards(deadline).await.map(|()| Response::Output(output.take()));
            }
            Self::Write(writes) => match txn.write_many(writes.to_vec(), wait, deadline).await {
                Ok(()) => return Ok(Response::Written(None)),
                Err(KvError::KeyExists { key }) => Response::Written(Some(key)),
                Err(error) => return Err(error),
            },
            Self::WriteCovered(writes) => {
                return txn.write_covered(writes.to_vec(), deadline).await.map(|()| Response::Written(None));
            }
            Self::Stream(writes) => return txn.stream_writes(writes, wait, deadline).await.map(Response::Collisions),
            Self::FinishStream => return txn.finish_writes(wait, deadline).await.map(Response::Collisions),
            Self::Flush => return Box::pin(txn.flush_writes(wait, deadline)).await.map(|()| Response::Written(None)),
        };
        // The step may have moved the read timestamp past a schema change, which would make its result meaningless.
        txn.check_guards(deadline).await?;
        Ok(response)
    }
}
