//! `flotilla etcd`: lists, drops, imports and exports the keyspaces of the etcd API.

mod connection;
pub(super) mod export;
mod import;
mod source;

use std::time::Duration;

use flotilla_client::{Client, Error, Reason};
use flotilla_proto::v1;
use flotilla_types::{Key, KeySpan, keys};
use serde_json::{Value, json};

use super::cluster::cell;
use crate::args::EtcdCommand;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted, print_stderr, size};
use crate::progress;

/// Runs `flotilla etcd`. `timeout` applies to each request to the source or the target of a copy.
pub(crate) async fn run(
    client: &Client,
    command: EtcdCommand,
    timeout: Duration,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    match command {
        EtcdCommand::Ls => list(client, output).await,
        EtcdCommand::Drop { keyspace, .. } => drop_keyspace(client, &keyspace, output).await,
        EtcdCommand::Import(args) => import::run(client, &args, timeout, output).await,
        EtcdCommand::Export(args) => export::run(&args, timeout, output).await,
    }
}

async fn list(client: &Client, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let keyspaces = client.etcd_keyspaces().await?;
    let ranges = client.ranges(&KeySpan::prefix(keys::ETCD), 0).await?;
    let objects: Vec<_> = keyspaces.iter().map(|keyspace| object(keyspace, &ranges)).collect();
    let header = ["name", "state", "revision", "compacted", "epoch", "sequencer", "ranges", "size"];
    output.list(&header, &objects, |object| {
        let fields = ["name", "state", "revision", "compact_revision", "epoch", "sequencer", "ranges"];
        let bytes = object["bytes"].as_u64().map_or_else(|| "-".to_owned(), size);
        fields.iter().map(|field| cell(&object[*field])).chain([bytes]).collect()
    })?;
    Ok(Outcome::Done)
}

fn object(keyspace: &v1::EtcdKeyspace, ranges: &[v1::Range]) -> Value {
    let span = keys::etcd_span(&keyspace.name);
    let spans = ranges.iter().filter_map(|range| {
        let v1::RangeDescriptor { start, end, .. } = range.descriptor.clone()?;
        Some((KeySpan { start: Key::new(start), end: Key::new(end) }, range))
    });
    let own: Vec<_> = spans.filter(|(range_span, _)| range_span.overlaps(&span)).collect();
    // Until its sequencer has split them off, the ranges of a keyspace also hold other data.
    let bytes = own.iter().map(|(range_span, range)| range.stats.as_ref()?.bytes.filter(|_| span.covers(range_span)));
    json!({
        "name": keyspace.name,
        "id": format!("{:x}", keyspace.id),
        "state": keyspace.state,
        "revision": keyspace.revision,
        "compact_revision": keyspace.compact_revision,
        "epoch": keyspace.epoch,
        "sequencer": keyspace.sequencer_node_id,
        "ranges": own.len(),
        "bytes": bytes.sum::<Option<u64>>(),
    })
}

async fn find(client: &Client, name: &str) -> Result<Option<v1::EtcdKeyspace>, Error> {
    Ok(client.etcd_keyspaces().await?.into_iter().find(|keyspace| keyspace.name == name))
}

/// Warns of a name that may be mistyped. Grants, policies and splits may precede their keyspace, so it is no error.
pub(super) async fn warn_if_missing(client: &Client, name: Option<&str>) {
    // The user may not be allowed to list keyspaces.
    if let Some(name) = name
        && matches!(find(client, name).await, Ok(None))
    {
        print_stderr(&format!("warning: the etcd keyspace {name} does not exist yet; see `flotilla etcd ls`"));
    }
}

async fn drop_keyspace(client: &Client, name: &str, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let Some(keyspace) = find(client, name).await? else {
        let text = || format!("the etcd keyspace {name} does not exist; see `flotilla etcd ls`");
        output.result(&json!({ "keyspace": name, "dropped": false }), text)?;
        return Ok(Outcome::Negative);
    };
    let bar = progress::bar(None, output.json);
    let dropped = client.drop_etcd_keyspace(name, keyspace.id, |rows| bar.set_message(deleted(rows))).await;
    bar.finish_and_clear();
    let rows = dropped.inspect_err(|error| {
        if !is_denial(error) {
            print_stderr("the keyspace may be partly deleted; repeat the command to continue");
        }
    })?;
    output.result(&json!({ "keyspace": name, "dropped": true, "rows": rows }), || {
        format!(
            "dropped the etcd keyspace {name}: {}\nif it is still in an --etcd-listen, an empty keyspace takes its \
             place; grants and policies remain",
            deleted(rows)
        )
    })?;
    Ok(Outcome::Done)
}

fn deleted(rows: u64) -> String {
    format!("{} deleted", counted(rows, "row"))
}

/// Returns whether the user may not send the request, which therefore had no effect.
fn is_denial(error: &Error) -> bool {
    matches!(error.reason(), Some(Reason::PermissionDenied | Reason::Unauthenticated))
}
