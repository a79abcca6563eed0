//! Encodings of keys and values in arguments, files and output: text, hexadecimal and base64.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flotilla_client::Span;
use flotilla_types::{KeySpan, keys};
use serde_json::Value;

use crate::args::{Encoding, SpanArgs};
use crate::failure::Failure;

impl Encoding {
    pub(crate) const HEX: Self = Self { hex: true, base64: false };
    pub(crate) const BASE64: Self = Self { hex: false, base64: true };

    /// Decodes `text`. The error is a message for the user.
    pub(crate) fn read(self, text: &str) -> Result<Bytes, String> {
        if self.hex {
            return hex(text)
                .ok_or_else(|| format!("'{text}' is not valid hexadecimal: expected two digits (0-9, a-f) per byte"));
        }
        if self.base64 {
            return base64(text).ok_or_else(|| format!("'{text}' is not valid base64"));
        }
        Ok(Bytes::copy_from_slice(text.as_bytes()))
    }

    /// Decodes the command-line argument called `name`.
    pub(crate) fn argument(self, name: &str, text: &str) -> Result<Bytes, Failure> {
        self.read(text).map_err(|message| Failure::Usage(format!("{name}: {message}")))
    }

    /// Encodes bytes losslessly. Returns `None` if the encoding is text and the bytes are not valid UTF-8.
    pub(crate) fn write(self, bytes: &[u8]) -> Option<String> {
        match self {
            Self { hex: true, .. } => Some(bytes.iter().map(|byte| format!("{byte:02x}")).collect()),
            Self { base64: true, .. } => Some(STANDARD.encode(bytes)),
            _ => std::str::from_utf8(bytes).ok().map(str::to_owned),
        }
    }

    /// Returns the suffix of JSON and CSV field names in this encoding.
    pub(crate) const fn suffix(self) -> &'static str {
        match self {
            Self { hex: true, .. } => "_hex",
            Self { base64: true, .. } => "_base64",
            _ => "",
        }
    }

    /// Adds `bytes` to a JSON object, in the field `name` with this encoding's suffix. Falls back to base64 if the
    /// encoding is text and the bytes are not valid UTF-8.
    pub(crate) fn with_field(self, mut object: Value, name: &str, bytes: &[u8]) -> Value {
        let Some(text) = self.write(bytes) else { return Self::BASE64.with_field(object, name, bytes) };
        object[format!("{name}{}", self.suffix())] = text.into();
        object
    }

    /// Formats bytes for display, escaping control characters and invalid UTF-8.
    pub(crate) fn show(self, bytes: &[u8]) -> String {
        match self.write(bytes) {
            Some(text) if !text.contains(char::is_control) => text,
            _ => bytes.escape_ascii().to_string(),
        }
    }

    /// Decodes a command's span options.
    pub(crate) fn span(self, args: &SpanArgs) -> Result<Span, Failure> {
        if let Some(prefix) = &args.prefix {
            return Ok(Span::prefix(self.argument("--prefix", prefix)?));
        }
        let start = args.from.as_deref().map_or(Ok(Bytes::new()), |from| self.argument("--from", from))?;
        let end = args.to.as_deref().map(|to| self.argument("--to", to)).transpose()?;
        if end.as_ref().is_some_and(|end| *end <= start) {
            return Err(Failure::Usage("the span is empty: --to must be greater than --from".to_owned()));
        }
        Ok(Span { start, end })
    }

    /// Decodes a command's span options to logical keys. Returns `None` if none of them is given.
    pub(crate) fn logical_span(self, args: &SpanArgs) -> Result<Option<KeySpan>, Failure> {
        if args.from.is_none() && args.to.is_none() && args.prefix.is_none() {
            return Ok(None);
        }
        let span = self.span(args)?;
        let end = span.end.map_or_else(|| keys::user_span().end, |end| keys::user(&end));
        Ok(Some(KeySpan { start: keys::user(&span.start), end }))
    }

    /// Like [`Self::logical_span`], for commands that must not act on all keys because the span was forgotten.
    pub(crate) fn required_span(self, args: &SpanArgs) -> Result<KeySpan, Failure> {
        let missing = "select the keys with --prefix, or with --from and --to; --prefix '' selects all keys";
        self.logical_span(args)?.ok_or_else(|| Failure::Usage(missing.to_owned()))
    }
}

/// Decodes padded base64.
fn base64(text: &str) -> Option<Bytes> {
    STANDARD.decode(text).ok().map(Bytes::from)
}

fn hex(text: &str) -> Option<Bytes> {
    if !text.len().is_multiple_of(2) || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    (0..text.len()).step_by(2).map(|i| u8::from_str_radix(&text[i..i + 2], 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: Encoding = Encoding { hex: false, base64: false };

    #[test]
    fn encodings_round_trip() {
        for encoding in [Encoding::HEX, Encoding::BASE64] {
            for bytes in [&b""[..], b"plain", b"\x00\xff\n"] {
                assert_eq!(encoding.read(&encoding.write(bytes).unwrap()).unwrap(), bytes);
            }
        }
        assert_eq!(TEXT.write(b"\xff"), None);
        assert_eq!(TEXT.show(b"a\xff\n"), "a\\xff\\n");
    }

    #[test]
    fn invalid_input_is_rejected() {
        for bad in ["0", "0g", "+1", "é"] {
            assert!(Encoding::HEX.read(bad).is_err(), "{bad}");
        }
        assert!(Encoding::BASE64.read("&&").is_err());
        let args = SpanArgs { from: Some("b".into()), to: Some("a".into()), prefix: None };
        assert!(matches!(TEXT.span(&args), Err(Failure::Usage(_))));
    }
}
