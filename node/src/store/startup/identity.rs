//! The identity record of a store. The `IDENT` file, the log and the engine each hold a copy, and all three must match,
//! so a directory assembled from parts of two stores does not start.

use bytes::Bytes;
use flotilla_types::{ClusterId, RecordError, RecordReader, RecordWriter, StoreId, StoreUuid};

const VERSION: u8 = 1;

/// The immutable identity of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster to which the store belongs.
    pub cluster: ClusterId,
    /// The random id of the store's directory.
    pub uuid: StoreUuid,
    /// The store's id within the cluster.
    pub store: StoreId,
}

impl Identity {
    /// Encodes the record, followed by its CRC32C.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::new(VERSION).bytes(&self.cluster.0).bytes(&self.uuid.0).u64(self.store.0);
        let mut bytes = record.finish();
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_be_bytes());
        bytes.into()
    }

    /// Decodes a record written by [`Identity::encode`].
    ///
    /// # Errors
    /// The record is corrupt or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let (body, crc) = bytes.split_last_chunk::<4>().unwrap_or((&[], &[0; 4]));
        let mut record = RecordReader::new("identity", VERSION, body)?;
        if crc32c::crc32c(body).to_be_bytes() != *crc {
            return record.reject("checksum mismatch");
        }
        let (cluster, uuid) = (record.bytes()?, record.bytes()?);
        let (Ok(cluster), Ok(uuid)) = (ClusterId::try_from(cluster), StoreUuid::try_from(uuid)) else {
            return record.reject("the cluster id or store UUID has the wrong length");
        };
        let store = StoreId(record.u64()?);
        record.end()?;
        Ok(Self { cluster, uuid, store })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_round_trips_and_corruption_is_detected() {
        let identity = Identity { cluster: ClusterId([7; 16]), uuid: StoreUuid([9; 16]), store: StoreId(3) };
        let bytes = identity.encode();
        assert_eq!(Identity::decode(&bytes), Ok(identity));
        for at in 0..bytes.len() {
            let mut flipped = bytes.to_vec();
            flipped[at] ^= 1;
            assert!(Identity::decode(&flipped).is_err(), "byte {at}");
            assert!(Identity::decode(&bytes[..at]).is_err(), "truncated at {at}");
        }
    }
}
