//! The data formats of `COPY`: text, CSV and binary (PostgreSQL manual, "COPY", "File Formats").
//!
//! This module only converts between bytes and rows. The session moves the bytes, and `write` stores the rows.

mod decode;
mod encode;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod options;
#[cfg(test)]
mod tests;

pub use self::decode::CopyDecoder;
pub use self::encode::CopyEncoder;
pub use self::options::CopyOptions;

/// The first bytes of the binary format. They are followed by 32 bits of flags and the length of an extension.
const SIGNATURE: &[u8] = b"PGCOPY\n\xff\r\n\0";
/// A line that ends the data in the text and CSV formats.
const END_MARKER: &[u8] = b"\\.";
/// The control characters that the text format writes as a backslash and a letter.
const ESCAPES: [(u8, u8); 6] = [(8, b'b'), (b'\t', b't'), (b'\n', b'n'), (11, b'v'), (12, b'f'), (b'\r', b'r')];
