//! Carries out the recovery from a lost quorum, which [`flotilla_range::recovery`] plans (docs/design/recovery.md).
//!
//! Any surviving node can be the *coordinator*. It keeps no state, and until the survivors have restarted, nothing
//! depends on a range. Each step runs on all survivors before the next one begins:
//!
//! ```text
//!  plan again ─► reject the lost stores ─► plan again ─► stage ─► restart and rewrite ─► record in the system range
//! ```
//!
//! This file is the coordinator's side, `survivor` is each node's own part, and `verify` checks the result.

mod survivor;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_proto::internal::{self as wire, recovery_step::Step, survivor_client::SurvivorClient};
use flotilla_range::recovery::{self, AffectedTxn, NodeSurvey, Plan, PlanError, StoreSurvey};
use flotilla_system::nodes::Nodes;
use flotilla_types::StoreId;
use futures::future::{join_all, try_join_all};
use thiserror::Error;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use crate::peer::{Peers, malformed};
use crate::store::StoreHandle;

/// The reason why a request for recovery failed. The operator removes the cause and repeats the request.
#[derive(Debug, Error)]
pub(crate) enum RecoveryFailure {
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error("the plan was made for another cluster; check --host")]
    OtherCluster,
    #[error("the plan does not match the current state of the replicas; run `flotilla recover plan` again")]
    Stale,
    #[error("node {} has failed its part of the recovery ({}); repeat the command", .0.0, .1)]
    Node(StoreId, String),
}

/// A node's part in the recovery from a lost quorum.
pub struct Recovery {
    store: StoreHandle,
    peers: Arc<Peers>,
    router: Router,
    nodes: Nodes,
    /// Held during disk I/O, so that requests cannot pile up threads or stage two plans.
    disk: Arc<Mutex<()>>,
    /// Cancelled when the node must restart.
    restart: CancellationToken,
}

impl Recovery {
    pub(super) fn new(store: &StoreHandle, peers: &Arc<Peers>, router: &Router, nodes: &Nodes) -> Arc<Self> {
        let (store, peers, router, nodes) = (store.clone(), Arc::clone(peers), router.clone(), nodes.clone());
        Arc::new(Self { store, peers, router, nodes, disk: Arc::default(), restart: CancellationToken::new() })
    }

    /// Surveys all nodes that this one reaches, and plans the recovery from the loss of the stores in `remove`.
    pub(crate) async fn plan(
        &self,
        remove: &BTreeSet<StoreId>,
        deadline: Duration,
    ) -> Result<(Plan, Vec<AffectedTxn>), RecoveryFailure> {
        let survey = |store| async move {
            let surveyed = self.on_node(store, deadline, self.survey_of(store, remove)).await;
            surveyed.map(|survey| (store, survey))
        };
        let surveys = BTreeMap::from_iter(try_join_all(self.responding().into_iter().map(survey)).await?);
        let (cluster, remove) = (self.store.identity().cluster, remove.clone());
        let planned = tokio::task::spawn_blocking(move || recovery::plan(cluster, &remove, &surveys)).await;
        Ok(planned.map_err(|error| RecoveryFailure::Node(self.store.store(), error.to_string()))??)
    }

    /// Starts or continues `plan`. Returns when all survivors are about to restart.
    pub(crate) async fn apply(&self, plan: &Plan, deadline: Duration) -> Result<(), RecoveryFailure> {
        if plan.cluster != self.store.identity().cluster {
            return Err(RecoveryFailure::OtherCluster);
        }
        // A node that has staged the plan proves that these steps were completed, and may have applied it already.
        if !self.is_staged_anywhere(plan, deadline).await? {
            self.check_current(plan, deadline).await?;
            let members = self.peers.directory.all_members().iter().map(Into::into).collect();
            let remove = wire::RemoveStores { store_ids: to_wire(&plan.removed), members, base: plan.base };
            self.perform_everywhere(plan, Step::Remove(remove), deadline).await?;
            // A lost node may have been back for a moment. Only now can the ranges no longer change.
            self.check_current(plan, deadline).await?;
        }
        // The others continue if a survivor fails now, because no further plan can be made before they have.
        let staged = self.perform_everywhere(plan, Step::Stage(plan.encode()), deadline).await;
        let restarted = self.perform_everywhere(plan, Step::Restart(wire::Empty {}), deadline).await;
        staged.and(restarted)
    }

