//! The cryptographic hash functions.

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA384, SHA512, digest};

#[derive(Clone, Copy)]
pub(super) enum Hash {
    Md5,
    Sha1,
    Sha224,
    Sha256,
    Sha384,
    Sha512,
}

impl Hash {
    pub(super) fn of(self, data: &[u8]) -> Vec<u8> {
        let algorithm = match self {
            Self::Md5 => return <md5::Md5 as md5::Digest>::digest(data).to_vec(),
            Self::Sha224 => return <sha2::Sha224 as sha2::Digest>::digest(data).to_vec(),
            Self::Sha1 => &SHA1_FOR_LEGACY_USE_ONLY,
            Self::Sha256 => &SHA256,
            Self::Sha384 => &SHA384,
            Self::Sha512 => &SHA512,
        };
        digest(algorithm, data).as_ref().to_vec()
    }

    /// Returns the HMAC of RFC 2104. `ring` has none for MD5 and SHA-224.
    pub(super) fn hmac(self, data: &[u8], key: &[u8]) -> Vec<u8> {
        let block_bytes = if matches!(self, Self::Sha384 | Self::Sha512) { 128 } else { 64 };
        let mut key = if key.len() > block_bytes { self.of(key) } else { key.to_vec() };
        key.resize(block_bytes, 0);
        let keyed = |pad: u8, data: &[u8]| {
            let mut input: Vec<u8> = key.iter().map(|byte| byte ^ pad).collect();
            input.extend_from_slice(data);
            self.of(&input)
        };
        keyed(0x5c, &keyed(0x36, data))
    }
}
