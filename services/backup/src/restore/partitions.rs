//! Divides a restore into *partitions*: spans of the backup that tasks verify and load concurrently.

use flotilla_types::{Key, KeySpan};

use crate::collection::DataFile;

const FILES_PER_PARTITION_MIN: usize = 4;
/// The maximum total size of the partitions' boundary keys. They are part of the checkpoint, which every node polls.
const BOUNDARY_BYTES_MAX: usize = 16 << 10;
/// What a key adds to that size besides its own length.
const BOUNDARY_OVERHEAD: usize = 16;

/// Divides all keys into at most `concurrency` spans for each of `nodes` nodes, with similar numbers of `files`. The
/// files must be ordered by first key.
pub(super) fn divide(files: &[DataFile], nodes: usize, concurrency: usize) -> Vec<KeySpan> {
    let key_bytes: usize = files.iter().map(|file| file.keys.start.as_bytes().len()).sum();
    let count_max = BOUNDARY_BYTES_MAX / (key_bytes / files.len().max(1) + BOUNDARY_OVERHEAD);
    let count = (nodes * concurrency).min(count_max).min(files.len().div_ceil(FILES_PER_PARTITION_MIN));
    // A multiple of the number of nodes gives each node the same share.
    let count = if count > nodes { count - count % nodes } else { count };
    let mut bounds = vec![Key::MIN];
    bounds.extend((1..count).map(|number| files[number * files.len() / count].keys.start.clone()));
    bounds.push(Key::MAX);
    bounds.windows(2).filter_map(|pair| KeySpan::new(pair[0].clone(), pair[1].clone()).ok()).collect()
}

/// Returns the share of `files` that do not start in the `remaining` partitions, from 0 to 1.
pub(super) fn fraction_done(files: &[DataFile], remaining: &[KeySpan]) -> f64 {
    let below = |key: &Key| files.partition_point(|file| file.keys.start < *key);
    let left: usize = remaining.iter().map(|span| below(&span.end) - below(&span.start)).sum();
    1.0 - left as f64 / files.len().max(1) as f64
}
