//! Finds the spans that a backup has yet to export.

use flotilla_kv::WatchRequest;
use flotilla_system::auth::SpanSet;
use flotilla_types::KeySpan;
use futures::{StreamExt, TryStreamExt, stream};

use crate::collection::{Collection, Layer};
use crate::environment::Environment;
use crate::protection::backup_spans;
use crate::{BackupId, Manifest, Result};

/// The number of ranges that one watch resolves, and the number of such watches at a time.
const RANGES_PER_WATCH: usize = 256;
const WATCHES_MAX: usize = 8;

/// Returns the keys that each layer of `manifest` still lacks, divided by range, once their versions can no longer
/// change. A range that splits or merges later is still read correctly.
pub(super) async fn remaining(
    env: &Environment,
    collection: &Collection,
    manifest: &Manifest,
) -> Result<Vec<(Layer, Vec<KeySpan>)>> {
    let entries = collection.index(manifest).await?.entries;
    let (mut layers, mut unresolved) = (Vec::new(), Vec::new());
    for layer in manifest.layers() {
        let completed = entries.iter().filter(|entry| entry.layer == layer);
        let completed = SpanSet::from(completed.filter_map(|entry| entry.completed.clone()).collect::<Vec<_>>());
        let (mut remaining, mut parts) = (backup_spans(env).await?, Vec::new());
        for span in completed.spans() {
            remaining.remove(span);
        }
        for span in remaining.spans() {
            let spans = env.router.divide_by_range(span, env.deadline()).await?;
            if layer == Layer::Changes {
                unresolved.extend(spans.chunks(RANGES_PER_WATCH).map(|run| run[0].hull(&run[run.len() - 1])));
            }
            parts.extend(spans);
        }
        layers.push((layer, parts));
    }
    let waits = stream::iter(unresolved).map(|span| wait_until_resolved(env, span, manifest.id));
    waits.buffer_unordered(WATCHES_MAX).try_collect::<()>().await?;
    Ok(layers)
}

/// Waits until no transaction can commit in `span` at or below the `end` of the backup. A scan of changes ignores
/// intents, and would otherwise miss the writes of such a transaction.
async fn wait_until_resolved(env: &Environment, span: KeySpan, end: BackupId) -> Result<()> {
    // Opening a watch without a cursor waits until the span's resolved timestamp has reached the current time.
    let request = WatchRequest { span, after: None, previous_values: false };
    let resolved = env.router.watch(request, env.deadline()).await?.cursor().resolved();
    assert!(resolved >= end.timestamp(), "the present, {resolved}, is before the end of backup {end}");
    Ok(())
}
