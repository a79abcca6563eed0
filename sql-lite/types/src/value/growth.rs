//! Builds strings and lists that can be much larger than their input. Each function reserves before it allocates, and
//! fails like [`FormatContext::reserve_temporary`].

use std::fmt::{self, Display, Write};

use super::{Datum, FormatContext};
use crate::error::{Result, SqlError};

/// The size up to which a buffer grows as usual, in bytes.
const SMALL_BYTES: usize = 16 << 10;

/// Reserves the memory for `more` items in a buffer that is too small for them, and returns for how many to allocate.
#[cold]
fn grow<T>(length: usize, more: usize, context: &dyn FormatContext) -> Result<usize> {
    // The capacity is charged, so doubling it would halve the largest result that fits in memory.
    let count = more.max(length / 4);
    context.reserve_temporary(count * size_of::<T>()).map(|()| count)
}

/// Prepares `text` for `more` bytes.
#[inline]
pub fn reserve_text(text: &mut String, more: usize, context: &dyn FormatContext) -> Result<()> {
    if text.len() + more > text.capacity().max(SMALL_BYTES) {
        text.reserve_exact(grow::<u8>(text.len(), more, context)?);
    }
    Ok(())
}

/// Prepares `list` for `more` items.
#[inline]
pub fn reserve_items<T>(list: &mut Vec<T>, more: usize, context: &dyn FormatContext) -> Result<()> {
    if list.len() + more > list.capacity().max(SMALL_BYTES / size_of::<T>()) {
        list.reserve_exact(grow::<T>(list.len(), more, context)?);
    }
    Ok(())
}

/// Appends `text`.
#[inline]
pub fn push_text(out: &mut String, text: &str, context: &dyn FormatContext) -> Result<()> {
    reserve_text(out, text.len(), context).map(|()| out.push_str(text))
}

/// Appends `value`, and reserves the memory for building another like it, if it is small.
pub fn push_value(list: &mut Vec<Datum>, value: Datum, context: &dyn FormatContext) -> Result<()> {
    reserve_items(list, 1, context)?;
    context.reserve_temporary(value.size_bytes().min(SMALL_BYTES)).map(|()| list.push(value))
}

/// Appends the text of `value`, which must write it in small parts.
pub fn push_display(out: &mut String, value: impl Display, context: &dyn FormatContext) -> Result<()> {
    display_parts(value, |text| push_text(out, text, context))
}

/// Passes the parts of the text of `value` to `put`, until that fails.
pub(super) fn display_parts(value: impl Display, put: impl FnMut(&str) -> Result<()>) -> Result<()> {
    struct Writer<F> {
        put: F,
        error: Option<SqlError>,
    }
    impl<F: FnMut(&str) -> Result<()>> Write for Writer<F> {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.error = (self.put)(text).err();
            if self.error.is_some() { Err(fmt::Error) } else { Ok(()) }
        }
    }
    let mut writer = Writer { put, error: None };
    let written = write!(writer, "{value}");
    written.map_err(|cause| writer.error.unwrap_or_else(|| SqlError::internal(cause)))
}

/// Copies a finished string into a value.
pub fn text_value(text: &str, context: &dyn FormatContext) -> Result<Datum> {
    context.reserve_temporary(text.len()).map(|()| text.into())
}

/// Reserves the memory for a string of `bytes` and for its copy in a value. Fails with SQLSTATE 54000 if no value may
/// be that large.
pub fn reserve_value(bytes: usize, context: &dyn FormatContext) -> Result<()> {
    super::check_value_size(bytes)?;
    context.reserve_temporary(2 * bytes)
}
