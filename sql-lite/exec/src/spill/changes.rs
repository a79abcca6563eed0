//! Sorts the backlogs of watches for the KV layer, which has no temporary files (docs/design/watch.md, "Catching up").
//!
//! A record's key is the change's timestamp and key. Its value is the writer's id, and then a zero byte and the row
//! unless the change is a deletion.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_kv::{ChangeSorter, FallibleStream, SortedStream};
use flotilla_sql_functions::context::{MemoryBudget, NodeMemory, Settings, WorkMeter};
use flotilla_types::budget::Consumer;
use flotilla_types::{Change, Key, RequestId, Timestamp};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _};

use super::memory::{Allowance, Workspace};
use super::{Sorted, Sorter};

/// Sorts changes within the SQL memory and the spill quota of a node.
pub struct BacklogSorter(pub NodeMemory);

impl BacklogSorter {
    fn new_sorter(&self, consumer: &Consumer, memory_bytes: usize) -> Sorter {
        let mut settings = Settings::default();
        settings.work_mem = memory_bytes;
        Sorter::with_allowance(Allowance::of(Workspace {
            budget: MemoryBudget::new(&self.0.budget.share(consumer)),
            account: self.0.spill.account(consumer),
            // The meter has a queue of its own. A watch is not polled while its client does not read, and would then
            // block the statements in its user's queue.
            work: WorkMeter::default(),
            settings: Arc::new(settings),
        }))
    }
}

impl ChangeSorter for BacklogSorter {
    fn sort<'a>(
        &'a self,
        mut pages: FallibleStream<'a, Vec<Change>>,
        consumer: &'a Consumer,
        memory_bytes: usize,
    ) -> BoxFuture<'a, Result<SortedStream, String>> {
        let mut sorter = self.new_sorter(consumer, memory_bytes);
        Box::pin(async move {
            let (mut key, mut value) = (Vec::new(), Vec::new());
            while let Some(page) = pages.next().await {
                let changes = page?;
                for change in changes {
                    encode(&change, &mut key, &mut value);
                    sorter.push(&key, &value).map_err(|error| error.to_string())?;
                    sorter.flush().await.map_err(|error| error.to_string())?;
                }
            }
            sorter.finish().await.map(into_stream).map_err(|error| error.to_string())
        })
    }
}

fn into_stream(sorted: Sorted) -> SortedStream {
    Box::pin(stream::unfold(Some(sorted), |sorted| async move {
        let mut sorted = sorted?;
        let change = sorted.peek().map(|(key, value)| decode(key, value).expect("`encode` has written the record"))?;
        let advanced = sorted.advance().await;
        Some(match advanced {
            Ok(()) => {
                let ends_timestamp = sorted.peek().is_none_or(|(key, _)| !key.starts_with(&encoded(change.timestamp)));
                (Ok((change, ends_timestamp)), Some(sorted))
            }
            Err(error) => (Err(error.to_string()), None),
        })
    }))
}

fn encoded(timestamp: Timestamp) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&timestamp.wall.to_be_bytes());
    bytes[8..].copy_from_slice(&timestamp.logical.to_be_bytes());
    bytes
}

/// Replaces the contents of `key` and `value` by the record of `change`.
fn encode(change: &Change, key: &mut Vec<u8>, value: &mut Vec<u8>) {
    key.clear();
    key.extend_from_slice(&encoded(change.timestamp));
    key.extend_from_slice(change.key.as_bytes());
    value.clear();
    value.extend_from_slice(&change.writer.0);
    if let Some(row) = &change.value {
        value.push(0);
        value.extend_from_slice(row);
    }
}

fn decode(key: &[u8], value: &[u8]) -> Option<Change> {
    let (wall, key) = key.split_first_chunk::<8>()?;
    let (logical, key) = key.split_first_chunk::<4>()?;
    let (writer, row) = value.split_first_chunk::<16>()?;
    Some(Change {
        key: Key::new(key.to_vec()),
        value: row.get(1..).map(Bytes::copy_from_slice),
        timestamp: Timestamp { wall: u64::from_be_bytes(*wall), logical: u32::from_be_bytes(*logical) },
        writer: RequestId(*writer),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_are_ordered_by_timestamp_and_key() {
        let changes = [(1, 256, "z", None), (256, 0, "b", Some("")), (256, 1, "a", Some("row")), (256, 1, "ab", None)];
        let keys = changes.map(|(wall, logical, key, row)| {
            let (timestamp, value) = (Timestamp { wall, logical }, row.map(Bytes::from));
            let change = Change { key: Key::new(key), value, timestamp, writer: RequestId([7; 16]) };
            let (mut key, mut value) = (Vec::new(), Vec::new());
            encode(&change, &mut key, &mut value);
            assert_eq!(decode(&key, &value), Some(change));
            key
        });
        assert!(keys.is_sorted());
    }
}
