//! The runner's loops: waiting to lead the system range, and running a driver for one term of that leadership.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::{Action, Config, Driver, Event, NoticeKind};
use flotilla_types::{KeySpan, Term};
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use super::execute::{Executor, MARKER_RETENTION};
use super::handle::{PlacementHandle, Query, Reloaded, Request};
use super::telemetry::{self, Gauges};
use super::{Host, config, until};
use crate::events::EventLog;
use crate::policies::derived;
use crate::{RangeIds, SystemError};

/// Interval at which a node without the driver checks whether it leads the system range.
const STANDBY_INTERVAL: Duration = Duration::from_secs(5);
/// A store announces its leadership before it can serve. After a wake-up, the check is therefore repeated at
/// `WAKE_INTERVAL` for `WAKE_PERIOD`.
const WAKE_INTERVAL: Duration = Duration::from_millis(100);
const WAKE_PERIOD: Duration = Duration::from_secs(2);
/// Interval at which the driver's node rereads the configuration, updates the gauges and checks its leadership.
const TICK: Duration = Duration::from_secs(2);
const CONFIG_TIMEOUT: Duration = Duration::from_secs(5);
/// A store that does not say within this time whether it leads has lost its liveness support, and so does not.
const LEADERSHIP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the addressing records are pruned while no marker is known. Administrators merge ranges too, and a
/// very late write can store a record that a newer one covers.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// Minimum sleep between steps, so that a driver whose wake-up time is always due cannot occupy a core.
const SLEEP_MIN: Duration = Duration::from_millis(5);

/// Runs a placement driver whenever this store leads the system range.
pub struct Runner {
    executor: Executor,
    events: EventLog,
    requests: mpsc::Receiver<Request>,
    seed: u64,
}

impl Runner {
    /// Creates the runner of a node, and the handle for sending it requests. `seed` breaks the driver's ties.
    #[must_use]
    pub fn new(
        host: Arc<dyn Host>,
        router: Router,
        events: EventLog,
        ids: Arc<RangeIds>,
        seed: u64,
    ) -> (Self, PlacementHandle) {
        let (handle, requests) = PlacementHandle::new(Arc::clone(&host), router.clone());
        (Self { executor: Executor { host, router, ids }, events, requests, seed }, handle)
    }

    /// Runs until the future is dropped. A step of the driver can take up to a second in a very large cluster, and
    /// blocks the polling thread meanwhile.
    pub async fn run(&mut self) {
        // Every node exports the gauge, so that its sum is 0 and not absent when no node runs the driver.
        metrics::gauge!("flotilla_placement_driver").set(0.0);
        loop {
            let (term, request) = self.wait_for_leadership().await;
            tracing::info!(term = term.0, "placement driver started on this node");
            self.lead(term, request).await;
            tracing::info!("placement driver stopped, because this node no longer leads the system range");
        }
    }

    /// Returns the term, and the request that prompted the successful check, if any. Other requests are dropped.
    async fn wait_for_leadership(&mut self) -> (Term, Option<Request>) {
        let (mut request, mut woken_until) = (None, Duration::ZERO);
        loop {
            if let Some(term) = leadership(&self.executor).await {
                return (term, request);
            }
            let now = self.executor.now();
            if matches!(request.take(), Some(Request::Wake)) {
                woken_until = now + WAKE_PERIOD;
            }
            let pause = if now < woken_until { WAKE_INTERVAL } else { STANDBY_INTERVAL };
            let next = poll_fn(|cx| match self.requests.poll_next_unpin(cx) {
                Poll::Ready(Some(request)) => Poll::Ready(request),
                Poll::Ready(None) | Poll::Pending => Poll::Pending,
            });
            request = until(&self.executor.router, now + pause, next).await;
        }
    }

    /// Runs a new driver until the leadership of `term` ends.
    async fn lead(&mut self, term: Term, request: Option<Request>) {
        let mut session = Session::new(self.executor.clone(), self.events.clone(), self.seed);
        request.into_iter().for_each(|request| session.accept(request));
        let mut next_tick = self.executor.now();
        loop {
            let now = self.executor.now();
            let is_tick = now >= next_tick;
            let actions = session.step(now);
            let acts = is_tick || !actions.is_empty() || !session.queries.is_empty();
            if acts && leadership(&self.executor).await != Some(term) {
                return;
            }
            actions.into_iter().for_each(|action| session.start(action));
            session.respond();
            if is_tick {
                next_tick = now + TICK;
                session.tick();
            }
            session.read_config_if_wanted();
            session.wait(&mut self.requests, next_tick).await;
        }
    }
}

