//! Watch streams with several watchers, which resume on the next gateway where they have left off.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_etcd::EtcdError;
use flotilla_etcd::protocol::request_op::Request;
use flotilla_etcd::protocol::watch_create_request::FilterType;
use flotilla_etcd::protocol::watch_request::RequestUnion;
use flotilla_etcd::protocol::{RangeRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use futures::StreamExt;
use futures::channel::mpsc;

use super::{Client, Phase};
use crate::checks::etcd::Watcher;

const WATCHERS_MAX: usize = 4;

/// The watchers of one client by their id, each as the request that resumes it.
#[derive(Default)]
pub(super) struct Positions {
    watchers: BTreeMap<i64, WatchCreateRequest>,
    /// Whether all of them have reached a revision that was read after the faults.
    pub(super) has_caught_up: bool,
}

struct Stream<'a> {
    client: &'a Client,
    slot: usize,
    requests: mpsc::UnboundedSender<WatchRequest>,
}

impl Client {
    /// Runs one stream for a while, or until it has caught up if the run is ending.
    pub(super) async fn watch(&self, slot: usize) {
        let mut target = None;
        if self.phase() != Phase::Running {
            let request = RangeRequest { key: Bytes::from_static(b"r"), ..RangeRequest::default() };
            let Some((revision, _)) = self.send(Request::RequestRange(request)).await else { return };
            target = Some(revision);
        }
        let (requests, receiver) = mpsc::unbounded();
        let (stream, mut responses) =
            (Stream { client: self, slot, requests }, self.session.watch(receiver.boxed(), self.chance(0.3)));
        let resumed = stream.with_positions(|positions| std::mem::take(&mut positions.watchers));
        // A watcher that starts in the future would prevent the responses to progress requests.
        let is_kept =
            |it: &WatchCreateRequest| target.map_or_else(|| self.chance(0.7), |last| it.start_revision <= last);
        resumed.into_values().filter(is_kept).for_each(|request| stream.create(request));
        let (until, is_slow) = (self.now() + self.draw_duration(500..8000), self.chance(0.3));
        while self.now() < until {
            let starts = stream.with_positions(|it| Vec::from_iter(it.watchers.values().map(|it| it.start_revision)));
            match target {
                Some(last) if starts.iter().all(|start| *start > last) => {
                    return stream.with_positions(|positions| positions.has_caught_up = true);
                }
                None if starts.is_empty() || (starts.len() < WATCHERS_MAX && self.chance(0.05)) => {
                    stream.create(self.draw_watcher());
                }
                _ if self.chance(0.2) => stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {})),
                _ => {}
            }
            match self.router.before(self.now() + self.draw_duration(50..500), responses.next()).await {
                Some(Some(Ok(response))) => stream.receive(&response),
                Some(Some(Err(error))) => return self.expect(&error, &[EtcdError::NO_LEADER]),
                Some(None) => return self.fail("a watch stream has ended without an error"),
                None => {}
            }
            if is_slow {
                self.pause(if self.chance(0.05) { 1000..5000 } else { 1..200 }).await;
            }
        }
    }

    fn draw_watcher(&self) -> WatchCreateRequest {
        let all = (Bytes::from_static(&[0]), Bytes::from_static(&[0]));
        let (key, range_end) = if self.chance(0.4) { all } else { self.draw_keys() };
        let filter = if self.chance(0.5) { FilterType::Noput } else { FilterType::Nodelete };
        WatchCreateRequest {
            key,
            range_end,
            start_revision: if self.chance(0.3) { 0 } else { self.draw_revision() },
            progress_notify: self.chance(0.5),
            filters: Vec::from_iter(self.chance(0.15).then_some(filter.into())),
            prev_kv: self.chance(0.5),
            ..WatchCreateRequest::default()
        }
    }
}

impl Stream<'_> {
    fn with_positions<T>(&self, function: impl FnOnce(&mut Positions) -> T) -> T {
        self.client.with_shared(|keyspace| function(keyspace.positions.entry(self.slot).or_default()))
    }

    fn send(&self, request: RequestUnion) {
        let request = WatchRequest { request_union: Some(request) };
        self.requests.unbounded_send(request).expect("the stream takes requests until it has failed");
    }

    /// Creates a watcher whose id is its position in the history, plus one.
    fn create(&self, mut request: WatchCreateRequest) {
        self.client.with_history(|history| {
            request.watch_id = history.watchers.len() as i64 + 1;
            history.watchers.push(Watcher { request: request.clone(), floor: history.floor, responses: Vec::new() });
        });
        self.client.note(&format!("watcher {} starts at {}", request.watch_id, request.start_revision));
        self.with_positions(|positions| positions.watchers.insert(request.watch_id, request.clone()));
        self.send(RequestUnion::CreateRequest(request));
    }

    fn receive(&self, response: &WatchResponse) {
        let (client, revision) = (self.client, response.header.unwrap_or_default().revision);
        client.observe(response.header);
        let is_for_all = response.watch_id == -1 && !response.created;
        let mut is_expected = is_for_all;
        client.with_shared(|keyspace| {
            keyspace.positions.entry(self.slot).or_default().watchers.retain(|id, position| {
                let responses = &mut keyspace.history.watchers[*id as usize - 1].responses;
                if *id != response.watch_id && (!is_for_all || responses.is_empty()) {
                    return true;
                }
                is_expected = true;
                responses.push((client.now(), response.clone()));
                if !response.created || position.start_revision == 0 {
                    position.start_revision = revision + 1;
                }
                !response.canceled
            });
        });
        if !is_expected {
            client.fail(&format!("E3: no watcher expects {response:?}"));
        }
    }
}
