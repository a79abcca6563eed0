//! The names of locks, groups, barriers, queues and topics, and the keys of their rows.

use std::fmt;
use std::sync::Arc;

use flotilla_types::{Key, keys};

use crate::{CoordinationError, Result};

const NAME_BYTES_MAX: usize = 512;

/// A valid name: 1 to 512 bytes of UTF-8 without control characters. Each kind of object has its own namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(Arc<str>);

impl Name {
    /// Validates a name.
    ///
    /// # Errors
    /// Returns `Invalid` if it is empty, too long, or contains a control character.
    pub fn new(name: &str) -> Result<Self> {
        if (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control) {
            return Ok(Self(name.into()));
        }
        let start: String = name.chars().take(64).collect();
        Err(CoordinationError::Invalid(format!(
            "{start:?} is not a valid name: use 1 to {NAME_BYTES_MAX} bytes without control characters"
        )))
    }

    /// Returns the name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the key `KIND/NAME\0SUFFIX`. The terminator keeps the rows of different names apart.
    pub(crate) fn key(&self, kind: &str, suffix: &[&[u8]]) -> Key {
        keys::coordination(&[kind.as_bytes(), b"/", self.0.as_bytes(), b"\0", &suffix.concat()])
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Splits a key that [`Name::key`] has built into its kind, its name and its suffix.
pub(crate) fn split_key(key: &Key) -> Option<(&str, Name, &[u8])> {
    let body = key.as_bytes().strip_prefix(keys::COORDINATION.as_bytes())?;
    let end = body.iter().position(|byte| *byte == 0)?;
    let (kind, name) = str::from_utf8(&body[..end]).ok()?.split_once('/')?;
    Some((kind, Name::new(name).ok()?, &body[end + 1..]))
}

/// Returns the last `N` bytes of a key that ends in a field of that size.
pub(crate) fn key_suffix<const N: usize>(key: &Key) -> Result<[u8; N]> {
    key.as_bytes().last_chunk().copied().ok_or_else(|| CoordinationError::Corrupt(key.clone()))
}
