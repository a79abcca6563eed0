//! The durable records of store liveness: the clock's bound, and one row per supported store.

use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::log::HlcUpperBound;
use flotilla_types::{RecordError, RecordReader, RecordWriter, nanoseconds};

use super::state::SupportRecord;

const VERSION: u8 = 1;

/// Writes `MetaKey::HlcUpperBound`.
#[must_use]
pub fn encode_bound(bound: &HlcUpperBound) -> Bytes {
    RecordWriter::new(VERSION).timestamp(bound.bound).u64(nanoseconds(bound.support_duration)).finish().into()
}

/// Reads `MetaKey::HlcUpperBound`.
///
/// # Errors
/// It is damaged or of another version.
pub fn decode_bound(bytes: &[u8]) -> Result<HlcUpperBound, RecordError> {
    let mut record = RecordReader::new("clock bound", VERSION, bytes)?;
    let bound = HlcUpperBound { bound: record.timestamp()?, support_duration: Duration::from_nanos(record.u64()?) };
    record.end()?;
    Ok(bound)
}

/// Writes `MetaKey::Support`.
#[must_use]
pub fn encode_support(row: &SupportRecord) -> Bytes {
    let record = RecordWriter::new(VERSION).u64(row.epoch).u8(u8::from(row.active));
    record.u64(nanoseconds(row.support)).finish().into()
}

/// Reads `MetaKey::Support`.
///
/// # Errors
/// It is damaged or of another version.
pub fn decode_support(bytes: &[u8]) -> Result<SupportRecord, RecordError> {
    let mut record = RecordReader::new("support row", VERSION, bytes)?;
    let row =
        SupportRecord { epoch: record.u64()?, active: record.flag()?, support: Duration::from_nanos(record.u64()?) };
    record.end()?;
    Ok(row)
}
