//! Reads versions from the ranges, and writes them to data files.

use flotilla_kv::{ChangeScan, ScanRequest};
use flotilla_system::auth;
use flotilla_types::{Key, KeySpan, Timestamp, WorkClass};

use super::message::{Export, Progress, Reporter, Spans};
use crate::collection::{Collection, DataWriter, IndexEntry, Layer, Version};
use crate::environment::Environment;
use crate::{Result, etcd};

/// The position within a span.
enum Cursor {
    /// The remaining keys.
    Snapshot(KeySpan),
    Changes(ChangeScan),
}

impl Cursor {
    /// Returns the first key that has not been read completely. It may lie beyond the span.
    const fn position(&self) -> &Key {
        match self {
            Self::Snapshot(rest) => &rest.start,
            Self::Changes(scan) => scan.position(),
        }
    }
}

/// Exports `spans`, and reports each file once it is durable.
pub(super) async fn run(
    env: &Environment,
    collection: &Collection,
    work: &Export,
    spans: Spans,
    mut reporter: Reporter,
) -> Result<()> {
    env.reload_settings().await?;
    let (exporter, mut is_reload_due) = (Exporter { env, collection, work }, env.checkpoint_timer());
    for (number, span) in spans {
        let mut cursor = match work.layer {
            Layer::Snapshot | Layer::EtcdLogs => Cursor::Snapshot(span.clone()),
            Layer::Changes => Cursor::Changes(ChangeScan::new(span.clone())),
        };
        while *cursor.position() < span.end {
            let entry = Some(exporter.export_file(&span, &mut cursor).await?);
            reporter.progress(Progress { entry, ..Progress::new(number, &span, cursor.position()) }).await?;
            if is_reload_due() {
                env.reload_settings().await?;
            }
        }
    }
    Ok(())
}

struct Exporter<'a> {
    env: &'a Environment,
    collection: &'a Collection,
    work: &'a Export,
}

impl Exporter<'_> {
    /// Reads until the span ends, a file is full or a checkpoint is due, and writes the file.
    async fn export_file(&self, span: &KeySpan, cursor: &mut Cursor) -> Result<IndexEntry> {
        let (env, first_key) = (self.env, cursor.position().detached());
        let (mut versions, mut bytes, mut is_checkpoint_due) = (Vec::new(), 0, env.checkpoint_timer());
        loop {
            let began = env.mono();
            let page = self.read_page(cursor).await?;
            let page_bytes = page.iter().map(Version::encoded_bytes).sum();
            env.pause(page_bytes, env.mono() - began).await;
            bytes += page_bytes;
            versions.extend(page);
            if *cursor.position() >= span.end || bytes >= env.config.file_bytes || is_checkpoint_due() {
                break;
            }
        }
        prepare(self.work.layer, &mut versions)?;
        let data = self.collection.write_data(self.work.folder(), env.router.request_id()?, &versions).await?;
        // The file is lost if the directory was not mounted.
        self.collection.check_index_file(&self.work.probe).await?;
        let completed = KeySpan::new(first_key, cursor.position().min(&span.end).detached()).ok();
        Ok(IndexEntry { layer: self.work.layer, completed, data })
    }

    async fn read_page(&self, cursor: &mut Cursor) -> Result<Vec<Version>> {
        let (router, start) = (&self.env.router.in_class(WorkClass::Background), self.work.start.timestamp());
        match cursor {
            Cursor::Snapshot(rest) => read_snapshot(self.env, rest, start).await,
            Cursor::Changes(scan) => {
                let (changes, _) = scan.next_page(router, start, self.work.end.timestamp()).await?;
                Ok(changes.into_iter().map(Version::from).collect())
            }
        }
    }
}

/// Reads one page of `rest` as of `at`, and removes its keys from `rest`.
async fn read_snapshot(env: &Environment, rest: &mut KeySpan, at: Timestamp) -> Result<Vec<Version>> {
    let (span, bytes_max) = (rest.clone(), env.config.batch_bytes as u64);
    let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max, at: Some(at) };
    let chunk = env.router.in_class(WorkClass::Background).scan(request, env.deadline()).await?;
    rest.start = chunk.resume.unwrap_or_else(|| rest.end.clone());
    Ok(chunk.rows.into_iter().map(Version::from).collect())
}

/// Passes the ends of the etcd logs as of `at` to `writer`.
pub(crate) async fn read_etcd_logs(env: &Environment, at: Timestamp, writer: &mut DataWriter<'_>) -> Result<()> {
    let mut tails = flotilla_etcd::admin::log_tails(&env.router, at, env.deadline()).await?;
    tails.sort();
    for mut rest in tails {
        while rest.start < rest.end {
            let mut versions = read_snapshot(env, &mut rest, at).await?;
            prepare(Layer::EtcdLogs, &mut versions)?;
            for version in versions {
                writer.push(version).await?;
            }
        }
    }
    Ok(())
}

/// Gives the versions that were read from the cluster the form that they have in a file of `layer`.
pub(super) fn prepare(layer: Layer, versions: &mut Vec<Version>) -> Result<()> {
    if layer == Layer::EtcdLogs {
        // A restore to an earlier time needs the leases too, although keepalives have rewritten them since.
        let leases = versions.iter_mut().filter(|version| flotilla_etcd::reset::is_lease_row(&version.key));
        leases.for_each(|version| version.timestamp = Timestamp::ZERO);
        return Ok(());
    }
    // A log shares a range with other keys until its sequencer has split it off.
    versions.retain(|version| !etcd::is_in_log(&version.key));
    // With the key that signs tokens, read access to a backup would be enough to forge a login.
    let users = auth::catalog_key();
    for version in versions.iter_mut().filter(|version| version.key == users) {
        version.value = version.value.as_deref().map(auth::export).transpose()?;
    }
    Ok(())
}
