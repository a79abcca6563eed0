//! Scans of many spans in a session's transaction.

use std::collections::VecDeque;

use bytes::Bytes;
use flotilla_kv::SpanScan;
use flotilla_sql_types::error::Result;
use flotilla_types::KeySpan;

use super::handle::check_key_size;

/// Creates a scan like [`SpanScan::new`]. Fails with SQLSTATE 54000 if a bound is larger than any key.
pub(crate) fn span_scan(spans: VecDeque<KeySpan>, reverse: bool, program: Option<Bytes>) -> Result<SpanScan> {
    spans.iter().flat_map(|span| [&span.start, &span.end]).try_for_each(check_key_size)?;
    Ok(SpanScan::new(spans, reverse, program))
}
