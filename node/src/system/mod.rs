//! Runs the cluster settings, the event log and the jobs of [`flotilla_system`] on this node.
//!
//! Every node polls the settings, writes its own events and runs jobs. The leader of the system range also deletes old
//! events and finished jobs, expires sessions, and starts scheduled backups. None of this writes, or wakes a range,
//! while the cluster is idle. A gateway has no store: it only polls the settings and writes its events.
//!
//! [`NodeLifecycle`] does the same for draining, decommissioning and removal, and [`CatalogCache`] for users and roles.

mod catalog;
mod lifecycle;
mod own_changes;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use flotilla_backup::Backups;
use flotilla_coordination::Coordinator;
use flotilla_kv::Router;
use flotilla_sql_lite::Engine;
use flotilla_system::SystemError;
use flotilla_system::events::{self, EventLog};
use flotilla_system::jobs::{JobRunner, Jobs};
use flotilla_system::settings::{self, Assignment, ClusterSettings, Overrides};
use flotilla_types::RangeId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::catalog::CatalogCache;
pub use self::lifecycle::NodeLifecycle;
pub(crate) use self::own_changes::OwnChanges;
use crate::store::StoreHandle;

/// Interval between reads of the settings.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between attempts until the settings have been read once.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(200);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a node checks whether it leads the system range.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(1);
const TRIM_INTERVAL: Duration = Duration::from_secs(300);
const TRIM_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time that shutdown spends on writing the queued events and releasing the leases of jobs.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's access to the cluster's settings, events and jobs. Cloning is cheap.
#[derive(Clone)]
pub struct System {
    /// The node's KV router.
    pub router: Router,
    /// The node's handle for recording events.
    pub events: EventLog,
    /// The node's handle for creating and controlling jobs.
    pub jobs: Jobs,
    /// The node's access to sessions, locks, queues and topics.
    pub coordinator: Coordinator,
    /// `None` on a gateway.
    store: Option<StoreHandle>,
    settings: watch::Sender<Option<ClusterSettings>>,
    /// The version of the applied settings. Locked while they are applied, so that all users see the same order.
    settings_version: Arc<Mutex<Option<u64>>>,
    stop_jobs: CancellationToken,
    /// The event writer and the job runner, for which shutdown waits.
    writers: TaskTracker,
}

impl System {
    /// Spawns the background tasks into `tasks`, except for the job runner: see [`System::run_jobs`].
    pub(crate) fn start(router: &Router, store: Option<&StoreHandle>, tasks: &mut JoinSet<()>) -> Self {
        let (events, event_writer) = match store {
            Some(store) => EventLog::new(router.clone(), store.store().into()),
            None => EventLog::for_gateway(router.clone(), rand::random()),
        };
        let system = Self {
            router: router.clone(),
            jobs: Jobs::new(router.clone(), events.clone()),
            coordinator: Coordinator::new(router.clone()),
            events,
            store: store.cloned(),
            settings: watch::Sender::new(None),
            settings_version: Arc::default(),
            stop_jobs: CancellationToken::new(),
            writers: TaskTracker::new(),
        };
        tasks.spawn(system.writers.track_future(event_writer.run()));
        tasks.spawn(system.clone().poll_settings());
        if let Some(store) = store {
            tasks.spawn(system.clone().trim_periodically(store.clone()));
            tasks.spawn(system.clone().expire_sessions(store.clone()));
        }
        system
    }

    /// Returns a handle whose events name `user` as their cause.
    #[must_use]
    pub fn for_user(self, user: Option<&str>) -> Self {
        Self { events: self.events.for_user(user), jobs: self.jobs.for_user(user), ..self }
    }

    /// Spawns `runner` into `tasks`, on the threads of `runtime`. It runs until [`System::shut_down`].
    pub(crate) fn run_jobs(&self, runner: JobRunner, tasks: &mut JoinSet<()>, runtime: &Handle) {
        let stop = self.stop_jobs.clone();
        let run = self.writers.track_future(async move {
            stop.run_until_cancelled(runner.run()).await;
        });
        tasks.spawn_on(run, runtime);
    }

    /// Spawns the tasks of `engine` that follow cluster settings into `tasks`, on the threads of `runtime`.
    pub(crate) fn run_sql_tasks(&self, engine: &Engine, tasks: &mut JoinSet<()>, runtime: &Handle) {
        let settings = self.settings();
        let is_enabled = move || settings.borrow().is_some_and(|settings| settings.auto_analyze);
        tasks.spawn_on(engine.analyze_automatically(Box::new(is_enabled)), runtime);
        let settings = self.settings();
        let period = move || settings.borrow().map(|settings| settings.cut_off_period).unwrap_or_default();
        tasks.spawn_on(engine.follow_cut_off_period(Box::new(period)), runtime);
    }

    /// Hands this node's jobs to other nodes and writes its queued events, as far as that is possible in a second.
    pub(crate) async fn shut_down(&self) {
        self.stop_jobs.cancel();
        self.events.close();
        self.writers.close();
        let deadline = self.router.clock().mono() + SHUTDOWN_TIMEOUT;
        let finish = async {
            self.writers.wait().await;
            if self.store.is_some() { self.jobs.release_leases(deadline).await } else { Ok(()) }
        };
        if !matches!(tokio::time::timeout(SHUTDOWN_TIMEOUT, finish).await, Ok(Ok(()))) {
            tracing::debug!("the system range did not respond in time; events may be lost, and job leases will expire");
        }
    }

