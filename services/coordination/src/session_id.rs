//! The id of a session, to which errors, locks and barriers refer.

use std::fmt;

use flotilla_types::RequestId;

/// Identifies a session. It is the id of the request that created the session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub [u8; 16]);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        RequestId(self.0).fmt(f)
    }
}
