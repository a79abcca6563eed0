//! The binary encoding of stored records: a version byte followed by fixed-size or length-prefixed fields. Integers are
//! big-endian. Fields carry no tags, so they must be read in the order in which they were written.

use thiserror::Error;

use crate::Timestamp;

/// A record could not be decoded. In replicated state this error stops the replica; the record is never skipped.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot decode {record} record: {reason}")]
pub struct RecordError {
    record: &'static str,
    reason: &'static str,
}

/// Default buffer capacity after the version byte. Most records fit.
const DEFAULT_CAPACITY: usize = 63;

/// Encodes a record field by field.
#[derive(Debug)]
pub struct RecordWriter(Vec<u8>);

impl RecordWriter {
    /// Starts a record with the given version byte.
    #[must_use]
    pub fn new(version: u8) -> Self {
        Self::with_capacity(version, DEFAULT_CAPACITY)
    }

    /// Starts a record and reserves space for `bytes` bytes after the version byte. An exact size avoids reallocation,
    /// and lets the result be converted to `Bytes` without another allocation.
    #[must_use]
    pub fn with_capacity(version: u8, bytes: usize) -> Self {
        let mut record = Vec::with_capacity(1 + bytes);
        record.push(version);
        Self(record)
    }

    /// Appends a byte.
    #[must_use]
    pub fn u8(mut self, value: u8) -> Self {
        self.0.push(value);
        self
    }

    /// Appends a big-endian `u32`.
    #[must_use]
    pub fn u32(mut self, value: u32) -> Self {
        self.0.extend_from_slice(&value.to_be_bytes());
        self
    }

    /// Appends a big-endian `u64`.
    #[must_use]
    pub fn u64(mut self, value: u64) -> Self {
        self.0.extend_from_slice(&value.to_be_bytes());
        self
    }

    /// Appends a timestamp: 8 bytes of wall time and 4 bytes of logical counter.
    #[must_use]
    pub fn timestamp(self, value: Timestamp) -> Self {
        self.u64(value.wall).u32(value.logical)
    }

    /// Appends a byte string, prefixed with its length as a `u32`.
    #[must_use]
    pub fn bytes(self, value: &[u8]) -> Self {
        let mut record = self.u32(u32::try_from(value.len()).unwrap_or(u32::MAX));
        record.0.extend_from_slice(value);
        record
    }

    /// Appends a number with one byte for each seven bits, lowest first (LEB128).
    #[must_use]
    pub(crate) fn varint(mut self, mut value: u64) -> Self {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
        self
    }

    /// Returns the number of bytes that [`Self::varint`] appends.
    pub(crate) const fn varint_size(value: u64) -> usize {
        (value | 1).ilog2() as usize / 7 + 1
    }

    /// Appends a timestamp as its distance from `base`, which takes two bytes if their wall times are equal.
    #[must_use]
    pub(crate) fn timestamp_near(self, value: Timestamp, base: Timestamp) -> Self {
        self.varint(zigzag(value.wall.wrapping_sub(base.wall))).varint(value.logical.into())
    }

    /// Returns the number of bytes that [`Self::timestamp_near`] appends.
    pub(crate) fn timestamp_near_size(value: Timestamp, base: Timestamp) -> usize {
        Self::varint_size(zigzag(value.wall.wrapping_sub(base.wall))) + Self::varint_size(value.logical.into())
    }

    /// Appends a byte string or its absence, with a prefix of one byte for each seven bits of its length. Use this for
    /// lists of many short strings.
    #[must_use]
    pub fn compact(self, value: Option<&[u8]>) -> Self {
        let mut record = self.varint(value.map_or(0, |value| value.len() as u64 + 1));
        record.0.extend_from_slice(value.unwrap_or_default());
        record
    }

    /// Returns the number of bytes that [`Self::compact`] appends.
    #[must_use]
    pub fn compact_size(value: Option<&[u8]>) -> usize {
        value.map_or(1, |value| Self::varint_size(value.len() as u64 + 1) + value.len())
    }

    /// Returns the encoded record.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        self.0
    }
}

/// Maps a difference in two's complement to a number that is small if the difference is close to zero.
const fn zigzag(difference: u64) -> u64 {
    (difference << 1) ^ (difference >> 63).wrapping_neg()
}

/// Decodes a record written by [`RecordWriter`], field by field.
#[derive(Debug)]
pub struct RecordReader<'a> {
    record: &'static str,
    rest: &'a [u8],
}

impl<'a> RecordReader<'a> {
    /// Starts decoding `bytes`. `record` names the kind of record in error messages.
    ///
    /// # Errors
    /// Fails if `bytes` is empty or does not start with `version`.
    pub fn new(record: &'static str, version: u8, bytes: &'a [u8]) -> Result<Self, RecordError> {
        match bytes.split_first() {
            Some((found, rest)) if *found == version => Ok(Self { record, rest }),
            Some(_) => Err(RecordError { record, reason: "unsupported format version" }),
            None => Err(RecordError { record, reason: "the record is empty" }),
        }
    }

    /// Rejects the record as corrupt, for the given reason.
    ///
    /// # Errors
    /// Always returns an error.
    pub fn reject<T>(&self, reason: &'static str) -> Result<T, RecordError> {
        Err(RecordError { record: self.record, reason })
    }

