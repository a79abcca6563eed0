//! Watchers of the other workloads' keys. Each batch is compared with the true history as soon as it arrives, and
//! `Versions::record` detects a version that is written behind a cursor later.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{
    KvError, ScanChunk, ScanRequest, TxnOptions, Watch, WatchBatch, WatchConfig, WatchCursor, WatchEvent, WatchRequest,
};
use flotilla_types::{Change, KeySpan, Wait, keys};

use super::{Client, Phase, coordination_keyspace, watched_keyspace};
use crate::runtime::time::MAX_OFFSET;
use crate::workload::{kv, transactions};
use crate::world::World;

/// How often a waiting watcher checks whether it should close its watch.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Opens one watch and reads from it for a few seconds.
pub(super) async fn watch(client: &Client, index: usize) -> Result<(), KvError> {
    let (request, mut scanned) = draw_request(client, index).await?;
    client.note(&format!("{request:?}"));
    let mut watch = client.router.watch(request.clone(), client.deadline()).await?;
    match &request.after {
        Some(cursor) => client.count("watches resumed within a timestamp", usize::from(cursor.is_partial())),
        None => client.versions.lock().mark_resolved(&request.span, watch.cursor()),
    }
    let (close_at, is_slow) = (client.now() + client.draw_duration(500..10_000), client.chance(0.3));
    let mut stalls = client.chance(0.15);
    loop {
        let after = watch.cursor().clone();
        client.shared().positions[index] = Some((request.span.clone(), after.clone()));
        let batch = match next_batch(client, &mut watch, close_at).await {
            Some(Ok(batch)) => batch,
            Some(Err(error)) => {
                client.shared().positions[index] = None;
                check_error(client, &after, &error);
                return Err(error);
            }
            None => return Ok(()),
        };
        let scan_result = scanned.take().map_or(Ok(()), |chunk| check_scan(client, &request.span, &chunk));
        if let Err(violation) = check_batch(client, &request, &after, &batch).and(scan_result) {
            client.fail(&format!("{violation}, in a batch of {} from {after:?} to {:?}", request.span, batch.cursor));
            return Ok(());
        }
        client.count("watch events checked", batch.events.len());
        client.count("previous values checked", batch.events.iter().filter(|event| event.previous.is_some()).count());
        client.count("watch batches that ended within a timestamp", usize::from(batch.cursor.is_partial()));
        if std::mem::take(&mut stalls) {
            client.count("stalled watchers", 1);
            client.pause(2000..10_000).await;
        } else if is_slow {
            client.pause(0..400).await;
        }
    }
}

/// Waits for a batch. Returns `None` when the watch should be closed.
async fn next_batch(client: &Client, watch: &mut Watch, close_at: Duration) -> Option<Result<WatchBatch, KvError>> {
    if client.chance(0.1)
        && let Ok(now) = client.router.clock().now()
    {
        watch.request_resolved(now);
    }
    // A cancelled call must lose nothing.
    if client.chance(0.1)
        && let Some(result) = client.router.before(client.now() + client.draw_duration(0..5), watch.next()).await
    {
        return Some(result);
    }
    let mut next = pin!(watch.next());
    while client.phase().runs(client.role) && (client.phase() != Phase::Running || client.now() < close_at) {
        if let Some(result) = client.router.before(client.now() + CLOSE_POLL_INTERVAL, &mut next).await {
            return Some(result);
        }
    }
    None
}

/// Chooses what to watch and where to start. Also returns the scan that the watch continues, if there is one.
async fn draw_request(client: &Client, index: usize) -> Result<(WatchRequest, Option<ScanChunk>), KvError> {
    let request = |span, after| WatchRequest { span, after, previous_values: client.chance(0.25) };
    if client.phase() == Phase::WatchingIdleRanges {
        return Ok((request(watched_keyspace(), None), None));
    }
    let positions = client.shared().positions.clone();
    if let Some((span, cursor)) = positions[index].clone()
        && (client.phase() == Phase::CatchingUp || client.chance(0.4))
    {
        return Ok((request(span, Some(cursor)), None));
    }
    // Watchers of one span on one gateway share a subscription.
    let other = positions[(index + 1) % positions.len()].clone().filter(|_| client.chance(0.25));
    let span = other.map_or_else(|| draw_span(client), |(span, _)| span);
    let after = match client.draw(0..8) {
        0..2 => None,
        2..4 => {
            let scan = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
            let chunk = client.router.scan(scan, client.deadline()).await?;
            return Ok((request(span, Some(WatchCursor::after(chunk.timestamp))), Some(chunk)));
        }
        // With little memory, a long backlog of many keys would take most of the run's CPU time.
        4..6 if span.is_point() || client.limits == WatchConfig::default() => {
            Some(WatchCursor::after(client.router.clock().now()?.minus(client.draw_duration(0..30_000))))
        }
        _ => client.versions.lock().newest_first(&span).take(client.draw(1..30).into()).last().cloned(),
    };
    Ok((request(span, after), None))
}

