//! Compares paged reads of stored changes with a filter over all versions.

use std::cmp::Reverse;

use bytes::Bytes;
use flotilla_storage::engine::{Engine, WriteBatch};
use flotilla_storage::memory::MemoryEngine;
use flotilla_storage::mvcc::{self, SCAN_BUDGET_BYTES, STEP_COST_BYTES};
use flotilla_types::{Change, ChangesRequest, Key, KeySpan, RequestId, Timestamp, keys};
use proptest::prelude::*;

/// Keys in ascending order, of which some are prefixes of others, and some contain bytes that are escaped on disk.
const KEYS: [&[u8]; 8] = [b"", b"\0", b"a", b"a\0", b"a\0\0", b"a\0\xff", b"a\xff", b"\xff"];

fn key(index: usize) -> Key {
    KEYS.get(index).map_or(Key::MAX, |key| keys::user(key))
}

fn timestamp(n: u8) -> Timestamp {
    Timestamp { wall: u64::from(n / 2), logical: u32::from(n % 2) }
}

/// Stores `versions`, and returns all pages of `request`.
fn pages(versions: &[Change], mut request: ChangesRequest) -> Vec<Vec<Change>> {
    let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
    for Change { key, value, timestamp, writer } in versions {
        mvcc::write(&mut batch, key, *timestamp, value.as_deref(), Some(*writer));
    }
    engine.write(&batch).unwrap();
    let mut pages = Vec::new();
    loop {
        assert!(pages.len() <= versions.len(), "paging makes no progress at {request:?}");
        let page = mvcc::changes(&engine, &request).unwrap();
        pages.push(page.changes);
        let Some(resume) = page.resume else { return pages };
        (request.span.start, request.start_up_to) = resume;
    }
}

proptest! {
    #[test]
    fn pages_contain_exactly_the_versions_of_the_span_and_interval(
        written in prop::collection::btree_map((0..KEYS.len(), 2..40_u8), any::<Option<u8>>(), 0..200),
        (start, len) in (0..KEYS.len(), 1..=KEYS.len()),
        (after, duration) in (0..40_u8, 0..25_u8),
        bytes_max in 1..3000_u64,
    ) {
        let version = |((index, time), value): ((usize, u8), Option<u8>)| {
            let value = value.map(|byte| Bytes::from(vec![byte; usize::from(byte % 4)]));
            Change { key: key(index), value, timestamp: timestamp(time), writer: RequestId([time; 16]) }
        };
        let mut versions: Vec<Change> = written.into_iter().map(version).collect();
        let span = KeySpan { start: key(start), end: key(start + len) };
        let (after, up_to) = (timestamp(after), timestamp(after + duration));
        let request = ChangesRequest { span: span.clone(), after, up_to, start_up_to: Timestamp::MAX, bytes_max };
        let pages = pages(&versions, request);

        versions.retain(|change| span.contains(&change.key) && after < change.timestamp && change.timestamp <= up_to);
        versions.sort_by_key(|change| (change.key.clone(), Reverse(change.timestamp)));
        prop_assert_eq!(pages.concat(), versions);
        for page in pages {
            let without_last: usize = page.iter().rev().skip(1).map(Change::memory_bytes).sum();
            prop_assert!((without_last as u64) < bytes_max);
        }
    }
}

#[test]
fn a_page_ends_after_many_unchanged_keys() {
    let unchanged = SCAN_BUDGET_BYTES / STEP_COST_BYTES;
    let version = |n: usize| Change {
        key: keys::user(&n.to_be_bytes()),
        value: None,
        timestamp: timestamp(if n < unchanged { 2 } else { 4 }),
        writer: RequestId([1; 16]),
    };
    let (after, up_to) = (timestamp(2), timestamp(4));
    let request = ChangesRequest { span: KeySpan::ALL, after, up_to, start_up_to: up_to, bytes_max: u64::MAX };
    let versions: Vec<Change> = (0..=unchanged).map(version).collect();
    assert_eq!(pages(&versions, request), [vec![], vec![version(unchanged)]]);
}
