//! The encoding of backup files. Later releases must be able to read it.
//!
//! ```text
//!  "FLOTILLA" │ CRC-32C of the rest (u32) │ format version (u8) │ payload length (u32) │ LZ4 block, with its length
//! ```
//!
//! Integers are big-endian. The payload of a data file is a list of [`Version`]s, and that of any other file is JSON.
//!
//! An encrypted file wraps such a file. Its own checksum tells an accident from tampering and from a wrong key.
//!
//! ```text
//!  "FLOTENC1" │ CRC-32C of the rest (u32) │ the encrypted file (encryption.rs)
//! ```

use bytes::Bytes;
use flotilla_types::{Change, Key, RecordError, RecordReader, RecordWriter, Row, Timestamp};
use thiserror::Error;

use crate::encryption::{BackupKey, DecryptError};

const MAGIC: &[u8] = b"FLOTILLA";
const ENCRYPTED_MAGIC: &[u8] = b"FLOTENC1";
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
    #[error("is corrupt, or was written by another release: {0}")]
    Malformed(String),
    #[error("belongs to another collection of backups")]
    Foreign,
    #[error("is encrypted")]
    Encrypted,
    #[error("is not encrypted")]
    NotEncrypted,
    #[error(transparent)]
    Decrypt(#[from] DecryptError),
}

impl Damage {
    /// Returns whether the file may be an intact one of another collection.
    pub(super) const fn is_foreign(&self) -> bool {
        matches!(
            self,
            Self::Foreign | Self::Encrypted | Self::NotEncrypted | Self::Decrypt(DecryptError::OtherKey { .. })
        )
    }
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

impl From<Change> for Version {
    fn from(Change { key, value, timestamp, .. }: Change) -> Self {
        Self { key, timestamp, value }
    }
}

impl From<Row> for Version {
    fn from(Row { key, value, timestamp }: Row) -> Self {
        Self { key, timestamp, value: Some(value) }
    }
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
    add_header(MAGIC, &body)
}

/// Encrypts the result of [`pack`] for `path`. `salt` must be random.
pub(super) fn encrypt(key: &BackupKey, salt: &[u8; 32], path: &str, packed: &[u8]) -> Bytes {
    add_header(ENCRYPTED_MAGIC, &key.encrypt(salt, path, packed))
}

fn add_header(magic: &[u8], body: &[u8]) -> Bytes {
    [magic, &crc32c::crc32c(body).to_be_bytes(), body].concat().into()
}

fn checked_body<'a>(magic: &[u8], file: &'a [u8]) -> Result<&'a [u8], Damage> {
    let (checksum, body) = file.strip_prefix(magic).and_then(<[u8]>::split_first_chunk).ok_or(Damage::Checksum)?;
    if crc32c::crc32c(body) == u32::from_be_bytes(*checksum) { Ok(body) } else { Err(Damage::Checksum) }
}

/// Checks the file at `path` and returns its payload. The caller's `key` decides whether the file must be encrypted:
/// if the file decided, anybody with write access could substitute one that is not.
pub(super) fn decode(key: Option<&BackupKey>, path: &str, file: &[u8]) -> Result<Bytes, Damage> {
    match key {
        None if file.starts_with(ENCRYPTED_MAGIC) => Err(Damage::Encrypted),
        None => unpack(file),
        Some(_) if file.starts_with(MAGIC) => Err(Damage::NotEncrypted),
        Some(key) => unpack(&key.decrypt(path, checked_body(ENCRYPTED_MAGIC, file)?)?),
    }
}

fn unpack(file: &[u8]) -> Result<Bytes, Damage> {
    let body = checked_body(MAGIC, file)?;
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