fn draw_span(client: &Client) -> KeySpan {
    let first = client.draw(0..kv::KEYS);
    match client.draw(0..20) {
        0..3 => KeySpan::point(kv::key(first)),
        3..6 => KeySpan::point(transactions::key(b'l', client.draw(0..transactions::LISTS))),
        6..11 => KeySpan { start: kv::key(first), end: kv::key(client.draw(first..kv::KEYS) + 1) },
        11..17 => KeySpan::prefix(keys::user(&[b't', b"bbllfnrs"[usize::from(client.draw(0..8))]])),
        17 => KeySpan { start: kv::key(first), end: transactions::key(b'l', 2) },
        18 => coordination_keyspace(),
        _ if client.limits == WatchConfig::default() => watched_keyspace(),
        _ => KeySpan::prefix(keys::user(b"x")),
    }
}

fn check_batch(client: &Client, request: &WatchRequest, after: &WatchCursor, batch: &WatchBatch) -> Result<(), String> {
    let WatchBatch { events, cursor } = batch;
    if cursor <= after || events.iter().any(|event| WatchCursor::after_change(&event.change) <= *after) {
        return Err("W1: the cursor or an event is not above the previous cursor".to_owned());
    }
    let mut versions = client.versions.lock();
    versions.mark_resolved(&request.span, cursor);
    let event = |change: &Change| {
        let previous = versions.row_at(&change.key, change.timestamp.prev()).filter(|_| request.previous_values);
        WatchEvent { change: change.clone(), previous: previous.map(|(_, value)| value.clone()) }
    };
    let expected: Vec<_> = versions.between(&request.span, after, cursor).into_iter().map(event).collect();
    if let Some(at) = (0..events.len().max(expected.len())).find(|at| events.get(*at) != expected.get(*at)) {
        return Err(format!("W2: event {at} is {:?}, but the history has {:?}", events.get(at), expected.get(at)));
    }
    // No transaction of the workloads exceeds the default limits.
    let rest = versions.between(&request.span, cursor, &WatchCursor::after(cursor.timestamp));
    if cursor.is_partial() && (client.limits == WatchConfig::default() || rest.is_empty()) {
        return Err("W2: the changes of one timestamp were divided without need".to_owned());
    }
    Ok(())
}

/// Checks that a scan has returned all that precedes its watch. The watch must have passed the scan's timestamp.
fn check_scan(client: &Client, span: &KeySpan, chunk: &ScanChunk) -> Result<(), String> {
    let scanned = KeySpan { start: span.start.clone(), end: chunk.resume.clone().unwrap_or_else(|| span.end.clone()) };
    let found: Vec<_> = chunk.rows.iter().map(|row| (row.key.clone(), row.timestamp)).collect();
    let expected = client.versions.lock().rows_at(&scanned, chunk.timestamp);
    client.count("scans continued by a watch", 1);
    if found == expected { Ok(()) } else { Err(format!("W2: the scan found {found:?} instead of {expected:?}")) }
}

/// Accepts the failure of a watch only if its cursor is below a GC threshold that respects the GC TTL.
fn check_error(client: &Client, cursor: &WatchCursor, error: &KvError) {
    let threshold_max = client.router.clock().physical().plus(MAX_OFFSET * 2).minus(client.gc_ttl);
    match *error {
        KvError::BelowGcThreshold { threshold, .. }
            if cursor.resolved() <= threshold && (client.is_skewed || threshold <= threshold_max) =>
        {
            client.count("watches below the GC threshold", 1);
        }
        _ => client.fail(&format!("W2: a watch at {cursor:?} failed: {error}")),
    }
}

/// Checks that no gateway's watches use more memory than they may.
pub(super) fn check_memory(world: &mut World) {
    let largest = world.versions.lock().largest_bytes();
    let violation = world.hosts.values().find_map(|host| {
        let (stats, max) = (host.node.as_ref()?.router.watch_stats(), host.watch.memory_max);
        // A backlog keeps one change, however large that is.
        (stats.memory_bytes > max + stats.watchers * largest)
            .then(|| format!("W3: {} has {stats:?}, but its limit is {max} bytes", host.store))
    });
    violation.into_iter().for_each(|violation| world.fail(violation));
}

/// Keeps intents next to the accounts and the lists, often for so long that a watch pushes their transaction.
pub(super) async fn write_slowly(client: &Client) -> Result<(), KvError> {
    client.pause(0..8000).await;
    let mut txn = client.router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
    let (keys, value) = (b"bl".map(|kind| transactions::key(kind, 9)), Bytes::from_static(b"slow"));
    for key in &keys {
        txn.write(key.clone(), Some(value.clone()), Wait::Block, client.deadline()).await?;
        client.pause(500..4000).await;
    }
    let at = txn.commit(client.deadline()).await?.at;
    client.shared().acknowledged.extend(keys.map(|key| (key, at, value.clone())));
    client.count("slow transactions committed", 1);
    Ok(())
}