    async fn check_current(&self, plan: &Plan, deadline: Duration) -> Result<(), RecoveryFailure> {
        let (current, _) = self.plan(&plan.removed, deadline).await?;
        if current == *plan { Ok(()) } else { Err(RecoveryFailure::Stale) }
    }

    async fn is_staged_anywhere(&self, plan: &Plan, deadline: Duration) -> Result<bool, RecoveryFailure> {
        let state = |store| self.on_node(store, deadline, self.state_of(store, Vec::new()));
        let (states, id) = (try_join_all(self.responding().into_iter().map(state)).await?, plan.id());
        Ok(states.into_iter().filter_map(|state| state.staged).any(|staged| staged.id == id))
    }

    /// Attempts `step` on every survivor, and returns the first error.
    async fn perform_everywhere(&self, plan: &Plan, step: Step, deadline: Duration) -> Result<(), RecoveryFailure> {
        let perform = |store| self.on_node(store, deadline, self.perform_on(store, step.clone()));
        join_all(plan.survivors.clone().into_iter().map(perform)).await.into_iter().collect()
    }

    /// Returns this store, and those to which it is connected.
    fn responding(&self) -> BTreeSet<StoreId> {
        self.peers.reachable().into_iter().chain([self.store.store()]).collect()
    }

    /// Limits a request to `store` by `deadline`, and attributes its failure to that store.
    async fn on_node<T>(
        &self,
        store: StoreId,
        deadline: Duration,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RecoveryFailure> {
        let response = tokio::time::timeout(deadline.saturating_sub(self.router.clock().mono()), request).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response within --timeout")));
        response.map_err(|status| RecoveryFailure::Node(store, status.message().to_owned()))
    }

    /// Connects to another store. Returns `None` for this one.
    async fn remote(&self, store: StoreId) -> Result<Option<SurvivorClient<Channel>>, Status> {
        if store == self.store.store() {
            return Ok(None);
        }
        Ok(Some(SurvivorClient::new(self.peers.channel(store).await?)))
    }

    async fn state_of(&self, store: StoreId, probe: Vec<u64>) -> Result<wire::SurvivorState, Status> {
        match self.remote(store).await? {
            Some(mut remote) => Ok(remote.state(wire::SurvivorStateRequest { probe }).await?.into_inner()),
            None => self.state(probe).await,
        }
    }

    async fn survey_of(&self, store: StoreId, remove: &BTreeSet<StoreId>) -> Result<NodeSurvey, Status> {
        let contents = match self.remote(store).await? {
            Some(remote) => receive_survey(remote).await?,
            None => self.survey().await?,
        };
        let wire::SurvivorState { members, removed, reachable, staged } = self.state_of(store, to_wire(remove)).await?;
        Ok(NodeSurvey {
            store: contents,
            members: from_wire(members),
            removed: from_wire(removed),
            reachable: from_wire(reachable),
            applied: staged.as_ref().is_some_and(|staged| staged.applied),
            staged: staged.map(|staged| (staged.base, from_wire(staged.survivors))),
        })
    }

    async fn perform_on(&self, store: StoreId, step: Step) -> Result<(), Status> {
        match self.remote(store).await? {
            Some(mut remote) => remote.perform(wire::RecoveryStep { step: Some(step) }).await.map(drop),
            None => self.perform(step).await,
        }
    }
}

async fn receive_survey(mut remote: SurvivorClient<Channel>) -> Result<StoreSurvey, Status> {
    let (mut chunks, mut encoded) = (remote.survey(wire::Empty {}).await?.into_inner(), Vec::new());
    while let Some(chunk) = chunks.message().await? {
        encoded.extend_from_slice(&chunk.data);
    }
    StoreSurvey::decode(&encoded).map_err(|error| malformed(&error))
}

fn to_wire(stores: &BTreeSet<StoreId>) -> Vec<u64> {
    stores.iter().map(|store| store.0).collect()
}

fn from_wire(stores: Vec<u64>) -> BTreeSet<StoreId> {
    stores.into_iter().map(StoreId).collect()
}
