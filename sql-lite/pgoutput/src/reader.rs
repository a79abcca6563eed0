//! Reads the fields of a message.

use bytes::{Buf, Bytes};

use crate::{DecodeError, Lsn, UnixMicros};

pub(crate) type Result<T> = std::result::Result<T, DecodeError>;

const TRUNCATED: DecodeError = DecodeError("it is truncated");

/// The unread part of a message.
pub(crate) struct Reader(pub(crate) Bytes);

impl Reader {
    pub(crate) fn u8(&mut self) -> Result<u8> {
        self.0.try_get_u8().map_err(|_| TRUNCATED)
    }

    pub(crate) fn u16(&mut self) -> Result<u16> {
        self.0.try_get_u16().map_err(|_| TRUNCATED)
    }

    pub(crate) fn u32(&mut self) -> Result<u32> {
        self.0.try_get_u32().map_err(|_| TRUNCATED)
    }

    pub(crate) fn lsn(&mut self) -> Result<Lsn> {
        self.0.try_get_u64().map(Lsn).map_err(|_| TRUNCATED)
    }

    pub(crate) fn time(&mut self) -> Result<UnixMicros> {
        let encoded = self.0.try_get_i64().map_err(|_| TRUNCATED)?;
        Ok(UnixMicros(encoded.wrapping_add(UnixMicros::YEAR_2000)))
    }

    /// Reads a length, and that many bytes.
    pub(crate) fn bytes(&mut self) -> Result<Bytes> {
        let length = self.u32()? as usize;
        if length <= self.0.len() { Ok(self.0.split_to(length)) } else { Err(TRUNCATED) }
    }

    /// Reads a string that ends with a zero byte.
    pub(crate) fn string(&mut self) -> Result<String> {
        let length = self.0.iter().position(|byte| *byte == 0).ok_or(TRUNCATED)?;
        let text = self.0.split_to(length + 1);
        str::from_utf8(&text[..length]).map(str::to_owned).map_err(|_| DecodeError("a name is not UTF-8"))
    }

    /// Returns `message` if nothing is left.
    pub(crate) fn finish<T>(self, message: T) -> Result<T> {
        if self.0.is_empty() { Ok(message) } else { Err(DecodeError("bytes follow its end")) }
    }
}
