//! Placement: the state of the placement driver, scattering, policies and predictions. Spans consist of logical keys.
//!
//! Methods that need the driver fail with `DRIVER_UNAVAILABLE` if none responds within the client's timeout.

use flotilla_proto::v1::{self, set_policy_request::Target};
use flotilla_types::KeySpan;

use crate::client::Client;
use crate::error::Error;
use crate::transport::retry::RetrySafety::{Idempotent, Unsafe};

/// The predictions of `flotilla placement plan` for one candidate layout.
#[derive(Debug, Clone, PartialEq)]
pub struct PlannedLayout {
    /// The layout's name in the topology file.
    pub name: String,
    /// The weaknesses of the layout.
    pub warnings: Vec<String>,
    /// One prediction for the given losses. Without losses, one for the normal state and one for each default failure.
    pub predictions: Vec<v1::WhatIfResponse>,
    /// With `--compare`, one comparison for the normal state and one for each failure. Otherwise empty.
    pub comparisons: Vec<ProtocolComparison>,
}

/// The commit latency that several consensus protocols are predicted to have after one failure.
#[derive(Debug, Clone, PartialEq)]
pub struct ProtocolComparison {
    /// What fails. Empty for the normal state.
    pub losses: Vec<String>,
    /// The same protocols in the same order for every failure.
    pub protocols: Vec<PredictedProtocol>,
}

/// One protocol of a [`ProtocolComparison`].
#[derive(Debug, Clone, PartialEq)]
pub struct PredictedProtocol {
    /// The name for display.
    pub name: &'static str,
    /// Whether Flotilla can run this way.
    pub is_implemented: bool,
    /// The publication that defines the protocol.
    pub source: &'static str,
    /// The bounds of the mean over the commits that succeed, or `None` if none does.
    pub mean_ms: Option<[f64; 2]>,
    /// The share of the commits, from 0 to 1, that reach no quorum.
    pub unavailable_share: f64,
}

impl Client {
    /// Returns the distribution of replicas, leaders and load, and what the placement driver is doing about it.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn placement_status(&self) -> Result<v1::PlacementStatusResponse, Error> {
        self.placement(Idempotent, v1::PlacementStatusRequest {}, |mut stub, r| async move { stub.status(r).await })
            .await
    }

    /// Lists up to `ranges_max` of the busiest ranges, and of those that cannot be split. 0 selects the node's default.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn hot_ranges(&self, ranges_max: u64) -> Result<Vec<v1::HotRange>, Error> {
        let request = v1::HotRangesRequest { ranges_max };
        Ok(self.placement(Idempotent, request, |mut stub, r| async move { stub.hot_ranges(r).await }).await?.ranges)
    }

    /// Spreads the replicas and leaders of the ranges that overlap `span` over the cluster, and waits until that is
    /// done. Returns the number of ranges, and how many of them were unavailable or could not be moved.
    ///
    /// # Errors
    /// `DEADLINE_EXCEEDED` if it takes longer than the client's timeout. The driver then continues. See also [`Error`].
    pub async fn scatter(&self, span: &KeySpan) -> Result<v1::ScatterResponse, Error> {
        let request = v1::ScatterRequest { span: Some(span.clone().into()) };
        // A repetition would do no harm, but it would move ranges again. One attempt therefore gets the whole timeout.
        self.placement(Unsafe, request, |mut stub, r| async move { stub.scatter(r).await }).await
    }

    /// Changes the policy of `span`, or the default policy if that is `None`. Returns the stored policy, and warnings.
    ///
    /// `fields` names the fields of `policy` to set, such as `replicas`. The others keep the values that apply to the
    /// span now. If it is empty, all fields are set.
    ///
    /// # Errors
    /// `POLICY_REJECTED` if the resulting policy contradicts itself or the cluster cannot satisfy it. See also
    /// [`Error`].
    pub async fn set_policy(
        &self,
        span: Option<&KeySpan>,
        policy: v1::Policy,
        fields: &[&str],
    ) -> Result<v1::SetPolicyResponse, Error> {
        let request = v1::SetPolicyRequest {
            target: Some(span.map_or(Target::DefaultPolicy(true), |span| Target::Span(span.clone().into()))),
            policy: Some(policy),
            fields: fields.iter().map(ToString::to_string).collect(),
        };
        self.placement(Idempotent, request, |mut stub, r| async move { stub.set_policy(r).await }).await
    }

    /// Deletes the policy of exactly this span, and returns whether there was one.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_policy(&self, span: &KeySpan) -> Result<bool, Error> {
        let request = v1::DeletePolicyRequest { span: Some(span.clone().into()) };
        Ok(self.placement(Idempotent, request, |mut stub, r| async move { stub.delete_policy(r).await }).await?.deleted)
    }

    /// Lists the default policy, and then the policies of spans by start key. A span precedes the spans within it.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn policies(&self) -> Result<Vec<v1::SpanPolicy>, Error> {
        let request = v1::PoliciesRequest {};
        Ok(self.placement(Idempotent, request, |mut stub, r| async move { stub.policies(r).await }).await?.policies)
    }

    /// Predicts how the loss of nodes, localities or links would affect quorums, leaders, traffic and latency.
    ///
    /// # Errors
    /// `INVALID` if a loss is malformed or matches no node. See also [`Error`].
    pub async fn what_if(&self, request: v1::WhatIfRequest) -> Result<v1::WhatIfResponse, Error> {
        self.placement(Idempotent, request, |mut stub, r| async move { stub.what_if(r).await }).await
    }
}
