//! Checks the files of a restore before it writes anything.

use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};

use super::message::{Progress, Reporter, Spans};
use crate::Result;
use crate::collection::{Collection, DataFile};

/// The number of files that a task requests at a time.
const CONCURRENT_READS: usize = 2;

/// Decodes the `files` whose first key lies in one of `spans`. A checksum alone would not reveal tampering.
pub(super) async fn run(
    collection: &Collection,
    files: &[DataFile],
    spans: Spans,
    mut reporter: Reporter,
) -> Result<()> {
    for (number, span) in spans {
        let [first, end] = [&span.start, &span.end].map(|key| files.partition_point(|file| file.keys.start < *key));
        let reads = stream::iter(first..end).map(|index| collection.versions(&files[index]).map_ok(move |_| index));
        let mut reads = reads.buffered(CONCURRENT_READS);
        while let Some(index) = reads.try_next().await? {
            if index + 1 < end {
                reporter.progress(Progress::new(number, &span, &files[index + 1].keys.start)).await?;
            }
        }
        reporter.progress(Progress::new(number, &span, &span.end)).await?;
    }
    Ok(())
}
