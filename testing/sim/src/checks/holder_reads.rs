//! Compares every read that a replica other than the leader serves with the true history (docs/design/read-leases.md,
//! "Invariants"). That includes follower reads below a closed timestamp.
//!
//! - **L1.** The read returns the newest version below its timestamp, and no store writes another one later.
//! - **L2.** When the read arrived, no store had written a version between its timestamp and its uncertainty limit.
//!   Nor had any written one above a local limit that it returns, up to the uncertainty limit of a current read.
//!
//! Neither check relies on clocks, or on a client that happens to read the key twice.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    Change, Command, Key, KeySpan, RangeReply, Read, ReadAt, Reply, RequestId, Row, ScanOutput, StoreId, Timestamp,
    TxnOp, TxnOpResult,
};

use super::versions::{Version, Versions};
use crate::runtime::time::MAX_OFFSET;

/// A read request that has arrived at a replica that does not lead.
#[derive(Debug)]
pub(crate) struct ArrivedRead {
    pub(crate) store: StoreId,
    pub(crate) command: Command,
    /// In true time.
    pub(crate) arrived_at: Duration,
}

/// The newest read of some keys.
#[derive(Debug, Clone, Copy)]
struct NewestRead {
    at: Timestamp,
    store: StoreId,
    /// The reading transaction. Its own writes are exempt, because a late copy of its request ignores them.
    reader: Option<RequestId>,
}

/// The reads that were served so far.
#[derive(Debug, Default)]
pub(crate) struct HolderReads {
    /// Each entry applies from its key up to the next one.
    newest: BTreeMap<Key, Option<NewestRead>>,
    /// The spans that SQL clears without leaving versions, so that their history says nothing about their contents.
    cleared: BTreeSet<KeySpan>,
}

impl HolderReads {
    pub(crate) fn ignore_cleared(&mut self, span: &KeySpan) {
        self.cleared.insert(span.clone());
    }