async fn leadership(executor: &Executor) -> Option<Term> {
    until(&executor.router, executor.now() + LEADERSHIP_TIMEOUT, executor.host.leadership()).await.flatten()
}

/// The result of a request that was in flight.
enum Completion {
    Event(Event),
    Config(Box<Result<Config, SystemError>>, derived::Snapshot),
    /// The addressing records were pruned. The value is whether markers remain.
    Pruned(bool),
}

/// The state of the reads of the configuration. At most one is in flight, so they cannot overtake each other.
#[derive(Default)]
struct ConfigReads {
    /// The configuration that the driver has.
    current: Option<Config>,
    /// The derived policies that were read last.
    derived: derived::Snapshot,
    /// If a read is in flight, the callers that wait for it.
    in_flight: Option<Vec<Reloaded>>,
    /// If another read is wanted, the callers that wait for it.
    wanted: Option<Vec<Reloaded>>,
    /// Whether the last read failed with an error that is not transient. Only the first of several is logged.
    failing: bool,
}

/// When to prune the addressing records. An attempt times out long before the next one is due.
struct PruneSchedule {
    due: Duration,
}

impl PruneSchedule {
    /// Creates the schedule of a new driver, whose predecessor may have left markers.
    fn new(now: Duration) -> Self {
        Self { due: now + MARKER_RETENTION }
    }

    /// Schedules an attempt for when the present markers are old enough, unless one is due earlier.
    fn expect_markers(&mut self, now: Duration) {
        self.due = self.due.min(now + MARKER_RETENTION);
    }

    /// Returns whether an attempt is due, and if so, schedules the next one.
    fn take_due(&mut self, now: Duration) -> bool {
        let is_due = now >= self.due;
        if is_due {
            self.due = now + PRUNE_INTERVAL;
        }
        is_due
    }
}

/// A driver and everything that ends with it.
struct Session {
    driver: Driver,
    executor: Executor,
    log: EventLog,
    gauges: Gauges,
    config: ConfigReads,
    /// Bounded by the driver, which has at most one request per store and per operator in flight.
    in_flight: FuturesUnordered<BoxFuture<'static, Completion>>,
    /// The inputs of the next step.
    events: Vec<Event>,
    /// The queries to run after the next step.
    queries: Vec<Query>,
    /// The span of the latest scatter.
    scattered: Option<KeySpan>,
    pruning: PruneSchedule,
}

impl Session {
    fn new(executor: Executor, log: EventLog, seed: u64) -> Self {
        Self {
            driver: Driver::new(seed, executor.now()),
            pruning: PruneSchedule::new(executor.now()),
            executor,
            log,
            gauges: Gauges::new(),
            config: ConfigReads::default(),
            in_flight: FuturesUnordered::new(),
            events: Vec::new(),
            queries: Vec::new(),
            scattered: None,
        }
    }

    fn step(&mut self, now: Duration) -> Vec<Action> {
        if self.events.is_empty() && now < self.driver.next_wake() {
            return Vec::new();
        }
        self.driver.step(std::mem::take(&mut self.events), now)
    }

    fn start(&mut self, action: Action) {
        let executor = self.executor.clone();
        let response = match action {
            Action::ReadDescriptors => executor.read_descriptors().map(Completion::Event).boxed(),
            Action::Poll { store, cursor } => executor.poll(store, cursor).map(Completion::Event).boxed(),
            Action::Send { operator, range, start, command } => {
                executor.send(operator, range, start, command).map(Completion::Event).boxed()
            }
            Action::Record(notice) => {
                if notice.kind == NoticeKind::Merged {
                    self.pruning.expect_markers(executor.now());
                }
                telemetry::record(&notice, &self.log);
                return executor.host.observe(&notice);
            }
        };
        self.in_flight.push(response);
    }

    fn respond(&mut self) {
        let now = self.executor.now();
        self.queries.drain(..).for_each(|query| query(&self.driver, now));
    }

    fn tick(&mut self) {
        self.gauges.update(&self.driver.status(self.executor.now()));
        self.config.wanted.get_or_insert_default();
        self.events.extend(self.executor.router.clock().now().ok().map(Event::WallClock));
        if self.pruning.take_due(self.executor.now()) {
            self.in_flight.push(self.executor.clone().prune_markers().map(Completion::Pruned).boxed());
        }
    }

