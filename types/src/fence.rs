//! Fences: conditions that make a commit depend on a lock that is still held (Kleppmann, "How to do distributed
//! locking", 2016; the sequencers of Chubby).

use crate::{Key, Timestamp, keys};

/// Requires that a key still has the value that was written at `token` when a transaction commits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fence {
    /// A key that is overwritten or deleted when the right to commit ends.
    pub key: Key,
    /// The timestamp of the version that granted the right.
    pub token: Timestamp,
}

impl Fence {
    /// Maximum number of fences that a client may attach to one write or transaction.
    pub const COUNT_MAX: usize = 16;

    /// Returns the fence for the acquisition of the lock or election `name` that has the fencing token `token`.
    #[must_use]
    pub fn of_lock(name: &str, token: Timestamp) -> Self {
        Self { key: keys::lock_holder(name), token }
    }

    /// Splits the text form `NAME@TOKEN` into a lock's name and a fencing token.
    ///
    /// # Errors
    /// Returns a message for the user if the text has another form.
    pub fn parse(text: &str) -> Result<(&str, Timestamp), String> {
        let parts = text.rsplit_once('@').filter(|(name, _)| !name.is_empty());
        parts.and_then(|(name, token)| Some((name, token.parse().ok()?))).ok_or_else(|| {
            format!("'{text}' is not a fence: expected NAME@TOKEN, such as deploy@1790000000.000000000,0")
        })
    }
}