    fn chunk<const N: usize>(&mut self) -> Result<[u8; N], RecordError> {
        let Some((chunk, rest)) = self.rest.split_first_chunk::<N>() else {
            return self.reject("the record is truncated");
        };
        self.rest = rest;
        Ok(*chunk)
    }

    /// Reads a byte.
    ///
    /// # Errors
    /// Fails if the record is truncated.
    pub fn u8(&mut self) -> Result<u8, RecordError> {
        Ok(self.chunk::<1>()?[0])
    }

    /// Reads a big-endian `u32`.
    ///
    /// # Errors
    /// Fails if the record is truncated.
    pub fn u32(&mut self) -> Result<u32, RecordError> {
        Ok(u32::from_be_bytes(self.chunk()?))
    }

    /// Reads a big-endian `u64`.
    ///
    /// # Errors
    /// Fails if the record is truncated.
    pub fn u64(&mut self) -> Result<u64, RecordError> {
        Ok(u64::from_be_bytes(self.chunk()?))
    }

    /// Reads a boolean encoded as one byte.
    ///
    /// # Errors
    /// Fails if the record is truncated, or if the byte is neither 0 nor 1.
    pub fn flag(&mut self) -> Result<bool, RecordError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => self.reject("a flag is neither 0 nor 1"),
        }
    }

    /// Reads a timestamp.
    ///
    /// # Errors
    /// Fails if the record is truncated.
    pub fn timestamp(&mut self) -> Result<Timestamp, RecordError> {
        Ok(Timestamp { wall: self.u64()?, logical: self.u32()? })
    }

    /// Reads a length-prefixed byte string.
    ///
    /// # Errors
    /// Fails if the record is truncated.
    pub fn bytes(&mut self) -> Result<&'a [u8], RecordError> {
        let length = self.u32()? as usize;
        self.take(length)
    }

    /// Reads what [`RecordWriter::compact`] has written.
    ///
    /// # Errors
    /// Fails if the record is truncated, or if the length is not in its shortest form.
    pub fn compact(&mut self) -> Result<Option<&'a [u8]>, RecordError> {
        self.varint_u32()?.checked_sub(1).map(|length| self.take(length as usize)).transpose()
    }

    /// Reads what [`RecordWriter::varint`] has written. Only the shortest form is accepted.
    pub(crate) fn varint(&mut self) -> Result<u64, RecordError> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            if (byte == 0 && shift > 0) || (byte > 1 && shift == 63) {
                break;
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        self.reject("a number is malformed")
    }

    pub(crate) fn varint_u32(&mut self) -> Result<u32, RecordError> {
        u32::try_from(self.varint()?).or_else(|_| self.reject("a number is too large"))
    }

    /// Reads what [`RecordWriter::timestamp_near`] has written with the same `base`.
    pub(crate) fn timestamp_near(&mut self, base: Timestamp) -> Result<Timestamp, RecordError> {
        let distance = self.varint()?;
        let wall = base.wall.wrapping_add((distance >> 1) ^ (distance & 1).wrapping_neg());
        Ok(Timestamp { wall, logical: self.varint_u32()? })
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], RecordError> {
        let Some((bytes, rest)) = self.rest.split_at_checked(length) else {
            return self.reject("the record is truncated");
        };
        self.rest = rest;
        Ok(bytes)
    }

    /// Checks that the entire record has been read.
    ///
    /// # Errors
    /// Fails if there are trailing bytes.
    pub fn end(self) -> Result<(), RecordError> {
        if self.rest.is_empty() { Ok(()) } else { self.reject("unexpected trailing bytes") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_timestamps_round_trip_at_any_distance() {
        let walls = [0, 1, 63, 64, 1 << 40, (1 << 63) - 1, 1 << 63, u64::MAX];
        for (wall, base) in walls.into_iter().flat_map(|wall| walls.map(|base| (wall, Timestamp::from_wall(base)))) {
            let value = Timestamp { wall, logical: wall as u32 };
            let record = RecordWriter::new(1).timestamp_near(value, base).finish();
            assert_eq!(record.len(), 1 + RecordWriter::timestamp_near_size(value, base));
            assert_eq!(RecordReader::new("test", 1, &record).unwrap().timestamp_near(base), Ok(value));
        }
        let too_large = [&[1][..], &[0xff; 9][..], &[2][..]].concat();
        for malformed in [&[1, 0x80, 0][..], &too_large[..]] {
            assert!(RecordReader::new("test", 1, malformed).unwrap().varint().is_err());
        }
    }

    #[test]
    fn compact_strings_round_trip_and_have_the_announced_size() {
        let bytes = vec![7; 20_000];
        let values = [0, 1, 126, 127, 128, 16_382, 16_383, 20_000].map(|length| Some(&bytes[..length]));
        for value in values.into_iter().chain([None]) {
            let record = RecordWriter::new(1).compact(value).finish();
            assert_eq!(record.len(), 1 + RecordWriter::compact_size(value));
            assert_eq!(RecordReader::new("test", 1, &record).unwrap().compact(), Ok(value));
        }
    }
}
