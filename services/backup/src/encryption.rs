//! Authenticated encryption of backup files (docs/design/backup.md, "Encryption").
//!
//! ```text
//!  key id (8 bytes) │ salt (32 bytes) │ AES-256-GCM ciphertext │ tag (16 bytes)
//! ```
//!
//! Each file has a key of its own, which HKDF-SHA256 derives from the operator's key and a random salt. The file's path
//! is the associated data, so a file is valid only where it was written. Later releases must be able to read this.

use std::fmt;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use thiserror::Error;

const KEY_BYTES: usize = 32;
const ID_BYTES: usize = 8;
const SALT_BYTES: usize = 32;
/// The HKDF labels, which make the two kinds of output independent.
const ID_LABEL: &[&[u8]] = &[b"flotilla backup key id"];
const FILE_LABEL: &[&[u8]] = &[b"flotilla backup file key"];

/// The fingerprint of a [`BackupKey`]. It is not secret, and tells a wrong key from a modified file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyId(pub u64);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The reason why a file cannot be decrypted. It completes the sentence "the file ...".
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum DecryptError {
    #[error("is encrypted with key {file}, but the key file holds key {given}")]
    OtherKey { file: KeyId, given: KeyId },
    #[error("fails authentication: it was modified, or is a copy of another file")]
    NotAuthentic,
}

/// The 256-bit key that encrypts a collection of backups. It cannot be printed or serialized.
pub struct BackupKey {
    secret: [u8; KEY_BYTES],
    id: KeyId,
}

impl BackupKey {
    /// Parses the content of a key file: 64 hexadecimal digits, with optional white space around them. Returns `None`
    /// for anything else. A passphrase is not accepted, because HKDF does not slow down guessing.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let digits = Some(text.trim_ascii()).filter(|digits| digits.len() == 2 * KEY_BYTES)?;
        let mut secret = [0; KEY_BYTES];
        for (position, digit) in digits.iter().enumerate() {
            secret[position / 2] = (secret[position / 2] << 4) | char::from(*digit).to_digit(16)? as u8;
        }
        let (material, mut hash) = (Salt::new(HKDF_SHA256, &[]).extract(&secret), [0; 32]);
        material.expand(ID_LABEL, HKDF_SHA256).and_then(|output| output.fill(&mut hash)).ok()?;
        Some(Self { secret, id: KeyId(u64::from_be_bytes(*hash.first_chunk()?)) })
    }

    pub(crate) const fn id(&self) -> KeyId {
        self.id
    }

    /// Returns the key and the nonce of one file. The nonce can be constant, because the key encrypts nothing else.
    fn file_key(&self, salt: &[u8; SALT_BYTES]) -> (LessSafeKey, Nonce) {
        let material = Salt::new(HKDF_SHA256, salt).extract(&self.secret);
        let key = material.expand(FILE_LABEL, &AES_256_GCM).expect("HKDF can produce 32 bytes");
        (LessSafeKey::new(UnboundKey::from(key)), Nonce::assume_unique_for_key([0; NONCE_LEN]))
    }

    /// Encrypts the file at `path`. `salt` must be random, and must never be used again.
    pub(crate) fn encrypt(&self, salt: &[u8; SALT_BYTES], path: &str, plaintext: &[u8]) -> Vec<u8> {
        let mut file = Vec::with_capacity(ID_BYTES + SALT_BYTES + plaintext.len() + AES_256_GCM.tag_len());
        file.extend_from_slice(&self.id.0.to_be_bytes());
        file.extend_from_slice(salt);
        file.extend_from_slice(plaintext);
        let (key, nonce) = self.file_key(salt);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(path), &mut file[ID_BYTES + SALT_BYTES..]);
        file.extend_from_slice(tag.expect("a backup file holds a few megabytes").as_ref());
        file
    }

    /// Authenticates and decrypts the file at `path`.
    pub(crate) fn decrypt(&self, path: &str, file: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let (id, rest) = file.split_first_chunk::<ID_BYTES>().ok_or(DecryptError::NotAuthentic)?;
        let (salt, ciphertext) = rest.split_first_chunk::<SALT_BYTES>().ok_or(DecryptError::NotAuthentic)?;
        let id = KeyId(u64::from_be_bytes(*id));
        if id != self.id {
            return Err(DecryptError::OtherKey { file: id, given: self.id });
        }
        let ((key, nonce), mut buffer) = (self.file_key(salt), ciphertext.to_vec());
        let opened = key.open_in_place(nonce, Aad::from(path), &mut buffer);
        let length = opened.map_err(|_| DecryptError::NotAuthentic)?.len();
        buffer.truncate(length);
        Ok(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191A1B1C1D1E1F\n";

    fn key() -> BackupKey {
        BackupKey::parse(KEY.as_bytes()).unwrap()
    }

    /// The expected values were computed with the Python package `cryptography`.
    #[test]
    fn format_matches_another_implementation() {
        let file = key().encrypt(&[7; SALT_BYTES], "LATEST", b"payload");
        let (header, ciphertext) = file.split_at(ID_BYTES + SALT_BYTES);
        assert_eq!(header, [&0x5f9e_6446_4917_0788_u64.to_be_bytes()[..], &[7; SALT_BYTES]].concat());
        let ciphertext: Vec<_> = ciphertext.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(ciphertext.concat(), "3085c7cd548ed27ef7857457d3c0accebdc5b770f8a075");
        assert_eq!(key().decrypt("LATEST", &file).unwrap(), b"payload");
    }

    #[test]
    fn every_change_of_content_path_or_key_is_detected() {
        let (key, other) = (key(), BackupKey::parse(&[b'f'; 64]).unwrap());
        let file = key.encrypt(&[7; SALT_BYTES], "a", b"payload");
        for bit in 0..file.len() * 8 {
            let mut changed = file.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(key.decrypt("a", &changed).is_err() && key.decrypt("a", &file[..bit / 8]).is_err(), "bit {bit}");
        }
        assert_eq!(key.decrypt("b", &file), Err(DecryptError::NotAuthentic));
        assert_eq!(other.decrypt("a", &file), Err(DecryptError::OtherKey { file: key.id, given: other.id }));
    }

    #[test]
    fn only_64_hexadecimal_digits_are_a_key() {
        for text in ["", "a passphrase", &"0".repeat(63), &"0".repeat(65), &"g".repeat(64), &"+1".repeat(32)] {
            assert!(BackupKey::parse(text.as_bytes()).is_none(), "{text}");
        }
    }
}