    fn read_config_if_wanted(&mut self) {
        if self.config.in_flight.is_some() || self.config.wanted.is_none() {
            return;
        }
        self.config.in_flight = self.config.wanted.take();
        let (Executor { host, router, .. }, deadline) = (self.executor.clone(), self.executor.now() + CONFIG_TIMEOUT);
        let mut derived = self.config.derived.clone();
        let read = async move {
            let result = config::read(host.as_ref(), &router, &mut derived, deadline).await;
            Completion::Config(Box::new(result), derived)
        };
        self.in_flight.push(read.boxed());
    }

    /// Waits for a response, a request, the driver's wake-up time or `deadline`, and takes all inputs that are ready.
    /// The sources are polled in a fixed order, which keeps the simulator deterministic.
    async fn wait(&mut self, requests: &mut mpsc::Receiver<Request>, deadline: Duration) {
        let pause = deadline.min(self.driver.next_wake()).saturating_sub(self.executor.now());
        let mut timer = self.executor.router.clock().sleep(pause.max(SLEEP_MIN));
        let inputs = poll_fn(|cx| {
            let mut any = false;
            while let Poll::Ready(Some(completion)) = self.in_flight.poll_next_unpin(cx) {
                any = true;
                match completion {
                    Completion::Event(event) => self.events.push(event),
                    Completion::Config(result, derived) => {
                        self.config.derived = derived;
                        self.config_read(*result);
                    }
                    Completion::Pruned(true) => self.pruning.expect_markers(self.executor.now()),
                    Completion::Pruned(false) => {}
                }
            }
            // One request per step, so that a flood of requests cannot starve the driver.
            if let Poll::Ready(Some(request)) = requests.poll_next_unpin(cx) {
                any = true;
                self.accept(request);
            }
            if any { Poll::Ready(()) } else { timer.poll_unpin(cx) }
        });
        inputs.await;
    }

    fn accept(&mut self, request: Request) {
        match request {
            Request::Wake => _ = self.config.wanted.get_or_insert_default(),
            Request::Reload(caller) => self.config.wanted.get_or_insert_default().push(caller),
            Request::Query(query) => self.queries.push(query),
            Request::Scatter(span, descriptors, query) => {
                // A client that retries after a timeout joins the running scatter, instead of starting it over.
                if self.scattered.as_ref() != Some(&span) || self.driver.scattering(&span) == 0 {
                    self.scattered = Some(span);
                    self.events.push(Event::Scatter(descriptors));
                }
                self.queries.push(query);
            }
        }
    }

    /// Passes a changed configuration to the driver. After a failed read, the driver continues with the one it has.
    fn config_read(&mut self, result: Result<Config, SystemError>) {
        match &result {
            Ok(config) if self.config.current.as_ref() == Some(config) => {}
            Ok(config) => {
                self.config.current = Some(config.clone());
                self.events.push(Event::Config(Box::new(config.clone())));
            }
            // The node warns about the outage that causes a transient error.
            Err(error) if error.is_transient() => tracing::debug!(%error, "cannot read the driver's configuration"),
            Err(error) if !self.config.failing => {
                tracing::warn!(%error, "the placement driver cannot read its configuration; it keeps the previous one");
            }
            Err(_) => {}
        }
        self.config.failing = result.as_ref().is_err_and(|error| !error.is_transient());
        // The callers' next requests are handled after the step that applies the configuration.
        let result = result.map(drop);
        for caller in self.config.in_flight.take().into_iter().flatten() {
            let _ = caller.send(result.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the minutes at which a driver prunes in its first two hours, if it learns of markers in the given ones.
    fn pruned_at(has_markers: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut schedule = PruneSchedule::new(Duration::ZERO);
        let prunes = |minute: &u64| {
            let now = Duration::from_secs(60 * minute);
            let is_due = schedule.take_due(now);
            if has_markers(*minute) {
                schedule.expect_markers(now);
            }
            is_due
        };
        (0..120).filter(prunes).collect()
    }

    #[test]
    fn records_are_pruned_hourly_and_soon_after_a_merge() {
        assert_eq!(pruned_at(|_| false), [10, 70]);
        assert_eq!(pruned_at(|minute| minute == 25), [10, 35, 95]);
    }

    #[test]
    fn continuous_merges_do_not_postpone_pruning() {
        assert_eq!(pruned_at(|minute| minute <= 30), [10, 20, 30, 40, 100]);
    }
}
