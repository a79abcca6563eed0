//! The contents of the `CopyData` messages of a replication stream.

use bytes::{BufMut, Bytes};

use crate::reader::{Reader, Result};
use crate::{DecodeError, Lsn, Message, UnixMicros};

/// A message from the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerMessage {
    /// `XLogData`. The position of a relation or a type is zero.
    Data {
        /// The position of the message.
        lsn: Lsn,
        /// The server's clock.
        time: UnixMicros,
        /// The output of the plugin.
        message: Message,
    },
    /// A sign that the server is alive.
    Keepalive {
        /// All transactions that end at or below this position have been sent.
        lsn: Lsn,
        /// The server's clock.
        time: UnixMicros,
        /// Whether the client must send [`Feedback`] at once.
        needs_feedback: bool,
    },
}

impl ServerMessage {
    /// Returns the body of the `CopyData` message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        match self {
            Self::Data { lsn, time, message } => {
                out.put_u8(b'w');
                out.put_u64(lsn.0);
                out.put_u64(lsn.0);
                out.put_i64(time.encoded());
                message.encode(&mut out);
            }
            Self::Keepalive { lsn, time, needs_feedback } => {
                out.put_u8(b'k');
                out.put_u64(lsn.0);
                out.put_i64(time.encoded());
                out.put_u8((*needs_feedback).into());
            }
        }
        out.into()
    }

    /// Reverses [`Self::encode`]. The values of rows share the memory of `body`.
    ///
    /// # Errors
    /// Fails if the message is malformed, or of a kind that this crate leaves out.
    pub fn decode(body: Bytes) -> Result<Self> {
        let mut reader = Reader(body);
        let message = match reader.u8()? {
            b'w' => {
                let (lsn, _end_of_log, time) = (reader.lsn()?, reader.lsn()?, reader.time()?);
                Self::Data { lsn, time, message: Message::decode(&mut reader)? }
            }
            b'k' => Self::Keepalive { lsn: reader.lsn()?, time: reader.time()?, needs_feedback: reader.u8()? != 0 },
            _ => return Err(DecodeError("its type is unknown")),
        };
        reader.finish(message)
    }
}

/// A client's report of its progress: the standby status update.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Feedback {
    /// The position up to which the client has received the stream.
    pub written: Lsn,
    /// The position up to which the client has made the changes durable, and will never request them again.
    pub flushed: Lsn,
    /// The position up to which the client has applied the changes.
    pub applied: Lsn,
    /// The client's clock.
    pub time: UnixMicros,
    /// Whether the server must send a keepalive at once.
    pub needs_keepalive: bool,
}

impl Feedback {
    /// Returns the body of the `CopyData` message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![b'r'];
        [self.written, self.flushed, self.applied].iter().for_each(|lsn| out.put_u64(lsn.0));
        out.put_i64(self.time.encoded());
        out.put_u8(self.needs_keepalive.into());
        out.into()
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// Fails if the message is malformed, or of another kind.
    pub fn decode(body: Bytes) -> Result<Self> {
        let mut reader = Reader(body);
        if reader.u8()? != b'r' {
            return Err(DecodeError("its type is unknown"));
        }
        let (written, flushed, applied) = (reader.lsn()?, reader.lsn()?, reader.lsn()?);
        let feedback = Self { written, flushed, applied, time: reader.time()?, needs_keepalive: reader.u8()? != 0 };
        reader.finish(feedback)
    }
}
