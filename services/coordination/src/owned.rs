//! The list of what a session owns. `session::cleanup` removes the listed things after the session has ended.

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, RequestId, Row, Timestamp, keys};

use crate::rows::Rows;
use crate::{Name, Result, SessionId};

const LIST_PREFIX: &[u8] = b"session/owns/";
const KEY: u8 = 1;
const LOCK: u8 = 2;
const DOUBLE_BARRIER: u8 = 3;

/// Something that ends with a session.
pub(crate) enum Owned {
    /// The version of a key that was written in the same transaction as the row in the list. A later write without the
    /// session has another timestamp, and so detaches the key.
    Key(Key),
    /// A held lock or a place in its queue, with the candidate's id.
    Lock(Name, RequestId),
    DoubleBarrier(Name),
}

impl Owned {
    /// Returns the key of the row that lists this under `session`. The row's value is empty.
    pub(crate) fn key(&self, session: SessionId) -> Key {
        match self {
            Self::Key(key) => list_key(session, &[&[KEY], key.as_bytes()]),
            Self::Lock(name, id) => list_key(session, &[&[LOCK], &id.0, name.as_str().as_bytes()]),
            Self::DoubleBarrier(name) => list_key(session, &[&[DOUBLE_BARRIER], name.as_str().as_bytes()]),
        }
    }

    /// Adds this to the list of `session`. The transaction must also call `require_session`.
    pub(crate) async fn add_to(&self, session: SessionId, rows: &mut Rows<'_>) -> Result<()> {
        rows.write(self.key(session), Some(Bytes::new())).await
    }

    pub(crate) fn parse(suffix: &[u8]) -> Option<Self> {
        let name = |bytes| Name::new(str::from_utf8(bytes).ok()?).ok();
        match suffix.split_first()? {
            (&KEY, key) => Some(Self::Key(Key::new(key.to_vec()))),
            (&LOCK, rest) => {
                rest.split_first_chunk().and_then(|(id, rest)| Some(Self::Lock(name(rest)?, RequestId(*id))))
            }
            (&DOUBLE_BARRIER, rest) => name(rest).map(Self::DoubleBarrier),
            _ => None,
        }
    }
}

pub(crate) fn list_key(session: SessionId, suffix: &[&[u8]]) -> Key {
    keys::coordination(&[LIST_PREFIX, &session.0, &suffix.concat()])
}

/// Returns the span that lists what all sessions own.
#[must_use]
pub fn ownership_span() -> KeySpan {
    KeySpan::prefix(keys::coordination(&[LIST_PREFIX]))
}

/// Returns the key and timestamp of the version that a row of [`ownership_span`] attaches to a session, if any.
#[must_use]
pub fn owned_version(row: &Row) -> Option<(Key, Timestamp)> {
    owned_key(&row.key).map(|key| (key, row.timestamp))
}

/// Returns the application key that the key of a row of [`ownership_span`] names, if any.
pub(crate) fn owned_key(entry: &Key) -> Option<Key> {
    let suffix = entry.as_bytes().strip_prefix(ownership_span().start.as_bytes())?.get(size_of::<SessionId>()..)?;
    if let Owned::Key(key) = Owned::parse(suffix)? { Some(key) } else { None }
}
