//! The encoding of backup files. Later releases must be able to read it.
//!
//! ```text
//!  "FLOTILLA" │ CRC-32C of the rest (u32) │ format version (u8) │ payload length (u32) │ LZ4 block, with its length
//! ```
//!
//! Integers are big-endian. The payload of a data file is a list of [`Version`]s, and that of any other file is JSON.

use bytes::Bytes;
use flotilla_types::{Key, RecordError, RecordReader, RecordWriter, Timestamp};
use thiserror::Error;

const MAGIC: &[u8] = b"FLOTILLA";
const FORMAT_VERSION: u8 = 1;
/// LZ4 cannot compress by more than this factor.
const COMPRESSION_RATIO_MAX: usize = 255;
/// The encoded size of a version without its key and value, in bytes.
const VERSION_OVERHEAD: usize = 21;

/// The reason why a file cannot be used. It completes the sentence "the file ...".
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum Damage {
    #[error("is missing")]
    Missing,
    #[error("is truncated: it has {actual} of {expected} bytes")]
    Truncated { actual: u64, expected: u64 },
    #[error("is corrupt: its checksum does not match")]
    Checksum,
    #[error("is corrupt, or was written by a newer release: {0}")]
    Malformed(String),
}

impl From<RecordError> for Damage {
    fn from(error: RecordError) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// One MVCC version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) key: Key,
    pub(crate) timestamp: Timestamp,
    /// `None` for a deletion.
    pub(crate) value: Option<Bytes>,
}

impl Version {
    /// Returns the size in a data file before compression, in bytes.
    pub(crate) fn encoded_bytes(&self) -> usize {
        VERSION_OVERHEAD + self.key.as_bytes().len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Compresses `payload` and adds the header.
pub(super) fn pack(payload: &[u8]) -> Bytes {
    let length = u32::try_from(payload.len()).expect("a backup file holds a few megabytes");
    let body = RecordWriter::new(FORMAT_VERSION).u32(length).bytes(&lz4_flex::block::compress(payload)).finish();
    [MAGIC, &crc32c::crc32c(&body).to_be_bytes(), &body].concat().into()
}

/// Checks a file and returns its payload.
pub(super) fn unpack(file: &[u8]) -> Result<Bytes, Damage> {
    let (checksum, body) = file.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk).ok_or(Damage::Checksum)?;
    if crc32c::crc32c(body) != u32::from_be_bytes(*checksum) {
        return Err(Damage::Checksum);
    }
    let mut record = RecordReader::new("backup file", FORMAT_VERSION, body)?;
    let (length, block) = (record.u32()? as usize, record.bytes()?);
    record.end()?;
    let payload = lz4_flex::block::decompress(block, length.min(block.len() * COMPRESSION_RATIO_MAX));
    payload.map(Bytes::from).map_err(|error| Damage::Malformed(error.to_string()))
}

pub(super) fn encode_versions(versions: &[Version]) -> Vec<u8> {
    let bytes = size_of::<u64>() + versions.iter().map(Version::encoded_bytes).sum::<usize>();
    let mut record = RecordWriter::with_capacity(FORMAT_VERSION, bytes).u64(versions.len() as u64);
    for Version { key, timestamp, value } in versions {
        record = record.bytes(key.as_bytes()).timestamp(*timestamp).u8(value.is_some().into());
        record = record.bytes(value.as_deref().unwrap_or_default());
    }
    record.finish()
}

/// Decodes the payload of a data file. Keys and values are slices of it.
pub(super) fn decode_versions(payload: &Bytes) -> Result<Vec<Version>, Damage> {
    let mut record = RecordReader::new("backup data", FORMAT_VERSION, payload)?;
    let mut versions = Vec::new();
    for _ in 0..record.u64()? {
        let (key, timestamp) = (Key::new(payload.slice_ref(record.bytes()?)), record.timestamp()?);
        let (is_present, value) = (record.flag()?, payload.slice_ref(record.bytes()?));
        versions.push(Version { key, timestamp, value: is_present.then_some(value) });
    }
    record.end()?;
    Ok(versions)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Vec<Version> {
        let version = |wall, value| Version { key: Key::new("k"), timestamp: Timestamp { wall, logical: 7 }, value };
        vec![version(3, None), version(2, Some(Bytes::new())), version(1, Some(Bytes::from_static(b"v")))]
    }

    #[test]
    fn versions_survive_a_round_trip() {
        assert_eq!(decode_versions(&unpack(&pack(&encode_versions(&sample()))).unwrap()), Ok(sample()));
    }

    #[test]
    fn highly_compressible_payload_survives_a_round_trip() {
        let zeros = vec![0; 8 << 20];
        assert!(unpack(&pack(&zeros)).unwrap() == zeros);
    }

    #[test]
    fn every_truncation_and_every_flipped_bit_is_detected() {
        let file = pack(&encode_versions(&sample()));
        for bit in 0..file.len() * 8 {
            let mut damaged = file.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(unpack(&damaged), Err(Damage::Checksum), "bit {bit}");
            assert_eq!(unpack(&file[..bit / 8]), Err(Damage::Checksum), "{} bytes", bit / 8);
        }
    }
}
