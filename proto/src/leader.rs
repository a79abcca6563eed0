//! Who leads a range, told beside the answer to a single call: streams have a field for it.

use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::v1::RangeLeader;

/// The name under which it travels.
const NAME: &str = "flotilla-leader-bin";
/// A longer one stays untold: clients bound the headers of an answer, and the range's two keys alone may be larger than that.
const BYTES_MAX: usize = 1 << 10;

impl RangeLeader {
    /// Puts it into the metadata of an answer, if it is short.
    pub fn write_to(&self, metadata: &mut MetadataMap) {
        if self.encoded_len() <= BYTES_MAX {
            let mut value = MetadataValue::from_bytes(&self.encode_to_vec());
            // Each range has its own: a connection would remember them all, and compare each answer's with them.
            value.set_sensitive(true);
            metadata.insert_bin(NAME, value);
        }
    }

    /// Takes it from there. It is a hint, so one that cannot be read is none.
    #[must_use]
    pub fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        Self::decode(metadata.get_bin(NAME)?.to_bytes().ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_told_is_understood() {
        let leader = RangeLeader { start: "a".into(), end: Some("b".into()), address: "n2:26257".to_owned() };
        let mut metadata = MetadataMap::new();
        assert_eq!(RangeLeader::from_metadata(&metadata), None);
        leader.write_to(&mut metadata);
        assert_eq!(RangeLeader::from_metadata(&metadata), Some(leader));
    }

    #[test]
    fn one_whose_keys_would_make_the_headers_too_large_stays_untold() {
        let key = vec![b'k'; 16 << 10];
        let leader = RangeLeader { start: key.clone().into(), end: Some(key.into()), address: "n2:26257".to_owned() };
        let mut metadata = MetadataMap::new();
        leader.write_to(&mut metadata);
        assert!(metadata.is_empty());
    }
}