    /// Returns a receiver of the settings in effect on this node. It holds `None` until they have been read once:
    /// acting on the defaults before then could, for example, declare a node dead too early.
    #[must_use]
    pub fn settings(&self) -> watch::Receiver<Option<ClusterSettings>> {
        self.settings.subscribe()
    }

    /// Waits until the settings in effect on this node satisfy `condition`, and returns them.
    pub async fn wait_for_settings(&self, condition: impl Fn(&ClusterSettings) -> bool) -> ClusterSettings {
        let mut receiver = self.settings();
        let matching = receiver.wait_for(|settings| settings.as_ref().is_some_and(&condition)).await;
        matching.ok().and_then(|settings| *settings).expect("the sender lives as long as self")
    }

    /// Changes a setting in the cluster, applies it on this node, and returns the new record.
    ///
    /// # Errors
    /// See [`settings::set`].
    pub async fn set(&self, assignment: Assignment, deadline: Duration) -> Result<Overrides, SystemError> {
        let overrides = settings::set(&self.router, &self.events, &[assignment], deadline).await?;
        // The change is committed. If another value is unreadable, the next poll reports that.
        let _ = self.apply(&overrides);
        Ok(overrides)
    }

    async fn poll_settings(self) {
        let mut last_error = None;
        loop {
            let read = Overrides::read(&self.router, self.router.clock().mono() + READ_TIMEOUT).await;
            let error = read.and_then(|overrides| self.apply(&overrides)).err();
            if let Some(error) = &error {
                metrics::counter!("flotilla_settings_read_errors_total").increment(1);
                if error.is_transient() {
                    tracing::debug!(%error, "cannot read the cluster settings; retrying");
                } else if last_error.as_ref() != Some(error) {
                    tracing::error!(%error, "cannot read the cluster settings; changes do not reach this node");
                }
            }
            last_error = error;
            let has_settings = self.settings.borrow().is_some();
            tokio::time::sleep(if has_settings { POLL_INTERVAL } else { STARTUP_POLL_INTERVAL }).await;
        }
    }

    /// Puts `overrides` into effect, unless the same or a later version already is.
    fn apply(&self, overrides: &Overrides) -> Result<(), SystemError> {
        let mut version = self.settings_version.lock();
        if *version >= Some(overrides.version) {
            return Ok(());
        }
        let settings = overrides.resolve()?;
        // With this cap, the locks of a transaction never hold back the GC threshold for longer than the TTL.
        self.router.cap_txn_age(settings.gc_ttl / 2);
        self.router.set_slow_request_threshold(settings.slow_request_threshold);
        if let Some(store) = &self.store {
            store.apply_settings(settings.range());
        }
        self.settings.send_replace(Some(settings));
        *version = Some(overrides.version);
        metrics::gauge!("flotilla_settings_version").set(overrides.version as f64);
        tracing::debug!(version = overrides.version, ?settings, "applied the cluster settings");
        Ok(())
    }

    async fn expire_sessions(self, store: StoreHandle) {
        self.while_leading(store, || self.coordinator.run_session_expiry()).await;
    }

    /// Starts scheduled backups whenever this node leads the system range.
    pub(crate) async fn schedule_backups(self, store: StoreHandle, backups: Backups) {
        self.while_leading(store, || backups.run_scheduler()).await;
    }

    /// Runs `task` whenever this node leads the system range, until [`System::shut_down`].
    async fn while_leading<F: Future<Output = Infallible>>(&self, store: StoreHandle, task: impl Fn() -> F) {
        let follow_leadership = async {
            loop {
                wait_for_leadership(&store, true).await;
                tokio::select! {
                    never = task() => match never {},
                    () = wait_for_leadership(&store, false) => {}
                }
            }
        };
        self.stop_jobs.run_until_cancelled(follow_leadership).await;
    }

    /// Trims the event log and the jobs every `TRIM_INTERVAL`, and when a setting has changed.
    async fn trim_periodically(self, store: StoreHandle) {
        loop {
            let settings = self.wait_for_settings(|_| true).await;
            if leads_system_range(&store).await
                && let Err(error) = self.trim(&settings).await
            {
                tracing::info!(%error, "cannot delete old events and jobs; will retry");
            }
            let _ = tokio::time::timeout(TRIM_INTERVAL, self.wait_for_settings(|new| *new != settings)).await;
        }
    }

    async fn trim(&self, settings: &ClusterSettings) -> Result<(), SystemError> {
        let deadline = self.router.clock().mono() + TRIM_TIMEOUT;
        events::trim(&self.router, settings.events_retention, settings.events_max_count, deadline).await?;
        self.jobs.trim(settings.jobs_retention, deadline).await
    }
}

/// Returns whether `store` leads the system range. The query does not wake the range.
async fn leads_system_range(store: &StoreHandle) -> bool {
    store.inspect_range(RangeId::SYSTEM).await.is_some_and(|status| status.leads)
}

/// Waits until [`leads_system_range`] returns `leads`.
async fn wait_for_leadership(store: &StoreHandle, leads: bool) {
    while leads_system_range(store).await != leads {
        tokio::time::sleep(LEADERSHIP_POLL_INTERVAL).await;
    }
}
