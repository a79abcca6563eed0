//! Decodes the messages of a client.
//!
//! pgwire's decoders are not used, because they panic on truncated messages and replace invalid UTF-8 silently.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes, BytesMut};
use flotilla_sql_lite::{Format, SqlError, SqlState, StatementRef};
use smallvec::SmallVec;

/// Maximum size of a message before and after authentication, in bytes.
pub(super) const STARTUP_BYTES_MAX: usize = 10_000;
pub(super) const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// Takes the place of the protocol version in a `CancelRequest`.
const CANCEL_CODE: (u16, u16) = (1234, 5678);

/// The first message of a connection.
pub(super) enum Startup {
    Connect { minor_version: u16, parameters: BTreeMap<String, String> },
    Cancel { process_id: i32, secret: i32 },
}

/// A message whose body has not been decoded yet. A malformed body then fails only that message.
pub(super) struct Frame {
    pub(super) tag: u8,
    pub(super) body: Bytes,
}

/// The messages that run or describe statements.
pub(super) enum Request<'a> {
    Query(&'a str),
    Parse { name: &'a str, sql: &'a str, types: Vec<u32> },
    Bind { portal: &'a str, statement: &'a str, formats: Formats, values: Values, results: Formats },
    Describe(Target<'a>),
    Execute { portal: &'a str, rows_max: usize },
    Close(Target<'a>),
}

type Formats = SmallVec<Format, 8>;
type Values = SmallVec<Option<Bytes>, 2>;

impl Request<'_> {
    /// Returns the statement that the request prepares, describes or runs.
    pub(super) fn statement(&self) -> Option<StatementRef<'_>> {
        Some(match self {
            Self::Query(sql) | Self::Parse { sql, .. } => StatementRef::Text(sql),
            Self::Bind { statement, .. } | Self::Describe(Target::Statement(statement)) => {
                StatementRef::Prepared(statement)
            }
            Self::Execute { portal, .. } | Self::Describe(Target::Portal(portal)) => StatementRef::Portal(portal),
            Self::Close(_) => return None,
        })
    }
}

pub(super) enum Target<'a> {
    Statement(&'a str),
    Portal(&'a str),
}

/// The type bytes of the messages that the connection handles without decoding them.
pub(super) mod tag {
    pub(in crate::pg) const COPY_DATA: u8 = b'd';
    pub(in crate::pg) const COPY_DONE: u8 = b'c';
    pub(in crate::pg) const COPY_FAIL: u8 = b'f';
    pub(in crate::pg) const FLUSH: u8 = b'H';
    pub(in crate::pg) const FUNCTION_CALL: u8 = b'F';
    pub(in crate::pg) const PARSE: u8 = b'P';
    pub(in crate::pg) const PASSWORD: u8 = b'p';
    pub(in crate::pg) const QUERY: u8 = b'Q';
    pub(in crate::pg) const SYNC: u8 = b'S';
    pub(in crate::pg) const TERMINATE: u8 = b'X';
    /// `Parse`, `Bind`, `Describe`, `Execute` and `Close`.
    pub(in crate::pg) const EXTENDED: &[u8] = b"PBDEC";
}

pub(super) fn violation(message: impl Into<String>) -> SqlError {
    SqlError::new(SqlState::PROTOCOL_VIOLATION, message)
}

/// Returns the size of the next message in `buffer`, once its length has arrived. A startup message is not `tagged`
/// with a type byte.
pub(super) fn frame_bytes(buffer: &[u8], tagged: bool, bytes_max: usize) -> Result<Option<usize>, SqlError> {
    let offset = usize::from(tagged);
    let Some(mut length) = buffer.get(offset..offset + 4) else { return Ok(None) };
    let length = length.get_u32() as usize;
    if !(4..=bytes_max).contains(&length) {
        return Err(violation(format!("invalid message length {length}: the limit is {bytes_max} bytes")));
    }
    Ok(Some(offset + length))
}

/// Removes the next message from `buffer`, if it is complete.
pub(super) fn split_frame(buffer: &mut BytesMut, tagged: bool, bytes_max: usize) -> Result<Option<Frame>, SqlError> {
    let Some(bytes) = frame_bytes(buffer, tagged, bytes_max)?.filter(|bytes| *bytes <= buffer.len()) else {
        return Ok(None);
    };
    let message = buffer.split_to(bytes).freeze();
    Ok(Some(Frame { tag: message[0], body: message.slice(usize::from(tagged) + 4..) }))
}

impl Frame {
    pub(super) fn into_startup(self) -> Result<Startup, SqlError> {
        let mut body = Body(&self.body);
        let version = (body.u16()?, body.u16()?);
        if version == CANCEL_CODE {
            return Ok(Startup::Cancel { process_id: body.i32()?, secret: body.i32()? });
        }
        let (3, minor_version) = version else {
            let message = format!("unsupported frontend protocol {}.{}: server supports 3.0", version.0, version.1);
            return Err(SqlError::new(SqlState::FEATURE_NOT_SUPPORTED, message));
        };
        let mut parameters = BTreeMap::new();
        loop {
            match body.string()? {
                "" => return body.finish(Startup::Connect { minor_version, parameters }),
                name => parameters.insert(name.to_owned(), body.string()?.to_owned()),
            };
        }
    }

    /// Decodes a `SASLInitialResponse` into the mechanism and the first message.
    pub(super) fn into_sasl_initial(self) -> Result<(String, Bytes), SqlError> {
        let mut body = Body(&self.body);
        let response = (body.string()?.to_owned(), self.body.slice_ref(body.value()?.unwrap_or_default()));
        body.finish(response)
    }

    pub(super) fn request(&self) -> Result<Request<'_>, SqlError> {
        let mut body = Body(&self.body);
        let request = match self.tag {
            tag::QUERY => Request::Query(body.string()?),
            tag::PARSE => Request::Parse {
                name: body.string()?,
                sql: body.string()?,
                types: body.list(|body| body.i32().map(i32::cast_unsigned))?,
            },
            b'B' => Request::Bind {
                portal: body.string()?,
                statement: body.string()?,
                formats: body.list(Body::format)?,
                values: body.list(|body| Ok(body.value()?.map(|value| self.body.slice_ref(value))))?,
                results: body.list(Body::format)?,
            },
            b'D' => Request::Describe(body.target()?),
            b'E' => Request::Execute { portal: body.string()?, rows_max: usize::try_from(body.i32()?).unwrap_or(0) },
            b'C' => Request::Close(body.target()?),
            _ => {
                return Err(SqlError::new(
                    SqlState::FEATURE_NOT_SUPPORTED,
                    "the function call protocol is not supported",
                ));
            }
        };
        body.finish(request)
    }
}

/// The unread part of a message.
struct Body<'a>(&'a [u8]);

