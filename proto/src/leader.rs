//! Leader hints in the response metadata of unary RPCs and scans. `Kv.Stream` has them in `StreamResponse.leaders`.

use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::v1::RangeLeader;

/// The metadata key of the hint.
const METADATA_KEY: &str = "flotilla-leader-bin";
/// Maximum encoded size of a hint. Clients limit the size of response headers, and a range's two boundary keys alone
/// can exceed that limit.
const BYTES_MAX: usize = 1 << 10;

impl RangeLeader {
    /// Adds the hint to response metadata. Does nothing if the encoded hint exceeds 1 KiB.
    pub fn write_to(&self, metadata: &mut MetadataMap) {
        if self.encoded_len() <= BYTES_MAX {
            let mut value = MetadataValue::from_bytes(&self.encode_to_vec());
            // Keep the value out of the HPACK dynamic table. It differs per range, so the connection would store many
            // of them and search them for every response.
            value.set_sensitive(true);
            metadata.insert_bin(METADATA_KEY, value);
        }
    }

    /// Reads the hint from response metadata. Returns `None` if it is missing or malformed.
    #[must_use]
    pub fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        Self::decode(metadata.get_bin(METADATA_KEY)?.to_bytes().ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_round_trips_through_metadata() {
        let leader = RangeLeader { start: "a".into(), end: Some("b".into()), address: "n2:26257".to_owned() };
        let mut metadata = MetadataMap::new();
        assert_eq!(RangeLeader::from_metadata(&metadata), None);
        leader.write_to(&mut metadata);
        assert_eq!(RangeLeader::from_metadata(&metadata), Some(leader));
    }

    #[test]
    fn oversized_hint_is_omitted() {
        let key = vec![b'k'; 16 << 10];
        let leader = RangeLeader { start: key.clone().into(), end: Some(key.into()), address: "n2:26257".to_owned() };
        let mut metadata = MetadataMap::new();
        leader.write_to(&mut metadata);
        assert!(metadata.is_empty());
    }
}
