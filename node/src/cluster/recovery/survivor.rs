//! What each surviving node does in a recovery: on the coordinator's request, and by itself after its restart.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::internal::{self as wire, recovery_step::Step};
use flotilla_range::recovery::{self, Plan, Staged, StoreSurvey};
use flotilla_storage::engine::Engine;
use flotilla_storage::log::LogStore;
use flotilla_system::SystemError;
use flotilla_system::repair::Loss;
use flotilla_types::{KeySpan, ReportCursor, StoreId, Timestamp, keys};
use futures::future::join_all;
use tonic::Status;

use super::{Recovery, from_wire, to_wire};
use crate::cluster::joining::{members, request_root};
use crate::cluster::{REQUEST_TIMEOUT, RETRY_DELAY};
use crate::peer::malformed;

/// Time that a node that is said to be lost has to respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Recovery {
    /// Reports what this node knows about the others. The stores in `probe` are dialled first.
    pub(crate) async fn state(&self, probe: Vec<u64>) -> Result<wire::SurvivorState, Status> {
        let probed = join_all(from_wire(probe).into_iter().map(|store| self.probe(store))).await;
        let staged = self.staged().await?.map(|Staged { plan, applied, .. }| wire::StagedPlan {
            id: plan.id(),
            base: plan.base,
            survivors: to_wire(&plan.survivors),
            applied,
        });
        Ok(wire::SurvivorState {
            members: self.peers.directory.members().iter().map(|member| member.store.0).collect(),
            removed: to_wire(&self.peers.directory.removed()),
            reachable: to_wire(&self.peers.reachable().into_iter().chain(probed.into_iter().flatten()).collect()),
            staged,
        })
    }

    /// Returns `store` if it responds. This also finds a node that is still starting, and so has no connections.
    async fn probe(&self, store: StoreId) -> Option<StoreId> {
        let address = self.peers.directory.contact(store)?.peer_address;
        let root = tokio::time::timeout(PROBE_TIMEOUT, request_root(&self.peers.dialer, &address)).await.ok()?.ok()?;
        // An empty replacement or another member may have taken over the address.
        let mut connected = self.responding().into_iter().filter_map(|other| self.peers.directory.contact(other));
        let is_taken = connected.any(|other| other.peer_address == address);
        (root.cluster_id == self.store.identity().cluster.0[..] && !is_taken).then_some(store)
    }

    /// Surveys this node's store.
    pub(crate) async fn survey(&self) -> Result<StoreSurvey, Status> {
        // An unready store has not applied its committed entries yet, so a plan for it would be stale at once. The
        // coordinator's deadline ends this wait.
        while self.store.clock().now().is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let report = self.store.range_changes(ReportCursor::default()).await;
        let unhealthy = report.ok_or_else(|| Status::unavailable("the store has stopped or is overloaded"))?.unhealthy;
        let mut survey = self.on_disk(move |engine, log| recovery::survey(engine, log, &unhealthy)).await?;
        self.peers.directory.root().inspect(|root| survey.add_descriptor(root));
        Ok(survey)
    }

    /// Performs one step of a recovery on this node.
    pub(crate) async fn perform(&self, step: Step) -> Result<(), Status> {
        match step {
            Step::Remove(remove) => {
                let directory = Arc::clone(&self.peers.directory);
                let known = directory.all_members();
                let mut unknown = members(remove.members)?;
                unknown.retain(|member| known.iter().all(|known| known.store != member.store));
                directory.learn_removed(from_wire(remove.store_ids));
                directory.learn(unknown);
                self.on_disk(move |_, _| directory.save()).await?;
                let base = remove.base;
                self.on_disk(move |engine, _| recovery::announce(engine, base)).await
            }
            Step::Stage(encoded) => self.stage(Plan::decode(&encoded).map_err(|error| malformed(&error))?).await,
            Step::Restart(_) => {
                if self.staged().await?.is_some_and(|staged| !staged.applied) {
                    self.restart.cancel();
                }
                Ok(())
            }
        }
    }

    async fn stage(&self, plan: Plan) -> Result<(), Status> {
        // The node may have restarted since the coordinator surveyed it.
        self.survey().await?;
        // HAZARD: the lost nodes' clocks were ahead of this one by at most the maximum offset. After this pause, the
        // time of the recovery is therefore above every fencing token and watch cursor that they have issued.
        tokio::time::sleep(self.router.clock().max_offset()).await;
        let now = self.store.clock().peek();
        match self.on_disk(move |engine, _| recovery::stage(engine, &plan, now)).await? {
            true => Ok(()),
            false => Err(Status::failed_precondition("it has already received another plan")),
        }
    }

    /// Waits until the node must restart to apply a plan.
    pub(crate) async fn restart_requested(&self) {
        self.restart.cancelled().await;
    }

    /// Returns the id of the last plan that this store has applied, if any.
    pub(crate) async fn last_applied_plan(&self) -> Option<String> {
        self.staged().await.ok().flatten().filter(|staged| staged.applied).map(|staged| staged.plan.id())
    }

    /// Completes the recovery that this store has applied, if any. Runs once after every start.
    pub(in crate::cluster) async fn finish(self: Arc<Self>) {
        let Ok(Some(Staged { plan, at, applied: true })) = self.staged().await else { return };
        metrics::gauge!("flotilla_recovery_timestamp_seconds").set(Duration::from_nanos(at.wall).as_secs_f64());
        self.peers.directory.learn_removed(plan.removed.clone());
        while let Err(error) = self.record(&plan, at).await {
            tracing::info!(%error, "cannot record the recovery yet; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn record(&self, plan: &Plan, at: Timestamp) -> Result<(), SystemError> {
        let (id, deadline) = (plan.id(), self.router.clock().mono() + REQUEST_TIMEOUT);
        // Every new leader publishes its descriptor, but those of meta2 could queue behind all that depend on them.
        let meta2 = KeySpan { start: keys::META2, end: keys::SYSTEM };
        let descriptors: Vec<_> = plan.ranges_in(&meta2).map(|range| plan.descriptor(range)).collect();
        for descriptor in descriptors {
            self.router.update_meta_record(descriptor, deadline).await?;
        }
        if self.nodes.is_recovery_recorded(&id, deadline).await? {
            return Ok(());
        }
        let spans: Vec<_> = plan.ranges.iter().map(|range| range.span.clone()).collect();
        self.nodes.record_recovery(&id, &plan.removed, plan.next_range_id(), &Loss::new(&spans, at), deadline).await
    }

    async fn staged(&self) -> Result<Option<Staged>, Status> {
        self.on_disk(|engine, _| recovery::staged(engine)).await
    }

    /// Runs `work` on a thread that may block, after all earlier work has finished.
    async fn on_disk<T: Send + 'static, E: Display>(
        &self,
        work: impl FnOnce(&dyn Engine, &dyn LogStore) -> Result<T, E> + Send + 'static,
    ) -> Result<T, Status> {
        let (exclusive, store) = (Arc::clone(&self.disk).lock_owned().await, self.store.clone());
        let done = tokio::task::spawn_blocking(move || {
            let _exclusive = exclusive;
            store.with_engines(work).ok_or("the store has stopped")?.map_err(|error| error.to_string())
        });
        done.await.unwrap_or_else(|error| Err(error.to_string())).map_err(Status::unavailable)
    }
}
