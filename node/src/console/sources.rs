//! Reads the placement driver and the system range, and keeps the last results.
//!
//! Operators often open the console only after a failure, so a background task also reads everything periodically.

use std::sync::Arc;
use std::time::Duration;

use flotilla_backup::{read_schedules, read_standby};
use flotilla_client::json;
use flotilla_placement::ListedRange;
use flotilla_proto::internal::DriverSummaryResponse;
use flotilla_system::events::{self, EventFilter};
use flotilla_system::settings::{Overrides, SETTINGS};
use flotilla_system::{SystemError, records};
use serde_json::Value;

use super::cache::{Cache, Known, Reader};
use super::peer::{Nodes, TIMEOUT, not_serving};
use super::ranges;
use crate::clock::ticks;
use crate::rpc::{NodeContext, messages};
use crate::system::System;

/// The interval at which failed reads are repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Allows for the time between recording an event and writing it.
const EVENT_DELAY: Duration = Duration::from_secs(15);
const EVENTS_MAX: usize = 300;
const FINISHED_JOBS_MAX: usize = 50;

pub(super) struct Sources {
    context: Arc<dyn NodeContext>,
    nodes: Nodes,
    driver: Cache<DriverSummaryResponse>,
    events: Cache<Value>,
    jobs: Cache<Value>,
    settings: Cache<Value>,
    schedules: Cache<(Value, Value)>,
    etcd_keyspaces: Cache<Vec<String>>,
    local_ranges: Cache<Vec<ListedRange>>,
}

impl Sources {
    pub(super) const fn new(context: Arc<dyn NodeContext>, nodes: Nodes) -> Self {
        Self {
            context,
            nodes,
            driver: Cache::new(),
            events: Cache::new(),
            jobs: Cache::new(),
            settings: Cache::new(),
            schedules: Cache::new(),
            etcd_keyspaces: Cache::new(),
            local_ranges: Cache::new(),
        }
    }

    /// Keeps the last known values up to date. Never returns.
    pub(super) async fn refresh_periodically(&self) {
        let (mut interval, reader) = (ticks(RETRY_INTERVAL), Reader::Background);
        loop {
            interval.tick().await;
            // This list can be large, and reading it needs no quorum.
            self.local_ranges.clear();
            tokio::join!(
                self.driver(reader),
                self.events(reader),
                self.jobs(reader),
                self.settings(reader),
                self.schedules(reader)
            );
            // Finding the keyspaces reads several ranges, so only a request does that, also after a failure.
            self.etcd_keyspaces.clear_error();
        }
    }

    pub(super) async fn driver(&self, reader: Reader) -> Known<DriverSummaryResponse> {
        self.driver.get(reader, self.nodes.driver_summary()).await
    }

    /// Fails if the driver did not respond to the latest attempt, so that a request need not wait for it again.
    pub(super) fn check_driver(&self) -> Result<(), String> {
        self.driver.peek().error.map_or(Ok(()), Err)
    }

    /// Returns the ranges that have a replica on this node.
    pub(super) async fn local_ranges(&self) -> Known<Vec<ListedRange>> {
        self.local_ranges.get(Reader::Request, ranges::read_local(self.context.as_ref())).await
    }

    /// Returns the most recent events, newest first.
    pub(super) async fn events(&self, reader: Reader) -> Known<Value> {
        let known = self.events.peek();
        let read = self.read(|system, deadline| async move {
            // Reading an unchanged list again would be a large part of an idle cluster's traffic.
            if let (Reader::Background, Some((unchanged, age))) = (reader, known.last()) {
                let newer = EventFilter { since: Some(age + EVENT_DELAY), ..EventFilter::default() };
                if events::list(&system.router, &newer, 1, deadline).await?.is_empty() {
                    return Ok(unchanged.clone());
                }
            }
            let events = events::list(&system.router, &EventFilter::default(), EVENTS_MAX, deadline).await?;
            Ok(events.into_iter().rev().map(|event| json::event(&messages::event(event))).collect())
        });
        self.events.get(reader, read).await
    }

    /// Returns the unfinished jobs and the most recent finished ones, newest first.
    pub(super) async fn jobs(&self, reader: Reader) -> Known<Value> {
        let read = self.read(|system, deadline| async move {
            let jobs = system.jobs.list(FINISHED_JOBS_MAX, deadline).await?;
            Ok(jobs.into_iter().rev().map(|job| json::job(&messages::job(job))).collect())
        });
        self.jobs.get(reader, read).await
    }

    pub(super) async fn settings(&self, reader: Reader) -> Known<Value> {
        let read = self.read(|system, deadline| async move {
            let overrides = Overrides::read(&system.router, deadline).await?;
            Ok(SETTINGS.iter().map(|setting| json::setting(&messages::setting(setting, &overrides))).collect())
        });
        self.settings.get(reader, read).await
    }

    /// Returns the schedules, and the cluster's role as a standby.
    pub(super) async fn schedules(&self, reader: Reader) -> Known<(Value, Value)> {
        let read = self.read(|system, deadline| async move {
            let (schedules, now) = (read_schedules(&system.router, deadline).await?, records::now(&system.router));
            let schedules = schedules.into_iter().map(|(name, schedule)| messages::schedule(name, schedule, now));
            let standby =
                read_standby(&system.router, deadline).await?.map(|it| json::standby(&messages::standby(it, now)));
            Ok((schedules.map(|schedule| json::backup_schedule(&schedule)).collect(), standby.into()))
        });
        self.schedules.get(reader, read).await
    }

    /// Returns the names of the etcd keyspaces.
    pub(super) async fn etcd_keyspaces(&self) -> Known<Vec<String>> {
        let read = self.read(|system, deadline| async move {
            let keyspaces = flotilla_etcd::admin::list(&system.router, deadline).await?;
            Ok(keyspaces.iter().map(|keyspace| keyspace.name.to_string()).collect())
        });
        self.etcd_keyspaces.get(Reader::Request, read).await
    }

    /// Runs a read of the system range, and passes it a deadline.
    async fn read<T, F>(&self, read: impl FnOnce(System, Duration) -> F) -> Result<T, String>
    where
        F: Future<Output = Result<T, SystemError>>,
    {
        let system = self.context.system().ok_or_else(|| not_serving(self.context.as_ref()))?;
        let deadline = system.router.clock().mono() + TIMEOUT;
        read(system, deadline).await.map_err(|error| format!("cannot read the system range ({error})"))
    }
}
