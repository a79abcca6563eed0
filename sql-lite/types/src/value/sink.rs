//! The buffers to which values are encoded (ADR 0111).
//!
//! Values are shared, so a row that repeats a large one is small until it is encoded. An encoder therefore requests
//! space for each scalar before it copies it, and every buffer either has a maximum size or charges a budget.

use std::fmt::Display;

use super::{Datum, check_row_size};
use crate::error::Result;

/// A list of bytes that may reject its growth. After an error, it can end with a part of a value.
pub trait ByteSink {
    /// Returns the bytes so far.
    fn written(&mut self) -> &mut [u8];

    /// Returns the list, to which the caller may append `bytes`, and also some tags and one number.
    fn reserve_for(&mut self, bytes: usize) -> Result<&mut Vec<u8>>;

    /// Appends `bytes`.
    #[inline]
    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        self.reserve_for(bytes.len()).map(|out| out.extend_from_slice(bytes))
    }
}

/// A plain list is not charged, and takes at most one row. It is for a single value, or within [`Limited`].
impl ByteSink for Vec<u8> {
    #[inline]
    fn written(&mut self) -> &mut [u8] {
        self
    }

    #[inline]
    fn reserve_for(&mut self, bytes: usize) -> Result<&mut Vec<u8>> {
        check_row_size(self.len() + bytes).map(|()| self)
    }
}

/// Limits what is added to another sink. Tags and numbers are only counted by the request that follows them.
pub struct Limited<'a, S> {
    sink: &'a mut S,
    start: usize,
    /// Fails if the given number of added bytes is too large.
    check: fn(usize) -> Result<()>,
}

impl<'a, S: ByteSink> Limited<'a, S> {
    #[inline]
    pub fn new(sink: &'a mut S, check: fn(usize) -> Result<()>) -> Self {
        Self { start: sink.written().len(), sink, check }
    }
}

impl<S: ByteSink> ByteSink for Limited<'_, S> {
    #[inline]
    fn written(&mut self) -> &mut [u8] {
        self.sink.written()
    }

    #[inline]
    fn reserve_for(&mut self, bytes: usize) -> Result<&mut Vec<u8>> {
        (self.check)(self.sink.written().len() - self.start + bytes)?;
        self.sink.reserve_for(bytes)
    }
}

/// Returns the length of a text or a `bytea` in bytes, and 0 for any other value.
#[inline]
pub fn string_bytes(value: &Datum) -> usize {
    match value {
        Datum::Text(text) | Datum::Bpchar(text) => text.len(),
        Datum::Bytes(bytes) => bytes.len(),
        _ => 0,
    }
}

/// Appends the text of `value` piece by piece. That of a `jsonb` value can be far larger than the value.
pub(crate) fn put_display(value: &dyn Display, out: &mut impl ByteSink) -> Result<()> {
    super::growth::display_parts(value, |text| out.put(text.as_bytes()))
}