    /// Checks a version that no store has written before.
    pub(crate) fn check_version(&self, change: &Change) -> Result<(), String> {
        let Change { key, timestamp, writer, .. } = change;
        match self.newest_read(key) {
            Some(NewestRead { at, store, reader }) if *timestamp < at && reader != Some(*writer) => {
                Err(format!("L1: {key} was written at {timestamp} after {store} had served a read of it at {at}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks the reply to a read, and remembers the read for [`Self::check_version`].
    pub(crate) fn check_reply(
        &mut self,
        versions: &Versions,
        read: &ArrivedRead,
        reply: &RangeReply,
    ) -> Result<(), String> {
        let (store, at) = (read.store, reply.timestamp);
        let (reader, limit) = match &read.command {
            Command::Txn { header, .. } => (Some(header.meta.commit_id), header.limit.max(at)),
            Command::Read { at: ReadAt::Timestamp { limit, .. }, .. } => (None, at.max(*limit)),
            _ => (None, at.plus(MAX_OFFSET)),
        };
        if let (
            Command::Read { read: Read::LocalLimit { span, reader }, .. },
            Reply::LocalLimit { limit: local, resume },
        ) = (&read.command, &reply.reply)
        {
            let checked = KeySpan { start: span.start.clone(), end: resume.as_ref().unwrap_or(&span.end).clone() };
            let is_missed =
                |it: &Version| reader.map(RequestId::from) != Some(it.writer) && it.written_at < read.arrived_at;
            for (key, history) in versions.of_span(&checked) {
                let mut above = history.range((Excluded(limit.min(*local)), Included(limit)));
                if let Some((missed, _)) = above.find(|(_, version)| is_missed(version)) {
                    self.fail(
                        key,
                        format!("L2: {store} returned the limit {local} after {key} was written at {missed}"),
                    )?;
                }
            }
        }
        let is_other = |version: &&Version| reader != Some(version.writer);
        if let (
            Command::Txn { op: TxnOp::Refresh { spans, to }, .. },
            Reply::Txn { result: TxnOpResult::Refreshed { done, .. }, .. },
        ) = (&read.command, &reply.reply)
        {
            for refreshed in spans.iter().take(*done).filter(|refreshed| refreshed.from < *to) {
                for (key, history) in versions.of_span(&refreshed.span) {
                    let mut newer = history.range((Excluded(refreshed.from), Excluded(*to)));
                    if let Some((missed, _)) = newer.find(|(_, version)| is_other(version)) {
                        self.fail(key, format!("L1: {store} refreshed {key} to {to} past its version at {missed}"))?;
                    }
                }
                self.record(&refreshed.span, NewestRead { at: *to, store, reader });
            }
        }
        let Some((spans, rows)) = returned_rows(&read.command, &reply.reply) else { return Ok(()) };
        for span in &spans {
            for (key, history) in versions.of_span(span) {
                // A version at exactly the read's timestamp may be the reader's own, and is checked by its workload.
                if let Some((newest, version)) = history.range(..=at).next_back()
                    && *newest < at
                    && is_other(&version)
                    && version.value.as_ref() != rows.get(key)
                {
                    self.fail(key, format!("L1: {store} read {key} at {at} and missed its version at {newest}"))?;
                }
                let mut uncertain = history.range((Excluded(at), Included(limit)));
                if let Some((missed, _)) = uncertain.find(|(_, it)| is_other(it) && it.written_at < read.arrived_at) {
                    self.fail(key, format!("L2: {store} read {key} at {at} after it was written at {missed}"))?;
                }
            }
            self.record(span, NewestRead { at, store, reader });
        }
        Ok(())
    }

    fn fail(&self, key: &Key, violation: String) -> Result<(), String> {
        if self.cleared.iter().any(|span| span.contains(key)) { Ok(()) } else { Err(violation) }
    }

    fn newest_read(&self, key: &Key) -> Option<NewestRead> {
        *self.newest.range::<Key, _>(..=key).next_back()?.1
    }

    fn record(&mut self, span: &KeySpan, read: NewestRead) {
        for boundary in [&span.start, &span.end] {
            let newest = self.newest_read(boundary);
            self.newest.insert(boundary.clone(), newest);
        }
        for (_, newest) in self.newest.range_mut::<Key, _>(&span.start..&span.end) {
            if newest.is_none_or(|newest| newest.at < read.at) {
                *newest = Some(read);
            }
        }
    }
}

/// Returns the spans that a get or a scan has read completely, and their rows. Returns `None` for other requests.
fn returned_rows(command: &Command, reply: &Reply) -> Option<(Vec<KeySpan>, BTreeMap<Key, Bytes>)> {
    let entry = |row: &Row| (row.key.clone(), row.value.clone());
    let point = |key: &Key| KeySpan::point(key.clone());
    let (spans, reverse, resume, rows) = match (command, reply) {
        (Command::Read { read: Read::Get { key }, .. }, Reply::Get(row))
        | (Command::Txn { op: TxnOp::Get { key, .. }, .. }, Reply::Txn { result: TxnOpResult::Row(row), .. }) => {
            (vec![point(key)], false, None, row.iter().map(entry).collect())
        }
        (Command::Read { read: Read::Scan { span, reverse, .. }, .. }, Reply::Scan(scan))
        | (
            Command::Txn { op: TxnOp::Scan { span, reverse, .. }, .. },
            Reply::Txn { result: TxnOpResult::Rows(scan), .. },
        ) => (vec![span.clone()], *reverse, scan.resume.as_ref(), scan.rows.iter().map(entry).collect()),
        (Command::Txn { op: TxnOp::GetMany { keys, .. }, .. }, Reply::Txn { result: TxnOpResult::Rows(scan), .. }) => {
            (keys.iter().map(point).collect(), false, scan.resume.as_ref(), scan.rows.iter().map(entry).collect())
        }
        (Command::Txn { op: TxnOp::ScanMany(scan), .. }, Reply::Txn { result: TxnOpResult::Scanned(scanned), .. })
            if scan.span_rows_max == 0 =>
        {
            let ScanOutput::Rows(rows) = &scanned.output else { return None };
            (scan.spans.clone(), scan.reverse, scanned.resume.as_ref(), rows.entries().collect())
        }
        _ => return None,
    };
    let reached = match resume {
        None => KeySpan::ALL,
        Some(resume) if reverse => KeySpan { start: resume.clone(), end: Key::MAX },
        Some(resume) => KeySpan { start: Key::MIN, end: resume.clone() },
    };
    Some((spans.iter().filter_map(|span| span.intersection(&reached)).collect(), rows))
}
