//! A bulk load that is faster than the placement driver can split.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::keys;
use futures::{StreamExt, stream};

use crate::test_node::{single_node_client, start, wait_for_membership};

const MIB: u64 = 1 << 20;
const VALUE_BYTES: u64 = 128 << 10;
/// Three times the size at which a range with a small limit is throttled.
const TOTAL_BYTES: u64 = 48 * MIB;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sequential_load_sees_no_errors_and_ends_in_ranges_within_the_limit() {
    let server = start(|_| {}).await;
    server.node.init_with(&[("range.max_size", "1MiB")]).await.unwrap();
    wait_for_membership(&server.node).await;
    let client = single_node_client(&server.node).await;
    let value = Bytes::from(vec![b'v'; VALUE_BYTES as usize]);
    let puts = (0..TOTAL_BYTES / VALUE_BYTES).map(|number| client.put(format!("{number:06}"), value.clone()));
    let mut results = stream::iter(puts).buffer_unordered(32);
    while let Some(result) = results.next().await {
        result.unwrap();
    }
    let split = async {
        loop {
            let ranges = client.ranges(&keys::user_span(), 0).await.unwrap();
            let sizes: Vec<_> = ranges.iter().filter_map(|range| range.stats.as_ref()?.bytes).collect();
            let is_complete = (TOTAL_BYTES..TOTAL_BYTES + MIB).contains(&sizes.iter().sum::<u64>());
            if is_complete && sizes.iter().all(|bytes| *bytes <= MIB) {
                return sizes;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let sizes = tokio::time::timeout(Duration::from_secs(120), split).await.unwrap();
    assert!(sizes.len() as u64 <= 3 * TOTAL_BYTES / MIB, "the ranges are needlessly small: {sizes:?}");
    server.node.stop().await.unwrap();
}
