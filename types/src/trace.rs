//! The identifiers that connect the spans of a distributed trace (<https://www.w3.org/TR/trace-context/>).

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

use thiserror::Error;

/// Identifies one span of a trace. Neither id is zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TraceContext {
    trace_id: [u8; 16],
    span_id: NonZeroU64,
}

impl TraceContext {
    /// Creates a context from big-endian ids. Returns `None` if one is zero.
    #[must_use]
    pub fn new(trace_id: [u8; 16], span_id: [u8; 8]) -> Option<Self> {
        let span_id = NonZeroU64::new(u64::from_be_bytes(span_id))?;
        (trace_id != [0; 16]).then_some(Self { trace_id, span_id })
    }

    /// Returns the id of the trace.
    #[must_use]
    pub const fn trace_id(self) -> [u8; 16] {
        self.trace_id
    }

    /// Returns the id of the span.
    #[must_use]
    pub const fn span_id(self) -> [u8; 8] {
        self.span_id.get().to_be_bytes()
    }

    /// Encodes an optional context for another node: 24 bytes, or none for `None`.
    #[must_use]
    pub fn encode(context: Option<Self>) -> Vec<u8> {
        context.map_or_else(Vec::new, |context| [&context.trace_id[..], &context.span_id()].concat())
    }

    /// Decodes the result of [`Self::encode`]. Returns `None` for anything else, because a trace must not fail its
    /// request.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (trace_id, span_id) = bytes.split_first_chunk()?;
        Self::new(*trace_id, span_id.try_into().ok()?)
    }
}

/// The value of a W3C `traceparent` header, such as `00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceParent {
    /// The caller's span.
    pub context: TraceContext,
    /// Whether the caller records its trace.
    pub is_sampled: bool,
}

impl TraceParent {
    /// The name of the header.
    pub const HEADER: &str = "traceparent";
}

/// A text is not a valid `traceparent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("invalid traceparent: expected 00-TRACE-SPAN-FLAGS, with 32, 16 and 2 lowercase hex digits and non-zero ids")]
pub struct TraceParentError;

impl FromStr for TraceParent {
    type Err = TraceParentError;

    fn from_str(text: &str) -> Result<Self, TraceParentError> {
        let mut fields = text.split('-');
        let mut parse = || {
            let [version] = hex(fields.next()?)?;
            let context = TraceContext::new(hex(fields.next()?)?, hex(fields.next()?)?)?;
            let [flags] = hex(fields.next()?)?;
            // A later version may append fields.
            let is_valid = version != 0xff && (version > 0 || fields.next().is_none());
            is_valid.then_some(Self { context, is_sampled: flags & 1 == 1 })
        };
        parse().ok_or(TraceParentError)
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TraceContext { trace_id, span_id } = self.context;
        write!(f, "00-{:032x}-{span_id:016x}-{:02x}", u128::from_be_bytes(trace_id), u8::from(self.is_sampled))
    }
}

/// Parses exactly `2 * N` lowercase hex digits.
fn hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let is_valid = text.len() == 2 * N && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let number = u128::from_str_radix(text, 16).ok().filter(|_| is_valid)?;
    number.to_be_bytes().last_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn a_traceparent_and_its_context_round_trip() {
        let parent: TraceParent = EXAMPLE.parse().unwrap();
        assert_eq!((parent.to_string().as_str(), parent.is_sampled), (EXAMPLE, true));
        assert_eq!(parent.context.span_id(), 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes());
        for context in [Some(parent.context), None] {
            assert_eq!(TraceContext::decode(&TraceContext::encode(context)), context);
        }
        assert_eq!(TraceContext::decode(&[1; 25]), None);
    }

    #[test]
    fn only_the_forms_of_the_specification_are_accepted() {
        let parse = |from, to| EXAMPLE.replacen(from, to, 1).parse::<TraceParent>().map(|parent| parent.is_sampled);
        assert_eq!([parse("-01", "-00"), parse("-01", "-02"), parse("-01", "-03")], [Ok(false), Ok(false), Ok(true)]);
        assert!(format!("01{}-later", &EXAMPLE[2..]).parse::<TraceParent>().is_ok());
        for (from, to) in [
            ("00-", "ff-"),
            ("-01", "-01-later"),
            ("-01", ""),
            ("-01", "-+1"),
            ("4bf", "4BF"),
            ("4bf", "4b"),
            ("00f067aa0ba902b7", "0000000000000000"),
            ("4bf92f3577b34da6a3ce929d0e0e4736", "00000000000000000000000000000000"),
        ] {
            assert_eq!(parse(from, to), Err(TraceParentError), "{from} -> {to}");
        }
    }
}
