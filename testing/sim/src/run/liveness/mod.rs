//! Checks liveness during a fault: a request is served within a bound if each range that it depends on has a healthy,
//! connected majority (docs/design/simulation.md, "Lasting faults").
//!
//! `majorities` decides which requests must be served, and `requests` sends them. The fault must not change while they
//! are in flight.

mod majorities;
mod requests;

use std::time::Duration;

use flotilla_types::{Key, KeySpan, Keyspace, StoreId, keys};
use futures::channel::oneshot;
use rand::seq::IndexedRandom;

use self::majorities::Majorities;
use self::requests::{Client, Request};
use crate::world::World;

/// How often the caller should call [`Probes::poll`].
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The probes that take longer than this are counted separately.
const SLOW: Duration = Duration::from_secs(10);

struct Probe {
    gateway: StoreId,
    request: Request,
    result: oneshot::Receiver<Result<Duration, String>>,
}

/// One round of requests, from every healthy gateway to every range and service that must serve it.
pub(crate) struct Probes {
    unhealthy: Vec<StoreId>,
    in_flight: Vec<Probe>,
}

impl Probes {
    /// Sends the requests. `unhealthy` lists the stores from which the fault excuses everything, and `sql` has the
    /// statements of the SQL probe, if there is to be one.
    pub(crate) fn start(world: &mut World, unhealthy: &[StoreId], sql: Option<&'static str>) -> Self {
        let (majorities, mut in_flight) = (Majorities::observe(world, unhealthy), Vec::new());
        for gateway in majorities.healthy.iter().copied() {
            let unavailable = majorities.unavailable_spans(gateway);
            for request in draw_requests(world, gateway, majorities.spans()).into_iter().chain(sql.map(Request::Sql)) {
                if unavailable.iter().any(|span| request.depends_on(span)) {
                    world.trace.count("liveness probes left out for lack of a majority");
                } else if let Some(client) = Client::new(world, gateway, request.clone()) {
                    let (sender, result) = oneshot::channel();
                    // The send fails if the run has ended.
                    world.executor.spawn(gateway, async move { drop(sender.send(client.run().await)) });
                    in_flight.push(Probe { gateway, request, result });
                }
            }
        }
        world.executor.run();
        Self { unhealthy: unhealthy.to_vec(), in_flight }
    }

    /// Counts the requests that were served, and records a failure for each that was not. Returns whether all have
    /// ended.
    pub(crate) fn poll(&mut self, world: &mut World) -> bool {
        self.in_flight.retain_mut(|probe| {
            match probe.result.try_recv() {
                Ok(None) => return true,
                Ok(Some(Ok(time))) => {
                    world.trace.count("liveness probes");
                    world.trace.count(probe.request.counter());
                    world.trace.add("liveness probes that took over 10 s", u64::from(time > SLOW));
                }
                Ok(Some(Err(error))) => probe.report(world, &self.unhealthy, &error),
                // The gateway was decommissioned, and has exited.
                Err(oneshot::Canceled) => {}
            }
            false
        });
        self.in_flight.is_empty()
    }
}

impl Probe {
    /// Records that the request was not served, unless a range has lost its majority since it was sent. That happens
    /// if a membership change was in flight when the fault began.
    fn report(&self, world: &mut World, unhealthy: &[StoreId], error: &str) {
        let Self { gateway, request, .. } = self;
        if Majorities::observe(world, unhealthy).unavailable_spans(*gateway).iter().any(|it| request.depends_on(it)) {
            return world.trace.count("liveness probes whose range lost its majority");
        }
        let mut message = format!(
            "liveness: {request:?} via {gateway} was not served within {:?}, although its ranges have a connected \
             majority: {error}; unhealthy stores {unhealthy:?}, cut links {:?}",
            request.bound(),
            world.network.cut
        );
        if let Request::Read(key) | Request::Write(key) = request
            && world.failures.is_empty()
        {
            let replicas = world.up().into_iter().filter_map(|store| Some((store, world.replica_of(store, key)?)));
            message.extend(replicas.map(|(store, status)| format!("\n    on {store}: {status:?}")));
        }
        world.fail(message);
    }
}

/// Returns a read of each range, a write of each range of user keys, and one request of each other kind but SQL.
fn draw_requests<'a>(world: &mut World, gateway: StoreId, spans: impl Iterator<Item = &'a KeySpan>) -> Vec<Request> {
    let suffix = format!("\0probe-{gateway}");
    let key_in = |span: &KeySpan, kind: u8| {
        // The first range of user keys starts below the prefix that all of them have.
        let start = if span.start == keys::USER { keys::user(b"") } else { span.start.clone() };
        Some(Key::new([start.as_bytes(), suffix.as_bytes(), &[kind]].concat())).filter(|key| span.contains(key))
    };
    // The services and the coordination workload decode all versions in their parts of the keyspace.
    let is_writable = |span: &KeySpan| span.start.keyspace() == Keyspace::User && span.start < keys::user(b"x");
    let (mut requests, mut writable) = (vec![Request::Lock], Vec::new());
    for span in spans {
        requests.extend(key_in(span, b'r').map(Request::Read));
        if is_writable(span) {
            requests.extend(key_in(span, b'w').map(Request::Write));
            writable.push(span);
        }
    }
    let mut draw_key = |kind| key_in(writable.choose(&mut world.random)?, kind);
    requests.extend(draw_key(b'a').zip(draw_key(b'b')).map(|keys| Request::Transaction(keys.into())));
    requests.extend(draw_key(b'e').map(Request::Watch));
    let endpoints = world.node(gateway).into_iter().flat_map(|node| node.etcd.endpoints.keys());
    requests.extend(endpoints.cloned().map(Request::Etcd));
    requests
}
