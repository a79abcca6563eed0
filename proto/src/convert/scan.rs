//! Conversions for scans of many spans.

use flotilla_types::{Key, KeySpan, PackedRows, Processing, ScanMany, ScanOutput, Scanned};

use super::{WireError, key_out, required};
use crate::internal::{self as wire, scan_processing::OwnWrite, scanned::Output};

pub(super) fn scan_many_out(scan: &ScanMany) -> wire::ScanMany {
    let processing = scan.processing.as_ref().map(|Processing { program, own_writes, input_bytes_max }| {
        let own_writes = own_writes.iter().map(|(key, value)| OwnWrite { key: key_out(key), value: value.clone() });
        wire::ScanProcessing {
            program: program.clone(),
            own_writes: own_writes.collect(),
            input_bytes_max: *input_bytes_max,
        }
    });
    wire::ScanMany {
        bounds: scan.spans.iter().flat_map(|span| [key_out(&span.start), key_out(&span.end)]).collect(),
        reverse: scan.reverse,
        rows_max: scan.rows_max,
        span_rows_max: scan.span_rows_max,
        bytes_max: scan.bytes_max,
        is_continued: scan.is_continued,
        processing,
    }
}

pub(super) fn scan_many_in(scan: wire::ScanMany) -> Result<ScanMany, WireError> {
    let wire::ScanMany { bounds, reverse, rows_max, span_rows_max, bytes_max, is_continued, processing } = scan;
    let (mut spans, mut bounds) = (Vec::with_capacity(bounds.len() / 2), bounds.into_iter());
    while let Some(start) = bounds.next() {
        spans.push(KeySpan::try_from(wire::KeySpan { start, end: required(bounds.next(), "the end of a span")? })?);
    }
    if spans.is_empty() || !spans.is_sorted_by(|a, b| if reverse { b.end <= a.start } else { a.end <= b.start }) {
        return Err(WireError::new("the spans of a scan are missing, overlap or are out of order"));
    }
    let processing = processing.map(|processing| Processing {
        program: processing.program,
        own_writes: processing.own_writes.into_iter().map(|write| (Key::new(write.key), write.value)).collect(),
        input_bytes_max: processing.input_bytes_max,
    });
    Ok(ScanMany { spans, reverse, rows_max, span_rows_max, bytes_max, is_continued, processing })
}

pub(super) fn scanned_out(Scanned { output, resume, skipped }: Scanned) -> wire::Scanned {
    let (output, rows_read) = match output {
        ScanOutput::Rows(rows) => (Some(Output::Rows(rows.into_bytes())), 0),
        ScanOutput::Processed { output, rows_read } => (Some(Output::Processed(output)), rows_read),
        ScanOutput::Declined => (None, 0),
    };
    wire::Scanned { output, rows_read, resume: resume.map(Key::into_bytes), skipped }
}

pub(super) fn scanned_in(scanned: wire::Scanned) -> Result<Scanned, WireError> {
    let output = match scanned.output {
        Some(Output::Rows(bytes)) => {
            ScanOutput::Rows(PackedRows::from_bytes(bytes).ok_or_else(|| WireError::new("a packed row is truncated"))?)
        }
        Some(Output::Processed(output)) => ScanOutput::Processed { output, rows_read: scanned.rows_read },
        None => ScanOutput::Declined,
    };
    // The transaction keeps this key as the bound of a read. A slice would keep the whole response in memory.
    Ok(Scanned { output, resume: scanned.resume.map(|key| Key::new(key).detached()), skipped: scanned.skipped })
}
