//! The classes of connection between two nodes, and the rule that assigns a forwarded request to one
//! (docs/design/adr/0078-bulk-connection.md).
//!
//! A TCP connection delivers in order, so a message waits for all bytes that were queued before it. Each class
//! therefore has a connection, a send queue and a response queue of its own. A snapshot, or a file of a backup, gets an
//! additional connection for the duration of its transfer.

use flotilla_types::{Command, Key, RangeRequest, Read, TxnOp, keys};

/// The size from which a request or a response counts as bulk data: about half a millisecond at 1 Gbit/s.
const BULK_BYTES_MIN: u64 = 64 << 10;
/// A scan with at most this row limit is treated like a batch of point reads.
const SHORT_SCAN_ROWS_MAX: u64 = 64;

/// The kinds of long-lived connection between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionClass {
    /// Raft messages, and the forwarded requests that are not bulk.
    Raft,
    /// The forwarded requests for which [`is_bulk`] is true.
    Bulk,
    /// Store liveness and coalesced Raft heartbeats.
    Heartbeats,
}

impl ConnectionClass {
    /// Returns the name used in metric labels and logs.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Bulk => "bulk",
            Self::Heartbeats => "heartbeats",
        }
    }
}

/// Returns whether `request` is large, or is a scan whose limits allow a large response.
pub(super) fn is_bulk(request: &RangeRequest) -> bool {
    // The cluster's own records are small, and routing and placement must not wait for a bulk transfer to read them.
    let is_long_scan = |start: &Key, rows_max: u64, bytes_max: u64| {
        *start >= keys::SQL && bytes_max >= BULK_BYTES_MIN && !(1..=SHORT_SCAN_ROWS_MAX).contains(&rows_max)
    };
    let has_large_response = match &request.command {
        Command::Read { read: Read::Scan { span, rows_max, bytes_max, .. }, .. }
        | Command::Txn { op: TxnOp::Scan { span, rows_max, bytes_max, .. }, .. } => {
            is_long_scan(&span.start, *rows_max, *bytes_max)
        }
        Command::Txn { op: TxnOp::ScanMany(scan), .. } => {
            scan.spans.first().is_some_and(|span| is_long_scan(&span.start, scan.rows_max, scan.bytes_max))
        }
        command => command.as_changes().is_some(),
    };
    has_large_response || request.approximate_bytes() as u64 >= BULK_BYTES_MIN
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_types::{BulkOp, KeySpan, Origin, RangeId, ReadAt, RequestId, Timestamp, Write};

    use super::*;

    #[test]
    fn only_large_requests_and_long_scans_are_bulk() {
        let scan = |start: Key, rows_max, bytes_max| {
            let read = Read::Scan { span: KeySpan { start, end: Key::MAX }, reverse: false, rows_max, bytes_max };
            Command::Read { at: ReadAt::Leaseholder, read }
        };
        let put = |bytes| {
            let write = Write::Put { key: keys::USER, value: vec![0_u8; bytes].into() };
            Command::Write { id: RequestId::new(1, 1, 1), write }
        };
        let rows = (0..1000_u32).map(|row| (keys::user(&row.to_be_bytes()), vec![0_u8; 100].into())).collect();
        for (name, command, expected) in [
            ("small put", put(1000), false),
            ("large put", put(100_000), true),
            ("load", Command::Bulk(BulkOp::Load { rows, as_of: Timestamp::ZERO }), true),
            ("scan", scan(keys::USER, 0, 1 << 20), true),
            ("scan of few rows", scan(keys::USER, 10, 1 << 20), false),
            ("scan of few bytes", scan(keys::USER, 0, 1 << 10), false),
            ("range lookup", scan(keys::META2, 0, 1 << 20), false),
        ] {
            let request =
                RangeRequest { range: RangeId(1), timeout: Duration::ZERO, origin: Origin::default(), command };
            assert_eq!(is_bulk(&request), expected, "{name}");
        }
    }
}
