//! Encoding of the durable liveness records: the HLC upper bound, and one support record per peer store.

use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::log::HlcUpperBound;
use flotilla_types::{RecordError, RecordReader, RecordWriter, nanoseconds};

use super::state::SupportRecord;

const VERSION: u8 = 1;

/// Encodes the value of `MetaKey::HlcUpperBound`.
#[must_use]
pub fn encode_bound(bound: &HlcUpperBound) -> Bytes {
    RecordWriter::new(VERSION).timestamp(bound.bound).u64(nanoseconds(bound.support_duration)).finish().into()
}

/// Decodes the value of `MetaKey::HlcUpperBound`.
///
/// # Errors
/// The record is corrupt or has an unknown version.
pub fn decode_bound(bytes: &[u8]) -> Result<HlcUpperBound, RecordError> {
    let mut record = RecordReader::new("clock bound", VERSION, bytes)?;
    let bound = HlcUpperBound { bound: record.timestamp()?, support_duration: Duration::from_nanos(record.u64()?) };
    record.end()?;
    Ok(bound)
}

/// Encodes the value of `MetaKey::Support`.
#[must_use]
pub fn encode_support(support: &SupportRecord) -> Bytes {
    let record = RecordWriter::new(VERSION).u64(support.epoch).u8(u8::from(support.active));
    record.u64(nanoseconds(support.support_duration)).finish().into()
}

/// Decodes the value of `MetaKey::Support`.
///
/// # Errors
/// The record is corrupt or has an unknown version.
pub fn decode_support(bytes: &[u8]) -> Result<SupportRecord, RecordError> {
    let mut record = RecordReader::new("support record", VERSION, bytes)?;
    let support = SupportRecord {
        epoch: record.u64()?,
        active: record.flag()?,
        support_duration: Duration::from_nanos(record.u64()?),
    };
    record.end()?;
    Ok(support)
}