fn truncated<E>(_: E) -> SqlError {
    violation("insufficient data left in message")
}

impl<'a> Body<'a> {
    fn u16(&mut self) -> Result<u16, SqlError> {
        self.0.try_get_u16().map_err(truncated)
    }

    fn i32(&mut self) -> Result<i32, SqlError> {
        self.0.try_get_i32().map_err(truncated)
    }

    fn string(&mut self) -> Result<&'a str, SqlError> {
        let end = self.0.iter().position(|byte| *byte == 0).ok_or_else(|| violation("invalid string in message"))?;
        let (text, rest) = self.0.split_at(end);
        self.0 = &rest[1..];
        str::from_utf8(text).map_err(|_| {
            SqlError::new(SqlState::CHARACTER_NOT_IN_REPERTOIRE, "invalid byte sequence for encoding \"UTF8\"")
        })
    }

    fn value(&mut self) -> Result<Option<&'a [u8]>, SqlError> {
        match self.i32()? {
            -1 => Ok(None),
            length => {
                let length = usize::try_from(length).map_err(truncated)?;
                self.0.split_off(..length).map(Some).ok_or_else(|| truncated(()))
            }
        }
    }

    fn format(&mut self) -> Result<Format, SqlError> {
        match self.u16()? {
            0 => Ok(Format::Text),
            1 => Ok(Format::Binary),
            code => Err(SqlError::new(SqlState::INVALID_PARAMETER_VALUE, format!("unsupported format code: {code}"))),
        }
    }

    fn target(&mut self) -> Result<Target<'a>, SqlError> {
        match self.0.try_get_u8().map_err(truncated)? {
            b'S' => self.string().map(Target::Statement),
            b'P' => self.string().map(Target::Portal),
            kind => Err(violation(format!("invalid message subtype {kind}"))),
        }
    }

    fn list<T, L: FromIterator<T>>(&mut self, item: impl Fn(&mut Self) -> Result<T, SqlError>) -> Result<L, SqlError> {
        (0..self.u16()?).map(|_| item(self)).collect()
    }

    fn finish<T>(self, message: T) -> Result<T, SqlError> {
        if self.0.is_empty() { Ok(message) } else { Err(violation("invalid message format")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_truncation_of_a_bind_message_is_rejected() {
        let body = Bytes::from_static(b"p\0s\0\0\x01\0\x01\0\x02\xff\xff\xff\xff\0\0\0\x02ab\0\0");
        let decode = |body| match (Frame { tag: b'B', body }).request() {
            Ok(Request::Bind { values, .. }) => Some(values.into_vec()),
            _ => None,
        };
        assert_eq!(decode(body.clone()).unwrap(), [None, Some(Bytes::from_static(b"ab"))]);
        assert!((0..body.len()).all(|length| decode(body.slice(..length)).is_none()));
    }
}
