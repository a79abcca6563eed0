//! Runs the production services of `flotilla_system` on a simulated node: the placement driver's runner, the event log
//! and the jobs that drain and decommission nodes. The node's SQL engine shares them.
//!
//! This module makes no decisions. It supplies what the node's adapters supply, through RPCs on the simulated network,
//! so a driver knows only what the reports that reach it say.

mod etcd;
mod peers;

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::{Membership, Notice};
use flotilla_sql_lite::Engine;
use flotilla_system::RangeIds;
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{JobRunner, Jobs, RunnerConfig};
use flotilla_system::nodes::{DriverProgress, Memberships, Nodes, Remaining, register_jobs};
use flotilla_system::placement::{Host, PlacementHandle, Runner};
use flotilla_system::settings;
use flotilla_types::{Locality, RangeDescriptor, ReportCursor, StoreId, StoreReport, Term};
use futures::FutureExt;
use futures::future::{BoxFuture, Either, select, select_ok};
use parking_lot::Mutex;

pub(crate) use self::etcd::EtcdNode;
pub(crate) use self::peers::{Directory, Peers};
use crate::runtime::control::Call;
use crate::runtime::transport::TaskOutput;
use crate::sql::new_engine;

/// Interval between reads of the settings and the memberships.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(5);

/// The handles to one node's services. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) router: Router,
    pub(crate) peers: Arc<Peers>,
    pub(crate) ids: Arc<RangeIds>,
    pub(crate) events: EventLog,
    pub(crate) jobs: Jobs,
    pub(crate) nodes: Nodes,
    pub(crate) placement: PlacementHandle,
    pub(crate) sql: Engine,
}

impl Services {
    /// Creates the services of start number `boot` of a node, and returns the tasks that the caller must run.
    pub(crate) fn new(router: Router, peers: Peers, boot: u32, seed: u64) -> (Self, Vec<BoxFuture<'static, ()>>) {
        let (peers, ids) = (Arc::new(peers), Arc::new(RangeIds::default()));
        let (events, event_writer) = EventLog::new(router.clone(), peers.store.into());
        let (mut runner, placement) =
            Runner::new(Arc::clone(&peers) as _, router.clone(), events.clone(), Arc::clone(&ids), seed);
        let jobs = Jobs::new(router.clone(), events.clone());
        // Random faults crash nodes far more often than real ones, and a run has no operator to resume a job.
        let runner_config = RunnerConfig { owner_failures_max: u32::MAX, ..RunnerConfig::default() };
        let mut job_runner = JobRunner::new(jobs.clone(), runner_config);
        register_jobs(&mut job_runner, &(Arc::clone(&peers) as _));
        let nodes = Nodes::new(router.clone(), jobs.clone(), events.clone());
        let place = (peers.store, Arc::clone(&peers.directory));
        let sql =
            new_engine(router.clone(), jobs.clone(), events.clone(), Arc::clone(&ids), place, &mut job_runner, seed);
        let services = Self { router, peers, ids, events, jobs, nodes, placement, sql };
        let period = Arc::new(Mutex::new(Duration::ZERO));
        let cached_period = Arc::clone(&period);
        let tasks = vec![
            Arc::clone(&services.peers).ping_for_ever().boxed(),
            async move { runner.run().await }.boxed(),
            event_writer.run().boxed(),
            job_runner.run().boxed(),
            services.sql.analyze_automatically(Box::new(|| true)),
            services.sql.follow_cut_off_period(Box::new(move || *cached_period.lock())),
            services.clone().poll_settings(period).boxed(),
            services.clone().poll_membership(boot).boxed(),
        ];
        (services, tasks)
    }

    /// Returns the deadline for an operation on the system range that starts now.
    pub(crate) fn deadline(&self) -> Duration {
        self.router.clock().mono() + TIMEOUT
    }

    /// Passes the cluster settings to the store whenever they have changed, and keeps `cut_off_period` current.
    async fn poll_settings(self, cut_off_period: Arc<Mutex<Duration>>) {
        let mut applied = None;
        loop {
            if let Ok(read) = settings::read(&self.router, self.deadline()).await {
                *cut_off_period.lock() = read.cut_off_period;
                if applied.replace(read.range()) != applied {
                    self.peers.outbox.push(TaskOutput::Settings { gateway: self.peers.store, settings: read.range() });
                }
            }
            self.router.clock().sleep(POLL_INTERVAL).await;
        }
    }

    /// Follows this node's membership: a removed node exits, a node that is not active runs no jobs, and a restart ends
    /// a drain.
    async fn poll_membership(self, boot: u32) {
        let store = self.peers.store;
        loop {
            if let Ok(memberships) = Memberships::read(&self.router, self.deadline()).await {
                if memberships.of(store) == Membership::Removed {
                    return self.peers.outbox.push(TaskOutput::Removed { gateway: store });
                }
                self.jobs.set_adopting(memberships.of(store) == Membership::Active);
                if memberships.was_drained_before(store, boot) {
                    // The next poll tries again after a failure.
                    let _ = self.nodes.end_drain_after_restart(store, boot, self.deadline()).await;
                }
            }
            self.router.clock().sleep(POLL_INTERVAL).await;
        }
    }
}

impl Host for Peers {
    fn leadership(&self) -> BoxFuture<'static, Option<Term>> {
        self.outbox.control(self.store, self.store, Call::Leadership).map(|term| term.ok().flatten()).boxed()
    }

    fn members(&self) -> Vec<(StoreId, Locality)> {
        Self::members(self)
    }

    fn poll(
        &self,
        store: StoreId,
        via: Option<StoreId>,
        cursor: ReportCursor,
    ) -> BoxFuture<'static, Result<StoreReport, String>> {
        match via {
            Some(via) => self.outbox.control(self.store, via, |responder| Call::RelayReport(store, cursor, responder)),
            None => self.outbox.control(self.store, store, |responder| Call::Report(cursor, responder)),
        }
    }

    /// A simulated router requests this descriptor from the reachable stores whenever it needs it.
    fn learn_root(&self, _: RangeDescriptor) {}

    fn observe(&self, notice: &Notice) {
        self.outbox.push(TaskOutput::Notice { gateway: self.store, notice: notice.clone() });
    }
}

impl DriverProgress for Peers {
    /// Sends the request to all members, of which only the one with the driver can respond.
    fn remaining(&self, store: StoreId, deadline: Duration) -> BoxFuture<'_, Result<Remaining, String>> {
        let send = |(member, _)| self.outbox.control(self.store, member, |responder| Call::Remaining(store, responder));
        let first = select_ok(Self::members(self).into_iter().map(send));
        let timeout = self.clock.sleep(deadline.saturating_sub(self.clock.mono()));
        let result = select(first, timeout).map(|outcome| match outcome {
            Either::Left((Ok((remaining, _)), _)) => Ok(remaining),
            Either::Left((Err(_), _)) | Either::Right(_) => Err("no driver responded".to_owned()),
        });
        result.boxed()
    }
}
