//! Writes the recent changes of many ranges to a few files, from memory (docs/design/backup.md, "Continuous backup").

use std::time::Duration;

use flotilla_kv::{RecentChanges, WatchRequest};
use flotilla_system::jobs::JobId;
use flotilla_types::{KeySpan, SafetyRule};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::export::prepare;
use super::message::{Capture, Captured, Spans};
use crate::Result;
use crate::collection::{Collection, DataWriter, Folder, Layer, Version};
use crate::environment::Environment;

/// How long a task waits for its spans to be resolved. That normally takes up to a second.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// These files are smaller than others by this factor, because a merge holds one of each node and segment.
const FILE_SIZE_DIVISOR: usize = 4;

pub(super) async fn run(
    env: &Environment,
    collection: &Collection,
    job: JobId,
    work: &Capture,
    spans: Spans,
) -> Result<Captured> {
    let (router, Capture { segment, linger, .. }, deadline) = (&env.router, work, env.mono() + RESOLVE_TIMEOUT);
    let (after, up_to) = (segment.start.timestamp(), segment.end.timestamp());
    let take = |span: KeySpan| async move {
        if !router.follows(SafetyRule::LogIsPassive) {
            drop(
                router.watch(WatchRequest { span: span.clone(), after: None, previous_values: false }, deadline).await,
            );
        }
        let request = RecentChanges { reader: job.0, span: span.clone(), after, up_to, linger: *linger };
        (span, router.before(deadline, router.take_recent_changes(request)).await)
    };
    // All spans start at once, so that none loses its changes while it waits for another.
    let mut results: FuturesUnordered<_> = spans.into_iter().map(|(_, span)| take(span)).collect();
    let (mut captured, mut versions) = (Captured::default(), Vec::new());
    while let Some((span, result)) = results.next().await {
        match result.map(|changes| changes.filter(|_| router.follows(SafetyRule::LogIsPassive))) {
            Some(Some(changes)) => versions.extend(changes.into_iter().map(Version::from)),
            Some(None) => captured.missed.extend(router.follows(SafetyRule::LogFillsGaps).then_some(span)),
            None => captured.unresolved.push(span),
        }
    }
    prepare(Layer::Changes, &mut versions)?;
    versions.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    let mut writer =
        DataWriter::new(collection, router, Folder::Segment(*segment), env.config.file_bytes / FILE_SIZE_DIVISOR);
    for version in versions {
        writer.push(version).await?;
    }
    let files = writer.finish().await?;
    // The files are lost if the directory was not mounted.
    collection.check_index_file(&work.probe).await?;
    Ok(Captured { files, ..captured })
}
